//! The result of the engine. The finding of each service replaces the findings that it was selected from, and is linked
//! to the finding that causes it.

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCode, HealthFinding};
use orca_model::id::ServiceName;
use orca_model::status::ServiceStatus;

use super::logs::LogSource;
use super::ranking::{Ranking, is_mergeable};
use super::{dependency, requests, services};
use crate::check::{Inputs, Scope};
use crate::finding::{Finding, Impact, Origin};

#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    /// The findings and the checks as clients receive them.
    pub health: Health,
    /// The findings from which those of `health` were rendered.
    pub findings: Vec<Finding>,
    /// The finding of each service, which every command shows. Healthy services are omitted.
    pub services: SortedMap<ServiceName, Finding>,
    /// The replicas whose recent lines belong in [`Inputs::logs`].
    pub log_sources: Vec<LogSource>,
    /// The code of each service's own problem. A status has no logs, so these do not include the suspicions.
    pub own_codes: SortedMap<ServiceName, HealthCode>,
}

impl Evaluation {
    /// Ranks the problems of each service. Their findings are inserted at `position`, after those about nodes.
    pub(super) fn rank(&mut self, inputs: &Inputs<'_>, problems: SortedMap<ServiceName, Finding>, position: usize) {
        let mut affecting: SortedMap<&ServiceName, Vec<&Finding>> = SortedMap::new();
        for finding in &self.findings {
            finding.services.iter().for_each(|name| affecting.entry(name).or_default().push(finding));
        }
        affecting.values_mut().for_each(|findings| findings.stable_sort_by_key(|finding| finding.impact));

        let mut ranking = Ranking::new(inputs);
        let problems = &with_confirmed_suspicions(inputs, &mut ranking, problems);

        let mut ranked = SortedMap::new();
        for name in problems.keys().chain(affecting.keys().copied()).collect::<SortedSet<_>>() {
            let others = affecting.get(name).map_or(&[][..], Vec::as_slice);
            ranked.extend(ranking.rank(name, problems.get(name), others).map(|finding| (name.clone(), finding)));
        }
        rank_callers(inputs, &mut ranking);
        for (name, finding) in ranking.blamed.into_iter().filter(|(name, _)| inputs.includes(name)) {
            mark_blamed(&mut ranked, name, finding);
        }

        record_failed_checks(&mut self.health, problems, &ranked);
        replace_findings(inputs, &mut self.findings, &ranked, position);
        link_effects(&mut self.findings, &ranked);
        self.findings.stable_sort_by_key(|finding| (finding.impact, finding.caused_by.is_some()));

        self.health.findings = self.findings.iter().filter_map(Finding::to_health_finding).collect();
        self.services = ranked;
        self.log_sources = ranking.log_sources;
    }

    /// Whether the service's own problem is still the one that was evaluated.
    pub fn is_current(&self, service: &ServiceStatus) -> bool {
        let code = service.diagnosis.as_ref().map(|diagnosis| HealthCode::Service(diagnosis.code));
        self.own_codes.get(&service.name).copied() == code
    }

    /// Sets the diagnosis and the severity of a service.
    pub fn apply(&self, service: &mut ServiceStatus) {
        if let Some(finding) = self.services.get(&service.name) {
            service.diagnosis = finding.to_diagnosis();
            service.severity = finding.severity();
        } else if self.own_codes.contains_key(&service.name) {
            // The log has shown that the symptom is harmless.
            service.diagnosis = None;
        }

        // While the leader's disk hangs, no fix of the service can be applied.
        if let Some(mut hang) = self.findings.iter().find(|finding| finding.code == Code::DiskHangs).cloned() {
            if let Some(own) = &service.diagnosis {
                hang.add_secondary(&own.cause);
            }
            service.diagnosis = hang.to_diagnosis();
        }
    }
}

fn with_confirmed_suspicions(
    inputs: &Inputs<'_>,
    ranking: &mut Ranking<'_>,
    mut problems: SortedMap<ServiceName, Finding>,
) -> SortedMap<ServiceName, Finding> {
    for (name, _) in inputs.services() {
        if let Some(problem) = ranking.confirmed_problem(name, problems.get(name)) {
            problems.insert(name.clone(), problem);
        }
    }
    problems
}

