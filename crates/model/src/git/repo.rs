//! Git repository URLs and branch names. Only values accepted here are passed to `git`: no local paths, no `ext::` or
//! `git://` transports, and nothing that could be parsed as an option.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::network::host_name::host_name;

/// The maximum length of a repository URL and of a branch name.
pub const REPO_LENGTH_MAX: usize = 500;

/// The host for the short form `owner/name`.
const SHORT_HOST: &str = "github.com";

/// A repository: an `https://`, `http://` or `ssh://` URL, or `git@host:path`. Stored as written, except for the GitHub
/// short form.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Repo {
    url: String,
    scheme: Scheme,
    host: String,
    port: Option<u16>,
    path: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Https,
    /// Only to hosts that an administrator has allowed.
    Http,
    Ssh,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepoError {
    #[error("`{0}` is not a Git repository; use `owner/name` for GitHub, or an https:// or ssh:// URL")]
    Malformed(String),
    #[error(
        "a repository URL must not contain a user name or password; store a token as a secret, \
             and refer to that secret"
    )]
    Password,
}

impl Repo {
    pub fn as_str(&self) -> &str {
        &self.url
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The host name, or the IP address without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Whether the host is that of the short form `owner/name`, so that the user may never have named it.
    pub fn has_default_host(&self) -> bool {
        self.host == SHORT_HOST
    }

    /// The part of the URL after the host, without a trailing slash.
    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn port(&self) -> u16 {
        self.port.unwrap_or(match self.scheme {
            Scheme::Https => 443,
            Scheme::Http => 80,
            Scheme::Ssh => 22,
        })
    }

    /// Whether both URLs refer to one repository, possibly with different protocols.
    pub fn is_same(&self, other: &Repo) -> bool {
        self.host == other.host && self.has_full_name(&other.path) && other.has_full_name(&self.path)
    }

    /// Whether the repository has this name on its Git host, such as `myorg/infra`. Hosts ignore case and a trailing
    /// `.git`.
    pub fn has_full_name(&self, full_name: &str) -> bool {
        let path = normalize_name(&self.path);
        let name = normalize_name(full_name);
        path == name || path.ends_with(&format!("/{name}"))
    }
}

impl FromStr for Repo {
    type Err = RepoError;

    fn from_str(text: &str) -> Result<Repo, RepoError> {
        if text.is_empty()
            || text.len() > REPO_LENGTH_MAX
            || text.starts_with('-')
            || !text.chars().all(is_url_character)
        {
            return Err(malformed(text));
        }

        let schemes = [("https://", Scheme::Https), ("http://", Scheme::Http), ("ssh://", Scheme::Ssh)];
        let with_scheme = schemes.into_iter().find_map(|(prefix, scheme)| Some((text.strip_prefix(prefix)?, scheme)));
        let (url, scheme, authority, path) = match with_scheme {
            Some((rest, scheme)) => {
                let (authority, path) = rest.split_once('/').ok_or_else(|| malformed(text))?;
                (text.to_owned(), scheme, authority, path)
            }
            None if text.contains("://") || text.contains("::") => return Err(malformed(text)),
            // `git@host:path`, as hosts show it.
            None => match text.split_once(':') {
                Some((authority, path)) if authority.contains('@') => (text.to_owned(), Scheme::Ssh, authority, path),
                Some(_) => return Err(malformed(text)),
                None if text.split('/').count() == 2 => {
                    (format!("https://{SHORT_HOST}/{text}"), Scheme::Https, SHORT_HOST, text)
                }
                None => return Err(malformed(text)),
            },
        };

        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        match (scheme, user) {
            (_, None) => {}
            (Scheme::Ssh, Some(user)) if !user.contains(':') && !user.starts_with('-') && !user.is_empty() => {}
            (Scheme::Ssh | Scheme::Https | Scheme::Http, Some(_)) => return Err(RepoError::Password),
        }

        let (host, port) = parse_host_and_port(host).ok_or_else(|| malformed(text))?;

        let path = path.trim_end_matches('/');
        if !path.trim_start_matches('/').split('/').all(is_path_segment) || path.contains(['@', '[', ']', ':']) {
            return Err(malformed(text));
        }

        Ok(Repo { scheme, host, port, path: path.to_owned(), url })
    }
}

fn normalize_name(text: &str) -> String {
    text.trim_matches('/').trim_end_matches(".git").to_ascii_lowercase()
}

/// The error for text that is not a repository. It quotes at most 100 characters, without control characters.
fn malformed(text: &str) -> RepoError {
    RepoError::Malformed(text.chars().filter(|c| !c.is_control()).take(100).collect())
}

fn is_url_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-~/+%:@[]".contains(c)
}

fn is_path_segment(part: &str) -> bool {
    !part.is_empty() && part != "." && part != ".." && !part.starts_with('-')
}

fn parse_host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (address, rest) = rest.split_once(']')?;
            address.parse::<std::net::Ipv6Addr>().ok()?;
            (address, rest.strip_prefix(':').or_else(|| rest.is_empty().then_some(""))?)
        }
        None => text.split_once(':').unwrap_or((text, "")),
    };

    let port = if port.is_empty() { None } else { Some(port.parse().ok().filter(|port| *port != 0)?) };
    let is_host = host.parse::<std::net::IpAddr>().is_ok() || host_name(&host.to_ascii_lowercase()).is_ok();
    is_host.then(|| (host.to_ascii_lowercase(), port))
}

