//! Detects the nodes behind NAT, and determines the public address of each node.
//!
//! An agent is behind NAT if it connects to the leader from another address than it advertises for the mesh. A server
//! never is: it can only join with an address at which the other servers reach it.

use std::net::{IpAddr, SocketAddr};

use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::network::nat::{NatPeer, host_of};
use orca_model::state::NodeRole;

use crate::view::View;

/// The public mesh address of a node behind NAT: the IP address from which it connects, with its advertised port.
/// `None` if the node is not behind NAT, or has not reported.
pub fn translated_address(view: View<'_>, node: NodeId) -> Option<SocketAddr> {
    let record = view.state.nodes.get(&node).filter(|record| record.role == NodeRole::Agent)?;

    // The stored address of an agent is the IP address from which it connects.
    let source = record.address.parse::<IpAddr>().ok().filter(|source| !source.is_loopback())?;
    let advertised = view.inventory.node_report(node)?.facts.mesh_address?;

    (source != advertised.ip().to_canonical()).then_some(SocketAddr::new(source, advertised.port()))
}

/// Those of a node's `mesh_peers` that NAT separates from it, because either of the two is behind NAT. Each has its
/// public address, and the servers that can relay traffic to it.
pub fn nat_peers(
    view: View<'_>,
    node: NodeId,
    mesh_peers: &SortedMap<NodeId, SocketAddr>,
) -> SortedMap<NodeId, NatPeer> {
    let is_behind_nat = translated_address(view, node).is_some();
    let mut peers = SortedMap::new();
    for (peer, advertised) in mesh_peers {
        let public_address = match translated_address(view, *peer) {
            Some(translated) => translated,
            None if is_behind_nat => *advertised,
            None => continue,
        };

        // A relay can read the traffic. Only servers are trusted with the data of other nodes.
        let servers = view.state.nodes.iter().filter(|(_, record)| record.role == NodeRole::Server);
        let relays = servers.map(|(id, _)| *id).filter(|id| id != peer && mesh_peers.contains_key(id)).collect();
        peers.insert(*peer, NatPeer { public_address, relays });
    }
    peers
}

/// The host name or IP address at which clients reach a node.
pub fn public_address(view: View<'_>, node: NodeId) -> &str {
    let reported = view.inventory.node_report(node).and_then(|report| report.facts.public_address.as_deref());
    reported.or_else(|| Some(host_of(&view.state.nodes.get(&node)?.address))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, Entry, NewNode};
    use orca_model::event::Actor;
    use orca_model::report::replica::NodeReport;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::state::State;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::inventory::Inventory;
    use crate::testing;

    const NOW: Timestamp = Timestamp(1_000_000);

    /// The role, the stored address and the mesh address of nodes 1 to 4. Only node 3 is behind NAT.
    const NODES: [(NodeRole, &str, &str); 4] = [
        (NodeRole::Server, "one.test:6880", "192.0.2.1:6881"),
        (NodeRole::Agent, "192.0.2.2", "192.0.2.2:6881"),
        (NodeRole::Agent, "192.0.2.3", "192.168.1.3:6882"),
        (NodeRole::Agent, "127.0.0.1", "192.0.2.1:7881"),
    ];

    fn with_view(check: impl FnOnce(View<'_>)) {
        let mut state = State::default();
        let mut inventory = Inventory::new(NOW);
        for (number, (role, address, mesh_address)) in (1..).zip(NODES) {
            let node = NewNode::server(format!("n{number}"), address, SealingPublicKey(OpaqueBytes(vec![])));
            state.apply(number, Entry { at: NOW, actor: Actor::Orca, source: None, command: Command::Admit(node) });
            state.nodes.get_mut(&NodeId(number)).unwrap().role = role;

            let mut report = NodeReport { at: NOW, ..NodeReport::default() };
            report.facts.mesh_address = mesh_address.parse().ok();
            report.facts.public_address = (number == 2).then(|| "two.test".to_owned());
            inventory.record(NodeId(number), report, NOW);
        }

        check(testing::view(&state, &inventory, NOW));
    }

    fn peers_of(view: View<'_>, node: u64) -> SortedMap<NodeId, NatPeer> {
        crate::plan::route::tables_for_node(view, &crate::plan::route::tables(view), NodeId(node)).nat_peers
    }

    fn peer(node: u64, address: &str, relays: &[NodeId]) -> (NodeId, NatPeer) {
        (NodeId(node), NatPeer { public_address: address.parse().unwrap(), relays: relays.to_vec() })
    }

    #[test]
    fn only_links_of_an_agent_behind_nat_get_its_public_address_and_the_servers_as_relays() {
        with_view(|view| {
            let server = [NodeId(1)];
            assert_eq!(peers_of(view, 1), SortedMap::from([peer(3, "192.0.2.3:6882", &[])]));
            assert_eq!(peers_of(view, 2), SortedMap::from([peer(3, "192.0.2.3:6882", &server)]));
            let all = [
                peer(1, "192.0.2.1:6881", &[]),
                peer(2, "192.0.2.2:6881", &server),
                peer(4, "192.0.2.1:7881", &server),
            ];
            assert_eq!(peers_of(view, 3), SortedMap::from(all));
        });
    }

    #[test]
    fn a_reported_public_address_takes_precedence_over_the_stored_address() {
        with_view(|view| {
            assert_eq!([1, 2, 3].map(|node| public_address(view, NodeId(node))), ["one.test", "two.test", "192.0.2.3"]);
        });
    }
}
