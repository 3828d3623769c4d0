//! Backups of volumes and of the cluster state: the replicated records and the schedule. The leader runs a backup
//! outside its main loop, one node at a time, and records the result with a [`BackupUpdate`].
//!
//! All times are wall-clock times, because schedules use the wall clock.
//!
//! Backups are stored in a *repository* in the format of `restic`, which is a directory or an S3 bucket. A *snapshot*
//! is one backup of one volume, and a *set* is the snapshots that one run took of a service's volumes. A *drill* is a
//! test restore of the newest backup. [*WAL*](wal) is PostgreSQL's write-ahead log, with which a snapshot can be
//! recovered to a later time.
//!
//! The cluster state holds two kinds of record about a volume. Its [`Record`] here has its latest backup results. Its
//! [`VolumeRecord`](crate::volume::VolumeRecord) has its identity and location, and is the one that is meant where a
//! volume "had a record".
//!
//! An "earlier release" is an older version of Orca, whose snapshots may still be in use. The serde names that differ from the Rust names
//! are the stored format, and must not change.

pub mod image;
pub mod incarnation;
pub mod path;
pub mod point_in_time;
pub mod repository;
pub mod spec;
pub mod state;
pub mod status;

use std::fmt;

use serde::{Deserialize, Serialize};

use self::image::{ImageBackup, ImageUpdate};
use self::spec::Repository;
use self::state::StateBackup;
use crate::collections::{SortedMap, SortedSet};
pub use crate::id::VolumeName;
use crate::id::{NodeId, ServiceName, VolumeId};
use crate::postgres::wal::{WalBase, WalRecord, WalUpdate};
use crate::secret::SealedValue;
use crate::shared::CowMap;
use crate::time::Timestamp;

/// The maximum stored length of a failure message, in characters.
pub const FAILURE_MESSAGE_LENGTH_MAX: usize = 1_000;
/// The displayed length of a snapshot ID, as in `restic`.
pub const SHORT_ID_LENGTH: usize = 8;

/// One backup of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Snapshot {
    /// The ID in the repository, in hexadecimal.
    pub id: String,
    pub volume: VolumeName,
    pub at: Timestamp,
    /// The total size of its files.
    pub bytes: u64,
    /// The bytes added to the repository.
    #[serde(rename = "added")]
    pub added_bytes: u64,
    /// After a restore: files that changed while an earlier release read them, so that it recorded a wrong size.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "resized")]
    pub resized_files: Vec<String>,
    /// How consistent the files of the copy are.
    #[serde(rename = "copied")]
    pub consistency: CopyConsistency,
    /// Files were rewritten or deleted while they were copied, or a part of a database is missing. A restore uses such a
    /// backup only if it is named.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// A clock was ahead, so `at` is later than the time of the backup. It is set only in a listing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_misdated: bool,
    /// Why the copy is not `frozen`, if pausing the containers was attempted, or why it is incomplete. The repository
    /// stores only the latter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// Absent if an earlier release describes the snapshot, and in the state of a version 1 cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

/// The source of a snapshot, from its host name and tags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Origin {
    /// The cluster's name.
    pub cluster: String,
    /// Absent if the volume had no record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// The number of snapshots in its set. Absent if an earlier release created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<usize>,
    /// Present if archived WAL can continue the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub wal: Option<Box<WalBase>>,
}

/// Distinguishes the data that a volume name has referred to over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Lineage {
    pub id: VolumeId,
    pub generation: u32,
}

/// The state of a volume while its files were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum CopyConsistency {
    /// No container was using the volume.
    AtRest,
    /// As [`InUse`](CopyConsistency::InUse), after the service's `before` command.
    Prepared,
    /// The files of all volumes of the service are from one instant, at which its containers were paused.
    Frozen,
    /// Services kept writing while the files were read, so the copy can be inconsistent.
    InUse,
}

/// The operations that `[backup]` can schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduledOperation {
    Backup,
    Drill,
}

