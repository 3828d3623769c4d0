//! The result of every rule of the diagnosis. A [`Finding`] keeps its parts as values while it is ranked and explained.
//! It becomes a [`Diagnosis`] or a [`HealthFinding`], whose cause is one string, only when it leaves this crate.

use orca_model::diagnosis::health::{HealthCode, HealthFinding, HealthSeverity};
use orca_model::diagnosis::{Code, Diagnosis, ExplainedSymptom};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::state::{Evidence, RolloutFailure};

use crate::symptom::{Confirmation, Onset, Symptom, SymptomKind};

/// A problem of a service, a node or the cluster, or the reason why a service is not serving.
#[derive(Debug, Clone)]
pub struct Finding {
    pub code: HealthCode,
    pub impact: Impact,
    /// One sentence without a final period, in which "it" is the service.
    pub cause: String,
    /// The deeper cause that was found in a log, a dependency, a change or a node. `cause` is then only its symptom.
    pub explanation: Option<String>,
    /// Supporting observations, most relevant first.
    pub evidence: Vec<Evidence>,
    /// The next step for the user.
    pub fix: Option<String>,
    pub replica: Option<ReplicaId>,
    /// The measurement, if the replicas are ready and the problem shows in their requests or their output.
    pub symptom: Option<Box<Symptom>>,
    /// Set if the requests of some paths show when the problem began.
    pub onset: Option<Onset>,
    pub origin: Origin,

    // The remaining fields place a finding among those of the cluster, and are empty until then.
    /// See [`HealthFinding::key`].
    pub key: String,
    /// The one service that the cause is about. Otherwise the cause names its own subject, such as a node.
    pub subject: Option<ServiceName>,
    /// The affected services.
    pub services: Vec<ServiceName>,
    /// The names of the affected nodes.
    pub nodes: Vec<String>,
    /// The key of the finding whose effect this one is.
    pub caused_by: Option<String>,
}

/// How much a finding matters, from most to least. Only the first two are problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Requests or changes fail now.
    Critical,
    /// Requests succeed, but something needs attention.
    Warning,
    /// A condition that usually ends soon, such as a start within its timeout or a node that is about to return.
    InProgress,
    /// A single exit, after which the service serves again.
    Recovered,
    /// A state that a user requested.
    Intended,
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

impl Finding {
    /// A warning without evidence.
    pub fn new(code: impl Into<HealthCode>, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding::from_parts(code.into(), cause.into(), Some(fix.into()))
    }

    /// Like [`Finding::new`], but the fix is optional.
    pub fn from_parts(code: HealthCode, cause: String, fix: Option<String>) -> Finding {
        Finding {
            code,
            impact: Impact::Warning,
            cause,
            explanation: None,
            evidence: Vec::new(),
            fix,
            replica: None,
            symptom: None,
            onset: None,
            origin: Origin::Service,
            key: String::new(),
            subject: None,
            services: Vec::new(),
            nodes: Vec::new(),
            caused_by: None,
        }
    }

    /// A failure that is recorded in the state.
    pub fn from_failure(code: Code, failure: RolloutFailure) -> Finding {
        Finding { evidence: failure.evidence, ..Finding::from_parts(code.into(), failure.cause, failure.fix) }
    }

    /// Sets the key. `id` distinguishes the finding from others with the same code.
    pub fn with_key(mut self, id: &dyn std::fmt::Display) -> Finding {
        self.key = format!("{}:{id}", self.code);
        self
    }

    /// Makes the service the subject of the cause, and the only one that is affected.
    pub fn about(mut self, service: &ServiceName) -> Finding {
        self.subject = Some(service.clone());
        self.services = vec![service.clone()];
        self
    }

    pub fn with_observations(mut self, lines: impl IntoIterator<Item = String>) -> Finding {
        self.evidence.extend(observations(lines));
        self
    }

    /// Continues the sentence.
    pub fn add_clause(&mut self, clause: &str) {
        *self.explanation.as_mut().unwrap_or(&mut self.cause) += &format!("; {clause}");
    }

    /// Continues the sentence with a deeper cause.
    pub fn add_explanation(&mut self, clause: &str) {
        match self.explanation {
            Some(_) => self.add_clause(clause),
            None => self.explanation = Some(clause.to_owned()),
        }
    }

    /// Mentions a less important problem in the evidence.
    pub fn add_secondary(&mut self, cause: &str) {
        self.evidence.push(Evidence::Observation(format!("also: {cause}")));
    }

    /// `None` if the finding describes normal operation.
    pub fn severity(&self) -> Option<HealthSeverity> {
        match self.impact {
            Impact::Critical => Some(HealthSeverity::Critical),
            Impact::Warning => Some(HealthSeverity::Warning),
            Impact::InProgress | Impact::Recovered | Impact::Intended => None,
        }
    }

    pub fn is_problem(&self) -> bool {
        self.severity().is_some()
    }

