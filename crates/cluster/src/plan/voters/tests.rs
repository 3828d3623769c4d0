use std::ops::Range;

use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::time::Timestamp;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
struct TestCluster {
    state: State,
    members: SortedMap<NodeId, Member>,
    leader: NodeId,
    alive: SortedSet<NodeId>,
}

fn node(id: NodeId, role: NodeRole, availability: Availability) -> Node {
    Node {
        name: id.to_string(),
        address: format!("{id}:6880"),
        sealing_key: SealingPublicKey(OpaqueBytes(vec![])),
        admitted: Timestamp(1),
        dead: false,
        role,
        availability,
        root: None,
        witness: false,
    }
}

impl TestCluster {
    /// A cluster with this many servers, of which one is initially a voter.
    fn new(servers: u64) -> TestCluster {
        let leader = NodeId(1);
        let member = Member {
            address: "n1:6880".to_owned(),
            votes: true,
            entries_behind: 0,
            since_last_response: Duration::ZERO,
            is_disk_full: false,
        };
        let mut cluster = TestCluster {
            state: State::default(),
            members: SortedMap::from([(leader, member)]),
            leader,
            alive: SortedSet::new(),
        };

        (1..=servers).for_each(|id| cluster.join(id));
        cluster
    }

    fn join(&mut self, id: u64) {
        self.state.nodes.insert(NodeId(id), node(NodeId(id), NodeRole::Server, Availability::Serve));
        self.alive.insert(NodeId(id));
    }

    fn fail_server(&mut self, id: u64) {
        self.alive.remove(&NodeId(id));
        if self.leader == NodeId(id) {
            let reachable = self.members.iter().find(|(id, member)| member.votes && self.alive.contains(*id));
            self.leader = *reachable.expect("another voter is left").0;
        }
    }

    fn voters(&self) -> SortedSet<NodeId> {
        self.members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id).collect()
    }

    /// Whether no other server remains in the cluster.
    fn is_last_server(&self, id: u64) -> bool {
        !self
            .state
            .nodes
            .iter()
            .any(|(other, node)| *other != NodeId(id) && node.role == NodeRole::Server && remains_in_cluster(node))
    }

    fn has_quorum(&self, voters: &SortedSet<NodeId>) -> bool {
        voters.iter().filter(|id| self.alive.contains(*id)).count() * 2 > voters.len()
    }

    /// Applies the steps of `next` until it returns none.
    fn converge(&mut self) {
        for _ in 0..100 {
            for (id, member) in &mut self.members {
                member.since_last_response = if self.alive.contains(id) { Duration::ZERO } else { LOST_AFTER };
            }
            match next(&self.state, &self.members, self.leader) {
                Some(step) => self.apply_step(step),
                None if self
                    .members
                    .iter()
                    .all(|(id, member)| member.entries_behind == 0 || !self.alive.contains(id)) =>
                {
                    return;
                }
                None => {}
            }
            // Live members catch up.
            for (id, member) in &mut self.members {
                member.entries_behind =
                    if self.alive.contains(id) { member.entries_behind / 2 } else { member.entries_behind + 10 };
            }
        }

        panic!("the membership does not converge: {self:?}");
    }

    fn apply_step(&mut self, step: MembershipStep) {
        match step {
            MembershipStep::AddLearner { node, address } => {
                let member = Member {
                    address,
                    votes: false,
                    entries_behind: 1_000,
                    since_last_response: Duration::ZERO,
                    is_disk_full: false,
                };
                assert!(self.members.insert(node, member).is_none());
            }
            MembershipStep::Move { node, address } => self.members.get_mut(&node).unwrap().address = address,
            MembershipStep::SetVoters(voters) => {
                let before = self.voters();
                assert!(self.has_quorum(&before) && self.has_quorum(&voters), "{before:?} to {voters:?}: {self:?}");
                assert!(voters.contains(&self.leader), "the leader must remain a voter");
                for id in voters.difference(&before) {
                    assert!(self.members[id].entries_behind <= LAG_MAX && self.alive.contains(id));
                }
                for (id, member) in &mut self.members {
                    member.votes = voters.contains(id);
                }
            }
            MembershipStep::TransferLeadership { to } => {
                assert!(to != self.leader && self.members[&to].votes && self.alive.contains(&to));
                self.leader = to;
            }
            MembershipStep::Remove(id) => {
                assert!(!self.members.remove(&id).unwrap().votes, "only a learner may be removed");
            }
        }
    }
}

