//! Simulates a whole cluster in one thread, to find bugs that need a rare order of events. The leader and the agents
//! run their real state machines. The network, the container runtimes, the proxies and the faults are simulated.
//!
//! A [`World`] has one clock, one queue of future events and one random number generator. It processes the events in
//! order, and checks the invariants between them. The same seed gives the same run, so a failure can be replayed. A
//! change to the number or the order of random draws changes the run of every seed.
//!
//! Raft is not simulated, because control/ tests the real one. The log here is a list that proposals reach after a
//! delay, or never if leadership is lost meanwhile.
//!
//! A *workload* generates the user commands of a run. An agent's *checkpoint* is the last desired state that it has
//! persisted, from which it continues after a restart. Each restart begins a new *incarnation* of the agent, as each
//! election begins a new *term* of the leader. Events carry these numbers, so that outdated ones can be recognized.

mod agent;
mod faults;
mod leader;
mod random;
mod shutdown;
mod traffic;

pub mod autoscale;
pub mod counts;
pub mod exclusive;
pub mod failover;
pub mod floating;
pub mod gpus;
pub mod hang;
pub mod invariant;
pub mod links;
pub mod operations;
pub mod postgres;
pub mod renames;
pub mod rollouts;
pub mod runtime;
pub mod sleep;
pub mod standby;
pub mod storage;
pub mod workload;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::Apply as _;
use orca_cluster::inventory::Restart;
use orca_cluster::leader::Leader;
use orca_cluster::reconciler::{ActionId, ActionResult, Reconciler, RuntimeEvent};
use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry, NewNode, requirement};
use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::event::Actor;
use orca_model::gpu::Gpu;
use orca_model::id::{Generation, NodeId, ReplicaId, ServiceName};
use orca_model::report::network::PeerPath;
use orca_model::report::peers::PeerLink;
use orca_model::report::replica::NodeReport;
use orca_model::route::Tables;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::Deploy;
use orca_model::state::{Availability, Direction, PlacementState, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::scan::VolumeReport;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use self::counts::Counts;
use self::runtime::Runtime;

/// Which faults may occur, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Faults {
    /// The leader loses its term, and another takes over later.
    pub leaders: bool,
    /// Agents are killed and come back from their checkpoint.
    pub agents: bool,
    /// Whole hosts lose power, or reboot.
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

/// A simulated cluster, with its clock and its queue of future events.
#[derive(Debug)]
pub struct World {
    pub seed: u64,
    /// The value of `cargo xtask sim --workload` that replays this run.
    workload: &'static str,
    /// The monotonic time.
    pub now: Timestamp,
    /// The offset of all machines' wall clocks.
    clock_ahead_secs: i64,
    pub rng: StdRng,
    pub faults: Faults,
    /// The future events, by their time and then by `scheduled_count`. They are boxed, because the map moves its
    /// entries and some variants are large.
    queue: BTreeMap<(Timestamp, u64), Box<SimEvent>>,
    /// The number of events scheduled so far, which orders events that are due at the same time.
    scheduled_count: u64,
    /// The cluster state that results from all entries of `log`.
    pub state: Arc<State>,
    pub log: Vec<Entry>,
    term: u64,
    /// `None` until the next election.
    pub leader: Option<Leader>,
    /// How long a new replica must stay healthy, unless its service sets that. Takes effect at the next election.
    pub default_min_healthy: Duration,
    /// When the leader is woken next. It has one timer, as in the real server: a newer time replaces an older.
    next_leader_wakeup: Option<Timestamp>,
    pub nodes: SortedMap<NodeId, Node>,
    pub invariants: invariant::Tracker,
    pub counts: Counts,
    /// The event history, newest last. Printed on failure.
    pub trace: Vec<String>,
}

/// A machine: its agent, and the state that survives the agent.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    /// How many milliseconds its monotonic clock is ahead of the leader's.
    clock_offset_millis: i64,
    /// The labels set by the operator.
    pub labels: SortedMap<String, String>,
    pub gpus: Vec<Gpu>,
    /// The newest cluster version that its binary supports.
    cluster_version_max: ClusterVersion,
    /// The restart that its agent has announced. It is cleared when the next agent starts.
    restarting: Option<Restart>,
    /// The orderly shutdown of the machine, until its next agent starts.
    shutdown: Option<shutdown::Shutdown>,
    /// Its last contact with a control node, with or without a report.
    last_contact: Option<Timestamp>,
    pub runtime: Runtime,
    checkpoint: Option<DesiredState>,
    /// When its agent, and with it its proxy, was started last.
    started: Timestamp,
    /// Counts the agent's restarts, so that events for an earlier incarnation are dropped.
    incarnation: u64,
    /// The agent's state machine. `None` while the agent is down.
    pub reconciler: Option<Reconciler>,
    /// When it is woken next.
    next_wakeup: Option<Timestamp>,
    /// The routing tables in use by the proxy, which restarts with the agent and starts from the checkpoint.
    pub tables: Arc<Tables>,
    /// The tables that the proxy is about to use.
    pending_tables: Arc<Tables>,
    /// Whether a network fault separates it from the leader.
    pub cut_off: bool,
    /// The results of its probes of other nodes. Only the `links` and `hang` workloads simulate those.
    peers: Vec<PeerLink>,
    /// Its paths to its peers. Only the `hang` workload simulates the tunnel.
    paths: SortedMap<NodeId, PeerPath>,
    /// Writes of the checkpoint fail for another reason than a full disk, so the node applies nothing.
    is_checkpoint_unwritable: bool,
    /// Identifies the agent's session with the leader by term and incarnation; 0 if there is no session.
    session_id: u64,
    /// The arrival times of the last report and the last desired state. Later messages must not arrive before them,
    /// because a real stream preserves order.
    last_report_arrival: Timestamp,
    last_desired_state_arrival: Timestamp,
    /// The term, the incarnation and the content of the last desired state that the leader sent and that was not lost.
    last_sent: Option<(u64, u64, DesiredState)>,
    /// The desired state that the agent has assembled from the leader's updates.
    last_received: Option<DesiredState>,
}

