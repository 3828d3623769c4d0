//! Specifications of projects, services and cluster settings. A [`Project`] is valid by construction: whether
//! `orca_config` reads it from TOML or it is decoded from an API request, it passes the same checks, and it is the only
//! way to submit a [`Service`]. Values read from the log or a snapshot are not validated again, because a rule that has
//! become stricter must not prevent a control node from starting. Only [`change`] compares two services.

pub mod acme;
pub mod ai;
pub mod alias;
pub mod backup;
pub mod build;
pub mod change;
pub mod check;
pub mod container;
pub mod cron;
pub mod device;
pub mod edge;
pub mod expose;
pub mod gitops;
pub mod host;
pub mod host_limits;
pub mod image;
pub mod init;
pub mod job;
pub mod notify;
pub mod observability;
pub mod outbound;
mod paths;
pub mod proxy;
pub mod release;
pub mod repo;
pub mod size;
pub mod suggest;
pub mod template;
pub mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::ai::Ai;
pub use self::alias::DottedAlias;
pub use self::backup::{BackupSettings, Preparation};
pub use self::build::BuildSpec;
pub use self::container::ContainerOptions;
pub use self::edge::{Edge, Protocol};
pub use self::expose::{ExposedPort, Exposure, PortLimits, Transport};
use self::gitops::GitOps;
pub use self::host::{Allowance, HostAccess, HostDemand};
pub use self::host_limits::HostLimits;
pub use self::job::{Condition, Job};
pub use self::notify::{Notify, Receiver};
pub use self::observability::Observability;
pub use self::proxy::ProxySettings;
pub use self::release::Release;
use self::template::{Template, argument_secrets};
pub use self::update::Update;
use crate::autoscale::Autoscale;
use crate::id::{Label, ServiceName};
use crate::network;
use crate::network::overlay::{CONTAINER_CIDR, DEFAULT_TUNNEL_PORT, TunnelKind, overlaps};
use crate::network::path;
use crate::network::path::PathProblem;
use crate::network::xdp::XdpMode;
use crate::resource::{Memory, Resources};
use crate::secret::SecretName;

/// A project: a namespace with any number of services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Project"))]
#[serde(remote = "Self")]
pub struct Project {
    pub name: Label,
    pub services: BTreeMap<Label, Service>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: Label,
    pub source: Source,
    /// Arguments; empty means what the image says.
    pub command: Vec<String>,
    /// The TCP port the process listens on. Always present for a service with routes.
    pub port: Option<u16>,
    /// With `autoscale`, its minimum. [`Deployed::wanted`](crate::state::Deployed::wanted) is the count in effect.
    pub replicas: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Box<Autoscale>>,
    /// Where its requests come from: every domain with every path prefix. Empty: not served by the proxy.
    pub routes: BTreeSet<Route>,
    pub env: BTreeMap<String, Template>,
    pub secrets_as: SecretsAs,
    pub resources: Resources,
    pub liveness: Option<Probe>,
    pub readiness: Option<Probe>,
    /// Services of the same project that must be ready before this one starts.
    pub depends_on: BTreeSet<Label>,
    pub deploy: Deploy,
    pub placement: Placement,
    pub volumes: Vec<Volume>,
    pub schedules: Vec<Schedule>,
    pub limits: ModuleLimits,
    pub registry: Option<Registry>,
    pub host: HostAccess,
    /// See [`Service::response_timeout`]; what was said of it. A module has its own limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout: Option<Duration>,
    /// Whether a small init is process 1 of the container, before the image's own command. Not said: see [`init`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    /// The first domain as it was written, where the order of `routes` gives another. See [`Service::probe_host`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_domain: Option<String>,
    /// See [`Service::response_head_max`]; what was said of it. Only what comes over a wire has a head.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_head_max: Option<Memory>,
    #[serde(default, skip_serializing_if = "Edge::is_default")]
    pub edge: Edge,
    /// Services of other projects may use it, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Additional names within its project.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub aliases: BTreeSet<Label>,
    /// The entries of `aliases` that contain a dot.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dotted_aliases: BTreeSet<DottedAlias>,
    /// Ports of the nodes that lead to it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub expose: BTreeMap<ExposedPort, Exposure>,
    #[serde(default, skip_serializing_if = "ContainerOptions::is_default")]
    pub container: ContainerOptions,
    /// The command that runs once before new replicas start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// It is a job: it has no replicas, and runs to its end when it is due or asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// How far those in `depends_on` must be that need not be ready.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub conditions: BTreeMap<Label, Condition>,
    /// The preparation for a backup of its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Preparation>,
    /// How its image is built. The deploy sets `source` to the name of the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<Box<BuildSpec>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A container image, by reference: `redis:7`, `ghcr.io/org/app@sha256:…`.
    Image(String),
    /// A Wasm component.
    Module(Module),
}

