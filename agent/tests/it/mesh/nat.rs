//! Nodes behind NAT. Such a node advertises an address that drops all packets, and node 1 is the only server.

use orca_model::network::nat::NatPeer;

use super::*;

impl Cluster {
    pub(super) fn nat_peers(&self, node: u64) -> SortedMap<NodeId, NatPeer> {
        let mut peers = SortedMap::new();
        for (number, other) in self.nodes.iter().filter(|(number, _)| **number != node) {
            let advertised = self.behind_nat.contains_key(&node).then_some(other.address);
            if let Some(public_address) = self.behind_nat.get(number).copied().or(advertised) {
                let relays = if node == 1 || *number == 1 { Vec::new() } else { vec![NodeId(1)] };
                peers.insert(NodeId(*number), NatPeer { public_address, relays });
            }
        }
        peers
    }

    /// Makes a node unreachable at its advertised and public addresses, while the returned socket exists.
    async fn move_behind_router(&mut self, node: u64) -> UdpSocket {
        let router = UdpSocket::bind(ANY_PORT).await.unwrap();
        self.nodes.get_mut(&node).unwrap().address = router.local_addr().unwrap();
        self.behind_nat.insert(node, router.local_addr().unwrap());
        router
    }

    async fn wait_for_link(&self, from: u64, to: u64, relay: Option<NodeId>) {
        let links = self.nodes[&from].mesh.links();
        wait_until("the link works", || {
            let links = links.borrow();
            links.iter().any(|link| link.node.0 == to && link.relay == relay && link.status == LinkStatus::Reachable)
        })
        .await;
    }
}

#[tokio::test]
async fn two_nodes_behind_one_to_one_nat_use_their_public_addresses() {
    let mut cluster = Cluster::new(2);
    let public_addresses = cluster.nodes.iter().map(|(number, node)| (*number, node.address)).collect();
    let _routers = [cluster.move_behind_router(1).await, cluster.move_behind_router(2).await];
    cluster.behind_nat = public_addresses;
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(spawn_named_server("there").await))]).await;

    assert_eq!(cluster.client(1).await.get("/").await.text(), "there");
    cluster.wait_for_link(2, 1, None).await;
}

#[tokio::test]
async fn a_node_behind_a_router_is_reached_at_the_source_of_its_probes_also_when_that_changes() {
    let mut cluster = Cluster::new(2);
    let _router = cluster.move_behind_router(2).await;
    let server = cluster.nodes[&1].address;
    let replicas = [(1, 2, BackendLocation::Local(spawn_named_server("there").await))];

    // Each relay gives the packets of node 2 another source port.
    for _ in 0..2 {
        let mapping = UdpRelay::start(server).await;
        cluster.nodes.get_mut(&1).unwrap().address = mapping.address;
        let links = cluster.nodes[&1].mesh.links();
        let previous = links.borrow().first().map_or(cluster.nodes[&2].address, |link| link.address);
        cluster.apply_tables_to_all(&replicas).await;

        wait_until("a new address responds", || {
            links.borrow().iter().any(|link| link.address != previous && link.status == LinkStatus::Reachable)
        })
        .await;
        assert_eq!(cluster.client(1).await.get("/").await.text(), "there");
        mapping.cut();
    }
}

#[tokio::test]
async fn nodes_behind_different_routers_are_connected_through_a_server() {
    let mut cluster = Cluster::new(3);
    let _routers = [cluster.move_behind_router(2).await, cluster.move_behind_router(3).await];
    cluster.apply_tables_to_all(&[(1, 3, BackendLocation::Local(start_upgrade_server().await))]).await;

    // The request waits until the route has been found.
    let mut client = cluster.client(2).await;
    client.send(UPGRADE).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    client.send("hello").await;
    assert_eq!(client.read_bytes(5).await.unwrap(), b"hello");
    cluster.wait_for_link(2, 3, Some(NodeId(1))).await;
    cluster.wait_for_link(3, 2, Some(NodeId(1))).await;

    let mesh = &cluster.nodes[&2].mesh;
    assert!(mesh.lease(NodeId(3)).unwrap().is_revoked());
    let missing = mesh.connect(NodeId(3), ReplicaId(9), Channel::Stream, None).await;
    assert_eq!(missing.err().map(|error| error.kind()), Some(std::io::ErrorKind::NotFound));

    cluster.nodes[&3].mesh.refuse_new_streams();
    cluster.nodes[&3].mesh.drain();
    let lease = cluster.nodes[&1].mesh.lease(NodeId(3)).unwrap();
    wait_until("the relay has the notice", || lease.is_revoked()).await;
    let refused = mesh.connect(NodeId(3), ReplicaId(1), Channel::Stream, None).await;
    assert_eq!(refused.err().map(|error| error.kind()), Some(RESTARTING));
}
