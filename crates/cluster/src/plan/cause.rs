//! The reasons for which the planner aborts a rollout, a move or a run. It emits them as values, and the leader's
//! [`Explain`] function turns each into the text that the state stores. The wording is therefore outside this crate.

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{Cause, ReplicaReport};
use orca_model::report::traffic::Counters;
use orca_model::report::waiting::NodeRejection;
use orca_model::spec::Service;
use orca_model::state::attempt::Attempt;
use orca_model::state::{DeployedService, RolloutFailure};
use orca_model::volume::VolumeRecord;

use crate::view::View;

/// Describes a failure of a service. It must be pure, because the simulator replays it.
pub type Explain = fn(View<'_>, &ServiceName, FailureCause<'_>) -> RolloutFailure;

#[derive(Debug, Clone, Copy)]
pub enum FailureCause<'a> {
    /// A new replica did not become ready, or did not stay healthy.
    Replica {
        spec: &'a Service,
        id: ReplicaId,
        report: Option<&'a ReplicaReport>,
    },
    /// The container of a job or a command cannot be started.
    Start {
        spec: &'a Service,
        report: &'a ReplicaReport,
        cause: &'a Cause,
    },
    /// No replica was ready for a scheduled run.
    NoReadyReplica,
    /// No node had capacity. `refused` has each node's reason, and is `None` if capacity has since become available.
    NoCapacity {
        refused: Option<&'a SortedMap<NodeId, NodeRejection>>,
    },
    VolumeUnavailable {
        volume: &'a VolumeName,
        record: &'a VolumeRecord,
    },
    DependencyNotReady {
        service: &'a Label,
    },
    DependencyRolledBack {
        service: &'a Label,
        revision: Revision,
    },
    ReleaseFailed {
        deployed: &'a DeployedService,
        attempt: &'a Attempt,
    },
    /// The canary missed the success rate of `auto_promote`. `stable` counts the old revision in the same period.
    CanaryErrors {
        canary: &'a Counters,
        stable: &'a Counters,
        success_per_10_000: u64,
    },
    /// The new revision failed nearly all requests, and the old one did not.
    RequestErrors {
        new: RequestCounts,
        old: RequestCounts,
    },
    /// During the canary, the service acquired a volume that only one container may use at a time.
    CanaryInterrupted,
    /// A PostgreSQL standby of the new revision cannot replace the primary.
    Switchover {
        reason: &'a str,
    },
}

/// The requests that one revision received.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestCounts {
    pub requests: u64,
    pub failures: u64,
}

/// An [`Explain`] function for tests that do not depend on the wording.
#[cfg(test)]
pub(crate) fn debug_explanation(_: View<'_>, _: &ServiceName, cause: FailureCause<'_>) -> RolloutFailure {
    RolloutFailure { cause: format!("{cause:?}"), evidence: Vec::new(), fix: None, is_user_requested: false }
}
