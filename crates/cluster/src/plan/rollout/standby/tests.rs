//! Tests deploys, drains and shutdowns of a PostgreSQL service that has a standby, with the complete planner.
//!
//! A *switchover* is a planned exchange of the primary and the standby. The mode is `Protected` while the standby has
//! every commit, `Switching` during a switchover, and `Alone` while the primary does not wait for a standby. A
//! replica's *template* is the revision from which its container was created: 1 for the fixture's deploy, and 2 for the
//! next.

use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::command::{Announcement, Command, NewNode};
use orca_model::desired::{ShutdownStep, copies_on, labels_on};
use orca_model::event::EventKind;
use orca_model::id::{DesiredStateVersion, ReplicaId};
use orca_model::postgres::standby::password::PasswordReport;
use orca_model::postgres::standby::report::{Link, LocalState, Lsn, PostgresReport, ServerState};
use orca_model::postgres::standby::step::StandbyRequest;
use orca_model::report::replica::{NodeReport, ReplicaReport};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::Source;
use orca_model::state::{Outcome, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::label::FoundCopy;
use orca_model::volume::scan::Presence;
use orca_model::volume::{Location, RetainedReason, VolumeKind, VolumeStatus};

use super::*;
use crate::apply::put::tests::put;
use crate::guard::{self, Intent};
use crate::inventory::Inventory;
use crate::plan::cause::debug_explanation;
use crate::plan::rollout::shutdown;
use crate::plan::{plan, route};
use crate::postgres::standby::check_forced_promotion;
use crate::volume::moving::VolumeMoveBlocker;
use crate::{testing, volume};

const WITNESS: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const N4: NodeId = NodeId(4);
/// Bounds the plans of one second, so that a planner that never finishes fails the test.
const PLANS_MAX: usize = 40;

/// A cluster whose nodes carry out every instruction immediately. The end of an image's tag selects its fault: with
/// `crashes`, it never starts; with `crashes-as-primary`, it runs only as a standby; and with `unsuitable`, it reports
/// that it cannot use the data.
struct Fixture {
    state: State,
    inventory: Inventory,
    now: Timestamp,
    offline: SortedSet<NodeId>,
    shutting_down: SortedSet<NodeId>,
    /// The base backups of new standbys do not finish.
    is_copy_slow: bool,
    /// The standby keeps crashing, whatever its image.
    has_failing_standby: bool,
    /// The primary does not exit in a switchover.
    is_shutdown_stuck: bool,
    /// The primary of template 1 cannot run the barrier.
    has_locked_primary: bool,
    /// The configuration of the standby. That of the primary has the empty digest.
    standby_configuration: Configuration,
    /// The unlogged tables and slots of the primary.
    local_state: Option<LocalState>,
    /// The result of the last test of the password. An older node reports none.
    password: Option<PasswordReport>,
    /// Why the service is waiting, according to the last plan.
    waiting: Vec<WaitReason>,
    /// How often a primary was stopped without a switchover.
    stop_count: usize,
}

fn data() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn service_file(name: &str, tag: &str, has_standby: bool) -> String {
    format!(
        "[[service]]\nname = '{name}'\nimage = 'postgres:{tag}'\nport = 5432\nstandby = {has_standby}\n\
         volume = {{ name = 'data', path = '/var/lib/postgresql' }}\n"
    )
}

impl Fixture {
    /// A witness and this many other nodes. The primary is on n2, and a standby on n3 if that exists.
    fn new(node_count: usize) -> Fixture {
        let now = Timestamp(1_000_000);
        let mut fixture = Fixture {
            state: State { version: ClusterVersion::V3, ..State::default() },
            inventory: Inventory::new(now),
            now,
            offline: SortedSet::new(),
            shutting_down: SortedSet::new(),
            is_copy_slow: false,
            has_failing_standby: false,
            is_shutdown_stuck: false,
            has_locked_primary: false,
            standby_configuration: Configuration::default(),
            local_state: None,
            password: None,
            waiting: Vec::new(),
            stop_count: 0,
        };

        for number in 1..=node_count + 1 {
            let name = format!("n{number}");
            let key = SealingPublicKey(OpaqueBytes(name.as_bytes().to_vec()));
            let node = NewNode::server(&name, format!("{name}:1"), key);
            fixture.apply(Command::Admit(NewNode { witness: number == 1, ..node }));
        }
        fixture.deploy("18");
        fixture
    }

    fn apply(&mut self, command: Command) {
        testing::apply_change(&mut self.state, self.now, command);
        self.state.assert_invariants();
    }

    /// Applies a command, lets one second pass, and plans until nothing changes.
    fn execute(&mut self, command: Command) {
        self.apply(command);
        self.advance(1);
    }

    fn deploy(&mut self, tag: &str) {
        self.execute(Command::PutServices(put("shop", &service_file("db", tag, true))));
    }

    /// Lets the primary's node finish the test that the leader currently asks for.
    fn test_password(&mut self, is_rejected: bool) {
        self.password = Some(PasswordReport { test: PasswordTest::current(&self.state, &db()), is_rejected });
        self.advance(1);
    }

    fn set_availability(&mut self, node: NodeId, availability: Availability) {
        self.state.nodes.get_mut(&node).unwrap().availability = availability;
        self.advance(1);
    }

    /// Runs `orca recover` after the loss of this node.
    fn recover_without(&mut self, lost: NodeId) {
        self.offline.insert(lost);

        // The new leader has no reports, and counts the time without contact to the lost node from now.
        self.inventory = Inventory::new(self.now);
        self.inventory.record_contact(lost, self.now);

        // This announcement is the only log entry of a recovery. Applying it stops every primary and standby.
        let kind = EventKind::ClusterRecovered;
        self.apply(Command::Announce(vec![Announcement { kind, service: None, replica: None, text: String::new() }]));
        self.advance(30);
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            self.plan_until_done();
        }
    }

    fn plan_until_done(&mut self) {
        for _ in 0..PLANS_MAX {
            let had_steps = self.plan_once();
            if !had_steps {
                return;
            }
        }
        panic!("the planner does not finish");
    }

    /// Records a report of each online node, and applies one plan. Returns whether the plan had steps.
    fn plan_once(&mut self) -> bool {
        for node in self.state.nodes.keys().filter(|node| !self.offline.contains(*node)) {
            let report = self.node_report(*node);
            self.inventory.record(*node, report, self.now);
        }

        let mut plan = self.view(|view| plan(view, &route::tables(view), debug_explanation, Duration::ZERO));
        self.waiting = plan.waiting.remove(&db()).unwrap_or_default();
        self.stop_count += plan.steps.iter().filter(|step| matches!(step, Step::Drain { .. })).count();
        if plan.steps.is_empty() {
            return false;
        }

        self.apply(Command::ApplyPlan { parent: plan.parent, steps: plan.steps, announcements: Vec::new() });
        self.assert_servers_are_separated();
        true
    }

    /// Asserts that each PostgreSQL server has a node of its own. A replica that is only being prepared runs none.
    fn assert_servers_are_separated(&self) {
        let servers = self.state.placements.values().filter(|placement| placement.state != PlacementState::Prepare);
        let nodes: Vec<NodeId> = servers.map(|placement| placement.node).collect();
        assert!(!nodes.contains(&WITNESS));
        assert_eq!(nodes.iter().collect::<SortedSet<_>>().len(), nodes.len(), "two servers run on one node");
    }

    /// The report of a node that has carried out its whole desired state.
    fn node_report(&self, node: NodeId) -> NodeReport {
        let acknowledged = (DesiredStateVersion::default(), self.state.generation);
        let mut report = NodeReport { at: self.now, acknowledged, ..NodeReport::default() };
        report.traffic.at = self.now;
        report.facts.is_shutting_down = self.shutting_down.contains(&node);

        for copy in copies_on(&self.state, node) {
            let presence = if copy.delete { Presence::Absent } else { Presence::Present };
            report.volumes.copies.push((copy, presence));
        }
        for (location, label) in labels_on(&self.state, node) {
            report.volumes.found.push(FoundCopy { volume: data(), location, label: Some(label), is_staged: false });
        }
        for (id, placement) in self.state.placements.iter().filter(|(_, placement)| placement.node == node) {
            report.replicas.insert(*id, Arc::new(self.replica_report(placement)));
        }
        report
    }

    fn replica_report(&self, placement: &Placement) -> ReplicaReport {
        let spec = &self.state.services[&placement.service].revisions.get(&placement.revision).unwrap().spec;
        let Source::Image(image) = &spec.source else { panic!("a database is a container") };
        let phase = match placement.state {
            PlacementState::Prepare => Phase::Prepared,
            PlacementState::Stop { .. } => Phase::Gone,
            PlacementState::Standby if self.has_failing_standby => Phase::BackOff,
            _ if image.ends_with("crashes") => Phase::BackOff,
            PlacementState::Serve if image.ends_with("crashes-as-primary") => Phase::BackOff,
            _ => Phase::Ready,
        };

        let is_standby = placement.state == PlacementState::Standby;
        let postgres = PostgresReport {
            cannot_attach_standby: self.has_locked_primary && !is_standby && placement.revision.0 == 1,
            configuration: Some(if is_standby { self.standby_configuration.clone() } else { Configuration::default() }),
            epoch: self.state.volumes.get(&data()).map_or(0, |record| record.standby.epoch),
            state: if phase == Phase::Ready { self.server_state(placement) } else { ServerState::Down },
            password: self.password.clone().filter(|_| !is_standby),
            local_state: self.local_state.clone().filter(|_| !is_standby),
            system_id: Some(7),
            problem: image.ends_with("unsuitable").then(|| Problem::Unsuitable { reason: "other version".to_owned() }),
            ..PostgresReport::default()
        };
        ReplicaReport {
            address: Some("172.18.0.2:5432".parse().unwrap()),
            digest: Some(format!("sha256:{}", placement.revision.0)),
            restarts: u32::from(is_standby && self.standby_configuration.was_reverted),
            failures: if phase == Phase::BackOff { 3 } else { 0 },
            postgres: spec.standby.then(|| Box::new(postgres)),
            ..ReplicaReport::minimal(placement.service.clone(), placement.revision, phase, placement.since)
        }
    }

    /// The state of a running PostgreSQL server. The standby has always replayed the log (`Lsn(2)`) beyond the
    /// primary's shutdown checkpoint (`Lsn(1)`), so a switchover can finish as soon as the primary has exited.
    fn server_state(&self, placement: &Placement) -> ServerState {
        let standby = &self.record().standby;
        match placement.state {
            PlacementState::Standby if self.is_copy_slow && !standby.copy.as_ref().unwrap().has_data => {
                ServerState::Copying
            }
            PlacementState::Standby => ServerState::Standby { is_streaming: true, replayed: Some(Lsn(2)) },
            _ if standby.mode == Mode::Switching && self.is_shutdown_stuck => ServerState::Down,
            _ if standby.mode == Mode::Switching => ServerState::ShutDown { checkpoint: Lsn(1) },
            _ => ServerState::Primary { accepts_clients: true, link: Link::CaughtUp, has_passed_barrier: true },
        }
    }

    /// Reads the leader's view, in which every node has been sent the current generation.
    fn view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
        let sent = (DesiredStateVersion::default(), self.state.generation);
        let sent_versions = self.state.nodes.keys().map(|node| (*node, sent)).collect();
        let recent_traffic = SortedMap::new();
        read(View {
            state: &self.state,
            inventory: &self.inventory,
            sent_versions: &sent_versions,
            recent_traffic: &recent_traffic,
            now: self.now,
        })
    }

    fn record(&self) -> &VolumeRecord {
        &self.state.volumes[&data()]
    }

    /// The node with the primary's copy of the data, the node with the standby's copy, and the mode.
    fn roles(&self) -> (NodeId, Option<NodeId>, Mode) {
        let record = self.record();
        (record.node, record.standby.copy.as_ref().map(|copy| copy.node), record.standby.mode)
    }

    /// The templates of all replicas.
    fn templates(&self) -> Vec<u64> {
        self.state.placements.values().map(|placement| placement.revision.0).collect()
    }

    fn primary(&self) -> ReplicaId {
        self.state.primary_replica(&db()).unwrap().0
    }

    /// The outcome of the last rollout, which must have ended.
    fn outcome(&self) -> Outcome {
        let deployed = &self.state.services[&db()];
        assert_eq!(deployed.rollout, None);
        deployed.receipts.back().unwrap().outcome
    }

    fn is_waiting_for(&self, awaited: StandbyWait) -> bool {
        self.waiting.contains(&WaitReason::ForStandby { awaited })
    }

    /// The reason why a deploy of this file would be refused, if any.
    fn refusal(&self, text: &str) -> Option<String> {
        let command = Command::PutServices(put("shop", text));
        guard::check(&self.state, &command, &Intent::default()).err().map(|hazard| hazard.message)
    }
}

