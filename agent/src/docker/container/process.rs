//! Tracks the main process of each container. Under load, Docker reports an exit seconds late, and may assign the
//! container's address to another container in the meantime. The address is never released before the process exits,
//! so a response from it belongs to the replica if the process still exists afterwards.
//!
//! A process is observed through a pidfd, which needs no privileges and is not affected by PID reuse. The PID that
//! Docker reports is trusted only if that process is in the container's cgroup, because the engine may run in another
//! PID namespace. Otherwise each probe is confirmed by inspecting the container.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, ProbeFailure};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::docker::{Containers, address, is_running, pid};

/// The timeout for the inspection that confirms a probe.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The most recent process of each replica.
#[derive(Debug, Default)]
pub(crate) struct Processes {
    by_replica: watch::Sender<SortedMap<ReplicaId, Process>>,
    /// Set once the engine's process or a container's PID has been verified. From then on, a PID that does not exist
    /// means that the process has exited.
    shares_pid_namespace: AtomicBool,
}

#[derive(Debug, Clone)]
pub(super) struct Process {
    /// The start time in the engine's format, which distinguishes processes of the same container.
    pub(super) started: String,
    pid: Option<u32>,
    state: State,
}

#[derive(Debug, Clone)]
enum State {
    /// The process is watched through this pidfd.
    Observed(Arc<AsyncFd<OwnedFd>>),
    /// Whether the process exists can only be queried from the engine.
    Unverified,
    Exited,
}

impl Containers<'_> {
    /// Checks whether the engine's PIDs are valid in this PID namespace. Without this check, that is learned only from
    /// the first container whose PID is verified. Until then, a container that exits immediately would count as running
    /// until Docker reports the exit.
    pub(super) async fn compare_pid_namespaces(self) {
        if super::pid_namespace::is_shared(self.docker.socket()).await {
            self.state.processes.shares_pid_namespace.store(true, Ordering::Relaxed);
        }
    }

    /// Runs a probe of a container, and accepts its result only if the container's process still exists afterwards.
    /// [`None`] if there is no result, or if a success cannot be confirmed.
    pub async fn confirm_probe(
        self,
        replica: ReplicaId,
        probed_address: Option<SocketAddr>,
        probe: impl Future<Output = Option<Result<(), ProbeFailure>>>,
    ) -> Option<Result<(), ProbeFailure>> {
        let state = self.state.processes.by_replica.borrow().get(&replica).map(|process| process.state.clone());
        let result = probe.await?;

        let exists = match state {
            Some(State::Observed(pidfd)) => !has_exited(pidfd.get_ref()),
            Some(State::Exited) => false,
            Some(State::Unverified) | None => {
                match timeout(CONFIRMATION_TIMEOUT, self.is_running_at(replica, probed_address)).await {
                    Ok(Ok(exists)) => exists,
                    // Without a confirmation, a failure is still reported, but a success is not.
                    Ok(Err(_)) | Err(_) => return result.is_err().then_some(result),
                }
            }
        };

        // Only a success needs the process. A failure is returned unchanged even after an exit, because the diagnosis
        // of the replica uses it to recognize a container that stopped together with Docker.
        if exists || result.is_err() {
            return Some(result);
        }

        // The success may have come from another container that now has the address.
        Some(Err(ProbeFailure::Error("its process has exited; waiting for Docker to report the exit code".into())))
    }

    /// The main process of a replica's container, if it is known without the engine.
    pub fn observed_pid(self, replica: ReplicaId) -> Option<u32> {
        self.state.processes.observed_pid(replica)
    }

    /// Whether the last known process of a replica's container has exited.
    pub fn has_exited(self, replica: ReplicaId) -> bool {
        self.state.processes.has_exited(replica)
    }

    /// Whether the engine reports the replica as running, at this address if one is given.
    async fn is_running_at(self, replica: ReplicaId, probed_address: Option<SocketAddr>) -> Result<bool, Cause> {
        let Some(id) = self.find(replica).await? else { return Ok(false) };
        let Some(inspected) = self.docker.inspect(&id).await? else { return Ok(false) };

        let processes = &self.state.processes;
        processes.track(replica, &inspected);
        let has_address = probed_address.is_none() || address(&inspected) == probed_address;
        Ok(is_running(&inspected) && has_address && !processes.has_exited(replica))
    }
}

impl Processes {
    /// Records the process of an inspected container that has been started.
    pub(crate) fn track(&self, replica: ReplicaId, inspected: &ContainerInspectResponse) {
        let Some(id) = &inspected.id else { return };
        let Some(engine_state) = &inspected.state else { return };
        let started = engine_state.started_at.clone().unwrap_or_default();

        self.by_replica.send_if_modified(|by_replica| {
            let keeps_entry = by_replica.get(&replica).is_some_and(|process| match &process.state {
                // A container has one main process at a time, so an inspection that differs is outdated.
                State::Observed(pidfd) if !has_exited(pidfd.get_ref()) => true,
                // The process has exited, so only a later start replaces it.
                State::Observed(_) | State::Exited => process.started == started,
                // The engine is the only source here, so its report of an exit replaces the entry too.
                State::Unverified => process.started == started && is_running(inspected),
            });
            if keeps_entry {
                return false;
            }

            let state = if is_running(inspected) { self.observe_pid(id, pid(inspected)) } else { State::Exited };
            self.watch_exit(replica, &state);
            by_replica.insert(replica, Process { started, pid: pid(inspected), state });
            true
        });
    }

