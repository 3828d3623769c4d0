//! The error type of this crate: a message, its causes and suggested fixes.

use std::io;
use std::path::Path;

/// The reason why source code cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SourceError {
    pub message: String,
    /// The causes.
    pub why: Vec<String>,
    /// The suggested next steps.
    pub fix: Vec<String>,
}

impl SourceError {
    pub(crate) fn new(message: impl Into<String>) -> SourceError {
        SourceError { message: message.into(), why: Vec::new(), fix: Vec::new() }
    }

    pub(crate) fn unreadable(path: impl AsRef<Path>, error: &io::Error) -> SourceError {
        SourceError::new(format!("{} cannot be read", path.as_ref().display())).why(error.to_string())
    }

    pub(crate) fn why(mut self, cause: impl Into<String>) -> SourceError {
        self.why.push(cause.into());
        self
    }

    pub(crate) fn fix(mut self, fix: impl Into<String>) -> SourceError {
        self.fix.push(fix.into());
        self
    }
}
