//! Collects the samples of a node's workers into the [`ServiceRequests`] of its reports. The entry of a service without
//! traffic does not change, so it is not sent again.
//!
//! A *worker* is a thread of the node's proxy, and a *sample* has the requests that one worker has finished since its
//! previous sample. For each replica, the history keeps the counts of the last minute and the *latest* requests: the
//! last [`LATEST_REQUESTS_MAX`] individual ones. For each service, it also keeps the results by path and the totals of
//! each revision. Revisions that share their containers count as one.

mod path_history;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::report::requests::{
    LATEST_REQUESTS_MAX, RecentRequests, RequestCounts, RequestRecord, SLOW_WAIT_MIN, SampleSource, SampledRequests,
    ServiceRequests,
};
use orca_model::shared::CowMap;
use orca_model::time::Timestamp;

use self::path_history::PathHistory;

const MINUTE: Duration = Duration::from_secs(60);
/// How long requests are remembered. It is long enough to span the night of a quiet site.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// The revisions that are kept for each service: a canary, the stable revision, and the one before it.
const REVISIONS_MAX: usize = 3;
/// The replicas that are kept for each service. Each takes about 3 KiB.
const REPLICAS_MAX: usize = 64;
/// Bounds the history of removed services, such as previews.
const SERVICES_MAX: usize = 2000;
/// The time after which a replica that gets none of its service's requests is assumed to be gone.
const REPLICA_IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// How often old requests of an idle service are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub struct RequestHistory {
    services: SortedMap<ServiceName, ServiceHistory>,
    /// The result of the last [`advance`](RequestHistory::advance), whose unchanged entries are shared with the next.
    reported: CowMap<ServiceName, Arc<ServiceRequests>>,
}

#[derive(Debug, Default)]
struct ServiceHistory {
    /// The key `None` has the requests that reached no replica.
    replicas: SortedMap<Option<ReplicaId>, ReplicaHistory>,
    totals: SortedMap<Revision, RevisionTotal>,
    paths: PathHistory,
    last_request_at: Timestamp,
    /// The reported entry is current until this time.
    refresh_at: Timestamp,
}

#[derive(Debug, Default)]
struct RevisionTotal {
    last_request_at: Timestamp,
    counts: RequestCounts,
}

#[derive(Debug, Default)]
struct ReplicaHistory {
    /// The samples of the last minute.
    samples: VecDeque<(Timestamp, RequestCounts)>,
    /// The replica's part of the report: its latest requests, the sum of `samples`, and the start of current problems.
    recent: RecentRequests,
}

impl RequestHistory {
    /// Continues the latest requests and the totals that an earlier process has reported. `to_own_time` converts a time
    /// on the clock of that process.
    pub fn restore(
        reported: SortedMap<ServiceName, ServiceRequests>,
        to_own_time: impl Fn(Timestamp) -> Timestamp,
    ) -> RequestHistory {
        let mut history = RequestHistory::default();
        for (name, requests) in reported {
            let mut service = ServiceHistory::default();
            for (id, recent) in requests.replicas {
                let replica = ReplicaHistory::restore(recent, &to_own_time);
                service.last_request_at = service.last_request_at.max(replica.last_request_at().unwrap_or_default());
                service.replicas.insert(Some(id), replica);
            }

            // The report has no time for each revision, so all get that of the service's last request.
            for (revision, counts) in requests.totals {
                service.totals.insert(revision, RevisionTotal { last_request_at: service.last_request_at, counts });
            }
            history.services.insert(name, service);
        }
        history
    }

    /// Adds the samples that were taken at `now`, and returns the entries for the report.
    pub fn advance(
        &mut self,
        samples: Vec<(SampleSource, SampledRequests)>,
        now: Timestamp,
    ) -> CowMap<ServiceName, Arc<ServiceRequests>> {
        for (source, sample) in samples {
            self.services.entry(source.service).or_default().add(source.replica, sample, now);
        }

        retain_newest(&mut self.services, SERVICES_MAX, |service| service.last_request_at);
        self.services.retain(|_, service| now.since(service.last_request_at) < RETENTION);

        for (name, service) in self.services.iter_mut().filter(|(_, service)| service.refresh_at <= now) {
            let requests = service.refresh(now);
            if self.reported.get(name).is_none_or(|reported| **reported != requests) {
                self.reported.insert(name.clone(), Arc::new(requests));
            }
        }

        // Changing the map would stop it from being shared, so it is touched only if a service was removed.
        if self.reported.len() > self.services.len() {
            self.reported.retain(|name, _| self.services.contains_key(name));
        }
        self.reported.clone()
    }
}

