//! Derives the requests of an interval from the cumulative counters of one proxy. Each proxy is followed separately,
//! because a restart resets only its own counters.

use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::report::traffic::{HISTOGRAM_BUCKETS, Histogram, ServiceTraffic, Traffic};
use orca_model::time::Timestamp;

/// A proxy's counters at the last sample. Keeping its report would take several times as much memory.
#[derive(Debug)]
pub(super) struct ProxyCounters {
    started: Timestamp,
    services: SortedMap<ServiceName, ServiceCounters>,
}

#[derive(Debug, Default)]
struct ServiceCounters {
    requests: u64,
    failures: u64,
    /// The low 32 bits of each bucket, which determine its increase in one interval.
    latency: Box<[u32]>,
}

/// The requests of one interval.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub count: u64,
    pub failures: u64,
    pub latency: Histogram,
}

impl ProxyCounters {
    pub fn of(traffic: &Traffic) -> ProxyCounters {
        let services = traffic.services.iter().map(|(name, service)| (name.clone(), ServiceCounters::of(service)));
        ProxyCounters { started: traffic.started, services: services.collect() }
    }

    /// Returns the requests since the last call. `exited_proxies` has the final counters of the node's earlier
    /// processes.
    pub fn advance<'a>(
        &mut self,
        mut exited_proxies: impl Iterator<Item = &'a Traffic>,
        current: &'a Traffic,
    ) -> Vec<(&'a ServiceName, Requests)> {
        let mut increases = Vec::new();
        if current.started != self.started {
            if let Some(last) = exited_proxies.find(|traffic| traffic.started == self.started) {
                increases = self.increases(last);
            }
            *self = ProxyCounters { started: current.started, services: SortedMap::new() };
        }
        increases.extend(self.increases(current));
        increases
    }

    fn increases<'a>(&mut self, traffic: &'a Traffic) -> Vec<(&'a ServiceName, Requests)> {
        self.services.retain(|name, _| traffic.services.contains_key(name));
        let mut increases = Vec::new();
        for (name, service) in &traffic.services {
            let before = self.services.entry(name.clone()).or_default();
            // Most services are idle most of the time.
            if request_count(service) != before.requests {
                let latest = ServiceCounters::of(service);
                increases.push((name, latest.since(before)));
                *before = latest;
            }
        }
        increases
    }
}

impl ServiceCounters {
    fn of(traffic: &ServiceTraffic) -> ServiceCounters {
        let total = traffic.total();
        let latency = total.latency.counts().iter().take(HISTOGRAM_BUCKETS).map(|count| *count as u32).collect();
        ServiceCounters { requests: total.requests, failures: total.failures(), latency }
    }

    /// Counters decrease if a process is killed during a handover. The increase is then too low, but never negative.
    fn since(&self, before: &ServiceCounters) -> Requests {
        let count = self.requests.saturating_sub(before.requests);
        let earlier = before.latency.iter().copied().chain(std::iter::repeat(0));
        let increases =
            self.latency.iter().zip(earlier).map(|(latest, earlier)| latest.wrapping_sub(earlier).cast_signed());
        let buckets = increases.map(|increase| u64::try_from(increase).unwrap_or(0).min(count));
        Requests {
            count,
            failures: self.failures.saturating_sub(before.failures).min(count),
            latency: Histogram::from_counts(buckets.collect()),
        }
    }
}

impl Requests {
    pub fn add(&mut self, other: &Requests) {
        self.count = self.count.saturating_add(other.count);
        self.failures = self.failures.saturating_add(other.failures);
        self.latency.add(&other.latency);
    }
}

fn request_count(traffic: &ServiceTraffic) -> u64 {
    let all = traffic.revisions.values().chain([&traffic.retired, &traffic.unserved]);
    all.map(|counters| counters.requests).fold(0, u64::saturating_add)
}
