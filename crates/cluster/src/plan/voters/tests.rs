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

fn node(id: NodeId, role: NodeRole, availability: Availability) -> Node {
    Node {
        name: id.to_string(),
        address: format!("{id}:6880"),
        sealing_key: SealingPublicKey(Opaque(vec![])),
        admitted: Timestamp(1),
        dead: false,
        role,
        availability,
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
            let reachable = self.members.iter().find(|(id, member)| member.votes && self.alive.contains(*id));
            self.leader = *reachable.expect("another voter is left").0;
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

    fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        voters.iter().filter(|id| self.alive.contains(*id)).count() * 2 > voters.len()
    }

    /// Applies the steps of `next` until it returns none.
    fn settle(&mut self) {
        for _ in 0..100 {
            for (id, member) in &mut self.members {
                member.silent = if self.alive.contains(id) { Duration::ZERO } else { LOST_AFTER };
            }
            match next(&self.state, &self.members, self.leader) {
                Some(step) => self.apply_step(step),
                None if self.members.iter().all(|(id, member)| member.behind == 0 || !self.alive.contains(id)) => {
                    return;
                }
                None => {}
            }
            // Live members catch up.
            for (id, member) in &mut self.members {
                member.behind = if self.alive.contains(id) { member.behind / 2 } else { member.behind + 10 };
            }
        }

        panic!("the membership does not converge: {self:?}");
    }

    fn apply_step(&mut self, step: MembershipStep) {
        match step {
            MembershipStep::AddLearner { node, address } => {
                let member = Member { address, votes: false, behind: 1_000, silent: Duration::ZERO };
                assert!(self.members.insert(node, member).is_none());
            }
            MembershipStep::Move { node, address } => self.members.get_mut(&node).unwrap().address = address,
            MembershipStep::SetVoters(voters) => {
                let before = self.voters();
                assert!(self.has_quorum(&before) && self.has_quorum(&voters), "{before:?} to {voters:?}: {self:?}");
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
fn the_number_of_voters_follows_the_number_of_servers() {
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
fn a_lost_voter_keeps_its_vote_without_a_replacement() {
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
        world.state.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Leave;
        world.settle();
        assert!(world.leader != NodeId(1) && !world.members[&NodeId(1)].votes);
        world.state.nodes.remove(&NodeId(1));
        world.settle();
        assert!(!world.members.contains_key(&NodeId(1)));
        assert_eq!(world.voters().len(), voters_wanted(servers as usize - 1));
    }
}

#[test]
fn a_member_follows_the_new_address_of_its_server() {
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
    fn the_voters_keep_a_quorum_and_converge_after_any_events(events in vec(event(), 1..40)) {
        let mut world = World::new(1);
        let mut last_id = 1;
        for event in events {
            match event {
                Event::Join => {
                    last_id += 1;
                    world.join(last_id);
                }
                Event::Agent => {
                    last_id += 1;
                    let id = NodeId(last_id);
                    world.state.nodes.insert(id, node(id, NodeRole::Agent, Availability::Serve));
                }
                // Without a majority there is no leader to plan steps.
                Event::Lose(id) => {
                    let mut without = world.clone();
                    without.alive.remove(&NodeId(id));
                    if without.has_quorum(&world.voters()) {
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
                        node.availability = Availability::Leave;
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
            prop_assert!(world.has_quorum(&world.voters()));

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
