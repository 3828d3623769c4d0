//! Shows before the confirmation prompt which backup a restore would use, if it is inconsistent, incomplete or not the
//! newest, and makes sure that it is still the same one afterwards. The leader reports the same, but only after the restore
//! has started.

use orca_model::backup::status::VolumeBackups;
use orca_model::collections::SortedSet;
use orca_rules::backup_set::{self, Selection, SnapshotQuery};
use orca_wire::message::call;

use crate::exit::Failure;
use crate::output::Output;
use crate::session::Session;

/// Prompts for the restores of these groups of volumes. `id` is the value of `--snapshot`.
pub(super) async fn confirm(
    session: &Session,
    output: &Output,
    question: &str,
    id: Option<&str>,
    groups: &[&dyn Fn(&VolumeBackups) -> bool],
) -> Result<(), Failure> {
    // With `--yes` there is no prompt, and the leader's own warnings suffice.
    if output.assume_yes {
        return Ok(());
    }

    let Ok(shown) = select_groups(session, id, groups).await else {
        output.warn("the backups cannot be listed, so it is not known whether this one is consistent");
        return output.confirm(question);
    };
    shown.iter().flat_map(consistency_warnings).for_each(|warning| output.warn(&warning));
    output.confirm(question)?;

    let ids = |selections: &[Selection]| -> Vec<String> {
        selections.iter().flat_map(|selection| &selection.snapshots).map(|snapshot| snapshot.id.clone()).collect()
    };
    if ids(&select_groups(session, id, groups).await?) != ids(&shown) {
        return Err(Failure::outdated_confirmation("the newest backup"));
    }
    Ok(())
}

async fn select_groups(
    session: &Session,
    id: Option<&str>,
    groups: &[&dyn Fn(&VolumeBackups) -> bool],
) -> Result<Vec<Selection>, Failure> {
    let volumes = session.call(call::Backups).await?.volumes;
    let groups =
        groups.iter().map(|is_restored| Vec::from_iter(volumes.iter().filter(|volume| is_restored(volume)).cloned()));
    Ok(groups.filter_map(|volumes| select(&volumes, id)).collect())
}

/// Selects the backup by the same rules as the leader. If there is none, the leader refuses the restore and explains why.
fn select(volumes: &[VolumeBackups], id: Option<&str>) -> Option<Selection> {
    let names = SortedSet::from_iter(volumes.iter().map(|volume| volume.backup.volume.clone()));
    let snapshots = Vec::from_iter(volumes.iter().flat_map(|volume| &volume.snapshots).cloned());

    // The selection needs the name under which this cluster stores backups. Its last recorded backup has that name.
    let recorded = volumes.iter().filter_map(|volume| volume.backup.record.last.as_ref());
    let origin = recorded.max_by_key(|snapshot| snapshot.at).and_then(|snapshot| snapshot.origin.as_ref());
    let cluster = origin.map_or("", |origin| &origin.cluster);

    let query = SnapshotQuery { volumes: &names, required: &SortedSet::new(), id, cluster };
    backup_set::select(&snapshots, query).ok()
}

/// The warnings of a selection, after a summary if one of its snapshots has a defect.
fn consistency_warnings(selection: &Selection) -> Vec<String> {
    if selection.snapshots.iter().all(|snapshot| snapshot.warning().is_none()) {
        return selection.warnings.iter().map(ToString::to_string).collect();
    }

    let summary = match selection.snapshots.iter().all(|snapshot| snapshot.consistency.is_point_in_time()) {
        true => "this backup is incomplete",
        false => "this backup is not consistent, so a database in it may be corrupt",
    };
    std::iter::once(summary.to_owned()).chain(selection.warnings.iter().map(ToString::to_string)).collect()
}
