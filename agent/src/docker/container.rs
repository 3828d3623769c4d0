//! Operates on the container of a replica: probes and pauses it, runs commands in it, and reads its events and logs.

pub(super) mod attach;
mod engine;
pub(super) mod events;
pub(super) mod exec;
mod gpu;
pub(crate) mod healthcheck;
pub(crate) mod init;
mod interruption;
pub mod listening;
pub(crate) mod logs;
mod oom;
pub(crate) mod open_files;
pub(super) mod pause;
mod pid_namespace;
mod process;
mod reboot;
mod records;
pub(super) mod running;
pub(crate) mod secrets;
pub(super) mod stats;

use std::sync::atomic::AtomicBool;

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum};
use orca_cluster::reconciler::{Condition, DiscoveredReplica, Exited};
use orca_model::collections::SortedSet;
use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::{Docker, Identity, LABEL_REPLICA, StartedContainer, address, timestamp};

/// The operations on containers; see [`Docker::containers`].
#[derive(Debug, Clone, Copy)]
pub struct Containers<'a> {
    pub(crate) docker: &'a Docker,
    pub(crate) state: &'a ContainersState,
}

#[derive(Debug, Default)]
pub(crate) struct ContainersState {
    pub processes: process::Processes,
    pause_state: watch::Sender<pause::PauseState>,
    /// The containers that have an attachment for their next start.
    attached: watch::Sender<SortedSet<ReplicaId>>,
    /// Receives each container that this client starts; see [`Containers::started_containers`].
    start_listener: Mutex<Option<mpsc::Sender<StartedContainer>>>,
    /// See [`Containers::lacks_live_restore`].
    lacks_live_restore: AtomicBool,
    /// See [`Containers::is_snap`].
    is_snap: AtomicBool,
}

impl Containers<'_> {
    /// The ID of a replica's container, if there is one.
    pub(crate) async fn find(self, replica: ReplicaId) -> Result<Option<String>, Cause> {
        let mut containers = self.docker.list(&[(LABEL_REPLICA, replica.to_string())]).await?;
        Ok(containers.pop().and_then(|container| container.id))
    }

    /// Whether the replica has a container, in any state.
    pub async fn has_container(self, replica: ReplicaId) -> Result<bool, Cause> {
        Ok(self.find(replica).await?.is_some())
    }

    /// Describes an Orca container from its labels and state.
    pub(crate) async fn discover_replica(self, inspected: &ContainerInspectResponse) -> Option<DiscoveredReplica> {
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
                has_healthcheck: healthcheck::has_healthcheck(inspected),
            },
            ContainerStateStatusEnum::EXITED | ContainerStateStatusEnum::DEAD => Condition::Exited(Exited {
                code: state.exit_code.unwrap_or_default(),
                out_of_memory: state.oom_killed.unwrap_or_default(),
                is_interrupted: self.was_interrupted(inspected).await,
                uptime_before_reboot: reboot::uptime_before_reboot(state, self.docker.socket()),
                last_lines: self.last_lines(inspected, None).await,
            }),
            ContainerStateStatusEnum::REMOVING | ContainerStateStatusEnum::EMPTY => return None,
        };

        Some(identity.into_discovered(condition))
    }
}
