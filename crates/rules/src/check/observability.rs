//! Validation of the destinations for logs, events and notifications.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::notify::Email;
use orca_model::spec::{Notify, Observability, Receiver};
use orca_model::template::Template;

use super::syntax::{check_authority, check_header_name, is_email_address};
use super::{HEADERS_MAX, KeyPath, SpecValidator};

/// Maximum notification receivers.
const RECEIVERS_MAX: usize = 32;
/// Maximum recipients per e-mail.
const ADDRESSES_MAX: usize = 32;
const ADDRESS_LENGTH_MAX: usize = 2_048;

pub fn check_collectors(validator: &mut SpecValidator, observability: &Observability) {
    let Observability { otlp_endpoint, loki_endpoint, headers } = observability;
    for (key, address, example) in [
        ("otlp_endpoint", otlp_endpoint, "for example \"http://10.0.0.5:4318\""),
        ("loki_endpoint", loki_endpoint, "for example \"http://10.0.0.5:3100\""),
    ] {
        if address.as_ref().is_some_and(|address| !is_http_url(address)) {
            let problem = "this is not an http:// or https:// URL";
            validator.add_at(KeyPath::of("observability").key(key), problem).with_hint(example);
        }
    }

    check_request_headers(validator, "observability.headers", headers);
}

/// Checks the headers that are sent to an external service.
pub fn check_request_headers(validator: &mut SpecValidator, at: &'static str, headers: &SortedMap<String, Template>) {
    validator.check_count(at, headers.len(), HEADERS_MAX, "headers");
    for name in headers.keys().take(HEADERS_MAX) {
        if let Err(problem) = check_header_name(name) {
            validator.add_at(KeyPath::of(at).key(name.clone()), problem.to_string());
        }
    }
}

pub fn check_receivers(validator: &mut SpecValidator, receivers: &[Notify]) {
    validator.check_count("notify", receivers.len(), RECEIVERS_MAX, "notification receivers");
    let mut seen = SortedSet::new();
    for (index, notify) in receivers.iter().enumerate().take(RECEIVERS_MAX) {
        let key_path = KeyPath::of("notify").index(index);
        if !seen.insert(notify.to.key()) {
            let problem = format!("the receiver `{}` is listed twice", notify.to);
            validator.add_at(key_path.clone(), problem).with_hint("put all its events into one list");
        }

        match &notify.to {
            Receiver::Webhook(address) => {
                if !is_webhook_url(address) {
                    let problem = "this is not an http:// or https:// URL";
                    let example = "for example \"https://hooks.example.com/orca\", or \"${secrets.SLACK_WEBHOOK}\"";
                    validator.add_at(key_path.key("webhook"), problem).with_hint(example);
                }
            }
            Receiver::Email(email) => check_email(validator, &key_path, email),
        }
    }
}

fn check_email(validator: &mut SpecValidator, key_path: &KeyPath, email: &Email) {
    let example = "for example \"ops@example.com\"";
    if let Some(to) = email.to.iter().find(|to| !is_mailbox(to)) {
        let problem = format!("`{to}` is not an e-mail address");
        validator.add_at(key_path.key("email"), problem).with_hint(example);
    }
    if email.to.is_empty() || email.to.len() > ADDRESSES_MAX {
        let problem = format!("an e-mail must have between 1 and {ADDRESSES_MAX} recipients");
        validator.add_at(key_path.key("email"), problem).with_hint(example);
    }
    if !is_mailbox(&email.from) {
        validator.add_at(key_path.key("from"), "this is not an e-mail address").with_hint(example);
    }

    let server = email.smtp.strip_prefix("smtp://").or_else(|| email.smtp.strip_prefix("smtps://"));
    if server.is_none_or(|server| check_authority(server).is_err()) {
        validator
            .add_at(key_path.key("smtp"), "this is not a valid mail server URL")
            .with_hint("for example \"smtp://mail.example.com:587\", or \"smtps://mail.example.com\"");
    }

    if email.username.is_some() != email.password.is_some() {
        let key = if email.username.is_some() { "username" } else { "password" };
        let problem = "`username` and `password` must be specified together";
        validator.add_at(key_path.key(key), problem);
    }
}

/// Whether this is an e-mail address, optionally with a display name: `Orca <orca@example.com>`.
fn is_mailbox(text: &str) -> bool {
    let Some((name, rest)) = text.split_once('<') else { return is_email_address(text) };
    let is_valid_name = name.chars().all(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    is_valid_name && name.len() <= ADDRESS_LENGTH_MAX && rest.strip_suffix('>').is_some_and(is_email_address)
}

fn is_http_url(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://")) else { return false };
    let host = rest.split(['/', '?']).next().unwrap_or_default();
    check_authority(host).is_ok()
        && text.len() <= ADDRESS_LENGTH_MAX
        && text.chars().all(|c| c.is_ascii_graphic() && !"\"\\<>".contains(c))
}

/// Whether this may be an HTTP URL. It can refer to secrets, so only the text before the first one is checked.
fn is_webhook_url(address: &Template) -> bool {
    let text = address.to_string();
    let Some((literal_prefix, _)) = text.split_once("${") else { return is_http_url(&text) };

    // A URL that starts with a secret, or has one as its host, can only be checked when it is used.
    // In both cases, the text before the secret is at most the scheme.
    let has_secret_host = "https://".starts_with(literal_prefix);
    has_secret_host || is_http_url(literal_prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mailbox_is_one_address_with_an_optional_display_name() {
        for valid in ["ops@example.com", "root@localhost", "Orca <orca@example.com>", "<root@localhost>"] {
            assert!(is_mailbox(valid), "{valid}");
        }
        for invalid in ["ops", "@example.com", "a@b, c@d", "Orca <orca>", "Orca <orca@example.com", "a\n<a@b.test>"] {
            assert!(!is_mailbox(invalid), "{invalid}");
        }
    }
}
