//! The route to each peer: an address, or a server that relays. This module performs no I/O.
//!
//! A peer is reached at its advertised address, unless NAT separates it from this node. It may then be reachable at its
//! public address, or only at the source address of its probes. The mesh dials and accepts on one socket, so a new
//! connection to that source passes the peer's router as a response would, and the probes keep the mapping alive.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::network::nat::NatPeer;
use orca_model::route::Tables;
use orca_model::time::Timestamp;

/// Two processes of a peer send probes during a handover. The older connection is ignored until the newer one has sent
/// none for this long.
const SOURCE_LIFETIME: Duration = Duration::from_secs(3);
/// How long requests wait for the first route to a peer. A peer behind a router learns the port of a new process from the
/// leader, which may have to be elected first.
const FIRST_ROUTE_WAIT: Duration = Duration::from_secs(10);

/// The destination of the packets for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub address: SocketAddr,
    /// The server at `address`, if that is not the peer itself.
    pub relay: Option<NodeId>,
}

/// The routes that may lead to a peer behind NAT.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidates {
    pub node: NodeId,
    /// The preferred address is first.
    pub addresses: Vec<SocketAddr>,
    pub relays: Vec<NodeId>,
}

/// The origin of a probe.
#[derive(Debug, Clone, Copy)]
pub struct Source {
    pub address: SocketAddr,
    pub connected_at: Timestamp,
    pub received_at: Timestamp,
}

#[derive(Debug, Default)]
pub struct Routes {
    peers: SortedMap<NodeId, PeerRoute>,
}

#[derive(Debug)]
struct PeerRoute {
    advertised: SocketAddr,
    nat: Option<NatPeer>,
    source: Option<Source>,
    /// The last route that has worked. Only a peer behind NAT has one.
    selected: Option<Route>,
    /// The selected address belongs to a process that has handed over. It is used only until the next selection.
    is_selection_outdated: bool,
    added_at: Timestamp,
}

impl Routes {
    pub fn apply(&mut self, tables: &Tables, now: Timestamp) {
        self.peers.retain(|node, _| tables.mesh_peers.contains_key(node));
        for (&node, &advertised) in &tables.mesh_peers {
            let added = PeerRoute {
                advertised,
                nat: None,
                source: None,
                selected: None,
                is_selection_outdated: false,
                added_at: now,
            };
            let peer = self.peers.entry(node).or_insert(added);
            // A source that a router has rewritten may already be that of the new process.
            peer.is_selection_outdated |= peer.advertised != advertised && peer.uses_address_from_tables();
            peer.advertised = advertised;
            peer.nat = tables.nat_peers.get(&node).cloned();
            if peer.nat.is_none() {
                peer.selected = None;
            }
        }
    }

    /// Returns whether the candidates may have changed.
    pub fn record_source(&mut self, node: NodeId, source: Source) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        if let Some(current) = peer.source
            && source.connected_at < current.connected_at
            && source.received_at.since(current.received_at) < SOURCE_LIFETIME
        {
            return false;
        }

        let previous = peer.source.replace(source);
        peer.nat.is_some() && previous.is_none_or(|previous| previous.address != source.address)
    }

    pub fn select(&mut self, node: NodeId, route: Route) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.nat.is_some()) {
            peer.selected = Some(route);
            peer.is_selection_outdated = false;
        }
    }

    pub fn selected(&self, node: NodeId) -> Option<Route> {
        self.peers.get(&node)?.selected
    }

    /// Whether the first route to a peer behind NAT is expected soon.
    pub fn is_pending(&self, node: NodeId, now: Timestamp) -> bool {
        self.peers.get(&node).is_some_and(|peer| {
            peer.nat.is_some() && peer.selected.is_none() && now.since(peer.added_at) < FIRST_ROUTE_WAIT
        })
    }

    /// The address of a peer that is reached without a relay.
    pub fn direct_address(&self, node: NodeId) -> Option<SocketAddr> {
        let peer = self.peers.get(&node)?;
        match peer.selected {
            Some(route) => route.relay.is_none().then_some(route.address),
            None => Some(peer.advertised),
        }
    }

    /// The route through a relay. A relay is never reached through another.
    pub fn route_through(&self, relay: NodeId) -> Option<Route> {
        Some(Route { address: self.direct_address(relay)?, relay: Some(relay) })
    }

    pub fn route(&self, node: NodeId) -> Option<Route> {
        let peer = self.peers.get(&node)?;
        let selected = match peer.selected {
            // The relay's address may have changed since it was selected.
            Some(Route { relay: Some(relay), .. }) => self.route_through(relay),
            selected => selected,
        };
        selected.or(Some(Route { address: peer.advertised, relay: None }))
    }

    pub fn routes(&self) -> SortedMap<NodeId, Route> {
        self.peers.keys().filter_map(|node| Some((*node, self.route(*node)?))).collect()
    }

    /// The candidates of each peer behind NAT.
    pub fn candidates(&self) -> SortedSet<Candidates> {
        self.peers.iter().filter_map(|(node, peer)| peer.candidates(*node)).collect()
    }
}

