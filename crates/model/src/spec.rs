//! Specifications of projects, services and cluster settings. A [`Project`] is the only way to submit a [`Service`].
//! Whether `orca_config` reads it from TOML or a server decodes it from a request, it passes the same checks, which are
//! in `orca_rules`. Values read from the log or a snapshot are not validated again, because a rule that has become
//! stricter must not prevent a control node from starting. Only [`change`] compares two services.
//!
//! A service runs either a container image or a *module*, which is a Wasm component. A [`Template`] is a string that
//! may refer to secrets, as in `${secrets.DB_PASSWORD}`. The *file* of a project is its TOML configuration.

pub mod ai;
pub mod alias;
pub mod change;
pub mod container;
pub mod cron;
mod data;
pub mod device;
pub mod edge;
pub mod expose;
pub mod grant;
pub mod host;
pub mod host_limits;
pub mod job;
pub mod merge;
pub mod module;
pub mod notify;
pub mod observability;
pub mod outbound;
pub mod probe_command;
pub mod proxy;
pub mod public_dns;
pub mod release;
pub mod restart;
pub(crate) mod route;
mod settings;
pub mod size;
pub mod update;

use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

pub use self::alias::DottedAlias;
pub use self::container::ContainerOptions;
pub use self::edge::{Edge, Protocol};
pub use self::expose::{ExposedPort, Exposure, PortLimits, Transport};
pub use self::host::{Allowance, HostAccess, HostAccessRequest};
pub use self::host_limits::HostLimits;
pub use self::job::{Condition, Job};
pub use self::module::Module;
pub use self::notify::{Notify, Receiver};
pub use self::observability::Observability;
pub use self::proxy::ProxySettings;
pub use self::release::Release;
pub use self::route::{Host, PathError, Route, exact_path, path_prefix};
pub use self::settings::Settings;
pub use self::update::Update;
use crate::autoscale::Autoscale;
pub use crate::backup::spec::{BackupSettings, ServiceBackup};
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, ServiceName};
pub use crate::image::auto_update::AutoUpdate;
pub use crate::image::build::spec::BuildSpec;
use crate::resource::{Memory, Resources};
use crate::template::{Template, argument_secrets};
pub use crate::volume::mount::{Volume, VolumeSource};
pub use crate::volume::nfs::NfsExport;

/// A project: a namespace with any number of services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Project"))]
#[serde(remote = "Self")]
pub struct Project {
    pub name: Label,
    pub services: SortedMap<Label, Service>,
    /// The secrets that only the bases of its file refer to. A deploy requires the project's own secret for each, because
    /// a global one may be the credential of a base.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub inherited_secrets: SortedSet<String>,
}

/// The specification of a service or job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: Label,
    pub source: Source,
    /// The command and its arguments. If empty, the image's default applies.
    pub command: Vec<String>,
    /// The TCP port the process listens on. Always present for a service with routes.
    pub port: Option<u16>,
    /// The number of replicas, or their minimum with `autoscale`. The count in effect is
    /// [`DeployedService::desired_replicas`](crate::state::DeployedService::desired_replicas).
    pub replicas: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Box<Autoscale>>,
    /// The requests that the service receives: each domain combined with each path prefix. If empty, the proxy does not
    /// serve it.
    pub routes: SortedSet<Route>,
    pub env: SortedMap<String, Template>,
    pub secrets_as: SecretsAs,
    pub resources: Resources,
    pub liveness: Option<Probe>,
    pub readiness: Option<Probe>,
    /// Services of the same project that must be ready before this one starts.
    pub depends_on: SortedSet<Label>,
    pub deploy: Deploy,
    pub placement: Placement,
    pub volumes: Vec<Volume>,
    pub schedules: Vec<Schedule>,
    pub limits: ModuleLimits,
    pub registry: Option<Registry>,
    /// The privileges that its containers have on their node.
    pub host: HostAccess,
    /// The configured value, if any; see [`Service::response_timeout`]. A module has its own limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout: Option<Duration>,
    /// Whether a minimal init runs as PID 1 of the container and starts the image's command. If unset, it does
    /// unless the image has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    /// The first domain in the file, which [`Service::probe_host`] needs. `routes` is sorted and loses that order, so
    /// the domain is stored here unless it is also the first in `routes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_domain: Option<String>,
    /// The configured value, if any; see [`Service::response_head_max`]. It applies only to responses that are read
    /// from a connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_head_max: Option<Memory>,
    /// How the proxy handles its requests, such as redirects, headers and authentication.
    #[serde(default, skip_serializing_if = "Edge::is_default")]
    pub edge: Edge,
    /// Whether services of other projects may use it too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Additional names within its project.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub aliases: SortedSet<Label>,
    /// The aliases that contain a dot. A file lists both kinds under the key `aliases`.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub dotted_aliases: SortedSet<DottedAlias>,
    /// The node ports that forward to this service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub expose: SortedMap<ExposedPort, Exposure>,
    #[serde(default, skip_serializing_if = "ContainerOptions::is_default")]
    pub container: ContainerOptions,
    /// The command that runs once before new replicas start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// Present for a job, which has no replicas and runs to completion on a schedule or on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// The state that each service in `depends_on` must reach, where it is not the default of being ready.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub conditions: SortedMap<Label, Condition>,
    /// The preparation for a backup of its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<ServiceBackup>,
    /// How its image or module is built. The deploy stores the result in `source`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<Box<BuildSpec>>,
    /// Whether the service is a PostgreSQL server with a synchronous standby, which `replicas` does not count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Whether the service must never have two running replicas, even if it is unavailable as a result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exclusive: bool,
    /// The replicas are stopped after this long without a request or a connection, and the next one starts them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after: Option<Duration>,
    /// Present if the service follows the tag of its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_update: Option<Box<AutoUpdate>>,
}

