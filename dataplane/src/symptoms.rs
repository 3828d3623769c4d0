//! Counts the events from which problems are diagnosed, such as failed requests and names that did not resolve.
//!
//! Each event is an [`Observation`]. The node collects them in [`Observations`], and regularly adds that collection to
//! a [`Window`] as one *sample*. The window returns the [`Symptoms`] for the node's report: the count of each
//! observation in the last minute and in the last five minutes.
//!
//! Containers choose the names that they query, so the number of distinct observations is limited, and the excess is
//! counted as omitted.

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::report::symptoms::{ConnectResult, Count, Rejection, Symptoms, UpstreamResult};
use orca_model::time::Timestamp;

const SHORT_WINDOW: Duration = Duration::from_secs(60);
/// Long enough to bridge the restarts of a replica that fails as soon as it starts.
const LONG_WINDOW: Duration = Duration::from_secs(5 * 60);
/// The maximum number of distinct observations. Each takes about 1 KiB in a full window.
const DISTINCT_OBSERVATIONS_MAX: usize = 2048;
/// The maximum number of unresolved names per project, so that one project's random names do not displace other
/// observations.
const UNKNOWN_NAMES_MAX: usize = 16;

/// An event that a node counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Observation {
    Request(ServiceName),
    FailedRequest(ServiceName),
    /// A request for a service that the proxy ended with an error, for example at a rate limit or after a timeout.
    Rejected(ServiceName, Rejection),
    /// A request that the proxy refused, with the reason. It is not attributed to a service.
    Refused(String),
    /// A TCP connection to a service's name.
    ConnectionByName(ServiceName, ConnectResult),
    /// A TCP connection to one of a service's exposed ports.
    ConnectionByPort(ServiceName, ConnectResult),
    /// The project `caller` queried a service name that did not resolve.
    UnknownName {
        caller: Label,
        name: String,
    },
    /// The project `caller` tried to reach a service that it may not use.
    Denied {
        caller: Label,
        target: ServiceName,
    },
    /// A DNS query that was forwarded to the host's resolvers.
    UpstreamQuery(UpstreamResult),
    /// A period of the CPU scheduler in which the replica ran.
    CpuPeriod(ReplicaId),
    /// A period in which the replica reached its CPU limit.
    ThrottledPeriod(ReplicaId),
    OomKill(ReplicaId),
    /// Replaces an observation that would exceed a limit on distinct observations.
    Omitted,
}

/// The observations since the last sample.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observations(SortedMap<Observation, u64>);

/// The samples of the last five minutes.
#[derive(Debug)]
pub struct Window {
    started: Timestamp,
    /// For each observation, the time and the count of each sample that contained it, oldest first.
    samples: SortedMap<Observation, VecDeque<(Timestamp, u64)>>,
}

impl Observations {
    pub fn add(&mut self, observation: Observation, count: u64) {
        if count > 0 {
            let total = bounded_entry(&mut self.0, observation);
            *total = total.saturating_add(count);
        }
    }

    pub fn count(&self, observation: &Observation) -> u64 {
        self.0.get(observation).copied().unwrap_or(0)
    }
}

impl Window {
    pub fn new(now: Timestamp) -> Window {
        Window { started: now, samples: SortedMap::new() }
    }

    /// Discards the expired samples, adds `observations` as a new one, and returns the counts of the whole window. A
    /// replica is listed only if it was throttled or ran out of memory.
    pub fn advance(&mut self, observations: Observations, now: Timestamp) -> Symptoms {
        self.samples.retain(|_, samples| {
            samples.retain(|(at, _)| now.since(*at) < LONG_WINDOW);
            !samples.is_empty()
        });

        for (observation, count) in observations.0 {
            let samples = bounded_entry(&mut self.samples, observation);
            // All omitted observations share one entry, which may therefore already have a count for `now`.
            match samples.back_mut() {
                Some((at, total)) if *at == now => *total = total.saturating_add(count),
                _ => samples.push_back((now, count)),
            }
        }

        let mut symptoms =
            Symptoms { observed_secs: now.since(self.started).min(LONG_WINDOW).as_secs(), ..Symptoms::default() };
        for (observation, samples) in &self.samples {
            *count_mut(&mut symptoms, observation.clone()) = Count {
                last_minute: sum_within(samples, SHORT_WINDOW, now),
                last_5_minutes: sum_within(samples, LONG_WINDOW, now),
            };
        }

        // CPU periods are reported only for a replica that was throttled. Otherwise every container with a CPU limit
        // would change the report with each sample.
        for replica in symptoms.replicas.values_mut() {
            replica.throttling = replica.throttling.filter(|throttling| throttling.throttled != Count::default());
        }
        symptoms.replicas.retain(|_, replica| replica.throttling.is_some() || replica.oom_kills.is_some());
        symptoms
    }
}

/// The sum of the samples that are younger than `span`.
fn sum_within(samples: &VecDeque<(Timestamp, u64)>, span: Duration, now: Timestamp) -> u64 {
    let recent = samples.iter().filter(|(at, _)| now.since(*at) < span);
    recent.fold(0u64, |total, (_, count)| total.saturating_add(*count))
}

/// The value for an observation, which is inserted if it is missing. If a new observation would exceed a limit, returns
/// the value for [`Observation::Omitted`] instead.
fn bounded_entry<V: Default>(map: &mut SortedMap<Observation, V>, observation: Observation) -> &mut V {
    let fits = map.contains_key(&observation)
        || (map.len() < DISTINCT_OBSERVATIONS_MAX && is_within_name_limit(map, &observation));
    map.entry(if fits { observation } else { Observation::Omitted }).or_default()
}