#[test]
fn a_witness_leads_only_until_a_full_server_is_up_to_date() {
    let mut cluster = TestCluster::new(3);
    cluster.converge();
    cluster.state.nodes.get_mut(&NodeId(1)).unwrap().witness = true;
    cluster.members.get_mut(&NodeId(2)).unwrap().since_last_response = Duration::from_secs(1);
    cluster.members.get_mut(&NodeId(3)).unwrap().entries_behind = 1;
    assert_eq!(next(&cluster.state, &cluster.members, NodeId(1)), None);

    cluster.members.get_mut(&NodeId(3)).unwrap().entries_behind = 0;
    assert_eq!(
        next(&cluster.state, &cluster.members, NodeId(1)),
        Some(MembershipStep::TransferLeadership { to: NodeId(3) })
    );
    assert_eq!(next(&cluster.state, &cluster.members, NodeId(3)), None);
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_does_not_lead_again() {
    let mut cluster = TestCluster::new(3);
    cluster.converge();
    cluster.state.nodes.get_mut(&NodeId(3)).unwrap().witness = true;
    for (full, successor) in [(1, 2), (2, 3)] {
        cluster.members.get_mut(&NodeId(full)).unwrap().is_disk_full = true;
        let step = next(&cluster.state, &cluster.members, NodeId(full));
        assert_eq!(step, Some(MembershipStep::TransferLeadership { to: NodeId(successor) }));
        assert_eq!(next(&cluster.state, &cluster.members, NodeId(successor)), None);
    }
}

fn ids(ids: &[u64]) -> SortedSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn the_number_of_voters_follows_the_number_of_servers() {
    for (servers, voters) in (1..=8).zip([1, 2, 3, 3, 5, 5, 5, 5]) {
        let mut cluster = TestCluster::new(servers);
        cluster.converge();
        assert_eq!(cluster.members.len() as u64, servers, "every server has the log");
        assert_eq!(cluster.voters().len(), voters, "{servers} servers");
    }
}

#[test]
fn a_failed_voter_is_replaced_and_returns_as_a_learner() {
    let mut cluster = TestCluster::new(4);
    cluster.converge();
    cluster.fail_server(1);
    cluster.converge();
    assert_eq!(cluster.voters(), ids(&[2, 3, 4]));
    cluster.alive.insert(NodeId(1));
    cluster.converge();
    assert_eq!(cluster.voters(), ids(&[2, 3, 4]));
}

#[test]
fn a_lost_voter_keeps_its_vote_without_a_replacement() {
    let mut cluster = TestCluster::new(3);
    cluster.converge();
    cluster.fail_server(2);
    cluster.converge();
    assert_eq!(cluster.voters(), ids(&[1, 2, 3]));
}

#[test]
fn a_leader_that_leaves_hands_over_first_and_is_removed_with_its_node() {
    for servers in [2, 3, 5] {
        let mut cluster = TestCluster::new(servers);
        cluster.converge();
        cluster.state.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Leave;
        cluster.converge();
        assert!(cluster.leader != NodeId(1) && !cluster.members[&NodeId(1)].votes);
        cluster.state.nodes.remove(&NodeId(1));
        cluster.converge();
        assert!(!cluster.members.contains_key(&NodeId(1)));
        assert_eq!(cluster.voters().len(), desired_voter_count(servers as usize - 1));
    }
}

#[test]
fn a_member_follows_the_new_address_of_its_server() {
    let mut cluster = TestCluster::new(3);
    cluster.converge();
    cluster.state.nodes.get_mut(&NodeId(2)).unwrap().address = "elsewhere:1".to_owned();
    cluster.converge();
    assert_eq!((cluster.members[&NodeId(2)].address.as_str(), cluster.voters()), ("elsewhere:1", ids(&[1, 2, 3])));
}

#[derive(Debug, Clone, Copy)]
enum Event {
    JoinServer,
    JoinAgent,
    Fail(u64),
    Recover(u64),
    Leave(u64),
    Remove(u64),
    ChangeAddress(u64),
}

fn event() -> impl Strategy<Value = Event> {
    const IDS: Range<u64> = 1..12;
    prop_oneof![
        3 => Just(Event::JoinServer),
        1 => Just(Event::JoinAgent),
        2 => IDS.prop_map(Event::Fail),
        2 => IDS.prop_map(Event::Recover),
        1 => IDS.prop_map(Event::Leave),
        1 => IDS.prop_map(Event::Remove),
        1 => IDS.prop_map(Event::ChangeAddress),
    ]
}

proptest! {
    /// `apply_step` asserts that a quorum exists, that new voters have caught up, and that only learners are removed.
    #[test]
    fn the_voters_keep_a_quorum_and_converge_after_any_events(events in vec(event(), 1..40)) {
        let mut cluster = TestCluster::new(1);
        let mut last_id = 1;
        for event in events {
            match event {
                Event::JoinServer => {
                    last_id += 1;
                    cluster.join(last_id);
                }
                Event::JoinAgent => {
                    last_id += 1;
                    let id = NodeId(last_id);
                    cluster.state.nodes.insert(id, node(id, NodeRole::Agent, Availability::Serve));
                }
                // Without a majority there is no leader to plan steps.
                Event::Fail(id) => {
                    let mut after_failure = cluster.clone();
                    after_failure.alive.remove(&NodeId(id));
                    if after_failure.has_quorum(&cluster.voters()) {
                        cluster.fail_server(id);
                    }
                }
                Event::Recover(id) if cluster.members.contains_key(&NodeId(id)) => {
                    cluster.alive.insert(NodeId(id));
                }
                // The last server is never removed.
                Event::Leave(id) | Event::Remove(id) if cluster.is_last_server(id) => {}
                Event::Leave(id) => {
                    if let Some(node) = cluster.state.nodes.get_mut(&NodeId(id)) {
                        node.availability = Availability::Leave;
                    }
                }
                Event::Remove(id) if !cluster.voters().contains(&NodeId(id)) => {
                    cluster.state.nodes.remove(&NodeId(id));
                }
                Event::ChangeAddress(id) => {
                    if let Some(node) = cluster.state.nodes.get_mut(&NodeId(id)) {
                        node.address.push('0');
                    }
                }
                Event::Recover(_) | Event::Remove(_) => {}
            }
            cluster.converge();
            prop_assert!(cluster.has_quorum(&cluster.voters()));
        }

        // Once all servers are back, the voters match the rule.
        cluster.alive.extend(cluster.state.nodes.keys());
        cluster.converge();
        let servers = cluster.state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server);
        let remaining = servers.clone().filter(|(_, node)| remains_in_cluster(node)).count();
        prop_assert_eq!(cluster.voters().len(), desired_voter_count(remaining));
        prop_assert!(cluster.members.keys().eq(servers.map(|(id, _)| id)));
    }
}