#[test]
fn the_standby_runs_on_another_node_and_is_in_no_table() {
    let fixture = Fixture::new(2);
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Protected));
    assert_eq!((fixture.outcome(), fixture.waiting.len()), (Outcome::Done, 0));

    let tables = fixture.view(route::tables);
    let listed: Vec<ReplicaId> = tables.services[&db()].replicas().map(|backend| backend.replica).collect();
    assert_eq!(listed, [fixture.primary()]);
}

#[test]
fn without_a_second_node_a_deploy_restarts_the_primary() {
    let mut fixture = Fixture::new(1);
    fixture.deploy("18.1");
    assert_eq!((fixture.roles(), fixture.outcome()), ((N2, None, Mode::Alone), Outcome::Done));
    assert_eq!((fixture.templates(), fixture.stop_count), (vec![2], 1));
}

#[test]
fn a_deploy_and_a_restart_switch_over_and_update_both_copies() {
    let mut fixture = Fixture::new(2);
    fixture.deploy("18.1");
    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N2), Mode::Protected), Outcome::Done));
    assert_eq!(fixture.templates(), [2, 2]);
    assert_eq!(fixture.state.services[&db()].receipts.back().unwrap().replaced, 1);

    fixture.execute(Command::Restart { service: db(), pull: false });
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Protected));
    assert_eq!((fixture.templates(), fixture.stop_count), (vec![3, 3], 0));
    assert!(fixture.record().retained.is_empty(), "no copy was replaced");
}

