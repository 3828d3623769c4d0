//! Names the users of a node's disks, which the node knows only by their locations.

use std::cmp::Reverse;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::{Label, NodeId};
use orca_model::report::disk::{Consumer, Subject};
use orca_model::state::State;
use orca_model::status::disk::{UsageItem, UsageKind};
use orca_model::volume::Location;

/// The largest first. Those that are empty are omitted, except for volumes.
pub fn items(state: &State, node: NodeId, consumers: &[Consumer]) -> Vec<UsageItem> {
    let copies = copies_on(state, node);
    let mut items = Vec::new();
    for Consumer { subject, disk, size, growth, reclaimable_bytes } in consumers {
        let (kind, owner): (UsageKind, Option<(&Label, String)>) = match subject {
            Subject::Copy(location) => {
                // The copy was deleted after its measurement.
                let Some((kind, volume)) = copies.get(location) else { continue };
                (*kind, Some((&volume.project, volume.to_string())))
            }
            _ if size.bytes == 0 => continue,
            Subject::Containers(service) => (UsageKind::ContainerLayers, Some((&service.project, service.to_string()))),
            Subject::ContainerLogs(service) => (UsageKind::Logs, Some((&service.project, service.to_string()))),
            Subject::Images => (UsageKind::Images, None),
            Subject::BuildCache => (UsageKind::BuildCache, None),
            Subject::Logs => (UsageKind::Logs, None),
            Subject::Wal => (UsageKind::Wal, None),
            Subject::Backups => (UsageKind::Backups, None),
        };

        let (project, name) = owner.unzip();
        items.push(UsageItem {
            kind,
            name,
            project: project.cloned(),
            disk: disk.clone(),
            size: *size,
            growth: *growth,
            reclaimable_bytes: *reclaimable_bytes,
        });
    }

    items.stable_sort_by_key(|item| Reverse(item.size.bytes));
    items
}

fn copies_on(state: &State, node: NodeId) -> SortedMap<&Location, (UsageKind, &VolumeName)> {
    let mut copies = Vec::new();
    for (name, record) in &state.volumes {
        let standby = record.standby.copy.iter().map(|copy| (copy.node, &copy.location, UsageKind::Volume));
        let retained = record.retained.iter().map(|copy| (copy.node, &copy.location, UsageKind::RetainedCopy));
        let all = [(record.node, &record.location, UsageKind::Volume)].into_iter().chain(standby).chain(retained);
        copies.extend(all.filter(|(at, _, _)| *at == node).map(|(_, location, kind)| (location, (kind, name))));
    }
    copies.into_iter().collect()
}
