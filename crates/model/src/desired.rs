//! The desired state of one node, which the leader sends to the node's agent. A message may be repeated or arrive late,
//! so each desired state is complete and numbered: applying it twice changes nothing, and an outdated one is rejected.
//! The node stores it on disk, so its secrets are sealed to the node's key.
//!
//! This module defines the types; `orca_cluster::desired` computes them. The leader first sends a connected
//! agent the complete desired state, and then only the differences ([`DesiredStateDelta`]).
//!
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it.
//! It is unrelated to the type [`Template`], which is a text that may refer to secrets, such as `${secrets.DB_URL}`.
//! The serde names that differ from the
//! Rust names are the stored format, and must not change.

pub mod delta;
mod log_destinations;
pub mod volumes;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use self::delta::{DesiredStateDelta, MapDelta};
pub use self::log_destinations::LogDestinations;
pub use self::volumes::{copies_on, labels_on};
use crate::backup::VolumeName;
use crate::certificate::KeyName;
use crate::collections::{SortedMap, SortedSet};
use crate::gpu::GpuId;
use crate::id::{DesiredStateVersion, Generation, Label, ReplicaId, Revision, ServiceName};
use crate::image::access::ImageUser;
use crate::image::moved_data::PreviousImage;
use crate::image::registry::RegistryLogin;
use crate::input::InputMode;
use crate::postgres::standby::role::DesiredPostgres;
use crate::postgres::wal::WalArchiving;
use crate::report::traffic::is_zero;
use crate::resource::Resources;
use crate::route::Tables;
use crate::secret::{NodeSealedValue, SecretName};
use crate::spec::{
    ContainerOptions, Deploy, HostAccess, HttpRequest, ModuleLimits, Probe, Registry, SecretsAs, Volume,
};
use crate::template::{Template, argument_secrets};
use crate::time::Timestamp;
use crate::volume::scan::{DesiredVolumes, Mount};

/// How late a scheduled run may start. This leaves time to declare an unreachable node dead and have another replica
/// ready elsewhere.
pub const RUN_START_DELAY_MAX: Duration = Duration::from_secs(5 * 60);

/// The replicas, routing tables, secrets and volumes that one node must have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DesiredState {
    /// Orders the desired states of a node, so that it can reject an outdated one.
    pub number: DesiredStateVersion,
    /// The generation of the cluster state from which it was derived. The generation counts that state's changes.
    pub generation: Generation,
    /// Consecutive desired states share the entries that did not change.
    pub replicas: SortedMap<ReplicaId, Arc<DesiredReplica>>,
    /// The routing tables of the node's proxy.
    pub tables: Tables,
    /// The newest version of every secret that the replicas or the tables refer to, sealed to this node.
    pub secrets: SortedMap<SecretName, NodeSealedValue>,
    /// The private keys of the certificates in the tables, and the proxies' own keys, sealed to this node.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub keys: SortedMap<KeyName, NodeSealedValue>,
    #[serde(default, skip_serializing_if = "LogDestinations::is_empty")]
    #[serde(rename = "forwarding")]
    pub log_destinations: LogDestinations,
    /// The networks that `[policy] allow_outbound` in `cluster.toml` lists.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub allow_outbound: SortedSet<IpNet>,
    #[serde(default, skip_serializing_if = "DesiredVolumes::is_empty")]
    pub volumes: DesiredVolumes,
}

impl DesiredState {
    /// The secrets that the replicas, the routing tables and the log destinations refer to.
    pub fn secret_names(&self) -> SortedSet<&SecretName> {
        let replica_secrets = self.replicas.values().flat_map(|replica| replica.secret_names());
        let table_secrets = self.tables.services.values().flat_map(|upstream| upstream.secrets.values());
        let log_secrets = self.log_destinations.secrets.values();

        replica_secrets.chain(table_secrets).chain(log_secrets).collect()
    }
}

