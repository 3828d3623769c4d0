//! Tests the choice of the *holder*, the node that has the floating address. The first holder is always `n1`.
//!
//! Some providers route the address only after a call of their API, which a configured *program* makes. The tests
//! supply the result of that program.
//!
//! The leader gives each node a role: `Hold` for the holder, `Release` for a previous holder that finishes its
//! connections, `Retain` for one that keeps serving because the program has failed, and `Standby` for the others.

use std::time::Duration;

use orca_model::backup::incarnation::RestoreKind;
use orca_model::collections::SortedMap;
use orca_model::command::{Command, NewNode};
use orca_model::event::EventKind;
use orca_model::floating_address::FloatingRole;
use orca_model::report::replica::NodeReport;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::Availability;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::inventory::Inventory;
use crate::plan::{cause, plan, route};
use crate::testing;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Healthy,
    /// The node sends no reports.
    Down,
    /// The machine is shutting down.
    ShuttingDown,
    /// Orca is being stopped on the node, and not restarted.
    Stopping,
    /// The node reports that it cannot configure the address.
    WrongNetwork,
    DiskFull,
}

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    Set(NodeId, Condition),
    Drain(NodeId),
    Undrain(NodeId),
    /// The new leader has no reports yet.
    ChangeLeader,
}

/// Nodes that report the result of their roles once a second, and a leader that applies its plans.
#[derive(Debug)]
struct TestCluster {
    state: State,
    inventory: Inventory,
    conditions: SortedMap<NodeId, Condition>,
    now: Timestamp,
}

impl TestCluster {
    fn new(program: Option<&str>) -> TestCluster {
        let now = Timestamp(1_000_000);
        let mut cluster = TestCluster {
            state: State { version: ClusterVersion::V3, ..State::default() },
            inventory: Inventory::new(now),
            conditions: NODES.map(|node| (node, Condition::Healthy)).into(),
            now,
        };
        for name in ["n1", "n2", "n3"] {
            let node = NewNode::server(name, format!("{name}:6880"), SealingPublicKey(OpaqueBytes(vec![])));
            cluster.apply(Command::Admit(node));
        }

        let addresses = [[192, 0, 2, 10].into()].into();
        let settings = FloatingSettings { addresses, interface: None, program: program.map(str::to_owned) };
        cluster.state.settings.floating_address = Some(Box::new(settings));
        cluster.advance(5);
        cluster
    }

    fn apply(&mut self, command: Command) {
        testing::apply_change(&mut self.state, self.now, command);
    }

    fn apply_steps(&mut self, steps: Vec<Step>) {
        if !steps.is_empty() {
            self.apply(Command::ApplyPlan { parent: self.state.generation, steps, announcements: Vec::new() });
        }
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        match disturbance {
            Disturbance::Set(node, condition) => {
                self.conditions.insert(node, condition);
            }
            Disturbance::Drain(node) => self.state.nodes.get_mut(&node).unwrap().availability = Availability::Drain,
            Disturbance::Undrain(node) => self.state.nodes.get_mut(&node).unwrap().availability = Availability::Serve,
            Disturbance::ChangeLeader => self.inventory = Inventory::new(self.now),
        }
    }

    fn report(&self, node: NodeId) -> NodeReport {
        let condition = self.conditions[&node];
        let mut report = NodeReport { at: self.now, ..NodeReport::default() };
        report.facts.http_addresses = vec![([0, 0, 0, 0], 80).into()];
        report.facts.error_message = (condition == Condition::DiskFull).then(|| "no space".to_owned());
        report.facts.is_shutting_down = condition == Condition::ShuttingDown;

        report.facts.network.floating_address = self.state.floating_assignment(node).map(|assignment| {
            let status = match assignment.role {
                _ if condition == Condition::WrongNetwork => FloatingStatus::Failed { reason: "no network".to_owned() },
                FloatingRole::Standby => FloatingStatus::Available,
                FloatingRole::Hold | FloatingRole::Retain => FloatingStatus::Held,
                FloatingRole::Release => FloatingStatus::Released,
            };
            FloatingReport { addresses: assignment.addresses, status, is_stopping: condition == Condition::Stopping }
        });
        report
    }

    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            for node in NODES {
                if self.conditions[&node] != Condition::Down && self.state.nodes.contains_key(&node) {
                    self.inventory.record(node, self.report(node), self.now);
                }
            }

