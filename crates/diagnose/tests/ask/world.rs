//! A simulated cluster with faults. Commands change the state, the leader's state machine plans, and nodes report on
//! their replicas, so events, rollout records, waiting reasons and diagnoses match those of a real cluster.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::Apply as _;
use orca_cluster::leader::{Leader, LeaderAction};
use orca_cluster::view::View;
use orca_config::toml;
use orca_config::toml::{SourceFile, render};
use orca_diagnose::ask::Facts;
use orca_diagnose::health::{self, DiskProbe, Evaluation, Inputs, Scope, TimedLine, condense};
use orca_diagnose::why::explain_failure;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::command::{Command, CommandResult, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{
    Cause, Engine, Exit, ExitReason, NodeReport, Phase, ReplicaError, ReplicaReport, ReplicaUsage,
};
use orca_model::report::traffic::{Counters, ServiceTraffic};
use orca_model::resource::{Cpu, Memory};
use orca_model::secret::{
    Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealedValue, SealingPublicKey, SecretName,
};
use orca_model::state::{PlacementState, State};
use orca_model::time::Timestamp;

/// 2026-12-18 21:00 UTC.
const START: Timestamp = Timestamp(1_797_627_600_000);
const SECOND: Duration = Duration::from_secs(1);
/// Only this many seconds at the start and at the end of a long span are simulated.
const SIMULATED_SECS: u64 = 200;

/// The behavior of a revision's replicas.
#[derive(Debug, Clone)]
pub enum Behavior {
    Healthy,
    /// The replica cannot be started.
    CannotStart(Cause),
    /// The replica runs but is not ready, for this cause.
    Unready(Cause),
    /// The process exits repeatedly.
    Exits(Exit),
    /// The process exited a minute ago and is serving again.
    Restarted(Exit),
}

pub struct World {
    state: Arc<State>,
    leader: Leader,
    /// The index of the last applied log entry.
    index: u64,
    pub now: Timestamp,
    /// Each behavior with the first revision to which it applies.
    behaviors: SortedMap<ServiceName, Vec<(Revision, Behavior)>>,
    /// Requests and errors per second, with the first revision to which they apply.
    load: SortedMap<ServiceName, Vec<(Revision, u64, u64)>>,
    traffic: SortedMap<ServiceName, ServiceTraffic>,
    unreachable: SortedSet<NodeId>,
    /// The base of each node's reports, to which replicas and traffic are added.
    observed: SortedMap<NodeId, NodeReport>,
    lines: SortedMap<ReplicaId, Vec<TimedLine>>,
}

pub fn service(name: &str) -> ServiceName {
    name.parse().expect("a service")
}

fn empty_ciphertext() -> Ciphertext {
    Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) }
}

pub fn exit(code: i64, lines: &[&str]) -> Exit {
    let last_lines = lines.iter().map(|line| (*line).to_owned()).collect();
    Exit {
        at: START,
        code,
        out_of_memory: false,
        after_ms: 1_300,
        last_lines,
        end_reason: ExitReason::ProcessExited,
        ended_by_reboot: false,
    }
}

pub fn out_of_memory() -> Exit {
    Exit { out_of_memory: true, after_ms: 95_000, ..exit(137, &["loading the catalogue"]) }
}