/// The callers of a single service are outside its scope, but their findings may blame it.
fn rank_callers(inputs: &Inputs<'_>, ranking: &mut Ranking<'_>) {
    let Scope::Service(name) = inputs.scope else { return };
    let state = inputs.view.state;

    let others = state.services.keys().filter(|other| other.project == name.project);
    for caller in others.filter(|other| dependency::configured(state, other).contains(name)) {
        let problem = services::own_problem(inputs, caller).filter(|problem| problem.affects_requests());
        ranking.rank(caller, problem.as_ref(), &[]);
    }
}

/// Gives a service the finding that another service's symptom has revealed, unless its own describes the fault.
fn mark_blamed(ranked: &mut SortedMap<ServiceName, Finding>, name: ServiceName, mut blamed: Finding) {
    if let Some(own) = ranked.get_mut(&name) {
        let is_same_fault = own.is_problem() && own.is_effect();
        if is_same_fault || own.impact == Impact::Critical {
            own.impact = own.impact.min(blamed.impact);
            return;
        }
        blamed.add_secondary(&own.sentence());
    }
    ranked.insert(name, blamed);
}

fn record_failed_checks(
    health: &mut Health,
    problems: &SortedMap<ServiceName, Finding>,
    ranked: &SortedMap<ServiceName, Finding>,
) {
    for (name, problem) in problems.iter().filter(|(_, problem)| problem.is_problem()) {
        let Some(finding) = ranked.get(name).filter(|finding| finding.is_problem()) else { continue };
        let failed = health.checks.iter_mut().filter(|check| {
            check.name == services::CHECK || check.name == requests::CHECK && problem.affects_requests()
        });

        for check in failed.filter(|check| check.outcome != CheckOutcome::Failed) {
            check.outcome = CheckOutcome::Failed;
            check.detail = format!("{name}: {}", finding.sentence());
        }
    }
}

fn replace_findings(
    inputs: &Inputs<'_>,
    findings: &mut Vec<Finding>,
    ranked: &SortedMap<ServiceName, Finding>,
    position: usize,
) {
    let state = inputs.view.state;
    let mut added = Vec::new();
    for (name, finding) in ranked.iter().filter(|(_, finding)| finding.is_problem()) {
        let Origin::Finding(key) = &finding.origin else {
            let placement = finding.replica.and_then(|replica| state.placements.get(&replica));
            let nodes = placement.map(|placement| state.node_name(placement.node)).into_iter().collect();
            added.push(Finding { key: HealthFinding::service_key(name), nodes, ..finding.clone().about(name) });
            continue;
        };

        // The finding is the only one about the service, so it takes over its severity.
        for cause in findings.iter_mut().filter(|cause| cause.key == *key) {
            cause.impact = cause.impact.min(finding.impact);
        }
    }

    let later = findings.split_off(position);
    findings.extend(added);
    findings.extend(later.into_iter().filter(|finding| !is_mergeable(finding)));
}

/// Sets `caused_by`, so that one fault is notified once.
fn link_effects(findings: &mut [Finding], ranked: &SortedMap<ServiceName, Finding>) {
    // A stopped service has no finding, so its first dependent in each project represents the fault.
    let mut representatives = SortedMap::new();

    for (name, finding) in ranked.iter().filter(|(_, finding)| finding.is_problem()) {
        let key = HealthFinding::service_key(name);
        let cause = match &finding.origin {
            Origin::Service | Origin::Finding(_) => continue,
            Origin::Overload(cause) => cause.clone(),
            Origin::Dependency(other) => match ranked.get(other).filter(|other| other.is_problem()) {
                Some(Finding { origin: Origin::Finding(cause) | Origin::Overload(cause), .. }) => cause.clone(),
                // The services depend on each other, and neither is known to be the cause.
                Some(Finding { origin: Origin::Dependency(_), .. }) => continue,
                Some(Finding { origin: Origin::Service, .. }) => HealthFinding::service_key(other),
                None => representatives.entry((&name.project, other)).or_insert_with(|| key.clone()).clone(),
            },
        };

        let Some(index) = findings.iter().position(|finding| finding.key == key) else { continue };
        let impact = findings[index].impact;
        if let Some(first) = findings.iter_mut().find(|first| first.key == cause && cause != key) {
            // A warning about another service does not report an outage of this one.
            if first.is_service_diagnosis() && first.impact > impact {
                continue;
            }
            first.impact = first.impact.min(impact);
            findings[index].caused_by = Some(cause);
        }
    }
}