/// A desired state as it is sent.
#[derive(Debug)]
enum DesiredStateUpdate {
    Full(Box<DesiredState>),
    Delta(Box<DesiredStateDelta>),
}

/// An entry of the event queue.
#[derive(Debug)]
enum SimEvent {
    /// A proposal of the leader of `term` reaches the log.
    Commit {
        term: u64,
        command: Command,
    },
    Elect,
    LeaderWakes {
        term: u64,
    },
    /// An agent's report reaches the leader. Without `observed`, it is only a heartbeat.
    Report {
        term: u64,
        node: NodeId,
        observed: Option<Box<NodeReport>>,
    },
    /// The leader's update of the desired state reaches an agent.
    UpdateArrives {
        node: NodeId,
        incarnation: u64,
        update: DesiredStateUpdate,
    },
    /// An agent tries to persist and apply a desired state.
    ApplyDesiredState {
        node: NodeId,
        incarnation: u64,
        desired: Box<DesiredState>,
    },
    AgentStarts {
        node: NodeId,
    },
    AgentWakes {
        node: NodeId,
        incarnation: u64,
    },
    /// An agent's periodic report is due.
    AgentReports {
        node: NodeId,
        incarnation: u64,
    },
    /// An action that the reconciler has requested, such as the start of a container, ends.
    ActionFinished {
        node: NodeId,
        incarnation: u64,
        id: ActionId,
        result: ActionResult,
    },
    /// An event of the container engine reaches an agent.
    EngineEvent {
        node: NodeId,
        incarnation: u64,
        event: RuntimeEvent,
    },
    /// An agent's scan of its node's volumes ends.
    ScanFinished {
        node: NodeId,
        incarnation: u64,
        report: Option<Box<VolumeReport>>,
    },
    /// An agent retries a container that the engine could not inspect.
    RetryInspection {
        node: NodeId,
        incarnation: u64,
        replica: ReplicaId,
    },
    /// Something happens in the simulated runtime itself, such as the end of a request. It needs no running agent.
    Runtime {
        node: NodeId,
        event: runtime::Event,
    },
    /// A node that was cut off is connected again.
    Heal {
        node: NodeId,
    },
    RestoreEngine {
        node: NodeId,
    },
    FreeDisk {
        node: NodeId,
    },
    /// Clients send requests through the proxies.
    Requests,
    /// A user performs a random action.
    Workload,
    /// A random fault occurs.
    Fault,
}

