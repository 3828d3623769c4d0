//! The proxy's traffic counters. They are monotonic and continue across a handover, so a window is the difference of
//! two snapshots, and the counts of a rollout that are computed from two snapshots are exact. If a process exited in
//! between without a handover, its last report is used, and the window is marked as a lower bound.
//!
//! In a *handover*, a new Orca process takes over the sockets of the running one. A *template* is the revision from
//! which replicas are created; later revisions that need no new replicas share it.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::{NodeId, ReplicaId, Revision, ServiceName};
use crate::shared::CowMap;
use crate::time::Timestamp;

/// The reason in [`Traffic::refused`] for a body that exceeded `request_buffering`. The rest of it was streamed.
pub const REQUEST_BUFFER_SIZE_LIMIT: &str = "request_buffer_size_limit";
/// The same for a body for which the node had no buffer memory left.
pub const REQUEST_BUFFER_MEMORY_LIMIT: &str = "request_buffer_memory_limit";

/// The reason in [`Traffic::refused`] for a connection or HTTP/2 stream beyond the node's limit.
pub const NODE_CONNECTION_LIMIT: &str = "node_connection_limit";
/// The same for the limit of one client address.
pub const ADDRESS_CONNECTION_LIMIT: &str = "address_connection_limit";
/// A connection could not be accepted or opened, because no file descriptor was free.
pub const OPEN_FILE_LIMIT: &str = "open_file_limit";
/// An HTTP/2 client has cancelled so many requests that it was asked to use a new connection.
pub const HTTP2_CANCELLATION_LIMIT: &str = "http2_cancellation_limit";
/// An HTTP/2 connection was closed for a flood of cancellations, malformed requests or useless frames.
pub const HTTP2_FLOOD_LIMIT: &str = "http2_flood_limit";
/// Unread request bodies have filled the window of an HTTP/2 connection, and the windows of its streams were reduced.
pub const HTTP2_UPLOAD_BUFFER_LIMIT: &str = "http2_upload_buffer_limit";
/// An attempt found all HTTP/2 connections to a replica in full use.
pub const REPLICA_STREAM_LIMIT: &str = "replica_stream_limit";
/// A request could not wait for a replica, because too many others were waiting.
pub const HOLD_LIMIT: &str = "hold_limit";

/// One proxy's counters at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub at: Timestamp,
    /// The start time of the first process in the current chain of handovers, by its own clock. A different value means
    /// that the counters have restarted from zero.
    #[serde(default)]
    pub started: Timestamp,
    /// The number of times that counts were lost because a process in this chain was killed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gaps: u64,
    /// Consecutive reports share the entries that did not change, and the map if none did.
    pub services: CowMap<ServiceName, Arc<ServiceTraffic>>,
    /// The requests in flight to each serving or draining replica. Idle replicas are omitted.
    pub in_flight: SortedMap<ReplicaId, InFlight>,
    /// The use of each service that can sleep.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub demand: SortedMap<ServiceName, Demand>,
    /// The responses of each replica that could not be forwarded, or only in part.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "faults")]
    pub defects: SortedMap<ReplicaId, ResponseDefects>,
    /// Requests that were refused before their service was known, or by a rule in the service's file. The key is the
    /// reason on the error page.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub refused: SortedMap<String, u64>,
}

/// The requests and connections that need a replica of one service. Those that the proxy refuses are not counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Demand {
    /// Changes with each one. It may start again at zero.
    pub count: u64,
    /// Those that may still be waiting for a replica.
    pub open: u32,
}

impl Demand {
    pub fn add(&mut self, other: Demand) {
        self.count = self.count.wrapping_add(other.count);
        self.open = self.open.saturating_add(other.open);
    }
}