/// The specification of one replica, as its node receives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredReplica {
    pub service: ServiceName,
    /// The revision from which it was created, which is its template. It never changes for a replica.
    pub revision: Revision,
    #[serde(rename = "duty")]
    pub phase: DesiredPhase,
    /// How long the start of the container waits for a client to attach to its output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attach_timeout: Option<Duration>,
    /// How the container receives the input of that client. With input, it does not start without the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<InputMode>,
    /// Only that client gets the output. It is not logged, because it may be a database dump.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_private_output: bool,
    pub workload: Workload,
    pub port: Option<u16>,
    /// Whether that port is UDP only and accepts no connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "datagrams")]
    pub is_udp_only: bool,
    pub env: SortedMap<String, Template>,
    /// The secret that each name in a [`Template`] resolves to: the project's own, or else the global one. Names that
    /// resolve to no secret are absent.
    pub secrets: SortedMap<String, SecretName>,
    pub resources: Resources,
    pub liveness: Option<Probe>,
    pub readiness: Option<Probe>,
    /// How to send an HTTP request to a service that has routes but no readiness probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub startup_request: Option<HttpRequest>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub probe_timeouts: ProbeTimeoutPolicy,
    /// The services of its project that stop after it when the machine shuts down.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub depends_on: SortedSet<Label>,
    /// Present while the node reports that its machine is shutting down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_step: Option<ShutdownStep>,
    /// The scheduled runs that this replica must execute, once each. Maps a cron expression to the run's due time.
    #[serde(default)]
    pub runs: SortedMap<String, Timestamp>,
    pub deploy: Deploy,
}

/// How a node treats the probe timeouts of a ready replica. The leader chooses it, because only the leader knows the
/// other replicas and the traffic of every proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeTimeoutPolicy {
    /// A timeout is a failure.
    #[default]
    Fail,
    /// No other replica can take the traffic, so the probe whose timeout would reach `failure_threshold` gets more
    /// time.
    Extend,
    /// A timeout is not counted, because no other replica can take the traffic and the service still responds to
    /// requests.
    Ignore,
}

/// The step up to which a node may take a replica out of service while its machine shuts down. The leader chooses it,
/// because only the leader knows the other replicas and the requests of every proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownStep {
    /// It keeps serving, because its service is getting a replica on another node.
    AwaitSuccessor,
    /// It may leave the routing tables, but may still have requests.
    Drain,
    /// No proxy routes to it, and its requests have finished.
    Stop,
}

/// The action that a node must take for a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredPhase {
    /// Keep running. The routing tables determine whether it receives requests.
    Run,
    /// Prepare the image and the container, but do not start: another replica must stop first.
    Prepare,
    /// Run once to completion. A finished container is not restarted, and one that may have started is not recreated.
    #[serde(rename = "once")]
    RunOnce,
    /// Stop within the service's grace period, then remove the replica.
    Stop,
    /// As [`Stop`](DesiredPhase::Stop), and also erase the service's volumes.
    StopAndErase,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    Container(Container),
    Module(DesiredModule),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The image name, as the service file specifies it.
    pub image: String,
    /// The `sha256:…` digest, once the first replica of the revision has resolved it. Later replicas use it, so that
    /// all run the same image.
    pub digest: Option<String>,
    /// The container is not created until `digest` is set, because another node may resolve the tag differently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_digest: bool,
    /// The content ID of an image that no registry has. A node that lacks it copies it from another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// Query the registry even if the node has an image of this name (`orca redeploy`).
    pub pull: bool,
    /// The container is not created if its image would miss the data that this one has written. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_image: Option<Box<PreviousImage>>,
    /// The project whose access limits the images that the name may resolve to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_user: Option<Box<ImageUser>>,
    /// The service's own login, from `[service.registry]`.
    pub registry: Option<Registry>,
    /// The login that `[[registry]]` grants to the project for this image. Absent if the service has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_login: Option<Box<RegistryLogin>>,
    pub command: Vec<String>,
    pub secrets_as: SecretsAs,
    pub volumes: Vec<Volume>,
    /// Where the data of each volume is stored, by its path in the container. Only volumes that the cluster state
    /// tracks have an entry. Any other named volume is created under its plain name.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub mounts: SortedMap<String, Mount>,
    pub host: HostAccess,
    /// Whether an init runs as PID 1. If unset, it does unless the image has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(default, skip_serializing_if = "ContainerOptions::is_default")]
    pub options: Box<ContainerOptions>,
    /// The GPUs that are assigned to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuId>,
    /// Present for a PostgreSQL server that archives its WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<Box<WalArchiving>>,
    /// The role of a PostgreSQL server that has or is a standby. A replica that stops gets no role, so that it is never
    /// told to release the commits that still wait for the standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Box<DesiredPostgres>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredModule {
    /// For display only.
    pub path: String,
    /// The hex SHA-256 by which the node requests the module from a control node.
    pub digest: String,
    /// The hex SHA-256 of the archive of its read-only files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_digest: Option<String>,
    pub limits: ModuleLimits,
}

