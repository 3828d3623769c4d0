use std::sync::Arc;

use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::replica::{NodeReport, ReplicaUsage};
use orca_model::report::traffic::{Counters, HISTOGRAM_BUCKETS, Histogram, ServiceTraffic, Traffic, bucket_of};
use orca_model::resource::{Cpu, Memory};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;

use super::*;
use crate::apply::Apply as _;
use crate::apply::put::tests::put;
use crate::inventory::Inventory;

const START: Timestamp = Timestamp(1_000_000_000);
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

/// Two nodes and the service `shop/web`. The test changes the nodes' reports between samples.
struct Fixture {
    state: State,
    inventory: Inventory,
    reports: BTreeMap<NodeId, NodeReport>,
    recorder: MetricRecorder,
    now: Timestamp,
}

fn web() -> ServiceName {
    "shop/web".parse().unwrap()
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture {
            state: State::default(),
            inventory: Inventory::new(START),
            reports: [N1, N2].map(|node| (node, NodeReport::default())).into(),
            recorder: MetricRecorder::default(),
            now: START,
        };

        for name in ["one", "two"] {
            let node = NewNode::server(name, format!("{name}:6880"), SealingPublicKey(OpaqueBytes(Vec::new())));
            fixture.apply(Command::Admit(node));
        }

        fixture.apply(Command::PutServices(put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")));
        fixture
    }

    fn apply(&mut self, command: Command) {
        self.state
            .apply(self.state.generation.0 + 1, Entry { at: self.now, actor: Actor::Orca, source: None, command });
    }

    fn traffic(&mut self, node: NodeId) -> &mut Traffic {
        &mut self.reports.get_mut(&node).unwrap().traffic
    }

    fn serve(&mut self, node: NodeId, requests: u64, errors: u64, millis: u64) {
        let mut buckets = vec![0; HISTOGRAM_BUCKETS];
        buckets[bucket_of(Duration::from_millis(millis))] = requests;
        let statuses = [0, requests - errors, 0, 0, errors];
        let latency = Histogram::from_counts(buckets);
        let service: &mut ServiceTraffic = Arc::make_mut(self.traffic(node).services.entry(web()).or_default());
        let served = Counters { requests, statuses, latency, ..Counters::default() };
        service.revisions.entry(Revision(1)).or_default().add(&served);
    }

    fn report(&mut self, node: NodeId) {
        self.inventory.record(node, NodeReport { at: self.now, ..self.reports[&node].clone() }, self.now);
    }

    /// Advances to the next sample, for which these nodes report.
    fn step(&mut self, nodes: &[NodeId]) {
        self.now = MetricRecorder::next_sample(self.now);
        nodes.iter().for_each(|node| self.report(*node));
        let sent = BTreeMap::new();
        let recent = BTreeMap::new();
        let view = View {
            state: &self.state,
            inventory: &self.inventory,
            sent_versions: &sent,
            recent_traffic: &recent,
            now: self.now,
        };
        self.recorder.record(view);
    }

    fn query<T>(&self, query: impl FnOnce(&MetricRecorder, View<'_>) -> T) -> T {
        let sent = BTreeMap::new();
        let recent = BTreeMap::new();
        let view = View {
            state: &self.state,
            inventory: &self.inventory,
            sent_versions: &sent,
            recent_traffic: &recent,
            now: self.now,
        };
        query(&self.recorder, view)
    }

    fn service(&self) -> MetricHistory {
        self.query(|recorder, view| recorder.service(view, &web())).unwrap()
    }
}

fn rates(history: &MetricHistory) -> Vec<Option<f32>> {
    history.samples.iter().map(|sample| sample.map(|sample| sample.requests)).collect()
}

#[test]
fn a_sample_has_the_requests_of_its_interval_and_the_usage_of_running_replicas() {
    let mut fixture = Fixture::new();
    fixture.serve(N1, 9_000, 9_000, 5_000);
    fixture.step(&[N1, N2]);
    assert!(fixture.service().samples.is_empty(), "the first counters are only the baseline");
    fixture.serve(N1, 90, 0, 1);
    fixture.serve(N2, 10, 5, 100);
    for (id, node, phase) in [(1, N1, Phase::Ready), (2, N2, Phase::Starting), (3, N2, Phase::BackOff)] {
        let usage = ReplicaUsage { memory: Memory(1_000), cpu: Cpu(250) };
        let replica = ReplicaReport { usage, ..ReplicaReport::minimal(web(), Revision(1), phase, START) };
        fixture.reports.get_mut(&node).unwrap().replicas.insert(ReplicaId(id), Arc::new(replica));
    }
    fixture.step(&[N1, N2]);
    let expected = MetricSample {
        requests: 10.0,
        errors: 0.5,
        p50_us: Some(1_024),
        p99_us: Some(106_496),
        cpu_millis: 500,
        memory_bytes: 2_000,
        ready: 1,
    };
    assert_eq!((fixture.service().samples, fixture.service().end), (vec![Some(expected)], fixture.now));
    assert_eq!(fixture.query(|recorder, view| recorder.cluster(view)).latest(), Some(expected));
    let node_sample = fixture.query(|recorder, view| recorder.node(view, N2)).latest().unwrap();
    assert_eq!((node_sample.requests, node_sample.cpu_millis, node_sample.ready), (1.0, 250, 0));

    fixture.step(&[N1, N2]);
    let idle = MetricSample { requests: 0.0, errors: 0.0, p50_us: None, p99_us: None, ..expected };
    assert_eq!(fixture.service().latest(), Some(idle));
}

#[test]
fn a_restarted_proxy_loses_no_reported_request() {
    let mut fixture = Fixture::new();
    fixture.serve(N1, 1_000, 0, 1);
    fixture.step(&[N1, N2]);
    fixture.serve(N1, 30, 0, 1);
    fixture.report(N1);
    *fixture.traffic(N1) = Traffic { started: fixture.now, ..Traffic::default() };
    fixture.serve(N1, 20, 0, 1);
    fixture.step(&[N1, N2]);
    assert_eq!(rates(&fixture.service()), [Some(5.0)]);
}

#[test]
fn an_unreachable_node_has_a_gap_and_its_return_causes_no_spike() {
    let mut fixture = Fixture::new();
    for nodes in [&[N1, N2][..], &[N1, N2], &[N1], &[N1, N2], &[N1, N2]] {
        fixture.serve(N1, 10, 0, 1);
        fixture.serve(N2, 20, 0, 1);
        fixture.step(nodes);
    }
    assert_eq!(rates(&fixture.service()), [Some(3.0), Some(1.0), Some(1.0), Some(3.0)]);
    assert_eq!(rates(&fixture.query(|recorder, view| recorder.node(view, N2))), [Some(2.0), None, None, Some(2.0)]);
}

#[test]
fn the_time_under_another_leader_is_a_gap() {
    let mut fixture = Fixture::new();
    (0..2).for_each(|_| fixture.step(&[N1, N2]));
    fixture.now = fixture.now + STEP * 2;
    assert_eq!(rates(&fixture.service()), [Some(0.0), None]);
    fixture.serve(N1, 1_000, 0, 1);
    (0..2).for_each(|_| fixture.step(&[N1, N2]));
    assert_eq!(rates(&fixture.service()), [Some(0.0), None, None, None, Some(0.0)]);
    fixture.now = fixture.now + PERIOD * 2;
    assert!(fixture.service().samples.is_empty());
}

#[test]
fn counters_that_wrap_or_decrease_give_no_false_latency() {
    let mut fixture = Fixture::new();
    fixture.serve(N1, u64::from(u32::MAX), 0, 1);
    fixture.step(&[N1]);
    fixture.serve(N1, 10, 0, 1);
    fixture.step(&[N1]);
    assert_eq!(fixture.service().latest().map(|sample| (sample.requests, sample.p99_us)), Some((1.0, Some(1_024))));
    fixture.traffic(N1).services.clear();
    fixture.serve(N1, 5, 5, 100);
    fixture.step(&[N1]);
    assert_eq!(fixture.service().latest(), Some(MetricSample::default()));
}

#[test]
fn one_hour_is_kept_in_a_fixed_size_until_the_service_is_removed() {
    let mut fixture = Fixture::new();
    (0..SAMPLES_MAX + 40).for_each(|_| fixture.step(&[N1, N2]));
    assert_eq!(fixture.service().samples.len(), SAMPLES_MAX);
    let bytes = fixture.recorder.services[&web()].samples.capacity() * size_of::<Option<MetricSample>>();
    assert!(500 * bytes <= 8_000_000, "{bytes} bytes for each service");
    fixture.state.services.remove(&web());
    fixture.step(&[N1, N2]);
    assert!(fixture.recorder.services.is_empty());
    assert_eq!(fixture.query(|recorder, view| recorder.service(view, &web())), None);
}

fn marker_notes(fixture: &Fixture) -> Vec<String> {
    fixture.service().deploys.into_iter().map(|marker| marker.note).collect::<Vec<_>>()
}

#[test]
fn the_revisions_of_the_last_hour_are_marked() {
    let mut fixture = Fixture::new();
    fixture.now = START + PERIOD / 2;
    fixture.apply(Command::Scale { service: web(), replicas: 3 });
    assert_eq!(marker_notes(&fixture), ["deploy", "scale to 3"]);
    fixture.now = START + PERIOD + STEP;
    assert_eq!(marker_notes(&fixture), ["scale to 3"]);
    assert_eq!(fixture.query(|recorder, view| recorder.cluster(view)).deploys, fixture.service().deploys);
}

#[test]
fn a_project_does_not_see_the_samples_of_an_earlier_preview_of_its_name() {
    let mut fixture = Fixture::new();
    (0..4).for_each(|_| fixture.step(&[N1, N2]));
    fixture.state.ended_previews.insert(web().project, fixture.now - STEP);
    assert_eq!(fixture.service().samples.len(), 1);
}
