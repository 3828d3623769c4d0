//! The parts of a webhook delivery that are stored: a push and its commit.

use serde::{Deserialize, Serialize};

use crate::git::repo::Branch;
use crate::time::Timestamp;

/// The length to which an author's name and the first line of a commit message are truncated.
pub const TEXT_LENGTH_MAX: usize = 80;

/// The details of a commit that are shown to users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Commit {
    /// The full hexadecimal commit ID.
    pub id: String,
    pub author: String,
    /// The first line of the commit message.
    pub subject: String,
    /// The commit time, by the committer's clock; zero if unknown.
    pub at: Timestamp,
}

impl Commit {
    /// Returns `None` if the ID is invalid. The author and subject are untrusted, so they are sanitized.
    pub fn new(id: &str, author: &str, subject: &str, at: Timestamp) -> Option<Commit> {
        if !is_commit_id(id) {
            return None;
        }

        let author = sanitize(author);
        let author = if author.is_empty() { "unknown".to_owned() } else { author };
        Some(Commit { id: id.to_owned(), author, subject: sanitize(subject), at })
    }

    /// The abbreviated ID, as `git log --oneline` shows it.
    pub fn short(&self) -> &str {
        &self.id[..7.min(self.id.len())]
    }
}

/// The first line of untrusted text, truncated and without unprintable characters.
fn sanitize(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    let printable = line.chars().filter(|c| c.is_alphanumeric() || c.is_ascii_graphic() || *c == ' ');
    printable.take(TEXT_LENGTH_MAX).collect::<String>().trim().to_owned()
}

/// Whether this is a SHA-1 or SHA-256 commit ID. Hosts send all zeros for a branch that did not exist or was deleted,
/// which is not a commit.
pub fn is_commit_id(id: &str) -> bool {
    let is_hex = id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    matches!(id.len(), 40 | 64) && is_hex && id.bytes().any(|byte| byte != b'0')
}

/// A push of commits to a branch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    pub branch: Branch,
    /// The name of the repository on its host, such as `myorg/infra`.
    pub repo: Option<String>,
    /// The head of the branch before the push.
    pub before: Option<String>,
    pub commit: Commit,
    /// The IDs of the commits that the push contains, oldest first.
    #[serde(rename = "with")]
    pub commit_ids: Vec<String>,
}
