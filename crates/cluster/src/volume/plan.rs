//! Keeps volume records in line with the nodes' reports: adopts data that has no record, notes missing volumes, and
//! expires retained copies. These steps precede all others, so a service is always planned from records that cover its
//! data.
//!
//! An *image volume* is an anonymous volume that the image declares with `VOLUME`.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::spec::Service;
use orca_model::state::attempt::Attempt;
use orca_model::state::{Availability, DeployedService, Placement, PlacementState, State};
use orca_model::volume::scan::{Content, Leftover, Presence, VolumeReport};
use orca_model::volume::step::VolumeStep;
use orca_model::volume::{Location, RetainedReason, VolumeKind, VolumeRecord, VolumeStatus};

use crate::view::View;

/// The next steps for volumes, at most one for each.
pub fn next(view: View<'_>) -> Vec<Step> {
    // The labels come first, because they may show that the records are outdated.
    let copy_steps = super::copies::next(view).into_iter();
    let mut steps: SortedMap<_, _> = copy_steps.map(|(name, step)| (name, VolumeStep::Copy(Box::new(step)))).collect();
    let record_steps = view.state.volumes.iter().filter_map(|(name, record)| {
        Some((name.clone(), status_step(view, name, record).or_else(|| retained_copy_step(view, record))?))
    });
    let reports = view.state.nodes.keys().filter_map(|node| Some((*node, current_report(view, *node)?)));
    // Only a service with a reported path can have data to adopt.
    let scanned = reports.clone().flat_map(|(_, report)| report.paths.keys());
    let scanned: SortedSet<&ServiceName> =
        scanned.filter_map(|replica| Some(&view.state.placements.get(replica)?.service)).collect();
    let adoption_steps =
        scanned.into_iter().filter_map(|name| Some(adoptions(view, name, view.state.services.get(name)?))).flatten();
    let leftover_steps = reports.clone().flat_map(|(node, report)| {
        report.leftovers.iter().filter_map(move |leftover| leftover_step(view.state, node, leftover))
    });
    let unrecorded_steps = reports.flat_map(|(node, report)| {
        report.unrecorded.iter().filter_map(move |reported| {
            // A node derives the name from the Docker volume, which a rename does not change.
            let location = Location::of_named_volume(reported);
            let name = view.state.volume_at(&location).unwrap_or(reported);
            Some((name.clone(), unrecorded_step(view.state, node, name, location)?))
        })
    });

    // A service's volumes must be on one node, so one plan adopts them only from the first node that reports any.
    let mut adopted_on: SortedMap<_, NodeId> = SortedMap::new();
    for (volume, step) in record_steps.chain(adoption_steps).chain(leftover_steps).chain(unrecorded_steps) {
        if let VolumeStep::Adopt { kind, node, .. } = &step
            && let Some(service) = kind.service()
            && *adopted_on.entry(ServiceName::new(volume.project.clone(), service.clone())).or_insert(*node) != *node
        {
            continue;
        }
        steps.entry(volume).or_insert(step);
    }

    steps.into_iter().map(|(volume, step)| Step::Volume { volume, step }).collect()
}

/// The last report of a node, however old.
pub(crate) fn report(view: View<'_>, node: NodeId) -> Option<&VolumeReport> {
    view.inventory.node_report(node).map(|node_report| &node_report.volumes)
}

fn current_report(view: View<'_>, node: NodeId) -> Option<&VolumeReport> {
    report(view, node).filter(|_| !view.inventory.is_unreachable(node, view.now))
}

/// Whether the node has yet to report the data that this replica has, or has left behind.
pub(crate) fn awaits_volume_scan(view: View<'_>, node: NodeId, replica: ReplicaId) -> bool {
    report(view, node).is_some_and(|report| report.unscanned.contains(&replica))
}

