//! The changes to volume records that the leader decides.
//!
//! Services mount only the *current* copy of a volume. A *retained* copy is a former one that is kept until it expires
//! or a user deletes it.

use serde::{Deserialize, Serialize};

use super::label::LabelledCopy;
use super::{Location, RetainedReason, VolumeKind};
use crate::id::NodeId;
use crate::postgres::standby::step::StandbyStep;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeStep {
    /// Existing data becomes the current copy.
    Adopt {
        kind: VolumeKind,
        node: NodeId,
        location: Location,
    },
    /// Existing data becomes a retained copy.
    Retain {
        kind: VolumeKind,
        node: NodeId,
        location: Location,
        reason: RetainedReason,
    },
    /// Its node reports that the current copy exists.
    Found,
    /// Its node reports that the current copy does not exist.
    Missing,
    /// No replica uses the current copy of an image volume any more: it is retained until it expires.
    Release,
    /// The record no longer has a current copy.
    Forget,
    /// The service is removed with its volumes, so all copies are deleted.
    Delete,
    /// The expiry of a retained copy has passed.
    Expire {
        node: NodeId,
        location: Location,
    },
    /// A retained copy no longer exists.
    ForgetCopy {
        node: NodeId,
        location: Location,
    },
    Copy(Box<CopyStep>),
    Standby(Box<StandbyStep>),
}

/// A step that follows from the labels of copies, or that continues a switch to another copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStep {
    /// The copy is retained without an expiry.
    Retain(LabelledCopy),
    /// The copy has an epoch that the record lacks. With `blocks`, no service starts until a copy is selected.
    RecordConflict { copy: LabelledCopy, blocks: bool },
    /// The copy is selected, and continues its epoch.
    Adopt(LabelledCopy),
    /// The services have stopped, so the selected copy becomes current.
    Switch,
    /// The selected copy no longer exists.
    Cancel,
    /// The services have restarted after a switch.
    Finish,
}
