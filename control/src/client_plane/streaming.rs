//! Sends the result of a handler to a QUIC client, as one response or as a stream of items.

use orca_wire::Stream;
use orca_wire::message::client::{Refused, Response};
use orca_wire::stream::StreamError;
use serde::Serialize;

use crate::core::{ApiResult, ItemStream};

/// Sends the only response and waits for its delivery, because closing the connection earlier would discard it.
pub(super) async fn reply(stream: Stream, result: ApiResult) -> Result<(), StreamError> {
    let received = stream.closed();
    stream.respond(&result.unwrap_or_else(Response::Refused)).await?;
    received.await;
    Ok(())
}

/// Forwards items until they end or the client closes the stream.
pub(super) async fn send_items<T: Serialize>(
    stream: Stream,
    opened: Result<ItemStream<T>, Refused>,
) -> Result<(), StreamError> {
    send_mapped_items(stream, opened, std::convert::identity).await
}

/// As [`send_items`], and converts each item before it is sent.
pub(super) async fn send_mapped_items<T: Serialize>(
    mut stream: Stream,
    opened: Result<ItemStream<T>, Refused>,
    convert: impl Fn(T) -> T,
) -> Result<(), StreamError> {
    // The client may pause reading, for example in a pager.
    stream.allow_long_pauses();
    let mut items = match opened {
        Ok(items) => items,
        Err(refused) => return stream.respond(&Response::Refused(refused)).await,
    };

    let closed = stream.closed();
    let mut closed = std::pin::pin!(closed);
    loop {
        tokio::select! {
            () = &mut closed => return Ok(()),
            item = items.recv() => match item {
                Some(Ok(item)) => stream.send(&convert(item)).await?,
                Some(Err(refused)) => return stream.respond(&Response::Refused(refused)).await,
                None => return stream.finish().await,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;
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

        let (sender, lines) = mpsc::channel(LINES + 1);
        for _ in 0..LINES {
            sender.send(Ok("x".repeat(64 << 10))).await.unwrap();
        }
        sender.send(Err(operation_failed("n2 is away".to_owned()))).await.unwrap();

        let mut forwarding = tokio::spawn(send_items(stream, Ok(lines)));
        let early = timeout(Duration::from_millis(500), &mut forwarding).await;
        assert!(early.is_err(), "the stream to a paused client timed out: {early:?}");

        for _ in 0..LINES {
            client_stream.next_with_timeout::<String>(TEST_TIMEOUT).await.unwrap();
        }
        let last: Response = client_stream.next_with_timeout(TEST_TIMEOUT).await.unwrap();
        assert!(matches!(&last, Response::Refused(refused) if refused.message == "n2 is away"), "{last:?}");
        forwarding.await.unwrap().unwrap();
    }
}
