//! The state machine of a node: it derives actions from the desired state and from the reports of the runtimes. It
//! continues with the last desired state when no server is reachable, and ignores an outdated one. Where replicas share
//! a volume, it stops the old one before it starts the new one. It reports why each replica has not reached its desired
//! phase.
//!
//! Like the other state machines, it performs no I/O: `handle_*` methods supply inputs, [`Reconciler::poll_action`]
//! returns actions, and [`Reconciler::poll_timeout`] returns when and why to call [`Reconciler::handle_timeout`].
//!
//! Docker reassigns free addresses, so the node corrects the leader's routing tables with its own observations. A
//! container that has exited or left its network is removed immediately. One with a new address returns once it has
//! responded there.

pub mod backoff;
pub mod health;
mod replica;
mod run;
mod scan;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use orca_model::certificate::KeyName;
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, Workload};
use orca_model::id::{DesiredStateVersion, Generation, ReplicaId, Revision, ServiceName};
pub use orca_model::report::replica::ProbeKind;
use orca_model::report::replica::{Cause, Phase, ProbeFailure, Pulled, Pulling, ReplicaReport, ReplicaUsage, RunState};
use orca_model::report::traffic::HandoverCounters;
use orca_model::route::{Reach, Tables};
use orca_model::secret::{Sealed, SecretName};
use orca_model::spec::Probe;
use orca_model::time::{Timestamp, WallClock};
use orca_model::volume::scan::{DesiredVolumes, VolumeReport};

use self::replica::{NextOperation, PendingOperation, Replica, Stage};
use self::run::Runs;
use self::scan::Scans;
use crate::inventory::REPORT_INTERVAL;

/// Identifies one [`Action`], so that its result can be matched to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActionId(pub u64);

/// A fully specified instruction. Executing it requires no decisions.
#[derive(Debug, Clone)]
pub struct Action {
    pub id: ActionId,
    pub task: Task,
}

#[derive(Debug, Clone)]
pub enum Task {
    /// Fetches the image, or fetches and compiles the module. Results in [`ActionResult::Fetched`].
    Fetch { replica: ReplicaId, desired: Arc<DesiredReplica>, secrets: Arc<Secrets> },
    /// Creates the container with the replica's labels from this image ID. Results in [`ActionResult::Created`].
    Create { replica: ReplicaId, desired: Arc<DesiredReplica>, image: String, secrets: Arc<Secrets> },
    /// Starts a created or exited replica. Results in [`ActionResult::Started`].
    Start { replica: ReplicaId, desired: Arc<DesiredReplica>, secrets: Arc<Secrets> },
    /// Results in [`ActionResult::Probed`].
    Probe {
        replica: ReplicaId,
        purpose: ProbeKind,
        probe: Box<Probe>,
        /// A TCP probe also sends the replica's start-up request, and passes at the response or after this time.
        startup_response_wait: Option<Duration>,
        address: Option<SocketAddr>,
        desired: Arc<DesiredReplica>,
        secrets: Arc<Secrets>,
    },
    /// Lists the sockets that the replica's processes listen on. Results in [`ActionResult::Listening`].
    Inspect { replica: ReplicaId },
    /// Requests a graceful stop, and kills the replica after `grace`. Results in [`ActionResult::Stopped`] once it no
    /// longer runs.
    Stop { replica: ReplicaId, grace: Duration },
    /// Removes the replica's resources, including its volumes if `erase`. An orphan has no desired state and is
    /// identified by its labels. Results in [`ActionResult::Removed`].
    Remove { replica: ReplicaId, service: ServiceName, desired: Option<Arc<DesiredReplica>>, erase: bool },
    /// Passes these tables to the data plane. Results in [`ActionResult::Applied`] once every worker uses them. Any
    /// other result causes a retry.
    Apply { tables: Arc<Tables>, generation: Generation, secrets: Arc<Secrets>, keys: Arc<Keys> },
    /// Runs the module's scheduled command once. It may have to wait for the replica's other work, and starts before
    /// `until` or not at all. Results in [`ActionResult::Ran`].
    Run { replica: ReplicaId, cron: String, due: Timestamp, until: Timestamp },
}

/// The sealed secrets of a desired state. The executor unseals them to create a replica and then discards the
/// plaintext.
pub type Secrets = BTreeMap<SecretName, Sealed>;
/// The sealed private keys of a desired state. They are unsealed when the routing tables that need them are applied.
pub type Keys = BTreeMap<KeyName, Sealed>;

/// The result of an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActionResult {
    /// `image` is the ID to create the replica from. `digest`, if available, identifies the same content on any node.
    Fetched {
        image: String,
        digest: Option<String>,
        pulled: Option<Pulled>,
    },
    /// Like [`Fetched`](ActionResult::Fetched), but the local image is used although a new pull was requested. Includes
    /// the reason.
    Kept {
        image: String,
        digest: Option<String>,
        reason: String,
    },
    Created,
    Started {
        address: Option<SocketAddr>,
        has_check: bool,
    },
    Probed(Result<(), ProbeFailure>),
    /// The probe had no result, so the last known health stays in effect.
    Unprobed,
    Listening(Option<Vec<SocketAddr>>),
    /// A one-off container was not started, because it has already run and exited.
    Ended(Exited),
    Stopped,
    Removed,
    Applied {
        number: DesiredStateVersion,
        generation: Generation,
    },
    /// The run succeeded, failed or did not start.
    Ran(RunState),
    Failed(Cause),
}

/// An unsolicited event from a runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// All Orca replicas in this runtime. Sent at startup and after any gap in the runtime's events.
    All(Vec<DiscoveredReplica>),
    /// A replica that could not be inspected until now. Before the first list, it is a container that kept running while
    /// the runtime is unavailable.
    Found(DiscoveredReplica),
    /// A replica's process no longer exists, so its address may be reassigned. [`Exited`](RuntimeEvent::Exited) follows
    /// with the exit status, possibly seconds later.
    Exiting { replica: ReplicaId },
    /// A replica's process has exited.
    Exited { replica: ReplicaId, exited: Exited },
    /// A replica was restarted externally, changed its address, or lost it by being disconnected from its network.
    Running { replica: ReplicaId, address: Option<SocketAddr>, has_check: bool },
    /// The status of the image's health check has changed.
    Checked { replica: ReplicaId },
    /// The replica was removed externally.
    Vanished { replica: ReplicaId },
}

/// A replica that exists in a runtime, identified by its labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredReplica {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub revision: Revision,
    pub digest: Option<String>,
    pub condition: Condition,
}

/// The state of a replica in its runtime. `has_check` means that the image defines a health check, which the runtime
/// runs. An unreadable replica exists, but the runtime cannot inspect it at the moment; the inspection is retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Created,
    Running { address: Option<SocketAddr>, since: Timestamp, has_check: bool },
    Exited(Exited),
    Unreadable { container: String, reason: String },
}

/// Local replicas that are unreachable at their address in the leader's tables, with their actual address, if any.
type Rerouted = BTreeMap<ReplicaId, Option<SocketAddr>>;

/// The exit status of a process, as its runtime reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exited {
    pub code: i64,
    pub out_of_memory: bool,
    /// Oldest first.
    pub last_lines: Vec<String>,
}

/// How long a restarted node delays its first report while it rediscovers replicas. Reporting running replicas as
/// unready would remove them from the routes.
pub const ORIENTATION_MAX: Duration = Duration::from_secs(5);
/// How long a restarting node's first tables wait for their modules when the delay is harmless, because connections are
/// queued or a predecessor serves them. After an upgrade, each module may need recompiling, which takes about a second.
const MODULES_MAX: Duration = Duration::from_secs(45);
/// See [`Reconciler::report_interval`].
const DRAIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between attempts to apply tables.
const APPLY_PAUSE: Duration = Duration::from_secs(1);
/// A replica that is in no desired state any more is given this long between SIGTERM and SIGKILL.
const ORPHAN_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Reconciler {
    desired: DesiredState,
    /// The replicas that its tables name.
    serving: BTreeSet<ReplicaId>,
    /// Shared by every action made from this desired state.
    secrets: Arc<Secrets>,
    replicas: BTreeMap<ReplicaId, Replica>,
    /// The replica of each action in progress.
    under_way: BTreeMap<ActionId, ReplicaId>,
    actions: VecDeque<Action>,
    last_action: u64,
    /// The tables being applied, and those that are to be next.
    applying: Option<ActionId>,
    /// The earliest retry after tables failed to apply.
    apply_after: Option<Timestamp>,
    applied: (DesiredStateVersion, Generation),
    /// The addresses of this node's containers in the tables of the desired state.
    told: BTreeMap<ReplicaId, SocketAddr>,
    /// The differences from the leader's tables, for the tables in use and those being applied. See [`Rerouted`].
    rerouted: Rerouted,
    rerouting: Rerouted,
    /// The path to a peer has changed since the last tables were passed on.
    has_path_changed: bool,
    /// No replica is changed until a desired state is available from the checkpoint or a leader.
    has_desired_state: bool,
    found: bool,
    begun: Timestamp,
    oriented_by: Timestamp,
    /// Never reset, so that a later fetch does not suspend the node's reports again.
    oriented: bool,
    runs: Runs,
    scans: Scans,
    clock: WallClock,
    /// The counters of the predecessor proxy that handed over to this process.
    legacy: Option<HandoverCounters>,
    changed: bool,
}

