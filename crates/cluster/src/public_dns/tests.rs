//! Tests which addresses the leader publishes in the A records of a name, against a simulated DNS provider. Node `nN`
//! has the public address `8.0.0.N`. An *impaired* node is running, but cannot serve requests correctly.
//!
//! A node that returns is published again only after [`ADDITION_DELAY`] (60 s) of uninterrupted service.

use orca_model::command::{Command, NewNode};
use orca_model::event::EventKind;
use orca_model::floating_address::FloatingSettings;
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};
use orca_model::report::replica::{HostFacts, NodeReport};
use orca_model::route::RouteKey;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::public_dns::PublicDns;
use orca_model::state::{Availability, Placement, PlacementState, State};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::report::{Attempt, command, list};
use super::*;
use crate::inventory::Inventory;
use crate::testing;

const NAME: &str = "example.test";
const NODES: [u8; 3] = [1, 2, 3];

/// A leader with three nodes, and a provider. Time advances in steps of one second.
struct Cluster {
    state: State,
    inventory: Inventory,
    controller: Controller,
    facts: SortedMap<u8, HostFacts>,
    unreachable: SortedSet<u8>,
    /// The records that the provider has.
    provider: RecordSet,
    is_provider_down: bool,
    /// The number of attempts to read the records from the provider.
    reads: u32,
    now: Timestamp,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The node stops reporting, but is not declared dead.
    Pause(u8),
    /// The node stops reporting, and is declared dead.
    Kill(u8),
    Drain(u8),
    Recover(u8),
    ChangeLeader,
    ToggleProvider,
}

impl Cluster {
    /// A cluster that has not run yet, and whose provider has these addresses.
    fn new(published: &[&str]) -> Cluster {
        let now = Timestamp(1_000_000);
        let addresses: SortedSet<IpAddr> = published.iter().map(|address| address.parse().unwrap()).collect();
        let mut cluster = Cluster {
            state: State::default(),
            inventory: Inventory::new(now),
            controller: Controller::new(target()),
            facts: NODES.map(|node| (node, facts(&address_of(node).to_string(), "0.0.0.0:80"))).into(),
            unreachable: SortedSet::new(),
            provider: RecordSet { ttl_secs: (!addresses.is_empty()).then_some(60), addresses },
            is_provider_down: false,
            reads: 0,
            now,
        };

        for node in NODES {
            let key = SealingPublicKey(OpaqueBytes(Vec::new()));
            cluster.apply(Command::Admit(NewNode::server(format!("n{node}"), format!("10.0.0.{node}:6880"), key)));
        }
        cluster.state.settings.public_dns =
            Some(Box::new(PublicDns { names: [NAME.to_owned()].into(), ..PublicDns::default() }));
        cluster
    }

    /// A cluster that has published the addresses of all nodes.
    fn settled() -> Cluster {
        let mut cluster = Cluster::new(&[]);
        cluster.run(1);
        assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2, 8.0.0.3");
        cluster
    }