#[test]
fn a_deploy_restarts_a_primary_with_a_slot_in_place_after_the_standby_has_run_the_revision() {
    for (tag, outcome, stop_count) in [("18.1", Outcome::Done, 1), ("18.1-crashes", Outcome::RolledBack, 0)] {
        let mut fixture = Fixture::new(2);
        fixture.local_state = Some(LocalState { slots: vec!["cdc".to_owned()], ..LocalState::default() });
        fixture.deploy(tag);
        assert_eq!((fixture.roles(), fixture.outcome()), ((N2, Some(N3), Mode::Protected), outcome));
        assert_eq!(fixture.stop_count, stop_count);
    }
}

#[test]
fn a_deploy_restarts_a_primary_that_cannot_attach_a_standby() {
    let mut fixture = Fixture::new(2);
    fixture.has_locked_primary = true;
    fixture.deploy("18.1");
    assert_eq!((fixture.roles(), fixture.outcome()), ((N2, Some(N3), Mode::Protected), Outcome::Done));
    assert_eq!((fixture.templates(), fixture.stop_count), (vec![2, 2], 1));
}

#[test]
fn a_deploy_keeps_the_standby_until_a_current_test_accepts_the_password() {
    let mut fixture = Fixture::new(2);
    fixture.test_password(false);
    fixture.deploy("18.1");
    assert_eq!((fixture.roles(), fixture.templates()), ((N2, Some(N3), Mode::Protected), vec![1, 1]));

    fixture.test_password(true);
    assert_eq!((fixture.roles(), fixture.templates()), ((N2, Some(N3), Mode::Protected), vec![1, 1]));

    // This result is for other values of the secrets.
    let mut test = PasswordTest::current(&fixture.state, &db()).unwrap();
    test.secret_versions.insert("shop/PASSWORD".parse().unwrap(), 1);
    fixture.password = Some(PasswordReport { test: Some(test), is_rejected: false });
    fixture.advance(1);
    assert_eq!(fixture.templates(), [1, 1]);

    fixture.test_password(false);
    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N2), Mode::Protected), Outcome::Done));
}

