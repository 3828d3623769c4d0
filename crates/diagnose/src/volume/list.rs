//! The entries of `orca volume ls`.

use orca_cluster::view::View;
use orca_cluster::volume::copy_selection::unrecorded_copies;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::volume::label::{CopyAddress, CopyId};
use orca_model::volume::status::{ListedCopy, ListedVolume, StoredAt};
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeRecord};

pub fn list(view: View<'_>) -> Vec<ListedVolume> {
    let recorded = view.state.volumes.iter().map(|(name, record)| (name.clone(), listed_volume(view, name, record)));
    let mut volumes: SortedMap<VolumeName, ListedVolume> = recorded.collect();

    for address in unrecorded_copies(view) {
        let volume = volumes.entry(address.volume.clone()).or_insert_with(|| volume_without_record(view, &address));
        volume.unrecorded.push(ListedCopy {
            stored: storage_location(view, address.node, &address.location),
            status: RetainedReason::Incomplete,
            generation: 0,
            since: None,
            expires: None,
            deleting: false,
        });
    }
    volumes.into_values().collect()
}

fn volume_without_record(view: View<'_>, copy: &CopyAddress) -> ListedVolume {
    let stored = storage_location(view, copy.node, &copy.location);
    let services = view.state.services_mounting(&copy.volume);
    ListedVolume { services, ..ListedVolume::without_record(copy.volume.clone(), stored) }
}

fn listed_volume(view: View<'_>, name: &VolumeName, record: &VolumeRecord) -> ListedVolume {
    let retained = record.retained.iter().map(|copy| retained_copy(view, copy));
    ListedVolume {
        name: name.clone(),
        id: record.id,
        kind: record.kind.clone(),
        stored: storage_location(view, record.node, &record.location),
        status: record.status,
        generation: record.generation,
        services: view.state.services_mounting(name),
        created: record.created,
        standby: record.standby.copy.as_ref().map(|copy| storage_location(view, copy.node, &copy.location)),
        standby_incomplete: record.standby.copy.as_ref().is_some_and(|copy| !copy.has_data),
        retained: retained.chain(incomplete_copy(view, name)).collect(),
        unrecorded: Vec::new(),
        diverged: record.copy_history.conflicts.iter().map(|copy| CopyId::new(copy.node, &copy.location)).collect(),
        switching: record.copy_history.is_switching(),
    }
}

fn retained_copy(view: View<'_>, copy: &RetainedCopy) -> ListedCopy {
    ListedCopy {
        stored: storage_location(view, copy.node, &copy.location),
        status: copy.reason,
        generation: copy.generation,
        since: Some(copy.since),
        expires: copy.expires,
        deleting: copy.deleting,
    }
}

/// The copy that the active move is still writing, if it includes this volume.
fn incomplete_copy(view: View<'_>, name: &VolumeName) -> Option<ListedCopy> {
    let active = view.state.active_move()?;
    let destination = active.destinations.get(name)?;
    Some(ListedCopy {
        stored: storage_location(view, active.to, &destination.location),
        status: RetainedReason::Incomplete,
        generation: destination.generation,
        since: None,
        expires: None,
        deleting: false,
    })
}

fn storage_location(view: View<'_>, node: NodeId, location: &Location) -> StoredAt {
    StoredAt {
        copy_id: CopyId::new(node, location),
        node: view.state.plain_node_name(node),
        node_id: node,
        node_removed: !view.state.nodes.contains_key(&node),
        location: location.clone(),
        bytes: view.inventory.node_report(node).and_then(|report| report.size_of_copy(location)).map(|size| size.bytes),
    }
}
