//! The state changes that the leader plans and proposes.
//!
//! A *receipt* is the record of a finished rollout. A *trial* is the period in which the error rate of a canary is
//! measured. An *attempt* is one run of a job, a release command or a one-off command.

use serde::{Deserialize, Serialize};

use crate::autoscale::ReplicaLoad;
use crate::backup::VolumeName;
use crate::collections::SortedMap;
use crate::floating_address::FloatingRecord;
use crate::gpu::GpuId;
use crate::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::network::overlay::WireguardKey;
use crate::postgres::standby::step::StandbyStep;
use crate::route::RouteKey;
use crate::secret::SecretName;
use crate::state::attempt::{AttemptPurpose, AttemptResult, CancelReason};
use crate::state::moves::Move;
use crate::state::sleep::SleepPhase;
use crate::state::spread::SpreadRecord;
use crate::state::verification::Verification;
use crate::state::{Baseline, Receipt, RolloutFailure, RunOutcome, Trial, Window};
use crate::time::Timestamp;
use crate::volume::step::VolumeStep;

/// One change to the state, decided by the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Places a new replica of the service's target revision on this node.
    Place {
        service: ServiceName,
        node: NodeId,
    },
    /// Places a replica that starts only after the existing ones have stopped.
    Prepare {
        service: ServiceName,
        node: NodeId,
    },
    /// Places a new replica of the settled revision (the last one that was rolled out), which still serves during a
    /// rollout.
    PlaceSettled {
        service: ServiceName,
        node: NodeId,
    },
    /// Places a standby replica of the target revision on the node of the standby copy.
    PlaceStandby {
        service: ServiceName,
        node: NodeId,
    },
    /// Assigns GPUs to the replica that the preceding step placed.
    AssignGpus {
        gpus: Vec<GpuId>,
    },
    /// Sets the count of an autoscaled service.
    Autoscale {
        service: ServiceName,
        replicas: u32,
        load: ReplicaLoad,
    },
    /// Moves a service to the next phase of its sleep, or ends the sleep.
    SetSleep {
        service: ServiceName,
        phase: Option<SleepPhase>,
    },
    /// Starts a prepared replica.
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
    /// Records that a replica has exited and is not restarted, and drains it. Without `failure`, it has completed.
    FinishReplica {
        replica: ReplicaId,
        failure: Option<RolloutFailure>,
    },
    /// The replica is stopped while these TCP connections to it are open.
    #[serde(rename = "cut")]
    CutConnections {
        replica: ReplicaId,
        connections: u32,
    },
    /// Stores the progress of spreading a service again, and the moves of a new attempt, if one starts.
    Spread {
        service: ServiceName,
        record: SpreadRecord,
        moves: Vec<Move>,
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
    /// Deletes the placement of a replica whose removal its node has confirmed.
    Forget {
        replica: ReplicaId,
    },
    /// Starts the rollout, with a baseline for comparison.
    #[serde(rename = "begin")]
    StartRollout {
        service: ServiceName,
        baseline: Baseline,
    },
    /// Records the image that the first replica resolved for this revision.
    #[serde(rename = "pin")]
    PinImage {
        service: ServiceName,
        revision: Revision,
        digest: String,
    },
    /// Starts the period of `min_healthy_secs`, or restarts it with other replicas.
    StartVerification {
        service: ServiceName,
        verification: Box<Verification>,
    },
    /// The new replicas have stayed healthy for `min_healthy_secs`.
    PassVerification {
        service: ServiceName,
    },
    /// Starts measuring a canary.
    #[serde(rename = "try")]
    StartTrial {
        service: ServiceName,
        trial: Trial,
    },
    /// A canary passed its measurement.
    Promote {
        service: ServiceName,
        #[serde(rename = "because")]
        reason: String,
    },
    /// The revision did not become ready or failed its trial. Rolls back to the settled revision, if any.
    #[serde(rename = "give_up")]
    AbortRollout {
        service: ServiceName,
        failure: RolloutFailure,
        receipt: Option<Box<Receipt>>,
    },
    /// Finishes the rollout and records its receipt.
    Settle {
        service: ServiceName,
        receipt: Box<Receipt>,
    },
    /// Completes the receipt with the traffic of the ten seconds after `Settle`.
    Complete {
        service: ServiceName,
        revision: Revision,
        after: Window,
    },
    /// A failed first deploy has recovered.
    Recover {
        service: ServiceName,
    },
    /// None of the service's replicas has been ready for some time.
    #[serde(rename = "down")]
    MarkServiceDown {
        service: ServiceName,
    },
    /// A replica is ready again.
    #[serde(rename = "up")]
    MarkServiceUp {
        service: ServiceName,
    },
    /// Erases the service's volumes on a node that has no replica whose removal would erase them.
    Erase {
        service: ServiceName,
        node: NodeId,
    },
    Volume {
        volume: VolumeName,
        step: VolumeStep,
    },
    /// Records the host name of the replica that has the service's data.
    RecordHostName {
        service: ServiceName,
        host_name: Label,
    },
    /// Sets the service's schedules, with the next due time of each new one.
    Schedule {
        service: ServiceName,
        next: SortedMap<String, Option<Timestamp>>,
    },
    /// The wall clock was set back. `next` is the first unhandled due time.
    #[serde(rename = "reset")]
    ResetSchedule {
        service: ServiceName,
        cron: String,
        next: Timestamp,
    },
    /// Assigns a due time to a replica. `next` is the following due time.
    Run {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        replica: ReplicaId,
        next: Option<Timestamp>,
    },
    /// The run assigned to a replica has finished.
    #[serde(rename = "ran")]
    FinishRun {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        #[serde(rename = "ending")]
        end_reason: RunOutcome,
    },
    /// Skips this due time and all others before `next`.
    Skip {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        reason: String,
        next: Option<Timestamp>,
    },
    /// Adds an attempt: a container that runs once.
    AddAttempt {
        service: ServiceName,
        purpose: AttemptPurpose,
        tries: u32,
    },
    /// Adds an attempt for a scheduled job. `next` is the following due time.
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
    /// Stops an attempt before it finishes.
    CancelAttempt {
        service: ServiceName,
        number: u64,
        cancelled: CancelReason,
    },
    /// The attempt's container has stopped or will never run.
    EndAttempt {
        service: ServiceName,
        number: u64,
        result: AttemptResult,
    },
    /// Records the wall clock's offset from entry timestamps in milliseconds and, if known, its values before and after
    /// it was set.
    #[serde(rename = "clock")]
    RecordClock {
        #[serde(rename = "ahead")]
        offset_ms: i64,
        #[serde(rename = "set")]
        clock_step: Option<(Timestamp, Timestamp)>,
    },
    /// Assigns a route to a service, or releases it.
    #[serde(rename = "route")]
    AssignRoute {
        route: RouteKey,
        service: Option<ServiceName>,
    },
    /// Deletes a service after `orca rm`, once its last replica has been removed.
    Delete {
        service: ServiceName,
    },
    /// A preview is about to expire.
    AnnouncePreview {
        project: Label,
    },
    /// A preview has expired. Its services and their volumes are removed.
    EndPreview {
        project: Label,
    },
    /// Deletes the record of a preview whose last service has been removed.
    ForgetPreview {
        project: Label,
    },
    /// Deletes the previous value of a secret, which has expired.
    ForgetPreviousSecret {
        secret: SecretName,
    },
    /// Restarts a service if it runs with the value of a secret that a failed rollout has withdrawn.
    RevertSecretUser {
        secret: SecretName,
        service: ServiceName,
    },
    /// The node has been unreachable for too long, so its replicas are placed elsewhere.
    #[serde(rename = "bury")]
    MarkNodeDead {
        node: NodeId,
    },
    /// The node is reachable again.
    #[serde(rename = "revive")]
    MarkNodeAlive {
        node: NodeId,
    },
    /// Records the public key that the node has reported.
    SetTunnelKey {
        node: NodeId,
        key: WireguardKey,
    },
    /// Records the labels that a node has reported.
    RecordNodeLabels {
        node: NodeId,
        labels: SortedMap<String, String>,
    },
    /// Replaces the record of the floating address, and emits an event with this text.
    SetFloatingAddress {
        record: Box<FloatingRecord>,
        event: Option<String>,
    },
    /// Removes a leaving node that is now empty.
    Remove {
        node: NodeId,
    },
}