fn status_step(view: View<'_>, name: &VolumeName, record: &VolumeRecord) -> Option<VolumeStep> {
    let state = view.state;
    let presence = current_report(view, record.node).and_then(|report| report.presence(&record.desired_current_copy()));
    let is_host = matches!(record.location, Location::Host(_));

    if super::versions::is_obsolete(state, name, record, view.wall_time()) {
        return Some(VolumeStep::Delete);
    }

    match (record.status, presence) {
        (VolumeStatus::Absent, _) => record.retained.is_empty().then_some(VolumeStep::Forget),
        (VolumeStatus::Deleting, _) => {
            // The content of a host directory is never deleted.
            let is_deleted = is_host || presence == Some(&Presence::Absent) || !state.nodes.contains_key(&record.node);
            (is_deleted && !is_mounted(state, name)).then_some(VolumeStep::Forget)
        }
        (VolumeStatus::New | VolumeStatus::Missing, Some(Presence::Present)) => Some(VolumeStep::Found),
        (VolumeStatus::Ready, Some(Presence::Absent)) if is_unused(state, name, record) => Some(VolumeStep::Forget),
        (VolumeStatus::Ready, Some(Presence::Absent)) => Some(VolumeStep::Missing),
        (VolumeStatus::Missing | VolumeStatus::Lost, _) => is_unused(state, name, record).then_some(VolumeStep::Forget),
        (VolumeStatus::Ready, _) => is_released(view, name, record).then_some(VolumeStep::Release),
        (VolumeStatus::New, _) => None,
    }
}

/// Whether a replica that may still start has this volume in its desired state.
fn is_mounted(state: &State, volume: &VolumeName) -> bool {
    state.placements.values().any(|placement| {
        let may_start = matches!(placement.state, PlacementState::Serve | PlacementState::Prepare);
        let revision =
            state.services.get(&placement.service).and_then(|deployed| deployed.revisions.get(&placement.revision));
        may_start
            && revision.is_some_and(|record| {
                state.mounted_volumes(&placement.service, &record.spec).any(|(mounted, _)| mounted == volume)
            })
    })
}

/// The service of an image or host volume, unless a rollout or a removal may still change its specification.
fn settled_owner<'a>(
    state: &'a State,
    name: &VolumeName,
    record: &VolumeRecord,
) -> Option<(ServiceName, &'a DeployedService)> {
    let service = ServiceName::new(name.project.clone(), record.kind.service()?.clone());
    let deployed =
        state.services.get(&service).filter(|deployed| deployed.rollout.is_none() && deployed.removal.is_none())?;
    Some((service, deployed))
}

/// Whether the service of an image or host volume no longer uses it.
fn is_unused(state: &State, name: &VolumeName, record: &VolumeRecord) -> bool {
    settled_owner(state, name, record).is_some_and(|(service, deployed)| {
        state.detected_volumes(&service, deployed.spec()).all(|(mounted, _)| mounted != name)
    })
}

/// Whether an image volume is no longer kept, because its service now has several replicas or declares the path
/// ephemeral, and no replica still uses it. A volume that another mount hides is kept until a user deletes it.
fn is_released(view: View<'_>, name: &VolumeName, record: &VolumeRecord) -> bool {
    let VolumeKind::Image { path, .. } = &record.kind else { return false };
    let Some((service, deployed)) = settled_owner(view.state, name, record) else { return false };

    let spec = deployed.spec();
    (spec.replicas_max() > 1 || spec.container.ephemeral_paths.contains(path))
        && !view.state.placements_of(&service).any(|(id, placement)| may_use_volume(view, id, placement, record))
}

/// Whether a replica uses this volume, or its node has not reported otherwise.
fn may_use_volume(view: View<'_>, id: ReplicaId, placement: &Placement, record: &VolumeRecord) -> bool {
    placement.node == record.node
        && current_report(view, record.node).is_none_or(|report| {
            report.unscanned.contains(&id)
                || report.paths_of(id).any(|(_, scanned)| scanned.location == record.location)
        })
}

