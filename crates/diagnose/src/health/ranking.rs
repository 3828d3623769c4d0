//! Selects the one finding of a service. Its own problem competes with the findings of the other checks that affect it.
//! If the result is an effect, such as failing requests, its cause is sought in this order: a fault of the network or a
//! limit, a dependency, the log, a dependency's log, the last change, and an overloaded node. A log line that is
//! [older than the symptom](crate::log::history) is only evidence.
//!
//! The text names only services of the same project and `internal` ones, because it is also stored in the project's
//! events.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::report::waiting::WaitReason;
use orca_model::state::PlacementState;

use super::logs::{self, LogSource, POSSIBLE_CAUSES};
use super::revision::Regression;
use super::services::{minor_problem, own_problem};
use super::{credentials, dependency, resources};
use crate::check::Inputs;
use crate::finding::{Finding, Impact, Origin};
use crate::line::{LineError, is_optional};
use crate::log::history::Age;
use crate::log::{self, DecisiveLine};
use crate::overload::node_overload;
use crate::symptom::{Confirmation, SymptomKind, suspicions};

/// The longest chain of dependencies that is followed.
const DEPTH_MAX: usize = 3;
/// The number of dependencies whose logs are read for one service.
const DEPENDENCY_LOGS_MAX: usize = 3;
/// How long before a symptom the line of a dependency counts.
const DEPENDENCY_LEAD: Duration = Duration::from_secs(30);

/// A line in the log of a ready dependency.
struct DependencyLine {
    service: ServiceName,
    line: DecisiveLine,
    /// Whether the line shows a fault of the dependency. A database also logs the mistakes of its clients as errors.
    is_fault: bool,
}

/// What the logs have contributed to a finding.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogResult {
    Unexplained,
    Explained,
    /// The cause is outside the service's configuration, so a rollback would not help.
    ExplainedByCredentials,
}

/// Ranks services, and collects the logs that would improve the result.
#[derive(Debug)]
pub(super) struct Ranking<'a> {
    inputs: &'a Inputs<'a>,
    pub log_sources: Vec<LogSource>,
    /// The findings of the ready dependencies whose logs explain the symptom of another service.
    pub blamed: Vec<(ServiceName, Finding)>,
    /// The services that are being ranked, each a dependency of the previous one.
    path: Vec<ServiceName>,
}