impl ServiceHistory {
    fn add(&mut self, replica: Option<(ReplicaId, Revision)>, mut sample: SampledRequests, now: Timestamp) {
        self.last_request_at = now;
        self.refresh_at = now;

        // A health endpoint often succeeds on a broken site, so its successes are left out. Those of scripts and style
        // sheets are also counted separately.
        let mut asset_successes = 0;
        for (endpoint, counts) in &sample.paths {
            if endpoint.path.is_health_endpoint() {
                sample.counts.successes = sample.counts.successes.saturating_sub(counts.successes);
            } else if endpoint.path.is_asset() {
                asset_successes += counts.successes;
            }
        }

        if let Some((_, revision)) = replica {
            let total = self.totals.entry(revision).or_default();
            total.last_request_at = now;
            total.counts.add(&sample.counts);
            total.counts.asset_successes = total.counts.asset_successes.saturating_add(asset_successes);

            for (endpoint, counts) in &sample.paths {
                self.paths.add(*endpoint, revision, counts);
            }
        }

        // A client error such as a 404 is more significant for a path that used to work.
        for request in sample.latest.iter_mut().filter(|request| request.is_client_error()) {
            request.earlier_successes = u32::try_from(self.paths.successes(request.endpoint())).unwrap_or(u32::MAX);
        }
        self.replicas.entry(replica.map(|(id, _)| id)).or_default().add(sample, now);
    }

    /// Removes expired data, and builds the service's entry for the report.
    fn refresh(&mut self, now: Timestamp) -> ServiceRequests {
        for replica in self.replicas.values_mut() {
            replica.refresh(now);
        }
        self.remove_unused_replicas(now);

        self.totals.retain(|_, total| now.since(total.last_request_at) < RETENTION);
        retain_newest(&mut self.totals, REVISIONS_MAX, |total| total.last_request_at);

        // While the last minute has requests, the entry changes with time alone, so every report refreshes it.
        let is_active = now.since(self.last_request_at) < MINUTE;
        self.refresh_at = if is_active { now } else { now + EXPIRY_INTERVAL };

        self.paths.advance(now);

        // The requests that reached no replica are reported separately, as `unserved`.
        let replicas = self.replicas.iter().filter_map(|(id, replica)| id.map(|id| (id, replica.recent.clone())));
        ServiceRequests {
            replicas: replicas.collect(),
            unserved: self.replicas.get(&None).map(|unserved| unserved.recent.clone()).unwrap_or_default(),
            totals: self.totals.iter().map(|(revision, total)| (*revision, total.counts.clone())).collect(),
            paths: self.paths.problems(),
            rejected_paths: self.paths.rejections(),
        }
    }

    /// Removes the idle replicas that have none of the service's latest requests.
    fn remove_unused_replicas(&mut self, now: Timestamp) {
        // The service's latest requests are the newest of all replicas together. If there are fewer than the limit, the
        // default time makes all of them needed.
        let requests = self.replicas.values().flat_map(|replica| &replica.recent.latest);
        let mut times: Vec<Timestamp> = requests.map(|request| request.at).collect();
        times.stable_sort_by_key(|at| Reverse(*at));
        let oldest_needed = times.get(LATEST_REQUESTS_MAX - 1).copied().unwrap_or_default();

        self.replicas.retain(|_, replica| {
            replica.last_request_at().is_some_and(|at| at >= oldest_needed || now.since(at) < REPLICA_IDLE_MAX)
        });
        retain_newest(&mut self.replicas, REPLICAS_MAX, |replica| replica.last_request_at().unwrap_or_default());
    }
}

impl ReplicaHistory {
    fn restore(mut recent: RecentRequests, to_own_time: &impl Fn(Timestamp) -> Timestamp) -> ReplicaHistory {
        for request in &mut recent.latest {
            request.at = to_own_time(request.at);
        }
        for since in [&mut recent.failing_since, &mut recent.slow_since, &mut recent.unsuccessful_since] {
            *since = since.map(to_own_time);
        }
        ReplicaHistory { samples: VecDeque::new(), recent }
    }

    fn add(&mut self, sample: SampledRequests, now: Timestamp) {
        // The samples that several workers took at the same time share one entry.
        match self.samples.back_mut() {
            Some((at, counts)) if *at == now => counts.add(&sample.counts),
            _ => self.samples.push_back((now, sample.counts)),
        }

        let latest = &mut self.recent.latest;
        latest.extend(sample.latest);
        latest.stable_sort_by_key(|request| request.at);
        latest.drain(..latest.len().saturating_sub(LATEST_REQUESTS_MAX));
    }