impl Source {
    /// The digest of the module's bytes, if it is one and they have been read.
    pub fn module_digest(&self) -> Option<&str> {
        match self {
            Source::Module(module) => module.digest.as_deref(),
            Source::Image(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Module {
    /// As written, for people: a path relative to the file that names it.
    pub path: String,
    /// Hex SHA-256 of its bytes, filled in when the file is read; [`None`] only between parsing and that.
    pub digest: Option<String>,
}

/// The host and path prefix that select a service. The ordering gives stable iteration and is not the precedence, which
/// [`route`](crate::route) defines.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Route {
    pub host: Host,
    /// A path prefix that starts with `/`, without the `*` it was written with. Matches whole segments: `/api`
    /// matches `/api` and `/api/x`, not `/apix`. `/` matches everything.
    pub path: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Host {
    /// Lower case, no port, no trailing dot.
    Exact(String),
    /// `*.example.com`, kept as `example.com`: one or more labels in front of it.
    Wildcard(String),
    /// No domain was given: any host that nothing else claims.
    Any,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretsAs {
    /// Environment variables: Docker keeps them in its own configuration and shows them in `inspect`.
    #[default]
    Env,
    /// Files under `/run/secrets` on tmpfs, one for each variable that names a secret.
    Files,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub check: Check,
    pub interval: Duration,
    pub timeout: Duration,
    /// Failures in a row after which it counts as failed.
    pub failure_threshold: u32,
    /// Successes in a row after which it counts as passed.
    pub success_threshold: u32,
    pub initial_delay: Duration,
    /// How it asks over HTTP, besides the path.
    #[serde(default, skip_serializing_if = "HttpRequest::is_default")]
    pub http: HttpRequest,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpRequest {
    /// The `Host` header. By default [`Service::probe_host`], or else the probed address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Template>,
    #[serde(default, skip_serializing_if = "Scheme::is_default")]
    pub scheme: Scheme,
    /// Nobody writes this: a desired state has what the service's replicas speak ([`Edge::protocol`]).
    #[serde(default, skip_serializing_if = "Protocol::is_default")]
    pub protocol: Protocol,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    #[default]
    Http,
    /// Whatever certificate the replica shows: a probe asks whether it is well, not who it is.
    Https,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// GET this path on the service's port; 200 to 399 passes.
    Http(String),
    /// The service's port accepts a connection.
    Tcp,
    /// This command, inside the container, exits with 0.
    Exec(Vec<String>),
    /// `grpc.health.v1.Health/Check` for the whole server answers SERVING.
    Grpc,
    /// The image's own `HEALTHCHECK`, which its engine runs. Nobody writes this: nodes ask it where a container has one
    /// and no readiness probe was given.
    #[serde(skip)]
    OfImage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    pub strategy: Strategy,
    pub max_unavailable: u32,
    pub max_surge: u32,
    /// From placing a replica to its being ready, without the time its image takes to come; past it the deploy fails and
    /// rolls back.
    pub ready_timeout: Duration,
    /// How long the first new replicas of a rollout must stay healthy; see [`Service::min_healthy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_healthy: Option<Duration>,
    /// How long requests and connections of a replica that leaves may go on.
    pub drain_timeout: Duration,
    /// The same of its WebSockets: within this time each is asked to connect again, to another replica.
    #[serde(default = "Deploy::websocket_drain_default", skip_serializing_if = "Deploy::is_websocket_drain_default")]
    pub websocket_drain: Duration,
    /// How long a request waits, from its arrival, while one replica stops and the next one starts.
    #[serde(default = "Deploy::hold_default", skip_serializing_if = "Deploy::is_hold_default")]
    pub hold: Duration,
    /// From SIGTERM to SIGKILL.
    pub stop_grace: Duration,
    /// A canary is promoted, or given up, by what was measured of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_promote: Option<AutoPromote>,
}

/// The conditions under which a canary is promoted automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoPromote {
    /// How long it is watched.
    pub after: Duration,
    /// The number of requests in ten thousand that must succeed: be answered, and not with a 5xx.
    pub success_per_10_000: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// New replicas replace old ones a few at a time.
    Rolling,
    /// All old ones stop before a new one starts.
    Recreate,
    /// All new ones get ready, then all traffic moves at once.
    BlueGreen,
    /// One new replica gets this many per cent of the requests (1 to 99) until someone promotes or rolls back,
    /// or [`AutoPromote`] does.
    Canary { weight: u8 },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The name of the only node it may run on.
    pub node: Option<String>,
    /// Labels a node must have.
    pub labels: BTreeMap<String, String>,
    /// The node label over whose values replicas are spread.
    pub spread: Option<String>,
    #[serde(default, skip_serializing_if = "PlacementStrategy::is_default")]
    pub strategy: PlacementStrategy,
}

/// The choice among the nodes that can run a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementStrategy {
    /// The node with the fewest replicas of the service, and then with the least load.
    #[default]
    Spread,
    /// The node with the largest share of its resources reserved.
    Binpack,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub source: VolumeSource,
    /// Absolute, inside the container.
    pub path: String,
    /// The directory of a named volume that is mounted instead of all of it. Relative.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// Whether backups include it. See [`Volume::is_backed_up`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<bool>,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSource {
    /// Kept by Orca. Several services of a project can have it, each with one replica, and then run on one node.
    Named(Label),
    /// A path of the host: needs `admin` and `[policy] allow_host`.
    Host(String),
}

/// A cron schedule of a module or job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// With its time zone, if it has one; see [`cron`](crate::spec::cron).
    pub cron: String,
}

/// Bounds on one module's requests. Ignored for containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleLimits {
    /// Linear memory of one instance.
    pub memory: Memory,
    /// Wall-clock time of one request, until its response has begun and again until its body has ended.
    pub timeout: Duration,
    /// Requests at once in one replica; more wait a moment, then get 503.
    pub concurrency: u32,
    /// Hosts it may send requests to besides services of its project.
    pub outbound: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "HostLimits::is_default")]
    pub host: HostLimits,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    pub username: Template,
    pub password: Template,
}