impl SimEvent {
    /// Whether the event starts or finishes requests, as most do. Such an event changes neither the state, the tables
    /// nor the containers, so the invariants on those need no new check.
    fn is_traffic(&self) -> bool {
        matches!(self, SimEvent::Requests | SimEvent::Runtime { event: runtime::Event::RequestEnds { .. }, .. })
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
const DESIRED_STATE_RETRY_MILLIS: u64 = 500;
/// The closure of `with_reconciler` returns whether the agent must write its checkpoint, which only a new desired state
/// requires. All other events return this.
const CHECKPOINT_UNCHANGED: bool = false;
/// The duration of a scan of a node's volumes.
const SCAN_MILLIS: u64 = 4;
/// How often [`World::settle`] checks for progress.
const SETTLE_STEP: Duration = Duration::from_millis(500);
/// The time without progress after which a world is idle. It is longer than any backoff that can make progress, and
/// than the time to finalize a rollout's record.
const SETTLED_AFTER: Duration = Duration::from_secs(40);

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
            scheduled_count: 0,
            state: Arc::default(),
            log: Vec::new(),
            term: 0,
            leader: None,
            default_min_healthy: Deploy::MIN_HEALTHY,
            next_leader_wakeup: None,
            nodes: SortedMap::new(),
            invariants: invariant::Tracker::default(),
            counts: Counts::default(),
            trace: Vec::new(),
        };

        for number in 1..=nodes {
            let name = format!("n{number}");
            let new_node = NewNode::server(
                name.clone(),
                format!("10.0.0.{number}:6880"),
                SealingPublicKey(OpaqueBytes(Vec::new())),
            );
            world.commit(Command::Admit(new_node), Actor::Orca);

            // A node's ID is the index of the log entry that admitted it.
            let id = NodeId(world.log.len() as u64);

            // With clock faults, three in five nodes have a clock that is off by 90 seconds or by an hour.
            let clock_offset_millis =
                if faults.clocks { [0, 0, 90_000, 3_600_000, -3_600_000][world.rng.random_range(0..5)] } else { 0 };
            let node = Node::new(id, name, clock_offset_millis, version);
            world.nodes.insert(id, node);
            world.schedule(0, SimEvent::AgentStarts { node: id });
        }

