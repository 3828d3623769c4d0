//! Asks the nodes for the [host directories](orca_cluster::host_directory) of a deploy.

use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::host_directory::{paths_to_examine, select_nodes};
use orca_model::command::put::PutServices;
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{TransferReply, TransferRpc};
use tokio::time::timeout;

use crate::core::Core;
use crate::refusal::conflict;
use crate::volume::relay;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Records the nodes of each service in the command. The caller must have been authorized for its host access.
pub async fn locate(core: &Core, state: &State, put: &mut PutServices) -> Result<(), Refused> {
    let paths = paths_to_examine(put);
    let workers = Vec::from_iter(state.nodes.iter().filter(|(_, node)| !node.witness && !node.dead).map(|(id, _)| *id));
    if paths.is_empty() || workers.len() < 2 || state.version < ClusterVersion::V5 {
        return Ok(());
    }

    let requests = workers.into_iter().map(async |node| {
        let request = relay::request(core, node, TransferRpc::FindHostPaths(paths.clone()));
        match timeout(RESPONSE_TIMEOUT, request).await {
            Ok(Ok(TransferReply::HostPaths(found))) => (node, Some(found)),
            Ok(_) | Err(_) => (node, None),
        }
    });
    let reports = join_all(requests).await.into_iter().collect();
    put.host_nodes = select_nodes(state, put, &reports).map_err(|hazard| conflict(hazard.message, &hazard.hint))?;
    Ok(())
}