/// Whether adding the observation keeps its project within [`UNKNOWN_NAMES_MAX`].
fn is_within_name_limit<V>(map: &SortedMap<Observation, V>, observation: &Observation) -> bool {
    let Observation::UnknownName { caller, .. } = observation else { return true };

    // The unknown names of one project are adjacent in the map, and the empty name sorts before all of them.
    let first = Observation::UnknownName { caller: caller.clone(), name: String::new() };
    let names = map
        .range(first..)
        .take_while(|(known, _)| matches!(known, Observation::UnknownName { caller: other, .. } if other == caller));
    names.count() < UNKNOWN_NAMES_MAX
}

/// The field of `symptoms` that counts this observation.
fn count_mut(symptoms: &mut Symptoms, observation: Observation) -> &mut Count {
    let Symptoms { services, refused, callers, upstream_dns, replicas, omitted, .. } = symptoms;
    match observation {
        Observation::Request(name) => &mut services.entry(name).or_default().requests,
        Observation::FailedRequest(name) => &mut services.entry(name).or_default().failures,
        Observation::Rejected(name, reason) => services.entry(name).or_default().rejections.entry(reason).or_default(),
        Observation::Refused(reason) => refused.entry(reason).or_default(),
        Observation::ConnectionByName(name, result) => {
            services.entry(name).or_default().by_name.entry(result).or_default()
        }
        Observation::ConnectionByPort(name, result) => {
            services.entry(name).or_default().by_port.entry(result).or_default()
        }
        Observation::UnknownName { caller, name } => {
            callers.entry(caller).or_default().unknown_names.entry(name).or_default()
        }
        Observation::Denied { caller, target } => callers.entry(caller).or_default().denied.entry(target).or_default(),
        Observation::UpstreamQuery(result) => upstream_dns.entry(result).or_default(),
        Observation::CpuPeriod(id) => &mut replicas.entry(id).or_default().throttling.get_or_insert_default().periods,
        Observation::ThrottledPeriod(id) => {
            &mut replicas.entry(id).or_default().throttling.get_or_insert_default().throttled
        }
        Observation::OomKill(id) => replicas.entry(id).or_default().oom_kills.get_or_insert_default(),
        Observation::Omitted => omitted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(counts: impl IntoIterator<Item = (Observation, u64)>) -> Observations {
        let mut observations = Observations::default();
        for (observation, count) in counts {
            observations.add(observation, count);
        }
        observations
    }

    /// Records `count` failed requests at second `secs`. Returns the failures of the last minute and of the last five
    /// minutes, or `None` if the service has no symptoms.
    fn record_failures(window: &mut Window, count: u64, secs: u64) -> Option<(u64, u64)> {
        let web: ServiceName = "shop/web".parse().unwrap();
        let observations = sample([(Observation::FailedRequest(web.clone()), count)]);
        let symptoms = window.advance(observations, Timestamp(secs * 1000));
        symptoms.services.get(&web).map(|web| (web.failures.last_minute, web.failures.last_5_minutes))
    }

    fn unknown_name(caller: &Label, name: String) -> (Observation, u64) {
        (Observation::UnknownName { caller: caller.clone(), name }, 1)
    }

    #[test]
    fn a_symptom_clears_after_the_fault_stops() {
        let mut window = Window::new(Timestamp(0));
        assert_eq!(record_failures(&mut window, 7, 5), Some((7, 7)));
        assert_eq!(record_failures(&mut window, 2, 10), Some((9, 9)));

        // The 7 failures of second 5 leave the short window after 60 seconds.
        assert_eq!(record_failures(&mut window, 0, 65), Some((2, 9)));
        // They leave the long window after 300 seconds, and the other 2 follow 5 seconds later.
        assert_eq!(record_failures(&mut window, 0, 305), Some((0, 2)));
        assert_eq!(record_failures(&mut window, 0, 310), None);
    }

    #[test]
    fn random_names_of_one_project_do_not_displace_those_of_another() {
        let blog = Label::new("blog").unwrap();
        let shop = Label::new("shop").unwrap();
        let mut window = Window::new(Timestamp(0));
        window.advance(sample((0..100).map(|n| unknown_name(&blog, format!("a{n}")))), Timestamp(1));
        let later = sample([unknown_name(&blog, "b".to_owned()), unknown_name(&shop, "cahce".to_owned())]);

        let symptoms = window.advance(later, Timestamp(2));
        assert_eq!(symptoms.callers[&blog].unknown_names.len(), UNKNOWN_NAMES_MAX);
        assert_eq!(symptoms.callers[&shop].unknown_names["cahce"].last_minute, 1);
        // Of the 101 names of `blog`, all but the first 16 are omitted.
        assert_eq!(symptoms.omitted.last_minute, 85);
    }

    #[test]
    fn only_a_throttled_replica_reports_its_periods() {
        let busy = ReplicaId(1);
        let idle = ReplicaId(2);
        let periods = [
            (Observation::CpuPeriod(busy), 50),
            (Observation::ThrottledPeriod(busy), 40),
            (Observation::CpuPeriod(idle), 3),
        ];

        let symptoms = Window::new(Timestamp(0)).advance(sample(periods), Timestamp(1));
        let throttling = symptoms.replicas[&busy].throttling.unwrap();
        assert_eq!((throttling.throttled.last_minute, throttling.periods.last_minute), (40, 50));
        assert!(!symptoms.replicas.contains_key(&idle));
    }
}