    pub fn has_code(&self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.code == *code)
    }

    /// Whether this is the one finding of its service, as opposed to the result of another check.
    pub fn is_service_diagnosis(&self) -> bool {
        self.subject.as_ref().is_some_and(|name| self.key == HealthFinding::service_key(name))
    }

    pub fn kind(&self) -> Option<SymptomKind> {
        self.symptom.as_ref().map(|symptom| symptom.kind)
    }

    /// The kind of log line without which the problem is only a suspicion.
    pub fn confirmation(&self) -> Option<Confirmation> {
        self.symptom.as_ref()?.confirmation
    }

    /// Whether the service responds late or not at all, which a lack of resources can explain.
    pub fn is_slowness(&self) -> bool {
        self.code == Code::ProbeTimeout
            || matches!(self.kind(), Some(SymptomKind::Timeouts | SymptomKind::Slow | SymptomKind::Abandoned))
    }

    /// Whether the problem shows in the requests of clients.
    pub fn affects_requests(&self) -> bool {
        self.has_code(&[Code::Errors, Code::BadResponse, Code::Slow])
    }

    /// Whether it is a problem of replicas that are ready and serve requests.
    pub fn is_serving(&self) -> bool {
        self.affects_requests() || self.code == Code::ErrorsLogged
    }

    pub fn is_failed_probe(&self) -> bool {
        use Code::{NotListening, ProbeExit, ProbeFailing, ProbeGrpc, ProbeStatus, ProbeTimeout};
        self.has_code(&[NotListening, ProbeStatus, ProbeTimeout, ProbeFailing, ProbeExit, ProbeGrpc])
    }

    /// Whether the recent log lines of running replicas may explain it.
    pub fn needs_logs(&self) -> bool {
        self.is_serving() || self.is_failed_probe()
    }

    /// Whether it is an effect, whose cause can be in the log, in another service or in a deploy.
    pub fn is_effect(&self) -> bool {
        self.needs_logs() || self.has_code(&[Code::Exited, Code::CrashLooping, Code::NotAlive])
    }

    /// The cause with its explanation, as it is shown below the name of the service.
    pub fn sentence(&self) -> String {
        match &self.explanation {
            Some(explanation) => format!("{}; {explanation}", self.cause),
            None => self.cause.clone(),
        }
    }

    /// The sentence for a list of findings: `SERVICE: SENTENCE` if it has a subject.
    pub fn headline(&self) -> String {
        match &self.subject {
            Some(service) => format!("{service}: {}", self.sentence()),
            None => self.sentence(),
        }
    }

    /// The sentence for running text, in which the name of the service replaces a leading "it".
    pub fn sentence_naming(&self, service: &ServiceName) -> String {
        let sentence = self.sentence();
        match sentence.strip_prefix("it ") {
            Some(predicate) => format!("{service} {predicate}"),
            None if sentence.starts_with(&service.to_string()) => sentence,
            None => format!("{service}: {sentence}"),
        }
    }

    /// `None` if `orca why` has no code for the finding.
    pub fn to_diagnosis(&self) -> Option<Diagnosis> {
        let HealthCode::Service(code) = self.code else { return None };
        Some(Diagnosis {
            code,
            cause: self.sentence(),
            explained: self.explained(),
            evidence: self.evidence.clone(),
            fix: self.fix.clone(),
            replica: self.replica,
        })
    }

    /// `None` if the finding is no problem.
    pub fn to_health_finding(&self) -> Option<HealthFinding> {
        let text = |(Evidence::Observation(line) | Evidence::LogLine(line)): &Evidence| line.clone();
        Some(HealthFinding {
            key: self.key.clone(),
            code: self.code.to_string(),
            severity: self.severity()?,
            services: self.services.clone(),
            nodes: self.nodes.clone(),
            cause: self.headline(),
            explained: self.explained(),
            evidence: self.evidence.iter().map(text).collect(),
            fix: self.fix.clone(),
            caused_by: self.caused_by.clone(),
        })
    }

    fn explained(&self) -> Option<ExplainedSymptom> {
        let explanation = self.explanation.clone()?;
        Some(ExplainedSymptom { symptom: self.cause.clone(), explanation })
    }

    /// The record of a rollout that has failed for this reason.
    pub fn into_failure(self) -> RolloutFailure {
        RolloutFailure { cause: self.sentence(), evidence: self.evidence, fix: self.fix, is_user_requested: false }
    }
}

impl From<Symptom> for Finding {
    fn from(symptom: Symptom) -> Finding {
        let code = match symptom.kind {
            SymptomKind::ServerErrors
            | SymptomKind::Unreachable
            | SymptomKind::FailingPath
            | SymptomKind::ClientErrors
            | SymptomKind::RedirectLoop => Code::Errors,
            SymptomKind::Timeouts => Code::BadResponse,
            SymptomKind::Slow | SymptomKind::Abandoned => Code::Slow,
            SymptomKind::ErrorLines => Code::ErrorsLogged,
        };

        let finding = Finding::new(code, format!("it is ready, but {}", symptom.cause), symptom.fix.as_str());
        Finding {
            impact: Impact::critical_if(symptom.severity == HealthSeverity::Critical),
            evidence: observations(symptom.evidence.clone()),
            replica: symptom.replica,
            onset: symptom.onset(),
            symptom: Some(Box::new(symptom)),
            ..finding
        }
    }
}

impl Impact {
    /// A problem, which is a warning unless it is critical.
    pub fn critical_if(is_critical: bool) -> Impact {
        if is_critical { Impact::Critical } else { Impact::Warning }
    }
}

pub fn observations(lines: impl IntoIterator<Item = String>) -> Vec<Evidence> {
    lines.into_iter().map(Evidence::Observation).collect()
}
