//! The memory and CPU time of the metric history, with 20 nodes and 2,000 replicas. It is the worst case: every proxy
//! serves every service, with latencies in every bucket.
//!
//! `cargo bench -p orca-bench --bench history`. Target: at most 20 MB for a week of 100 services, and for the first
//! hour of 500 services.

#![expect(clippy::print_stdout, reason = "it prints its results")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use orca_cluster::apply::Apply as _;
use orca_cluster::inventory::Inventory;
use orca_cluster::metrics::MetricRecorder;
use orca_cluster::view::View;
use orca_config::toml::{SourceFile, project};
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{Label, NodeId, ReplicaId, Revision};
use orca_model::report::load::NodeLoad;
use orca_model::report::replica::{HostFacts, NodeReport, Phase, ReplicaReport};
use orca_model::report::traffic::{Counters, HISTOGRAM_BUCKETS, Histogram, ServiceTraffic, Traffic};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::status::metrics::{MetricPeriod, SAMPLES_MAX, STEP};
use orca_model::time::Timestamp;

const NODES: u64 = 20;
const REPLICAS_PER_NODE: usize = 100;
const START: Timestamp = Timestamp(1_700_000_000_000);
const TARGET_BYTES: usize = 20_000_000;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

struct CountingAllocator;

// SAFETY: Every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: The caller meets the requirements of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: `alloc` obtained the pointer from the system allocator with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn main() {
    let (week, _) = measure(100, MetricPeriod::Week);
    println!("| one week of metric history of 100 services, heap | {:.1} MB | ≤ 20 MB |", week as f64 / 1e6);
    let (hour, sample_time) = measure(500, MetricPeriod::Hour);
    println!("| one hour of metric history of 500 services, heap | {:.1} MB | ≤ 20 MB |", hour as f64 / 1e6);
    let (large_week, _) = measure(500, MetricPeriod::Week);
    println!("| one week of metric history of 500 services, heap | {:.1} MB | – |", large_week as f64 / 1e6);
    println!("| one sample of 500 services, every 10 s | {sample_time:.1?} | – |");

    assert!(week.max(hour) <= TARGET_BYTES, "the history exceeds its goal");
}

/// Fills every sample of the periods up to `longest`. Returns the size of the recorder on the heap, and the median
/// time of a measurement.
fn measure(service_count: usize, longest: MetricPeriod) -> (usize, Duration) {
    let state = cluster(service_count);
    // The leader's view also needs the sent desired states and the recent traffic, which are irrelevant here.
    let sent = SortedMap::new();
    let recent = SortedMap::new();
    let mut inventory = Inventory::new(START);
    let mut recorder = MetricRecorder::default();
    let mut now = START;
    let mut times = Vec::new();

    let periods: Vec<_> = MetricPeriod::ALL.into_iter().rev().filter(|period| *period <= longest).collect();
    for (round, pause) in (1..).zip(periods.iter().flat_map(|period| pauses(*period))) {
        now = MetricRecorder::next_sample(now + pause);
        for node in (1..=NODES).map(NodeId) {
            inventory.record(node, report(&state, node, round, now), now);
        }
        let view = View { state: &state, inventory: &inventory, sent_versions: &sent, recent_traffic: &recent, now };
        let started = Instant::now();
        recorder.record(view);
        times.push(started.elapsed());
    }

    let view = View { state: &state, inventory: &inventory, sent_versions: &sent, recent_traffic: &recent, now };
    for period in periods {
        let samples = recorder.cluster(view, period).samples;
        assert_eq!(samples.iter().flatten().filter(|sample| sample.ready == 2_000).count(), SAMPLES_MAX);
    }

    let before = ALLOCATED.load(Ordering::Relaxed);
    drop(recorder);
    let bytes = before - ALLOCATED.load(Ordering::Relaxed);

    let last_hour = times.len() - SAMPLES_MAX;
    times[last_hour..].sort();
    (bytes, times[last_hour + SAMPLES_MAX / 2])
}

/// The pauses before the measurements that fill a period. Two measurements in each sample take as much memory as
/// continuous ones.
fn pauses(period: MetricPeriod) -> Vec<Duration> {
    if period.is_hour() {
        return vec![Duration::ZERO; SAMPLES_MAX + 10];
    }
    [period.step() - STEP * 2, Duration::ZERO].repeat(SAMPLES_MAX + 10)
}

fn cluster(service_count: usize) -> State {
    let nodes = (1..=NODES).map(|node| {
        let sealing_key = SealingPublicKey(OpaqueBytes(Vec::new()));
        Command::Admit(NewNode::server(format!("n{node}"), format!("10.0.0.{node}:6880"), sealing_key))
    });
    let text =
        (0..service_count).map(|index| format!("[[service]]\nname = \"s{index}\"\nimage = \"app:1\"\n")).collect();
    let file = SourceFile { name: "service.toml".to_owned(), text };
    let services = project(&file, &Label::new("many").expect("it is a label")).expect("it is valid");

    let mut state = State::default();
    for command in nodes.chain([Command::PutServices(PutServices::replacing_project(services))]) {
        state.apply(state.generation.0 + 1, Entry { at: START, actor: Actor::Orca, source: None, command });
    }
    assert_eq!(state.services.len(), service_count);
    state
}

fn report(state: &State, node: NodeId, round: u64, now: Timestamp) -> NodeReport {
    let latency = Histogram::from_counts(vec![round; HISTOGRAM_BUCKETS]);
    let counters = Counters { requests: latency.total(), latency, ..Counters::default() };
    let service_traffic =
        Arc::new(ServiceTraffic { revisions: [(Revision(1), counters)].into(), ..ServiceTraffic::default() });
    let services = state.services.keys().map(|name| (name.clone(), Arc::clone(&service_traffic))).collect();

    let placed = state.services.keys().cycle().zip(0_u64..).skip(node.0 as usize * REPLICAS_PER_NODE);
    let replicas = placed.take(REPLICAS_PER_NODE).map(|(name, id)| {
        (ReplicaId(id), Arc::new(ReplicaReport::minimal(name.clone(), Revision(1), Phase::Ready, START)))
    });

    let traffic = Traffic { at: now, started: START, services, ..Traffic::default() };
    let facts = HostFacts { load: Some(NodeLoad::default()), ..HostFacts::default() };
    NodeReport { at: now, replicas: replicas.collect(), traffic, facts, ..NodeReport::default() }
}
