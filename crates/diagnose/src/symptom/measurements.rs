//! Combines the reports of all nodes into the measurements of one service. Times are converted to the view's clock.
//! Requests to a replica that was replaced, or from before its last exit, are left out.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::requests::{
    LATEST_REQUESTS_MAX, PathProblems, RecentRequests, RequestCounts, RequestRecord, ServiceRequests,
};
use orca_model::report::symptoms::Symptoms;
use orca_model::spec::Service;
use orca_model::state::{Placement, PlacementState};
use orca_model::time::Timestamp;

/// The one-minute window, and the delay until a sample is reported.
pub(super) const COUNTING_PERIOD: Duration = Duration::from_secs(70);

pub(super) struct Measurements<'a> {
    pub view: View<'a>,
    pub name: &'a ServiceName,
    pub spec: &'a Service,
    /// The replicas that are placed to serve.
    pub placements: SortedMap<ReplicaId, &'a Placement>,
    /// Those of them that have had requests.
    pub replicas: SortedMap<ReplicaId, RequestWindow>,
    /// The requests of all of them.
    pub requests: RequestWindow,
    /// The requests that reached no replica although one was ready.
    pub unserved: RequestWindow,
    pub totals: SortedMap<Revision, RequestCounts>,
    /// One entry for each node and path.
    pub paths: Vec<PathProblems>,
    pub rejected_paths: Vec<PathProblems>,
    /// Since when a replica has been ready without interruption.
    pub ready_since: Option<Timestamp>,
}

/// The current measurements of one node.
#[derive(Clone, Copy)]
pub(super) struct NodeSymptoms<'a> {
    pub id: NodeId,
    pub symptoms: &'a Symptoms,
    sent_at: Timestamp,
    received_at: Timestamp,
}

#[derive(Debug, Clone, Default)]
pub(super) struct RequestWindow {
    /// The latest requests, oldest first, and the node at which each entered.
    pub latest: Vec<(NodeId, RequestRecord)>,
    pub last_minute: RequestCounts,
    pub failing_since: Option<Timestamp>,
    pub slow_since: Option<Timestamp>,
    pub unsuccessful_since: Option<Timestamp>,
}

/// The requests that a rule judges: those of a service, or of one replica.
pub(super) struct Subject<'a> {
    pub service: &'a Measurements<'a>,
    pub window: &'a RequestWindow,
    /// The argument of `orca logs`.
    pub log_source: String,
    /// All requests of the same templates, including those in the window.
    pub total: RequestCounts,
    pub change: Option<RevisionChange<'a>>,
}

/// The subject's only template, and the requests of the one before it.
#[derive(Clone, Copy)]
pub(super) struct RevisionChange<'a> {
    pub current: Revision,
    pub previous: Revision,
    pub previous_total: &'a RequestCounts,
}

impl<'a> Measurements<'a> {
    /// `None` unless the service should have replicas.
    pub fn collect(view: View<'a>, name: &'a ServiceName) -> Option<Measurements<'a>> {
        let deployed = view.state.services.get(name).filter(|deployed| deployed.desired_replicas() > 0)?;
        let serving = view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
        let placements: SortedMap<ReplicaId, &Placement> = serving.collect();
        let ready = placements.iter().filter_map(|(id, placement)| view.serving_report(*id, placement));
        let ready_since = ready.map(|report| report.since).min();

        let mut service = Measurements {
            view,
            name,
            spec: deployed.spec(),
            placements,
            replicas: SortedMap::new(),
            requests: RequestWindow::default(),
            unserved: RequestWindow::default(),
            totals: SortedMap::new(),
            paths: Vec::new(),
            rejected_paths: Vec::new(),
            ready_since,
        };
        for node in NodeSymptoms::all(view) {
            if let Some(requests) = node.symptoms.requests.get(name) {
                service.add(node, requests);
            }
        }
        Some(service)
    }

    fn add(&mut self, node: NodeSymptoms<'_>, requests: &ServiceRequests) {
        let now = self.view.now;
        for (id, recent) in &requests.replicas {
            if self.placements.contains_key(id) {
                let window = RequestWindow::after(self.last_exit_at(*id), node, recent, now);
                self.requests.add(&window);
                self.replicas.entry(*id).or_default().add(&window);
            }
        }

        if self.ready_since.is_some() {
            self.unserved.add(&RequestWindow::after(self.ready_since, node, &requests.unserved, now));
        }
        for (revision, total) in &requests.totals {
            self.totals.entry(*revision).or_default().add(total);
        }

        let paths = self.current_paths(node, &requests.paths);
        self.paths.extend(paths);
        let rejected_paths = self.current_paths(node, &requests.rejected_paths);
        self.rejected_paths.extend(rejected_paths);
    }

    fn current_paths(&self, node: NodeSymptoms<'_>, paths: &[PathProblems]) -> Vec<PathProblems> {
        let converted = paths.iter().map(|path| {
            let [since, first, last] = [path.since, path.first, path.last].map(|at| node.to_view_time(at));
            let worked_at = path.worked_at.map(|at| node.to_view_time(at));
            PathProblems { since, first, last, worked_at, ..*path }
        });
        converted.filter(|path| self.was_running(path.revision, path.last)).collect()
    }

    pub fn last_exit_at(&self, id: ReplicaId) -> Option<Timestamp> {
        let report = self.view.inventory.replica(self.placements.get(&id)?.node, id)?;
        report.last_exit.as_ref().map(|exit| exit.at)
    }

    /// Whether a current process of this template was already running at that time.
    fn was_running(&self, revision: Revision, at: Timestamp) -> bool {
        self.placements.iter().any(|(id, placement)| {
            placement.revision == revision && self.last_exit_at(*id).unwrap_or(placement.since) <= at
        })
    }

    pub fn subject(&self) -> Subject<'_> {
        let templates = self.placements.values().map(|placement| placement.revision).collect();
        self.subject_of(&self.requests, self.name.to_string(), &templates)
    }

    pub fn replica_subject<'b>(&'b self, id: ReplicaId, window: &'b RequestWindow) -> Subject<'b> {
        let templates = self.placements.get(&id).map(|placement| placement.revision).into_iter().collect();
        self.subject_of(window, format!("{}/{id}", self.name), &templates)
    }

    fn subject_of<'b>(
        &'b self,
        window: &'b RequestWindow,
        log_source: String,
        templates: &SortedSet<Revision>,
    ) -> Subject<'b> {
        let mut total = RequestCounts::default();
        for counts in templates.iter().filter_map(|template| self.totals.get(template)) {
            total.add(counts);
        }

        let change = templates.first().filter(|_| templates.len() == 1).and_then(|current| {
            let (previous, previous_total) = self.totals.range(..*current).next_back()?;
            Some(RevisionChange { current: *current, previous: *previous, previous_total })
        });
        Subject { service: self, window, log_source, total, change }
    }

    pub fn last_success_at(&self) -> Option<Timestamp> {
        self.requests.records().rfind(|request| request.is_success()).map(|request| request.at)
    }

    /// The unfinished HTTP requests and upgraded connections.
    pub fn open_requests(&self) -> u64 {
        let open = self.placements.keys().map(|id| self.view.open_traffic(*id));
        let counts = open.map(|open| {
            let requests = open.requests.saturating_sub(open.connections).saturating_sub(open.flows);
            u64::from(requests) + u64::from(open.upgraded)
        });
        counts.sum()
    }
}

