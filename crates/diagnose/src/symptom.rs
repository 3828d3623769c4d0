//! The symptoms of a service that stays up: what its clients experience, and the rate of its error lines. A symptom is
//! judged on the current replicas only, and ends when later requests contradict it. Causes are not determined here.

mod counters;
mod disagreement;
mod error_lines;
mod failures;
mod finding;
mod latency;
mod measurements;
mod paths;
mod rejections;
mod statuses;
mod summary;
mod tally;
#[cfg(test)]
mod tests;

use orca_cluster::view::View;
use orca_model::collections::StableSort as _;
use orca_model::diagnosis::health::HealthSeverity;
use orca_model::human::count;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::requests::RequestRecord;

pub use self::error_lines::errors_since;
pub use self::failures::timeout_fix;
pub use self::finding::{Confirmation, Onset, Symptom, SymptomKind};
pub use self::latency::delays_requests;
use self::measurements::{Measurements, NodeSymptoms, RequestWindow, Subject};
pub use self::summary::summary;

/// Other replicas need this many successes to show that a symptom is limited to one.
const COMPARISON_SUCCESSES_MIN: usize = 3;

const RULES: [Rule; 5] = [
    Rule { judge: failures::judge, is_affected: RequestRecord::is_failure },
    Rule { judge: statuses::judge_redirects, is_affected: statuses::is_local_redirect },
    Rule { judge: statuses::judge_client_errors, is_affected: RequestRecord::is_client_error },
    Rule { judge: failures::judge_empty, is_affected: |request| request.is_empty },
    Rule { judge: latency::judge, is_affected: latency::is_delayed },
];

/// A rule that applies to a whole service and to each of its replicas.
struct Rule {
    judge: fn(&Subject<'_>) -> Option<Symptom>,
    is_affected: fn(&RequestRecord) -> bool,
}

/// The current symptoms of a service, worst first.
pub fn symptoms(view: View<'_>, name: &ServiceName) -> Vec<Symptom> {
    let Some(service) = Measurements::collect(view, name) else { return Vec::new() };

    let mut symptoms = Vec::new();
    if !service.replicas.is_empty() {
        symptoms.extend(RULES.iter().filter_map(|rule| rule.apply(&service)));
    }
    symptoms.extend(failures::judge_unserved(&service));

    let certain = judge_paths(&service).filter(|symptom| symptom.confirmation.is_none());
    let partial = disagreement::judge(&service).into_iter().chain(paths::combine(certain));
    for symptom in partial.chain(counters::judge(&service)) {
        if symptoms.iter().all(|known: &Symptom| !known.kind.includes(symptom.kind)) {
            symptoms.push(symptom);
        }
    }
    if let Some(symptom) = symptoms.iter_mut().find(|symptom| symptom.kind <= SymptomKind::Unreachable) {
        symptom.evidence.extend(counters::proxy_errors(&service));
    }
    symptoms.extend(error_lines::judge(&service));

    symptoms.stable_sort_by_key(|symptom| (symptom.severity, symptom.kind));
    symptoms.into_iter().map(|symptom| with_last_success(&service, symptom)).collect()
}

/// Measurements that are often normal. Each is a symptom only if the log [confirms](Symptom::confirmation) it.
pub fn suspicions(view: View<'_>, name: &ServiceName) -> Vec<Symptom> {
    // Most services have no such measurement, and collecting their requests is expensive.
    let has_measurements = NodeSymptoms::all(view).any(|node| node.has_irregularity(view, name));
    let Some(service) = has_measurements.then(|| Measurements::collect(view, name)).flatten() else {
        return Vec::new();
    };

    let paths = judge_paths(&service).filter(|symptom| symptom.confirmation.is_some());
    paths.map(|symptom| with_last_success(&service, symptom)).chain(error_lines::suspect(&service)).collect()
}

/// Only the affected paths count, because a start page often works without the database that the others lack.
fn with_last_success(service: &Measurements<'_>, symptom: Symptom) -> Symptom {
    let reported = service.paths.iter().chain(&service.rejected_paths);
    let affected = reported.filter(|path| symptom.paths.iter().any(|name| name == path.path.as_str()));
    let worked_at = affected.filter_map(|path| path.worked_at).max();
    Symptom { worked_at, ..symptom }
}

fn judge_paths(service: &Measurements<'_>) -> impl Iterator<Item = Symptom> + use<> {
    paths::judge(service).into_iter().chain(rejections::judge(service))
}

impl Rule {
    fn apply(&self, service: &Measurements<'_>) -> Option<Symptom> {
        let overall = (self.judge)(&service.subject());
        let Some(mut symptom) = self.limited_to_replicas(service) else { return overall };

        symptom.severity = overall.map_or(HealthSeverity::Warning, |overall| overall.severity);
        Some(symptom)
    }

    /// The symptom of the first affected replica, if other replicas are clearly not affected.
    fn limited_to_replicas(&self, service: &Measurements<'_>) -> Option<Symptom> {
        if service.replicas.len() < 2 {
            return None;
        }

        let mut affected: Vec<(ReplicaId, Symptom)> = Vec::new();
        let mut others = RequestWindow::default();
        for (id, window) in &service.replicas {
            let symptom = (self.judge)(&service.replica_subject(*id, window));
            match symptom.filter(|_| self.affected_percent(window) >= 25) {
                Some(symptom) => affected.push((*id, symptom)),
                None => others.add(window),
            }
        }

        let successes = others.records().filter(|request| request.is_success()).count();
        if successes < COMPARISON_SUCCESSES_MIN || self.affected_percent(&others) > 5 {
            return None;
        }

        let ids: Vec<String> = affected.iter().map(|(id, _)| id.to_string()).collect();
        let (id, mut symptom) = affected.into_iter().next()?;
        symptom.replica = Some(id);
        symptom.cause = match ids.len() {
            1 => format!("only replica {id} is affected: {}", symptom.cause),
            _ => format!("only replicas {} are affected; for {id}, {}", ids.join(", "), symptom.cause),
        };

        let other_replicas = count((service.replicas.len() - ids.len()) as u64, "other replica");
        symptom.evidence.push(format!("{other_replicas}: {}", summary::of_window(&others, service.view.now)));
        Some(symptom)
    }

    fn affected_percent(&self, window: &RequestWindow) -> usize {
        let affected = window.records().filter(|request| (self.is_affected)(request)).count();
        affected * 100 / window.latest.len().max(1)
    }
}
