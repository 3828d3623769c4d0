//! Tests the recorded history of metrics.
//!
//! A measurement is taken every [`STEP`] (10 s), so 10 requests between two measurements are a rate of 1.0. The first
//! measurement after a pause only sets the baseline of the counters. Each period has [`SAMPLES_MAX`] (360) samples: one
//! sample covers 10 s of the hour, 4 minutes of the day, or 28 minutes of the week. A missing sample is a *gap*.
//!
//! Latencies are the upper bounds of histogram buckets: 1 ms is reported as 1,024 µs, and 100 ms as 106,496 µs.

use std::sync::Arc;

use orca_model::command::{Command, NewNode};
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::load::{NodeLoad, Pressure};
use orca_model::report::replica::{NodeReport, ReplicaUsage};
use orca_model::report::requests::ServiceRequests;
use orca_model::report::symptoms::Symptoms;
use orca_model::report::traffic::{Counters, HISTOGRAM_BUCKETS, Histogram, ServiceTraffic, Traffic, bucket_of};
use orca_model::resource::{Cpu, Memory};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::status::metrics::MetricPeriod::{Day, Hour, Week};
use orca_model::status::metrics::{MetricCursor, SAMPLES_MAX};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::apply::put::tests::put;
use crate::inventory::Inventory;
use crate::testing;

const START: Timestamp = Timestamp(1_000_000_000);
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

/// Two nodes and the service `shop/web`. The test changes the nodes' reports between samples.
struct Fixture {
    state: State,
    inventory: Inventory,
    reports: SortedMap<NodeId, NodeReport>,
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
        testing::apply(&mut self.state, self.now, command);
    }

    fn traffic(&mut self, node: NodeId) -> &mut Traffic {
        &mut self.reports.get_mut(&node).unwrap().traffic
    }

    /// Adds requests to a node's counters. `errors` of them fail, and each takes `millis`.
    fn serve(&mut self, node: NodeId, requests: u64, errors: u64, millis: u64) {
        let mut buckets = vec![0; HISTOGRAM_BUCKETS];
        buckets[bucket_of(Duration::from_millis(millis))] = requests;

        // The counts of the status classes 1xx to 5xx.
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
        let view = testing::view(&self.state, &self.inventory, self.now);
        self.recorder.record(view);
    }

    fn query<T>(&self, query: impl FnOnce(&MetricRecorder, View<'_>) -> T) -> T {
        let view = testing::view(&self.state, &self.inventory, self.now);
        query(&self.recorder, view)
    }

    fn service(&self) -> MetricHistory {
        self.service_for(Hour)
    }

    fn service_for(&self, period: MetricPeriod) -> MetricHistory {
        self.query(|recorder, view| recorder.service(view, &web(), period, Audience::Cluster)).unwrap()
    }

    /// Lets `pause` pass, and then measures twice: once for the baseline, and once after N1 has served these requests.
    fn sample_after(&mut self, pause: Duration, requests: u64, millis: u64) {
        self.now = self.now + pause;
        self.step(&[N1]);
        self.serve(N1, requests, 0, millis);
        self.step(&[N1]);
    }
}

/// The requests per second of each sample.
fn rates(history: &MetricHistory) -> Vec<Option<f32>> {
    history.samples.iter().map(|sample| sample.map(|sample| sample.requests)).collect()
}

