//! A seeded simulation: state machines, network, runtimes, proxies and faults under one clock and one random number
//! generator. It checks every invariant after each step until it is stopped, and the same seed gives the same run.
//!
//! Raft is not simulated, because control/ tests the real one. The log here is a list that proposals reach after a
//! delay, or never if leadership is lost meanwhile.

use orca_cluster::apply::Apply as _;
pub mod autoscale;
pub mod gpus;
pub mod invariant;
pub mod links;
pub mod renames;
pub mod rollouts;
pub mod runtime;
pub mod storage;
pub mod workload;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::inventory::Restart;
use orca_cluster::leader::{Leader, LeaderAction};
use orca_cluster::plan::rebalance;
use orca_cluster::reconciler::{ActionId, ActionResult, Condition, DiscoveredReplica, Reconciler, RuntimeEvent, Task};
use orca_cluster::view::View;
use orca_diagnose::why::explain_failure;
use orca_model::command::{Applied, Command, Entry, NewNode, requirement};
use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::event::Actor;
use orca_model::gpu::Gpu;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::peers::PeerLink;
use orca_model::report::replica::{Engine, HostFacts, Observed};
use orca_model::report::traffic::Traffic;
use orca_model::resource::{Cpu, Memory};
use orca_model::route::Tables;
use orca_model::secret::{Opaque, SealingPublicKey};
use orca_model::spec::Deploy;
use orca_model::state::{Availability, PlacementState, State};
use orca_model::status::rebalance::Rebalance;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::scan::VolumeReport;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use self::runtime::Runtime;

/// Which faults may occur, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Faults {
    /// The leader loses its term, and another takes over later.
    pub leaders: bool,
    /// Agents are killed and come back from their checkpoint.
    pub agents: bool,
    /// Whole hosts lose power.
    pub hosts: bool,
    /// Containers are killed or removed externally.
    pub containers: bool,
    /// Nodes are temporarily cut off from the leader, sometimes long enough to be declared dead.
    pub network: bool,
    /// Docker is unresponsive for a while, and cannot inspect some containers for longer.
    pub engines: bool,
    /// A node temporarily cannot write its checkpoint. It accepts no new desired state and keeps running on the
    /// previous one.
    pub disks: bool,
    /// The wall clocks of all machines are changed, and some were wrong at boot.
    pub clocks: bool,
}

/// One world.
#[derive(Debug)]
pub struct World {
    pub seed: u64,
    /// The value of `--workload` that replays it.
    workload: &'static str,
    /// The monotonic time.
    pub now: Timestamp,
    /// The offset of all machines' wall clocks.
    clock_ahead_secs: i64,
    pub rng: StdRng,
    pub faults: Faults,
    /// Boxed, because otherwise every moved entry would be as large as the largest variant.
    queue: BTreeMap<(Timestamp, u64), Box<Happening>>,
    queued: u64,
    pub state: Arc<State>,
    pub log: Vec<Entry>,
    term: u64,
    pub leader: Option<Leader>,
    /// Takes effect at the next election.
    pub default_min_healthy: Duration,
    /// When the leader is woken next. It has one timer, as in its driver: a newer time replaces an older.
    leader_wakes: Option<Timestamp>,
    pub nodes: BTreeMap<NodeId, Node>,
    pub invariants: invariant::Ledger,
    /// The event history, newest last. Printed on failure.
    pub story: Vec<String>,
}

/// A machine: its agent, and the state that survives the agent.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    /// How many milliseconds its monotonic clock is ahead of the leader's.
    ahead: i64,
    /// The labels set by the operator.
    pub labels: BTreeMap<String, String>,
    pub gpus: Vec<Gpu>,
    /// The newest cluster version that its binary supports.
    supports: ClusterVersion,
    /// When it announced a restart, until its next agent starts.
    restarting: Option<Restart>,
    /// Its last contact with a control node, with or without a report.
    contact: Option<Timestamp>,
    pub runtime: Runtime,
    checkpoint: Option<DesiredState>,
    /// When its agent, and with it its proxy, was started last.
    started: Timestamp,
    /// Counts restarts, so that events for an earlier incarnation are dropped.
    life: u64,
    pub state_machine: Option<Reconciler>,
    /// When it is woken next.
    wakes: Option<Timestamp>,
    /// The tables in use by the proxy, which restarts with the agent and starts from the checkpoint.
    pub tables: Arc<Tables>,
    /// The tables that the proxy is about to use.
    applying: Arc<Tables>,
    pub cut_off: bool,
    /// Its probe results. Only the `links` workload simulates the mesh.
    peers: Vec<PeerLink>,
    disk_full: bool,
    attached: u64,
    /// The arrival times of the last report and the last desired state, because a stream preserves order.
    report_arrives: Timestamp,
    desired_state_arrives: Timestamp,
    /// The last report, with which the next one shares its unchanged parts.
    said: Option<Observed>,
    /// The last desired state that this term's leader sent to this incarnation of the agent and that was not lost, and
    /// the result of such desired states at the agent.
    told: Option<(u64, u64, DesiredState)>,
    heard: Option<DesiredState>,
}

/// A desired state as it is sent.
#[derive(Debug)]
enum Told {
    Whole(Box<DesiredState>),
    Changes(Box<DesiredStateDelta>),
}