impl<'a> Ranking<'a> {
    pub fn new(inputs: &'a Inputs<'a>) -> Ranking<'a> {
        Ranking { inputs, log_sources: Vec::new(), blamed: Vec::new(), path: Vec::new() }
    }

    /// `others` are the findings of the other checks that list the service, most severe first.
    pub fn rank(&mut self, name: &ServiceName, own: Option<&Finding>, others: &[&Finding]) -> Option<Finding> {
        let line = own.and_then(|own| self.decisive_line(name, own));
        if own.is_some_and(|own| self.logs_only_harmless_errors(name, own)) {
            return self.rank(name, minor_problem(self.inputs, name).as_ref(), others);
        }

        let first = others.iter().copied().find(|other| outranks(other, own, line.as_ref()));

        let mut finding = match (first, own) {
            (Some(first), _) => from_other_check(first, own),
            (None, Some(own)) => self.explain(name, own, line.as_ref(), others),
            (None, None) => return None,
        };

        for other in others.iter().filter(|other| first.is_none_or(|first| first.key != other.key)) {
            if matches!(other.code, HealthCode::Service(_)) {
                finding.add_secondary(&other.cause);
            }
            if is_mergeable(other) && finding.is_problem() {
                finding.impact = finding.impact.min(other.impact);
            }
        }
        Some(finding)
    }

    /// The first suspicion that the service's log confirms, unless `own` is a current problem.
    pub fn confirmed_problem(&mut self, name: &ServiceName, own: Option<&Finding>) -> Option<Finding> {
        if own.is_some_and(|own| own.impact != Impact::Recovered && !is_past_or_latent(own)) {
            return None;
        }

        let mut problems = suspicions(self.inputs.view, name).into_iter().map(Finding::from);
        problems.find(|problem| self.decisive_line(name, problem).is_some())
    }

    /// Requests the logs of a service, and returns the lines that have been read and coincide with the problem.
    fn read_lines(&mut self, name: &ServiceName, own: &Finding, ages: &[Age]) -> Vec<String> {
        let is_starting = own.impact == Impact::InProgress;
        let is_suspicion = own.confirmation().is_some();
        let onset = logs::onset(self.inputs.view, own);
        for (replica, node) in logs::sources(self.inputs, name, own) {
            if let Some(source) = self.log_sources.iter_mut().find(|source| source.replica == replica) {
                source.is_suspicion &= is_suspicion;
                source.onset = source.onset.or(onset);
                continue;
            }
            self.log_sources.push(LogSource { service: name.clone(), replica, node, is_starting, is_suspicion, onset });
        }

        logs::coinciding_lines(self.inputs, name, own, ages)
    }

    /// The decisive one of the lines that began with the problem.
    fn decisive_line(&mut self, name: &ServiceName, own: &Finding) -> Option<DecisiveLine> {
        let lines = self.read_lines(name, own, &[Age::New]);
        match own.confirmation() {
            Some(confirmation) => {
                log::confirming_line(confirmation, &lines, &log::reachable_services(self.inputs.view, name))
            }
            None => log::decisive_line_of(own, &lines),
        }
    }

    /// Nodes count error lines without interpreting them.
    fn logs_only_harmless_errors(&self, name: &ServiceName, own: &Finding) -> bool {
        if own.kind() != Some(SymptomKind::ErrorLines) || own.confirmation().is_some() {
            return false;
        }

        let lines = logs::coinciding_lines(self.inputs, name, own, POSSIBLE_CAUSES);
        let (optional, others): (Vec<String>, Vec<String>) = lines.into_iter().partition(|text| is_optional(text));
        !optional.is_empty()
            && log::decisive_line_of(own, &others).is_none_or(|line| !line.is_error() && !line.is_recognized())
    }

    /// Adds the cause to the service's own problem.
    fn explain(
        &mut self,
        name: &ServiceName,
        own: &Finding,
        line: Option<&DecisiveLine>,
        others: &[&Finding],
    ) -> Finding {
        let view = self.inputs.view;
        let mut finding = own.clone();

        if let Some(cause) = others.iter().find(|other| describes_same_fault(other, own)) {
            return Finding { origin: Origin::Finding(cause.key.clone()), ..finding };
        }
        if own.code == Code::Dependency {
            return Finding { origin: self.awaited_dependency(name), ..finding };
        }
        if matches!(own.impact, Impact::Intended | Impact::Recovered) {
            return finding;
        }

        let peer = line.and_then(DecisiveLine::peer);
        if own.is_effect()
            && let Some(other) = dependency::find_unavailable(self.inputs, name, peer, &self.path)
        {
            // An error that has nothing to do with another server would remain after the dependency has returned.
            let error_line = line.filter(|line| line.is_error() || line.is_about_server());
            if error_line.is_none_or(DecisiveLine::is_about_server) && own.kind() != Some(SymptomKind::ClientErrors) {
                finding.origin = self.blame_dependency(name, &other, &mut finding);
                if let Some(line) = error_line {
                    line.add_as_evidence(view, name, &mut finding);
                }
                return finding;
            }
            finding.add_secondary(&format!("its dependency {other} is unavailable"));
        }

        let log_result = self.explain_by_logs(name, own, line, &mut finding);
        if log_result == LogResult::ExplainedByCredentials {
            return finding;
        }
        let is_explained = log_result == LogResult::Explained;

        if own.confirmation() == Some(Confirmation::Halt) {
            let then = finding.fix.take().map(|fix| format!("{fix}; then ")).unwrap_or_default();
            finding.fix = Some(format!("{then}run `orca restart {name}`"));
        }

        let can_regress = own.is_effect() || own.replica.is_some() && is_own_exit(own);
        let regression = can_regress.then(|| Regression::find(view, name, own)).flatten();
        if let Some(regression) = &regression {
            regression.annotate(name, is_explained, &mut finding);
        }

        let replica = own.replica.and_then(|id| view.inventory.replica(view.state.placements.get(&id)?.node, id));
        if own.code == Code::OutOfMemory
            && replica.and_then(|report| report.last_exit.as_ref()).is_some_and(|exit| exit.out_of_memory)
        {
            resources::annotate_oom_kill(self.inputs, name, &mut finding);
        }

        if own.is_slowness() {
            let is_limited = resources::annotate_slowness(self.inputs, name, &mut finding);
            if !is_explained
                && !is_limited
                && regression.is_none()
                && own.symptom.is_some()
                && let Some(database) = dependency::database(view, name)
                && let Some(fix) = &mut finding.fix
            {
                *fix = format!(
                    "check whether its connection pool for {database} is exhausted, or its queries wait; {fix}"
                );
            }
            self.add_overload(name, own, is_explained || is_limited || regression.is_some(), &mut finding);
        }

        self.add_earlier_line(name, own, &mut finding);
        finding
    }

    /// Adds the cause in the log of the service or of a ready dependency. `new_line` is the decisive one of the lines
    /// that began with the symptom.
    fn explain_by_logs(
        &mut self,
        name: &ServiceName,
        own: &Finding,
        new_line: Option<&DecisiveLine>,
        finding: &mut Finding,
    ) -> LogResult {
        let new_cause = new_line.filter(|line| can_cause(line, own));
        let has_new_cause = new_cause.is_some_and(DecisiveLine::is_recognized);

        // A front end reports the failure of its back end in its own words, which no rule can know.
        let may_be_dependency = !has_new_cause && new_cause.is_none_or(|line| line.is_about_server() || !line.is_bug());
        let dependency = if may_be_dependency { self.dependency_line(name, own) } else { None };

        // A handler that throws does so a whole timeout before its request is measured.
        let thrown = self.possible_cause(name, own, &[Age::Earlier]);
        let thrown = thrown.filter(|line| own.is_slowness() && line.is_bug());
        let cause = new_cause.or(thrown.as_ref());
        if cause.is_none() {
            self.add_hint(name, own, new_line, finding);
        }
        if cause.is_some_and(|line| self.explain_by_log(name, line, finding)) {
            return LogResult::ExplainedByCredentials;
        }
        if cause.is_some_and(DecisiveLine::is_recognized) {
            return LogResult::Explained;
        }

        let Some(DependencyLine { service, line, is_fault }) = dependency else { return LogResult::Unexplained };
        if is_fault {
            self.blame_by_log(name, service, &line, finding);
            return LogResult::Explained;
        }
        let introduction = format!("meanwhile the log of its dependency {service} repeats");
        line.mention(self.inputs.view, &service, &introduction, finding);
        LogResult::Unexplained
    }

    /// A line that a ready dependency has logged while requests failed or waited.
    fn dependency_line(&mut self, name: &ServiceName, own: &Finding) -> Option<DependencyLine> {
        let state = self.inputs.view.state;
        let is_rejection = matches!(own.kind(), Some(SymptomKind::ClientErrors | SymptomKind::RedirectLoop));
        if !own.affects_requests() || is_rejection {
            return None;
        }

        // A limit is reached before the requests that wait because of it have ended.
        let mut problem = own.clone();
        problem.replica = None;
        if let Some(symptom) = &mut problem.symptom {
            symptom.since = symptom.since - DEPENDENCY_LEAD;
        }

        // A log may contain the previous value of a secret, which the leader cannot redact.
        let mut others = dependency::configured(state, name);
        others.retain(|other| other.project == name.project && state.outdated_secrets(other).is_empty());

        let lines = others.into_iter().take(DEPENDENCY_LOGS_MAX).filter_map(|service| {
            let line = log::dependency_line(&self.read_lines(&service, &problem, &[Age::New])).or_else(|| {
                let earlier = log::dependency_line(&self.read_lines(&service, &problem, POSSIBLE_CAUSES));
                earlier.filter(DecisiveLine::shows_limit)
            })?;
            let is_fault = line.shows_limit() || !dependency::is_database(state, &service);
            Some(DependencyLine { service, line, is_fault })
        });
        lines.max_by_key(|found| (found.line.shows_limit(), found.is_fault))
    }

    /// Names a line of the dependency `other` as the cause, and gives that service a finding of the same severity.
    fn blame_by_log(&mut self, name: &ServiceName, other: ServiceName, line: &DecisiveLine, finding: &mut Finding) {
        let view = self.inputs.view;
        line.annotate_client(view, &other, finding);
        finding.origin = Origin::Dependency(other.clone());

        let cause = format!("it logs errors while requests to {name} fail or wait");
        let mut blamed = Finding::new(Code::ErrorsLogged, cause, format!("orca logs {other} --tail 50"));
        blamed.impact = finding.impact;
        line.annotate(view, &other, &mut blamed);
        self.blamed.push((other, blamed));
    }

    /// The decisive one of the lines of these ages, if it is of a kind that produces the symptom.
    fn possible_cause(&self, name: &ServiceName, own: &Finding, ages: &[Age]) -> Option<DecisiveLine> {
        own.onset?;
        let lines = logs::coinciding_lines(self.inputs, name, own, ages);
        log::decisive_line_of(own, &lines).filter(|line| can_cause(line, own))
    }

    /// Quotes the most notable line that is older than the symptom, which a reader of the log would take for the cause.
    fn add_earlier_line(&self, name: &ServiceName, own: &Finding, finding: &mut Finding) {
        if let Some(line) = self.possible_cause(name, own, &[Age::Unknown]) {
            let introduction = "its log had errors before this began, so it is unknown whether the cause is";
            return line.mention(self.inputs.view, name, introduction, finding);
        }

        let Some(line) = self.possible_cause(name, own, &[Age::Earlier, Age::Unrelated]) else { return };
        line.add_as_earlier(self.inputs.view, name, finding);
        if finding.explanation.is_none() && finding.cause == own.cause {
            finding.add_clause("the cause is unknown, because the errors in its log were just as frequent before");
        }
    }

    /// Quotes a line that may be related to a symptom for which the log names no cause.
    fn add_hint(&self, name: &ServiceName, own: &Finding, line: Option<&DecisiveLine>, finding: &mut Finding) {
        let view = self.inputs.view;
        if let Some(line) = line.filter(|line| line.is_repeated() && !line.is_optional()) {
            return line.mention(view, name, "meanwhile its log repeats", finding);
        }

        match (log::startup_line(&logs::startup_lines(self.inputs, name, own)), line) {
            (Some(line), _) => line.mention(view, name, "when it started, it logged", finding),
            (None, Some(line)) if !line.is_optional() => line.add_as_evidence(view, name, finding),
            (None, Some(_) | None) => {}
        }
    }

    /// Adds the cause in a log line. Returns whether that cause is outside the service's configuration.
    fn explain_by_log(&self, name: &ServiceName, line: &DecisiveLine, finding: &mut Finding) -> bool {
        let view = self.inputs.view;
        line.annotate(view, name, finding);

        if line.error() == Some(&LineError::TooManyClients)
            && let Some(database) = dependency::database(view, name)
        {
            finding.add_clause(&format!("its database is {database}"));
        }
        line.error() == Some(&LineError::LoginRefused) && credentials::annotate(view, name, finding)
    }

    /// The dependency for which the service waits. Its diagnosis already names it.
    fn awaited_dependency(&self, name: &ServiceName) -> Origin {
        let waiting = self.inputs.wait_reasons(name).iter();
        let mut awaited = waiting.filter_map(|reason| {
            let WaitReason::ForDependency { service } = reason else { return None };
            Some(ServiceName::new(name.project.clone(), service.clone()))
        });

        awaited.next().map_or(Origin::Service, Origin::Dependency)
    }

    /// Names the dependency and its own cause, and adopts its fix.
    fn blame_dependency(&mut self, name: &ServiceName, other: &ServiceName, finding: &mut Finding) -> Origin {
        let may_describe = other.project == name.project && self.path.len() < DEPTH_MAX;
        let problem = own_problem(self.inputs, other).filter(|_| may_describe);

        self.path.push(name.clone());
        // The other checks cover only the services in scope, and the text must be the same in every scope.
        let cause = self.rank(other, problem.as_ref(), &[]);
        self.path.pop();

        let Some(cause) = cause else {
            finding.add_explanation(&format!("its dependency {other} is unavailable"));
            finding.fix = Some(format!("orca why {other}"));
            return Origin::Dependency(other.clone());
        };

        finding.add_explanation(&format!("its dependency {}", cause.sentence_naming(other)));
        finding.fix = Some(log::fix_for(other, cause.fix));
        if matches!(cause.origin, Origin::Dependency(_)) { cause.origin } else { Origin::Dependency(other.clone()) }
    }

    /// An overloaded node of a slow replica is the cause, unless a more specific one is known.
    fn add_overload(&self, name: &ServiceName, own: &Finding, is_explained: bool, finding: &mut Finding) {
        let view = self.inputs.view;
        let slow = view.state.placements_of(name).filter(|(id, placement)| {
            placement.state == PlacementState::Serve && own.replica.is_none_or(|replica| replica == *id)
        });
        let mut overloads = slow
            .filter_map(|(_, placement)| node_overload(view, placement.node, |other| other.project == name.project));
        let Some(overload) = overloads.next() else { return };

        if is_explained {
            return finding.add_secondary(&overload.cause);
        }

        if overload.is_problem() {
            finding.origin = Origin::Overload(overload.key);
        }
        finding.add_explanation(&overload.cause);
        finding.evidence.extend(overload.evidence);
        let otherwise = finding.fix.take().map(|fix| format!("; otherwise, {fix}")).unwrap_or_default();
        finding.fix = overload.fix.map(|fix| fix + &otherwise);
    }
}