fn retained_copy_step(view: View<'_>, record: &VolumeRecord) -> Option<VolumeStep> {
    record.retained.iter().find_map(|copy| {
        let node = copy.node;
        let location = copy.location.clone();
        let presence = current_report(view, node).and_then(|report| report.presence(&copy.desired(record.id)));
        let is_unreachable = matches!(location, Location::Host(_)) || !view.state.nodes.contains_key(&node);
        if presence == Some(&Presence::Absent) || copy.deleting && is_unreachable {
            return Some(VolumeStep::ForgetCopy { node, location });
        }
        // While a primary is unavailable, the copy of an earlier primary or standby may be the only one.
        let is_primary_up = record.status == VolumeStatus::Ready && current_report(view, record.node).is_some();
        let is_needed = !record.standby.is_empty() && record.status != VolumeStatus::Absent && !is_primary_up;
        let has_expired =
            !copy.deleting && !is_needed && copy.expires.is_some_and(|expires| view.confirmed_time() >= expires);
        has_expired.then_some(VolumeStep::Expire { node, location })
    })
}

/// The steps that create records for the data of a service's only replica.
fn adoptions(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Vec<(VolumeName, VolumeStep)> {
    let state = view.state;
    let spec = deployed.spec();
    if spec.replicas_max() > 1 || deployed.removal.is_some_and(|removal| removal.volumes) {
        return Vec::new();
    }

    let is_source = data_source_filter(state, name, deployed);
    for (id, placement) in state.placements_of(name).filter(|(id, placement)| is_source(*id, placement)) {
        let Some(report) = current_report(view, placement.node) else { continue };
        let mut data = report.paths_of(id).filter(|(_, scanned)| scanned.content == Content::Data).peekable();
        if data.peek().is_none() || !may_adopt_on(state, name, spec, placement.node) {
            continue;
        }
        let adopt = data.filter_map(|(path, scanned)| {
            let service = name.service.clone();
            let path = path.clone();
            let (volume, kind) = match &scanned.location {
                Location::Docker(_) if spec.keeps_image_path(&path) => {
                    (VolumeName::of_image_path(name, &path), VolumeKind::Image { service, path })
                }
                Location::Host(host) if spec.exclusive_host_paths().any(|mounted| mounted == host) => {
                    (VolumeName::of_host_path(name, host), VolumeKind::Host { service, path })
                }
                Location::Docker(_) | Location::Host(_) => return None,
            };
            let is_unrecorded = state.volumes.get(&volume).is_none_or(|record| {
                record.status == VolumeStatus::Absent && !record.has_copy(placement.node, &scanned.location)
            });
            is_unrecorded
                .then(|| (volume, VolumeStep::Adopt { kind, node: placement.node, location: scanned.location.clone() }))
        });
        // The records of one service come from one replica.
        return adopt.collect();
    }

    Vec::new()
}

/// Selects the containers whose data is the service's: the serving replicas of the oldest revision, since a newer one
/// may never become ready. Without any, those that have run as the service.
pub(crate) fn data_source_filter<'a>(
    state: &State,
    name: &ServiceName,
    deployed: &'a DeployedService,
) -> impl Fn(ReplicaId, &Placement) -> bool + use<'a> {
    let mut placements = state.placements_of(name).map(|(_, placement)| placement);
    let oldest =
        placements.find(|placement| placement.state == PlacementState::Serve).map(|placement| placement.revision);

    move |id, placement| match placement.state {
        PlacementState::Serve => Some(placement.revision) == oldest,
        PlacementState::Standby | PlacementState::Prepare => false,
        PlacementState::Drain { .. } | PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => {
            let is_command = deployed.attempts.of(id).is_some_and(Attempt::is_command);
            oldest.is_none() && !is_command
        }
    }
}

/// All volumes of a service must be on one node.
fn may_adopt_on(state: &State, name: &ServiceName, spec: &Service, node: NodeId) -> bool {
    state.mounted_volumes(name, spec).all(|(_, record)| record.node == node)
}

fn leftover_step(state: &State, node: NodeId, leftover: &Leftover) -> Option<(VolumeName, VolumeStep)> {
    let Leftover { replica: _, service, path, location } = leftover;
    let volume = VolumeName::of_image_path(service, path);
    let record = state.volumes.get(&volume);
    if record.is_some_and(|record| record.has_copy(node, location)) {
        return None;
    }

    let is_needed = match state.services.get(service) {
        Some(deployed) => {
            deployed.spec().keeps_image_path(path)
                && may_adopt_on(state, service, deployed.spec(), node)
                && !deployed.removal.is_some_and(|removal| removal.volumes)
                && state.placements_of(service).all(|(_, placement)| placement.state != PlacementState::Serve)
        }
        // It is unknown whether this was the service's only replica.
        None => false,
    };

    let kind = VolumeKind::Image { service: service.service.clone(), path: path.clone() };
    let location = location.clone();
    let step = match state.current_volume(&volume) {
        None if is_needed => VolumeStep::Adopt { kind, node, location },
        Some(record) if has_returned(record, &location) => returned_copy_step(state, &volume, kind, node, location),
        Some(_) | None => VolumeStep::Retain { kind, node, location, reason: RetainedReason::Replaced },
    };

    Some((volume, step))
}

