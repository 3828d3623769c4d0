//! The delta between two consecutive desired states of a node. Typically one of hundreds of services changes, in
//! several steps; without deltas, each step would serialize, send, parse and checkpoint all the others.
//!
//! A delta is valid only against the desired state that it names as its base.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::LogDestinations;
use super::DesiredState;
use super::DesiredReplica;
use crate::certificate::KeyName;
use crate::id::Generation;
use crate::id::DesiredStateVersion;
use crate::id::NodeId;
use crate::id::ReplicaId;
use crate::id::ServiceName;
use crate::route::{Certificates, Exposed, RouteKey, Tables, Upstream};
use crate::secret::{Sealed, SecretName};
use crate::spec::ExposedPort;
use crate::volume::scan::DesiredVolumes;
use crate::xdp::XdpMode;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DesiredStateDelta {
    /// The goal that it is to be applied to.
    pub from: DesiredStateVersion,
    pub number: DesiredStateVersion,
    pub generation: Generation,
    /// The numbers of the tables.
    pub tables: (DesiredStateVersion, Generation),
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub replicas: MapDelta<ReplicaId, Arc<DesiredReplica>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub routes: MapDelta<RouteKey, ServiceName>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub services: MapDelta<ServiceName, Arc<Upstream>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub secrets: MapDelta<SecretName, Sealed>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub keys: MapDelta<KeyName, Sealed>,
    /// All of them, if any is another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<Certificates>,
    /// The same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub neighbours: Option<BTreeMap<NodeId, SocketAddr>>,
    /// The same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<Ipv4Net>,
    /// Present if it has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub xdp: Option<XdpMode>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub exposed: MapDelta<ExposedPort, Exposed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<LogDestinations>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_outbound: Option<BTreeSet<IpNet>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<DesiredVolumes>,
}

/// The delta between two versions of a map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "K: Ord + Serialize, V: Serialize",
    deserialize = "K: Ord + Deserialize<'de>, V: Deserialize<'de>"
))]
pub struct MapDelta<K, V> {
    /// What is new or another than it was.
    #[serde(default = "BTreeMap::new", skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<K, V>,
    #[serde(default = "BTreeSet::new", skip_serializing_if = "BTreeSet::is_empty")]
    pub gone: BTreeSet<K>,
}

impl DesiredStateDelta {
    pub fn between(before: &DesiredState, after: &DesiredState) -> DesiredStateDelta {
        let DesiredState { number, generation, replicas, tables, secrets, keys, forwarding, allow_outbound, volumes } = after;
        let Tables {
            number: tables_number,
            generation: tables_generation,
            routes,
            services,
            certificates,
            neighbours,
            service_cidr,
            xdp,
            exposed,
        } = tables;
        DesiredStateDelta {
            from: before.number,
            number: *number,
            generation: *generation,
            tables: (*tables_number, *tables_generation),
            replicas: MapDelta::between(&before.replicas, replicas),
            routes: MapDelta::between(&before.tables.routes, routes),
            services: MapDelta::between(&before.tables.services, services),
            secrets: MapDelta::between(&before.secrets, secrets),
            keys: MapDelta::between(&before.keys, keys),
            certificates: (before.tables.certificates != *certificates).then(|| certificates.clone()),
            neighbours: (before.tables.neighbours != *neighbours).then(|| neighbours.clone()),
            // It never goes: leaders that know of it always say it.
            service_cidr: service_cidr.filter(|_| before.tables.service_cidr != *service_cidr),
            xdp: (before.tables.xdp != *xdp).then_some(*xdp),
            exposed: MapDelta::between(&before.tables.exposed, exposed),
            forwarding: (before.forwarding != *forwarding).then(|| forwarding.clone()),
            allow_outbound: (before.allow_outbound != *allow_outbound).then(|| allow_outbound.clone()),
            volumes: (before.volumes != *volumes).then(|| volumes.clone()),
        }
    }

