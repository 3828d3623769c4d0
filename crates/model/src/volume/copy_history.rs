//! The part of a volume's record that decides which copy is current: its [epochs](super::label), the copies that
//! conflict with them, and a pending switch to another copy.

use serde::{Deserialize, Serialize};

use super::label::{CopyLabel, CopyRole, Epoch, LabelledCopy};
use super::{Location, RetainedCopy, RetainedReason, VolumeRecord, VolumeStatus};
use crate::backup::VolumeName;
use crate::id::NodeId;
use crate::time::Timestamp;

/// The number of epochs that are kept. Each label contains all of them.
const EPOCHS_MAX: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyHistory {
    /// The last one is the current epoch.
    pub epochs: Vec<Epoch>,
    /// The copies whose labels have an epoch that is not in `epochs`. They are kept until a user selects a copy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<LabelledCopy>,
    /// No service was ready when a conflict was found, so none starts until it is resolved.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
    /// The retained copy that becomes current when the services have stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection: Option<Selection>,
    /// The wall-clock time of the last switch, until the services are ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub switched_at: Option<Timestamp>,
    /// The last consecutive moves of a volume whose WAL is archived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moves: Option<MovedGenerations>,
}

/// Generations that have the same data, because only moves lie between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedGenerations {
    pub first: u32,
    pub last: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    pub node: NodeId,
    pub location: Location,
    /// The label of an adopted copy, which continues its epoch. A copy that a user selects starts a new one.
    pub adopted_label: Option<CopyLabel>,
}

impl CopyHistory {
    pub fn is_empty(&self) -> bool {
        *self == CopyHistory::default()
    }

    /// Whether no container may start with the volume.
    pub fn prevents_start(&self) -> bool {
        self.is_blocked || self.selection.is_some()
    }

    /// Whether the services are stopping for a switch, or starting after one.
    pub fn is_switching(&self) -> bool {
        self.selection.is_some() || self.switched_at.is_some()
    }

    pub fn has_conflict_at(&self, node: NodeId, location: &Location) -> bool {
        self.conflicts.iter().any(|conflict| conflict.is_at(node, location))
    }

    /// Removes the conflict with a copy, if there is one.
    pub fn remove_conflict(&mut self, node: NodeId, location: &Location) {
        self.conflicts.retain(|conflict| !conflict.is_at(node, location));
        self.is_blocked &= !self.conflicts.is_empty();
    }

    /// The highest generation that any copy is known to have had, or 0.
    pub fn highest_generation(&self) -> u32 {
        let conflicting = self.conflicts.iter().flat_map(|conflict| &conflict.label.epochs);
        self.epochs.iter().chain(conflicting).map(|epoch| epoch.generation).max().unwrap_or(0)
    }

    /// Adds the epochs of a label, so that its last epoch becomes the last one here.
    pub fn merge_epochs(&mut self, label: &CopyLabel) {
        for epoch in &label.epochs {
            self.push_epoch(epoch.clone());
        }
    }

    pub fn push_epoch(&mut self, epoch: Epoch) {
        self.epochs.retain(|known| !known.is_same(&epoch));
        self.epochs.push(epoch);
        if self.epochs.len() > EPOCHS_MAX {
            self.epochs.remove(0);
        }
    }
}

impl VolumeRecord {
    /// The generation from which the data descends by writes and moves only.
    pub fn data_generation(&self) -> u32 {
        let moves = self.copy_history.moves.filter(|moves| moves.last == self.generation);
        moves.map_or(self.generation, |moves| moves.first)
    }

    pub fn is_current_copy(&self, node: NodeId, location: &Location) -> bool {
        self.status != VolumeStatus::Absent && self.node == node && self.location == *location
    }

    pub fn retained_copy(&self, node: NodeId, location: &Location) -> Option<&RetainedCopy> {
        self.retained.iter().find(|copy| copy.node == node && copy.location == *location)
    }

    /// Whether the record includes the last epoch of a label.
    pub fn includes(&self, label: &CopyLabel) -> bool {
        label.is_included_in(&self.copy_history.epochs, self.is_named_by(label))
    }

    /// Whether a label has this volume's identity, which a rename does not change.
    pub fn is_named_by(&self, label: &CopyLabel) -> bool {
        self.id == label.id && self.created == label.created
    }

    /// The generation of the next copy that becomes current.
    pub fn next_generation(&self) -> u32 {
        self.generation.max(self.copy_history.highest_generation()).saturating_add(1)
    }

    pub fn current_label(&self, name: &VolumeName) -> CopyLabel {
        CopyLabel {
            volume: name.clone(),
            id: self.id,
            created: self.created,
            kind: self.kind.clone(),
            generation: self.generation,
            role: CopyRole::Current,
            epochs: self.copy_history.epochs.clone(),
        }
    }

    pub fn retained_label(&self, name: &VolumeName, copy: &RetainedCopy) -> CopyLabel {
        let role = match copy.reason {
            RetainedReason::Incomplete => CopyRole::Incomplete,
            RetainedReason::Superseded | RetainedReason::Restored | RetainedReason::Replaced => CopyRole::Superseded,
        };
        CopyLabel { generation: copy.generation, role, ..self.current_label(name) }
    }
}
