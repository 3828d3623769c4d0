//! The leader's state machine for one term. It is created with the current state and an empty inventory when leadership
//! is confirmed, and dropped when leadership is lost, so no data carries over between terms.
//!
//! Its inputs are new states, reports, heartbeats, proposal results and timeouts. Its outputs are [`LeaderAction`]s:
//! desired states for the nodes, and commands that it *proposes* for the Raft log. It produces neither until every node
//! has reported or timed out, because until then a healthy replica is indistinguishable from a missing one.
//!
//! Inputs are only recorded. When the output is polled, one *decision* processes them, however many have arrived. It
//! covers only the *active* services: those that have [changed](crate::plan::changes) or are not
//! [steady](crate::plan::steady).
//!
//! An *announcement* is an event for the cluster's history that the leader derives from reports, such as the exit of a
//! replica. The *tables* are the routing tables of the nodes' proxies, which are part of each desired state. The
//! *inventory* holds what the nodes have reported. The *driver* is the caller that performs all I/O for the leader.

mod announcement;
mod bans;
mod desired_state;
mod full_plan;
mod repairs;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Announcement, Command};
use orca_model::desired::DesiredState;
use orca_model::id::{DesiredStateVersion, Generation, NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::NodeReport;
use orca_model::report::traffic::Counters;
use orca_model::report::waiting::WaitReason;
use orca_model::secret::SecretName;
use orca_model::spec::Deploy;
use orca_model::state::{DeployedService, PlacementState, State};
use orca_model::time::Timestamp;

use self::announcement::Announced;
use crate::inventory::{Inventory, Restart};
use crate::plan::autoscale::{Autoscaler, Decision};
use crate::plan::cause::Explain;
use crate::plan::changes::ChangeTracker;
use crate::plan::outage::Outages;
use crate::plan::route::cache::TableCache;
use crate::plan::sleep::Sleeper;
use crate::plan::spread::Spreader;
use crate::plan::steady::is_steady;
use crate::plan::{ServiceList, plan_active, version};
use crate::postgres::standby;
use crate::view::{RecentTraffic, TrafficSample, View};
use crate::{plan, preview};

/// The period of traffic before a rollout that its receipt (the stored summary) reports as `before`.
const RECENT_PERIOD: Duration = Duration::from_secs(60);
/// The interval between samples of the counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// While nothing is in progress, unchanged reports trigger a decision at most this often.
const IDLE_DECISION_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Leader {
    term: u64,
    state: Arc<State>,
    /// Describes the cause of a failure for users.
    explain: Explain,
    /// The `min_healthy_secs` of containers that do not set it.
    default_min_healthy: Duration,
    inventory: Inventory,
    /// Counts the desired states of this term.
    desired_state_count: u64,
    /// The desired state last sent to each node, which later decisions update in place. The entry is dropped when the
    /// node reconnects, so that it receives a newly built one.
    desired_states: SortedMap<NodeId, DesiredState>,
    table_cache: TableCache,
    change_tracker: ChangeTracker,
    /// The services that were not steady at the last decision.
    active: SortedSet<ServiceName>,
    /// See [`Leader::compare_with_full_plan`].
    compares_with_full_plan: bool,
    /// The version and generation of the desired state last sent to each node. Unlike the entry in `desired_states`,
    /// this one outlasts a reconnection.
    sent: SortedMap<NodeId, (DesiredStateVersion, Generation)>,
    /// The secret versions last sent to each node. Two desired states may differ only in secret values.
    secrets_sent: SortedMap<NodeId, SortedMap<SecretName, u32>>,
    /// Every node has reported or timed out. Never reset, because a node that joins later has no replicas yet.
    has_initial_reports: bool,
    /// The time of an input that may affect the next decision and has not been processed yet.
    decision_due: Option<Timestamp>,
    /// The proposal in flight. Its outcome must be known before the next one is planned.
    pending_proposal: Option<PendingProposal>,
    /// The traffic counters of the last minute, oldest first.
    samples: VecDeque<Arc<TrafficSample>>,
    /// The oldest sample, from which the traffic of the last minute is measured. Empty until there is a sample.
    recent: Arc<dyn RecentTraffic>,
    last_decision: Timestamp,
    /// Why each service has not converged, as of the last decision.
    waiting: SortedMap<ServiceName, Vec<WaitReason>>,
    /// Plans the steps that mark a service as down, or as up again.
    outages: Outages,
    /// Plans the moves that spread a service's replicas over the nodes again.
    spreader: Spreader,
    autoscaler: Autoscaler,
    sleeper: Sleeper,
    /// The events that have been announced for each replica, so that none is added to the history twice.
    announced: SortedMap<ReplicaId, Announced>,
    actions: VecDeque<LeaderAction>,
}

/// The data that is needed to handle the outcome of a proposal.
#[derive(Debug)]
enum PendingProposal {
    WithoutAnnouncements,
    /// If the proposal is refused or lost, `announced_before` is restored, so that the announcements are repeated.
    WithAnnouncements {
        announcements: Vec<Announcement>,
        announced_before: SortedMap<ReplicaId, Announced>,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub enum LeaderAction {
    Propose(Command),
    /// The desired state lacks the values of its secrets. The driver, which can decrypt them, fills them in.
    SendDesiredState(NodeId, Box<DesiredState>),
}

impl Leader {
    pub fn new(term: u64, state: Arc<State>, now: Timestamp, explain: Explain) -> Leader {
        Leader {
            term,
            explain,
            default_min_healthy: Deploy::MIN_HEALTHY,
            state,
            inventory: Inventory::new(now),
            desired_state_count: 0,
            desired_states: SortedMap::new(),
            table_cache: TableCache::default(),
            change_tracker: ChangeTracker::default(),
            active: SortedSet::new(),
            compares_with_full_plan: false,
            sent: SortedMap::new(),
            secrets_sent: SortedMap::new(),
            has_initial_reports: false,
            decision_due: None,
            pending_proposal: None,
            samples: VecDeque::new(),
            recent: Arc::new(SortedMap::new()),
            last_decision: Timestamp::default(),
            waiting: SortedMap::new(),
            outages: Outages::default(),
            spreader: Spreader::default(),
            autoscaler: Autoscaler::default(),
            sleeper: Sleeper::default(),
            announced: SortedMap::new(),
            actions: VecDeque::new(),
        }
    }

    /// Replaces [`Deploy::MIN_HEALTHY`] as the default for containers.
    pub fn set_default_min_healthy(&mut self, period: Duration) {
        self.default_min_healthy = period;
    }

    /// Makes every decision also plan all services, not only the active ones, and panic if the results differ. Used by
    /// the simulator.
    pub fn compare_with_full_plan(&mut self) {
        self.compares_with_full_plan = true;
    }

    /// Continues the numbering after the desired states that another leader instance sent in this term.
    pub fn continue_version_numbers_from(&mut self, count: u64) {
        self.desired_state_count = self.desired_state_count.max(count);
    }

    /// Records the current wall-clock time. The driver must call this before passing any other input.
    pub fn handle_clock(&mut self, wall_time: Timestamp, now: Timestamp) {
        self.inventory.record_clock(wall_time, now);
    }

    pub fn handle_state(&mut self, state: Arc<State>, now: Timestamp) {
        // A known state is delivered again when the proposal that produced it completes.
        if Arc::ptr_eq(&state, &self.state) {
            return;
        }

        // A node that has just joined has sent no heartbeat yet, so its timeout starts now.
        for node in state.nodes.keys() {
            if !self.state.nodes.contains_key(node) {
                self.inventory.record_contact(*node, now);
            }
        }

        self.state = state;
        self.decision_due = Some(now);
    }

    /// Records that a node's agent has followed this server or sent it a heartbeat. Before any other input, a new
    /// leader is told of the last contact with each node, so it need not wait to detect the unreachable ones.
    pub fn handle_contact(&mut self, node: NodeId, at: Timestamp) {
        if !self.state.nodes.contains_key(&node) {
            return;
        }

        // Contact affects the plan only if it ends a period of unreachability.
        if self.inventory.is_unreachable(node, at) {
            self.decision_due = self.decision_due.max(Some(at));
        }
        self.inventory.record_contact(node, at);
    }

    /// Replaces the set of nodes that have announced a restart and have not reconnected.
    pub fn handle_restarts(&mut self, restarts: SortedMap<NodeId, Restart>) {
        self.inventory.note_restarts(restarts);
    }

    /// Records the voting servers. A leaving server is not removed until it has lost its vote.
    pub fn handle_voters(&mut self, voters: SortedSet<NodeId>, now: Timestamp) {
        let has_changed = self.inventory.record_voters(voters);
        if has_changed {
            self.decision_due = Some(now);
        }
    }

    /// Records a report. The first one on a connection always leads to a decision, because `handle_connected` has
    /// dropped the node's desired state, and the leader is not idle while one is missing.
    pub fn handle_report(&mut self, node: NodeId, node_report: NodeReport, now: Timestamp) {
        if !self.state.nodes.contains_key(&node) {
            return;
        }

        let node_report = self.inventory.to_leader_time(node, node_report, now);

        // The first report of a node, and the first one after it was unreachable, always count as a change.
        let has_changed = match self.inventory.node_report(node) {
            Some(before) => self.inventory.is_unreachable(node, now) || node_report.differs_for_planning(before),
            None => true,
        };

        self.inventory.record(node, node_report, now);
        self.sample_traffic(now);

        // Nodes also report periodically. While the cluster is idle, an unchanged report leads to a decision only if
        // one is already pending or `IDLE_DECISION_INTERVAL` has passed.
        let is_due = self.decision_due.is_some() || now.since(self.last_decision) >= IDLE_DECISION_INTERVAL;
        if has_changed || is_due || !self.is_idle(now) {
            self.decision_due = Some(now);
        }
    }

    /// Whether no operation in progress depends on time, counters or in-flight requests.
    fn is_idle(&self, now: Timestamp) -> bool {
        if self.pending_proposal.is_some() || !self.waiting.is_empty() {
            return false;
        }

        for (id, node) in &self.state.nodes {
            // A dead node may stay unreachable for days, and its return counts as a change.
            if node.dead {
                continue;
            }
            if !self.desired_states.contains_key(id) || self.inventory.is_unreachable(*id, now) {
                return false;
            }
        }

        let active = self.active_services(&self.state);
        active.into_iter().all(|(name, deployed)| is_service_idle(&self.state, name, deployed))
    }

    /// Handles a new connection from a node, which may have missed earlier messages.
    pub fn handle_connected(&mut self, node: NodeId) {
        self.desired_states.remove(&node);
        self.inventory.note_session(node);
    }

    /// Handles the end of the proposal in flight, which was applied, refused or lost. If it was applied, the driver
    /// must already have passed the resulting state to `handle_state`.
    pub fn handle_proposed(&mut self, now: Timestamp) {
        if let Some(PendingProposal::WithAnnouncements { announcements, announced_before }) =
            self.pending_proposal.take()
        {
            // If the history lacks the announcements, the proposal was refused or lost, and they must be repeated.
            let was_applied = announcements.iter().all(|announcement| self.is_in_history(announcement));
            if !was_applied {
                self.announced = announced_before;
                self.announced.retain(|replica, _| self.state.placements.contains_key(replica));
            }
        }

        self.decision_due = Some(now);
    }

    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.sample_traffic(now);
        self.decision_due = Some(now);
    }

    /// Makes the decision that is due, if any, and returns the next action.
    pub fn poll_action(&mut self) -> Option<LeaderAction> {
        if let Some(now) = self.decision_due.take() {
            self.decide(now);
        }
        self.actions.pop_front()
    }

    /// When [`handle_timeout`](Leader::handle_timeout) should be called next, and why.
    pub fn poll_timeout(&self, now: Timestamp) -> Option<(Timestamp, &'static str)> {
        let view = self.view(now);
        let live_nodes = self.state.nodes.iter().filter(|(_, node)| !node.dead).map(|(id, _)| *id);

        let deadlines = [
            self.decision_due.map(|at| (at, "a decision is pending")),
            self.inventory.deadline(live_nodes, now).map(|at| (at, "a node's heartbeat times out")),
            plan::deadline(view, &self.active_services(&self.state)),
            standby::deadline(view),
            preview::plan::deadline(view),
            plan::secret::deadline(view),
            version::deadline(view),
            self.outages.deadline(now),
            self.spreader.deadline(now),
            self.autoscaler.deadline(now),
            self.sleeper.deadline(now),
        ];
        deadlines.into_iter().flatten().min_by_key(|(at, _)| *at)
    }

    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    pub fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    /// The wait reasons of each service that has not converged, as of the last decision.
    pub fn waiting(&self) -> &SortedMap<ServiceName, Vec<WaitReason>> {
        &self.waiting
    }

    /// Whether a service waits only for the delay before it is spread. Used by the simulator.
    pub fn is_spread_scheduled(&self, now: Timestamp) -> bool {
        self.spreader.deadline(now).is_some()
    }

    /// The desired states last sent, for invariant checks.
    pub fn desired_states(&self) -> &SortedMap<NodeId, DesiredState> {
        &self.desired_states
    }

    pub fn sent_versions(&self) -> &SortedMap<NodeId, (DesiredStateVersion, Generation)> {
        &self.sent
    }

    fn view(&self, now: Timestamp) -> View<'_> {
        let recent_traffic = &*self.recent;
        View { state: &self.state, inventory: &self.inventory, sent_versions: &self.sent, recent_traffic, now }
    }

    /// `state` is the current state. It is a parameter so that the result does not borrow the leader.
    fn active_services<'a>(&self, state: &'a State) -> Vec<(&'a ServiceName, &'a DeployedService)> {
        self.active.iter().filter_map(|name| state.services.get_key_value(name)).collect()
    }

    /// Updates the tables and the desired states, and activates the services that have changed.
    fn apply_changes(&mut self, now: Timestamp) {
        let state = Arc::clone(&self.state);

        // `self.view` would borrow the whole leader, including the two fields that are updated here.
        let recent_traffic = &*self.recent;
        let view = View { state: &state, inventory: &self.inventory, sent_versions: &self.sent, recent_traffic, now };
        let changes = self.change_tracker.advance(&state, view);
        self.table_cache.update(view, &changes);
        self.sleeper.handle_changes(&state, &changes.services);

        for name in &changes.services {
            if state.services.contains_key(name) {
                self.active.insert(name.clone());
            } else {
                self.active.remove(name);
            }
        }

        // A removed replica has nothing more to announce.
        for replica in changes.placements.iter().filter(|replica| !state.placements.contains_key(replica)) {
            self.announced.remove(replica);
        }

        let active = self.active_services(&state);
        if cfg!(debug_assertions) || self.compares_with_full_plan {
            self.assert_matches_full_tables(now);
        }

        // The simulator checks the incremental update below against desired states that are built from scratch.
        let expected = self.compares_with_full_plan.then(|| self.full_desired_states(now));

        self.send_desired_states(&changes, &active, now);
        self.note_drains(&active, now);

        if let Some(expected) = expected {
            self.assert_matches_full_plan(expected, now);
        }
    }

    /// Sends the desired states that have changed, and makes at most one proposal.
    fn decide(&mut self, now: Timestamp) {
        if !self.has_initial_reports(now) {
            return;
        }

        self.last_decision = now;
        self.apply_changes(now);

        // The proposal in flight may change the state, which would make a new plan stale.
        if self.pending_proposal.is_some() {
            return;
        }

        // The cluster version is raised once every node supports a newer one.
        if let Some(to) = version::next(self.view(now)) {
            let command = Command::RaiseVersion { parent: self.state.generation, to };
            self.propose(command, PendingProposal::WithoutAnnouncements);
            return;
        }

        // New replica counts are proposed separately, so that the next plan can use them.
        if let Some(command) = self.sleep_or_wake(now).or_else(|| self.autoscale(now)) {
            self.propose(command, PendingProposal::WithoutAnnouncements);
            return;
        }

        self.propose_plan(now);
    }

    /// Plans the active services, and proposes the resulting steps and announcements, if there are any.
    fn propose_plan(&mut self, now: Timestamp) {
        let state = Arc::clone(&self.state);
        let active = self.active_services(&state);
        let tables = self.table_cache.tables();
        let planned = plan_active(self.view(now), &active, tables, self.explain, self.default_min_healthy);

        // A plan is partial if it has only volume steps, which must be applied before any service can be planned. The
        // previous wait reasons then remain.
        if !planned.is_partial {
            self.waiting = planned.waiting;
        }

        // Outage and spread steps come first, because the plan may delete a service that they refer to. The view
        // borrows the whole leader, so each of the two planners is moved out while it runs.
        let mut outages = std::mem::take(&mut self.outages);
        let mut steps = outages.next(self.view(now), &active);
        self.outages = outages;

        let mut spreader = std::mem::take(&mut self.spreader);
        steps.extend(spreader.next(self.view(now), &planned.steps));
        self.spreader = spreader;

        steps.extend(planned.steps);

        // `announcements` marks its results in `self.announced`, so the earlier value is saved in case they are lost.
        let announced_before = self.announced.clone();
        let announcements = self.announcements(&active, now);
        let pending = if announcements.is_empty() {
            self.deactivate_steady(&planned.converged, now);
            PendingProposal::WithoutAnnouncements
        } else {
            // The services stay active, because the announcements are repeated if the proposal is lost.
            PendingProposal::WithAnnouncements { announcements: announcements.clone(), announced_before }
        };

        if !steps.is_empty() {
            self.propose(Command::ApplyPlan { parent: planned.parent, steps, announcements }, pending);
        } else if !announcements.is_empty() {
            self.propose(Command::Announce(announcements), pending);
        }
    }

    fn propose(&mut self, command: Command, pending: PendingProposal) {
        self.pending_proposal = Some(pending);
        self.actions.push_back(LeaderAction::Propose(command));
    }

    /// Excludes the services that need no more planning from later decisions, until they change. `converged` are the
    /// services for which the plan has neither a step nor a reason to wait.
    fn deactivate_steady(&mut self, converged: &[ServiceName], now: Timestamp) {
        for name in converged {
            let deployed = &self.state.services[name];
            if is_steady(self.view(now), name, deployed) && !self.has_unannounced_changes(name) {
                self.active.remove(name);
            }
        }
    }

    /// The command that moves services to the next phase of their sleep, if any must move.
    fn sleep_or_wake(&mut self, now: Timestamp) -> Option<Command> {
        let mut sleeper = std::mem::take(&mut self.sleeper);
        let steps = sleeper.next(self.view(now), &self.waiting);
        self.sleeper = sleeper;

        let parent = self.state.generation;
        (!steps.is_empty()).then(|| Command::ApplyPlan { parent, steps, announcements: Vec::new() })
    }

    /// The command that changes the counts of autoscaled services, if an evaluation is due and changes any.
    fn autoscale(&mut self, now: Timestamp) -> Option<Command> {
        // The view borrows the whole leader, so the autoscaler is moved out while it runs.
        let mut autoscaler = std::mem::take(&mut self.autoscaler);
        let decision = autoscaler.next(self.view(now));
        self.autoscaler = autoscaler;

        let Decision { steps, evaluations } = decision?;
        self.inventory.note_evaluations(evaluations);
        if steps.is_empty() {
            return None;
        }

        Some(Command::ApplyPlan { parent: self.state.generation, steps, announcements: Vec::new() })
    }

    /// Whether every node has reported or timed out. Once this is true, it is remembered for the rest of the term.
    fn has_initial_reports(&mut self, now: Timestamp) -> bool {
        self.has_initial_reports = self.has_initial_reports || self.view(now).has_initial_reports();
        self.has_initial_reports
    }

    /// Records the draining replicas that no reachable proxy routes to anymore. A replica's drain time starts then, and
    /// not when the drain was decided.
    fn note_drains(&mut self, active: &ServiceList<'_>, now: Timestamp) {
        let view = self.view(now);

        // A node that has acknowledged the generation in which a drain started no longer routes to that replica.
        let drains = drains(&self.state, active).into_iter();
        let unrouted = drains.filter(|(_, since)| view.acknowledged_by_reachable(*since)).map(|(id, _)| id).collect();
        self.inventory.note_unrouted(&unrouted, now);
    }

    /// Keeps the last minute of traffic counters. Sampling starts once every node has reported. The counters are
    /// cumulative, so if a sample lacked a node, it would be unknown how much of that node's count is recent.
    fn sample_traffic(&mut self, now: Timestamp) {
        let is_too_early = self.samples.back().is_some_and(|sample| now.since(sample.at) < SAMPLE_INTERVAL);
        if is_too_early || !self.has_initial_reports(now) {
            return;
        }

        let at = self.view(now).counters_read_at();
        let nodes = self.inventory.reports().map(|(node, node_report)| (node, Arc::clone(node_report))).collect();
        self.samples.push_back(Arc::new(TrafficSample { at, nodes }));

        // The oldest sample is dropped only when the next one is old enough to cover the whole period.
        while self.samples.get(1).is_some_and(|sample| now.since(sample.at) >= RECENT_PERIOD) {
            self.samples.pop_front();
        }

        // The loop keeps at least one sample.
        self.recent = Arc::<TrafficSample>::clone(&self.samples[0]);
    }

    /// Each service's traffic in the last minute.
    pub fn recent_traffic(&self) -> &Arc<dyn RecentTraffic> {
        &self.recent
    }

    /// A service's traffic over the last one or two sample intervals.
    fn latest_traffic(&self, name: &ServiceName, now: Timestamp) -> Counters {
        // The newest sample may have just been taken, so the one before it is used if it exists.
        let index = self.samples.len().saturating_sub(2);
        let Some(sample) = self.samples.get(index) else { return Counters::default() };
        self.view(now).traffic_since_reports(name, &sample.nodes, sample.at).counters
    }
}

