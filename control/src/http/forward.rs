//! Forwards HTTP requests from a follower to the leader over the QUIC connection between the servers.
//!
//! The follower authenticates the request, opens a QUIC stream to the leader, and speaks HTTP/1.1 on that stream. The
//! leader serves the stream with [`ForwardedRequestServer`], as it would serve a TCP connection.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequest as _, FromRequestParts as _, Request, State};
use axum::http::Method;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use orca_model::command::requirement;
use orca_model::version::{ClusterVersion, Requirement};
use orca_rules::check::ValidProject;
use orca_wire::Pipe;
use orca_wire::cause::error_chain;
use orca_wire::message::peer::PeerRequest;
use tracing::debug;

use super::body::BufferedBody;
use super::delivery::{SignedDelivery, verify_delivery};
use super::handler::project::is_json;
use super::problem::{Authenticated, Problem, request_connection};
use super::{ConnectionInfo, LIMITS, Timeouts, routes, serve_connection};
use crate::core::Core;
use crate::core::leader_client::{leader_lost, leader_unreachable};
use crate::core::version::older_leader_refusal;
use crate::listener::limits::Slots;
use crate::raft::{LeaderLocation, Member};

/// The paths that any server handles itself, because they concern that server or are public.
const LOCAL_PATHS: [&str; 4] = ["/api/v1/health", "/api/v1/openapi.json", "/api/v1/whoami", "/api/v1/doctor"];

/// Forwards the request to the leader, if that is another server.
pub async fn forward_to_leader(State(core): State<Arc<Core>>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if LOCAL_PATHS.contains(&path) || !path.starts_with("/api/") {
        return next.run(request).await;
    }
    match core.leader().await {
        Ok(LeaderLocation::Local) => next.run(request).await,
        Ok(LeaderLocation::At(leader)) => {
            forward(&core, &leader, request).await.unwrap_or_else(|problem| problem.into_response())
        }
        Err(refused) => Problem::from(refused).into_response(),
    }
}

async fn forward(core: &Arc<Core>, leader: &Member, request: Request) -> Result<Response, Problem> {
    // Only authenticated requests are forwarded. A webhook delivery has a signature, and any other request has a token.
    // `_permit` limits the large deliveries in memory, and is held until this function returns.
    let (parts, body, _permit) = match verify_delivery(core, request).await? {
        Ok(SignedDelivery { parts, body, permit, .. }) => (parts, Body::from(body), permit),
        // This is not a failure. `verify_delivery` hands back a request that is not addressed to a webhook.
        Err(other_request) => {
            let (mut parts, body) = other_request.into_parts();
            Authenticated::from_request_parts(&mut parts, core).await?;
            let body = check_body_version(core, leader, &parts, body).await?;
            (parts, body, None)
        }
    };

    let source = request_connection(&parts)?.source;
    let tunnel = PeerRequest::Http { source };
    let stream = tokio::select! {
        stream = core.peers.open_request(leader, &tunnel) => stream,
        () = core.raft.wait_for_leader_change(leader.id) => {
            return Err(leader_unreachable(leader, "the leader changed").into());
        }
    };
    let stream = stream.map_err(|error| Problem::from(leader_unreachable(leader, &error.to_string())))?;

    let connection_lost = |error: hyper::Error| Problem::from(leader_lost(leader, &error_chain(&error)));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream.into_pipe())).await.map_err(connection_lost)?;
    // hyper transfers data only while `connection` is polled, and the body of the response outlives this function.
    orca_task::spawn(async move {
        if let Err(error) = connection.await {
            debug!(%error, "a request to the leader was interrupted");
        }
    });

    let pending_response = sender.send_request(Request::from_parts(parts, body));
    let response = tokio::select! {
        response = pending_response => response.map_err(connection_lost)?,
        () = core.raft.wait_for_leader_change(leader.id) => {
            return Err(leader_lost(leader, "the leader changed").into());
        }
    };
    Ok(response.map(Body::new))
}

/// Refuses a JSON body with a key that a leader of an older release would silently drop. TOML needs no check, because
/// the leader rejects unknown keys in it.
async fn check_body_version(core: &Core, leader: &Member, parts: &Parts, body: Body) -> Result<Body, Problem> {
    let path = parts.uri.path();
    let is_settings = path == "/api/v1/settings";
    let has_configuration = parts.method == Method::PUT && (is_settings || path.starts_with("/api/v1/projects/"));
    if !has_configuration || !is_json(&parts.headers) {
        return Ok(body);
    }
    // In a cluster of the newest version, the leader knows every key.
    if core.raft.state().version >= ClusterVersion::NEWEST {
        return Ok(body);
    }

    let BufferedBody(bytes) = BufferedBody::from_request(Request::from_parts(parts.clone(), body), &()).await?;
    // The requirement is the cluster version that the keys in the body need.
    let requirement = match is_settings {
        true => serde_json::from_slice(&bytes).map(|settings| requirement::settings(&settings)),
        false => serde_json::from_slice::<ValidProject>(&bytes)
            .map(|ValidProject(project)| Requirement::all(project.services.values().map(requirement::service))),
    };

    // A body that cannot be decoded is forwarded, so that the leader reports the error.
    let checked = older_leader_refusal(core, leader, requirement.unwrap_or(Requirement::NONE)).await;
    let refusal = checked.map_err(|error| Problem::from(leader_unreachable(leader, &error.to_string())))?;
    match refusal {
        None => Ok(Body::from(bytes)),
        Some(refused) => Err(refused.into()),
    }
}

/// Serves requests forwarded by other servers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ForwardedRequestServer {
    pub core: Arc<Core>,
    router: Router,
    slots: Slots,
}

impl ForwardedRequestServer {
    pub fn new(core: Arc<Core>) -> ForwardedRequestServer {
        ForwardedRequestServer { router: routes().with_state(core.clone()), core, slots: Slots::new(LIMITS) }
    }

    /// Serves one request from a client at this address.
    pub async fn serve(self, source: SocketAddr, pipe: Pipe) {
        let slot = Arc::new(self.slots.allocate(source));
        let origin = ConnectionInfo { source, slot, timeouts: Timeouts::DEFAULT, is_local: false };
        serve_connection(TowerToHyperService::new(self.router), pipe, origin, std::future::pending()).await;
    }
}
