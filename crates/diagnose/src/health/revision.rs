//! Finds the change that preceded a problem: a deploy or an automatic update of the service or of a dependency, or a
//! restart with a changed secret.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::event::{Event, EventKind};
use orca_model::id::{Revision, ServiceName};
use orca_model::secret::SecretName;
use orca_model::state::{DeployedService, Evidence, Receipt, RevisionRecord, Window};
use orca_model::time::Timestamp;

use super::dependency;
use crate::finding::Finding;

/// A problem that starts later than this after a rollout probably has another cause.
const ONSET_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
/// A service has several dependencies, so the rollout of one must be closer to the problem.
const DEPENDENCY_DELAY_MAX: Duration = Duration::from_secs(2 * 60);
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
    service: ServiceName,
    /// The wall-clock time at which the rollout started.
    started: Timestamp,
    change: Change,
}

#[derive(Debug)]
enum Change {
    Configuration {
        revision: Revision,
        /// The revision that `orca rollback` returns to.
        previous: Revision,
        differences: Vec<String>,
        is_automatic: bool,
    },
    Secret(SecretName),
}

impl Regression {
    /// The latest such rollout of the service or of its dependencies in the project. If they were deployed together, it is
    /// that of the service. A first deploy is none.
    pub fn find(view: View<'_>, name: &ServiceName, problem: &Finding) -> Option<Regression> {
        let own = Regression::of_service(view, name, |receipt, previous| {
            is_introduced_by(view, name, problem, receipt, previous)
        });

        // A symptom is dated by its first request, which can precede the end of the rollout.
        let precedes_problem = |receipt: &Receipt, _| {
            let period = receipt.started..=receipt.ended + DEPENDENCY_DELAY_MAX;
            onset(view, name, problem, receipt).is_some_and(|at| period.contains(&at))
        };
        let dependencies =
            dependency::configured(view.state, name).into_iter().filter(|other| other.project == name.project);
        let of_dependencies = dependencies.filter_map(|other| Regression::of_service(view, &other, precedes_problem));
        of_dependencies.chain(own).max_by_key(|regression| regression.started)
    }

    /// `is_cause` gets the receipt of a rollout, and the revision that ran before it.
    fn of_service(
        view: View<'_>,
        name: &ServiceName,
        is_cause: impl Fn(&Receipt, Revision) -> bool,
    ) -> Option<Regression> {
        let deployed = view.state.services.get(name).filter(|deployed| deployed.rollout.is_none())?;
        let regression =
            |receipt: &Receipt, change| Regression { service: name.clone(), started: receipt.started, change };

        let configuration = deployed.rollback_target().and_then(|previous| {
            let mut receipts = deployed.receipts.iter();
            let receipt = receipts.find(|receipt| receipt.revision > previous && receipt.outcome.is_done())?;
            // After a rollback, another one would return to the revision that the user has rejected.
            if deployed.revisions.get(&receipt.revision).is_some_and(RevisionRecord::is_rollback)
                || !is_cause(receipt, previous)
            {
                return None;
            }

            let revision = receipt.revision;
            let differences = deployed.target_record().changes_since(deployed.revisions.get(&previous)?);
            let is_automatic = deployed.last_update().is_some_and(|update| update.revision == revision);
            Some(regression(receipt, Change::Configuration { revision, previous, differences, is_automatic }))
        });

        let secret = deployed.receipts.back().and_then(|receipt| {
            let previous = receipt.from.filter(|previous| receipt.outcome.is_done() && is_cause(receipt, *previous))?;
            Some(regression(receipt, Change::Secret(applied_secret(view, name, deployed, receipt, previous)?)))
        });
        // A deploy that has also changed the configuration is undone by a rollback.
        secret.into_iter().chain(configuration).max_by_key(|regression| regression.started)
    }