/// The cluster's settings, from `cluster.toml`.
// Settings from outside must pass `check::settings`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Settings {
    /// This and `log_level` are in what earlier versions stored. They have no effect, and are refused.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub name: Option<Label>,
    /// The domain at which the proxy serves the cluster's HTTP API.
    pub domain: Option<String>,
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub log_level: Option<String>,
    /// The contact address for certificates. Setting it accepts the authority's terms; without it, no certificate is
    /// ordered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme_email: Option<String>,
    /// The directory URL of the ACME authority, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme_directory: Option<String>,
    /// External account binding and the DNS providers for certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Box<acme::Acme>>,
    /// The host access that an `admin` may grant to a service.
    pub allow_host: BTreeSet<Allowance>,
    /// Private networks in which modules may reach the hosts of their `outbound`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub allow_outbound: BTreeSet<IpNet>,
    /// The network for the virtual addresses of services, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<String>"))]
    pub service_cidr: Option<Ipv4Net>,
    #[serde(default, skip_serializing_if = "XdpMode::is_auto")]
    pub xdp: XdpMode,
    /// The network for the addresses of containers, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<String>"))]
    pub container_cidr: Option<Ipv4Net>,
    #[serde(default, skip_serializing_if = "TunnelKind::is_default")]
    pub tunnel: TunnelKind,
    /// The UDP port of the tunnel, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_port: Option<u16>,
    /// The limit on new connections to the HTTP and HTTPS ports, per client address and node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_per_second: Option<u32>,
    /// Trusted proxies, the PROXY protocol, the health path and the timeouts of the HTTP proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<BTreeMap<String, serde_json::Value>>"))]
    pub proxy: Option<Box<ProxySettings>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gitops: Option<GitOps>,
    /// The language model for `orca ask`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ai: Option<Ai>,
    /// The source of Orca updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<Update>,
    /// The backup repository and schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSettings>,
    /// External destinations for logs and events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observability: Option<Box<Observability>>,
    /// The notification channels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<Notify>,
}

