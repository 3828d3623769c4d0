//! The state changes that the leader plans and proposes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::route::RouteKey;
use crate::state::attempt::{AttemptPurpose, AttemptResult, Cancelled};
use crate::state::{Baseline, Receipt, RolloutFailure, RunOutcome, Trial, Window};
use crate::time::Timestamp;
use crate::volume::step::VolumeStep;

/// One change to the state, decided by the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// A new replica of the service's target on this node.
    Place {
        service: ServiceName,
        node: NodeId,
    },
    /// The same, of one that starts only when those that are there have ended.
    Prepare {
        service: ServiceName,
        node: NodeId,
    },
    /// A new replica of the settled revision, which still serves during a rollout.
    PlaceSettled {
        service: ServiceName,
        node: NodeId,
    },
    /// What was prepared starts.
    Start {
        replica: ReplicaId,
    },
    Drain {
        replica: ReplicaId,
    },
    Stop {
        replica: ReplicaId,
        erase: bool,
    },
    /// It is stopped while these TCP connections to it are open.
    Cut {
        replica: ReplicaId,
        connections: u32,
    },
    /// Places the successor of a replica that a rebalance moves.
    StartMove {
        service: ServiceName,
        replica: ReplicaId,
    },
    /// The successor is ready, or the move has failed for this reason.
    EndMove {
        service: ServiceName,
        replica: ReplicaId,
        failure: Option<String>,
    },
    /// It is confirmed gone.
    Forget {
        replica: ReplicaId,
    },
    /// The rollout begins, with this to compare with.
    Begin {
        service: ServiceName,
        baseline: Baseline,
    },
    /// The first replica found out which image this revision means.
    Pin {
        service: ServiceName,
        revision: Revision,
        digest: String,
    },
    /// A canary is measured from here on.
    Try {
        service: ServiceName,
        trial: Trial,
    },
    /// A canary was measured and is good.
    Promote {
        service: ServiceName,
        because: String,
    },
    /// The revision does not get ready, or fails its trial: back to the settled one, if there is one.
    GiveUp {
        service: ServiceName,
        failure: RolloutFailure,
        receipt: Option<Box<Receipt>>,
    },
    /// The rollout is over.
    Settle {
        service: ServiceName,
        receipt: Box<Receipt>,
    },
    /// Ten seconds after it.
    Complete {
        service: ServiceName,
        revision: Revision,
        after: Window,
    },
    /// A first deploy that had failed works after all.
    Recover {
        service: ServiceName,
    },
    /// None of its replicas has been ready for a while.
    Down {
        service: ServiceName,
    },
    /// One is again.
    Up {
        service: ServiceName,
    },
    /// Its volumes are on this node, without a replica whose removal would take them along.
    Erase {
        service: ServiceName,
        node: NodeId,
    },
    Volume {
        volume: VolumeName,
        step: VolumeStep,
    },
    /// These are its schedules from here on, and when those that are new are due next.
    Schedule {
        service: ServiceName,
        next: BTreeMap<String, Option<Timestamp>>,
    },
    /// The wall clock was set back: this is the first due time that is not decided.
    Reset {
        service: ServiceName,
        cron: String,
        next: Timestamp,
    },
    /// This due time is a replica's; `next` is the one after it.
    Run {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        replica: ReplicaId,
        next: Option<Timestamp>,
    },
    /// What a replica was given is over.
    Ran {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        ending: RunOutcome,
    },
    /// Nobody gets this due time, nor any other before `next`.
    Skip {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        reason: String,
        next: Option<Timestamp>,
    },
    /// There shall be a container that runs once.
    AddAttempt {
        service: ServiceName,
        purpose: AttemptPurpose,
        tries: u32,
    },
    /// The same of a job, because its schedule says so; `next` is the due time after this one.
    RunDue {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        next: Option<Timestamp>,
    },
    PlaceAttempt {
        service: ServiceName,
        number: u64,
        node: NodeId,
    },
    /// It is to stop before its end.
    CancelAttempt {
        service: ServiceName,
        number: u64,
        cancelled: Cancelled,
    },
    /// Its container does not run any more, or never will.
    EndAttempt {
        service: ServiceName,
        number: u64,
        result: AttemptResult,
    },
    /// By how many milliseconds the wall clock is ahead of the time that entries carry, and what it was set from and to,
    /// if that is known.
    Clock {
        ahead: i64,
        set: Option<(Timestamp, Timestamp)>,
    },
    /// Whose this route is from here on: this service's, or nobody's.
    Route {
        route: RouteKey,
        service: Option<ServiceName>,
    },
    /// Its last replica is gone and `orca rm` was asked.
    Delete {
        service: ServiceName,
    },
    /// A preview is about to end.
    AnnouncePreview {
        project: Label,
    },
    /// Its time is over: its services go, with their volumes.
    EndPreview {
        project: Label,
    },
    /// Its last service is gone.
    ForgetPreview {
        project: Label,
    },
    /// Silent for too long: its replicas are placed elsewhere.
    Bury {
        node: NodeId,
    },
    /// It is heard again.
    Revive {
        node: NodeId,
    },
    /// It was to leave, and nothing is on it any more.
    Remove {
        node: NodeId,
    },
}

impl Step {
    /// Whether it changes which replicas there are or what they do.
    pub fn moves_replicas(&self) -> bool {
        match self {
            Step::Place { .. }
            | Step::Prepare { .. }
            | Step::PlaceSettled { .. }
            | Step::Start { .. }
            | Step::Drain { .. }
            | Step::Stop { .. }
            | Step::StartMove { .. }
            | Step::Forget { .. } => true,
            Step::Begin { .. }
            | Step::Cut { .. }
            | Step::EndMove { .. }
            | Step::Pin { .. }
            | Step::Try { .. }
            | Step::Promote { .. }
            | Step::GiveUp { .. }
            | Step::Settle { .. }
            | Step::Complete { .. }
            | Step::Recover { .. }
            | Step::Down { .. }
            | Step::Up { .. }
            | Step::Erase { .. }
            | Step::Volume { .. }
            | Step::Schedule { .. }
            | Step::Reset { .. }
            | Step::Clock { .. }
            | Step::AddAttempt { .. }
            | Step::RunDue { .. }
            | Step::PlaceAttempt { .. }
            | Step::CancelAttempt { .. }
            | Step::EndAttempt { .. }
            | Step::Run { .. }
            | Step::Ran { .. }
            | Step::Skip { .. }
            | Step::Route { .. }
            | Step::Delete { .. }
            | Step::AnnouncePreview { .. }
            | Step::EndPreview { .. }
            | Step::ForgetPreview { .. }
            | Step::Bury { .. }
            | Step::Revive { .. }
            | Step::Remove { .. } => false,
        }
    }
}
