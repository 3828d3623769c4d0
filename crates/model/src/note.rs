//! The format of a warning among the notes of a backup, a push or a preview. A note is one string in the HTTP API, so its
//! prefix is part of that interface.

use std::fmt::Display;

const WARNING_PREFIX: &str = "warning: ";

pub fn warning(text: impl Display) -> String {
    format!("{WARNING_PREFIX}{text}")
}

/// The text of the warning, or `None` for another note.
pub fn as_warning(note: &str) -> Option<&str> {
    note.strip_prefix(WARNING_PREFIX)
}
