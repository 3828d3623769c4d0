//! Lists the backups in the repositories of the nodes.
//!
//! A node skips a backup whose snapshot file is corrupt or unreadable. If the cluster has recorded that backup as the
//! newest, it stays a candidate, so that a restore fails and names the file instead of using an older backup.

use orca_cluster::backup::readers::repository_readers;
use orca_model::backup::Snapshot;
use orca_model::backup::repository::{REPAIR_ADVICE, RepositoryReport};
use orca_model::backup::state::StateBackup;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;

use super::{TaskError, call_node, repository_access};
use crate::clock::now;
use crate::core::Core;

/// The contents of the repositories, and the errors for the rest.
#[derive(Debug, Default)]
pub struct RepositoryListing {
    pub snapshots: Vec<Snapshot>,
    /// The backups of the cluster state, each with the node that has it.
    pub states: Vec<(NodeId, StateBackup)>,
    /// One error message for each node whose repository could not be read.
    pub read_errors: Vec<String>,
    /// One message for each bad file.
    pub warnings: Vec<String>,
    /// The IDs of the backups that are known only from the cluster's records.
    pub unreadable: SortedSet<String>,
    /// Present if a node has skipped a backup, or may have. It describes the first such file.
    pub skipped_backup: Option<String>,
}

/// The response of one node.
#[derive(Debug, Default)]
pub struct NodeListing {
    pub snapshots: Vec<Snapshot>,
    pub states: Vec<StateBackup>,
    pub warnings: Vec<String>,
    /// The snapshot files that the node has skipped. A node of Orca 0.3.0 names them only in its warnings.
    pub skipped: Option<RepositoryReport>,
}

impl RepositoryListing {
    /// Removes the backups that are known only from the cluster's records.
    pub fn without_unreadable_backups(mut self) -> RepositoryListing {
        self.snapshots.retain(|snapshot| !self.unreadable.contains(&snapshot.id));
        self.states.retain(|(_, backup)| !self.unreadable.contains(&backup.id));
        self
    }

    pub fn add(&mut self, state: &State, node: NodeId, mut listed: NodeListing) {
        for last in state.backups.volumes.values().filter_map(|record| record.last.as_ref()) {
            if listed.may_have_skipped(&last.id) {
                self.unreadable.insert(last.id.clone());
                listed.snapshots.push(last.clone());
            }
        }
        if let Some(last) = state.backups.state.last.as_ref().filter(|last| listed.may_have_skipped(&last.id)) {
            self.unreadable.insert(last.id.clone());
            listed.states.push(last.clone());
        }
        self.skipped_backup = self.skipped_backup.take().or_else(|| listed.describe_skipped_backup());

        let now = now();
        for snapshot in listed.snapshots {
            let snapshot = state.volume_history.with_current_name(snapshot);
            self.snapshots.push(Snapshot { is_misdated: state.is_misdated(&snapshot, now), ..snapshot });
        }
        self.states.extend(listed.states.into_iter().map(|backup| (node, backup)));
        for warning in listed.warnings {
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
    }

    /// Adds the response of a node, also an incomplete one.
    async fn read(&mut self, core: &Core, node: NodeId, access: &Access) -> Result<(), TaskError> {
        let mut listed = NodeListing::default();
        let mut call = call_node(core, node, access, BackupTask::List).await;
        while let Some(step) = call.next().await {
            match step {
                BackupStep::Listed(snapshots) => listed.snapshots.extend(snapshots),
                BackupStep::StatesListed(states) => listed.states.extend(states),
                BackupStep::Checked(report) => listed.skipped = Some(report),
                BackupStep::Note(warning) => listed.warnings.push(warning),
                _ => {}
            }
        }

        self.add(&core.raft.state(), node, listed);
        call.finish().await
    }
}

impl NodeListing {
    /// If the node has not named all files that it has skipped, any backup that it has not listed may be among them.
    fn may_have_skipped(&self, id: &str) -> bool {
        let is_listed =
            self.snapshots.iter().any(|snapshot| snapshot.id == id) || self.states.iter().any(|backup| backup.id == id);
        !is_listed
            && match &self.skipped {
                Some(report) => {
                    report.omitted_entries > 0 || report.bad_files.iter().any(|file| file.snapshot_id() == Some(id))
                }
                None => self.warnings.iter().any(|warning| warning.contains(id)),
            }
    }

    fn describe_skipped_backup(&self) -> Option<String> {
        match &self.skipped {
            Some(report) => report.bad_files.first().map(|file| {
                format!("the repository has a bad file: {file}; this backup may be the newest; {REPAIR_ADVICE}")
            }),
            None => self.warnings.iter().find(|warning| warning.contains("snapshots/")).cloned(),
        }
    }
}

pub async fn list(core: &Core) -> Result<RepositoryListing, Refused> {
    let state = core.read().await?;
    if state.settings.backup.is_none() || state.backups.key.is_none() {
        return Ok(RepositoryListing::default());
    }
    let access = repository_access(core, &state)?;
    let mut listing = RepositoryListing::default();

    let connected = core.sessions.workers().await;
    let mut nodes = repository_readers(&state, &access.repository, &connected);
    // A disconnected node is reported, so that its backups do not appear to be missing.
    let others = state.nodes.iter().filter(|(id, node)| !node.witness && !connected.contains(id));
    let disconnected: Vec<NodeId> = others
        .map(|(id, _)| *id)
        .filter(|id| nodes.is_empty() || state.backups.expects_repository(*id, &access.repository))
        .collect();
    nodes.extend(disconnected);

    for node in nodes {
        match listing.read(core, node, &access).await {
            // All nodes see the same repository.
            Ok(()) if !access.repository.is_directory() => {
                return Ok(RepositoryListing { read_errors: Vec::new(), ..listing });
            }
            Ok(()) => {}
            Err(error) => listing.read_errors.push(format!("{}: {}", state.node_name(node), error_chain(&error))),
        }
    }

    Ok(listing)
}

/// The backups of volumes in the repository of one node.
pub(super) async fn snapshots_on(core: &Core, node: NodeId, access: &Access) -> Result<Vec<Snapshot>, TaskError> {
    let mut listing = RepositoryListing::default();
    listing.read(core, node, access).await?;
    Ok(listing.snapshots)
}
