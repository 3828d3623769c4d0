//! Traffic metrics. Each worker has its own counters for each service and revision, which avoids cache line contention.
//! A [`TrafficSnapshot`] sums them for the node's report. A worker locks a set of counters once for each finished
//! request, so the lock is contended only while a snapshot reads it, and each read is consistent. The first count after
//! a read also lists the service as changed, and the next snapshot sums only the listed services.
//!
//! The exception is a replica's load, one counter that all workers share: with 16 workers and 6 requests in flight,
//! each worker alone would see only idle replicas.
//!
//! Each worker owns a [`MetricsRegistry`], which hands out a [`CounterSet`] for each revision and a [`ReplicaTraffic`]
//! for each replica. A service also has an *unserved* set, for the requests that reached no replica. Routing tables and
//! requests hold these in `Arc`s, so one is *idle* when only the registry refers to it. After a change of the tables,
//! [`MetricsRegistry::prune`] *retires* the idle sets of old revisions: it adds them to one total for their service.
//!
//! A request is *held* while it waits for a replica. A *defect* is a fault in a replica's response, such as an early
//! close. A *rejection* is an error that the proxy attributes to a service, such as a rate limit or a timeout, whereas
//! *refusals* are counted only by reason. A *sample* contains the records of some recent requests, from which problems
//! are diagnosed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::report::requests::{RequestRecord, RequestSample, SampleSource, SampledRequests};
use orca_model::report::symptoms::Rejection;
use orca_model::report::traffic::{
    Counters, HISTOGRAM_BUCKETS, HOLD_LIMIT, Histogram, InFlight, ResponseDefect, ResponseDefects, ServiceTraffic,
    Traffic, bucket_of,
};
use orca_model::shared::CowMap;
use orca_model::time::Timestamp;
use parking_lot::Mutex;

use super::demand::DemandCounters;
use crate::drain::Activity;
use crate::symptoms::{Observation, Observations};

/// How many of a service's newest idle revisions are not retired. A canary revision may be absent from the tables
/// briefly, and must still have its own counters when it returns.
const IDLE_REVISIONS_MAX: usize = 4;
/// How many removed services still have their counters reported. Beyond this, the earliest removed are discarded.
const REMOVED_SERVICES_MAX: usize = 200;

/// Counters of the requests that ended at one revision of a service, in one worker.
#[derive(Debug, Default)]
pub struct CounterSet(Mutex<CounterValues>);

#[derive(Debug)]
struct CounterValues {
    requests: u64,
    /// The responses of each status class, from 1xx to 5xx.
    statuses: [u64; 5],
    interrupted: u64,
    drained_websockets: u64,
    /// The instances of a WebAssembly module that were terminated before they finished.
    terminated: u64,
    latency: [u64; HISTOGRAM_BUCKETS],
    latency_total_us: u64,
    defects: SortedMap<ResponseDefect, u64>,
    /// Rejections since they were last collected.
    rejections: SortedMap<Rejection, u64>,
    /// The requests to each replica since they were last collected. The key is `None` in a service's unserved set.
    samples: SortedMap<Option<ReplicaId>, RequestSample>,
    /// The counters have changed since they were last read.
    is_changed: bool,
    /// The service, and the list to which a change adds it. `None` for counters that are not reported.
    owner: Option<(ServiceName, ChangedServices)>,
}

/// The services whose counters in one registry have changed since the last snapshot.
type ChangedServices = Arc<Mutex<SortedSet<ServiceName>>>;

impl CounterValues {
    /// Lists the service as changed. Only the first change after a read takes the lock of the list.
    fn mark_changed(&mut self) {
        if self.is_changed {
            return;
        }

        self.is_changed = true;
        if let Some((service, changed)) = &self.owner {
            changed.lock().insert(service.clone());
        }
    }
}

impl Default for CounterValues {
    fn default() -> CounterValues {
        CounterValues {
            requests: 0,
            statuses: [0; 5],
            interrupted: 0,
            drained_websockets: 0,
            terminated: 0,
            latency: [0; HISTOGRAM_BUCKETS],
            latency_total_us: 0,
            defects: SortedMap::new(),
            rejections: SortedMap::new(),
            samples: SortedMap::new(),
            is_changed: false,
            owner: None,
        }
    }
}