impl Reconciler {
    /// Creates the reconciler of a starting node, with the desired state from its checkpoint, if any.
    pub fn new(checkpoint: Option<DesiredState>, now: Timestamp) -> Reconciler {
        let mut reconciler = Reconciler {
            desired: DesiredState::default(),
            serving: BTreeSet::new(),
            secrets: Arc::default(),
            replicas: BTreeMap::new(),
            under_way: BTreeMap::new(),
            actions: VecDeque::new(),
            last_action: 0,
            applying: None,
            apply_after: None,
            applied: Default::default(),
            told: BTreeMap::new(),
            rerouted: Rerouted::new(),
            rerouting: Rerouted::new(),
            has_path_changed: false,
            has_desired_state: false,
            found: false,
            begun: now,
            oriented_by: now + ORIENTATION_MAX,
            oriented: false,
            runs: Runs::default(),
            scans: Scans::default(),
            clock: WallClock::default(),
            legacy: None,
            changed: false,
        };
        if let Some(desired) = checkpoint {
            reconciler.adopt(desired, now);
            reconciler.runs.forget();
            // Start without waiting for input, which may never arrive if no engine responds.
            reconciler.work(now);
        }
        reconciler
    }

    /// Records the current wall-clock time. The driver must call this before passing any other input.
    pub fn handle_clock(&mut self, wall: Timestamp, now: Timestamp) {
        self.clock.read(wall, now);
    }

    /// Converts a runtime's wall-clock timestamp to steady time. The result is never in the future.
    fn steady(&self, wall: Timestamp, now: Timestamp) -> Timestamp {
        now - self.clock.at(now).since(wall)
    }

    fn in_steady_time(&self, mut found: DiscoveredReplica, now: Timestamp) -> DiscoveredReplica {
        match &mut found.condition {
            Condition::Running { since, .. } => *since = self.steady(*since, now),
            Condition::Created | Condition::Exited(_) | Condition::Unreadable { .. } => {}
        }
        found
    }

    /// Handles a desired state. Returns true if it is new and must be checkpointed, and false for a duplicate or one
    /// from an old leader.
    pub fn handle_desired_state(&mut self, desired: DesiredState, now: Timestamp) -> bool {
        if self.has_desired_state && desired.number <= self.desired.number {
            return false;
        }
        self.adopt(desired, now);
        self.work(now);
        true
    }

    /// Applies the current tables again, because the driver adapts them to the path to each peer.
    pub fn handle_path_change(&mut self, now: Timestamp) {
        self.has_path_changed = true;
        self.work(now);
    }

