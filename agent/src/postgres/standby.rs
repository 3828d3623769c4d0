//! Gives PostgreSQL servers their [roles](orca_model::postgres::standby::role), primary or standby, and reports their state.
//!
//! Each replica with a role has a monitor, which observes the server and performs the actions that its controller
//! chooses. The role is stored before the container starts, so the server keeps it while Orca is not running.

mod assignment;
mod configuration;
mod controller;
mod data_directory;
mod login;
mod monitor;
mod observation;
mod password;
mod role_directory;
mod statement;

use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, Workload};
use orca_model::id::ReplicaId;
use orca_model::postgres::standby::report::PostgresReport;
use orca_model::report::replica::Cause;
use orca_task::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{Instrument as _, info_span, warn};
use zeroize::Zeroizing;

use self::assignment::Assignment;
use self::monitor::Monitor;
use crate::docker::{Docker, UnsealSecret};

pub type PostgresReports = SortedMap<ReplicaId, PostgresReport>;

/// The servers on this node that have a role.
pub struct PostgresServers {
    docker: Docker,
    monitors: Mutex<SortedMap<ReplicaId, RunningMonitor>>,
    reports: watch::Sender<PostgresReports>,
}

struct RunningMonitor {
    monitor: Arc<Monitor>,
    /// Dropping it ends the monitor.
    _task: JoinSet<()>,
}

impl PostgresServers {
    pub fn new(docker: Docker) -> PostgresServers {
        PostgresServers { docker, monitors: Mutex::default(), reports: watch::Sender::default() }
    }

    /// A server has no entry until its first check.
    pub fn reports(&self) -> watch::Receiver<PostgresReports> {
        self.reports.subscribe()
    }

    /// Applies a stored desired state. `cluster_key` decrypts the key from which the replication passwords are derived.
    pub fn configure(
        &self,
        desired: &DesiredState,
        cluster_key: impl Fn() -> Option<Zeroizing<Vec<u8>>>,
        unseal: UnsealSecret<'_>,
    ) {
        let mut monitors = self.monitors.lock();
        let mut previous = std::mem::take(&mut *monitors);

        for (replica, desired) in desired.replicas.iter().filter(|(_, desired)| has_active_role(desired)) {
            let key = cluster_key();
            let Some(assignment) = Assignment::new(desired, key.as_ref().map(|key| key.as_slice()), unseal) else {
                continue;
            };
            let running = previous.remove(replica).unwrap_or_else(|| self.start_monitor(*replica, assignment.clone()));
            running.monitor.assign(assignment);
            monitors.insert(*replica, running);
        }

        // The monitors that were not taken over above belong to replicas that no longer have an active role.
        for (replica, running) in previous {
            drop(running);
            self.reports.send_if_modified(|reports| reports.remove(&replica).is_some());
        }
    }

    /// Returns when the replica's newest role is on disk, if it has one. Its container must not start before.
    pub async fn store_role(&self, replica: ReplicaId) -> Result<(), Cause> {
        let monitor = self.monitors.lock().get(&replica).map(|running| Arc::clone(&running.monitor));
        let Some(monitor) = monitor else { return Ok(()) };
        let stored = monitor.store_role().await;
        stored.map_err(|error| Cause::Refused {
            reason: format!("its role cannot be stored in Orca's data directory: {error}"),
        })
    }

    /// Deletes the stored role of a replica whose container was removed.
    pub fn remove_role(&self, replica: ReplicaId) {
        let Some(directory) = self.docker.containers().role_directory(replica) else { return };
        if let Err(error) = directory.remove() {
            warn!(%replica, %error, "cannot delete the stored role of a PostgreSQL server");
        }
    }

    fn start_monitor(&self, replica: ReplicaId, assignment: Assignment) -> RunningMonitor {
        let monitor = Arc::new(Monitor::new(self.docker.clone(), replica, assignment, self.reports.clone()));
        let mut task = JoinSet::new();
        task.spawn_boxed(Arc::clone(&monitor).run().instrument(info_span!("postgres", %replica)));
        RunningMonitor { monitor, _task: task }
    }
}

/// Whether the replica needs a monitor. A server that is about to stop has none, and so keeps its last role, because it
/// may be a primary that its standby has replaced.
fn has_active_role(desired: &DesiredReplica) -> bool {
    let has_role = matches!(&desired.workload, Workload::Container(container) if container.postgres.is_some());
    has_role && matches!(desired.phase, DesiredPhase::Run | DesiredPhase::Prepare)
}