/// Whether the finding of another check comes before the service's own problem.
fn outranks(other: &Finding, own: Option<&Finding>, line: Option<&DecisiveLine>) -> bool {
    let HealthCode::Service(code) = other.code else { return false };
    let Some(own) = own else { return true };

    // Such errors are reported although the service does its work, so they must not hide a limit or a rejection.
    let only_logs_errors = own.code == Code::ErrorsLogged && own.confirmation() == Some(Confirmation::Bug);
    match own.impact {
        Impact::Intended => return false,
        Impact::Recovered => return true,
        Impact::InProgress if is_mergeable(other) => return true,
        Impact::Critical | Impact::Warning if only_logs_errors && is_mergeable(other) => return true,
        Impact::Critical | Impact::Warning if is_past_or_latent(own) => {
            return is_mergeable(other) || other.impact == Impact::Critical;
        }
        Impact::InProgress | Impact::Critical | Impact::Warning => {}
    }

    let is_serving = own.affects_requests() || own.symptom.is_some();
    let has_network_error = line.is_some_and(|line| line.peer().is_some());
    let is_unexplained = has_network_error || !line.is_some_and(DecisiveLine::is_recognized);
    match code {
        Code::LinkBlocked => own.affects_requests() || own.is_effect() && has_network_error,
        // These findings list every service that may be affected.
        Code::DnsFailing | Code::CallDenied => own.is_effect() && (has_network_error || is_serving && is_unexplained),
        Code::BadResponse => own.affects_requests(),
        Code::OutOfMemory => is_serving && is_unexplained,
        Code::CpuThrottled => own.is_slowness(),
        Code::RequestsRejected if is_mergeable(other) => {
            matches!(own.kind(), Some(SymptomKind::ClientErrors | SymptomKind::RedirectLoop))
        }
        Code::RequestsRejected => own.kind() == Some(SymptomKind::Unreachable),
        _ => false,
    }
}

