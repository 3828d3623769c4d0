//! The monitor's changes to the list of reported problems.

use serde::{Deserialize, Serialize};

use crate::state::problem::Problem;

/// A problem has appeared or cleared. Applying a change twice has no further effect, so two leaders cannot report the
/// same problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemChange {
    /// `text` becomes the text of the event.
    Found {
        key: String,
        problem: Problem,
        text: String,
    },
    Cleared {
        key: String,
    },
}