/// One request that has ended.
#[derive(Debug, Clone, Copy)]
pub struct FinishedRequest {
    /// `None` if the client disconnected before the response.
    pub status: Option<http::StatusCode>,
    /// The proxy or the replica ended it before the response was complete.
    pub is_interrupted: bool,
    /// A WebSocket whose client was asked to connect again.
    pub is_drained_websocket: bool,
    pub latency: Duration,
}

impl CounterSet {
    /// Creates counters that are reported from the next snapshot on.
    fn for_service(service: &ServiceName, changed: &ChangedServices) -> Arc<CounterSet> {
        let owner = Some((service.clone(), Arc::clone(changed)));
        let mut values = CounterValues { owner, ..CounterValues::default() };
        values.mark_changed();
        Arc::new(CounterSet(Mutex::new(values)))
    }

    pub fn count(&self, request: FinishedRequest) {
        self.count_and_sample(request, None);
    }

    /// Counts a request and, under the same lock, adds its record to the sample of its replica. The replica in
    /// `sampled` is `None` if the request reached none.
    pub fn count_and_sample(&self, request: FinishedRequest, sampled: Option<(Option<ReplicaId>, &RequestRecord)>) {
        let mut values = self.0.lock();
        if let Some((replica, record)) = sampled {
            values.samples.entry(replica).or_default().record(record);
        }

        values.mark_changed();
        values.requests += 1;
        values.interrupted += u64::from(request.is_interrupted);
        values.drained_websockets += u64::from(request.is_drained_websocket);
        values.latency[bucket_of(request.latency)] += 1;
        let micros = u64::try_from(request.latency.as_micros()).unwrap_or(u64::MAX);
        values.latency_total_us = values.latency_total_us.saturating_add(micros);
        if let Some(status) = request.status {
            let class = usize::from(status.as_u16() / 100).clamp(1, 5);
            values.statuses[class - 1] += 1;
        }
    }

    /// Samples a request that has not ended yet.
    pub fn sample(&self, replica: Option<ReplicaId>, record: &RequestRecord) {
        self.0.lock().samples.entry(replica).or_default().record(record);
    }

    pub fn record_termination(&self) {
        let mut values = self.0.lock();
        values.mark_changed();
        values.terminated += 1;
    }

    pub fn record_defect(&self, defect: ResponseDefect) {
        let mut values = self.0.lock();
        values.mark_changed();
        *values.defects.entry(defect).or_default() += 1;
    }

    /// Counts a rejection for [`MetricsRegistry::take_rejections`]. Snapshots omit it, so nothing is marked as changed.
    pub fn reject(&self, rejection: Rejection) {
        let mut values = self.0.lock();
        *values.rejections.entry(rejection).or_default() += 1;
    }

    /// Returns the totals, and clears `is_changed`.
    fn read(&self) -> Counters {
        let mut values = self.0.lock();
        values.is_changed = false;
        if values.requests == 0 && values.terminated == 0 && values.defects.is_empty() {
            return Counters::default();
        }

        Counters {
            requests: values.requests,
            statuses: values.statuses,
            interrupted: values.interrupted,
            drained_websockets: values.drained_websockets,
            terminated: values.terminated,
            latency: Histogram::from_counts(values.latency.to_vec()),
            latency_total_us: values.latency_total_us,
            // Unserved requests are counted in a set of their own.
            unserved: 0,
            defects: values.defects.clone(),
        }
    }
}

/// The traffic in flight from one worker to one replica.
#[derive(Debug, Default)]
pub struct ReplicaTraffic {
    // There is one counter for each `TrafficKind`.
    requests: AtomicU32,
    upgraded: AtomicU32,
    connections: AtomicU32,
    flows: AtomicU32,
    /// Requests and upgraded connections from all workers of this node.
    load: Arc<AtomicU32>,
    defects: Mutex<ResponseDefects>,
    /// Lets a report skip the lock of `defects`, which are empty for most replicas.
    has_defects: AtomicBool,
}

/// The kinds of traffic that a [`ReplicaTraffic`] counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficKind {
    Request,
    /// An HTTP connection that has switched protocols, such as a WebSocket.
    Upgraded,
    /// A TCP connection to an exposed port or a service name.
    Connection,
    /// A UDP flow to an exposed port or a service name.
    Flow,
}

