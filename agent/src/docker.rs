//! The agent's client of the Docker engine. It performs the actions of the [`Reconciler`](orca_cluster::reconciler) and
//! makes no decisions.
//!
//! [`Docker`] holds the connection. The operations are on four types, one for each subject, as in
//! `docker.containers().stop(replica, grace)`. [`Containers`] and [`Networks`] are defined here, and the features define
//! [`Images`](crate::image::Images) and [`Storage`](crate::volume::Storage). Each of them borrows the connection and its
//! own state. To use one in a spawned task, move a clone of the `Docker` into the task.
//!
//! This module calls no feature. The operations on containers that need one are in [`replica`](crate::replica).
//!
//! An action may be repeated, for example after a restart of the agent. Operations are therefore idempotent, and
//! removing a missing object succeeds. Docker's errors are returned as a typed [`Cause`].
//!
//! Orca's objects are identified by labels, not by a local list, so a restarted agent finds them all. Docker's restart
//! policies are not used: only the reconciler decides when to restart a container.

pub(crate) mod auxiliary;
pub(crate) mod container;
pub(crate) mod network;
mod output;
pub(crate) mod selinux;
pub(crate) mod spec;
pub(crate) mod state;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, ContainerSummary, EndpointSettings};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptionsBuilder};
use http::{HeaderValue, Request};
use orca_cluster::reconciler::{Condition, DiscoveredReplica};
use orca_model::desired::project_of_network;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{Cause, Engine};
use orca_model::time::Timestamp;
use orca_transfer::docker::DockerApi;
pub(crate) use orca_transfer::docker::error::cause_message;
pub use orca_transfer::docker::{Error, socket_from_environment};
pub(crate) use orca_transfer::docker::{RESPONSE_TIMEOUT, error, reference};
use orca_transfer::image::ImageSender;
pub use orca_transfer::image::{Export, TransferError};

pub use self::container::Containers;
use self::container::ContainersState;
pub use self::container::attach::{AttachedInput, Attachment, RunState};
pub use self::container::events::{ContainerEvent, Events};
pub use self::container::exec::{Exec, ExecInput, ExecRequest, ExecResult, Output, RunError, Size, StartErrorFilter};
pub use self::container::listening;
pub use self::container::logs::{LogAccess, LogEntry, LogLine, LogRequest, LogTailer, Source};
pub use self::container::pause::{GUARD_ARGUMENT, PauseError, PausedContainers, ResumeGuard, WritingReplica, guard};
pub use self::container::running::{RunningContainer, StartedContainer};
pub use self::container::secrets::{UnsealError, UnsealSecret, arguments, redact_secrets, resolve_all};
pub use self::container::stats::Measurements;
use self::network::NetworksState;
pub use self::network::{DnsMode, NetworkMember, Networks};
pub use self::output::output_tail;
use self::state::FeatureState;
use crate::clock::now;

/// Marks this cluster's objects; its value is the cluster ID.
pub(crate) const LABEL_CLUSTER: &str = "orca.cluster";
pub(crate) const LABEL_REPLICA: &str = "orca.replica";
pub(crate) const LABEL_SERVICE: &str = "orca.service";
pub(crate) const LABEL_REVISION: &str = "orca.revision";
/// Identifies the container's image: its digest or, if it has none, its ID.
pub(crate) const LABEL_DIGEST: &str = "orca.digest";
/// The container's DNS resolver, if it is Orca's.
pub(crate) const LABEL_RESOLVER: &str = "orca.resolver";
/// The first server in the container's `resolv.conf`, if that file is Orca's.
const LABEL_NAMESERVER: &str = "orca.nameserver";
/// The service's port, so that a rediscovered container's address is known without its desired state.
pub(crate) const LABEL_PORT: &str = "orca.port";
/// The container's host name, unless Docker chose it. The list of containers does not include host names.
pub(crate) const LABEL_HOST_NAME: &str = "orca.hostname";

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
    containers: ContainersState,
    networks: NetworksState,
    features: FeatureState,
    security_options: tokio::sync::OnceCell<Vec<String>>,
}

