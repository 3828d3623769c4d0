//! The latest report of each node, and when it arrived. The inventory is not replicated: a new leader rebuilds it from
//! reports.
//!
//! A node is reachable while its agent sends reports or heartbeats. When they stop, the node first receives no new
//! replicas and its replicas are removed from the routing tables; later it is declared dead. These transitions also
//! depend on the state of the other nodes, so [`View`](crate::view::View) decides them.

mod progress;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::autoscale::Evaluation;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
use orca_model::report::traffic::Traffic;
use orca_model::time::{Timestamp, WallClock};
use orca_model::version::ClusterVersion;

use self::progress::Progress;
use crate::reachability::{PeerReachability, Reachability};

/// The interval at which an idle node sends a report or a heartbeat.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between change reports, so that changes are batched when hundreds of replicas start.
pub const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A node without contact for this long is suspect, and its replicas leave the routing tables. Allows for two missed
/// reports and a short delay.
pub const SUSPECT_AFTER: Duration = Duration::from_millis(2_500);
/// A node without contact for this long is dead, and its replicas are rescheduled.
pub const DEAD_AFTER: Duration = Duration::from_millis(5_500);
/// Replaces [`DEAD_AFTER`] for a node that has announced a restart: it may drain for 10 s, and then has to stop and start
/// on a machine that may be slow. It still becomes suspect as usual, since the machine may be shutting down.
pub const RESTART_GRACE: Duration = Duration::from_secs(30);
/// A node that hands over to a new process keeps serving, but sends nothing until that process has an agent. Its
/// contact timeout starts this long after the notice.
pub const HANDOVER_GRACE: Duration = Duration::from_secs(10);
/// A node without contact for this long is late. This detects that several nodes became unreachable together before the
/// first is suspect.
pub const LATE_AFTER: Duration = Duration::from_millis(1_500);
/// The longest that a term's first decision waits for the first report of a reachable node.
pub const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// Smaller clock offsets are ignored, so that report latency has no effect.
const CLOCK_OFFSET_MILLIS_MIN: i64 = 1_000;

/// The number of exited proxies per node whose counters are kept. If more exit during one rollout, an inaccurate
/// receipt is acceptable.
const EXITED_PROXIES_KEPT: usize = 4;

#[derive(Debug, Clone)]
pub struct Inventory {
    /// The start of the leader's term.
    term_started: Timestamp,
    nodes: SortedMap<NodeId, ReceivedReport>,
    /// The addresses of the pinned replicas on the nodes that have not reported in this term, as their peers list them.
    inherited_addresses: SortedMap<NodeId, SortedMap<ReplicaId, SocketAddr>>,
    /// The last contact with each node. On a new leader, it may predate the term.
    contacts: SortedMap<NodeId, Timestamp>,
    restarts: SortedMap<NodeId, Restart>,
    /// The cluster version that each node has reported in its current session.
    supported_versions: SortedMap<NodeId, VersionSupport>,
    /// The leader's own node, if known.
    leader: Option<NodeId>,
    /// The voting servers, if known.
    voters: Option<SortedSet<NodeId>>,
    /// For each draining replica, the time since which no reachable proxy has sent it new traffic.
    unrouted: SortedMap<ReplicaId, Timestamp>,
    /// The autoscaler's last evaluation of each service.
    evaluations: Arc<SortedMap<ServiceName, Evaluation>>,
    /// The leader's wall clock.
    clock: WallClock,
}

/// A node's notice that its process is about to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restart {
    pub announced: Timestamp,
    /// The process keeps serving until its successor does.
    pub is_handover: bool,
}

/// The newest cluster version that a node supports, and the time when it first reported that version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionSupport {
    pub version: ClusterVersion,
    pub since: Timestamp,
}