        // The initial state has a key for secrets, one secret, and the requested cluster version.
        world.commit(workload::data_key(&world), Actor::Orca);
        world.commit(workload::set_secret(&world), Actor::Orca);
        world.commit(Command::RaiseVersion { parent: world.state.generation, to: version }, Actor::Orca);
        world.schedule(0, SimEvent::Elect);
        world.schedule(50, SimEvent::Requests);
        world
    }

    /// Enables random user commands and random faults.
    pub fn start_random_activity(&mut self) {
        self.schedule(100, SimEvent::Workload);
        self.schedule(1_000, SimEvent::Fault);
    }

    /// Advances time and processes the events that are due.
    pub fn advance(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(entry) = self.queue.first_entry() {
            let (at, _) = *entry.key();
            if at > until {
                break;
            }

            let event = *entry.remove();
            self.now = self.now.max(at);
            let is_traffic = event.is_traffic();
            self.handle_event(event);

            invariant::drain_before_stop::record_drains(self);
            if !is_traffic {
                self.check_invariants();
            }
        }

        self.now = until;
    }

    /// Advances time until the world is idle. Returns false if that takes longer than `timeout`.
    pub fn settle(&mut self, timeout: Duration) -> bool {
        let until = self.now + timeout;
        let mut quiet_since = self.now;
        let mut last_progress = self.progress_marker();

        while self.now < until {
            self.advance(SETTLE_STEP);

            let progress = self.progress_marker();
            if progress != last_progress || self.nodes.values().any(Node::is_impaired) {
                last_progress = progress;
                quiet_since = self.now;
            }

            if self.now.since(quiet_since) < SETTLED_AFTER {
                continue;
            }

            // More changes will follow if there is no leader yet, or if it is waiting to spread a service's replicas.
            let is_leader_idle = self.leader.as_ref().is_some_and(|leader| !leader.is_spread_scheduled(self.now));
            if is_leader_idle {
                return true;
            }
        }

        false
    }

    /// A value that changes whenever the cluster makes progress. It includes the number of containers, because the
    /// timeout of a replica starts only when its container exists, which may be after a long pull.
    fn progress_marker(&self) -> (Generation, u64, usize) {
        (self.state.generation, self.newest_sent_version(), self.container_count())
    }

    fn container_count(&self) -> usize {
        self.nodes.values().map(|node| node.runtime.containers.len()).sum()
    }

    /// The highest version number of the desired states that the leader has sent.
    fn newest_sent_version(&self) -> u64 {
        let Some(leader) = &self.leader else { return 0 };
        leader.sent_versions().values().map(|(number, _)| number.count).max().unwrap_or(0)
    }

    /// Makes each running container of the service write a row of data, which the invariants then require to survive.
    pub fn write_rows(&mut self, service: &ServiceName) {
        invariant::data_safety::write(self, service);
    }

    /// Submits a user's command to the leader and returns the result immediately.
    pub fn command(&mut self, command: Command) -> CommandResult {
        self.record(format!("person: {command:?}").chars().take(300).collect());
        let actor = Actor::Token { id: "t".to_owned(), name: "ops".to_owned() };
        invariant::data_safety::record_command(self, &command);
        let applied = self.commit(command, actor);
        self.notify_leader_of_state();
        applied
    }

    /// Appends a command to the log, applies it to the state, and checks the invariants of that change.
    fn commit(&mut self, command: Command, actor: Actor) -> CommandResult {
        if let Err(error) = requirement::command(&command).check(self.state.version) {
            self.fail(&format!("a command was proposed too early: {error}"));
        }

        let entry = Entry { at: self.now, actor, source: None, command };
        let mut state = State::clone(&self.state);
        self.log.push(entry.clone());
        self.counts.log_entries += 1;
        if let Command::ApplyPlan { steps, .. } = &entry.command {
            self.record(format!("the leader: {steps:?}").chars().take(300).collect());
        }

        let applied = state.apply(self.log.len() as u64, entry);
        state.assert_invariants();
        let before = std::mem::replace(&mut self.state, Arc::new(state));
        if matches!(applied, CommandResult::Done { .. }) {
            self.counts.add_command(&self.log[self.log.len() - 1].command);
            invariant::user_intent::check_entry(self, &before);
            invariant::min_healthy_time::check(self);
        }

        invariant::one_run_per_due_time::check_skipped(self);
        applied
    }

    /// Schedules an event to occur after this many milliseconds.
    fn schedule(&mut self, millis: u64, event: SimEvent) {
        self.scheduled_count += 1;
        self.queue.insert((self.now + Duration::from_millis(millis), self.scheduled_count), Box::new(event));
    }

    /// Adds a line to the event trace.
    pub fn record(&mut self, line: String) {
        let elapsed = self.now.since(START);
        self.trace.push(format!("{:>9.3} {line}", elapsed.as_secs_f64()));

        // A failure prints only the newest lines. The oldest are removed in batches, because removal moves the rest.
        if self.trace.len() > 2_000 {
            self.trace.drain(..1_000);
        }
    }

    fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Commit { term, command } => self.commit_proposal(term, command),
            SimEvent::Elect => self.elect(),
            SimEvent::LeaderWakes { term } => self.handle_leader_wakeup(term),
            SimEvent::Report { term, node, observed } => self.handle_report_arrival(term, node, observed),
            SimEvent::UpdateArrives { node, incarnation, update } => {
                self.handle_update_arrival(node, incarnation, update);
            }
            SimEvent::ApplyDesiredState { node, incarnation, desired } => {
                self.try_apply_desired_state(node, incarnation, *desired);
            }
            SimEvent::AgentStarts { node } => self.start_agent(node),
            SimEvent::AgentWakes { node, incarnation } => self.handle_agent_wakeup(node, incarnation),
            SimEvent::AgentReports { node, incarnation } => self.send_periodic_report(node, incarnation),
            SimEvent::ActionFinished { node, incarnation, id, result } => {
                self.deliver_results(node, incarnation, (id, result));
            }
            SimEvent::EngineEvent { node, incarnation, event } => {
                self.with_reconciler(node, incarnation, |reconciler, now| {
                    reconciler.handle_runtime_event(event, now);
                    CHECKPOINT_UNCHANGED
                });
            }
            SimEvent::ScanFinished { node, incarnation, report } => {
                self.with_reconciler(node, incarnation, |reconciler, now| {
                    reconciler.handle_scan(report.map(|report| *report), now);
                    CHECKPOINT_UNCHANGED
                });
            }
            SimEvent::RetryInspection { node, incarnation, replica } => {
                self.retry_inspection(node, incarnation, replica)
            }
            SimEvent::Runtime { node, event } => self.handle_runtime_event(node, event),
            SimEvent::Heal { node } => self.heal(node),
            SimEvent::RestoreEngine { node } => self.restore_engine(node),
            SimEvent::FreeDisk { node } => self.free_disk(node),
            SimEvent::Requests => self.start_requests(),
            SimEvent::Workload => {
                if let Some(pause) = workload::perform_random_action(self) {
                    self.schedule(pause, SimEvent::Workload);
                }
            }
            SimEvent::Fault => self.inject_random_fault(),
        }
    }

    fn handle_leader_wakeup(&mut self, term: u64) {
        // A scheduled event is never cancelled, so this one may belong to a former leader or to a replaced timer.
        let is_current_timer = self.term == term && self.next_leader_wakeup == Some(self.now);
        if !is_current_timer {
            return;
        }

        let Some(leader) = &mut self.leader else { return };
        self.next_leader_wakeup = None;
        leader.handle_timeout(self.now);
        self.run_leader();
    }

    fn handle_report_arrival(&mut self, term: u64, id: NodeId, observed: Option<Box<NodeReport>>) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.cut_off) else { return };
        node.last_contact = Some(now);

        let is_current_term = self.term == term;
        let Some(leader) = &mut self.leader else { return };
        match observed {
            Some(report) if is_current_term => leader.handle_report(id, *report, now),
            // Like a heartbeat, a report that was sent to a former leader shows only that the node is reachable.
            Some(_) | None => leader.handle_contact(id, now),
        }
        self.run_leader();
    }

    /// Assembles the complete desired state from an update. The first update of a session is always a full one.
    fn handle_update_arrival(&mut self, id: NodeId, incarnation: u64, update: DesiredStateUpdate) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.incarnation == incarnation) else { return };

        let desired = match update {
            DesiredStateUpdate::Full(desired) => *desired,
            DesiredStateUpdate::Delta(changes) => {
                let mut desired = node.last_received.take().expect("the first goal of a session is whole");
                assert!(changes.apply_to(&mut desired), "{id} was told changes of a goal that it has not");
                desired
            }
        };
        node.last_received = Some(desired.clone());

        self.try_apply_desired_state(id, incarnation, desired);
    }

    fn try_apply_desired_state(&mut self, node: NodeId, incarnation: u64, desired: DesiredState) {
        // An agent applies only a desired state that it can persist. While that fails, it keeps retrying.
        if self.nodes.get(&node).is_some_and(|node| node.is_checkpoint_unwritable) {
            let retry = SimEvent::ApplyDesiredState { node, incarnation, desired: Box::new(desired) };
            self.schedule(DESIRED_STATE_RETRY_MILLIS, retry);
            return;
        }

        self.with_reconciler(node, incarnation, |reconciler, now| reconciler.handle_desired_state(desired, now));
    }

    fn handle_agent_wakeup(&mut self, id: NodeId, incarnation: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };

        // The agent may have restarted or replaced its timer since this event was scheduled.
        let is_current_timer = node.incarnation == incarnation && node.next_wakeup == Some(node.local_time(now));
        if !is_current_timer {
            return;
        }

        node.next_wakeup = None;
        let mut overdue = None;
        self.with_reconciler(id, incarnation, |reconciler, now| {
            reconciler.handle_timeout(now);
            overdue = reconciler.poll_timeout().filter(|(at, _)| *at <= now);
            CHECKPOINT_UNCHANGED
        });

        // A timeout that is still due after it was handled would keep a real agent in a busy loop.
        if let Some((_, reason)) = overdue {
            self.fail(&format!("{id} wants to be woken again for what is past: {reason}"));
        }
    }

    /// The wall-clock time of all machines.
    pub fn wall_clock(&self) -> Timestamp {
        Timestamp(self.now.0.saturating_add_signed(self.clock_ahead_secs * 1000))
    }

    fn check_invariants(&mut self) {
        invariant::exclusive_volume::check(self);
        invariant::exclusive_gpu::check(self);
        invariant::exclusive_service::check(self);
        invariant::run_at_most_once::check(self);
        invariant::only_ready_backends::check(self);
        invariant::route_continuity::check(self);
        invariant::user_intent::check_capacity(self);
        invariant::path_rewrite_consistency::check(self);
        invariant::address_consistency::check(self);
    }

    /// Checks the invariants of a settled world.
    pub fn check_settled(&self) {
        invariant::deterministic_state::check(self);
        invariant::convergence::check(self);
    }

    /// Aborts the run on a violated invariant, with the history that led to it.
    pub fn fail(&self, violation: &str) -> ! {
        let first_line = self.trace.len().saturating_sub(80);
        let trace = self.trace[first_line..].join("\n");
        let replay = format!("cargo xtask sim --workload {} --seed {:#x}", self.workload, self.seed);
        panic!("{violation}\n\nthe last that happened:\n{trace}\n\nreplay: {replay}\n");
    }

    /// Each service in one line: `app/web v2: r4 (v2) on n1 ready, r5 (v2) on n2 starting`.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (name, deployed) in &self.state.services {
            let _ = write!(text, "{name} {}", deployed.target);
            if let Some(rollout) = &deployed.rollout {
                let direction = if rollout.direction == Direction::Forward { "" } else { " back" };
                let _ = write!(text, " (rolling out {}{direction})", rollout.to);
            }

            let _ = write!(text, ":");
            for (index, (id, placement)) in self.state.placements_of(name).enumerate() {
                let node = self.state.nodes.get(&placement.node).map_or("?", |node| node.name.as_str());
                let phase = self.observed_phase_label(placement.node, id).unwrap_or("unheard of");

                let suffix = match placement.state {
                    PlacementState::Serve => "",
                    PlacementState::Standby => " standby",
                    PlacementState::Prepare => " prepares",
                    PlacementState::Drain { .. } => " drains",
                    PlacementState::Stop { .. } => " stops",
                    PlacementState::RunOnce { stop: false } => " runs once",
                    PlacementState::RunOnce { stop: true } => " is to stop",
                };

                let separator = if index == 0 { "" } else { "," };
                let _ = write!(text, "{separator} {id} ({}) on {node} {phase}{suffix}", placement.revision);
            }

            text.push('\n');
        }

        text
    }

    /// The phase of a replica, if the node's agent is running and knows the replica.
    fn observed_phase_label(&self, node: NodeId, replica: ReplicaId) -> Option<&'static str> {
        let reconciler = self.nodes.get(&node)?.reconciler.as_ref()?;
        let (replica_reports, _) = reconciler.observed();
        let phase = replica_reports.get(&replica)?.phase;
        Some(orca_model::diagnosis::phase_label(phase))
    }

    /// Parses a name of the form `project/service`.
    pub fn service(&self, text: &str) -> ServiceName {
        text.parse().expect("scenarios name services as project/service")
    }

    fn undrain_nodes(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.command(Command::SetNodeAvailability { node, availability: Availability::Serve });
        }
    }

    /// A canary waits for a user indefinitely, so this acts as that user.
    fn promote_canaries(&mut self) {
        let names: Vec<ServiceName> = self.state.services.keys().cloned().collect();
        for service in names {
            self.command(Command::Promote { service, revision: None });
        }
    }
}

