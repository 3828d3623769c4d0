//! The client plane, which is the QUIC protocol that the CLI uses. This module identifies the caller of each request,
//! passes the request to the [dispatcher](crate::dispatch) of the leader, and sends the reply.

mod find_secrets;
pub mod forward;
mod send;
pub(crate) mod validation;

use std::net::SocketAddr;
use std::sync::Arc;

use orca_model::operation::deploy::DeployOrigin;
use orca_model::secret::TokenId;
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Request, Response};
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Peer, Stream};
use tracing::{Instrument as _, Span, debug, info_span};

use self::send::send_reply;
use self::validation::ValidRequest;
use crate::api::node;
use crate::auth::{self, Caller};
use crate::clock::now;
use crate::core::{Core, stale, version};
use crate::dispatch::dispatch;
use crate::dispatch::reply::send_response;
use crate::refusal::{new_refusal, unauthenticated};

/// The token that authenticated a connection of the client plane.
pub fn connection_token(connection: &Connection) -> Option<&TokenId> {
    match (connection.peer(), connection.token()) {
        (Peer::User { token }, _) | (Peer::Anonymous, Some(token)) => Some(token),
        (Peer::Anonymous, None) | (Peer::Node { .. }, _) => None,
    }
}

/// Serves one connection of the client plane until it closes or its token becomes invalid.
pub async fn serve(core: Arc<Core>, token: TokenId, connection: Connection) {
    let source = connection.remote_address();
    let client_version = connection.negotiated().cluster_version();

    let handler_core = core.clone();
    let handler_token = token.clone();
    let handler_connection = connection.clone();
    let serving = connection.serve(move |ValidRequest(request), stream| {
        let core = handler_core.clone();
        let token = handler_token.clone();
        // A machine that joins must support the cluster's version. Only this server has seen its handshake, so the
        // check precedes the forwarding to the leader.
        let version_check = version::check_join_version(&core, &handler_connection, &request);
        let span = request_span(&request);
        async move {
            let result = match version_check {
                Ok(()) => forward::route_request(&core, &token, source, client_version, request, stream).await,
                Err(refused) => send_response(stream, Err(refused)).await,
            };
            if let Err(error) = result {
                debug!(%source, error = error_chain(&error), "request aborted");
            }
        }
        .instrument(span)
    });

    tokio::select! {
        end = serving => debug!(%source, %end, "client connection closed"),
        () = core.wait_for_revocation(&token) => connection.close("the token was revoked or has expired"),
    }
}

/// The span in which a request is handled. It omits the request's content, which may include secrets.
fn request_span(request: &Request) -> Span {
    info_span!("request", kind = request.kind())
}

/// Executes one request for the holder of a token. The token's permissions are looked up again for each request.
pub async fn execute_with_token(
    core: &Arc<Core>,
    token: &TokenId,
    source: SocketAddr,
    client_version: ClusterVersion,
    request: Request,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let state = core.raft.state();
    // A join token adds a machine to the cluster. It has no role, so its request bypasses the dispatcher.
    if state.join_tokens.contains_key(token) {
        let result = match request {
            Request::Join(join) => node::join(core, token, source, *join).await,
            _ => Err(new_refusal(
                Reason::Unauthorised,
                "a join token can only be used to join a machine to the cluster".to_owned(),
                None,
            )),
        };
        return send_response(stream, result).await;
    }

    let caller = match auth::identify(&state, token, source, now()) {
        Ok(caller) => caller,
        Err(error) => return stream.respond(&Response::Refused(unauthenticated(error))).await,
    };

    match request {
        // A stale read needs no leader, and uses this server's copy of the state. The client is first told how outdated
        // that copy may be.
        Request::Stale(read) if read.allows_stale() => {
            stream.send(&Response::Stale(stale::staleness(core))).await?;
            stale::scope(Box::pin(execute(core, &caller, client_version, *read, stream))).await
        }
        Request::FindSecrets(read) if read.allows_stale() => {
            Box::pin(find_secrets::execute(core, &caller, client_version, *read, stream)).await
        }
        request => Box::pin(execute(core, &caller, client_version, request, stream)).await,
    }
}

/// Dispatches a request and sends its reply.
async fn execute(
    core: &Arc<Core>,
    caller: &Caller,
    client_version: ClusterVersion,
    request: Request,
    stream: Stream,
) -> Result<(), StreamError> {
    // A shutdown waits until this guard is dropped. A streaming request gets none, because it may run until the client
    // disconnects.
    let _in_flight = (!request.is_streaming()).then(|| core.in_flight_requests.token());

    let reply = Box::pin(dispatch(core, caller, DeployOrigin::Cli, request)).await;
    send_reply(core, stream, reply, client_version).await
}
