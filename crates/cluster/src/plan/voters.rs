//! Selects the Raft voters. Every server stores the whole log, but only voters count towards a quorum.
//!
//! One or two servers all vote, three or four servers have three voters, and five or more have five. An even number of
//! voters tolerates no more failures than the odd number below it and needs a larger quorum. With two servers, losing
//! either one blocks changes until it returns.
//!
//! [`next`] compares the Raft membership with the replicated nodes and returns one step. The caller applies it and
//! calls again, so a new leader continues from the current membership. The voters change directly to the desired set
//! through joint consensus, which requires a majority of both the old and the new voters.

pub mod quorum;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::NodeId;
use orca_model::replication::LAG_MAX;
use orca_model::state::{Availability, Node, NodeRole, State};

/// A server that has not responded for this long counts as lost and is replaced as a voter. This exceeds a server's
/// restart time, so that an upgrade does not change the voters.
pub const LOST_AFTER: Duration = Duration::from_secs(20);

/// The leader's view of the Raft member of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The address that peers connect to.
    pub address: String,
    pub votes: bool,
    /// The number of entries in the leader's log that it lacks.
    pub entries_behind: u64,
    /// The time since its last response to the leader.
    pub since_last_response: Duration,
    /// The disk with its store is full.
    pub is_disk_full: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Adds a member that receives the log but has no vote.
    AddLearner { node: NodeId, address: String },
    /// Changes only the member's address.
    Move { node: NodeId, address: String },
    /// Replaces the set of voters. Former voters stay as learners.
    SetVoters(SortedSet<NodeId>),
    /// Transfers leadership because the leader is about to lose its vote, or another server suits it better. The new
    /// leader continues the change.
    TransferLeadership { to: NodeId },
    /// Removes a learner that is no longer a server of the cluster.
    Remove(NodeId),
}

/// The next membership change, or `None` if none is needed or currently possible. `leader` is the calling node.
pub fn next(state: &State, members: &SortedMap<NodeId, Member>, leader: NodeId) -> Option<MembershipStep> {
    let servers = state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server);
    // Update addresses first, because a voter with a stale address appears to be lost.
    let moved = servers.clone().find(|(id, node)| members.get(id).is_some_and(|member| member.address != node.address));
    if let Some((id, node)) = moved {
        return Some(MembershipStep::Move { node: *id, address: node.address.clone() });
    }

    let remaining: SortedSet<NodeId> =
        servers.clone().filter(|(_, node)| remains_in_cluster(node)).map(|(id, _)| *id).collect();
    if let Some(step) = change_voters(&remaining, members, leader) {
        return Some(step);
    }

    if let Some(to) = better_leader(state, members, leader) {
        return Some(MembershipStep::TransferLeadership { to });
    }

    let removed = members.iter().find(|(id, member)| !member.votes && !is_server(state, id));
    if let Some((id, _)) = removed {
        return Some(MembershipStep::Remove(*id));
    }

    let missing = servers.filter_map(|(id, node)| {
        let address = node.address.clone();
        (!members.contains_key(id)).then_some((node.dead, MembershipStep::AddLearner { node: *id, address }))
    });

    // Add dead servers last, because they would block the others.
    missing.min_by_key(|(dead, _)| *dead).map(|(_, step)| step)
}

/// A voter that should lead instead. A server with a full disk may soon be unable to commit. A witness (a server that runs
/// no replicas) usually has the smallest machine and the slowest link.
fn better_leader(state: &State, members: &SortedMap<NodeId, Member>, leader: NodeId) -> Option<NodeId> {
    // This is two heartbeat intervals. It excludes a server that has just transferred leadership because it is
    // stopping.
    const RESPONSE_AGE_MAX: Duration = Duration::from_millis(500);

    let available = members.iter().filter(|(id, member)| {
        let is_current = member.entries_behind == 0 && member.since_last_response < RESPONSE_AGE_MAX;
        **id == leader || member.votes && is_current && state.nodes.get(id).is_some_and(remains_in_cluster)
    });
    let best = available.min_by_key(|(id, member)| (member.is_disk_full, state.is_witness(**id), **id != leader));
    best.map(|(id, _)| *id).filter(|id| *id != leader)
}

fn is_server(state: &State, id: &NodeId) -> bool {
    state.nodes.get(id).is_some_and(|node| node.role == NodeRole::Server)
}

fn remains_in_cluster(node: &Node) -> bool {
    match node.availability {
        Availability::Serve | Availability::Drain => true,
        Availability::Leave => false,
    }
}

/// The number of voters for this number of servers.
pub fn desired_voter_count(servers: usize) -> usize {
    match servers {
        0..=2 => servers,
        3 | 4 => 3,
        _ => 5,
    }
}

fn change_voters(
    remaining: &SortedSet<NodeId>,
    members: &SortedMap<NodeId, Member>,
    leader: NodeId,
) -> Option<MembershipStep> {
    let is_reachable =
        |id: NodeId| id == leader || members.get(&id).is_some_and(|member| member.since_last_response < LOST_AFTER);
    let voters: SortedSet<NodeId> = members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id).collect();

    let mut candidates: Vec<(u8, NodeId)> =
        remaining.iter().filter_map(|id| voter_rank(members, leader, *id, is_reachable(*id))).collect();
    candidates.stable_sort();
    let count = match desired_voter_count(remaining.len()).min(candidates.len()) {
        4 => 3,
        count => count,
    };

    let desired: SortedSet<NodeId> = candidates.into_iter().take(count).map(|(_, id)| id).collect();
    let reachable_count = desired.iter().filter(|id| is_reachable(**id)).count();
    // Without a reachable majority, the new voters could not even commit another membership change.
    if desired == voters || reachable_count * 2 <= desired.len() {
        return None;
    }

    if desired.contains(&leader) || !voters.contains(&leader) {
        return Some(MembershipStep::SetVoters(desired));
    }

    // Only a current voter can become the leader.
    let successors = desired.intersection(&voters).filter(|id| is_reachable(**id));
    let successor = successors.min_by_key(|id| members.get(id).map(|member| member.entries_behind));

    match successor {
        Some(to) => Some(MembershipStep::TransferLeadership { to: *to }),
        // The leader stays a voter until another voter can take over.
        None => Some(MembershipStep::SetVoters(desired.into_iter().chain([leader]).collect())),
    }
}

/// Ranks a server as a voter, lowest first, or returns `None` if it cannot vote yet. Current voters are preferred, and
/// a lost voter is kept only if it has no replacement.
fn voter_rank(
    members: &SortedMap<NodeId, Member>,
    leader: NodeId,
    id: NodeId,
    is_reachable: bool,
) -> Option<(u8, NodeId)> {
    let member = members.get(&id)?;
    let rank = match (member.votes, is_reachable) {
        (true, true) => u8::from(id != leader),
        (false, true) if member.entries_behind <= LAG_MAX => 2,
        (true, false) => 3,
        (false, _) => return None,
    };
    Some((rank, id))
}
