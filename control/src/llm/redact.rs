//! Redacts secrets from text that leaves the cluster: the values in the vault, in their common encodings, and anything
//! that looks like a credential.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::hiding::{HIDDEN, json_escaped};
use orca_model::id::{Label, ServiceName};
use orca_model::secret::{SealedValue, SecretName};
use orca_model::state::{SecretRecord, State};
use orca_model::template::url_encoded;
use orca_model::terminal::strip_sequences;
use percent_encoding::percent_decode_str;
use zeroize::Zeroizing;

use crate::auth::Caller;
use crate::pki::vault::{Secret, Vault, VaultError};

/// A shorter value is replaced only as a whole word; otherwise `a` would be removed from every text.
const SUBSTRING_LENGTH_MIN: usize = 4;
/// Parts of a value, such as a line of a key, are also redacted if they have at least this many bytes.
const PART_LENGTH_MIN: usize = 8;
/// An alphanumeric run of this length is assumed to be machine-generated.
const TOKEN_LENGTH_MIN: usize = 32;

#[expect(missing_debug_implementations, reason = "opened secrets must not be printed")]
pub struct Redactor {
    /// The values to redact and their replacements, longest first, because one may contain another.
    values: Vec<(Zeroizing<String>, String)>,
}

impl Redactor {
    /// Creates a redactor for all of the cluster's secrets. Fails if one cannot be decrypted, because it could not be
    /// redacted.
    pub fn for_cluster(state: &State, vault: &Vault) -> Result<Redactor, VaultError> {
        Redactor::for_secrets(state, vault, |_| true)
    }

    /// Creates a redactor for the secrets that the services of the caller's projects can read.
    pub fn for_caller(state: &State, vault: &Vault, caller: &Caller) -> Result<Redactor, VaultError> {
        let previews = state.previews.iter().filter(|(project, _)| caller.can_see(project));
        let originals: SortedSet<&Label> = previews.map(|(_, preview)| &preview.from).collect();
        Redactor::for_secrets(state, vault, |name| match name.project() {
            Some(project) => caller.can_see(project) || originals.contains(project),
            None => name.is_global() || caller.projects.is_none(),
        })
    }

    fn for_secrets(
        state: &State,
        vault: &Vault,
        is_included: impl Fn(&SecretName) -> bool,
    ) -> Result<Redactor, VaultError> {
        let mut redactor = Redactor { values: Vec::new() };
        for (name, record) in state.secrets.iter().filter(|(name, _)| is_included(name)) {
            open_values(state, vault, name, record)?
                .iter()
                .for_each(|value| redactor.add_secret(name.name(), value.expose()));
        }
        Ok(redactor)
    }

    /// Creates a redactor for the secrets of a service's replicas. With those of other projects, a service could test
    /// a guess by logging it. The replacement has no name, which could be mistaken for that of a missing variable.
    pub fn for_service(state: &State, vault: &Vault, service: &ServiceName) -> Result<Redactor, VaultError> {
        let mut names = SortedSet::new();
        if let Some(deployed) = state.services.get(service) {
            let placed =
                state.placements_of(service).filter_map(|(_, placement)| deployed.revisions.get(&placement.revision));
            names.extend(placed.chain([deployed.target_record()]).flat_map(|record| record.spec.secrets()));
        }

        let mut redactor = Redactor { values: Vec::new() };
        for (name, record) in names.into_iter().filter_map(|name| state.secret(&service.project, name)) {
            open_values(state, vault, &name, record)?
                .iter()
                .for_each(|value| redactor.add_value(HIDDEN, value.expose()));
        }
        Ok(redactor)
    }

    fn add_secret(&mut self, name: &str, value: &[u8]) {
        self.add_value(&format!("[secret {name}]"), value);
    }

