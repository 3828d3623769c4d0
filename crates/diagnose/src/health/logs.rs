//! Selects the log lines that count as evidence: those that a current replica wrote while it had the symptom. A line of
//! an earlier revision explains nothing, and one from the start only if the affected requests have never worked.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{Cause, Phase, ReplicaReport};
use orca_model::state::{Placement, PlacementState};
use orca_model::time::Timestamp;

use crate::check::Inputs;
use crate::finding::Finding;
use crate::log::history::{Age, Timeline};
use crate::symptom::{Confirmation, errors_since};

/// Replicas of one service usually fail in the same way.
const REPLICAS_MAX: usize = 3;
/// The lines of a failure precede its measurement, and the clocks of nodes differ.
const TOLERANCE: Duration = Duration::from_secs(15);
/// How far back lines count if the start of the symptom is unknown.
const DEFAULT_PERIOD: Duration = Duration::from_secs(2 * 60);
/// The ages of the lines that are not known to be unrelated to a symptom.
pub(super) const POSSIBLE_CAUSES: &[Age] = &[Age::New, Age::Unknown, Age::Earlier];

/// A replica whose log may explain a symptom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSource {
    pub service: ServiceName,
    pub replica: ReplicaId,
    pub node: NodeId,
    /// Whether the replica is still within its start timeout, so that the symptom is no problem yet.
    pub is_starting: bool,
    /// Whether the log is needed only to confirm a suspicion, which a healthy service can have for good.
    pub is_suspicion: bool,
    /// The wall-clock time from which lines may belong to the symptom, if it is known.
    pub onset: Option<Timestamp>,
}

/// The replicas whose logs may explain the problem. Those on unreachable nodes are omitted.
pub(super) fn sources(inputs: &Inputs<'_>, name: &ServiceName, problem: &Finding) -> Vec<(ReplicaId, NodeId)> {
    if !problem.needs_logs() {
        return Vec::new();
    }

    let placements = inputs.view.state.placements_of(name).filter(|(id, placement)| {
        placement.state == PlacementState::Serve
            && problem.replica.is_none_or(|replica| replica == *id)
            && inputs.is_reporting(placement.node)
    });
    placements.map(|(id, placement)| (id, placement.node)).take(REPLICAS_MAX).collect()
}

/// The wall-clock time from which lines may belong to the problem, if it is known.
pub(super) fn onset(view: View<'_>, problem: &Finding) -> Option<Timestamp> {
    problem.onset.map(|onset| view.inventory.clock().at(onset.at - TOLERANCE))
}

/// The fetched lines that coincide with the problem, oldest first for each replica. A line of another age than `ages`
/// is left empty, so that its stack trace does not appear to belong to the line before it.
pub(super) fn coinciding_lines(
    inputs: &Inputs<'_>,
    name: &ServiceName,
    problem: &Finding,
    ages: &[Age],
) -> Vec<String> {
    select_lines(inputs, name, problem, ages, |placement, report| {
        (symptom_start(inputs.view, problem, placement, report), None)
    })
}

/// The lines from the start of the current processes, if they have had the symptom since then.
pub(super) fn startup_lines(inputs: &Inputs<'_>, name: &ServiceName, problem: &Finding) -> Vec<String> {
    if !problem.symptom.as_ref().is_some_and(|symptom| symptom.has_never_worked) {
        return Vec::new();
    }
    select_lines(inputs, name, problem, POSSIBLE_CAUSES, |placement, report| {
        (process_start(placement, report), Some(report.since + TOLERANCE))
    })
}

/// `period` returns the start and the optional end for a replica.
fn select_lines(
    inputs: &Inputs<'_>,
    name: &ServiceName,
    problem: &Finding,
    ages: &[Age],
    period: impl Fn(&Placement, &ReplicaReport) -> (Timestamp, Option<Timestamp>),
) -> Vec<String> {
    let view = inputs.view;
    let mut lines = Vec::new();

    for (id, node) in sources(inputs, name, problem) {
        let Some(fetched) = inputs.logs.get(&id) else { continue };
        let Some(placement) = view.state.placements.get(&id) else { continue };
        let Some(report) = view.inventory.replica(node, id) else { continue };

        let (start, end) = period(placement, report);
        let start = view.inventory.clock().at(start);
        let end = end.map(|end| view.inventory.clock().at(end));
        let timeline = timeline(view, problem, id, report);
        for line in fetched.iter().filter(|line| line.at >= start && end.is_none_or(|end| line.at <= end)) {
            let age = timeline.map_or(Age::New, |timeline| line.age(timeline));
            lines.push(if ages.contains(&age) { line.text.clone() } else { String::new() });
        }
    }

    lines
}

fn timeline(view: View<'_>, problem: &Finding, id: ReplicaId, report: &ReplicaReport) -> Option<Timeline> {
    let clock = view.inventory.clock();
    Some(Timeline {
        ready_at: clock.at(report.since),
        worked_at: problem.onset?.worked_at.map(|at| clock.at(at)),
        errors_since: errors_since(view, id).map(|at| clock.at(at)),
        onset: onset(view, problem)?,
        now: clock.at(view.now),
    })
}

fn symptom_start(view: View<'_>, problem: &Finding, placement: &Placement, report: &ReplicaReport) -> Timestamp {
    if report.phase == Phase::Ready {
        let start = problem.symptom.as_ref().map_or(view.now - DEFAULT_PERIOD, |symptom| symptom.since - TOLERANCE);
        // A worker can halt before it is reported as ready.
        let has_halted = problem.confirmation() == Some(Confirmation::Halt);
        return start.max(if has_halted { process_start(placement, report) } else { report.since });
    }

    let process_start = process_start(placement, report);
    match report.current_error.as_ref().map(|error| (error.at, &error.cause)) {
        Some((at, Cause::ProbeFailing { for_ms, .. })) if report.phase == Phase::Unready => {
            process_start.max(at - Duration::from_millis(*for_ms) - TOLERANCE)
        }
        Some(_) | None => process_start,
    }
}

fn process_start(placement: &Placement, report: &ReplicaReport) -> Timestamp {
    report.last_exit.as_ref().map_or(placement.since - TOLERANCE, |exit| exit.at)
}
