//! Selects the one finding of a service. Its own problem competes with the findings of the other checks that affect it.
//! If the result is an effect, such as failing requests, its cause is sought in this order: a fault of the network or a
//! limit, a dependency, the log, a dependency's log, the last change, and an overloaded node. A log line that is
//! [older than the symptom](super::history) is only evidence.
//!
//! The text names only services of the same project and `internal` ones, because it is also stored in the project's
//! events.

use std::time::Duration;

use orca_model::diagnosis::cause::{CauseSentence, ServiceCause};
use orca_model::diagnosis::health::{
    HealthFinding, HealthSeverity, NODE_CUT_OFF, NODE_OVERLOADED, NODE_UNREACHABLE, VOLUME_DIVERGED,
};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::report::waiting::WaitReason;
use orca_model::state::{Evidence, PlacementState};

use super::check::Inputs;
use super::history::Age;
use super::logs::{self, LogSource, POSSIBLE_CAUSES};
use super::revision::Regression;
use super::services::{Impact, OwnProblem, minor_problem, own_problem};
use super::{credentials, dependency, resources};
use crate::line::{LineError, is_optional};
use crate::overload::node_overload;
use crate::why::symptom::{Confirmation, SymptomKind, suspicions};
use crate::why::{self, Candidate, DecisiveLine};

/// The longest chain of dependencies that is followed.
const DEPTH_MAX: usize = 3;
/// The number of dependencies whose logs are read for one service.
const DEPENDENCY_LOGS_MAX: usize = 3;
/// How long before a symptom the line of a dependency counts.
const DEPENDENCY_LEAD: Duration = Duration::from_secs(30);

/// The finding of one service, which every command shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceFinding {
    pub diagnosis: Diagnosis,
    /// `None` if the diagnosis describes normal operation, such as a start or a requested stop.
    pub severity: Option<HealthSeverity>,
    pub origin: Origin,
}

/// Where the cause of a service's finding is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Service,
    /// The last service in a chain of unavailable dependencies.
    Dependency(ServiceName),
    /// A sustained overload. The value is the key of the node's finding.
    Overload(String),
    /// The finding with this key, which replaces that of the service.
    Finding(String),
}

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
    pub blamed: Vec<(ServiceName, ServiceFinding)>,
    /// The services that are being ranked, each a dependency of the previous one.
    path: Vec<ServiceName>,
}

