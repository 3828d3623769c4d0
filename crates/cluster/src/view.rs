//! A combined view of the replicated state and the latest reports: acknowledged routing tables, requests in flight, and
//! traffic over an interval. Plans, diagnoses and statuses are all computed from it.
//!
//! Every node except a *witness*, which only votes, runs a proxy. The proxy's routing *tables* are derived from one
//! *generation* (version) of the state, and the node *acknowledges* that generation once they are in use.
//!
//! A node that is out of contact is first *suspect* and later *lost*. Both are computed here from the time since its
//! last contact. It is *dead* once the replicated state records that.
//!
//! A proxy's counters only grow, so the traffic of an interval is the difference from a *baseline*: the counters of
//! each proxy at its start. A *handover* to a new process continues the counters, and any other restart resets them to
//! zero. Two reports therefore continue the same counters if they have the same `started` time. Their `gaps` grows
//! whenever counts are lost in spite of that, as when a process is killed during a handover.

mod recent;
mod routing;

use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{DesiredStateVersion, Generation, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::port_traffic::PortTraffic;
use orca_model::report::replica::NodeReport;
use orca_model::report::traffic::{Counters, InFlight, ProxyCount, Traffic, TrafficBaseline, TrafficDelta};
use orca_model::spec::ExposedPort;
use orca_model::state::{Availability, Node, NodeRole, State};
use orca_model::time::Timestamp;

pub use self::recent::{RecentTraffic, TrafficSample};
use crate::inventory::{FIRST_REPORT_TIMEOUT, Inventory, LATE_AFTER};

#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub state: &'a State,
    pub inventory: &'a Inventory,
    /// The version of the desired state that was last sent to each node, and the generation of the replicated state
    /// from which it was derived. A node acknowledges the same pair.
    pub sent_versions: &'a SortedMap<NodeId, (DesiredStateVersion, Generation)>,
    /// Each service's traffic in the last minute.
    pub recent_traffic: &'a dyn RecentTraffic,
    pub now: Timestamp,
}

