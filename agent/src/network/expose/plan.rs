//! Decides how much of a port's traffic the kernel may forward. A client that it does not forward reaches the userspace
//! forwarder.

use std::ops::RangeInclusive;

use orca_dataplane::l4;
use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::route::{Backend, BackendLocation, Exposed, Tables};
use orca_model::spec::ExposedPort;

/// The kernel's part in serving a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forwarding {
    /// New clients go to local replicas, or to `nodes` while there is none.
    LocalFirst { nodes: Vec<l4::Node> },
    /// New clients go to local replicas, or to the forwarder while there is none.
    LocalOnly { reason: String },
    /// A canary runs. New clients are divided among local replicas and `nodes` by weight.
    Weighted { nodes: Vec<l4::Node> },
    /// A canary runs whose weights the kernel cannot keep. Open connections continue, and new clients go to the forwarder.
    OpenConnectionsOnly { reason: String },
    /// All clients go to the forwarder. The kernel only drops packets.
    LimitsOnly { reason: String },
}

impl Forwarding {
    /// `ephemeral_ports` are the source ports of the host's own connections.
    pub fn plan(
        tables: &Tables,
        port: ExposedPort,
        exposed: &Exposed,
        ephemeral_ports: &RangeInclusive<u16>,
    ) -> Forwarding {
        // A response to an outgoing connection would look like a client's packet.
        if ephemeral_ports.contains(&port.number.get()) {
            let reason = format!(
                "the port is in net.ipv4.ip_local_port_range ({}-{}); expose a port outside that range",
                ephemeral_ports.start(),
                ephemeral_ports.end()
            );
            return Forwarding::LimitsOnly { reason };
        }

        if tables.needs_proxy_header(port) {
            return Forwarding::LimitsOnly { reason: "the kernel cannot send a PROXY header".to_owned() };
        }

        if tables.services.get(&exposed.service).is_some_and(|upstream| upstream.endpoint.can_sleep) {
            return Forwarding::LimitsOnly { reason: "`sleep_after` needs a count of all connections".to_owned() };
        }

        let backends = tables.services.get(&exposed.service).map_or(&[][..], |upstream| &upstream.backends);
        let weights = node_weights(backends);
        let nodes: Vec<l4::Node> = weights
            .iter()
            // A router forwards only the ports that its owner has configured.
            .filter(|(id, _)| !tables.nat_peers.contains_key(id))
            .filter_map(|(id, weight)| {
                let address =
                    tables.mesh_peers.get(id).filter(|_| !exposed.closed_on.contains(id))?.ip().to_canonical();
                Some(l4::Node { id: id.0, address, weight: *weight })
            })
            .collect();
        let restriction = relay_restriction(tables, exposed, ephemeral_ports);

        // Outside a canary all weights are 1.
        if backends.iter().all(|backend| backend.weight <= 1) {
            return match restriction {
                Some(reason) => Forwarding::LocalOnly { reason },
                None => Forwarding::LocalFirst { nodes },
            };
        }

        match restriction.filter(|_| !weights.is_empty()) {
            Some(reason) => Forwarding::without_weights(&reason),
            None if weights.keys().any(|id| tables.nat_peers.contains_key(id)) => {
                Forwarding::without_weights("NAT separates this node from another node with a replica")
            }
            None if nodes.len() < weights.len() => {
                Forwarding::without_weights("another node with a replica has not opened the port")
            }
            // Containers have IPv4 addresses, and the kernel does not translate between IP versions.
            None if nodes.iter().any(|node| node.address.is_ipv6()) => {
                Forwarding::without_weights("another node with a replica has an IPv6 address")
            }
            None => Forwarding::Weighted { nodes },
        }
    }

    /// The plan for a canary of which the kernel cannot reach every replica.
    pub fn without_weights(cause: &str) -> Forwarding {
        let reason = format!("the kernel cannot keep the weights of the running canary: {cause}");
        Forwarding::OpenConnectionsOnly { reason }
    }

