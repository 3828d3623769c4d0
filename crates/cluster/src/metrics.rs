//! The history of the traffic and resource use of each service, each node and the cluster. The leader samples the
//! nodes' reports once per [`STEP`], and every server keeps a copy of the [`MetricStore`].
//!
//! The history is not part of the replicated state. Its size is bounded for each service and does not depend on the
//! number of replicas. An interval that was not measured is a gap, never a zero.

mod proxy;
mod series;
mod store;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::load::PressureResource;
use orca_model::report::replica::{HostFacts, NodeReport, Phase, ReplicaReport};
use orca_model::report::traffic::Histogram;
use orca_model::spec::Service;
use orca_model::state::DeployedService;
use orca_model::state::RevisionRecord;
use orca_model::status::metrics::{
    DeployMarker, HostSample, MetricHistory, MetricLimits, MetricPeriod, MetricSample, STEP, WaitSample,
};
use orca_model::time::Timestamp;

use self::proxy::{ProxyCounters, Requests};
use self::series::interval_in;
pub use self::series::{Point, VALUE_COUNT, Values};
use self::store::interval_at;
pub use self::store::{Export, MetricStore, SeriesKey, SeriesRecord};
use crate::view::View;

const STEP_MILLIS: u64 = STEP.as_secs() * 1_000;
/// More markers than this cannot be distinguished in a plot.
const MARKERS_MAX: usize = 200;

/// Collects the samples, and responds to queries for them.
#[derive(Debug, Default)]
pub struct MetricRecorder {
    pub store: MetricStore,
    /// The time of the last call of [`record`](MetricRecorder::record).
    recorded_at: Timestamp,
    /// The counters of the proxies that were reachable at that time.
    proxies: SortedMap<NodeId, ProxyCounters>,
    /// The number of intervals by which the wall clock was ahead of the monotonic clock at that time.
    clock_offset: i32,
}

/// The scope of a reader's permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    Cluster,
    Project,
}

/// The sums over one interval.
#[derive(Debug, Default)]
struct Totals {
    requests: Requests,
    /// The times until the response header in the last minute, which the nodes measure for the diagnosis.
    waits: Histogram,
    cpu_millis: u32,
    memory_bytes: u64,
    ready: u32,
}

impl MetricRecorder {
    pub fn new(store: MetricStore) -> MetricRecorder {
        MetricRecorder { store, ..MetricRecorder::default() }
    }

    /// When to call [`record`](MetricRecorder::record) next.
    pub fn next_sample(now: Timestamp) -> Timestamp {
        Timestamp((u64::from(interval_at(now)) + 1) * STEP_MILLIS)
    }

    /// Samples the interval that ends now. The first call after a pause only reads the counters, because it is unknown
    /// when their requests arrived. The same applies to a node that was unreachable.
    pub fn record(&mut self, view: View<'_>) {
        let interval = interval_at(view.now);
        let previous = interval_at(self.recorded_at);
        if interval <= previous {
            return;
        }

        let elapsed = view.now.since(std::mem::replace(&mut self.recorded_at, view.now));
        self.proxies.retain(|node, _| interval == previous + 1 && is_reachable(view, *node));
        let samples = self.measure(view, elapsed);

        self.clock_offset = self.current_clock_offset(view);
        let interval = interval.saturating_add_signed(self.clock_offset);
        let records = samples.into_iter().map(|(key, values)| SeriesRecord {
            key,
            period: MetricPeriod::Hour,
            points: vec![Point { interval, values }],
        });
        self.store.merge(records, view.wall_time());
    }

    fn measure(&mut self, view: View<'_>, elapsed: Duration) -> Vec<(SeriesKey, Values)> {
        let mut samples = Vec::new();
        let mut cluster = Totals::default();
        let mut services: SortedMap<&ServiceName, Totals> = SortedMap::new();
        for (node, report) in view.inventory.all().filter(|(node, _)| is_reachable(view, *node)) {
            let mut node_totals = Totals::default();
            for replica in report.replicas.values() {
                for totals in [&mut cluster, &mut node_totals, services.entry(&replica.service).or_default()] {
                    totals.add_replica(replica);
                }
            }
            let Some(proxy) = self.proxies.get_mut(&node) else {
                self.proxies.insert(node, ProxyCounters::of(&report.traffic));
                continue;
            };
            for (name, requests) in proxy.advance(view.inventory.exited_proxy_traffic(node), &report.traffic) {
                for totals in [&mut cluster, &mut node_totals, services.entry(name).or_default()] {
                    totals.requests.add(&requests);
                }
            }
            for (name, waits) in recent_waits(report) {
                for totals in [&mut cluster, &mut node_totals, services.entry(name).or_default()] {
                    totals.waits.add(waits);
                }
            }
            samples.extend(node_totals.values(SeriesKey::Node(node), elapsed));
            samples.extend(host_sample(&report.facts).map(|host| (SeriesKey::Host(node), Values::of_host(&host))));
        }
        if samples.is_empty() {
            return samples;
        }

        samples.extend(cluster.values(SeriesKey::Cluster, elapsed));
        for name in view.state.services.keys() {
            samples.extend(services.entry(name).or_default().values(SeriesKey::Service(name.clone()), elapsed));
        }

        samples
    }

