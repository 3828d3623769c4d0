//! The leader's measurements of each server: replication progress, a hash of the applied state, and the log floor,
//! which is a committed entry that the server has flushed and must not lose.

use std::convert::Infallible;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use openraft::async_runtime::watch::WatchReceiver as _;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::replication::{ReplicationReport, ServerReplication};
use orca_model::version::ClusterVersion;
use tracing::error;

use super::codec::{AdminRequest, AdminResponse, Floors, LogId, StateHash};
use super::{Member, Metrics, PeerTransport, Raft, RaftId, admin};

/// The interval between state comparisons. An unchanged state is compared only once, so an idle cluster hashes nothing.
const COMPARE_INTERVAL: Duration = Duration::from_secs(15);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl Raft {
    /// `None` unless this server is the leader.
    pub(super) fn replication_as_leader(&self) -> Option<ReplicationReport> {
        let term = (*self.inner.leadership.borrow())?;
        let metrics = self.metrics();
        let members = self.members();

        let current = members.iter().filter(|member| !members.iter().any(|other| other.id.supersedes(member.id)));
        let mut servers: Vec<ServerReplication> =
            current.map(|member| self.server_replication(member, &metrics)).collect();
        servers.stable_sort_by_key(|server| server.node);

        Some(ReplicationReport { leader: metrics.id.node(), term: term.0, voters: metrics.voters.len(), servers })
    }

    fn server_replication(&self, member: &Member, metrics: &Metrics) -> ServerReplication {
        let id = member.id;
        let is_local = id == metrics.id;
        let matched = metrics.matched.get(&id).copied().flatten();
        let since_response = if is_local { Some(Duration::ZERO) } else { metrics.since_response.get(&id).copied() };
        let is_voter = metrics.voters.contains(&id);

        let mut server = ServerReplication {
            node: id.node(),
            name: member.name.clone(),
            votes: is_voter,
            lag: if is_local { 0 } else { metrics.last_index.unwrap_or(0).saturating_sub(matched.unwrap_or(0)) },
            since_last_response: since_response,
            is_rejoining: self.inner.fence.is_reverted(id),
            state_mismatch: self.inner.mismatches.lock().get(&id).copied(),
        };
        server.is_rejoining |= !id.is_first() && !is_voter && !server.is_replicating();
        server
    }

    /// The hash of the state that is applied here. It serializes the whole state, so do not call it for each entry.
    pub(super) async fn state_hash(&self) -> Option<StateHash> {
        let (index, state, _) = self.inner.applied.borrow().clone()?;
        let hashed = orca_task::spawn_blocking(move || {
            let json = serde_json::to_vec(&*state).expect("our types have string keys and no fallible serialisers");
            digest(&SHA256, &json).as_ref().to_vec()
        });

        let build = format!("{}/{}", env!("CARGO_PKG_VERSION"), ClusterVersion::NEWEST);
        Some(StateHash { build, index, hash: hashed.await.ok()? })
    }

    /// The [floors](super::fence) that this leader has measured. Its own progress counts only flushed entries.
    fn measure_floors(&self) -> Option<Floors> {
        let metrics = self.inner.node.metrics();
        let metrics = metrics.borrow_watched();
        let progress = metrics.replication.as_ref()?.iter();
        let floors =
            progress.filter_map(|(id, matched)| Some((*id, LogId::from((*matched).min(metrics.last_applied)?))));
        Some(Floors(floors.collect()))
    }

    pub(super) async fn raise_floors(&self, floors: Floors) -> Floors {
        let members = self.members().into_iter().map(|member| member.id).collect();
        self.inner.fence.raise_floors(floors, members).await
    }
}

/// The leader's report, on any server. `None` if no leader provides one.
pub async fn replication_report(raft: &Raft, peers: &impl PeerTransport) -> Option<ReplicationReport> {
    if let Some(report) = raft.replication_as_leader() {
        return Some(report);
    }

    let leader = raft.metrics().leader.filter(|leader| *leader != raft.id())?;
    let leader = raft.members().into_iter().find(|member| member.id == leader)?;
    match admin::call(peers, leader.id.node(), &leader.address, AdminRequest::Replication, REQUEST_TIMEOUT).await {
        Ok(AdminResponse::Replication(report)) => report,
        Ok(_) | Err(_) => None,
    }
}

pub async fn compare_periodically(raft: Raft, peers: impl PeerTransport) -> Infallible {
    let mut compared = SortedMap::new();
    loop {
        tokio::time::sleep(COMPARE_INTERVAL).await;
        if raft.leadership().borrow().is_some() {
            compare(&raft, &peers, &mut compared).await;
        } else {
            raft.inner.mismatches.lock().clear();
        }
    }
}

/// Compares this server's state with each server that was not compared at the current index yet. A server that is at
/// another index is left for the next round. These servers also receive the floors.
pub async fn compare(raft: &Raft, peers: &impl PeerTransport, compared: &mut SortedMap<RaftId, u64>) {
    // Measured first, so that no floor is above the applied index below.
    let floors = raft.measure_floors();
    let metrics = raft.metrics();

    let mut members = raft.members();
    members.retain(|member| {
        let has_entries = metrics.matched.get(&member.id).copied().flatten() >= metrics.applied_index;
        member.id != metrics.id && has_entries && compared.get(&member.id).copied() != metrics.applied_index
    });
    if members.is_empty() {
        return;
    }

    if let Some(floors) = floors {
        let floors = raft.raise_floors(floors).await;
        for member in &members {
            let request = AdminRequest::Floors { term: metrics.term.0, floors: floors.clone() };
            // A server that misses them keeps its lower floors.
            let _ = admin::call(peers, member.id.node(), &member.address, request, REQUEST_TIMEOUT).await;
        }
    }

    let Some(local) = raft.state_hash().await else { return };
    for member in members {
        let response = admin::call(peers, member.id.node(), &member.address, AdminRequest::StateHash, REQUEST_TIMEOUT);
        let Ok(AdminResponse::StateHash(Some(remote))) = response.await else { continue };
        if remote.index != local.index {
            continue;
        }

        compared.insert(member.id, local.index);
        // Another build may serialize the same state differently.
        if remote.build != local.build || remote.hash == local.hash {
            raft.inner.mismatches.lock().remove(&member.id);
        } else if raft.inner.mismatches.lock().insert(member.id, local.index).is_none() {
            error!(server = member.name, index = local.index, "the state of a server differs from the leader's");
        }
    }
}
