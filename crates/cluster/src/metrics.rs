//! The last hour of traffic and resource use of each service, each node and the cluster. The leader samples the nodes'
//! reports once per [`STEP`].
//!
//! The history is kept in memory and is not replicated. Its size is fixed for each service and does not depend on the
//! number of replicas. An interval that was not measured is a gap, never a zero.

mod proxy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::traffic::Histogram;
use orca_model::state::DeployedService;
use orca_model::status::metrics::{DeployMarker, MetricHistory, MetricSample, SAMPLES_MAX, STEP};
use orca_model::time::Timestamp;

use self::proxy::{ProxyCounters, Requests};
use crate::view::View;

const STEP_MILLIS: u64 = STEP.as_secs() * 1_000;
const PERIOD: Duration = Duration::from_millis(STEP_MILLIS * SAMPLES_MAX as u64);
/// More markers than this cannot be distinguished in a plot.
const MARKERS_MAX: usize = 200;

/// Collects the samples, and answers queries for them.
#[derive(Debug, Default)]
pub struct MetricRecorder {
    /// The time of the last call of [`record`](MetricRecorder::record).
    recorded_at: Timestamp,
    /// The counters of the proxies that were reachable at that time.
    proxies: BTreeMap<NodeId, ProxyCounters>,
    cluster: Series,
    nodes: BTreeMap<NodeId, Series>,
    services: BTreeMap<ServiceName, Series>,
}

/// The samples of consecutive intervals. An interval's number is the monotonic time of its end divided by [`STEP`].
#[derive(Debug, Default)]
struct Series {
    samples: VecDeque<Option<MetricSample>>,
    last_interval: u64,
}

/// The sums over one interval.
#[derive(Debug, Default)]
struct Totals {
    requests: Requests,
    cpu_millis: u32,
    memory_bytes: u64,
    ready: u32,
}

impl MetricRecorder {
    /// When to call [`record`](MetricRecorder::record) next.
    pub fn next_sample(now: Timestamp) -> Timestamp {
        Timestamp((nearest_interval(now) + 1) * STEP_MILLIS)
    }

    /// Samples the interval that ends now. The first call after a pause only reads the counters, because it is unknown
    /// when their requests arrived. The same applies to a node that was unreachable.
    pub fn record(&mut self, view: View<'_>) {
        let interval = nearest_interval(view.now);
        let previous = nearest_interval(self.recorded_at);
        if interval <= previous {
            return;
        }
        let elapsed = view.now.since(std::mem::replace(&mut self.recorded_at, view.now));
        let is_reachable =
            |node: NodeId| view.state.nodes.contains_key(&node) && !view.inventory.is_unreachable(node, view.now);
        self.proxies.retain(|node, _| interval == previous + 1 && is_reachable(*node));
        self.nodes.retain(|node, _| view.state.nodes.contains_key(node));
        self.services.retain(|name, _| view.state.services.contains_key(name));

        let mut cluster = Totals::default();
        let mut is_measured = false;
        let mut services: BTreeMap<&ServiceName, Totals> = BTreeMap::new();
        for (node, report) in view.inventory.all().filter(|(node, _)| is_reachable(*node)) {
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
            self.nodes.entry(node).or_default().push(interval, node_totals.sample(elapsed));
            is_measured = true;
        }
        if !is_measured {
            return;
        }
        self.cluster.push(interval, cluster.sample(elapsed));
        for name in view.state.services.keys() {
            let sample = services.get(name).map(|totals| totals.sample(elapsed)).unwrap_or_default();
            self.services.entry(name.clone()).or_default().push(interval, sample);
        }
    }

    pub fn cluster(&self, view: View<'_>) -> MetricHistory {
        MetricHistory { deploys: markers(view, view.state.services.iter()), ..self.history(view, Some(&self.cluster)) }
    }

    pub fn node(&self, view: View<'_>, node: NodeId) -> MetricHistory {
        self.history(view, self.nodes.get(&node))
    }

    /// `None` if the service does not exist.
    pub fn service(&self, view: View<'_>, name: &ServiceName) -> Option<MetricHistory> {
        let deploys = markers(view, std::iter::once(view.state.services.get_key_value(name)?));
        let mut history = MetricHistory { deploys, ..self.history(view, self.services.get(name)) };
        // Earlier samples belong to another project that had the same name.
        if let Some(start) = view.state.history_start(&name.project) {
            let earlier = (0..history.samples.len()).take_while(|index| history.time_of(*index) < start + STEP).count();
            history.samples.drain(..earlier);
        }
        Some(history)
    }