    /// Keeps the last offset while it is close. An offset near half a step would otherwise alternate between two
    /// values, and each change would leave a gap.
    fn current_clock_offset(&self, view: View<'_>) -> i32 {
        let exact = view.inventory.clock().offset_ms() as f64 / STEP_MILLIS as f64;
        if (exact - f64::from(self.clock_offset)).abs() < 0.75 { self.clock_offset } else { exact.round() as i32 }
    }

    pub fn cluster(&self, view: View<'_>, period: MetricPeriod) -> MetricHistory {
        let deploys = markers(view, period, view.state.services.iter());
        MetricHistory { deploys, ..self.history(view, &SeriesKey::Cluster, period) }
    }

    pub fn node(&self, view: View<'_>, node: NodeId, period: MetricPeriod) -> MetricHistory {
        let mut history = self.history(view, &SeriesKey::Node(node), period);
        let hosts = self.store.values(&SeriesKey::Host(node), period, self.last_interval(view, period));
        for (sample, host) in history.samples.iter_mut().rev().zip(hosts.into_iter().rev()) {
            if let Some(sample) = sample {
                sample.host = host.map(Values::to_host);
            }
        }

        if let Some(report) = view.inventory.node_report(node) {
            let HostFacts { cpu, memory, .. } = report.facts;
            history.limits = MetricLimits { cpu_millis: Some(cpu.0), memory_bytes: Some(memory.0) };
        }
        history
    }

    /// `None` if the service does not exist. A reader who [is limited](Audience::Project) to a project receives only the
    /// samples of the project that has the name now.
    pub fn service(
        &self,
        view: View<'_>,
        name: &ServiceName,
        period: MetricPeriod,
        audience: Audience,
    ) -> Option<MetricHistory> {
        let deployed = view.state.services.get(name)?;
        let mut history = MetricHistory {
            deploys: markers(view, period, std::iter::once((name, deployed))),
            limits: service_limits(deployed),
            ..self.history(view, &SeriesKey::Service(name.clone()), period)
        };

        // Earlier samples belong to another project that had the same name.
        let start = match audience {
            Audience::Cluster => view.state.history_start(&name.project),
            Audience::Project => view.state.log_history_start(&name.project),
        };
        if let Some(start) = start {
            let first_end = start + period.step();
            let earlier = (0..history.samples.len()).take_while(|index| history.time_of(*index) < first_end).count();
            history.samples.drain(..earlier);
        }
        Some(history)
    }

    fn history(&self, view: View<'_>, key: &SeriesKey, period: MetricPeriod) -> MetricHistory {
        let last = self.last_interval(view, period);
        let values = self.store.values(key, period, last);
        let step_secs = period.step().as_secs();

        let mut samples: Vec<_> = values.into_iter().map(|values| values.map(Values::to_sample)).collect();
        let waits = self.store.values(&SeriesKey::Wait(Box::new(key.clone())), period, last);
        for (sample, wait) in samples.iter_mut().rev().zip(waits.into_iter().rev()) {
            if let Some(sample) = sample {
                sample.wait = wait.map(Values::to_wait);
            }
        }

        MetricHistory {
            end: Timestamp(u64::from(last) * step_secs * 1_000),
            step_secs: step_secs as u32,
            samples,
            ..MetricHistory::default()
        }
    }

    fn last_interval(&self, view: View<'_>, period: MetricPeriod) -> u32 {
        // The interval that has just ended is not a gap while its sample is still due.
        let measurement = interval_at(self.recorded_at).max(interval_at(view.now).saturating_sub(1));
        interval_in(period, measurement.saturating_add_signed(self.current_clock_offset(view)))
    }
}

impl Totals {
    fn add_replica(&mut self, replica: &ReplicaReport) {
        if replica.phase.has_process() {
            self.cpu_millis = self.cpu_millis.saturating_add(replica.usage.cpu.0);
            self.memory_bytes = self.memory_bytes.saturating_add(replica.usage.memory.0);
            self.ready += u32::from(replica.phase == Phase::Ready);
        }
    }

