//! Decides which volumes move to another node together, and whether a node can run their services.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::desired::DesiredReplica;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::state::volume::moving::VolumeGroup;
use orca_model::state::{Availability, State};
use orca_model::status::moves::MovePlan;
use orca_model::volume::{Location, VolumeStatus};

use crate::image::prefetch;
use crate::schedule::Capacity;
use crate::view::View;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeMoveBlocker {
    #[error("there is no volume {0}")]
    NoVolume(VolumeName),
    #[error("{volume} is the host directory {path} on {node}, and Orca does not move host directories")]
    HostDirectory { volume: VolumeName, path: String, node: String },
    #[error("volume {volume} has no data to move: {}", no_data_reason(*.status))]
    NoData { volume: VolumeName, status: VolumeStatus },
    #[error("volume {0} is waiting for a switch to another copy")]
    Unselected(VolumeName),
    #[error("{0} has a standby, which can take over on another node without a move")]
    HasStandby(ServiceName),
    #[error("{one} and {other} are used together but are on different nodes")]
    Scattered { one: VolumeName, other: VolumeName },
    #[error("the data is on {0}, which is unreachable")]
    SourceUnreachable(String),
    #[error(transparent)]
    Target(#[from] UnsuitableTarget),
    #[error(
        "no other node can take {volume}{}", .reasons.iter().map(|reason| format!("; {reason}")).collect::<String>()
    )]
    NoTarget { volume: VolumeName, reasons: Vec<UnsuitableTarget> },
}

/// Why a node cannot take a group of volumes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{node} cannot take {}: {reason}", .service.as_ref().map_or_else(|| "the volumes".to_owned(), ToString::to_string)
)]
pub struct UnsuitableTarget {
    pub node: String,
    pub service: Option<ServiceName>,
    pub reason: NodeRejection,
}

fn no_data_reason(status: VolumeStatus) -> &'static str {
    match status {
        VolumeStatus::New => "its node has not created it yet",
        VolumeStatus::Missing => "it no longer exists on its node",
        VolumeStatus::Lost => "its node was removed",
        VolumeStatus::Ready | VolumeStatus::Deleting | VolumeStatus::Absent => "it was removed",
    }
}

/// The move of a volume and its group. Without a target, the least loaded suitable node is chosen.
pub fn plan(view: View<'_>, volume: &VolumeName, to: Option<NodeId>) -> Result<MovePlan, VolumeMoveBlocker> {
    let state = view.state;
    let from = state.volumes.get(volume).ok_or_else(|| VolumeMoveBlocker::NoVolume(volume.clone()))?.node;
    let group = state.volume_group([volume]);

    for name in std::iter::once(volume).chain(&group.volumes) {
        let record = &state.volumes[name];
        if record.status != VolumeStatus::Ready {
            return Err(VolumeMoveBlocker::NoData { volume: name.clone(), status: record.status });
        }
        if record.copy_history.prevents_start() {
            return Err(VolumeMoveBlocker::Unselected(name.clone()));
        }
        if record.node != from {
            return Err(VolumeMoveBlocker::Scattered { one: volume.clone(), other: name.clone() });
        }
        if let Location::Host(path) = &record.location
            && to != Some(from)
        {
            let node = state.node_name(from);
            return Err(VolumeMoveBlocker::HostDirectory { volume: name.clone(), path: path.clone(), node });
        }
    }

    if let Some(service) = group.services.iter().find(|service| is_running_with_standby(state, service)) {
        return Err(VolumeMoveBlocker::HasStandby(service.clone()));
    }

    let to = match to {
        Some(to) if to == from => to,
        _ if !is_reachable(view, from) => return Err(VolumeMoveBlocker::SourceUnreachable(state.node_name(from))),
        Some(to) => check_target(view, &group, to).map(|()| to)?,
        None => choose_target(view, &group, from)
            .map_err(|reasons| VolumeMoveBlocker::NoTarget { volume: volume.clone(), reasons })?,
    };

    let VolumeGroup { volumes, services } = group;
    Ok(MovePlan { volumes, services, from: state.node_name(from), to: state.node_name(to), from_id: from, to_id: to })
}

fn is_running_with_standby(state: &State, service: &ServiceName) -> bool {
    state.standby_volume(service).is_some() && state.services[service].desired_replicas() > 0
}

pub(crate) fn is_reachable(view: View<'_>, node: NodeId) -> bool {
    view.state.nodes.get(&node).is_some_and(|record| !record.dead) && !view.inventory.is_unreachable(node, view.now)
}

fn choose_target(view: View<'_>, group: &VolumeGroup, from: NodeId) -> Result<NodeId, Vec<UnsuitableTarget>> {
    let capacity = Capacity::without_transient_load(view);
    let mut nodes: Vec<NodeId> = view.state.nodes.keys().copied().filter(|node| *node != from).collect();
    nodes.stable_sort_by_key(|node| capacity.load(*node));
    let mut reasons = Vec::new();

    for node in nodes {
        match check_target(view, group, node) {
            Ok(()) => return Ok(node),
            Err(reason) => reasons.push(reason),
        }
    }

    Err(reasons)
}

/// Whether the scheduler would place all services of the group on the node, if their volumes were there.
pub fn check_target(view: View<'_>, group: &VolumeGroup, to: NodeId) -> Result<(), UnsuitableTarget> {
    let unsuitable = |service: Option<&ServiceName>, reason| UnsuitableTarget {
        node: view.state.node_name(to),
        service: service.cloned(),
        reason,
    };

    if view.state.is_witness(to) {
        return Err(unsuitable(None, NodeRejection::NoEngine { reason: "this node is a witness".to_owned() }));
    }

    if !is_reachable(view, to) {
        return Err(unsuitable(None, NodeRejection::Unreachable));
    }

    if view.state.nodes[&to].availability != Availability::Serve {
        return Err(unsuitable(None, NodeRejection::Drained));
    }

    // Simulate the state after the move.
    let mut moved = view.state.clone();
    for volume in &group.volumes {
        if let Some(record) = moved.volumes.get_mut(volume) {
            record.node = to;
            record.status = VolumeStatus::Ready;
        }
    }

    for service in &group.services {
        for (replica, _) in view.state.placements_of(service) {
            moved.placements.remove(&replica);
        }
        if let Some(deployed) = moved.services.get_mut(service) {
            deployed.data_node = deployed.data_node.map(|_| to);
        }
    }

    let mut capacity = Capacity::new(View { state: &moved, ..view });
    for (name, deployed) in group.services.iter().filter_map(|service| moved.services.get_key_value(service)) {
        let replicas = if deployed.removal.is_some() { 0 } else { deployed.replicas_of(deployed.spec()).max(1) };
        for _ in 0..replicas {
            capacity.place_on(to, name, deployed.spec()).map_err(|reason| unsuitable(Some(name), reason))?;
        }
    }

    Ok(())
}

/// A service that must not be stopped now, because a rollout, a job or a one-off command is in progress.
pub fn busy_service<'a>(state: &State, services: &'a SortedSet<ServiceName>) -> Option<&'a ServiceName> {
    services.iter().find(|service| {
        let deployed = state.services.get(service);
        deployed.is_some_and(|deployed| deployed.rollout.is_some() || deployed.attempts.active().next().is_some())
    })
}

/// The replica that the target will run for a service, so that it can get the image before the service stops.
pub fn replica_to_prefetch(state: &State, service: &ServiceName) -> Option<DesiredReplica> {
    state.services.get(service).filter(|deployed| deployed.removal.is_none())?;
    prefetch::deployed_replica(state, service)
}