    fn add_value(&mut self, placeholder: &str, value: &[u8]) {
        let mut add = |text: &str| {
            if !text.is_empty() && !self.values.iter().any(|(known, _)| **known == text) {
                self.values.push((Zeroizing::new(text.to_owned()), placeholder.to_owned()));
            }
        };

        add(&STANDARD.encode(value));
        let text = Zeroizing::new(String::from_utf8_lossy(value).into_owned());
        let whole = text.trim();
        add(whole);
        add(&STANDARD.encode(whole));
        add(&url_encoded(value));
        add(&url_encoded(whole.as_bytes()));
        add(&json_escaped(whole));
        for line in whole.lines().map(str::trim).filter(|line| line.len() >= PART_LENGTH_MIN) {
            add(line);
        }

        // Database drivers print the password of a URL without the rest.
        if let Some((_, rest)) = whole.split_once("://")
            && let Some((user, _)) = rest.rsplit_once('@')
            && let Some((_, password)) = user.split_once(':')
        {
            add(password);
            add(&percent_decode_str(password).decode_utf8_lossy());
        }

        self.values.stable_sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    }

    /// The values that occur in the strings of a JSON text, also if terminal codes interrupt them. Only a whole value
    /// counts, because a match of its beginning would let the author of a log line guess it one character at a time.
    pub fn find_in_json(&self, json: &str) -> Vec<String> {
        let with_codes = json.replace("\\u001b", "\x1b");
        let without_codes = strip_sequences(&with_codes);
        self.find(|value| {
            let escaped = Zeroizing::new(json_escaped(value));
            json.contains(escaped.as_str()) || without_codes.contains(escaped.as_str())
        })
    }

    /// The whole values that occur in a text.
    pub fn find_in_text(&self, text: &str) -> Vec<String> {
        self.find(|value| text.contains(value))
    }

    fn find(&self, is_contained: impl Fn(&str) -> bool) -> Vec<String> {
        let values = self.values.iter().map(|(value, _)| value.as_str());
        values.filter(|value| value.len() >= SUBSTRING_LENGTH_MIN && is_contained(value)).map(str::to_owned).collect()
    }

    pub fn redact(&self, text: &str) -> String {
        redact_tokens(&redact_credentials(&self.replace_values(text)))
    }

    /// Leaves the words after `password:` and the like, which the diagnosis classifies and masks itself.
    pub fn redact_values(&self, text: &str) -> String {
        redact_tokens(&self.replace_values(text))
    }

    fn replace_values(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (value, placeholder) in &self.values {
            if text.contains(value.as_str()) {
                text = replace_value(&text, value, placeholder);
            }
            text = replace_truncated_value(&text, value, placeholder);
        }
        text
    }
}

/// Includes the previous value, which a replica may still have and log.
fn open_values(
    state: &State,
    vault: &Vault,
    name: &SecretName,
    record: &SecretRecord,
) -> Result<Vec<Secret>, VaultError> {
    let open = |value: &SealedValue| {
        let opened = vault.open_secret_value(state, name, value)?;
        opened.ok_or_else(|| VaultError::NoKey { key: value.key.clone(), name: name.clone() })
    };
    record.values().map(open).collect()
}

fn replace_value(text: &str, value: &str, placeholder: &str) -> String {
    if value.len() >= SUBSTRING_LENGTH_MIN {
        return text.replace(value, placeholder);
    }

    let mut clean = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(value) {
        let (before, from) = rest.split_at(at);
        let after = &from[value.len()..];
        let previous_char = before.chars().next_back().or_else(|| clean.chars().next_back());
        let is_word = !previous_char.is_some_and(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric);
        clean += before;
        clean += if is_word { placeholder } else { value };
        rest = after;
    }
    clean + rest
}

