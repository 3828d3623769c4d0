//! Backup configuration: the repository, schedule and retention in `[backup]` of cluster.toml, and the per-service
//! preparation in `[service.backup]`. Backups are snapshots in a restic repository, and a *drill* is a test restore.
//!
//! WAL archiving and standbys must know which volume has the data of a PostgreSQL server, so this module also finds
//! that volume. The *official images* are Docker Hub's `postgres` images.

mod period;

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::period::{InvalidPeriod, RetentionPeriod};
use crate::resource::Memory;
use crate::template::Template;

/// The cluster's backup settings. Only an administrator can set them, so the repository location is unrestricted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    pub repository: Repository,
    /// The region of an S3 repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<Template>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<Template>,
    /// When all volumes are backed up; see [`cron`](crate::spec::cron). The default is every day at 3:00 UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// `schedule = false`: backups are created only on request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unscheduled: bool,
    /// The schedule for test restores of the newest backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<String>,
    /// If empty, only the backups of the default schedule are deleted.
    #[serde(default, skip_serializing_if = "RetentionPolicy::keeps_everything")]
    pub keep: RetentionPolicy,
    /// Patterns as in `.gitignore`, relative to each volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// The longest time for which a backup pauses a container. The default is [`PAUSE`](BackupSettings::PAUSE).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Duration>,
    /// The user accepts backups that only the node with the volume can read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_local: bool,
    /// `images = false`: local images are not backed up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_images: bool,
}

/// The location of a restic repository, in `restic` syntax.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Repository {
    /// An absolute path on each node that has a volume to back up.
    Directory(String),
    S3 {
        /// `https://s3.example.com`
        endpoint: String,
        bucket: String,
        /// Without slashes around it; empty if the bucket itself is the repository.
        prefix: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepositoryError {
    #[error("`{0}` must be an absolute path or start with `s3:`")]
    Unknown(String),
    #[error("`{0}` does not specify a bucket")]
    NoBucket(String),
    #[error("`{0}` contains characters that are not allowed in a URL")]
    Character(String),
}

/// Snapshot retention per volume, as in `restic forget`: the newest snapshot of each of the last N days, weeks and so
/// on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RetentionPolicy {
    /// The number of newest snapshots that are kept regardless of their age.
    pub last: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
    /// Keeps all snapshots of this period, which ends at the newest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within: Option<RetentionPeriod>,
}

/// `[service.backup]`: the commands and limits for backing up the volumes of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceBackup {
    /// Runs in a replica before its volumes are read, such as a database's dump into the volume. May be empty.
    #[serde(rename = "before")]
    pub pre_backup_command: Vec<String>,
    /// Overrides [`BackupSettings::pause`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Duration>,
    /// The user accepts a backup in which files were rewritten or deleted while they were copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_inconsistent: bool,
    /// The command that verifies a test restore (a drill). It runs in a temporary container that has the restored
    /// volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub check: Vec<String>,
    /// The default is [`CHECK_TIMEOUT`](ServiceBackup::CHECK_TIMEOUT).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_timeout: Option<Duration>,
    /// `enabled = false`: the user accepts that the volumes are not backed up with this service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "disabled")]
    pub is_disabled: bool,
    /// `archive_wal = true`: the service is a PostgreSQL server whose [WAL is archived](crate::postgres::wal).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archives_wal: bool,
    /// The limit on WAL that waits on the node to be archived. The default is
    /// [`WAL_SPOOL_MAX`](ServiceBackup::WAL_SPOOL_MAX).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_spool_max: Option<Memory>,
}

impl ServiceBackup {
    /// The default of `check_timeout`.
    pub const CHECK_TIMEOUT: Duration = Duration::from_secs(5 * 60);
    /// The check is bounded, because other backups wait until a drill has finished.
    pub const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(6 * 60 * 60);
    /// The default of `wal_spool_max`, which equals PostgreSQL's default of `max_wal_size`.
    pub const WAL_SPOOL_MAX: Memory = Memory(1 << 30);
    /// The minimum of `wal_spool_max`: one WAL segment of the default size.
    pub const WAL_SPOOL_MIN: Memory = Memory(16 << 20);
}

impl BackupSettings {
    /// The default of `pause`.
    pub const PAUSE: Duration = Duration::from_secs(5);
    pub const PAUSE_MAX: Duration = Duration::from_secs(10 * 60);
    /// The default region of S3 repositories, which most non-Amazon servers also use.
    pub const REGION: &str = "us-east-1";

    /// The default of `schedule`.
    pub const SCHEDULE: &str = "0 3 * * *";

    pub fn effective_schedule(&self) -> Option<&str> {
        self.schedule.as_deref().or((!self.is_unscheduled).then_some(BackupSettings::SCHEDULE))
    }

    /// The global secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        [&self.access_key, &self.secret_key].into_iter().flatten().flat_map(Template::secrets)
    }
}

impl RetentionPolicy {
    /// The default age below which no backup is deleted. Without it, a backup of corrupt data would replace the good
    /// one of the same day before an operator notices.
    const AGE_MIN: Duration = Duration::from_secs(48 * 60 * 60);

    /// The policy for the backups of the default schedule, if the settings have none.
    pub const OF_DEFAULT_SCHEDULE: RetentionPolicy =
        RetentionPolicy { last: 0, hourly: 0, daily: 7, weekly: 4, monthly: 6, yearly: 0, within: None };

    /// Whether nothing is to be deleted.
    pub fn keeps_everything(&self) -> bool {
        // A period of zero is the same as none.
        let within = self.within.filter(|period| !period.is_zero());
        RetentionPolicy { within, ..*self } == RetentionPolicy::default()
    }