#[test]
fn a_sample_has_the_requests_of_its_interval_and_the_usage_of_running_replicas() {
    let mut fixture = Fixture::new();

    // These requests precede the first measurement, so no sample includes them.
    fixture.serve(N1, 9_000, 9_000, 5_000);
    fixture.step(&[N1, N2]);
    assert!(fixture.service().samples.is_empty(), "the first counters are only the baseline");

    // The next interval has requests on both nodes, and three replicas in different phases.
    fixture.serve(N1, 90, 0, 1);
    fixture.serve(N2, 10, 5, 100);
    for (id, node, phase) in [(1, N1, Phase::Ready), (2, N2, Phase::Starting), (3, N2, Phase::BackOff)] {
        let usage = ReplicaUsage { memory: Memory(1_000), cpu: Cpu(250) };
        let replica = ReplicaReport { usage, ..ReplicaReport::minimal(web(), Revision(1), phase, START) };
        fixture.reports.get_mut(&node).unwrap().replicas.insert(ReplicaId(id), Arc::new(replica));
    }
    fixture.step(&[N1, N2]);

    // The interval had 100 requests and 5 errors. The replica in backoff is not running, so its usage does not count.
    let expected = MetricSample {
        requests: 10.0,
        errors: 0.5,
        p50_us: Some(1_024),
        p99_us: Some(106_496),
        wait: None,
        cpu_millis: 500,
        memory_bytes: 2_000,
        ready: 1,
        host: None,
    };
    assert_eq!((fixture.service().samples, fixture.service().end), (vec![Some(expected)], fixture.now));
    assert_eq!(fixture.query(|recorder, view| recorder.cluster(view, Hour)).latest(), Some(expected));
    let node_sample = fixture.query(|recorder, view| recorder.node(view, N2, Hour)).latest().unwrap();
    assert_eq!((node_sample.requests, node_sample.cpu_millis, node_sample.ready), (1.0, 250, 0));

    fixture.step(&[N1, N2]);
    let idle = MetricSample { requests: 0.0, errors: 0.0, p50_us: None, p99_us: None, ..expected };
    assert_eq!(fixture.service().latest(), Some(idle));
}

#[test]
fn a_long_download_raises_the_latency_but_not_the_wait() {
    let wait = WaitSample { p50_us: 1_024, p99_us: 1_024 };
    let mut fixture = Fixture::new();

    let mut requests = ServiceRequests::default();
    requests.replicas.entry(ReplicaId(1)).or_default().last_minute.waits.record(Duration::from_millis(1));
    let mut symptoms = Symptoms::default();
    symptoms.requests.insert(web(), Arc::new(requests));
    fixture.reports.get_mut(&N1).unwrap().symptoms = Some(Arc::new(symptoms));
    fixture.sample_after(Duration::ZERO, 1, 100);

    let sample = fixture.service().latest().unwrap();
    assert_eq!((sample.p99_us, sample.wait), (Some(106_496), Some(wait)));
}

#[test]
fn a_restarted_proxy_loses_no_reported_request() {
    let mut fixture = Fixture::new();
    fixture.serve(N1, 1_000, 0, 1);
    fixture.step(&[N1, N2]);

    // The proxy reports 30 requests, restarts with new counters, and serves 20 more in the same interval.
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

    // N2 misses the third measurement, so the fourth only sets its new baseline.
    for nodes in [&[N1, N2][..], &[N1, N2], &[N1], &[N1, N2], &[N1, N2]] {
        fixture.serve(N1, 10, 0, 1);
        fixture.serve(N2, 20, 0, 1);
        fixture.step(nodes);
    }
    assert_eq!(rates(&fixture.service()), [Some(3.0), Some(1.0), Some(1.0), Some(3.0)]);
    assert_eq!(
        rates(&fixture.query(|recorder, view| recorder.node(view, N2, Hour))),
        [Some(2.0), None, None, Some(2.0)]
    );
}

#[test]
fn the_time_without_a_leader_is_a_gap() {
    let mut fixture = Fixture::new();
    (0..2).for_each(|_| fixture.step(&[N1, N2]));

    // No leader measures for two steps. The second may still be in progress, so only the first is a gap yet.
    fixture.now = fixture.now + STEP * 2;
    assert_eq!(rates(&fixture.service()), [Some(0.0), None]);

    // The next measurement is a new baseline, so the requests of the pause cause no spike.
    fixture.serve(N1, 1_000, 0, 1);
    (0..2).for_each(|_| fixture.step(&[N1, N2]));
    assert_eq!(rates(&fixture.service()), [Some(0.0), None, None, None, Some(0.0)]);

    // After a long pause, no sample is left in the last hour.
    fixture.now = fixture.now + Hour.duration() * 2;
    assert!(fixture.service().samples.is_empty());
}

#[test]
fn counters_that_wrap_or_decrease_give_no_false_latency() {
    let mut fixture = Fixture::new();

    // The next 10 requests take the count of their histogram bucket beyond 32 bits.
    fixture.serve(N1, u64::from(u32::MAX), 0, 1);
    fixture.step(&[N1]);
    fixture.serve(N1, 10, 0, 1);
    fixture.step(&[N1]);
    assert_eq!(fixture.service().latest().map(|sample| (sample.requests, sample.p99_us)), Some((1.0, Some(1_024))));

    // The counters decrease although the proxy has not restarted, so the interval counts no requests.
    fixture.traffic(N1).services.clear();
    fixture.serve(N1, 5, 5, 100);
    fixture.step(&[N1]);
    assert_eq!(fixture.service().latest(), Some(MetricSample::default()));
}