/// Whether the line reports an error that produces this kind of symptom. Any error can fail a request, but few delay
/// one or change its status.
fn can_cause(line: &DecisiveLine, own: &Finding) -> bool {
    match (own.kind(), line.error()) {
        _ if own.confirmation().is_some() => true,
        // Missing code makes a request fail at once, with a 5xx status.
        (
            Some(SymptomKind::Slow | SymptomKind::ClientErrors),
            Some(LineError::NoPackage(_) | LineError::OldLibrary(_)),
        ) => false,
        // A handler that throws may never respond.
        (Some(SymptomKind::Timeouts | SymptomKind::Abandoned), _) if line.is_repeated() && line.is_bug() => true,
        (Some(SymptomKind::Timeouts | SymptomKind::Slow | SymptomKind::Abandoned), error) => {
            line.is_about_server() || error.is_some_and(|error| !error.is_vague() && *error != LineError::LoginRefused)
        }
        (Some(SymptomKind::ClientErrors), error) => error.is_some() && line.peer().is_none(),
        (Some(SymptomKind::RedirectLoop), _) => false,
        (Some(_) | None, error) => error.is_some() || line.is_error(),
    }
}

/// Whether a problem does not affect requests now.
fn is_past_or_latent(own: &Finding) -> bool {
    own.has_code(&[Code::RolledBack, Code::ScheduleFailed, Code::CertificateNotRenewed, Code::LocalOnlyDns])
}