/// Stored events and log lines are truncated, so a text may end within a value. Fewer than `PART_LENGTH_MIN` bytes of
/// the value remain, plus the part of a URL before its password.
fn replace_truncated_value(text: &str, value: &str, placeholder: &str) -> String {
    let password_start = [("://", ":"), ("%3A%2F%2F", "%3A")].into_iter().find_map(|(scheme, colon)| {
        let user = value.find(scheme)? + scheme.len();
        Some(user + value[user..].find(colon)? + colon.len())
    });
    let prefix_length =
        value.ceil_char_boundary(PART_LENGTH_MIN.max(password_start.map_or(0, |password_start| password_start + 1)));
    let Some(prefix) = value.get(..prefix_length).filter(|_| prefix_length < value.len()) else {
        return text.to_owned();
    };

    let mut clean = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(prefix) {
        let from = &rest[at..];
        let matching = from.chars().zip(value.chars()).take_while(|(left, right)| left == right);
        let (part, after) = from.split_at(matching.map(|(c, _)| c.len_utf8()).sum());
        let is_truncated = after.chars().next().is_none_or(|next| matches!(next, '\n' | '…' | '"' | '`' | '\\'));
        clean += &rest[..at];
        clean += if is_truncated { placeholder } else { part };
        rest = after;
    }
    clean + rest
}

/// Redacts credentials such as `postgres://app:x@db` and `password=x`, regardless of their owner.
fn redact_credentials(text: &str) -> String {
    const NAMES: [&str; 10] =
        ["password", "passwd", "pwd", "secret", "token", "api_key", "apikey", "api-key", "authorization", "cookie"];

    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        // A value follows a separator directly after a name, or `Bearer `.
        let preceding = clean[clean.ceil_char_boundary(clean.len().saturating_sub(24))..].to_ascii_lowercase();
        let preceding = preceding.trim_end_matches(['"', '\'']);
        let is_value = matches!(c, '=' | ':') && NAMES.iter().any(|name| preceding.ends_with(name))
            || c == ' ' && (preceding.ends_with("bearer") || preceding.ends_with("authorization: basic"));

        if is_value {
            let value = rest[1..].trim_start_matches([' ', '"', '\'']);
            let skipped = rest.len() - value.len();
            let end = value.find(is_value_end).unwrap_or(value.len());
            clean += &rest[..skipped];
            let value_itself = &value[..end];
            let is_scheme = ["bearer", "basic"].contains(&value_itself.to_ascii_lowercase().as_str());
            // In `Authorization: Bearer x`, the value follows the scheme.
            let is_hidden = value_itself.starts_with('[') || value_itself.is_empty();
            clean += if is_scheme || is_hidden { value_itself } else { HIDDEN };
            rest = &value[end..];
            continue;
        }

        if let Some(inner) = rest.strip_prefix("://") {
            let end = inner.find(|c: char| is_value_end(c) || c == '/').unwrap_or(inner.len());
            if let Some((login, _)) = inner[..end].rsplit_once('@')
                && let Some((user, password)) = login.split_once(':')
            {
                clean += "://";
                clean += user;
                clean.push(':');
                clean += if password.starts_with('[') { password } else { HIDDEN };
                rest = &inner[login.len()..];
                continue;
            }
        }

        clean.push(c);
        rest = &rest[c.len_utf8()..];
    }
    clean
}

fn is_value_end(c: char) -> bool {
    c.is_whitespace() || matches!(c, '"' | '\'' | '`' | ',' | ';' | '&' | ')' | '}' | '<' | '>')
}

/// Redacts long runs of letters and digits: keys, session tokens, signatures.
fn redact_tokens(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|c| !is_token_char(c)).unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        let is_token = word.len() >= TOKEN_LENGTH_MIN
            && word.bytes().any(|byte| byte.is_ascii_digit())
            && word.bytes().any(|byte| byte.is_ascii_alphabetic());
        clean += if is_token { HIDDEN } else { word };
        let next = after.chars().next().map_or(0, char::len_utf8);
        clean += &after[..next];
        rest = &after[next..];
    }
    clean
}

