//! Checks the copies that `orca volume use` names, and builds that command for the messages that suggest it.
//!
//! All volumes of a service must be on one node, so a copy on another node is accepted only together with copies of
//! the service's other volumes.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::{Label, NodeId};
use orca_model::state::volume::moving::VolumeGroup;
use orca_model::state::{PlacementState, State};
use orca_model::volume::label::{CopyAddress, CopyId};
use orca_model::volume::{Location, RetainedReason, VolumeRecord, VolumeStatus};

use super::copies::{is_kept_by_service, reported_copies};
use super::moving::{UnsuitableTarget, check_target};
use crate::view::View;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error("there is no copy {0}")]
    NoCopy(CopyId),
    #[error("{copy} cannot be used: {reason}")]
    Unusable { copy: CopyId, reason: String, hint: String },
    #[error(transparent)]
    Target(#[from] UnsuitableTarget),
}

const LIST_HINT: &str = "`orca volume ls` lists all copies";

/// The copies that nodes report, and that have neither a record nor a label.
pub fn unrecorded_copies(view: View<'_>) -> Vec<CopyAddress> {
    let state = view.state;
    let unrecorded = reported_copies(view).into_iter().filter(|(node, found)| {
        let is_move_target = state.active_move().is_some_and(|active| {
            active.to == *node && active.destinations.values().any(|destination| destination.location == found.location)
        });
        found.label.is_none()
            && !is_move_target
            && !state.volumes.values().any(|record| record.has_copy(*node, &found.location))
    });

    let copies = unrecorded.map(|(node, found)| CopyAddress {
        volume: found.volume.clone(),
        node,
        location: found.location.clone(),
    });
    copies.collect()
}

/// Finds these copies in a project, and checks that the services can run on them.
pub fn select(view: View<'_>, project: &Label, ids: &[CopyId]) -> Result<Vec<CopyAddress>, SelectionError> {
    let mut selected: Vec<CopyAddress> = Vec::new();
    for id in ids.iter().collect::<SortedSet<_>>() {
        let copy = find_copy(view, project, id).ok_or_else(|| SelectionError::NoCopy(id.clone()))?;
        if selected.iter().any(|other| other.volume == copy.volume) {
            let reason = format!("another copy of {} is also selected", copy.volume);
            return Err(unusable(&copy, reason, "name one copy for each volume"));
        }

        check_copy(view, &copy)?;
        selected.push(copy);
    }

    for copy in &selected {
        check_services(view, copy, &selected)?;
    }
    Ok(selected)
}

/// The copies of a volume that are complete as far as is known, are not current, and are on members.
pub fn alternative_copies(view: View<'_>, volume: &VolumeName) -> Vec<CopyAddress> {
    let retained = view.state.volumes.get(volume).into_iter().flat_map(|record| &record.retained);
    let mut retained: Vec<_> = retained.collect();
    retained.stable_sort_by_key(|copy| std::cmp::Reverse((copy.generation, copy.since)));

    let retained = retained.into_iter().map(|copy| CopyAddress {
        volume: volume.clone(),
        node: copy.node,
        location: copy.location.clone(),
    });
    let unrecorded = unrecorded_copies(view).into_iter().filter(|copy| copy.volume == *volume);
    retained.chain(unrecorded).filter(|copy| check_copy(view, copy).is_ok()).collect()
}

/// The command that selects a copy, with the copies on the same node that the services' other volumes need.
pub fn use_command(view: View<'_>, copy: &CopyAddress) -> String {
    let mut ids = vec![CopyId::new(copy.node, &copy.location).to_string()];
    for volume in group_of(view.state, &copy.volume).volumes.iter().filter(|volume| **volume != copy.volume) {
        let record = &view.state.volumes[volume];
        let location = match has_data_on(record, copy.node) {
            true => (!record.copy_history.conflicts.is_empty()).then(|| record.location.clone()),
            false => {
                let on_node = alternative_copies(view, volume).into_iter().find(|other| other.node == copy.node);
                on_node.map(|other| other.location)
            }
        };
        ids.extend(location.map(|location| CopyId::new(copy.node, &location).to_string()));
    }

    format!("orca volume use {}", ids.join(" "))
}

fn find_copy(view: View<'_>, project: &Label, id: &CopyId) -> Option<CopyAddress> {
    let mut copies: Vec<CopyAddress> = unrecorded_copies(view);
    for (volume, record) in view.state.volumes.iter() {
        let current = (record.status != VolumeStatus::Absent).then_some((record.node, &record.location));
        let recorded = current.into_iter().chain(record.retained.iter().map(|copy| (copy.node, &copy.location)));
        copies.extend(recorded.map(|(node, location)| CopyAddress {
            volume: volume.clone(),
            node,
            location: location.clone(),
        }));
    }

    copies.into_iter().find(|copy| copy.volume.project == *project && CopyId::new(copy.node, &copy.location) == *id)
}

