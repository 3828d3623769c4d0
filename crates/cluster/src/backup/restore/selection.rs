//! Selects the backups that a caller may restore. A backup belongs to the project that created it, so only a cluster
//! admin can use that of a removed project, even if a new project has its name.

use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::rights::Rights;
use orca_model::state::State;
use orca_rules::backup_set::{self, Selection, SnapshotQuery, Unavailable};

use crate::warning::Warning;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error(transparent)]
    Unavailable(Unavailable),
    #[error("backup {} of {} belongs to a project that was removed", .0.short_id(), .0.volume)]
    RemovedProject(Box<Snapshot>),
}

/// As [`backup_set::select`], among the backups that the caller may read.
pub fn select(
    state: &State,
    all: &[Snapshot],
    query: SnapshotQuery<'_>,
    rights: &Rights,
) -> Result<Selection, SelectionError> {
    let visible: Vec<Snapshot> =
        all.iter().filter(|snapshot| is_candidate(state, snapshot, query, rights)).cloned().collect();
    let permitted: Vec<Snapshot> = visible
        .iter()
        .filter(|snapshot| rights.is_cluster_admin() || !state.is_backup_of_removed_project(snapshot))
        .cloned()
        .collect();

    let unavailable = match backup_set::select(&permitted, query) {
        Ok(selection) => return Ok(selection),
        Err(unavailable) => unavailable,
    };

    // If an admin would have received the backup of a removed project, report that instead of a missing backup.
    let admin_selection = backup_set::select(&visible, query).map(|selection| selection.snapshots).unwrap_or_default();
    match admin_selection.into_iter().find(|snapshot| state.is_backup_of_removed_project(snapshot)) {
        Some(snapshot) => Err(SelectionError::RemovedProject(Box::new(snapshot))),
        None => Err(SelectionError::Unavailable(unavailable)),
    }
}

/// Whether a backup is visible to the caller and may be considered for this query.
fn is_candidate(state: &State, snapshot: &Snapshot, query: SnapshotQuery<'_>, rights: &Rights) -> bool {
    let project = &snapshot.volume.project;
    if state.is_own_backup(snapshot) {
        return rights.can_see(state.owner(project));
    }

    // The backup has another owner, such as an earlier preview of the same name, or a restored copy of this cluster.
    // Only a caller who is not limited to projects can use it. It must be requested by its ID, unless no project
    // has the name now and the backup is not from a copy of the cluster.
    let is_name_unused = state.services.keys().all(|name| name.project != *project);
    let is_from_copy = snapshot.origin.as_ref().is_some_and(|origin| state.is_copy_host(&origin.cluster));
    let may_be_default = is_name_unused && !is_from_copy;
    !rights.is_limited() && (query.id.is_some() || may_be_default)
}

/// Warns about the secrets of the volume's services that were set after the backup. A database stores its passwords in
/// its data, so a restore brings back the old ones.
pub fn changed_secrets_warning(state: &State, volume: &VolumeName, snapshot: &Snapshot) -> Option<Warning> {
    let mut changed = SortedSet::new();
    for service in state.services_using(volume) {
        let Some(deployed) = state.services.get(&service) else { continue };
        for name in deployed.spec().secrets() {
            if state.secret(&service.project, name).is_some_and(|(_, record)| record.at > snapshot.at) {
                changed.insert(name.to_owned());
            }
        }
    }

    let names = Vec::from_iter(changed);
    let backup = snapshot.short_id().to_owned();
    (!names.is_empty()).then(|| Warning::SecretsSetLater { volume: volume.clone(), backup, names })
}
