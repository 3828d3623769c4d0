//! Transfers volumes between nodes. This module checks that a move or a restore on another node is possible, [`mover`]
//! runs a move, and [`relay`] carries the data.

pub mod mover;
pub mod relay;

use orca_cluster::plan::volume_move;
use orca_cluster::plan::volume_move::{UnsuitableTarget, VolumeMoveBlocker};
use orca_model::backup::VolumeName;
use orca_model::command::requirement::VOLUME_COMMANDS;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::status::moves::MovePlan;
use orca_model::volume::VolumeStatus;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::RestoreTarget;

use crate::clock::monotonic_now;
use crate::core::{Core, find_node, version};
use crate::refusal::{conflict, not_found};

/// The node that the user chose for a restore. Fails if it cannot run the service or, without `force`, if the volumes
/// are on another node that is still a member.
pub async fn restore_node(
    core: &Core,
    service: &ServiceName,
    target: Option<RestoreTarget>,
) -> Result<Option<NodeId>, Refused> {
    let Some(RestoreTarget { node, force }) = target else { return Ok(None) };
    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    let target = find_node(&state, &node)?;

    let group = state.volume_group(&state.volumes_of(service));
    let data_nodes = group.volumes.iter().map(|volume| state.volumes[volume].node);
    let other_nodes: Vec<NodeId> = data_nodes.filter(|data_node| *data_node != target).collect();
    if let Some(member) = other_nodes.iter().find(|data_node| state.nodes.contains_key(data_node) && !force) {
        let current_node = state.node_name(*member);
        let message =
            format!("the volumes of {service} are on {current_node}, which is still a member and may have newer data");
        let hint = format!(
            "if {current_node} is lost, remove it first (orca node rm {current_node} --force) or pass --force; \
             otherwise: orca volume move {service} --to {node}"
        );
        return Err(conflict(message, &hint));
    }

    if !other_nodes.is_empty() {
        let overview = core.overview().await?;
        volume_move::check_target(overview.view(monotonic_now()), &group, target)
            .map_err(|reason| unsuitable_target(&reason))?;
    }
    Ok(Some(target))
}

pub async fn plan(core: &Core, volume: &VolumeName, to: Option<&str>) -> Result<MovePlan, Refused> {
    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    let to = to.map(|to| find_node(&state, to)).transpose()?;
    let overview = core.overview().await?;
    volume_move::plan(overview.view(monotonic_now()), volume, to).map_err(blocker_to_error)
}

/// Fails if a node's disk has too little free space for a copy of this size.
pub fn check_space(node: &str, bytes: u64, free_bytes: u64) -> Result<(), Refused> {
    let needed = bytes.saturating_add(relay::FREE_BYTES_MIN);
    if free_bytes >= needed {
        return Ok(());
    }

    let free = free_bytes / 1_000_000;
    let needed = needed.div_ceil(1_000_000);
    let message = format!("{node} has {free} MB of free disk space, but {needed} MB are needed");
    Err(conflict(message, "free some space there; `orca volume ls` lists retained copies"))
}

/// Converts the reason why a move cannot be planned into a response with a hint.
pub fn blocker_to_error(error: VolumeMoveBlocker) -> Refused {
    let hint = match &error {
        VolumeMoveBlocker::NoVolume(_) => {
            return not_found(error.to_string(), Some("`orca volume ls` lists all volumes"));
        }
        VolumeMoveBlocker::Target(reason) => return unsuitable_target(reason),
        VolumeMoveBlocker::HostDirectory { .. } => "see \"Moving a host directory\" in docs/moving-volumes.md",
        VolumeMoveBlocker::NoData { status: VolumeStatus::Missing | VolumeStatus::Lost, .. }
        | VolumeMoveBlocker::SourceUnreachable(_) => {
            "if the data is lost, restore it on another node: orca backup restore SERVICE --node NODE"
        }
        VolumeMoveBlocker::NoData { .. } | VolumeMoveBlocker::Scattered { .. } => {
            "`orca volume ls` shows the status of each volume"
        }
        VolumeMoveBlocker::NoTarget { .. } => "add a node, or change an existing node so that it can run the service",
    };
    conflict(error.to_string(), hint)
}

/// Converts the reason why a node cannot take the volumes into a response with a hint.
pub fn unsuitable_target(error: &UnsuitableTarget) -> Refused {
    let hint = match &error.reason {
        NodeRejection::Pinned { .. } => "first deploy the service without `node` in `[service.placement]`".to_owned(),
        NodeRejection::ImageElsewhere { .. } => {
            format!("push the image to a registry or load it on {}, then deploy again", error.node)
        }
        other => other.next_step(&error.node).unwrap_or_else(|| "choose another node".to_owned()),
    };
    conflict(error.to_string(), &hint)
}