#[derive(Debug)]
enum Happening {
    Commit {
        term: u64,
        command: Command,
    },
    Elect,
    LeaderWakes {
        term: u64,
    },
    /// Without a report, this is only a heartbeat.
    Report {
        term: u64,
        node: NodeId,
        observed: Option<Box<Observed>>,
    },
    Told {
        node: NodeId,
        life: u64,
        told: Told,
    },
    Goal {
        node: NodeId,
        life: u64,
        desired: Box<DesiredState>,
    },
    AgentStarts {
        node: NodeId,
    },
    AgentWakes {
        node: NodeId,
        life: u64,
    },
    AgentReports {
        node: NodeId,
        life: u64,
    },
    Finished {
        node: NodeId,
        life: u64,
        id: ActionId,
        finished: ActionResult,
    },
    Seen {
        node: NodeId,
        life: u64,
        seen: RuntimeEvent,
    },
    Scanned {
        node: NodeId,
        life: u64,
        report: Option<Box<VolumeReport>>,
    },
    Looks {
        node: NodeId,
        life: u64,
        replica: ReplicaId,
    },
    Runtime {
        node: NodeId,
        event: runtime::Event,
    },
    Heal {
        node: NodeId,
    },
    EngineBack {
        node: NodeId,
    },
    DiskFree {
        node: NodeId,
    },
    Requests,
    Workload,
    Fault,
}

impl Happening {
    /// Most events start or finish requests. They change neither the state, the tables nor the containers, so the
    /// invariants on those need no new check.
    fn is_traffic(&self) -> bool {
        matches!(self, Happening::Requests | Happening::Runtime { event: runtime::Event::RequestEnds { .. }, .. })
    }
}

/// The parameters of a world, such as its seed and number of nodes.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub seed: u64,
    pub nodes: u64,
    pub faults: Faults,
}

const START: Timestamp = Timestamp(1_700_000_000_000);
/// The retry delay, in milliseconds, for a desired state that could not be persisted.
const DESIRED_STATE_RETRY: u64 = 500;
/// The duration of a scan of a node's volumes.
const SCAN_MILLIS: u64 = 4;

impl World {
    pub fn new(setup: Setup) -> World {
        World::at_version(setup, ClusterVersion::NEWEST)
    }

    /// A cluster whose nodes all run a release of this version.
    pub fn at_version(setup: Setup, version: ClusterVersion) -> World {
        let Setup { seed, nodes, faults } = setup;
        let mut world = World {
            seed,
            workload: "general",
            now: START,
            clock_ahead_secs: 0,
            rng: StdRng::seed_from_u64(seed),
            faults,
            queue: BTreeMap::new(),
            queued: 0,
            state: Arc::default(),
            log: Vec::new(),
            term: 0,
            leader: None,
            default_min_healthy: Deploy::MIN_HEALTHY,
            leader_wakes: None,
            nodes: BTreeMap::new(),
            invariants: invariant::Ledger::default(),
            story: Vec::new(),
        };
        for number in 1..=nodes {
            let name = format!("n{number}");
            let node =
                NewNode::server(name.clone(), format!("10.0.0.{number}:6880"), SealingPublicKey(Opaque(Vec::new())));
            world.commit(Command::Admit(node), Actor::Orca);
            let id = NodeId(world.log.len() as u64);
            let ahead = match faults.clocks {
                true => [0, 0, 90_000, 3_600_000, -3_600_000][world.rng.random_range(0..5)],
                false => 0,
            };
            let node = Node {
                id,
                name,
                ahead,
                labels: BTreeMap::new(),
                gpus: Vec::new(),
                supports: version,
                restarting: None,
                contact: None,
                runtime: Runtime::default(),
                checkpoint: None,
                started: local(START, ahead),
                life: 0,
                state_machine: None,
                wakes: None,
                tables: Arc::default(),
                applying: Arc::default(),
                cut_off: false,
                peers: Vec::new(),
                disk_full: false,
                attached: 0,
                report_arrives: START,
                desired_state_arrives: START,
                said: None,
                told: None,
                heard: None,
            };
            world.nodes.insert(id, node);
            world.at(0, Happening::AgentStarts { node: id });
        }
        world.commit(workload::data_key(&world), Actor::Orca);
        world.commit(workload::set_secret(&world), Actor::Orca);
        world.commit(Command::RaiseVersion { parent: world.state.generation, to: version }, Actor::Orca);
        world.at(0, Happening::Elect);
        world.at(50, Happening::Requests);
        world
    }

    /// Enables random user commands and random faults.
    pub fn let_loose(&mut self) {
        self.at(100, Happening::Workload);
        self.at(1_000, Happening::Fault);
    }

    /// Advances time and processes the events that are due.
    pub fn advance(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some(entry) = self.queue.first_entry() {
            let (at, _) = *entry.key();
            if at > until {
                break;
            }
            let happening = *entry.remove();
            self.now = self.now.max(at);
            let is_traffic = happening.is_traffic();
            self.happen(happening);

            invariant::drained::note(self);
            if !is_traffic {
                self.check();
            }
        }
        self.now = until;
    }