impl Settings {
    /// Let's Encrypt.
    pub const ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

    /// The tables that refer to this secret.
    pub fn tables_with(&self, secret: &SecretName) -> Vec<&'static str> {
        // Except for the repository credential, references in settings have no scope.
        let is_meant = |name: &str| secret.is_global() && secret.name() == name;
        let mut ai = self.ai.iter().filter_map(|ai| ai.key.as_ref()).flat_map(Template::secrets);
        let mut backup = self.backup.iter().flat_map(BackupSettings::secrets);
        let headers = self.observability.iter().flat_map(|observability| observability.headers.values());
        let mut credentials = self.gitops.iter().filter_map(|gitops| gitops.credential.as_ref());
        let uses = [
            ("[acme]", self.acme.iter().flat_map(|acme| acme.secrets()).any(is_meant)),
            ("[ai]", ai.any(is_meant)),
            ("[backup]", backup.any(is_meant)),
            ("[gitops]", credentials.any(|credential| credential == secret)),
            ("[[notify]]", self.notify.iter().flat_map(Notify::secrets).any(is_meant)),
            ("[observability]", headers.flat_map(Template::secrets).any(is_meant)),
        ];
        uses.into_iter().filter(|(_, is_used)| *is_used).map(|(table, _)| table).collect()
    }

    pub fn service_cidr(&self) -> Ipv4Net {
        self.service_cidr.unwrap_or(network::SERVICE_CIDR)
    }

    /// The range of container addresses. There is none if it overlaps `service_cidr`, as the default may in a cluster
    /// that predates it.
    pub fn container_cidr(&self) -> Option<Ipv4Net> {
        Some(self.container_cidr.unwrap_or(CONTAINER_CIDR)).filter(|range| !overlaps(*range, self.service_cidr()))
    }

    pub fn tunnel_port(&self) -> u16 {
        self.tunnel_port.unwrap_or(DEFAULT_TUNNEL_PORT)
    }

    /// The zone in which DNS-01 challenges for this host or wildcard are published.
    pub fn dns_zone(&self, host: &str) -> Option<&acme::DnsZone> {
        self.acme.as_ref()?.zone_of(host)
    }

    pub fn acme_directory(&self) -> &str {
        self.acme_directory.as_deref().unwrap_or(Settings::ACME_DIRECTORY)
    }
}

/// The default values.
impl Deploy {
    pub const READY_TIMEOUT: Duration = Duration::from_secs(120);
    /// Covers an application that loads its code after it has opened its port.
    pub const MIN_HEALTHY: Duration = Duration::from_secs(5);
    pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
    /// Long enough that not all clients come back at once, short enough that few of them miss much.
    pub const WEBSOCKET_DRAIN: Duration = Duration::from_secs(5);
    pub const HOLD: Duration = Duration::from_secs(10);
    /// No client waits longer, and no proxy in front of us.
    pub const HOLD_MAX: Duration = Duration::from_secs(60);
    pub const STOP_GRACE: Duration = Duration::from_secs(10);
    /// Per cent: enough to see errors in the receipt, few enough that they hurt little.
    pub const CANARY_WEIGHT: u8 = 10;
    pub const AUTO_PROMOTE: AutoPromote = AutoPromote { after: Duration::from_secs(300), success_per_10_000: 9_950 };

