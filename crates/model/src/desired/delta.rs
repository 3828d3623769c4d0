//! The delta between two consecutive desired states of a node. Typically one of hundreds of services changes, in
//! several steps; without deltas, each step would serialize, send, parse and checkpoint all the others.
//!
//! A delta is valid only against the desired state that it names as its base.

use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::{DesiredReplica, DesiredState, LogDestinations};
use crate::certificate::{Challenge, KeyName};
use crate::collections::{SortedMap, SortedSet};
use crate::domain::tables::{DomainCertificate, DomainTables};
use crate::id::{DesiredStateVersion, Generation, NodeId, ReplicaId, ServiceName};
use crate::network::nat::NatPeer;
use crate::network::overlay::Overlay;
use crate::network::xdp::XdpMode;
use crate::route::{Certificates, Exposed, Ingress, RouteKey, Tables, Upstream};
use crate::secret::{NodeSealedValue, SecretName};
use crate::shared::chunked::ChunkedMap;
use crate::spec::ExposedPort;
use crate::volume::scan::DesiredVolumes;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DesiredStateDelta {
    /// The desired state that it is to be applied to.
    pub from: DesiredStateVersion,
    pub number: DesiredStateVersion,
    pub generation: Generation,
    /// The new `number` and `generation` of the routing tables.
    pub tables: (DesiredStateVersion, Generation),
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub replicas: MapDelta<ReplicaId, Arc<DesiredReplica>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub routes: MapDelta<RouteKey, ServiceName>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub services: MapDelta<ServiceName, Arc<Upstream>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub secrets: MapDelta<SecretName, NodeSealedValue>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub keys: MapDelta<KeyName, NodeSealedValue>,
    /// All certificates except those of attached domains, if any has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<Certificates>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains: Option<Box<DomainsDelta>>,
    /// All peers, if any has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "neighbours")]
    pub mesh_peers: Option<SortedMap<NodeId, SocketAddr>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub nat_peers: MapDelta<NodeId, NatPeer>,
    /// Present if it has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<Ipv4Net>,
    /// Present if it has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub xdp: Option<XdpMode>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub exposed: MapDelta<ExposedPort, Exposed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<Replacement<Arc<Overlay>>>,
    #[serde(default, skip_serializing_if = "MapDelta::is_empty")]
    pub aliases: MapDelta<ServiceName, ServiceName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_connections_per_second: Option<Replacement<u32>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Replacement<Arc<Ingress>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_nodes: Option<SortedSet<NodeId>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "forwarding")]
    pub log_destinations: Option<LogDestinations>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_outbound: Option<SortedSet<IpNet>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<DesiredVolumes>,
}

/// The delta between two [`DomainTables`]. The previous release lacks it, and never has attached domains.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DomainsDelta {
    pub services: MapDelta<String, SortedSet<ServiceName>>,
    pub paths: MapDelta<ServiceName, Vec<String>>,
    pub certificates: MapDelta<String, DomainCertificate>,
    pub intermediates: MapDelta<u32, String>,
    /// Replaces [`DesiredStateDelta::certificates`] if only the challenges have changed, as they do for each order.
    pub challenges: Option<SortedMap<String, Challenge>>,
}

/// The new value of an optional field. JSON cannot distinguish the two empty cases of a nested `Option`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement<T> {
    pub value: Option<T>,
}

/// The delta between two versions of a map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "K: Ord + Serialize, V: Serialize",
    deserialize = "K: Ord + Deserialize<'de>, V: Deserialize<'de>"
))]
pub struct MapDelta<K, V> {
    /// The added and changed entries.
    #[serde(default = "SortedMap::new", skip_serializing_if = "SortedMap::is_empty")]
    pub set: SortedMap<K, V>,
    /// The keys of the removed entries.
    #[serde(rename = "gone", default = "SortedSet::new", skip_serializing_if = "SortedSet::is_empty")]
    pub removed: SortedSet<K>,
}

