//! The state machine that brings the replicas of one node to the state that the leader requests. It compares the
//! desired state with the events of the runtimes (Docker for containers, this process for WebAssembly modules), and
//! derives actions such as pulling an image or starting a container. It also reports why each replica has not reached
//! its desired phase.
//!
//! The node stores each desired state on disk as a *checkpoint*, and continues with it after a restart or while no
//! server is reachable. Where replicas share a volume, it stops the old one before it starts the new one.
//!
//! Like the other state machines, it performs no I/O. Its caller, the *driver*, supplies inputs through the `handle_*`
//! methods and executes the actions of [`Reconciler::poll_action`]. [`Reconciler::poll_timeout`] returns when and why
//! to call [`Reconciler::handle_timeout`].
//!
//! The desired state includes the routing *tables* of the node's proxy. Docker reassigns free addresses, so an outdated
//! entry could send requests to the wrong container. The node therefore corrects the tables with its own observations:
//! a container that has exited or left its network is removed immediately, and one with a new address returns once it
//! has responded there.
//!
//! After a restart, the node must first *discover* which containers of its checkpoint still exist, by asking the
//! container *engine*. In an upgrade, the previous Orca process, the *predecessor*, may keep routing requests for a
//! while.
//!
//! A *run* is one execution of a replica's cron schedule, and a *scan* is an inspection of the node's volumes. A ready
//! replica that only waits for its next probe is *idle*, and is skipped until it changes or the probe is due. All other
//! replicas are *active*.

mod action;
pub mod backoff;
mod dispatch;
mod event;
pub mod health;
mod history;
mod replica;
mod replicas;
mod run;
mod scan;
mod shutdown;
pub mod start_script;
mod tables;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, Workload};
use orca_model::id::{DesiredStateVersion, Generation, ReplicaId};
use orca_model::image::registry::RegistryLogin;
use orca_model::postgres::standby::report::PostgresReport;
pub use orca_model::report::replica::ProbeKind;
use orca_model::report::replica::{Cause, Phase, PullProgress, ReplicaReport, ReplicaUsage};
use orca_model::report::traffic::HandoverCounters;
use orca_model::shared::{CowMap, changed_keys};
use orca_model::time::{Timestamp, WallClock};
use orca_model::volume::scan::{DesiredVolumes, VolumeReport};

pub use self::action::{Action, ActionId, ActionResult, Keys, Secrets, Task};
pub use self::event::{Condition, DiscoveredReplica, Exited, RuntimeEvent};
pub use self::history::ReplicaHistory;
use self::replica::{PendingOperation, Replica, Stage};
use self::replicas::Replicas;
use self::run::Runs;
use self::scan::Scans;
use self::shutdown::Shutdown;
pub use self::shutdown::checkpoint_for_next_boot;
use crate::inventory::REPORT_INTERVAL;

/// How long a restarted node delays its first report while it rediscovers replicas. Reporting running replicas as
/// unready would remove them from the routes.
pub const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a restarting node waits for its modules to load before it applies its first tables. After an upgrade, each
/// module may need recompiling, which takes about a second. The node waits this long only if that delays no requests to
/// containers, because it has none or the predecessor serves them. Otherwise it waits for [`DISCOVERY_WAIT_MAX`].
const MODULE_WAIT_MAX: Duration = Duration::from_secs(45);
/// See [`Reconciler::report_interval`].
const DRAIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between attempts to apply tables.
const APPLY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Local replicas that are unreachable at their address in the leader's tables, with their actual address, if any.
type AddressCorrections = SortedMap<ReplicaId, Option<SocketAddr>>;

type ReplicaReports = CowMap<ReplicaId, Arc<ReplicaReport>>;