/// Runs one seed: random commands and faults for a while, then no faults until the cluster has converged to its desired
/// state. Panics with the event trace if an invariant is violated.
///
/// Each seed enables only some classes of faults, because frequent faults of one class can hide the effects of another.
pub fn run_seed(seed: u64) -> World {
    // The constant is "orca" in ASCII. It makes these draws differ from those of the world, which has the same seed.
    let mut rng = StdRng::seed_from_u64(seed ^ 0x6f72_6361);
    let faults = Faults {
        leaders: rng.random_bool(0.5),
        agents: rng.random_bool(0.5),
        hosts: rng.random_bool(0.3),
        containers: rng.random_bool(0.5),
        network: rng.random_bool(0.4),
        engines: rng.random_bool(0.3),
        disks: rng.random_bool(0.3),
        clocks: rng.random_bool(0.2),
    };

    let nodes = rng.random_range(1..=6);
    let mut world = World::new(Setup { seed, nodes, faults });

    // A scheduled module makes a world slower to settle, so only every fourth seed has one.
    if seed.is_multiple_of(4) {
        world.command(workload::deploy_scheduled_module(&format!("replicas = {nodes}")));
    }

    world.start_random_activity();
    world.advance(Duration::from_secs(rng.random_range(20..90)));

    world.record("the faults are over".to_owned());
    world.faults = Faults::default();
    world.promote_canaries();
    world.undrain_nodes();

    if !world.settle(Duration::from_secs(900)) {
        world.fail(&format!("it does not settle:\n{}", world.describe()));
    }

    world.check_settled();

    // These checks issue further commands, so they come last.
    invariant::idempotent_deploy::check(&mut world);
    invariant::lossless_node_drain::check(&mut world);
    invariant::safe_rebalance::check(&mut world);
    world
}

