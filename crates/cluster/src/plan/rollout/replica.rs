//! A replica's placement together with its node's latest report.

use orca_model::id::ReplicaId;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::state::{Placement, PlacementState};
use orca_model::time::Timestamp;

use crate::plan::next::ready_timeout_start;

/// A replica and its node's report on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlacedReplica<'a> {
    pub(super) id: ReplicaId,
    pub(super) placement: &'a Placement,
    pub(super) report: Option<&'a ReplicaReport>,
    /// Its node was declared dead.
    pub(super) is_node_dead: bool,
    /// Its node is unreachable, so its last report cannot justify stopping another replica.
    pub(super) is_node_unreachable: bool,
    /// Its node is drained, and the replica can move.
    pub(super) is_node_drained: bool,
}

impl PlacedReplica<'_> {
    pub(super) fn is_ready(&self) -> bool {
        !self.is_node_dead
            && !self.is_node_unreachable
            && self.report.is_some_and(|report| report.phase == Phase::Ready && !self.refuses_clients(report))
    }

    /// Whether it is a PostgreSQL primary whose promotion or restart has not finished.
    fn refuses_clients(&self, report: &ReplicaReport) -> bool {
        self.placement.state == PlacementState::Serve
            && report.postgres.as_ref().is_some_and(|postgres| !postgres.accepts_clients())
    }

    /// Whether the replica fails a probe that was changed while it was running.
    pub(super) fn fails_new_probe(&self) -> bool {
        self.report.is_some_and(|report| report.is_probe_unconfirmed && report.current_error.is_some())
    }

    /// Whether the replica has yet to pass a probe that was changed while it was running.
    pub(super) fn has_unconfirmed_probe(&self) -> bool {
        self.report.is_some_and(|report| report.is_probe_unconfirmed)
    }

    /// Whether the replica is ready according to the current probes.
    pub(super) fn is_confirmed_ready(&self) -> bool {
        self.is_ready() && !self.has_unconfirmed_probe()
    }

    /// See [`ready_timeout_start`].
    pub(super) fn ready_timeout_start(&self, now: Timestamp) -> Timestamp {
        // A pull on an unreachable node may have finished long ago.
        ready_timeout_start(
            self.placement,
            self.report.filter(|_| !self.is_node_dead && !self.is_node_unreachable),
            now,
        )
    }

    /// Whether the replica is created in advance and not started yet.
    pub(super) fn is_prepared(&self) -> bool {
        self.placement.state == PlacementState::Prepare
    }

    /// Whether the replica only needs to be started, or already was. A prepared replica on an unreachable node does not
    /// count.
    pub(super) fn could_start(&self) -> bool {
        let is_report_current = !self.is_node_dead && !self.is_node_unreachable;
        !self.is_prepared() || is_report_current && self.report.is_some_and(|report| report.phase == Phase::Prepared)
    }

    pub(super) fn is_gone(&self) -> bool {
        self.is_node_dead || self.report.is_some_and(|report| report.phase == Phase::Gone)
    }
}
