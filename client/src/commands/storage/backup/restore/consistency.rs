//! Warns before the confirmation prompt if a restore would use a backup that is inconsistent or incomplete. The leader
//! reports the same, but only after the restore has started.

use orca_model::collections::SortedSet;
use orca_model::status::backup::VolumeBackups;
use orca_rules::backup_set::{self, SnapshotQuery};
use orca_wire::message::call;

use crate::output::Output;
use crate::session::Session;

/// `is_restored` selects the volumes, and `id` is the value of `--snapshot`.
pub(super) async fn warn_if_inconsistent(
    session: &Session,
    output: &Output,
    id: Option<&str>,
    is_restored: impl Fn(&VolumeBackups) -> bool,
) {
    // With `--yes` there is no prompt, and the leader's own warnings suffice.
    if output.assume_yes {
        return;
    }

    match session.call(call::Backups).await {
        Ok(mut backups) => {
            backups.volumes.retain(is_restored);
            consistency_warnings(&backups.volumes, id).iter().for_each(|warning| output.warn(warning));
        }
        Err(_) => output.warn("the backups cannot be listed, so it is not known whether this one is consistent"),
    }
}

/// Selects the backup by the same rules as the leader, and returns its warnings after a summary. There are none if no
/// backup can be selected, because the leader then refuses the restore and explains why.
fn consistency_warnings(volumes: &[VolumeBackups], id: Option<&str>) -> Vec<String> {
    let names = SortedSet::from_iter(volumes.iter().map(|volume| volume.backup.volume.clone()));
    let snapshots = Vec::from_iter(volumes.iter().flat_map(|volume| &volume.snapshots).cloned());

    // The selection needs the name under which this cluster stores backups. Its last recorded backup has that name.
    let recorded = volumes.iter().filter_map(|volume| volume.backup.record.last.as_ref());
    let origin = recorded.max_by_key(|snapshot| snapshot.at).and_then(|snapshot| snapshot.origin.as_ref());
    let cluster = origin.map_or("", |origin| &origin.cluster);

    let query = SnapshotQuery { volumes: &names, required: &SortedSet::new(), id, cluster };
    let Ok(selection) = backup_set::select(&snapshots, query) else { return Vec::new() };
    if selection.snapshots.iter().all(|snapshot| snapshot.warning().is_none()) {
        return Vec::new();
    }

    let summary = match selection.snapshots.iter().all(|snapshot| snapshot.consistency.is_point_in_time()) {
        true => "this backup is incomplete",
        false => "this backup is not consistent, so a database in it may be corrupt",
    };
    std::iter::once(summary.to_owned()).chain(selection.warnings).collect()
}
