//! The hosts and path prefixes that route requests to a service, with their parsing and normalization.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::network::host_name::{HostError, host_name};
use crate::network::path;
use crate::network::path::PathProblem;
use crate::paths::PATH_LENGTH_MAX;

/// The host and path prefix that select a service. The ordering gives stable iteration and is not the precedence, which
/// [`route`](crate::route) defines.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Route {
    pub host: Host,
    /// A path prefix that starts with `/`, without the `*` it was written with. Matches whole segments: `/api`
    /// matches `/api` and `/api/x`, not `/apix`. `/` matches everything.
    pub path: String,
}

/// The host names that a route matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Host {
    /// One name, in lower case and without a port or a trailing dot.
    Exact(String),
    /// `*.example.com`, stored as `example.com`. It matches names with one or more additional labels in front.
    Wildcard(String),
    /// Any host that no other route matches. It is used if the service specifies no domain.
    Any,
}

impl FromStr for Host {
    type Err = HostError;

    /// Parses a domain in any case, optionally preceded by `*.`.
    fn from_str(text: &str) -> Result<Host, HostError> {
        match text.strip_prefix("*.") {
            Some(rest) => Ok(Host::Wildcard(host_name(rest)?)),
            None => Ok(Host::Exact(host_name(text)?)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("a path must start with `/`")]
    Relative,
    #[error("`*` is allowed only at the end of a path, after a `/`: `/api/*`")]
    Wildcard,
    #[error("a path can have at most {PATH_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("a path cannot contain `{0}`")]
    Character(char),
    #[error("a path cannot contain an empty segment, `.` or `..`")]
    DotOrEmptySegment,
    #[error("no request can match this path: {0}")]
    Unreachable(PathProblem),
}

/// Normalizes a path from a configuration file to a prefix: `/api`, `/api/` and `/api/*` all become `/api`.
pub fn path_prefix(text: &str) -> Result<String, PathError> {
    if !text.starts_with('/') {
        return Err(PathError::Relative);
    }
    if text.len() > PATH_LENGTH_MAX {
        return Err(PathError::TooLong(text.len()));
    }

    let prefix = text.strip_suffix("/*").or_else(|| text.strip_suffix('/')).unwrap_or(text);
    if prefix.contains('*') {
        return Err(PathError::Wildcard);
    }
    if let Some(invalid) = prefix.chars().find(|c| !is_path_character(*c)) {
        return Err(PathError::Character(invalid));
    }
    if prefix.split('/').skip(1).any(|part| part.is_empty() || is_dot_segment(part)) {
        return Err(PathError::DotOrEmptySegment);
    }

    // Requests are matched by their normalized path, so routes are stored normalized too.
    let resolved = path::resolve(prefix.as_bytes()).map_err(PathError::Unreachable)?;

    // A server may treat an escaped slash or backslash as a separator. The result is `Ok(None)` if there is neither.
    let has_hidden_separator = path::with_separators(&resolved) != Ok(None);
    if has_hidden_separator {
        return Err(PathError::Unreachable(PathProblem::HiddenSeparator));
    }

    let resolved = String::from_utf8_lossy(&resolved).into_owned();
    Ok(if resolved.is_empty() { "/".to_owned() } else { resolved })
}

/// Whether a request path may contain this character (RFC 3986, section 3.3). A route with any other would never match.
fn is_path_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "/-._~%!$&'()+,;=:@".contains(c)
}

/// Whether a path segment is `.` or `..`. As in a request, the text after `;` is parameters.
fn is_dot_segment(segment: &str) -> bool {
    matches!(segment.split(';').next(), Some("." | ".."))
}

/// Normalizes a path that matches only itself, such as `/old`. Unlike in a prefix, a trailing slash is significant.
pub fn exact_path(text: &str) -> Result<String, PathError> {
    let prefix = path_prefix(text)?;
    Ok(if text.ends_with('/') && prefix != "/" { format!("{prefix}/") } else { prefix })
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Exact(name) => f.write_str(name),
            Host::Wildcard(name) => write!(f, "*.{name}"),
            Host::Any => f.write_str("*"),
        }
    }
}

impl Route {
    /// The route that matches all paths of a host.
    pub fn all_paths_of(host: &str) -> Route {
        Route { host: Host::Exact(host.to_owned()), path: "/".to_owned() }
    }

    /// Whether it matches every request that the other one does.
    pub fn covers(&self, other: &Route) -> bool {
        let path = self.path.strip_suffix('/').unwrap_or(&self.path);
        let covers_path = other.path.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        covers_path && self.host.covers(&other.host)
    }
}

impl Host {
    /// Whether this matches every name that `other` matches.
    pub fn covers(&self, other: &Host) -> bool {
        match (self, other) {
            (Host::Any, _) => true,
            (Host::Wildcard(parent), Host::Exact(name)) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            (Host::Wildcard(parent), Host::Wildcard(name)) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            }
            (Host::Exact(name), Host::Exact(other_name)) => name == other_name,
            (Host::Wildcard(_), Host::Any) | (Host::Exact(_), Host::Any | Host::Wildcard(_)) => false,
        }
    }
}

/// Formats the route as in a configuration file: `/*` without a domain, `shop.example.com/api/*` with one.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host != Host::Any {
            write!(f, "{}", self.host)?;
        }
        write!(f, "{}/*", self.path.trim_end_matches('/'))
    }
}
