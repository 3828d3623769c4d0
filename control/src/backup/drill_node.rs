//! Prepares another node for the drill of a set of volumes. [`orca_cluster::backup::drill_node`] selects the
//! candidates.

use orca_cluster::backup::{drill_node, restore};
use orca_cluster::image::prefetch::deployed_replica;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::Access;
use orca_wire::message::client::Refused;

use super::listing::snapshots_on;
use super::{ProgressSender, readers, report_note};
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::refusal::operation_failed;
use crate::volume::check_space;
use crate::volume::prepare::prepare_node;

/// The largest reserve of free space that a restore needs.
const RESERVE_BYTES: u64 = 1 << 30;

/// The first other node that is ready for the drill, or `own`, the node of the volumes.
pub async fn select(
    core: &Core,
    access: &Access,
    volumes: &SortedSet<VolumeName>,
    own: NodeId,
    progress: &ProgressSender,
) -> NodeId {
    readers::update(core, access, volumes).await;
    let Ok(overview) = core.overview_after_reports().await else { return own };
    let state = &*overview.state;
    let names = Vec::from_iter(volumes.iter().map(ToString::to_string)).join(", ");

    for node in drill_node::candidates(overview.view(monotonic_now()), &access.repository, volumes, own) {
        let name = state.node_name(node);
        match Box::pin(prepare(core, state, access, volumes, node)).await {
            Ok(()) => {
                report_note(progress, format!("testing {names} on {name}"));
                return node;
            }
            Err(refused) => report_note(progress, format!("cannot test {names} on {name}: {}", refused.message)),
        }
    }
    own
}

/// Checks that the node reads the repository and has the disk space, and gets the images for check commands and replays.
async fn prepare(
    core: &Core,
    state: &State,
    access: &Access,
    volumes: &SortedSet<VolumeName>,
    node: NodeId,
) -> Result<(), Refused> {
    // The readers of a directory are already known.
    if !access.repository.is_directory() {
        snapshots_on(core, node, access).await.map_err(|error| operation_failed(error_chain(&error)))?;
    }

    let mut services = state.volume_group(volumes).services;
    services.retain(|service| restore::check(state, service).is_some() || state.wal_volume(service).is_some());
    let replicas = services.iter().filter_map(|service| deployed_replica(state, service)).collect();
    let free_bytes = prepare_node(core, state, node, replicas).await?;

    let newest = volumes.iter().filter_map(|volume| state.backups.volumes.get(volume)?.last.as_ref());
    let bytes = newest.map(|snapshot| snapshot.bytes).fold(RESERVE_BYTES, u64::saturating_add);
    check_space(&state.node_name(node), bytes, free_bytes)
}
