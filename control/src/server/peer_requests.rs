//! Handles requests from other servers.

use orca_model::id::NodeId;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::STARTING_MESSAGE;
use orca_wire::message::peer::PeerRequest;
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Peer, Stream};
use tracing::debug;

use crate::api::deploy::replication;
use crate::client_plane::forward;
use crate::client_plane::validation::ValidPeerRequest;
use crate::raft::peers::receive;
use crate::raft::{Raft, RaftId};
use crate::session::{NODE_REMOVED_MESSAGE, send_module};
use crate::{git, http, metrics};

/// Serves another server until its connection closes. Without `api`, this server is still starting and serves only Raft
/// requests, through which it obtains the cluster state.
pub async fn serve(raft: Raft, api: Option<http::ForwardedRequestServer>, connection: Connection) {
    let &Peer::Node { raft: Some(from), .. } = connection.peer() else {
        // The endpoint accepts this protocol only from servers.
        connection.close("the peer plane accepts only servers");
        return;
    };

    let from = RaftId(from);
    let name = raft.state().node_name(NodeId(from.0));
    let shared_connection = connection.clone();
    let mut states = raft.watch();

    // A server that has just joined may not be in this server's state yet. It therefore counts as removed only after it
    // has been there. A wait fails if Raft stops, which is not a removal.
    let peer_removed = async {
        let node = NodeId(from.0);
        let is_known = states.wait_for(|state| state.nodes.contains_key(&node)).await.is_ok();
        let is_removed = is_known && states.wait_for(|state| !state.nodes.contains_key(&node)).await.is_ok();
        if !is_removed {
            std::future::pending::<()>().await;
        }
    };

    let serving = connection.serve(move |ValidPeerRequest(request), stream: Stream| {
        let raft = raft.clone();
        let api = api.clone();
        let connection = shared_connection.clone();
        async move {
            let result = match (request, api) {
                (PeerRequest::Raft { length }, _) => serve_raft_call(&raft, from, length, stream).await,
                // This server is still starting. The peer will reconnect.
                (_, None) => return connection.close(STARTING_MESSAGE),
                (PeerRequest::Forward(forward), Some(api)) => {
                    Box::pin(forward::serve_forwarded(&api.core, *forward, stream)).await
                }
                (PeerRequest::Http { source }, Some(api)) => {
                    api.serve(source, stream.into_pipe()).await;
                    Ok(())
                }
                (PeerRequest::Module { digest }, Some(api)) => send_module(&api.core.blobs, &digest, stream).await,
                (PeerRequest::Metrics { after }, Some(api)) => metrics::peers::serve(&api.core, after, stream).await,
                (PeerRequest::PushOutput { id, created_at }, Some(api)) => {
                    Box::pin(git::output::file::serve(&api.core, id, created_at, stream)).await
                }
                (PeerRequest::ProcessId, Some(api)) => stream.respond(&api.core.identity.process_id).await,
                (PeerRequest::ReadIndex, Some(_)) => stream.respond(&raft.read_index().await).await,
                (PeerRequest::KeepModule { digest }, Some(api)) => {
                    stream.respond(&replication::ensure_stored(&api.core, from, &digest).await).await
                }
            };
            if let Err(error) = result {
                debug!(from = %raft.state().node_name(NodeId(from.0)), error = error_chain(&error), "peer request aborted");
            }
        }
    });

    tokio::select! {
        end = serving => debug!(from = %name, %end, "peer connection closed"),
        () = peer_removed => connection.close(NODE_REMOVED_MESSAGE),
    }
}

async fn serve_raft_call(raft: &Raft, from: RaftId, length: usize, mut stream: Stream) -> Result<(), StreamError> {
    let request = receive(&mut stream, length).await?;
    let response = raft.handle(from, request).await;
    stream.send(&response.len()).await?;
    stream.send_bytes(&response).await?;
    stream.finish().await
}