fn is_token_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '+' | '=')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redactor(secrets: &[(&str, &str)]) -> Redactor {
        let mut redactor = Redactor { values: Vec::new() };
        secrets.iter().for_each(|(name, value)| redactor.add_secret(name, value.as_bytes()));
        redactor
    }

    #[test]
    fn only_whole_values_are_found_in_json() {
        let redactor = redactor(&[("DB", "postgres://app:hunter2@db/app"), ("ODD", "a \"b\" c"), ("PIN", "42")]);
        for (text, expected) in [
            ("login with hunter2 failed", vec!["hunter2"]),
            ("hun\x1b[1mter2\x1b[0m", vec!["hunter2"]),
            ("a \"b\" c", vec!["a \"b\" c"]),
            ("postgres://app:hunter", vec![]),
            ("42", vec![]),
        ] {
            assert_eq!(redactor.find_in_json(&serde_json::json!({ "text": text }).to_string()), expected, "{text}");
        }
    }

    #[test]
    fn a_secret_is_found_in_every_form_that_programs_print() {
        let redactor = redactor(&[
            ("DB", "postgres://app:p%40ss/word@db:5432/app"),
            ("KEY", "-----BEGIN KEY-----\nabcdefghijkl\n-----END KEY-----\n"),
            ("PIN", "42"),
            ("ODD", "a \"quoted\" canary"),
        ]);
        for (line, clean) in [
            ("cannot open postgres://app:p%40ss/word@db:5432/app now", "cannot open [secret DB] now"),
            ("login app / p@ss/word failed", "login app / [secret DB] failed"),
            ("bad key abcdefghijkl!", "bad key [secret KEY]!"),
            ("pin 42 of 1425", "pin [secret PIN] of 1425"),
            ("{\"v\":\"a \\\"quoted\\\" canary\"}", "{\"v\":\"[secret ODD]\"}"),
            ("q=a%20%22quoted%22%20canary", "q=[secret ODD]"),
        ] {
            assert_eq!(redactor.redact(line), clean);
        }
        let encoded = STANDARD.encode("a \"quoted\" canary");
        assert_eq!(redactor.redact(&encoded), "[secret ODD]");
    }

    #[test]
    fn a_secret_that_was_truncated_is_redacted() {
        let redactor = redactor(&[("KEY", "horse battery staple"), ("DB", "postgres://app:pass.word.1@db")]);
        for (text, clean) in [
            ("it said: horse battery sta", "it said: [secret KEY]"),
            ("\"horse battery…\" twice\nhorse battery\n", "\"[secret KEY]…\" twice\n[secret KEY]\n"),
            ("no horse battery here", "no horse battery here"),
            ("cannot open postgres://app:pass.wo", "cannot open [secret DB]"),
            ("it is postgres", "it is postgres"),
        ] {
            assert_eq!(redactor.redact(text), clean);
        }
    }

    #[test]
    fn credentials_that_are_not_in_the_vault_are_redacted() {
        let redactor = redactor(&[]);
        for (line, clean) in [
            ("mysql://root:hunter2@db/x is away", "mysql://root:[hidden]@db/x is away"),
            ("password=hunter2&user=app", "password=[hidden]&user=app"),
            ("{\"token\": \"abc\"}", "{\"token\": \"[hidden]\"}"),
            ("Authorization: Bearer abc.def", "Authorization: Bearer [hidden]"),
            ("key 0123456789abcdef0123456789abcdef.", "key [hidden]."),
            (
                "FATAL: password authentication failed for user \"app\"",
                "FATAL: password authentication failed for user \"app\"",
            ),
            ("GET http://api:8080/healthz -> status 500", "GET http://api:8080/healthz -> status 500"),
        ] {
            assert_eq!(redactor.redact(line), clean);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_secret_is_left_in_any_text(secret in "[a-zA-Z0-9:/@%é\" ]{4,40}", text in "\\PC{0,60}") {
            let redactor = redactor(&[("S", &secret)]);
            let secret = secret.trim();
            // The replacement text contains letters too, which could match the secret.
            if secret.len() >= SUBSTRING_LENGTH_MIN && !"[secret S][hidden]".contains(secret) {
                let clean = redactor.redact(&format!("{text}{secret}{text}"));
                assert!(!clean.contains(secret), "{clean}");
            }
        }
    }
}