#[test]
fn a_rejected_password_fails_a_deploy_and_keeps_the_protection_unless_the_deploy_changes_it() {
    let mut fixture = Fixture::new(2);
    let standby = fixture.state.standby_replica(&db()).unwrap().0;
    fixture.test_password(true);
    fixture.deploy("18.1");
    fixture.test_password(true);
    fixture.advance(fixture.state.services[&db()].spec().deploy.ready_timeout.as_secs() + 5);
    assert_ne!(fixture.outcome(), Outcome::Done);
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Protected));
    assert_eq!((fixture.state.standby_replica(&db()).unwrap().0, fixture.stop_count), (standby, 0));

    let file = service_file("db", "18", true) + "env = { POSTGRES_PASSWORD = 'new' }\n";
    fixture.execute(Command::PutServices(put("shop", &file)));
    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N2), Mode::Protected), Outcome::Done));
}

#[test]
fn a_deploy_switches_over_only_to_a_standby_that_has_started_with_the_primarys_configuration() {
    let mut fixture = Fixture::new(2);
    fixture.standby_configuration.digest = "earlier".to_owned();
    fixture.deploy("18.1");
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Protected));

    // The standby adopts the files, and is replaced.
    fixture.standby_configuration = Configuration { has_changed_since_start: true, ..Configuration::default() };
    fixture.plan_once();
    assert_eq!((fixture.roles(), fixture.state.standby_replica(&db())), ((N2, Some(N3), Mode::Alone), None));

    fixture.standby_configuration = Configuration::default();
    fixture.advance(1);
    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N2), Mode::Protected), Outcome::Done));
}