    /// Makes the goal that came before into the one after. False, and nothing is changed, if it is not that one.
    #[must_use]
    pub fn apply_to(self, goal: &mut DesiredState) -> bool {
        let DesiredStateDelta {
            from,
            number,
            generation,
            tables,
            replicas,
            routes,
            services,
            secrets,
            keys,
            certificates,
            neighbours,
            service_cidr,
            xdp,
            exposed,
            forwarding,
            allow_outbound,
            volumes,
        } = self;
        if goal.number != from {
            return false;
        }
        goal.number = number;
        goal.generation = generation;
        (goal.tables.number, goal.tables.generation) = tables;
        replicas.apply_to(&mut goal.replicas);
        routes.apply_to(&mut goal.tables.routes);
        exposed.apply_to(&mut goal.tables.exposed);
        services.apply_to(&mut goal.tables.services);
        secrets.apply_to(&mut goal.secrets);
        keys.apply_to(&mut goal.keys);
        if let Some(certificates) = certificates {
            goal.tables.certificates = certificates;
        }
        if let Some(neighbours) = neighbours {
            goal.tables.neighbours = neighbours;
        }
        if let Some(forwarding) = forwarding {
            goal.forwarding = forwarding;
        }
        if let Some(allow_outbound) = allow_outbound {
            goal.allow_outbound = allow_outbound;
        }
        if let Some(volumes) = volumes {
            goal.volumes = volumes;
        }
        if let Some(xdp) = xdp {
            goal.tables.xdp = xdp;
        }
        if service_cidr.is_some() {
            goal.tables.service_cidr = service_cidr;
        }
        true
    }
}

impl<K, V> Default for MapDelta<K, V> {
    fn default() -> MapDelta<K, V> {
        MapDelta { set: BTreeMap::new(), gone: BTreeSet::new() }
    }
}