            let view = testing::view(&self.state, &self.inventory, self.now);
            let steps = plan(view, &route::tables(view), cause::debug_explanation, Duration::ZERO).steps;
            self.apply_steps(steps);
        }
    }

    /// Records the result of the program for the current holder. `None` is a success.
    fn finish_program(&mut self, error: Option<&str>) {
        self.apply_steps(record_activation(&self.state, error.map(str::to_owned)).into_iter().collect());
    }

    fn holder(&self) -> NodeId {
        self.state.floating_address.holder.unwrap()
    }

    fn roles(&self) -> [FloatingRole; 3] {
        NODES.map(|node| self.state.floating_address.role_of(node))
    }

    fn can_serve(&self, node: NodeId) -> bool {
        self.conditions[&node] == Condition::Healthy && self.state.nodes[&node].availability == Availability::Serve
    }

    fn events(&self) -> Vec<&str> {
        let events = self.state.events.iter().filter(|event| event.kind == EventKind::PublicAddressChanged);
        events.map(|event| event.text.as_str()).collect()
    }
}

#[test]
fn the_address_leaves_a_dead_node_and_does_not_return() {
    let mut cluster = TestCluster::new(None);

    cluster.disturb(Disturbance::Set(NODES[0], Condition::Down));
    // A node is declared dead after 5.5 s without contact.
    cluster.advance(5);
    assert_eq!(cluster.holder(), NODES[0], "a suspect node keeps it");
    cluster.advance(2);
    cluster.disturb(Disturbance::Set(NODES[0], Condition::Healthy));
    cluster.advance(30);

    assert_eq!(
        cluster.events(),
        [
            "floating address 192.0.2.10 was assigned to n1",
            "floating address 192.0.2.10 moved to n2, because n1 is dead"
        ]
    );
    assert!(cluster.state.floating_address.is_active);
}

#[test]
fn a_working_holder_releases_the_address_before_it_moves() {
    for disturbance in [
        Disturbance::Drain(NODES[0]),
        Disturbance::Set(NODES[0], Condition::ShuttingDown),
        Disturbance::Set(NODES[0], Condition::Stopping),
        Disturbance::Set(NODES[0], Condition::DiskFull),
    ] {
        let mut cluster = TestCluster::new(None);
        cluster.disturb(disturbance);

        cluster.advance(1);
        assert_eq!(cluster.roles(), [FloatingRole::Release, FloatingRole::Standby, FloatingRole::Standby]);
        cluster.advance(1);
        assert_eq!(cluster.roles(), [FloatingRole::Standby, FloatingRole::Hold, FloatingRole::Standby]);
    }
}

#[test]
fn the_previous_holder_keeps_the_address_until_the_program_succeeds() {
    let mut cluster = TestCluster::new(Some("/assign"));
    assert!(!cluster.state.floating_address.is_active);
    cluster.finish_program(None);

    cluster.disturb(Disturbance::Drain(NODES[0]));
    cluster.advance(5);
    assert_eq!(cluster.roles(), [FloatingRole::Release, FloatingRole::Hold, FloatingRole::Standby]);
    cluster.finish_program(Some("status 500"));
    assert_eq!(cluster.roles(), [FloatingRole::Retain, FloatingRole::Hold, FloatingRole::Standby]);
    cluster.finish_program(None);
    assert_eq!(cluster.roles(), [FloatingRole::Standby, FloatingRole::Hold, FloatingRole::Standby]);
}

#[test]
fn a_node_that_the_provider_refuses_is_replaced() {
    let mut cluster = TestCluster::new(Some("/assign"));
    cluster.finish_program(None);
    cluster.disturb(Disturbance::Drain(NODES[0]));
    cluster.advance(5);

    // The program keeps failing, so the two other nodes are tried in turn while the drained one keeps serving.
    for holder in [NODES[1], NODES[2], NODES[1]] {
        for _ in 0..PROGRAM_FAILURES_MAX {
            assert_eq!(cluster.holder(), holder);
            cluster.finish_program(Some("wrong region"));
            cluster.advance(1);
            assert_eq!(cluster.roles()[0], FloatingRole::Retain);
        }
    }
}