impl Docker {
    pub fn new(config: Config) -> Docker {
        let api = DockerApi::new(config.socket.clone());
        let image_sender = ImageSender::new(api.clone(), config.state_directories.first().cloned());

        let inner = Inner {
            api,
            config,
            containers: ContainersState::default(),
            networks: NetworksState::default(),
            features: FeatureState::new(image_sender),
            security_options: tokio::sync::OnceCell::new(),
        };
        Docker { inner: Arc::new(inner) }
    }

    pub fn containers(&self) -> Containers<'_> {
        Containers { docker: self, state: &self.inner.containers }
    }

    pub fn networks(&self) -> Networks<'_> {
        Networks { docker: self, state: &self.inner.networks }
    }

    pub(crate) fn features(&self) -> &FeatureState {
        &self.inner.features
    }

    /// Returns information about the engine, or the reason it is unavailable.
    pub async fn engine(&self) -> Engine {
        let version = match self.client() {
            Ok(client) => client.version().await.map_err(|error| self.cause(error)),
            Err(error) => Err(error),
        };

        match version {
            Ok(version) => {
                // Later requests use an API version that this engine supports.
                self.api().request_version().negotiate(&version);
                Engine::Ready { version: version.version.unwrap_or_default() }
            }
            Err(Cause::NoEngine { reason }) => Engine::Unreachable { reason },
            Err(other) => Engine::Unreachable { reason: cause_message(&other) },
        }
    }

    pub fn socket(&self) -> &Path {
        &self.config().socket
    }

    pub(crate) fn config(&self) -> &Config {
        &self.inner.config
    }

    pub(crate) fn api(&self) -> &DockerApi {
        &self.inner.api
    }

    pub(crate) fn client(&self) -> Result<bollard::Docker, Cause> {
        self.client_with_timeout(RESPONSE_TIMEOUT)
    }

    pub(crate) fn client_with_timeout(&self, timeout: Duration) -> Result<bollard::Docker, Cause> {
        let version = self.api().request_version().clone();
        let client = self.api().client_with_timeout(timeout)?;

        // A bollard client has only one request modifier. This one replaces the modifier that sets the API version, so
        // it must set the version too.
        Ok(client.with_request_modifier(move |request| version.apply(url_safe_credentials(request))))
    }

    /// Converts an error of bollard into the form in which the node reports it.
    pub(crate) fn cause(&self, error: bollard::errors::Error) -> Cause {
        self.api().cause(error)
    }

    /// Lists this cluster's containers that also have these labels, in any state.
    pub(crate) async fn list(&self, labels: &[(&str, String)]) -> Result<Vec<ContainerSummary>, Cause> {
        let mut all_labels = vec![(LABEL_CLUSTER, self.config().cluster.clone())];
        all_labels.extend_from_slice(labels);
        self.list_labelled(&all_labels).await
    }

    /// Lists the containers that have all these labels, in any state, newest first.
    pub(crate) async fn list_labelled(&self, labels: &[(&str, String)]) -> Result<Vec<ContainerSummary>, Cause> {
        let label_filters: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let filters = HashMap::from([("label", label_filters)]);

        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        self.client()?.list_containers(Some(options)).await.map_err(|error| self.cause(error))
    }

    /// Returns [`None`] if the container does not exist.
    pub(crate) async fn inspect(&self, container: &str) -> Result<Option<ContainerInspectResponse>, Cause> {
        match self.client()?.inspect_container(container, None::<InspectContainerOptions>).await {
            Ok(inspected) => Ok(Some(inspected)),
            Err(error) if error::status(&error) == Some(404) => Ok(None),
            Err(error) => Err(self.cause(error)),
        }
    }
}

/// The labels that identify a container.
pub(crate) struct Identity {
    pub cluster: String,
    pub replica: ReplicaId,
    service: ServiceName,
    revision: Revision,
    digest: Option<String>,
}