impl View<'_> {
    /// The leader's wall-clock time. Use it for schedules, never for durations.
    pub fn wall_time(&self) -> Timestamp {
        self.inventory.clock().at(self.now)
    }

    /// The wall-clock time by which data expires; see [`WallClock::confirmed_time`](orca_model::time::WallClock::confirmed_time).
    pub fn confirmed_time(&self) -> Timestamp {
        self.inventory.clock().confirmed_time(self.now)
    }

    /// The time out of contact of each node that has not been declared dead.
    fn times_since_contact(&self) -> impl Iterator<Item = Duration> {
        let live_nodes = self.state.nodes.iter().filter(|(_, node)| !node.dead);
        live_nodes.map(|(id, _)| self.inventory.time_since_contact(*id, self.now))
    }

    /// Whether more than half of the nodes became unreachable together. The fault is then probably on the leader's
    /// side, and reacting would help no replica.
    pub fn is_leader_isolated(&self) -> bool {
        let late = self.times_since_contact().filter(|elapsed| *elapsed >= LATE_AFTER).count();
        late * 2 > self.times_since_contact().count()
    }

    /// Whether a node has been unreachable for so long that peers should not rely on its replicas.
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.inventory.is_unreachable(node, self.now) && !self.is_leader_isolated()
    }

    /// Whether a node has been unreachable for so long that its replicas should be rescheduled.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.now >= self.inventory.declared_dead_at(node) && !self.is_leader_isolated()
    }

    /// Whether every node has reported, is unreachable, or has timed out. Until then, a healthy replica is
    /// indistinguishable from a missing one.
    pub fn has_initial_reports(&self) -> bool {
        let mut live_nodes = self.workers().filter(|(_, node)| !node.dead).map(|(id, _)| *id);
        self.now.since(self.inventory.term_started_at()) >= FIRST_REPORT_TIMEOUT
            || live_nodes.all(|node| self.inventory.last_report_at(node).is_some() || self.is_suspect(node))
    }

    /// Whether a leaving node can be removed: it is empty, and is not a voter that the control plane relies on.
    pub fn is_removable(&self, node: NodeId) -> bool {
        let State { nodes, placements, .. } = self.state;
        let Some(leaving) = nodes.get(&node).filter(|node| node.availability == Availability::Leave) else {
            return false;
        };

        if leaving.role == NodeRole::Server {
            // If the voters are not known yet, any server may be one.
            let may_be_voter = self.inventory.is_voter(node).unwrap_or(true);
            let server_count = nodes.values().filter(|node| node.role == NodeRole::Server).count();
            if may_be_voter || server_count == 1 {
                return false;
            }
        }

        self.state.services_pinned_to(node).next().is_none()
            && placements.values().all(|placement| placement.node != node)
    }

    /// Whether every proxy uses tables from this generation or a later one. An unreachable node may keep serving with
    /// older tables, so it counts until it is declared dead.
    pub fn acknowledged(&self, generation: Generation) -> bool {
        self.possibly_serving_nodes().all(|node| self.has_acknowledged(node, generation))
    }

    /// Whether every reachable node has acknowledged this generation. False if no node is reachable.
    pub fn acknowledged_by_reachable(&self, generation: Generation) -> bool {
        let mut nodes = self.serving_nodes().peekable();
        nodes.peek().is_some() && nodes.all(|node| self.has_acknowledged(node, generation))
    }

    /// The nodes that may still serve with tables from before `generation`. With `None`, each node is compared with the
    /// generation that it was last sent. That differs between nodes, because a node receives a generation only if it
    /// changes that node's desired state.
    pub fn nodes_behind(&self, generation: Option<Generation>) -> Vec<NodeId> {
        let is_current = |node: NodeId| {
            let needed = generation.or_else(|| self.sent_versions.get(&node).map(|(_, sent)| *sent));
            needed.is_some_and(|needed| self.has_acknowledged(node, needed))
        };
        self.possibly_serving_nodes().filter(|node| !is_current(*node)).collect()
    }

    fn has_acknowledged(&self, node: NodeId, generation: Generation) -> bool {
        let Some(node_report) = self.inventory.node_report(node) else { return false };
        let (_, acknowledged_generation) = node_report.acknowledged;
        acknowledged_generation >= generation
    }

    /// Whether every serving node uses the newest tables it was sent.
    pub fn all_nodes_use_latest_tables(&self) -> bool {
        self.serving_nodes().all(|node| match (self.sent_versions.get(&node), self.inventory.node_report(node)) {
            (Some((sent_version, _)), Some(node_report)) => {
                let (acknowledged_version, _) = node_report.acknowledged;
                acknowledged_version >= *sent_version
            }
            _ => false,
        })
    }

    /// This replica's open requests and upgraded connections across all proxies, and its unfinished scheduled runs.
    pub fn in_flight(&self, replica: ReplicaId) -> u64 {
        let busy = self.open_traffic(replica);
        let requests = u64::from(busy.requests) + u64::from(busy.upgraded);

        let service =
            self.state.placements.get(&replica).and_then(|placement| self.state.services.get(&placement.service));
        let schedules = service.into_iter().flat_map(|deployed| deployed.schedules.values());
        let runs = schedules.filter(|schedule| schedule.run.is_some_and(|run| run.replica == replica)).count();
        requests + runs as u64
    }

    /// A replica's open traffic, summed over all nodes.
    pub fn open_traffic(&self, replica: ReplicaId) -> InFlight {
        let mut total = InFlight::default();
        let reports = self.inventory.all().filter_map(|(_, node_report)| node_report.traffic.in_flight.get(&replica));
        reports.for_each(|busy| total.add(*busy));
        total
    }

    /// A service's counters, summed over all proxies.
    pub fn totals(&self, service: &ServiceName) -> Counters {
        let mut totals = Counters::default();
        for (_, node_report) in self.inventory.all() {
            if let Some(traffic) = node_report.traffic.services.get(service) {
                totals.add(&traffic.total());
            }
        }
        totals
    }

    /// The traffic of an exposed port, summed over all nodes.
    pub fn port(&self, port: ExposedPort) -> PortTraffic {
        let mut total = PortTraffic::default();
        for (_, node_report) in self.inventory.all() {
            if let Some(traffic) = node_report.facts.ports.get(&port) {
                total.add(traffic);
            }
        }
        total
    }

    /// A baseline for a service: its current counters on every proxy that has reported.
    pub fn proxy_counters(&self, service: &ServiceName) -> TrafficBaseline {
        self.baseline_of(|traffic| traffic.total(service))
    }

    /// A baseline for the requests that the replicas of one *template* have served. A replica's template is the
    /// revision from which its container was created.
    pub fn baseline_of_template(&self, service: &ServiceName, template: Revision) -> TrafficBaseline {
        self.baseline_of(|traffic| traffic.template_counters(service, template))
    }

    fn baseline_of(&self, count: impl Fn(&Traffic) -> Counters) -> TrafficBaseline {
        let proxies = self.inventory.all().map(|(node, node_report)| (node, &node_report.traffic));
        TrafficBaseline(proxies.map(|(node, traffic)| (node, proxy_count(traffic, count(traffic)))).collect())
    }

    /// A service's traffic since this baseline, which was taken at `at`. Each proxy that has run since then is counted
    /// separately. The result is exact unless one exited without a handover.
    pub fn traffic_since(&self, service: &ServiceName, baseline: &TrafficBaseline, at: Timestamp) -> TrafficDelta {
        self.traffic_delta(baseline, at, |traffic| traffic.total(service))
    }

    /// A service's traffic since these reports, which were each node's newest at that time.
    pub fn traffic_since_reports(
        &self,
        service: &ServiceName,
        reports: &SortedMap<NodeId, Arc<NodeReport>>,
        at: Timestamp,
    ) -> TrafficDelta {
        // In a large cluster, most services are idle most of the time, so that case avoids building a baseline.
        if self.has_no_new_traffic(service, reports) {
            let is_lower_bound = reports
                .keys()
                .any(|node| !self.state.is_witness(*node) && self.inventory.is_unreachable(*node, self.now));
            return TrafficDelta { is_lower_bound, ..TrafficDelta::default() };
        }

        let baseline = TrafficBaseline(
            reports
                .iter()
                .map(|(node, node_report)| {
                    (*node, proxy_count(&node_report.traffic, node_report.traffic.total(service)))
                })
                .collect(),
        );
        self.traffic_since(service, &baseline, at)
    }

    /// Whether the same proxies report now as in `reports`, and the service's counters are unchanged. Consecutive
    /// reports share the entries that have not changed, so comparing pointers suffices.
    fn has_no_new_traffic(&self, service: &ServiceName, reports: &SortedMap<NodeId, Arc<NodeReport>>) -> bool {
        // Both sequences are ordered by node, so they are compared pairwise.
        let mut current_reports = self.inventory.all();
        for (node, earlier_report) in reports {
            let Some((current_node, current_report)) = current_reports.next() else { return false };
            if current_node != *node {
                return false;
            }

            let earlier = &earlier_report.traffic;
            let current = &current_report.traffic;
            let shares_counters = match (earlier.services.get(service), current.services.get(service)) {
                (Some(earlier), Some(current)) => Arc::ptr_eq(earlier, current),
                (None, None) => true,
                (Some(_), None) | (None, Some(_)) => false,
            };
            if !shares_counters || (earlier.started, earlier.gaps) != (current.started, current.gaps) {
                return false;
            }

            let has_restarted =
                self.inventory.exited_proxy_traffic(*node).any(|exited| exited.started >= earlier.started);
            if has_restarted {
                return false;
            }
        }

        current_reports.next().is_none()
    }

    /// The traffic of one template since a baseline.
    pub fn template_traffic_since(
        &self,
        service: &ServiceName,
        template: Revision,
        baseline: &TrafficBaseline,
        at: Timestamp,
    ) -> TrafficDelta {
        self.traffic_delta(baseline, at, |traffic| traffic.template_counters(service, template))
    }

    /// The traffic since a baseline that was taken at `at`. `count` selects the counters of interest from a report.
    fn traffic_delta(
        &self,
        baseline: &TrafficBaseline,
        at: Timestamp,
        count: impl Fn(&Traffic) -> Counters,
    ) -> TrafficDelta {
        let mut counted = TrafficDelta::default();
        for (node, node_report) in self.inventory.all().filter(|(node, _)| !self.state.is_witness(*node)) {
            let base = baseline.0.get(&node);

            // The counters of the node's proxies that have exited, followed by those of the running one.
            let proxy_processes = self.inventory.exited_proxy_traffic(node).chain([&node_report.traffic]);
            for traffic in proxy_processes {
                match base {
                    // The baseline has this proxy. Counts are missing if it has exited since, or has a new gap.
                    Some(base) if traffic.started == base.started => {
                        counted.counters.add(&count(traffic).since(&base.counted));
                        let has_exited = traffic.started != node_report.traffic.started;
                        counted.is_lower_bound |= has_exited || traffic.gaps != base.gaps;
                    }
                    // This proxy exited before the baseline.
                    Some(base) if traffic.started < base.started => {}
                    // This proxy replaced the one in the baseline, whose final requests were never reported.
                    Some(_) => {
                        counted.counters.add(&count(traffic));
                        counted.is_lower_bound = true;
                    }
                    // The baseline lacks this node, and its proxy started afterwards, so all its requests are new.
                    None if traffic.started >= at => counted.counters.add(&count(traffic)),
                    // This proxy was running but had not reported, so it is unknown how much of its count is new.
                    None => counted.is_lower_bound = true,
                }
            }
            counted.is_lower_bound |= self.inventory.is_unreachable(node, self.now);
        }

        // A node in the baseline may not have reported to this leader yet.
        counted.is_lower_bound |= baseline
            .0
            .keys()
            .any(|node| !self.state.is_witness(*node) && self.inventory.last_report_at(*node).is_none());
        counted
    }

    /// When the counters that [`totals`](View::totals) sums were read.
    pub fn counters_read_at(&self) -> Timestamp {
        self.inventory.all().map(|(_, node_report)| node_report.traffic.at).max().unwrap_or(self.now)
    }

    /// The nodes that have a proxy and can run replicas: all except witnesses.
    fn workers(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.state.nodes.iter().filter(|(_, node)| !node.witness)
    }

    /// The nodes whose proxies may be serving. Unlike `serving_nodes`, these include an unreachable node until it is
    /// declared dead.
    fn possibly_serving_nodes(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.workers().filter(|(id, node)| !node.dead || self.is_reporting_again(**id));
        nodes.map(|(id, _)| *id)
    }

    /// The nodes whose proxies are in contact with the leader.
    fn serving_nodes(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.workers();
        let serving = nodes.filter(|(id, node)| match node.dead {
            true => self.is_reporting_again(**id),
            false => !self.inventory.is_unreachable(**id, self.now),
        });
        serving.map(|(id, _)| *id)
    }

    /// Whether a dead node is reporting again. Its proxy may have kept serving with old tables, so it counts from its
    /// first report, before the state records its return.
    fn is_reporting_again(&self, node: NodeId) -> bool {
        self.inventory.last_report_at(node).is_some() && !self.inventory.is_unreachable(node, self.now)
    }
}