/// The backup records of a cluster.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Backups {
    /// The repository's password, sealed by a data key of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<SealedValue>,
    /// The version of `key` in the last recovery file that was saved outside the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exported_key: Option<u32>,
    /// For each operation, the time up to which its scheduled runs have completed or failed.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "begun")]
    pub handled_until: SortedMap<ScheduledOperation, Timestamp>,
    /// The repository to which each node has written backups since `[backup] repository` was set.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "written")]
    pub written_repositories: SortedMap<NodeId, Repository>,
    /// Services that a running restore has stopped or is about to stop. They are restarted regardless of its result.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub stopped: SortedSet<ServiceName>,
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub volumes: CowMap<VolumeName, Record>,
    /// The record for the cluster state.
    #[serde(default, skip_serializing_if = "Record::is_empty")]
    pub state: Record<StateBackup>,
    /// The records of local images, by content ID.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub images: CowMap<String, Record<ImageBackup>>,
}

/// The latest backup results of a volume, or of the cluster state if `B` is [`StateBackup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record<B = Snapshot> {
    /// The newest backup that has not failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<B>,
    /// The latest date of a backup that was followed by one with an earlier date. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misdated_until: Option<Timestamp>,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<BackupFailure>,
    /// The result of the last test restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
    /// The whole cluster was lost and recovered, and this volume has not been restored yet. A backup of its current
    /// contents would displace the last good one. Never set for the cluster state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// The nodes that have found the newest backup in their repository directory. Empty for a bucket.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub readers: SortedSet<NodeId>,
    /// Present while the volume's WAL is archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<Box<WalRecord>>,
}

/// A failed backup attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    pub at: Timestamp,
    #[serde(rename = "why")]
    pub reason: String,
}

/// The result of a drill: a test restore of the newest backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Drill {
    pub at: Timestamp,
    /// The restored snapshot and its creation time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<(String, Timestamp)>,
    pub took_ms: u64,
    /// Why the snapshot cannot be restored; absent if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
}

/// A change to [`Backups`], such as the result of a backup operation. It is applied through the Raft log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupUpdate {
    /// Sets the repository's password.
    Key(SealedValue),
    /// A recovery file with this version of the password was saved outside the cluster.
    KeyExported(u32),
    /// The runs due by this time have completed or failed.
    #[serde(rename = "begin")]
    MarkHandled {
        #[serde(rename = "what")]
        operation: ScheduledOperation,
        at: Timestamp,
    },
    /// The node has written a backup to the repository.
    Written {
        node: NodeId,
        repository: Repository,
    },
    /// A restore is about to stop exactly these services. An empty set means that it has finished.
    Stopping(SortedSet<ServiceName>),
    /// The leader that ran the restore is lost, so the services that it stopped are restarted.
    Resume,
    /// A backup of a volume was created.
    #[serde(rename = "made")]
    Created(Snapshot),
    Failed {
        volume: VolumeName,
        #[serde(rename = "why")]
        reason: String,
    },
    /// These nodes can read the newest backup of the volume.
    Readers {
        volume: VolumeName,
        nodes: SortedSet<NodeId>,
    },
    Drilled {
        volume: VolumeName,
        drill: Drill,
    },
    Restored {
        service: ServiceName,
        snapshots: Vec<Snapshot>,
    },
    /// A single volume was restored.
    VolumeRestored {
        volume: VolumeName,
        description: String,
    },
    /// A backup of the cluster state was created.
    #[serde(rename = "state_made")]
    StateCreated(StateBackup),
    StateFailed {
        #[serde(rename = "why")]
        reason: String,
    },
    StateDrilled(Drill),
    Image(ImageUpdate),
    Wal {
        volume: VolumeName,
        update: WalUpdate,
    },
}

impl Backups {
    pub fn is_empty(&self) -> bool {
        *self == Backups::default()
    }

    /// Whether the repository must already exist for this node, because a backup has been written to it. If it is then
    /// not found, its disk is probably not mounted, and creating it again would put the backups on another disk.
    pub fn expects_repository(&self, node: NodeId, repository: &Repository) -> bool {
        match repository {
            Repository::Directory(_) => self.written_repositories.get(&node) == Some(repository),
            // All nodes see the same bucket.
            Repository::S3 { .. } => self.written_repositories.values().any(|written| written == repository),
        }
    }
}