impl TryFrom<String> for Repo {
    type Error = RepoError;
    fn try_from(text: String) -> Result<Repo, RepoError> {
        text.parse()
    }
}

impl From<Repo> for String {
    fn from(repo: Repo) -> String {
        repo.url
    }
}

impl fmt::Display for Repo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Debug for Repo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// A branch name that `git check-ref-format --branch` accepts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Branch(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this is not a valid branch name, such as main or release/1.2")]
pub struct BranchError;

impl Branch {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for Branch {
    fn default() -> Branch {
        Branch("main".to_owned())
    }
}

impl FromStr for Branch {
    type Err = BranchError;

    fn from_str(text: &str) -> Result<Branch, BranchError> {
        let is_branch = text.len() <= REPO_LENGTH_MAX
            && text.chars().all(is_branch_character)
            && text.split('/').all(is_branch_segment)
            && !text.contains("..")
            && !text.contains("@{")
            && !text.starts_with('-')
            && !text.ends_with('.')
            && text != "@";
        if is_branch { Ok(Branch(text.to_owned())) } else { Err(BranchError) }
    }
}

fn is_branch_character(c: char) -> bool {
    !c.is_control() && !" ~^:?*[\\".contains(c)
}

fn is_branch_segment(part: &str) -> bool {
    !part.is_empty() && !part.starts_with('.') && !part.ends_with(".lock")
}

impl TryFrom<String> for Branch {
    type Error = BranchError;
    fn try_from(text: String) -> Result<Branch, BranchError> {
        text.parse()
    }
}

impl From<Branch> for String {
    fn from(branch: Branch) -> String {
        branch.0
    }
}

impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_is_parsed_from_the_short_form_or_a_url() {
        for (text, url, host, port) in [
            ("myorg/infra", "https://github.com/myorg/infra", "github.com", 443),
            ("https://git.example.com:8443/a/b.git", "https://git.example.com:8443/a/b.git", "git.example.com", 8443),
            ("http://127.0.0.1:3000/a/b.git", "http://127.0.0.1:3000/a/b.git", "127.0.0.1", 3000),
            ("git@github.com:myorg/infra.git", "git@github.com:myorg/infra.git", "github.com", 22),
            ("ssh://git@[2001:db8::1]:2222/a/b", "ssh://git@[2001:db8::1]:2222/a/b", "2001:db8::1", 2222),
        ] {
            let repo: Repo = text.parse().unwrap();
            assert_eq!((repo.as_str(), repo.host(), repo.port()), (url, host, port), "{text}");
        }

        assert!("myorg/infra".parse::<Repo>().unwrap().has_full_name("MyOrg/infra"));
        assert!("git@gitlab.com:a/b/c.git".parse::<Repo>().unwrap().has_full_name("a/b/c"));
        assert!(!"myorg/infra".parse::<Repo>().unwrap().has_full_name("other/infra"));
    }

    #[test]
    fn local_paths_other_transports_and_options_are_rejected() {
        for text in [
            "",
            "infra",
            "a/b/c",
            "/srv/git/a.git",
            "../a/b",
            "./a",
            "file:///srv/git/a.git",
            "git://example.com/a/b",
            "ext::sh -c id",
            "ext::id/b",
            "--upload-pack=id/b",
            "-a/b",
            "https://example.com",
            "https://example.com/a/../b",
            "https://example.com/a/$(id)",
            "https://example.com/a b",
            "ssh://-oProxyCommand=id/a",
            "ssh://-l@example.com/a",
            "git@-host:a/b",
            "https://example.com:0/a/b",
            "https://ex\u{e4}mple.com/a/b",
            "https://example.com/a\nb",
        ] {
            assert!(text.parse::<Repo>().is_err(), "{text}");
        }

        assert_eq!("https://u:pw@example.com/a/b".parse::<Repo>(), Err(RepoError::Password));
    }

    #[test]
    fn every_branch_name_that_git_accepts_is_valid() {
        for text in [
            "feat(auth)/login",
            "q&a",
            "don't-crash",
            "a\"b",
            "$(id)",
            "a;b|c",
            "{a}",
            "a]",
            "a/-b",
            "v1./a",
            "\u{1f680}",
        ] {
            assert_eq!(text.parse::<Branch>().unwrap().as_str(), text);
        }

        for text in ["a@{b", "a.", "a//b", "a/.b", "a.lock/b", "a\\b", "a[b", "a?", "a\u{7f}"] {
            assert_eq!(text.parse::<Branch>(), Err(BranchError), "{text}");
        }
    }

    #[test]
    fn a_branch_name_cannot_be_an_option_or_a_path() {
        for text in ["main", "release/1.2", "f\u{fc}r-alle", "a_b"] {
            assert!(text.parse::<Branch>().is_ok(), "{text}");
        }
        for text in ["", "-f", "a..b", "/a", "a/", "a b", "a:b", "a.lock", ".a", "@", "a\n", "a~1", "a^", "a*"] {
            assert!(text.parse::<Branch>().is_err(), "{text}");
        }
    }
}
