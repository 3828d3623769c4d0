//! Decides whether a problem began with the last change of a service's configuration, which a rollback would undo.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::diagnosis::Diagnosis;
use orca_model::event::{Event, EventKind};
use orca_model::id::{Revision, ServiceName};
use orca_model::state::{DeployedService, Evidence, Receipt, Window};
use orca_model::time::Timestamp;

use crate::why::Candidate;

/// A problem that starts later than this after a rollout probably has another cause.
const ONSET_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
/// A replica that has been crashing since the rollout has restarted at least once in each such period.
const RESTART_PERIOD_MAX: Duration = Duration::from_secs(10 * 60);
/// The fewest requests that give a meaningful error rate.
const REQUESTS_MIN: u64 = 10;
/// The number of changes that the cause lists. The evidence has more.
const CAUSE_CHANGES_MAX: usize = 2;
const EVIDENCE_CHANGES_MAX: usize = 10;

/// The rollout after which a problem began.
#[derive(Debug)]
pub(super) struct Regression {
    revision: Revision,
    /// The revision that `orca rollback` returns to.
    previous: Revision,
    changes: Vec<String>,
}

impl Regression {
    pub fn find(view: View<'_>, name: &ServiceName, candidate: &Candidate) -> Option<Regression> {
        let deployed = view.state.services.get(name).filter(|deployed| deployed.rollout.is_none())?;
        let previous = deployed.rollback_target()?;
        let receipt =
            deployed.receipts.iter().find(|receipt| receipt.revision > previous && receipt.outcome.is_done())?;

        // After a rollback, another one would return to the revision that the user has rejected.
        if is_rollback(deployed, receipt.revision) || !is_introduced_by(view, name, candidate, receipt, previous) {
            return None;
        }

        let changes = deployed.target_record().changes_since(deployed.revisions.get(&previous)?);
        Some(Regression { revision: receipt.revision, previous, changes })
    }

    /// Adds the change to the cause and the evidence, and puts the rollback before the other fixes.
    pub fn annotate(&self, name: &ServiceName, diagnosis: &mut Diagnosis) {
        let Regression { revision, previous, changes } = self;

        let mut listed: Vec<String> = changes.iter().take(CAUSE_CHANGES_MAX).cloned().collect();
        if changes.len() > CAUSE_CHANGES_MAX {
            listed.push(format!("{} more", changes.len() - CAUSE_CHANGES_MAX));
            let all = changes.iter().take(EVIDENCE_CHANGES_MAX);
            diagnosis.evidence.extend(all.map(|change| Evidence::Observation(format!("{revision}: {change}"))));
        }
        let summary = if listed.is_empty() { String::new() } else { format!(" ({})", listed.join(", ")) };
        diagnosis.cause += &format!("; this began with the deploy of {revision}{summary}");

        let then = diagnosis.fix.take().map(|fix| format!("; then {fix}")).unwrap_or_default();
        diagnosis.fix = Some(format!("return to {previous}: orca rollback {name}{then}"));
    }
}

fn is_rollback(deployed: &DeployedService, revision: Revision) -> bool {
    deployed.revisions.get(&revision).is_some_and(|record| record.note.starts_with("rollback"))
}

fn is_introduced_by(
    view: View<'_>,
    name: &ServiceName,
    candidate: &Candidate,
    receipt: &Receipt,
    previous: Revision,
) -> bool {
    if let Some(symptom) = &candidate.symptom
        && symptom.introduced_by.is_some_and(|revision| revision > previous)
    {
        return true;
    }

    let before = &receipt.before;
    if before.errors * 20 > before.requests {
        return false;
    }
    if let Some(after) = receipt.after.as_ref().filter(|_| candidate.affects_requests() && !candidate.is_slowness()) {
        if fails_often(after) && before.requests >= REQUESTS_MIN {
            return true;
        }
        if after.requests >= REQUESTS_MIN && after.errors == 0 {
            return false;
        }
    }

    onset(view, name, candidate, receipt)
        .is_some_and(|at| (receipt.started..=receipt.ended + ONSET_DELAY_MAX).contains(&at))
}

fn fails_often(window: &Window) -> bool {
    window.requests >= REQUESTS_MIN && window.errors * 5 >= window.requests
}

/// The wall-clock time of the earliest sign of the current problem.
fn onset(view: View<'_>, name: &ServiceName, candidate: &Candidate, receipt: &Receipt) -> Option<Timestamp> {
    let events: Vec<&Event> =
        view.state.events.iter().map(|event| &**event).filter(|event| event.service.as_ref() == Some(name)).collect();

    // A symptom is measured in a sliding window, so only the monitor's event remembers an earlier start.
    let mut reports =
        events.iter().filter(|event| matches!(event.kind, EventKind::ProblemFound | EventKind::ProblemCleared));
    let reported = reports.next_back().filter(|event| event.kind == EventKind::ProblemFound).map(|event| event.at);

    let observed = match &candidate.symptom {
        Some(symptom) => Some(view.inventory.clock().at(symptom.since)),
        None => replica_onset(view, candidate, receipt, &events),
    };
    reported.into_iter().chain(observed).min()
}

/// When the replica of the diagnosis started to exit or to fail its probe.
fn replica_onset(view: View<'_>, candidate: &Candidate, receipt: &Receipt, events: &[&Event]) -> Option<Timestamp> {
    let id = candidate.diagnosis.replica?;
    let report = view.inventory.replica(view.state.placements.get(&id)?.node, id)?;
    if report.last_exit.is_none() {
        return report.current_error.is_some().then(|| view.inventory.clock().at(report.since));
    }

    if view.wall_time().since(receipt.ended) > RESTART_PERIOD_MAX * report.restarts.saturating_add(1) {
        return None;
    }
    // An exit shortly before the rollout shows that the previous revision had the problem too.
    let mut exits = events.iter().filter(|event| event.kind == EventKind::ReplicaExited).map(|event| event.at);
    exits.find(|at| *at + RESTART_PERIOD_MAX >= receipt.started)
}