    /// Handles an unsolicited runtime event.
    pub fn handle_seen(&mut self, seen: RuntimeEvent, now: Timestamp) {
        match seen {
            RuntimeEvent::All(found) => self.take_stock(found, now),
            RuntimeEvent::Found(found) => self.take_found(found, now),
            RuntimeEvent::Exiting { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.exiting(now);
                }
            }
            RuntimeEvent::Exited { replica, exited } => self.exited(replica, exited, now),
            RuntimeEvent::Running { replica, address, has_check } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.seen_running(address, has_check, now);
                }
            }
            RuntimeEvent::Checked { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.checked(now);
                }
            }
            RuntimeEvent::Vanished { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.vanished(now);
                }
            }
        }
        self.changed = true;
        self.work(now);
    }

    /// Handles the result of an action.
    pub fn handle_finished(&mut self, id: ActionId, finished: ActionResult, now: Timestamp) {
        if self.applying == Some(id) {
            self.applying = None;
            if let ActionResult::Applied { number, generation } = finished {
                self.applied = (number, generation);
                self.rerouted = std::mem::take(&mut self.rerouting);
            } else {
                // The failure may recur, and must not block later tables.
                self.apply_after = Some(now + APPLY_PAUSE);
            }
            self.changed = true;
        } else if let Some(replica) = self.under_way.remove(&id) {
            self.finish(replica, id, finished, now);
        }
        self.work(now);
    }

    /// Records the progress of pulls. It is sampled for each report but never triggers one, because it changes
    /// continuously.
    pub fn handle_pulls(&mut self, pulls: &BTreeMap<ActionId, Pulling>) {
        for (action, pulling) in pulls {
            let replica = self.under_way.get(action).and_then(|replica| self.replicas.get_mut(replica));
            if let Some(replica) = replica {
                replica.pulling = Some(*pulling);
            }
        }
    }

    /// Records the periodically measured resource usage of each replica.
    pub fn handle_usage(&mut self, usage: BTreeMap<ReplicaId, ReplicaUsage>) {
        for (id, usage) in usage {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.usage = usage;
            }
        }
    }

    /// The scan of the node's volumes to begin now, if one is due. Drivers call this at least once per report interval, and
    /// pass the result to [`handle_scan`](Reconciler::handle_scan).
    pub fn poll_scan(&mut self, now: Timestamp) -> Option<DesiredVolumes> {
        if self.has_desired_state { self.scans.poll(now) } else { None }
    }

    /// Handles the result of a scan, which is `None` if the scan failed.
    pub fn handle_scan(&mut self, result: Option<VolumeReport>, now: Timestamp) {
        let (is_news, covered) = self.scans.finish(result, now);
        // The leader waits for the scan of a replica only in these phases.
        let is_awaited = |replica: &Replica| matches!(replica.phase(), Phase::Ready | Phase::Ended | Phase::Gone);
        self.changed |= is_news || covered.iter().filter_map(|id| self.replicas.get(id)).any(is_awaited);
    }

    pub fn volumes(&self) -> VolumeReport {
        self.scans.report(&self.replicas)
    }

    /// Records the counters of the predecessor proxy.
    pub fn handle_legacy(&mut self, legacy: HandoverCounters, now: Timestamp) {
        self.changed |= legacy.is_choosing != self.predecessor_chooses();
        self.legacy = Some(legacy);
        self.work(now);
    }

    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.work(now);
    }

    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When [`handle_timeout`](Reconciler::handle_timeout) should be called next, and why.
    pub fn poll_timeout(&self) -> Option<(Timestamp, &'static str)> {
        let apply = self.apply_after.map(|at| (at, "applying the tables is retried"));
        let orientation = (!self.oriented).then_some((self.oriented_by, "the first report is due"));
        let waits = self.waits_for_modules() || self.waits_for_addresses();
        let modules = waits.then_some((self.route_by(), "the wait for modules or addresses times out"));
        self.replicas
            .values()
            .filter_map(Replica::deadline)
            .chain(self.runs.deadline())
            .chain(orientation)
            .chain(modules)
            .chain(apply)
            .min_by_key(|(at, _)| *at)
    }

    /// Whether a reportable change has occurred since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Whether tables are being applied, or an operation on a replica is in progress.
    pub fn is_busy(&self) -> bool {
        self.applying.is_some() || !self.under_way.is_empty()
    }

    /// Whether the node can report: it has discovered its replicas, or discovery has timed out.
    pub fn is_oriented(&self, now: Timestamp) -> bool {
        self.oriented || now >= self.oriented_by || self.is_settled()
    }

    /// The replica reports and the tables in use. No tables are acknowledged while a predecessor still routes by its
    /// own, because a replica that left the tables could be stopped just as it receives a request.
    pub fn observed(&self) -> (BTreeMap<ReplicaId, Arc<ReplicaReport>>, (DesiredStateVersion, Generation)) {
        let report = |(id, replica): (&ReplicaId, &Replica)| {
            (*id, Arc::new(ReplicaReport { runs: self.runs.of(*id), ..replica.report() }))
        };
        let replicas = self.replicas.iter().map(report).collect();
        let acknowledged = if self.predecessor_chooses() { Default::default() } else { self.applied };
        (replicas, acknowledged)
    }

    /// The predecessor's counters, which count for this node in addition to those of the current proxy.
    pub fn legacy(&self) -> Option<&HandoverCounters> {
        self.legacy.as_ref()
    }

    /// Whether the predecessor proxy may still route requests by its own tables.
    fn predecessor_chooses(&self) -> bool {
        self.legacy.as_ref().is_some_and(|legacy| legacy.is_choosing)
    }

    /// How often to report although nothing has changed: more often while a replica drains, since the leader waits
    /// for its last request to end.
    pub fn report_interval(&self) -> Duration {
        let drains = |r: &Replica| r.phase() == Phase::Ready && r.gets_requests() && !self.serving.contains(&r.id);
        let drains = self.replicas.values().any(drains);
        if drains { DRAIN_REPORT_INTERVAL } else { REPORT_INTERVAL }
    }

    pub fn desired(&self) -> &DesiredState {
        &self.desired
    }

    /// Asserts the invariants that hold after every call. Used by the simulator.
    pub fn invariants(&self) {
        for (id, replica) in &self.replicas {
            let busy = matches!(replica.stage, Stage::Busy(..));
            let known = self.under_way.values().filter(|about| *about == id).count();
            assert!(!busy || known > 0, "{id} is busy with nothing");
            for (other_id, other) in self.replicas.range((Bound::Excluded(id), Bound::Unbounded)) {
                let shared = replica.contends_for(other).is_some();
                assert!(
                    !(shared && replica.holds_volumes() && other.holds_volumes()),
                    "{id} and {other_id} hold one volume"
                );
            }
        }
    }

    /// Whether pending tables are held back. A restarting node's first tables refer to modules, which run in this
    /// process and must be loaded first.
    fn waits_for_modules(&self) -> bool {
        let restarting = self.applied == Default::default() && self.applying.is_none() && self.apply_after.is_none();
        let mut modules = self.replicas.values().filter(|replica| !replica.is_container());
        restarting && self.desired.tables.number > self.applied.0 && !modules.all(Replica::is_judged)
    }

    /// Tables also wait until the containers' addresses are known, because an address may have been reassigned while
    /// the node was down.
    fn waits_for_addresses(&self) -> bool {
        let restarting = self.applied == Default::default() && self.applying.is_none() && self.apply_after.is_none();
        let is_unknown = |id| self.replicas.get(id).is_none_or(|replica| matches!(replica.stage, Stage::Unknown));
        restarting && !self.found && self.told.keys().any(is_unknown)
    }

    /// The differences between the observed container addresses and the desired state's tables. Until a leader sends
    /// corrected tables, these keep requests from going to an address that another container may have.
    fn reroute(&self) -> Rerouted {
        let here = |(id, told): (&ReplicaId, &SocketAddr)| {
            let at = self.replicas.get(id)?.reached_at(*told);
            (at != Some(*told)).then_some((*id, at))
        };
        self.told.iter().filter_map(here).collect()
    }

    /// The deadline for holding back tables. Running containers do not wait for modules, unless a predecessor routes to
    /// both.
    fn route_by(&self) -> Timestamp {
        let alone = !self.predecessor_chooses() && self.replicas.values().any(Replica::is_container);
        self.begun + if alone { ORIENTATION_MAX } else { MODULES_MAX }
    }

    /// Whether every replica of the checkpoint has been rediscovered and evaluated.
    fn is_settled(&self) -> bool {
        self.replicas.values().all(Replica::is_judged)
    }

    fn adopt(&mut self, desired: DesiredState, now: Timestamp) {
        let first = !self.has_desired_state;
        self.has_desired_state = true;
        self.secrets = Arc::new(desired.secrets.clone());
        for (id, wanted) in &desired.replicas {
            let stage = match (&wanted.workload, wanted.duty) {
                // A replica in the checkpoint may be running, so discover its state before acting.
                (Workload::Container(_), _) if first && !self.found => Stage::Unknown,
                (_, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once) => Stage::Pending,
                // An unknown replica needs no stop. An earlier process may still have left a container, so cleanup runs
                // anyway.
                (Workload::Container(_), DesiredPhase::Stop | DesiredPhase::StopAndErase) => Stage::Stopped,
                (Workload::Module(_), DesiredPhase::Stop | DesiredPhase::StopAndErase) => Stage::Gone,
            };
            if matches!(stage, Stage::Unknown) {
                self.scans.invalidate(*id);
            }
            let replica = self
                .replicas
                .entry(*id)
                .or_insert_with(|| Replica::new(*id, wanted.service.clone(), wanted.revision, stage, now));
            if replica.desired.as_ref() != Some(wanted) {
                replica.desired = Some(Arc::clone(wanted));
                replica.update_probes(now);
            }
        }
        for (id, replica) in &mut self.replicas {
            if !desired.replicas.contains_key(id) {
                replica.retire();
            }
        }
        self.replicas.retain(|id, replica| desired.replicas.contains_key(id) || !replica.is_gone());
        self.runs.set(&desired, &self.clock, now);
        self.scans.set_desired_state(&desired.volumes);
        let backends = desired.tables.services.values().flat_map(|upstream| upstream.replicas());
        let told = backends.filter_map(|backend| Some((backend.replica, backend.reach.address()?)));
        self.told = told.filter(|(id, _)| desired.replicas.contains_key(id)).collect();
        self.serving =
            desired.tables.services.values().flat_map(|upstream| &upstream.backends).map(|b| b.replica).collect();
        self.desired = desired;
        self.changed = true;
    }

    /// Handles a runtime's complete list of replicas. Unlisted replicas do not exist in that runtime.
    fn take_stock(&mut self, found: Vec<DiscoveredReplica>, now: Timestamp) {
        self.found = true;
        let mut missing: BTreeSet<ReplicaId> =
            self.replicas.iter().filter(|(_, r)| r.is_container()).map(|(id, _)| *id).collect();
        for found in found {
            missing.remove(&found.replica);
            self.take_found(found, now);
        }
        for id in missing {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.vanished(now);
            }
        }
        // Retry immediately now that the engine responds again.
        for replica in self.replicas.values_mut() {
            replica.engine_is_back(now);
        }
    }

    fn take_found(&mut self, found: DiscoveredReplica, now: Timestamp) {
        let found = self.in_steady_time(found, now);
        let DiscoveredReplica { replica: id, service, revision, digest, condition } = found;
        self.scans.invalidate(id);
        let replica =
            self.replicas.entry(id).or_insert_with(|| Replica::new(id, service, revision, Stage::Unknown, now));
        let is_from_checkpoint = matches!(replica.stage, Stage::Unknown);
        replica.found(digest, condition, now);
        if is_from_checkpoint
            && self.serving.contains(&id)
            && let Some(address) = self.told.get(&id)
        {
            replica.mark_routed_at(*address);
            // Without the engine, a command probe has no result, and may take long to show that.
            if !self.found {
                replica.keep_routed(now);
            }
        }
    }

    fn exited(&mut self, id: ReplicaId, exited: Exited, now: Timestamp) {
        self.scans.invalidate_unrecorded(id);
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if replica.takes_due_exit(&exited) {
            return;
        }
        match &replica.stage {
            Stage::Running(_) | Stage::Unknown | Stage::Unreadable(_)
                if matches!(replica.duty(), DesiredPhase::Run | DesiredPhase::Once) =>
            {
                replica.exited(exited, now);
            }
            Stage::Running(_) | Stage::Unknown | Stage::Unreadable(_) => replica.enter(Stage::Stopped, now),
            // The exit arrived before the result of a pending start or restart, and is handled with that result.
            Stage::Busy(_, PendingOperation::Starting | PendingOperation::Restarting) => replica.exited_early(exited),
            Stage::Busy(..) | Stage::Pending | Stage::BackOff { .. } | Stage::Stopped | Stage::Ended | Stage::Gone => {}
        }
    }

    fn finish(&mut self, id: ReplicaId, action: ActionId, finished: ActionResult, now: Timestamp) {
        if let ActionResult::Ran(state) = finished {
            self.runs.ended(action, state);
            self.changed = true;
            return;
        }
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if matches!(finished, ActionResult::Created | ActionResult::Failed(Cause::VolumeMissing { .. }))
            && replica.is_container()
        {
            self.scans.invalidate(id);
        } else if matches!(finished, ActionResult::Started { .. } | ActionResult::Ended(_) | ActionResult::Removed) {
            self.scans.invalidate_unrecorded(id);
        }
        self.changed |= match finished {
            ActionResult::Probed(result) => replica.take_probe(action, Some(&result), now),
            ActionResult::Unprobed => replica.take_probe(action, None, now),
            ActionResult::Listening(sockets) => replica.take_listening(action, sockets),
            finished => {
                replica.take_result(action, finished, now);
                true
            }
        };
        if replica.is_gone() && !self.desired.replicas.contains_key(&id) {
            self.replicas.remove(&id);
        }
    }

    /// Starts all needed operations that are not yet in progress.
    fn work(&mut self, now: Timestamp) {
        self.oriented = self.is_oriented(now);
        if !self.has_desired_state {
            return;
        }
        self.route(now);
        let ids: Vec<ReplicaId> = self.replicas.keys().copied().collect();
        for id in ids {
            self.changed |= self.replicas.get_mut(&id).is_some_and(|replica| replica.steady(now));
            while let Some(want) = self.replicas.get(&id).and_then(|replica| replica.want(now)) {
                if !self.carry_out(id, want, now) {
                    break;
                }
            }
        }
        let ready = |id| self.replicas.get(&id).is_some_and(|replica| replica.phase() == Phase::Ready);
        let (begin, late) = self.runs.due(now, ready);
        self.changed |= late;
        for (id, cron, due, until) in begin {
            let action = self.act(Some(id), |replica| Task::Run { replica, cron: cron.clone(), due, until });
            self.runs.begun(id, &cron, action);
            self.changed = true;
        }
        // An operation that was just started may stop a container.
        self.route(now);
    }

    /// Applies the desired tables unless they are already in use.
    fn route(&mut self, now: Timestamp) {
        self.apply_after = self.apply_after.filter(|at| now < *at);
        let may_apply = self.applying.is_none() && self.apply_after.is_none();
        let may_route = now >= self.route_by() || !(self.waits_for_modules() || self.waits_for_addresses());
        if !may_apply || !may_route {
            return;
        }
        let rerouted = self.reroute();
        let has_path_changed = std::mem::take(&mut self.has_path_changed);
        if self.desired.tables.number > self.applied.0 || rerouted != self.rerouted || has_path_changed {
            let tables = Arc::new(rerouted_tables(&self.desired.tables, &rerouted));
            let generation = self.desired.generation;
            self.rerouting = rerouted;
            let (secrets, keys) = (Arc::clone(&self.secrets), Arc::new(self.desired.keys.clone()));
            self.applying = Some(self.act(None, |_| Task::Apply { tables, generation, secrets, keys }));
        }
    }

    /// Turns an operation into an action. Returns false if it has to wait.
    fn carry_out(&mut self, id: ReplicaId, want: NextOperation, now: Timestamp) -> bool {
        if want == NextOperation::Start
            && let Some((volume, by)) = self.volume_holder(id)
        {
            return self.replicas.get_mut(&id).is_some_and(|replica| replica.must_wait(volume, by, now));
        }
        let Some(replica) = self.replicas.get(&id) else { return false };
        // A replica that was abandoned or drained while this node was unreachable stays in use here until the current
        // tables are applied.
        let may_serve = matches!(replica.stage, Stage::Running(_) | Stage::Unreadable(_));
        let leaves = want == NextOperation::Stop && replica.duty() != DesiredPhase::Run && may_serve;
        let is_chosen = self.applied.0 < self.desired.tables.number || self.predecessor_chooses();
        if leaves && is_chosen {
            return false;
        }
        let desired = replica.desired.clone();
        let secrets = Arc::clone(&self.secrets);
        let (task, doing): (Task, Option<PendingOperation>) = match (want, desired) {
            (NextOperation::Fetch, Some(desired)) => {
                (Task::Fetch { replica: id, desired, secrets }, Some(PendingOperation::Fetching))
            }
            (NextOperation::Create, Some(desired)) => {
                let image = replica.image.clone().unwrap_or_default();
                (Task::Create { replica: id, desired, image, secrets }, Some(PendingOperation::Creating))
            }
            (NextOperation::Start, Some(desired)) => {
                (Task::Start { replica: id, desired, secrets }, Some(PendingOperation::Starting))
            }
            (NextOperation::Restart, Some(desired)) => {
                let grace = desired.deploy.stop_grace;
                (Task::Stop { replica: id, grace }, Some(PendingOperation::Restarting))
            }
            (NextOperation::Probe(purpose), Some(desired)) => match replica.probe(purpose, desired, secrets, now) {
                Some(task) => (task, None),
                None => return false,
            },
            (NextOperation::Inspect, _) => (Task::Inspect { replica: id }, None),
            (NextOperation::Stop, desired) => {
                let grace = desired.map_or(ORPHAN_GRACE, |desired| desired.deploy.stop_grace);
                (Task::Stop { replica: id, grace }, Some(PendingOperation::Stopping))
            }
            (NextOperation::Remove { erase }, desired) => {
                let service = replica.service.clone();
                (Task::Remove { replica: id, service, desired, erase }, Some(PendingOperation::Removing))
            }
            (
                NextOperation::Fetch
                | NextOperation::Create
                | NextOperation::Start
                | NextOperation::Restart
                | NextOperation::Probe(_),
                None,
            ) => return false,
        };
        let action = self.act(Some(id), |_| task);
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.begin(action, want, doing, now);
        }
        self.changed |= doing.is_some();
        true
    }

    /// A volume that this replica needs, and the other replica that holds it.
    fn volume_holder(&self, id: ReplicaId) -> Option<(String, ReplicaId)> {
        let replica = self.replicas.get(&id)?;
        let mut others = self.replicas.values().filter(|other| other.id != id && other.holds_volumes());
        others.find_map(|other| {
            let mut volume = replica.contends_for(other).or_else(|| replica.contends_for_mount(other));
            // The leader forgets the replicas of an unreachable node, so only the node knows that this one still runs.
            if volume.is_none() && !self.desired.replicas.contains_key(&other.id) {
                volume = replica.common_storage(other);
            }
            Some((volume?, other.id))
        })
    }

    fn act(&mut self, about: Option<ReplicaId>, task: impl FnOnce(ReplicaId) -> Task) -> ActionId {
        self.last_action += 1;
        let id = ActionId(self.last_action);
        if let Some(replica) = about {
            self.under_way.insert(id, replica);
        }
        self.actions.push_back(Action { id, task: task(about.unwrap_or_default()) });
        id
    }
}

