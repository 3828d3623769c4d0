//! Selects the Raft voters. Every server stores the whole log, but only voters count towards a quorum.
//!
//! One or two servers all vote, three or four servers have three voters, and five or more have five. An even number of
//! voters tolerates no more failures than the odd number below it and needs a larger quorum. With two servers, losing
//! either one blocks changes until it returns.
//!
//! [`next`] compares the Raft membership with the replicated nodes and returns one step. The caller applies it and
//! calls again, so a new leader continues from the current membership. The voters change directly to the desired set
//! through joint consensus, which requires a majority of both the old and the new voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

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
    /// Entries of the leader's log that it lacks.
    pub behind: u64,
    /// The time since its last response to the leader.
    pub silent: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// It receives the log, and has no vote.
    AddLearner { node: NodeId, address: String },
    /// Changes only the member's address.
    Move { node: NodeId, address: String },
    /// Replaces the set of voters. Former voters stay as learners.
    SetVoters(BTreeSet<NodeId>),
    /// Transfers leadership because the leader is about to lose its vote. The new leader continues the change.
    HandOver { to: NodeId },
    /// Removes a learner that is no longer a server of the cluster.
    Remove(NodeId),
}

/// The next membership change, or `None` if none is needed or currently possible. `leader` is the calling node.
pub fn next(state: &State, members: &BTreeMap<NodeId, Member>, leader: NodeId) -> Option<MembershipStep> {
    let servers = || state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server);
    // Update addresses first, because a voter with a stale address appears to be lost.
    let moved = servers().find(|(id, node)| members.get(id).is_some_and(|member| member.address != node.address));
    if let Some((id, node)) = moved {
        return Some(MembershipStep::Move { node: *id, address: node.address.clone() });
    }
    let staying: BTreeSet<NodeId> = servers().filter(|(_, node)| stays(node)).map(|(id, _)| *id).collect();
    if let Some(step) = elect(&staying, members, leader) {
        return Some(step);
    }
    if let Some(to) = successor_of_witness(state, members, leader) {
        return Some(MembershipStep::HandOver { to });
    }
    let is_server = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.role == NodeRole::Server);
    let gone = members.iter().find(|(id, member)| !member.votes && !is_server(id));
    if let Some((id, _)) = gone {
        return Some(MembershipStep::Remove(*id));
    }
    let missing = |(id, node): (&NodeId, &Node)| {
        let address = node.address.clone();
        (!members.contains_key(id)).then_some((node.dead, MembershipStep::AddLearner { node: *id, address }))
    };
    // Add dead servers last, because they would block the others.
    servers().filter_map(missing).min_by_key(|(dead, _)| *dead).map(|(_, step)| step)
}

/// If a witness leads, a full server that can lead instead: a witness usually has the smallest machine and the slowest link.
fn successor_of_witness(state: &State, members: &BTreeMap<NodeId, Member>, leader: NodeId) -> Option<NodeId> {
    // Two heartbeats. It excludes a server that has just transferred leadership because it is stopping.
    const SILENT_MAX: Duration = Duration::from_millis(500);
    if !state.is_witness(leader) {
        return None;
    }
    let is_full = |id: &NodeId| state.nodes.get(id).is_some_and(|node| !node.witness && stays(node));
    let is_current = |member: &Member| member.votes && member.behind == 0 && member.silent < SILENT_MAX;
    members.iter().find(|(id, member)| is_full(id) && is_current(member)).map(|(id, _)| *id)
}

fn stays(node: &Node) -> bool {
    match node.duty {
        Availability::Serve | Availability::Drain => true,
        Availability::Leave => false,
    }
}

/// The number of voters for this number of servers.
pub fn voters_wanted(servers: usize) -> usize {
    match servers {
        0..=2 => servers,
        3 | 4 => 3,
        _ => 5,
    }
}