/// Whether a service has no rollout or removal in progress, and all its replicas are placed to serve or as standbys.
fn is_service_idle(state: &State, name: &ServiceName, deployed: &DeployedService) -> bool {
    // The receipt of a rollout is completed with the traffic of the seconds after its end.
    let has_incomplete_receipt = deployed.receipts.back().is_some_and(|receipt| receipt.after.is_none());
    if deployed.rollout.is_some() || deployed.removal.is_some() || has_incomplete_receipt {
        return false;
    }

    let mut placements = state.placements_of(name);
    placements.all(|(_, placement)| matches!(placement.state, PlacementState::Serve | PlacementState::Standby))
}

/// The draining replicas of these services, with the generations that started their drains.
fn drains(state: &State, services: &ServiceList<'_>) -> Vec<(ReplicaId, Generation)> {
    let placements = services.iter().flat_map(|(name, _)| state.placements_of(name));
    let drains = placements.filter_map(|(id, placement)| match placement.state {
        PlacementState::Drain { since, .. } => Some((id, since)),
        PlacementState::Serve
        | PlacementState::Standby
        | PlacementState::Prepare
        | PlacementState::Stop { .. }
        | PlacementState::RunOnce { .. } => None,
    });
    drains.collect()
}

#[cfg(test)]
mod tests {
    use orca_model::command::{CommandResult, Entry, NewNode};
    use orca_model::event::Actor;
    use orca_model::id::Revision;
    use orca_model::report::host_network::{Repair, RepairSubject};
    use orca_model::report::replica::{Exit, ExitReason, Phase, ReplicaReport, ReplicaUsage};
    use orca_model::report::symptoms::Symptoms;
    use orca_model::report::traffic::{Counters, ServiceTraffic, Traffic};
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedDataKey, SealedValue, SealingPublicKey};
    use orca_model::state::{Placement, Run, ScheduleRecord};
    use orca_model::version::ClusterVersion;

    use super::announcement::EVENTS_SEARCHED;
    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    const NODE: NodeId = NodeId(1);

    struct Fixture {
        state: State,
        index: u64,
        now: Timestamp,
    }

    impl Fixture {
        /// The project `shop` with these services, in a cluster with one node and the secret `KEY`.
        fn new(services: &str) -> Fixture {
            let mut fixture = Fixture { state: State::default(), index: 0, now: Timestamp(1_000_000) };
            let sealing_key = SealingPublicKey(OpaqueBytes(vec![]));
            let node = NewNode::server("one", "one:1", sealing_key);
            fixture.apply(Command::Admit(node));
            let id = DataKeyId { scope: Scope::Global, version: 1 };
            let key = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
            let key = SealedDataKey { id, root: 1, created: Timestamp(1), key };
            fixture.apply(Command::NewDataKey { key, rotates: false });
            fixture.set_secret(1);
            fixture.apply(Command::PutServices(put("shop", services)));
            fixture
        }

        fn apply(&mut self, command: Command) {
            self.index += 1;
            let entry = Entry { at: self.now, actor: Actor::Orca, source: None, command };
            let applied = self.state.apply(self.index, entry);
            assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
        }

        fn set_secret(&mut self, version: u32) {
            let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
            let key = DataKeyId { scope: Scope::Global, version: 1 };
            let value = SealedValue { key, version, value };
            self.apply(Command::SetSecret { name: "KEY".parse().unwrap(), version, value });
        }

        /// Places a replica of `shop/web`, bypassing the planner.
        fn place(&mut self) -> ReplicaId {
            self.state.replicas_created += 1;
            let id = ReplicaId(self.state.replicas_created);
            let service = "shop/web".parse().unwrap();
            let revision = Revision(1);
            let state = PlacementState::Serve;
            self.state
                .placements
                .insert(id, Placement { service, revision, node: NODE, since: self.now, state, gpus: Vec::new() });
            id
        }

        fn leader(&self) -> Leader {
            let state = Arc::new(self.state.clone());
            let mut leader = Leader::new(1, state, self.now, plan::cause::debug_explanation);
            leader.compare_with_full_plan();
            leader
        }
    }

    /// Polls all actions of the leader, and returns the desired states among them. Proposals are discarded.
    fn desired_states(leader: &mut Leader) -> Vec<DesiredState> {
        let actions = std::iter::from_fn(|| leader.poll_action());
        let desired_states = actions.filter_map(|action| match action {
            LeaderAction::SendDesiredState(_, desired) => Some(*desired),
            LeaderAction::Propose(_) => None,
        });
        desired_states.collect()
    }

    #[test]
    fn exits_beyond_the_limit_of_one_proposal_are_each_announced_once() {
        // The leader searches only `EVENTS_SEARCHED` events of the history for the announcements of a proposal.
        const COUNT: usize = 3 * EVENTS_SEARCHED;
        let mut fixture = Fixture::new("[[service]]\nname = \"web\"\nimage = \"web:1\"\nreplicas = 500\n");
        let replicas: Vec<ReplicaId> = (0..COUNT).map(|_| fixture.place()).collect();

        // The node reports that every replica has exited once.
        let exit = Exit {
            at: fixture.now,
            code: 1,
            out_of_memory: false,
            after_ms: 1_000,
            last_lines: vec![],
            end_reason: ExitReason::default(),
            ended_by_reboot: false,
        };

        let report = ReplicaReport {
            restarts: 1,
            failures: 1,
            last_exit: Some(exit),
            ..ReplicaReport::minimal("shop/web".parse().unwrap(), Revision(1), Phase::Starting, fixture.now)
        };

        let report = Arc::new(report);
        let replicas = replicas.into_iter().map(|id| (id, Arc::clone(&report))).collect();
        let mut leader = fixture.leader();
        let now = fixture.now;
        leader.handle_report(NODE, NodeReport { at: now, replicas, ..NodeReport::default() }, now);
        let mut announced = Vec::new();

        // Apply the proposals until the leader has no more actions. `COUNT` only bounds the loop.
        for _ in 0..COUNT {
            let Some(action) = leader.poll_action() else { break };
            let LeaderAction::Propose(command) = action else { continue };
            let (Command::Announce(announcements) | Command::ApplyPlan { announcements, .. }) = &command else {
                panic!()
            };
            announced.extend(announcements.iter().map(|announcement| announcement.text.clone()));
            fixture.apply(command);
            leader.handle_state(Arc::new(fixture.state.clone()), now);
            leader.handle_proposed(now);
        }

        let distinct: SortedSet<_> = announced.iter().collect();
        assert_eq!((announced.len(), distinct.len()), (COUNT, COUNT));
        let announces = std::iter::from_fn(|| leader.poll_action()).any(|action| match action {
            LeaderAction::Propose(Command::Announce(announcements) | Command::ApplyPlan { announcements, .. }) => {
                !announcements.is_empty()
            }
            LeaderAction::Propose(_) | LeaderAction::SendDesiredState(..) => false,
        });
        assert!(!announces, "every exit has been announced");
    }

    #[test]
    fn a_repair_is_announced_once_also_across_a_change_of_leader() {
        let mut fixture = Fixture::new("[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        fixture.state.version = ClusterVersion::V3;
        let mut symptoms = Symptoms::default();
        symptoms.host_network.repairs.push(Repair { subject: RepairSubject::FirewallRules, at: fixture.now });
        let report = NodeReport { symptoms: Some(Arc::new(symptoms)), ..empty_report(fixture.now) };

        // The second leader finds the announcement of the first in the history.
        for expected_count in [1, 0] {
            let mut leader = fixture.leader();
            leader.handle_report(NODE, report.clone(), fixture.now);
            let announcements = leader.announcements(&[], fixture.now);

            assert_eq!(announcements.len(), expected_count);
            assert!(announcements.iter().all(|new| new.text.starts_with("node one restored its firewall rules")));
            fixture.apply(Command::Announce(announcements));
        }
    }

    fn empty_report(at: Timestamp) -> NodeReport {
        NodeReport { at, ..NodeReport::default() }
    }

    #[test]
    fn a_new_value_of_a_secret_is_sent_and_changes_no_replica() {
        let text = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[service.env]\nKEY = \"${secrets.KEY}\"\n";
        let mut fixture = Fixture::new(text);
        fixture.place();
        let mut leader = fixture.leader();
        let now = fixture.now;
        leader.handle_report(NODE, empty_report(now), now);
        let first = desired_states(&mut leader).pop().unwrap();
        leader.handle_report(NODE, empty_report(now), now);
        assert_eq!(desired_states(&mut leader), []);

        fixture.set_secret(2);
        leader.handle_state(Arc::new(fixture.state.clone()), now);
        let sent = desired_states(&mut leader);
        let [second] = sent.as_slice() else { panic!("{} desired states", sent.len()) };
        assert!(second.number > first.number && second.replicas == first.replicas);
    }

    /// The secrets that the node receives when a project is granted a registry's password after a replica was placed.
    fn secrets_after_grant(service_keys: &str, project: &str) -> Vec<String> {
        let mut fixture = Fixture::new(&format!("[[service]]\nname = 'web'\n{service_keys}"));
        fixture.place();
        let mut leader = fixture.leader();
        leader.handle_report(NODE, empty_report(fixture.now), fixture.now);

        let text = format!(
            "[[registry]]\nhost = 'ghcr.io'\nusername = 'ci'\npassword = '${{secrets.KEY}}'\nprojects = ['{project}']"
        );
        let file = orca_config::toml::SourceFile { name: "cluster.toml".to_owned(), text };
        fixture.apply(Command::SetSettings(Box::new(orca_config::toml::settings(&file).unwrap())));
        leader.handle_state(Arc::new(fixture.state.clone()), fixture.now);

        let desired = desired_states(&mut leader).pop().unwrap();
        desired.secret_names().into_iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_registry_password_is_sent_only_for_a_replica_that_may_pull_with_it() {
        let private = "image = 'ghcr.io/acme/web:1'";
        assert_eq!(secrets_after_grant(private, "shop"), ["@settings/KEY"]);

        assert!(secrets_after_grant(private, "blog").is_empty());
        assert!(secrets_after_grant("image = 'acme/web'", "*").is_empty());
        assert!(secrets_after_grant(&format!("{private}\npull_policy = 'never'"), "*").is_empty());

        let own_login = format!("{private}\nregistry = {{ username = 'a', password = '${{secrets.KEY}}' }}");
        assert_eq!(secrets_after_grant(&own_login, "shop"), ["KEY"]);
    }

    /// A report of a replica of `shop/web`. A change of its memory usage alone does not affect planning.
    fn report(phase: Phase, memory: u64) -> ReplicaReport {
        ReplicaReport {
            address: Some("172.18.0.2:8080".parse().unwrap()),
            usage: ReplicaUsage { memory: orca_model::resource::Memory(memory), ..ReplicaUsage::default() },
            ..ReplicaReport::minimal("shop/web".parse().unwrap(), Revision(1), phase, Timestamp(1_000_000))
        }
    }

    #[test]
    fn an_idle_leader_decides_immediately_only_when_a_report_has_changed() {
        let mut fixture = Fixture::new("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 8080\n");
        let id = fixture.place();

        // The rollout has finished and the image is resolved, so there is nothing to plan.
        let web = fixture.state.services.get_mut(&"shop/web".parse().unwrap()).unwrap();
        web.rollout = None;
        web.settled = Some(Revision(1));
        web.revisions.get_mut(&Revision(1)).unwrap().digest = Some("sha256:1".to_owned());
        let mut leader = fixture.leader();
        let start = fixture.now;

        // Sends a report `millis` after the start, and returns whether the leader made a decision at that time.
        let report_causes_decision = |leader: &mut Leader, millis: u64, report: ReplicaReport| {
            let at = start + Duration::from_millis(millis);
            let node_report = NodeReport { at, replicas: [(id, Arc::new(report))].into(), ..NodeReport::default() };
            leader.handle_report(NODE, node_report, at);
            leader.poll_action();
            leader.last_decision == at
        };

        // A change of the phase causes a decision, but one of the memory usage does not.
        assert!(report_causes_decision(&mut leader, 0, report(Phase::Ready, 1)), "the first report is a change");
        assert!(!report_causes_decision(&mut leader, 1_000, report(Phase::Ready, 2)));
        assert!(report_causes_decision(&mut leader, 2_000, report(Phase::Unready, 2)));

        // The service is unhealthy, so every report may matter.
        assert!(report_causes_decision(&mut leader, 3_000, report(Phase::Unready, 2)));
        assert!(report_causes_decision(&mut leader, 4_000, report(Phase::Ready, 2)));
        assert!(!report_causes_decision(&mut leader, 5_000, report(Phase::Ready, 2)));

        // `IDLE_DECISION_INTERVAL` has passed since the decision at 4 s.
        assert!(
            report_causes_decision(&mut leader, 9_000, report(Phase::Ready, 2)),
            "unchanged reports cause a periodic decision"
        );
        assert!(!report_causes_decision(&mut leader, 9_500, report(Phase::Ready, 2)));

        // The node has been silent for 7.5 s, which is longer than `SUSPECT_AFTER`.
        assert!(
            report_causes_decision(&mut leader, 17_000, report(Phase::Ready, 2)),
            "an unreachable node reports again"
        );

        leader.handle_connected(NODE);
        assert!(
            report_causes_decision(&mut leader, 17_500, report(Phase::Ready, 2)),
            "a new connection needs its desired state"
        );
    }

    /// Simulates a minute in which the node reports every second, starts and stops its replicas immediately, and
    /// acknowledges each desired state. Applies all proposals, and returns the services that were planned.
    fn run_for_a_minute(fixture: &mut Fixture, leader: &mut Leader) -> SortedSet<ServiceName> {
        let mut planned = SortedSet::new();
        for _ in 0..60 {
            fixture.now = fixture.now + Duration::from_secs(1);
            let now = fixture.now;
            let replicas = fixture.state.placements.iter().map(|(id, placement)| {
                let phase =
                    if matches!(placement.state, PlacementState::Stop { .. }) { Phase::Gone } else { Phase::Ready };
                let report =
                    ReplicaReport::minimal(placement.service.clone(), placement.revision, phase, placement.since);
                (*id, Arc::new(ReplicaReport { address: Some(([172, 18, 0, id.0 as u8], 80).into()), ..report }))
            });
            let acknowledged = leader.sent.get(&NODE).copied().unwrap_or_default();
            let traffic = Traffic { at: now, ..Traffic::default() };
            let report = NodeReport { replicas: replicas.collect(), acknowledged, traffic, ..empty_report(now) };

            leader.handle_state(Arc::new(fixture.state.clone()), now);
            leader.handle_report(NODE, report, now);
            while let Some(action) = leader.poll_action() {
                planned.extend(leader.active.iter().cloned());
                let LeaderAction::Propose(command) = action else { continue };
                fixture.apply(command);
                leader.handle_state(Arc::new(fixture.state.clone()), now);
                leader.handle_proposed(now);
            }
        }
        planned
    }

    #[test]
    fn a_deploy_plans_and_sends_only_the_service_that_it_changes() {
        let service = |name: &str, tag: u32| {
            format!("[[service]]\nname = \"{name}\"\nimage = \"app:{tag}\"\nport = 80\ndomain = \"{name}.test\"\n")
        };
        let mut fixture = Fixture::new(&["api", "blog", "web"].map(|name| service(name, 1)).concat());
        let mut leader = fixture.leader();

        // The first deploy plans all three services, which then become steady.
        assert_eq!(run_for_a_minute(&mut fixture, &mut leader).len(), 3);
        assert_eq!(leader.active, SortedSet::new());

        // The second deploy changes only `blog`.
        let before = leader.desired_states[&NODE].clone();
        let services = [service("api", 1), service("blog", 2), service("web", 1)].concat();
        fixture.apply(Command::PutServices(put("shop", &services)));
        let blog: ServiceName = "shop/blog".parse().unwrap();
        assert_eq!(run_for_a_minute(&mut fixture, &mut leader), SortedSet::from([blog.clone()]));
        assert_eq!((fixture.state.services[&blog].settled, leader.active.len()), (Some(Revision(2)), 0));

        // The tables still share the allocations of their routes, and of every entry except that of `blog`.
        let after = &leader.desired_states[&NODE].tables;
        assert!(after.routes.is_shared_with(&before.tables.routes));
        for (name, entry) in &after.services {
            assert_eq!(Arc::ptr_eq(entry, &before.tables.services[name]), *name != blog, "{name}");
        }
    }

    #[test]
    fn the_baseline_of_a_rollout_is_the_first_report_after_its_start() {
        let web: ServiceName = "shop/web".parse().unwrap();
        let mut fixture = Fixture::new("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 8080\n");
        let start = fixture.now;
        let mut leader = fixture.leader();

        // Reports a total of `requests` and applies the resulting proposals. Returns the number of replicas, and the
        // time and the request count of the rollout's baseline: the counters from which its traffic is measured.
        let mut send_report = |at: Timestamp, requests: u64, phase: Phase| {
            let counters = Counters { requests, ..Counters::default() };
            let counted = ServiceTraffic { revisions: [(Revision(1), counters)].into(), ..ServiceTraffic::default() };
            let traffic = Traffic { at, services: [(web.clone(), Arc::new(counted))].into(), ..Traffic::default() };
            let replicas = fixture.state.placements.keys().map(|id| (*id, Arc::new(report(phase, 1)))).collect();
            leader.handle_report(NODE, NodeReport { at, replicas, traffic, ..NodeReport::default() }, at);
            while let Some(action) = leader.poll_action() {
                let LeaderAction::Propose(command) = action else { continue };
                fixture.apply(command);
                leader.handle_state(Arc::new(fixture.state.clone()), at);
                leader.handle_proposed(at);
            }
            let rollout = fixture.state.services[&web].rollout.clone().unwrap();
            let baseline = rollout.baseline.unwrap();
            (fixture.state.placements.len(), baseline.at, baseline.proxy_counters.0[&NODE].counted.requests)
        };

        // A report from before the rollout is a provisional baseline. The first one after its start replaces it.
        let before = start - Duration::from_millis(800);
        assert_eq!(
            send_report(before, 100, Phase::Ready),
            (1, before, 100),
            "the rollout does not wait for a newer report"
        );
        let after = start + Duration::from_millis(20);
        assert_eq!(send_report(after, 180, Phase::Pulling), (1, after, 180));
        assert_eq!(
            send_report(start + Duration::from_millis(500), 230, Phase::Starting),
            (1, after, 180),
            "the baseline is replaced only once"
        );
    }

    #[test]
    fn a_run_stays_assigned_after_its_schedule_is_removed() {
        let mut fixture = Fixture::new("[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        let r1 = fixture.place();
        let due = fixture.now;

        // The service's file has no schedule, so this record of a running command is that of a removed one.
        let record = ScheduleRecord { run: Some(Run { due, replica: r1 }), ..ScheduleRecord::default() };
        let web = fixture.state.services.get_mut(&"shop/web".parse().unwrap()).unwrap();
        web.schedules.insert("0 10 * * *".to_owned(), record);
        let mut leader = fixture.leader();
        leader.handle_report(NODE, NodeReport { at: due, ..NodeReport::default() }, due);
        let desired = desired_states(&mut leader).pop().unwrap();
        assert_eq!(desired.replicas[&r1].runs, SortedMap::from([("0 10 * * *".to_owned(), due)]));
    }
}
