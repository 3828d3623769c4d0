//! The delta between two consecutive reports. On a node with hundreds of replicas, usually one or none has changed;
//! without deltas, all the others would be serialized, sent and parsed every second.
//!
//! A delta is valid only against its base report. A receiver without that report needs a complete one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{HostFacts, NodeReport, ReplicaReport};
use crate::collections::{SortedMap, SortedSet};
use crate::id::{DesiredStateVersion, Generation, ReplicaId, ServiceName};
use crate::report::disk::Consumer;
use crate::report::symptoms::Symptoms;
use crate::report::traffic::Traffic;
use crate::shared::{CowMap, changed_keys};
use crate::time::Timestamp;
use crate::volume::scan::VolumeReport;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReportDelta {
    pub at: Timestamp,
    /// The new and changed replica reports.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub replicas: SortedMap<ReplicaId, Arc<ReplicaReport>>,
    #[serde(rename = "replicas_gone", default, skip_serializing_if = "SortedSet::is_empty")]
    pub removed_replicas: SortedSet<ReplicaId>,
    pub acknowledged: (DesiredStateVersion, Generation),
    /// Has only the services that are new or whose counters changed. All other fields are complete.
    pub traffic: Traffic,
    #[serde(rename = "services_gone", default, skip_serializing_if = "SortedSet::is_empty")]
    pub removed_services: SortedSet<ServiceName>,
    /// Absent if the facts are unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<HostFacts>,
    /// Absent if the symptoms are unchanged. A node that has reported symptoms always reports them. `requests` has
    /// only the services that are new or have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symptoms: Option<Arc<Symptoms>>,
    /// The services that are no longer in the `requests` of the symptoms.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub expired_requests: SortedSet<ServiceName>,
    /// Absent if the volumes are unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<VolumeReport>,
    /// Absent if the sizes are unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_usage: Option<Arc<Vec<Consumer>>>,
}

impl ReportDelta {
    pub fn between(before: &NodeReport, after: &NodeReport) -> ReportDelta {
        let NodeReport { at, symptoms, replicas, acknowledged, traffic, facts, volumes, disk_usage } = after;
        let Traffic { at: counted_at, started, gaps, services, in_flight, demand, defects, refused } = traffic;
        let (replicas, removed_replicas) = difference(&before.replicas, replicas);
        let (services, removed_services) = difference(&before.traffic.services, services);

        let mut symptoms = symptoms.clone().filter(|_| *symptoms != before.symptoms);
        let mut expired_requests = SortedSet::new();
        if let (Some(symptoms), Some(earlier)) = (&mut symptoms, &before.symptoms) {
            let (requests, expired) = difference(&earlier.requests, &symptoms.requests);
            Arc::make_mut(symptoms).requests = requests.into();
            expired_requests = expired;
        }

        ReportDelta {
            at: *at,
            replicas,
            removed_replicas,
            acknowledged: *acknowledged,
            symptoms,
            expired_requests,
            traffic: Traffic {
                at: *counted_at,
                started: *started,
                gaps: *gaps,
                services: services.into(),
                in_flight: in_flight.clone(),
                demand: demand.clone(),
                // These maps are sent in full, because they are small and empty on most nodes.
                defects: defects.clone(),
                refused: refused.clone(),
            },
            removed_services,
            facts: (*facts != before.facts).then(|| facts.clone()),
            volumes: (*volumes != before.volumes).then(|| volumes.clone()),
            disk_usage: (*disk_usage != before.disk_usage).then(|| disk_usage.clone()),
        }
    }

    /// Applies the delta to its base report.
    pub fn apply_to(self, report: &mut NodeReport) {
        let ReportDelta {
            at,
            mut symptoms,
            expired_requests,
            replicas,
            removed_replicas,
            acknowledged,
            traffic,
            removed_services,
            facts,
            volumes,
            disk_usage,
        } = self;
        report.at = at;
        report.acknowledged = acknowledged;
        if let (Some(symptoms), Some(earlier)) = (&mut symptoms, &report.symptoms) {
            let mut requests = earlier.requests.clone();
            update(&mut requests, &symptoms.requests, &expired_requests);
            Arc::make_mut(symptoms).requests = requests;
        }
        report.symptoms = symptoms.or(report.symptoms.take());
        update(&mut report.replicas, &replicas, &removed_replicas);

        let Traffic { at, started, gaps, services, in_flight, demand, defects, refused } = traffic;
        report.traffic = Traffic {
            at,
            started,
            gaps,
            in_flight,
            demand,
            defects,
            refused,
            services: std::mem::take(&mut report.traffic.services),
        };
        update(&mut report.traffic.services, &services, &removed_services);

        if let Some(volumes) = volumes {
            report.volumes = volumes;
        }
        if let Some(disk_usage) = disk_usage {
            report.disk_usage = disk_usage;
        }
        if let Some(facts) = facts {
            report.facts = facts;
        }
    }
}

