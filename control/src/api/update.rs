//! Relays the operations of `orca update` to nodes. The leader keeps no state for an update, so a leader change does
//! not affect one.

use std::time::Duration;

use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::state::NodeRole;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::Response;
use orca_wire::message::update::{UpdateEvent, UpdateRequest, UpdateResponse, UpdateRpc};
use orca_wire::stream::{RelayError, StreamError};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::{Action, Caller, Object};
use crate::core::{ApiResult, Core, find_node};
use crate::raft::Metrics;
use crate::session::AgentRpcError;

/// The timeout for a node's response. It is shorter than the CLI's, so that the CLI can distinguish an unreachable node
/// from an unreachable server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for transferring and unpacking an archive.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The time within which a healthy server is expected to respond to the leader and to receive the committed entries.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const EVENT_LENGTH_MAX: usize = 500;

/// The reason why a node's response was not received.
#[derive(Debug, thiserror::Error)]
enum NodeRequestError {
    #[error(transparent)]
    Request(#[from] AgentRpcError),
    #[error(transparent)]
    Upload(RelayError),
    #[error(transparent)]
    Response(StreamError),
}

pub async fn handle(core: &Core, caller: &Caller, request: UpdateRequest, client: &mut Stream) -> ApiResult {
    core.authorize(caller, Action::UPDATE_ORCA, Object::Cluster)?;

    let is_upload = request.is_upload();
    let (name, rpc) = match request {
        UpdateRequest::Node { node, rpc } => (node, rpc),
        UpdateRequest::Record(event) => return record_event(core, caller, event).await,
    };
    let id = find_node(&*core.read().await?, &name)?;

    let deadline = if is_upload { UPLOAD_TIMEOUT } else { RESPONSE_TIMEOUT };
    let mut response = match timeout(deadline, relay(core, id, rpc, is_upload.then_some(client))).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => UpdateResponse::Unreachable { cause: error_chain(&error) },
        Err(_) => UpdateResponse::Unreachable { cause: format!("no response within {} s", deadline.as_secs()) },
    };

    if let UpdateResponse::Status(status) = &mut response {
        status.replication_error = replication_error(core, id).await;
    }
    Ok(Response::Update(response))
}

async fn relay(
    core: &Core,
    node: NodeId,
    rpc: UpdateRpc,
    upload: Option<&mut Stream>,
) -> Result<UpdateResponse, NodeRequestError> {
    let mut agent = core.call_agent(node, &AgentRpc::Update(rpc)).await?;
    if let Some(client) = upload {
        match Stream::relay_frames(&mut client.receiver, &mut agent.sender, &mut false).await {
            // A node that rejects the release stops reading. Its response has the cause.
            Ok(()) | Err(RelayError::To(_)) => {}
            Err(error @ RelayError::From(_)) => return Err(NodeRequestError::Upload(error)),
        }
    }
    agent.next_with_timeout(UPLOAD_TIMEOUT).await.map_err(NodeRequestError::Response)
}

/// A server whose control plane has failed still reports as an agent, but does not count for a quorum.
async fn replication_error(core: &Core, node: NodeId) -> Option<String> {
    if core.raft.state().nodes.get(&node)?.role != NodeRole::Server {
        return None;
    }

    let committed = core.raft.metrics().committed_index;
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    while Instant::now() < deadline {
        if is_replicating(&core.raft.metrics(), node, committed) {
            return None;
        }
        sleep(POLL_INTERVAL).await;
    }
    Some("its control plane does not replicate the Raft log".to_owned())
}

/// A server that has replaced its store is briefly no member, and then a member with a higher Raft ID.
fn is_replicating(metrics: &Metrics, node: NodeId, committed: Option<u64>) -> bool {
    let Some(id) = metrics.voters.union(&metrics.learners).filter(|id| id.node() == node).max() else { return false };
    let responds = metrics.since_response.get(id).is_some_and(|since_contact| *since_contact < REPLICATION_TIMEOUT);
    *id == metrics.id || (responds && metrics.matched.get(id).copied().flatten() >= committed)
}

async fn record_event(core: &Core, caller: &Caller, event: UpdateEvent) -> ApiResult {
    let text = match event {
        UpdateEvent::Started { version } => format!("update to Orca {version} started"),
        UpdateEvent::Completed { version } => format!("update to Orca {version} completed"),
        UpdateEvent::Failed { cause } => format!("update of Orca failed: {cause}"),
    };
    let text = text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(EVENT_LENGTH_MAX).collect();

    // An existing event kind is reused, because every CLI can decode it.
    let announcement = Announcement { kind: EventKind::SettingsChanged, service: None, replica: None, text };
    Ok(core.propose(caller, Command::Announce(vec![announcement])).await?.response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{RaftId, Term};

    #[test]
    fn a_server_replicates_only_as_a_member_with_its_newest_raft_id() {
        let leader = RaftId(1);
        let old = RaftId(2);
        let metrics = |learners: &[RaftId], matched| Metrics {
            id: leader,
            term: Term(1),
            leader: Some(leader),
            last_index: Some(9),
            committed_index: Some(9),
            applied_index: Some(9),
            snapshot_index: None,
            purged_index: None,
            voters: [leader].into(),
            learners: learners.iter().copied().collect(),
            matched: [(old, Some(9)), (old.next(), Some(matched))].into(),
            since_response: [(old, Duration::ZERO), (old.next(), Duration::ZERO)].into(),
        };

        assert!(is_replicating(&metrics(&[], 9), leader.node(), Some(9)));
        assert!(!is_replicating(&metrics(&[], 9), old.node(), Some(9)));
        assert!(!is_replicating(&metrics(&[old, old.next()], 3), old.node(), Some(9)));
        assert!(is_replicating(&metrics(&[old, old.next()], 9), old.node(), Some(9)));
    }
}
