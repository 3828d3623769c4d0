//! Sends the reply of a handler to a QUIC client.

use futures_util::StreamExt as _;
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::downgrade::Downgrade as _;
use orca_wire::stream::StreamError;

use crate::core::Core;
use crate::dispatch::reply::{Items, Reply, send_response};
use crate::module::store_module;
use crate::refusal::blob_refusal;
use crate::store::blob::Upload;

/// `version` is the newest cluster version that the client supports.
pub(super) async fn send_reply(
    core: &Core,
    stream: Stream,
    reply: Result<Reply<'_>, Refused>,
    version: ClusterVersion,
) -> Result<(), StreamError> {
    let response = match reply {
        Ok(Reply::Response(response)) => *response,
        Ok(Reply::Items(items)) => return send_items(stream, items, version).await,
        Ok(Reply::Upload(upload)) => return Box::pin(receive_module(core, stream, *upload)).await,
        Ok(Reply::Session(serve)) => return serve(stream).await,
        Err(refused) => Response::Refused(refused),
    };
    send_response(stream, Ok(response.for_client(version))).await
}

/// Forwards items until they end or the client closes the stream.
async fn send_items(mut stream: Stream, mut items: Items, version: ClusterVersion) -> Result<(), StreamError> {
    // The client may pause reading, for example in a pager.
    stream.allow_long_pauses();

    let mut closed = std::pin::pin!(stream.closed());
    loop {
        let item = tokio::select! {
            () = &mut closed => return Ok(()),
            item = items.next() => item,
        };
        match item {
            Some(Ok(item)) => stream.send(&item.for_client(version)).await?,
            Some(Err(refused)) => return stream.respond(&Response::Refused(refused)).await,
            None => return stream.finish().await,
        }
    }
}

async fn receive_module(core: &Core, mut stream: Stream, mut upload: Upload) -> Result<(), StreamError> {
    while !upload.is_complete() {
        let Some(bytes) = stream.next_bytes().await? else { break };
        if let Err(error) = upload.push(&bytes).await {
            return stream.respond(&Response::Refused(blob_refusal(error))).await;
        }
    }

    let result = store_module(core, upload).await;
    stream.respond(&result.unwrap_or_else(Response::Refused)).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_wire::message::backup::BackupStep;
    use tokio::time::timeout;

    use super::*;
    use crate::dispatch::reply::Item;
    use crate::refusal::operation_failed;
    use crate::session::tests::{TEST_TIMEOUT, connections};

    #[tokio::test]
    async fn a_client_that_pauses_receives_every_item_and_then_the_error() {
        // In total, more than can be in transit without being read.
        const LINES: usize = 80;
        let (client, server, _endpoints) = connections().await;
        let mut client_stream = client.open(&()).await.unwrap();
        let mut stream = server.accept().await.unwrap();
        stream.next_with_timeout::<()>(TEST_TIMEOUT).await.unwrap();
        stream.sender.set_stall_timeout(Duration::from_millis(1));

        let notes = (0..LINES).map(|_| Ok(Item::BackupStep(BackupStep::Note("x".repeat(64 << 10)))));
        let error = Err(operation_failed("n2 is away".to_owned()));
        let items = futures_util::stream::iter(notes.chain([error])).boxed();

        let mut forwarding = tokio::spawn(send_items(stream, items, ClusterVersion::NEWEST));
        let early = timeout(Duration::from_millis(500), &mut forwarding).await;
        assert!(early.is_err(), "the stream to a paused client timed out: {early:?}");

        for _ in 0..LINES {
            client_stream.next_with_timeout::<BackupStep>(TEST_TIMEOUT).await.unwrap();
        }
        let last: Response = client_stream.next_with_timeout(TEST_TIMEOUT).await.unwrap();
        assert!(matches!(&last, Response::Refused(refused) if refused.message == "n2 is away"), "{last:?}");
        forwarding.await.unwrap().unwrap();
    }
}
