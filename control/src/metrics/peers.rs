//! Transfers the metric history between servers. The receiver requests it, and keeps a cursor for each sender.

use std::time::Duration;

use orca_model::status::metrics::MetricCursor;
use orca_wire::Stream;
use orca_wire::message::peer::{MetricsMessage, PeerRequest};
use orca_wire::stream::StreamError;

use super::codec;
use crate::clock::now;
use crate::core::Core;
use crate::raft::peers::receive;
use crate::raft::{CallError, Member};

/// The time after which a server that sends no further chunk counts as unreachable.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

/// Merges the part of another server's history that follows `after`, and returns the cursor for the next call.
pub async fn fetch(core: &Core, server: &Member, after: Option<MetricCursor>) -> Result<MetricCursor, FetchError> {
    let mut stream = core.peers.open_request(server, &PeerRequest::Metrics { after }).await?;
    loop {
        match stream.next_with_timeout(MESSAGE_TIMEOUT).await? {
            MetricsMessage::Records { length } => {
                let chunk = receive(&mut stream, length).await?;
                codec::merge(&chunk, &core.metrics.history, now());
                // The leader's driver runs on the same task, and a full export has many chunks.
                tokio::task::yield_now().await;
            }
            MetricsMessage::End(cursor) => return Ok(cursor),
        }
    }
}

pub async fn serve(core: &Core, after: Option<MetricCursor>, mut stream: Stream) -> Result<(), StreamError> {
    let mut export = core.metrics.history.lock().store.export(after);
    while let Some(chunk) = codec::next_chunk(&mut export, &core.metrics.history) {
        stream.send(&MetricsMessage::Records { length: chunk.len() }).await?;
        stream.send_bytes(&chunk).await?;
    }
    stream.respond(&MetricsMessage::End(export.cursor)).await
}
