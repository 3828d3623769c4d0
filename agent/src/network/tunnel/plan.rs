//! Selects the peers of the tunnel, and explains the path to each node. This module performs no I/O.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use orca_dataplane::tunnel::Peer;
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredPhase, DesiredState};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::network::overlay::{Overlay, TunnelKind};
use orca_model::report::network::{PeerPath, PeerPathKind};
use orca_model::report::peers::{LinkStatus, PeerLink};
use orca_model::spec::Transport;

use super::path::PathState;
use super::store::KnownPeers;

const NO_OWN_BLOCK: &str = "this node has no block of container addresses; upgrade all nodes, and check that \
                            `container_cidr` in cluster.toml has a /16 for each";
const NO_PEER_BLOCK: &str = "the peer has no block of container addresses; check that `container_cidr` in cluster.toml \
                             has a /16 for each node";
const NO_PEER_KEY: &str = "the peer has not reported a tunnel key; run `orca dataplane` for its reason, or upgrade it";
const SAME_MACHINE: &str = "the peer runs on the same machine";

/// The part of a desired state that concerns the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredTunnel {
    pub overlay: Option<Arc<Overlay>>,
    /// The host address of each other node.
    pub addresses: SortedMap<NodeId, IpAddr>,
    /// The peers that NAT separates from this node.
    pub nat_peers: SortedMap<NodeId, NatAddresses>,
    /// The port of each local replica that other projects may call. Starting replicas are included, because another node
    /// may receive its tables first. Draining replicas are included, because they still have connections.
    pub internal_ports: SortedMap<ReplicaId, u16>,
    /// Whether other nodes would send traffic to a local replica through the tunnel.
    pub has_routed_replicas: bool,
    /// The service that exposes the tunnel's port. It takes precedence, because the mesh can replace the tunnel.
    pub port_owner: Option<ServiceName>,
}

/// The host addresses of a peer that NAT separates from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NatAddresses {
    /// The address at which the mesh reaches the peer without a relay.
    verified: Option<IpAddr>,
    public: IpAddr,
}

/// The other nodes, divided by whether the tunnel could reach them.
#[derive(Debug, Default)]
pub struct PeerPlan {
    pub eligible: SortedMap<NodeId, Peer>,
    /// The reason why each remaining node is not eligible.
    pub excluded: SortedMap<NodeId, &'static str>,
}

impl DesiredTunnel {
    pub fn from_state(desired: &DesiredState, links: &[PeerLink]) -> DesiredTunnel {
        let tables = &desired.tables;
        let addresses = tables.mesh_peers.iter().map(|(node, mesh)| (*node, mesh.ip().to_canonical())).collect();
        let Some(overlay) = &tables.overlay else { return DesiredTunnel { addresses, ..DesiredTunnel::default() } };

        let internal_ports = desired.replicas.iter().filter_map(|(id, replica)| {
            let is_internal = tables.services.get(&replica.service)?.endpoint.internal;
            (is_internal && replica.phase != DesiredPhase::RunOnce).then_some((*id, replica.port?))
        });

        let mut backends = tables.services.values().flat_map(|upstream| &upstream.backends);
        let has_routed_replicas = backends.any(|backend| {
matches!(backend.location.address(), Some(SocketAddr::V4(address)) if overlay.block.contains(address.ip()))
});

        let mut udp_ports = tables.exposed.iter().filter(|(port, _)| port.transport == Transport::Udp);
        let port_owner = udp_ports.find(|(port, _)| port.number.get() == overlay.port);
        let port_owner = port_owner.map(|(_, exposed)| exposed.service.clone());

        let overlay = Some(Arc::clone(overlay));
        let nat_peers = tables.nat_peers.iter().map(|(node, peer)| {
            (*node, NatAddresses { verified: verified_address(links, *node), public: peer.public_address.ip() })
        });
        DesiredTunnel {
            overlay,
            addresses,
            nat_peers: nat_peers.collect(),
            internal_ports: internal_ports.collect(),
            has_routed_replicas,
            port_owner,
        }
    }

    fn underlay(&self, node: NodeId, known_peers: &KnownPeers) -> Option<IpAddr> {
        let last_used = known_peers.get(&node).map(|peer| peer.underlay);
        // VXLAN is not encrypted, so it must not leave the network of the advertised addresses.
        let is_encrypted = self.overlay.as_ref().is_some_and(|overlay| overlay.kind == TunnelKind::Wireguard);

        match self.nat_peers.get(&node).filter(|_| is_encrypted) {
            Some(addresses) => addresses.verified.or(last_used).or(Some(addresses.public)),
            None => self.addresses.get(&node).copied().or(last_used),
        }
    }