    /// Records a process that an earlier Orca process tracked. Returns false unless it still runs in the container.
    pub(super) fn adopt(&self, replica: ReplicaId, container: &str, pid: u32, started: &str) -> bool {
        let state = self.observe_pid(container, Some(pid));
        if !matches!(state, State::Observed(_)) {
            return false;
        }

        self.by_replica.send_modify(|by_replica| {
            self.watch_exit(replica, &state);
            by_replica.insert(replica, Process { started: started.to_owned(), pid: Some(pid), state });
        });
        true
    }

    fn watch_exit(&self, replica: ReplicaId, state: &State) {
        if let State::Observed(pidfd) = state {
            orca_task::spawn(notify_on_exit(Arc::clone(pidfd), replica, self.by_replica.clone()));
        }
    }

    /// Opens a pidfd for the PID that the engine reported, and verifies that the process is in this container's cgroup.
    fn observe_pid(&self, container: &str, pid: Option<u32>) -> State {
        let pid = pid.and_then(|pid| i32::try_from(pid).ok());
        let Some(pid) = pid.and_then(Pid::from_raw) else { return State::Unverified };

        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => pidfd,
            Err(error) if error == Errno::SRCH => return self.state_of_missing_pid(),
            Err(_) => return State::Unverified,
        };

        let cgroups = std::fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_nonzero())).unwrap_or_default();
        // If the process still exists after the read, the PID was not reused in between.
        if has_exited(&pidfd) {
            return self.state_of_missing_pid();
        }
        if !cgroups.contains(container) {
            return State::Unverified;
        }

        self.shares_pid_namespace.store(true, Ordering::Relaxed);
        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped.
        let registered = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) };
        registered.map_or(State::Unverified, |pidfd| State::Observed(Arc::new(pidfd)))
    }

    /// A PID that does not exist proves an exit only if the engine shares this PID namespace.
    fn state_of_missing_pid(&self) -> State {
        match self.shares_pid_namespace.load(Ordering::Relaxed) {
            true => State::Exited,
            false => State::Unverified,
        }
    }

    /// Forgets a replica whose container was removed, unless a new container already runs for it.
    pub(super) fn forget(&self, replica: ReplicaId) {
        self.by_replica.send_if_modified(|by_replica| {
            let is_observed =
                by_replica.get(&replica).is_some_and(|process| matches!(process.state, State::Observed(_)));
            if is_observed {
                return false;
            }
            by_replica.remove(&replica).is_some()
        });
    }

    pub(super) fn has_exited(&self, replica: ReplicaId) -> bool {
        self.by_replica.borrow().get(&replica).is_some_and(Process::has_exited)
    }

    /// The verified PID of a replica whose process exists.
    pub(super) fn observed_pid(&self, replica: ReplicaId) -> Option<u32> {
        self.by_replica.borrow().get(&replica).filter(|process| matches!(process.state, State::Observed(_)))?.pid
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<SortedMap<ReplicaId, Process>> {
        self.by_replica.subscribe()
    }
}

impl Process {
    pub(super) fn has_exited(&self) -> bool {
        matches!(self.state, State::Exited)
    }
}

async fn notify_on_exit(
    pidfd: Arc<AsyncFd<OwnedFd>>,
    replica: ReplicaId,
    by_replica: watch::Sender<SortedMap<ReplicaId, Process>>,
) {
    // Waiting fails only if the runtime is shutting down.
    if pidfd.readable().await.is_err() {
        return;
    }
    by_replica.send_if_modified(|by_replica| {
        let Some(process) = by_replica.get_mut(&replica) else { return false };
        // The entry may already describe a later process of the replica.
        let is_same = matches!(&process.state, State::Observed(observed) if Arc::ptr_eq(observed, &pidfd));
        if is_same {
            process.state = State::Exited;
        }
        is_same
    });
}

/// A pidfd is readable once its process has exited. This queries the kernel directly, because the runtime's
/// readiness may lag behind.
fn has_exited(pidfd: &OwnedFd) -> bool {
    let mut request = libc::pollfd { fd: pidfd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer refers to one initialized `pollfd`, whose descriptor is open while `pidfd` is borrowed.
    unsafe { libc::poll(&raw mut request, 1, 0) > 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pid_outside_the_cgroup_of_the_container_is_not_trusted() {
        let processes = Processes::default();
        let container = "0123456789abcdef".repeat(4);
        let unrelated = std::process::id();
        let absent = i32::MAX.unsigned_abs();
        for pid in [None, Some(0), Some(u32::MAX), Some(unrelated), Some(absent)] {
            assert!(matches!(processes.observe_pid(&container, pid), State::Unverified), "{pid:?}");
        }
    }
}
