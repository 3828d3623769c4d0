//! Commands that change which copy of a volume is the current one.
//!
//! A copy becomes the current one in a single log entry ([`VolumeUpdate::Switch`]), so a crash at any other moment leaves the
//! previous copy authoritative.

mod deletion;
mod moving;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Change, Detail, Refusal};
use crate::backup::VolumeName;
use crate::event::EventKind;
use crate::id::{NodeId, ServiceName};
use crate::state::volume_move::Destination;
use crate::time::Timestamp;
use crate::volume::{Location, RetainedCopy, RetainedReason, VolumeId, VolumeStatus};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeUpdate {
    /// Makes these copies on `node` the current ones, for all of the volumes or for none.
    ///
    /// Replicas that use the volumes on another node are given up if that node is dead. On a live node they refuse the switch.
    Switch {
        node: NodeId,
        copies: BTreeMap<VolumeName, NewCopy>,
        /// Recorded on the previous copies, which are retained unless they were missing.
        reason: RetainedReason,
        /// Wall-clock time at which the previous copies are deleted.
        expires: Option<Timestamp>,
    },
    Delete(Deletion),
    /// Records a move before its target creates any copy.
    BeginMove {
        id: u64,
        to: NodeId,
        destinations: BTreeMap<VolumeName, Destination>,
    },
    /// Stops all services that use the volumes.
    StopForMove {
        id: u64,
    },
    /// Switches to the new copies and starts the services, unless a container had a volume since they stopped.
    FinishMove {
        id: u64,
    },
    /// Starts the services on the old copies, and has the incomplete ones deleted.
    AbortMove {
        id: u64,
        why: String,
    },
    /// Drops the record of a move that has ended.
    ForgetMove {
        id: u64,
    },
}

/// The copies of a volume that a user has confirmed for deletion. It is refused if the volume has changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub volume: VolumeName,
    pub id: VolumeId,
    pub generation: u32,
    /// The status of the current copy, if that is to be deleted.
    pub current: Option<VolumeStatus>,
    /// Retained copies.
    pub copies: Vec<(NodeId, Location)>,
}

/// The copy that replaces the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCopy {
    /// The generation that the volume must have. It is incremented.
    pub generation: u32,
    pub location: Location,
    /// Where the replaced data is now, if it has left its recorded location: an in-place restore keeps `location` and
    /// exchanges the content with that of another Docker volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Location>,
}

/// Why an [`VolumeUpdate`] changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum VolumeRefusal {
    #[error("there is no volume {0}; `orca volume ls` lists all volumes")]
    NoVolume(VolumeName),
    #[error("volume {0} was moved, restored or removed in the meantime; check `orca volume ls` and try again")]
    Changed(VolumeName),
    #[error("volume {volume} is in use by {service}")]
    InUse { volume: VolumeName, service: ServiceName },
    #[error("volume {volume} is in use by {service}; remove the service, or deploy it without the volume")]
    Mounted { volume: VolumeName, service: ServiceName },
    #[error("a volume move is in progress; try again when it has finished")]
    MoveInProgress,
    #[error("the move was cancelled")]
    MoveEnded,
    #[error("a container of {0} was started during the final copy, which may therefore be incomplete")]
    Interrupted(ServiceName),
    #[error("volume {0} was added to its services during the move")]
    Added(VolumeName),
    #[error("{0} is stopped while its volumes are moved; it starts automatically when the move ends")]
    StoppedForMove(ServiceName),
}

impl From<VolumeRefusal> for Refusal {
    fn from(refusal: VolumeRefusal) -> Refusal {
        Refusal::Volume(refusal)
    }
}

impl Change<'_> {
    pub(super) fn update_volumes(&mut self, update: VolumeUpdate) -> Result<Option<Detail>, Refusal> {
        match update {
            VolumeUpdate::Switch { node, copies, reason, expires } => self.switch_volumes(node, copies, reason, expires)?,
            VolumeUpdate::Delete(deletion) => self.delete_volume_copies(deletion)?,
            VolumeUpdate::BeginMove { id, to, destinations } => self.begin_volume_move(id, to, destinations)?,
            VolumeUpdate::StopForMove { id } => self.stop_for_volume_move(id)?,
            VolumeUpdate::FinishMove { id } => self.finish_volume_move(id)?,
            VolumeUpdate::AbortMove { id, why } => return Ok(self.abort_volume_move(id, &why).then_some(Detail::None)),
            VolumeUpdate::ForgetMove { id } => {
                let is_active = self.state.active_move().is_some();
                return Ok(self.state.volume_move.take_if(|ended| ended.id == id && !is_active).map(|_| Detail::None));
            }
        }
        Ok(Some(Detail::None))
    }

    fn switch_volumes(
        &mut self,
        node: NodeId,
        copies: BTreeMap<VolumeName, NewCopy>,
        reason: RetainedReason,
        expires: Option<Timestamp>,
    ) -> Result<(), Refusal> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        let (mut users, mut abandoned) = (BTreeSet::new(), Vec::new());
        for (volume, copy) in &copies {
            let record = self.state.volumes.get(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
            if record.generation != copy.generation || record.status == VolumeStatus::Deleting {
                return Err(VolumeRefusal::Changed(volume.clone()).into());
            }
            for service in self.state.services_using(volume) {
                for (replica, placement) in self.state.placements_of(&service).filter(|(_, p)| p.node != node) {
                    if self.state.nodes.get(&placement.node).is_some_and(|other| !other.dead) {
                        return Err(VolumeRefusal::InUse { volume: volume.clone(), service: service.clone() }.into());
                    }
                    abandoned.push(replica);
                }
                users.insert(service);
            }
        }

        for replica in abandoned {
            self.state.placements.remove(&replica);
        }
        for service in users {
            if let Some(deployed) = self.state.services.get_mut(&service)
                && (deployed.home.is_some() || deployed.spec().keeps_data())
            {
                deployed.home = Some(node);
            }
        }
        let since = self.wall();
        for (volume, NewCopy { generation, location, previous }) in copies {
            let record = self.state.volumes.get_mut(&volume).expect("it was looked up above");
            let from = std::mem::replace(&mut record.node, node);
            let recorded = std::mem::replace(&mut record.location, location);
            if record.status != VolumeStatus::Missing {
                let location = previous.unwrap_or(recorded);
                record.retained.retain(|copy| (copy.node, &copy.location) != (from, &location));
                let copy = RetainedCopy { node: from, location, generation, reason, since, expires, deleting: false };
                record.retained.push(copy);
            }
            // An entry for the current copy would let its deletion or expiry destroy the data.
            record.retained.retain(|copy| (copy.node, &copy.location) != (node, &record.location));
            record.generation += 1;
            record.status = VolumeStatus::Ready;
            if from != node {
                let (from, to) = (self.state.node_name(from), self.state.node_name(node));
                let text =
                    format!("volume {volume} is now on {to} instead of {from}, as generation {}", generation + 1);
                self.say(EventKind::VolumeMoved, None, text);
            }
        }
        Ok(())
    }
}