    // Unset values are not stored, because services of earlier versions had no such keys.
    fn websocket_drain_default() -> Duration {
        Deploy::WEBSOCKET_DRAIN
    }

    fn is_websocket_drain_default(span: &Duration) -> bool {
        *span == Deploy::WEBSOCKET_DRAIN
    }

    fn hold_default() -> Duration {
        Deploy::HOLD
    }

    fn is_hold_default(span: &Duration) -> bool {
        *span == Deploy::HOLD
    }
}

impl PlacementStrategy {
    /// As written in a file.
    pub fn name(self) -> &'static str {
        match self {
            PlacementStrategy::Spread => "spread",
            PlacementStrategy::Binpack => "binpack",
        }
    }

    pub fn is_default(&self) -> bool {
        *self == PlacementStrategy::default()
    }
}

impl HttpRequest {
    fn is_default(&self) -> bool {
        *self == HttpRequest::default()
    }
}

impl Scheme {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
    fn is_default(&self) -> bool {
        *self == Scheme::default()
    }
}

impl Probe {
    /// The secrets that its command, or its headers, refer to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let arguments: &[String] = match &self.check {
            Check::Exec(command) => command,
            Check::Http(_) | Check::Tcp | Check::Grpc | Check::OfImage => &[],
        };
        let arguments = arguments.iter().flat_map(|argument| argument_secrets(argument));
        self.http.headers.values().flat_map(Template::secrets).chain(arguments)
    }

    pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(30);
    /// Every deploy waits half of this on average, and a sick replica keeps its traffic for three of them; one local
    /// request a second costs nothing.
    pub const READINESS_INTERVAL: Duration = Duration::from_secs(1);
    pub const TIMEOUT: Duration = Duration::from_secs(3);
    pub const FAILURE_THRESHOLD: u32 = 3;
    pub const SUCCESS_THRESHOLD: u32 = 1;
}

impl Default for ModuleLimits {
    fn default() -> ModuleLimits {
        ModuleLimits {
            memory: Memory(64 << 20),
            timeout: Duration::from_secs(30),
            concurrency: 100,
            outbound: BTreeSet::new(),
            host: HostLimits::DEFAULT,
        }
    }
}

impl ModuleLimits {
    /// More than a request may wait for an instance, and than a busy node takes to end one.
    const OVERTIME: Duration = Duration::from_secs(10);
}

impl Service {
    /// The effective `min_healthy_secs`. A module has no default, because it has no process that could crash.
    pub fn min_healthy(&self, container_default: Duration) -> Duration {
        self.deploy.min_healthy.unwrap_or(if self.is_module() { Duration::ZERO } else { container_default })
    }

    /// The default of nginx and HAProxy.
    pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
    /// Enough for applications with large cookies that run behind nginx with its usual large buffers.
    pub const RESPONSE_HEAD_MAX: Memory = Memory(64 << 10);

    /// The most replicas that it may have outside a rollout.
    pub fn replicas_max(&self) -> u32 {
        self.autoscale.as_ref().map_or(self.replicas, |autoscale| autoscale.max)
    }

    /// Whether a replica that takes the place of another starts only when that one has ended.
    pub fn is_swapped(&self) -> bool {
        self.is_exclusive() || self.deploy.strategy == Strategy::Recreate
    }

    /// Whether replicas may not run at the same time, because they would share a volume, or a port of the host.
    pub fn is_exclusive(&self) -> bool {
        self.keeps_data() || self.host.network && self.port.is_some()
    }

    /// Whether it writes to volumes of its own: what is in them is on one node and nowhere else.
    pub fn keeps_data(&self) -> bool {
        self.volumes.iter().any(|v| matches!(v.source, VolumeSource::Named(_)) && !v.read_only)
    }

    /// The named volumes that it may write to.
    pub fn written_volumes(&self) -> impl Iterator<Item = &Label> {
        // Several subpaths of one volume may be mounted.
        let mut seen = BTreeSet::new();
        self.volumes.iter().filter(|volume| !volume.read_only).filter_map(move |volume| match &volume.source {
            VolumeSource::Named(name) => seen.insert(name).then_some(name),
            VolumeSource::Host(_) => None,
        })
    }