/// Whether the machine of a lost volume has rejoined the cluster, before any other copy has replaced the volume.
fn has_returned(record: &VolumeRecord, location: &Location) -> bool {
    record.status == VolumeStatus::Lost && record.location == *location
}

/// Adopts the unlabelled copy of a lost volume, unless the other volumes of its services are now on another node.
fn returned_copy_step(
    state: &State,
    name: &VolumeName,
    kind: VolumeKind,
    node: NodeId,
    location: Location,
) -> VolumeStep {
    match super::copies::is_group_elsewhere(state, name, node, &SortedMap::new()) {
        true => VolumeStep::Retain { kind, node, location, reason: RetainedReason::Superseded },
        false => VolumeStep::Adopt { kind, node, location },
    }
}

fn unrecorded_step(state: &State, node: NodeId, name: &VolumeName, location: Location) -> Option<VolumeStep> {
    let kind = VolumeKind::Named;
    match state.volumes.get(name) {
        Some(record) if record.has_copy(node, &location) => None,
        Some(record) if has_returned(record, &location) && record.generation == 1 => {
            Some(returned_copy_step(state, name, kind, node, location))
        }
        Some(_) => Some(VolumeStep::Retain { kind, node, location, reason: RetainedReason::Superseded }),
        // Services that only read a volume have one on each of their nodes, filled from the image.
        None if state.placements.values().any(|placement| mounts_named_volume(state, placement, name)) => None,
        None => Some(VolumeStep::Adopt { kind, node, location }),
    }
}

fn mounts_named_volume(state: &State, placement: &Placement, volume: &VolumeName) -> bool {
    let revision =
        state.services.get(&placement.service).and_then(|deployed| deployed.revisions.get(&placement.revision));
    placement.service.project == volume.project
        && revision.is_some_and(|record| record.spec.named_volumes().any(|mounted| *mounted == volume.volume))
}

/// The replicas on a node that it must scan again before their data is used by another container; see
/// [`DesiredVolumes::rescan`](orca_model::volume::scan::DesiredVolumes::rescan).
pub(crate) fn rescans(view: View<'_>, node: NodeId) -> SortedMap<ReplicaId, Revision> {
    let Some(report) = report(view, node) else { return SortedMap::new() };
    let rescan = report.paths.keys().filter_map(|id| {
        let placement = view.state.placements.get(id)?;
        let deployed = view.state.services.get(&placement.service)?;
        let is_due = needs_scan(view.state, *id, placement, deployed)
            && may_acquire_data(view.state, report, *id, placement, deployed);
        is_due.then_some((*id, deployed.target))
    });

    rescan.collect()
}