fn check_copy(view: View<'_>, copy: &CopyAddress) -> Result<(), SelectionError> {
    let state = view.state;
    if !state.nodes.contains_key(&copy.node) {
        let reason = format!("it is on {}", state.node_name(copy.node));
        return Err(unusable(copy, reason, "join that machine again; its copies are then listed with new IDs"));
    }

    let record = state.volumes.get(&copy.volume);
    let retained = record.and_then(|record| record.retained_copy(copy.node, &copy.location));
    let is_staged = reported_copies(view)
        .iter()
        .any(|(node, found)| *node == copy.node && found.location == copy.location && found.is_staged);
    if is_staged || retained.is_some_and(|retained| retained.reason == RetainedReason::Incomplete) {
        return Err(unusable(copy, "it is incomplete".to_owned(), LIST_HINT));
    }
    if retained.is_some_and(|retained| retained.deleting) {
        return Err(unusable(copy, "it is being deleted".to_owned(), LIST_HINT));
    }

    let Some(record) = record else { return Ok(()) };
    if record.is_current_copy(copy.node, &copy.location) && !has_data_on(record, copy.node) {
        return Err(unusable(copy, "its data no longer exists".to_owned(), LIST_HINT));
    }
    if let Location::Host(retained_path) = &copy.location
        && let Location::Host(path) = &record.location
        && retained_path != path
    {
        let node = state.node_name(copy.node);
        let hint = format!("stop the service, exchange {retained_path} and {path} on {node}, and start the service");
        return Err(unusable(copy, "Orca does not rename host directories".to_owned(), &hint));
    }
    Ok(())
}

fn check_services(view: View<'_>, copy: &CopyAddress, selected: &[CopyAddress]) -> Result<(), SelectionError> {
    let state = view.state;
    let record = state.volumes.get(&copy.volume);
    if let Some(record) = record.filter(|record| !is_kept_by_service(state, &copy.volume, &record.kind)) {
        let reason = format!("its service does not keep the data at {}", record.kind.path().unwrap_or_default());
        return Err(unusable(
            copy,
            reason,
            "deploy it with one replica, and without an ephemeral path or a mount there",
        ));
    }
    if record.is_some_and(|record| record.is_current_copy(copy.node, &copy.location)) {
        return Ok(());
    }

    if view.inventory.is_unreachable(copy.node, view.now) {
        let reason = format!("{} is unreachable", state.node_name(copy.node));
        return Err(unusable(copy, reason, "start that node, then repeat the command"));
    }

    let group = group_of(state, &copy.volume);
    for service in &group.services {
        if state.placements_of(service).any(|(_, placement)| matches!(placement.state, PlacementState::RunOnce { .. }))
        {
            let reason = format!("a job or a command of {service} is running");
            return Err(unusable(copy, reason, "try again when it has finished"));
        }
    }

    for volume in group.volumes.iter().filter(|volume| **volume != copy.volume) {
        let other = &state.volumes[volume];
        let node = match selected.iter().find(|selected| selected.volume == *volume) {
            Some(selected) => selected.node,
            // It is restored on the node of the others.
            None if matches!(other.status, VolumeStatus::Lost | VolumeStatus::Missing) => copy.node,
            None => other.node,
        };
        if node != copy.node {
            return Err(scattered(view, copy, volume, node));
        }
    }

    if state.current_volume(&copy.volume).is_none_or(|record| record.node != copy.node) {
        check_target(view, &group, copy.node)?;
    }
    Ok(())
}

fn scattered(view: View<'_>, copy: &CopyAddress, other: &VolumeName, other_node: NodeId) -> SelectionError {
    let reason = format!("its services also use {other}, which is on {}", view.state.node_name(other_node));
    let hint = match alternative_copies(view, other).iter().any(|alternative| alternative.node == copy.node) {
        true => format!("select copies of all of their volumes: {}", use_command(view, copy)),
        false => format!("first run: orca volume move {other} --to {}", view.state.node_name(copy.node)),
    };
    unusable(copy, reason, &hint)
}

/// The volume's services and their current volumes, also if this volume has no current copy.
fn group_of(state: &State, volume: &VolumeName) -> VolumeGroup {
    let services = state.services_using(volume);
    let volumes: Vec<VolumeName> = services.iter().flat_map(|service| state.volumes_of(service)).collect();
    let mut group = state.volume_group(volumes.iter().chain([volume]));
    group.services.extend(services);
    group
}

fn has_data_on(record: &VolumeRecord, node: NodeId) -> bool {
    record.node == node && matches!(record.status, VolumeStatus::New | VolumeStatus::Ready)
}

fn unusable(copy: &CopyAddress, reason: String, hint: &str) -> SelectionError {
    SelectionError::Unusable { copy: CopyId::new(copy.node, &copy.location), reason, hint: hint.to_owned() }
}