impl<'a> Ranking<'a> {
    pub fn new(inputs: &'a Inputs<'a>) -> Ranking<'a> {
        Ranking { inputs, log_sources: Vec::new(), blamed: Vec::new(), path: Vec::new() }
    }

    /// `others` are the findings of the other checks that list the service, most severe first.
    pub fn rank(
        &mut self,
        name: &ServiceName,
        own: Option<&OwnProblem>,
        others: &[&HealthFinding],
    ) -> Option<ServiceFinding> {
        let line = own.and_then(|own| self.decisive_line(name, own));
        if own.is_some_and(|own| self.logs_only_harmless_errors(name, &own.candidate)) {
            return self.rank(name, minor_problem(self.inputs, name).as_ref(), others);
        }

        let first = others.iter().copied().find(|other| outranks(other, name, own, line.as_ref()));

        let mut finding = match (first, own) {
            (Some(first), _) => from_other_check(first, name, own)?,
            (None, Some(own)) => self.explain(name, own, line.as_ref(), others),
            (None, None) => return None,
        };

        for other in others.iter().filter(|other| first.is_none_or(|first| first.key != other.key)) {
            if other.diagnosis_code().is_some() {
                add_secondary(&mut finding.diagnosis, cause_without_service(other, name));
            }
            if is_mergeable(other, name) && finding.severity.is_some() {
                finding.severity = most_severe(finding.severity, Some(other.severity));
            }
        }
        Some(finding)
    }

    /// The first suspicion that the service's log confirms, unless `own` is a current problem.
    pub fn confirmed_problem(&mut self, name: &ServiceName, own: Option<&OwnProblem>) -> Option<OwnProblem> {
        if own.is_some_and(|own| own.impact != Impact::Recovered && !is_past_or_latent(own.candidate.diagnosis.code)) {
            return None;
        }

        let mut problems = suspicions(self.inputs.view, name).into_iter().map(|symptom| {
            let impact = Impact::Problem(symptom.severity);
            let candidate = Candidate::from(symptom);
            OwnProblem { status_code: candidate.diagnosis.code, candidate, impact }
        });
        problems.find(|problem| self.decisive_line(name, problem).is_some())
    }

    /// Requests the logs of a service, and returns the lines that have been read and coincide with the problem.
    fn read_lines(&mut self, name: &ServiceName, own: &OwnProblem, ages: &[Age]) -> Vec<String> {
        let is_starting = own.impact == Impact::InProgress;
        let is_suspicion = own.candidate.confirmation().is_some();
        let onset = logs::onset(self.inputs.view, &own.candidate);
        for (replica, node) in logs::sources(self.inputs, name, &own.candidate) {
            if let Some(source) = self.log_sources.iter_mut().find(|source| source.replica == replica) {
                source.is_suspicion &= is_suspicion;
                source.onset = source.onset.or(onset);
                continue;
            }
            self.log_sources.push(LogSource { service: name.clone(), replica, node, is_starting, is_suspicion, onset });
        }

        logs::coinciding_lines(self.inputs, name, &own.candidate, ages)
    }

    /// The decisive one of the lines that began with the problem.
    fn decisive_line(&mut self, name: &ServiceName, own: &OwnProblem) -> Option<DecisiveLine> {
        let lines = self.read_lines(name, own, &[Age::New]);
        match own.candidate.confirmation() {
            Some(confirmation) => {
                why::confirming_line(confirmation, &lines, &why::reachable_services(self.inputs.view, name))
            }
            None => why::decisive_line_of(&own.candidate.diagnosis, &lines),
        }
    }

    /// Nodes count error lines without interpreting them.
    fn logs_only_harmless_errors(&self, name: &ServiceName, candidate: &Candidate) -> bool {
        if candidate.kind() != Some(SymptomKind::ErrorLines) || candidate.confirmation().is_some() {
            return false;
        }

        let lines = logs::coinciding_lines(self.inputs, name, candidate, POSSIBLE_CAUSES);
        let (optional, others): (Vec<String>, Vec<String>) = lines.into_iter().partition(|text| is_optional(text));
        !optional.is_empty()
            && why::decisive_line_of(&candidate.diagnosis, &others)
                .is_none_or(|line| !line.is_error() && !line.is_recognized())
    }

    /// Adds the cause to the service's own problem.
    fn explain(
        &mut self,
        name: &ServiceName,
        own: &OwnProblem,
        line: Option<&DecisiveLine>,
        others: &[&HealthFinding],
    ) -> ServiceFinding {
        let view = self.inputs.view;
        let candidate = &own.candidate;
        let code = candidate.diagnosis.code;
        let mut finding = ServiceFinding {
            diagnosis: candidate.diagnosis.clone(),
            severity: own.impact.severity(),
            origin: Origin::Service,
        };

        if let Some(cause) = others.iter().find(|other| describes_same_fault(other, code)) {
            return ServiceFinding { origin: Origin::Finding(cause.key.clone()), ..finding };
        }
        if code == Code::Dependency {
            return ServiceFinding { origin: self.awaited_dependency(name), ..finding };
        }
        if matches!(own.impact, Impact::Intended | Impact::Recovered) {
            return finding;
        }

        let peer = line.and_then(DecisiveLine::peer);
        if why::is_effect(code)
            && let Some(other) = dependency::find_unavailable(self.inputs, name, peer, &self.path)
        {
            // An error that has nothing to do with another server would remain after the dependency has returned.
            let error_line = line.filter(|line| line.is_error() || line.is_about_server());
            if error_line.is_none_or(DecisiveLine::is_about_server)
                && candidate.kind() != Some(SymptomKind::ClientErrors)
            {
                finding.origin = self.blame_dependency(name, &other, &mut finding.diagnosis);
                if let Some(line) = error_line {
                    line.add_as_evidence(view, name, &mut finding.diagnosis);
                }
                return finding;
            }
            add_secondary(&mut finding.diagnosis, &format!("its dependency {other} is unavailable"));
        }

        let log_result = self.explain_by_logs(name, own, line, &mut finding);
        if log_result == LogResult::ExplainedByCredentials {
            return finding;
        }
        let is_explained = log_result == LogResult::Explained;

        if candidate.confirmation() == Some(Confirmation::Halt) {
            let then = finding.diagnosis.fix.take().map(|fix| format!("{fix}; then ")).unwrap_or_default();
            finding.diagnosis.fix = Some(format!("{then}run `orca restart {name}`"));
        }

        let can_regress = why::is_effect(code) || candidate.diagnosis.replica.is_some() && is_own_exit(code);
        let regression = can_regress.then(|| Regression::find(view, name, candidate)).flatten();
        if let Some(regression) = &regression {
            regression.annotate(name, is_explained, &mut finding.diagnosis);
        }

        let replica =
            candidate.diagnosis.replica.and_then(|id| view.inventory.replica(view.state.placements.get(&id)?.node, id));
        if code == Code::OutOfMemory
            && replica.and_then(|report| report.last_exit.as_ref()).is_some_and(|exit| exit.out_of_memory)
        {
            resources::annotate_oom_kill(self.inputs, name, &mut finding.diagnosis);
        }

        if candidate.is_slowness() {
            let is_limited = resources::annotate_slowness(self.inputs, name, &mut finding.diagnosis);
            if !is_explained
                && !is_limited
                && regression.is_none()
                && candidate.symptom.is_some()
                && let Some(database) = dependency::database(view, name)
                && let Some(fix) = &mut finding.diagnosis.fix
            {
                *fix = format!(
                    "check whether its connection pool for {database} is exhausted, or its queries wait; {fix}"
                );
            }
            self.add_overload(name, candidate, is_explained || is_limited || regression.is_some(), &mut finding);
        }

        self.add_earlier_line(name, candidate, &mut finding.diagnosis);
        finding
    }

    /// Adds the cause in the log of the service or of a ready dependency. `new_line` is the decisive one of the lines
    /// that began with the symptom.
    fn explain_by_logs(
        &mut self,
        name: &ServiceName,
        own: &OwnProblem,
        new_line: Option<&DecisiveLine>,
        finding: &mut ServiceFinding,
    ) -> LogResult {
        let candidate = &own.candidate;
        let new_cause = new_line.filter(|line| can_cause(line, candidate));
        let has_new_cause = new_cause.is_some_and(DecisiveLine::is_recognized);

        // A front end reports the failure of its back end in its own words, which no rule can know.
        let may_be_dependency = !has_new_cause && new_cause.is_none_or(|line| line.is_about_server() || !line.is_bug());
        let dependency = if may_be_dependency { self.dependency_line(name, own) } else { None };

        // A handler that throws does so a whole timeout before its request is measured.
        let thrown = self.possible_cause(name, candidate, &[Age::Earlier]);
        let thrown = thrown.filter(|line| candidate.is_slowness() && line.is_bug());
        let cause = new_cause.or(thrown.as_ref());
        if cause.is_none() {
            self.add_hint(name, candidate, new_line, &mut finding.diagnosis);
        }
        if cause.is_some_and(|line| self.explain_by_log(name, line, &mut finding.diagnosis)) {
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
        line.mention(self.inputs.view, &service, &introduction, &mut finding.diagnosis);
        LogResult::Unexplained
    }

    /// A line that a ready dependency has logged while requests failed or waited.
    fn dependency_line(&mut self, name: &ServiceName, own: &OwnProblem) -> Option<DependencyLine> {
        let state = self.inputs.view.state;
        let is_rejection = matches!(own.candidate.kind(), Some(SymptomKind::ClientErrors | SymptomKind::RedirectLoop));
        if !own.candidate.affects_requests() || is_rejection {
            return None;
        }

        // A limit is reached before the requests that wait because of it have ended.
        let mut problem = own.clone();
        problem.candidate.diagnosis.replica = None;
        if let Some(symptom) = &mut problem.candidate.symptom {
            symptom.since = symptom.since - DEPENDENCY_LEAD;
        }

        // A log may contain the previous value of a secret, which the leader cannot redact.
        let mut others = dependency::configured(state, name);
        others.retain(|other| other.project == name.project && state.outdated_secrets(other).is_empty());

        let lines = others.into_iter().take(DEPENDENCY_LOGS_MAX).filter_map(|service| {
            let line = why::dependency_line(&self.read_lines(&service, &problem, &[Age::New])).or_else(|| {
                let earlier = why::dependency_line(&self.read_lines(&service, &problem, POSSIBLE_CAUSES));
                earlier.filter(DecisiveLine::shows_limit)
            })?;
            let is_fault = line.shows_limit() || !dependency::is_database(state, &service);
            Some(DependencyLine { service, line, is_fault })
        });
        lines.max_by_key(|found| (found.line.shows_limit(), found.is_fault))
    }

    /// Names a line of the dependency `other` as the cause, and gives that service a finding of the same severity.
    fn blame_by_log(
        &mut self,
        name: &ServiceName,
        other: ServiceName,
        line: &DecisiveLine,
        finding: &mut ServiceFinding,
    ) {
        let view = self.inputs.view;
        line.annotate_client(view, &other, &mut finding.diagnosis);
        finding.origin = Origin::Dependency(other.clone());

        let cause = format!("it logs errors while requests to {name} fail or wait");
        let mut diagnosis = Diagnosis::new(Code::ErrorsLogged, cause, format!("orca logs {other} --tail 50"));
        line.annotate(view, &other, &mut diagnosis);
        self.blamed.push((other, ServiceFinding { diagnosis, severity: finding.severity, origin: Origin::Service }));
    }

    /// The decisive one of the lines of these ages, if it is of a kind that produces the symptom.
    fn possible_cause(&self, name: &ServiceName, candidate: &Candidate, ages: &[Age]) -> Option<DecisiveLine> {
        candidate.onset?;
        let lines = logs::coinciding_lines(self.inputs, name, candidate, ages);
        why::decisive_line_of(&candidate.diagnosis, &lines).filter(|line| can_cause(line, candidate))
    }

    /// Quotes the most notable line that is older than the symptom, which a reader of the log would take for the cause.
    fn add_earlier_line(&self, name: &ServiceName, candidate: &Candidate, diagnosis: &mut Diagnosis) {
        if let Some(line) = self.possible_cause(name, candidate, &[Age::Unknown]) {
            let introduction = "its log had errors before this began, so it is unknown whether the cause is";
            return line.mention(self.inputs.view, name, introduction, diagnosis);
        }

        let Some(line) = self.possible_cause(name, candidate, &[Age::Earlier, Age::Unrelated]) else { return };
        line.add_as_earlier(self.inputs.view, name, diagnosis);
        if diagnosis.cause == candidate.diagnosis.cause {
            diagnosis.cause += "; the cause is unknown, because the errors in its log were just as frequent before";
        }
    }

    /// Quotes a line that may be related to a symptom for which the log names no cause.
    fn add_hint(
        &self,
        name: &ServiceName,
        candidate: &Candidate,
        line: Option<&DecisiveLine>,
        diagnosis: &mut Diagnosis,
    ) {
        let view = self.inputs.view;
        if let Some(line) = line.filter(|line| line.is_repeated() && !line.is_optional()) {
            return line.mention(view, name, "meanwhile its log repeats", diagnosis);
        }

        match (why::startup_line(&logs::startup_lines(self.inputs, name, candidate)), line) {
            (Some(line), _) => line.mention(view, name, "when it started, it logged", diagnosis),
            (None, Some(line)) if !line.is_optional() => line.add_as_evidence(view, name, diagnosis),
            (None, Some(_) | None) => {}
        }
    }

    /// Adds the cause in a log line. Returns whether that cause is outside the service's configuration.
    fn explain_by_log(&self, name: &ServiceName, line: &DecisiveLine, diagnosis: &mut Diagnosis) -> bool {
        let view = self.inputs.view;
        line.annotate(view, name, diagnosis);

        if line.error() == Some(&LineError::TooManyClients)
            && let Some(database) = dependency::database(view, name)
        {
            diagnosis.cause += &format!("; its database is {database}");
        }
        line.error() == Some(&LineError::LoginRefused) && credentials::annotate(view, name, diagnosis)
    }

    /// The dependency for which the service waits. Its diagnosis already names it.
    fn awaited_dependency(&self, name: &ServiceName) -> Origin {
        let waiting = self.inputs.waiting.get(name).into_iter().flatten();
        let mut awaited = waiting.filter_map(|reason| {
            let WaitReason::ForDependency { service } = reason else { return None };
            Some(ServiceName::new(name.project.clone(), service.clone()))
        });

        awaited.next().map_or(Origin::Service, Origin::Dependency)
    }

    /// Names the dependency and its own cause, and adopts its fix.
    fn blame_dependency(&mut self, name: &ServiceName, other: &ServiceName, diagnosis: &mut Diagnosis) -> Origin {
        let may_describe = other.project == name.project && self.path.len() < DEPTH_MAX;
        let problem = own_problem(self.inputs, other).filter(|_| may_describe);

        self.path.push(name.clone());
        // The other checks cover only the services in scope, and the text must be the same in every scope.
        let finding = self.rank(other, problem.as_ref(), &[]);
        self.path.pop();

        let Some(ServiceFinding { diagnosis: cause, origin, .. }) = finding else {
            diagnosis.cause += &format!("; its dependency {other} is unavailable");
            diagnosis.fix = Some(format!("orca why {other}"));
            return Origin::Dependency(other.clone());
        };

        diagnosis.cause += &format!("; its dependency {}", CauseSentence::decode(&cause.cause).with_service(other));
        diagnosis.fix = Some(why::fix_for(other, cause.fix));
        if matches!(origin, Origin::Dependency(_)) { origin } else { Origin::Dependency(other.clone()) }
    }

    /// An overloaded node of a slow replica is the cause, unless a more specific one is known.
    fn add_overload(
        &self,
        name: &ServiceName,
        candidate: &Candidate,
        is_explained: bool,
        finding: &mut ServiceFinding,
    ) {
        let view = self.inputs.view;
        let slow = view.state.placements_of(name).filter(|(id, placement)| {
            placement.state == PlacementState::Serve && candidate.diagnosis.replica.is_none_or(|replica| replica == *id)
        });
        let mut overloads = slow.filter_map(|(_, placement)| {
            Some((placement.node, node_overload(view, placement.node, |other| other.project == name.project)?))
        });
        let Some((node, overload)) = overloads.next() else { return };

        let diagnosis = &mut finding.diagnosis;
        if is_explained {
            return add_secondary(diagnosis, &overload.cause);
        }

        diagnosis.cause += &format!("; {}", overload.cause);
        diagnosis.evidence.extend(overload.evidence.into_iter().map(Evidence::Observation));
        let otherwise = diagnosis.fix.take().map(|fix| format!("; otherwise, {fix}")).unwrap_or_default();
        diagnosis.fix = Some(format!("{}{otherwise}", overload.fix));
        if overload.is_sustained {
            finding.origin = Origin::Overload(format!("{NODE_OVERLOADED}:{}", view.state.node_name(node)));
        }
    }
}