#[test]
fn a_configuration_that_the_standby_cannot_use_never_causes_a_switchover() {
    let prevents_start = Configuration { has_changed_since_start: true, was_reverted: true, digest: String::new() };
    let is_not_adopted = Configuration { digest: "earlier".to_owned(), ..Configuration::default() };

    for (configuration, outcome, stops) in
        [(prevents_start, Outcome::RolledBack, 0), (is_not_adopted, Outcome::Done, 1)]
    {
        let mut fixture = Fixture::new(2);
        fixture.standby_configuration = configuration;
        fixture.deploy("18.1");
        fixture.advance(fixture.state.services[&db()].spec().deploy.ready_timeout.as_secs() + 1);
        assert_eq!((fixture.roles(), fixture.outcome()), ((N2, Some(N3), Mode::Protected), outcome));
        assert_eq!(fixture.stop_count, stops);
    }
}

#[test]
fn a_revision_that_fails_on_the_standby_never_reaches_the_primary() {
    for tag in ["18-crashes", "18-unsuitable"] {
        let mut fixture = Fixture::new(2);
        let primary = fixture.primary();
        fixture.deploy(tag);

        assert_eq!((fixture.roles(), fixture.outcome()), ((N2, Some(N3), Mode::Protected), Outcome::RolledBack));
        assert_eq!((fixture.primary(), fixture.templates()), (primary, vec![1, 1]));
    }
}

