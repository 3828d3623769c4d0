//! Compares the labels that nodes report with the volume records, which may be outdated after `orca recover` or a
//! snapshot restore.
//!
//! A copy is adopted only if it was current, its history includes that of the record and of all other copies, and no
//! container can have written to the recorded copy since. Any other copy with an unknown epoch is a *conflict*, which a
//! user resolves with `orca volume use`. No step deletes data.
//!
//! A service starts only if all of its volumes are on one node, so they are adopted on another node together or not at
//! all.

#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_model::volume::copy_history::Selection;
use orca_model::volume::label::{CopyLabel, CopyRole, FoundCopy, LabelledCopy};
use orca_model::volume::step::CopyStep;
use orca_model::volume::{Location, VolumeKind, VolumeRecord, VolumeStatus};

use crate::view::View;

/// How long after a switch the proxies hold requests for a service that does not become ready.
const RESTART_PERIOD: Duration = Duration::from_secs(30);

/// The next steps, at most one for each volume.
pub(crate) fn next(view: View<'_>) -> SortedMap<VolumeName, CopyStep> {
    let mut steps = SortedMap::new();
    let unreconciled = unreconciled_copies(view);
    for (name, copies) in &unreconciled {
        if let Some(copy) = copies.iter().find(|copy| is_left_from_deleted_volume(view.state, name, copy)) {
            steps.insert(name.clone(), CopyStep::Retain(copy.clone()));
            continue;
        }

        let step = match view.state.current_volume(name) {
            Some(record) if record.copy_history.selection.is_some() => None,
            Some(record) => adoption_step(name, record, copies).or_else(|| recording_step(view, name, record, copies)),
            None => reconcile_without_current_copy(view.state, name, copies),
        };
        steps.extend(step.map(|step| (name.clone(), step)));
    }

    // The service then waits, and a user can select a copy or restore a backup.
    for name in scattering_adoptions(view.state, &steps) {
        steps.remove(&name);
        let step = recording_step(view, &name, &view.state.volumes[&name], &unreconciled[&name]);
        steps.extend(step.map(|step| (name, step)));
    }

    for (name, record) in view.state.volumes.iter().filter(|(_, record)| record.copy_history.is_switching()) {
        let step = match &record.copy_history.selection {
            Some(selection) => advance_selection(view.state, name, record, selection),
            None => has_restarted(view, name, record).then_some(CopyStep::Finish),
        };
        if let Some(step) = step {
            steps.entry(name.clone()).or_insert(step);
        }
    }
    steps
}

/// The copies in the current reports of all nodes.
pub fn reported_copies(view: View<'_>) -> Vec<(NodeId, &FoundCopy)> {
    let mut copies = Vec::new();
    for node in view.state.nodes.keys().filter(|node| !view.inventory.is_unreachable(**node, view.now)) {
        if let Some(node_report) = view.inventory.node_report(*node) {
            copies.extend(node_report.volumes.found.iter().map(|copy| (*node, copy)));
        }
    }
    copies
}

/// The labelled copies that their records do not account for, and all those of lost volumes.
fn unreconciled_copies(view: View<'_>) -> SortedMap<VolumeName, Vec<LabelledCopy>> {
    let mut copies = SortedMap::<VolumeName, Vec<LabelledCopy>>::new();
    for (node, found) in reported_copies(view) {
        let Some(label) = &found.label else { continue };
        let name = volume_of(view.state, node, &found.location, label);
        let is_reconciled = view.state.volumes.get(name).is_some_and(|record| {
            record.status != VolumeStatus::Lost && record.has_copy(node, &found.location) && record.includes(label)
        });

        let is_evidence = match &found.location {
            Location::Docker(_) => true,
            Location::Host(_) => is_host_label_evidence(view.state, name, &found.location, label),
        };

        if is_evidence && !is_reconciled {
            let copy = LabelledCopy { node, location: found.location.clone(), label: label.clone() };
            copies.entry(name.clone()).or_default().push(copy);
        }
    }
    copies
}