    /// The values of the subject's own series and, if it has had requests, those of its waits.
    fn values(&self, key: SeriesKey, elapsed: Duration) -> Vec<(SeriesKey, Values)> {
        let mut values = vec![(key.clone(), Values::of_sample(&self.sample(elapsed)))];
        if self.requests.count > 0
            && let Some((p50_us, p99_us)) = quantile_micros(&self.waits, 0.5).zip(quantile_micros(&self.waits, 0.99))
        {
            values.push((SeriesKey::Wait(Box::new(key)), Values::of_wait(WaitSample { p50_us, p99_us })));
        }
        values
    }

    fn sample(&self, elapsed: Duration) -> MetricSample {
        let Requests { count, failures, latency } = &self.requests;
        MetricSample {
            requests: *count as f32 / elapsed.as_secs_f32(),
            errors: *failures as f32 / elapsed.as_secs_f32(),
            p50_us: quantile_micros(latency, 0.5),
            p99_us: quantile_micros(latency, 0.99),
            wait: None,
            cpu_millis: self.cpu_millis,
            memory_bytes: self.memory_bytes,
            ready: self.ready,
            host: None,
        }
    }
}

fn is_reachable(view: View<'_>, node: NodeId) -> bool {
    view.state.nodes.contains_key(&node) && !view.inventory.is_unreachable(node, view.now)
}

/// The waits of the last minute at a node's proxy, for each replica and for the requests that reached none.
fn recent_waits(report: &NodeReport) -> Vec<(&ServiceName, &Histogram)> {
    let Some(symptoms) = &report.symptoms else { return Vec::new() };

    let mut waits = Vec::new();
    for (name, requests) in &symptoms.requests {
        let recent = requests.replicas.values().chain([&requests.unserved]);
        waits.extend(recent.map(|recent| (name, &recent.last_minute.waits)));
    }
    waits
}

fn host_sample(facts: &HostFacts) -> Option<HostSample> {
    let load = facts.load?;
    let [cpu_pressure, memory_pressure, io_pressure] =
        PressureResource::ALL.map(|resource| load.pressure(resource).map(|pressure| pressure.percent));

    let memory_bytes = facts.memory_used().0;
    Some(HostSample { cpu_millis: load.cpu.0, memory_bytes, cpu_pressure, memory_pressure, io_pressure })
}

fn quantile_micros(latency: &Histogram, share: f64) -> Option<u32> {
    latency.quantile(share).map(|time| u32::try_from(time.as_micros()).unwrap_or(u32::MAX))
}

/// A module has none, because its limits apply to each instance.
fn service_limits(deployed: &DeployedService) -> MetricLimits {
    let spec = deployed.spec();
    if spec.is_module() {
        return MetricLimits::default();
    }

    // A job has no desired replicas, and runs one container at a time.
    let replicas = deployed.desired_replicas().max(1);
    MetricLimits {
        cpu_millis: spec.resources.cpu.map(|cpu| cpu.0.saturating_mul(replicas)),
        memory_bytes: spec.resources.memory.map(|memory| memory.0.saturating_mul(u64::from(replicas))),
    }
}

fn keeps_configuration(previous: &RevisionRecord, record: &RevisionRecord) -> bool {
    previous.digest == record.digest
        && record.spec == Service { replicas: record.spec.replicas, ..previous.spec.clone() }
}

/// The newest revisions of the period, oldest first.
fn markers<'a>(
    view: View<'_>,
    period: MetricPeriod,
    services: impl Iterator<Item = (&'a ServiceName, &'a DeployedService)>,
) -> Vec<DeployMarker> {
    let start = view.wall_time() - period.duration();
    let mut markers = Vec::new();
    for (name, deployed) in services {
        for (revision, record) in deployed.revisions.iter().filter(|(_, record)| record.at >= start) {
            let receipt = deployed.receipts.iter().rev().find(|receipt| receipt.revision == *revision);
            let previous = deployed.revisions.range(..*revision).next_back();
            markers.push(DeployMarker {
                at: record.at,
                service: name.clone(),
                revision: *revision,
                note: record.note.clone(),
                outcome: receipt.map(|receipt| receipt.outcome),
                keeps_configuration: previous.is_some_and(|(_, previous)| keeps_configuration(previous, record)),
            });
        }
    }

    markers.stable_sort_by_key(|marker| marker.at);
    markers.split_off(markers.len().saturating_sub(MARKERS_MAX))
}
