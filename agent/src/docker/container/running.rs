//! Lists the running containers on project networks and announces each start, so that the tunnel can be attached to a
//! container before it is reported ready.
//!
//! The *tunnel* carries traffic between containers on different nodes.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use orca_model::id::{Label, ReplicaId};
use orca_model::report::replica::Cause;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::docker::{Containers, Error, NetworkMember, ip, is_on_host_network, is_running, pid};

/// How long a start waits for its acknowledgement. Attaching takes milliseconds, and a later scan repeats it.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The queue capacity. Further starts wait for a free slot, within the same timeout.
const QUEUE_CAPACITY: usize = 64;

/// A running container on a network of its project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningContainer {
    pub replica: ReplicaId,
    pub project: Label,
    pub address: Ipv4Addr,
    pub pid: u32,
}

/// A container whose start completes when `done` is sent or dropped.
#[derive(Debug)]
pub struct StartedContainer {
    pub container: RunningContainer,
    pub done: oneshot::Sender<()>,
}

impl Containers<'_> {
    /// Receives each container that this client starts on a project network. Replaces any earlier receiver.
    pub fn started_containers(self) -> mpsc::Receiver<StartedContainer> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        *self.state.start_listener.lock() = Some(sender);
        receiver
    }

    pub(crate) async fn announce_start(
        self,
        replica: ReplicaId,
        project: &Label,
        inspected: &ContainerInspectResponse,
    ) {
        let sender = self.state.start_listener.lock().clone();
        let Some(sender) = sender else { return };
        if is_on_host_network(inspected) {
            return;
        }
        let Some(IpAddr::V4(address)) = ip(inspected) else { return };
        let Some(pid) = pid(inspected) else { return };

        let container = RunningContainer { replica, project: project.clone(), address, pid };
        let (done, acknowledged) = oneshot::channel();
        let announcing = async {
            if sender.send(StartedContainer { container, done }).await.is_ok() {
                // Dropping the sender also acknowledges.
                let _ = acknowledged.await;
            }
        };
        if timeout(ACKNOWLEDGEMENT_TIMEOUT, announcing).await.is_err() {
            tracing::warn!(%replica, "timed out attaching the tunnel to a started container");
        }
    }

    /// The IP address of a running replica.
    pub async fn ip(self, replica: ReplicaId) -> Result<IpAddr, Error> {
        let id = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let inspected = self.docker.inspect(&id).await?.filter(is_running).ok_or(Error::NotRunning(replica))?;
        ip(&inspected).ok_or(Error::NotRunning(replica))
    }

    /// The process of a running replica, and whether it shares the host's network.
    pub async fn process(self, replica: ReplicaId) -> Result<Option<(u32, bool)>, Cause> {
        let Some(id) = self.find(replica).await? else { return Ok(None) };
        let Some(inspected) = self.docker.inspect(&id).await? else { return Ok(None) };
        Ok(pid(&inspected).map(|pid| (pid, is_on_host_network(&inspected))))
    }

    pub async fn running_containers(self) -> Result<Vec<RunningContainer>, Cause> {
        let mut running = Vec::new();
        for NetworkMember { replica, service, address, .. } in self.docker.networks().network_members().await? {
            let pid = match self.state.processes.observed_pid(replica) {
                Some(pid) => Some(pid),
                None => self.process(replica).await?.map(|(pid, _)| pid),
            };
            running.extend(pid.map(|pid| RunningContainer { replica, project: service.project, address, pid }));
        }
        Ok(running)
    }
}
