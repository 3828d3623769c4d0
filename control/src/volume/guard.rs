//! Checks that a deploy, scaling or rollback does not endanger the data in volumes. It runs [`orca_cluster::guard`]
//! with current measurements from the nodes.
//!
//! Docker creates a volume for each `VOLUME` of an image. Nodes *scan* these volumes periodically, and the cluster
//! state gets a record of one only after a scan has found data in it. An *unrecorded* volume may have received data
//! since the last scan, so it is measured before a command that could abandon it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::guard::{self, Intent, UnrecordedVolume};
use orca_cluster::hazard::Hazard;
use orca_cluster::postgres::upgrade::{ImageChange, image_changes, state_after};
use orca_cluster::warning::Warning;
use orca_model::command::Command;
use orca_model::postgres::version::VersionCheck;
use orca_model::volume::scan::Content;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{TransferReply, TransferRpc};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use crate::clock::monotonic_now;
use crate::core::Core;
use crate::leader::Overview;
use crate::refusal::conflict;
use crate::volume::relay;

/// The timeout for measuring a volume. Only volumes that were last reported empty are measured, so it is quick unless
/// the node is unreachable.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for comparing the versions of PostgreSQL. After a difference, the node runs a container of the image.
const VERSION_CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// How long pending scans are awaited and failed measurements are repeated. Together with a last measurement, it is
/// shorter than a client's default timeout.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks a planned command, and returns its warnings.
pub async fn check_dry_run(core: &Core, command: &Command, intent: &Intent) -> Result<Vec<Warning>, Refused> {
    let mut warnings = Box::pin(check_new_images(core, command, intent)).await?;
    let unrecorded = Box::pin(unrecorded_data(core, command, intent)).await?;
    warnings.extend(check(core, command, intent, unrecorded)?);
    Ok(warnings)
}

/// Checks a command that is about to be proposed. The caller keeps the lock until the command is applied, so that two
/// concurrent deploys cannot each add the only writer of a volume.
pub async fn check_and_lock<'a>(
    core: &'a Core,
    command: &Command,
    intent: &Intent,
) -> Result<Option<MutexGuard<'a, ()>>, Refused> {
    Box::pin(check_new_images(core, command, intent)).await?;
    let unrecorded = Box::pin(unrecorded_data(core, command, intent)).await?;
    let lock = if may_add_mount(command) { Some(core.locks.mount_change.lock().await) } else { None };

    check(core, command, intent, unrecorded)?;
    Ok(lock)
}

/// Refuses an image that would miss its service's data, or cannot use it. Returns a warning for each intended upgrade
/// of PostgreSQL.
async fn check_new_images(core: &Core, command: &Command, intent: &Intent) -> Result<Vec<Warning>, Refused> {
    let state = core.raft.state();
    let Some(after) = state_after(&state, command) else { return Ok(Vec::new()) };

    check_image_changes(core, &image_changes(&state, &after), intent).await
}

pub async fn check_image_changes(
    core: &Core,
    changes: &[ImageChange],
    intent: &Intent,
) -> Result<Vec<Warning>, Refused> {
    let checks = changes.iter().map(|change| timeout(VERSION_CHECK_TIMEOUT, check_postgres_version(core, change)));
    let mut warnings = Vec::new();
    for (change, result) in changes.iter().zip(join_all(checks).await) {
        // Without a result, the deploy continues. The node checks again when it has the image, before anything stops.
        let service = &change.replica.service;
        let versions = match result {
            Ok(Ok(VersionCheck::Conflict(versions))) => versions,
            Ok(Ok(VersionCheck::MovedData(moved))) => return Err(conflict(moved.message(service), &moved.hint())),
            Ok(Ok(VersionCheck::NoConflict | VersionCheck::ImageUnknown) | Err(_)) | Err(_) => continue,
        };
        let can_be_upgraded = versions.is_upgrade() && versions.unmounted_data_path.is_none();
        if !(intent.upgrades_postgres && can_be_upgraded) {
            return Err(conflict(versions.message(service), &versions.hint()));
        }
        warnings.push(Warning::PostgresUpgrade { service: service.clone(), change: versions.change() });
    }
    Ok(warnings)
}