/// The defect in a response that was not forwarded, or only in part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ResponseDefect {
    #[error("the connection closed before the response started")]
    NoResponse,
    #[error("it did not start within the timeout")]
    Late,
    #[error("it is not valid HTTP")]
    Syntax,
    #[error("it has a space before the colon of a header field")]
    SpaceBeforeColon,
    #[error("its header is larger than `response_head_max`")]
    HeadTooLarge,
    #[error("its Content-Length is not a single number")]
    Length,
    #[error("it has both Content-Length and Transfer-Encoding")]
    LengthAndEncoding,
    #[error("its Transfer-Encoding is not chunked")]
    Encoding,
    #[error("it ended in the middle of its header")]
    #[serde(rename = "head_cut")]
    HeadTruncated,
    #[error("it switches protocols (101), although the client did not request an upgrade")]
    Switch,
    #[error("a chunk of its body is malformed")]
    Chunk,
    #[error("it ended in the middle of its body")]
    #[serde(rename = "body_cut")]
    BodyTruncated,
}

/// The recent invalid responses of one replica. The count is reset after a period without any.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResponseDefects {
    pub counts: SortedMap<ResponseDefect, u64>,
    /// The time of the latest invalid response, by the reporting node's clock.
    pub last: Timestamp,
}

/// One proxy's counters for one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceTraffic {
    /// Requests whose last attempt went to a replica of this revision.
    pub revisions: SortedMap<Revision, Counters>,
    /// The sum for revisions that have been unused for so long that they are no longer counted separately.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retired: Counters,
    /// Requests for which no replica was available.
    pub unserved: Counters,
}

/// Request counters, updated when a response has been sent completely or was interrupted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counters {
    pub requests: u64,
    /// By the first digit of the status: 1xx (upgrades) to 5xx.
    pub statuses: [u64; 5],
    /// Responses and upgraded connections that the proxy or the replica interrupted. A disconnect by the client does
    /// not count.
    #[serde(rename = "cut")]
    pub interrupted: u64,
    /// WebSockets that were closed with code 1012 because their replica was draining, so that their clients reconnect.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "moved")]
    pub drained_websockets: u64,
    /// Module instances that were terminated before they finished, because of a limit or the stop of their replica.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub terminated: u64,
    pub latency: Histogram,
    /// The sum of all latencies, in microseconds.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub latency_total_us: u64,
    /// Requests that received a 5xx because no replica was available. Only [`ServiceTraffic::total`] sets it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unserved: u64,
    /// Responses that were not forwarded, or only in part, by defect.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "faults")]
    pub defects: SortedMap<ResponseDefect, u64>,
}

pub(crate) fn is_zero<T: Default + PartialEq>(count: &T) -> bool {
    *count == T::default()
}

/// The requests and connections to one replica that have not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct InFlight {
    /// Includes `connections` and `flows`, so that a leader of an earlier release drains those too.
    pub requests: u32,
    /// WebSockets and other upgraded connections.
    pub upgraded: u32,
    /// TCP connections to an exposed port or a service name.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub connections: u32,
    /// UDP flows to an exposed port or a service name.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub flows: u32,
}

impl InFlight {
    pub fn add(&mut self, other: InFlight) {
        self.requests = self.requests.saturating_add(other.requests);
        self.upgraded = self.upgraded.saturating_add(other.upgraded);
        self.connections = self.connections.saturating_add(other.connections);
        self.flows = self.flows.saturating_add(other.flows);
    }
}

/// The counters and unfinished requests of a proxy that is handing over. Its successor includes them in its own
/// reports, because the predecessor no longer reports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HandoverCounters {
    /// The proxy may still route a new request to any replica in its last tables.
    #[serde(rename = "is_choosing")]
    pub is_routing: bool,
    /// The proxy has drained, so its counters no longer change.
    pub is_final: bool,
    pub traffic: Traffic,
}

/// A snapshot of every proxy's counters for one service, as the baseline of a later difference.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TrafficBaseline(pub SortedMap<NodeId, ProxyCount>);

/// The counters of one proxy since it started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProxyCount {
    pub started: Timestamp,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gaps: u64,
    pub counted: Counters,
}

