//! Backup messages: requests from a control node to the node that has a volume, and progress reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use orca_model::backup::state::StateBackup;
use orca_model::backup::{CopyConsistency, Drill, Lineage, Snapshot, VolumeName};
use orca_model::desired::drill::Check;
use orca_model::id::ReplicaId;
use orca_model::secret::Opaque;
use orca_model::spec::backup::{Repository, RetentionPolicy};
use orca_model::status::backup::{StateBackups, VolumeBackups};
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use serde::{Deserialize, Serialize};

/// A repository and what opens it. Only on its way to a node, and never kept there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    pub repository: Repository,
    pub region: String,
    pub password: Opaque,
    pub access_key: Opaque,
    pub secret_key: Opaque,
    /// This node has written to it before: if it is missing, nobody makes another in its place.
    #[serde(default)]
    pub expected: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupRpc {
    pub access: Access,
    pub task: BackupTask,
}

/// Each is answered by [`BackupStep`]s until there are no more.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTask {
    /// A [`BackupStep::Made`] or [`BackupStep::Failed`] for each volume.
    Create {
        volumes: BTreeSet<VolumeName>,
        /// The cluster's name.
        host: String,
        copied: CopyConsistency,
        /// What runs in a replica before.
        before: Option<(ReplicaId, Vec<String>)>,
        exclude: Vec<String>,
        /// The commands of further services that share the volumes.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        more_before: Vec<(ReplicaId, Vec<String>)>,
        /// From the records. A volume without one is in the Docker volume of its name.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        sources: BTreeMap<VolumeName, (Location, Lineage)>,
        /// The longest pause, if it is not the default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pause: Option<Duration>,
    },
    List,
    /// Restore beside the volumes, and read every byte back. A [`BackupStep::Staged`] for each, or nothing is left of any.
    Stage {
        volumes: BTreeSet<VolumeName>,
        /// The beginning of its ID; without one the newest, if possible of this cluster.
        snapshot: Option<String>,
        /// The cluster's name.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        host: String,
    },
    /// What was staged takes the place of the volumes, which no container has now.
    Swap {
        volumes: BTreeSet<VolumeName>,
    },
    /// Restores each snapshot into a new copy and verifies it. A [`BackupStep::Staged`] and a [`BackupStep::Spare`] for each.
    /// The next task deletes the copies unless it is [`BackupTask::Commit`]. From cluster version 2, like the next two.
    StageCopies {
        copies: BTreeMap<VolumeName, Staging>,
    },
    /// Keeps the staged copies. Those with a current location exchange their content with it.
    Commit {
        copies: Vec<(Location, Option<Location>)>,
    },
    /// Restores these snapshots temporarily and runs the check command. A [`BackupStep::Drilled`] for each.
    DrillSet {
        snapshots: BTreeMap<VolumeName, String>,
        command: Option<Box<Check>>,
        /// Also read the whole repository.
        check: bool,
    },
    /// Delete what was staged: it is not wanted any more.
    Discard,
    /// A [`BackupStep::Drilled`] for each volume; with `check`, the whole repository is read, too.
    Drill {
        volumes: BTreeSet<VolumeName>,
        check: bool,
        /// The cluster's name.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        host: String,
    },
    Forget {
        keep: RetentionPolicy,
        /// The cluster's name: backups of others are left alone.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        host: String,
    },
    /// Back up the cluster's state, which follows in so many raw bytes. Answered by a [`BackupStep::StateMade`].
    CreateState {
        /// The cluster's name.
        host: String,
        at: Timestamp,
        bytes: u64,
    },
    /// Answered by the file of this backup in raw bytes. After those comes a message only if it is not whole.
    ReadState {
        id: String,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Staging {
    /// The snapshot's ID.
    pub snapshot: String,
    /// The recorded location of the volume.
    pub location: Location,
    /// Whether that location has the current data on this node.
    pub in_place: bool,
    /// The record names another node, so the new copy can have the volume's plain name.
    pub is_elsewhere: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupStep {
    /// In words, for people.
    Note(String),
    /// The node goes on, and has nothing else to say. Only for the control node.
    Working,
    Progress {
        volume: VolumeName,
        done: u64,
        of: u64,
    },
    Made(Snapshot),
    Listed(Vec<Snapshot>),
    Staged(Snapshot),
    /// The location of a staged copy. Only for the control node.
    Spare {
        volume: VolumeName,
        location: Location,
    },
    /// The volume is what this was.
    Restored(Snapshot),
    Drilled {
        volume: VolumeName,
        drill: Drill,
    },
    Failed {
        volume: Option<VolumeName>,
        why: String,
    },
    /// The cluster's own state is backed up.
    StateMade(StateBackup),
    /// Follows [`BackupStep::Listed`] if there are any.
    StatesListed(Vec<StateBackup>),
    StateFailed {
        why: String,
    },
    StateDrilled(Drill),
}

/// All that is known of backups.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupList {
    /// As `restic` takes it; absent without `[backup]`.
    pub repository: Option<String>,
    pub volumes: Vec<VolumeBackups>,
    /// Of the state of this cluster, then of others that share the repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub states: Vec<StateBackups>,
    /// Where a repository could not be read, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<String>,
}