    fn apply(&mut self, command: Command) {
        testing::apply(&mut self.state, self.now, command);
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Pause(node) => _ = self.unreachable.insert(node),
            Fault::Kill(node) => {
                self.unreachable.insert(node);
                self.state.nodes.get_mut(&node_id(node)).unwrap().dead = true;
            }
            Fault::Drain(node) => self.state.nodes.get_mut(&node_id(node)).unwrap().availability = Availability::Drain,
            Fault::Recover(node) => {
                self.unreachable.remove(&node);
                let record = self.state.nodes.get_mut(&node_id(node)).unwrap();
                record.dead = false;
                record.availability = Availability::Serve;
            }
            Fault::ChangeLeader => {
                self.inventory = Inventory::new(self.now);
                self.controller = Controller::new(target());
                // A new leader synchronizes once before any node has reported to it.
                self.synchronize();
            }
            Fault::ToggleProvider => self.is_provider_down = !self.is_provider_down,
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            for (node, facts) in self.facts.iter().filter(|(node, _)| !self.unreachable.contains(*node)) {
                let report = NodeReport { at: self.now, facts: facts.clone(), ..NodeReport::default() };
                self.inventory.record(node_id(*node), report, self.now);
            }
            self.synchronize();
        }
    }

    /// Does the work of the leader: reads and updates the records if that is due, and stores the result in the state.
    fn synchronize(&mut self) {
        let view = testing::view(&self.state, &self.inventory, self.now);
        let nodes = NodeAddresses::new(view, self.state.active_public_dns().unwrap());
        self.controller.observe(nodes.clone(), self.now);
        if !self.controller.is_due(self.now) {
            return;
        }

        self.reads += 1;
        let mut attempt = Attempt::default();
        if self.is_provider_down {
            attempt.error = Some("no response".to_owned());
            self.controller.handle_failure(self.now);
        } else {
            attempt.before = Some(self.provider.clone());
            if let Some(addresses) = self.controller.plan(&self.provider, self.now) {
                self.provider = RecordSet { addresses, ttl_secs: Some(60) };
                attempt.after = Some(self.provider.clone());
            }
            self.controller.handle_success(self.provider.clone(), self.now);
        }

        if let Some(command) = command(view, &nodes, &target(), &attempt) {
            self.apply(command);
        }
    }

    fn published(&self) -> String {
        list(&self.provider.addresses)
    }

    fn last_event(&self) -> &str {
        let event = self.state.events.back().unwrap();
        assert_eq!(event.kind, EventKind::PublicAddressChanged);
        event.text.strip_prefix("A records of example.test: ").unwrap()
    }

    fn settings(&mut self) -> &mut PublicDns {
        self.state.settings.public_dns.as_mut().unwrap()
    }

    fn is_unavailable(&self, node: u8) -> bool {
        let record = &self.state.nodes[&node_id(node)];
        record.dead || record.availability != Availability::Serve
    }

    /// Lets node 1 report these facts for one second, and returns the IPv4 and IPv6 addresses that it then has.
    fn addresses_with(&mut self, facts: HostFacts) -> String {
        self.facts.insert(1, facts);
        self.run(1);
        list(&self.controller.nodes.0[&node_id(1)].addresses)
    }
}

fn target() -> Target {
    Target { name: NAME.to_owned(), record_type: RecordType::A, ttl_secs: 60 }
}

fn node_id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

fn address_of(node: u8) -> IpAddr {
    [8, 0, 0, node].into()
}

/// The facts of a node whose proxy listens on `listener`. An empty `public_address` means that it reports none.
fn facts(public_address: &str, listener: &str) -> HostFacts {
    HostFacts {
        public_address: Some(public_address.to_owned()).filter(|address| !address.is_empty()),
        http_addresses: vec![listener.parse().unwrap()],
        mesh_address: "10.0.0.1:6881".parse().ok(),
        ..HostFacts::default()
    }
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        1 => (1..=3_u8).prop_map(Fault::Pause),
        1 => (1..=3_u8).prop_map(Fault::Kill),
        1 => (1..=3_u8).prop_map(Fault::Drain),
        4 => (1..=3_u8).prop_map(Fault::Recover),
        2 => Just(Fault::ChangeLeader),
        1 => Just(Fault::ToggleProvider),
    ]
}

#[test]
fn a_dead_node_is_removed_immediately_and_returns_after_a_minute_without_interruption() {
    let mut cluster = Cluster::settled();
    cluster.inject(Fault::Kill(2));
    cluster.run(1);
    assert_eq!(cluster.last_event(), "removed 8.0.0.2 (n2 is dead)");

    cluster.inject(Fault::Recover(2));
    // The pause makes the node unreachable after 50 s, so its minute of uninterrupted service starts again.
    cluster.run(50);
    cluster.inject(Fault::Pause(2));
    cluster.run(4);
    cluster.inject(Fault::Recover(2));
    cluster.run(60);
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.3");

    cluster.run(1);
    assert_eq!(cluster.last_event(), "added 8.0.0.2 (n2)");
}