#[test]
fn a_revision_that_fails_after_the_switchover_is_rolled_back_on_the_newest_copy() {
    let mut fixture = Fixture::new(2);
    fixture.deploy("18-crashes-as-primary");
    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N2), Mode::Protected), Outcome::RolledBack));
    assert_eq!(fixture.templates(), [1, 1]);
}

#[test]
fn a_switchover_holds_connections_and_its_timeout_rolls_the_deploy_back() {
    let mut fixture = Fixture::new(2);
    fixture.is_shutdown_stuck = true;
    fixture.deploy("18.1");
    let tables = fixture.view(route::tables);
    assert!(fixture.is_waiting_for(StandbyWait::Switchover));
    assert!(tables.services[&db()].backends.is_empty() && tables.services[&db()].hold.is_some());

    // This is longer than the timeout of a switchover, 15 s.
    fixture.advance(30);
    assert_eq!((fixture.roles(), fixture.outcome()), ((N2, Some(N3), Mode::Protected), Outcome::RolledBack));
    assert_eq!((fixture.templates(), fixture.stop_count), (vec![1, 1], 0));
}

#[test]
fn a_deploy_waits_for_the_first_copy_beyond_its_ready_timeout() {
    let mut fixture = Fixture::new(3);
    fixture.is_copy_slow = true;

    // The drain moves the standby to n4, where it must first copy the data.
    fixture.set_availability(N3, Availability::Drain);
    fixture.deploy("18.1");
    let timeout = fixture.state.services[&db()].spec().deploy.ready_timeout;
    fixture.advance(timeout.as_secs() + 1);
    assert!(fixture.is_waiting_for(StandbyWait::Copy));

    fixture.is_copy_slow = false;
    fixture.advance(1);
    assert_eq!((fixture.roles(), fixture.outcome()), ((N4, Some(N2), Mode::Protected), Outcome::Done));
    assert_eq!(fixture.stop_count, 0);
}

#[test]
fn a_deploy_restarts_a_stalled_copy_once_and_then_fails() {
    let mut fixture = Fixture::new(3);
    fixture.is_copy_slow = true;
    fixture.set_availability(N3, Availability::Drain);
    fixture.deploy("18.1");

    fixture.advance(COPY_STALL_TIMEOUT.as_secs() + 10);
    assert_eq!(fixture.templates(), [1, 2]);
    assert!(fixture.is_waiting_for(StandbyWait::Copy));

    fixture.advance(COPY_STALL_TIMEOUT.as_secs());
    assert_eq!((fixture.outcome(), fixture.stop_count), (Outcome::RolledBack, 0));
}

#[test]
fn a_deploy_does_not_wait_for_a_copy_that_keeps_failing() {
    let mut fixture = Fixture::new(3);
    fixture.is_copy_slow = true;

    // The drain moves the standby to n4, where it crashes before it has copied the data.
    fixture.set_availability(N3, Availability::Drain);
    fixture.has_failing_standby = true;
    fixture.deploy("18.1");
    let timeout = fixture.state.services[&db()].spec().deploy.ready_timeout;
    fixture.advance(timeout.as_secs());

    assert_eq!((fixture.outcome(), fixture.stop_count), (Outcome::RolledBack, 0));
}

#[test]
fn a_drain_switches_over_and_keeps_the_standby_only_if_no_other_node_can_take_it() {
    for (node_count, standby) in [(2, N2), (3, N4)] {
        let mut fixture = Fixture::new(node_count);
        fixture.set_availability(N2, Availability::Drain);

        assert_eq!((fixture.roles(), fixture.stop_count), ((N3, Some(standby), Mode::Protected), 0));
        assert_eq!(fixture.is_waiting_for(StandbyWait::Node), standby == N2);
    }
}

#[test]
fn the_removal_of_the_primarys_node_switches_over_first() {
    let mut fixture = Fixture::new(2);

    // A server can be removed only when it is no longer a Raft voter.
    fixture.inventory.record_voters(SortedSet::from([WITNESS, N3]));
    fixture.set_availability(N2, Availability::Leave);

    assert!(!fixture.state.nodes.contains_key(&N2));
    assert_eq!((fixture.roles(), fixture.stop_count), ((N3, None, Mode::Alone), 0));
}

