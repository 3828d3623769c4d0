//! Exit codes and error reports. Scripts depend on the code and people read the text, so both are defined together.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::process::ExitCode;

use orca_model::command::Refusal;
use orca_model::state::Evidence;
use orca_wire::message::client::{Reason, Refused};
use serde::Serialize;

/// Exit codes. The numbers are an interface: they never change their meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum Exit {
    #[serde(rename = "done")]
    Success = 0,
    General = 1,
    #[serde(rename = "input")]
    InvalidInput = 2,
    /// A plan or a check has found changes.
    Changes = 3,
    Unauthorised = 4,
    NotFound = 5,
    Conflict = 6,
    RolledBack = 7,
    Degraded = 8,
    TimedOut = 9,
    Unreachable = 10,
    NoQuorum = 11,
    Interrupted = 130,
}

impl Exit {
    pub const ALL: [Exit; 13] = [
        Exit::Success,
        Exit::General,
        Exit::InvalidInput,
        Exit::Changes,
        Exit::Unauthorised,
        Exit::NotFound,
        Exit::Conflict,
        Exit::RolledBack,
        Exit::Degraded,
        Exit::TimedOut,
        Exit::Unreachable,
        Exit::NoQuorum,
        Exit::Interrupted,
    ];

    pub fn code(self) -> u8 {
        self as u8
    }

    /// The description in `--help`.
    pub fn description(self) -> &'static str {
        match self {
            Exit::Success => "success",
            Exit::General => "failed for another reason",
            Exit::InvalidInput => "invalid input or usage",
            Exit::Changes => "`plan --exit-code` or `import compose --check` found changes",
            Exit::Unauthorised => "not authorised",
            Exit::NotFound => "not found",
            Exit::Conflict => "conflict: the cluster has changed, or another deploy of the service is running",
            Exit::RolledBack => "deploy failed and was rolled back; the old version still serves",
            Exit::Degraded => "deploy failed, and the service is degraded",
            Exit::TimedOut => "timed out waiting; the operation continues in the cluster",
            Exit::Unreachable => "the cluster cannot be reached",
            Exit::NoQuorum => "the cluster has no quorum and is read-only",
            Exit::Interrupted => "interrupted",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// The error of a command: a message, its causes and the next step. Boxed, because it is large and rare.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct Failure {
    details: Box<FailureDetails>,
}

#[derive(Debug, Clone, Serialize)]
pub struct FailureDetails {
    #[serde(rename = "code")]
    pub exit: Exit,
    pub message: String,
    #[serde(rename = "why", skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
    #[serde(rename = "seen", skip_serializing_if = "Vec::is_empty")]
    pub observations: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub logs: Vec<String>,
    #[serde(rename = "fix", skip_serializing_if = "Vec::is_empty")]
    pub fixes: Vec<String>,
    #[serde(rename = "more", skip_serializing_if = "Option::is_none")]
    pub see_also: Option<String>,
    /// The problems in the configuration files, if they are the cause.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<orca_config::toml::Problem>,
    /// File excerpts with the problems underlined, shown above the message.
    #[serde(skip)]
    pub report: String,
    /// Other failures that occurred at the same time. The JSON output lists each under its service.
    #[serde(skip)]
    pub others: Vec<Failure>,
    /// The server that responded is not the expected one.
    #[serde(skip)]
    pub untrusted_peer: bool,
    /// Parts of the files that conflict with the cluster. Their positions in the files are not known yet.
    #[serde(skip)]
    pub conflicts: Vec<Refusal>,
}

impl Failure {
    /// The refusal of a command whose subject has changed while the user was reading its prompt.
    pub fn outdated_confirmation(subject: &str) -> Failure {
        Failure::new(Exit::Conflict, format!("nothing was changed: {subject} changed after the prompt was shown"))
            .with_fix("run the command again")
    }

    /// Replaces the excerpts of files, which may contain passwords, with the position of each problem.
    #[must_use]
    pub fn without_source_lines(mut self) -> Failure {
        if !self.report.is_empty() {
            self.report = self.problems.iter().map(|problem| format!("{problem}\n")).collect();
        }
        self
    }