#[derive(Debug)]
pub struct Reconciler {
    desired: DesiredState,
    /// The replicas that are ready backends in the desired state's tables, and therefore receive requests.
    serving: SortedSet<ReplicaId>,
    /// Shared by every action created from this desired state.
    secrets: Arc<Secrets>,
    replicas: Replicas,
    /// The replicas' reports as of the last call of [`Reconciler::report`].
    reports: ReplicaReports,
    /// When operations were last started.
    reconciled_at: Timestamp,
    /// The replica of each action in progress.
    pending_actions: SortedMap<ActionId, ReplicaId>,
    /// The actions that the driver has not polled yet.
    actions: VecDeque<Action>,
    /// The ID of the newest action.
    last_action: u64,
    /// The action that is applying tables, if one is in progress.
    apply_action: Option<ActionId>,
    /// The earliest retry after tables failed to apply.
    apply_after: Option<Timestamp>,
    /// The version and generation of the tables in use.
    applied_tables: (DesiredStateVersion, Generation),
    /// The addresses of this node's containers in the tables of the desired state.
    table_addresses: SortedMap<ReplicaId, SocketAddr>,
    /// The addresses that the node has corrected in the tables in use.
    corrections: AddressCorrections,
    /// The addresses that it has corrected in the tables being applied. On success, they replace `corrections`.
    pending_corrections: AddressCorrections,
    /// The network path to a peer has changed since tables were last applied.
    has_path_changed: bool,
    /// No replica is changed until a desired state is available from the checkpoint or a leader.
    has_desired_state: bool,
    /// The engine has sent its complete list of containers.
    has_replica_list: bool,
    started_at: Timestamp,
    /// When the first report is sent even if discovery is incomplete.
    discovery_deadline: Timestamp,
    /// Discovery has finished or timed out. This is never reset, so that a replica whose state becomes unknown later
    /// does not suspend the node's reports again.
    has_discovered: bool,
    /// The scheduled runs that are assigned to this node's replicas.
    runs: Runs,
    /// The periodic scans of this node's volumes.
    scans: Scans,
    clock: WallClock,
    /// The proxy counters of the predecessor: the previous Orca process, which handed over to this one.
    predecessor_counters: Option<HandoverCounters>,
    /// Present once the machine is shutting down.
    shutdown: Option<Shutdown>,
    /// A reportable change has occurred.
    changed: bool,
}

impl Reconciler {
    /// Creates the reconciler of a starting node, with the desired state from its checkpoint, if any.
    pub fn new(checkpoint: Option<DesiredState>, now: Timestamp) -> Reconciler {
        let mut reconciler = Reconciler {
            desired: DesiredState::default(),
            serving: SortedSet::new(),
            secrets: Arc::default(),
            replicas: Replicas::default(),
            reports: ReplicaReports::default(),
            reconciled_at: now,
            pending_actions: SortedMap::new(),
            actions: VecDeque::new(),
            last_action: 0,
            apply_action: None,
            apply_after: None,
            applied_tables: Default::default(),
            table_addresses: SortedMap::new(),
            corrections: AddressCorrections::new(),
            pending_corrections: AddressCorrections::new(),
            has_path_changed: false,
            has_desired_state: false,
            has_replica_list: false,
            started_at: now,
            discovery_deadline: now + DISCOVERY_WAIT_MAX,
            has_discovered: false,
            runs: Runs::default(),
            scans: Scans::default(),
            clock: WallClock::default(),
            predecessor_counters: None,
            shutdown: None,
            changed: false,
        };

        if let Some(desired) = checkpoint {
            reconciler.set_desired_state(desired, now);
            reconciler.runs.mark_restored();
            // Start without waiting for input, which may never arrive if no engine responds.
            reconciler.reconcile(now);
        }

        reconciler
    }

    /// Records the current wall-clock time. The driver must call this before passing any other input.
    pub fn handle_clock(&mut self, wall_time: Timestamp, now: Timestamp) {
        self.clock.read(wall_time, now);
    }

    /// Converts a runtime's wall-clock timestamp to monotonic time. The result is never in the future.
    fn to_monotonic_time(&self, wall_time: Timestamp, now: Timestamp) -> Timestamp {
        now - self.clock.at(now).since(wall_time)
    }

