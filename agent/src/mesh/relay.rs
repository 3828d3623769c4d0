//! Relays a stream between two peers that NAT prevents from connecting to each other. The relay opens the stream to the
//! destination as it would for its own proxy, so the destination needs no support for relays.

use std::io;
use std::pin::pin;

use orca_dataplane::drain::ActivityGuard;
use orca_dataplane::mesh::RESTARTING;
use orca_model::id::NodeId;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::mesh::{Connect, ConnectResponse};
use orca_wire::stream::{PipeReader, PipeWriter, StreamError};
use tracing::debug;

use super::{RESTARTING_REASON, Shared};

/// Responds whether this node reaches the destination.
pub(super) async fn serve_probe(shared: &Shared, destination: NodeId, stream: Stream) {
    let response = match shared.open_direct_stream(destination, Connect::PROBE).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => refusal(&error),
        Ok(_) | Err(_) => ConnectResponse::Established,
    };
    // It fails only if the peer has stopped waiting for its probe.
    let _ = stream.respond(&response).await;
}

/// Connects a stream to a replica on the destination, or responds with the reason why it cannot.
pub(super) async fn serve_stream(
    shared: &Shared,
    destination: NodeId,
    connect: Connect,
    mut stream: Stream,
    activity_guard: ActivityGuard,
) {
    let upstream = match shared.open_direct_stream(destination, Connect { relay_to: None, ..connect }).await {
        Ok(upstream) => upstream,
        Err(error) => {
            // Without a response, the peer also knows that nothing was sent.
            let _ = stream.respond(&refusal(&error)).await;
            return;
        }
    };
    if stream.send(&ConnectResponse::Established).await.is_err() {
        return;
    }

    // A failure of one direction drops both streams, which resets them.
    let (client_reader, client_writer) = stream.into_pipe().into_split();
    let (replica_reader, replica_writer) = upstream.into_split();
    let upload = copy(client_reader, replica_writer, || {});
    let download = copy(replica_reader, client_writer, || activity_guard.record_response_start());
    if let Err(error) = tokio::try_join!(upload, download) {
        debug!(%destination, error = error_chain(&error), "a relayed stream was interrupted");
    }
}

fn refusal(error: &io::Error) -> ConnectResponse {
    match error.kind() {
        io::ErrorKind::NotFound => ConnectResponse::NotFound,
        RESTARTING => ConnectResponse::Refused { reason: RESTARTING_REASON.to_owned() },
        _ => ConnectResponse::Refused { reason: error.to_string() },
    }
}

/// Fails only if the source fails. A receiver that accepts no more data may still send its response.
async fn copy(mut reader: PipeReader, mut writer: PipeWriter, on_data: impl Fn()) -> Result<(), StreamError> {
    let mut closed = pin!(writer.closed());
    loop {
        let chunk = tokio::select! {
            biased;
            chunk = reader.chunk() => chunk?,
            () = &mut closed => return Ok(()),
        };

        on_data();
        let Some(bytes) = chunk else {
            // This fails if the receiver has stopped reading, which is equivalent.
            let _ = writer.finish().await;
            return Ok(());
        };
        if writer.write(bytes).await.is_err() {
            return Ok(());
        }
    }
}
