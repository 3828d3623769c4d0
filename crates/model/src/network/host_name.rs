//! The syntax of host names.

/// The maximum length of a host name in its text form (RFC 1035, section 2.3.4).
pub const HOST_LENGTH_MAX: usize = 253;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error("a domain cannot be empty")]
    Empty,
    #[error("a domain must be a host name only, without `{0}`")]
    NotOnlyAName(&'static str),
    #[error("a domain can have at most {HOST_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("a domain cannot end with a dot or have an empty label")]
    EmptyLabel,
    #[error("a domain label can have at most 63 characters; `{0}` is longer")]
    LabelTooLong(String),
    #[error("the domain label `{0}` cannot start or end with a hyphen")]
    Hyphen(String),
    #[error("a domain can contain only a-z, 0-9, hyphens and dots, not `{0}`")]
    Character(char),
    #[error("`*` is allowed only as the first label of a domain: `*.example.com`")]
    Wildcard,
}

/// Validates a host name for use in a `Host` header, and returns it in lower case.
pub fn host_name(text: &str) -> Result<String, HostError> {
    if text.is_empty() {
        return Err(HostError::Empty);
    }

    for delimiter in ["://", "/", ":"] {
        if text.contains(delimiter) {
            return Err(HostError::NotOnlyAName(delimiter));
        }
    }

    if text.contains('*') {
        return Err(HostError::Wildcard);
    }
    if let Some(invalid) = text.chars().find(|c| !matches!(c, 'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '.')) {
        return Err(HostError::Character(invalid));
    }
    if text.len() > HOST_LENGTH_MAX {
        return Err(HostError::TooLong(text.len()));
    }

    for label in text.split('.') {
        if label.is_empty() {
            return Err(HostError::EmptyLabel);
        }
        if label.len() > crate::id::LABEL_LENGTH_MAX {
            return Err(HostError::LabelTooLong(label.to_owned()));
        }
        if label.starts_with('-') || label.ends_with('-') {
            return Err(HostError::Hyphen(label.to_owned()));
        }
    }

    Ok(text.to_ascii_lowercase())
}