impl World {
    pub fn new(nodes: &[&str]) -> World {
        let state = Arc::new(State::default());
        let leader = Leader::new(1, Arc::clone(&state), START, explain_failure);
        let mut world = World {
            state,
            leader,
            index: 0,
            now: START,
            behaviors: SortedMap::new(),
            load: SortedMap::new(),
            traffic: SortedMap::new(),
            unreachable: SortedSet::new(),
            observed: SortedMap::new(),
            lines: SortedMap::new(),
        };

        for name in nodes {
            let key = SealingPublicKey(OpaqueBytes(vec![]));
            world.apply(Command::Admit(NewNode::server(*name, format!("{name}:6880"), key)));
        }

        for node in world.state.nodes.keys() {
            let mut observed = NodeReport::default();
            observed.facts.memory = Memory(16 << 30);
            observed.facts.memory_available = Memory(9 << 30);
            observed.facts.disk_available = Memory(120 << 30);
            observed.facts.cpu = Cpu(8_000);
            observed.facts.architecture = "amd64".to_owned();
            observed.facts.version = "0.4.0".to_owned();
            observed.facts.http_addresses = vec!["0.0.0.0:80".parse().unwrap()];
            observed.facts.container_engine = Engine::Ready { version: "28.0".to_owned() };
            world.observed.insert(*node, observed);
        }

        world.advance_secs(5);
        world
    }

    /// Applies a command as alice.
    pub fn apply(&mut self, command: Command) {
        let actor = Actor::Token { id: "aaaa2222".to_owned(), name: "alice".to_owned() };
        self.apply_by(actor, command);
    }

    fn apply_by(&mut self, actor: Actor, command: Command) {
        self.index += 1;
        let entry = Entry { at: self.now, actor, source: None, command };
        let applied = Arc::make_mut(&mut self.state).apply(self.index, entry);
        assert!(!matches!(applied, CommandResult::Refused(_)), "{applied:?}");
        self.leader.handle_state(Arc::new((*self.state).clone()), self.now);
    }

    /// Sets a new version of a secret.
    pub fn secret(&mut self, name: &str) {
        let name: SecretName = name.parse().unwrap();
        let id = DataKeyId { scope: name.scope(), version: 1 };
        if !self.state.data_keys.contains_key(&id) {
            let key = SealedDataKey { id: id.clone(), root: 1, created: self.now, key: empty_ciphertext() };
            self.apply(Command::NewDataKey { key, rotates: false });
        }
        let version = self.state.secrets.get(&name).map_or(0, |record| record.version) + 1;
        let value = SealedValue { key: id, version, value: empty_ciphertext() };
        self.apply(Command::SetSecret { name, version, value });
    }

    pub fn deploy(&mut self, project: &str, text: &str) {
        let project: Label = project.parse().unwrap();
        let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        let parsed = toml::project(&file, &project).unwrap_or_else(|problems| {
            panic!("{}", problems.iter().map(|problem| render(problem, text, false)).collect::<String>())
        });
        self.apply(Command::PutServices(PutServices::replacing_project(parsed)));
    }