impl<B> Default for Record<B> {
    fn default() -> Self {
        Record {
            last: None,
            misdated_until: None,
            failure: None,
            drill: None,
            lost: false,
            readers: SortedSet::new(),
            wal: None,
        }
    }
}

impl<B> Record<B> {
    pub fn is_empty(&self) -> bool {
        self.last.is_none()
            && self.failure.is_none()
            && self.drill.is_none()
            && !self.lost
            && self.readers.is_empty()
            && self.wal.is_none()
    }

    /// The failure that needs an operator's attention, if any.
    pub fn current_error(&self) -> Option<&str> {
        let drill_failure = self.drill.as_ref().and_then(|drill| drill.reason.as_deref());
        self.failure.as_ref().map(|failure| failure.reason.as_str()).or(drill_failure)
    }
}

impl CopyConsistency {
    pub const ALL: [CopyConsistency; 4] =
        [CopyConsistency::AtRest, CopyConsistency::Prepared, CopyConsistency::Frozen, CopyConsistency::InUse];

    pub fn is_point_in_time(self) -> bool {
        match self {
            CopyConsistency::AtRest | CopyConsistency::Frozen => true,
            CopyConsistency::Prepared | CopyConsistency::InUse => false,
        }
    }

    /// The form used in repository tags.
    pub fn as_str(self) -> &'static str {
        match self {
            CopyConsistency::AtRest => "at-rest",
            CopyConsistency::Prepared => "prepared",
            CopyConsistency::Frozen => "frozen",
            CopyConsistency::InUse => "in-use",
        }
    }
}

impl fmt::Display for CopyConsistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyConsistency::AtRest => "copied at rest",
            CopyConsistency::Prepared => "copied after the service's backup command",
            CopyConsistency::Frozen => "copied at a single point in time",
            CopyConsistency::InUse => "copied while in use",
        })
    }
}

impl Snapshot {
    /// The start of `reason` if a PostgreSQL server keeps some of its files outside the volumes that were backed up.
    pub const MISSING_DATABASE_FILES: &str = "its PostgreSQL database lacks `pg_wal` or a tablespace";

    /// Whether the text is a valid ID prefix.
    pub fn is_id(text: &str) -> bool {
        !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    }

    /// The identity of the volume that was backed up, if it had a record.
    pub fn volume_id(&self) -> Option<VolumeId> {
        Some(self.origin.as_ref()?.lineage?.id)
    }

    /// Whether `reason` says that the copy lacks files.
    ///
    /// A reason says either that, or why the containers could not be paused. For a point-in-time copy no pause has
    /// failed, so any reason means missing files. For another copy, only the text distinguishes the two.
    pub fn is_incomplete(&self) -> bool {
        let Some(reason) = &self.reason else { return false };
        self.consistency.is_point_in_time() || reason.starts_with(Snapshot::MISSING_DATABASE_FILES)
    }

    /// Describes the copy's consistency, with the reason if it is not a point-in-time copy.
    pub fn describe_consistency(&self) -> String {
        match &self.reason {
            Some(reason) if self.has_failed => format!("failed: {reason}"),
            Some(reason) if self.is_incomplete() => {
                format!("{}, but incomplete: {reason}", self.consistency)
            }
            Some(reason) => format!("{}, because {reason}", self.consistency),
            None => self.consistency.to_string(),
        }
    }

    /// The warning for a copy that is not point-in-time, or that lacks files which its service needs.
    pub fn warning(&self) -> Option<String> {
        match &self.reason {
            Some(reason) if self.is_incomplete() => Some(format!("incomplete: {reason}")),
            Some(reason) if self.has_failed => Some(format!("possibly corrupt: {reason}")),
            Some(reason) => Some(format!("not a point-in-time copy: {reason}")),
            None if self.consistency.is_point_in_time() => None,
            None => Some("not a point-in-time copy".to_owned()),
        }
    }

    /// Orders the backups of a volume. The newest is the greatest.
    pub fn recency(&self) -> (bool, Timestamp) {
        (!self.is_misdated, self.at)
    }

    /// The ID, shortened for display.
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_LENGTH).unwrap_or(&self.id)
    }
}