fn elect(staying: &BTreeSet<NodeId>, members: &BTreeMap<NodeId, Member>, leader: NodeId) -> Option<MembershipStep> {
    let is_heard = |id: NodeId| id == leader || members.get(&id).is_some_and(|member| member.silent < LOST_AFTER);
    let voters: BTreeSet<NodeId> = members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id).collect();
    // Prefer current voters. A lost voter is kept only if it has no replacement.
    let rank = |id: &NodeId| {
        let member = members.get(id)?;
        let rank = match (member.votes, is_heard(*id)) {
            (true, true) => u8::from(*id != leader),
            (false, true) if member.behind <= LAG_MAX => 2,
            (true, false) => 3,
            (false, _) => return None,
        };
        Some((rank, *id))
    };
    let mut able: Vec<(u8, NodeId)> = staying.iter().filter_map(rank).collect();
    able.sort_unstable();
    let count = match voters_wanted(staying.len()).min(able.len()) {
        4 => 3,
        count => count,
    };
    let wanted: BTreeSet<NodeId> = able.into_iter().take(count).map(|(_, id)| id).collect();
    let heard = |voters: &BTreeSet<NodeId>| voters.iter().filter(|id| is_heard(**id)).count();
    // The new voters would have no quorum, even for another membership change.
    if wanted == voters || heard(&wanted) * 2 <= wanted.len() {
        return None;
    }
    if wanted.contains(&leader) || !voters.contains(&leader) {
        return Some(MembershipStep::SetVoters(wanted));
    }
    // Only a current voter can become the leader.
    let heirs = wanted.intersection(&voters).filter(|id| is_heard(**id));
    let heir = heirs.min_by_key(|id| members.get(id).map(|member| member.behind));
    match heir {
        Some(to) => Some(MembershipStep::HandOver { to: *to }),
        // The leader stays a voter until another voter can take over.
        None => Some(MembershipStep::SetVoters(wanted.into_iter().chain([leader]).collect())),
    }
}

#[cfg(test)]
mod tests {
    use orca_model::secret::{Opaque, SealingPublicKey};
    use orca_model::time::Timestamp;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    struct World {
        state: State,
        members: BTreeMap<NodeId, Member>,
        leader: NodeId,
        alive: BTreeSet<NodeId>,
    }

    fn node(id: NodeId, role: NodeRole, duty: Availability) -> Node {
        Node {
            name: id.to_string(),
            address: format!("{id}:6880"),
            sealing_key: SealingPublicKey(Opaque(vec![])),
            admitted: Timestamp(1),
            dead: false,
            role,
            duty,
            root: None,
            witness: false,
        }
    }

    impl World {
        /// A cluster with this many servers, of which one is initially a voter.
        fn new(servers: u64) -> World {
            let leader = NodeId(1);
            let member = Member { address: "n1:6880".to_owned(), votes: true, behind: 0, silent: Duration::ZERO };
            let mut world = World {
                state: State::default(),
                members: BTreeMap::from([(leader, member)]),
                leader,
                alive: BTreeSet::new(),
            };
            (1..=servers).for_each(|id| world.join(id));
            world
        }

        fn join(&mut self, id: u64) {
            self.state.nodes.insert(NodeId(id), node(NodeId(id), NodeRole::Server, Availability::Serve));
            self.alive.insert(NodeId(id));
        }

        fn lose(&mut self, id: u64) {
            self.alive.remove(&NodeId(id));
            if self.leader == NodeId(id) {
                let heard = self.members.iter().find(|(id, member)| member.votes && self.alive.contains(*id));
                self.leader = *heard.expect("another voter is left").0;
            }
        }

        fn voters(&self) -> BTreeSet<NodeId> {
            self.members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id).collect()
        }

        /// Whether no other server stays.
        fn is_last(&self, id: u64) -> bool {
            let is_other = |other: &NodeId, node: &Node| *other != NodeId(id) && node.role == NodeRole::Server;
            !self.state.nodes.iter().any(|(other, node)| is_other(other, node) && stays(node))
        }