/// Counts as in flight in a [`ReplicaTraffic`] until it is dropped.
#[derive(Debug)]
pub struct InFlightGuard {
    replica_traffic: Arc<ReplicaTraffic>,
    traffic_kind: TrafficKind,
}

impl TrafficKind {
    /// Whether this traffic counts toward the load by which requests are balanced. TCP connections do not, because they
    /// may be idle for days, and most of those to local replicas bypass this process.
    fn is_load(self) -> bool {
        match self {
            TrafficKind::Request | TrafficKind::Upgraded => true,
            TrafficKind::Connection | TrafficKind::Flow => false,
        }
    }
}

impl ReplicaTraffic {
    pub fn begin_in_flight(self: &Arc<ReplicaTraffic>, traffic_kind: TrafficKind) -> InFlightGuard {
        self.counter(traffic_kind).fetch_add(1, Ordering::Relaxed);
        if traffic_kind.is_load() {
            self.load.fetch_add(1, Ordering::Relaxed);
        }
        InFlightGuard { replica_traffic: Arc::clone(self), traffic_kind }
    }

    /// HTTP requests and upgraded connections from the whole node.
    pub fn load(&self) -> u32 {
        self.load.load(Ordering::Relaxed)
    }

    /// TCP connections and UDP flows.
    pub fn l4_load(&self) -> u32 {
        self.connections.load(Ordering::Relaxed).saturating_add(self.flows.load(Ordering::Relaxed))
    }

    fn counter(&self, traffic_kind: TrafficKind) -> &AtomicU32 {
        match traffic_kind {
            TrafficKind::Request => &self.requests,
            TrafficKind::Upgraded => &self.upgraded,
            TrafficKind::Connection => &self.connections,
            TrafficKind::Flow => &self.flows,
        }
    }
}

impl InFlightGuard {
    /// Records that the replica's response was not forwarded, or only in part.
    pub fn record_defect(&self, defect: ResponseDefect, now: Timestamp) {
        self.replica_traffic.defects.lock().note(defect, now);
        self.replica_traffic.has_defects.store(true, Ordering::Release);
    }