#[test]
fn a_node_that_is_shutting_down_or_was_removed_is_withdrawn() {
    let mut cluster = Cluster::settled();
    cluster.facts.get_mut(&1).unwrap().is_shutting_down = true;
    cluster.run(1);
    assert_eq!(cluster.last_event(), "removed 8.0.0.1 (n1 is shutting down)");

    cluster.state.nodes.remove(&node_id(2));
    cluster.run(1);
    assert!(cluster.last_event().ends_with(" was removed)"), "{}", cluster.last_event());
    assert_eq!(cluster.published(), "8.0.0.3");
}

#[test]
fn the_last_address_stays_until_another_node_serves() {
    let mut cluster = Cluster::settled();
    for node in NODES {
        cluster.inject(Fault::Drain(node));
        cluster.run(1);
    }
    assert_eq!(cluster.published(), "8.0.0.3");

    cluster.inject(Fault::Recover(1));
    cluster.run(1);
    assert_eq!(cluster.last_event(), "added 8.0.0.1 (n1); removed 8.0.0.3 (n3 is drained)");
}

#[test]
fn a_drained_node_replaces_the_last_node_if_that_dies() {
    let mut cluster = Cluster::settled();
    cluster.inject(Fault::Drain(1));
    cluster.inject(Fault::Kill(2));
    cluster.run(1);
    cluster.inject(Fault::Kill(3));
    cluster.run(1);
    assert_eq!(cluster.last_event(), "added 8.0.0.1 (n1); removed 8.0.0.3 (n3 is dead)");
}

#[test]
fn an_impaired_node_is_removed_after_a_delay_and_only_while_another_serves() {
    let mut cluster = Cluster::settled();
    for facts in cluster.facts.values_mut() {
        facts.error_message = Some("no space left".to_owned());
    }

    // All nodes are impaired for longer than `IMPAIRMENT_DELAY`, but none could replace another.
    cluster.run(20);
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2, 8.0.0.3");

    // Once other nodes serve, node 3 is removed immediately, because its delay has passed.
    for node in [1, 2] {
        cluster.facts.get_mut(&node).unwrap().error_message = None;
    }
    cluster.run(1);
    assert_eq!(cluster.last_event(), "removed 8.0.0.3 (n3 cannot store its routing tables)");

    // A new impairment takes effect only after the delay.
    cluster.facts.get_mut(&2).unwrap().error_message = Some("no space left".to_owned());
    cluster.run(IMPAIRMENT_DELAY.as_secs());
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2");
    cluster.run(1);
    assert_eq!(cluster.published(), "8.0.0.1");
}

#[test]
fn a_node_is_removed_if_it_reaches_no_node_with_a_replica() {
    let mut cluster = Cluster::settled();
    let service: ServiceName = "shop/web".parse().unwrap();
    cluster.state.routes.insert(RouteKey::try_from("*/".to_owned()).unwrap(), service.clone());
    let placement = Placement {
        service,
        revision: Revision(1),
        node: node_id(1),
        since: cluster.now,
        state: PlacementState::Serve,
        gpus: Vec::new(),
    };
    cluster.state.placements.insert(ReplicaId(1), placement);

    // The only replica is on node 1. Each node fails to reach one peer, but only node 2 is cut off from the replica.
    for (node, peer) in [(1, 2), (2, 1), (3, 2)] {
        let status = LinkStatus::Unreachable { since: cluster.now, failure: LinkFailure::Timeout };
        let address = (address_of(peer), 6881).into();
        let link = PeerLink { node: node_id(peer), address, relay: None, local_port: 6881, status };
        cluster.facts.get_mut(&node).unwrap().peers = vec![link];
    }
    cluster.run(IMPAIRMENT_DELAY.as_secs() + 1);

    assert_eq!(cluster.last_event(), "removed 8.0.0.2 (n2 reaches no replica of any route)");
}

#[test]
fn a_zone_that_only_public_names_use_gets_no_warning() {
    let mut cluster = Cluster::settled();
    cluster.state.settings.acme = Some(Box::default());
    assert_eq!(crate::certificate::warnings(&cluster.state, &cluster.state.settings), []);
}