/// The code that a service runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A container image, by reference: `redis:7`, `ghcr.io/org/app@sha256:…`.
    Image(String),
    /// A Wasm component.
    Module(Module),
}

impl Source {
    /// The digests under which the servers store the module and its files. There are none for an image.
    pub fn module_digests(&self) -> impl Iterator<Item = &str> {
        let digests = match self {
            Source::Module(module) => [module.digest.as_deref(), module.files_digest.as_deref()],
            Source::Image(_) => [None, None],
        };
        digests.into_iter().flatten()
    }

    /// The path of a module, as written.
    pub fn module_path(&self) -> Option<&str> {
        match self {
            Source::Module(module) => Some(&module.path),
            Source::Image(_) => None,
        }
    }

    /// Applies the result of a build. `name` identifies the build's source, and is also the name of an image.
    pub fn set_build_result(&mut self, name: &str, module_digest: Option<&str>) {
        match self {
            Source::Image(image) => name.clone_into(image),
            Source::Module(module) => {
                module.built_from = Some(name.to_owned());
                module.digest = module_digest.map(str::to_owned);
            }
        }
    }
}

/// How a container receives its secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretsAs {
    /// Environment variables: Docker keeps them in its own configuration and shows them in `inspect`.
    #[default]
    Env,
    /// Files under `/run/secrets` on tmpfs, one for each variable that names a secret.
    Files,
}

/// A liveness or readiness probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub check: Check,
    pub interval: Duration,
    pub timeout: Duration,
    /// The number of consecutive failures after which the probe counts as failed.
    pub failure_threshold: u32,
    /// The number of consecutive successes after which the probe counts as passed.
    pub success_threshold: u32,
    pub initial_delay: Duration,
    /// The options of an HTTP probe, other than the path.
    #[serde(default, skip_serializing_if = "HttpRequest::is_default")]
    pub http: HttpRequest,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpRequest {
    /// The `Host` header. By default [`Service::probe_host`], or else the probed address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub headers: SortedMap<String, Template>,
    #[serde(default, skip_serializing_if = "Scheme::is_default")]
    pub scheme: Scheme,
    /// Not configurable. A desired state sets it to the protocol of the service's replicas ([`Edge::protocol`]).
    #[serde(default, skip_serializing_if = "Protocol::is_default")]
    pub protocol: Protocol,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    #[default]
    Http,
    /// The replica's certificate is not verified, because a probe checks health and not identity.
    Https,
}

/// The action that a probe performs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// GET this path on the service's port; 200 to 399 passes.
    Http(String),
    /// The service's port accepts a connection.
    Tcp,
    /// This command, inside the container, exits with 0.
    Exec(Vec<String>),
    /// `grpc.health.v1.Health/Check` for the whole server responds with SERVING.
    Grpc,
    /// The image's `HEALTHCHECK`, which the container engine runs. It is not configurable: a node uses it if the
    /// container has one and the service has no readiness probe.
    #[serde(skip)]
    ImageHealthcheck,
}

