//! Long operations on volumes and backups, such as a restore or a move.
//!
//! An operation is a list of steps, which the leader executes one at a time. Its record has everything that another
//! leader needs to finish it or to clean up: the remaining steps, the stopped services and the incomplete copies.
//! `orca_cluster::operation` decides every change, and an [`OperationUpdate`] only stores the result, so a later release
//! can change the steps of a kind without changing how the log replays.
//!
//! A [deploy] and a [push](crate::git::webhook::record) are operations without steps.

pub mod deploy;

use std::fmt;

use serde::{Deserialize, Serialize};

use self::deploy::DeployRecord;
use crate::backup::VolumeName;
use crate::backup::path::VolumePath;
use crate::collections::{SortedMap, SortedSet};
use crate::event::Actor;
use crate::git::webhook::record::PushRecord;
use crate::id::{Label, NodeId, OperationId, ServiceName};
use crate::image::short_digest;
use crate::shared::CowMap;
use crate::time::Timestamp;
use crate::volume::Location;

/// The number of finished operations that are kept. Events record their results for longer.
pub const FINISHED_OPERATIONS_KEPT: usize = 50;

/// The active operations, and the most recent finished ones.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Operations {
    /// The number of updates so far.
    pub revision: u64,
    pub last_id: OperationId,
    pub records: CowMap<OperationId, Operation>,
    /// They share the IDs with `records`, but not the revision or the limit on finished operations.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub deploys: CowMap<OperationId, DeployRecord>,
    /// Like `deploys`, they share only the IDs.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub pushes: CowMap<OperationId, PushRecord>,
}

/// Stores a new or changed operation, unless the table has changed since the decision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OperationUpdate {
    /// The [`Operations::revision`] on which the decision is based.
    pub parent: u64,
    pub operation: Operation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    pub id: OperationId,
    pub kind: OperationKind,
    /// [`Actor::Orca`] for a scheduled operation.
    pub caller: Actor,
    pub status: OperationStatus,
    /// The current step. After the end, the last one that ran.
    pub step: OperationStep,
    pub next_steps: Vec<OperationStep>,
    /// The remaining sets of volumes, starting with the current one. Only backups and drills have more than one.
    pub volume_sets: Vec<SortedSet<VolumeName>>,
    /// The locks that the operation holds.
    pub locks: SortedSet<Lock>,
    /// The current step has not started, because it needs a lock that another operation holds.
    pub is_waiting: bool,
    /// The operation has failed or was cancelled, and its remaining steps undo its changes.
    pub is_cleaning_up: bool,
    /// The services that it has stopped or is about to stop. They start again regardless of its result.
    pub stopped_services: SortedSet<ServiceName>,
    /// The copies that it has created or is about to create. They are deleted unless it succeeds.
    pub new_copies: Vec<PendingCopy>,
    /// How often its leader was lost.
    pub interruptions: u8,
    /// The times are wall-clock times.
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub error: Option<OperationError>,
}

/// What an operation does, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    Backup {
        /// `None` selects all services.
        service: Option<ServiceName>,
        includes_state: bool,
        /// It repeats the failed part of a scheduled backup.
        is_retry: bool,
    },
    /// A test restore. Without a service, it includes the cluster state.
    Drill { service: Option<ServiceName> },
    /// Repairs the backup repository.
    Repair,
    Restore {
        service: ServiceName,
        /// A prefix of a snapshot ID. The default is the newest set.
        snapshot: Option<String>,
        node: NodeId,
    },
    /// Restores a backup of any volume into `volume`.
    RestoreVolume {
        volume: VolumeName,
        /// The complete ID of the snapshot.
        snapshot: String,
        /// The only path that is restored.
        path: Option<VolumePath>,
        node: NodeId,
    },
    Move {
        volume: VolumeName,
        to: NodeId,
        /// The ID of its [`VolumeMove`](crate::volume::moving::VolumeMove).
        move_id: u64,
    },
    /// Copies the volumes of `project` for a new preview.
    PreviewCopy { project: Label, preview: Label },
    /// Creates a volume with initial content.
    Seed { volume: VolumeName },
    /// Loads a local image that no node has from the repository. `content` is its content ID.
    ImageRestore { service: ServiceName, content: String, node: NodeId },
    /// Converts the database in `volume` to the major version `version`, and deploys its image.
    PostgresUpgrade {
        service: ServiceName,
        volume: VolumeName,
        version: u32,
        /// It ends after its test.
        is_dry_run: bool,
    },
    /// Prepares and starts an automatic update. Its rollouts are a deploy. From cluster version 5.
    ImageUpdate { project: Label, services: SortedSet<Label>, digest: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationStep {
    /// Runs once for each set of volumes.
    BackUpVolumes,
    BackUpState,
    /// Deletes the backups that the retention policy does not keep.
    Prune,
    RepairRepository,
    /// Runs once for each set of volumes.
    DrillVolumes,
    DrillState,
    /// Restores a backup next to the volumes.
    Stage,
    /// Copies data while its services run.
    Copy,
    StopServices,
    /// Copies the remaining differences while the services are stopped.
    FinalCopy,
    /// Makes the new data current.
    Switch,
    StartServices,
    WaitUntilReady,
    DiscardStaged,
    /// Schedules the deletion of [`Operation::new_copies`].
    DiscardCopies,
    /// Starts the services of a move on their old copies, and schedules the deletion of the new ones.
    AbortMove,
    BackUpImages,
    DrillImages,
    LoadImage,
    /// Loads the schema of a database into its new version, while the old one serves.
    TestUpgrade,
    /// Loads a dump of a stopped database into a new copy of its volume.
    ConvertData,
    /// Backs up an upgraded database, in an operation of its own.
    BackUpNewData,
    PullImage,
    /// Backs up each service whose data an update may change, in an operation of its own.
    BackUpOldData,
    StartRollouts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum OperationStatus {
    /// It waits for another operation before its first step.
    Queued,
    Running,
    /// It was cancelled, and is undoing its changes.
    Cancelling,
    Succeeded,
    Failed,
    Cancelled,
}

/// A resource that a step needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lock {
    Volume(VolumeName),
    /// For reading the repository and adding to it. Any number of operations can hold it.
    RepositoryShared,
    /// For deleting from the repository.
    RepositoryExclusive,
    /// For a write that may create the repository or its key.
    RepositoryCreation,
    /// The record of the volume move, of which the state has one.
    VolumeMove,
    /// Only the stored records of earlier releases can have it.
    Staging,
}

/// A copy of a volume that is not current yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCopy {
    pub volume: VolumeName,
    pub node: NodeId,
    pub location: Location,
}

