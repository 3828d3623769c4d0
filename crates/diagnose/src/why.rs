//! `orca why`: the cause of a service's problem in one sentence, with the evidence and the next step. The result is
//! computed from the same values as the rollout, so it cannot contradict the planner.
//!
//! A service often has several problems at the same time, and this module selects the one to report. It looks first for
//! a [problem that blocks requests](blocking_problem), then for a [problem of ready replicas](serving_problem), and
//! last for a [minor one](minor_problem). [`mod@replica`] explains the problems of one replica, and [`crate::log`]
//! interprets its last log lines.
//!
//! The inputs are the replicated state and the nodes' reports, which a [`View`] combines, and `waiting`: the reasons
//! for which the planner makes no progress with the service. These terms are used throughout:
//!
//! - A *placement* assigns a replica to a node. Its state says what the replica should do, such as serve or stop.
//! - A [`Finding`] has a *cause*, its evidence, and a *fix*, which is the next step for the user. In a cause, "it" is
//!   the service. [`crate::health`] may still find a deeper cause.
//! - A [*symptom*](symptom) is a measurement of ready replicas, such as a high rate of failed requests.
//! - A *defect* is a reason why the proxy could not forward a response, such as an invalid `Content-Length`.
//! - An *instruction* is a change of the desired state that the leader sends to a node, such as a new replica.
//! - An update is *abandoned* if its rollout fails and the service returns to the previous revision.
//!
//! Most functions here check for one situation, which their comment describes, and return `None` if it does not apply.

mod attempt;
mod exclusive;
mod failure;
mod finished;
mod gpu;
#[cfg(test)]
pub(crate) mod tests;

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use orca_cluster::forward_auth::UnusableAuthService;
use orca_cluster::schedule::Capacity;
use orca_cluster::view::View;
use orca_model::autoscale::ScalingConstraint;
use orca_model::collections::SortedMap;
use orca_model::diagnosis::{Code, Diagnosis, phase_label};
use orca_model::id::{Generation, Label, NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{Cause, ExitReason, OUT_OF_FILES, Phase, ReplicaError, ReplicaReport};
use orca_model::report::traffic::{ResponseDefect, ResponseDefects};
use orca_model::report::waiting::{NodeRejection, WaitReason};
use orca_model::route::RouteKey;
use orca_model::spec::{Protocol, Service};
use orca_model::state::{
    Availability, DeployedService, Direction, Evidence, LastRun, Placement, PlacementState, RolloutFailure, RunOutcome,
};
use orca_model::time::Timestamp;

pub use self::failure::explain_failure;
use crate::finding::Finding;
use crate::log::fix_for;
use crate::replica::{self, is_recycling, probe, replica};
use crate::symptom::{self, SymptomKind};
use crate::{autoscale, certificate, postgres, volume};
use orca_model::keys::Keys;

/// How long the exit of a replica that serves again is reported.
const EXIT_REPORT_PERIOD: Duration = Duration::from_secs(10 * 60);
/// A reachable node applies an instruction in a fraction of this time.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it is reported that requests were refused for lack of memory.
const MEMORY_SHORTAGE_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// How long it is reported that clients of an exposed port were over a limit.
const PORT_LIMIT_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// The time without contact after which a successful probe by a peer proves that a node is still running. Before that,
/// the probe may be older than the node's failure.
const PROBES_CURRENT_AFTER: Duration = Duration::from_secs(5);
/// Fewer errors in the last minute may be a client's mistake.
pub(crate) const ERRORS_MIN: u64 = 5;
/// How long a missing or truncated response is reported. The health monitor notifies users only of problems that last
/// longer than this, so a short burst causes no notification.
const LOST_RESPONSE_REPORT_PERIOD: Duration = Duration::from_secs(45);
/// How long an exit explains failed connections and error lines.
const EXIT_EFFECT_PERIOD: Duration = Duration::from_secs(2 * 60);

/// Ranks the problems of replicas, least severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReplicaSeverity {
    /// The replica is ready, or is not expected to serve.
    Minor,
    Starting,
    StartingWithError,
    Unready,
    BackOff,
    /// Its node has not applied the instruction to start it.
    NotApplied,
    /// Its state is unknown, for example because its node is unreachable.
    Unknown,
}

/// The most important defect in the recent responses of one replica.
struct DefectiveReplica<'a> {
    id: ReplicaId,
    placement: &'a Placement,
    defect: ResponseDefect,
    /// The number of responses with `defect`.
    count: u64,
    /// All recent defects of the replica, except timeouts.
    defects: ResponseDefects,
}

