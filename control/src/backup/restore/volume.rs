//! The start of the restore of a single volume: it selects the backup and the node. The operation then has the same
//! steps as the restore of a service.

use orca_cluster::backup::restore::node::{
    RestoreSubject, check_no_data_elsewhere, check_requested_node, suitable_nodes,
};
use orca_cluster::backup::restore::selection::changed_secrets_warning;
use orca_cluster::backup::restore::volume::with_missing_volume;
use orca_cluster::backup::restore::{Restore, volume as planning};
use orca_cluster::operation::volumes_to_lock;
use orca_cluster::view::View;
use orca_cluster::warning::Warning;
use orca_model::backup::Snapshot;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::operation::OperationKind;
use orca_model::state::State;
use orca_model::volume::Location;
use orca_wire::message::backup::{BackupTask, StagedCopyRequest, WalReplay};
use orca_wire::message::client::Refused;
use orca_wire::message::restore::VolumeRestore;

use super::refusal;
use crate::auth::Caller;
use crate::backup::download::{self, LocatedBackup};
use crate::backup::recovery::{Recovery, RecoveryQuery, unused_wal_warning};
use crate::clock::monotonic_now;
use crate::core::{Core, find_node};
use crate::operation::OperationRequest;
use crate::refusal::{conflict, invalid_request};
use crate::volume::node_refusal;

/// A restore whose backup and node have been selected.
#[derive(Debug)]
pub struct PreparedRestore {
    pub request: VolumeRestore,
    pub snapshot: Snapshot,
    pub warnings: Vec<Warning>,
    pub(super) recovery: Option<Recovery>,
    node: NodeId,
    /// The node of the volume when the restore was requested.
    data_node: Option<NodeId>,
}

pub async fn prepare(core: &Core, caller: &Caller, request: VolumeRestore) -> Result<PreparedRestore, Refused> {
    if request.at.is_some() && request.source.path.is_some() {
        return Err(invalid_request("a part of a database cannot be recovered; omit `--path`".to_owned(), None));
    }

    let nodes = candidate_nodes(core, &request).await?;
    let state = core.read().await?;
    if !core.sessions.workers().await.contains(&nodes[0]) {
        return Err(refusal::disconnected_node(&state, nodes[0], &subject_of(&request).command()));
    }

    let volumes = SortedSet::from([request.source.volume.clone()]);
    let is_whole = !request.is_copy() && request.source.path.is_none();
    let plan = planning::plan(&state, &request.into, nodes[0], false).ok().filter(|_| is_whole);
    let lost = plan.map(|plan| plan.required).unwrap_or_default();
    let id = request.source.snapshot.as_deref();
    let is_cluster_admin = caller.rights().is_cluster_admin();
    let query = RecoveryQuery { volumes: &volumes, lost: &lost, target: request.at, id, is_cluster_admin };

    let flush_warnings = query.flush(core).await;
    let LocatedBackup { snapshot, node, mut warnings, recovery } =
        download::locate(core, caller, &request.source, nodes.first().copied(), Some(query)).await?;
    warnings.extend(flush_warnings);
    warnings.extend(unused_wal_warning(&snapshot).filter(|_| is_whole && id.is_none() && recovery.is_none()));

    if !nodes.contains(&node) {
        return Err(unreadable_backup(&state, &request, &snapshot, nodes[0], node));
    }

    warnings.extend(changed_secrets_warning(&state, &request.into, &snapshot));
    let is_one_of_several = snapshot.origin.as_ref().is_some_and(|origin| origin.volumes > Some(1));
    if is_one_of_several && request.source.path.is_none() {
        warnings.push(Warning::PartOfSet { backup: snapshot.short_id().to_owned() });
    }

    let data_node = state.current_volume(&request.into).map(|record| record.node);
    let prepared = PreparedRestore { request, snapshot, warnings, recovery, node, data_node };
    prepared.plan(&state)?;
    Ok(prepared)
}

/// The nodes on which the volume may be restored, best first. There is at least one.
async fn candidate_nodes(core: &Core, request: &VolumeRestore) -> Result<Vec<NodeId>, Refused> {
    core.read().await?;
    let overview = core.overview_after_reports().await?;
    let state = with_missing_volume(&overview.state, &request.into, &request.source.volume);
    let view = View { state: &state, ..overview.view(monotonic_now()) };
    let subject = subject_of(request);

    let Some(target) = &request.target else {
        let nodes = suitable_nodes(view, &subject).map_err(node_refusal)?;
        // The data may be on a dead node that is still a member.
        check_requested_node(view, &subject, nodes[0], false).map_err(node_refusal)?;
        return Ok(nodes);
    };

    let node = find_node(&state, &target.node)?;
    check_requested_node(view, &subject, node, target.force).map_err(node_refusal)?;
    Ok(vec![node])
}