#[test]
fn each_period_keeps_its_last_samples() {
    let mut fixture = Fixture::new();

    // Overfill the week with one sample every 28 minutes, and then the hour with one every 10 s.
    (0..SAMPLES_MAX + 40).for_each(|_| fixture.sample_after(Week.step() - STEP * 2, 10, 1));
    (0..SAMPLES_MAX + 40).for_each(|_| fixture.step(&[N1]));

    let measured = MetricPeriod::ALL.map(|period| fixture.service_for(period).samples.iter().flatten().count());
    let [hour_count, day_count, week_count] = measured;
    assert_eq!((hour_count, week_count), (SAMPLES_MAX, SAMPLES_MAX));
    // The last 400 measurements fill 17 or 18 samples of the day. The rest of the day has about 49, one per 28 minutes.
    assert!((65..=68).contains(&day_count), "{measured:?}");
    assert_eq!(Week.duration(), Duration::from_secs(7 * 86_400));
    assert!(export(&fixture.recorder.store, None).0.iter().all(|record| record.points.len() <= SAMPLES_MAX));
}

#[test]
fn a_long_period_keeps_peaks_gaps_and_the_lowest_ready_count() {
    let mut fixture = Fixture::new();

    // Start at the beginning of a sample of the week.
    fixture.now = Timestamp(0) + Week.step() * 1_000;
    let replica = Arc::new(ReplicaReport::minimal(web(), Revision(1), Phase::Ready, START));

    // That sample covers slow requests without a ready replica, and then a peak of fast requests with one.
    fixture.sample_after(Duration::ZERO, 10, 100);
    fixture.reports.get_mut(&N1).unwrap().replicas.insert(ReplicaId(1), replica);
    fixture.sample_after(Duration::ZERO, 5_000, 1);

    // The second sample of the week is a gap, and the third has one measurement.
    fixture.sample_after(Week.step() * 2, 10, 1);

    let week = fixture.service_for(Week);
    assert_eq!(rates(&week), [Some(500.0), None, Some(1.0)]);
    assert_eq!(week.samples[0].map(|sample| (sample.p99_us, sample.ready)), Some((Some(106_496), 0)));
    assert_eq!((week.step_secs, week.end), (1_680, Timestamp(0) + Week.step() * 1_003));
    // The pause of two samples of the week spans 14 samples of the day, and the 13 inside it are gaps.
    assert_eq!(fixture.service_for(Day).samples.iter().filter(|sample| sample.is_none()).count(), 13);
}

#[test]
fn a_wrong_clock_costs_only_the_samples_that_were_taken_with_it() {
    let year = Duration::from_secs(365 * 86_400);
    // Five samples are taken with the wrong clock, and leave a gap. If that clock is behind, five more are lost. A
    // clock that is ahead displaces only the oldest samples, which have left the hour by then.
    for (is_ahead, lost) in [(true, 5), (false, 10)] {
        let mut fixture = Fixture::new();
        fixture.now = START + year * 2;
        (0..=SAMPLES_MAX).for_each(|_| fixture.step(&[N1]));

        // The hour is full when the wall clock jumps by a year.
        fixture.inventory.record_clock(if is_ahead { fixture.now + year } else { fixture.now - year }, fixture.now);
        (0..5).for_each(|_| fixture.step(&[N1]));
        assert_eq!(fixture.service().samples.len(), 5);

        // The clock is corrected.
        fixture.inventory.record_clock(fixture.now, fixture.now);
        fixture.step(&[N1]);
        assert_eq!(fixture.service().samples.iter().flatten().count(), SAMPLES_MAX - lost);

        // Incremental exports work again: they contain only the newest point.
        let (_, cursor) = export(&fixture.recorder.store, None);
        fixture.step(&[N1]);
        let (records, _) = export(&fixture.recorder.store, Some(cursor));
        assert!(!records.is_empty() && records.iter().all(|record| record.points.len() == 1), "{records:?}");
    }
}