/// The counts since a baseline.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrafficDelta {
    pub counters: Counters,
    /// The counts are lower bounds, because a proxy exited without a handover or is unreachable. Its counts since its
    /// last report are missing.
    pub is_lower_bound: bool,
}

/// A histogram of the time from a request's head to the end of its response. Each power of two of microseconds is
/// divided into eight buckets, so a quantile is at most 12.5 % too high and never too low.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Histogram {
    /// The count of each bucket, without trailing zeros.
    counts: Vec<u64>,
}

/// The number of buckets in a [`Histogram`]. The last one starts at about 73 minutes.
pub const HISTOGRAM_BUCKETS: usize = 240;

/// The bucket that a time falls into.
pub fn bucket_of(time: Duration) -> usize {
    let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    if micros < 8 {
        return usize::try_from(micros).unwrap_or(0);
    }

    let power = 63 - micros.leading_zeros();
    let eighth = (micros >> (power - 3)) & 7;
    let bucket = 8 * (power - 2) + u32::try_from(eighth).unwrap_or(7);
    (bucket as usize).min(HISTOGRAM_BUCKETS - 1)
}

/// The exclusive upper bound of a bucket.
fn bucket_end(bucket: usize) -> Duration {
    let next = bucket as u64 + 1;
    if next < 8 {
        return Duration::from_micros(next);
    }
    let power = next / 8 + 2;
    let eighth = next % 8;
    Duration::from_micros((8 + eighth) << (power - 3))
}

impl Histogram {
    /// Creates a histogram from counts that are indexed by [`bucket_of`].
    pub fn from_counts(mut counts: Vec<u64>) -> Histogram {
        while counts.last() == Some(&0) {
            counts.pop();
        }
        Histogram { counts }
    }

    /// Creates an empty histogram that can [record](Histogram::record) any time without allocating.
    pub fn preallocated() -> Histogram {
        Histogram { counts: Vec::with_capacity(HISTOGRAM_BUCKETS) }
    }

    pub fn record(&mut self, time: Duration) {
        let bucket = bucket_of(time);
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += 1;
    }

    /// The number of times in the bucket of `time` and in all later ones.
    pub fn count_from(&self, time: Duration) -> u64 {
        self.counts.iter().skip(bucket_of(time)).fold(0u64, |total, count| total.saturating_add(*count))
    }

    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    pub fn total(&self) -> u64 {
        self.counts.iter().fold(0u64, |total, count| total.saturating_add(*count))
    }

    /// The upper bound of the bucket that contains this quantile (0 to 1). `None` if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let total = self.total();
        if total == 0 {
            return None;
        }

        // The rank is the ceiling of the product, so that the 99th percentile of 100 values is the 99th and not the
        // last.
        let rank = ((share * total as f64).ceil() as u64).clamp(1, total);
        let mut cumulative = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            cumulative = count.saturating_add(cumulative);
            if cumulative >= rank {
                return Some(bucket_end(bucket.min(HISTOGRAM_BUCKETS - 1)));
            }
        }
        None
    }

    pub fn add(&mut self, other: &Histogram) {
        if self.counts.len() < other.counts.len() {
            self.counts.resize(other.counts.len(), 0);
        }
        for (total, count) in self.counts.iter_mut().zip(&other.counts) {
            *total = total.saturating_add(*count);
        }
    }

    fn minus(&self, earlier: &Histogram) -> Histogram {
        let before = earlier.counts.iter().copied().chain(std::iter::repeat(0));
        Histogram::from_counts(
            self.counts.iter().zip(before).map(|(count, earlier_count)| count.saturating_sub(earlier_count)).collect(),
        )
    }
}

