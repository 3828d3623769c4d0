//! `orca why`: the cause of a service's problem in one sentence, with the evidence and the next step. The result is
//! computed from the same values as the rollout, so it cannot contradict the planner.
//!
//! This module selects which of several problems to report. [`replica`](mod@replica) explains the problems of one
//! replica, and [`output`] interprets its last log lines.

mod attempt;
mod candidate;
mod certificate;
mod failure;
mod finished;
mod gpu;
mod image;
mod login;
mod output;
mod probe;
mod reboot;
mod replica;
pub(crate) mod standby;
pub mod symptom;
#[cfg(test)]
mod tests;
mod volume;
mod volume_copies;

use std::path::Path;
use std::time::Duration;

use orca_cluster::apply::warning::forward_auth::UnusableAuthService;
use orca_cluster::plan::schedule::Capacity;
use orca_cluster::view::View;
use orca_model::autoscale::ScalingConstraint;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::diagnosis::{Code, Diagnosis, phase_label};
use orca_model::id::{Generation, NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{Cause, ExitReason, Phase, ProbeFailure, ReplicaReport};
use orca_model::report::traffic::{ResponseDefect, ResponseDefects};
use orca_model::report::waiting::{NodeRejection, WaitReason};
use orca_model::route::RouteKey;
use orca_model::spec::{Protocol, Service};
use orca_model::state::{
    Availability, DeployedService, Direction, Evidence, LastRun, Placement, PlacementState, RolloutFailure, RunOutcome,
};
use orca_model::time::Timestamp;

pub(crate) use self::candidate::{Candidate, is_effect};
pub use self::failure::explain_failure;
pub use self::output::needs_logs;
pub(crate) use self::output::{
    DecisiveLine, confirming_line, decisive_line_of, dependency_line, reachable_services, ready_replica_exists,
    relevant_lines, startup_line,
};
pub(crate) use self::replica::is_recycling;
pub use self::replica::replica;
use self::symptom::SymptomKind;
pub(crate) use self::volume_copies::diagnose_conflict;
use crate::autoscale;

/// How long the exit of a replica that serves again is reported.
const EXIT_REPORT_PERIOD: Duration = Duration::from_secs(10 * 60);
/// A reachable node applies an instruction in a fraction of this time.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it is reported that requests were refused for lack of memory.
const MEMORY_SHORTAGE_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// How long it is reported that clients of an exposed port were over a limit.
const PORT_LIMIT_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// After a node has not reported for this long, its peers' probes show whether it is still running.
const PROBES_CURRENT_AFTER: Duration = Duration::from_secs(5);
/// Fewer errors in the last minute may be a client's mistake.
pub(crate) const ERRORS_MIN: u64 = 5;
/// How long a lost response is reported. It is shorter than the monitor's delay, so that a burst that has ended is not
/// notified.
const LOST_RESPONSE_REPORT_PERIOD: Duration = Duration::from_secs(45);
/// How long an exit explains failed connections and error lines.
const EXIT_EFFECT_PERIOD: Duration = Duration::from_secs(2 * 60);

/// Diagnoses a service from its own state and measurements. Returns `None` if it runs as deployed. The
/// [engine](crate::health) adds the causes in logs and in other services.
pub fn why(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Diagnosis> {
    worst_problem(view, name, waiting).map(|candidate| candidate.diagnosis)
}

pub(crate) fn worst_problem(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Candidate> {
    let deployed = view.state.services.get(name)?;
    if let Some(diagnosis) = blocking_problem(view, name, deployed, waiting) {
        return Some(with_adapted_fix(view, name, diagnosis.into()));
    }

    serving_problem(view, name, deployed).or_else(|| minor_problem(view, name, deployed, waiting))
}

fn with_adapted_fix(view: View<'_>, name: &ServiceName, mut candidate: Candidate) -> Candidate {
    crate::compose_hints::adapt(view.state, name, &mut candidate.diagnosis.fix);
    candidate
}

/// A problem that keeps requests from reaching the application.
fn blocking_problem(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Diagnosis> {
    diagnose_unready(view, name, waiting)
        .or_else(|| volume_copies::diagnose_mounted_conflict(view, name, deployed))
        .or_else(|| diagnose_maintenance(name, deployed))
        .or_else(|| certificate::diagnose_expiry(view, &name.project, deployed))
        .or_else(|| diagnose_forward_auth(view, name, deployed))
        .or_else(|| module_memory_shortage(view, name))
}

/// A problem that shows in the responses, the probes or the output of ready replicas.
pub(crate) fn serving_problem(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Candidate> {
    let has_exited = recent_exit(view, name, deployed).is_some_and(|(at, _)| view.now.since(at) < EXIT_EFFECT_PERIOD);
    let mut symptoms = symptom::symptoms(view, name).into_iter();
    let symptom = symptoms
        .find(|symptom| !has_exited || !matches!(symptom.kind, SymptomKind::Unreachable | SymptomKind::ErrorLines));

    let slow_probes = probe::diagnose_slow_probes(view, name).map(Candidate::from);
    let candidate = match (invalid_responses(view, name, deployed, symptom.is_some()), symptom) {
        (Some(mut invalid), symptom) => {
            if let Some(symptom) = symptom.filter(|symptom| !symptom.paths.is_empty()) {
                invalid.cause += &format!(" (most affected: {})", symptom.paths.join(", "));
            }
            invalid.into()
        }
        // Probes that time out show more than that the service is slow.
        (None, Some(symptom)) if matches!(symptom.kind, SymptomKind::Slow | SymptomKind::ErrorLines) => {
            slow_probes.unwrap_or_else(|| symptom.into())
        }
        (None, Some(symptom)) => symptom.into(),
        (None, None) => slow_probes?,
    };
    Some(with_adapted_fix(view, name, candidate))
}

/// A problem of a service whose requests succeed.
pub(crate) fn minor_problem(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Candidate> {
    route_conflict(view, name, deployed)
        .or_else(|| certificate::diagnose_order_failure(view, &name.project, deployed))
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
        .map(|diagnosis| with_adapted_fix(view, name, diagnosis.into()))
}

/// Explains why a service does not run as deployed yet. Ignores the problems of a service that is serving.
pub fn diagnose_unready(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Diagnosis> {
    let deployed = view.state.services.get(name)?;
    if deployed.removal.is_some() {
        if let Some(diagnosis) = waiting.iter().find_map(|reason| route_handover(name, reason)) {
            return Some(diagnosis);
        }
        let diagnosis = stuck_replica(view, name, deployed).or_else(|| undeletable_volume(view, waiting));
        return Some(diagnosis.unwrap_or_else(|| {
            Diagnosis::new(Code::Removing, "it is being removed", "wait until its replicas have stopped")
        }));
    }

    standby::with_blocked_promotion(view, name, diagnose_outage(view, name, deployed, waiting))
}

/// Explains why a service that is not being removed lacks ready replicas.
fn diagnose_outage(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Diagnosis> {
    if !view.state.backups.stopped.contains(name)
        && let Some(unavailable) = volume::diagnose_unavailable(view, name, deployed)
    {
        return Some(unavailable);
    }

    if deployed.stopped {
        return Some(stuck_replica(view, name, deployed).unwrap_or_else(|| stop_reason(view, name)));
    }

    finished::diagnose_failure(name, deployed)
        .or_else(|| worst_replica(view, name, deployed))
        .or_else(|| stuck_replica(view, name, deployed))
        .or_else(|| diagnose_active_rollback(deployed))
        .or_else(|| waiting.iter().find_map(|reason| diagnose_waiting(view, name, deployed, reason)))
        .map(|diagnosis| volume::with_restore_advice(view, name, deployed, diagnosis))
}

/// A volume of a removed service cannot be deleted.
fn undeletable_volume(view: View<'_>, waiting: &[WaitReason]) -> Option<Diagnosis> {
    waiting.iter().find_map(|reason| {
        let WaitReason::ForVolume { volume } = reason else { return None };
        volume::diagnose_failed_deletion(view, volume)
    })
}

/// Explains why a service is stopped.
fn stop_reason(view: View<'_>, name: &ServiceName) -> Diagnosis {
    if view.state.backups.stopped.contains(name) {
        let cause = "its volumes are being replaced by a backup";
        Diagnosis::new(Code::Stopped, cause, "wait until the restore ends: it starts again automatically")
    } else if view.state.is_stopped_for_move(name) {
        let cause = "its volumes are being moved to another node";
        Diagnosis::new(Code::Stopped, cause, "wait until the move ends: it starts again automatically")
    } else {
        Diagnosis::new(Code::Stopped, "it was stopped by `orca stop`", format!("orca start {name}"))
    }
}

fn diagnose_maintenance(name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    deployed.maintenance.then(|| {
        let cause = "it is in maintenance mode, so external requests get status 503";
        Diagnosis::new(Code::Stopped, cause, format!("orca maintenance off {name}"))
    })
}

/// The proxy cannot authorize the service's requests.
fn diagnose_forward_auth(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let auth = UnusableAuthService::find(view.state, None, name, deployed.spec())?;
    Some(Diagnosis::new(Code::Dependency, auth.cause(), auth.fix()))
}

/// The service is scaled to zero.
fn diagnose_zero_scale(name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let is_scaled_to_zero = deployed.desired_replicas() == 0 && !deployed.stopped && deployed.removal.is_none();
    (is_scaled_to_zero && deployed.spec().job.is_none()).then(|| {
        let cause = "it is scaled to 0 replicas, so nothing serves its requests";
        Diagnosis::new(Code::Stopped, cause, format!("orca scale {name} 1"))
    })
}

/// The load needs more replicas than the service may or can have.
fn diagnose_autoscale_limit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let settings = deployed.spec().autoscale.as_deref().filter(|_| deployed.desired_replicas() > 0)?;
    let evaluation = view.inventory.evaluation(name)?;

    let cause = format!("it serves, but {}", autoscale::reason(settings, deployed.desired_replicas(), evaluation));
    match evaluation.constraint? {
        ScalingConstraint::Max => {
            Some(Diagnosis::new(Code::AutoscaleLimited, cause, "raise `max` or the target in [service.autoscale]"))
        }
        ScalingConstraint::Capacity => {
            let rejections = Capacity::new(view).place(name, deployed.spec()).err().unwrap_or_default();
            let node_reasons =
                rejections.iter().map(|(node, reason)| format!("{}: {reason}", view.state.node_name(*node)));
            Some(Diagnosis::new(Code::AutoscaleLimited, cause, CAPACITY_FIX).with_observations(node_reasons))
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
    let serving = || view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    let is_complete = deployed.rollout.is_none() && serving().count() >= deployed.desired_replicas() as usize;
    let mut replicas = serving().map(|(id, placement)| (id, placement.node)).filter(|_| is_complete);
    replicas.find(|(_, node)| is_drained(view, *node))
}

/// The service is serving, but a replica cannot be moved off its node.
fn diagnose_blocked_drain(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> Option<Diagnosis> {
    let refused = waiting.iter().find_map(|reason| {
        let WaitReason::ForCapacity { refused } = reason else { return None };
        Some(refused)
    })?;
    let (id, from) = replica_on_drained_node(view, name, deployed)?;
    let node = view.state.node_name(from);

    let others: SortedMap<NodeId, NodeRejection> =
        refused.iter().filter(|(other, _)| **other != from).map(|(other, reason)| (*other, reason.clone())).collect();
    let reason = match view.state.effective_pin(name, deployed.spec()) {
        Some(_) => {
            let fix = format!("correct `node` in [service.placement], or stop it: orca stop {name}");
            Diagnosis::new(Code::NodeDrained, "the service is pinned to that node", fix)
        }
        None if others.is_empty() => {
            Diagnosis::new(Code::NoNode, "there is no other node", format!("add a node, or: orca undrain {node}"))
        }
        None => diagnose_unschedulable(view, &others),
    };

    let cause = format!("it serves, but {id} cannot leave {node}, which is drained: {}", reason.cause);
    Some(Diagnosis { cause, replica: Some(id), ..reason })
}

/// Diagnoses the worst replica. One that serves and fails ranks above one that is still starting.
fn worst_replica(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let mut diagnoses: Vec<(u8, Diagnosis)> = Vec::new();
    for (id, placement) in view.state.placements_of(name) {
        if !matches!(placement.state, PlacementState::Serve | PlacementState::Prepare) {
            continue;
        }
        let spec = deployed.revision_for_template(placement.revision).map_or(deployed.spec(), |record| &record.spec);
        // The last report of an unreachable node may be stale.
        if view.inventory.is_unreachable(placement.node, view.now) {
            diagnoses.push((9, diagnose_unreachable_node(view, placement.node, id)));
        } else if view.inventory.is_withdrawn(placement.node, id) {
            diagnoses.push((0, diagnose_withdrawn_replica(view, placement.node, id)));
        } else if let Some(report) = view.inventory.replica(placement.node, id) {
            diagnoses.extend(replica(view, name, spec, id, report).map(|diagnosis| (severity(report), diagnosis)));
        } else if view.inventory.last_report_at(placement.node).is_some() {
            let unapplied = diagnose_unapplied_instruction(view, placement.node, placement.since);
            let severity = if unapplied.is_some() { 8 } else { 1 };
            let mut diagnosis =
                unapplied.unwrap_or_else(|| replica::diagnose_start_in_progress(name, id, Phase::Pending, None));
            diagnosis.replica = Some(id);
            diagnoses.push((severity, diagnosis));
        }
    }

    diagnoses.stable_sort_by_key(|(severity, _)| std::cmp::Reverse(*severity));
    diagnoses.into_iter().next().map(|(_, diagnosis)| diagnosis)
}

/// An operator has requested the shutdown, so this is no finding.
fn diagnose_withdrawn_replica(view: View<'_>, node: NodeId, id: ReplicaId) -> Diagnosis {
    let cause = format!("{id} is out of service because {} is shutting down", view.state.node_name(node));
    let diagnosis = Diagnosis::new(Code::Stopped, cause, "wait until the node returns: it starts again automatically");
    Diagnosis { replica: Some(id), ..diagnosis }
}

/// A replica that is stuck shutting down. No replacement can start while it holds a volume, and nothing is removed.
fn stuck_replica(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    view.state.placements_of(name).find_map(|(id, placement)| {
        let mut diagnosis = match placement.state {
            PlacementState::Serve
            | PlacementState::Standby
            | PlacementState::Prepare
            | PlacementState::RunOnce { .. } => return None,
            PlacementState::Drain { since, at } => diagnose_stuck_drain(view, id, since, at)?,
            PlacementState::Stop { .. } if standby::is_replaced(view, placement) => return None,
            PlacementState::Stop { erase } => diagnose_stuck_stop(view, name, deployed, id, placement, erase)?,
        };
        diagnosis.replica = Some(id);
        Some(diagnosis)
    })
}

/// The replica is draining, but a reachable proxy has not applied that change.
fn diagnose_stuck_drain(view: View<'_>, id: ReplicaId, since: Generation, at: Timestamp) -> Option<Diagnosis> {
    let mut nodes = view.state.nodes.iter().filter(|(_, node)| !node.dead).map(|(node, _)| *node);
    let mut diagnosis = nodes.find_map(|node| {
        let node_report = view.inventory.node_report(node)?;
        if node_report.acknowledged.1 >= since || view.inventory.is_unreachable(node, view.now) {
            return None;
        }
        diagnose_unapplied_instruction(view, node, at)
    })?;
    diagnosis.cause =
        format!("{id} cannot be removed until every proxy stops sending it requests: {}", diagnosis.cause);
    Some(diagnosis)
}

/// The replica should stop, but its node cannot stop it or has not received the instruction.
fn diagnose_stuck_stop(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    id: ReplicaId,
    placement: &Placement,
    erase: bool,
) -> Option<Diagnosis> {
    if view.inventory.is_unreachable(placement.node, view.now) {
        return Some(diagnose_unreachable_node(view, placement.node, id));
    }

    let report = view.inventory.replica(placement.node, id);
    if let Some(report) = report
        && let Some(error) = &report.current_error
        // Errors from before the stop instruction do not prevent the stop.
        && report.phase == Phase::Stopping
        && error.at >= report.since
    {
        let spec = deployed.revision_for_template(placement.revision).map_or(deployed.spec(), |record| &record.spec);
        let mut diagnosis = match &error.cause {
            Cause::VolumeBusy { volume, by } if erase => replica::volume_in_use(view, volume, *by),
            // The usual message for this cause describes a start.
            Cause::Refused { reason } => Diagnosis::new(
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

    if report.is_some_and(|report| matches!(report.phase, Phase::Stopping | Phase::Gone)) {
        return None;
    }

    // The time of the instruction is not stored, so only a fault reported by the node distinguishes this from a short
    // delay.
    let error = view.inventory.node_report(placement.node)?.facts.error_message.as_ref()?;
    let diagnosis = checkpoint_error(view, placement.node, error);
    Some(Diagnosis {
        cause: format!("{id} should stop, but its node has not applied this instruction: {}", diagnosis.cause),
        ..diagnosis
    })
}

/// A reachable node still follows its previous instructions after enough time to apply the new ones.
fn diagnose_unapplied_instruction(view: View<'_>, node: NodeId, sent_at: Timestamp) -> Option<Diagnosis> {
    let node_report = view.inventory.node_report(node)?;
    if let Some(error) = &node_report.facts.error_message {
        return Some(checkpoint_error(view, node, error));
    }

    let elapsed = view.now.since(sent_at);
    if elapsed < APPLY_TIMEOUT {
        return None;
    }

    let name = view.state.node_name(node);
    let cause = format!("{name} has not applied an instruction sent {} s ago", elapsed.as_secs());
    Some(Diagnosis::new(Code::DesiredStateNotApplied, cause, format!("read the log of `orca server` on {name}")))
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

/// A node does not start work that it cannot record in its checkpoint.
fn checkpoint_error(view: View<'_>, node: NodeId, error: &str) -> Diagnosis {
    let name = view.state.node_name(node);
    let cause = format!("{name} starts nothing new, because it cannot save its instructions to disk");
    let fix = format!("free space on the disk of {name}'s data directory, or correct the directory's permissions");
    Diagnosis::new(Code::DesiredStateNotApplied, cause, fix).with_observations([error.to_owned()])
}

/// Ranks a replica's state by severity.
fn severity(report: &ReplicaReport) -> u8 {
    match report.phase {
        Phase::Ready | Phase::Prepared | Phase::Ended | Phase::Stopping | Phase::Gone => 0,
        Phase::Pending | Phase::Pulling | Phase::Creating | Phase::Starting if report.current_error.is_none() => 1,
        Phase::Pending | Phase::Pulling | Phase::Creating | Phase::Starting => 5,
        Phase::Unready => 6,
        Phase::BackOff => 7,
        Phase::Unknown => 9,
    }
}

/// An update that is being rolled back. It is reported even though the old revision is healthy.
fn diagnose_active_rollback(deployed: &DeployedService) -> Option<Diagnosis> {
    let rollout = deployed.rollout.as_ref()?;
    match &rollout.direction {
        Direction::Back { reason } if !reason.is_user_requested => {
            Some(diagnose_rollback(format!("{} was abandoned: {}", rollout.to, reason.cause), reason))
        }
        Direction::Back { .. } | Direction::Forward => None,
    }
}

/// The latest recent failure of a serving service: an exit or an abandoned update.
fn recent_failure(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    match (abandoned_update(deployed), recent_exit(view, name, deployed)) {
        (Some((ended_at, _)), Some((exited_at, exit))) if exited_at > ended_at => Some(exit),
        (Some((_, update)), _) => Some(update),
        (None, exit) => exit.map(|(_, diagnosis)| diagnosis),
    }
}

/// The last run of one of its schedules failed, or its result is unknown.
fn diagnose_schedule_failure(name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let ended = deployed.schedules.iter().filter_map(|(cron, record)| Some((cron, record.last.as_ref()?)));
    let failed = ended.filter_map(|(cron, last)| match &last.end_reason {
        RunOutcome::Failed { reason } => Some((cron, last, "failed", reason)),
        RunOutcome::Unknown { reason } => Some((cron, last, "ended with an unknown result", reason)),
        RunOutcome::Done | RunOutcome::Skipped { .. } => None,
    });
    let (cron, LastRun { due, replica, .. }, outcome, reason) = failed.max_by_key(|(_, last, ..)| last.due)?;

    let on_replica = replica.map(|replica| format!(" on {replica}")).unwrap_or_default();
    let log_source = replica.map_or_else(|| name.to_string(), |replica| format!("{name}/{replica}"));
    let mut diagnosis = Diagnosis::new(
        Code::ScheduleFailed,
        format!("it serves, but the last run of its schedule `{cron}` {outcome}: {reason}"),
        format!("read its output: orca logs {log_source}"),
    );
    diagnosis.replica = *replica;
    Some(diagnosis.with_observations([format!("it was due {}{on_replica}", due.format_utc_minute())]))
}

/// The failure of the last update, with its end time.
fn abandoned_update(deployed: &DeployedService) -> Option<(Timestamp, Diagnosis)> {
    let last = deployed.abandoned_update()?;
    let failure = last.failure.as_ref()?;
    let cause = format!("it serves {}, because {} was abandoned: {}", deployed.target, last.revision, failure.cause);
    Some((last.ended, diagnose_rollback(cause, failure)))
}

fn diagnose_rollback(cause: String, failure: &RolloutFailure) -> Diagnosis {
    Diagnosis {
        code: Code::RolledBack,
        cause,
        evidence: failure.evidence.clone(),
        fix: failure.fix.clone(),
        replica: None,
    }
}

/// The service is ready but was recently denied memory, which all modules of a node share.
fn module_memory_shortage(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    view.state.nodes.keys().find_map(|node| {
        let node_report = view.inventory.node_report(*node)?;
        let memory = node_report.facts.module_memory.as_ref()?;
        // Both times come from the node's clock.
        let refused = memory
            .refused
            .get(name)
            .filter(|refused| node_report.at.since(refused.last) < MEMORY_SHORTAGE_REPORT_PERIOD)?;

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
        Some(Diagnosis::new(Code::ModuleMemory, cause, fix).with_observations([count]))
    })
}

/// All replicas are ready, but recent responses of one could not be forwarded, or only in part. Defects are counted for
/// minutes, so they come before a present symptom only if they account for it.
fn invalid_responses(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    has_symptom: bool,
) -> Option<Diagnosis> {
    let serving = view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    let mut total = 0;
    let candidates = serving.filter_map(|(id, placement)| {
        let mut defects = recent_defects(view, id);
        // Timeouts are a symptom, which is judged on the present requests.
        defects.counts.remove(&ResponseDefect::Late);
        // An exiting process loses a few responses, while a faulty one sends invalid responses repeatedly.
        let worst = defects.counts.iter().max_by_key(|(defect, count)| (is_protocol_violation(**defect), **count));
        let (defect, count) = worst.map(|(defect, count)| (*defect, *count))?;
        total += count;

        let is_present = view.now.since(defects.last) < LOST_RESPONSE_REPORT_PERIOD;
        let is_significant = is_protocol_violation(defect) || count >= ERRORS_MIN && is_present;
        is_significant.then_some((count, id, placement, defect, defects))
    });
    let (count, id, placement, defect, defects) = candidates.max_by_key(|(count, ..)| *count)?;

    let errors = view.recent_window(name).map_or(0, |window| window.errors);
    let is_old = view.now.since(defects.last) >= LOST_RESPONSE_REPORT_PERIOD;
    if has_symptom && (total * 2 < errors || is_old && errors > 0) {
        return None;
    }

    let spec = deployed.revision_for_template(placement.revision).map_or(deployed.spec(), |record| &record.spec);
    let responses = if count == 1 { "a response".to_owned() } else { format!("{count} responses") };
    let is_partial = matches!(defect, ResponseDefect::BodyTruncated | ResponseDefect::Chunk);
    let effect = if is_partial { "reached clients incomplete" } else { "could not be forwarded to the client" };
    let cause = format!("it is ready, but {responses} of {name}/{id} {effect}: {defect}");

    let mut diagnosis = Diagnosis::new(Code::BadResponse, cause, defect_fix(defect, name, spec));
    diagnosis.replica = Some(id);
    let others = defects.counts.iter().filter(|(other, _)| **other != defect);
    let others = others.map(|(other, count)| match count {
        1 => format!("also once: {other}"),
        _ => format!("also {count} times: {other}"),
    });
    Some(
        diagnosis
            .with_observations([format!("last seen {}", defects.last.format_utc_minute())])
            .with_observations(others),
    )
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

fn defect_fix(defect: ResponseDefect, name: &ServiceName, spec: &Service) -> String {
    match defect {
        ResponseDefect::NoResponse | ResponseDefect::HeadTruncated | ResponseDefect::BodyTruncated => {
            format!("find out why it closes connections: orca logs {name} --tail 50")
        }
        ResponseDefect::Late if spec.is_module() => {
            "raise `timeout_secs` in [service.module], or make it respond faster".to_owned()
        }
        ResponseDefect::Late => probe::timeout_fix(name, spec),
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

/// The service that replaces this one does not become ready.
fn route_handover(name: &ServiceName, waiting: &WaitReason) -> Option<Diagnosis> {
    let WaitReason::ForRouteHandover { route, service } = waiting else { return None };
    let cause = format!("it is being removed, and answers {} until {service} is ready to take over", route.0);
    let fix = format!(
        "orca why {service}; to keep it, put `{}` back into the files and deploy; to remove it now: orca rm {name}",
        name.service
    );
    Some(Diagnosis::new(Code::Removing, cause, fix))
}

/// Another service claimed one of this service's routes first.
fn route_conflict(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    if deployed.rollout.is_some() || deployed.desired_replicas() == 0 {
        return None;
    }
    let conflict = deployed.spec().routes.iter().find_map(|route| {
        let owner = view.state.routes.get(&RouteKey(route.clone())).filter(|owner| *owner != name)?;
        Some((route, owner, view.state.services.get(owner)?))
    });

    let (route, owner, other) = conflict?;
    if !other.claims(route) {
        let cause = format!("{route} is answered by {owner}, its previous owner, until this service is ready");
        return Some(Diagnosis::new(Code::RouteHeld, cause, format!("orca logs {name}")));
    }
    let cause = format!("{route} is answered by {owner}, which had it first and still claims it");
    Some(Diagnosis::new(
        Code::RouteHeld,
        cause,
        format!("remove the route from {owner} or from {name}, and deploy again"),
    ))
}

/// An exposed port is not open on a node, so its clients are refused or reach another process.
fn diagnose_closed_port(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let nodes = view.state.nodes.iter().filter_map(|(id, node)| Some((node, view.inventory.node_report(*id)?)));
    let mut closed = nodes.flat_map(|(node, node_report)| {
        node_report.facts.closed_ports.iter().map(move |(port, reason)| (node, port, reason))
    });
    let (node, port, reason) = closed.find(|(_, port, _)| deployed.spec().expose.contains_key(*port))?;

    let cause = format!("{port} is not open on node {}: {reason}", node.name);
    let fix = format!("change `expose` of {name} to another port and deploy it, or free this one on {}", node.name);
    Some(Diagnosis::new(Code::PortClosed, cause, fix))
}

/// Some clients are rejected by the service's configured limits.
fn diagnose_port_limit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Diagnosis> {
    let nodes = view.state.nodes.iter().filter_map(|(id, node)| Some((node, view.inventory.node_report(*id)?)));
    let mut limited = nodes.flat_map(|(node, node_report)| {
        // Both times come from the node's clock.
        node_report.facts.ports.iter().filter_map(move |(port, traffic)| {
            Some((node, *port, traffic.over_limit(node_report.at, PORT_LIMIT_REPORT_PERIOD)?))
        })
    });
    let (node, port, (limit, count)) = limited.find(|(_, port, _)| deployed.spec().expose.contains_key(port))?;

    let cause = format!("it serves, but clients of {port} on node {} send more than its `{limit}` allows", node.name);
    let fix = format!("if they should be served, raise `{limit}` in the `rate_limit` of {name}, and deploy it");
    let count = format!("{count} packets were dropped for this since the port was exposed");
    Some(Diagnosis::new(Code::PortLimited, cause, fix).with_observations([count]))
}

/// A container resolves only the services on its own node, because it was created before the node's DNS resolver
/// started and a container's resolver is fixed at creation. This makes no difference with a single node.
fn local_only_dns(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    if view.state.nodes.len() < 2 {
        return None;
    }
    view.state.placements_of(name).find_map(|(id, placement)| {
        view.inventory.node_report(placement.node)?.facts.local_dns_replicas.get(&id)?;
        let cause = format!(
            "{id} finds other services by name only if they are on its own node: its container was created before the \
             node's resolver started"
        );
        Some(Diagnosis::new(Code::LocalOnlyDns, cause, format!("orca restart {name}")))
    })
}

/// All replicas were ready when their node's engine last responded, and the probes indicate that they still are.
fn diagnose_unreachable_engine(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    let serving = view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    serving.into_iter().find_map(|(id, placement)| {
        // Only a container has an address.
        view.inventory.replica(placement.node, id)?.service_address()?;
        let outage = replica::engine_outage(view, id)?;
        let cause = format!("it serves, but {}: a container that exits now is not restarted", outage.cause);
        Some(Diagnosis { cause, ..outage })
    })
}

/// All replicas are ready, but one exited recently. Also returns the time of the exit.
fn recent_exit(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<(Timestamp, Diagnosis)> {
    let serving = view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    let exits = serving.filter_map(|(id, placement)| {
        let report = view.inventory.replica(placement.node, id).filter(|report| !is_recycling(report))?;
        let exit = report.last_exit.as_ref().filter(|exit| view.now.since(exit.at) < EXIT_REPORT_PERIOD)?;
        Some((exit.at, id, placement, report, exit))
    });
    let (at, id, placement, report, exit) = exits.max_by_key(|(at, ..)| *at)?;

    let spec = deployed.revision_for_template(placement.revision).map_or(deployed.spec(), |record| &record.spec);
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

/// A replica's diagnosis as the reason for abandoning a revision.
fn replica_failure(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    id: ReplicaId,
    report: Option<&ReplicaReport>,
) -> RolloutFailure {
    let diagnosis = report.and_then(|report| {
        // A start in progress is not a cause.
        let current = replica(view, name, spec, id, report)
            .filter(|diagnosis| diagnosis.code != Code::Starting && !is_about_to_exit(report, diagnosis));
        // The replica may be ready now, but have exited too often.
        current.or_else(|| Some(replica::diagnose_exit(view, name, spec, id, report, report.last_exit.as_ref()?)))
    });
    let diagnosis = diagnosis.unwrap_or_else(|| {
        let timeout = spec.deploy.ready_timeout.as_secs();
        let cause = format!("it was not ready after {timeout} s");
        // A replica that its node never started has no logs.
        let placement = view.state.placements.get(&id).filter(|_| report.is_none());
        match placement.and_then(|placement| diagnose_unapplied_instruction(view, placement.node, placement.since)) {
            Some(unapplied) => Diagnosis { cause: format!("{cause}: {}", unapplied.cause), ..unapplied },
            None => {
                Diagnosis::new(Code::Late, cause, "read its logs, or raise `ready_timeout_secs` in [service.deploy]")
            }
        }
    });

    // An abandoned revision is not tried again.
    let retry = report.and_then(|report| replica::retry_evidence(report.current_error.as_ref()?));
    let mut evidence = diagnosis.evidence;
    evidence.retain(|line| retry.as_ref() != Some(line));
    if let Some(report) = report
        && report.phase != Phase::Ready
        && let Some(since) = view.now.since(report.since).as_secs().checked_sub(1).filter(|secs| *secs > 0)
    {
        evidence.push(Evidence::Observation(format!("{id} has been {} for {since} s", phase_label(report.phase))));
    }
    RolloutFailure { cause: diagnosis.cause, evidence, fix: diagnosis.fix, is_user_requested: false }
}

/// Whether the diagnosis is a failed probe of a process that was never ready and has exited before. Such a process is
/// about to exit again, so the probe is not the cause.
fn is_about_to_exit(report: &ReplicaReport, diagnosis: &Diagnosis) -> bool {
    let is_unresponsive = matches!(diagnosis.code, Code::ProbeFailing | Code::NotListening);
    let has_exited = report.last_exit.as_ref().is_some_and(|exit| exit.end_reason == ExitReason::ProcessExited);
    is_unresponsive && has_exited && report.ready_after_ms.is_none()
}

/// No node could take a replica in time. `refused` has each node's current reason.
pub fn placement_failure(view: View<'_>, refused: Option<&SortedMap<NodeId, NodeRejection>>) -> RolloutFailure {
    let diagnosis = match refused {
        Some(refused) => diagnose_unschedulable(view, refused),
        None => Diagnosis::new(Code::Late, "its replicas were not placed in time", "deploy again"),
    };
    RolloutFailure {
        cause: diagnosis.cause,
        evidence: diagnosis.evidence,
        fix: diagnosis.fix,
        is_user_requested: false,
    }
}

fn diagnose_waiting(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &WaitReason,
) -> Option<Diagnosis> {
    match waiting {
        WaitReason::ForCapacity { refused } => {
            replica_on_drained_node(view, name, deployed).is_none().then(|| diagnose_unschedulable(view, refused))
        }
        WaitReason::ForDependency { service } => {
            let dependency = ServiceName::new(name.project.clone(), service.clone());
            if let Some(awaited) =
                view.state.awaited_revision(name, deployed).filter(|awaited| awaited.service == service)
            {
                let revision = awaited.revision;
                let cause = match awaited.is_rolled_back {
                    true => format!("it depends on `{service}`, whose {revision} was rolled back"),
                    false => {
                        format!("it depends on `{service}`, and waits until {revision} of that service is rolled out")
                    }
                };
                return Some(Diagnosis::new(Code::Dependency, cause, format!("orca status {dependency}")));
            }

            let Some(diagnosis) = diagnose_unready(view, &dependency, &[]) else {
                let cause = format!("it waits for `{service}`, which it depends on, to be ready");
                return Some(Diagnosis::new(Code::Dependency, cause, format!("orca why {dependency}")));
            };
            Some(Diagnosis {
                code: Code::Dependency,
                cause: format!("it depends on `{service}`, which is not ready: {}", diagnosis.cause),
                evidence: diagnosis.evidence,
                fix: diagnosis.fix.or_else(|| Some(format!("orca why {dependency}"))),
                replica: None,
            })
        }
        WaitReason::ForNode { node, .. } => Some(Diagnosis::new(
            Code::NodeUnreachable,
            format!("its volume is on {}, which is unreachable", view.state.node_name(*node)),
            "bring the node back",
        )),
        WaitReason::ForProxies => {
            // The newest change that affects this service's tables. Changes by other services are ignored.
            let ready = view
                .state
                .placements_of(name)
                .filter_map(|(id, placement)| Some(view.inventory.replica(placement.node, id)?.since));
            let changed_at = ready.chain(deployed.rollout.as_ref().map(|rollout| rollout.started)).max()?;
            let unapplied = view.state.nodes.keys().find_map(|node| {
                let (sent, _) = view.sent_versions.get(node)?;
                let is_behind = view.inventory.node_report(*node)?.acknowledged.0 < *sent;
                (is_behind && !view.inventory.is_unreachable(*node, view.now))
                    .then(|| diagnose_unapplied_instruction(view, *node, changed_at))?
            })?;
            Some(Diagnosis {
                cause: format!("waiting for the proxies to apply new routes: {}", unapplied.cause),
                ..unapplied
            })
        }
        WaitReason::ForImageCopy { error } => error.as_ref().map(|error| {
            let cause = format!("its image is in no registry, and cannot be copied to a second node: {error}");
            Diagnosis::new(Code::ImageMissing, cause, "correct the cause; Orca retries the copy")
        }),
        WaitReason::ForAttempt { number } => attempt::diagnose_wait(view, name, deployed, *number),
        WaitReason::ForStop { replica } => {
            let writer = &view.state.placements.get(replica).filter(|placement| placement.service != *name)?.service;
            let cause = format!("it starts after {replica} of the removed service {writer} has released their volume");
            Some(Diagnosis::new(Code::Dependency, cause, format!("orca why {writer}")))
        }
        // `worst_replica` and `stuck_replica` report these.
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

/// The fix for nodes with insufficient capacity.
const CAPACITY_FIX: &str = "lower [service.resources], stop something, or add a node";

/// Names the specific reason if all nodes reject the replica for the same one.
fn diagnose_unschedulable(view: View<'_>, refused: &SortedMap<NodeId, NodeRejection>) -> Diagnosis {
    let node_reasons = refused.iter().map(|(node, reason)| format!("{}: {reason}", view.state.node_name(*node)));
    let volume_node = refused.values().find_map(|reason| {
        let NodeRejection::VolumeElsewhere { on } = reason else { return None };
        Some((on, "its volumes are on"))
    });
    let pinned_node = refused.values().find_map(|reason| {
        let NodeRejection::Pinned { to } = reason else { return None };
        Some((to, "it is pinned to"))
    });

    if let Some((node, constraint)) = volume_node.or(pinned_node) {
        return diagnose_unschedulable_on_node(view, node, constraint, refused).with_observations(node_reasons);
    }

    // An unreachable node might be suitable.
    let mut reasons = refused.values().filter(|reason| **reason != NodeRejection::Unreachable);
    let Some(first) = reasons.next() else {
        let cause = match refused.len() {
            0 => "there is no node it could run on".to_owned(),
            _ => "every node it could run on is unreachable".to_owned(),
        };
        return Diagnosis::new(Code::NoNode, cause, "bring a node back; `orca nodes` lists them")
            .with_observations(node_reasons);
    };

    if !reasons.all(|reason| std::mem::discriminant(reason) == std::mem::discriminant(first)) {
        let cause = format!("none of the {} nodes can take it, each for a different reason", refused.len());
        let node_reasons = refused.iter().map(|(node, reason)| {
            let node = view.state.node_name(*node);
            let step = reason.next_step(&node).map(|step| format!(" ({step})")).unwrap_or_default();
            format!("{node}: {reason}{step}")
        });
        return Diagnosis::new(Code::NoCapacity, cause, CAPACITY_FIX).with_observations(node_reasons);
    }

    let diagnosis = match first {
        NodeRejection::Label { key, required, .. } => Diagnosis::new(
            Code::NoSuchLabel,
            format!("no node has the label {key} = `{required}`, which it requires"),
            format!(
                "correct `labels` in [service.placement], or start a node with `orca server --label {key}={required}`"
            ),
        ),
        NodeRejection::Memory { required, .. } => {
            Diagnosis::new(Code::NoCapacity, format!("no node has {required} of unreserved memory"), CAPACITY_FIX)
        }
        NodeRejection::Cpu { required, .. } => {
            Diagnosis::new(Code::NoCapacity, format!("no node has {required} unreserved CPUs"), CAPACITY_FIX)
        }
        NodeRejection::Gpu(shortage) => return gpu::diagnose_shortage(view, shortage.required, refused),
        NodeRejection::Drained => Diagnosis::new(
            Code::NodeDrained,
            "every node it could run on is drained",
            "let one take replicas again (`orca undrain NODE`), or add a node",
        ),
        NodeRejection::NoEngine { .. } => Diagnosis::new(
            Code::NoEngine,
            "it is a container, but no Docker engine answers on any node",
            "install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with \
             `orca doctor`",
        ),
        NodeRejection::Architecture { required, has } => Diagnosis::new(
            Code::ImageMissing,
            format!("its image is for {required}, and no node of that architecture can take it"),
            format!("make a node of that architecture available, or build the image with `--platform linux/{has}`"),
        ),
        NodeRejection::ImageElsewhere { image, on } => Diagnosis::new(
            Code::ImageMissing,
            format!("image {image} is only on {}, where it was built, and in no registry", on.join(", ")),
            "push the image to a registry, or bring a node back that has it",
        ),
        NodeRejection::VolumeElsewhere { .. } | NodeRejection::Pinned { .. } | NodeRejection::Unreachable => {
            unreachable!("left out above")
        }
    };

    diagnosis.with_observations(node_reasons)
}

/// The service is restricted to one node because of `constraint`, so that node's rejection is the cause.
fn diagnose_unschedulable_on_node(
    view: View<'_>,
    node: &str,
    constraint: &str,
    refused: &SortedMap<NodeId, NodeRejection>,
) -> Diagnosis {
    let has_data = refused.values().any(|reason| matches!(reason, NodeRejection::VolumeElsewhere { .. }));

    if view.state.nodes.values().any(|candidate| candidate.name == node && candidate.witness) {
        let cause = format!("{constraint} node `{node}`, which is a witness and runs no services");
        return Diagnosis::new(Code::NoSuchNode, cause, "set `node` in [service.placement] to another node");
    }

    if !view.state.nodes.values().any(|candidate| candidate.name == node) {
        if has_data {
            return Diagnosis::new(
                Code::VolumeElsewhere,
                "its volumes were on a node that has been removed",
                "to start with empty volumes, remove the service (`orca rm`) and deploy it again",
            );
        }
        let names = view.state.nodes.values().map(|node| format!("`{}`", node.name)).collect::<Vec<_>>().join(", ");
        return Diagnosis::new(
            Code::NoSuchNode,
            format!("{constraint} node `{node}`, which does not exist"),
            format!("correct `node` in [service.placement]; known nodes: {names}"),
        );
    }

    let rejection = refused.iter().find(|(id, _)| view.state.node_name(**id) == *node).map(|(_, reason)| reason);
    let cause = |reason: &NodeRejection| format!("{constraint} node `{node}`, which cannot take it: {reason}");
    match rejection {
        Some(NodeRejection::Unreachable) | None => Diagnosis::new(
            Code::NodeUnreachable,
            format!("{constraint} node `{node}`, which is unreachable"),
            match has_data {
                true => "bring that node back: no other node has their data",
                false => "bring that node back, or correct `node` in [service.placement]",
            },
        ),
        Some(reason @ (NodeRejection::Memory { .. } | NodeRejection::Cpu { .. } | NodeRejection::Gpu(_))) => {
            Diagnosis::new(
                Code::NoCapacity,
                cause(reason),
                format!("lower [service.resources], or stop something else on `{node}`"),
            )
        }
        Some(reason @ NodeRejection::Architecture { has, .. }) => {
            Diagnosis::new(Code::ImageMissing, cause(reason), format!("build the image with `--platform linux/{has}`"))
        }
        Some(reason @ NodeRejection::ImageElsewhere { .. }) => {
            Diagnosis::new(Code::ImageMissing, cause(reason), "push the image to a registry")
        }
        Some(reason @ (NodeRejection::Drained | NodeRejection::NoEngine { .. })) => {
            let code = if *reason == NodeRejection::Drained { Code::NodeDrained } else { Code::NoEngine };
            Diagnosis::new(code, cause(reason), reason.next_step(node).unwrap_or_default())
        }
        Some(reason @ NodeRejection::VolumeElsewhere { .. }) => {
            let fix = "move its volumes to one node with `orca volume move`; `orca volume ls` shows where they are";
            Diagnosis::new(Code::VolumeElsewhere, cause(reason), fix)
        }
        Some(reason @ (NodeRejection::Pinned { .. } | NodeRejection::Label { .. })) => {
            let fix = match has_data {
                true => format!("allow `{node}` in [service.placement]: no other node has their data"),
                false => "correct [service.placement]".to_owned(),
            };
            Diagnosis::new(Code::VolumeElsewhere, cause(reason), fix)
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

fn diagnose_unreachable_node(view: View<'_>, node: NodeId, id: ReplicaId) -> Diagnosis {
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

    let mut diagnosis = Diagnosis::new(Code::NodeUnreachable, format!("{cause}, so the state of {id} is unknown"), fix);
    diagnosis.replica = Some(id);
    diagnosis
}

/// Describes the result of a failed probe.
pub fn describe_probe_failure(probe_failure: &ProbeFailure) -> String {
    match probe_failure {
        ProbeFailure::Refused => "connection refused".to_owned(),
        ProbeFailure::TimedOut => "no answer in time".to_owned(),
        ProbeFailure::Status(status) => format!("status {status}"),
        ProbeFailure::Exit { code, .. } => format!("exit code {code}"),
        ProbeFailure::Error(error) => error.clone(),
    }
}

fn is_drained(view: View<'_>, node: NodeId) -> bool {
    view.state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Serve)
}
