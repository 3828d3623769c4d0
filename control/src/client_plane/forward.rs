//! Forwards client requests from a follower to the leader. The leader authorizes and executes them; the follower only
//! relays messages in both directions.
//!
//! The leader starts only when the follower confirms the request. If the leader is lost before that, the request goes
//! to its successor without the client noticing. After that, the client learns that the change may have been applied.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::secret::TokenId;
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Refused, Request, Response};
use orca_wire::message::peer::{Execute, Forward, Forwarded};
use orca_wire::stream::{RelayError, StreamError};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, debug};

use super::{execute_with_token, request_span};
use crate::core::leader_client::{LEADER_WAIT_MAX, RETRY_DELAY, leader_lost, leader_unreachable, submit};
use crate::core::{Core, version};
use crate::raft::{LeaderLocation, Member};

/// How long the forwarding server may take to confirm the request.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a leader that transfers leadership may take to finish requests in progress.
const LEADER_CHANGE_GRACE: Duration = Duration::from_secs(1);

/// The result of forwarding a request to a leader.
enum ForwardOutcome {
    /// The leader's response was relayed to the client.
    Completed,
    /// The leader executed no part of the request.
    Refused(String),
    /// The leader may have executed the request, but did not confirm it.
    Lost(String),
    /// The leader's version is too old for the request, which was not sent.
    LeaderTooOld(Refused),
    /// The client disconnected, or the response was interrupted after a part of it was sent.
    Aborted(StreamError),
}

/// Serves a client's request locally if this server is the leader or the subject of the request. Otherwise forwards it
/// to the leader.
pub async fn route_request(
    core: &Arc<Core>,
    token: &TokenId,
    source: SocketAddr,
    client_version: ClusterVersion,
    request: Request,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let deadline = Instant::now() + LEADER_WAIT_MAX;
    loop {
        let location = if request.is_local() { Ok(LeaderLocation::Local) } else { core.leader().await };
        let leader = match location {
            Ok(LeaderLocation::Local) => {
                return Box::pin(execute_with_token(core, token, source, client_version, request, stream)).await;
            }
            Ok(LeaderLocation::At(leader)) => leader,
            Err(refused) => return stream.respond(&Response::Refused(refused)).await,
        };

        let forward = Forward { token: token.clone(), source, request: request.clone(), client_version };
        let refused = match relay_request(core, &leader, forward, &mut stream).await {
            ForwardOutcome::Completed => return Ok(()),
            ForwardOutcome::Aborted(error) => return Err(error),
            ForwardOutcome::Refused(reason) if Instant::now() < deadline => {
                debug!(leader = leader.name, why = reason, "the leader did not accept a request");
                sleep(RETRY_DELAY).await;
                continue;
            }
            ForwardOutcome::Lost(reason) if !request.may_change() && Instant::now() < deadline => {
                debug!(leader = leader.name, why = reason, "lost the connection to the leader; retrying the request");
                sleep(RETRY_DELAY).await;
                continue;
            }
            ForwardOutcome::LeaderTooOld(refused) => refused,
            ForwardOutcome::Refused(reason) => leader_unreachable(&leader, &reason),
            ForwardOutcome::Lost(reason) => leader_lost(&leader, &reason),
        };
        return stream.respond(&Response::Refused(refused)).await;
    }
}

async fn relay_request(core: &Core, leader: &Member, forward: Forward, client: &mut Stream) -> ForwardOutcome {
    match version::older_leader_refusal(core, leader, forward.request.requirement()).await {
        Ok(None) => {}
        Ok(Some(refused)) => return ForwardOutcome::LeaderTooOld(refused),
        Err(error) => return ForwardOutcome::Refused(error.to_string()),
    }

    let is_long_lived = forward.request.is_streaming();
    let mut stream = match submit(core, leader, forward).await {
        Ok(stream) => stream,
        Err(reason) => return ForwardOutcome::Refused(reason),
    };
    if is_long_lived {
        // The client may pause reading, for example in a pager.
        stream.allow_long_pauses();
        client.allow_long_pauses();
    }

    let client_closed = client.closed();
    let mut has_responded = false;
    let relay_response = async {
        match Stream::relay_frames(&mut stream.receiver, &mut client.sender, &mut has_responded).await {
            Ok(()) => ForwardOutcome::Completed,
            Err(RelayError::From(error)) => ForwardOutcome::Lost(error_chain(&error)),
            Err(RelayError::To(error)) => ForwardOutcome::Aborted(error),
        }
    };

    let relay_input = async {
        let mut has_sent = false;
        if let Err(error) = Stream::relay_frames(&mut client.receiver, &mut stream.sender, &mut has_sent).await {
            // The other direction determines the outcome.
            debug!(error = error_chain(&error), "a client request was interrupted");
        }
        std::future::pending().await
    };

    let leader_changed = async {
        core.raft.wait_for_leader_change(leader.id).await;
        sleep(LEADER_CHANGE_GRACE).await;
        "the leader changed".to_owned()
    };

    let outcome = {
        let mut client_closed = std::pin::pin!(client_closed);
        let mut relay_response = std::pin::pin!(relay_response);
        let outcome = tokio::select! {
            outcome = &mut relay_response => outcome,
            never = relay_input => never,
            () = &mut client_closed => ForwardOutcome::Aborted(StreamError::Cancelled),
            reason = leader_changed => ForwardOutcome::Lost(reason),
        };
        if matches!(outcome, ForwardOutcome::Completed) {
            // Closing the connection earlier would discard the response.
            let _ = timeout(LEADER_WAIT_MAX, client_closed).await;
        }
        outcome
    };

    match outcome {
        // A partially sent response cannot be restarted.
        ForwardOutcome::Lost(reason) if has_responded => {
            debug!(why = reason, "a response from the leader was interrupted");
            ForwardOutcome::Aborted(StreamError::Ended)
        }
        outcome => outcome,
    }
}

/// Serves a request forwarded by another server, if this one is the leader.
pub async fn serve_forwarded(core: &Arc<Core>, forward: Forward, mut stream: Stream) -> Result<(), StreamError> {
    let Forward { token, source, request, client_version } = forward;
    if !matches!(core.leader().await, Ok(LeaderLocation::Local)) {
        return stream.respond(&Forwarded::NotLeader).await;
    }

    stream.send(&Forwarded::Accepted).await?;
    let Execute = stream.next_with_timeout(CONFIRM_TIMEOUT).await?;

    // Only the forwarding server has checked the token, and a new leader may have applied fewer entries.
    core.auth.catch_up.wait_for_token(&token).await;
    let span = request_span(&request);
    Box::pin(execute_with_token(core, &token, source, client_version, request, stream)).instrument(span).await
}
