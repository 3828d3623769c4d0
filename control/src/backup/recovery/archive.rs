//! The leader's requests about [WAL archives](orca_model::postgres::wal).

use std::time::Duration;

use orca_cluster::postgres::wal::{ArchivedDatabase, archived_databases};
use orca_model::backup::VolumeName;
use orca_model::id::{NodeId, VolumeId};
use orca_model::postgres::wal::WalReport;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, ArchivedVolume, BackupStep, BackupTask};
use tokio::time::timeout;

use crate::backup::{call_node, cluster_name, repository_access};
use crate::clock::monotonic_now;
use crate::core::Core;

/// A report reads a few small directories, and the reports of other nodes wait for it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than the node's own limit, whose error has the cause.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const NO_RESPONSE: &str = "its node did not respond in time";

/// Makes a node upload the WAL of its databases, and returns its reports.
pub async fn request_reports(
    core: &Core,
    node: NodeId,
    access: &Access,
    databases: &[ArchivedDatabase],
) -> Result<Vec<WalReport>, String> {
    let reports = timeout(REPORT_TIMEOUT, request(core, node, access, databases, None)).await;
    reports.map_err(|_| NO_RESPONSE.to_owned())?
}

/// Makes a node forget the credentials. Returns whether it has.
pub async fn stop_uploads(core: &Core, node: NodeId, access: &Access) -> bool {
    let call = async { call_node(core, node, access, BackupTask::StopWalUploads).await.finish().await };
    matches!(timeout(REPORT_TIMEOUT, call).await, Ok(Ok(())))
}

/// Returns when the volume's archive has all commits up to now. A running server commits once more, so that a recovery to
/// any earlier time finds a commit at which it can stop. Does nothing for a volume that is not archived.
pub async fn flush(core: &Core, volume: &VolumeName) -> Result<(), String> {
    let overview = core.overview_after_reports().await.map_err(|refused| refused.message)?;
    let databases = archived_databases(overview.view(monotonic_now()));
    let Some(database) = databases.iter().find(|database| database.volume == *volume) else { return Ok(()) };
    let access = repository_access(core, &core.raft.state()).map_err(|refused| refused.message)?;

    let flushes = Some(database.archiving.source.volume);
    let reports = timeout(FLUSH_TIMEOUT, request(core, database.node, &access, &databases, flushes)).await;
    reports.map_err(|_| NO_RESPONSE.to_owned())?.map(drop)
}

async fn request(
    core: &Core,
    node: NodeId,
    access: &Access,
    databases: &[ArchivedDatabase],
    flushes: Option<VolumeId>,
) -> Result<Vec<WalReport>, String> {
    let local = databases.iter().filter(|database| database.node == node || database.standby_node == Some(node));
    let volumes = local.map(|database| ArchivedVolume {
        archiving: database.archiving,
        running_in: database.running_in.clone().filter(|_| database.node == node),
    });
    let task = BackupTask::ArchiveWal { host: cluster_name(&core.raft.state()), volumes: volumes.collect(), flushes };

    let mut reports = Vec::new();
    let mut call = call_node(core, node, access, task).await;
    while let Some(step) = call.next().await {
        if let BackupStep::WalReported(reported) = step {
            reports = reported;
        }
    }
    call.finish().await.map(|()| reports).map_err(|error| error_chain(&error))
}