/// The new and changed entries, and the removed keys.
fn difference<K: Ord + Clone, V: PartialEq + Clone>(
    before: &SortedMap<K, V>,
    after: &SortedMap<K, V>,
) -> (SortedMap<K, V>, SortedSet<K>) {
    let mut changed = SortedMap::new();
    let mut removed = SortedSet::new();
    for key in changed_keys(before, after) {
        match after.get(key) {
            Some(value) => _ = changed.insert(key.clone(), value.clone()),
            None => _ = removed.insert(key.clone()),
        }
    }
    (changed, removed)
}

/// Without a change, the map stays shared with the previous report.
fn update<K: Ord + Clone, V: Clone>(map: &mut CowMap<K, V>, changed: &SortedMap<K, V>, removed: &SortedSet<K>) {
    for (key, value) in changed {
        map.insert(key.clone(), value.clone());
    }
    for key in removed {
        map.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::id::Revision;
    use crate::report::replica::Phase;
    use crate::report::requests::{RequestCounts, ServiceRequests};
    use crate::report::traffic::{Counters, InFlight, ServiceTraffic};
    use crate::resource::Memory;

    fn report(restarts: u32) -> ReplicaReport {
        ReplicaReport {
            restarts,
            ..ReplicaReport::minimal("app/web".parse().unwrap(), Revision(1), Phase::Ready, Timestamp(1))
        }
    }

    fn service_traffic(requests: u64) -> ServiceTraffic {
        ServiceTraffic {
            revisions: SortedMap::from([(Revision(1), Counters { requests, ..Counters::default() })]),
            ..ServiceTraffic::default()
        }
    }

    fn symptoms(observed_secs: u64, services: &SortedMap<u8, u64>) -> Symptoms {
        let requests = services.iter().map(|(service, revision)| {
            let totals = SortedMap::from([(Revision(*revision), RequestCounts::default())]);
            (format!("app/s{service}").parse().unwrap(), Arc::new(ServiceRequests { totals, ..Default::default() }))
        });
        Symptoms { observed_secs, requests: requests.collect(), ..Symptoms::default() }
    }

    fn any_report() -> impl Strategy<Value = NodeReport> {
        let services = btree_map(0..4u8, 0..3u64, 0..4).prop_map(SortedMap::from_iter);
        let in_flight = btree_map(0..3u64, 0..3u32, 0..3);

        (any::<u64>(), btree_map(0..5u64, 0..3u32, 0..5), services, in_flight, 0..3u64).prop_map(
            |(at, replicas, services, in_flight, facts)| NodeReport {
                at: Timestamp(at),
                symptoms: Some(Arc::new(symptoms(facts, &services))),
                volumes: VolumeReport { unscanned: [ReplicaId(facts)].into(), ..VolumeReport::default() },
                replicas: replicas
                    .into_iter()
                    .map(|(id, restarts)| (ReplicaId(id), Arc::new(report(restarts))))
                    .collect(),
                acknowledged: (DesiredStateVersion { term: 1, count: at }, Generation(at)),
                traffic: Traffic {
                    at: Timestamp(at),
                    started: Timestamp(facts),
                    gaps: facts,
                    services: services
                        .into_iter()
                        .map(|(service, count)| {
                            (format!("app/s{service}").parse().unwrap(), Arc::new(service_traffic(count)))
                        })
                        .collect(),
                    in_flight: in_flight
                        .into_iter()
                        .map(|(id, requests)| (ReplicaId(id), InFlight { requests, ..InFlight::default() }))
                        .collect(),
                    ..Traffic::default()
                },
                facts: HostFacts { memory: Memory(facts), ..HostFacts::default() },
                disk_usage: Default::default(),
            },
        )
    }

    proptest! {
        #[test]
        fn applying_a_delta_to_its_base_gives_the_next_report(before in any_report(), after in any_report()) {
            let sent = serde_json::to_string(&ReportDelta::between(&before, &after)).unwrap();
            let delta: ReportDelta = serde_json::from_str(&sent).unwrap();
            let mut report = before;
            delta.apply_to(&mut report);
            prop_assert_eq!(report, after);
        }
    }

    #[test]
    fn the_delta_of_an_idle_node_is_small() {
        let replicas = (1..=500).map(|id| (ReplicaId(id), Arc::new(report(0)))).collect();
        let before = NodeReport { at: Timestamp(1_700_000_000_000), replicas, ..NodeReport::default() };
        let after = NodeReport { at: Timestamp(1_700_000_001_000), ..before.clone() };

        let delta = ReportDelta::between(&before, &after);
        assert_eq!((delta.replicas.len(), delta.facts.is_some()), (0, false));

        let mut updated = before.clone();
        delta.clone().apply_to(&mut updated);
        assert!(updated.replicas.is_shared_with(&before.replicas), "the receiver does not copy the replicas");
        assert!(serde_json::to_string(&delta).unwrap().len() < 200);
    }
}
