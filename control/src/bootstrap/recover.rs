//! The client side of `orca recover`: checks that the majority is lost, and has the local server rebuild its store.
//!
//! It authenticates with the node's own certificate, so it needs read access to the data directory and no token. The
//! server process keeps running, and its proxy keeps serving.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::time::Timestamp;
use orca_wire::endpoint::{Access, LocalError};
use orca_wire::identity::{Identity, IdentityError};
use orca_wire::{Endpoint, Peer};

use crate::config::Layout;
use crate::raft::RaftId;
use crate::raft::admin::{self, AdminError};
use crate::raft::codec::{AdminRequest, AdminResponse, Status};
use crate::raft::peers::Peers;
use crate::raft::replace::REBUILD_TIMEOUT;

/// The timeout for a request to a server. A server that takes longer counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("cannot read the identity of this node; run the command as root on a server")]
    Identity(#[source] IdentityError),
    #[error("this node is not a server; run the command on a surviving server")]
    NotServer,
    #[error("cannot open a UDP socket")]
    Socket(#[source] LocalError),
    #[error("the control plane on this machine is unavailable ({0}); start Orca, or use another surviving server")]
    Unavailable(AdminError),
    #[error("the cluster has a quorum, so there is nothing to recover; remove a lost server with `orca node rm`")]
    HasQuorum,
    #[error("{server} has a more recent log than this server; run the command there")]
    Behind { server: String },
    #[error("the server refused the recovery: {0}")]
    Refused(String),
    #[error(
        "this server is not the leader after {} s; the request has expired and will not run later; see the server's \
         log, and run the command again if the cluster still has no quorum",
        REBUILD_TIMEOUT.as_secs()
    )]
    TimedOut,
}

/// The effect of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The last index of the log that is kept.
    pub index: u64,
    /// The names of the servers that lose their vote and their store.
    pub dropped: Vec<String>,
}

/// A connection to the server on this machine.
#[derive(Debug)]
pub struct SurvivingServer {
    peers: Peers,
    node: NodeId,
    address: String,
}

impl SurvivingServer {
    pub fn open(data_dir: &Path, address: SocketAddr) -> Result<SurvivingServer, RecoverError> {
        let identity = Identity::load(&Layout::new(data_dir).node_dir(), None, Timestamp(0));
        let identity = identity.map_err(RecoverError::Identity)?;
        let &Peer::Node { node, raft: Some(_) } = identity.peer() else { return Err(RecoverError::NotServer) };
        let endpoint = Endpoint::client(Access::Certificate(identity)).map_err(RecoverError::Socket)?;
        Ok(SurvivingServer { peers: Peers::new(endpoint), node, address: address.to_string() })
    }

    /// Queries all servers, and changes nothing.
    pub async fn plan(&self) -> Result<RecoveryPlan, RecoverError> {
        let local = self.status(self.node, &self.address).await.map_err(RecoverError::Unavailable)?;
        let mut requests = Vec::new();
        for (id, peer) in local.membership.nodes.iter().filter(|(id, _)| id.node() != self.node) {
            requests.push(self.status(id.node(), &peer.address));
        }
        let others: Vec<Status> = join_all(requests).await.into_iter().flatten().collect();
        plan(&local, &others)
    }

    /// Repeats the checks, because the operator may have taken long to confirm, and returns when this server leads.
    pub async fn recover(&self, operator: String) -> Result<RecoveryPlan, RecoverError> {
        let plan = self.plan().await?;

        let request = AdminRequest::Recover { operator };
        match admin::call(&self.peers, self.node, &self.address, request, REQUEST_TIMEOUT).await {
            Err(AdminError::Refused(reason)) => return Err(RecoverError::Refused(reason)),
            // The control plane may close the connection before its response arrives.
            Ok(_) | Err(AdminError::NoResponse(_)) => {}
        }

        let elected = async {
            while !self.status(self.node, &self.address).await.is_ok_and(|status| status.is_leader) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REBUILD_TIMEOUT, elected).await.map_err(|_| RecoverError::TimedOut)?;
        Ok(plan)
    }

    async fn status(&self, node: NodeId, address: &str) -> Result<Status, AdminError> {
        match admin::call(&self.peers, node, address, AdminRequest::Status, REQUEST_TIMEOUT).await? {
            AdminResponse::Status(status) => Ok(status),
            _ => Err(AdminError::NoResponse("the response does not match the request".to_owned())),
        }
    }
}

/// `others` are the servers that responded.
fn plan(local: &Status, others: &[Status]) -> Result<RecoveryPlan, RecoverError> {
    let statuses = others.iter().chain([local]);
    let responding: SortedSet<RaftId> = statuses.clone().map(|status| status.id).collect();
    let has_leader = statuses.clone().any(|status| status.is_leader);
    let voters = &local.membership.voters;
    if has_leader || (!voters.is_empty() && voters.iter().all(|voters| is_majority(&responding, voters))) {
        return Err(RecoverError::HasQuorum);
    }

    let newest = others
        .iter()
        .max_by_key(|status| log_position(status))
        .filter(|status| log_position(status) > log_position(local));
    let nodes = &local.membership.nodes;
    if let Some(newest) = newest {
        let peer = nodes.iter().find(|(id, _)| id.node() == newest.id.node());
        return Err(RecoverError::Behind { server: peer.map(|(_, peer)| peer.name.clone()).unwrap_or_default() });
    }

    let dropped = nodes.iter().filter(|(id, _)| id.node() != local.id.node()).map(|(_, peer)| peer.name.clone());
    let dropped: SortedSet<String> = dropped.collect();
    Ok(RecoveryPlan { index: local.last.map_or(0, |last| last.index), dropped: dropped.into_iter().collect() })
}

fn is_majority(responding: &SortedSet<RaftId>, voters: &SortedSet<RaftId>) -> bool {
    voters.intersection(responding).count() * 2 > voters.len()
}

/// The term and index of a server's last entry, which order logs by recency.
fn log_position(status: &Status) -> Option<(u64, u64)> {
    status.last.map(|last| (last.term, last.index))
}

#[cfg(test)]
mod tests {
    use orca_model::version::ClusterVersion;

    use super::*;
    use crate::raft;
    use crate::raft::codec::{LogId, Membership};

    fn peer(id: u64) -> (RaftId, raft::Peer) {
        (RaftId(id), raft::Peer { name: format!("n{id}"), address: String::new() })
    }

    /// A follower among five voters.
    fn status(id: u64, term: u64, index: u64) -> Status {
        let membership = Membership { voters: vec![(1..=5).map(RaftId).collect()], nodes: (1..=5).map(peer).collect() };
        let last = Some(LogId { term, index });
        Status { id: RaftId(id), is_leader: false, last, version: ClusterVersion::OLDEST, membership }
    }

    #[test]
    fn a_recovery_needs_a_lost_majority_and_the_most_recent_log() {
        let local = status(1, 3, 40);
        let refusal = |others: &[Status]| plan(&local, others).unwrap_err().to_string();
        assert!(refusal(&[status(2, 3, 40), status(3, 3, 40)]).contains("has a quorum"));
        assert!(refusal(&[Status { is_leader: true, ..status(2, 3, 40) }]).contains("has a quorum"));
        assert!(refusal(&[status(2, 3, 41)]).starts_with("n2 has a more recent log"));
        assert!(refusal(&[status(2, 4, 39)]).starts_with("n2 has a more recent log"));

        let dropped = ["n2", "n3", "n4", "n5"].map(str::to_owned).to_vec();
        assert_eq!(plan(&local, &[status(2, 2, 50)]).unwrap(), RecoveryPlan { index: 40, dropped });
    }
}
