//! Volumes: their copies on the nodes, and the transfers of their data.
//!
//! A volume has one *current* copy, and may have retained ones. [`api`] and [`copies`] list, rename, delete and select
//! them. The [`guard`] refuses a deploy, scaling or rollback that would endanger their data.
//!
//! Three [operations](crate::operation) create a copy: the [`mover`] moves volumes to another node, a [`seed`] gives a new
//! volume its initial content, and [`copy`] duplicates the volumes of a project for a preview. Each writes to a new
//! location, which one log entry then makes current, so no container sees a partial copy. [`relay`] carries the data
//! through the leader, and [`prepare`] first gets the images of temporary containers onto the node.
//!
//! This file checks that a move, or a restore on another node, is possible.

pub mod api;
pub mod copies;
pub mod copy;
pub mod guard;
pub mod mover;
pub mod prepare;
pub mod relay;
pub mod seed;
pub mod task;

use orca_cluster::backup::restore::node::{
    NodeRefusal, RestoreSubject, check_requested_node, restore_instructions, suitable_nodes,
    unreachable_node_instructions,
};
use orca_cluster::operation::transfers::unlocked_volume;
use orca_cluster::schedule::space;
use orca_cluster::view::View;
use orca_cluster::volume;
use orca_cluster::volume::moving::{UnsuitableTarget, VolumeMoveBlocker};
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::DesiredReplica;
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::Operation;
use orca_model::report::waiting::NodeRejection;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_model::state::State;
use orca_model::status::moves::MovePlan;
use orca_model::volume::VolumeStatus;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::RestoreTarget;

use crate::clock::monotonic_now;
use crate::core::{Core, find_node};
use crate::refusal::{conflict, not_found, operation_failed};

/// The node that the user chose for a restore. Fails if it cannot run the services or, without `force`, if the volumes
/// are on another node that is still a member.
pub async fn requested_restore_node(
    core: &Core,
    service: &ServiceName,
    target: &RestoreTarget,
) -> Result<NodeId, Refused> {
    let state = core.read().await?;
    let node = find_node(&state, &target.node)?;

    let overview = core.overview_after_reports().await?;
    let subject = RestoreSubject::Service(service.clone());
    check_requested_node(overview.view(monotonic_now()), &subject, node, target.force).map_err(node_refusal)?;
    Ok(node)
}

/// The nodes that can take restored volumes, best first. There is at least one.
pub async fn suitable_restore_nodes(core: &Core, subject: &RestoreSubject) -> Result<Vec<NodeId>, Refused> {
    let overview = core.overview_after_reports().await?;
    suitable_nodes(overview.view(monotonic_now()), subject).map_err(node_refusal)
}

pub fn node_refusal(refusal: NodeRefusal) -> Refused {
    conflict(refusal.message, &refusal.hint)
}

pub async fn plan(core: &Core, volume: &VolumeName, to: Option<&str>) -> Result<MovePlan, Refused> {
    let state = core.read().await?;
    let to = to.map(|to| find_node(&state, to)).transpose()?;
    let overview = core.overview_after_reports().await?;
    let view = overview.view(monotonic_now());
    volume::moving::plan(view, volume, to).map_err(|error| with_restore_hint(view, volume, error))
}

/// Names the commands that restore a volume whose data cannot be moved.
fn with_restore_hint(view: View<'_>, volume: &VolumeName, error: VolumeMoveBlocker) -> Refused {
    let hint = match &error {
        VolumeMoveBlocker::NoData { volume, status: VolumeStatus::Missing | VolumeStatus::Lost } => {
            restore_instructions(view, &RestoreSubject::of_volume(view.state, volume))
        }
        VolumeMoveBlocker::SourceUnreachable(node) => {
            unreachable_node_instructions(view, &RestoreSubject::of_volume(view.state, volume), node)
        }
        _ => return blocker_to_error(error),
    };
    conflict(error.to_string(), &hint)
}

/// Fails if a deploy has added a volume since the operation chose its locks.
pub fn check_locked<'a>(
    operation: &Operation,
    volumes: impl IntoIterator<Item = &'a VolumeName>,
) -> Result<(), Refused> {
    let Some(volume) = unlocked_volume(operation, volumes) else { return Ok(()) };
    Err(conflict(format!("volume {volume} was added while {} was queued", operation.kind), "repeat the command"))
}

/// Fails if a node's disk has too little free space for a copy of this size.
pub fn check_space(node: &str, bytes: u64, free_bytes: u64) -> Result<(), Refused> {
    let Some(shortage) = space::shortage(bytes, free_bytes) else { return Ok(()) };
    Err(conflict(format!("{node} {shortage}"), "free some space there; `orca volume ls` lists retained copies"))
}

/// Converts the reason why a move cannot be planned into a response with a hint.
pub fn blocker_to_error(error: VolumeMoveBlocker) -> Refused {
    let hint = match &error {
        VolumeMoveBlocker::NoVolume(_) => {
            return not_found(error.to_string(), Some("`orca volume ls` lists all volumes"));
        }
        VolumeMoveBlocker::Target(reason) => return unsuitable_target(reason),
        VolumeMoveBlocker::HasStandby(service) => {
            let hint = format!("run `orca standby switchover {service}`, or drain the node that should lose its copy");
            return conflict(error.to_string(), &hint);
        }
        VolumeMoveBlocker::HostDirectory { .. } => "see \"Moving a host directory\" in docs/guides/volumes.md",
        VolumeMoveBlocker::SourceUnreachable(_) => "`orca nodes` shows the status of each node",
        VolumeMoveBlocker::NoData { .. } | VolumeMoveBlocker::Scattered { .. } | VolumeMoveBlocker::Unselected(_) => {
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

/// Decrypts the secrets that a node needs to pull the images of these replicas.
pub fn pull_credentials(
    core: &Core,
    state: &State,
    replicas: &[DesiredReplica],
) -> Result<SortedMap<SecretName, OpaqueBytes>, Refused> {
    open_secrets(core, state, replicas.iter().flat_map(DesiredReplica::pull_secret_names).collect())
}

/// Decrypts secrets for a request to a node.
pub fn open_secrets(
    core: &Core,
    state: &State,
    names: Vec<&SecretName>,
) -> Result<SortedMap<SecretName, OpaqueBytes>, Refused> {
    let mut opened = SortedMap::new();
    for name in names {
        // The node reports a missing secret if it needs that secret.
        let value = core.vault.open_secret(state, name).map_err(|error| operation_failed(error_chain(&error)))?;
        let Some(value) = value else { continue };
        opened.insert(name.clone(), OpaqueBytes(value.expose().to_vec()));
    }
    Ok(opened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_space_is_reported_with_the_missing_amount() {
        let refused = check_space("n2", 10 << 30, 10 << 30).unwrap_err();
        assert_eq!(refused.message, "n2 has 10Gi of free disk space, and needs 32Mi more");
    }
}