#[test]
fn a_primary_outlasts_the_shutdown_of_its_machine_until_the_switchover_has_ended() {
    let mut fixture = Fixture::new(2);
    let primary = fixture.primary();
    fixture.is_shutdown_stuck = true;
    fixture.shutting_down.insert(N2);
    fixture.advance(1);
    let steps = fixture.view(|view| shutdown::steps(view, &route::tables(view), &SortedMap::new()));
    assert_eq!(steps, SortedMap::from([(primary, ShutdownStep::AwaitSuccessor)]));

    // The switchover finishes. No standby starts on n2 while its machine is shutting down.
    fixture.is_shutdown_stuck = false;
    fixture.advance(1);
    assert_eq!((fixture.roles(), fixture.templates()), ((N3, Some(N2), Mode::Alone), vec![1]));

    // The machine is back.
    fixture.shutting_down.clear();
    fixture.advance(1);
    assert_eq!(fixture.roles(), (N3, Some(N2), Mode::Protected));
}

#[test]
fn a_dead_standby_is_replaced_after_a_delay_but_not_while_the_primary_is_down() {
    let mut fixture = Fixture::new(4);
    fixture.offline.insert(N3);

    // The standby's node is dead, but only half of `REPLACEMENT_DELAY` has passed.
    fixture.advance(60);
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Alone));

    fixture.offline.insert(N2);
    fixture.advance(REPLACEMENT_DELAY.as_secs());
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Alone));

    fixture.offline.remove(&N2);
    fixture.advance(5);
    assert_eq!(fixture.roles(), (N2, Some(N4), Mode::Protected));
}

#[test]
fn a_deploy_does_not_forfeit_the_failover_of_an_unreachable_primary() {
    let mut fixture = Fixture::new(3);
    fixture.offline.insert(N2);

    // The deploy arrives before the primary's node is declared dead, which happens within the 30 s after it.
    fixture.advance(crate::inventory::SUSPECT_AFTER.as_secs());
    fixture.deploy("18.1");
    fixture.advance(30);

    assert_eq!((fixture.roles(), fixture.outcome()), ((N3, Some(N4), Mode::Protected), Outcome::Done));
    assert_eq!(fixture.templates(), [2, 2]);
}

#[test]
fn a_service_that_was_stopped_during_a_switchover_starts_on_its_standby_if_the_primary_is_dead() {
    let mut fixture = Fixture::new(2);

    // The shutdown of n2 starts a switchover, and the machine goes off before that has finished.
    fixture.is_shutdown_stuck = true;
    fixture.shutting_down.insert(N2);
    fixture.advance(1);
    fixture.offline.insert(N2);
    fixture.execute(Command::Stop { service: db() });
    fixture.advance(10);
    assert_eq!((fixture.roles(), fixture.state.placements.len()), ((N2, Some(N3), Mode::Switching), 0));

    fixture.execute(Command::Start { service: db() });
    assert_eq!(fixture.roles(), (N3, None, Mode::Alone));
}

#[test]
fn a_stop_keeps_the_standbys_copy_and_a_restore_replaces_it() {
    let mut fixture = Fixture::new(2);
    let copy = fixture.record().standby.copy.clone();

    // A volume with a standby cannot be moved like other volumes.
    let blocker = fixture.view(|view| volume::moving::plan(view, &data(), Some(N3))).unwrap_err();
    assert_eq!(blocker, VolumeMoveBlocker::HasStandby(db()));

    // After a stop and a start, the standby has the same copy.
    fixture.execute(Command::Stop { service: db() });
    assert!(fixture.state.placements.is_empty());
    fixture.execute(Command::Start { service: db() });
    assert_eq!((fixture.roles(), &fixture.record().standby.copy), ((N2, Some(N3), Mode::Protected), &copy));

    // After a restore of the primary's data, the standby gets a new copy.
    fixture.execute(Command::Stop { service: db() });
    let record = fixture.record();
    let previous = Some(Location::Docker("replaced".to_owned()));
    let restored = NewCopy { generation: record.generation, location: record.location.clone(), previous };
    let copies = SortedMap::from([(data(), restored)]);
    let reason = RetainedReason::Restored;
    fixture.execute(Command::Volume(VolumeUpdate::Switch { node: N2, copies, reason, expires: None }));
    fixture.execute(Command::Start { service: db() });
    assert_eq!(fixture.roles(), (N2, Some(N3), Mode::Protected));
    assert_ne!(fixture.record().standby.copy.as_ref().unwrap().location, copy.unwrap().location);
}

