//! Diagnoses of volumes that have several candidates for their current copy, with the commands that select one.

use orca_cluster::view::View;
use orca_cluster::volume::copy_selection::{alternative_copies, use_command};
use orca_model::backup::VolumeName;
use orca_model::collections::StableSort as _;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::state::{DeployedService, State};
use orca_model::volume::label::{CopyAddress, CopyRole, LabelledCopy};
use orca_model::volume::{Location, VolumeRecord, VolumeStatus};

use crate::finding::Finding;

/// A volume of the service has a conflict, although the service may be serving.
pub(crate) fn diagnose_mounted_conflict(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
) -> Option<Finding> {
    let mounted = view.state.mounted_volumes(name, deployed.spec());
    let mut usable = mounted.filter(|(_, record)| !record.copy_history.prevents_start());
    usable.find_map(|(volume, record)| diagnose_conflict(view, volume, record))
}

/// The service's volumes are on several nodes, so no node can run it.
pub(crate) fn diagnose_scattered(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let state = view.state;
    let mounted = state.mounted_volumes(name, deployed.spec());
    let copies: Vec<CopyAddress> = mounted
        .map(|(volume, record)| CopyAddress {
            volume: volume.clone(),
            node: record.node,
            location: record.location.clone(),
        })
        .collect();

    // A host directory cannot be moved.
    let target = copies.iter().find(|copy| matches!(copy.location, Location::Host(_))).or(copies.first())?;
    let elsewhere = copies.iter().filter(|copy| copy.node != target.node);
    let moves: Vec<String> = elsewhere
        .map(|copy| format!("orca volume move {} --to {}", copy.volume, state.node_name(target.node)))
        .collect();
    if moves.is_empty() {
        return None;
    }

    let described: Vec<String> = copies
        .iter()
        .map(|copy| format!("{} is {}", copy.volume, state.describe_copy(copy.node, &copy.location)))
        .collect();
    let cause = format!("its volumes are on different nodes: {}", described.join(", and "));
    let fix = format!("orca rm {name}, which keeps the volumes; then {}; then deploy it again", moves.join("; "));
    Some(Finding::new(Code::VolumeElsewhere, cause, fix))
}

/// Why no container starts with this volume, if a switch or a conflict is the reason.
pub(crate) fn diagnose_wait(view: View<'_>, volume: &VolumeName, record: &VolumeRecord) -> Option<Finding> {
    let Some(selection) = &record.copy_history.selection else { return diagnose_conflict(view, volume, record) };

    let copy = view.state.describe_copy(selection.node, &selection.location);
    let cause = format!("its volume {volume} is being switched to {copy}");
    Some(Finding::new(Code::Stopped, cause, "wait until its replicas have stopped: it starts again automatically"))
}

/// Names the copies of a volume that conflict with its record.
pub(crate) fn diagnose_conflict(view: View<'_>, volume: &VolumeName, record: &VolumeRecord) -> Option<Finding> {
    let state = view.state;
    let history = &record.copy_history;
    let newest = history.conflicts.iter().max_by_key(|conflict| {
        (conflict.label.epochs.last().map(|epoch| epoch.generation), conflict.label.role == CopyRole::Current)
    });
    let newest = newest.filter(|_| record.status != VolumeStatus::Absent && history.selection.is_none())?;

    let has_data = matches!(record.status, VolumeStatus::New | VolumeStatus::Ready);
    let current = CopyAddress { volume: volume.clone(), node: record.node, location: record.location.clone() };
    let mut choices: Vec<(CopyAddress, u32)> = Vec::new();
    for conflict in history.conflicts.iter().filter(|conflict| is_selectable(state, conflict)) {
        let copy = CopyAddress { volume: volume.clone(), node: conflict.node, location: conflict.location.clone() };
        choices.push((copy, conflict.label.generation));
    }
    choices.stable_sort_by_key(|(_, generation)| std::cmp::Reverse(*generation));
    if has_data && !history.has_conflict_at(record.node, &record.location) {
        choices.push((current, record.generation));
    }

    let described: Vec<String> = choices
        .iter()
        .map(|(copy, generation)| {
            format!("{}, generation {generation}", state.describe_copy(copy.node, &copy.location))
        })
        .collect();
    let commands: Vec<String> = choices.iter().map(|(copy, _)| use_command(view, copy)).collect();
    let commands = match commands.is_empty() {
        true => format!("orca backup restore, or orca volume rm {volume}"),
        false => commands.join("; or "),
    };
    let effect = match history.is_blocked || !has_data {
        true => "its services wait".to_owned(),
        false => format!("services use the copy on {}, which may lack data", state.node_name(record.node)),
    };

    let diagnosis = match newest
        .label
        .epochs
        .last()
        .filter(|_| !is_selectable(state, newest) || newest.label.role != CopyRole::Current)
    {
        Some(epoch) => {
            let cause = format!(
                "volume {volume} has a newer copy, generation {} on {}, which no node has reported; {effect}",
                epoch.generation, epoch.node
            );
            let fix = format!("start {} or join it again; only if its data is lost: {commands}", epoch.node);
            Finding::new(Code::VolumeElsewhere, cause, fix)
        }
        None => {
            let cause = format!("copies of volume {volume} have diverged: {}; {effect}", described.join(", and "));
            let fix = format!("select the copy with the right data, and the other is kept: {commands}");
            Finding::new(Code::VolumeElsewhere, cause, fix)
        }
    };
    Some(diagnosis)
}

/// Adds the newest other copy of a missing or lost volume to the fix. It comes first unless it is known to be outdated.
pub(crate) fn with_copy_advice(
    view: View<'_>,
    volume: &VolumeName,
    record: &VolumeRecord,
    diagnosis: Finding,
) -> Finding {
    let Some(copy) = alternative_copies(view, volume).into_iter().next() else { return diagnosis };
    let command = use_command(view, &copy);
    let other_fix = diagnosis.fix.clone().unwrap_or_default();
    let described = view.state.describe_copy(copy.node, &copy.location);

    let retained = record.retained_copy(copy.node, &copy.location);
    let is_outdated = retained.map_or(copy.location != record.location, |copy| copy.generation < record.generation);
    let fix = match is_outdated {
        true => format!("{other_fix}; or, to use a copy that may be older: {command}"),
        false => format!("{command}; or: {other_fix}"),
    };
    Finding { fix: Some(fix), ..diagnosis }.with_observations([format!("another copy exists: {described}")])
}

fn is_selectable(state: &State, conflict: &LabelledCopy) -> bool {
    conflict.label.role != CopyRole::Incomplete && state.nodes.contains_key(&conflict.node)
}