    fn with_monotonic_time(&self, mut discovered: DiscoveredReplica, now: Timestamp) -> DiscoveredReplica {
        match &mut discovered.condition {
            Condition::Running { since, .. } => *since = self.to_monotonic_time(*since, now),
            Condition::Created | Condition::Exited(_) | Condition::Unreadable { .. } => {}
        }
        discovered
    }

    /// Handles a desired state. Returns true if it is new and must be checkpointed, and false for a duplicate or one
    /// from an old leader.
    pub fn handle_desired_state(&mut self, desired: DesiredState, now: Timestamp) -> bool {
        if self.has_desired_state && desired.number <= self.desired.number {
            return false;
        }

        let lacked_checkpoint = !self.has_desired_state;
        self.set_desired_state(desired, now);
        if lacked_checkpoint {
            self.runs.mark_restored();
        }
        self.reconcile(now);
        true
    }

    /// Applies the current tables again, because the driver adapts them to the path to each peer.
    pub fn handle_path_change(&mut self, now: Timestamp) {
        self.has_path_changed = true;
        self.reconcile(now);
    }

    /// Handles an unsolicited runtime event.
    pub fn handle_runtime_event(&mut self, event: RuntimeEvent, now: Timestamp) {
        match event {
            RuntimeEvent::ReplicaList(discovered) => self.handle_replica_list(discovered, now),
            RuntimeEvent::Found(discovered) => self.handle_discovered(discovered, now),
            RuntimeEvent::Exiting { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.handle_exiting(now);
                }
            }
            RuntimeEvent::Exited { replica, exited } => self.handle_exit(replica, exited, now),
            RuntimeEvent::Running { replica, address, has_healthcheck } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.handle_running(address, has_healthcheck, now);
                }
            }
            RuntimeEvent::HealthcheckChanged { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.handle_check_change(now);
                }
            }
            RuntimeEvent::Vanished { replica } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.handle_vanished(now);
                }
            }
        }

        self.changed = true;
        self.reconcile(now);
    }

    /// Handles the results of several actions with one pass over the active replicas.
    pub fn handle_results(&mut self, results: impl IntoIterator<Item = (ActionId, ActionResult)>, now: Timestamp) {
        for (id, result) in results {
            self.record_result(id, result, now);
        }
        self.reconcile(now);
    }

    /// Records the result of an action that either applied tables or operated on a replica.
    fn record_result(&mut self, id: ActionId, result: ActionResult, now: Timestamp) {
        if self.apply_action == Some(id) {
            self.apply_action = None;
            if let ActionResult::Applied { number, generation } = result {
                self.applied_tables = (number, generation);
                self.corrections = std::mem::take(&mut self.pending_corrections);
            } else {
                // The same tables may fail again. The retry uses the newest tables, so they do not block later ones.
                self.apply_after = Some(now + APPLY_RETRY_DELAY);
            }
            self.changed = true;
        } else if let Some(replica) = self.pending_actions.remove(&id) {
            self.handle_replica_result(replica, id, result, now);
        }
    }

    /// Records the progress of pulls. It is sampled for each report but never triggers one, because it changes
    /// continuously.
    pub fn handle_pulls(&mut self, pulls: &SortedMap<ActionId, PullProgress>) {
        for (action, progress) in pulls {
            if let Some(id) = self.pending_actions.get(action)
                && let Some(replica) = self.replicas.get_mut(id)
            {
                replica.pulling = Some(*progress);
            }
        }
    }

    /// Records the periodically measured resource usage of each replica.
    pub fn handle_usage(&mut self, usage: SortedMap<ReplicaId, ReplicaUsage>) {
        for (id, usage) in usage {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.usage = usage;
            }
        }
    }

    /// Records the state of a PostgreSQL server that is a primary or a standby.
    pub fn handle_postgres_report(&mut self, id: ReplicaId, report: PostgresReport, now: Timestamp) {
        // `get_mut` marks a replica as changed, so an unchanged report must be detected without it.
        let Some(replica) = self.replicas.get(&id) else { return };
        let before = replica.postgres.as_deref();
        if before == Some(&report) {
            return;
        }

        self.changed |= before.is_none_or(|before| report.differs_for_planning(before));
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.postgres = Some(Box::new(report));
        }
        self.reconcile(now);
    }

    /// The scan of the node's volumes to begin now, if one is due. Drivers call this at least once per report interval,
    /// and pass the result to [`handle_scan`](Reconciler::handle_scan).
    pub fn poll_scan(&mut self, now: Timestamp) -> Option<DesiredVolumes> {
        if self.has_desired_state { self.scans.poll(now) } else { None }
    }

    /// Handles the result of a scan, which is `None` if the scan failed.
    pub fn handle_scan(&mut self, result: Option<VolumeReport>, now: Timestamp) {
        let (has_changed, scanned_ids) = self.scans.finish(result, now);
        if has_changed {
            self.changed = true;
            return;
        }

        // The result is the same, but the leader may be waiting to learn that a replica was scanned. It waits only for
        // replicas that are ready, have ended or are gone.
        let mut scanned = scanned_ids.iter().filter_map(|id| self.replicas.get(id));
        let is_awaited = scanned.any(|replica| matches!(replica.phase(), Phase::Ready | Phase::Ended | Phase::Gone));
        self.changed |= is_awaited;
    }

    /// The result of the last scan, for the node's report.
    pub fn volumes(&self) -> VolumeReport {
        self.scans.report(&self.replicas)
    }

    /// Records the counters of the predecessor proxy.
    pub fn handle_predecessor_counters(&mut self, counters: HandoverCounters, now: Timestamp) {
        // The node acknowledges no tables while the predecessor is routing, so the start or end of that is reported.
        self.changed |= counters.is_routing != self.is_predecessor_routing();
        self.predecessor_counters = Some(counters);
        self.reconcile(now);
    }

    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.reconcile(now);
    }

    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When [`handle_timeout`](Reconciler::handle_timeout) should be called next, and why.
    pub fn poll_timeout(&self) -> Option<(Timestamp, &'static str)> {
        let apply = self.apply_after.map(|at| (at, "applying the tables is retried"));
        let discovery = (!self.has_discovered).then_some((self.discovery_deadline, "the first report is due"));

        // A restarted node delays its first tables until its modules have loaded and its addresses are known.
        let delays_tables = self.waits_for_modules() || self.waits_for_addresses();
        let tables = delays_tables.then(|| (self.tables_deadline(), "the wait for modules or addresses times out"));
        let node_deadlines = [self.runs.deadline(), discovery, tables, apply].into_iter().flatten();

        // While the machine shuts down, most replicas are suspended: the shutdown replaces their usual operations, so
        // their own deadlines do not apply.
        let active = self.replicas.active().filter(|replica| !self.is_suspended(replica));
        let replica_deadlines = active.filter_map(Replica::deadline).chain(self.replicas.idle_deadlines());

        replica_deadlines.chain(node_deadlines).min_by_key(|(at, _)| *at)
    }

    /// Whether a reportable change has occurred since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Whether tables are being applied, or an operation on a replica is in progress.
    pub fn is_busy(&self) -> bool {
        self.apply_action.is_some() || !self.pending_actions.is_empty()
    }

    /// Whether the node can report: it has discovered its replicas, or discovery has timed out.
    pub fn is_ready_to_report(&self, now: Timestamp) -> bool {
        self.has_discovered || now >= self.discovery_deadline || self.are_all_states_known()
    }

    /// The replica reports, and the version of the tables that the node acknowledges. The leader stops replicas that
    /// the acknowledged tables omit. A predecessor's older tables may still list them, so nothing is acknowledged while
    /// it is routing.
    ///
    /// The result shares the unchanged reports with the previous one, and the map if none has changed.
    pub fn report(&mut self) -> (ReplicaReports, (DesiredStateVersion, Generation)) {
        let mut stale = self.replicas.take_unreported();
        // A run can progress without a change of its replica, so replicas with runs are always checked. The removal of
        // a run does change its replica.
        stale.extend(self.runs.replicas());

        for id in stale {
            let report = self.replicas.get(&id).map(|replica| self.replica_report(replica));
            let previous = self.reports.get(&id).map(|previous| &**previous);
            if report.as_ref() == previous {
                continue;
            }

            match report {
                Some(report) => self.reports.insert(id, Arc::new(report)),
                None => self.reports.remove(&id),
            };
        }

        (self.reports.clone(), self.acknowledged())
    }

    /// The same as [`report`](Reconciler::report), computed from every replica. Used by tests and the simulator.
    pub fn observed(&self) -> (ReplicaReports, (DesiredStateVersion, Generation)) {
        let replicas = self.replicas.iter().map(|(id, replica)| (*id, Arc::new(self.replica_report(replica))));
        (replicas.collect(), self.acknowledged())
    }

    fn replica_report(&self, replica: &Replica) -> ReplicaReport {
        ReplicaReport { runs: self.runs.reports(replica.id), ..replica.report() }
    }

    /// The version and generation of the tables that the node confirms to the leader. See [`Reconciler::report`].
    fn acknowledged(&self) -> (DesiredStateVersion, Generation) {
        if self.is_predecessor_routing() { Default::default() } else { self.applied_tables }
    }

    /// The predecessor's counters, which count for this node in addition to those of the current proxy.
    pub fn predecessor_counters(&self) -> Option<&HandoverCounters> {
        self.predecessor_counters.as_ref()
    }

    /// Whether the predecessor proxy may still route requests by its own tables.
    fn is_predecessor_routing(&self) -> bool {
        self.predecessor_counters.as_ref().is_some_and(|counters| counters.is_routing)
    }

    /// How often to report although nothing has changed: more often while a replica drains, since the leader waits
    /// for its last request to end.
    pub fn report_interval(&self) -> Duration {
        let is_draining = self.replicas.active().any(|replica| self.is_draining(replica));
        if is_draining || self.is_shutting_down() { DRAIN_REPORT_INTERVAL } else { REPORT_INTERVAL }
    }

    /// How soon a report may let a rollout continue. The leader ends `min_healthy_secs` only at a report that arrives
    /// after that period, and the next periodic one may be a second later.
    pub fn verification_report_delay(&self, now: Timestamp) -> Option<Duration> {
        self.replicas.values().filter_map(|replica| replica.verification_report_delay(now)).min()
    }

    /// Whether a replica could serve requests but is not in the tables, so that it only finishes those in flight.
    fn is_draining(&self, replica: &Replica) -> bool {
        replica.phase() == Phase::Ready && replica.is_routable() && !self.serving.contains(&replica.id)
    }

    /// Whether a replica needs no attention until it is changed or its deadline is reached.
    fn is_idle(&self, replica: &Replica, now: Timestamp) -> bool {
        !self.is_shutting_down()
            && replica.phase() == Phase::Ready
            && !self.is_draining(replica)
            && replica.next_operation(now).is_none()
    }

    pub fn desired(&self) -> &DesiredState {
        &self.desired
    }

    /// Asserts the invariants that hold after every call. Used by the simulator.
    pub fn assert_invariants(&self) {
        for replica in self.replicas.idle() {
            assert!(self.is_idle(replica, self.reconciled_at), "{} is skipped, although it is not idle", replica.id);
        }

        for (id, replica) in self.replicas.iter() {
            let is_busy = matches!(replica.stage, Stage::Busy(..));
            let action_count = self.pending_actions.values().filter(|owner| *owner == id).count();
            assert!(!is_busy || action_count > 0, "{id} is busy with nothing");

            for (other_id, other) in self.replicas.range((Bound::Excluded(id), Bound::Unbounded)) {
                let shares_volume = replica.contended_volume(other).is_some();
                assert!(
                    !(shares_volume && replica.holds_volumes() && other.holds_volumes()),
                    "{id} and {other_id} hold one volume"
                );
            }
        }
    }

    /// Whether every replica of the checkpoint has been rediscovered and evaluated.
    fn are_all_states_known(&self) -> bool {
        self.replicas.values().all(Replica::is_state_known)
    }

    fn set_desired_state(&mut self, desired: DesiredState, now: Timestamp) {
        // These steps compare `desired` with `self.desired`, so that is replaced last.
        self.update_desired_replicas(&desired, now);
        self.retire_undesired_replicas(&desired);
        self.runs.set_desired_state(&desired, &self.clock, now);
        self.scans.set_desired_state(&desired.volumes);
        self.update_backends(&desired);

        self.desired = desired;
        self.has_desired_state = true;
        self.changed = true;
    }

    /// Adds the new replicas of a desired state, and updates those whose settings have changed.
    fn update_desired_replicas(&mut self, desired: &DesiredState, now: Timestamp) {
        let awaits_discovery = !self.has_desired_state && !self.has_replica_list;

        let mut changed = changed_keys(&self.desired.replicas, &desired.replicas);
        if *self.secrets != desired.secrets {
            self.secrets = Arc::new(desired.secrets.clone());
            // A changed secret may be a registry password, which also affects replicas with unchanged settings.
            changed = desired.replicas.keys().collect();
        }

        for id in changed {
            let Some(desired_replica) = desired.replicas.get(id) else { continue };

            // The stage applies only if the replica is new. One that must be discovered also needs a scan.
            let stage = initial_stage(desired_replica, awaits_discovery);
            if matches!(stage, Stage::Unknown) {
                self.scans.invalidate(*id);
            }
            let replica = self.replicas.get_or_insert_with(*id, || {
                Replica::new(*id, desired_replica.service.clone(), desired_replica.revision, stage, now)
            });

            // A pull that the registry has denied may succeed with other credentials.
            let login = desired_replica.cluster_login();
            let has_new_login = replica.desired.as_ref().is_some_and(|previous| previous.cluster_login() != login);
            let password_secret = login.and_then(RegistryLogin::secret);
            let has_new_password =
                password_secret.is_some_and(|name| self.desired.secrets.get(name) != desired.secrets.get(name));
            if has_new_login || has_new_password {
                replica.retry_fetch(now);
            }

            if replica.desired.as_ref() != Some(desired_replica) {
                replica.desired = Some(Arc::clone(desired_replica));
                replica.update_probes(now);
            }
        }
    }

    /// Marks the replicas that a desired state does not list for removal, and forgets those that are already gone.
    fn retire_undesired_replicas(&mut self, desired: &DesiredState) {
        let undesired: Vec<ReplicaId> =
            self.replicas.keys().filter(|id| !desired.replicas.contains_key(*id)).copied().collect();

        for id in undesired {
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            replica.retire();
            if replica.is_gone() {
                self.replicas.remove(id);
            }
        }
    }

    /// Records which replicas the tables of a desired state route to, and the addresses that they list for local ones.
    fn update_backends(&mut self, desired: &DesiredState) {
        let all_backends = desired.tables.services.values().flat_map(|upstream| upstream.replicas());
        let addresses = all_backends.filter_map(|backend| Some((backend.replica, backend.location.address()?)));
        self.table_addresses = addresses.filter(|(id, _)| desired.replicas.contains_key(id)).collect();

        let ready_backends = desired.tables.services.values().flat_map(|upstream| &upstream.backends);
        let serving: SortedSet<ReplicaId> = ready_backends.map(|backend| backend.replica).collect();

        // A replica that leaves the tables starts to drain, so it is no longer idle.
        for id in self.serving.difference(&serving) {
            self.replicas.activate(*id);
        }
        self.serving = serving;
    }

    /// Handles the engine's complete list of containers. A container that it does not list no longer exists.
    fn handle_replica_list(&mut self, discovered: Vec<DiscoveredReplica>, now: Timestamp) {
        self.has_replica_list = true;

        let containers = self.replicas.iter().filter(|(_, replica)| replica.is_container());
        let mut missing: SortedSet<ReplicaId> = containers.map(|(id, _)| *id).collect();

        for replica in discovered {
            missing.remove(&replica.replica);
            self.handle_discovered(replica, now);
        }

        for id in missing {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.handle_vanished(now);
            }
        }

        // Retry immediately now that the engine responds again.
        for replica in self.replicas.values_mut() {
            replica.retry_after_engine_outage(now);
        }
    }

    /// Handles a replica that a runtime has found, whether or not the desired state lists it.
    fn handle_discovered(&mut self, discovered: DiscoveredReplica, now: Timestamp) {
        let discovered = self.with_monotonic_time(discovered, now);
        let DiscoveredReplica { replica: id, service, revision, digest, condition } = discovered;
        self.scans.invalidate(id);

        let replica = self.replicas.get_or_insert_with(id, || Replica::new(id, service, revision, Stage::Unknown, now));
        let is_from_checkpoint = matches!(replica.stage, Stage::Unknown);
        replica.handle_discovery(digest, condition, now);

        // The previous Orca process routed requests to this replica. If it still runs at the same address, the restart
        // of Orca should not take it out of service.
        if is_from_checkpoint
            && self.serving.contains(&id)
            && let Some(address) = self.table_addresses.get(&id)
        {
            replica.mark_routed_at(*address);

            // Without a list, the replica was found while the engine is still unresponsive. A command probe needs the
            // engine and may take long to fail without it, so the replica stays ready in the meantime.
            if !self.has_replica_list {
                replica.keep_routed(now);
            }
        }
    }

    fn handle_exit(&mut self, id: ReplicaId, exited: Exited, now: Timestamp) {
        // The container may have written to a volume that its image declares, and that the leader does not know yet.
        self.scans.invalidate_unrecorded(id);
        let Some(replica) = self.replicas.get_mut(&id) else { return };

        // An exit that the node has caused itself, for example by a restart, needs no reaction.
        if replica.consume_expected_exit(&exited) {
            return;
        }

        match &replica.stage {
            Stage::Running(_) | Stage::Unknown | Stage::Unreadable(_) => {
                let should_be_running = matches!(replica.desired_phase(), DesiredPhase::Run | DesiredPhase::RunOnce);
                if should_be_running {
                    replica.handle_exit(exited, now);
                } else {
                    replica.enter(Stage::Stopped, now);
                }
            }
            // The exit arrived before the result of a pending start or restart, and is handled with that result.
            Stage::Busy(_, PendingOperation::Starting | PendingOperation::Restarting) => {
                replica.record_early_exit(exited)
            }
            // A PostgreSQL server that is stopped for a switchover may be started again directly after the stop.
            Stage::Busy(_, PendingOperation::Stopping) if replica.may_start_after_stop() => {
                replica.record_early_exit(exited)
            }
            Stage::Busy(..) | Stage::Pending | Stage::BackOff { .. } | Stage::Stopped | Stage::Ended | Stage::Gone => {}
        }
    }

    /// Passes the result of an action to the run or the replica that it belongs to.
    fn handle_replica_result(&mut self, id: ReplicaId, action: ActionId, result: ActionResult, now: Timestamp) {
        if let ActionResult::Ran(state) = result {
            self.runs.record_result(action, state);
            self.changed = true;
            return;
        }

        let Some(replica) = self.replicas.get_mut(&id) else { return };

        // Request a scan if the result may change what one finds. A mount creates a volume or reveals its loss, and a
        // start may change the merge conflicts that a scan reports. Any other start or end matters only for volumes
        // that the leader has no record of.
        let tried_to_mount_volumes = replica.is_container()
            && matches!(result, ActionResult::Created | ActionResult::Failed(Cause::VolumeMissing { .. }));
        let has_started = matches!(result, ActionResult::Started { .. });
        let may_change_merge_conflicts = has_started && replica.has_merges();
        let has_ended = matches!(result, ActionResult::Ended(_) | ActionResult::Removed);
        if tried_to_mount_volumes || may_change_merge_conflicts {
            self.scans.invalidate(id);
        } else if has_started || has_ended {
            self.scans.invalidate_unrecorded(id);
        }

        let needs_report = match result {
            ActionResult::Probed(result) => replica.handle_probe_result(action, Some(&result), now),
            ActionResult::ProbeNotRun => replica.handle_probe_result(action, None, now),
            ActionResult::Inspected { sockets, start_period } => {
                replica.handle_inspection(action, sockets, start_period)
            }
            result => {
                replica.handle_result(action, result, now);
                true
            }
        };
        self.changed |= needs_report;

        if replica.is_gone() && !self.desired.replicas.contains_key(&id) {
            self.replicas.remove(id);
        }
    }

    /// Starts all needed operations that are not yet in progress.
    fn reconcile(&mut self, now: Timestamp) {
        self.has_discovered = self.is_ready_to_report(now);
        if !self.has_desired_state {
            return;
        }

        self.apply_tables(now);
        self.reconciled_at = now;

        self.replicas.activate_due(now);
        let active: Vec<ReplicaId> = self.replicas.active().map(|replica| replica.id).collect();
        for id in active {
            self.reconcile_replica(id, now);
        }

        self.start_due_runs(now);

        // An operation that was just started may stop a container, whose address must then leave the tables.
        self.apply_tables(now);
    }

    /// Starts the operations that one replica needs, until it needs none or has to wait.
    fn reconcile_replica(&mut self, id: ReplicaId, now: Timestamp) {
        if self.replicas.get(&id).is_some_and(|replica| self.is_suspended(replica)) {
            self.advance_shutdown(id, now);
            return;
        }

        if let Some(replica) = self.replicas.get_mut(&id) {
            self.changed |= replica.mark_ready_after_uptime(now);
        }

        while let Some(operation) = self.replicas.get(&id).and_then(|replica| replica.next_operation(now)) {
            let is_dispatched = self.dispatch(id, operation, now);
            if !is_dispatched {
                break;
            }
        }

        if self.replicas.get(&id).is_some_and(|replica| self.is_idle(replica, now)) {
            self.replicas.mark_idle(id);
        }
    }

    /// Starts the scheduled runs that are due on ready replicas.
    fn start_due_runs(&mut self, now: Timestamp) {
        let is_ready = |id| self.replicas.get(&id).is_some_and(|replica| replica.phase() == Phase::Ready);
        let (due_runs, has_expired_runs) = self.runs.poll_due(now, is_ready);
        self.changed |= has_expired_runs;

        for (id, cron, due, until) in due_runs {
            let action = self.queue_action(Some(id), |replica| Task::Run { replica, cron: cron.clone(), due, until });
            self.runs.mark_started(id, &cron, action);
            self.changed = true;
        }
    }

    /// Queues an action. If it has an `owner`, `task` receives that replica's ID, and the replica later receives the
    /// result. For an action of the whole node, `task` must ignore its argument.
    fn queue_action(&mut self, owner: Option<ReplicaId>, task: impl FnOnce(ReplicaId) -> Task) -> ActionId {
        self.last_action += 1;
        let id = ActionId(self.last_action);

        if let Some(replica) = owner {
            self.pending_actions.insert(id, replica);
        }
        self.actions.push_back(Action { id, task: task(owner.unwrap_or_default()) });
        id
    }
}

/// The stage of a replica that the reconciler learns of from a desired state. `awaits_discovery` means that the node
/// has just started, and does not know yet which containers exist.
fn initial_stage(desired: &DesiredReplica, awaits_discovery: bool) -> Stage {
    match (&desired.workload, desired.phase) {
        // The container may have kept running while Orca was down, so discover its state before acting.
        (Workload::Container(_), _) if awaits_discovery => Stage::Unknown,
        (_, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::RunOnce) => Stage::Pending,
        // This process never started the replica, so it needs no stop. An earlier process may have left a container,
        // which must still be removed.
        (Workload::Container(_), DesiredPhase::Stop | DesiredPhase::StopAndErase) => Stage::Stopped,
        (Workload::Module(_), DesiredPhase::Stop | DesiredPhase::StopAndErase) => Stage::Gone,
    }
}