impl<'a> NodeSymptoms<'a> {
    /// The nodes whose reports are current.
    pub fn all(view: View<'a>) -> impl Iterator<Item = NodeSymptoms<'a>> {
        view.state.nodes.keys().filter_map(move |id| NodeSymptoms::of(view, *id))
    }

    pub fn of(view: View<'a>, id: NodeId) -> Option<NodeSymptoms<'a>> {
        let report = view.inventory.node_report(id).filter(|_| !view.inventory.is_unreachable(id, view.now))?;
        let received_at = view.inventory.last_report_at(id)?;
        Some(NodeSymptoms { id, symptoms: report.symptoms.as_deref()?, sent_at: report.at, received_at })
    }

    /// Whether the node has seen error lines, warnings or a problematic path of the service.
    pub fn has_irregularity(self, view: View<'_>, name: &ServiceName) -> bool {
        let Symptoms { requests, error_lines, warning_lines, idle_since, .. } = self.symptoms;
        let mut replicas = error_lines
            .keys()
            .chain(warning_lines.keys())
            .chain(idle_since.keys())
            .filter_map(|id| view.state.placements.get(id));

        requests.get(name).is_some_and(|requests| !requests.paths.is_empty() || !requests.rejected_paths.is_empty())
            || replicas.any(|placement| placement.service == *name)
    }

    pub fn to_view_time(self, at: Timestamp) -> Timestamp {
        self.received_at - self.sent_at.since(at)
    }
}

impl RequestWindow {
    /// The requests after `start`. The counts are left out while they may include earlier requests.
    fn after(
        start: Option<Timestamp>,
        node: NodeSymptoms<'_>,
        recent: &RecentRequests,
        now: Timestamp,
    ) -> RequestWindow {
        let earliest = start.unwrap_or_default();
        let latest = recent.latest.iter().map(|record| RequestRecord { at: node.to_view_time(record.at), ..*record });
        let latest = latest.filter(|record| record.at >= earliest).map(|record| (node.id, record)).collect();

        let has_valid_counts = start.is_none_or(|start| now.since(start) >= COUNTING_PERIOD);
        let last_minute = if has_valid_counts { recent.last_minute.clone() } else { RequestCounts::default() };
        let [failing_since, slow_since, unsuccessful_since] =
            [recent.failing_since, recent.slow_since, recent.unsuccessful_since]
                .map(|since| since.map(|at| node.to_view_time(at).max(earliest)));
        RequestWindow { latest, last_minute, failing_since, slow_since, unsuccessful_since }
    }

    pub fn add(&mut self, other: &RequestWindow) {
        self.latest.extend(&other.latest);
        self.latest.stable_sort_by_key(|(_, request)| request.at);
        self.latest.drain(..self.latest.len().saturating_sub(LATEST_REQUESTS_MAX));
        self.last_minute.add(&other.last_minute);

        // A node that no longer gets requests keeps its old series.
        let oldest = self.latest.first().map(|(_, request)| request.at);
        if other.last_minute.requests > 0 || other.latest.last().map(|(_, request)| request.at) >= oldest {
            self.failing_since = self.failing_since.into_iter().chain(other.failing_since).min();
            self.slow_since = self.slow_since.into_iter().chain(other.slow_since).min();
            self.unsuccessful_since = self.unsuccessful_since.max(other.unsuccessful_since);
        }
    }

    pub fn records(&self) -> impl DoubleEndedIterator<Item = &RequestRecord> {
        self.latest.iter().map(|(_, request)| request)
    }

    /// The nodes at which the matching requests entered.
    pub fn entry_nodes(&self, matches: fn(&RequestRecord) -> bool) -> Vec<NodeId> {
        let nodes = self.latest.iter().filter(|(_, request)| matches(request)).map(|(node, _)| *node);
        nodes.collect::<SortedSet<_>>().into_iter().collect()
    }
}
