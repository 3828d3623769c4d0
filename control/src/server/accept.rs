//! Accepts QUIC connections, enforces the connection limits, and dispatches each connection by its plane: the
//! protocol for clients, for agents or for peer servers.

use std::future::Future;
use std::sync::Arc;

use orca_task::SpawnBoxed as _;
use orca_wire::{Connection, Listener, Plane};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tracing::{debug, error, warn};

use crate::core::Core;
use crate::http;
use crate::listener::limits::{ConnectionLimits, Slots};
use crate::server::peer_requests;
use crate::session::AgentServer;

/// Limits on concurrent client connections. All are authenticated at the handshake.
const CLIENT_LIMITS: ConnectionLimits =
    ConnectionLimits { unauthenticated: 0, authenticated: 800, per_token: 200, bodies: 0, bodies_per_token: 0 };

/// A separate limit for nodes, so that clients cannot lock out an agent or a peer. 20 nodes need a tenth of it.
const NODES_MAX: usize = 200;

/// Serves each connection in its own task until the control plane stops, then sends the reason to the remote ends.
pub(super) async fn accept(
    core: Arc<Core>,
    agent_server: AgentServer,
    listener: &mut Listener,
    mut stop_reason: watch::Receiver<Option<String>>,
) {
    let mut clients = JoinSet::new();
    let mut nodes = JoinSet::new();
    let task_stop_reason = stop_reason.clone();
    let slots = Slots::new(CLIENT_LIMITS);
    let forwarded = http::ForwardedRequestServer::new(core.clone());

    loop {
        tokio::select! {
            connection = listener.accept() => {
                let Some(connection) = connection else {
                    error!("the QUIC endpoint is closed");
                    return;
                };
                if connection.plane() != Plane::Client && nodes.len() >= NODES_MAX {
                    warn!(source = %connection.remote_address(), "too many node connections");
                    connection.close("too many connections; try again");
                    continue;
                }

                debug!(source = %connection.remote_address(), peer = %connection.peer(), plane = %connection.plane(), "connected");
                let stop = task_stop_reason.clone();
                match connection.plane() {
                    Plane::Peer => {
                        let serving = peer_requests::serve(core.raft.clone(), Some(forwarded.clone()), connection.clone());
                        nodes.spawn_boxed(serve_until_stopped(stop, connection, serving))
                    }
                    Plane::Agent => nodes.spawn_boxed(serve_until_stopped(stop, connection.clone(), agent_server.clone().serve(connection))),
                    Plane::Client => {
                        let serving = serve_client(core.clone(), slots.clone(), connection.clone());
                        clients.spawn_boxed(serve_until_stopped(stop, connection, serving))
                    }
                    // The mesh, which carries application traffic between nodes, has its own endpoint.
                    Plane::Mesh => continue,
                };
            }
            Some(result) = clients.join_next() => log_panic(&result),
            Some(result) = nodes.join_next() => log_panic(&result),
            _ = stop_reason.wait_for(Option::is_some) => break,
        }
    }

    listener.reject_pending("the control plane has stopped; try again");
    while let Some(result) = clients.join_next().await {
        log_panic(&result);
    }
    while let Some(result) = nodes.join_next().await {
        log_panic(&result);
    }
}

/// Serves a connection authenticated by a token or a token's certificate, for as long as it has a slot.
async fn serve_client(core: Arc<Core>, slots: Slots, connection: Connection) {
    let Some(token) = crate::client_plane::connection_token(&connection).cloned() else {
        // The endpoint accepts this protocol from no other kind of caller.
        connection.close("a user certificate or a token is required");
        return;
    };

    let slot = match slots.allocate_authenticated(connection.remote_address(), &token) {
        Ok(slot) => slot,
        Err(error) => {
            warn!(source = %connection.remote_address(), %token, crowded = %error, "connection refused");
            connection.close(&format!("{error}; close some connections, or give each client its own token"));
            return;
        }
    };

    tokio::select! {
        () = crate::client_plane::serve(core, token, connection.clone()) => {}
        () = slot.wait_for_eviction() => {
            connection.close("all connections were in use, so this one was closed because its token had the most; \
                              try again");
        }
    }
}

/// Serves a connection until it closes or the control plane stops.
async fn serve_until_stopped(
    mut stop_reason: watch::Receiver<Option<String>>,
    connection: Connection,
    serving: impl Future<Output = ()>,
) {
    tokio::select! {
        () = serving => {}
        reason = stop_reason.wait_for(Option::is_some) => {
            // A sender that was dropped without a reason has panicked.
            let reason = reason.ok().and_then(|reason| reason.clone()).unwrap_or_default();
            connection.close(&reason);
        }
    }
}

fn log_panic(result: &Result<(), JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        error!(failed = %error, "serving a connection panicked");
    }
}