    /// Recounts the request as an upgraded connection. It always counts as at least one of the two, so a drain cannot
    /// miss it.
    pub fn upgrade(&mut self) {
        if self.traffic_kind == TrafficKind::Request {
            self.traffic_kind = TrafficKind::Upgraded;
            self.replica_traffic.upgraded.fetch_add(1, Ordering::Relaxed);
            self.replica_traffic.requests.fetch_sub(1, Ordering::Release);
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.replica_traffic.counter(self.traffic_kind).fetch_sub(1, Ordering::Relaxed);
        if self.traffic_kind.is_load() {
            self.replica_traffic.load.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The metrics of one worker. Locked when the tables change and during a read. Totals are never discarded, because
/// counters must be monotonic, but those of old revisions and services are merged: each set takes about 2 KiB here and
/// up to as much in each report.
#[derive(Debug, Default)]
pub struct MetricsRegistry {
    /// The unfinished work for which this process waits before it exits.
    pub activity: Arc<Activity>,
    state: Mutex<RegistryState>,
    changed: ChangedServices,
    /// The number and the total size of the requests that wait for a replica.
    held: AtomicUsize,
    held_bytes: AtomicUsize,
    /// Requests refused before routing, by a service's rules or at a limit, by reason. All reasons are fixed strings.
    refused: Mutex<SortedMap<&'static str, u64>>,
    /// The number of [`RequestSource`]s that exist.
    request_sources: AtomicUsize,
    /// Each replica's load counter, shared by the registries of one node. Locked when tables change.
    loads: Arc<Mutex<SortedMap<ReplicaId, Arc<AtomicU32>>>>,
    /// Shared by the registries of one node.
    pub demand: Arc<DemandCounters>,
}

/// A slot for a request that waits for a replica.
#[derive(Debug)]
pub struct HoldSlot {
    registry: Arc<MetricsRegistry>,
    bytes: usize,
}

impl Drop for HoldSlot {
    fn drop(&mut self) {
        self.registry.held.fetch_sub(1, Ordering::Relaxed);
        self.registry.held_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Marks a possible source of further requests: an open listener or a connection.
#[derive(Debug)]
pub struct RequestSource(Arc<MetricsRegistry>);

impl Drop for RequestSource {
    fn drop(&mut self) {
        // A reader that observes this decrement also observes all requests that the source put in flight.
        self.0.request_sources.fetch_sub(1, Ordering::Release);
    }
}

#[derive(Debug, Default)]
struct RegistryState {
    services: SortedMap<ServiceName, ServiceCounters>,
    replicas: SortedMap<ReplicaId, Arc<ReplicaTraffic>>,
    /// The number of prunes so far.
    prunes: u64,
}

#[derive(Debug)]
struct ServiceCounters {
    revisions: SortedMap<Revision, Arc<CounterSet>>,
    /// The sum of the retired revisions, which are no longer in `revisions`.
    retired: Counters,
    /// Requests that reached no replica.
    unserved: Arc<CounterSet>,
    /// The value of `prunes` when the service was first found to be removed. It orders the removed services.
    removed_at: Option<u64>,
}

impl ServiceCounters {
    fn new(service: &ServiceName, changed: &ChangedServices) -> ServiceCounters {
        let unserved = CounterSet::for_service(service, changed);
        ServiceCounters { revisions: SortedMap::new(), retired: Counters::default(), unserved, removed_at: None }
    }

    fn read(&self) -> ServiceTraffic {
        let revisions = self.revisions.iter().map(|(revision, counter_set)| (*revision, counter_set.read()));
        ServiceTraffic { revisions: revisions.collect(), retired: self.retired.clone(), unserved: self.unserved.read() }
    }

    /// Merges the counters of idle revisions into `retired`. The newest ones stay separate unless the service was
    /// removed from the tables. Returns whether it was removed.
    fn retire(&mut self) -> bool {
        // A table refers to the unserved set of each service that it counts, so an entirely idle service was removed.
        let is_removed = is_idle(&self.unserved) && self.revisions.values().all(is_idle);
        let kept = if is_removed { 0 } else { IDLE_REVISIONS_MAX };

        let idle_newest_first = self.revisions.iter().rev().filter(|(_, counter_set)| is_idle(counter_set));
        let retiring: Vec<Revision> = idle_newest_first.map(|(revision, _)| *revision).skip(kept).collect();
        for revision in retiring {
            if let Some(counter_set) = self.revisions.remove(&revision) {
                // The next snapshot must read the service again, because its counts move to `retired`. This lists the
                // service as changed, and it stays listed although `read` clears the flag of the set.
                counter_set.0.lock().mark_changed();
                self.retired.add(&counter_set.read());
            }
        }
        is_removed
    }
}

/// Whether no table or request in flight refers to the counters. Only their registry can hand them out again.
fn is_idle(counter_set: &Arc<CounterSet>) -> bool {
    Arc::strong_count(counter_set) == 1
}

impl MetricsRegistry {
    /// An empty registry for another worker of the same node.
    pub fn sibling(&self) -> MetricsRegistry {
        MetricsRegistry {
            loads: Arc::clone(&self.loads),
            demand: Arc::clone(&self.demand),
            ..MetricsRegistry::default()
        }
    }

    /// Reserves a hold slot for a request of size `bytes`, unless the count or byte limit is reached. Only one worker
    /// allocates a registry's slots, so the counters cannot grow between the check and the increment.
    pub fn hold(self: &Arc<MetricsRegistry>, bytes: usize, held_max: usize, held_bytes_max: usize) -> Option<HoldSlot> {
        let held_bytes = self.held_bytes.load(Ordering::Relaxed);
        if self.held() >= held_max || held_bytes.saturating_add(bytes) > held_bytes_max {
            self.record_refusal(HOLD_LIMIT);
            return None;
        }
        self.held.fetch_add(1, Ordering::Relaxed);
        self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(HoldSlot { registry: Arc::clone(self), bytes })
    }

    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    pub fn record_refusal(&self, reason: &'static str) {
        *self.refused.lock().entry(reason).or_default() += 1;
    }

    pub fn request_source(self: &Arc<MetricsRegistry>) -> RequestSource {
        self.request_sources.fetch_add(1, Ordering::Relaxed);
        RequestSource(Arc::clone(self))
    }

    /// Whether the worker may still give a request to a replica.
    pub fn is_routing(&self) -> bool {
        self.request_sources.load(Ordering::Acquire) > 0
    }

    /// The counters of a revision, which are created on first use.
    pub fn revision(&self, service: &ServiceName, revision: Revision) -> Arc<CounterSet> {
        let mut state = self.state.lock();
        let revisions = &mut self.counters_of(&mut state, service).revisions;
        Arc::clone(revisions.entry(revision).or_insert_with(|| CounterSet::for_service(service, &self.changed)))
    }

    /// The counters of a service's requests that reached no replica.
    pub fn unserved(&self, service: &ServiceName) -> Arc<CounterSet> {
        let mut state = self.state.lock();
        Arc::clone(&self.counters_of(&mut state, service).unserved)
    }

    fn counters_of<'a>(&self, state: &'a mut RegistryState, service: &ServiceName) -> &'a mut ServiceCounters {
        state.services.entry(service.clone()).or_insert_with(|| ServiceCounters::new(service, &self.changed))
    }

    pub fn replica_traffic(&self, replica: ReplicaId) -> Arc<ReplicaTraffic> {
        let mut state = self.state.lock();
        Arc::clone(state.replicas.entry(replica).or_insert_with(|| self.new_traffic(replica)))
    }

    /// Creates this worker's counters for a replica, linked to the load counter that all workers share.
    fn new_traffic(&self, replica: ReplicaId) -> Arc<ReplicaTraffic> {
        let mut loads = self.loads.lock();
        Arc::new(ReplicaTraffic { load: Arc::clone(loads.entry(replica).or_default()), ..ReplicaTraffic::default() })
    }

    /// Removes replicas that only this registry refers to, and merges or discards the counters of removed revisions and
    /// services.
    pub fn prune(&self) {
        let mut state = self.state.lock();
        let RegistryState { services, replicas, prunes } = &mut *state;
        replicas.retain(|_, replica_traffic| Arc::strong_count(replica_traffic) > 1);
        self.loads.lock().retain(|_, load| Arc::strong_count(load) > 1);
        *prunes += 1;

        // Retire old revisions, and collect the removed services with the time of their removal.
        let mut removed = Vec::new();
        for (name, service_counters) in services.iter_mut() {
            let is_removed = service_counters.retire();
            if is_removed {
                let removed_at = *service_counters.removed_at.get_or_insert(*prunes);
                removed.push((removed_at, name.clone()));
            } else {
                service_counters.removed_at = None;
            }
        }

        // Only the most recently removed services are kept. The others are listed as changed, so that the next snapshot
        // drops them too.
        removed.stable_sort();
        for (_, name) in removed.iter().rev().skip(REMOVED_SERVICES_MAX) {
            services.remove(name);
            self.changed.lock().insert(name.clone());
        }
    }

    /// Moves the rejections since the last call into `observations`.
    pub fn take_rejections(&self, observations: &mut Observations) {
        let state = self.state.lock();
        for (name, service_counters) in &state.services {
            for counter_set in service_counters.revisions.values().chain([&service_counters.unserved]) {
                let taken = std::mem::take(&mut counter_set.0.lock().rejections);
                for (rejection, count) in taken {
                    observations.add(Observation::Rejected(name.clone(), rejection), count);
                }
            }
        }
    }

    /// Moves a service's sampled requests into `taken`, and frees the samples that have none. `sample_now` is the
    /// current time on the clock of the samples, and `now` is the same moment on the clock that the results use.
    pub fn take_samples(
        &self,
        service: &ServiceName,
        sample_now: Timestamp,
        now: Timestamp,
        taken: &mut Vec<(SampleSource, SampledRequests)>,
    ) {
        let state = self.state.lock();
        let Some(counters) = state.services.get(service) else { return };

        let served = counters.revisions.iter().map(|(revision, counter_set)| (Some(*revision), counter_set));
        for (revision, counter_set) in served.chain([(None, &counters.unserved)]) {
            counter_set.0.lock().samples.retain(|replica, sample| {
                let Some(requests) = sample.take(sample_now, now) else { return false };
                // In the unserved set, both the replica and the revision are `None`.
                let source = SampleSource { service: service.clone(), replica: replica.zip(revision) };
                taken.push((source, requests));
                true
            });
        }
    }

    /// Adds the refusals, the defects and the traffic in flight. [`TrafficSnapshot`] adds the counters of services.
    pub(crate) fn add_to(&self, traffic: &mut Traffic) {
        for (reason, count) in &*self.refused.lock() {
            *traffic.refused.entry((*reason).to_owned()).or_default() += count;
        }

        let state = self.state.lock();

        for (replica, replica_traffic) in &state.replicas {
            // An upgrade moves a request from `requests` to `upgraded`. Reading them in this order may count it twice,
            // but never misses it.
            let requests = replica_traffic.requests.load(Ordering::Acquire);
            let upgraded = replica_traffic.upgraded.load(Ordering::Acquire);
            if replica_traffic.has_defects.load(Ordering::Acquire) {
                traffic.defects.entry(*replica).or_default().add(&replica_traffic.defects.lock());
            }

            let connections = replica_traffic.connections.load(Ordering::Acquire);
            let flows = replica_traffic.flows.load(Ordering::Acquire);
            // A leader that runs an earlier Orca release ignores `connections` and `flows`. They are added to
            // `requests`, so that it also waits for them before it stops a replica.
            let in_flight = InFlight { requests: requests + connections + flows, upgraded, connections, flows };
            if in_flight != InFlight::default() {
                traffic.in_flight.entry(*replica).or_default().add(in_flight);
            }
        }
    }
}

/// The sums of a node's registries. Consecutive readings share the entries of unchanged services. It consumes the
/// registries' lists of changes, so a registry must be read by only one snapshot.
#[derive(Debug, Default)]
pub struct TrafficSnapshot(Mutex<CowMap<ServiceName, Arc<ServiceTraffic>>>);

impl TrafficSnapshot {
    /// Writes the current values to `traffic`. Every call must pass the same registries.
    pub fn read(&self, registries: &[&MetricsRegistry], traffic: &mut Traffic) {
        let mut services = self.0.lock();
        // The lists are taken first. A later count is either read below, or lists its service again.
        let mut changed = SortedSet::new();
        for registry in registries {
            changed.append(&mut registry.changed.lock());
        }

        for name in changed {
            // A service that no registry has any more was discarded by `prune`.
            let counted = registries
                .iter()
                .filter_map(|registry| registry.state.lock().services.get(&name).map(ServiceCounters::read));
            let sum = counted.reduce(|mut sum, other| {
                sum.add(&other);
                sum
            });
            match sum {
                Some(sum) => services.insert(name, Arc::new(sum)),
                None => services.remove(&name),
            };
        }

        traffic.services = services.clone();
        for registry in registries {
            registry.add_to(traffic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_all_requests_are_added_up() {
        let counter_set = CounterSet::default();
        for millis in [1, 20, 300] {
            counter_set.count(FinishedRequest {
                status: None,
                is_interrupted: false,
                is_drained_websocket: false,
                latency: Duration::from_millis(millis),
            });
        }

        let counted = counter_set.read();
        assert_eq!((counted.latency_total_us, counted.latency.total()), (321_000, 3));
    }

    const OK: FinishedRequest = FinishedRequest {
        status: Some(http::StatusCode::OK),
        is_interrupted: false,
        is_drained_websocket: false,
        latency: Duration::ZERO,
    };

    fn reported(
        snapshot: &TrafficSnapshot,
        registries: &[&MetricsRegistry],
    ) -> CowMap<ServiceName, Arc<ServiceTraffic>> {
        let mut traffic = Traffic::default();
        snapshot.read(registries, &mut traffic);
        traffic.services
    }

    #[test]
    fn a_snapshot_sums_all_workers_and_shares_the_services_without_new_counts() {
        let snapshot = TrafficSnapshot::default();
        let workers = [&MetricsRegistry::default(), &MetricsRegistry::default()];
        let [busy, idle] = [numbered_service(1), numbered_service(2)];
        let counter_sets = workers.map(|worker| worker.revision(&busy, Revision(1)));
        let idle_set = workers[0].unserved(&idle);

        // Without new counts, two readings share the whole map.
        let first = reported(&snapshot, &workers);
        assert!(first.is_shared_with(&reported(&snapshot, &workers)));

        // A request in either worker adds to the total of `busy`, while the entry of `idle` stays shared.
        for (total, worker) in (1..).zip([0, 1, 1, 0]) {
            counter_sets[worker].count(OK);
            let current = reported(&snapshot, &workers);
            assert_eq!(current[&busy].total().requests, total);
            assert!(Arc::ptr_eq(&current[&idle], &first[&idle]));
        }

        // A defect is also a change, even without a request.
        idle_set.record_defect(ResponseDefect::Late);
        assert_eq!(reported(&snapshot, &workers)[&idle].total().defects.len(), 1);
    }

    #[test]
    fn counters_of_removed_revisions_are_merged_without_loss() {
        let registry = MetricsRegistry::default();
        let snapshot = TrafficSnapshot::default();
        let name: ServiceName = "shop/web".parse().unwrap();
        // These two references stand for a routing table that still has the service and its first revision.
        let unserved = registry.unserved(&name);
        let first = registry.revision(&name, Revision(1));

        // Each revision serves one request, so the total equals the number of the revision.
        for revision in 1..=100 {
            registry.revision(&name, Revision(revision)).count(OK);
            registry.prune();
            let reported = reported(&snapshot, &[&registry]);
            assert_eq!(reported[&name].total().requests, revision);
            assert!(reported[&name].revisions.len() <= 1 + IDLE_REVISIONS_MAX);
        }

        first.count(OK);
        let separate: Vec<_> = reported(&snapshot, &[&registry])[&name]
            .revisions
            .iter()
            .map(|(revision, counted)| (revision.0, counted.requests))
            .collect();
        // The revision in use and the four newest idle ones still have their own counters.
        assert_eq!(separate, [(1, 2), (97, 1), (98, 1), (99, 1), (100, 1)]);

        // Once the service is removed, all revisions are merged, and the total still has all 101 requests.
        drop(first);
        drop(unserved);
        registry.prune();
        let reported = reported(&snapshot, &[&registry]);
        assert_eq!((reported[&name].revisions.len(), reported[&name].total().requests), (0, 101));
    }

    fn numbered_service(number: usize) -> ServiceName {
        format!("shop/web-{number}").parse().unwrap()
    }

    #[test]
    fn only_the_most_recently_removed_services_are_reported() {
        let registry = MetricsRegistry::default();
        let snapshot = TrafficSnapshot::default();
        // This reference stands for a routing table that still has service 0.
        let kept = registry.unserved(&numbered_service(0));

        // Nothing keeps these counters, so each service is removed at once. The numbers descend, so that the order of
        // removal differs from that of the names.
        for number in (1..=REMOVED_SERVICES_MAX + 50).rev() {
            registry.revision(&numbered_service(number), Revision(1)).count(OK);
            // This puts the service into the snapshot, which must drop it again when it is discarded.
            reported(&snapshot, &[&registry]);
            registry.prune();
        }

        let reported = reported(&snapshot, &[&registry]);
        assert_eq!(reported.len(), 1 + REMOVED_SERVICES_MAX);
        assert!((1..=REMOVED_SERVICES_MAX).all(|number| reported[&numbered_service(number)].total().requests == 1));
        assert!(reported.contains_key(&numbered_service(0)));
        drop(kept);
    }

    #[test]
    fn rejections_are_taken_once_for_each_service_and_reason() {
        let registry = MetricsRegistry::default();
        let web = "shop/web".parse::<ServiceName>().unwrap();
        registry.unserved(&web).reject(Rejection::RateLimited);
        registry.unserved(&web).reject(Rejection::RateLimited);
        registry.revision(&web, Revision(1)).reject(Rejection::ResponseTimeout);

        // The second call must add nothing.
        let mut observations = Observations::default();
        registry.take_rejections(&mut observations);
        registry.take_rejections(&mut observations);
        let count = |rejection| observations.count(&Observation::Rejected(web.clone(), rejection));
        assert_eq!((count(Rejection::RateLimited), count(Rejection::ResponseTimeout)), (2, 1));
    }
}