impl Counters {
    pub fn add(&mut self, other: &Counters) {
        // Reported values are untrusted and must not make the leader fail.
        self.requests = self.requests.saturating_add(other.requests);
        for (total, count) in self.statuses.iter_mut().zip(other.statuses) {
            *total = total.saturating_add(count);
        }
        self.interrupted = self.interrupted.saturating_add(other.interrupted);
        self.drained_websockets = self.drained_websockets.saturating_add(other.drained_websockets);
        self.terminated = self.terminated.saturating_add(other.terminated);
        self.latency.add(&other.latency);
        self.latency_total_us = self.latency_total_us.saturating_add(other.latency_total_us);
        self.unserved = self.unserved.saturating_add(other.unserved);
        add_counts(&mut self.defects, &other.defects);
    }

    /// The increase since an earlier snapshot of the same counters. If counts were lost in between, the result is a
    /// lower bound.
    pub fn since(&self, earlier: &Counters) -> Counters {
        let mut statuses = self.statuses;
        for (count, earlier_count) in statuses.iter_mut().zip(earlier.statuses) {
            *count = count.saturating_sub(earlier_count);
        }

        Counters {
            requests: self.requests.saturating_sub(earlier.requests),
            statuses,
            interrupted: self.interrupted.saturating_sub(earlier.interrupted),
            drained_websockets: self.drained_websockets.saturating_sub(earlier.drained_websockets),
            terminated: self.terminated.saturating_sub(earlier.terminated),
            latency: self.latency.minus(&earlier.latency),
            latency_total_us: self.latency_total_us.saturating_sub(earlier.latency_total_us),
            unserved: self.unserved.saturating_sub(earlier.unserved),
            defects: (self.defects.iter())
                .map(|(defect, count)| {
                    (*defect, count.saturating_sub(earlier.defects.get(defect).copied().unwrap_or(0)))
                })
                .filter(|(_, count)| *count > 0)
                .collect(),
        }
    }

    pub fn server_errors(&self) -> u64 {
        self.statuses[4]
    }
}

fn add_counts<K: Ord + Clone>(totals: &mut SortedMap<K, u64>, counts: &SortedMap<K, u64>) {
    for (key, count) in counts {
        let total = totals.entry(key.clone()).or_default();
        *total = total.saturating_add(*count);
    }
}

impl ResponseDefects {
    /// The counts are reset after this long without an invalid response.
    pub const RESET_AFTER: Duration = Duration::from_secs(10 * 60);

    /// Counts one invalid response.
    pub fn note(&mut self, defect: ResponseDefect, now: Timestamp) {
        if now.since(self.last) >= ResponseDefects::RESET_AFTER {
            self.counts.clear();
        }
        *self.counts.entry(defect).or_default() += 1;
        self.last = now;
    }

    pub fn add(&mut self, other: &ResponseDefects) {
        add_counts(&mut self.counts, &other.counts);
        self.last = self.last.max(other.last);
    }
}

impl TrafficBaseline {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Traffic {
    /// Adds the counters of the predecessor that has handed over to this proxy, and that may still be draining.
    pub fn inherit(&mut self, predecessor: &Traffic) {
        self.started = predecessor.started;
        self.gaps = self.gaps.saturating_add(predecessor.gaps);

        for (name, inherited) in &predecessor.services {
            Arc::make_mut(self.services.entry(name.clone()).or_default()).add(inherited);
        }

        for (replica, inherited) in &predecessor.in_flight {
            self.in_flight.entry(*replica).or_default().add(*inherited);
        }
        for (name, inherited) in &predecessor.demand {
            self.demand.entry(name.clone()).or_default().add(*inherited);
        }
        for (replica, inherited) in &predecessor.defects {
            self.defects.entry(*replica).or_default().add(inherited);
        }
        add_counts(&mut self.refused, &predecessor.refused);
    }

    /// The total counters of a service.
    pub fn total(&self, service: &ServiceName) -> Counters {
        self.services.get(service).map(|traffic| traffic.total()).unwrap_or_default()
    }