#[derive(Debug, Clone)]
struct ReceivedReport {
    at: Timestamp,
    node_report: Arc<NodeReport>,
    reachability: Arc<Reachability>,
    /// The milliseconds by which the node's monotonic clock is ahead of the leader's.
    offset_millis: i64,
    /// The last reports of this node's exited proxies, oldest first.
    exited_proxies: Vec<Arc<NodeReport>>,
    /// The progress of the PostgreSQL servers that have a role.
    progress: SortedMap<ReplicaId, Progress>,
}

impl Inventory {
    pub fn new(term_started: Timestamp) -> Inventory {
        Inventory {
            term_started,
            nodes: SortedMap::new(),
            inherited_addresses: SortedMap::new(),
            contacts: SortedMap::new(),
            restarts: SortedMap::new(),
            supported_versions: SortedMap::new(),
            leader: None,
            voters: None,
            unrouted: SortedMap::new(),
            evaluations: Arc::default(),
            clock: WallClock::default(),
        }
    }

    /// Records the current reading of the leader's wall clock.
    pub fn record_clock(&mut self, wall_time: Timestamp, now: Timestamp) {
        self.clock.read(wall_time, now);
    }

    pub fn clock(&self) -> &WallClock {
        &self.clock
    }

    /// Records contact with the node's agent, with or without a report.
    pub fn record_contact(&mut self, node: NodeId, at: Timestamp) {
        let last = self.contacts.entry(node).or_insert(at);
        *last = at.max(*last);
    }

    /// Replaces the set of restarting nodes.
    pub fn note_restarts(&mut self, restarts: SortedMap<NodeId, Restart>) {
        self.restarts = restarts;
    }

    pub fn is_restarting(&self, node: NodeId) -> bool {
        self.restarts.contains_key(&node)
    }

