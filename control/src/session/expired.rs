//! Serves a node whose certificate has expired, usually because its machine was off.
//!
//! The handshake has verified the certificate and the possession of its key, and the listener has verified the membership.
//! The connection allows only a renewal: it gets no session, desired state or module. It is closed after a fixed time, and
//! the agent then connects with its new certificate.

use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::secret::OpaqueBytes;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRequest, RenewResponse};
use orca_wire::{Connection, Peer, Stream};
use tokio::time::timeout;
use tracing::debug;

use super::{AgentServer, NODE_REMOVED_MESSAGE};

/// How long the connection stays open. It leaves time to check whether the node is a clone (a second machine with
/// the same identity) and to send the refusal.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);

const EXPIRED_MESSAGE: &str = "the certificate of this connection has expired and is valid only for a renewal";

impl AgentServer {
    pub(super) async fn serve_expired(self, node: NodeId, connection: Connection) {
        let shared_connection = connection.clone();
        let serving = connection.serve(move |request: AgentRequest, stream: Stream| {
            let server = self.clone();
            let connection = shared_connection.clone();
            async move {
                match request {
                    AgentRequest::Renew { request } => {
                        let renewed = server.renew_expired(node, connection.peer(), &request).await;
                        if let Err(error) = stream.respond(&renewed).await {
                            debug!(error = error_chain(&error), "renewal request aborted");
                        }
                    }
                    AgentRequest::Attach(attach) if server.is_clone(node, &attach).await => {
                        server.refuse_clone(node, &attach, &connection).await;
                    }
                    // Left open, because the agent closes the connection when this stream ends.
                    AgentRequest::Attach(_) => stream.closed().await,
                    AgentRequest::Module { .. }
                    | AgentRequest::Image { .. }
                    | AgentRequest::DeletedImage(_)
                    | AgentRequest::Restarting { .. } => {}
                }
            }
        });

        if timeout(CONNECTION_LIFETIME, serving).await.is_err() {
            connection.close(EXPIRED_MESSAGE);
        }
    }

    async fn renew_expired(&self, node: NodeId, peer: &Peer, request: &OpaqueBytes) -> RenewResponse {
        // An old copy of a running node must not obtain a valid certificate.
        if self.is_online(node).await {
            return RenewResponse::Failed {
                reason: "this node is already connected with another certificate".to_owned(),
            };
        }

        match peer {
            Peer::Node { raft, .. } if self.raft.state().nodes.contains_key(&node) => self.renew(node, *raft, request),
            Peer::Node { .. } | Peer::User { .. } | Peer::Anonymous => {
                RenewResponse::Failed { reason: NODE_REMOVED_MESSAGE.to_owned() }
            }
        }
    }
}