impl Identity {
    pub(crate) fn from_labels(labels: &HashMap<String, String>) -> Option<Identity> {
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

/// The engine decodes credentials as URL-safe base64 and ignores those it cannot decode. bollard uses the standard
/// alphabet, so some passwords would be lost.
fn url_safe_credentials<B>(mut request: Request<B>) -> Request<B> {
    if let Some(value) = request.headers_mut().get_mut("x-registry-auth") {
        let safe = value.as_bytes().iter().map(|byte| match byte {
            b'+' => b'-',
            b'/' => b'_',
            other => *other,
        });
        *value = HeaderValue::from_bytes(&safe.collect::<Vec<u8>>()).expect("base64 can be a header's value");
        value.set_sensitive(true);
    }
    request
}

/// The address of a running container with its service's port, or with port 0 if the service has none.
pub(crate) fn address(inspected: &ContainerInspectResponse) -> Option<SocketAddr> {
    let labels = inspected.config.as_ref()?.labels.as_ref()?;
    let port: u16 = match labels.get(LABEL_PORT) {
        Some(port) => port.parse().ok()?,
        // This container has the host's address and no port. If it were reported, the service's name would give access
        // to every port of the host.
        None if is_on_host_network(inspected) => return None,
        None => 0,
    };

    Some((ip(inspected)?, port).into())
}

/// The container's address on its project's network, or the loopback address if it uses the host's network.
fn ip(inspected: &ContainerInspectResponse) -> Option<IpAddr> {
    if is_on_host_network(inspected) {
        return Some(Ipv4Addr::LOCALHOST.into());
    }

    let labels = inspected.config.as_ref()?.labels.as_ref()?;
    let service: ServiceName = labels.get(LABEL_SERVICE)?.parse().ok()?;

    // The container may also have been attached to another network, where it has a different address and different
    // peers.
    let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
    let (_, endpoint) = project_endpoint(networks, &service.project)?;
    endpoint.ip_address.as_deref()?.parse().ok()
}

/// The name of the project's network among those of a container, and the container's endpoint on it.
pub(crate) fn project_endpoint<'a>(
    networks: &'a HashMap<String, EndpointSettings>,
    project: &Label,
) -> Option<(&'a String, &'a EndpointSettings)> {
    let project_networks = networks.iter().filter(|(name, _)| network_project(name).as_ref() == Some(project));

    // A project can have two networks, and an operator may have connected the container to both. The result must not
    // depend on the order of the map, so prefer an endpoint with a configured address, and then the first name.
    project_networks.min_by_key(|&(name, endpoint)| (endpoint.ipam_config.is_none(), name))
}

/// The project of a network named `orca-PROJECT` or `orca-PROJECT.NUMBER`.
fn network_project(name: &str) -> Option<Label> {
    match name.split_once('.') {
        Some((base_name, number)) if number.parse::<u32>().is_ok() => project_of_network(base_name),
        Some(_) => None,
        None => project_of_network(name),
    }
}

pub(crate) fn is_on_project_network(inspected: &ContainerInspectResponse, project: &Label) -> bool {
    let networks = inspected.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    networks.is_some_and(|networks| project_endpoint(networks, project).is_some())
}

pub(crate) fn is_on_host_network(inspected: &ContainerInspectResponse) -> bool {
    let mode = inspected.host_config.as_ref().and_then(|host| host.network_mode.as_deref());
    mode == Some("host")
}

pub(crate) fn is_running(inspected: &ContainerInspectResponse) -> bool {
    inspected.state.as_ref().is_some_and(|state| state.running.unwrap_or_default())
}

/// The container's main process, in the engine's PID namespace.
fn pid(inspected: &ContainerInspectResponse) -> Option<u32> {
    let pid = inspected.state.as_ref()?.pid?;
    // Docker reports 0 for a container that is not running.
    u32::try_from(pid).ok().filter(|pid| *pid > 0)
}

/// Formats a time as fractional seconds for the engine.
fn format_seconds(at: Timestamp) -> String {
    format!("{}.{:03}000000", at.0 / 1000, at.0 % 1000)
}

/// Docker writes times as RFC 3339 with nanoseconds, and uses the year 1 for a time that is not set.
pub(crate) fn timestamp(text: &str) -> Option<Timestamp> {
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
