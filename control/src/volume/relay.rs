//! The leader's streams to the two ends of a move, a copy or a seed. It forwards one chunk at a time, so its memory is bounded.

use std::time::Duration;

use orca_model::id::NodeId;
use orca_wire::Stream;
use orca_wire::cause::chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::volume::{SendPass, TransferReply, TransferRpc};
use orca_wire::stream::{Item, Receiver, StreamError};
use tokio::time::timeout;

use crate::core::Core;

/// Space that must remain free on the target, for metadata and for the services' first writes.
pub const FREE_BYTES_MIN: u64 = 32 << 20;
/// Passes while the services run. More would not shorten the final one for a service that writes continuously.
pub const LIVE_PASSES_MAX: u32 = 3;
/// After a pass that was this short, the final one is expected to be short too.
pub const SHORT_PASS: Duration = Duration::from_secs(1);
/// A node that sends nothing for this long has a disk that hangs. Pulling an image or syncing a busy disk takes minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The idle timeout of the final pass, during which the services are stopped.
const FINAL_IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a node that stopped reading may take to send the reason.
const ERROR_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// One request to one node. Errors are messages that name the node.
#[derive(Debug)]
pub struct Transfer {
    node: String,
    stream: Stream,
}

impl Transfer {
    pub async fn open(core: &Core, node: NodeId, rpc: TransferRpc) -> Result<Transfer, String> {
        let name = core.raft.state().node_name(node);
        match core.call_agent(node, &AgentRpc::Transfer(Box::new(rpc))).await {
            Ok(stream) => Ok(Transfer { node: name, stream }),
            Err(error) => Err(chain(&error)),
        }
    }

    /// The node's name and its replies.
    pub fn incoming(&mut self) -> (&str, &mut Receiver) {
        (self.node.as_str(), &mut self.stream.receiver)
    }

    pub async fn reply(&mut self) -> Result<TransferReply, String> {
        let (node, receiver) = self.incoming();
        match timeout(IDLE_TIMEOUT, next_item(node, receiver)).await.map_err(|_| timed_out(node, IDLE_TIMEOUT))?? {
            Item::Message(reply) => Ok(reply),
            Item::Bytes(_) => Err(unexpected_reply(node)),
        }
    }
}

/// Sends a request that has one response.
pub async fn request(core: &Core, node: NodeId, rpc: TransferRpc) -> Result<TransferReply, String> {
    Transfer::open(core, node, rpc).await?.reply().await
}

/// Copies one pass, and returns its length when the target has verified it and written it to disk.
pub async fn pass(
    source: &mut Transfer,
    target: &mut Transfer,
    is_final: bool,
    progress: impl FnMut(u64),
) -> Result<u64, String> {
    let idle_timeout = if is_final { FINAL_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
    source.stream.send(&SendPass { is_final }).await.map_err(|error| interrupted(&source.node, &error))?;
    forward(source.incoming(), target, idle_timeout, u64::MAX, progress).await
}

/// Copies the only pass of a seed, which its source sends without a request. Fails if it is longer than `bytes_max`.
pub async fn seed(source: (&str, &mut Receiver), target: &mut Transfer, bytes_max: u64) -> Result<u64, String> {
    forward(source, target, IDLE_TIMEOUT, bytes_max, |_| {}).await
}

async fn forward(
    (source, incoming): (&str, &mut Receiver),
    target: &mut Transfer,
    idle_timeout: Duration,
    bytes_max: u64,
    mut progress: impl FnMut(u64),
) -> Result<u64, String> {
    let Transfer { node: target, stream: Stream { sender, receiver } } = target;
    let target = target.as_str();
    sender.set_stall_timeout(idle_timeout);

    let mut length = 0;
    loop {
        let item = timeout(idle_timeout, next_item(source, incoming)).await;
        match item.map_err(|_| timed_out(source, idle_timeout))?? {
            Item::Bytes(bytes) => {
                length += bytes.len() as u64;
                if length > bytes_max {
                    return Err(format!("{target} has only {} MB of free disk space", bytes_max / 1_000_000));
                }
                if let Err(error) = sender.send_bytes(&bytes).await {
                    let reason = timeout(ERROR_REPLY_TIMEOUT, next_item(target, receiver)).await;
                    return Err(reason.ok().and_then(Result::err).unwrap_or_else(|| interrupted(target, &error)));
                }
            }
            Item::Message(TransferReply::Progress { done }) => progress(done),
            Item::Message(TransferReply::PassDone) => break,
            Item::Message(_) => return Err(unexpected_reply(source)),
        }
    }

    match timeout(idle_timeout, next_item(target, receiver)).await.map_err(|_| timed_out(target, idle_timeout))?? {
        Item::Message(TransferReply::PassDone) => Ok(length),
        Item::Message(_) | Item::Bytes(_) => Err(unexpected_reply(target)),
    }
}

async fn next_item(node: &str, receiver: &mut Receiver) -> Result<Item<TransferReply>, String> {
    match receiver.next_item().await {
        Ok(Some(Item::Message(TransferReply::Failed { reason }))) => Err(format!("{node}: {reason}")),
        Ok(Some(item)) => Ok(item),
        Ok(None) => Err(interrupted(node, &StreamError::Ended)),
        Err(error) => Err(interrupted(node, &error)),
    }
}

fn interrupted(node: &str, error: &StreamError) -> String {
    format!("the transfer with {node} was interrupted: {}", chain(error))
}

fn timed_out(node: &str, idle_timeout: Duration) -> String {
    format!("{node} has not responded for {} minutes", idle_timeout.as_secs() / 60)
}

pub fn unexpected_reply(node: &str) -> String {
    format!("{node} sent an unexpected reply")
}