/// Whether the finding of another check comes before the service's own problem.
fn outranks(other: &HealthFinding, name: &ServiceName, own: Option<&OwnProblem>, line: Option<&DecisiveLine>) -> bool {
    let Some(code) = other.diagnosis_code() else { return false };
    let Some(OwnProblem { candidate, impact, .. }) = own else { return true };

    let own_code = candidate.diagnosis.code;
    // Such errors are reported although the service does its work, so they must not hide a limit or a rejection.
    let only_logs_errors = own_code == Code::ErrorsLogged && candidate.confirmation() == Some(Confirmation::Bug);
    match impact {
        Impact::Intended => return false,
        Impact::Recovered => return true,
        Impact::InProgress if is_mergeable(other, name) => return true,
        Impact::Problem(_) if only_logs_errors && is_mergeable(other, name) => return true,
        Impact::Problem(_) if is_past_or_latent(own_code) => {
            return is_mergeable(other, name) || other.severity == HealthSeverity::Critical;
        }
        Impact::InProgress | Impact::Problem(_) => {}
    }

    let is_serving = candidate.affects_requests() || candidate.symptom.is_some();
    let has_network_error = line.is_some_and(|line| line.peer().is_some());
    let is_unexplained = has_network_error || !line.is_some_and(DecisiveLine::is_recognized);
    match code {
        Code::LinkBlocked => candidate.affects_requests() || why::is_effect(own_code) && has_network_error,
        // These findings list every service that may be affected.
        Code::DnsFailing | Code::CallDenied => {
            why::is_effect(own_code) && (has_network_error || is_serving && is_unexplained)
        }
        Code::BadResponse => candidate.affects_requests(),
        Code::OutOfMemory => is_serving && is_unexplained,
        Code::CpuThrottled => candidate.is_slowness(),
        Code::RequestsRejected if is_mergeable(other, name) => {
            matches!(candidate.kind(), Some(SymptomKind::ClientErrors | SymptomKind::RedirectLoop))
        }
        Code::RequestsRejected => candidate.kind() == Some(SymptomKind::Unreachable),
        _ => false,
    }
}

