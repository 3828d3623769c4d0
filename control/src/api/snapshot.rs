//! The cluster's state as one file. What is secret in it stays sealed: it opens with the unseal key only.

use orca_cluster::id::NodeId;
use orca_cluster::time::Timestamp;
use orca_wire::Stream;
use orca_wire::message::client::{Refused, Response};
use orca_wire::stream::StreamError;

use super::{Core, backup, failed};
use crate::archive;
use crate::auth::{Caller, Object, Verb};
use crate::vault::Origin;

/// As it is now.
pub async fn save(core: &Core, caller: &Caller, stream: Stream) -> Result<(), StreamError> {
    let saved = async {
        core.authorise(caller, Verb::ChangeNodes, Object::Cluster)?;
        core.read().await?;
        archive::export(&core.raft, &core.blobs).await.map(|exported| (exported.file, None)).map_err(failed)
    };
    send(core, saved.await, stream).await
}

/// As it was backed up.
pub async fn read_backup(core: &Core, caller: &Caller, id: Option<String>, stream: Stream) -> Result<(), StreamError> {
    let read = async {
        core.authorise(caller, Verb::ChangeNodes, Object::Cluster)?;
        backup::state(core, id.as_deref()).await.map(|(bytes, at)| (bytes, Some(at)))
    };
    send(core, read.await, stream).await
}

async fn send(
    core: &Core,
    saved: Result<(Vec<u8>, Option<Timestamp>), Refused>,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let (bytes, at) = match saved {
        Ok(saved) => saved,
        Err(refused) => return stream.answer(&Response::Refused(refused)).await,
    };
    stream.send(&Response::Snapshot { size: bytes.len() as u64, unseal_key: unseal_key(core), at }).await?;
    let received = stream.closed();
    stream.send_bytes(&bytes).await?;
    stream.finish().await?;
    received.await;
    Ok(())
}

/// Where people find the unseal key, after "it is".
pub fn unseal_key(core: &Core) -> String {
    let server = core.raft.state().node_name(NodeId(core.raft.id().0));
    match &core.unseal {
        Origin::File(path) => format!("in {} on {server}", path.display()),
        Origin::Variable => format!("in the environment of `orca server` on {server}"),
        Origin::Server => {
            "in a file on the server that the cluster was created on: `orca doctor` there shows which".into()
        }
    }
}
