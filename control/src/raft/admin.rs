//! Requests between servers that are not part of consensus. They address a node, whatever its current Raft ID.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use orca_model::command::{Announcement, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::id::NodeId;
use orca_model::state::NodeRole;
use orca_wire::cause::error_chain;
use orca_wire::identity::file::{self, PrivateFileError};
use tracing::{debug, warn};

use super::codec::{self, AdminRequest, AdminResponse, Request, RequestBody, Response, Status};
use super::replace::{RECOVER_FILE, RecoveryRequest, boot_id};
use super::{
    Lane, MembershipError, Peer, PeerTransport, REQUEST_TIMEOUT, Raft, RaftId, ReadError, claimed_term, with_timeout,
};
use crate::clock::monotonic_now;

#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The request may have been executed.
    #[error("{0}")]
    NoResponse(String),
    #[error("{0}")]
    Refused(String),
}

/// The reason that this server refuses a request. The sender receives its text in [`AdminError::Refused`].
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminRefusal {
    #[error("the sender is not the leader")]
    SenderNotLeader,
    #[error("this node is not a server of the cluster")]
    NotServer,
    #[error("only the surviving server itself can request a recovery")]
    NotSurvivor,
    #[error("the cluster has a quorum")]
    HasQuorum,
    #[error("this server has not received the cluster's log yet")]
    NoLog,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    SaveOrder(#[from] PrivateFileError),
}

pub async fn call(
    transport: &impl PeerTransport,
    node: NodeId,
    address: &str,
    request: AdminRequest,
    deadline: Duration,
) -> Result<AdminResponse, AdminError> {
    let to = RaftId::first(node);
    let request: Request = Request { to, body: RequestBody::Admin(request) };
    let response = transport.call(to, address, Lane::Log, codec::encode(&request).into(), deadline).await;
    let response = response.map_err(|error| AdminError::NoResponse(error.to_string()))?;

    match codec::decode(&response) {
        Ok(Response::Admin(response)) => Ok(response),
        Ok(Response::Refused(reason)) => Err(AdminError::Refused(reason)),
        Ok(_) => Err(AdminError::NoResponse("the response does not match the request".to_owned())),
        Err(error) => Err(AdminError::NoResponse(error_chain(&error))),
    }
}

impl Raft {
    pub(super) async fn serve_admin(&self, from: NodeId, request: AdminRequest) -> Result<AdminResponse, AdminRefusal> {
        match request {
            AdminRequest::Status => Ok(AdminResponse::Status(self.peer_status())),
            AdminRequest::Rejoin => self.readmit(from).await.map(AdminResponse::Rejoined),
            AdminRequest::Recover { operator } => self.order_recovery(from, &operator).map(AdminResponse::Recovering),
            AdminRequest::StateHash => Ok(AdminResponse::StateHash(self.state_hash().await)),
            AdminRequest::Replication => Ok(AdminResponse::Replication(self.replication_as_leader())),
            // A floor is a committed entry that a server has flushed, and that its log must always contain.
            AdminRequest::Floors { term, floors } => {
                let metrics = self.metrics();
                if metrics.term.0 != term || metrics.leader.map(RaftId::node) != Some(from) {
                    return Err(AdminRefusal::SenderNotLeader);
                }
                self.raise_floors(floors).await;
                Ok(AdminResponse::FloorsKept)
            }
        }
    }

    fn peer_status(&self) -> Status {
        let last = self.inner.node.data_metrics().borrow_watched().last_log.map(Into::into);
        let version = self.state().version;
        let metrics = self.inner.node.metrics();
        let metrics = metrics.borrow_watched();
        Status {
            id: self.id(),
            is_leader: claimed_term(&metrics).is_some(),
            last,
            version,
            membership: metrics.membership_config.membership().into(),
        }
    }

    /// Adds a node as a learner under its next Raft ID. Each call returns a new ID, so an ID never has two stores. The
    /// node takes no part in Raft meanwhile, so success proves that the others have a quorum without it.
    async fn readmit(&self, node: NodeId) -> Result<RaftId, AdminRefusal> {
        let state = self.read().await?;
        let record = state.nodes.get(&node).filter(|record| record.role == NodeRole::Server);
        let record = record.ok_or(AdminRefusal::NotServer)?;

        let ids = self.members().into_iter().map(|member| member.id);
        let id = ids.filter(|id| id.node() == node).max().unwrap_or(RaftId::first(node)).next();
        let peer = Peer { name: record.name.clone(), address: record.address.clone() };
        let added = with_timeout(REQUEST_TIMEOUT, self.inner.node.add_learner(id, peer, false)).await;
        self.membership_result(added)?;

        let text = format!("server {} set its store aside and rejoins as a learner", record.name);
        if let Err(error) = self.propose(event_entry(EventKind::NodeAdmitted, text)).await {
            debug!(error = error_chain(&error), "cannot record the rejoin as an event");
        }
        Ok(id)
    }

    /// Stops Raft and saves a request to rebuild the store at the next start. Returns the ID that this server will
    /// have.
    fn order_recovery(&self, from: NodeId, operator: &str) -> Result<RaftId, AdminRefusal> {
        let Status { id: old, is_leader, last, membership, .. } = self.peer_status();
        if from != old.node() {
            return Err(AdminRefusal::NotSurvivor);
        }
        if is_leader {
            return Err(AdminRefusal::HasQuorum);
        }

        let id = old.next();
        let mut nodes = membership.nodes;
        let (Some(local), Some(last)) = (nodes.remove(&old), last) else {
            return Err(AdminRefusal::NoLog);
        };
        nodes.retain(|other, _| other.node() != from);

        let dropped: Vec<&str> = nodes.values().map(|peer| peer.name.as_str()).collect();
        let text = format!(
            "{operator} recovered the cluster from the store of {} at log index {}; dropped servers: {}",
            local.name,
            last.index,
            dropped.join(", ")
        );
        warn!(text, "recovery requested");

        nodes.insert(id, local);
        let order =
            RecoveryRequest { id, nodes, event: event_entry(EventKind::ClusterRecovered, text), boot: boot_id() };
        let order = serde_json::to_vec(&order).expect("our types have string keys and no fallible serialisers");
        file::replace(&self.inner.fence.dir().join(RECOVER_FILE), &order)?;

        self.inner.fence.close("`orca recover` is rebuilding the store");
        Ok(id)
    }
}

fn event_entry(kind: EventKind, text: String) -> Entry {
    let command = Command::Announce(vec![Announcement { kind, service: None, replica: None, text }]);
    Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command }
}