#[test]
fn the_loss_of_a_node_does_not_wait_for_the_backoff() {
    let mut cluster = Cluster::settled();

    // A failed request to the provider starts a backoff of 10 s.
    cluster.controller.handle_failure(cluster.now);
    cluster.inject(Fault::Kill(2));
    cluster.run(1);
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.3");
}

#[test]
fn a_new_leader_writes_nothing_and_removes_a_dead_node_while_another_has_not_reported() {
    let mut cluster = Cluster::settled();
    let generation = cluster.state.generation;
    cluster.inject(Fault::Pause(1));
    cluster.inject(Fault::Pause(2));
    cluster.inject(Fault::ChangeLeader);
    cluster.run(10);
    assert_eq!(cluster.state.generation, generation);

    cluster.inject(Fault::Kill(1));
    cluster.run(1);
    assert_eq!(cluster.published(), "8.0.0.2, 8.0.0.3");
}

#[test]
fn an_unknown_address_stays_until_every_node_has_reported() {
    let mut cluster = Cluster::new(&["8.0.0.1", "8.0.0.2", "9.9.9.1"]);
    cluster.inject(Fault::Pause(2));
    cluster.run(5);
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2, 9.9.9.1");

    cluster.inject(Fault::Recover(2));
    cluster.run(1);
    assert_eq!(cluster.last_event(), "removed 9.9.9.1 (no node has it)");
}

#[test]
fn external_changes_are_corrected_at_the_next_reading() {
    let mut cluster = Cluster::settled();
    cluster.provider = RecordSet { addresses: [address_of(1)].into(), ttl_secs: Some(3_600) };
    cluster.run(READ_INTERVAL.as_secs());

    let expected = "found 8.0.0.1 instead of 8.0.0.1, 8.0.0.2, 8.0.0.3; added 8.0.0.2 (n2); added 8.0.0.3 (n3); \
                    set the TTL to 60 s";
    assert_eq!(cluster.last_event(), expected);

    // The provider was read once at the start, and once after the interval.
    assert_eq!(cluster.reads, 2);
}

#[test]
fn a_failure_is_stored_once_and_retried_with_backoff() {
    let mut cluster = Cluster::settled();
    let generation = cluster.state.generation;
    cluster.inject(Fault::ToggleProvider);
    cluster.inject(Fault::Kill(3));
    cluster.run(130);
    // After the initial read, the attempts fail at 1, 11, 31 and 71 s. The next one is due at 131 s.
    assert_eq!(cluster.reads, 1 + 4);
    assert_eq!(cluster.state.generation.0, generation.0 + 1);
    assert!(cluster.state.published_records(NAME, RecordType::A).unwrap().error.is_some());

    cluster.inject(Fault::ToggleProvider);
    cluster.run(1);
    assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2");
    assert_eq!(cluster.state.published_records(NAME, RecordType::A).unwrap().error, None);
}

#[test]
fn each_type_keeps_its_own_last_address() {
    let mut cluster = Cluster::settled();
    cluster.settings().addresses.insert("n1".to_owned(), [address_of(1), "2a00::1".parse().unwrap()].into());
    cluster.run(1);

    // Only node 1 has an IPv6 address. A second controller maintains the AAAA records.
    let mut controller = Controller::new(Target { record_type: RecordType::Aaaa, ..target() });
    controller.observe(cluster.controller.nodes.clone(), cluster.now);
    let addresses = controller.plan(&RecordSet::default(), cluster.now).unwrap();
    assert_eq!(list(&addresses), "2a00::1");

    // The dead node leaves the A records. It has the last AAAA record, so that is left unchanged, including its TTL.
    cluster.inject(Fault::Kill(1));
    cluster.run(1);
    controller.observe(cluster.controller.nodes.clone(), cluster.now);
    assert_eq!(controller.plan(&RecordSet { addresses, ttl_secs: Some(300) }, cluster.now), None);
    assert_eq!(cluster.published(), "8.0.0.2, 8.0.0.3");
}