    /// Applies this text as `cluster.toml`.
    pub fn settings(&mut self, text: &str) {
        let file = SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() };
        self.apply(Command::SetSettings(Box::new(toml::settings(&file).expect("settings"))));
    }

    /// Sets the behavior of a service's replicas from now on.
    pub fn set_behavior(&mut self, name: &str, behavior: Behavior) {
        let revision = self.state.services.get(&service(name)).map_or(Revision(0), |deployed| deployed.template());
        self.behaviors.entry(service(name)).or_default().push((revision, behavior));
    }

    /// Sets the behavior of the next revision's replicas.
    pub fn set_next_behavior(&mut self, name: &str, behavior: Behavior) {
        let target = self.state.services.get(&service(name)).map_or(0, |deployed| deployed.target.0);
        self.behaviors.entry(service(name)).or_default().push((Revision(target + 1), behavior));
    }

    /// Sets the requests and errors per second, starting with the current revision, or the next one if `is_next`.
    pub fn set_load(&mut self, name: &str, is_next: bool, requests: u64, errors: u64) {
        let target = self.state.services.get(&service(name)).map_or(0, |deployed| deployed.target.0);
        let revision = Revision(if is_next { target + 1 } else { target });
        self.load.entry(service(name)).or_default().push((revision, requests, errors));
    }

    /// The service's first replica writes these lines now.
    pub fn add_log_lines(&mut self, name: &str, lines: &[&str]) {
        let (replica, _) = self.state.placements_of(&service(name)).next().expect("a replica");
        let lines = lines.iter().map(|text| TimedLine::new(self.now, (*text).to_owned()));
        self.lines.entry(replica).or_default().extend(lines);
    }

    pub fn node(&self, name: &str) -> NodeId {
        let entry = self.state.nodes.iter().find(|(_, node)| node.name == name);
        *entry.expect("a node").0
    }

    /// The node of a service's first replica.
    pub fn node_of(&self, name: &str) -> NodeId {
        let name = service(name);
        self.state.placements_of(&name).next().expect("a replica").1.node
    }

    pub fn disconnect(&mut self, node: NodeId) {
        self.unreachable.insert(node);
    }

    /// A node's own report.
    pub fn node_report_mut(&mut self, node: NodeId) -> &mut NodeReport {
        self.observed.get_mut(&node).unwrap()
    }

    /// Changes the state directly, for states that no current command produces.
    pub fn change_state(&mut self, change: impl FnOnce(&mut State)) {
        change(Arc::make_mut(&mut self.state));
        self.leader.handle_state(Arc::new((*self.state).clone()), self.now);
    }

    pub fn advance_minutes(&mut self, minutes: u64) {
        self.advance_secs(minutes * 60);
    }

    pub fn advance_hours(&mut self, hours: u64) {
        self.advance_secs(hours * 3600);
    }

    pub fn advance_secs(&mut self, seconds: u64) {
        let mut remaining = seconds;
        while remaining > 0 {
            // The middle of a long span is skipped.
            let step = if remaining == seconds.saturating_sub(SIMULATED_SECS) && remaining > SIMULATED_SECS {
                remaining - SIMULATED_SECS
            } else {
                1
            };
            self.now = self.now + SECOND * u32::try_from(step).unwrap();
            remaining -= step;
            self.tick(step);
        }
    }

    fn tick(&mut self, seconds: u64) {
        self.leader.handle_clock(self.now, self.now);
        self.count_requests(seconds);

        let reachable: Vec<NodeId> =
            self.state.nodes.keys().filter(|node| !self.unreachable.contains(node)).copied().collect();
        if seconds > 1 {
            reachable.iter().for_each(|node| self.leader.handle_contact(*node, self.now));
        }
        for node in reachable {
            let report = self.report(node);
            self.leader.handle_report(node, report, self.now);
        }

        self.leader.handle_timeout(self.now);
        while let Some(action) = self.leader.poll_action() {
            let LeaderAction::Propose(command) = action else { continue };
            self.apply_by(Actor::Orca, command);
            self.leader.handle_proposed(self.now);
        }
    }

    fn count_requests(&mut self, seconds: u64) {
        for (name, load) in &self.load {
            let serving =
                self.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
            let Some(revision) = serving.map(|(_, placement)| placement.revision).min() else { continue };
            let Some((_, requests, errors)) = load.iter().rev().find(|(from, ..)| *from <= revision) else { continue };
            let counters: &mut Counters =
                self.traffic.entry(name.clone()).or_default().revisions.entry(revision).or_default();
            counters.requests += requests * seconds;
            counters.statuses[1] += (requests - errors) * seconds;
            counters.statuses[4] += errors * seconds;
        }
    }

    fn report(&self, node: NodeId) -> NodeReport {
        let mut observed = self.observed.get(&node).cloned().unwrap_or_default();
        observed.at = self.now;
        observed.traffic.at = self.now;
        if let Some(sent) = self.leader.sent_versions().get(&node) {
            observed.acknowledged = *sent;
        }

        if node == NodeId(1) {
            observed.traffic.services =
                self.traffic.iter().map(|(name, traffic)| (name.clone(), Arc::new(traffic.clone()))).collect();
        }
        let placed = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
        observed.replicas = placed.map(|(id, placement)| (*id, Arc::new(self.replica(*id, placement)))).collect();
        observed
    }

    fn replica(&self, id: ReplicaId, placement: &orca_model::state::Placement) -> ReplicaReport {
        let behaviors = self.behaviors.get(&placement.service);
        let behavior =
            behaviors.and_then(|behaviors| behaviors.iter().rev().find(|(from, _)| *from <= placement.revision));
        let behavior = behavior.map_or(Behavior::Healthy, |(_, behavior)| behavior.clone());
        let port = self.state.services.get(&placement.service).and_then(|deployed| deployed.spec().port);

        let mut report = ReplicaReport {
            service: placement.service.clone(),
            revision: placement.revision,
            phase: Phase::Ready,
            since: placement.since,
            address: Some(([172, 18, 0, 2], port.unwrap_or(1)).into()),
            digest: Some(format!("sha256:{}", "1".repeat(64))),
            restarts: 0,
            failures: 0,
            last_exit: None,
            current_error: None,
            usage: ReplicaUsage { memory: Memory(100 << 20), cpu: Cpu(50) },
            pulled: None,
            pulling: None,
            registry_error: None,
            ready_after_ms: Some(900),
            start_period_ms: None,
            is_probe_unconfirmed: false,
            postgres: None,
            runs: SortedMap::new(),
            has_confirmed_port: false,
        };

        let is_one_off = match placement.state {
            PlacementState::Stop { .. } => return ReplicaReport { phase: Phase::Gone, ..report },
            PlacementState::Prepare => return ReplicaReport { phase: Phase::Prepared, ..report },
            PlacementState::Drain { .. } | PlacementState::Serve | PlacementState::Standby => false,
            PlacementState::RunOnce { .. } => true,
        };

        let error = |cause| Some(ReplicaError { at: self.now, cause, retry_at: None });
        match behavior {
            Behavior::Healthy if is_one_off => {
                report.phase = Phase::Ended;
                report.last_exit = Some(Exit { at: placement.since + SECOND, ..exit(0, &[]) });
            }
            Behavior::Healthy => {}
            Behavior::CannotStart(cause) => (report.phase, report.current_error) = (Phase::BackOff, error(cause)),
            Behavior::Unready(cause) => (report.phase, report.current_error) = (Phase::Starting, error(cause)),
            Behavior::Exits(exit) if is_one_off => {
                report.phase = Phase::Ended;
                report.last_exit = Some(Exit { at: placement.since + SECOND, ..exit });
            }
            Behavior::Exits(exit) => {
                // The delay doubles each time.
                let age = self.now.since(placement.since).as_secs();
                let tries = (age / 5 + 1).ilog2();
                let last = placement.since + Duration::from_secs(5 * ((1 << tries) - 1) + 1);
                (report.failures, report.restarts) = (tries + 1, tries);
                report.last_exit = Some(Exit { at: last, ..exit });
                (report.phase, report.current_error) = (Phase::BackOff, error(Cause::Exited));
            }
            Behavior::Restarted(exit) => {
                report.restarts = 1;
                report.last_exit = Some(Exit { at: self.now - SECOND * 60, ..exit });
            }
        }
        let _ = id;
        report
    }

    fn view(&self) -> View<'_> {
        View {
            state: &self.state,
            inventory: self.leader.inventory(),
            sent_versions: self.leader.sent_versions(),
            recent_traffic: self.leader.recent_traffic().as_ref(),
            now: self.now,
        }
    }

    pub fn evaluate(&self, scope: Scope<'_>) -> Evaluation {
        let logs = self.lines.iter().map(|(replica, lines)| (*replica, condense(lines.clone()).into())).collect();
        health::evaluate(&Inputs {
            view: self.view(),
            waiting: self.leader.waiting(),
            scope,
            replication: None,
            disk: &DiskProbe::Responds,
            supplied_certificates: &SortedMap::new(),
            logs: &logs,
        })
    }

    /// The current input of `orca ask`.
    pub fn facts(&self) -> Facts {
        Facts::of(self.view(), self.leader.waiting(), self.evaluate(Scope::Cluster), |_| true)
    }
}