/// Whether this is an unrecorded copy of a volume that was deleted while the copy's machine was not a member. It neither
/// becomes current nor conflicts with a later volume of that name.
fn is_left_from_deleted_volume(state: &State, name: &VolumeName, copy: &LabelledCopy) -> bool {
    let label = &copy.label;
    state.volume_history.on_removed_nodes.get(&label.id) == Some(&label.created)
        && !state.volumes.values().any(|record| record.status != VolumeStatus::Absent && record.is_named_by(label))
        && !state.volumes.get(name).is_some_and(|record| record.has_copy(copy.node, &copy.location))
}

/// The label of a host directory outlives its record. It counts only if it has an unknown epoch of a recorded volume, or
/// identifies the current copy of a lost one.
fn is_host_label_evidence(state: &State, name: &VolumeName, location: &Location, label: &CopyLabel) -> bool {
    state.current_volume(name).is_some_and(|record| {
        let is_lost_directory = record.status == VolumeStatus::Lost
            && record.location == *location
            && label.role == CopyRole::Current
            && label.includes(&record.current_label(name));
        is_lost_directory || record.is_named_by(label) && !record.includes(label)
    })
}

/// The name under which the state knows a copy's volume. Either side may have missed a rename.
fn volume_of<'a>(state: &'a State, node: NodeId, location: &Location, label: &'a CopyLabel) -> &'a VolumeName {
    if state.volumes.get(&label.volume).is_some_and(|record| record.has_copy(node, location)) {
        return &label.volume;
    }

    let by_location = state.volumes.iter().find(|(_, record)| record.has_copy(node, location));
    let owner = by_location.or_else(|| {
        state.volumes.iter().find(|(name, record)| name.project == label.volume.project && record.is_named_by(label))
    });
    owner.map_or(&label.volume, |(name, _)| name)
}

fn adoption_step(name: &VolumeName, record: &VolumeRecord, copies: &[LabelledCopy]) -> Option<CopyStep> {
    let unknown: Vec<&LabelledCopy> =
        copies.iter().filter(|copy| !record.includes(&copy.label)).chain(&record.copy_history.conflicts).collect();
    copies.iter().find(|copy| is_adoptable(name, record, copy, &unknown)).cloned().map(CopyStep::Adopt)
}

/// Records a copy that is not adopted: as a conflict if it has an unknown epoch, and otherwise as a retained copy.
fn recording_step(
    view: View<'_>,
    name: &VolumeName,
    record: &VolumeRecord,
    copies: &[LabelledCopy],
) -> Option<CopyStep> {
    let mut unknown = copies.iter().filter(|copy| !record.includes(&copy.label));
    if let Some(copy) = unknown.find(|copy| !record.copy_history.has_conflict_at(copy.node, &copy.location)) {
        let is_serving = view.state.services_using(name).iter().any(|service| has_ready_replica(view, service));
        return Some(CopyStep::RecordConflict { copy: copy.clone(), blocks: !is_serving });
    }

    let unrecorded =
        copies.iter().find(|copy| record.includes(&copy.label) && !record.has_copy(copy.node, &copy.location));
    unrecorded.cloned().map(CopyStep::Retain)
}

/// Whether making `copy` current cannot hide any write. `unknown` are the copies with an epoch that the record lacks.
fn is_adoptable(name: &VolumeName, record: &VolumeRecord, copy: &LabelledCopy, unknown: &[&LabelledCopy]) -> bool {
    if copy.label.role != CopyRole::Current || !unknown.iter().all(|other| copy.label.includes(&other.label)) {
        return false;
    }

    // A restore in place has replaced the data of the recorded copy.
    if record.is_current_copy(copy.node, &copy.location) && !record.includes(&copy.label) {
        return true;
    }

    // A node starts no container on a copy that it knows to be superseded.
    let is_recorded_copy_unused = matches!(record.status, VolumeStatus::Lost | VolumeStatus::Missing)
        || unknown
            .iter()
            .any(|other| record.is_current_copy(other.node, &other.location) && other.label.role != CopyRole::Current);
    is_recorded_copy_unused && copy.label.includes(&record.current_label(name))
}