    pub fn new(exit: Exit, message: impl Into<String>) -> Failure {
        let details = FailureDetails {
            exit,
            message: message.into(),
            causes: Vec::new(),
            observations: Vec::new(),
            logs: Vec::new(),
            fixes: Vec::new(),
            see_also: None,
            problems: Vec::new(),
            report: String::new(),
            others: Vec::new(),
            untrusted_peer: false,
            conflicts: Vec::new(),
        };
        Failure { details: Box::new(details) }
    }

    pub fn invalid_input(message: impl Into<String>) -> Failure {
        Failure::new(Exit::InvalidInput, message)
    }

    pub fn general(message: impl Into<String>) -> Failure {
        Failure::new(Exit::General, message)
    }

    pub fn with_cause(mut self, cause: impl Into<String>) -> Failure {
        self.causes.push(cause.into());
        self
    }

    pub fn with_fix(mut self, step: impl Into<String>) -> Failure {
        self.fixes.push(step.into());
        self
    }

    pub fn with_see_also(mut self, command: impl Into<String>) -> Failure {
        self.see_also = Some(command.into());
        self
    }

    /// Whether a change of leader can cause it, so that a waiting command reconnects.
    pub fn is_transient(&self) -> bool {
        matches!(self.exit, Exit::Unreachable | Exit::NoQuorum | Exit::TimedOut)
    }

    /// Returns the first failure with the others attached, and the worst exit code of all.
    pub fn combine(failures: impl IntoIterator<Item = Failure>) -> Option<Failure> {
        let mut failures = failures.into_iter();
        let mut first = failures.next()?;
        first.others.extend(failures);
        let worst = first.others.iter().map(|other| other.exit).fold(first.exit, Exit::max);
        first.exit = worst;
        Some(first)
    }

    /// Converts an error. Each of its sources becomes a cause.
    pub fn from_error(exit: Exit, error: &dyn std::error::Error) -> Failure {
        let mut failure = Failure::new(exit, error.to_string());
        let mut cause = error.source();
        while let Some(error) = cause {
            failure.causes.push(error.to_string());
            cause = error.source();
        }
        failure
    }

    /// Splits the evidence of a diagnosis into observations and replica output.
    pub fn with_evidence<'a>(mut self, evidence: impl IntoIterator<Item = &'a Evidence>) -> Failure {
        for evidence in evidence {
            match evidence {
                Evidence::LogLine(line) => self.logs.push(line.clone()),
                Evidence::Observation(line) => self.observations.push(line.clone()),
            }
        }
        self
    }
}

impl Deref for Failure {
    type Target = FailureDetails;
    fn deref(&self) -> &FailureDetails {
        &self.details
    }
}

impl DerefMut for Failure {
    fn deref_mut(&mut self) -> &mut FailureDetails {
        &mut self.details
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Failure {
        let exit = match refused.reason {
            Reason::Invalid => Exit::InvalidInput,
            Reason::Unauthorised => Exit::Unauthorised,
            Reason::NotFound => Exit::NotFound,
            Reason::Conflict => Exit::Conflict,
            Reason::NoQuorum => Exit::NoQuorum,
            Reason::TimedOut => Exit::TimedOut,
            Reason::Failed => Exit::General,
        };
        let mut failure = Failure::new(exit, refused.message);
        failure.fixes.extend(refused.hint);
        failure.conflicts = refused.conflicts;
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_keep_their_documented_numbers() {
        let numbers: Vec<u8> = Exit::ALL.iter().map(|exit| exit.code()).collect();
        assert_eq!(numbers, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 130]);
    }

    #[test]
    fn a_refusal_becomes_its_exit_code() {
        assert_eq!(exit_for(Reason::Unauthorised), Exit::Unauthorised);
        assert_eq!(exit_for(Reason::NotFound), Exit::NotFound);
        assert_eq!(exit_for(Reason::Conflict), Exit::Conflict);
        assert_eq!(exit_for(Reason::NoQuorum), Exit::NoQuorum);
        assert_eq!(exit_for(Reason::Invalid), Exit::InvalidInput);
    }

    fn exit_for(reason: Reason) -> Exit {
        Failure::from(Refused { reason, message: "no".to_owned(), hint: None, conflicts: Vec::new() }).exit
    }
}
