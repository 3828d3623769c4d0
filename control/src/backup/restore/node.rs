//! Chooses the node on which a service's lost volumes are restored.
//!
//! In a *disaster recovery*, the cluster was restored from a backup of its state, and all volumes of a service are still
//! lost.

use orca_cluster::backup::restore::node::RestoreSubject;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::VolumeStatus;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;

use crate::backup::listing::{list, snapshots_on};
use crate::backup::repository_access;
use crate::core::Core;
use crate::refusal::conflict;
use crate::volume;

/// A node that can run a service and can read a backup of its volumes.
struct RecoveryCandidate {
    node: NodeId,
    /// The time of the newest such backup on this node.
    backup_at: Timestamp,
}

/// Chooses the node on which to restore a service whose volumes were lost, either with their node or with all servers.
/// Returns `None` for any other service.
///
/// If the repository is a directory, only some nodes may have the backup. Of the nodes that can run the service, this
/// prefers one that can read the backup whose ID starts with `id`, or the newest backup if there is no `id`.
pub async fn recovery_node(core: &Core, service: &ServiceName, id: Option<&str>) -> Result<Option<NodeId>, Refused> {
    let state = core.read().await?;
    let volumes = state.backed_up_volumes(service);
    if volumes.is_empty() {
        return Ok(None);
    }

    let is_disaster_recovery = volumes.iter().all(|volume| is_lost(&state, volume));
    if !is_disaster_recovery && !is_data_node_removed(&state, service) {
        return Ok(None);
    }

    let access = repository_access(core, &state)?;
    let subject = RestoreSubject::Service(service.clone());
    // The list is never empty, and the best node comes first.
    let suitable_nodes = volume::suitable_restore_nodes(core, &subject).await?;

    let last_backup_at = last_backup_time(&state, &volumes);
    let is_requested = |snapshot: &Snapshot| match id {
        Some(id) => snapshot.id.starts_with(id),
        // A node that had the volumes earlier still has older backups of them, which must not make it a candidate.
        None => last_backup_at.is_none_or(|last| snapshot.at >= last),
    };

    // All nodes see the same bucket. It is listed once, so that not every node receives its credentials.
    let bucket_listing = if access.repository.is_directory() { None } else { Some(list(core).await?) };
    let mut read_errors = match &bucket_listing {
        Some(listing) => listing.read_errors.clone(),
        None => Vec::new(),
    };

    let mut candidates = Vec::new();
    for &node in &suitable_nodes {
        let listed = match &bucket_listing {
            Some(listing) => Ok(listing.snapshots.clone()),
            None => snapshots_on(core, node, &access).await,
        };
        let mut snapshots = match listed {
            Ok(snapshots) => snapshots,
            Err(error) => {
                read_errors.push(format!("{}: {}", state.node_name(node), error_chain(&error)));
                continue;
            }
        };

        snapshots.retain(|snapshot| volumes.contains(&snapshot.volume) && is_requested(snapshot));
        if let Some(backup_at) = snapshots.iter().map(|snapshot| snapshot.at).max() {
            candidates.push(RecoveryCandidate { node, backup_at });
        }
    }

    if let Some(node) = best_recovery_node(&state, &candidates) {
        return Ok(Some(node));
    }

    // No suitable node has the backup. Normally, the restore continues on the best node, where it uses an older backup
    // with a warning, or reports that there is none. That includes a disaster recovery of a service without backups.
    let was_never_backed_up = read_errors.is_empty() && last_backup_at.is_none();
    if !is_disaster_recovery || was_never_backed_up {
        return Ok(suitable_nodes.first().copied());
    }

    // In any other disaster recovery, the machine that holds the backup may not have joined yet, so the user decides.
    let mut reasons = vec![format!("no connected node both has this backup of {service} and can run the service")];
    reasons.extend(read_errors);
    let hint = format!(
        "join the machine that holds the repository; or, to use an older backup: {} --node {}",
        subject.command(),
        state.node_name(suitable_nodes[0])
    );
    Err(conflict(reasons.join("; "), &hint))
}

/// Whether the node that had the service's volumes has been removed from the cluster.
fn is_data_node_removed(state: &State, service: &ServiceName) -> bool {
    state.data_node(service).is_some_and(|node| !state.nodes.contains_key(&node))
}

/// The time of the newest backup that the cluster has recorded for any of these volumes.
fn last_backup_time(state: &State, volumes: &SortedSet<VolumeName>) -> Option<Timestamp> {
    let last_backups = volumes.iter().filter_map(|volume| state.backups.volumes.get(volume)?.last.as_ref());
    last_backups.map(|last| last.at).max()
}

/// The candidate with the newest backup. Among several, the one that holds the volumes of the fewest services.
fn best_recovery_node(state: &State, candidates: &[RecoveryCandidate]) -> Option<NodeId> {
    let newest_at = candidates.iter().map(|candidate| candidate.backup_at).max()?;
    let with_newest = candidates.iter().filter(|candidate| candidate.backup_at == newest_at);
    let best = with_newest.min_by_key(|candidate| state.services_pinned_to(candidate.node).count())?;
    Some(best.node)
}

/// Whether the volume was lost with all servers, and has not been restored since.
fn is_lost(state: &State, volume: &VolumeName) -> bool {
    let is_lost_with_servers = state.backups.volumes.get(volume).is_some_and(|backups| backups.lost);
    let is_still_lost = state.volumes.get(volume).is_some_and(|record| record.status == VolumeStatus::Lost);
    is_lost_with_servers && is_still_lost
}
