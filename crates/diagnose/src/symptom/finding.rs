//! The description of one symptom.

use orca_model::diagnosis::health::HealthSeverity;
use orca_model::id::{NodeId, ReplicaId, Revision};
use orca_model::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Symptom {
    pub kind: SymptomKind,
    pub severity: HealthSeverity,
    /// The first observation, on the clock of the view.
    pub since: Timestamp,
    /// The symptom with its figures, such as `5 of its last 5 requests failed with status 500`.
    pub cause: String,
    pub evidence: Vec<String>,
    /// The next step if the logs show no cause.
    pub fix: String,
    /// Set if other replicas are not affected.
    pub replica: Option<ReplicaId>,
    /// The most affected paths, worst first.
    pub paths: Vec<String>,
    /// The nodes at which the affected requests entered.
    pub nodes: Vec<NodeId>,
    /// The template that has had the symptom from its start, if the previous one did not have it.
    pub introduced_by: Option<Revision>,
    /// The affected requests have never worked with this revision, so the cause may have been logged at its start.
    pub has_never_worked: bool,
    /// The last time before the symptom at which one of `paths` is known to have worked with this revision.
    pub worked_at: Option<Timestamp>,
    /// Set for a suspicion, which is reported only if the log has such a line.
    pub confirmation: Option<Confirmation>,
}

/// The start of a symptom, on the clock of the view.
#[derive(Debug, Clone, Copy)]
pub struct Onset {
    pub at: Timestamp,
    /// See [`Symptom::worked_at`].
    pub worked_at: Option<Timestamp>,
}

/// The log lines that confirm a suspicion. From `Limit` to `AnyFailure`, each kind includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Confirmation {
    /// The end of a thread or of a connection. Unlike the others, it need not be repeated.
    Halt,
    /// A setting that makes the application reject valid requests.
    Rejection,
    /// An exhausted resource.
    Limit,
    /// A recognized error that no client can cause.
    Fault,
    /// An exception that shows a programming error.
    Bug,
    /// Any error or warning, if no line reports finished work.
    AnyFailure,
    /// An exhausted resource or an exception. Databases report the mistakes of their clients without one.
    Exception,
}

/// The kinds of symptoms. Among those of equal severity, the first is the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SymptomKind {
    /// Requests end with a 5xx status or an incomplete response.
    ServerErrors,
    /// Most of the failures have status 504.
    Timeouts,
    /// Requests or connections reach no replica.
    Unreachable,
    /// One path fails, while the service as a whole does not.
    FailingPath,
    /// Requests that should succeed get a 4xx status.
    ClientErrors,
    /// Redirects lead to no page.
    RedirectLoop,
    /// Clients disconnect while they wait for a response.
    Abandoned,
    Slow,
    /// The replicas log errors continuously.
    ErrorLines,
}

impl Symptom {
    pub(super) fn warning(kind: SymptomKind, since: Timestamp, cause: String, fix: String) -> Symptom {
        Symptom {
            kind,
            severity: HealthSeverity::Warning,
            since,
            cause,
            evidence: Vec::new(),
            fix,
            replica: None,
            paths: Vec::new(),
            nodes: Vec::new(),
            introduced_by: None,
            has_never_worked: false,
            worked_at: None,
            confirmation: None,
        }
    }

    /// `None` without paths. Such a symptom is measured in a sliding window, or is itself a series of log lines.
    pub fn onset(&self) -> Option<Onset> {
        (!self.paths.is_empty()).then_some(Onset { at: self.since, worked_at: self.worked_at })
    }

    pub(super) fn if_confirmed_by(self, confirmation: Confirmation) -> Symptom {
        Symptom { confirmation: Some(confirmation), ..self }
    }

    pub(super) fn critical_if(self, is_critical: bool) -> Symptom {
        Symptom { severity: if is_critical { HealthSeverity::Critical } else { self.severity }, ..self }
    }
}

impl SymptomKind {
    /// Whether a symptom of this kind already describes the requests of one of the other kind.
    pub(super) fn includes(self, other: SymptomKind) -> bool {
        self == other
            || matches!(
                (self, other),
                (SymptomKind::ServerErrors | SymptomKind::Timeouts, SymptomKind::FailingPath)
                    | (SymptomKind::Timeouts, SymptomKind::ServerErrors)
                    | (SymptomKind::Abandoned, SymptomKind::Slow)
            )
    }
}