impl DesiredStateDelta {
    pub fn between(before: &DesiredState, after: &DesiredState) -> DesiredStateDelta {
        let DesiredState {
            number,
            generation,
            replicas,
            tables,
            secrets,
            keys,
            log_destinations,
            allow_outbound,
            volumes,
        } = after;
        let Tables {
            number: tables_number,
            generation: tables_generation,
            routes,
            services,
            certificates,
            domains,
            mesh_peers,
            nat_peers,
            service_cidr,
            xdp,
            exposed,
            overlay,
            aliases,
            http_connections_per_second,
            ingress,
            dead_nodes,
        } = tables;

        let mut domains_delta = DomainsDelta::between(&before.tables.domains, domains);
        let mut changed_certificates = (before.tables.certificates != *certificates).then(|| certificates.clone());
        let has_same_chains = |changed: &mut Certificates| {
            Certificates { challenges: changed.challenges.clone(), ..before.tables.certificates.clone() } == *changed
        };
        if !domains.is_empty() {
            domains_delta.challenges = changed_certificates.take_if(has_same_chains).map(|changed| changed.challenges);
        }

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
            certificates: changed_certificates,
            domains: (domains_delta != DomainsDelta::default()).then(|| Box::new(domains_delta)),
            mesh_peers: (before.tables.mesh_peers != *mesh_peers).then(|| mesh_peers.clone()),
            nat_peers: MapDelta::between(&before.tables.nat_peers, nat_peers),
            // `service_cidr` is never removed, because a leader that supports it always sends it.
            service_cidr: service_cidr.filter(|_| before.tables.service_cidr != *service_cidr),
            xdp: (before.tables.xdp != *xdp).then_some(*xdp),
            exposed: MapDelta::between(&before.tables.exposed, exposed),
            overlay: Replacement::between(&before.tables.overlay, overlay),
            aliases: MapDelta::between(&before.tables.aliases, aliases),
            http_connections_per_second: Replacement::between(
                &before.tables.http_connections_per_second,
                http_connections_per_second,
            ),
            ingress: Replacement::between(&before.tables.ingress, ingress),
            dead_nodes: (before.tables.dead_nodes != *dead_nodes).then(|| dead_nodes.clone()),
            log_destinations: (before.log_destinations != *log_destinations).then(|| log_destinations.clone()),
            allow_outbound: (before.allow_outbound != *allow_outbound).then(|| allow_outbound.clone()),
            volumes: (before.volumes != *volumes).then(|| volumes.clone()),
        }
    }

    /// Applies the delta. Returns false and changes nothing if `desired` is not its base.
    #[must_use]
    pub fn apply_to(self, desired: &mut DesiredState) -> bool {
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
            domains,
            mesh_peers,
            nat_peers,
            service_cidr,
            xdp,
            exposed,
            overlay,
            aliases,
            http_connections_per_second,
            ingress,
            dead_nodes,
            log_destinations,
            allow_outbound,
            volumes,
        } = self;

        if desired.number != from {
            return false;
        }

        desired.number = number;
        desired.generation = generation;
        (desired.tables.number, desired.tables.generation) = tables;

        replicas.apply_to(&mut desired.replicas);
        // Mutable access would copy the shared map.
        if !routes.is_empty() {
            routes.apply_to(&mut desired.tables.routes);
        }
        nat_peers.apply_to(&mut desired.tables.nat_peers);
        exposed.apply_to(&mut desired.tables.exposed);
        aliases.apply_to(&mut desired.tables.aliases);
        services.apply_to(&mut desired.tables.services);
        secrets.apply_to(&mut desired.secrets);
        keys.apply_to(&mut desired.keys);

        if let Some(certificates) = certificates {
            desired.tables.certificates = certificates;
        }
        if let Some(domains) = domains {
            domains.apply_to(&mut desired.tables);
        }
        if let Some(mesh_peers) = mesh_peers {
            desired.tables.mesh_peers = mesh_peers;
        }
        if let Some(log_destinations) = log_destinations {
            desired.log_destinations = log_destinations;
        }
        if let Some(allow_outbound) = allow_outbound {
            desired.allow_outbound = allow_outbound;
        }
        if let Some(volumes) = volumes {
            desired.volumes = volumes;
        }
        if let Some(xdp) = xdp {
            desired.tables.xdp = xdp;
        }
        if let Some(Replacement { value }) = overlay {
            desired.tables.overlay = value;
        }
        if let Some(dead_nodes) = dead_nodes {
            desired.tables.dead_nodes = dead_nodes;
        }
        if let Some(Replacement { value }) = ingress {
            desired.tables.ingress = value;
        }
        if let Some(Replacement { value }) = http_connections_per_second {
            desired.tables.http_connections_per_second = value;
        }
        if service_cidr.is_some() {
            desired.tables.service_cidr = service_cidr;
        }

        true
    }
}