    /// Advances time until the world is idle. Returns false if that takes longer than `longest`.
    pub fn settle(&mut self, longest: Duration) -> bool {
        let until = self.now + longest;
        let mut quiet_since = self.now;
        // The timeout of a replica starts when a long pull has ended and its container exists.
        let containers = |world: &World| world.nodes.values().map(|node| node.runtime.containers.len()).sum::<usize>();
        let mut last = (self.state.generation, self.desired_sender(), containers(self));
        while self.now < until {
            self.advance(Duration::from_millis(500));
            let now = (self.state.generation, self.desired_sender(), containers(self));
            let away = |node: &Node| {
                node.cut_off || node.state_machine.is_none() || node.runtime.engine_down || node.disk_full
            };
            if now != last || self.nodes.values().any(away) {
                last = now;
                quiet_since = self.now;
            }
            // Longer than any backoff that can make progress, and than completing a receipt.
            if self.now.since(quiet_since) >= Duration::from_secs(40) && self.leader.is_some() {
                return true;
            }
        }
        false
    }

    fn desired_sender(&self) -> u64 {
        self.leader
            .as_ref()
            .map_or(0, |leader| leader.sent().values().map(|(number, _)| number.count).max().unwrap_or(0))
    }

    /// Each running container of the service writes a row.
    pub fn write_rows(&mut self, service: &ServiceName) {
        invariant::data::write(self, service);
    }

    /// Submits a user's command to the leader and returns the result immediately.
    pub fn command(&mut self, command: Command) -> Applied {
        self.tell(format!("person: {command:?}").chars().take(300).collect());
        let actor = Actor::Token { id: "t".to_owned(), name: "ops".to_owned() };
        invariant::data::note_command(self, &command);
        let applied = self.commit(command, actor);
        self.told_state();
        applied
    }

    fn commit(&mut self, command: Command, actor: Actor) -> Applied {
        if let Err(error) = requirement::command(&command).check(self.state.version) {
            self.broken(&format!("a command was proposed too early: {error}"));
        }
        let entry = Entry { at: self.now, actor, source: None, command };
        let mut state = State::clone(&self.state);
        self.log.push(entry.clone());
        if let Command::Adopt { steps, .. } = &entry.command {
            self.tell(format!("the leader: {steps:?}").chars().take(300).collect());
        }
        let applied = state.apply(self.log.len() as u64, entry);
        state.invariants();
        let before = std::mem::replace(&mut self.state, Arc::new(state));
        if matches!(applied, Applied::Done { .. }) {
            invariant::intent::check_entry(self, &before);
            invariant::verified::check(self, &before);
        }
        invariant::schedule::check_skipped(self);
        applied
    }