    /// The volumes that Orca keeps for it.
    pub fn named_volumes(&self) -> impl Iterator<Item = &Label> {
        let mut seen = BTreeSet::new();
        self.volumes.iter().filter_map(move |volume| match &volume.source {
            VolumeSource::Named(name) => seen.insert(name).then_some(name),
            VolumeSource::Host(_) => None,
        })
    }

    pub fn is_module(&self) -> bool {
        matches!(self.source, Source::Module(_))
    }

    /// The port by which its replicas are known: the one that was given, else the first that is exposed, TCP before UDP.
    pub fn listens_on(&self) -> Option<(u16, Transport)> {
        let exposed = |transport| {
            let (_, exposure) = self.expose.iter().find(|(port, _)| port.transport == transport)?;
            Some((exposure.to.get(), transport))
        };
        let given = self.port.map(|port| (port, Transport::Tcp));
        given.or_else(|| exposed(Transport::Tcp)).or_else(|| exposed(Transport::Udp))
    }

    /// How long the proxy waits for a response to begin, once a request's body has all been sent. A module ends its
    /// requests itself when their time is over, and has a page for that: the proxy only backs it up.
    pub fn response_timeout(&self) -> Duration {
        match &self.source {
            Source::Image(_) => self.response_timeout.unwrap_or(Service::RESPONSE_TIMEOUT),
            Source::Module(_) => self.limits.timeout + ModuleLimits::OVERTIME,
        }
    }

    /// Whether it serves gRPC, and the deadline of a call overrides its response timeout, which is the default.
    pub fn follows_deadlines(&self) -> bool {
        let mut protocols = self.edge.port_routes.iter().map(|route| route.protocol).chain([self.edge.protocol]);
        self.response_timeout.is_none() && protocols.any(|protocol| protocol == Protocol::H2c)
    }

    /// The largest head of a response that the proxy reads from its replicas.
    pub fn response_head_max(&self) -> Memory {
        self.response_head_max.unwrap_or(Service::RESPONSE_HEAD_MAX)
    }

    /// The secrets that only its build needs. The nodes that run its replicas do not receive them.
    pub fn build_secrets(&self) -> BTreeSet<&str> {
        self.build.as_deref().map(BuildSpec::secret_names).unwrap_or_default()
    }

    /// Every secret it refers to, except for the [`build_secrets`](Service::build_secrets).
    pub fn secrets(&self) -> BTreeSet<&str> {
        let release = self.release.iter().flat_map(|release| &release.command);
        let arguments = self.command.iter().chain(release).flat_map(|argument| argument_secrets(argument));
        let others = self.probe_secrets().chain(self.edge.secrets()).chain(self.container.secrets());
        self.secrets_at_first().into_iter().chain(arguments).chain(others).collect()
    }

    /// The secrets that a replica receives when it is created, and keeps until it is replaced.
    pub fn replica_secrets(&self) -> BTreeSet<&str> {
        let arguments = self.command.iter().flat_map(|argument| argument_secrets(argument));
        self.env.values().flat_map(Template::secrets).chain(arguments).chain(self.container.secrets()).collect()
    }

    /// Every text in which secrets are filled in.
    pub fn templates(&self) -> Vec<Template> {
        let mut templates: Vec<Template> = self.env.values().chain(&self.edge.basic_auth).cloned().collect();
        templates.extend(self.registry.iter().flat_map(|it| [it.username.clone(), it.password.clone()]));
        let mut texts: Vec<&String> = self.command.iter().chain(self.container.entrypoint.iter().flatten()).collect();
        texts.extend(self.release.iter().flat_map(|release| &release.command));
        texts.extend(self.container.files.iter().map(|file| &file.content));
        for probe in [&self.liveness, &self.readiness].into_iter().flatten() {
            templates.extend(probe.http.headers.values().cloned());
            if let Check::Exec(command) = &probe.check {
                texts.extend(command);
            }
        }
        templates.extend(texts.into_iter().map(|text| Template::of_stored_argument(text)));
        templates
    }

