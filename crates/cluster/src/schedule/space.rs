//! Decides whether a replica or the copy of a volume fits on a node's disk. A copy that does not fit would fill the disk
//! for every service on that node, and again with each retry.

use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::HostFacts;
use orca_model::resource::Memory;
use orca_model::volume::scan::{DatabaseSize, VolumeSpace};

use crate::view::View;

/// Space that must remain free on the target, for metadata and for the services' first writes.
pub const FREE_BYTES_MIN: u64 = 32 << 20;

/// Whether a node lacks the space for a new replica, or cannot record one.
pub(super) fn is_disk_full(facts: &HostFacts) -> bool {
    facts.has_full_disk() || facts.error_message.is_some()
}

/// A disk that is too small for a copy. It is displayed after the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("has {free} of free disk space, and needs {missing} more")]
pub struct SpaceShortage {
    pub free: Memory,
    pub missing: Memory,
}

/// `None` if a copy of this size fits.
pub fn shortage(bytes: u64, free_bytes: u64) -> Option<SpaceShortage> {
    let missing = bytes.saturating_add(FREE_BYTES_MIN).saturating_sub(free_bytes);
    (missing > 0).then_some(SpaceShortage { free: Memory(free_bytes), missing: Memory(missing) })
}

/// The lack of space on a node for the standby of this service and the other copies that it is receiving.
/// `planned_bytes` is the size of the copies that are not in the state yet. Without measurements, nothing is lacking.
pub fn standby_shortage(view: View<'_>, name: &ServiceName, node: NodeId, planned_bytes: u64) -> Option<SpaceShortage> {
    let available = volume_space(view, node)?.available?;
    let mut bytes = planned_bytes.saturating_add(remaining_bytes(view, name)?);

    for (volume, record) in &view.state.volumes {
        let Some(copy) = record.standby.copy.as_ref().filter(|copy| copy.node == node && !copy.has_data) else {
            continue;
        };
        let other = ServiceName::new(volume.project.clone(), copy.service.clone());
        if other != *name {
            bytes = bytes.saturating_add(remaining_bytes(view, &other).unwrap_or(0));
        }
    }
    shortage(bytes, available.0)
}

/// The size of a database, without the part that the running copy of its standby has written.
pub(super) fn remaining_bytes(view: View<'_>, name: &ServiceName) -> Option<u64> {
    let standby =
        view.state.standby_replica(name).and_then(|(id, placement)| view.inventory.replica(placement.node, id));
    let copied = standby.and_then(|report| report.postgres.as_ref()?.copied_bytes);
    Some(database_size(view, name)?.size.0.saturating_sub(copied.unwrap_or(0)))
}

/// Whether the primary's node or the target is about to report a measurement that a new standby depends on.
pub(super) fn awaits_measurement(view: View<'_>, name: &ServiceName, target: NodeId) -> bool {
    let Some((_, record)) = view.state.standby_record(name) else { return false };
    let is_size_current = database_size(view, name).is_some_and(|size| size.epoch == record.standby.epoch);

    (volume_space(view, record.node).is_some() && !is_size_current)
        || volume_space(view, target).is_some_and(|space| space.available.is_none())
}

fn database_size(view: View<'_>, name: &ServiceName) -> Option<DatabaseSize> {
    let (primary, placement) = view.state.primary_replica(name)?;
    volume_space(view, placement.node)?.databases.iter().find(|size| size.replica == primary).copied()
}

fn volume_space(view: View<'_>, node: NodeId) -> Option<&VolumeSpace> {
    view.inventory.node_report(node)?.facts.volume_space.as_ref()
}