    /// The counters of the replicas of one template.
    pub fn template_counters(&self, service: &ServiceName, template: Revision) -> Counters {
        let counters = self.services.get(service).and_then(|traffic| traffic.revisions.get(&template));
        counters.cloned().unwrap_or_default()
    }
}

impl HandoverCounters {
    /// Adds the counters that this proxy inherited from its own predecessor.
    pub fn inherit(&mut self, predecessor: &HandoverCounters) {
        self.is_routing |= predecessor.is_routing;
        self.is_final &= predecessor.is_final;
        self.traffic.inherit(&predecessor.traffic);
    }

    /// Records that the proxy has exited. It has nothing in flight, and any counts that it did not report are lost.
    pub fn end(&mut self) {
        self.is_routing = false;
        self.traffic.in_flight.clear();
        self.traffic.demand.clear();
        if !std::mem::replace(&mut self.is_final, true) {
            self.traffic.gaps = self.traffic.gaps.saturating_add(1);
        }
    }
}

impl Counters {
    /// The number of requests that received a 5xx or were interrupted. A request with both counts twice.
    pub fn failures(&self) -> u64 {
        self.server_errors().saturating_add(self.interrupted).min(self.requests)
    }
}

impl ServiceTraffic {
    pub fn add(&mut self, other: &ServiceTraffic) {
        self.unserved.add(&other.unserved);
        self.retired.add(&other.retired);
        for (revision, counters) in &other.revisions {
            self.revisions.entry(*revision).or_default().add(counters);
        }
    }