/// Whether the line reports an error that produces this kind of symptom. Any error can fail a request, but few delay
/// one or change its status.
fn can_cause(line: &DecisiveLine, candidate: &Candidate) -> bool {
    match (candidate.kind(), line.error()) {
        _ if candidate.confirmation().is_some() => true,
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
fn is_past_or_latent(code: Code) -> bool {
    matches!(code, Code::RolledBack | Code::ScheduleFailed | Code::CertificateNotRenewed | Code::LocalOnlyDns)
}

/// Whether the code is that of an exit with a cause in the application or its settings.
fn is_own_exit(code: Code) -> bool {
    matches!(code, Code::OutOfMemory | Code::ReadOnly | Code::PermissionDenied | Code::MissingLibrary)
}

/// Whether a finding about a node or a volume reports the fault that the service's own diagnosis describes.
fn describes_same_fault(other: &HealthFinding, code: Code) -> bool {
    match code {
        Code::NodeUnreachable => [NODE_UNREACHABLE, NODE_CUT_OFF].contains(&other.code.as_str()),
        Code::VolumeElsewhere => other.code == VOLUME_DIVERGED,
        _ => false,
    }
}

/// Whether a finding concerns the operation of this service alone, and so becomes part of its finding. An expiring
/// certificate or a failed backup is a separate fault.
pub(super) fn is_mergeable(finding: &HealthFinding, name: &ServiceName) -> bool {
    let code = finding.diagnosis_code();
    matches!(code, Some(Code::OutOfMemory | Code::CpuThrottled | Code::RequestsRejected | Code::BadResponse))
        && ServiceCause::decode(&finding.cause, name).is_some()
}

fn from_other_check(other: &HealthFinding, name: &ServiceName, own: Option<&OwnProblem>) -> Option<ServiceFinding> {
    let mut diagnosis = to_diagnosis(other, name)?;
    if let Some(own) = own {
        add_secondary(&mut diagnosis, &own.candidate.diagnosis.cause);
    }

    Some(ServiceFinding {
        diagnosis,
        severity: most_severe(Some(other.severity), own.and_then(|own| own.impact.severity())),
        origin: if is_mergeable(other, name) { Origin::Service } else { Origin::Finding(other.key.clone()) },
    })
}

/// The finding as it is shown below the name of a service. `None` if `orca why` has no code for it.
pub(super) fn to_diagnosis(finding: &HealthFinding, name: &ServiceName) -> Option<Diagnosis> {
    Some(Diagnosis {
        code: finding.diagnosis_code()?,
        cause: cause_without_service(finding, name).to_owned(),
        evidence: finding.evidence.iter().cloned().map(Evidence::Observation).collect(),
        fix: finding.fix.clone(),
        replica: None,
    })
}

fn cause_without_service<'a>(finding: &'a HealthFinding, service: &'a ServiceName) -> &'a str {
    ServiceCause::decode(&finding.cause, service).map_or(finding.cause.as_str(), |decoded| decoded.cause)
}

pub(super) fn add_secondary(diagnosis: &mut Diagnosis, cause: &str) {
    diagnosis.evidence.push(Evidence::Observation(format!("also: {cause}")));
}

pub(super) fn most_severe(first: Option<HealthSeverity>, second: Option<HealthSeverity>) -> Option<HealthSeverity> {
    first.into_iter().chain(second).min()
}