/// The strategy and timeouts with which the replicas of a service are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    pub strategy: Strategy,
    pub max_unavailable: u32,
    pub max_surge: u32,
    /// The time limit from placing a replica until it is ready, excluding the image pull. If it is exceeded, the deploy
    /// fails and rolls back.
    pub ready_timeout: Duration,
    /// How long the first new replicas of a rollout must stay healthy; see [`Service::min_healthy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_healthy: Option<Duration>,
    /// Present if it is uncertain whether the process listens on `port`. A TCP readiness probe then delays readiness
    /// for at most this long, and never makes a ready replica unready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_wait: Option<Duration>,
    /// The time before each readiness probe of a new container, until one passes. An early probe can disturb a program
    /// that initializes its data, or pass before that is complete. Zero also runs the image's health check at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_interval: Option<Duration>,
    /// How long the requests and connections of a draining replica may continue.
    pub drain_timeout: Duration,
    /// The period within which each WebSocket of a draining replica is asked to reconnect to another replica.
    #[serde(default = "Deploy::websocket_drain_default", skip_serializing_if = "Deploy::is_websocket_drain_default")]
    pub websocket_drain: Duration,
    /// How long a request waits, from its arrival, while one replica stops and the next one starts.
    #[serde(default = "Deploy::hold_default", skip_serializing_if = "Deploy::is_hold_default")]
    pub hold: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub stop_grace: Duration,
    /// If present, a canary is promoted or rolled back automatically, based on its metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_promote: Option<AutoPromote>,
}

/// The conditions under which a canary is promoted automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoPromote {
    /// How long the canary is observed.
    pub after: Duration,
    /// The number of requests in ten thousand that must succeed, which means that they get a response other than 5xx.
    pub success_per_10_000: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// New replicas replace old ones a few at a time.
    Rolling,
    /// All old replicas stop before a new one starts.
    Recreate,
    /// All new replicas become ready, and then all traffic switches to them in one step.
    BlueGreen,
    /// One new replica gets this percentage of the requests (1 to 99) until an operator or [`AutoPromote`] promotes it
    /// or rolls it back.
    Canary { weight: u8 },
}

/// The constraints on the nodes that run a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The name of the only node it may run on.
    pub node: Option<String>,
    /// Labels a node must have.
    pub labels: SortedMap<String, String>,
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
    /// How long an instance may run without progress. The start of its response, and data in either body, are progress.
    pub timeout: Duration,
    /// The maximum concurrent requests per replica. Further requests wait briefly and then get 503.
    pub concurrency: u32,
    /// Hosts it may connect to besides services of its project.
    pub outbound: SortedSet<String>,
    /// Limits on what an instance may request from the Wasm runtime.
    #[serde(default, skip_serializing_if = "HostLimits::is_default")]
    pub host: HostLimits,
    /// Whether an instance of a WASI 0.3 component serves further requests after its first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reuse_instances: bool,
}

/// The credentials for a private image registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    pub username: Template,
    pub password: Template,
}

/// The default values.
impl Deploy {
    pub const READY_TIMEOUT: Duration = Duration::from_secs(120);
    /// Covers an application that loads its code after it has opened its port.
    pub const MIN_HEALTHY: Duration = Duration::from_secs(5);
    pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
    /// Long enough that clients do not all reconnect simultaneously, and short enough that they miss few messages.
    pub const WEBSOCKET_DRAIN: Duration = Duration::from_secs(5);
    /// The default of `hold`.
    pub const REQUEST_HOLD_TIMEOUT: Duration = Duration::from_secs(10);
    /// The maximum of `hold`. Clients, and proxies in front of Orca, do not wait longer than this.
    pub const HOLD_MAX: Duration = Duration::from_secs(60);
    pub const STOP_GRACE: Duration = Duration::from_secs(10);
    /// A percentage that is large enough to show errors in the deploy receipt, and small enough to limit their impact.
    pub const CANARY_WEIGHT: u8 = 10;
    pub const AUTO_PROMOTE: AutoPromote = AutoPromote { after: Duration::from_secs(300), success_per_10_000: 9_950 };

    // Serde uses these functions to omit the default values, because earlier releases of Orca had no such keys.
    fn websocket_drain_default() -> Duration {
        Deploy::WEBSOCKET_DRAIN
    }

    fn is_websocket_drain_default(duration: &Duration) -> bool {
        *duration == Deploy::WEBSOCKET_DRAIN
    }

    fn hold_default() -> Duration {
        Deploy::REQUEST_HOLD_TIMEOUT
    }

    fn is_hold_default(duration: &Duration) -> bool {
        *duration == Deploy::REQUEST_HOLD_TIMEOUT
    }
}