pub async fn check_postgres_version(core: &Core, change: &ImageChange) -> Result<VersionCheck, Refused> {
    let request = TransferRpc::CheckPostgresVersion(Box::new(change.replica.clone()));
    match relay::request(core, change.node, request).await? {
        TransferReply::VersionChecked(result) => Ok(result),
        _ => Err(relay::unexpected_reply(&core.raft.state().node_name(change.node)).into()),
    }
}

/// Whether the command needs the lock. A rollback always does, because the earlier revision may have other mounts.
fn may_add_mount(command: &Command) -> bool {
    if let Command::PutServices(put) = command {
        return put.services.values().any(|spec| !spec.volumes.is_empty());
    }
    matches!(command, Command::Rollback { .. })
}

fn check(
    core: &Core,
    command: &Command,
    intent: &Intent,
    unrecorded: Vec<UnrecordedVolume>,
) -> Result<Vec<Warning>, Refused> {
    // The check uses a private copy of the state, in which the unrecorded volumes have records.
    let mut state = core.raft.state();
    for volume in unrecorded {
        volume.record_in(Arc::make_mut(&mut state));
    }

    guard::check(&state, command, intent).map_err(|hazard| conflict(hazard.message, &hazard.hint))
}

/// The affected volumes that have data on a node, but no record in the cluster state yet.
async fn unrecorded_data(core: &Core, command: &Command, intent: &Intent) -> Result<Vec<UnrecordedVolume>, Refused> {
    // Only a replica can have such a volume, so a cluster without replicas has none.
    if core.overview().await?.state.placements.is_empty() {
        return Ok(Vec::new());
    }

    // A failed attempt is repeated after each change of the overview, because a new report may have the missing scan.
    let mut changes = core.overview.clone();
    let deadline = Instant::now() + SCAN_TIMEOUT;
    loop {
        changes.mark_unchanged();
        let overview = core.overview_after_reports().await?;
        let hazard = match measure_unrecorded(core, &overview, command, intent).await {
            Ok(volumes) => return Ok(volumes),
            Err(hazard) => hazard,
        };

        let may_retry = if Instant::now() < deadline {
            timeout_at(deadline, changes.changed()).await.is_ok_and(|changed| changed.is_ok())
        } else {
            false
        };
        if !may_retry {
            return Err(conflict(hazard.message, &hazard.hint));
        }
    }
}

/// One attempt of [`unrecorded_data`]. Fails if a node has not scanned a replica or cannot measure a volume.
async fn measure_unrecorded(
    core: &Core,
    overview: &Overview,
    command: &Command,
    intent: &Intent,
) -> Result<Vec<UnrecordedVolume>, Hazard> {
    guard::check_scans(overview.view(monotonic_now()), command, intent)?;
    let volumes = guard::unrecorded_volumes(overview.view(monotonic_now()), command, intent);
    let results = join_all(volumes.iter().map(|volume| has_data(core, volume))).await;

    let mut with_data = Vec::new();
    for (volume, result) in volumes.into_iter().zip(results) {
        match result {
            Ok(true) => with_data.push(volume),
            Ok(false) => {}
            // The user has accepted a loss of data, so a volume that cannot be measured is treated as empty.
            Err(_) if intent.allow_empty_volumes => {}
            Err(cause) => return Err(volume.unmeasured(&overview.state, &cause)),
        }
    }
    Ok(with_data)
}

/// Whether a volume has data. It is measured unless the last scan found some. An error is the cause of a failed
/// measurement.
async fn has_data(core: &Core, volume: &UnrecordedVolume) -> Result<bool, String> {
    if volume.reported.content == Content::Data {
        return Ok(true);
    }

    let request = TransferRpc::Measure(vec![volume.reported.location.clone()]);
    let Ok(response) = timeout(MEASURE_TIMEOUT, relay::request(core, volume.node, request)).await else {
        return Err("the request timed out".to_owned());
    };

    match response {
        Ok(TransferReply::Measured { bytes }) => Ok(bytes > 0),
        Ok(_) => Err("the response was unexpected".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}