/// The leader's tables, with the actual addresses of these replicas.
fn rerouted_tables(tables: &Tables, rerouted: &Rerouted) -> Tables {
    let mut tables = tables.clone();
    if rerouted.is_empty() {
        return tables;
    }
    for upstream in tables.services.values_mut() {
        if !upstream.replicas().any(|backend| rerouted.contains_key(&backend.replica)) {
            continue;
        }
        Arc::make_mut(upstream).unready.retain(|backend| !rerouted.contains_key(&backend.replica));
        Arc::make_mut(upstream).backends.retain_mut(|backend| match rerouted.get(&backend.replica) {
            None => true,
            Some(Some(address)) => {
                backend.reach = Reach::Here(*address);
                true
            }
            Some(None) => false,
        });
    }
    tables
}

#[cfg(test)]
mod tests {
    use orca_model::desired::{Container, RUN_WITHIN};
    use orca_model::id::Label;
    use orca_model::route::{Absence, Backend, Upstream};
    use orca_model::spec::{Check, HostAccess, SecretsAs, Volume, VolumeSource};

    use super::run::tests::job;
    use super::*;

    fn desired(count: u64) -> DesiredState {
        let number = DesiredStateVersion { term: 1, count };
        let tables = Tables { number, ..Tables::default() };
        DesiredState { number, generation: Generation(count), tables, ..DesiredState::default() }
    }

    pub(super) fn container() -> DesiredReplica {
        let volume = Volume {
            path: "/data".to_owned(),
            source: VolumeSource::Named(Label::new("data").unwrap()),
            subpath: None,
            backup: None,
            read_only: false,
        };
        let workload = Workload::Container(Container {
            mounts: BTreeMap::new(),
            image: "web:1".to_owned(),
            digest: None,
            pull: false,
            registry: None,
            command: vec![],
            content: None,
            awaits_digest: false,
            secrets_as: SecretsAs::default(),
            volumes: vec![volume],
            host: HostAccess::default(),
            init: None,
            options: Default::default(),
            gpus: Vec::new(),
        });
        DesiredReplica { workload, ..job(&[]) }
    }