    fn told_state(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.handle_state(Arc::clone(&self.state), self.now);
        }
        self.run_leader();
    }

    fn at(&mut self, millis: u64, happening: Happening) {
        self.queued += 1;
        self.queue.insert((self.now + Duration::from_millis(millis), self.queued), Box::new(happening));
    }

    pub fn tell(&mut self, line: String) {
        let since = self.now.since(START);
        let mut text = String::new();
        let _ = write!(text, "{:>9.3} {line}", since.as_secs_f64());
        self.story.push(text);
        if self.story.len() > 2_000 {
            self.story.drain(..1_000);
        }
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Commit { term, command } => self.commit_arrives(term, command),
            Happening::Elect => self.elect(),
            Happening::LeaderWakes { term } => {
                if self.term == term
                    && self.leader_wakes == Some(self.now)
                    && let Some(leader) = &mut self.leader
                {
                    self.leader_wakes = None;
                    leader.handle_timeout(self.now);
                    self.run_leader();
                }
            }
            Happening::Report { term, node: id, observed } => {
                let now = self.now;
                let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.cut_off) else { return };
                node.contact = Some(now);
                if let Some(leader) = &mut self.leader {
                    match observed.filter(|_| self.term == term) {
                        Some(observed) => leader.handle_report(id, *observed, now),
                        None => leader.handle_contact(id, now),
                    }
                    self.run_leader();
                }
            }
            Happening::Told { node, life, told } => {
                let Some(hearing) = self.nodes.get_mut(&node).filter(|node| node.life == life) else { return };
                let desired = match told {
                    Told::Whole(desired) => *desired,
                    Told::Changes(changes) => {
                        let mut desired = hearing.heard.take().expect("the first goal of a session is whole");
                        assert!(changes.apply_to(&mut desired), "{node} was told changes of a goal that it has not");
                        desired
                    }
                };
                hearing.heard = Some(desired.clone());
                self.happen(Happening::Goal { node, life, desired: Box::new(desired) });
            }
            Happening::Goal { node, life, desired } => {
                if self.nodes.get(&node).is_some_and(|node| node.disk_full) {
                    self.at(DESIRED_STATE_RETRY, Happening::Goal { node, life, desired });
                    return;
                }
                self.with_state_machine(node, life, |state_machine, now| {
                    state_machine.handle_desired_state(*desired, now)
                });
            }
            Happening::AgentStarts { node } => self.start_agent(node),
            Happening::AgentWakes { node, life } => {
                let now = self.now;
                let is_due = |node: &&mut Node| node.life == life && node.wakes == Some(node.local(now));
                let Some(due) = self.nodes.get_mut(&node).filter(is_due) else { return };
                due.wakes = None;
                let mut overdue = None;
                self.with_state_machine(node, life, |state_machine, now| {
                    state_machine.handle_timeout(now);
                    overdue = state_machine.poll_timeout().filter(|(at, _)| *at <= now);
                    false
                });
                if let Some((_, why)) = overdue {
                    self.broken(&format!("{node} wants to be woken again for what is past: {why}"));
                }
            }
            Happening::AgentReports { node, life } => self.report(node, life),
            Happening::Finished { node, life, id, finished } => {
                if let ActionResult::Applied { number, .. } = &finished
                    && let Some(node) = self.nodes.get_mut(&node)
                    && node.life == life
                    && node.applying.number == *number
                {
                    // These tables take effect even if a newer desired state has arrived meanwhile.
                    node.tables = Arc::clone(&node.applying);
                }
                self.with_state_machine(node, life, |state_machine, now| {
                    state_machine.handle_finished(id, finished, now);
                    false
                });
            }
            Happening::Seen { node, life, seen } => {
                self.with_state_machine(node, life, |state_machine, now| {
                    state_machine.handle_seen(seen, now);
                    false
                });
            }
            Happening::Scanned { node, life, report } => {
                self.with_state_machine(node, life, |state_machine, now| {
                    state_machine.handle_scan(report.map(|report| *report), now);
                    false
                });
            }
            Happening::Looks { node, life, replica } => self.looks(node, life, replica),
            Happening::Runtime { node, event } => self.runtime_event(node, event),
            Happening::Heal { node } => self.heal(node),
            Happening::EngineBack { node } => self.engine_back(node),
            Happening::DiskFree { node } => self.disk_free(node),
            Happening::Requests => self.requests(),
            Happening::Workload => {
                if let Some(pause) = workload::act(self) {
                    self.at(pause, Happening::Workload);
                }
            }
            Happening::Fault => self.fault(),
        }
    }

    fn commit_arrives(&mut self, term: u64, command: Command) {
        // A proposal of a lost term was either replicated in time or not.
        if term != self.term && self.rng.random_bool(0.5) {
            return;
        }
        self.commit(command, Actor::Orca);
        if let Some(leader) = &mut self.leader {
            leader.handle_state(Arc::clone(&self.state), self.now);
            if term == self.term {
                leader.handle_proposed(self.now);
            }
        }
        self.run_leader();
    }

    /// The wall-clock time of all machines.
    pub fn wall(&self) -> Timestamp {
        Timestamp(self.now.0.saturating_add_signed(self.clock_ahead_secs * 1000))
    }

    /// Shifts the wall clocks of all machines.
    pub fn set_clock(&mut self, by_secs: i64) {
        self.clock_ahead_secs += by_secs;
        let (wall, now) = (self.wall(), self.now);
        self.tell(format!("the clock is set to {}", wall.to_minute()));
        // A time that the clock reaches again is due again.
        self.invariants.runs.retain(|(.., due), _| *due <= wall);
        if let Some(leader) = &mut self.leader {
            leader.handle_clock(wall, now);
        }
        for node in self.nodes.values_mut() {
            let now = node.local(now);
            if let Some(state_machine) = &mut node.state_machine {
                state_machine.handle_clock(wall, now);
            }
        }
        // A driver is woken by reports all the time.
        if let Some(leader) = &mut self.leader {
            leader.handle_timeout(now);
        }
        self.run_leader();
    }

    fn elect(&mut self) {
        self.term += 1;
        self.tell(format!("leader of term {}", self.term));
        let mut leader = Leader::new(self.term, Arc::clone(&self.state), self.now, explain_failure);
        leader.set_default_min_healthy(self.default_min_healthy);
        leader.handle_clock(self.wall(), self.now);
        // Agents follow every control node.
        for node in self.nodes.values() {
            node.contact.into_iter().for_each(|at| leader.handle_contact(node.id, at));
        }
        self.leader = Some(leader);
        self.leader_wakes = None;
        self.tell_restarts();
        self.run_leader();
    }

    fn run_leader(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let mut orders = Vec::new();
        while let Some(order) = leader.poll_order() {
            orders.push(order);
        }
        let wake = leader.poll_timeout(self.now);
        invariant::first_judgement::check(self, orders.len());
        for order in orders {
            match order {
                LeaderAction::Propose(command) => {
                    invariant::availability::check(self, &command);
                    invariant::served::check_drains(self, &command);
                    invariant::drained::note_unserved(self, &command);
                    invariant::rebalanced::check_order(self, &command);
                    let (term, delay) = (self.term, self.rng.random_range(1..30));
                    self.at(delay, Happening::Commit { term, command });
                }
                LeaderAction::SendDesiredState(id, desired) => {
                    let (now, term) = (self.now, self.term);
                    let Some(node) = self.nodes.get_mut(&id) else { continue };
                    if node.cut_off {
                        // This closes its session, and the next one starts with a full desired state.
                        node.told = None;
                        continue;
                    }
                    let session = (term, node.life);
                    let before = node.told.take().filter(|(term, life, _)| (*term, *life) == session);
                    let told = match before {
                        Some((_, _, before)) => Told::Changes(Box::new(DesiredStateDelta::between(&before, &desired))),
                        None => Told::Whole(desired.clone()),
                    };
                    node.told = Some((term, node.life, *desired));
                    let arrives =
                        (now + Duration::from_millis(self.rng.random_range(1..20))).max(node.desired_state_arrives);
                    node.desired_state_arrives = arrives;
                    let (life, delay) = (node.life, arrives.since(now).as_millis() as u64);
                    self.at(delay, Happening::Told { node: id, life, told });
                }
            }
        }
        let wake = wake.map(|(at, _)| at.max(self.now + Duration::from_millis(1)));
        if wake != self.leader_wakes {
            self.leader_wakes = wake;
            if let Some(at) = wake {
                let term = self.term;
                self.at(at.since(self.now).as_millis() as u64, Happening::LeaderWakes { term });
            }
        }
    }

    fn start_agent(&mut self, id: NodeId) {
        let (now, wall) = (self.now, self.wall());
        // It may have lost power twice before it came back.
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.state_machine.is_none()) else { return };
        let now = node.local(now);
        node.life += 1;
        node.started = now;
        let checkpoint = node.checkpoint.clone();
        // The node gets the checkpoint's tables once the engine has reported the containers' current addresses.
        node.tables = Arc::default();
        let mut state_machine = Reconciler::new(checkpoint, now);
        state_machine.handle_clock(wall, now);
        node.state_machine = Some(state_machine);
        node.wakes = None;
        let life = node.life;
        let engine_down = node.runtime.engine_down;
        if node.restarting.take().is_some() {
            // The session that completes the restart also counts as contact.
            node.contact = Some(self.now);
            if let Some(leader) = &mut self.leader {
                leader.handle_contact(id, self.now);
            }
            self.tell_restarts();
        }
        self.tell(format!("agent of {id} starts"));
        if engine_down {
            self.adopt_running(id);
        } else {
            self.list(id, 20);
        }
        self.at(5, Happening::AgentReports { node: id, life });
        self.run_state_machine(id);
    }

    fn with_state_machine(&mut self, id: NodeId, life: u64, drive: impl FnOnce(&mut Reconciler, Timestamp) -> bool) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.life != life {
            return;
        }
        let now = node.local(now);
        let Some(state_machine) = &mut node.state_machine else { return };
        let before = state_machine.desired().number;
        if drive(state_machine, now) {
            node.checkpoint = Some(state_machine.desired().clone());
        }
        state_machine.invariants();
        let after = state_machine.desired().number;
        invariant::generation::check(self, id, before, after);
        self.run_state_machine(id);
    }

    fn run_state_machine(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let now = node.local(now);
        let Some(state_machine) = &mut node.state_machine else { return };
        let life = node.life;
        let mut actions = Vec::new();
        while let Some(action) = state_machine.poll_action() {
            actions.push(action);
        }
        let wake = state_machine.poll_timeout().map(|(at, _)| at.max(now + Duration::from_millis(1)));
        let rearmed = wake != node.wakes;
        node.wakes = wake;
        let changed = state_machine.take_changed();
        let scan = state_machine.poll_scan(now);
        invariant::busy::check(self, id, actions.len());
        for action in actions {
            invariant::drained::check(self, id, &action.task);
            invariant::schedule::check(self, id, &action.task);
            let Some(node) = self.nodes.get_mut(&id) else { return };
            if let Task::Apply { tables, .. } = &action.task {
                node.applying = Arc::clone(tables);
            }
            let done = node.runtime.carry_out(&action.task, now, &mut self.rng);
            invariant::data::check_task(self, id, &action.task);
            for (millis, event) in done.events {
                self.at(millis, Happening::Runtime { node: id, event });
            }
            let finished = done.finished;
            self.at(done.millis, Happening::Finished { node: id, life, id: action.id, finished });
        }
        if let Some((desired, node)) = scan.zip(self.nodes.get_mut(&id)) {
            let report = (!node.runtime.engine_down).then(|| Box::new(node.runtime.storage.scan(&desired)));
            self.at(SCAN_MILLIS, Happening::Scanned { node: id, life, report });
            invariant::data::check_deletions(self, id);
        }
        if rearmed && let Some(at) = wake {
            self.at(at.since(now).as_millis() as u64, Happening::AgentWakes { node: id, life });
        }
        if changed {
            self.send_report(id);
        }
    }

    fn report(&mut self, id: NodeId, life: u64) {
        let Some(node) = self.nodes.get(&id) else { return };
        if node.life != life {
            return;
        }
        let Some(state_machine) = &node.state_machine else { return };
        let interval = state_machine.report_interval().as_millis() as u64;
        self.send_report(id);
        // A scan may be due.
        self.run_state_machine(id);
        self.at(interval, Happening::AgentReports { node: id, life });
    }

    fn send_report(&mut self, id: NodeId) {
        let (sent, term) = (self.now, self.term);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let now = node.local(sent);
        let Some(state_machine) = &node.state_machine else { return };
        if node.cut_off {
            return;
        }
        if !state_machine.is_oriented(now) {
            self.at(5, Happening::Report { term, node: id, observed: None });
            return;
        }
        let (replicas, acknowledged) = state_machine.observed();
        let (services, in_flight) = (node.runtime.counted(), node.runtime.in_flight());
        let traffic = Traffic { at: now, started: node.started, gaps: 0, services, in_flight, ..Traffic::default() };
        let facts = HostFacts {
            architecture: if node.name == "n2" { "arm64" } else { "amd64" }.to_owned(),
            memory: Memory(8 << 30),
            cpu: Cpu(8_000),
            containers: match node.runtime.engine_down {
                false => Engine::Ready { version: "sim".to_owned() },
                true => Engine::Unreachable { reason: "connection refused".to_owned() },
            },
            labels: node.labels.clone(),
            gpus: node.gpus.clone(),
            cluster_version_max: node.supports,
            mesh: (!node.peers.is_empty()).then(|| links::mesh_address(id)),
            peers: node.peers.clone(),
            ..HostFacts::default()
        };
        // The first report of a session, or to a new leader, makes the leader resend the desired state.
        let fresh = node.attached != term * 1_000_000 + node.life;
        node.attached = term * 1_000_000 + node.life;
        if fresh {
            node.told = None;
        }
        if fresh && let Some(leader) = &mut self.leader {
            leader.handle_connected(id);
        }
        let mut observed = Observed {
            at: now,
            symptoms: None,
            replicas,
            acknowledged,
            traffic,
            facts,
            volumes: state_machine.volumes(),
        };
        if let Some(before) = &node.said {
            observed.share(before);
        }
        node.said = Some(observed.clone());
        let observed = Some(Box::new(observed));
        let arrives = (sent + Duration::from_millis(self.rng.random_range(1..20))).max(node.report_arrives);
        node.report_arrives = arrives;
        let delay = arrives.since(sent).as_millis() as u64;
        self.at(delay, Happening::Report { term, node: id, observed });
    }

    fn runtime_event(&mut self, id: NodeId, event: runtime::Event) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let (life, now) = (node.life, node.local(now));
        if let Some(seen) = node.runtime.happens(event, now) {
            self.at(2, Happening::Seen { node: id, life, seen });
        }
    }

    /// Every node opens a pooled connection to each replica of a service.
    pub fn connect(&mut self, service: &ServiceName) {
        for node in self.nodes.values_mut().filter(|node| node.state_machine.is_some()) {
            for backend in node.tables.services.get(service).iter().flat_map(|upstream| &upstream.backends) {
                *node.runtime.connections.entry(backend.replica).or_default() += 1;
            }
        }
    }

    fn close_connections_of_exited(&mut self) {
        if self.nodes.values().all(|node| node.runtime.connections.is_empty()) {
            return;
        }
        let containers = self.nodes.values().flat_map(|node| &node.runtime.containers);
        let running: Vec<ReplicaId> =
            containers.filter(|(_, container)| container.running.is_some()).map(|(id, _)| *id).collect();
        for node in self.nodes.values_mut() {
            node.runtime.connections.retain(|replica, _| running.contains(replica));
        }
    }

    /// Every proxy gets some requests.
    fn requests(&mut self) {
        self.close_connections_of_exited();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            if node.state_machine.is_none() {
                continue;
            }
            let tables = Arc::clone(&node.tables);
            let mut begun = Vec::new();
            for (service, upstream) in &tables.services {
                if upstream.backends.is_empty() || !self.rng.random_bool(0.6) {
                    continue;
                }
                let backend = &upstream.backends[self.rng.random_range(0..upstream.backends.len())];
                let millis = match self.rng.random_range(0..40) {
                    0 => 8_000,
                    1..4 => 900,
                    _ => 30,
                };
                if invariant::reached::check(self, id, service, backend) {
                    begun.push((service.clone(), backend.replica, backend.revision, millis));
                }
            }
            for (service, replica, revision, millis) in begun {
                let errs = self.nodes.values().any(|node| node.runtime.errs(replica));
                if let Some(node) = self.nodes.get_mut(&id) {
                    let request = node.runtime.begin_request(service, replica, revision, errs);
                    self.at(millis, Happening::Runtime { node: id, event: request });
                }
            }
        }
        self.at(100, Happening::Requests);
    }

    fn fault(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..9) {
            0 if self.faults.leaders => {
                self.tell("the leader is lost".to_owned());
                self.leader = None;
                let delay = self.rng.random_range(300..3_000);
                self.at(delay, Happening::Elect);
            }
            1 if self.faults.agents => self.kill_agent(id),
            2 if self.faults.hosts => {
                self.tell(format!("{id} loses power"));
                let now = self.now;
                if let Some(node) = self.nodes.get_mut(&id) {
                    let now = node.local(now);
                    node.runtime.power_cut(now);
                    node.state_machine = None;
                    node.life += 1;
                }
                let longest = if self.rng.random_bool(0.2) { 60_000 } else { 8_000 };
                let delay = self.rng.random_range(1_000..longest);
                self.at(delay, Happening::AgentStarts { node: id });
            }
            3 if self.faults.containers => {
                let pick = self.rng.random::<u64>();
                if let Some((replica, event)) = self.nodes.get(&id).and_then(|node| node.runtime.victim(pick)) {
                    self.tell(format!("someone kills {replica} on {id}"));
                    self.at(0, Happening::Runtime { node: id, event });
                }
            }
            4 if self.faults.network => {
                self.cut_off(id);
                let longest = if self.rng.random_bool(0.2) { 60_000 } else { 12_000 };
                let delay = self.rng.random_range(500..longest);
                self.at(delay, Happening::Heal { node: id });
            }
            5 if self.faults.engines => {
                self.engine_fails(id);
                let delay = self.rng.random_range(500..8_000);
                self.at(delay, Happening::EngineBack { node: id });
            }
            6 if self.faults.disks => {
                self.disk_full(id);
                let delay = self.rng.random_range(500..20_000);
                self.at(delay, Happening::DiskFree { node: id });
            }
            // Several nodes at the same time, possibly a majority.
            7 if self.faults.network => {
                let delay = self.rng.random_range(500..20_000);
                for id in ids {
                    if self.rng.random_bool(0.6) {
                        self.cut_off(id);
                        self.at(delay, Happening::Heal { node: id });
                    }
                }
            }
            8 if self.faults.clocks => {
                let by = self.rng.random_range(-7_200..7_200);
                self.set_clock(by);
            }
            _ => {}
        }
        if self.faults != Faults::default() {
            let pause = self.rng.random_range(500..10_000);
            self.at(pause, Happening::Fault);
        }
    }

    /// Drops all messages from and to the node.
    pub fn cut_off(&mut self, id: NodeId) {
        self.tell(format!("{id} is cut off"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.cut_off = true;
        }
    }

    pub fn heal(&mut self, id: NodeId) {
        self.tell(format!("{id} is reached again"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.cut_off = false;
            // Its session broke and the messages sent meanwhile are lost, so it reattaches.
            node.attached = 0;
        }
    }

    pub fn engine_fails(&mut self, id: NodeId) {
        self.tell(format!("the engine of {id} fails"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.runtime.engine_down = true;
        }
    }

    pub fn engine_back(&mut self, id: NodeId) {
        self.tell(format!("the engine of {id} answers again"));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.runtime.engine_down = false;
        self.list(id, 10);
    }

    /// Lists all containers of a node's engine. With engine faults, some can be inspected only later.
    fn list(&mut self, id: NodeId, millis: u64) {
        let Some(node) = self.nodes.get(&id) else { return };
        let (life, mut found) = (node.life, node.runtime.list(node.local(self.now)));
        for DiscoveredReplica { replica, condition, .. } in &mut found {
            if self.faults.engines && self.rng.random_bool(0.2) {
                self.tell(format!("the engine of {id} cannot look into {replica}"));
                let (container, reason) = (replica.to_string(), "unexpectedly nil".to_owned());
                *condition = Condition::Unreadable { container, reason };
                let delay = self.rng.random_range(100..8_000);
                self.at(delay, Happening::Looks { node: id, life, replica: *replica });
            }
        }
        self.at(millis, Happening::Seen { node: id, life, seen: RuntimeEvent::All(found) });
    }

    /// Reports the containers that the kernel shows as running while the engine is unavailable.
    fn adopt_running(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        let life = node.life;

        for found in node.runtime.list(node.local(self.now)) {
            if matches!(found.condition, Condition::Running { .. }) {
                self.at(2, Happening::Seen { node: id, life, seen: RuntimeEvent::Found(found) });
            }
        }
    }

    /// Retries a container that the engine could not inspect.
    fn looks(&mut self, id: NodeId, life: u64, replica: ReplicaId) {
        let Some(node) = self.nodes.get(&id).filter(|node| !node.runtime.engine_down) else { return };
        if let Some(found) = node.runtime.list(node.local(self.now)).into_iter().find(|found| found.replica == replica)
        {
            // The same delay as an event, so that earlier events are delivered first.
            self.at(2, Happening::Seen { node: id, life, seen: RuntimeEvent::Found(found) });
        }
    }

    pub fn disk_full(&mut self, id: NodeId) {
        self.tell(format!("{id} cannot write its ledger"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.disk_full = true;
        }
    }

    pub fn disk_free(&mut self, id: NodeId) {
        self.tell(format!("{id} can write its ledger again"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.disk_full = false;
        }
    }

    /// Replaces the leader immediately.
    pub fn change_leader(&mut self) {
        self.elect();
    }

    pub fn kill_agent(&mut self, id: NodeId) {
        self.tell(format!("agent of {id} is killed"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.state_machine = None;
            node.life += 1;
            node.runtime.proxy_lost();
        }
        let delay = self.rng.random_range(100..2_000);
        self.at(delay, Happening::AgentStarts { node: id });
    }

    /// Stops the agent after a restart notice, and starts it again after this time, with another binary if one is given.
    pub fn restart_agent(&mut self, id: NodeId, after: Duration, binary: Option<ClusterVersion>, is_handover: bool) {
        self.tell(format!("agent of {id} announces a restart and stops"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.supports = binary.unwrap_or(node.supports);
            node.restarting = Some(Restart { announced: self.now, is_handover });
            node.state_machine = None;
            node.life += 1;
            node.runtime.proxy_lost();
        }
        self.tell_restarts();
        self.run_leader();
        self.at(after.as_millis() as u64, Happening::AgentStarts { node: id });
    }

    /// Every control node gets the notices, so every leader knows them.
    fn tell_restarts(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.handle_restarts(self.nodes.values().filter_map(|node| Some((node.id, node.restarting?))).collect());
        }
    }

    pub fn kill_container(&mut self, replica: ReplicaId) {
        let on = self.nodes.iter().find_map(|(id, node)| Some((*id, node.runtime.kill(replica)?)));
        if let Some((node, event)) = on {
            self.at(0, Happening::Runtime { node, event });
        }
    }

    fn check(&mut self) {
        invariant::exclusive_volume::check(self);
        invariant::gpus::check(self);
        invariant::once::check(self);
        invariant::tables::check(self);
        invariant::served::check(self);
        invariant::intent::check_capacity(self);
        invariant::rewritten::check(self);
        invariant::routed::check(self);
    }

    /// Checks the invariants of a settled world.
    pub fn check_settled(&self) {
        invariant::same_log::check(self);
        invariant::settled::check(self);
    }

    /// Aborts the run on a violated invariant, with the history that led to it.
    pub fn broken(&self, promise: &str) -> ! {
        let story = self.story.iter().rev().take(80).rev().cloned().collect::<Vec<_>>().join("\n");
        let replay = format!("cargo xtask sim --workload {} --seed {:#x}", self.workload, self.seed);
        panic!("{promise}\n\nthe last that happened:\n{story}\n\nreplay: {replay}\n");
    }

    /// Each service in one line: `app/web v2: r4 on n1 ready, r5 on n2 starting`.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (name, deployed) in &self.state.services {
            let _ = write!(text, "{name} {}", deployed.target);
            if let Some(rollout) = &deployed.rollout {
                let back = if rollout.direction == orca_model::state::Direction::Forward { "" } else { " back" };
                let _ = write!(text, " (rolling out {}{back})", rollout.to);
            }
            let _ = write!(text, ":");
            for (at, (id, placement)) in self.state.placements_of(name).enumerate() {
                let node = self.state.nodes.get(&placement.node).map_or("?", |node| node.name.as_str());
                let phase = self
                    .nodes
                    .get(&placement.node)
                    .and_then(|node| node.state_machine.as_ref())
                    .and_then(|state_machine| Some(state_machine.observed().0.get(&id)?.phase))
                    .map_or("unheard of", orca_model::diagnosis::phase_word);
                let leaving = match placement.state {
                    PlacementState::Serve => "",
                    PlacementState::Prepare => " prepares",
                    PlacementState::Drain { .. } => " drains",
                    PlacementState::Stop { .. } => " stops",
                    PlacementState::Once { stop: false } => " runs once",
                    PlacementState::Once { stop: true } => " is to stop",
                };
                let comma = if at == 0 { "" } else { "," };
                let _ = write!(text, "{comma} {id} ({}) on {node} {phase}{leaving}", placement.revision);
            }
            text.push('\n');
        }
        text
    }

    pub fn service(&self, text: &str) -> ServiceName {
        text.parse().expect("stories name services as project/service")
    }
}

/// Runs one seed: a period with faults, one without, then convergence to the desired state. Panics with the story if an
/// invariant is violated. Each seed omits some fault classes to leave room for the others.
pub fn run_seed(seed: u64) -> World {
    let mut dice = StdRng::seed_from_u64(seed ^ 0x6f72_6361);
    let faults = Faults {
        leaders: dice.random_bool(0.5),
        agents: dice.random_bool(0.5),
        hosts: dice.random_bool(0.3),
        containers: dice.random_bool(0.5),
        network: dice.random_bool(0.4),
        engines: dice.random_bool(0.3),
        disks: dice.random_bool(0.3),
        clocks: dice.random_bool(0.2),
    };
    let nodes = dice.random_range(1..=6);
    let mut world = World::new(Setup { seed, nodes, faults });
    // Only in some seeds, so that the others settle sooner.
    if seed.is_multiple_of(4) {
        world.command(workload::deploy_job(&format!("replicas = {nodes}")));
    }
    world.let_loose();
    world.advance(Duration::from_secs(dice.random_range(20..90)));
    world.tell("the faults are over".to_owned());
    world.faults = Faults::default();
    world.end_canaries();
    world.undrain();
    if !world.settle(Duration::from_secs(900)) {
        world.broken(&format!("it does not settle:\n{}", world.describe()));
    }
    world.check_settled();
    invariant::unchanged::check(&mut world);
    invariant::emptied::check(&mut world);
    invariant::rebalanced::check(&mut world);
    world
}

/// Converts a monotonic time to a clock that is `ahead` milliseconds ahead.
fn local(now: Timestamp, ahead: i64) -> Timestamp {
    Timestamp(now.0.saturating_add_signed(ahead))
}

impl Node {
    fn local(&self, now: Timestamp) -> Timestamp {
        local(now, self.ahead)
    }
}

impl World {
    /// Returns `None` while there is no leader.
    pub fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> Option<T> {
        let (leader, recent) = (self.leader.as_ref()?, BTreeMap::new());
        let (inventory, sent) = (leader.inventory(), leader.sent());
        Some(read(View { state: &self.state, inventory, sent, recent: &recent, now: self.now }))
    }

    pub fn plan_rebalance(&self) -> Rebalance {
        self.with_view(rebalance::plan).unwrap_or_default()
    }

    /// The command that starts the present plan.
    pub fn rebalance(&self) -> Command {
        Command::Rebalance { parent: self.state.generation, targets: self.plan_rebalance().targets() }
    }

    fn undrain(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.command(Command::SetNodeDuty { node, duty: Availability::Serve });
        }
    }

    /// A canary waits for a user indefinitely, so this acts as that user.
    fn end_canaries(&mut self) {
        let names: Vec<ServiceName> = self.state.services.keys().cloned().collect();
        for service in names {
            self.command(Command::Promote { service });
        }
    }
}