/// Why an operation failed or was cancelled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct OperationError {
    pub message: String,
    /// The next step for the user.
    pub hint: Option<String>,
}

impl Operations {
    pub fn is_empty(&self) -> bool {
        self.revision == 0 && self.last_id == OperationId::default()
    }

    /// The operations that have not finished, oldest first.
    pub fn active(&self) -> impl Iterator<Item = &Operation> {
        self.records.values().filter(|operation| !operation.status.is_finished())
    }

    /// Keeps only the active operations that have changes to undo. A backup of the state contains the operation that
    /// created it, which must not resume in a cluster that is restored from it.
    pub fn forget_resumable(&mut self) {
        self.records.retain(|_, operation| {
            operation.status.is_finished()
                || !operation.stopped_services.is_empty()
                || !operation.new_copies.is_empty()
                || matches!(operation.kind, OperationKind::Move { .. })
        });
    }

    /// Returns whether the update was stored.
    pub fn apply(&mut self, update: OperationUpdate) -> bool {
        let OperationUpdate { parent, operation } = update;
        // A deploy or a push may have taken the ID of a new operation since the decision.
        let is_taken = self.deploys.contains_key(&operation.id) || self.pushes.contains_key(&operation.id);
        if parent != self.revision || is_taken {
            return false;
        }

        self.revision += 1;
        self.last_id = self.last_id.max(operation.id);
        self.records.insert(operation.id, operation);

        // One update finishes at most one operation.
        let finished = self.records.values().filter(|operation| operation.status.is_finished());
        if finished.clone().count() > FINISHED_OPERATIONS_KEPT
            && let Some(oldest) = finished.min_by_key(|operation| operation.finished_at).map(|operation| operation.id)
        {
            self.records.remove(&oldest);
        }
        true
    }
}

impl Operation {
    /// The volumes of the current step.
    pub fn volumes(&self) -> SortedSet<VolumeName> {
        self.volume_sets.first().cloned().unwrap_or_default()
    }

    pub fn is_scheduled(&self) -> bool {
        self.caller == Actor::Orca
    }
}

impl OperationKind {
    /// The name in lists and logs.
    pub fn name(&self) -> &'static str {
        match self {
            OperationKind::Backup { .. } => "backup",
            OperationKind::Drill { .. } => "drill",
            OperationKind::Repair => "repair",
            OperationKind::Restore { .. } | OperationKind::RestoreVolume { .. } => "restore",
            OperationKind::Move { .. } => "move",
            OperationKind::PreviewCopy { .. } => "preview_copy",
            OperationKind::Seed { .. } => "seed",
            OperationKind::ImageRestore { .. } => "image_restore",
            OperationKind::PostgresUpgrade { .. } => "postgres_upgrade",
            OperationKind::ImageUpdate { .. } => "image_update",
        }
    }

    /// The project whose data it concerns, or `None` for the whole cluster.
    pub fn project(&self) -> Option<&Label> {
        match self {
            OperationKind::Backup { service, .. } | OperationKind::Drill { service } => {
                service.as_ref().map(|service| &service.project)
            }
            OperationKind::Repair => None,
            OperationKind::Restore { service, .. } => Some(&service.project),
            OperationKind::RestoreVolume { volume, .. }
            | OperationKind::Move { volume, .. }
            | OperationKind::Seed { volume } => Some(&volume.project),
            OperationKind::PreviewCopy { project, .. } | OperationKind::ImageUpdate { project, .. } => Some(project),
            OperationKind::ImageRestore { service, .. } | OperationKind::PostgresUpgrade { service, .. } => {
                Some(&service.project)
            }
        }
    }
}