impl DomainsDelta {
    fn between(before: &DomainTables, after: &DomainTables) -> DomainsDelta {
        let DomainTables { services, paths, certificates, intermediates } = after;
        DomainsDelta {
            services: MapDelta::between_chunked(&before.services, services),
            paths: MapDelta::between(&before.paths, paths),
            certificates: MapDelta::between_chunked(&before.certificates, certificates),
            intermediates: MapDelta::between(&before.intermediates, intermediates),
            challenges: None,
        }
    }

    fn apply_to(self, tables: &mut Tables) {
        let DomainsDelta { services, paths, certificates, intermediates, challenges } = self;
        services.apply_to_chunked(&mut tables.domains.services);
        paths.apply_to(&mut tables.domains.paths);
        certificates.apply_to_chunked(&mut tables.domains.certificates);
        intermediates.apply_to(&mut tables.domains.intermediates);
        if let Some(challenges) = challenges {
            tables.certificates.challenges = challenges;
        }
    }
}

impl<T: PartialEq + Clone> Replacement<T> {
    fn between(before: &Option<T>, after: &Option<T>) -> Option<Replacement<T>> {
        (before != after).then(|| Replacement { value: after.clone() })
    }
}

impl<K, V> Default for MapDelta<K, V> {
    fn default() -> MapDelta<K, V> {
        MapDelta { set: SortedMap::new(), removed: SortedSet::new() }
    }
}

impl<K, V> MapDelta<K, V> {
    fn is_empty(&self) -> bool {
        self.set.is_empty() && self.removed.is_empty()
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone> MapDelta<K, V> {
    fn between(before: &SortedMap<K, V>, after: &SortedMap<K, V>) -> MapDelta<K, V> {
        let mut delta = MapDelta::default();
        if std::ptr::eq(before, after) {
            return delta;
        }

        let mut before = before.iter().peekable();
        for (key, value) in after {
            while let Some((removed, _)) = before.next_if(|(old, _)| *old < key) {
                delta.removed.insert(removed.clone());
            }
            if before.next_if(|(old, _)| *old == key).is_none_or(|(_, old)| old != value) {
                delta.set.insert(key.clone(), value.clone());
            }
        }

        delta.removed.extend(before.map(|(removed, _)| removed.clone()));
        delta
    }

    fn between_chunked(before: &ChunkedMap<K, V>, after: &ChunkedMap<K, V>) -> MapDelta<K, V> {
        let mut delta = MapDelta::default();
        for key in after.unshared_keys(before) {
            match after.get(key) {
                Some(value) if before.get(key) == Some(value) => {}
                Some(value) => drop(delta.set.insert(key.clone(), value.clone())),
                None => drop(delta.removed.insert(key.clone())),
            }
        }
        delta
    }

    fn apply_to_chunked(self, map: &mut ChunkedMap<K, V>) {
        for (key, value) in self.set {
            map.insert(key, value);
        }
        for key in self.removed {
            map.remove(&key);
        }
    }

    fn apply_to(self, map: &mut SortedMap<K, V>) {
        map.extend(self.set);
        for key in self.removed {
            map.remove(&key);
        }
    }
}