    /// `is_local` tests whether an address belongs to this machine.
    pub fn peers(&self, known_peers: &KnownPeers, is_local: impl Fn(IpAddr) -> bool) -> PeerPlan {
        let reason = if self.overlay.is_some() { NO_PEER_BLOCK } else { NO_OWN_BLOCK };
        let excluded = self.addresses.keys().map(|node| (*node, reason)).collect();
        let mut plan = PeerPlan { eligible: SortedMap::new(), excluded };

        for (node, peer) in self.overlay.iter().flat_map(|overlay| &overlay.peers) {
            let Some(underlay) = self.underlay(*node, known_peers) else { continue };
            match peer.key {
                _ if is_local(underlay) => plan.excluded.insert(*node, SAME_MACHINE),
                None => plan.excluded.insert(*node, NO_PEER_KEY),
                Some(key) => {
                    plan.eligible.insert(*node, Peer { block: peer.block, underlay, key: Some(key.0) });
                    plan.excluded.remove(node)
                }
            };
        }

        plan
    }
}

fn verified_address(links: &[PeerLink], node: NodeId) -> Option<IpAddr> {
    let link = links.iter().find(|link| link.node == node)?;
    (link.relay.is_none() && link.status == LinkStatus::Reachable).then(|| link.address.ip().to_canonical())
}

/// The path to a peer that NAT separates from this node, and that does not respond through the tunnel.
pub fn blocked_nat_path(overlay: &Overlay) -> PeerPath {
    match overlay.kind {
        TunnelKind::Wireguard => mesh_path(format!(
            "NAT separates the nodes, and neither reaches the other's WireGuard tunnel; allow or forward UDP port {} to \
             one of them",
            overlay.port
        )),
        TunnelKind::Vxlan => mesh_path("NAT separates the nodes, and only a WireGuard tunnel crosses it"),
    }
}

pub fn mesh_path(reason: impl Into<String>) -> PeerPath {
    PeerPath { kind: PeerPathKind::Mesh, reason: Some(reason.into()) }
}

/// The path to a peer of an open tunnel.
pub fn probed_path(overlay: &Overlay, mtu: u32, underlay: IpAddr, state: PathState) -> PeerPath {
    let kind = overlay.kind;
    let port = overlay.port;
    match (state, kind) {
        (PathState::Working, TunnelKind::Wireguard) => PeerPath { kind: PeerPathKind::Wireguard, reason: None },
        (PathState::Working, TunnelKind::Vxlan) => PeerPath { kind: PeerPathKind::Vxlan, reason: None },
        (PathState::Undecided, _) => mesh_path(format!("the {kind} tunnel is being probed")),
        (PathState::Blocked, _) => mesh_path(format!(
            "{underlay} does not respond through the {kind} tunnel; allow UDP port {port} between the nodes (`orca \
             install-service --open-firewall`), and check that the peer has opened its tunnel"
        )),
        (PathState::MtuExceeded, _) => mesh_path(format!(
            "the {kind} tunnel to {underlay} drops packets of {mtu} bytes, although small ones pass; set the MTU of both \
             nodes' network interfaces to that of the network between them"
        )),
    }
}

#[cfg(test)]
mod tests {
    use ipnet::Ipv4Net;
    use orca_model::network::nat::NatPeer;
    use orca_model::network::overlay::{CONTAINER_CIDR, TunnelPeer, WireguardKey};
    use orca_model::route::{Exposed, Tables};
    use orca_model::spec::{ExposedPort, Exposure};

    use super::super::store::KnownPeer;
    use super::*;

    fn block(node: u8) -> Ipv4Net {
        format!("10.{}.0.0/16", 223 + node).parse().unwrap()
    }

    fn address(node: u8) -> IpAddr {
        [192, 0, 2, node].into()
    }

    /// Nodes 2 to 6 have a block, and all but node 3 have a key.
    fn overlay() -> Overlay {
        Overlay {
            kind: TunnelKind::Wireguard,
            port: 6885,
            vni: 1,
            range: CONTAINER_CIDR,
            block: block(1),
            projects: SortedMap::new(),
            peers: (2..=6).map(tunnel_peer).collect(),
        }
    }

    fn tunnel_peer(node: u8) -> (NodeId, TunnelPeer) {
        (NodeId(node.into()), TunnelPeer { block: block(node), key: (node != 3).then_some(WireguardKey([node; 32])) })
    }