#[test]
fn a_reported_address_must_be_public_and_have_a_listener() {
    let mut cluster = Cluster::settled();
    let public_ipv6_addresses: Vec<IpAddr> = vec!["2a00::1".parse().unwrap(), "2a00::2".parse().unwrap()];
    for (public_address, listener, expected) in [
        ("", "0.0.0.0:80", "none"),
        ("10.0.0.1", "0.0.0.0:80", "none"),
        ("n1.example.test", "8.0.0.9:80", "8.0.0.9"),
        ("8.0.0.1", "10.0.0.1:80", "8.0.0.1"),
        ("8.0.0.1", "127.0.0.1:80", "none"),
        ("8.0.0.1", "[::]:80", "8.0.0.1, 2a00::1"),
    ] {
        let facts =
            HostFacts { public_ipv6_addresses: public_ipv6_addresses.clone(), ..facts(public_address, listener) };
        assert_eq!(cluster.addresses_with(facts), expected, "{public_address} {listener}");
    }

    // A floating address moves between nodes, so it is not published as the address of one.
    let floating = FloatingSettings { addresses: [public_ipv6_addresses[0]].into(), ..FloatingSettings::default() };
    cluster.state.settings.floating_address = Some(Box::new(floating));
    assert_eq!(cluster.addresses_with(HostFacts { public_ipv6_addresses, ..facts("", "[::]:80") }), "2a00::2");

    // If private addresses are allowed, the node falls back to its mesh address.
    cluster.settings().allow_private = true;
    assert_eq!(cluster.addresses_with(facts("", "0.0.0.0:80")), "10.0.0.1");

    // Configured addresses replace the reported ones, even if the list is empty.
    cluster.settings().addresses.insert("n1".to_owned(), SortedSet::new());
    assert_eq!(cluster.addresses_with(facts("8.0.0.1", "0.0.0.0:80")), "none");
}

#[test]
fn a_rehearsal_maintains_no_records() {
    let mut cluster = Cluster::settled();

    // A rehearsal is a trial restore of a cluster. It must not change the records of the original.
    cluster.state.recovery.is_rehearsal = true;
    assert_eq!(cluster.state.active_public_dns(), None);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

    #[test]
    fn only_unavailable_nodes_are_removed_and_only_stable_ones_are_added(
        faults in prop::collection::vec((fault(), prop::sample::select(vec![1_u64, 2, 5, 70])), 1..16),
    ) {
        let mut cluster = Cluster::settled();

        // The last time at which each node was dead or drained.
        let mut unavailable_at = SortedMap::new();

        for (fault, seconds) in faults {
            for second in 0..seconds {
                let before = cluster.provider.addresses.clone();
                if second == 0 {
                    cluster.inject(fault);
                }
                cluster.run(1);

                let after = &cluster.provider.addresses;
                prop_assert!(!after.is_empty());

                // If no published node is available, another one is added without the usual delay.
                let mut published_nodes = NODES.iter().filter(|node| before.contains(&address_of(**node)));
                let were_all_unavailable = published_nodes.all(|node| cluster.is_unavailable(*node));
                for node in NODES {
                    if cluster.is_unavailable(node) {
                        unavailable_at.insert(node, cluster.now);
                    }
                    let is_dead = cluster.state.nodes[&node_id(node)].dead;
                    let is_stable = unavailable_at.get(&node).is_none_or(|at| cluster.now.since(*at) > ADDITION_DELAY);
                    match (before.contains(&address_of(node)), after.contains(&address_of(node))) {
                        // The node was removed.
                        (true, false) => prop_assert!(cluster.is_unavailable(node)),
                        // The node was added.
                        (false, true) => prop_assert!(!is_dead && (is_stable || were_all_unavailable)),
                        (true, true) | (false, false) => {}
                    }
                }
            }
        }

        // When all faults have ended, every node is published again.
        cluster.is_provider_down = false;
        NODES.into_iter().for_each(|node| cluster.inject(Fault::Recover(node)));
        cluster.run(ADDITION_DELAY.as_secs() + 1);
        prop_assert_eq!(cluster.published(), "8.0.0.1, 8.0.0.2, 8.0.0.3");
    }
}