/// Whether the problem is an exit with a cause in the application or its settings.
fn is_own_exit(own: &Finding) -> bool {
    own.has_code(&[Code::OutOfMemory, Code::ReadOnly, Code::PermissionDenied, Code::MissingLibrary])
}

/// Whether a finding about a node or a volume reports the fault that the service's own diagnosis describes.
fn describes_same_fault(other: &Finding, own: &Finding) -> bool {
    match other.code {
        HealthCode::NodeUnreachable | HealthCode::NodeCutOff => own.code == Code::NodeUnreachable,
        HealthCode::VolumeDiverged => own.code == Code::VolumeElsewhere,
        _ => false,
    }
}

/// Whether a finding concerns the operation of one service alone, and so becomes part of its finding. An expiring
/// certificate or a failed backup is a separate fault.
pub(super) fn is_mergeable(finding: &Finding) -> bool {
    finding.subject.is_some()
        && finding.has_code(&[Code::OutOfMemory, Code::CpuThrottled, Code::RequestsRejected, Code::BadResponse])
}

fn from_other_check(other: &Finding, own: Option<&Finding>) -> Finding {
    let origin = if is_mergeable(other) { Origin::Service } else { Origin::Finding(other.key.clone()) };
    let mut finding = Finding { origin, ..other.clone() };
    if let Some(own) = own {
        finding.add_secondary(&own.cause);
        finding.impact = finding.impact.min(own.impact);
    }
    finding
}