    /// The secrets that its probes refer to.
    pub fn probe_secrets(&self) -> impl Iterator<Item = &str> {
        [&self.liveness, &self.readiness].into_iter().flatten().flat_map(Probe::secrets)
    }

    /// The secrets that it refers to where the first version looked for them. What entries of the log were refused for
    /// then, they are refused for ever.
    pub fn secrets_at_first(&self) -> BTreeSet<&str> {
        let registry = self.registry.iter().flat_map(|r| [&r.username, &r.password]);
        self.env.values().chain(registry).flat_map(Template::secrets).collect()
    }

    /// The host that HTTP probes name if they are not told another: the first domain that is one name.
    pub fn probe_host(&self) -> Option<&str> {
        self.main_domain.as_deref().or_else(|| {
            self.served_routes().find_map(|route| match &route.host {
                Host::Exact(name) => Some(name.as_str()),
                Host::Wildcard(_) | Host::Any => None,
            })
        })
    }

    /// Its routes without those of hosts that are redirected as a whole: their requests never reach a replica.
    pub fn served_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| match &route.host {
            Host::Exact(name) => !self.edge.redirects_host(name),
            Host::Wildcard(_) | Host::Any => true,
        })
    }
}

// (`remote = "Self"` makes the derived code an inherent function, which these wrap.)
impl Serialize for Project {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Project::serialize(self, serializer)
    }
}

/// Decoding validates, so that no value that the TOML reader would reject reaches the state or a node.
impl<'de> Deserialize<'de> for Project {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Project, D::Error> {
        let project = Project::deserialize(deserializer)?;
        match check::project(&project).first() {
            None => Ok(project),
            Some(fault) => Err(serde::de::Error::custom(fault)),
        }
    }
}

impl Project {
    pub fn service_name(&self, service: &Label) -> ServiceName {
        ServiceName::new(self.name.clone(), service.clone())
    }
}

/// Most characters of a host's name (RFC 1035, section 2.3.4, in its written form).
pub const HOST_LENGTH_MAX: usize = 253;
/// Most characters of a route's path: longer prefixes are a mistake, and every request is compared with them.
pub const PATH_LENGTH_MAX: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error("a domain cannot be empty")]
    Empty,
    #[error("a domain must be a host name only, without `{0}`")]
    NotOnlyAName(&'static str),
    #[error("a domain can have at most {HOST_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("a domain cannot end with a dot or have an empty label")]
    EmptyLabel,
    #[error("a domain label can have at most 63 characters; `{0}` is longer")]
    LabelTooLong(String),
    #[error("the domain label `{0}` cannot start or end with a hyphen")]
    Hyphen(String),
    #[error("a domain can contain only a-z, 0-9, hyphens and dots, not `{0}`")]
    Character(char),
    #[error("`*` is allowed only as the first label of a domain: `*.example.com`")]
    Wildcard,
}

impl FromStr for Host {
    type Err = HostError;

    /// A domain as people write it: any case, perhaps with `*.` in front.
    fn from_str(text: &str) -> Result<Host, HostError> {
        match text.strip_prefix("*.") {
            Some(rest) => Ok(Host::Wildcard(host_name(rest)?)),
            None => Ok(Host::Exact(host_name(text)?)),
        }
    }
}