        fn agrees(&self, voters: &BTreeSet<NodeId>) -> bool {
            voters.iter().filter(|id| self.alive.contains(*id)).count() * 2 > voters.len()
        }

        /// Applies the steps of `next` until it returns none.
        fn settle(&mut self) {
            for _ in 0..100 {
                for (id, member) in &mut self.members {
                    member.silent = if self.alive.contains(id) { Duration::ZERO } else { LOST_AFTER };
                }
                match next(&self.state, &self.members, self.leader) {
                    Some(step) => self.carry_out(step),
                    None if self.members.iter().all(|(id, m)| m.behind == 0 || !self.alive.contains(id)) => return,
                    None => {}
                }
                // Live members catch up.
                for (id, member) in &mut self.members {
                    member.behind = if self.alive.contains(id) { member.behind / 2 } else { member.behind + 10 };
                }
            }
            panic!("it does not come to an end: {self:?}");
        }

        fn carry_out(&mut self, step: MembershipStep) {
            match step {
                MembershipStep::AddLearner { node, address } => {
                    let member = Member { address, votes: false, behind: 1_000, silent: Duration::ZERO };
                    assert!(self.members.insert(node, member).is_none());
                }
                MembershipStep::Move { node, address } => self.members.get_mut(&node).unwrap().address = address,
                MembershipStep::SetVoters(voters) => {
                    let before = self.voters();
                    assert!(self.agrees(&before) && self.agrees(&voters), "{before:?} to {voters:?}: {self:?}");
                    assert!(voters.contains(&self.leader), "the leader votes itself out");
                    for id in voters.difference(&before) {
                        assert!(self.members[id].behind <= LAG_MAX && self.alive.contains(id));
                    }
                    for (id, member) in &mut self.members {
                        member.votes = voters.contains(id);
                    }
                }
                MembershipStep::HandOver { to } => {
                    assert!(to != self.leader && self.members[&to].votes && self.alive.contains(&to));
                    self.leader = to;
                }
                MembershipStep::Remove(id) => {
                    assert!(!self.members.remove(&id).unwrap().votes, "it is a learner first");
                }
            }
        }
    }

    #[test]
    fn a_witness_leads_only_until_a_full_server_is_up_to_date() {
        let mut world = World::new(3);
        world.settle();
        world.state.nodes.get_mut(&NodeId(1)).unwrap().witness = true;
        world.members.get_mut(&NodeId(2)).unwrap().silent = Duration::from_secs(1);
        world.members.get_mut(&NodeId(3)).unwrap().behind = 1;
        assert_eq!(next(&world.state, &world.members, NodeId(1)), None);
        world.members.get_mut(&NodeId(3)).unwrap().behind = 0;
        assert_eq!(next(&world.state, &world.members, NodeId(1)), Some(MembershipStep::HandOver { to: NodeId(3) }));
        assert_eq!(next(&world.state, &world.members, NodeId(3)), None);
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn voters_are_as_many_as_can_be_lost_with_sense() {
        let count = |servers| {
            let mut world = World::new(servers);
            world.settle();
            assert_eq!(world.members.len() as u64, servers, "all have the log");
            world.voters().len()
        };
        assert_eq!((1..=8).map(count).collect::<Vec<_>>(), [1, 2, 3, 3, 5, 5, 5, 5]);
    }

    #[test]
    fn a_lost_voter_is_replaced_and_is_no_voter_when_it_comes_back() {
        let mut world = World::new(4);
        world.settle();
        world.lose(1);
        world.settle();
        assert_eq!(world.voters(), ids(&[2, 3, 4]));
        world.alive.insert(NodeId(1));
        world.settle();
        assert_eq!(world.voters(), ids(&[2, 3, 4]));
    }

    #[test]
    fn a_lost_voter_stays_one_if_nobody_can_replace_it() {
        let mut world = World::new(3);
        world.settle();
        world.lose(2);
        world.settle();
        assert_eq!(world.voters(), ids(&[1, 2, 3]));
    }

    #[test]
    fn a_leader_that_leaves_hands_over_first_and_is_removed_with_its_node() {
        for servers in [2, 3, 5] {
            let mut world = World::new(servers);
            world.settle();
            world.state.nodes.get_mut(&NodeId(1)).unwrap().duty = Availability::Leave;
            world.settle();
            assert!(world.leader != NodeId(1) && !world.members[&NodeId(1)].votes);
            world.state.nodes.remove(&NodeId(1));
            world.settle();
            assert!(!world.members.contains_key(&NodeId(1)));
            assert_eq!(world.voters().len(), voters_wanted(servers as usize - 1));
        }
    }

    #[test]
    fn a_server_that_moved_is_looked_for_where_it_is() {
        let mut world = World::new(3);
        world.settle();
        world.state.nodes.get_mut(&NodeId(2)).unwrap().address = "elsewhere:1".to_owned();
        world.settle();
        assert_eq!((world.members[&NodeId(2)].address.as_str(), world.voters()), ("elsewhere:1", ids(&[1, 2, 3])));
    }

    #[derive(Debug, Clone, Copy)]
    enum Event {
        Join,
        Agent,
        Lose(u64),
        Return(u64),
        Leave(u64),
        Remove(u64),
        Move(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        let id = || 1..12_u64;
        prop_oneof![
            3 => Just(Event::Join),
            1 => Just(Event::Agent),
            2 => id().prop_map(Event::Lose),
            2 => id().prop_map(Event::Return),
            1 => id().prop_map(Event::Leave),
            1 => id().prop_map(Event::Remove),
            1 => id().prop_map(Event::Move),
        ]
    }

    proptest! {
        /// Quorum, catching up and "learner before removal" are asserted wherever a step is carried out.
        #[test]
        fn whatever_happens_to_servers_the_voters_can_agree_and_follow(events in vec(event(), 1..40)) {
            let mut world = World::new(1);
            let mut made = 1;
            for event in events {
                match event {
                    Event::Join => {
                        made += 1;
                        world.join(made);
                    }
                    Event::Agent => {
                        made += 1;
                        let id = NodeId(made);
                        world.state.nodes.insert(id, node(id, NodeRole::Agent, Availability::Serve));
                    }
                    // Without a majority there is no leader to plan steps.
                    Event::Lose(id) => {
                        let mut without = world.clone();
                        without.alive.remove(&NodeId(id));
                        if without.agrees(&world.voters()) {
                            world.lose(id);
                        }
                    }
                    Event::Return(id) if world.members.contains_key(&NodeId(id)) => {
                        world.alive.insert(NodeId(id));
                    }
                    // The last server is never removed.
                    Event::Leave(id) | Event::Remove(id) if world.is_last(id) => {}
                    Event::Leave(id) => {
                        if let Some(node) = world.state.nodes.get_mut(&NodeId(id)) {
                            node.duty = Availability::Leave;
                        }
                    }
                    Event::Remove(id) if !world.voters().contains(&NodeId(id)) => {
                        world.state.nodes.remove(&NodeId(id));
                    }
                    Event::Move(id) => {
                        if let Some(node) = world.state.nodes.get_mut(&NodeId(id)) {
                            node.address.push('0');
                        }
                    }
                    Event::Return(_) | Event::Remove(_) => {}
                }
                world.settle();
                prop_assert!(world.agrees(&world.voters()));
            }
            // Once all servers are back, the voters match the rule.
            world.alive.extend(world.state.nodes.keys());
            world.settle();
            let servers = world.state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server);
            let staying = servers.clone().filter(|(_, node)| stays(node)).count();
            prop_assert_eq!(world.voters().len(), voters_wanted(staying));
            prop_assert!(world.members.keys().eq(servers.map(|(id, _)| id)));
        }
    }
}