    /// Whether `last` is the only rule. A node with an earlier release of Orca applies any other policy differently.
    pub fn has_only_last(&self) -> bool {
        self.last > 0 && *self == RetentionPolicy { last: self.last, ..RetentionPolicy::default() }
    }

    /// The age below which no backup is deleted. A shorter `within` lowers the default, and a policy that has only
    /// `last` has no minimum.
    pub fn age_min(&self) -> Duration {
        match self.within {
            None if self.has_only_last() => Duration::ZERO,
            None => RetentionPolicy::AGE_MIN,
            // Calendar units count as their shortest length.
            Some(RetentionPeriod { years, months, days, hours, seconds }) => {
                let days = u64::from(years) * 365 + u64::from(months) * 28 + u64::from(days);
                let period = Duration::from_secs((days * 24 + u64::from(hours)) * 60 * 60 + u64::from(seconds));
                period.min(RetentionPolicy::AGE_MIN)
            }
        }
    }
}

impl Repository {
    /// The path, unless it is in a bucket.
    pub fn directory(&self) -> Option<&str> {
        match self {
            Repository::Directory(path) => Some(path),
            Repository::S3 { .. } => None,
        }
    }

    /// Whether this is a local directory, in which case each node that writes to it may have a separate repository.
    pub fn is_directory(&self) -> bool {
        matches!(self, Repository::Directory(_))
    }

    /// Whether this is an S3 server on a loopback address, which is a different server on each node.
    pub fn is_loopback(&self) -> bool {
        let Repository::S3 { endpoint, .. } = self else { return false };
        let authority = endpoint.split_once("://").map_or(endpoint.as_str(), |(_, authority)| authority);
        // An IPv6 address is in brackets, as in `[::1]:9000`.
        let host = match authority.strip_prefix('[') {
            Some(bracketed) => bracketed.split(']').next(),
            None => authority.split(':').next(),
        };

        host.is_some_and(|host| {
            host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        })
    }
}

impl FromStr for Repository {
    type Err = RepositoryError;

    /// Parses `/DIRECTORY` or `s3:[SCHEME://]HOST/BUCKET[/PREFIX]`.
    fn from_str(text: &str) -> Result<Repository, RepositoryError> {
        if text.starts_with('/') {
            return match text.trim_end_matches('/') {
                "" => Err(RepositoryError::Unknown(text.to_owned())),
                path => Ok(Repository::Directory(path.to_owned())),
            };
        }

        let address = text.strip_prefix("s3:").ok_or_else(|| RepositoryError::Unknown(text.to_owned()))?;
        if !address.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '?' | '#' | '@' | '%' | '\\')) {
            return Err(RepositoryError::Character(text.to_owned()));
        }

        let (scheme, rest) = match address.split_once("://") {
            Some((scheme @ ("https" | "http"), rest)) => (scheme, rest),
            Some(_) => return Err(RepositoryError::Unknown(text.to_owned())),
            None => ("https", address),
        };
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_matches('/');
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if host.is_empty() || bucket.is_empty() {
            return Err(RepositoryError::NoBucket(text.to_owned()));
        }

        let endpoint = format!("{scheme}://{host}");
        let prefix = prefix.trim_matches('/').to_owned();
        Ok(Repository::S3 { endpoint, bucket: bucket.to_owned(), prefix })
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Repository::Directory(path) => f.write_str(path),
            Repository::S3 { endpoint, bucket, prefix } if prefix.is_empty() => write!(f, "s3:{endpoint}/{bucket}"),
            Repository::S3 { endpoint, bucket, prefix } => write!(f, "s3:{endpoint}/{bucket}/{prefix}"),
        }
    }
}

impl TryFrom<String> for Repository {
    type Error = RepositoryError;
    fn try_from(text: String) -> Result<Repository, RepositoryError> {
        text.parse()
    }
}

impl From<Repository> for String {
    fn from(repository: Repository) -> String {
        repository.to_string()
    }
}

/// Whether arguments that are appended to this command line become options of a PostgreSQL server. The entry point of
/// the official images, `docker-entrypoint.sh`, starts a server if it has no arguments or only options.
pub fn is_postgres_command(words: &[String]) -> bool {
    // The options belong to the last word before them, as in `tini -- postgres -c fsync=off`.
    let before_options = words.iter().take_while(|word| !word.starts_with('-') || *word == "--");
    let Some(program) = before_options.last() else {
        // A command with only options, such as `-c fsync=off`, passes them to the image's entry point.
        return !words.is_empty();
    };

    let file_name = program.rsplit('/').next().unwrap_or_default();
    matches!(file_name, "postgres" | "docker-entrypoint.sh")
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalize(text: &str) -> String {
        text.parse::<Repository>().unwrap().to_string()
    }

    #[test]
    fn repositories_are_formatted_in_restic_syntax() {
        for text in ["/mnt/backups", "s3:https://s3.example.com/orca", "s3:http://10.0.0.5:9000/orca/prod/a"] {
            assert_eq!(normalize(text), text);
        }
        assert_eq!(normalize("/mnt/backups/"), "/mnt/backups");
        assert_eq!(normalize("s3:s3.amazonaws.com/orca/"), "s3:https://s3.amazonaws.com/orca");
        for text in ["", "/", "backups", "s3:", "s3:https://host", "s3:https:///b", "s3:ftp://h/b", "s3:https://u@h/b"]
        {
            assert!(text.parse::<Repository>().is_err(), "{text}");
        }
    }
}