fn proxy_count(traffic: &Traffic, counted: Counters) -> ProxyCount {
    ProxyCount { started: traffic.started, gaps: traffic.gaps, counted }
}

#[cfg(test)]
mod tests {
    use orca_model::id::Label;
    use orca_model::report::traffic::ServiceTraffic;

    use super::*;
    use crate::testing;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);
    const START: Timestamp = Timestamp(1_000_000);

    fn web() -> ServiceName {
        ServiceName::new(Label::new("app").unwrap(), Label::new("web").unwrap())
    }

    /// A leader's inventory that is fed with proxy counters.
    struct Fixture {
        inventory: Inventory,
        now: Timestamp,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture { inventory: Inventory::new(START), now: START }
        }

        /// Reports that a node's proxy, started `started` seconds after [`START`], has served `requests` requests in
        /// total. A report with a new start time therefore represents a restart.
        fn report(&mut self, node: NodeId, started: u64, requests: u64) -> &mut Fixture {
            self.report_with_gaps(node, started, requests, 0)
        }

        fn report_with_gaps(&mut self, node: NodeId, started: u64, requests: u64, gaps: u64) -> &mut Fixture {
            let counters = Counters { requests, ..Counters::default() };
            let service =
                ServiceTraffic { revisions: SortedMap::from([(Revision(1), counters)]), ..Default::default() };
            let started = START + Duration::from_secs(started);
            let services = [(web(), Arc::new(service))].into();
            let traffic = Traffic { at: self.now, started, gaps, services, ..Traffic::default() };
            self.inventory.record(node, NodeReport { at: self.now, traffic, ..NodeReport::default() }, self.now);
            self
        }

        fn wait(&mut self, seconds: u64) -> &mut Fixture {
            self.now = self.now + Duration::from_secs(seconds);
            self
        }

        fn with_view<R>(&self, query: impl FnOnce(View<'_>) -> R) -> R {
            let state = State::default();
            query(testing::view(&state, &self.inventory, self.now))
        }

        /// The current baseline, and the time at which it was taken.
        fn proxy_counters(&self) -> (TrafficBaseline, Timestamp) {
            self.with_view(|view| (view.proxy_counters(&web()), view.counters_read_at()))
        }

        /// The requests since the baseline, and whether the count is exact.
        fn since(&self, (proxy_counters, at): &(TrafficBaseline, Timestamp)) -> (u64, &'static str) {
            let counted = self.with_view(|view| view.traffic_since(&web(), proxy_counters, *at));
            (counted.counters.requests, if counted.is_lower_bound { "at least" } else { "exactly" })
        }
    }

    #[test]
    fn a_count_is_exact_while_no_proxy_restarts() {
        let mut fixture = Fixture::new();
        let before = fixture.report(N1, 0, 100).report(N2, 0, 10).wait(5).proxy_counters();
        assert_eq!(fixture.report(N1, 0, 150).report(N2, 0, 11).since(&before), (50 + 1, "exactly"));
    }

    #[test]
    fn a_proxy_restart_loses_no_reported_requests() {
        let mut fixture = Fixture::new();
        let before = fixture.report(N1, 0, 100).report(N2, 0, 10).wait(5).proxy_counters();
        // N1 serves 50 more requests, restarts at second 8, and serves 3. N2 serves 10 more.
        fixture.report(N1, 0, 150).wait(5);
        assert_eq!(fixture.report(N1, 8, 3).report(N2, 0, 20).since(&before), (50 + 3 + 10, "at least"));
        // The count is higher than before the restart, so no decrease reveals the restart.
        assert_eq!(fixture.report(N1, 8, 700).since(&before), (50 + 700 + 10, "at least"));
        // N1 restarts again at second 11.
        assert_eq!(fixture.wait(1).report(N1, 11, 1).report(N2, 0, 20).since(&before), (50 + 700 + 1 + 10, "at least"));
        // Between two later moments nothing was restarted.
        let later = fixture.proxy_counters();
        assert_eq!(fixture.report(N1, 11, 5).since(&later), (4, "exactly"));
    }

    #[test]
    fn a_new_leader_counts_from_the_baseline_of_its_predecessor() {
        let before = Fixture::new().report(N1, 0, 100).report(N2, 0, 10).wait(5).proxy_counters();
        let mut fixture = Fixture::new();
        // A new fixture represents a new leader, which has the baseline but none of the earlier reports.
        assert_eq!(fixture.wait(6).report(N1, 0, 130).report(N2, 0, 12).since(&before), (30 + 2, "exactly"));
        // The current leader never receives the counts of n1's proxy from before its restart.
        let mut fixture = Fixture::new();
        assert_eq!(fixture.wait(6).report(N1, 6, 400).report(N2, 0, 12).since(&before), (400 + 2, "at least"));
        // n2 has not reported yet.
        let mut fixture = Fixture::new();
        assert_eq!(fixture.wait(6).report(N1, 0, 130).since(&before), (30, "at least"));
    }

    #[test]
    fn a_proxy_killed_during_a_handover_makes_the_count_a_lower_bound() {
        let mut fixture = Fixture::new();
        let before = fixture.report_with_gaps(N1, 0, 100, 1).wait(5).proxy_counters();
        assert_eq!(fixture.report_with_gaps(N1, 0, 150, 1).since(&before), (50, "exactly"));
        // The number of gaps grows from 1 to 2.
        assert_eq!(fixture.report_with_gaps(N1, 0, 170, 2).since(&before), (70, "at least"));
        // A successor reported its counts and then exited, losing them.
        assert_eq!(fixture.report_with_gaps(N1, 0, 90, 2).since(&before), (0, "at least"));
    }

    #[test]
    fn requests_before_the_first_report_of_a_node_are_not_counted() {
        let mut fixture = Fixture::new();
        let before = fixture.wait(5).report(N1, 0, 100).proxy_counters();
        // N2 started before the baseline, which lacks it, so none of its requests are known to be new.
        assert_eq!(fixture.report(N1, 0, 101).report(N2, 0, 9_000).since(&before), (1, "at least"));

        // Here N2 started at second 7, after the baseline at second 5, so all its requests are new.
        let mut fixture = Fixture::new();
        let before = fixture.wait(5).report(N1, 0, 100).proxy_counters();
        assert_eq!(fixture.report(N1, 0, 101).report(N2, 7, 20).since(&before), (1 + 20, "exactly"));
    }

    #[test]
    fn counting_from_reports_equals_counting_from_a_baseline() {
        for scenario in ["nothing", "a request", "a restart", "a gap", "silence", "another node"] {
            let mut fixture = Fixture::new();
            let (proxy_counters, at) = fixture.report(N1, 0, 100).report(N2, 0, 10).wait(5).proxy_counters();
            let reports: SortedMap<_, _> =
                fixture.inventory.reports().map(|(node, node_report)| (node, Arc::clone(node_report))).collect();
            fixture.wait(1);
            // The next report of N1 shares all counters with the previous one.
            let next = fixture.inventory.node_report(N1).unwrap().clone();
            fixture.inventory.record(N1, next, fixture.now);
            match scenario {
                "a request" => _ = fixture.report(N2, 0, 11),
                "a restart" => _ = fixture.report(N2, 6, 3),
                "a gap" => _ = fixture.report_with_gaps(N2, 0, 10, 1),
                "silence" => _ = fixture.wait(60),
                "another node" => _ = fixture.report(NodeId(3), 6, 1),
                _ => {}
            }
            let by_baseline = fixture.with_view(|view| view.traffic_since(&web(), &proxy_counters, at));
            let by_reports = fixture.with_view(|view| view.traffic_since_reports(&web(), &reports, at));
            assert_eq!(by_reports, by_baseline, "{scenario}");
        }
    }
}