impl PeerRoute {
    fn uses_address_from_tables(&self) -> bool {
        let addresses = [Some(self.advertised), self.nat.as_ref().map(|nat| nat.public_address)];
        self.selected.is_some_and(|route| addresses.contains(&Some(route.address)))
    }

    fn candidates(&self, node: NodeId) -> Option<Candidates> {
        let nat = self.nat.as_ref()?;
        let outdated = self.selected.filter(|_| self.is_selection_outdated).map(|route| route.address);
        let source = self.source.map(|source| source.address).filter(|source| Some(*source) != outdated);

        let mut addresses = vec![self.advertised];
        for address in source.into_iter().chain([nat.public_address]) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Some(Candidates { node, addresses, relays: nat.relays.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: NodeId = NodeId(1);
    const AGENT: NodeId = NodeId(2);

    fn address(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    /// The agent advertises port 2, and its public address has port 20.
    fn tables(server_port: u16) -> Tables {
        Tables {
            mesh_peers: [(SERVER, address(server_port)), (AGENT, address(2))].into(),
            nat_peers: [(AGENT, NatPeer { public_address: address(20), relays: vec![SERVER] })].into(),
            ..Tables::default()
        }
    }

    fn initial_routes() -> Routes {
        let mut routes = Routes::default();
        routes.apply(&tables(1), Timestamp(0));
        routes
    }

    fn source(port: u16, connected_at: u64, received_at: u64) -> Source {
        Source { address: address(port), connected_at: Timestamp(connected_at), received_at: Timestamp(received_at) }
    }

    fn candidate_ports(routes: &Routes) -> Vec<u16> {
        routes.candidates().iter().flat_map(|candidates| &candidates.addresses).map(SocketAddr::port).collect()
    }

    #[test]
    fn the_source_of_the_newest_connection_is_a_candidate_only_behind_nat() {
        let mut routes = initial_routes();
        assert!(!routes.record_source(SERVER, source(10, 0, 0)));
        assert_eq!(candidate_ports(&routes), [2, 20]);

        assert!(routes.record_source(AGENT, source(21, 0, 0)));
        assert!(routes.record_source(AGENT, source(22, 500, 500)));
        assert!(!routes.record_source(AGENT, source(21, 0, 1_000)), "the previous process");
        assert_eq!(candidate_ports(&routes), [2, 22, 20]);

        assert!(routes.record_source(AGENT, source(21, 0, 4_000)), "the handover has failed");
        assert!(routes.record_source(AGENT, source(23, 0, 5_000)), "the router has a new mapping");
        assert_eq!(candidate_ports(&routes), [2, 23, 20]);
    }

    #[test]
    fn a_process_that_has_handed_over_is_no_candidate_although_it_still_probes() {
        let mut routes = initial_routes();
        routes.record_source(AGENT, source(20, 0, 0));
        routes.select(AGENT, Route { address: address(20), relay: None });

        let mut handed_over = tables(1);
        handed_over.mesh_peers.insert(AGENT, address(3));
        handed_over.nat_peers.get_mut(&AGENT).unwrap().public_address = address(30);
        routes.apply(&handed_over, Timestamp(0));
        assert_eq!(candidate_ports(&routes), [3, 30]);
        assert_eq!(routes.direct_address(AGENT), Some(address(20)), "it serves until its successor has responded");
    }

    #[test]
    fn a_relayed_route_follows_its_relay_and_ends_with_the_nat() {
        let mut routes = initial_routes();
        assert!(routes.is_pending(AGENT, Timestamp(9_000)));
        assert!(!routes.is_pending(AGENT, Timestamp(10_000)) && !routes.is_pending(SERVER, Timestamp(0)));

        routes.select(AGENT, Route { address: address(1), relay: Some(SERVER) });
        routes.apply(&tables(11), Timestamp(0));
        assert_eq!(routes.route(AGENT), Some(Route { address: address(11), relay: Some(SERVER) }));
        assert_eq!(routes.route_through(AGENT), None);
        assert!(!routes.is_pending(AGENT, Timestamp(0)));

        routes.apply(&Tables { nat_peers: SortedMap::new(), ..tables(11) }, Timestamp(0));
        assert_eq!(routes.route(AGENT), Some(Route { address: address(2), relay: None }));
    }
}