#[test]
fn a_clock_offset_of_half_a_step_leaves_no_gaps() {
    let mut fixture = Fixture::new();

    // The offset alternates around 5 s. Of the ten measurements, the first is the baseline.
    for offset in [4_900, 5_100].repeat(5) {
        fixture.inventory.record_clock(fixture.now + Duration::from_millis(offset), fixture.now);
        fixture.step(&[N1]);
    }
    assert_eq!(rates(&fixture.service()), [Some(0.0); 9]);
}

/// All records that a reader with the cursor `after` lacks, and its next cursor.
fn export(store: &MetricStore, after: Option<MetricCursor>) -> (Vec<SeriesRecord>, MetricCursor) {
    let mut export = store.export(after);
    let records = std::iter::from_fn(|| export.next_series(store)).flatten().collect();
    (records, export.cursor)
}

#[test]
fn a_follower_that_copies_exports_continues_the_history_as_leader() {
    let mut fixture = Fixture::new();

    // The argument is the epoch of the store's cursors, which must differ from the leader's.
    let mut follower = MetricRecorder::new(MetricStore::new(1 << 32));
    let mut cursor = None;
    // The first export is full because there is no cursor, and the third because the pause of 3 hours is too long.
    for (hours, is_full) in [(0, true), (0, false), (3, true), (0, false)] {
        fixture.sample_after(Hour.duration() * hours, 10 + u64::from(hours), 1);
        assert_eq!(fixture.recorder.store.export(cursor).is_full(), is_full);
        let (records, next) = export(&fixture.recorder.store, cursor);
        follower.store.merge(records, fixture.now);
        cursor = Some(next);
    }
    assert_eq!(export(&fixture.recorder.store, cursor).0, []);

    // The follower becomes the leader. The election and its baseline leave two gaps.
    fixture.now = fixture.now + STEP;
    let before = MetricPeriod::ALL.map(|period| fixture.service_for(period));
    fixture.recorder = follower;
    assert_eq!(MetricPeriod::ALL.map(|period| fixture.service_for(period)), before);
    fixture.sample_after(Duration::ZERO, 70, 1);
    assert!(rates(&fixture.service()).ends_with(&[Some(1.0), None, None, Some(7.0)]));
}

#[test]
fn older_samples_from_another_server_are_exported_once() {
    let mut old_leader = Fixture::new();
    old_leader.sample_after(Duration::ZERO, 10, 1);
    let mut leader = Fixture::new();
    leader.sample_after(STEP * 2, 20, 1);
    let (missing, _) = export(&old_leader.recorder.store, None);

    // Only the first merge changes past samples, which forces a full export.
    for is_new in [true, false] {
        let (_, cursor) = export(&leader.recorder.store, None);
        leader.recorder.store.merge(missing.clone(), leader.now);
        assert_eq!(leader.recorder.store.export(Some(cursor)).is_full(), is_new);
        assert_eq!(rates(&leader.service()), [Some(1.0), None, Some(2.0)]);
    }
}

/// The number of services that have a history.
fn service_count(store: &MetricStore) -> usize {
    let records = export(store, None).0.into_iter();
    records.filter(|record| record.period.is_hour() && matches!(record.key, SeriesKey::Service(_))).count()
}

#[test]
fn a_removed_service_expires_after_a_day_and_their_number_is_bounded() {
    let mut fixture = Fixture::new();
    fixture.sample_after(Duration::ZERO, 10, 1);
    let mut store = std::mem::take(&mut fixture.recorder.store);
    let point = Point { interval: interval_at(fixture.now), values: Values([0; VALUE_COUNT]) };

    // Add the histories of 80 services that are not in the state, and therefore count as removed.
    for number in 0..80 {
        let key = SeriesKey::Service(format!("preview/s{number}").parse().unwrap());
        store.merge([SeriesRecord { key, period: Hour, points: vec![point] }], fixture.now);
    }

    // A recently measured service is kept, because the state of a server can be older than its samples.
    store.expire(&fixture.state, fixture.now + STEP);
    assert_eq!(service_count(&store), 81);
    store.expire(&fixture.state, fixture.now + Day.duration());
    // Only 50 of the 80 removed services are kept, in addition to `shop/web`.
    assert_eq!(service_count(&store), 51);
    store.expire(&fixture.state, fixture.now + Day.duration() + STEP);
    assert_eq!(service_count(&store), 1);
}