    fn history(&self, view: View<'_>, series: Option<&Series>) -> MetricHistory {
        // The interval that has just ended is not a gap while its sample is still due.
        let last_interval = nearest_interval(self.recorded_at).max(nearest_interval(view.now).saturating_sub(1));
        MetricHistory {
            end: view.inventory.clock().at(Timestamp(last_interval * STEP_MILLIS)),
            step_secs: STEP.as_secs() as u32,
            samples: series.map(|series| series.until(last_interval)).unwrap_or_default(),
            deploys: Vec::new(),
        }
    }
}

impl Series {
    fn push(&mut self, interval: u64, sample: MetricSample) {
        // Growth by doubling would reserve 40 % more.
        self.samples.reserve_exact(SAMPLES_MAX - self.samples.len());
        let gaps = self.gaps_until(interval - 1);
        for sample in std::iter::repeat_n(None, gaps).chain([Some(sample)]) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(sample);
        }
        self.last_interval = interval;
    }

    /// The samples of the hour that ends with this interval, from the first one that was measured.
    fn until(&self, interval: u64) -> Vec<Option<MetricSample>> {
        let gaps = self.gaps_until(interval);
        let expired = (self.samples.len() + gaps).saturating_sub(SAMPLES_MAX);
        let samples = self.samples.iter().copied().chain(std::iter::repeat_n(None, gaps));
        samples.skip(expired).skip_while(Option::is_none).collect()
    }

    fn gaps_until(&self, interval: u64) -> usize {
        if self.samples.is_empty() {
            0
        } else {
            interval.saturating_sub(self.last_interval).min(SAMPLES_MAX as u64) as usize
        }
    }
}

impl Totals {
    fn add_replica(&mut self, replica: &ReplicaReport) {
        // A replica without a process may still report its last measurement.
        if matches!(replica.phase, Phase::Starting | Phase::Ready | Phase::Unready | Phase::Stopping) {
            self.cpu_millis = self.cpu_millis.saturating_add(replica.usage.cpu.0);
            self.memory_bytes = self.memory_bytes.saturating_add(replica.usage.memory.0);
            self.ready += u32::from(replica.phase == Phase::Ready);
        }
    }

    fn sample(&self, elapsed: Duration) -> MetricSample {
        let Requests { count, failures, latency } = &self.requests;
        MetricSample {
            requests: *count as f32 / elapsed.as_secs_f32(),
            errors: *failures as f32 / elapsed.as_secs_f32(),
            p50_us: quantile_micros(latency, 0.5),
            p99_us: quantile_micros(latency, 0.99),
            cpu_millis: self.cpu_millis,
            memory_bytes: self.memory_bytes,
            ready: self.ready,
        }
    }
}

fn quantile_micros(latency: &Histogram, share: f64) -> Option<u32> {
    latency.quantile(share).map(|time| u32::try_from(time.as_micros()).unwrap_or(u32::MAX))
}

/// The interval whose end is nearest, because a timer may fire slightly early or late.
fn nearest_interval(time: Timestamp) -> u64 {
    (time.0 + STEP_MILLIS / 2) / STEP_MILLIS
}

/// The newest revisions of the last hour, oldest first.
fn markers<'a>(
    view: View<'_>,
    services: impl Iterator<Item = (&'a ServiceName, &'a DeployedService)>,
) -> Vec<DeployMarker> {
    let start = view.wall_time() - PERIOD;
    let mut markers = Vec::new();
    for (name, deployed) in services {
        for (revision, record) in deployed.revisions.iter().filter(|(_, record)| record.at >= start) {
            let receipt = deployed.receipts.iter().rev().find(|receipt| receipt.revision == *revision);
            markers.push(DeployMarker {
                at: record.at,
                service: name.clone(),
                revision: *revision,
                note: record.note.clone(),
                outcome: receipt.map(|receipt| receipt.outcome),
            });
        }
    }

    markers.sort_by_key(|marker| marker.at);
    markers.split_off(markers.len().saturating_sub(MARKERS_MAX))
}