impl Step {
    /// Whether the step changes the set of replicas or their behavior.
    pub fn moves_replicas(&self) -> bool {
        match self {
            Step::Place { .. }
            | Step::Prepare { .. }
            | Step::PlaceSettled { .. }
            | Step::PlaceStandby { .. }
            | Step::Start { .. }
            | Step::Drain { .. }
            | Step::FinishReplica { .. }
            | Step::Stop { .. }
            | Step::StartMove { .. }
            | Step::Forget { .. } => true,
            Step::StartRollout { .. }
            | Step::AssignGpus { .. }
            | Step::Autoscale { .. }
            | Step::SetSleep { .. }
            | Step::CutConnections { .. }
            | Step::Spread { .. }
            | Step::EndMove { .. }
            | Step::PinImage { .. }
            | Step::StartVerification { .. }
            | Step::PassVerification { .. }
            | Step::StartTrial { .. }
            | Step::Promote { .. }
            | Step::AbortRollout { .. }
            | Step::Settle { .. }
            | Step::Complete { .. }
            | Step::Recover { .. }
            | Step::MarkServiceDown { .. }
            | Step::MarkServiceUp { .. }
            | Step::Erase { .. }
            | Step::Volume { .. }
            | Step::RecordHostName { .. }
            | Step::Schedule { .. }
            | Step::ResetSchedule { .. }
            | Step::RecordClock { .. }
            | Step::AddAttempt { .. }
            | Step::RunDue { .. }
            | Step::PlaceAttempt { .. }
            | Step::CancelAttempt { .. }
            | Step::EndAttempt { .. }
            | Step::Run { .. }
            | Step::FinishRun { .. }
            | Step::Skip { .. }
            | Step::AssignRoute { .. }
            | Step::Delete { .. }
            | Step::AnnouncePreview { .. }
            | Step::EndPreview { .. }
            | Step::ForgetPreview { .. }
            | Step::ForgetPreviousSecret { .. }
            | Step::RevertSecretUser { .. }
            | Step::MarkNodeDead { .. }
            | Step::MarkNodeAlive { .. }
            | Step::SetTunnelKey { .. }
            | Step::RecordNodeLabels { .. }
            | Step::SetFloatingAddress { .. }
            | Step::Remove { .. } => false,
        }
    }
}

impl StandbyStep {
    /// This step as part of a plan.
    pub fn on(self, volume: &VolumeName) -> Step {
        Step::Volume { volume: volume.clone(), step: VolumeStep::Standby(Box::new(self)) }
    }
}
