//! Exports the cluster state as one file. Secrets stay encrypted, and only the cluster's unseal key decrypts them.

use orca_model::time::Timestamp;
use orca_wire::Stream;
use orca_wire::message::client::{Refused, Response};
use orca_wire::stream::StreamError;
use tracing::warn;

use crate::audit;
use crate::auth::{Action, Caller, Object};
use crate::backup::api;
use crate::core::{Core, stale};
use crate::raft::archive;
use crate::refusal::operation_failed;

/// Sends the current state.
pub async fn save(core: &Core, caller: &Caller, stream: Stream) -> Result<(), StreamError> {
    let saved = async {
        core.authorize(caller, Action::READ_SNAPSHOTS, Object::Cluster)?;
        core.read().await?;
        record_request(core, caller, "snapshot of the cluster state").await;

        archive::export(&core.raft, &core.blobs).await.map(|exported| (exported.file, None)).map_err(operation_failed)
    };
    send(core, saved.await, stream).await
}

/// Sends the state from a backup.
pub async fn read_backup(core: &Core, caller: &Caller, id: Option<String>, stream: Stream) -> Result<(), StreamError> {
    let read = async {
        core.authorize(caller, Action::READ_SNAPSHOTS, Object::Cluster)?;
        record_request(core, caller, "download of a backup of the cluster state").await;

        api::fetch_state(core, id.as_deref()).await.map(|(bytes, at)| (bytes, Some(at)))
    };
    send(core, read.await, stream).await
}

/// The state is most needed when the cluster cannot commit changes, so the event is optional.
async fn record_request(core: &Core, caller: &Caller, operation: &str) {
    if stale::is_active() || audit::record_backup_request(core, caller, None, operation).await.is_err() {
        warn!(operation, by = caller.name, "cannot record the request as an event");
    }
}

async fn send(
    core: &Core,
    saved: Result<(Vec<u8>, Option<Timestamp>), Refused>,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let (bytes, at) = match saved {
        Ok(saved) => saved,
        Err(refused) => return stream.respond(&Response::Refused(refused)).await,
    };

    stream
        .send(&Response::Snapshot { size: bytes.len() as u64, unseal_key: api::unseal_key_location(core), at })
        .await?;
    let received = stream.closed();
    stream.send_bytes(&bytes).await?;
    stream.finish().await?;
    received.await;
    Ok(())
}