/// Adopts the newest copy that was current. If another one has diverged from it, the next plan records the conflict.
fn reconcile_without_current_copy(state: &State, name: &VolumeName, copies: &[LabelledCopy]) -> Option<CopyStep> {
    let record = state.volumes.get(name);
    let candidates = copies.iter().filter(|copy| {
        let is_outdated = record
            .is_some_and(|record| record.includes(&copy.label) && !copy.label.includes(&record.current_label(name)));
        copy.label.role == CopyRole::Current && !is_outdated && is_kept_by_service(state, name, &copy.label.kind)
    });

    match candidates.max_by_key(|copy| copy.label.generation) {
        Some(copy) => Some(CopyStep::Adopt(copy.clone())),
        None => copies.first().cloned().map(CopyStep::Retain),
    }
}

/// False for an image volume that its service does not pass from one replica to the next. It would expire.
pub(crate) fn is_kept_by_service(state: &State, name: &VolumeName, kind: &VolumeKind) -> bool {
    let VolumeKind::Image { service, path } = kind else { return true };
    let service = ServiceName::new(name.project.clone(), service.clone());
    state.services.get(&service).is_none_or(|deployed| deployed.spec().keeps_image_path(path))
}

/// The volumes whose planned adoption would leave the volumes of a service on two nodes. A volume without a current copy
/// is adopted regardless, because its service would otherwise start with an empty one.
fn scattering_adoptions(state: &State, planned: &SortedMap<VolumeName, CopyStep>) -> Vec<VolumeName> {
    let scattering = planned.iter().filter(|(name, step)| {
        let CopyStep::Adopt(copy) = step else { return false };
        state.current_volume(name).is_some_and(|record| record.node != copy.node)
            && is_group_elsewhere(state, name, copy.node, planned)
    });
    scattering.map(|(name, _)| name.clone()).collect()
}

/// Whether a volume that must be on the same node as this one has its data on another node than `node`, after the
/// `planned` steps and any pending switch.
pub(crate) fn is_group_elsewhere(
    state: &State,
    name: &VolumeName,
    node: NodeId,
    planned: &SortedMap<VolumeName, CopyStep>,
) -> bool {
    state.volume_group([name]).volumes.iter().filter(|other| *other != name).any(|other| {
        let record = &state.volumes[other];
        if let Some(CopyStep::Adopt(copy)) = planned.get(other) {
            return copy.node != node;
        }

        match &record.copy_history.selection {
            Some(selection) => selection.node != node,
            None => matches!(record.status, VolumeStatus::New | VolumeStatus::Ready) && record.node != node,
        }
    })
}

fn advance_selection(
    state: &State,
    name: &VolumeName,
    record: &VolumeRecord,
    selection: &Selection,
) -> Option<CopyStep> {
    let exists = state.nodes.contains_key(&selection.node)
        && record.retained_copy(selection.node, &selection.location).is_some_and(|copy| !copy.deleting);
    if !exists {
        return Some(CopyStep::Cancel);
    }

    let has_stopped = state.services_using(name).iter().all(|service| state.placements_of(service).next().is_none());
    has_stopped.then_some(CopyStep::Switch)
}

fn has_restarted(view: View<'_>, name: &VolumeName, record: &VolumeRecord) -> bool {
    let has_timed_out = record.copy_history.switched_at.is_none_or(|at| {
        let now = view.wall_time();
        now.since(at).max(at.since(now)) >= RESTART_PERIOD
    });

    has_timed_out
        || view.state.services_using(name).iter().all(|service| {
            view.state.services.get(service).is_none_or(|deployed| deployed.desired_replicas() == 0)
                || has_ready_replica(view, service)
        })
}

fn has_ready_replica(view: View<'_>, service: &ServiceName) -> bool {
    view.state.placements_of(service).any(|(id, placement)| view.serving_report(id, placement).is_some())
}
