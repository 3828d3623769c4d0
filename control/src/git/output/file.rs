//! The files with the output of finished pushes. A server has those of the pushes that it has deployed as the leader, and
//! deletes those without a record when it writes another.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use orca_model::collections::SortedSet;
use orca_model::git::webhook::record::PushRecord;
use orca_model::id::{NodeId, OperationId};
use orca_model::time::Timestamp;
use orca_task::spawn_blocking;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::peer::PeerRequest;
use orca_wire::message::push::PushEntry;
use orca_wire::stream::StreamError;
use tokio::time::timeout;

use super::PushOutput;
use crate::core::Core;

/// How long another server may take to send a file.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;

pub async fn write(core: &Core, id: OperationId, output: &PushOutput) -> io::Result<()> {
    let state = core.raft.state();
    let Some(record) = state.operations.pushes.get(&id) else { return Ok(()) };
    let path = path(core, id, record.created_at);
    let records = state.operations.pushes.values();
    let kept: SortedSet<PathBuf> = records.map(|record| self::path(core, record.id, record.created_at)).collect();
    let entries = output.entries.subscribe();

    let writing = spawn_blocking(move || {
        let mut bytes = Vec::new();
        for entry in entries.borrow().iter() {
            bytes.extend(serde_json::to_vec(entry)?);
            bytes.push(b'\n');
        }
        clean_directory(path.parent().expect("the file is in a directory"), &kept)?;
        fs::write(&path, &bytes)
    });
    writing.await.map_err(io::Error::other)?
}

fn clean_directory(directory: &Path, kept: &SortedSet<PathBuf>) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if !kept.contains(&path) {
            // A concurrent write may have removed it, and the next one tries again.
            let _ = fs::remove_file(&path);
        }
    }
    Ok(())
}

/// Reads the file from the server that has it. The error is the reason why it is unavailable.
pub async fn read(core: &Core, record: &PushRecord, server: NodeId) -> Result<Vec<PushEntry>, String> {
    let bytes = match server.0 == core.raft.id().0 {
        true => read_local(core, record.id, record.created_at).await,
        false => {
            let fetched = timeout(FETCH_TIMEOUT, Box::pin(fetch(core, record, server))).await;
            fetched.unwrap_or_else(|_| Err("it does not respond".to_owned()))?
        }
    };
    if bytes.is_empty() {
        return Err("it has not stored the output".to_owned());
    }

    let lines = bytes.trim_ascii_end().split(|byte| *byte == b'\n');
    lines.map(|line| serde_json::from_slice(line).map_err(|error| format!("its file is corrupt: {error}"))).collect()
}

/// Serves [`PeerRequest::PushOutput`].
pub async fn serve(core: &Core, id: OperationId, created_at: Timestamp, mut stream: Stream) -> Result<(), StreamError> {
    for chunk in read_local(core, id, created_at).await.chunks(CHUNK_BYTES) {
        stream.send_bytes(chunk).await?;
    }
    stream.finish().await
}

async fn fetch(core: &Core, record: &PushRecord, server: NodeId) -> Result<Vec<u8>, String> {
    let member = core.raft.members().into_iter().find(|member| member.id.0 == server.0);
    let member = member.ok_or("it is no longer a server")?;
    let request = PeerRequest::PushOutput { id: record.id, created_at: record.created_at };
    let mut stream = core.peers.open_request(&member, &request).await.map_err(|error| error_chain(&error))?;

    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next_bytes().await.map_err(|error| error_chain(&error))? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Empty if the file is missing, as after a change of leader during the push, or if the disk was full.
async fn read_local(core: &Core, id: OperationId, created_at: Timestamp) -> Vec<u8> {
    tokio::fs::read(path(core, id, created_at)).await.unwrap_or_default()
}

/// The name includes the time, because a restore of the cluster state lets IDs repeat.
fn path(core: &Core, id: OperationId, created_at: Timestamp) -> PathBuf {
    core.disk.directory().join("pushes").join(format!("{id}-{}.ndjson", created_at.0))
}
