//! Definitions that the rollout planner and the job planner share: the result of planning one service, and the start
//! of a replica's readiness timeout.

use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::waiting::WaitReason;
use orca_model::state::Placement;
use orca_model::time::Timestamp;

/// The steps to commit for one service, and the conditions that it is waiting for.
#[derive(Debug, Default)]
pub struct ServicePlan {
    pub steps: Vec<Step>,
    pub waiting: Vec<WaitReason>,
}

/// The start of a replica's readiness timeout: its placement time plus the duration of the image pull, which does not
/// depend on the revision. The node aborts a stalled pull. A failed pull counts like any other start error.
/// The start period of the image's health check also precedes the timeout.
pub(super) fn ready_timeout_start(placement: &Placement, report: Option<&ReplicaReport>, now: Timestamp) -> Timestamp {
    pull_end(placement, report, now) + report.map_or(Duration::ZERO, ReplicaReport::start_period)
}

fn pull_end(placement: &Placement, report: Option<&ReplicaReport>, now: Timestamp) -> Timestamp {
    match report {
        Some(report) if report.phase == Phase::Pulling => now,
        // A replica that was created in advance finished its pull before it was due to start, so that pull does not
        // extend the timeout.
        Some(ReplicaReport { pulled: Some(pulled), since, .. })
            if *since >= placement.since + Duration::from_millis(pulled.millis / 2) =>
        {
            placement.since + Duration::from_millis(pulled.millis)
        }
        Some(_) | None => placement.since,
    }
}