impl Container {
    /// Whether it writes to a volume or a host directory that outlives it.
    pub fn has_data(&self) -> bool {
        let has_writable_volume = self.volumes.iter().any(|volume| !volume.read_only);
        // An exclusive mount is storage that only one container of the service may use at a time.
        let has_exclusive_mount = self.mounts.values().any(|mount| mount.exclusive);
        has_writable_volume || has_exclusive_mount
    }

    /// Whether it mounts something at this path, or declares the path as temporary.
    pub fn declares_path(&self, path: &str) -> bool {
        self.volumes.iter().any(|volume| Path::new(&volume.path) == Path::new(path))
            || self.mounts.contains_key(path)
            || self.options.tmpfs.contains_key(path)
            || self.options.ephemeral_paths.iter().any(|ephemeral| ephemeral == path)
    }
}

impl DesiredReplica {
    pub fn is_running(&self) -> bool {
        self.phase == DesiredPhase::Run
    }

    /// The secrets that the node needs to run this replica. The password of `[[registry]]` is added separately: if it
    /// were in `secrets`, the replica's variables could refer to it.
    pub fn secret_names(&self) -> impl Iterator<Item = &SecretName> {
        let registry_password = self.cluster_login().and_then(RegistryLogin::secret);
        self.secrets.values().chain(registry_password)
    }

    /// The login that `[[registry]]` in `cluster.toml` grants for the replica's image.
    pub fn cluster_login(&self) -> Option<&RegistryLogin> {
        match &self.workload {
            Workload::Container(container) => container.cluster_login.as_deref(),
            Workload::Module(_) => None,
        }
    }

    /// The secrets that a node needs to pull its image.
    pub fn pull_secret_names(&self) -> Vec<&SecretName> {
        let Workload::Container(container) = &self.workload else { return Vec::new() };

        let templates = container.registry.iter().flat_map(|registry| [&registry.username, &registry.password]);
        let own_login = templates.flat_map(Template::secrets).filter_map(|name| self.secrets.get(name));
        let cluster_login = self.cluster_login().and_then(RegistryLogin::secret);

        own_login.chain(cluster_login).collect()
    }

    /// The secrets that the process itself receives, in its variables, arguments and files. Unlike
    /// [`secret_names`](DesiredReplica::secret_names), this omits those that only pull the image; see
    /// [`Service::replica_secrets`](crate::spec::Service::replica_secrets).
    pub fn replica_secrets(&self) -> SortedSet<&SecretName> {
        let mut names: Vec<&str> = self.env.values().flat_map(Template::secrets).collect();
        if let Workload::Container(container) = &self.workload {
            names.extend(container.command.iter().flat_map(|argument| argument_secrets(argument)));
            names.extend(container.options.secrets());
        }
        names.into_iter().filter_map(|name| self.secrets.get(name)).collect()
    }

    /// The port that accepts connections once the replica is up.
    pub fn tcp_port(&self) -> Option<u16> {
        if self.is_udp_only { None } else { self.port }
    }

    /// The project's network: containers of a project reach each other by service name, and no others.
    pub fn network(&self) -> String {
        network_name(&self.service)
    }

    /// The name of the replica's container on its node.
    pub fn container_name(&self, replica: ReplicaId) -> String {
        format!("orca-{}-{}-{replica}", self.service.project, self.service.service)
    }
}

/// The name of the network of a service's project on a node.
pub fn network_name(service: &ServiceName) -> String {
    project_network_name(&service.project)
}

pub fn project_network_name(project: &Label) -> String {
    format!("orca-{}", project.hyphenated())
}

/// The project that owns the network with this name.
pub fn project_of_network(name: &str) -> Option<Label> {
    Label::new(name.strip_prefix("orca-")?).ok()
}

/// The temporary container in which a drill checks restored volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillCheck {
    pub command: Vec<String>,
    pub timeout: Duration,
    pub container: Container,
    /// `NAME=value` for the service's variables that have no secret.
    pub env: Vec<String>,
    pub resources: Resources,
    /// The restored volumes, by their path in the container.
    pub mounts: SortedMap<String, VolumeName>,
}