    fn found(id: u64, condition: Condition) -> DiscoveredReplica {
        let DesiredReplica { service, revision, .. } = container();
        DiscoveredReplica { replica: ReplicaId(id), service, revision, digest: None, condition }
    }

    fn unreadable() -> Condition {
        Condition::Unreadable { container: "0123456789ab".to_owned(), reason: "no".to_owned() }
    }

    fn next_tables(node: &mut Reconciler) -> Option<(ActionId, DesiredStateVersion)> {
        let Action { id, task } = node.poll_action()?;
        let Task::Apply { tables, .. } = task else { panic!("{task:?}") };
        Some((id, tables.number))
    }

    #[test]
    fn a_path_change_applies_the_tables_again_after_those_in_progress() {
        let now = Timestamp(1_000) + ORIENTATION_MAX;
        let mut node = Reconciler::new(None, Timestamp(1_000));
        node.handle_desired_state(desired(1), now);
        let (first, number) = next_tables(&mut node).unwrap();
        node.handle_path_change(now);
        assert!(next_tables(&mut node).is_none());
        let applied = || ActionResult::Applied { number, generation: Generation(1) };
        node.handle_finished(first, applied(), now);
        let (second, repeated) = next_tables(&mut node).unwrap();
        assert_eq!((repeated, node.observed().1.0), (number, number));
        assert!(node.is_busy());
        node.handle_finished(second, applied(), now);
        assert!(next_tables(&mut node).is_none() && !node.is_busy());
    }

    #[test]
    fn a_scheduled_run_may_wait_for_its_replica_as_long_as_it_may_be_late() {
        let start = Timestamp(1_000) + ORIENTATION_MAX;
        let mut node = Reconciler::new(None, Timestamp(1_000));
        node.handle_desired_state(
            DesiredState { replicas: BTreeMap::from([(ReplicaId(1), Arc::new(job(&[("a", start)])))]), ..desired(1) },
            start,
        );
        let run = loop {
            let Action { id, task } = node.poll_action().expect("it runs in the end");
            let finished = match task {
                Task::Fetch { .. } => ActionResult::Fetched { image: "m".to_owned(), digest: None, pulled: None },
                Task::Create { .. } => ActionResult::Created,
                Task::Start { .. } => ActionResult::Started { address: None, has_check: false },
                Task::Apply { tables, generation, .. } => ActionResult::Applied { number: tables.number, generation },
                Task::Run { due, until, .. } => break (due, until),
                other => panic!("{other:?}"),
            };
            node.handle_finished(id, finished, start);
        };
        assert_eq!(run, (start, start + RUN_WITHIN));
    }

    const FIRST: &str = "172.18.0.2:8080";
    const SECOND: &str = "172.18.0.3:8080";

    fn at(address: &str) -> Option<SocketAddr> {
        Some(address.parse().unwrap())
    }

    fn served(desired: &mut DesiredState, replica: u64, address: &str) {
        let served = DesiredReplica { port: Some(8080), ..container() };
        let served = match &served.workload {
            Workload::Container(container) => {
                let container = Container { volumes: Vec::new(), ..container.clone() };
                DesiredReplica { workload: Workload::Container(container), ..served }
            }
            Workload::Module(_) => unreachable!("it is a container"),
        };
        let replica = ReplicaId(replica);
        let service = ServiceName::new(Label::new("shop").unwrap(), Label::new(&format!("web-{replica}")).unwrap());
        let (revision, reach) = (Revision(1), Reach::Here(address.parse().unwrap()));
        let backend = Backend { replica, revision, reach, routed: None, weight: 1, protocol: Default::default() };
        let upstream = Upstream {
            backends: vec![backend],
            absence: Absence::Failing,
            response_timeout: Duration::from_secs(60),
            module: false,
            response_head_max: None,
            measured: false,
            follows_deadlines: false,
            unready: Vec::new(),
            dotted_aliases: Default::default(),
            rewrites: Default::default(),
            edge: Default::default(),
            secrets: Default::default(),
            hold: None,
            leaving: Default::default(),
            endpoint: Default::default(),
        };
        desired.tables.services.insert(service.clone(), Arc::new(upstream));
        desired.replicas.insert(replica, Arc::new(DesiredReplica { service, ..served }));
    }

    /// Executes the reconciler's actions against simulated replicas, and records the tables in use.
    struct Served {
        node: Reconciler,
        tables: Arc<Tables>,
        /// The address at which each replica responds.
        answers: BTreeMap<ReplicaId, SocketAddr>,
    }

    impl Served {
        fn work(&mut self, now: Timestamp) {
            while let Some(Action { id, task }) = self.node.poll_action() {
                let finished = match task {
                    Task::Apply { tables, generation, .. } => {
                        self.tables = tables;
                        ActionResult::Applied { number: self.tables.number, generation }
                    }
                    Task::Probe { replica, address, .. } => {
                        let answers = address.is_some() && self.answers.get(&replica).copied() == address;
                        ActionResult::Probed(if answers { Ok(()) } else { Err(ProbeFailure::Refused) })
                    }
                    Task::Start { replica, .. } => {
                        ActionResult::Started { address: self.answers.get(&replica).copied(), has_check: false }
                    }
                    other => panic!("{other:?}"),
                };
                self.node.handle_finished(id, finished, now);
            }
            self.node.invariants();
        }

        fn seen(&mut self, seen: RuntimeEvent, now: Timestamp) {
            self.node.handle_seen(seen, now);
            self.work(now);
        }

        /// The replicas that the proxy routes to, and their addresses.
        fn routed(&self) -> BTreeMap<u64, String> {
            let backends = self.tables.services.values().flat_map(|upstream| &upstream.backends);
            backends.map(|backend| (backend.replica.0, backend.reach.address().unwrap().to_string())).collect()
        }

        fn report(&self, replica: u64) -> ReplicaReport {
            ReplicaReport::clone(&self.node.observed().0[&ReplicaId(replica)])
        }
    }

    #[test]
    fn a_restart_without_the_engine_keeps_running_containers_in_service() {
        let start = Timestamp(1_000);
        let mut checkpoint = desired(1);
        served(&mut checkpoint, 1, FIRST);
        served(&mut checkpoint, 2, SECOND);
        let upstream = Arc::make_mut(checkpoint.tables.services.values_mut().last().unwrap());
        upstream.unready = std::mem::take(&mut upstream.backends);

        let mut node = Reconciler::new(Some(checkpoint), start);
        for (id, address) in [(1, FIRST), (2, SECOND)] {
            let running = Condition::Running { address: at(address), since: start, has_check: true };
            node.handle_seen(RuntimeEvent::Found(found(id, running)), start);
        }

        let phases: Vec<Phase> = node.observed().0.values().map(|report| report.phase).collect();
        assert_eq!(phases, [Phase::Ready, Phase::Starting]);
        let mut actions = std::iter::from_fn(|| node.poll_action());
        assert!(actions.any(|action| matches!(action.task, Task::Apply { .. })), "the addresses are known");
    }

    /// Two serving replicas, discovered at the addresses in the checkpoint's tables.
    fn two_served(start: Timestamp) -> Served {
        let mut checkpoint = desired(1);
        served(&mut checkpoint, 1, FIRST);
        served(&mut checkpoint, 2, SECOND);
        let answers = [(1, FIRST), (2, SECOND)].map(|(id, address)| (ReplicaId(id), at(address).unwrap()));
        let mut node = Reconciler::new(Some(checkpoint), start);
        assert!(node.poll_action().is_none(), "nobody knows yet who has these addresses");
        assert_eq!(node.poll_timeout().unwrap().0, start + ORIENTATION_MAX);
        let running = |address| Condition::Running { address: at(address), since: start, has_check: false };
        node.handle_seen(RuntimeEvent::All(vec![found(1, running(FIRST)), found(2, running(SECOND))]), start);
        let mut both = Served { node, tables: Arc::default(), answers: answers.into() };
        both.work(start);
        let expected = BTreeMap::from([(1, FIRST.to_owned()), (2, SECOND.to_owned())]);
        assert_eq!(both.routed(), expected);
        both
    }