    /// Removes expired samples and requests, and updates `recent` from the remaining ones.
    fn refresh(&mut self, now: Timestamp) {
        self.samples.retain(|(at, _)| now.since(*at) < MINUTE);
        let mut last_minute = RequestCounts::default();
        for (_, counts) in &self.samples {
            last_minute.add(counts);
        }

        let recent = &mut self.recent;
        recent.latest.retain(|request| now.since(request.at) < RETENTION);

        // A series of failures or slow responses lasts while the latest requests or the last minute contain one. It
        // keeps its start time even after its first request has left both.
        let has_failures = last_minute.failures > 0;
        let has_slow = last_minute.waits.count_from(SLOW_WAIT_MIN) > 0;
        let first_failure = first_time(&recent.latest, RequestRecord::is_failure).or(has_failures.then_some(now));
        let first_slow = first_time(&recent.latest, RequestRecord::is_slow).or(has_slow.then_some(now));
        recent.failing_since = first_failure.map(|first| recent.failing_since.unwrap_or(first));
        recent.slow_since = first_slow.map(|first| recent.slow_since.unwrap_or(first));

        // `unsuccessful_since` is the time of the first request after the last success. If that success is no longer
        // among the latest requests, the time that was found earlier is kept.
        recent.unsuccessful_since = match recent.latest.iter().rposition(RequestRecord::is_success) {
            Some(success) => recent.latest.get(success + 1).map(|request| request.at),
            None => recent.unsuccessful_since.or(recent.latest.first().map(|request| request.at)),
        };
        recent.last_minute = last_minute;
    }

    fn last_request_at(&self) -> Option<Timestamp> {
        self.recent.latest.last().map(|request| request.at)
    }
}

fn first_time(requests: &[RequestRecord], matches: fn(&RequestRecord) -> bool) -> Option<Timestamp> {
    requests.iter().find(|request| matches(request)).map(|request| request.at)
}

/// Removes the least recently used entries beyond `count_max`.
fn retain_newest<K: Ord + Clone, V>(map: &mut SortedMap<K, V>, count_max: usize, used_at: impl Fn(&V) -> Timestamp) {
    if map.len() <= count_max {
        return;
    }

    let mut keys: Vec<(Timestamp, K)> = map.iter().map(|(key, value)| (used_at(value), key.clone())).collect();
    keys.stable_sort();
    for (_, key) in &keys[..keys.len() - count_max] {
        map.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use orca_model::report::requests::{RequestPath, RequestSample};

    use super::*;

    fn web() -> ServiceName {
        "shop/web".parse().unwrap()
    }

    /// A sample of one failed request. `number` is both the ID of the replica and its revision.
    fn failure(number: u64, path: &str, at: Timestamp) -> Vec<(SampleSource, SampledRequests)> {
        let path = RequestPath::new(path.as_bytes());
        let mut sample = RequestSample::default();
        sample.record(&RequestRecord { at, path, status: Some(500), ..RequestRecord::default() });

        let source = SampleSource { service: web(), replica: Some((ReplicaId(number), Revision(number))) };
        vec![(source, sample.take(at, at).unwrap())]
    }

    #[test]
    fn the_entry_of_an_idle_service_is_unchanged_until_it_expires() {
        let start = Timestamp(1000);
        let mut history = RequestHistory::default();
        let active = history.advance(failure(1, "/", start), start);
        assert_eq!(active[&web()].replicas[&ReplicaId(1)].last_minute.failures, 1);

        let idle = history.advance(Vec::new(), start + MINUTE);
        let replica = &idle[&web()].replicas[&ReplicaId(1)];
        assert_eq!((replica.last_minute.requests, replica.latest.len(), replica.failing_since), (0, 1, Some(start)));
        for minutes in [2, 30, 600] {
            assert!(history.advance(Vec::new(), start + minutes * MINUTE).is_shared_with(&idle));
        }
        assert!(history.advance(Vec::new(), start + RETENTION).is_empty());
    }

    #[test]
    fn the_next_process_continues_the_latest_requests_and_the_totals() {
        let start = Timestamp(1000);
        let reported = RequestHistory::default().advance(failure(1, "/", start), start);
        let stored = SortedMap::from([(web(), ServiceRequests::clone(&reported[&web()]))]);

        // The clock of the next process is one minute ahead, so the first failure moves to `start + MINUTE`. It stays
        // among the latest requests, but only the second one counts for the last minute.
        let now = start + 2 * MINUTE;
        let reported = RequestHistory::restore(stored, |at| at + MINUTE).advance(failure(1, "/", now), now);
        let replica = &reported[&web()].replicas[&ReplicaId(1)];
        assert_eq!((replica.latest.len(), replica.last_minute.requests), (2, 1));
        assert_eq!(replica.failing_since, Some(start + MINUTE));
        assert_eq!(reported[&web()].totals[&Revision(1)].failures, 2);
    }

    #[test]
    fn replicas_revisions_and_paths_are_bounded() {
        let mut history = RequestHistory::default();
        let mut reported = CowMap::default();
        // Every second, a new replica with a new revision fails. None is idle for long enough to be removed for that.
        for number in 1..=200 {
            let now = Timestamp(number * 1000);
            reported = history.advance(failure(number, "/cart", now), now);
        }

        let requests = &reported[&web()];
        assert_eq!((requests.replicas.len(), requests.totals.len()), (REPLICAS_MAX, REVISIONS_MAX));
        // The path fails in all 200 revisions, but only the newest few are reported.
        assert!(requests.paths.len() < 10 && requests.paths[0].revision == Revision(200));

        let json = serde_json::to_string(requests).unwrap();
        assert_eq!(serde_json::from_str::<ServiceRequests>(&json).unwrap(), **requests);
    }
}
