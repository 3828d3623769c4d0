//! The facts about a replica that its runtime does not store, and that one Orca process therefore passes to the next.

use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::time::Timestamp;

use super::Reconciler;

/// The restart count and the age of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaHistory {
    pub restarts: u32,
    /// Set while the replica is ready.
    pub ready_since: Option<Timestamp>,
}

impl ReplicaHistory {
    pub fn of(report: &ReplicaReport) -> ReplicaHistory {
        ReplicaHistory {
            restarts: report.restarts,
            ready_since: (report.phase == Phase::Ready).then_some(report.since),
        }
    }
}

impl Reconciler {
    /// Continues the histories of the checkpoint's replicas. Call it before passing any other input.
    pub fn restore_histories(&mut self, histories: &SortedMap<ReplicaId, ReplicaHistory>) {
        for (id, history) in histories {
            let Some(replica) = self.replicas.get_mut(id) else { continue };
            replica.restarts = history.restarts;
            replica.previous_ready_since = history.ready_since;
        }
    }
}