/// Converts a monotonic time to a clock that is ahead by `clock_offset_millis`.
fn local_time(now: Timestamp, clock_offset_millis: i64) -> Timestamp {
    Timestamp(now.0.saturating_add_signed(clock_offset_millis))
}

impl Node {
    /// A machine whose agent has not started yet.
    fn new(id: NodeId, name: String, clock_offset_millis: i64, cluster_version_max: ClusterVersion) -> Node {
        Node {
            id,
            name,
            clock_offset_millis,
            labels: SortedMap::new(),
            gpus: Vec::new(),
            cluster_version_max,
            restarting: None,
            shutdown: None,
            last_contact: None,
            runtime: Runtime::default(),
            checkpoint: None,
            started: local_time(START, clock_offset_millis),
            incarnation: 0,
            reconciler: None,
            next_wakeup: None,
            tables: Arc::default(),
            pending_tables: Arc::default(),
            cut_off: false,
            peers: Vec::new(),
            paths: SortedMap::new(),
            is_checkpoint_unwritable: false,
            session_id: 0,
            last_report_arrival: START,
            last_desired_state_arrival: START,
            last_sent: None,
            last_received: None,
        }
    }

    /// Whether a fault or a shutdown currently keeps the node from converging.
    fn is_impaired(&self) -> bool {
        self.cut_off
            || self.reconciler.as_ref().is_none_or(Reconciler::is_shutting_down)
            || self.runtime.engine_down
            || self.is_checkpoint_unwritable
            || self.runtime.is_disk_full
    }

    /// Converts the simulation's monotonic time to this node's clock.
    fn local_time(&self, now: Timestamp) -> Timestamp {
        local_time(now, self.clock_offset_millis)
    }
}
