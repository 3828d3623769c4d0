//! Gets images onto a node before a temporary container needs them. As for a replica, an image comes from its registry
//! with the project's credentials. One that is in no registry comes from another node, or from the backup.

use orca_cluster::image::prefetch::deployed_replica;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::id::{NodeId, ServiceName};
use orca_model::spec::container::PullPolicy;
use orca_model::state::State;
use orca_model::volume::Location;
use orca_wire::message::client::Refused;
use orca_wire::message::image::DeletedImage;
use orca_wire::message::volume::{TransferReply, TransferRpc};

use super::{pull_credentials, relay};
use crate::core::Core;
use crate::refusal::{not_found, operation_failed};

/// Returns when the node has the image that the service runs.
pub async fn provide_deployed_image(
    core: &Core,
    state: &State,
    node: NodeId,
    service: &ServiceName,
) -> Result<(), Refused> {
    let Some(replica) = deployed_replica(state, service) else {
        return Err(not_found(format!("the service {service} does not exist"), None));
    };
    let Err(refused) = Box::pin(provide_image(core, state, node, replica.clone())).await else { return Ok(()) };

    // A registry that refuses a check for a newer image must not prevent a restore with the one that the node has.
    if Box::pin(has_image(core, node, replica)).await { Ok(()) } else { Err(refused) }
}

/// Asks the node, which contacts no registry for this.
async fn has_image(core: &Core, node: NodeId, mut replica: DesiredReplica) -> bool {
    if let Workload::Container(container) = &mut replica.workload {
        container.volumes.clear();
        container.pull = false;
        container.options.pull_policy = PullPolicy::Never;
    }
    let request =
        TransferRpc::Prepare { volumes: SortedMap::new(), replicas: vec![replica], secrets: SortedMap::new() };
    matches!(relay::request(core, node, request).await, Ok(TransferReply::Prepared { .. }))
}

/// Returns when the node has the image of a replica from [`orca_cluster::image::prefetch`], which need not be deployed.
pub async fn provide_image(
    core: &Core,
    state: &State,
    node: NodeId,
    mut replica: DesiredReplica,
) -> Result<(), Refused> {
    // A temporary container has its own mounts, so the node need not have the service's host directories.
    if let Workload::Container(container) = &mut replica.workload {
        container.volumes.clear();
    }
    prepare_node(core, state, node, vec![replica]).await.map(drop)
}

/// Gets the images of the replicas onto a node, checks their host directories, and returns its free disk space.
pub async fn prepare_node(
    core: &Core,
    state: &State,
    node: NodeId,
    replicas: Vec<DesiredReplica>,
) -> Result<u64, Refused> {
    let (free_bytes, _) = Box::pin(prepare_node_for_volumes(core, state, node, replicas, SortedMap::new())).await?;
    Ok(free_bytes)
}

/// Like [`prepare_node`], and also returns a location for a new copy of each volume. `volumes` has the locations that
/// the node must not choose.
pub async fn prepare_node_for_volumes(
    core: &Core,
    state: &State,
    node: NodeId,
    replicas: Vec<DesiredReplica>,
    volumes: SortedMap<VolumeName, SortedSet<Location>>,
) -> Result<(u64, SortedMap<VolumeName, Location>), Refused> {
    Box::pin(core.sessions.copy_local_images(state, node, &replicas)).await.map_err(operation_failed)?;

    let secrets = pull_credentials(core, state, &replicas)?;
    let mut copied = Vec::new();
    loop {
        let request =
            TransferRpc::Prepare { volumes: volumes.clone(), replicas: replicas.clone(), secrets: secrets.clone() };
        let image = match relay::request(core, node, request).await? {
            TransferReply::Prepared { free_bytes, locations } => return Ok((free_bytes, locations)),
            TransferReply::ImageGone(image) if !copied.contains(&image) => image,
            _ => return Err(relay::unexpected_reply(&state.node_name(node)).into()),
        };

        if !Box::pin(core.sessions.copy_deleted_image(state, node, &image)).await.map_err(operation_failed)? {
            let DeletedImage { name, digest } = image;
            return Err(operation_failed(format!("neither its registry nor another node has {name}@{digest}")));
        }
        copied.push(image);
    }
}