pub(super) fn subject_of(request: &VolumeRestore) -> RestoreSubject {
    RestoreSubject::Volume { volume: request.into.clone(), arguments: request.arguments() }
}

fn unreadable_backup(
    state: &State,
    request: &VolumeRestore,
    snapshot: &Snapshot,
    node: NodeId,
    reader: NodeId,
) -> Refused {
    let node = state.node_name(node);
    let reader = state.node_name(reader);
    let message = format!("{node} cannot read backup {}, which is in the repository of {reader}", snapshot.short_id());

    let hint = match state.current_volume(&request.into) {
        Some(_) => format!(
            "give {node} access to that repository, or: orca volume move {} --to {reader}; then repeat the command",
            request.into
        ),
        None => format!("orca backup restore {} --node {reader}", request.arguments()),
    };
    conflict(message, &hint)
}

impl PreparedRestore {
    pub(super) fn operation_request(&self, state: &State, caller: &Caller) -> OperationRequest {
        let VolumeRestore { source, into, .. } = &self.request;
        let kind = OperationKind::RestoreVolume {
            volume: into.clone(),
            snapshot: self.snapshot.id.clone(),
            path: source.path.clone(),
            node: self.node,
        };

        let volumes = SortedSet::from([into.clone()]);
        OperationRequest { kind, caller: caller.actor(), volume_sets: vec![volumes_to_lock(state, &volumes)] }
    }

    /// Fails if the volume was created, moved or deleted since the restore was requested, or if its data has returned on
    /// another node.
    pub(super) fn plan(&self, state: &State) -> Result<Restore, Refused> {
        let volume = &self.request.into;
        if state.current_volume(volume).map(|record| record.node) != self.data_node {
            let message = format!("volume {volume} was created, moved or deleted in the meantime");
            return Err(conflict(message, "nothing was changed; check `orca volume ls`, and repeat the command"));
        }

        if self.request.target.as_ref().is_none_or(|target| !target.force) {
            check_no_data_elsewhere(state, &subject_of(&self.request), self.node).map_err(node_refusal)?;
        }

        planning::plan(state, volume, self.node, self.request.source.path.is_some())
            .map_err(|blocker| refusal::of_volume(state, &self.request, &blocker))
    }

    pub(super) fn stage_task(&self, state: &State, plan: &Restore, replay: Option<Box<WalReplay>>) -> BackupTask {
        let volume = &self.request.into;
        let record = state.current_volume(volume);

        // A new volume gets a unique Docker name, because a concurrent deploy may create the default one.
        let copy = StagedCopyRequest {
            snapshot: self.snapshot.id.clone(),
            location: record.map_or_else(|| Location::of_named_volume(volume), |record| record.location.clone()),
            in_place: plan.required.is_empty(),
            is_recorded_on_other_node: record.is_some_and(|record| record.node != plan.node),
            path: self.request.source.path.clone(),
        };
        BackupTask::StageCopies { copies: [(volume.clone(), copy)].into(), replay, users: plan.replicas(state) }
    }

    /// The text of the event that records the result.
    pub(super) fn describe_result(&self) -> String {
        let VolumeRestore { source, into, .. } = &self.request;
        let files = source.path.as_ref().map_or_else(|| into.to_string(), |path| format!("`{path}` in {into}"));
        let snapshot = &self.snapshot;

        format!(
            "restored {files} from backup {} of {}, taken {}",
            snapshot.short_id(),
            source.volume,
            snapshot.at.format_utc_minute()
        )
    }
}

/// Tells the user how a restored volume that no service mounts is used.
pub(super) fn unused_volume_notice(state: &State, request: &VolumeRestore) -> Option<String> {
    let volume = &request.into;
    let record = state.current_volume(volume).filter(|_| state.services_using(volume).is_empty())?;
    let node = state.node_name(record.node);

    Some(match record.kind.service() {
        Some(service) => format!("{volume} is on {node}; the next deploy of {}/{service} uses it", volume.project),
        None => format!(
            "{volume} is on {node}; a service of project {} uses it with `name = \"{}\"` in [[service.volume]]",
            volume.project, volume.volume
        ),
    })
}
