//! The Docker client. It has one function for each action of the [`Reconciler`](orca_cluster::reconciler) and makes no
//! decisions. Operations are idempotent, removing a missing object succeeds, and Docker's errors are returned as a
//! typed [`Cause`].
//!
//! Orca's objects are identified by labels, not by a local list, so a restarted agent finds them all. Docker's restart
//! policies are not used: only the reconciler decides when to restart a container.

mod container;
mod image;
mod network;
pub(crate) mod storage;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary, EndpointSettings};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptionsBuilder};
use orca_cluster::reconciler::{Condition, DiscoveredReplica, Exited};
use orca_model::collections::SortedSet;
use orca_model::desired::project_of_network;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{Cause, Engine};
use orca_model::time::Timestamp;
pub(crate) use orca_transfer::docker::error::cause_message;
use orca_transfer::docker::{DockerApi, RESPONSE_TIMEOUT, error, reference};
pub use orca_transfer::docker::{Error, socket_from_environment};
use orca_transfer::image::ImageSender;
pub use orca_transfer::image::{Export, TransferError};
use tokio::sync::{mpsc, watch};

pub use self::container::attach::{AttachedInput, Attachment, RunState};
pub use self::container::events::{ContainerEvent, Events};
pub use self::container::exec::{
    Exec, ExecInput, ExecRequest, ExecResult, Output, RunError, Size, StartErrorFilter, output_tail,
};
pub use self::container::listening;
pub use self::container::logs::{LogAccess, LogEntry, LogLine, LogRequest, LogTailer, Source};
pub use self::container::pause::{GUARD_ARGUMENT, PauseError, PausedContainers, ResumeGuard, WritingReplica, guard};
pub use self::container::role_directory::{
    ROLE_DIRECTORY_IN_CONTAINER, RoleDirectory, RoleSettings, plain_name, primary_conninfo, standby_names,
};
pub use self::container::running::{RunningContainer, StartedContainer};
pub use self::container::secrets::{UnsealError, UnsealSecret, arguments, redact_secrets, resolve_all};
pub use self::container::stats::Measurements;
pub use self::image::build::CacheRecord;
pub(crate) use self::image::{disk_reserve, login};
use self::network::address_owners::AddressOwners;
pub use self::network::{DnsMode, NetworkMember};
pub use self::storage::scan::AnonymousVolumes;
pub use self::storage::wal_spool::SpoolDirectory;
use crate::clock::now;
use crate::host::state::HostState;

/// Marks this cluster's objects; its value is the cluster ID.
const LABEL_CLUSTER: &str = "orca.cluster";
const LABEL_REPLICA: &str = "orca.replica";
const LABEL_SERVICE: &str = "orca.service";
const LABEL_REVISION: &str = "orca.revision";
const LABEL_DIGEST: &str = "orca.digest";
/// The container's DNS resolver, if it is Orca's.
const LABEL_RESOLVER: &str = "orca.resolver";
/// The first server in the container's `resolv.conf`, if that file is Orca's.
const LABEL_NAMESERVER: &str = "orca.nameserver";
/// The service's port, so that a rediscovered container's address is known without its desired state.
const LABEL_PORT: &str = "orca.port";

#[derive(Debug, Clone)]
pub struct Config {
    /// The engine's Unix socket; [`socket_from_environment`] returns the default.
    pub socket: PathBuf,
    /// The cluster that owns the containers.
    pub cluster: String,
    /// Secret files are stored below this directory if it is on tmpfs, otherwise in another memory-backed location.
    pub runtime_directory: PathBuf,
    /// Directories no container may mount any part of: Orca's own state.
    pub state_directories: Vec<PathBuf>,
    /// The file that lists the renames of a restore until all of them are done.
    pub restore_journal: PathBuf,
}

