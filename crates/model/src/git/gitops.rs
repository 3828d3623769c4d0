//! `[gitops]` in cluster.toml: the repository to poll, and the Git hosts that webhooks may use.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::repo::{Branch, Repo, Scheme};
use crate::collections::SortedSet;
use crate::secret::SecretName;

/// The `[gitops]` settings. An absent table is equivalent to an empty one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GitOps {
    /// Polled without a webhook, for clusters that no Git host can reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repo: Option<Repo>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<Branch>,
    /// A directory of the repository, in place of its root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_secs: Option<u32>,
    /// The secret with which a private repository is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<SecretName>,
    /// Whether a push removes services that are no longer in their project's file. It also applies to webhooks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prune: bool,
    /// Hosts that may have a private address and use plain HTTP.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub allow_hosts: SortedSet<String>,
}

impl GitOps {
    /// The default polling interval.
    pub const INTERVAL: Duration = Duration::from_secs(60);
    /// Git hosts limit the request rate.
    pub const INTERVAL_SECS_MIN: u32 = 5;
    pub const ALLOW_HOSTS_MAX: usize = 50;

    pub fn interval(&self) -> Duration {
        self.interval_secs.map_or(GitOps::INTERVAL, |secs| Duration::from_secs(u64::from(secs)))
    }

    /// Whether an administrator has allowed this host, regardless of its address.
    pub fn allows(&self, host: &str) -> bool {
        self.allow_hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(host))
    }

    /// The reason why this repository is refused, if any.
    pub fn rejection_reason(&self, repo: &Repo) -> Option<String> {
        let is_unencrypted = repo.scheme() == Scheme::Http && !self.allows(repo.host());
        is_unencrypted.then(|| {
            format!(
                "{repo} is not encrypted; use https://, or have an administrator add \"{}\" to \
                     `allow_hosts` under [gitops] in cluster.toml",
                repo.host()
            )
        })
    }
}

/// Normalizes a repository directory: `./services/` becomes `services`. Returns `None` for the root.
pub fn normalize_directory(path: &str) -> Option<&str> {
    let path = path.trim_start_matches("./").trim_end_matches('/');
    (!path.is_empty() && path != ".").then_some(path)
}

/// Checks that a path names a directory within a repository.
pub fn check_directory(path: &str) -> Result<(), &'static str> {
    let has_valid_characters = path.len() <= 500 && !path.contains('\\') && !path.chars().any(char::is_control);
    match has_valid_characters && path.split('/').all(is_directory_name) {
        true => Ok(()),
        false => Err("this is not a directory within the repository, such as clusters/prod"),
    }
}

fn is_directory_name(part: &str) -> bool {
    !part.is_empty() && part != "." && part != ".." && !part.eq_ignore_ascii_case(".git")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_dot_and_a_trailing_slash_are_removed_from_a_directory() {
        for (text, path) in [
            ("./services/", Some("services")),
            ("clusters/prod", Some("clusters/prod")),
            (".", None),
            ("./", None),
            ("../x", Some("../x")),
        ] {
            assert_eq!(normalize_directory(text), path, "{text}");
        }
        assert!(
            check_directory("services").is_ok() && check_directory("../x").is_err() && check_directory("/etc").is_err()
        );
    }
}