    #[test]
    fn a_replica_leaves_the_tables_before_its_exit_status_is_known() {
        let (now, replica) = (Timestamp(1_000_000), ReplicaId(1));
        let mut both = two_served(now);
        both.seen(RuntimeEvent::Exiting { replica }, now);
        // Another container responds at its address.
        let later = now + Duration::from_secs(10);
        both.node.handle_timeout(later);
        both.work(later);
        assert_eq!(both.routed(), BTreeMap::from([(2, SECOND.to_owned())]));
        assert_eq!((both.report(1).phase, both.report(1).last_exit), (Phase::Unready, None));

        both.seen(RuntimeEvent::Exited { replica, exited: Exited { code: 3, ..Exited::default() } }, later);
        let report = both.report(1);
        assert_eq!((report.last_exit.map(|exit| exit.code), report.failures), (Some(3), 1));
        let restarted = later + backoff::DELAY_MAX;
        both.node.handle_timeout(restarted);
        both.work(restarted);
        assert_eq!((both.report(1).phase, both.routed().len()), (Phase::Ready, 2));
    }

    #[test]
    fn a_process_that_exits_before_its_start_returns_is_never_ready() {
        let (now, replica) = (Timestamp(1_000_000), ReplicaId(1));
        let mut both = two_served(now);
        // The first restart has no delay. Its start is not executed yet.
        both.node.handle_seen(RuntimeEvent::Exited { replica, exited: Exited::default() }, now);
        assert_eq!(both.report(1).phase, Phase::Starting);
        both.seen(RuntimeEvent::Exiting { replica }, now);
        assert_ne!(both.report(1).phase, Phase::Ready);
        assert!(!both.routed().contains_key(&1));
    }

    #[test]
    fn a_container_that_got_the_address_of_another_never_answers_for_it() {
        let now = Timestamp(1_000_000);
        let mut both = two_served(now);
        // Both are taken off their network, and put back in the other order.
        for replica in [1, 2] {
            both.seen(RuntimeEvent::Running { replica: ReplicaId(replica), address: None, has_check: false }, now);
            assert!(!both.routed().contains_key(&replica));
            let report = both.report(replica);
            let container = format!("orca-shop-web-r{replica}-r{replica}");
            let cause = Cause::Disconnected { network: "orca-shop".to_owned(), container };
            assert_eq!((report.phase, report.address), (Phase::Unready, None));
            assert_eq!(report.trouble.map(|trouble| trouble.cause), Some(cause));
        }
        assert!(both.routed().is_empty());
        // A disconnected replica is not probed, so it is neither marked unhealthy nor restarted.
        let later = now + Duration::from_secs(60);
        both.node.handle_timeout(later);
        both.work(later);
        assert_eq!(both.report(1).restarts, 0);

        // The replica has a new address but has not responded there yet.
        both.seen(RuntimeEvent::Running { replica: ReplicaId(2), address: at(FIRST), has_check: false }, later);
        assert!(both.routed().is_empty());
        both.answers = BTreeMap::from([(ReplicaId(2), at(FIRST).unwrap()), (ReplicaId(1), at(SECOND).unwrap())]);
        let again = later + Duration::from_secs(1);
        both.node.handle_timeout(again);
        both.work(again);
        // No leader is needed for it.
        assert_eq!(both.routed(), BTreeMap::from([(2, FIRST.to_owned())]));
        both.seen(RuntimeEvent::Running { replica: ReplicaId(1), address: at(SECOND), has_check: false }, again);
        assert_eq!(both.routed(), BTreeMap::from([(1, SECOND.to_owned()), (2, FIRST.to_owned())]));
        assert_eq!((both.report(1).phase, both.report(1).trouble), (Phase::Ready, None));
        assert_eq!(both.report(1).address, at(SECOND));
    }

    #[test]
    fn a_container_that_cannot_be_inspected_after_a_restart_gets_no_requests_until_its_address_is_known() {
        let now = Timestamp(1_000_000);
        let mut checkpoint = desired(1);
        served(&mut checkpoint, 1, FIRST);
        served(&mut checkpoint, 2, SECOND);
        let answers = [(1, SECOND), (2, FIRST)].map(|(id, address)| (ReplicaId(id), at(address).unwrap()));
        let node = Reconciler::new(Some(checkpoint), now);
        let mut both = Served { node, tables: Arc::default(), answers: answers.into() };
        let running = |address| Condition::Running { address: at(address), since: now, has_check: false };
        both.seen(RuntimeEvent::All(vec![found(1, unreadable()), found(2, running(FIRST))]), now);
        assert_eq!(both.routed(), BTreeMap::from([(2, FIRST.to_owned())]));
        both.seen(RuntimeEvent::Found(found(1, running(SECOND))), now);
        assert_eq!(both.routed(), BTreeMap::from([(1, SECOND.to_owned()), (2, FIRST.to_owned())]));
    }

    #[test]
    fn what_has_ended_leaves_the_tables_before_its_address_is_given_to_another() {
        let now = Timestamp(1_000_000);
        let mut both = two_served(now);
        both.answers.insert(ReplicaId(1), at("172.18.0.4:8080").unwrap());
        both.node.handle_seen(RuntimeEvent::Exited { replica: ReplicaId(1), exited: Exited::default() }, now);
        let (id, number) = next_tables(&mut both.node).expect("at once, and before it is started again");
        assert!(both.tables.services.len() == 2, "its route stays, and says why nobody answers");
        both.node.handle_finished(id, ActionResult::Applied { number, generation: Generation(1) }, now);
        both.work(now);
        let expected = BTreeMap::from([(1, "172.18.0.4:8080".to_owned()), (2, SECOND.to_owned())]);
        let later = now + Duration::from_secs(5);
        both.node.handle_timeout(later);
        both.work(later);
        assert_eq!(both.routed(), expected, "where it has been started again, and answers");
    }

    #[test]
    fn what_happened_in_a_gap_is_seen_by_the_list_after_it() {
        let now = Timestamp(1_000_000);
        let mut both = two_served(now);
        let later = now + Duration::from_secs(9);
        let running = |address, since| Condition::Running { address: at(address), since, has_check: false };
        both.seen(RuntimeEvent::All(vec![found(1, running(SECOND, now)), found(2, running(FIRST, now))]), later);
        assert!(both.routed().is_empty(), "neither has answered where it is now");
        assert_eq!(both.report(1).phase, Phase::Starting);

        // A replica that was restarted in between is a new process, regardless of its address.
        let mut both = two_served(now);
        both.answers.clear();
        both.seen(RuntimeEvent::All(vec![found(1, running(FIRST, later)), found(2, running(SECOND, now))]), later);
        assert_eq!((both.report(1).phase, both.report(2).phase), (Phase::Starting, Phase::Ready));
    }

    #[test]
    fn what_is_seen_of_an_address_while_a_start_is_under_way_is_newer_than_its_result() {
        let now = Timestamp(1_000_000);
        let mut both = two_served(now);
        both.node.handle_seen(RuntimeEvent::Exited { replica: ReplicaId(1), exited: Exited::default() }, now);
        let mut start = None;
        while let Some(Action { id, task }) = both.node.poll_action() {
            match task {
                Task::Apply { tables, generation, .. } => {
                    both.tables = tables;
                    let number = both.tables.number;
                    both.node.handle_finished(id, ActionResult::Applied { number, generation }, now);
                }
                Task::Start { .. } => start = Some(id),
                other => panic!("{other:?}"),
            }
        }
        let start = start.expect("it is started again at once");
        both.node
            .handle_seen(RuntimeEvent::Running { replica: ReplicaId(1), address: at(FIRST), has_check: false }, now);
        both.node.handle_seen(RuntimeEvent::Running { replica: ReplicaId(1), address: None, has_check: false }, now);
        both.node.handle_finished(start, ActionResult::Started { address: at(FIRST), has_check: false }, now);
        both.work(now);
        assert_eq!((both.report(1).phase, both.report(1).address), (Phase::Unready, None));
        assert!(!both.routed().contains_key(&1));
    }