/// A Docker client; cheap to clone. Creating it does not connect to Docker.
#[derive(Debug, Clone)]
pub struct Docker {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: Config,
    api: DockerApi,
    /// Held while a network is created and joined, or found unused and removed, so that it is not removed between
    /// creation and joining, and no address is assigned twice.
    networks: tokio::sync::Mutex<network::Allocations>,
    network_settings: watch::Sender<network::NetworkSettings>,
    /// See [`Docker::postpone_migration`].
    is_migration_postponed: AtomicBool,
    /// See [`Docker::lacks_live_restore`].
    lacks_live_restore: AtomicBool,
    /// The number of networks created or removed.
    network_changes: AtomicU64,
    dns_mode: watch::Sender<DnsMode>,
    resolv_conf: network::resolv_conf::Settings,
    address_owners: AddressOwners,
    egress: network::egress::EgressState,
    bridges: network::bridges::BridgeState,
    host_state: Arc<HostState>,
    ipv6: network::ipv6::Ipv6State,
    images: image::ImageCache,
    copy_labels: storage::labels::DesiredLabels,
    host_label_directory: std::sync::OnceLock<PathBuf>,
    wal_directory: std::sync::OnceLock<PathBuf>,
    roles_directory: std::sync::OnceLock<PathBuf>,
    /// When any pull last made progress.
    last_pull_progress: parking_lot::Mutex<tokio::time::Instant>,
    pause_state: watch::Sender<container::pause::PauseState>,
    /// The containers that have an attachment for their next start.
    attached: watch::Sender<SortedSet<ReplicaId>>,
    processes: container::process::Processes,
    /// Receives each container that this client starts; see [`Docker::started_containers`].
    start_listener: parking_lot::Mutex<Option<mpsc::Sender<StartedContainer>>>,
}

impl Docker {
    pub fn new(config: Config) -> Docker {
        let api = DockerApi::new(config.socket.clone());
        let image_sender = ImageSender::new(api.clone(), config.state_directories.first().cloned());

        let inner = Inner {
            api,
            config,
            networks: tokio::sync::Mutex::default(),
            network_settings: watch::Sender::default(),
            is_migration_postponed: AtomicBool::new(false),
            lacks_live_restore: AtomicBool::new(false),
            network_changes: AtomicU64::new(0),
            dns_mode: watch::Sender::new(DnsMode::Aliases),
            resolv_conf: network::resolv_conf::Settings::default(),
            address_owners: AddressOwners::default(),
            egress: network::egress::EgressState::default(),
            bridges: network::bridges::BridgeState::default(),
            host_state: Arc::default(),
            ipv6: network::ipv6::Ipv6State::default(),
            images: image::ImageCache::new(image_sender),
            copy_labels: storage::labels::DesiredLabels::default(),
            host_label_directory: std::sync::OnceLock::new(),
            wal_directory: std::sync::OnceLock::new(),
            roles_directory: std::sync::OnceLock::new(),
            last_pull_progress: tokio::time::Instant::now().into(),
            pause_state: watch::Sender::default(),
            attached: watch::Sender::default(),
            processes: container::process::Processes::default(),
            start_listener: parking_lot::Mutex::default(),
        };
        Docker { inner: Arc::new(inner) }
    }

    /// Returns information about the engine, or the reason it is unavailable.
    pub async fn engine(&self) -> Engine {
        let version = match self.client() {
            Ok(client) => client.version().await.map_err(|error| self.cause(error)),
            Err(error) => Err(error),
        };

        match version {
            Ok(version) => {
                self.api().request_version().negotiate(&version);
                Engine::Ready { version: version.version.unwrap_or_default() }
            }
            Err(Cause::NoEngine { reason }) => Engine::Unreachable { reason },
            Err(other) => Engine::Unreachable { reason: cause_message(&other) },
        }
    }

    pub fn restore_journal(&self) -> &std::path::Path {
        &self.config().restore_journal
    }

    pub(crate) fn address_owners(&self) -> &AddressOwners {
        &self.inner.address_owners
    }

    fn config(&self) -> &Config {
        &self.inner.config
    }

    pub(crate) fn api(&self) -> &DockerApi {
        &self.inner.api
    }

    fn client(&self) -> Result<bollard::Docker, Cause> {
        self.client_with_timeout(RESPONSE_TIMEOUT)
    }