#[test]
fn a_node_that_reports_a_failure_replaces_only_a_dead_holder() {
    let mut cluster = TestCluster::new(None);
    for node in NODES {
        cluster.disturb(Disturbance::Set(node, Condition::WrongNetwork));
    }
    cluster.advance(10);
    assert_eq!(cluster.holder(), NODES[0]);

    cluster.disturb(Disturbance::Set(NODES[0], Condition::Down));
    cluster.advance(20);

    // The two events are the first assignment and one move.
    assert_eq!((cluster.holder(), cluster.events().len()), (NODES[1], 2));
}

#[test]
fn a_leaving_holder_is_removed_only_after_the_move() {
    let mut cluster = TestCluster::new(None);

    // As an agent, the node can be removed without a change of the Raft voters.
    let node = cluster.state.nodes.get_mut(&NODES[0]).unwrap();
    node.role = orca_model::state::NodeRole::Agent;
    node.availability = Availability::Leave;

    cluster.advance(5);

    assert!(!cluster.state.nodes.contains_key(&NODES[0]));
    assert_eq!(cluster.events()[1], "floating address 192.0.2.10 moved to n2, because n1 is drained");
}

#[test]
fn a_rehearsal_and_a_cluster_without_the_setting_assign_nothing() {
    // A rehearsal is a trial restore of a cluster. It must not take the address from the original.
    let mut rehearsal = TestCluster::new(None);
    rehearsal.state.start_incarnation(RestoreKind::Rehearsal, 1);
    let mut removed = TestCluster::new(None);
    removed.state.settings.floating_address = None;

    for mut cluster in [rehearsal, removed] {
        assert_eq!(NODES.map(|node| cluster.state.floating_assignment(node)), [None, None, None]);
        cluster.advance(5);
        assert!(cluster.state.floating_address.is_empty());
    }
}

fn disturbance() -> impl Strategy<Value = Disturbance> {
    let node = prop::sample::select(NODES.to_vec());

    // `Healthy` is listed twice, so that nodes recover more often.
    let condition = prop::sample::select(vec![
        Condition::Healthy,
        Condition::Healthy,
        Condition::Down,
        Condition::ShuttingDown,
        Condition::Stopping,
        Condition::WrongNetwork,
        Condition::DiskFull,
    ]);

    prop_oneof![
        4 => (node.clone(), condition).prop_map(|(node, condition)| Disturbance::Set(node, condition)),
        2 => (node, any::<bool>()).prop_map(|(node, is_drained)| {
            if is_drained { Disturbance::Drain(node) } else { Disturbance::Undrain(node) }
        }),
        1 => Just(Disturbance::ChangeLeader),
    ]
}

proptest! {
    #[test]
    fn the_holder_is_replaced_exactly_if_it_cannot_serve(history in vec((disturbance(), 1_u32..8), 0..12)) {
        let mut cluster = TestCluster::new(None);
        for (disturbance, seconds) in history {
            cluster.disturb(disturbance);
            let holder = cluster.holder();
            let can_serve = cluster.can_serve(holder);

            cluster.advance(seconds);
            prop_assert!(!can_serve || cluster.holder() == holder, "{:?}", cluster.events());
        }

        // Without further disturbances, the state stops changing.
        cluster.advance(15);
        let generation = cluster.state.generation;
        cluster.advance(5);
        prop_assert_eq!(cluster.state.generation, generation, "the plan has not converged");

        // The leader declares no node dead while most of them are unreachable.
        let down_count = cluster.conditions.values().filter(|condition| **condition == Condition::Down).count();
        if down_count < 2 && NODES.iter().any(|node| cluster.can_serve(*node)) {
            prop_assert!(cluster.can_serve(cluster.holder()), "{:?}", cluster.events());
            prop_assert!(cluster.state.floating_address.is_active && !cluster.state.floating_address.is_releasing);
        }
    }
}
