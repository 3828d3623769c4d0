//! Relays volume data through the leader, for a move, a preview's copy or a new volume's initial content (a seed). It
//! forwards one chunk at a time, so its memory is bounded. Data is copied in passes: each sends what has changed since
//! the previous one.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub use orca_cluster::schedule::space::FREE_BYTES_MIN;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::project::mounts::PathPermissions;
use orca_model::resource::Memory;
use orca_transfer::directory::{PassReader, TreeSender};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{SendPass, TransferReply, TransferRpc};
use orca_wire::stream::{Item, Receiver, StreamError};
use tokio::time::timeout;

use crate::core::Core;
use crate::refusal::operation_failed;
use crate::session::AgentRpcError;

/// The maximum number of copy passes while the services run. More would not shorten the final one for a service that
/// writes continuously.
pub const LIVE_PASSES_MAX: u32 = 3;
/// After a pass that was this short, the final one is expected to be short too.
pub const SHORT_PASS_DURATION: Duration = Duration::from_secs(1);
/// A node that sends nothing for this long is assumed to have a hung disk. Pulling an image or syncing a busy disk
/// takes minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The idle timeout of the final pass, during which the services are stopped.
const FINAL_IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a node that stopped reading may take to send the reason.
const ERROR_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    Request(#[from] AgentRpcError),
    #[error("{node}: {reason}")]
    Failed { node: String, reason: String },
    #[error("the transfer with {node} was interrupted")]
    Interrupted { node: String, source: StreamError },
    #[error("{node} has not responded for {} minutes", .idle_timeout.as_secs() / 60)]
    TimedOut { node: String, idle_timeout: Duration },
    #[error("{node} sent an unexpected reply")]
    UnexpectedReply { node: String },
    #[error("{node} has only {} of free disk space", Memory(*.free_bytes))]
    NoSpace { node: String, free_bytes: u64 },
    #[error("the directory cannot be read")]
    Unreadable(#[source] io::Error),
}

impl From<TransferError> for Refused {
    fn from(error: TransferError) -> Refused {
        operation_failed(error_chain(&error))
    }
}

/// One request to one node.
#[derive(Debug)]
pub struct Transfer {
    node: String,
    stream: Stream,
}

impl Transfer {
    pub async fn open(core: &Core, node: NodeId, rpc: TransferRpc) -> Result<Transfer, TransferError> {
        let name = core.raft.state().node_name(node);
        let stream = core.call_agent(node, &AgentRpc::Transfer(Box::new(rpc))).await?;
        Ok(Transfer { node: name, stream })
    }

    /// The node's name and its replies.
    pub fn name_and_receiver(&mut self) -> (&str, &mut Receiver) {
        (self.node.as_str(), &mut self.stream.receiver)
    }

    pub async fn reply(&mut self) -> Result<TransferReply, TransferError> {
        let (node, receiver) = self.name_and_receiver();
        match timeout(IDLE_TIMEOUT, next_item(node, receiver))
            .await
            .map_err(|_| timeout_error(node, IDLE_TIMEOUT))??
        {
            Item::Message(reply) => Ok(reply),
            Item::Bytes(_) => Err(unexpected_reply(node)),
        }
    }
}

/// Sends a request that has one response.
pub async fn request(core: &Core, node: NodeId, rpc: TransferRpc) -> Result<TransferReply, TransferError> {
    Transfer::open(core, node, rpc).await?.reply().await
}

/// Copies one pass, and returns its length when the target has verified it and written it to disk.
pub async fn copy_pass(
    source: &mut Transfer,
    target: &mut Transfer,
    is_final: bool,
    progress: impl FnMut(u64),
) -> Result<u64, TransferError> {
    let idle_timeout = if is_final { FINAL_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
    source.stream.send(&SendPass { is_final }).await.map_err(|error| interruption_error(&source.node, error))?;
    forward(source.name_and_receiver(), target, idle_timeout, u64::MAX, progress).await
}

/// Copies the only pass of a seed, which its source sends without a request. Fails if it is longer than `bytes_max`.
pub async fn copy_initial_content(
    source: (&str, &mut Receiver),
    target: &mut Transfer,
    bytes_max: u64,
    progress: impl FnMut(u64),
) -> Result<u64, TransferError> {
    forward(source, target, IDLE_TIMEOUT, bytes_max, progress).await
}

async fn forward(
    (source, incoming): (&str, &mut Receiver),
    target: &mut Transfer,
    idle_timeout: Duration,
    bytes_max: u64,
    mut progress: impl FnMut(u64),
) -> Result<u64, TransferError> {
    target.stream.sender.set_stall_timeout(idle_timeout);

    let mut length = 0;
    loop {
        let item = timeout(idle_timeout, next_item(source, incoming)).await;
        match item.map_err(|_| timeout_error(source, idle_timeout))?? {
            Item::Bytes(bytes) => length = send_chunk(target, &bytes, length, bytes_max).await?,
            Item::Message(TransferReply::Progress { done }) => progress(done),
            Item::Message(TransferReply::PassDone) => break,
            Item::Message(_) => return Err(unexpected_reply(source)),
        }
    }

    wait_for_pass(target, idle_timeout).await.map(|()| length)
}

/// A directory or a file of this server.
#[derive(Debug)]
pub struct ServerDirectory {
    pub path: PathBuf,
    /// The paths below it that are not copied.
    pub excluded: SortedSet<String>,
    /// Replace those of the copied entries.
    pub permissions: PathPermissions,
}

/// Like [`copy_initial_content`], from a directory of this server.
pub async fn copy_directory(
    directory: &ServerDirectory,
    target: &mut Transfer,
    bytes_max: u64,
    mut progress: impl FnMut(u64),
) -> Result<u64, TransferError> {
    target.stream.sender.set_stall_timeout(IDLE_TIMEOUT);

    let ServerDirectory { path, excluded, permissions } = directory;
    let sender = TreeSender::new(path.clone()).without(excluded).with_permissions(permissions).with_seed_digests();
    let mut reader = PassReader::start(vec![sender], true);
    let mut length = 0;
    while let Some(item) = reader.next_item().await {
        match item {
            Item::Bytes(bytes) => length = send_chunk(target, &bytes, length, bytes_max).await?,
            Item::Message(TransferReply::Progress { done }) => progress(done),
            Item::Message(_) => {}
        }
    }
    reader.finish().await.map_err(TransferError::Unreadable)?;

    wait_for_pass(target, IDLE_TIMEOUT).await.map(|()| length)
}

/// Sends the chunk that follows the first `length` bytes of a pass, and returns the new length.
async fn send_chunk(target: &mut Transfer, bytes: &[u8], length: u64, bytes_max: u64) -> Result<u64, TransferError> {
    let Transfer { node, stream: Stream { sender, receiver } } = target;
    let length = length + bytes.len() as u64;
    if length > bytes_max {
        return Err(TransferError::NoSpace { node: node.clone(), free_bytes: bytes_max });
    }

    if let Err(error) = sender.send_bytes(bytes).await {
        let reason = timeout(ERROR_REPLY_TIMEOUT, next_item(node, receiver)).await;
        return Err(reason.ok().and_then(Result::err).unwrap_or_else(|| interruption_error(node, error)));
    }
    Ok(length)
}

/// Waits until the target has verified the pass and written it to disk.
async fn wait_for_pass(target: &mut Transfer, idle_timeout: Duration) -> Result<(), TransferError> {
    let (node, receiver) = target.name_and_receiver();
    match timeout(idle_timeout, next_item(node, receiver)).await.map_err(|_| timeout_error(node, idle_timeout))?? {
        Item::Message(TransferReply::PassDone) => Ok(()),
        Item::Message(_) | Item::Bytes(_) => Err(unexpected_reply(node)),
    }
}

async fn next_item(node: &str, receiver: &mut Receiver) -> Result<Item<TransferReply>, TransferError> {
    match receiver.next_item().await {
        Ok(Some(Item::Message(TransferReply::Failed { reason }))) => {
            Err(TransferError::Failed { node: node.to_owned(), reason })
        }
        Ok(Some(item)) => Ok(item),
        Ok(None) => Err(interruption_error(node, StreamError::Ended)),
        Err(error) => Err(interruption_error(node, error)),
    }
}

fn interruption_error(node: &str, source: StreamError) -> TransferError {
    TransferError::Interrupted { node: node.to_owned(), source }
}

fn timeout_error(node: &str, idle_timeout: Duration) -> TransferError {
    TransferError::TimedOut { node: node.to_owned(), idle_timeout }
}

pub fn unexpected_reply(node: &str) -> TransferError {
    TransferError::UnexpectedReply { node: node.to_owned() }
}