    pub fn total(&self) -> Counters {
        let mut total = Counters { unserved: self.unserved.server_errors(), ..self.unserved.clone() };
        for counters in self.revisions.values().chain([&self.retired]) {
            total.add(counters);
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_is_within_the_bounds_of_its_bucket() {
        for micros in (0..100_000).chain([1 << 20, (1 << 20) - 1, 59_000_000, 3_600_000_000]) {
            let time = Duration::from_micros(micros);
            let bucket = bucket_of(time);
            assert!(time < bucket_end(bucket), "{micros}");
            assert!(bucket == 0 || time >= bucket_end(bucket - 1), "{micros}");
        }
    }

    #[test]
    fn a_quantile_is_at_most_an_eighth_too_high() {
        let mut counts = vec![0; HISTOGRAM_BUCKETS];
        for millis in 1..=1000 {
            counts[bucket_of(Duration::from_millis(millis))] += 1;
        }
        let p99 = Histogram::from_counts(counts).quantile(0.99).unwrap_or_default();
        assert!(p99 >= Duration::from_millis(990) && p99 <= Duration::from_millis(990 * 9 / 8), "{p99:?}");
    }

    #[test]
    fn impossible_counts_cause_no_panic() {
        let saturated = Histogram::from_counts(vec![u64::MAX; HISTOGRAM_BUCKETS + 1000]);
        let mut counters = Counters {
            requests: u64::MAX,
            statuses: [u64::MAX; 5],
            interrupted: 1,
            drained_websockets: 0,
            terminated: 0,
            latency: saturated,
            latency_total_us: 1,
            unserved: 0,
            defects: SortedMap::from([(ResponseDefect::Late, u64::MAX)]),
        };
        counters.add(&counters.clone());
        assert_eq!((counters.requests, counters.interrupted, counters.latency.total()), (u64::MAX, 2, u64::MAX));
        assert!(counters.latency.quantile(0.5).is_some());
        let late = Histogram::from_counts([vec![0; HISTOGRAM_BUCKETS + 1000], vec![1]].concat());
        assert!(late.quantile(0.5).is_some());
    }

    fn web() -> ServiceName {
        ServiceName::new("app".parse().unwrap(), "web".parse().unwrap())
    }

    fn request_counters(requests: u64) -> Counters {
        Counters { requests, ..Counters::default() }
    }

    /// `requests` has `(revision, count)` pairs, and `in_flight` has `(replica, requests, upgraded)` triples.
    fn traffic(started: u64, requests: &[(u64, u64)], in_flight: &[(u64, u32, u32)]) -> Traffic {
        let revisions = requests.iter().map(|&(revision, count)| (Revision(revision), request_counters(count)));
        let service = ServiceTraffic {
            revisions: revisions.collect(),
            retired: request_counters(2),
            unserved: request_counters(1),
        };
        let in_flight = in_flight.iter().map(|&(replica, requests, upgraded)| {
            (ReplicaId(replica), InFlight { requests, upgraded, ..InFlight::default() })
        });

        Traffic {
            started: Timestamp(started),
            services: [(web(), Arc::new(service))].into(),
            in_flight: in_flight.collect(),
            ..Traffic::default()
        }
    }

    fn minutes(minutes: u64) -> Timestamp {
        Timestamp(minutes * 60_000)
    }

    fn successful_requests(requests: u64) -> Counters {
        Counters { requests, statuses: [0, requests, 0, 0, 0], latency_total_us: 7 * requests, ..Counters::default() }
    }

    #[test]
    fn a_successor_inherits_the_counters_of_its_predecessors() {
        let first = HandoverCounters {
            is_routing: true,
            is_final: false,
            traffic: traffic(1, &[(1, 10)], &[(1, 0, 2), (2, 3, 0)]),
        };
        let mut second =
            HandoverCounters { is_routing: false, is_final: true, traffic: traffic(2, &[(2, 5)], &[(1, 1, 0)]) };
        second.inherit(&first);
        assert!(second.is_routing && !second.is_final);

        let mut third = traffic(3, &[(2, 7)], &[(2, 4, 1)]);
        third.inherit(&second.traffic);
        let mut all = traffic(1, &[(1, 10), (2, 12)], &[(1, 1, 2), (2, 7, 1)]);
        let ServiceTraffic { retired, unserved, .. } = Arc::make_mut(all.services.get_mut(&web()).unwrap());
        retired.requests = 6;
        unserved.requests = 3;
        assert_eq!(third, all);

        // The counters are passed between processes.
        let json = serde_json::to_string(&second).unwrap();
        assert_eq!(serde_json::from_str::<HandoverCounters>(&json).unwrap(), second);
    }

    #[test]
    fn a_predecessor_that_exits_without_a_final_report_leaves_a_gap() {
        let busy = SortedMap::from([(ReplicaId(1), InFlight { requests: 1, ..InFlight::default() })]);
        for (is_final, gaps) in [(true, 0), (false, 1)] {
            let traffic = Traffic { in_flight: busy.clone(), ..Traffic::default() };
            let mut predecessor = HandoverCounters { is_routing: true, is_final, traffic };
            // The second call has no effect.
            for _ in 0..2 {
                predecessor.end();
                let traffic = Traffic { gaps, ..Traffic::default() };
                assert_eq!(predecessor, HandoverCounters { is_routing: false, is_final: true, traffic });
            }
        }
    }

    #[test]
    fn counters_without_a_latency_total_are_decoded() {
        // Unused counters are not serialized.
        let text = r#"{"requests":1,"statuses":[0,1,0,0,0],"cut":0,"latency":[0,1]}"#;
        let counters: Counters = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&counters).unwrap(), text);
    }

    #[test]
    fn old_defects_expire() {
        let mut defects = ResponseDefects::default();
        defects.note(ResponseDefect::Late, minutes(1));
        defects.note(ResponseDefect::Late, minutes(10));
        defects.note(ResponseDefect::Chunk, minutes(19));
        assert_eq!(defects.counts, [(ResponseDefect::Late, 2), (ResponseDefect::Chunk, 1)].into());
        defects.note(ResponseDefect::Chunk, minutes(29));
        assert_eq!((defects.counts, defects.last), ([(ResponseDefect::Chunk, 1)].into(), minutes(29)));
    }

    #[test]
    fn a_window_is_the_difference_and_never_negative() {
        assert_eq!(successful_requests(10).since(&successful_requests(4)), successful_requests(6));
        assert_eq!(successful_requests(3).since(&successful_requests(10)), Counters::default());
    }
}
