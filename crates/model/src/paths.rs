//! Syntax of file system paths and probe request paths.

use crate::template::SECRET_REFERENCE_PREFIX;

/// Maximum bytes of a path on disk (Linux, `PATH_MAX`).
pub const FILE_PATH_LENGTH_MAX: usize = 4095;
/// The maximum length of a route's path. A longer prefix is a mistake, and every request would be compared with it.
pub const PATH_LENGTH_MAX: usize = 512;

const SECRET_IN_PATH: &str = "secrets cannot be used in a path";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilePathError {
    #[error("the path must be absolute")]
    Relative,
    #[error("a path cannot contain control characters")]
    ControlCharacter,
    #[error("a path cannot contain `:`")]
    Colon,
    #[error("the path cannot contain an empty segment, `.`, `..` or a trailing slash")]
    NotCanonical,
    #[error("a path can have at most {FILE_PATH_LENGTH_MAX} bytes, this one has {0}")]
    TooLong(usize),
    #[error("{SECRET_IN_PATH}")]
    SecretReference,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestPathError {
    #[error("a path must start with `/`")]
    Relative,
    #[error("a path can have at most {} characters", PATH_LENGTH_MAX)]
    TooLong,
    #[error("{SECRET_IN_PATH}")]
    SecretReference,
    #[error("a path cannot contain `{0}`")]
    InvalidCharacter(char),
}

/// Checks that a path is absolute and canonical. Paths compared with `[policy] allow_host` must have only one spelling.
pub fn check_file_path(text: &str) -> Result<(), FilePathError> {
    if !text.starts_with('/') {
        return Err(FilePathError::Relative);
    }
    if text.len() > FILE_PATH_LENGTH_MAX {
        return Err(FilePathError::TooLong(text.len()));
    }
    if text.chars().any(char::is_control) {
        return Err(FilePathError::ControlCharacter);
    }
    if text.contains(SECRET_REFERENCE_PREFIX) {
        return Err(FilePathError::SecretReference);
    }
    // Docker treats `:` as the end of the path.
    if text.contains(':') {
        return Err(FilePathError::Colon);
    }
    if text != "/" && text[1..].split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(FilePathError::NotCanonical);
    }

    Ok(())
}

/// Whether `path` is `directory` or below it.
pub fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || directory == "/")
}

/// Checks a GET request target: a path with an optional query.
pub fn request_path(text: &str) -> Result<(), RequestPathError> {
    if !text.starts_with('/') {
        return Err(RequestPathError::Relative);
    }
    if text.len() > PATH_LENGTH_MAX {
        return Err(RequestPathError::TooLong);
    }
    if text.contains(SECRET_REFERENCE_PREFIX) {
        return Err(RequestPathError::SecretReference);
    }

    match text.chars().find(|c| !c.is_ascii_graphic() || *c == '#') {
        Some(invalid) => Err(RequestPathError::InvalidCharacter(invalid)),
        None => Ok(()),
    }
}