    /// Why clients reach the forwarder, if that follows from this plan.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Forwarding::LocalFirst { .. } | Forwarding::Weighted { .. } => None,
            Forwarding::LocalOnly { reason }
            | Forwarding::OpenConnectionsOnly { reason }
            | Forwarding::LimitsOnly { reason } => Some(reason),
        }
    }
}

/// The total weight of the ready replicas on each other node.
fn node_weights(backends: &[Backend]) -> SortedMap<NodeId, u16> {
    let mut weights: SortedMap<NodeId, u16> = SortedMap::new();
    for backend in backends {
        if let BackendLocation::Remote(node) = backend.location {
            let weight = weights.entry(node).or_default();
            *weight = weight.saturating_add(backend.weight);
        }
    }
    weights
}

/// Why the kernel may not relay the port's clients to other nodes.
fn relay_restriction(tables: &Tables, exposed: &Exposed, ephemeral_ports: &RangeInclusive<u16>) -> Option<String> {
    if tables.services.get(&exposed.service).is_some_and(|upstream| upstream.has_standby) {
        return Some(
            "the kernel could not reset a relayed connection when the standby replaces the primary".to_owned(),
        );
    }

    // The other node could not check whether the client is allowed.
    if !exposed.exposure.from.is_empty() {
        return Some("a port with `from` is not relayed to other nodes".to_owned());
    }

    let relay_ports = l4::RELAY_PORTS;
    (*ephemeral_ports.start() < relay_ports.end && *ephemeral_ports.end() >= relay_ports.start).then(|| {
        format!(
            "net.ipv4.ip_local_port_range overlaps the source ports of relayed connections; start it at {} or higher",
            relay_ports.end
        )
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use orca_model::id::ServiceName;
    use orca_model::network::nat::NatPeer;
    use orca_model::spec::{Exposure, Transport};

    use super::*;
    use crate::testing::upstream;

    const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

    /// Replicas with their weights. Node 1 is this node.
    fn tables(replicas: &[(u8, u16)]) -> Tables {
        let mut upstream = upstream(Default::default(), &replicas.iter().map(backend_location).collect::<Vec<_>>());
        for (backend, (_, weight)) in Arc::make_mut(&mut upstream).backends.iter_mut().zip(replicas) {
            backend.weight = *weight;
        }

        let service: ServiceName = "shop/db".parse().unwrap();
        let port = ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp };
        let exposure =
            Exposure { to: port.number, from: Default::default(), proxy_protocol: false, limits: Default::default() };
        Tables {
            services: [(service.clone(), upstream)].into(),
            exposed: [(port, Exposed::new(service, exposure))].into(),
            mesh_peers: [2, 3].map(|id: u8| (NodeId(id.into()), SocketAddr::from(([10, 0, 0, id], 6882)))).into(),
            ..Tables::default()
        }
    }

    fn backend_location((node, _): &(u8, u16)) -> BackendLocation {
        match node {
            1 => BackendLocation::Local(([172, 18, 0, 2], 80).into()),
            _ => BackendLocation::Remote(NodeId(u64::from(*node))),
        }
    }

    fn exposed(tables: &mut Tables) -> &mut Exposed {
        tables.exposed.values_mut().next().unwrap()
    }

    fn plan(tables: &Tables, ephemeral_ports: RangeInclusive<u16>) -> Forwarding {
        let (port, exposed) = tables.exposed.first_key_value().unwrap();
        Forwarding::plan(tables, *port, exposed, &ephemeral_ports)
    }

    fn node(id: u8, weight: u16) -> l4::Node {
        l4::Node { id: id.into(), address: [10, 0, 0, id].into(), weight }
    }

    fn plan_for(replicas: &[(u8, u16)]) -> Forwarding {
        plan(&tables(replicas), EPHEMERAL_PORTS)
    }

    #[test]
    fn other_nodes_get_their_share_only_during_a_canary() {
        assert_eq!(plan_for(&[(1, 1), (2, 1), (2, 1)]), Forwarding::LocalFirst { nodes: vec![node(2, 2)] });
        assert_eq!(
            plan_for(&[(1, 400), (2, 400), (2, 100), (3, 100)]),
            Forwarding::Weighted { nodes: vec![node(2, 500), node(3, 100)] }
        );
        // A canary of 50 % can have equal weights.
        assert_eq!(plan_for(&[(1, 500), (2, 500)]), Forwarding::Weighted { nodes: vec![node(2, 500)] });
    }

    #[test]
    fn the_kernel_relays_no_client_across_nat() {
        let peer = NatPeer { public_address: ([192, 0, 2, 2], 6882).into(), relays: Vec::new() };
        let mut steady = tables(&[(2, 1), (3, 1)]);
        steady.nat_peers.insert(NodeId(2), peer.clone());
        assert_eq!(plan(&steady, EPHEMERAL_PORTS), Forwarding::LocalFirst { nodes: vec![node(3, 1)] });

        let mut canary = canary_tables();
        canary.nat_peers.insert(NodeId(2), peer);
        assert!(plan(&canary, EPHEMERAL_PORTS).reason().unwrap().contains("NAT separates"));
    }

    #[test]
    fn the_kernel_relays_no_client_to_a_primary_that_has_a_standby() {
        let mut tables = tables(&[(2, 1)]);
        Arc::make_mut(tables.services.values_mut().next().unwrap()).has_standby = true;
        assert!(matches!(plan(&tables, EPHEMERAL_PORTS), Forwarding::LocalOnly { .. }));
    }

    fn canary_tables() -> Tables {
        tables(&[(1, 800), (2, 200)])
    }

    #[test]
    fn a_canary_that_the_kernel_cannot_reach_moves_new_clients_to_the_forwarder() {
        let mut restricted = canary_tables();
        let mut closed = canary_tables();
        let mut ipv6 = canary_tables();
        exposed(&mut restricted).exposure.from.insert("10.0.0.0/8".parse().unwrap());
        exposed(&mut closed).closed_on.insert(NodeId(2));
        ipv6.mesh_peers.insert(NodeId(2), "[2001:db8::2]:6882".parse().unwrap());

        for (tables, ephemeral_ports, cause) in [
            (restricted, EPHEMERAL_PORTS, "`from`"),
            (closed, EPHEMERAL_PORTS, "has not opened the port"),
            (ipv6, EPHEMERAL_PORTS, "IPv6"),
            (canary_tables(), 10_000..=60_999, "start it at 32768"),
        ] {
            let Forwarding::OpenConnectionsOnly { reason } = plan(&tables, ephemeral_ports) else { panic!("{cause}") };
            assert!(reason.contains("canary") && reason.contains(cause), "{reason}");
        }
    }

    fn plan_restricted(replicas: &[(u8, u16)]) -> Forwarding {
        let mut tables = tables(replicas);
        exposed(&mut tables).exposure.from.insert("10.0.0.0/8".parse().unwrap());
        plan(&tables, EPHEMERAL_PORTS)
    }

    #[test]
    fn a_port_with_a_source_allowlist_uses_ebpf_unless_it_needs_another_node() {
        assert!(matches!(plan_restricted(&[(1, 1), (2, 1)]), Forwarding::LocalOnly { .. }));
        assert_eq!(plan_restricted(&[(1, 800), (1, 200)]), Forwarding::Weighted { nodes: Vec::new() });
    }

    #[test]
    fn the_kernel_only_limits_ephemeral_ports_and_ports_with_a_proxy_header() {
        let mut tables = tables(&[(1, 1)]);
        assert!(matches!(plan(&tables, 1024..=60_999), Forwarding::LimitsOnly { .. }));
        exposed(&mut tables).exposure.proxy_protocol = true;
        assert!(matches!(plan(&tables, EPHEMERAL_PORTS), Forwarding::LimitsOnly { .. }));
    }
}