    #[test]
    fn tables_that_could_not_be_applied_are_tried_again_and_do_not_hold_up_later_ones() {
        let start = Timestamp(1_000) + ORIENTATION_MAX;
        let mut node = Reconciler::new(None, Timestamp(1_000));
        node.handle_desired_state(desired(1), start);
        let (id, first) = next_tables(&mut node).unwrap();
        let failed = || ActionResult::Failed(Cause::Refused { reason: "the agent failed at it".to_owned() });
        node.handle_finished(id, failed(), start);
        assert!(next_tables(&mut node).is_none(), "it would be tried without a pause");
        assert_eq!(node.observed().1.0, DesiredStateVersion::default(), "they are not acknowledged");

        let (again, _why) = node.poll_timeout().unwrap();
        assert_eq!(again, start + APPLY_PAUSE);
        node.handle_timeout(again);
        let (id, second) = next_tables(&mut node).unwrap();
        assert_eq!(second, first);
        node.handle_finished(id, failed(), again);
        node.handle_desired_state(desired(2), again);
        node.handle_timeout(again + APPLY_PAUSE);
        let (id, third) = next_tables(&mut node).unwrap();
        assert_eq!(third.count, 2);
        node.handle_finished(
            id,
            ActionResult::Applied { number: third, generation: Generation(2) },
            again + APPLY_PAUSE,
        );
        assert_eq!((node.observed().1.0, node.poll_timeout()), (third, None));
    }

    #[test]
    fn tables_are_acknowledged_when_a_predecessor_chooses_by_its_own_no_more() {
        let now = Timestamp(1_000);
        let mut node = Reconciler::new(Some(desired(1)), now);
        node.handle_legacy(HandoverCounters { is_choosing: true, ..HandoverCounters::default() }, now);
        let (id, number) = next_tables(&mut node).unwrap();
        node.handle_finished(id, ActionResult::Applied { number, generation: Generation(1) }, now);
        assert_eq!(node.observed().1, Default::default());
        node.take_changed();
        node.handle_legacy(HandoverCounters::default(), now);
        assert!(node.take_changed(), "it is worth a report");
        assert_eq!(node.observed().1, (number, Generation(1)));
    }

    #[test]
    fn a_node_that_restarts_loads_its_modules_at_once_and_routes_when_they_are_there() {
        let start = Timestamp(1_000);
        let mut checkpoint = desired(1);
        checkpoint.replicas.insert(ReplicaId(1), Arc::new(job(&[])));
        let mut node = Reconciler::new(Some(checkpoint), start);
        let action = node.poll_action().expect("nothing is waited for");
        assert!(matches!(action.task, Task::Fetch { .. }), "{:?}", action.task);
        assert!(node.poll_action().is_none(), "nobody would answer yet");

        // It takes longer to compile than a first report waits.
        let (reports, _why) = node.poll_timeout().unwrap();
        assert_eq!(reports, start + ORIENTATION_MAX);
        node.handle_timeout(reports);
        assert!(node.is_oriented(reports) && node.poll_action().is_none());
        let later = reports + Duration::from_secs(10);
        // Progress is included in the next report without triggering one, and is cleared when the fetch finishes.
        node.take_changed();
        let pulling = Pulling { bytes: 1, total: Some(2) };
        node.handle_pulls(&BTreeMap::from([(action.id, pulling), (ActionId(99), pulling)]));
        assert!(!node.take_changed());
        assert_eq!(node.observed().0[&ReplicaId(1)].pulling, Some(pulling));
        node.handle_finished(
            action.id,
            ActionResult::Fetched { image: "m".to_owned(), digest: None, pulled: None },
            later,
        );
        assert_eq!(node.observed().0[&ReplicaId(1)].pulling, None);
        let created = node.poll_action().expect("it is made");
        node.handle_finished(created.id, ActionResult::Created, later);
        let started = node.poll_action().expect("it is started");
        node.handle_finished(started.id, ActionResult::Started { address: None, has_check: false }, later);
        assert!(next_tables(&mut node).is_some());
    }

    #[test]
    fn a_module_that_is_never_loaded_does_not_keep_the_others_from_being_served() {
        let start = Timestamp(1_000);
        let container = container();
        // Running containers wait for a module no longer than for a first report. Otherwise a longer wait is harmless.
        for (beside, predecessor, longest) in [
            (None, false, MODULES_MAX),
            (Some(container.clone()), false, ORIENTATION_MAX),
            (Some(container), true, MODULES_MAX),
        ] {
            let mut checkpoint = desired(1);
            checkpoint.replicas.insert(ReplicaId(1), Arc::new(job(&[])));
            checkpoint.replicas.extend(beside.map(|container| (ReplicaId(2), Arc::new(container))));
            let mut node = Reconciler::new(Some(checkpoint), start);
            node.handle_legacy(HandoverCounters { is_choosing: predecessor, ..HandoverCounters::default() }, start);
            let fetch = node.poll_action().expect("the module is fetched");
            assert!(matches!(fetch.task, Task::Fetch { .. }), "{:?}", fetch.task);
            node.handle_timeout(start + ORIENTATION_MAX - Duration::from_millis(1));
            assert!(next_tables(&mut node).is_none());
            node.handle_timeout(start + longest - Duration::from_millis(1));
            assert!(next_tables(&mut node).is_none());
            node.handle_timeout(start + longest);
            assert!(next_tables(&mut node).is_some());
        }
    }

    /// A node that has just found its first replica running with an image health check, and is querying that check.
    fn found_with_check(desired: DesiredReplica, start: Timestamp) -> (Reconciler, ActionId) {
        let mut checkpoint = self::desired(1);
        checkpoint.replicas.insert(ReplicaId(1), Arc::new(desired));
        let mut node = Reconciler::new(Some(checkpoint), start);
        let (tables, number) = next_tables(&mut node).unwrap();
        node.handle_finished(tables, ActionResult::Applied { number, generation: Generation(1) }, start);
        let running = Condition::Running { address: None, since: start, has_check: true };
        node.handle_seen(RuntimeEvent::All(vec![found(1, running)]), start);
        let asked = next_probe(&mut node).expect("it is asked at once");
        (node, asked)
    }

    fn next_probe(node: &mut Reconciler) -> Option<ActionId> {
        let Action { id, task } = node.poll_action()?;
        let Task::Probe { probe, purpose: ProbeKind::Readiness, .. } = task else { panic!("{task:?}") };
        assert_eq!(probe.check, Check::OfImage);
        Some(id)
    }

    fn phase(node: &Reconciler) -> Phase {
        node.observed().0[&ReplicaId(1)].phase
    }

    #[test]
    fn the_check_of_an_image_is_the_readiness_probe_of_a_container_that_has_no_other() {
        let start = Timestamp(1_000_000);
        let saw = |code| ProbeFailure::Exit { code, output: "no database".to_owned() };
        let (mut node, asked) = found_with_check(container(), start);
        node.handle_finished(asked, ActionResult::Probed(Err(saw(1))), start);
        assert_eq!(phase(&node), Phase::Starting);
        let trouble = node.observed().0[&ReplicaId(1)].trouble.clone().map(|trouble| trouble.cause);
        let Some(Cause::ProbeFailing { check, saw: seen, .. }) = trouble else { panic!("{trouble:?}") };
        assert_eq!((check.as_str(), seen), (health::CHECK_OF_IMAGE, saw(1)));

        // The engine reports that the check passes, and later that it fails. Each event triggers an immediate query.
        node.handle_seen(RuntimeEvent::Checked { replica: ReplicaId(1) }, start);
        let asked = next_probe(&mut node).unwrap();
        node.handle_finished(asked, ActionResult::Probed(Ok(())), start);
        assert_eq!(phase(&node), Phase::Ready);
        node.handle_seen(RuntimeEvent::Checked { replica: ReplicaId(1) }, start);
        let asked = next_probe(&mut node).unwrap();
        // The status changes again during the query, so the result may be stale.
        node.handle_seen(RuntimeEvent::Checked { replica: ReplicaId(1) }, start);
        node.handle_finished(asked, ActionResult::Probed(Err(saw(1))), start);
        assert_eq!(phase(&node), Phase::Unready);
        let asked = next_probe(&mut node).expect("it is asked once more");
        node.handle_finished(asked, ActionResult::Probed(Ok(())), start);
        assert_eq!(phase(&node), Phase::Ready);
        // A failing check removes the replica from the routes but does not stop it.
        assert!(node.poll_action().is_none());
    }