    #[test]
    fn the_tunnel_has_only_peers_with_a_block_and_a_key_on_other_machines() {
        let addresses = [2, 3, 4, 7].map(|node: u8| (NodeId(node.into()), address(node))).into();
        let desired = DesiredTunnel { overlay: Some(Arc::new(overlay())), addresses, ..DesiredTunnel::default() };
        // Orca is down on nodes 5 and 6, and node 2 has a new address.
        let known_peers =
            [2, 5].map(|node| (NodeId(node), KnownPeer { underlay: address(5), is_reachable: true })).into();
        let PeerPlan { eligible, excluded } = desired.peers(&known_peers, |underlay| underlay == address(4));
        let eligible: Vec<_> = eligible.into_iter().map(|(node, peer)| (node.0, peer.underlay)).collect();
        assert_eq!(eligible, [(2, address(2)), (5, address(5))]);
        let expected = [(NodeId(3), NO_PEER_KEY), (NodeId(4), SAME_MACHINE), (NodeId(7), NO_PEER_BLOCK)];
        assert_eq!(excluded, SortedMap::from(expected));

        let plan = DesiredTunnel { overlay: None, ..desired }.peers(&known_peers, |_| false);
        assert_eq!((plan.eligible.len(), plan.excluded[&NodeId(2)]), (0, NO_OWN_BLOCK));
    }

    /// Node 2 advertises address 2 and connects from address 20. The mesh probes address 21.
    fn underlay_behind_nat(kind: TunnelKind, status: LinkStatus, relay: Option<NodeId>, last: Option<u8>) -> IpAddr {
        let node = NodeId(2);
        let tables = Tables {
            overlay: Some(Arc::new(Overlay { kind, ..overlay() })),
            mesh_peers: [(node, (address(2), 6881).into())].into(),
            nat_peers: [(node, NatPeer { public_address: (address(20), 6881).into(), relays: Vec::new() })].into(),
            ..Tables::default()
        };
        let link = PeerLink { node, address: (address(21), 40_123).into(), relay, local_port: 6881, status };
        let known_peers = last.map(|last| (node, KnownPeer { underlay: address(last), is_reachable: true }));

        let desired = DesiredTunnel::from_state(&DesiredState { tables, ..DesiredState::default() }, &[link]);
        desired.peers(&known_peers.into_iter().collect(), |_| false).eligible[&node].underlay
    }

    #[test]
    fn wireguard_follows_the_mesh_across_nat_and_vxlan_does_not() {
        let wireguard = TunnelKind::Wireguard;
        assert_eq!(underlay_behind_nat(wireguard, LinkStatus::Unknown, None, None), address(20));
        assert_eq!(underlay_behind_nat(wireguard, LinkStatus::Unknown, None, Some(22)), address(22));
        assert_eq!(underlay_behind_nat(wireguard, LinkStatus::Reachable, None, Some(22)), address(21));
        assert_eq!(underlay_behind_nat(wireguard, LinkStatus::Reachable, Some(NodeId(4)), None), address(20));
        assert_eq!(underlay_behind_nat(TunnelKind::Vxlan, LinkStatus::Reachable, None, None), address(2));
    }

    #[test]
    fn an_exposed_port_takes_precedence_over_the_tunnel_port() {
        let service: ServiceName = "media/torrent".parse().unwrap();
        let owner = |transport: Transport, number: u16| {
            let port = ExposedPort { number: number.try_into().unwrap(), transport };
            let (from, limits) = Default::default();
            let exposure = Exposure { to: port.number, from, proxy_protocol: false, limits };
            let exposed = [(port, Exposed::new(service.clone(), exposure))].into();
            let tables = Tables { overlay: Some(Arc::new(overlay())), exposed, ..Tables::default() };
            DesiredTunnel::from_state(&DesiredState { tables, ..DesiredState::default() }, &[]).port_owner
        };
        assert_eq!(owner(Transport::Udp, 6885), Some(service.clone()));
        assert_eq!((owner(Transport::Tcp, 6885), owner(Transport::Udp, 6886)), (None, None));
    }

    fn path_in_state(state: PathState) -> PeerPath {
        probed_path(&overlay(), 1420, address(2), state)
    }

    #[test]
    fn a_failed_probe_is_reported_with_the_next_step() {
        assert_eq!(path_in_state(PathState::Working), PeerPath { kind: PeerPathKind::Wireguard, reason: None });
        for (state, step) in [(PathState::Blocked, "allow UDP port 6885"), (PathState::MtuExceeded, "set the MTU")] {
            assert_eq!(path_in_state(state).kind, PeerPathKind::Mesh);
            assert!(path_in_state(state).reason.unwrap().contains(step));
        }
    }
}