    /// Whether the node's last report was sent while its machine was shutting down.
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        self.node_report(node).is_some_and(|node_report| node_report.facts.is_shutting_down)
    }

    /// Whether a node has taken this replica out of service because its machine is shutting down.
    pub fn is_withdrawn(&self, node: NodeId, replica: ReplicaId) -> bool {
        self.is_shutting_down(node) && self.replica(node, replica).is_some_and(|report| report.phase == Phase::Stopping)
    }

    /// Forgets the node's supported version, because a new session may come from a different binary.
    pub fn note_session(&mut self, node: NodeId) {
        self.supported_versions.remove(&node);
    }

    /// `None` until the node has reported in its current session.
    pub fn version_support(&self, node: NodeId) -> Option<VersionSupport> {
        self.supported_versions.get(&node).copied()
    }

    pub fn with_leader(self, leader: NodeId) -> Inventory {
        Inventory { leader: Some(leader), ..self }
    }

    pub fn is_leader(&self, node: NodeId) -> bool {
        self.leader == Some(node)
    }

    /// Records the voting servers. Returns whether they changed.
    pub fn record_voters(&mut self, voters: SortedSet<NodeId>) -> bool {
        self.voters.replace(voters.clone()) != Some(voters)
    }

    /// Whether a server is a voter, or `None` if unknown.
    pub fn is_voter(&self, node: NodeId) -> Option<bool> {
        self.voters.as_ref().map(|voters| voters.contains(&node))
    }

    /// The number of voting servers, or 0 if it is unknown.
    pub fn voter_count(&self) -> usize {
        self.voters.as_ref().map_or(0, SortedSet::len)
    }

    /// Converts a report to the leader's monotonic time. A node that started with a wrong clock can be hours off, and an
    /// operation with a start time in the future would never time out.
    #[must_use]
    pub fn to_leader_time(&self, node: NodeId, node_report: NodeReport, now: Timestamp) -> NodeReport {
        match self.clock_offset(node, &node_report, now) {
            0 => node_report,
            offset_millis => node_report.shifted_back(offset_millis),
        }
    }

    /// Reuses the previous report's offset unless it has really changed, so that report latency does not affect
    /// comparisons between reports.
    fn clock_offset(&self, node: NodeId, node_report: &NodeReport, now: Timestamp) -> i64 {
        let offset_millis = i64::try_from(i128::from(node_report.at.0) - i128::from(now.0)).unwrap_or(0);
        let before = self.nodes.get(&node).map_or(0, |report| report.offset_millis);
        [before, 0]
            .into_iter()
            .find(|other| offset_millis.abs_diff(*other) < CLOCK_OFFSET_MILLIS_MIN.unsigned_abs())
            .unwrap_or(offset_millis)
    }

    /// Records a report that was [converted to the leader's time](Inventory::to_leader_time).
    pub fn record(&mut self, node: NodeId, node_report: NodeReport, now: Timestamp) {
        let offset_millis = self.clock_offset(node, &node_report, now);
        let version = node_report.facts.cluster_version_max;
        if self.version_support(node).is_none_or(|support| support.version != version) {
            self.supported_versions.insert(node, VersionSupport { version, since: now });
        }

        self.inherit_addresses(node, &node_report);

        let progress = progress::track(self.nodes.get(&node).map(|before| &before.progress), &node_report, now);
        let reachability = Arc::new(Reachability::from_facts(&node_report.facts));
        let node_report = Arc::new(node_report);
        let mut exited_proxies = Vec::new();
        if let Some(before) = self.nodes.remove(&node) {
            exited_proxies = before.exited_proxies;
            if before.node_report.traffic.started != node_report.traffic.started {
                exited_proxies.push(before.node_report);
                exited_proxies.drain(..exited_proxies.len().saturating_sub(EXITED_PROXIES_KEPT));
            }
        }

        let report = ReceivedReport { at: now, node_report, reachability, offset_millis, exited_proxies, progress };
        self.nodes.insert(node, report);
        self.record_contact(node, now);
    }

    /// An address is kept until its own node reports, because peers stop listing it while their tunnel is interrupted.
    fn inherit_addresses(&mut self, node: NodeId, node_report: &NodeReport) {
        for (peer, addresses) in &node_report.facts.network.pinned_addresses {
            if !self.nodes.contains_key(peer) {
                self.inherited_addresses.entry(*peer).or_default().extend(addresses);
            }
        }
        self.inherited_addresses.remove(&node);
    }

    /// The address at which peers have listed a pinned replica, if its node has not reported in this term.
    pub fn inherited_address(&self, node: NodeId, replica: ReplicaId) -> Option<SocketAddr> {
        self.inherited_addresses.get(&node)?.get(&replica).copied()
    }

    /// All [inherited addresses](Inventory::inherited_address) of a node.
    pub fn inherited_addresses(&self, node: NodeId) -> Option<&SortedMap<ReplicaId, SocketAddr>> {
        self.inherited_addresses.get(&node)
    }

    /// The arrival time of the node's last report.
    pub fn last_report_at(&self, node: NodeId) -> Option<Timestamp> {
        self.nodes.get(&node).map(|report| report.at)
    }

    pub fn node_report(&self, node: NodeId) -> Option<&NodeReport> {
        self.nodes.get(&node).map(|report| &*report.node_report)
    }

    /// The node's report. If two calls return the same pointer, no report has arrived in between.
    pub fn shared_report(&self, node: NodeId) -> Option<&Arc<NodeReport>> {
        self.nodes.get(&node).map(|report| &report.node_report)
    }

    /// The newest report of each node.
    pub fn reports(&self) -> impl Iterator<Item = (NodeId, &Arc<NodeReport>)> {
        self.nodes.iter().map(|(node, report)| (*node, &report.node_report))
    }

    pub fn all(&self) -> impl Iterator<Item = (NodeId, &NodeReport)> {
        self.nodes.iter().map(|(node, report)| (*node, &*report.node_report))
    }

    /// The final traffic counters of this node's exited proxies, oldest first.
    pub fn exited_proxy_traffic(&self, node: NodeId) -> impl Iterator<Item = &Traffic> {
        self.nodes
            .get(&node)
            .into_iter()
            .flat_map(|report| &report.exited_proxies)
            .map(|node_report| &node_report.traffic)
    }

    /// The node's report on a replica placed on it.
    pub fn replica(&self, node: NodeId, replica: ReplicaId) -> Option<&ReplicaReport> {
        self.node_report(node)?.replicas.get(&replica).map(|report| &**report)
    }

    /// When a PostgreSQL server last reported that its standby advanced, or else when it first reported to this leader.
    pub fn standby_progress_at(&self, node: NodeId, replica: ReplicaId) -> Option<Timestamp> {
        Some(self.nodes.get(&node)?.progress.get(&replica)?.at)
    }

    /// How one node reaches another, according to its last report.
    pub fn reachability(&self, from: NodeId, to: NodeId) -> PeerReachability {
        self.nodes.get(&from).map(|report| report.reachability.peer(to)).unwrap_or_default()
    }

    /// Records the draining replicas whose removal every reachable proxy has acknowledged. A replica that was already
    /// recorded keeps its timestamp. An election restarts the timers, which is safe.
    pub fn note_unrouted(&mut self, replicas: &SortedSet<ReplicaId>, now: Timestamp) {
        self.unrouted.retain(|replica, _| replicas.contains(replica));
        for replica in replicas {
            self.unrouted.entry(*replica).or_insert(now);
        }
    }

    /// The start of this replica's drain time.
    pub fn unrouted_since(&self, replica: ReplicaId) -> Option<Timestamp> {
        self.unrouted.get(&replica).copied()
    }

    /// Replaces the autoscaler's evaluations.
    pub fn note_evaluations(&mut self, evaluations: SortedMap<ServiceName, Evaluation>) {
        self.evaluations = Arc::new(evaluations);
    }

    pub fn evaluation(&self, service: &ServiceName) -> Option<Evaluation> {
        self.evaluations.get(service).copied()
    }

    /// The time of the last contact with the node, if any.
    pub fn last_contact_at(&self, node: NodeId) -> Option<Timestamp> {
        self.contacts.get(&node).copied()
    }

    /// The start of the node's contact timeout. A node with no known contact counts as reachable until the term
    /// started. Time before the term has little weight, because the agent may have been connected only to another
    /// server.
    fn timeout_start(&self, node: NodeId) -> Timestamp {
        let default = self.last_contact_at(node).unwrap_or(self.term_started).max(self.term_started - SUSPECT_AFTER);
        let handover = self.restarts.get(&node).filter(|restart| restart.is_handover);
        handover.map_or(default, |restart| default.max(restart.announced + HANDOVER_GRACE))
    }

    /// The time that the node has been out of contact.
    pub fn time_since_contact(&self, node: NodeId, now: Timestamp) -> Duration {
        now.since(self.timeout_start(node))
    }

    /// Whether the node's last report may be stale and must not be relied on.
    pub fn is_unreachable(&self, node: NodeId, now: Timestamp) -> bool {
        self.time_since_contact(node, now) >= SUSPECT_AFTER
    }

    /// When the node counts as dead if it stays unreachable. A new leader does not reset the grace period of a restart.
    pub fn declared_dead_at(&self, node: NodeId) -> Timestamp {
        let default = self.timeout_start(node) + DEAD_AFTER;
        let Some(&Restart { announced, .. }) = self.restarts.get(&node) else { return default };
        default.max(self.last_contact_at(node).map_or(announced, |contact| contact.max(announced)) + RESTART_GRACE)
    }

    /// The next time at which one of these nodes, if it stays unreachable, becomes suspect or dead or is no longer
    /// awaited.
    pub fn deadline(&self, nodes: impl Iterator<Item = NodeId>, now: Timestamp) -> Option<Timestamp> {
        nodes
            .flat_map(|node| {
                let from = self.timeout_start(node);
                let first_report =
                    self.last_report_at(node).is_none().then_some(self.term_started + FIRST_REPORT_TIMEOUT);
                [Some(from + SUSPECT_AFTER), Some(self.declared_dead_at(node)), first_report]
            })
            .flatten()
            .filter(|at| *at > now)
            .min()
    }

    /// The start of the leader's term.
    pub fn term_started_at(&self) -> Timestamp {
        self.term_started
    }
}