    fn client_with_timeout(&self, timeout: Duration) -> Result<bollard::Docker, Cause> {
        // A client has only one modifier.
        let version = self.api().request_version().clone();
        let client = self.api().client_with_timeout(timeout)?;
        Ok(client.with_request_modifier(move |request| version.apply(image::pull::url_safe_credentials(request))))
    }

    fn cause(&self, error: bollard::errors::Error) -> Cause {
        self.api().cause(error)
    }

    /// Lists this cluster's containers that also have these labels, in any state.
    async fn list(&self, labels: &[(&str, String)]) -> Result<Vec<ContainerSummary>, Cause> {
        let mut label_filters = vec![format!("{LABEL_CLUSTER}={}", self.config().cluster)];
        label_filters.extend(labels.iter().map(|(name, value)| format!("{name}={value}")));
        let filters = HashMap::from([("label", label_filters)]);

        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        self.client()?.list_containers(Some(options)).await.map_err(|error| self.cause(error))
    }

    /// The ID of a replica's container, if there is one.
    async fn find(&self, replica: ReplicaId) -> Result<Option<String>, Cause> {
        let mut containers = self.list(&[(LABEL_REPLICA, replica.to_string())]).await?;
        Ok(containers.pop().and_then(|container| container.id))
    }

    /// Whether the replica has a container, in any state.
    pub async fn has_container(&self, replica: ReplicaId) -> Result<bool, Cause> {
        Ok(self.find(replica).await?.is_some())
    }

    /// Returns [`None`] if the container does not exist.
    async fn inspect(&self, container: &str) -> Result<Option<ContainerInspectResponse>, Cause> {
        match self.client()?.inspect_container(container, None::<InspectContainerOptions>).await {
            Ok(inspected) => Ok(Some(inspected)),
            Err(error) if error::status(&error) == Some(404) => Ok(None),
            Err(error) => Err(self.cause(error)),
        }
    }

    /// Describes an Orca container from its labels and state.
    async fn discover_replica(&self, inspected: &ContainerInspectResponse) -> Option<DiscoveredReplica> {
        let identity = Identity::from_labels(inspected.config.as_ref()?.labels.as_ref()?)?;
        let state = inspected.state.as_ref()?;

        let condition = match state.status? {
            ContainerStateStatusEnum::CREATED => Condition::Created,
            ContainerStateStatusEnum::RUNNING
            | ContainerStateStatusEnum::PAUSED
            | ContainerStateStatusEnum::RESTARTING
            | ContainerStateStatusEnum::STOPPING => Condition::Running {
                address: address(inspected),
                since: state.started_at.as_deref().and_then(timestamp).unwrap_or_default(),
                has_healthcheck: container::healthcheck::has_healthcheck(inspected),
            },
            ContainerStateStatusEnum::EXITED | ContainerStateStatusEnum::DEAD => Condition::Exited(Exited {
                code: state.exit_code.unwrap_or_default(),
                out_of_memory: state.oom_killed.unwrap_or_default(),
                is_interrupted: self.was_interrupted(inspected).await,
                uptime_before_reboot: container::reboot::uptime_before_reboot(state, &self.config().socket),
                last_lines: self.last_lines(inspected, None).await,
            }),
            ContainerStateStatusEnum::REMOVING | ContainerStateStatusEnum::EMPTY => return None,
        };

        Some(identity.into_discovered(condition))
    }
}

/// The labels that identify a container.
struct Identity {
    cluster: String,
    replica: ReplicaId,
    service: ServiceName,
    revision: Revision,
    digest: Option<String>,
}

impl Identity {
    fn from_labels(labels: &HashMap<String, String>) -> Option<Identity> {
        Some(Identity {
            cluster: labels.get(LABEL_CLUSTER)?.clone(),
            replica: labels.get(LABEL_REPLICA)?.parse().ok()?,
            service: labels.get(LABEL_SERVICE)?.parse().ok()?,
            revision: labels.get(LABEL_REVISION)?.parse().ok()?,
            digest: labels.get(LABEL_DIGEST).cloned(),
        })
    }

