//! The rate at which replicas log errors. It is the only symptom of a worker that stays up and gets nothing done.
//! Reports have only counts, never the text of a line.
//!
//! A *series* starts with a replica's first error line, and ends after ten minutes without one. A *template* is the
//! revision from which replicas are created; later revisions that need no new replicas share it.

use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::report::traffic::is_zero;
use crate::time::Timestamp;

/// The numbers of log lines by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LineCounts {
    /// Excludes empty lines and indented ones, such as the frames of a stack trace.
    pub lines: u64,
    pub errors: u64,
    /// The errors that name a failure of a dependency or of the system, such as a refused connection.
    pub system_errors: u64,
    /// Other lines at level WARN, or without a level and with a word such as "timeout".
    #[serde(skip_serializing_if = "is_zero")]
    pub warnings: u64,
    /// The last line is an error or a warning.
    #[serde(skip_serializing_if = "is_zero")]
    pub ends_with_problem: bool,
}

/// A replica's current series of error lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorLines {
    /// The lines of the last minute before `last`, or of a longer time if that had few errors.
    pub counts: LineCounts,
    /// The first error of the series.
    pub since: Timestamp,
    /// The first and the last error in `counts`.
    pub first: Timestamp,
    pub last: Timestamp,
    /// How long the replica was observed to run without a system error before its current system errors started.
    pub clean_secs: u64,
    /// The output of the previous revision, if it ran on the same node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<RevisionLines>,
}

/// The output of all replicas of one template on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionLines {
    pub revision: Revision,
    pub counts: LineCounts,
    pub observed_secs: u64,
}

impl LineCounts {
    pub fn add(&mut self, other: LineCounts) {
        self.lines = self.lines.saturating_add(other.lines);
        self.errors = self.errors.saturating_add(other.errors);
        self.system_errors = self.system_errors.saturating_add(other.system_errors);
        self.warnings = self.warnings.saturating_add(other.warnings);
        if other.lines > 0 {
            self.ends_with_problem = other.ends_with_problem;
        }
    }
}