/// A noun phrase, such as "the restore of shop/db".
impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperationKind::Backup { service: Some(service), .. } => write!(f, "the backup of {service}"),
            OperationKind::Backup { service: None, .. } => f.write_str("the backup of all volumes"),
            OperationKind::Drill { service: Some(service) } => write!(f, "the drill of {service}"),
            OperationKind::Drill { service: None } => f.write_str("the drill of all backups"),
            OperationKind::Repair => f.write_str("the repair of the backup repository"),
            OperationKind::Restore { service, .. } => write!(f, "the restore of {service}"),
            OperationKind::RestoreVolume { volume, .. } => write!(f, "the restore of volume {volume}"),
            OperationKind::Move { volume, .. } => write!(f, "the move of {volume}"),
            OperationKind::PreviewCopy { project, preview } => write!(f, "the copy of {project} for preview {preview}"),
            OperationKind::Seed { volume } => write!(f, "the initial copy of {volume}"),
            OperationKind::ImageRestore { service, .. } => write!(f, "the restore of the image of {service}"),
            OperationKind::PostgresUpgrade { service, version, is_dry_run, .. } => {
                let test = if *is_dry_run { "the test of " } else { "" };
                write!(f, "{test}the upgrade of {service} to PostgreSQL {version}")
            }
            OperationKind::ImageUpdate { project, services, digest } => {
                let names: Vec<String> = services.iter().map(|service| format!("{project}/{service}")).collect();
                write!(f, "the automatic update of {} to {}", names.join(", "), short_digest(digest))
            }
        }
    }
}

/// What the step is doing, such as "stopping services".
impl fmt::Display for OperationStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OperationStep::BackUpVolumes => "backing up volumes",
            OperationStep::BackUpState => "backing up the cluster state",
            OperationStep::Prune => "deleting old backups",
            OperationStep::RepairRepository => "repairing the repository",
            OperationStep::DrillVolumes => "testing the backups of volumes",
            OperationStep::DrillState => "testing the backup of the cluster state",
            OperationStep::Stage => "reading the backup",
            OperationStep::Copy => "copying data",
            OperationStep::StopServices => "stopping services",
            OperationStep::FinalCopy => "copying the last changes",
            OperationStep::Switch => "switching to the new data",
            OperationStep::StartServices => "starting services",
            OperationStep::WaitUntilReady => "waiting for services to become ready",
            OperationStep::DiscardStaged => "deleting temporary data",
            OperationStep::DiscardCopies => "deleting incomplete copies",
            OperationStep::AbortMove => "undoing the move",
            OperationStep::BackUpImages => "backing up images",
            OperationStep::DrillImages => "testing the backups of images",
            OperationStep::LoadImage => "loading the image",
            OperationStep::TestUpgrade => "testing the upgrade",
            OperationStep::ConvertData => "converting the data",
            OperationStep::BackUpNewData => "backing up the new data",
            OperationStep::PullImage => "pulling the image",
            OperationStep::BackUpOldData => "backing up the data",
            OperationStep::StartRollouts => "starting the rollouts",
        })
    }
}

impl OperationStatus {
    pub fn is_finished(self) -> bool {
        match self {
            OperationStatus::Queued | OperationStatus::Running | OperationStatus::Cancelling => false,
            OperationStatus::Succeeded | OperationStatus::Failed | OperationStatus::Cancelled => true,
        }
    }
}

impl fmt::Display for OperationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            OperationStatus::Queued => "queued",
            OperationStatus::Running => "running",
            OperationStatus::Cancelling => "cancelling",
            OperationStatus::Succeeded => "succeeded",
            OperationStatus::Failed => "failed",
            OperationStatus::Cancelled => "cancelled",
        })
    }
}

impl Lock {
    /// Whether two operations cannot hold these locks at the same time.
    pub fn conflicts_with(&self, other: &Lock) -> bool {
        match self {
            Lock::RepositoryShared => *other == Lock::RepositoryExclusive,
            Lock::RepositoryExclusive => matches!(other, Lock::RepositoryShared | Lock::RepositoryExclusive),
            Lock::Volume(_) | Lock::RepositoryCreation | Lock::VolumeMove | Lock::Staging => self == other,
        }
    }
}