    /// Adds the change to the cause and the evidence, and puts the way to undo it before the other fixes. If the log has
    /// explained the problem, the rollout of a dependency may only have interrupted it, so undoing that comes last.
    pub fn annotate(&self, name: &ServiceName, is_explained: bool, diagnosis: &mut Finding) {
        let service = &self.service;
        let dependency = if service == name { String::new() } else { format!(" of its dependency {service}") };
        let undo = match &self.change {
            Change::Configuration { revision, previous, differences, is_automatic } => {
                let summary = summarize(*revision, differences, diagnosis);
                let kind = if *is_automatic { "automatic update to" } else { "deploy of" };
                diagnosis.add_clause(&format!("this began with the {kind} {revision}{dependency}{summary}"));
                format!("return to {previous}: orca rollback {service}")
            }
            Change::Secret(secret) => {
                let clause = format!("this began with the restart{dependency} after secret {secret} was changed");
                diagnosis.add_clause(&clause);
                let flag = if secret.is_global() { " --global" } else { "" };
                format!("return to its previous value: orca secrets restore {secret}{flag} --restart")
            }
        };

        diagnosis.fix = Some(match diagnosis.fix.take() {
            Some(fix) if is_explained && service != name => format!("{fix}; otherwise {undo}"),
            Some(fix) => format!("{undo}; then {fix}"),
            None => undo,
        });
    }
}

/// The first differences in parentheses. If there are more, they are added to the evidence.
fn summarize(revision: Revision, differences: &[String], diagnosis: &mut Finding) -> String {
    let mut listed: Vec<String> = differences.iter().take(CAUSE_CHANGES_MAX).cloned().collect();
    if differences.len() > CAUSE_CHANGES_MAX {
        listed.push(format!("{} more", differences.len() - CAUSE_CHANGES_MAX));
        let all = differences.iter().take(EVIDENCE_CHANGES_MAX);
        diagnosis.evidence.extend(all.map(|change| Evidence::Observation(format!("{revision}: {change}"))));
    }
    if listed.is_empty() { String::new() } else { format!(" ({})", listed.join(", ")) }
}

/// The secret whose new value the replicas got in this rollout. A value that was restored is the user's correction.
fn applied_secret(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    receipt: &Receipt,
    previous: Revision,
) -> Option<SecretName> {
    let old_template = deployed.revisions.get(&previous)?.template;
    let unchanged_until = deployed.revisions.get(&old_template).filter(|_| old_template != deployed.template())?.at;

    let secrets =
        deployed.spec().replica_secrets().into_iter().filter_map(|secret| view.state.secret(&name.project, secret));
    let changed = secrets.filter(|(_, record)| {
        record.previous.is_some()
            && record.restored_replicas.is_none()
            && unchanged_until < record.at
            && record.at <= receipt.ended
    });
    changed.max_by_key(|(_, record)| record.at).map(|(secret, _)| secret)
}

fn is_introduced_by(
    view: View<'_>,
    name: &ServiceName,
    problem: &Finding,
    receipt: &Receipt,
    previous: Revision,
) -> bool {
    if let Some(symptom) = &problem.symptom
        && symptom.introduced_by.is_some_and(|revision| revision > previous)
    {
        return true;
    }

    let before = &receipt.before;
    if before.errors * 20 > before.requests {
        return false;
    }
    if let Some(after) = receipt.after.as_ref().filter(|_| problem.affects_requests() && !problem.is_slowness()) {
        if fails_often(after) && before.requests >= REQUESTS_MIN {
            return true;
        }
        if after.requests >= REQUESTS_MIN && after.errors == 0 {
            return false;
        }
    }

    onset(view, name, problem, receipt)
        .is_some_and(|at| (receipt.started..=receipt.ended + ONSET_DELAY_MAX).contains(&at))
}

fn fails_often(window: &Window) -> bool {
    window.requests >= REQUESTS_MIN && window.errors * 5 >= window.requests
}

/// The wall-clock time of the earliest sign of the current problem.
fn onset(view: View<'_>, name: &ServiceName, problem: &Finding, receipt: &Receipt) -> Option<Timestamp> {
    let events: Vec<&Event> =
        view.state.events.iter().map(|event| &**event).filter(|event| event.service.as_ref() == Some(name)).collect();

    // A symptom is measured in a sliding window, so only the monitor's event remembers an earlier start.
    let mut reports =
        events.iter().filter(|event| matches!(event.kind, EventKind::ProblemFound | EventKind::ProblemCleared));
    let reported = reports.next_back().filter(|event| event.kind == EventKind::ProblemFound).map(|event| event.at);

    let observed = match &problem.symptom {
        Some(symptom) => Some(view.inventory.clock().at(symptom.since)),
        None => replica_onset(view, problem, receipt, &events),
    };
    reported.into_iter().chain(observed).min()
}

/// When the replica of the diagnosis started to exit or to fail its probe.
fn replica_onset(view: View<'_>, problem: &Finding, receipt: &Receipt, events: &[&Event]) -> Option<Timestamp> {
    let id = problem.replica?;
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