#[test]
fn a_node_has_its_load_and_capacity_and_a_service_the_limits_of_all_replicas() {
    let mut fixture = Fixture::new();
    let limited = "[[service]]\nname = 'web'\nimage = 'web:1'\nreplicas = 3\n[service.resources]\nmemory = '64Mi'\n";
    fixture.apply(Command::PutServices(put("shop", limited)));
    let cpu_pressure = Some(Pressure { percent: 62, ..Pressure::default() });
    let load =
        NodeLoad { cpu: Cpu(1_500), cpu_pressure, io_pressure: Some(Pressure::default()), ..NodeLoad::default() };
    fixture.reports.get_mut(&N1).unwrap().facts = HostFacts {
        cpu: Cpu(2_000),
        memory: Memory(4 << 30),
        memory_available: Memory(1 << 30),
        load: Some(load),
        ..HostFacts::default()
    };
    (0..2).for_each(|_| fixture.step(&[N1, N2]));

    let [with_load, without_load] = [N1, N2].map(|node| fixture.query(|recorder, view| recorder.node(view, node, Day)));
    let expected = HostSample {
        cpu_millis: 1_500,
        memory_bytes: 3 << 30,
        cpu_pressure: Some(62),
        memory_pressure: None,
        io_pressure: Some(0),
    };
    assert_eq!([&with_load, &without_load].map(|history| history.latest().unwrap().host), [Some(expected), None]);
    assert_eq!(with_load.limits, MetricLimits { cpu_millis: Some(2_000), memory_bytes: Some(4 << 30) });
    assert_eq!(fixture.service().limits, MetricLimits { cpu_millis: None, memory_bytes: Some(192 << 20) });
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_order_and_repetition_of_records_do_not_matter(
        points in prop::collection::vec((0..1_000_u32, any::<[u32; VALUE_COUNT]>()), 0..800),
    ) {
        let mut records = Vec::new();
        for (interval, values) in points {
            let points = vec![Point { interval, values: Values(values) }];
            records.push(SeriesRecord { key: SeriesKey::Cluster, period: Hour, points });
        }

        let mut forward = MetricStore::default();
        let mut backward = MetricStore::default();
        forward.merge(records.clone(), START);
        backward.merge(records.iter().rev().chain(&records).cloned(), START);
        prop_assert_eq!(export(&forward, None).0, export(&backward, None).0);
    }
}

fn marker_notes(fixture: &Fixture) -> Vec<String> {
    fixture.service().deploys.into_iter().map(|marker| marker.note).collect::<Vec<_>>()
}

#[test]
fn the_revisions_of_the_last_hour_are_marked() {
    let mut fixture = Fixture::new();
    fixture.now = START + Hour.duration() / 2;
    fixture.apply(Command::Scale { service: web(), replicas: 3 });
    assert_eq!(marker_notes(&fixture), ["deploy", "scale to 3"]);
    assert_eq!(
        Vec::from_iter(fixture.service().deploys.iter().map(|marker| marker.keeps_configuration)),
        [false, true]
    );
    fixture.now = START + Hour.duration() + STEP;
    assert_eq!(marker_notes(&fixture), ["scale to 3"]);
    assert_eq!(fixture.query(|recorder, view| recorder.cluster(view, Hour)).deploys, fixture.service().deploys);
}

#[test]
fn a_project_does_not_see_the_samples_of_an_earlier_preview_of_its_name() {
    let mut fixture = Fixture::new();
    (0..4).for_each(|_| fixture.step(&[N1, N2]));

    // Four measurements give three samples, and only the last is newer than the end of the preview.
    fixture.state.ended_previews.insert(web().project, fixture.now - STEP);
    assert_eq!(fixture.service().samples.len(), 1);
}

#[test]
fn only_readers_of_the_cluster_see_the_samples_of_a_removed_project() {
    let mut fixture = Fixture::new();
    (0..4).for_each(|_| fixture.step(&[N1, N2]));
    let all = fixture.service().samples.len();
    fixture.state.removed_projects.insert(web().project, fixture.now - STEP);

    for (audience, period, expected) in
        [(Audience::Cluster, Hour, all), (Audience::Project, Hour, 1), (Audience::Project, Week, 0)]
    {
        let history = fixture.query(|recorder, view| recorder.service(view, &web(), period, audience)).unwrap();
        assert_eq!(history.samples.len(), expected, "{audience:?} {period:?}");
    }
}