#[test]
fn the_setting_can_be_removed_and_added_and_survives_a_rename() {
    let mut fixture = Fixture::new(2);
    fixture.execute(Command::PutServices(put("shop", &service_file("db", "18", false))));
    assert_eq!((fixture.roles(), fixture.templates()), ((N2, None, Mode::Alone), vec![2]));

    fixture.deploy("18");
    assert_eq!((fixture.roles(), fixture.templates()), ((N2, Some(N3), Mode::Protected), vec![3, 3]));

    // The service is renamed to `pg`. As a new service, it starts at template 1.
    fixture.execute(Command::PutServices(PutServices { prune: true, ..put("shop", &service_file("pg", "18", true)) }));
    assert!(!fixture.state.services.contains_key(&db()));
    assert_eq!((fixture.roles(), fixture.templates()), ((N2, Some(N3), Mode::Protected), vec![1, 1]));
}

#[test]
fn after_a_recovery_of_the_quorum_nothing_runs_until_both_copies_are_found() {
    let mut fixture = Fixture::new(2);
    let copy = fixture.record().standby.copy.clone();
    fixture.recover_without(N2);
    assert_eq!((fixture.roles(), fixture.state.placements.len()), ((N2, Some(N3), Mode::Alone), 0));

    fixture.offline.clear();
    fixture.advance(5);
    assert_eq!((fixture.roles(), &fixture.record().standby.copy), ((N2, Some(N3), Mode::Protected), &copy));
}

#[test]
fn a_forced_promotion_after_a_recovery_selects_the_copy_that_was_found() {
    for (lost, survivor) in [(N2, N3), (N3, N2)] {
        let mut fixture = Fixture::new(2);
        fixture.recover_without(lost);
        assert_eq!(fixture.view(|view| check_forced_promotion(view, &db())), Ok(()));

        let epoch = fixture.record().standby.epoch;
        let request = StandbyRequest::ForcePromotion;
        fixture.execute(Command::Volume(VolumeUpdate::Standby { volume: data(), epoch, request }));
        assert_eq!(fixture.state.placements.get(&fixture.primary()).unwrap().node, survivor);
    }
}

#[test]
fn data_in_another_volume_ends_the_standby() {
    let mut fixture = Fixture::new(2);

    // The primary has written to a volume that its image declares, which a standby would not replicate.
    let kind = VolumeKind::Image { service: db().service, path: "/extra".to_owned() };
    let copy = (N2, Location::Docker("0123".to_owned()));
    fixture.state.put_volume(&VolumeName::of_image_path(&db(), "/extra"), copy, kind, VolumeStatus::Ready, fixture.now);
    fixture.advance(1);

    assert_eq!(fixture.roles(), (N2, None, Mode::Alone));
    assert!(fixture.refusal(&service_file("db", "18", true)).unwrap().contains("would lack the data at /extra"));
}

#[test]
fn a_second_user_of_the_volume_is_refused() {
    let fixture = Fixture::new(2);
    let reader =
        "[[service]]\nname = 'du'\nimage = 'du:1'\nvolume = { name = 'data', path = '/d', read_only = true }\n";
    assert_eq!(
        fixture.refusal(reader).unwrap(),
        "shop/du mounts volume shop/data, and cannot follow a failover of shop/db"
    );
}