impl PlacementStrategy {
    /// The name in a configuration file.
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
            Check::Http(_) | Check::Tcp | Check::Grpc | Check::ImageHealthcheck => &[],
        };
        let arguments = arguments.iter().flat_map(|argument| argument_secrets(argument));
        self.http.headers.values().flat_map(Template::secrets).chain(arguments)
    }

    pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(30);
    /// Every deploy waits half of this on average, and an unhealthy replica keeps its traffic for three intervals. The
    /// cost of one local request per second is negligible.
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
            outbound: SortedSet::new(),
            host: HostLimits::DEFAULT,
            reuse_instances: false,
        }
    }
}

impl ModuleLimits {
    /// The margin by which the proxy's timeout exceeds the module's. It covers the wait for an instance, and the time
    /// that a busy node takes to terminate one.
    const PROXY_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
}

impl Service {
    /// The default of `response_timeout`, as in nginx and HAProxy.
    pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
    /// The default of `response_head_max`. It is enough for applications with large cookies that run behind nginx with
    /// its usual large buffers.
    pub const RESPONSE_HEAD_MAX: Memory = Memory(64 << 10);

    /// The effective [`Deploy::min_healthy`]. A module's default is zero, because it has no process that could crash.
    pub fn min_healthy(&self, container_default: Duration) -> Duration {
        self.deploy.min_healthy.unwrap_or(if self.is_module() { Duration::ZERO } else { container_default })
    }

    /// The maximum number of replicas outside a rollout.
    pub fn replicas_max(&self) -> u32 {
        self.autoscale.as_ref().map_or(self.replicas, |autoscale| autoscale.max)
    }

    /// Whether a replacement starts only after the replica that it replaces has exited.
    pub fn stops_before_replacement(&self) -> bool {
        self.is_exclusive() || self.deploy.strategy == Strategy::Recreate
    }

    /// Whether it is known to accept connections. A service has a `port_wait` if its port is only a guess.
    pub fn is_server(&self) -> bool {
        self.main_port().is_some() && self.deploy.port_wait.is_none()
    }

