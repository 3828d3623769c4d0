//! Formats an error with its chain of sources. Errors never repeat their `#[source]`, so use this to display them.

use std::error::Error;

/// Formats an error and its sources on one line.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
