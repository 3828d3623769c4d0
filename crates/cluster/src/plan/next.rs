//! The result of planning one service, and the start of a replica's ready timeout. Rollouts and jobs share both.

use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::waiting::Waiting;
use orca_model::state::Placement;
use orca_model::time::Timestamp;

#[derive(Debug, Default)]
pub struct Next {
    pub steps: Vec<Step>,
    pub waiting: Vec<Waiting>,
}

/// From when on the time counts that a replica may take to get ready: since it was placed, without the time that its
/// image took, or takes, to come. How long that is, is no property of the revision. A pull in which nothing comes is ended
/// by the node; one that failed counts like everything else that keeps a replica from being started.
pub(super) fn ready_from(placement: &Placement, report: Option<&ReplicaReport>, now: Timestamp) -> Timestamp {
    match report {
        Some(report) if report.phase == Phase::Pulling => now,
        // Of what was prepared, the pull had ended before it was to start: it cannot have come after that.
        Some(ReplicaReport { pulled: Some(pulled), since, .. })
            if *since >= placement.since + Duration::from_millis(pulled.millis / 2) =>
        {
            placement.since + Duration::from_millis(pulled.millis)
        }
        Some(_) | None => placement.since,
    }
}