/// The name in lower case, if it is one that a `Host` header can have.
pub(crate) fn host_name(text: &str) -> Result<String, HostError> {
    if text.is_empty() {
        return Err(HostError::Empty);
    }
    for extra in ["://", "/", ":"] {
        if text.contains(extra) {
            return Err(HostError::NotOnlyAName(extra));
        }
    }
    if text.contains('*') {
        return Err(HostError::Wildcard);
    }
    if let Some(bad) = text.chars().find(|c| !matches!(c, 'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '.')) {
        return Err(HostError::Character(bad));
    }
    if text.len() > HOST_LENGTH_MAX {
        return Err(HostError::TooLong(text.len()));
    }
    for label in text.split('.') {
        if label.is_empty() {
            return Err(HostError::EmptyLabel);
        }
        if label.len() > crate::id::LABEL_LENGTH_MAX {
            return Err(HostError::LabelTooLong(label.to_owned()));
        }
        if label.starts_with('-') || label.ends_with('-') {
            return Err(HostError::Hyphen(label.to_owned()));
        }
    }
    Ok(text.to_ascii_lowercase())
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("a path must start with `/`")]
    Start,
    #[error("`*` is allowed only at the end of a path, after a `/`: `/api/*`")]
    Wildcard,
    #[error("a path can have at most {PATH_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("a path cannot contain `{0}`")]
    Character(char),
    #[error("a path cannot contain an empty segment, `.` or `..`")]
    Dots,
    #[error("no request can match this path: {0}")]
    Unreachable(PathProblem),
}

/// The prefix that a path as people write it stands for: `/api`, `/api/` and `/api/*` are all `/api`.
pub fn path_prefix(text: &str) -> Result<String, PathError> {
    if !text.starts_with('/') {
        return Err(PathError::Start);
    }
    if text.len() > PATH_LENGTH_MAX {
        return Err(PathError::TooLong(text.len()));
    }
    let prefix = text.strip_suffix("/*").or_else(|| text.strip_suffix('/')).unwrap_or(text);
    if prefix.contains('*') {
        return Err(PathError::Wildcard);
    }
    // The characters allowed in a request path (RFC 3986, section 3.3). Others would never match.
    let allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()+,;=:@".contains(c);
    if let Some(bad) = prefix.chars().find(|c| !allowed(*c)) {
        return Err(PathError::Character(bad));
    }
    // As in a request, the text after `;` is parameters.
    let is_dots = |part: &str| matches!(part.split(';').next(), Some("." | ".."));
    if prefix.split('/').skip(1).any(|part| part.is_empty() || is_dots(part)) {
        return Err(PathError::Dots);
    }
    // Requests are matched by their normalized path, so routes are stored normalized too.
    let resolved = path::resolve(prefix.as_bytes()).map_err(PathError::Unreachable)?;
    if path::with_separators(&resolved) != Ok(None) {
        return Err(PathError::Unreachable(PathProblem::HiddenSeparator));
    }
    let resolved = String::from_utf8_lossy(&resolved).into_owned();
    Ok(if resolved.is_empty() { "/".to_owned() } else { resolved })
}

/// A path that stands for itself and not for what is below it: `/old`. Unlike in a prefix, a slash at its end counts.
pub fn exact_path(text: &str) -> Result<String, PathError> {
    let prefix = path_prefix(text)?;
    Ok(if text.ends_with('/') && prefix != "/" { format!("{prefix}/") } else { prefix })
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Exact(name) => f.write_str(name),
            Host::Wildcard(name) => write!(f, "*.{name}"),
            Host::Any => f.write_str("*"),
        }
    }
}

impl Route {
    /// All paths of a host.
    pub fn everything_of(host: &str) -> Route {
        Route { host: Host::Exact(host.to_owned()), path: "/".to_owned() }
    }

    /// Whether it matches every request that the other one does.
    pub fn covers(&self, other: &Route) -> bool {
        let path = self.path.strip_suffix('/').unwrap_or(&self.path);
        let on_path = other.path.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        on_path && self.host.covers(&other.host)
    }
}

impl Host {
    fn covers(&self, other: &Host) -> bool {
        match (self, other) {
            (Host::Any, _) => true,
            (Host::Wildcard(parent), Host::Exact(name)) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            (Host::Wildcard(parent), Host::Wildcard(name)) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            }
            (Host::Exact(one), Host::Exact(name)) => one == name,
            (Host::Wildcard(_), Host::Any) | (Host::Exact(_), Host::Any | Host::Wildcard(_)) => false,
        }
    }
}

/// As people write it: `/*` where no domain is given, `shop.example.com/api/*` where one is.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host != Host::Any {
            write!(f, "{}", self.host)?;
        }
        write!(f, "{}/*", self.path.trim_end_matches('/'))
    }
}
