//! Reads the backups of local images completely, once for each snapshot.

use std::time::Instant;

use orca_model::backup::Drill;
use orca_model::backup::image::ImageUpdate;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ServiceName};
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep};

use super::{CheckedBackup, check_backups, record};
use crate::backup::state::connected_servers;
use crate::backup::{ProgressSender, TaskError, report_step};
use crate::clock::now;
use crate::core::Core;

/// Tests the images of one service, or of all, in the repository of each server.
pub async fn drill(core: &Core, access: &Access, only: Option<&ServiceName>, progress: &ProgressSender) {
    let state = core.raft.state();
    let images = state.backed_up_images(only);
    let at = now();
    let started = Instant::now();

    let mut tested = SortedMap::new();
    let mut read_error = None;
    for node in connected_servers(core, &state).await {
        match verify_on(core, node, access, images.keys().cloned().collect(), &tested).await {
            Ok(checked) => {
                tested.extend(checked.into_iter().map(|checked| (checked.backup.id.clone(), checked)));
                // All nodes see the same bucket.
                if !access.repository.is_directory() {
                    read_error = None;
                    break;
                }
            }
            Err(error) => read_error = Some(format!("{}: {}", state.node_name(node), error_chain(&error))),
        }
    }

    let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    for (content, image) in images {
        let copies: Vec<&CheckedBackup> = tested.values().filter(|checked| checked.backup.content == content).collect();
        let has_recorded_backup = state.backups.images.get(&content).is_some_and(|record| record.last.is_some());
        if copies.is_empty() && !has_recorded_backup {
            report_step(progress, BackupStep::Note(format!("image {} has no backup yet", image.name))).await;
            continue;
        }

        let absence = copies.is_empty().then(|| "the repository does not have it; run `orca backup create`".to_owned());
        let reason = copies.iter().find_map(|checked| checked.error.clone()).or(read_error.clone()).or(absence);
        let snapshot = copies.first().map(|checked| (checked.backup.id.clone(), checked.backup.at));
        let drill = Drill { at, snapshot: snapshot.filter(|_| reason.is_none()), took_ms, reason };
        record(core, ImageUpdate::Drilled { content, drill: drill.clone() }).await;
        report_step(progress, BackupStep::ImageDrilled { image: image.name, drill }).await;
    }
}

/// Reads the backups in one repository, except the snapshots in `tested`, which servers with a shared directory also see.
async fn verify_on(
    core: &Core,
    node: NodeId,
    access: &Access,
    mut contents: SortedSet<String>,
    tested: &SortedMap<String, CheckedBackup>,
) -> Result<Vec<CheckedBackup>, TaskError> {
    if !tested.is_empty() {
        let listed = check_backups(core, node, access, contents, false).await?;
        let untested = listed.into_iter().filter(|(_, checked)| !tested.contains_key(&checked.backup.id));
        contents = untested.map(|(content, _)| content).collect();
    }
    if contents.is_empty() {
        return Ok(Vec::new());
    }

    Ok(check_backups(core, node, access, contents, true).await?.into_values().collect())
}
