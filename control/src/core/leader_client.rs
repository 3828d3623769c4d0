//! Sends the requests of a follower to the leader.

use std::time::Duration;

use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused, Request, Response};
use orca_wire::message::peer::{Execute, Forward, Forwarded, PeerRequest};
use orca_wire::stream::StreamError;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::Caller;
use crate::core::Core;
use crate::raft::{LeaderLocation, Member};
use crate::refusal::new_refusal;

/// How long a request waits for a leader to accept it: the duration of two elections.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);

/// The delay before retrying an unreachable leader.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a leader may take to accept a request. Accepting does not block on anything.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long the leader may take to respond to a query of another server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The error of [`submit`].
    #[error("{0}")]
    NotAccepted(String),
    #[error(transparent)]
    Response(StreamError),
}

/// The error for a request that cannot reach the leader.
pub fn leader_unreachable(leader: &Member, reason: &str) -> Refused {
    let message =
        format!("{} is the leader, but this server cannot reach it at {}: {reason}", leader.name, leader.address);
    new_refusal(Reason::NoQuorum, message, Some("`orca doctor` shows which servers are reachable"))
}

/// The error for a request that the leader received but reported no result for.
pub fn leader_lost(leader: &Member, reason: &str) -> Refused {
    let message = format!(
        "lost the connection to the leader {} before it responded ({reason}); the request may have been applied",
        leader.name
    );
    new_refusal(Reason::TimedOut, message, Some("check with `orca status` before you repeat it"))
}

/// Checks that this server leads or that a leader accepts its requests. A follower reports its last leader
/// indefinitely, so a known leader is not evidence of a quorum.
pub async fn check_quorum(core: &Core, caller: &Caller) -> Result<(), Refused> {
    let deadline = Instant::now() + LEADER_WAIT_MAX;
    loop {
        let LeaderLocation::At(leader) = core.leader().await? else { return Ok(()) };
        let token = caller.token.clone();
        let source = caller.source;
        let forward = Forward { token, source, request: Request::UpdateSource, client_version: ClusterVersion::NEWEST };
        let reason = match submit(core, &leader, forward).await {
            Ok(mut stream) => match stream.next_with_timeout::<Response>(ACCEPT_TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(error) => error_chain(&error),
            },
            Err(reason) => reason,
        };

        if Instant::now() >= deadline {
            return Err(leader_unreachable(&leader, &reason));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Runs a read-only request on the leader with the caller's token.
pub async fn query(core: &Core, caller: &Caller, leader: &Member, request: Request) -> Result<Response, QueryError> {
    let token = caller.token.clone();
    let source = caller.source;
    let forward = Forward { token, source, request, client_version: ClusterVersion::NEWEST };
    let mut stream = submit(core, leader, forward).await.map_err(QueryError::NotAccepted)?;
    stream.next_with_timeout(QUERY_TIMEOUT).await.map_err(QueryError::Response)
}

/// Sends a request to the leader and confirms it. After an error, the leader has not started the request.
pub async fn submit(core: &Core, leader: &Member, forward: Forward) -> Result<Stream, String> {
    let request = PeerRequest::Forward(Box::new(forward));
    let mut stream = tokio::select! {
        opened = core.peers.open_request(leader, &request) => opened.map_err(|error| error.to_string())?,
        () = core.raft.wait_for_leader_change(leader.id) => return Err("the leader changed".to_owned()),
    };

    let acceptance = tokio::select! {
        acceptance = timeout(ACCEPT_TIMEOUT, stream.next::<Forwarded>()) => acceptance.unwrap_or(Err(StreamError::Deadline(ACCEPT_TIMEOUT))),
        () = core.raft.wait_for_leader_change(leader.id) => return Err("the leader changed".to_owned()),
    };
    match acceptance.map_err(|error| error_chain(&error))? {
        Some(Forwarded::Accepted) => {}
        Some(Forwarded::NotLeader) => return Err("it is no longer the leader".to_owned()),
        None => return Err("it did not respond".to_owned()),
    }

    stream.send(&Execute).await.map_err(|error| error_chain(&error))?;
    Ok(stream)
}