    /// Whether replicas may not run at the same time, because of the key `exclusive` or because of a resource.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive || self.has_exclusive_resource()
    }

    /// Whether two containers on one node would share a volume, or a port of the host.
    pub fn has_exclusive_resource(&self) -> bool {
        let listens_on_host = self.host.network && self.port.is_some();
        self.writes_named_volume() || listens_on_host
    }

    /// Whether the service writes to a named volume, whose data exists on only one node.
    pub fn writes_named_volume(&self) -> bool {
        self.volumes.iter().any(|volume| matches!(volume.source, VolumeSource::Named(_)) && !volume.read_only)
    }

    /// A named volume that only one replica may write to, which limits the service to one replica.
    pub fn single_writer_volume(&self) -> Option<&Label> {
        self.volumes.iter().filter(|volume| !volume.read_only && !volume.shared).find_map(Volume::name)
    }

    /// The named volumes that it may write to, without duplicates.
    pub fn written_volumes(&self) -> impl Iterator<Item = &Label> {
        let names = self.volumes.iter().filter(|volume| !volume.read_only).filter_map(Volume::name);

        // Several subpaths of one volume may be mounted.
        let mut seen = SortedSet::new();
        names.filter(move |name| seen.insert(*name))
    }

    /// The named volumes that it mounts, without duplicates.
    pub fn named_volumes(&self) -> impl Iterator<Item = &Label> {
        let mut seen = SortedSet::new();
        self.volumes.iter().filter_map(Volume::name).filter(move |name| seen.insert(*name))
    }

    pub fn is_module(&self) -> bool {
        matches!(self.source, Source::Module(_))
    }

    /// The main port of the replicas: `port` if it is set, or else the first exposed port, with TCP before UDP.
    pub fn main_port(&self) -> Option<(u16, Transport)> {
        let declared = self.port.map(|port| (port, Transport::Tcp));
        declared.or_else(|| self.first_exposed_port(Transport::Tcp)).or_else(|| self.first_exposed_port(Transport::Udp))
    }

    /// The replica's port to which the first exposed port with this transport forwards.
    fn first_exposed_port(&self, transport: Transport) -> Option<(u16, Transport)> {
        let (_, exposure) = self.expose.iter().find(|(port, _)| port.transport == transport)?;
        Some((exposure.to.get(), transport))
    }

    /// How long the proxy waits for a response to start after it has sent the whole request body. A module enforces its
    /// own timeout and has its own error page for it, so the proxy's timeout is only a fallback.
    pub fn response_timeout(&self) -> Duration {
        match &self.source {
            Source::Image(_) => self.response_timeout.unwrap_or(Service::RESPONSE_TIMEOUT),
            Source::Module(_) => self.limits.timeout + ModuleLimits::PROXY_TIMEOUT_MARGIN,
        }
    }

    /// Whether the deadline of a gRPC call replaces the response timeout. It does if the service can serve gRPC, which
    /// needs HTTP/2, and does not configure a timeout.
    pub fn honors_grpc_deadlines(&self) -> bool {
        let has_http2_port_route = self.edge.port_routes.iter().any(|route| route.protocol == Protocol::H2c);
        let can_serve_grpc = self.edge.protocol == Protocol::H2c || has_http2_port_route;
        can_serve_grpc && self.response_timeout.is_none()
    }

    /// The largest head of a response that the proxy reads from its replicas.
    pub fn response_head_max(&self) -> Memory {
        self.response_head_max.unwrap_or(Service::RESPONSE_HEAD_MAX)
    }

    /// The secrets that only its build needs. The nodes that run its replicas do not receive them.
    pub fn build_secrets(&self) -> SortedSet<&str> {
        self.build.as_deref().map(BuildSpec::secret_names).unwrap_or_default()
    }

    /// The words of its variables that may be host names. Those inside of secrets are unknown.
    pub fn hosts_in_variables(&self) -> SortedSet<String> {
        let mut hosts = SortedSet::new();
        for template in self.env.values() {
            let value = template.resolve(|_| Some(String::new())).unwrap_or_default();
            let words = value.split(['/', '@', ',', ' ', '=', ';']).filter_map(|part| part.split(':').next());
            hosts.extend(words.map(str::to_owned));
        }
        hosts
    }

    /// Every secret it refers to, except for the [`build_secrets`](Service::build_secrets).
    pub fn secrets(&self) -> SortedSet<&str> {
        let release_command = self.release.iter().flat_map(|release| &release.command);
        let in_commands = self.command.iter().chain(release_command).flat_map(|argument| argument_secrets(argument));
        let in_options = self.probe_secrets().chain(self.edge.secrets()).chain(self.container.secrets());

        self.env_and_registry_secrets().into_iter().chain(in_commands).chain(in_options).collect()
    }

    /// The secrets that a replica receives when it is created, and keeps until it is replaced.
    pub fn replica_secrets(&self) -> SortedSet<&str> {
        let arguments = self.command.iter().flat_map(|argument| argument_secrets(argument));
        self.env.values().flat_map(Template::secrets).chain(arguments).chain(self.container.secrets()).collect()
    }

    /// All values in which secret references are substituted.
    pub fn templates(&self) -> Vec<Template> {
        let mut templates: Vec<Template> = self.env.values().chain(&self.edge.basic_auth).cloned().collect();
        if let Some(registry) = &self.registry {
            templates.extend([registry.username.clone(), registry.password.clone()]);
        }

        // Arguments and file contents are stored as plain text, so they are collected here and parsed at the end.
        let mut texts: Vec<&String> = self.command.iter().chain(self.container.entrypoint.iter().flatten()).collect();
        texts.extend(self.release.iter().flat_map(|release| &release.command));
        texts.extend(self.container.files.iter().map(|file| &file.content));
        for probe in [&self.liveness, &self.readiness].into_iter().flatten() {
            templates.extend(probe.http.headers.values().cloned());
            if let Check::Exec(command) = &probe.check {
                texts.extend(command);
            }
        }

        templates.extend(texts.into_iter().map(|text| Template::parse_stored_argument(text)));
        templates
    }

    /// The secrets that its probes refer to.
    pub fn probe_secrets(&self) -> impl Iterator<Item = &str> {
        [&self.liveness, &self.readiness].into_iter().flatten().flat_map(Probe::secrets)
    }

    /// The secrets in `env` and `registry`. Only these are required to exist when a deploy is applied from the Raft
    /// log: Orca's first release checked no others, and a log entry must have the same effect in every release.
    pub fn env_and_registry_secrets(&self) -> SortedSet<&str> {
        let registry = self.registry.iter().flat_map(|registry| [&registry.username, &registry.password]);
        self.env.values().chain(registry).flat_map(Template::secrets).collect()
    }

    /// The default `Host` header of HTTP probes: the first domain that is not a wildcard.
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

// With `#[serde(remote = "Self")]`, the derives generate inherent functions instead of trait implementations, so the
// call below is not recursive. `Deserialize` is not implemented, so that no project is decoded without validation by
// accident.
impl Serialize for Project {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Project::serialize(self, serializer)
    }
}

impl Project {
    /// A project that extends no other.
    pub fn new(name: Label, services: SortedMap<Label, Service>) -> Project {
        Project { name, services, inherited_secrets: SortedSet::new() }
    }

    pub fn service_name(&self, service: &Label) -> ServiceName {
        ServiceName::new(self.name.clone(), service.clone())
    }
}
