//! Restores the error code of a registry in the engine's message.
//!
//! The classic image store reports a registry's error as `code: message`. The containerd store of Docker 29 reports
//! `error from registry: message`. The code then survives only as the HTTP status, and only if it is a denial and the
//! engine has not started its response. In other cases it is inferred from the messages of common registries.

use orca_model::image::is_rate_limit;

const PREFIX: &str = "error from registry: ";
const DENIED_PHRASES: [&str; 7] =
    ["authorization token", "not authorized", "forbidden", "permission", "insufficient", "login", "credentials"];
const MISSING_PHRASES: [&str; 4] = ["not found", "does not exist", "unknown to registry", "not known to registry"];

/// The message as the classic store would report it. `status` is that of the engine's response.
pub fn restore_code(message: String, status: Option<u16>) -> String {
    let Some(start) = message.find(PREFIX) else { return message };
    let text = message[start + PREFIX.len()..].to_lowercase();

    if is_rate_limit(&text) {
        message
    } else if matches!(status, Some(401 | 403)) || DENIED_PHRASES.iter().any(|phrase| text.contains(phrase)) {
        format!("denied: {message}")
    } else if MISSING_PHRASES.iter().any(|phrase| text.contains(phrase)) {
        format!("manifest unknown: {message}")
    } else {
        message
    }
}
