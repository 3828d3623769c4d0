//! The tunnel that carries container traffic to other nodes in the kernel, and the choice between it and the mesh.
//!
//! The tunnel is a WireGuard or VXLAN device with eBPF programs. The *mesh* is the fallback, in which the Orca
//! processes of both nodes copy the traffic. A container's address is *routed* if other nodes reach it through the
//! tunnel, and such a container must be *attached*, which connects its network device to the tunnel's programs.
//!
//! Each node decides alone: it uses the tunnel to a peer while its own [probes](probe) of that peer pass. For all other
//! peers, the agent's [event loop](crate::driver) clears `Backend::overlay_address` in the routing tables before it
//! applies them, which selects the mesh. Applying tables never waits for the tunnel.
//!
//! The device, the routes and the programs outlive the process. The next process adopts them, and starts from the
//! [stored](store) results of the probes, so a restart moves no traffic.

mod closed;
mod containers;
mod failures;
mod path;
mod plan;
mod probe;
mod store;
mod task;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::DesiredState;
use orca_model::id::{DesiredStateVersion, Label, NodeId, ReplicaId};
use orca_model::report::network::NetworkReport;
use orca_model::report::peers::PeerLink;
use orca_task::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::plan::DesiredTunnel;
use self::task::TunnelTask;
use crate::docker::{Docker, RunningContainer, StartedContainer};
use crate::network::expose::EbpfSwitch;
use crate::network::namespace::Namespace;

/// A handle that is cheap to clone. The default one has no tunnel.
#[derive(Debug, Clone, Default)]
pub struct TunnelHandle {
    channels: Arc<Channels>,
    /// Carries the containers of [`TunnelHandle::attach`] to the task. It is `None` in the default handle.
    requests: Option<mpsc::Sender<StartedContainer>>,
}

/// The inputs and outputs of the task.
#[derive(Debug, Default)]
struct Channels {
    /// `None` until the node has a desired state.
    desired: watch::Sender<Option<Arc<DesiredTunnel>>>,
    scan_requested: Notify,
    /// The replicas that the next scan attaches again.
    reconnected: Mutex<SortedSet<ReplicaId>>,
    routing: watch::Sender<Routing>,
    attached: watch::Sender<AttachedContainers>,
    report: watch::Sender<NetworkReport>,
}

/// The state of the tunnel that routing tables depend on. They must be applied again when it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routing {
    /// The tunnel is open, and the containers with routed addresses are attached to it.
    is_open: bool,
    /// The peers whose probes pass.
    reachable: SortedSet<NodeId>,
}

pub(crate) type AttachedContainers = SortedMap<Ipv4Addr, AttachedContainer>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttachedContainer {
    pub replica: ReplicaId,
    pub project: Label,
    pub namespace: Namespace,
}

impl TunnelHandle {
    /// `directory` is the agent's own. `handed_over` is cancelled when another process takes over the kernel's state.
    pub fn start(
        directory: &Path,
        switch: EbpfSwitch,
        docker: Docker,
        handed_over: CancellationToken,
        tasks: &mut JoinSet<()>,
    ) -> TunnelHandle {
        let channels = Arc::<Channels>::default();
        let (requests, requested) = mpsc::channel(1);
        let started = docker.containers().started_containers();
        let task = TunnelTask::new(directory, switch, docker, Arc::clone(&channels));
        tasks.spawn_boxed(async move {
            handed_over.run_until_cancelled(Box::pin(task.run(started, requested))).await;
        });
        TunnelHandle { channels, requests: Some(requests) }
    }

    /// Passes a desired state to the task, with the mesh links, from which it takes the addresses of peers behind NAT.
    pub fn configure(&self, desired: &DesiredState, links: &[PeerLink]) {
        // A node without a checkpoint has no desired state yet, and leaves the kernel as it is.
        if desired.number != DesiredStateVersion::default() {
            publish(&self.channels.desired, Some(Arc::new(DesiredTunnel::from_state(desired, links))));
        }
    }

    pub fn routing(&self) -> watch::Receiver<Routing> {
        self.channels.routing.subscribe()
    }

    /// Requests a scan, which lists the running containers and attaches those that are not attached yet, such as one
    /// that Docker has restarted. `reconnected` may have a new veth device in the same namespace, so it is attached
    /// again in any case.
    pub fn request_scan(&self, reconnected: Option<ReplicaId>) {
        self.channels.reconnected.lock().extend(reconnected);
        self.channels.scan_requested.notify_one();
    }

    /// The node's report, without the exposed ports.
    pub fn report(&self) -> NetworkReport {
        self.channels.report.borrow().clone()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.channels.routing.borrow().is_open
    }

    /// The peers whose probes pass, or `None` if the tunnel is closed.
    pub(crate) fn reachable_peers(&self) -> Option<SortedSet<NodeId>> {
        let routing = self.channels.routing.borrow();
        routing.is_open.then(|| routing.reachable.clone())
    }

    pub(crate) fn subscribe_to_attached(&self) -> watch::Receiver<AttachedContainers> {
        self.channels.attached.subscribe()
    }

    /// Attaches a container if the tunnel is open and its address is routed. The result is in
    /// [`subscribe_to_attached`](TunnelHandle::subscribe_to_attached).
    pub(crate) async fn attach(&self, container: RunningContainer) {
        let Some(requests) = &self.requests else { return };
        let (done, is_done) = oneshot::channel();
        if requests.send(StartedContainer { container, done }).await.is_ok() {
            // An error means that the task has exited.
            let _ = is_done.await;
        }
    }
}

/// Notifies the receivers only if the value has changed.
fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}