impl<K, V> MapDelta<K, V> {
    fn is_empty(&self) -> bool {
        self.set.is_empty() && self.gone.is_empty()
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone> MapDelta<K, V> {
    fn between(before: &BTreeMap<K, V>, after: &BTreeMap<K, V>) -> MapDelta<K, V> {
        let other = after.iter().filter(|(key, value)| before.get(*key) != Some(*value));
        let gone = before.keys().filter(|key| !after.contains_key(*key));
        MapDelta {
            set: other.map(|(key, value)| (key.clone(), value.clone())).collect(),
            gone: gone.cloned().collect(),
        }
    }

    fn apply_to(self, map: &mut BTreeMap<K, V>) {
        map.extend(self.set);
        for key in self.gone {
            map.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::goal::tests::record;
    use crate::goal::DesiredPhase;
    use crate::goal::replica_goal;
    use crate::id::Revision;
    use crate::route::Absence;
    use crate::secret::Opaque;
    use crate::spec::{Exposure, Transport};

    fn part(revision: u64) -> Arc<DesiredReplica> {
        let (service, record) = ("app/web".parse().unwrap(), record(""));
        let part = replica_goal(&service, Revision(revision), DesiredPhase::Run, &record, &record, |_| None, BTreeMap::new());
        Arc::new(part)
    }

    fn upstream(seconds: u64) -> Upstream {
        Upstream {
            backends: vec![],
            absence: Absence::Starting,
            response_timeout: Duration::from_secs(seconds),
            response_head_max: None,
            measured: false,
            rewrites: Default::default(),
            edge: Default::default(),
            secrets: Default::default(),
            module: true,
            hold: None,
            leaving: BTreeMap::new(),
            endpoint: Default::default(),
        }
    }

    fn goal() -> impl Strategy<Value = DesiredState> {
        let name = |service: u8| -> ServiceName { format!("app/s{service}").parse().unwrap() };
        let small = || btree_map(0..5u8, 0..3u8, 0..5);
        (any::<(u64, u64, u64)>(), small(), small(), small(), small()).prop_map(
            move |((count, generation, tables), replicas, routes, services, secrets)| DesiredState {
                number: DesiredStateVersion { term: 1, count },
                generation: Generation(generation),
                volumes: DesiredVolumes { rescan: [(ReplicaId(tables), Revision(1))].into(), copies: Vec::new() },
                replicas: replicas.into_iter().map(|(id, at)| (ReplicaId(id.into()), part(at.into()))).collect(),
                tables: Tables {
                    number: DesiredStateVersion { term: 1, count: tables },
                    generation: Generation(tables),
                    routes: (routes.into_iter())
                        .map(|(path, service)| (RouteKey::try_from(format!("a.test/{path}")).unwrap(), name(service)))
                        .collect(),
                    services: services
                        .into_iter()
                        .map(|(at, seconds)| (name(at), Arc::new(upstream(seconds.into()))))
                        .collect(),
                    certificates: Certificates {
                        chains: secrets.iter().map(|(at, value)| (format!("{at}.test"), value.to_string())).collect(),
                        ..Certificates::default()
                    },
                    neighbours: (secrets.iter())
                        .map(|(id, port)| (NodeId(u64::from(*id)), ([10, 0, 0, *id], u16::from(*port)).into()))
                        .collect(),
                    service_cidr: Ipv4Net::new([10, (tables % 3) as u8, 0, 0].into(), 16).ok(),
                    xdp: XdpMode::ALL[secrets.len() % 3],
                    exposed: (secrets.iter())
                        .filter_map(|(at, value)| {
                            let exposure = Exposure {
                                to: u16::from(*value).try_into().ok()?,
                                from: [].into(),
                                proxy_protocol: false,
                                limits: Default::default(),
                            };
                            let port =
                                ExposedPort { number: u16::from(*at).try_into().ok()?, transport: Transport::Udp };
                            Some((port, Exposed::new(name(*at), exposure)))
                        })
                        .collect(),
                },
                keys: (secrets.iter())
                    .map(|(at, value)| (KeyName::Host(format!("{at}.test")), Sealed(Opaque(vec![*value]))))
                    .collect(),
                forwarding: LogDestinations { node: format!("n{}", generation % 3), ..LogDestinations::default() },
                allow_outbound: (0..generation % 3).map(|at| format!("10.{at}.0.0/16").parse().unwrap()).collect(),
                secrets: (secrets.into_iter())
                    .map(|(at, value)| (format!("S{at}").parse().unwrap(), Sealed(Opaque(vec![value]))))
                    .collect(),
            },
        )
    }

    proptest! {
        #[test]
        fn a_goal_and_what_changed_after_it_are_the_next_goal(before in goal(), after in goal()) {
            let sent = serde_json::to_string(&DesiredStateDelta::between(&before, &after)).unwrap();
            let changes: DesiredStateDelta = serde_json::from_str(&sent).unwrap();
            let mut goal = before;
            prop_assert!(changes.apply_to(&mut goal));
            prop_assert_eq!(goal, after);
        }

        #[test]
        fn changes_of_another_goal_change_nothing(before in goal(), after in goal(), other in goal()) {
            prop_assume!(other.number != before.number);
            let mut goal = other.clone();
            prop_assert!(!DesiredStateDelta::between(&before, &after).apply_to(&mut goal));
            prop_assert_eq!(goal, other);
        }
    }

    #[test]
    fn one_replica_among_hundreds_is_told_in_a_few_hundred_bytes() {
        let replicas = (1..=500).map(|id| (ReplicaId(id), part(1))).collect();
        let before = DesiredState { replicas, ..DesiredState::default() };
        let mut after = DesiredState { number: DesiredStateVersion { term: 1, count: 1 }, ..before.clone() };
        after.replicas.insert(ReplicaId(501), part(2));
        let told = serde_json::to_string(&DesiredStateDelta::between(&before, &after)).unwrap();
        assert!(told.len() < 2_000, "{}", told.len());
    }
}