    fn into_discovered(self, condition: Condition) -> DiscoveredReplica {
        let Identity { replica, service, revision, digest, .. } = self;
        DiscoveredReplica { replica, service, revision, digest, condition }
    }
}

/// Where a running container can be reached on its service's port, which is 0 for a service without one.
fn address(inspected: &ContainerInspectResponse) -> Option<SocketAddr> {
    let port: u16 = match inspected.config.as_ref()?.labels.as_ref()?.get(LABEL_PORT) {
        Some(port) => port.parse().ok()?,
        // Its name would give access to every port of the host.
        None if is_on_host_network(inspected) => return None,
        None => 0,
    };
    Some((ip(inspected)?, port).into())
}

fn ip(inspected: &ContainerInspectResponse) -> Option<IpAddr> {
    if is_on_host_network(inspected) {
        return Some(Ipv4Addr::LOCALHOST.into());
    }

    // The container may also have been attached to another network, where it has a different address and different
    // peers.
    let service: ServiceName = inspected.config.as_ref()?.labels.as_ref()?.get(LABEL_SERVICE)?.parse().ok()?;
    let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
    project_endpoint(networks, &service.project)?.1.ip_address.as_deref()?.parse().ok()
}

/// The name of the project's network among those of a container, and the container's endpoint on it.
fn project_endpoint<'a>(
    networks: &'a HashMap<String, EndpointSettings>,
    project: &Label,
) -> Option<(&'a String, &'a EndpointSettings)> {
    let project_networks = networks.iter().filter(|(name, _)| network_project(name).as_ref() == Some(project));
    // If it was connected to a second one manually, the result must not depend on the order of the map.
    project_networks.min_by_key(|&(name, endpoint)| (endpoint.ipam_config.is_none(), name))
}

/// The project of a network named `orca-PROJECT` or `orca-PROJECT.NUMBER`.
fn network_project(name: &str) -> Option<Label> {
    match name.split_once('.') {
        Some((base_name, number)) => project_of_network(base_name).filter(|_| number.parse::<u32>().is_ok()),
        None => project_of_network(name),
    }
}

fn is_on_project_network(inspected: &ContainerInspectResponse, project: &Label) -> bool {
    let networks = inspected.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    networks.is_some_and(|networks| project_endpoint(networks, project).is_some())
}

fn is_on_host_network(inspected: &ContainerInspectResponse) -> bool {
    let mode = inspected.host_config.as_ref().and_then(|host| host.network_mode.as_deref());
    mode == Some("host")
}

fn is_running(inspected: &ContainerInspectResponse) -> bool {
    inspected.state.as_ref().is_some_and(|state| state.running.unwrap_or_default())
}

/// The container's main process, in the engine's PID namespace.
fn pid(inspected: &ContainerInspectResponse) -> Option<u32> {
    u32::try_from(inspected.state.as_ref()?.pid?).ok().filter(|pid| *pid > 0)
}

/// Formats a time as fractional seconds for the engine.
fn format_seconds(at: Timestamp) -> String {
    format!("{}.{:03}000000", at.0 / 1000, at.0 % 1000)
}

/// Docker writes times as RFC 3339 with nanoseconds, and uses the year 1 for a time that is not set.
fn timestamp(text: &str) -> Option<Timestamp> {
    let time: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(time.as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_network_of_a_project_is_recognized_by_its_name() {
        let names = ["orca-shop", "orca-shop.2", "orca-shop-2", "orca-shop.old", "bridge"];
        let projects = [Some("shop"), Some("shop"), Some("shop-2"), None, None];
        assert_eq!(names.map(network_project), projects.map(|name| name.map(|name| Label::new(name).unwrap())));
    }

    #[test]
    fn docker_timestamps_are_parsed() {
        assert_eq!(timestamp("1970-01-01T00:00:01.5Z"), Some(Timestamp(1500)));
        assert_eq!(timestamp("2026-11-22T16:02:03.163531889Z"), Some(Timestamp(1_795_363_323_163)));
        assert_eq!(timestamp("0001-01-01T00:00:00Z"), None);
        assert_eq!(timestamp("soon"), None);
    }
}