/// The node whose scan decides how the one replica of this service is replaced, or what a one-off command mounts, if
/// that scan is outstanding.
pub(crate) fn awaited_scan(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<NodeId> {
    let state = view.state;
    state.placements_of(name).find_map(|(id, placement)| {
        let is_alive = state.nodes.get(&placement.node).is_some_and(|node| !node.dead);
        let is_awaited = is_alive
            && needs_scan(state, id, placement, deployed)
            && report(view, placement.node).is_none_or(|report| {
                report.unscanned.contains(&id)
                    || may_acquire_data(state, report, id, placement, deployed)
                        && report.rescan.get(&id) != Some(&deployed.target)
            });
        is_awaited.then_some(placement.node)
    })
}

/// Whether this is a serving container of a one-replica service that a rollout, a drain or a rebalance replaces, or
/// whose data a one-off command is about to mount.
fn needs_scan(state: &State, id: ReplicaId, placement: &Placement, deployed: &DeployedService) -> bool {
    placement.state == PlacementState::Serve
        && deployed.desired_replicas() == 1
        && !deployed.spec().is_module()
        && (placement.revision != deployed.template()
            || deployed.attempts.active().any(|attempt| attempt.is_command() && attempt.replica.is_none())
            || state.nodes.get(&placement.node).is_some_and(|node| node.availability != Availability::Serve)
            || state
                .moves
                .get(&placement.service)
                .into_iter()
                .flatten()
                .any(|planned_move| planned_move.replica == id && planned_move.is_open()))
}

/// Whether a replica has an image volume that would be adopted if it had a file.
fn may_acquire_data(
    state: &State,
    report: &VolumeReport,
    id: ReplicaId,
    placement: &Placement,
    deployed: &DeployedService,
) -> bool {
    report.image_paths_of(id).any(|(path, _)| {
        deployed.spec().keeps_image_path(path)
            && state.current_volume(&VolumeName::of_image_path(&placement.service, path)).is_none()
    })
}

/// Whether a replica is not on the current copies of its service's volumes: it was placed before another replica's data
/// was adopted.
pub(crate) fn lacks_data(view: View<'_>, id: ReplicaId, placement: &Placement, target: &Service) -> bool {
    let report = report(view, placement.node).filter(|report| !report.unscanned.contains(&id));
    view.state.detected_volumes(&placement.service, target).any(|(_, record)| {
        let mut paths = report.into_iter().flat_map(|report| report.image_paths_of(id));
        // A prepared container is recreated by its node if its mounts have changed.
        let has_other_location = placement.state == PlacementState::Serve
            && paths.any(|(path, scanned)| {
                record.kind.path() == Some(path.as_str()) && scanned.location != record.location
            });
        record.node != placement.node || has_other_location
    })
}

/// Whether an old container may write to a host path of the target, and no node has reported that the path is not a
/// directory. A host directory holds data before its first report, so it cannot wait for a record.
pub(crate) fn may_share_host_directory(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    let state = view.state;
    deployed
        .spec()
        .exclusive_host_paths()
        .any(|host| is_written_by_old_container(state, name, deployed, host) && may_be_directory(view, name, host))
}

/// Whether a container that is not a replica of the target mounts this host path for writing.
fn is_written_by_old_container(state: &State, name: &ServiceName, deployed: &DeployedService, host: &str) -> bool {
    let old = state.placements_of(name).filter(|(_, placement)| {
        placement.revision != deployed.template()
            || !matches!(placement.state, PlacementState::Serve | PlacementState::Prepare)
    });
    let mut records = old.filter_map(|(_, placement)| deployed.revisions.get(&placement.revision));
    records.any(|record| record.spec.written_host_paths().any(|mounted| mounted == host))
}

/// Whether no node has reported that this host path of the service is not a directory.
fn may_be_directory(view: View<'_>, name: &ServiceName, host: &str) -> bool {
    let location = Location::Host(host.to_owned());
    let mut reported = view.state.placements_of(name).flat_map(|(id, placement)| {
        report(view, placement.node).into_iter().flat_map(move |report| report.paths_of(id))
    });
    !reported.any(|(_, scanned)| scanned.location == location && scanned.content == Content::NotDirectory)
}

/// The records that `orca rm --volumes` deletes with this service. For a preview, this includes volumes that its
/// services no longer mount.
pub(crate) fn volumes_deleted_with<'a>(
    state: &'a State,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
) -> impl Iterator<Item = (&'a VolumeName, &'a VolumeRecord)> {
    let is_preview = state.previews.contains_key(&name.project);
    let named = state.volumes.iter().filter(move |(volume, record)| {
        let earlier_versions = deployed.revisions.values().flat_map(|kept| kept.spec.version_volumes());
        let is_declared =
            deployed.spec().named_volumes().chain(earlier_versions).any(|mounted| *mounted == volume.volume);
        volume.project == name.project
            && record.kind == VolumeKind::Named
            && (is_declared || is_preview && state.services_using(volume).is_empty())
            && !state.is_volume_shared(name, &volume.volume)
    });

    named.chain(state.detected_records(name))
}
