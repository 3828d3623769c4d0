//! One result of `orca doctor`.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Finding {
    pub subject: String,
    pub ok: bool,
    /// Whether the check could not run. Then `ok` is false, although no problem was found.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unknown: bool,
    pub message: String,
    pub fix: Option<String>,
    pub details: SortedMap<String, u64>,
}

impl Finding {
    /// The check passed.
    pub fn passed(subject: impl Into<String>, message: impl Into<String>) -> Finding {
        let details = SortedMap::new();
        Finding { subject: subject.into(), ok: true, unknown: false, message: message.into(), fix: None, details }
    }

    /// The check could not run, for the reason in `message`.
    pub fn unknown(subject: impl Into<String>, message: impl Into<String>) -> Finding {
        Finding { ok: false, unknown: true, ..Finding::passed(subject, message) }
    }

    /// The check passed, and `fix` is an optional improvement.
    pub fn note(subject: impl Into<String>, message: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { fix: Some(fix.into()), ..Finding::passed(subject, message) }
    }

    /// Whether the check has run and found a problem.
    pub fn is_failed(&self) -> bool {
        !self.ok && !self.unknown
    }

    /// The check failed.
    pub fn failed(subject: impl Into<String>, message: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { ok: false, fix: Some(fix.into()), ..Finding::passed(subject, message) }
    }
}
