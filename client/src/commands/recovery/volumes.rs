//! Restores the volumes of a lost cluster or node. A restore of an interrupted run may still be in progress, and a node may
//! report an intact copy, so the status of the volumes decides the result, and not that of the request.

use orca_model::note;
use std::time::{Duration, Instant};

use orca_model::backup::VolumeName;
use orca_model::id::ServiceName;
use orca_model::volume::VolumeStatus;
use orca_model::volume::status::ListedVolume;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use crate::commands::node::add::cluster::Cluster;
use crate::commands::storage::backup;
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// The minimum interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The results of a restore are sent together. A pause of this length shows that the last one has arrived.
const RESULTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The `kind` of an operation that restores volumes.
const RESTORE_KIND: &str = "restore";

pub async fn list_lost(cluster: &Cluster) -> Result<Vec<ListedVolume>, Failure> {
    let mut volumes = Box::pin(cluster.read(|| call::ListVolumes)).await?;
    volumes.retain(|volume| volume.status == VolumeStatus::Lost);
    Ok(volumes)
}

/// Fails if the service still has a lost volume afterwards.
pub async fn restore_service(cluster: &Cluster, service: &ServiceName, output: &Output) -> Result<(), Failure> {
    let request = Request::RestoreLostVolumes { service: service.clone() };
    let result = Box::pin(follow_restore(cluster, &request, output)).await;

    let lost = list_lost(cluster).await?;
    let Some(volume) = lost.iter().find(|volume| volume.services.contains(service)) else { return Ok(()) };
    let name = &volume.name;
    let failure =
        Failure::new(Exit::Degraded, format!("{service} waits for its volume {name}, which was not restored"));

    Err(match result {
        Ok(()) => {
            failure.with_fix(format!("`orca why {service}` shows how to restore it, or to start without its data"))
        }
        Err(cause) => cause.fixes.iter().fold(failure.with_cause(&cause.message), Failure::with_fix),
    })
}

/// Restores the selected volumes that were kept after their services were removed, and returns the failures.
pub async fn restore_unused(
    cluster: &Cluster,
    is_selected: &(dyn Fn(&VolumeName) -> bool + Sync),
    output: &Output,
) -> Result<Vec<Failure>, Failure> {
    let mut failures = Vec::new();
    for volume in
        list_lost(cluster).await?.into_iter().filter(|volume| volume.services.is_empty() && is_selected(&volume.name))
    {
        // This request replaces any data, including that from a restore which an interrupted run has started.
        Box::pin(wait_for_restores(cluster)).await?;
        let name = volume.name;
        if list_lost(cluster).await?.iter().all(|volume| volume.name != name) {
            continue;
        }

        let source = BackupSource { volume: name.clone(), snapshot: None, path: None };
        let request =
            Request::RestoreVolume(Box::new(VolumeRestore { source, into: name.clone(), target: None, at: None }));
        match Box::pin(follow_restore(cluster, &request, output)).await {
            Ok(()) => {}
            Err(failure) if failure.exit == Exit::NotFound => {
                output.warn(&format!("the unused volume {name} stays lost: {}", failure.message));
            }
            Err(failure) => failures.push(failure.with_cause(format!("the unused volume {name} was not restored"))),
        }
    }
    Ok(failures)
}

async fn wait_for_restores(cluster: &Cluster) -> Result<(), Failure> {
    loop {
        let operations = Box::pin(cluster.read(|| call::Operations)).await?;
        if operations.iter().all(|operation| operation.kind != RESTORE_KIND || operation.status.is_finished()) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns when the data is current. It does not wait for the services, which may depend on one that is restored later.
async fn follow_restore(cluster: &Cluster, request: &Request, output: &Output) -> Result<(), Failure> {
    let session = Box::pin(cluster.session()).await?;
    let mut stream = session.follow(request).await?;

    let mut last_progress = Instant::now();
    while let Some(step) = stream.next::<BackupStep>().await.map_err(|error| error.into_wait_failure(&session))? {
        match &step {
            BackupStep::Progress { .. } if last_progress.elapsed() < PROGRESS_INTERVAL => continue,
            BackupStep::Progress { .. } => last_progress = Instant::now(),
            BackupStep::Failed { reason, .. } => return Err(Failure::general(reason.clone())),
            _ => {}
        }

        show_step(output, &step);
        // All volumes of a restore become current together.
        if matches!(step, BackupStep::Restored(_)) {
            break;
        }
    }

    // The remaining results name the other volumes, the replayed WAL and overridden pins.
    while let Ok(Ok(Some(step))) = timeout(RESULTS_TIMEOUT, stream.next::<BackupStep>()).await {
        show_step(output, &step);
    }
    Ok(())
}

/// With `--json`, the command prints only one report, but warnings about the restored data must still be seen.
fn show_step(output: &Output, step: &BackupStep) {
    if let BackupStep::Note(note) = step
        && let Some(warning) = note::as_warning(note)
    {
        output.warn(warning);
    } else if !output.json {
        backup::show(output, step);
    }
}
