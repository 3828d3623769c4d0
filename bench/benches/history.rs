//! The memory and CPU time of the metric history in the largest cluster: 20 nodes, 500 services, 2,000 replicas. It is
//! the worst case: every proxy serves every service, with latencies in every bucket.
//!
//! `cargo bench -p orca-bench --bench history`. Target: at most 20 MB.

#![expect(clippy::print_stdout, reason = "it prints its results")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use orca_cluster::apply::Apply as _;
use orca_cluster::inventory::Inventory;
use orca_cluster::metrics::MetricRecorder;
use orca_cluster::view::View;
use orca_config::toml::{SourceFile, project};
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{Label, NodeId, ReplicaId, Revision};
use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
use orca_model::report::traffic::{Counters, HISTOGRAM_BUCKETS, Histogram, ServiceTraffic, Traffic};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::status::metrics::SAMPLES_MAX;
use orca_model::time::Timestamp;

const NODES: u64 = 20;
const SERVICES: usize = 500;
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
    let state = cluster();
    // The leader's view also needs the sent desired states and the recent traffic, which are irrelevant here.
    let sent = BTreeMap::new();
    let recent = BTreeMap::new();
    let mut inventory = Inventory::new(START);
    let mut recorder = MetricRecorder::default();
    let mut now = START;
    let mut times = Vec::new();

    for round in 1..=SAMPLES_MAX as u64 + 10 {
        now = MetricRecorder::next_sample(now);
        for node in (1..=NODES).map(NodeId) {
            inventory.record(node, report(&state, node, round, now), now);
        }
        let view = View { state: &state, inventory: &inventory, sent_versions: &sent, recent_traffic: &recent, now };
        let started = Instant::now();
        recorder.record(view);
        times.push(started.elapsed());
    }

    let history = recorder.cluster(View {
        state: &state,
        inventory: &inventory,
        sent_versions: &sent,
        recent_traffic: &recent,
        now,
    });
    assert_eq!(history.samples.iter().flatten().filter(|sample| sample.ready == 2_000).count(), SAMPLES_MAX);

    let before = ALLOCATED.load(Ordering::Relaxed);
    drop(recorder);
    let bytes = before - ALLOCATED.load(Ordering::Relaxed);
    times.sort();
    println!("| one hour of metric history, heap | {:.1} MB | ≤ 20 MB |", bytes as f64 / 1e6);
    println!("| one sample of all services, every 10 s | {:.1?} | – |", times[times.len() / 2]);
    assert!(bytes <= TARGET_BYTES, "the history exceeds its goal");
}

fn cluster() -> State {
    let nodes = (1..=NODES).map(|node| {
        let sealing_key = SealingPublicKey(OpaqueBytes(Vec::new()));
        Command::Admit(NewNode::server(format!("n{node}"), format!("10.0.0.{node}:6880"), sealing_key))
    });
    let text = (0..SERVICES).map(|index| format!("[[service]]\nname = \"s{index}\"\nimage = \"app:1\"\n")).collect();
    let file = SourceFile { name: "service.toml".to_owned(), text };
    let services = project(&file, &Label::new("many").expect("it is a label")).expect("it is valid");

    let mut state = State::default();
    for command in nodes.chain([Command::PutServices(PutServices::replacing_project(services))]) {
        state.apply(state.generation.0 + 1, Entry { at: START, actor: Actor::Orca, source: None, command });
    }
    assert_eq!(state.services.len(), SERVICES);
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
    NodeReport { at: now, replicas: replicas.collect(), traffic, ..NodeReport::default() }
}
