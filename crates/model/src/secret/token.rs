//! The ID, name, role and hash of an API token. A name appears in events and logs, so it must not resemble a reserved one.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::OpaqueBytes;
use crate::event::Actor;

/// The length of a [`TokenId`]. Its 40 bits make a collision among the few tokens of a cluster negligible.
pub const TOKEN_ID_LENGTH: usize = 8;

/// The public part of a token, which may be shown, logged and listed. The secret part has no type here.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId(Box<str>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a token ID has {TOKEN_ID_LENGTH} characters from a-z and 0-9")]
pub struct TokenIdError;

impl TokenId {
    /// The accepted syntax.
    pub const PATTERN: &str = "^[a-z0-9]{8}$";

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for TokenId {
    type Err = TokenIdError;
    fn from_str(text: &str) -> Result<TokenId, TokenIdError> {
        let has_valid_characters = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        if text.len() == TOKEN_ID_LENGTH && has_valid_characters { Ok(TokenId(text.into())) } else { Err(TokenIdError) }
    }
}

impl TryFrom<String> for TokenId {
    type Error = TokenIdError;
    fn try_from(text: String) -> Result<TokenId, TokenIdError> {
        text.parse()
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> String {
        id.0.into()
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The permissions of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Can only attach, list and detach domains.
    Domains,
    /// Can read everything except secrets.
    Viewer,
    /// Can change services and secrets.
    Deployer,
    /// Has all permissions.
    Admin,
}

/// The maximum length of a [`TokenName`].
pub const TOKEN_NAME_LENGTH_MAX: usize = 63;

/// The name under which a token's holder appears in events and logs. Tokens from older releases may have arbitrary
/// names; [`display_token_name`] formats those.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenName(Box<str>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenNameError {
    #[error("a token name cannot be empty")]
    Empty,
    #[error("a token name can have at most {TOKEN_NAME_LENGTH_MAX} characters, but this one has {0}")]
    TooLong(usize),
    #[error("a token name can contain only a-z, 0-9, dots, hyphens and underscores, not {}", describe_character(*.0))]
    Character(char),
    #[error("a token name must start and end with a letter or digit; {0:?} does not")]
    InvalidFirstOrLastCharacter(String),
    #[error("the token name `{name}` could be mistaken for {owner}")]
    ResemblesReserved { name: String, owner: &'static str },
}

/// The reserved names, each with a description of its owner. Only the token created at bootstrap is called `admin`.
const RESERVED_NAMES: &[(&str, &str)] = &[
    ("orca", "the cluster itself"),
    ("admin", "the administrator"),
    ("administrator", "the administrator"),
    ("root", "the administrator"),
    ("system", "the cluster itself"),
    ("anonymous", "an unauthenticated client"),
    ("nobody", "an unauthenticated client"),
    ("deployer", "a role"),
    ("viewer", "a role"),
];

/// Formats a character for an error message, as a code point if it could be mistaken for another.
fn describe_character(c: char) -> String {
    if c.is_ascii_graphic() || c == ' ' { format!("`{c}`") } else { format!("U+{:04X}", u32::from(c)) }
}

impl TokenName {
    /// The syntax that [`new`](TokenName::new) accepts, without the length limit and the reserved names.
    pub const PATTERN: &str = "^[a-z0-9]([a-z0-9._-]*[a-z0-9])?$";

    pub fn new(text: &str) -> Result<TokenName, TokenNameError> {
        if text.is_empty() {
            return Err(TokenNameError::Empty);
        }
        if let Some(invalid) = text.chars().find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-')) {
            return Err(TokenNameError::Character(invalid));
        }
        if text.len() > TOKEN_NAME_LENGTH_MAX {
            return Err(TokenNameError::TooLong(text.len()));
        }

        if !text.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !text.ends_with(|c: char| c.is_ascii_alphanumeric())
        {
            return Err(TokenNameError::InvalidFirstOrLastCharacter(text.to_owned()));
        }

        if let Some(owner) = impersonated_owner(text) {
            return Err(TokenNameError::ResemblesReserved { name: text.to_owned(), owner });
        }

        Ok(TokenName(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The owner of the reserved name that this name resembles, if any. `0rca`, `or-ca` and `adm1n` all resemble one.
fn impersonated_owner(name: &str) -> Option<&'static str> {
    let normalized = normalize(name);
    RESERVED_NAMES.iter().find(|(reserved, _)| normalize(reserved) == normalized).map(|(_, owner)| *owner)
}

fn normalize(name: &str) -> String {
    name.chars().filter_map(normalize_character).collect()
}

/// Maps characters that look alike to one letter, and separators to `None`.
fn normalize_character(c: char) -> Option<char> {
    Some(match c.to_ascii_lowercase() {
        '.' | '_' | '-' | ' ' => return None,
        '0' => 'o',
        '1' | 'l' | '|' | '!' => 'i',
        '3' => 'e',
        '4' => 'a',
        '5' => 's',
        other => other,
    })
}

/// Formats a token's name for display. A name from an older release that has unusual characters or resembles a reserved
/// name is escaped, quoted and followed by the token's ID.
pub fn display_token_name(name: &str, id: &str) -> String {
    let is_printable =
        name.chars().all(|c| c.is_ascii_graphic() || c == ' ') && name.trim() == name && !name.is_empty();
    // The first token of each cluster is named `admin`.
    if is_printable && (name == "admin" || impersonated_owner(name).is_none()) {
        return name.to_owned();
    }
    format!("{name:?} (token {id})")
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Actor::Token { id, name } => f.write_str(&display_token_name(name, id)),
            Actor::Push { webhook, commit, author } => {
                let short = commit.get(..7).unwrap_or(commit);
                write!(f, "{author}, commit {short} (webhook {webhook})")
            }
            Actor::Orca => f.write_str("orca"),
        }
    }
}

/// The SHA-256 of a token's secret, which is its only stored form. It needs no salt or stretching, because the secret
/// is 256 random bits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenHash(pub OpaqueBytes);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_token_name_cannot_resemble_a_reserved_name() {
        for name in ["ci", "anna", "shop.deploys", "a", "node-1", "x_y", "7", &"a".repeat(63)] {
            assert_eq!(TokenName::new(name).unwrap().as_str(), name);
        }

        for name in
            ["orca", "admin", "viewer", "deployer", "0rca", "or-ca", "o.r.c.a", "adm1n", "admln", "r00t", "system"]
        {
            assert!(matches!(TokenName::new(name), Err(TokenNameError::ResemblesReserved { .. })), "{name}");
        }

        for name in [
            "",
            " ci",
            "ci ",
            "Ci",
            "c i",
            "-ci",
            "ci-",
            ".ci",
            "ci.",
            "_",
            "\u{202e}acro",
            "or\u{200b}ca",
            "\u{43e}rca",
            "ci\n",
            "admin\u{0}",
            "\u{feff}",
            "\u{3000}",
            "\u{ff4f}rca",
            "c\u{301}i",
            &"a".repeat(64),
        ] {
            let message = TokenName::new(name).unwrap_err().to_string();
            assert!(message.is_ascii() && !message.contains('\n'), "{message}");
        }
    }

    #[test]
    fn a_misleading_legacy_token_name_is_displayed_with_quotes_and_its_id() {
        for name in ["ci", "CI", "Anna Berg", "anna@shop.example", "admin"] {
            assert_eq!(display_token_name(name, "abcd1234"), name);
        }

        for (name, shown) in [
            ("orca", "\"orca\" (token abcd1234)"),
            ("Admin", "\"Admin\" (token abcd1234)"),
            (" admin", "\" admin\" (token abcd1234)"),
            ("or\u{200b}ca", "\"or\\u{200b}ca\" (token abcd1234)"),
            ("\u{202e}nimda", "\"\\u{202e}nimda\" (token abcd1234)"),
            ("a\nb", "\"a\\nb\" (token abcd1234)"),
            ("", "\"\" (token abcd1234)"),
        ] {
            assert_eq!(display_token_name(name, "abcd1234"), shown);
        }
    }
}