    #[test]
    fn an_engine_that_does_not_answer_says_nothing_of_its_check() {
        let start = Timestamp(1_000_000);
        let (mut node, asked) = found_with_check(container(), start);
        node.handle_finished(asked, ActionResult::Probed(Ok(())), start);
        let mut now = start;
        for _ in 0..5 {
            (now, _) = node.poll_timeout().expect("it is asked again");
            node.handle_timeout(now);
            let asked = next_probe(&mut node).unwrap();
            node.handle_finished(asked, ActionResult::Unprobed, now);
            assert_eq!(phase(&node), Phase::Ready);
        }
        // After a gap in the engine's events, the check is queried immediately.
        let running = Condition::Running { address: None, since: start, has_check: true };
        node.handle_seen(RuntimeEvent::All(vec![found(1, running)]), now);
        assert!(next_probe(&mut node).is_some());
    }

    #[test]
    fn a_readiness_probe_that_is_given_takes_the_place_of_the_check_of_the_image_and_gives_it_back() {
        let start = Timestamp(1_000_000);
        let given = DesiredReplica { readiness: Some(health::default_readiness()), ..container() };
        let mut checkpoint = desired(1);
        checkpoint.replicas.insert(ReplicaId(1), Arc::new(given));
        let mut node = Reconciler::new(Some(checkpoint), start);
        let (tables, number) = next_tables(&mut node).unwrap();
        node.handle_finished(tables, ActionResult::Applied { number, generation: Generation(1) }, start);
        let running = Condition::Running { address: None, since: start, has_check: true };
        node.handle_seen(RuntimeEvent::All(vec![found(1, running)]), start);
        let Action { id, task } = node.poll_action().unwrap();
        assert!(matches!(&task, Task::Probe { probe, .. } if probe.check == Check::Tcp), "{task:?}");
        node.handle_seen(RuntimeEvent::Checked { replica: ReplicaId(1) }, start);
        node.handle_finished(id, ActionResult::Probed(Ok(())), start);
        assert!(node.poll_action().is_none(), "what its image thinks of it is not asked");

        let without = DesiredState { replicas: BTreeMap::from([(ReplicaId(1), Arc::new(container()))]), ..desired(2) };
        node.handle_desired_state(without, start);
        assert!(next_tables(&mut node).is_some());
        let asked = next_probe(&mut node).expect("it is asked now");
        node.handle_finished(asked, ActionResult::Probed(Err(ProbeFailure::TimedOut)), start);
        assert_eq!(phase(&node), Phase::Ready, "a question nobody has answered well takes nothing away");
    }

    #[test]
    fn what_a_runtime_cannot_look_into_does_not_count_as_gone() {
        let start = Timestamp(1_000_000);
        let mut checkpoint = desired(1);
        checkpoint.replicas.extend([1, 2].map(|id| (ReplicaId(id), Arc::new(container()))));
        let mut node = Reconciler::new(Some(checkpoint), start);
        assert!(next_tables(&mut node).is_some());
        let says = |node: &Reconciler, id| {
            let (reports, _) = node.observed();
            let report = &reports[&ReplicaId(id)];
            (report.phase, report.trouble.as_ref().map(|trouble| trouble.cause.clone()))
        };

        node.handle_seen(RuntimeEvent::All(vec![found(1, unreadable()), found(2, Condition::Created)]), start);
        assert!(node.poll_action().is_none(), "it may run, and have the volume that the other one needs");
        assert!(!node.is_oriented(start), "it may be known in a moment, and serve");
        assert!(node.is_oriented(start + ORIENTATION_MAX));
        let cause = Cause::Unreadable { container: "0123456789ab".to_owned(), reason: "no".to_owned() };
        assert_eq!(says(&node, 1), (Phase::Pending, Some(cause)));
        let busy = Cause::VolumeBusy { volume: "job/data".to_owned(), by: ReplicaId(1) };
        assert_eq!(says(&node, 2).1, Some(busy));

        let running = Condition::Running { address: None, since: Timestamp(1_000), has_check: false };
        node.handle_seen(RuntimeEvent::Found(found(1, running)), start);
        assert_eq!(says(&node, 1), (Phase::Ready, None));
        // A replica that is unreadable after a gap is not considered gone either.
        node.handle_seen(RuntimeEvent::All(vec![found(1, unreadable()), found(2, Condition::Created)]), start);
        assert_eq!(says(&node, 1), (Phase::Ready, None));
        assert!(node.poll_action().is_none());
        node.invariants();
    }

    #[test]
    fn what_cannot_be_looked_into_and_is_to_go_leaves_the_tables_and_is_asked_to_end_first() {
        let start = Timestamp(1_000_000);
        let mut checkpoint = desired(1);
        checkpoint.replicas.insert(ReplicaId(1), Arc::new(DesiredReplica { duty: DesiredPhase::Stop, ..container() }));
        let mut node = Reconciler::new(Some(checkpoint), start);
        let (tables, number) = next_tables(&mut node).unwrap();
        node.handle_seen(RuntimeEvent::All(vec![found(1, unreadable()), found(7, unreadable())]), start);
        assert!(node.poll_action().is_none(), "the proxy may still send it requests");
        node.handle_finished(tables, ActionResult::Applied { number, generation: Generation(1) }, start);
        // The other replica is an orphan, and may also be running.
        for id in [1, 7] {
            let Action { id: stop, task } = node.poll_action().unwrap();
            assert!(matches!(task, Task::Stop { replica: ReplicaId(of), .. } if of == id), "{task:?}");
            node.handle_finished(stop, ActionResult::Stopped, start);
        }
        for id in [1, 7] {
            let Action { task, .. } = node.poll_action().unwrap();
            assert!(matches!(task, Task::Remove { replica: ReplicaId(of), .. } if of == id), "{task:?}");
        }
    }

    /// An agent with a one-off container that is either in its checkpoint or newly assigned.
    fn once(checkpoint: bool, condition: Option<Condition>) -> (Reconciler, Vec<String>) {
        let now = Timestamp(1_000_000);
        let mut desired = desired(1);
        desired.replicas.insert(ReplicaId(1), Arc::new(DesiredReplica { duty: DesiredPhase::Once, ..container() }));
        let mut node = Reconciler::new(checkpoint.then(|| desired.clone()), now);
        node.handle_seen(RuntimeEvent::All(condition.map(|condition| found(1, condition)).into_iter().collect()), now);
        node.handle_desired_state(desired, now);
        let mut done = Vec::new();
        while let Some(Action { id, task }) = node.poll_action() {
            let (what, finished) = match task {
                Task::Apply { tables, generation, .. } => {
                    ("", ActionResult::Applied { number: tables.number, generation })
                }
                Task::Fetch { .. } => {
                    ("fetch", ActionResult::Fetched { image: "web:1".to_owned(), digest: None, pulled: None })
                }
                // The container was created earlier and no longer exists.
                Task::Create { .. } if checkpoint => ("create", ActionResult::Failed(Cause::Lost)),
                Task::Create { .. } => ("create", ActionResult::Created),
                Task::Start { .. } => ("start", ActionResult::Started { address: None, has_check: true }),
                other => panic!("{other:?}"),
            };
            done.extend(Some(what.to_owned()).filter(|what| !what.is_empty()));
            node.handle_finished(id, finished, now);
            node.invariants();
        }
        (node, done)
    }

    #[test]
    fn what_runs_once_is_started_once_whatever_its_agent_finds() {
        let now = Timestamp(1_000_000);
        let exited = |code| Exited { code, ..Exited::default() };
        let ended = |node: &Reconciler| {
            let report = &node.observed().0[&ReplicaId(1)];
            (report.phase, report.last_exit.as_ref().map(|exit| exit.code))
        };
        let (mut node, done) = once(false, None);
        assert_eq!(done, ["fetch", "create", "start"]);
        node.handle_seen(RuntimeEvent::Exited { replica: ReplicaId(1), exited: exited(3) }, now);
        assert_eq!((node.poll_action().is_none(), ended(&node)), (true, (Phase::Ended, Some(3))));
        // The container is removed externally, but its result is already known.
        node.handle_seen(RuntimeEvent::Vanished { replica: ReplicaId(1) }, now);
        assert_eq!((node.poll_action().is_none(), ended(&node)), (true, (Phase::Ended, Some(3))));

        let (node, done) = once(true, Some(Condition::Exited(exited(0))));
        assert_eq!((done.len(), ended(&node)), (0, (Phase::Ended, Some(0))));
        let (_, done) = once(true, Some(Condition::Created));
        assert_eq!(done, ["start"]);
        let (node, done) = once(true, None);
        assert_eq!((done, ended(&node)), (vec!["fetch".to_owned(), "create".to_owned()], (Phase::Ended, None)));
    }
}