/// Diagnoses a service from its own state and measurements. Returns `None` if it runs as deployed. The
/// [health evaluation](crate::health) adds the causes that are found in logs and in other services.
pub fn why(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Diagnosis> {
    worst_problem(view, name, waiting)?.to_diagnosis()
}

/// The finding that [`why`] reports.
pub(crate) fn worst_problem(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Finding> {
    let deployed = view.state.services.get(name)?;
    blocking_problem(view, name, deployed, waiting)
        .or_else(|| serving_problem(view, name, deployed))
        .or_else(|| minor_problem(view, name, deployed, waiting))
}

/// A problem that keeps requests from reaching the application.
fn blocking_problem(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Finding> {
    diagnose_unready(view, name, waiting)
        .or_else(|| volume::copies::diagnose_mounted_conflict(view, name, deployed))
        .or_else(|| diagnose_maintenance(name, deployed))
        .or_else(|| certificate::acme::diagnose_expiry(view, &name.project, deployed))
        .or_else(|| diagnose_forward_auth(view, name, deployed))
        .or_else(|| module_memory_shortage(view, name))
}

/// A problem that shows in the responses, the probes or the output of ready replicas.
pub(crate) fn serving_problem(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let has_exited = recent_exit(view, name, deployed).is_some_and(|(at, _)| view.now.since(at) < EXIT_EFFECT_PERIOD);
    // The symptoms are sorted with the worst one first.
    let symptom = symptom::symptoms(view, name).into_iter().find(|symptom| {
        // An exit causes failed connections and error lines. They are skipped, so that the exit itself is reported.
        let is_effect_of_exit =
            has_exited && matches!(symptom.kind, SymptomKind::Unreachable | SymptomKind::ErrorLines);
        !is_effect_of_exit
    });

    let slow_probes = probe::diagnose_slow_probes(view, name);
    let has_symptom = symptom.is_some();
    let invalid = invalid_responses(view, name, deployed, has_symptom);

    Some(match (invalid, symptom) {
        // An invalid response is the most specific cause. The symptom only adds the affected paths and its onset.
        (Some(mut invalid), symptom) => {
            let onset = symptom.as_ref().and_then(symptom::Symptom::onset);
            if let Some(symptom) = symptom.filter(|symptom| !symptom.paths.is_empty()) {
                invalid.cause += &format!(" (most affected: {})", symptom.paths.join(", "));
            }
            Finding { onset, ..invalid }
        }
        // Probes that time out are more specific evidence than slow responses or error lines.
        (None, Some(symptom)) if matches!(symptom.kind, SymptomKind::Slow | SymptomKind::ErrorLines) => {
            slow_probes.unwrap_or_else(|| symptom.into())
        }
        (None, Some(symptom)) => symptom.into(),
        (None, None) => slow_probes?,
    })
}

/// A problem of a service whose requests succeed. The first one that applies is reported.
pub(crate) fn minor_problem(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Finding> {
    route_conflict(view, name, deployed)
        .or_else(|| certificate::acme::diagnose_order_failure(view, &name.project, deployed))
        .or_else(|| diagnose_unreachable_engine(view, name))
        .or_else(|| diagnose_blocked_drain(view, name, deployed, waiting))
        .or_else(|| recent_failure(view, name, deployed))
        .or_else(|| diagnose_autoscale_limit(view, name, deployed))
        .or_else(|| diagnose_schedule_failure(name, deployed))
        .or_else(|| attempt::failed_job(name, deployed))
        .or_else(|| diagnose_closed_port(view, name, deployed))
        .or_else(|| diagnose_port_limit(view, name, deployed))
        .or_else(|| local_only_dns(view, name))
        .or_else(|| finished::diagnose_completion(name, deployed))
        .or_else(|| diagnose_zero_scale(name, deployed))
}

/// Explains why a service does not run as deployed yet. Ignores the problems of a service that is serving.
fn diagnose_unready(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Finding> {
    let deployed = view.state.services.get(name)?;
    if deployed.removal.is_some() {
        return Some(diagnose_removal(view, name, deployed, waiting));
    }

    // If the service is a database whose standby cannot take over, the diagnosis also explains why.
    let outage = diagnose_outage(view, name, deployed, waiting);
    postgres::promotion::with_blocked_promotion(view, name, outage)
}

/// Explains why a service that is being removed still exists.
fn diagnose_removal(view: View<'_>, name: &ServiceName, deployed: &DeployedService, waiting: &[WaitReason]) -> Finding {
    if let Some(diagnosis) = waiting.iter().find_map(|reason| route_handover(name, reason)) {
        return diagnosis;
    }

    let obstacle = exclusive::diagnose_wait(view, name, waiting)
        .or_else(|| stuck_replica(view, name, deployed))
        .or_else(|| undeletable_volume(view, waiting));
    obstacle
        .unwrap_or_else(|| Finding::new(Code::Removing, "it is being removed", "wait until its replicas have stopped"))
}

/// Explains why a service that is not being removed lacks ready replicas.
fn diagnose_outage(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Finding> {
    // An unavailable volume is the cause, unless a restore from a backup is replacing it.
    let is_being_restored = view.state.backups.stopped.contains(name);
    if !is_being_restored && let Some(unavailable) = volume::unavailable::diagnose_unavailable(view, name, deployed) {
        return Some(unavailable);
    }

    if deployed.stopped {
        let obstacle = exclusive::diagnose_wait(view, name, waiting).or_else(|| stuck_replica(view, name, deployed));
        return Some(obstacle.unwrap_or_else(|| stop_reason(view, name)));
    }

    exclusive::diagnose_wait(view, name, waiting)
        .or_else(|| finished::diagnose_failure(name, deployed))
        .or_else(|| worst_replica(view, name, deployed))
        .or_else(|| stuck_replica(view, name, deployed))
        .or_else(|| diagnose_active_rollback(deployed))
        .or_else(|| waiting.iter().find_map(|reason| diagnose_waiting(view, name, deployed, reason)))
        .map(|diagnosis| volume::unavailable::with_restore_advice(view, name, deployed, diagnosis))
}

/// A volume of a removed service cannot be deleted.
fn undeletable_volume(view: View<'_>, waiting: &[WaitReason]) -> Option<Finding> {
    waiting.iter().find_map(|reason| {
        let WaitReason::ForVolume { volume } = reason else { return None };
        volume::unavailable::diagnose_failed_deletion(view, volume)
    })
}

/// Explains why a service is stopped.
fn stop_reason(view: View<'_>, name: &ServiceName) -> Finding {
    if view.state.backups.stopped.contains(name) {
        let cause = "its volumes are being replaced by a backup";
        Finding::new(Code::Stopped, cause, "wait until the restore ends: it starts again automatically")
    } else if view.state.is_stopped_for_move(name) {
        let cause = "its volumes are being moved to another node";
        Finding::new(Code::Stopped, cause, "wait until the move ends: it starts again automatically")
    } else {
        Finding::new(Code::Stopped, "it was stopped by `orca stop`", format!("orca start {name}"))
    }
}

fn diagnose_maintenance(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    deployed.maintenance.then(|| {
        let spec = deployed.spec();
        let cause = match (spec.routes.is_empty(), spec.expose.is_empty()) {
            (false, _) => "it is in maintenance mode, so external requests get status 503",
            (true, false) => "it is in maintenance mode, so its exposed ports are closed",
            (true, true) if spec.job.is_some() => "it is in maintenance mode, which does not keep a job from running",
            (true, true) => "it is in maintenance mode, so any external request is refused; it keeps running",
        };
        Finding::new(Code::Stopped, cause, format!("orca maintenance off {name}"))
    })
}

/// The proxy must ask another service to authorize each request (forward authentication), but cannot use that service.
fn diagnose_forward_auth(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let auth = UnusableAuthService::find(view.state, None, name, deployed.spec())?;
    Some(Finding::new(Code::Dependency, auth.cause(), auth.fix()))
}

/// The service is scaled to zero.
fn diagnose_zero_scale(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    // A stopped service, a removed one and a job also have no desired replicas, but were not scaled.
    let should_serve = !deployed.stopped && deployed.removal.is_none() && deployed.spec().job.is_none();
    if !should_serve || deployed.runs_or_sleeps() {
        return None;
    }

    let cause = "it is scaled to 0 replicas, so nothing serves its requests";
    Some(Finding::new(Code::Stopped, cause, format!("orca scale {name} 1")))
}

/// The load needs more replicas than the service may or can have.
fn diagnose_autoscale_limit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    if deployed.desired_replicas() == 0 {
        return None;
    }

    let settings = deployed.spec().autoscale.as_deref()?;
    let evaluation = view.inventory.evaluation(name)?;

    let cause = format!("it serves, but {}", autoscale::reason(settings, deployed.desired_replicas(), evaluation));
    let keys = Keys::of(view.state, name);
    match evaluation.constraint? {
        ScalingConstraint::Max => Some(Finding::new(
            Code::AutoscaleLimited,
            cause,
            format!("raise `max` or the target in {}", keys.autoscale),
        )),
        ScalingConstraint::Capacity => {
            // A trial placement of one more replica yields each node's reason for rejecting it.
            let rejections = Capacity::new(view).place(name, deployed.spec()).err().unwrap_or_default();
            let node_reasons =
                rejections.iter().map(|(node, reason)| format!("{}: {reason}", view.state.node_name(*node)));
            Some(Finding::new(Code::AutoscaleLimited, cause, capacity_fix(keys)).with_observations(node_reasons))
        }
        ScalingConstraint::Min | ScalingConstraint::Stabilization | ScalingConstraint::Rollout => None,
    }
}

/// A replica on a drained node that waits for placement elsewhere, if the service has all its replicas.
fn replica_on_drained_node(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
) -> Option<(ReplicaId, NodeId)> {
    let serving = serving_placements(view, name);
    let has_all_replicas = serving.len() >= deployed.desired_replicas() as usize;
    if deployed.rollout.is_some() || !has_all_replicas {
        return None;
    }

    let (id, placement) = serving.into_iter().find(|(_, placement)| is_drained(view, placement.node))?;
    Some((id, placement.node))
}

/// The service is serving, but a replica cannot be moved off its node.
fn diagnose_blocked_drain(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Finding> {
    let refused = waiting.iter().find_map(|reason| {
        let WaitReason::ForCapacity { refused } = reason else { return None };
        Some(refused)
    })?;
    let (id, from) = replica_on_drained_node(view, name, deployed)?;
    let node = view.state.node_name(from);

    // Only the rejections of the other nodes explain why the replica cannot move.
    let mut others = refused.clone();
    others.remove(&from);

    let has_directory_there =
        others.values().any(|reason| *reason == NodeRejection::VolumeElsewhere { on: node.clone() });

    let keys = Keys::of(view.state, name);
    let obstacle = match view.state.effective_pin(name, deployed.spec()) {
        Some(_) => {
            let fix = format!("correct {}, or stop it: orca stop {name}", keys.node);
            Finding::new(Code::NodeDrained, "the service is pinned to that node", fix)
        }
        None if has_directory_there => {
            let fix = format!("copy the directory to another node and deploy again, or: orca undrain {node}");
            Finding::new(Code::NodeDrained, "a host directory that it mounts is on that node", fix)
        }
        None if others.is_empty() => {
            Finding::new(Code::NoNode, "there is no other node", format!("add a node, or: orca undrain {node}"))
        }
        None => diagnose_unschedulable(view, keys, &others),
    };

    let cause = format!("it serves, but {id} cannot leave {node}, which is drained: {}", obstacle.cause);
    Some(Finding { cause, replica: Some(id), ..obstacle })
}

/// Diagnoses the replica with the most severe problem. Of several with the same severity, the first is reported.
fn worst_replica(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let mut problems: Vec<(ReplicaSeverity, Finding)> = Vec::new();
    for (id, placement) in view.state.placements_of(name) {
        if matches!(placement.state, PlacementState::Serve | PlacementState::Prepare) {
            problems.extend(replica_problem(view, name, deployed, id, placement));
        }
    }

    // `max_by_key` would return the last of several equal elements.
    let (_, diagnosis) = problems.into_iter().min_by_key(|(severity, _)| Reverse(*severity))?;
    Some(diagnosis)
}

/// The problem of a replica that should be running, which may be a problem of its node.
fn replica_problem(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    id: ReplicaId,
    placement: &Placement,
) -> Option<(ReplicaSeverity, Finding)> {
    let node = placement.node;

    // The last report of an unreachable node may be stale.
    if view.inventory.is_unreachable(node, view.now) {
        return Some((ReplicaSeverity::Unknown, diagnose_unreachable_node(view, node, id)));
    }
    if view.inventory.is_withdrawn(node, id) {
        return Some((ReplicaSeverity::Minor, diagnose_withdrawn_replica(view, node, id)));
    }

    if let Some(report) = view.inventory.replica(node, id) {
        let diagnosis = replica(view, name, placement_spec(deployed, placement), id, report)?;
        return Some((severity(report), diagnosis));
    }

    // If the node has not reported to this leader yet, nothing is known about the replica.
    let has_reported = view.inventory.last_report_at(node).is_some();
    if !has_reported {
        return None;
    }

    // The node's report does not list the replica, so the node has not started it yet.
    let (rank, mut diagnosis) = match diagnose_unapplied_instruction(view, node, placement.since) {
        Some(unapplied) => (ReplicaSeverity::NotApplied, unapplied),
        None => (ReplicaSeverity::Starting, replica::diagnose_start_in_progress(name, id, Phase::Pending, None)),
    };
    diagnosis.replica = Some(id);
    Some((rank, diagnosis))
}

/// The replica's node is shutting down. An operator has requested that, so it is reported as a stop and not as a fault.
fn diagnose_withdrawn_replica(view: View<'_>, node: NodeId, id: ReplicaId) -> Finding {
    let cause = format!("{id} is out of service because {} is shutting down", view.state.node_name(node));
    let diagnosis = Finding::new(Code::Stopped, cause, "wait until the node returns: it starts again automatically");
    Finding { replica: Some(id), ..diagnosis }
}

/// A replica is stuck shutting down. While it exists, its service cannot be removed, and no replacement can use its
/// volume.
fn stuck_replica(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    view.state.placements_of(name).find_map(|(id, placement)| {
        let mut diagnosis = match placement.state {
            PlacementState::Serve
            | PlacementState::Standby
            | PlacementState::Prepare
            | PlacementState::RunOnce { .. } => return None,
            PlacementState::Drain { since: generation, at } => diagnose_stuck_drain(view, id, generation, at)?,
            // A database that has failed over to its standby does not wait for its replica on an unreachable node.
            PlacementState::Stop { .. } if postgres::promotion::is_replaced(view, placement) => return None,
            PlacementState::Stop { erase } => diagnose_stuck_stop(view, name, deployed, id, placement, erase)?,
        };
        diagnosis.replica = Some(id);
        Some(diagnosis)
    })
}

/// The replica is draining, but a reachable proxy has not applied that change. `drain_generation` is the version of the
/// cluster state in which the drain started.
fn diagnose_stuck_drain(
    view: View<'_>,
    id: ReplicaId,
    drain_generation: Generation,
    started_at: Timestamp,
) -> Option<Finding> {
    for (node_id, node) in &view.state.nodes {
        if node.dead || view.inventory.is_unreachable(*node_id, view.now) {
            continue;
        }

        let Some(node_report) = view.inventory.node_report(*node_id) else { continue };
        let (_, applied_generation) = node_report.acknowledged;
        if applied_generation >= drain_generation {
            continue;
        }

        if let Some(unapplied) = diagnose_unapplied_instruction(view, *node_id, started_at) {
            let cause =
                format!("{id} cannot be removed until every proxy stops sending it requests: {}", unapplied.cause);
            return Some(Finding { cause, ..unapplied });
        }
    }

    None
}

/// The replica should stop, but its node cannot stop it or has not received the instruction. `erase` is true if
/// its volumes should be deleted too.
fn diagnose_stuck_stop(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    id: ReplicaId,
    placement: &Placement,
    erase: bool,
) -> Option<Finding> {
    if view.inventory.is_unreachable(placement.node, view.now) {
        return Some(diagnose_unreachable_node(view, placement.node, id));
    }

    let report = view.inventory.replica(placement.node, id);
    if let Some(report) = report
        && let Some(error) = stop_error(report)
    {
        let spec = placement_spec(deployed, placement);
        let mut diagnosis = match &error.cause {
            Cause::VolumeBusy { volume, by } if erase => replica::volume_in_use(view, volume, *by),
            // `diagnose_cause` would describe this cause as a failure to start.
            Cause::Refused { reason } => Finding::new(
                Code::Refused,
                reason.clone(),
                "read the log of its node's Docker engine; Orca keeps trying",
            ),
            cause => replica::diagnose_cause(view, name, spec, report, cause),
        };
        diagnosis.cause = match erase {
            true => format!("{id} and its volumes cannot be removed: {}", diagnosis.cause),
            false => format!("{id} should stop, but cannot be stopped: {}", diagnosis.cause),
        };
        diagnosis.evidence.extend(replica::retry_evidence(error));
        return Some(diagnosis);
    }

    // The node has received the instruction, and reports no error.
    if report.is_some_and(|report| matches!(report.phase, Phase::Stopping | Phase::Gone)) {
        return None;
    }

    // The node has not applied the instruction. The state does not record when it was sent, so this may be a normal
    // short delay. It is reported only if the node has an `error_message`, that is, it cannot save instructions.
    let error = view.inventory.node_report(placement.node)?.facts.error_message.as_ref()?;
    let diagnosis = checkpoint_error(view, placement.node, error);
    Some(Finding {
        cause: format!("{id} should stop, but its node has not applied this instruction: {}", diagnosis.cause),
        ..diagnosis
    })
}

/// The error that occurred while the replica was stopping. An error from before that phase does not prevent the stop.
fn stop_error(report: &ReplicaReport) -> Option<&ReplicaError> {
    let error = report.current_error.as_ref()?;
    (report.phase == Phase::Stopping && error.at >= report.since).then_some(error)
}

/// A reachable node still follows its previous instructions after enough time to apply the new ones.
fn diagnose_unapplied_instruction(view: View<'_>, node: NodeId, sent_at: Timestamp) -> Option<Finding> {
    let node_report = view.inventory.node_report(node)?;

    // A node that cannot save its instructions will not apply them, so there is no need to wait for the timeout.
    if let Some(error) = &node_report.facts.error_message {
        return Some(checkpoint_error(view, node, error));
    }

    let elapsed = view.now.since(sent_at);
    if elapsed < APPLY_TIMEOUT {
        return None;
    }

    let name = view.state.node_name(node);
    let cause = format!("{name} has not applied an instruction sent {} s ago", elapsed.as_secs());
    Some(Finding::new(Code::DesiredStateNotApplied, cause, format!("read the log of `orca server` on {name}")))
}

/// A control node's disk writes hang, so it cannot persist and apply any change.
pub fn hung_disk_diagnosis(directory: &Path, hangs_for: Duration) -> Diagnosis {
    let directory = directory.display();
    let cause = format!(
        "the disk of {directory} has not answered for {} s: running services are not affected, but nothing new can be \
         decided",
        hangs_for.as_secs()
    );
    let fix = format!("find the cause (dmesg; mount; df {directory}); Orca continues when the disk responds");
    Diagnosis::new(Code::DiskHangs, cause, fix)
}

/// A node cannot write its checkpoint, the local file with its instructions. It starts no work that it cannot record
/// there.
fn checkpoint_error(view: View<'_>, node: NodeId, error: &str) -> Finding {
    let name = view.state.node_name(node);
    let cause = format!("{name} starts nothing new, because it cannot save its instructions to disk");
    let fix = format!("free space on the disk of {name}'s data directory, or correct the directory's permissions");
    Finding::new(Code::DesiredStateNotApplied, cause, fix).with_observations([error.to_owned()])
}

/// Ranks a replica's state by severity.
fn severity(report: &ReplicaReport) -> ReplicaSeverity {
    match report.phase {
        Phase::Ready | Phase::Prepared | Phase::Ended | Phase::Stopping | Phase::Gone => ReplicaSeverity::Minor,
        Phase::Pending | Phase::Pulling | Phase::Creating | Phase::Starting => match report.current_error {
            None => ReplicaSeverity::Starting,
            Some(_) => ReplicaSeverity::StartingWithError,
        },
        Phase::Unready => ReplicaSeverity::Unready,
        Phase::BackOff => ReplicaSeverity::BackOff,
        Phase::Unknown => ReplicaSeverity::Unknown,
    }
}

/// An update that is being rolled back. It is reported even though the old revision is healthy.
fn diagnose_active_rollback(deployed: &DeployedService) -> Option<Finding> {
    let rollout = deployed.rollout.as_ref()?;
    match &rollout.direction {
        Direction::Back { reason } if !reason.is_user_requested => {
            Some(diagnose_rollback(format!("{} was abandoned: {}", rollout.to, reason.cause), reason))
        }
        Direction::Back { .. } | Direction::Forward => None,
    }
}

/// The latest recent failure of a serving service: an exit or an abandoned update.
fn recent_failure(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    match (abandoned_update(deployed), recent_exit(view, name, deployed)) {
        (Some((ended_at, _)), Some((exited_at, exit))) if exited_at > ended_at => Some(exit),
        (Some((_, update)), _) => Some(update),
        (None, exit) => exit.map(|(_, diagnosis)| diagnosis),
    }
}

/// The last run of one of its schedules failed, or its result is unknown.
fn diagnose_schedule_failure(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let mut failed_runs = Vec::new();
    for (cron, record) in &deployed.schedules {
        let Some(last) = &record.last else { continue };
        let (outcome, reason) = match &last.end_reason {
            RunOutcome::Failed { reason } => ("failed", reason),
            RunOutcome::Unknown { reason } => ("ended with an unknown result", reason),
            RunOutcome::Done | RunOutcome::Skipped { .. } => continue,
        };
        failed_runs.push((cron, last, outcome, reason));
    }

    let (cron, LastRun { due, replica, .. }, outcome, reason) =
        failed_runs.into_iter().max_by_key(|(_, last, ..)| last.due)?;

    let on_replica = replica.map(|replica| format!(" on {replica}")).unwrap_or_default();
    let log_source = replica.map_or_else(|| name.to_string(), |replica| format!("{name}/{replica}"));
    let mut diagnosis = Finding::new(
        Code::ScheduleFailed,
        format!("it serves, but the last run of its schedule `{cron}` {outcome}: {reason}"),
        format!("read its output: orca logs {log_source}"),
    );
    diagnosis.replica = *replica;
    Some(diagnosis.with_observations([format!("it was due {}{on_replica}", due.format_utc_minute())]))
}

/// The failure of the last update, with its end time.
fn abandoned_update(deployed: &DeployedService) -> Option<(Timestamp, Finding)> {
    let last = deployed.abandoned_update()?;
    let failure = last.failure.as_ref()?;
    let cause = format!("it serves {}, because {} was abandoned: {}", deployed.target, last.revision, failure.cause);
    Some((last.ended, diagnose_rollback(cause, failure)))
}

fn diagnose_rollback(cause: String, failure: &RolloutFailure) -> Finding {
    Finding { cause, ..Finding::from_failure(Code::RolledBack, failure.clone()) }
}

/// The service is ready but was recently denied memory, which all modules of a node share.
fn module_memory_shortage(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    view.state.nodes.keys().find_map(|node| {
        let node_report = view.inventory.node_report(*node)?;
        let memory = node_report.facts.module_memory.as_ref()?;
        let refused = memory.refused.get(name)?;

        // Both times come from the node's clock.
        if node_report.at.since(refused.last) >= MEMORY_SHORTAGE_REPORT_PERIOD {
            return None;
        }

        let node = view.state.node_name(*node);
        let cause = format!(
            "it is ready, but some of its requests are refused: the modules on {node} have used up the {} of memory \
             they share",
            memory.total
        );
        let fix = format!(
            "raise `orca server --module-memory` on {node}, or lower `max_concurrent` or the memory of a service"
        );
        let count =
            format!("{} of its requests were refused for this since the server on {node} started", refused.count);
        Some(Finding::new(Code::ModuleMemory, cause, fix).with_observations([count]))
    })
}

/// All replicas are ready, but recent responses of one could not be forwarded, or only in part. `has_symptom` is true
/// if the caller has another problem to report instead.
fn invalid_responses(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    has_symptom: bool,
) -> Option<Finding> {
    // `defect_count` sums the worst defect of every replica, including the replicas that are not reportable.
    let mut defect_count = 0;
    let mut reportable = Vec::new();
    for (id, placement) in serving_placements(view, name) {
        let Some(defective) = worst_defect(view, id, placement) else { continue };
        defect_count += defective.count;

        // Even a correct process loses a few responses when it exits, so lost responses count only while they are
        // frequent. A malformed response always counts.
        let is_recent = view.now.since(defective.defects.last) < LOST_RESPONSE_REPORT_PERIOD;
        let is_frequent = is_recent && defective.count >= ERRORS_MIN;
        if is_protocol_violation(defective.defect) || is_frequent {
            reportable.push(defective);
        }
    }
    let worst = reportable.into_iter().max_by_key(|defective| defective.count)?;

    // Defects are counted for several minutes, so they may be unrelated to the errors of the last minute. The caller's
    // symptom is reported instead if the defects cannot account for those errors.
    if has_symptom {
        let error_count = view.recent_window(name).map_or(0, |window| window.errors);
        let explain_less_than_half = defect_count * 2 < error_count;
        let have_defects_ended = view.now.since(worst.defects.last) >= LOST_RESPONSE_REPORT_PERIOD;
        if explain_less_than_half || (have_defects_ended && error_count > 0) {
            return None;
        }
    }

    Some(describe_defects(Keys::of(view.state, name), name, deployed, worst))
}

/// Selects the most frequent protocol violation of a replica, or else its most frequent other defect.
fn worst_defect<'a>(view: View<'_>, id: ReplicaId, placement: &'a Placement) -> Option<DefectiveReplica<'a>> {
    let mut defects = recent_defects(view, id);
    // The `symptom` module reports timeouts, based on the current requests.
    defects.counts.remove(&ResponseDefect::Late);

    let (&defect, &count) =
        defects.counts.iter().max_by_key(|(defect, count)| (is_protocol_violation(**defect), **count))?;
    Some(DefectiveReplica { id, placement, defect, count, defects })
}

/// Reports a replica's worst defect as the cause, and its other defects as evidence.
fn describe_defects(
    keys: &Keys,
    name: &ServiceName,
    deployed: &DeployedService,
    worst: DefectiveReplica<'_>,
) -> Finding {
    let DefectiveReplica { id, placement, defect, count, defects } = worst;

    let responses = if count == 1 { "a response".to_owned() } else { format!("{count} responses") };
    let is_partial = matches!(defect, ResponseDefect::BodyTruncated | ResponseDefect::Chunk);
    let effect = if is_partial { "reached clients incomplete" } else { "could not be forwarded to the client" };
    let cause = format!("it is ready, but {responses} of {name}/{id} {effect}: {defect}");
    let fix = defect_fix(keys, defect, name, placement_spec(deployed, placement));

    let mut observations = vec![format!("last seen {}", defects.last.format_utc_minute())];
    for (other, count) in &defects.counts {
        if *other == defect {
            continue;
        }
        observations.push(match *count {
            1 => format!("also once: {other}"),
            _ => format!("also {count} times: {other}"),
        });
    }

    let mut diagnosis = Finding::new(Code::BadResponse, cause, fix);
    diagnosis.replica = Some(id);
    diagnosis.with_observations(observations)
}

/// The recent response defects of a replica, summed over all proxies.
fn recent_defects(view: View<'_>, id: ReplicaId) -> ResponseDefects {
    let mut total = ResponseDefects::default();
    for (_, node_report) in view.inventory.all() {
        if let Some(defects) = node_report.traffic.defects.get(&id)
            && view.now.since(defects.last) < ResponseDefects::RESET_AFTER
        {
            total.add(defects);
        }
    }
    total
}

/// Whether the response was malformed, as opposed to missing, late or truncated.
fn is_protocol_violation(defect: ResponseDefect) -> bool {
    match defect {
        ResponseDefect::NoResponse
        | ResponseDefect::Late
        | ResponseDefect::HeadTruncated
        | ResponseDefect::BodyTruncated => false,
        ResponseDefect::Syntax
        | ResponseDefect::SpaceBeforeColon
        | ResponseDefect::HeadTooLarge
        | ResponseDefect::Length
        | ResponseDefect::LengthAndEncoding
        | ResponseDefect::Encoding
        | ResponseDefect::Switch
        | ResponseDefect::Chunk => true,
    }
}

/// The user's next step for a defect.
fn defect_fix(keys: &Keys, defect: ResponseDefect, name: &ServiceName, spec: &Service) -> String {
    match defect {
        ResponseDefect::NoResponse | ResponseDefect::HeadTruncated | ResponseDefect::BodyTruncated => {
            format!("find out why it closes connections: orca logs {name} --tail 50")
        }
        ResponseDefect::Late if spec.is_module() => {
            format!("raise `timeout_secs` in {}, or make it respond faster", keys.module)
        }
        ResponseDefect::Late => symptom::timeout_fix(keys, name, spec),
        ResponseDefect::Syntax if spec.edge.protocol == Protocol::Https => {
            "make sure that it speaks HTTP/1 over TLS on its `port`, or remove `protocol = \"https\"`".to_owned()
        }
        ResponseDefect::Syntax if spec.edge.protocol == Protocol::H2c => {
            "make sure that it speaks HTTP/2 without TLS on its `port`, or remove `protocol = \"h2c\"`".to_owned()
        }
        ResponseDefect::Syntax => {
            "make sure that it speaks HTTP/1 without TLS on its `port` (for gRPC, set `protocol = \"h2c\"`), and check \
             the response head it writes"
                .to_owned()
        }
        ResponseDefect::SpaceBeforeColon => "write its header fields as `Name: value`".to_owned(),
        ResponseDefect::HeadTooLarge => {
            let limit = spec.response_head_max();
            format!("send fewer or smaller header fields (usually cookies), or raise `response_head_max` (now {limit})")
        }
        ResponseDefect::Length | ResponseDefect::LengthAndEncoding | ResponseDefect::Encoding => {
            "make it state the body length exactly once: one Content-Length, or `Transfer-Encoding: chunked`".to_owned()
        }
        ResponseDefect::Switch => "respond with 101 only to upgrade requests".to_owned(),
        ResponseDefect::Chunk => "make it write chunks as RFC 9112 defines them, or send a Content-Length".to_owned(),
    }
}

/// The service is being removed, but keeps a route until the service that takes it over is ready.
fn route_handover(name: &ServiceName, waiting: &WaitReason) -> Option<Finding> {
    let WaitReason::ForRouteHandover { route, service } = waiting else { return None };
    let cause = format!("it is being removed, and answers {} until {service} is ready to take over", route.0);
    let fix = format!(
        "orca why {service}; to keep it, put `{}` back into the files and deploy; to remove it now: orca rm {name}",
        name.service
    );
    Some(Finding::new(Code::Removing, cause, fix))
}

/// One of the service's routes is served by another service, which had it first.
fn route_conflict(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    if deployed.rollout.is_some() || deployed.desired_replicas() == 0 {
        return None;
    }

    // `state.routes` maps each route to its owner, which is the service that receives its requests.
    let (route, owner, deployed_owner) = deployed.spec().routes.iter().find_map(|route| {
        let owner = view.state.routes.get(&RouteKey(route.clone())).filter(|owner| *owner != name)?;
        Some((route, owner, view.state.services.get(owner)?))
    })?;

    // The owner no longer has the route in its specification, and serves it only until it is handed over.
    if !deployed_owner.claims(route) {
        let cause = format!("{route} is answered by {owner}, its previous owner, until this service is ready");
        return Some(Finding::new(Code::RouteHeld, cause, format!("orca logs {name}")));
    }

    let cause = format!("{route} is answered by {owner}, which had it first and still claims it");
    let fix = format!("remove the route from {owner} or from {name}, and deploy again");
    Some(Finding::new(Code::RouteHeld, cause, fix))
}

/// An exposed port is not open on a node, so its clients are refused or reach another process.
fn diagnose_closed_port(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    for (id, node) in &view.state.nodes {
        let Some(node_report) = view.inventory.node_report(*id) else { continue };

        for (port, reason) in &node_report.facts.closed_ports {
            if !deployed.spec().expose.contains_key(port) {
                continue;
            }

            let cause = format!("{port} is not open on node {}: {reason}", node.name);
            let fix =
                format!("change `expose` of {name} to another port and deploy it, or free this one on {}", node.name);
            return Some(Finding::new(Code::PortClosed, cause, fix));
        }
    }

    None
}

/// Some clients are rejected by the service's configured limits.
fn diagnose_port_limit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    for (id, node) in &view.state.nodes {
        let Some(node_report) = view.inventory.node_report(*id) else { continue };

        for (port, traffic) in &node_report.facts.ports {
            if !deployed.spec().expose.contains_key(port) {
                continue;
            }

            // The time of the last drop comes from the node's clock, so it is compared with the time of the report.
            let Some((limit, count)) = traffic.over_limit(node_report.at, PORT_LIMIT_REPORT_PERIOD) else { continue };

            let cause =
                format!("it serves, but clients of {port} on node {} send more than its `{limit}` allows", node.name);
            let fix = format!("if they should be served, raise `{limit}` in the `rate_limit` of {name}, and deploy it");
            let count = format!("{count} packets were dropped for this since the port was exposed");
            return Some(Finding::new(Code::PortLimited, cause, fix).with_observations([count]));
        }
    }

    None
}

/// A container resolves only the services on its own node, because it was created before the node's DNS resolver
/// started and a container's resolver is fixed at creation. This makes no difference with a single node.
fn local_only_dns(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    if view.state.nodes.len() < 2 {
        return None;
    }

    view.state.placements_of(name).find_map(|(id, placement)| {
        let node_report = view.inventory.node_report(placement.node)?;
        if !node_report.facts.local_dns_replicas.contains(&id) {
            return None;
        }

        let cause = format!(
            "{id} finds other services by name only if they are on its own node: its container was created before the \
             node's resolver started"
        );
        Some(Finding::new(Code::LocalOnlyDns, cause, format!("orca restart {name}")))
    })
}

/// The replicas still serve, but the Docker engine on the node of one of them does not respond.
fn diagnose_unreachable_engine(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    serving_placements(view, name).into_iter().find_map(|(id, placement)| {
        if let Some(shortage) = replica::file_shortage(view, id) {
            return Some(shortage);
        }

        // A WebAssembly module needs no engine. It has no address, so replicas without one are skipped.
        let report = view.inventory.replica(placement.node, id)?;
        let has_address = report.service_address().is_some();
        if !has_address {
            return None;
        }

        let outage = replica::engine_outage(view, id)?;
        let cause = format!("it serves, but {}: a container that exits now is not restarted", outage.cause);
        Some(Finding { cause, ..outage })
    })
}

/// All replicas are ready, but one exited recently. Also returns the time of the exit.
fn recent_exit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<(Timestamp, Finding)> {
    let mut exits = Vec::new();
    for (id, placement) in serving_placements(view, name) {
        let Some(report) = view.inventory.replica(placement.node, id) else { continue };
        let Some(exit) = &report.last_exit else { continue };

        // A worker that exits regularly to release memory has not failed.
        if !is_recycling(report) && view.now.since(exit.at) < EXIT_REPORT_PERIOD {
            exits.push((exit.at, id, placement, report, exit));
        }
    }
    let (at, id, placement, report, exit) = exits.into_iter().max_by_key(|(at, ..)| *at)?;

    let spec = placement_spec(deployed, placement);
    let mut diagnosis = replica::diagnose_exit(view, name, spec, id, report, exit);
    let times = match report.restarts {
        0 | 1 => String::new(),
        many => format!(", for the {} time", ordinal(many)),
    };
    let ago = view.now.since(at).as_secs();
    diagnosis.cause = format!("it serves, but was restarted {ago} s ago{times}: {}", diagnosis.cause);
    Some((at, diagnosis))
}

fn ordinal(number: u32) -> String {
    let suffix = match (number % 10, number % 100) {
        (_, 11..=13) => "th",
        (1, _) => "st",
        (2, _) => "nd",
        (3, _) => "rd",
        _ => "th",
    };
    format!("{number}{suffix}")
}

/// Explains why a rollout is abandoned because of this replica. `report` is `None` if its node has not reported it.
fn replica_failure(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    id: ReplicaId,
    report: Option<&ReplicaReport>,
) -> RolloutFailure {
    let known_cause = report.and_then(|report| diagnose_failed_replica(view, name, spec, id, report));
    let mut diagnosis =
        known_cause.unwrap_or_else(|| diagnose_ready_timeout(view, Keys::of(view.state, name), spec, id, report));

    let evidence = &mut diagnosis.evidence;
    if let Some(report) = report {
        // An abandoned revision is not tried again, so the evidence must not announce the next try.
        let retry = report.current_error.as_ref().and_then(replica::retry_evidence);
        evidence.retain(|line| retry.as_ref() != Some(line));

        let phase_secs = view.now.since(report.since).as_secs().saturating_sub(1);
        if report.phase != Phase::Ready && phase_secs > 0 {
            let phase = phase_label(report.phase);
            evidence.push(Evidence::Observation(format!("{id} has been {phase} for {phase_secs} s")));
        }
    }

    diagnosis.into_failure()
}

/// The current problem of a replica that has failed a rollout, or else its last exit.
fn diagnose_failed_replica(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    id: ReplicaId,
    report: &ReplicaReport,
) -> Option<Finding> {
    // A start that is still in progress does not explain a failure.
    if let Some(current) = replica(view, name, spec, id, report)
        && current.code != Code::Starting
        && !is_about_to_exit(report, &current)
    {
        return Some(current);
    }

    // The replica may be ready now, but have exited too often.
    let exit = report.last_exit.as_ref()?;
    Some(replica::diagnose_exit(view, name, spec, id, report, exit))
}

/// The replica was not ready in time, and its report shows no cause.
fn diagnose_ready_timeout(
    view: View<'_>,
    keys: &Keys,
    spec: &Service,
    id: ReplicaId,
    report: Option<&ReplicaReport>,
) -> Finding {
    let timeout = spec.deploy.ready_timeout.as_secs();
    let cause = format!("it was not ready after {timeout} s");

    // A replica that its node never started has no logs to read, so the node's problem is reported instead.
    if report.is_none()
        && let Some(placement) = view.state.placements.get(&id)
        && let Some(unapplied) = diagnose_unapplied_instruction(view, placement.node, placement.since)
    {
        return Finding { cause: format!("{cause}: {}", unapplied.cause), ..unapplied };
    }

    Finding::new(Code::Late, cause, format!("read its logs, or raise {}", keys.ready_timeout))
}

/// Whether the diagnosis is a failed probe of a process that was never ready and has exited before. Such a process is
/// about to exit again, so the probe is not the cause.
fn is_about_to_exit(report: &ReplicaReport, diagnosis: &Finding) -> bool {
    let is_unresponsive = diagnosis.has_code(&[Code::ProbeFailing, Code::NotListening]);
    let has_exited = report.last_exit.as_ref().is_some_and(|exit| exit.end_reason == ExitReason::ProcessExited);
    is_unresponsive && has_exited && report.ready_after_ms.is_none()
}

/// No node could take a replica in time. `refused` has each node's current reason.
pub fn placement_failure(
    view: View<'_>,
    keys: &Keys,
    refused: Option<&SortedMap<NodeId, NodeRejection>>,
) -> RolloutFailure {
    let diagnosis = match refused {
        Some(refused) => diagnose_unschedulable(view, keys, refused),
        None => Finding::new(Code::Late, "its replicas were not placed in time", "deploy again"),
    };
    diagnosis.into_failure()
}

/// Explains one of the reasons for which the planner makes no progress with a service.
fn diagnose_waiting(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &WaitReason,
) -> Option<Finding> {
    match waiting {
        // The service has all its replicas, and only needs to move one. `diagnose_blocked_drain` reports that.
        WaitReason::ForCapacity { .. } if replica_on_drained_node(view, name, deployed).is_some() => None,
        WaitReason::ForCapacity { refused } => Some(diagnose_unschedulable(view, Keys::of(view.state, name), refused)),
        WaitReason::ForDependency { service } => Some(diagnose_dependency(view, name, deployed, service)),
        WaitReason::ForNode { node, .. } => Some(Finding::new(
            Code::NodeUnreachable,
            format!("its volume is on {}, which is unreachable", view.state.node_name(*node)),
            "bring the node back",
        )),
        WaitReason::ForProxies => diagnose_outdated_proxy(view, name, deployed),
        WaitReason::ForImageCopy { error } => error.as_ref().map(|error| {
            let cause = format!("its image is in no registry, and cannot be copied to a second node: {error}");
            Finding::new(Code::ImageMissing, cause, "correct the cause; Orca retries the copy")
        }),
        WaitReason::ForAttempt { number } => attempt::diagnose_wait(view, name, deployed, *number),
        WaitReason::ForStop { replica } => {
            // `replica` still writes to a volume that this service needs, and belongs to the service `writer`.
            let writer = &view.state.placements.get(replica)?.service;
            // `stuck_replica` reports the service's own replicas.
            if writer == name {
                return None;
            }

            let cause = format!("it starts after {replica} of the removed service {writer} has released their volume");
            Some(Finding::new(Code::Dependency, cause, format!("orca why {writer}")))
        }
        // These are normal steps of a rollout. If one is stuck, the diagnosis of a replica or a volume explains why.
        WaitReason::ForReady { .. }
        | WaitReason::ForDrain { .. }
        | WaitReason::ForVolume { .. }
        | WaitReason::ForRouteHandover { .. }
        | WaitReason::ForMinHealthy { .. }
        | WaitReason::ForStandby { .. }
        | WaitReason::ForPromotion { .. }
        | WaitReason::ForMeasurement { .. } => None,
    }
}

/// The service waits for `service`, on which it depends.
fn diagnose_dependency(view: View<'_>, name: &ServiceName, deployed: &DeployedService, service: &Label) -> Finding {
    let dependency = ServiceName::new(name.project.clone(), service.clone());

    // The service needs a particular revision of the dependency, so it waits even if an earlier one is ready.
    if let Some(awaited) = view.state.awaited_revision(name, deployed)
        && awaited.service == service
    {
        let revision = awaited.revision;
        let cause = match awaited.is_rolled_back {
            true => format!("it depends on `{service}`, whose {revision} was rolled back"),
            false => format!("it depends on `{service}`, and waits until {revision} of that service is rolled out"),
        };
        return Finding::new(Code::Dependency, cause, format!("orca status {dependency}"));
    }

    // The dependency's own wait reasons are not known here, so only the problems of its state and replicas are found.
    let Some(diagnosis) = diagnose_unready(view, &dependency, &[]) else {
        let cause = format!("it waits for `{service}`, which it depends on, to be ready");
        return Finding::new(Code::Dependency, cause, format!("orca why {dependency}"));
    };

    let cause = format!("it depends on `{service}`, which is not ready: {}", diagnosis.cause);
    Finding {
        evidence: diagnosis.evidence,
        ..Finding::new(Code::Dependency, cause, fix_for(&dependency, diagnosis.fix))
    }
}

/// The proxy of a reachable node has not applied the routing tables that were last sent to it.
fn diagnose_outdated_proxy(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    // The delay is measured from this service's newest change: the start of its rollout, or a replica's new phase.
    // Changes of other services are ignored.
    let reports =
        view.state.placements_of(name).filter_map(|(id, placement)| view.inventory.replica(placement.node, id));
    let rollout_start = deployed.rollout.as_ref().map(|rollout| rollout.started);
    let changed_at = reports.map(|report| report.since).chain(rollout_start).max()?;

    for node in view.state.nodes.keys() {
        let Some((sent_version, _)) = view.sent_versions.get(node) else { continue };
        let Some(node_report) = view.inventory.node_report(*node) else { continue };

        let (applied_version, _) = node_report.acknowledged;
        let is_behind = applied_version < *sent_version;
        if !is_behind || view.inventory.is_unreachable(*node, view.now) {
            continue;
        }

        if let Some(unapplied) = diagnose_unapplied_instruction(view, *node, changed_at) {
            let cause = format!("waiting for the proxies to apply new routes: {}", unapplied.cause);
            return Some(Finding { cause, ..unapplied });
        }
    }

    None
}

/// No node can take a replica. Names the specific reason if all nodes reject the replica for the same one.
fn diagnose_unschedulable(view: View<'_>, keys: &Keys, refused: &SortedMap<NodeId, NodeRejection>) -> Finding {
    let node_reasons = refused.iter().map(|(node, reason)| format!("{}: {reason}", view.state.node_name(*node)));

    // If volumes or a pin restrict the service to one node, all other nodes reject it for that reason and name the
    // node.
    let volume_node = refused.values().find_map(|reason| {
        let NodeRejection::VolumeElsewhere { on } = reason else { return None };
        Some((on, "its volumes are on"))
    });
    let pinned_node = refused.values().find_map(|reason| {
        let NodeRejection::Pinned { to } = reason else { return None };
        Some((to, "it is pinned to"))
    });

    if let Some((node, constraint)) = volume_node.or(pinned_node) {
        return diagnose_unschedulable_on_node(view, keys, node, constraint, refused).with_observations(node_reasons);
    }

    // An unreachable node might be suitable, so it is ignored when the reasons are compared.
    let mut reasons = refused.values().filter(|reason| **reason != NodeRejection::Unreachable);
    let Some(first) = reasons.next() else {
        let cause = match refused.len() {
            0 => "there is no node it could run on".to_owned(),
            _ => "every node it could run on is unreachable".to_owned(),
        };
        return Finding::new(Code::NoNode, cause, "bring a node back; `orca nodes` lists them")
            .with_observations(node_reasons);
    };

    let have_same_reason = reasons.all(|reason| std::mem::discriminant(reason) == std::mem::discriminant(first));
    if !have_same_reason {
        let cause = format!("none of the {} nodes can take it, each for a different reason", refused.len());
        let reasons_with_steps = refused.iter().map(|(node, reason)| {
            let node = view.state.node_name(*node);
            let step = reason.next_step(&node).map(|step| format!(" ({step})")).unwrap_or_default();
            format!("{node}: {reason}{step}")
        });
        return Finding::new(Code::NoCapacity, cause, capacity_fix(keys)).with_observations(reasons_with_steps);
    }

    // All reachable nodes have the same kind of reason, so the first one represents them.
    let diagnosis = match first {
        NodeRejection::Label { key, required, .. } => Finding::new(
            Code::NoSuchLabel,
            format!("no node has the label {key} = `{required}`, which it requires"),
            format!("correct {}, or start a node with `orca server --label {key}={required}`", keys.labels),
        ),
        NodeRejection::Memory { required, .. } => {
            Finding::new(Code::NoCapacity, format!("no node has {required} of unreserved memory"), capacity_fix(keys))
        }
        NodeRejection::Cpu { required, .. } => {
            Finding::new(Code::NoCapacity, format!("no node has {required} unreserved CPUs"), capacity_fix(keys))
        }
        NodeRejection::Gpu(shortage) => return gpu::diagnose_shortage(view, keys, shortage.required, refused),
        NodeRejection::Drained => Finding::new(
            Code::NodeDrained,
            "every node it could run on is drained",
            "let one take replicas again (`orca undrain NODE`), or add a node",
        ),
        NodeRejection::NoEngine { reason } if reason == OUT_OF_FILES => replica::diagnose_file_shortage("a node"),
        NodeRejection::NoEngine { .. } => Finding::new(
            Code::NoEngine,
            "it is a container, but no Docker engine answers on any node",
            "install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with \
             `orca doctor`",
        ),
        NodeRejection::Architecture { required, has } => Finding::new(
            Code::ImageMissing,
            format!("its image is for {required}, and no node of that architecture can take it"),
            format!("make a node of that architecture available, or build the image with `--platform linux/{has}`"),
        ),
        NodeRejection::ImageElsewhere { image, on } => Finding::new(
            Code::ImageMissing,
            format!("image {image} is only on {}, where it was built, and in no registry", on.join(", ")),
            "push the image to a registry, or bring a node back that has it",
        ),
        // A restriction to one node was handled at the start, and unreachable nodes are not among `reasons`.
        NodeRejection::VolumeElsewhere { .. } | NodeRejection::Pinned { .. } | NodeRejection::Unreachable => {
            unreachable!("left out above")
        }
    };

    diagnosis.with_observations(node_reasons)
}

/// The fix for nodes with insufficient capacity.
fn capacity_fix(keys: &Keys) -> String {
    format!("lower {}, stop something, or add a node", keys.resources)
}

/// The service is restricted to one node, so that node's rejection is the cause. `constraint` is the start of the
/// message, such as `it is pinned to`.
fn diagnose_unschedulable_on_node(
    view: View<'_>,
    keys: &Keys,
    node: &str,
    constraint: &str,
    refused: &SortedMap<NodeId, NodeRejection>,
) -> Finding {
    // The restriction comes either from volumes on that node or from a pin. Only a pin can be corrected in the file.
    let has_data = refused.values().any(|reason| matches!(reason, NodeRejection::VolumeElsewhere { .. }));

    if view.state.nodes.values().any(|candidate| candidate.name == node && candidate.witness) {
        let cause = format!("{constraint} node `{node}`, which is a witness and runs no services");
        return Finding::new(Code::NoSuchNode, cause, format!("set {} to another node", keys.node));
    }

    let node_exists = view.state.nodes.values().any(|candidate| candidate.name == node);
    if !node_exists {
        if has_data {
            return Finding::new(
                Code::VolumeElsewhere,
                "its volumes were on a node that has been removed",
                "to start with empty volumes, remove the service (`orca rm`) and deploy it again",
            );
        }
        let names = view.state.nodes.values().map(|node| format!("`{}`", node.name)).collect::<Vec<_>>().join(", ");
        return Finding::new(
            Code::NoSuchNode,
            format!("{constraint} node `{node}`, which does not exist"),
            format!("correct {}; known nodes: {names}", keys.node),
        );
    }

    // The node exists and can run services, so its own reason for rejecting the replica selects the fix.
    let rejection = refused.iter().find(|(id, _)| view.state.node_name(**id) == *node).map(|(_, reason)| reason);
    let cause = |reason: &NodeRejection| format!("{constraint} node `{node}`, which cannot take it: {reason}");
    match rejection {
        Some(NodeRejection::Unreachable) | None => Finding::new(
            Code::NodeUnreachable,
            format!("{constraint} node `{node}`, which is unreachable"),
            match has_data {
                true => "bring that node back: no other node has their data".to_owned(),
                false => format!("bring that node back, or correct {}", keys.node),
            },
        ),
        Some(reason @ (NodeRejection::Memory { .. } | NodeRejection::Cpu { .. } | NodeRejection::Gpu(_))) => {
            Finding::new(
                Code::NoCapacity,
                cause(reason),
                format!("lower {}, or stop something else on `{node}`", keys.resources),
            )
        }
        Some(reason @ NodeRejection::Architecture { has, .. }) => {
            Finding::new(Code::ImageMissing, cause(reason), format!("build the image with `--platform linux/{has}`"))
        }
        Some(reason @ NodeRejection::ImageElsewhere { .. }) => {
            Finding::new(Code::ImageMissing, cause(reason), "push the image to a registry")
        }
        Some(reason @ (NodeRejection::Drained | NodeRejection::NoEngine { .. })) => {
            let code = if *reason == NodeRejection::Drained { Code::NodeDrained } else { Code::NoEngine };
            Finding::new(code, cause(reason), reason.next_step(node).unwrap_or_default())
        }
        Some(reason @ NodeRejection::VolumeElsewhere { .. }) => {
            let fix = "move its volumes to one node with `orca volume move`; `orca volume ls` shows where they are";
            Finding::new(Code::VolumeElsewhere, cause(reason), fix)
        }
        Some(reason @ (NodeRejection::Pinned { .. } | NodeRejection::Label { .. })) => {
            let fix = match has_data {
                true => format!("allow `{node}` in {}: no other node has their data", keys.placement),
                false => format!("correct {}", keys.placement),
            };
            Finding::new(Code::VolumeElsewhere, cause(reason), fix)
        }
    }
}

/// Whether a node is running, and only its link to the leader has failed.
pub(crate) fn is_cut_off_from_leader(view: View<'_>, node: NodeId) -> bool {
    view.inventory.time_since_contact(node, view.now) >= PROBES_CURRENT_AFTER && view.is_reached_by_peer(node)
}

/// The cause and the fix of missing reports from the leader's own node, which do not cross the network.
pub(crate) fn explain_unreported_leader(name: &str) -> (String, String) {
    (
        format!("{name} is the leader, but its agent does not report"),
        format!("check the CPU, memory and disk load of {name}, and run `sudo orca doctor` there"),
    )
}

/// The leader receives no reports from the replica's node.
fn diagnose_unreachable_node(view: View<'_>, node: NodeId, id: ReplicaId) -> Finding {
    let name = view.state.node_name(node);
    let (cause, fix) = if view.inventory.is_leader(node) {
        explain_unreported_leader(&name)
    } else if is_cut_off_from_leader(view, node) {
        (
            format!("{name} is running but has no connection to the leader"),
            format!("allow UDP between {name} and the servers' API port"),
        )
    } else {
        (format!("{name} is unreachable"), "check that machine; `orca nodes` shows its last report".to_owned())
    };

    let mut diagnosis = Finding::new(Code::NodeUnreachable, format!("{cause}, so the state of {id} is unknown"), fix);
    diagnosis.replica = Some(id);
    diagnosis
}

/// The replicas of a service that should receive requests, whether or not they are ready.
fn serving_placements<'a>(view: View<'a>, name: &'a ServiceName) -> Vec<(ReplicaId, &'a Placement)> {
    view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve).collect()
}

/// The specification that a replica runs. During a rollout, it may differ from the service's target.
fn placement_spec<'a>(deployed: &'a DeployedService, placement: &Placement) -> &'a Service {
    match deployed.revision_for_template(placement.revision) {
        Some(record) => &record.spec,
        None => deployed.spec(),
    }
}

fn is_drained(view: View<'_>, node: NodeId) -> bool {
    view.state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Serve)
}
