//! Decides which replicas receive traffic, and from which nodes, from the [reachability](crate::reachability) that the
//! nodes report.
//!
//! The replicas of a suspect node stay in the tables of the peers that reach it over the mesh. If only its kernel responds,
//! nothing supervises them, and a substitute is better. A pinned or exclusive replica has none, so the tunnel is
//! enough for it.

use std::net::{IpAddr, SocketAddr};

use orca_model::id::{NodeId, ReplicaId};
use orca_model::network::overlay;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::state::{Placement, PlacementState};

use super::View;
use crate::reachability::{PathStatus, PeerReachability};

impl View<'_> {
    /// Whether a node that still reports reaches this one over the mesh. For a suspect node, this means that it is
    /// running and only its link to the leader has failed.
    pub fn is_reached_by_peer(&self, node: NodeId) -> bool {
        self.reachability_from_peers(node).any(|reachability| reachability.mesh == PathStatus::Up)
    }

    /// Whether a node's kernel responds to a peer, which it also does while Orca hangs there.
    pub fn is_reached_through_tunnel(&self, node: NodeId) -> bool {
        self.reachability_from_peers(node).any(|reachability| reachability.tunnel == PathStatus::Up)
    }

    /// Whether a replica's node is not suspect, or a peer reaches the replica.
    pub fn is_replica_reachable(&self, placement: &Placement, address: Option<SocketAddr>) -> bool {
        !self.is_suspect(placement.node)
            || self
                .reachability_from_peers(placement.node)
                .any(|reachability| self.reaches_replica(reachability, placement, address))
    }

    /// Whether a replica is left out of the tables of one peer, although others may keep it. A failed probe alone changes
    /// no tables: the proxy avoids a node that does not respond, and can tell why a request failed.
    pub fn is_hidden_from(&self, placement: &Placement, address: Option<SocketAddr>, peer: NodeId) -> bool {
        if peer == placement.node || !self.is_suspect(placement.node) {
            return false;
        }

        let reachability = self.inventory.reachability(peer, placement.node);
        let may_use_mesh = reachability.mesh == PathStatus::Unknown && self.is_reached_by_peer(placement.node);
        !may_use_mesh && !self.reaches_replica(reachability, placement, address)
    }

    /// The report of a replica that may receive requests: it is placed to serve, was last reported ready, and is
    /// [reachable](View::is_replica_reachable).
    pub fn serving_report(&self, replica: ReplicaId, placement: &Placement) -> Option<&ReplicaReport> {
        let report = self.inventory.replica(placement.node, replica)?;
        let is_ready = placement.state == PlacementState::Serve
            && report.phase == Phase::Ready
            && report.postgres.as_ref().is_none_or(|postgres| postgres.accepts_clients());
        (is_ready && self.is_replica_reachable(placement, report.address)).then_some(report)
    }

    /// The address of a pinned replica that may receive requests although its node has not reported to this leader: it was
    /// ready in the tables of the previous leader, and a peer reaches it through the tunnel.
    pub fn inherited_address(&self, replica: ReplicaId, placement: &Placement) -> Option<SocketAddr> {
        let address = self.inventory.inherited_address(placement.node, replica)?;
        let is_reached =
            self.reachability_from_peers(placement.node).any(|reachability| reachability.tunnel == PathStatus::Up);
        (placement.state == PlacementState::Serve && is_reached && self.is_tunnel_sufficient(placement, address))
            .then_some(address)
    }

    /// Whether a replica may receive requests.
    pub fn is_serving(&self, replica: ReplicaId, placement: &Placement) -> bool {
        self.serving_report(replica, placement).is_some() || self.inherited_address(replica, placement).is_some()
    }

    /// Whether a replica on a dead node still serves that node's peers, and its service has too few ready replicas
    /// elsewhere.
    pub fn serves_until_replaced(&self, replica: ReplicaId, placement: &Placement) -> bool {
        if !self.is_reached_by_peer(placement.node) || self.serving_report(replica, placement).is_none() {
            return false;
        }
        let ready = self.state.placements_of(&placement.service).filter(|(id, other)| {
            !self.inventory.is_unreachable(other.node, self.now) && self.serving_report(*id, other).is_some()
        });
        let desired = self.state.services.get(&placement.service).map_or(0, |deployed| deployed.desired_replicas());
        ready.count() < desired as usize
    }

    /// Whether a container's address is in its node's subnet of its project, and therefore unique in the cluster.
    pub fn is_overlay_address(&self, placement: &Placement, address: SocketAddr) -> bool {
        let IpAddr::V4(ip) = address.ip() else { return false };
        let allocated = &self.state.overlay;
        let subnet = allocated.blocks.get(&placement.node).zip(allocated.projects.get(&placement.service.project));
        subnet.is_some_and(|(block, index)| overlay::subnet(*block, *index).contains(&ip))
    }

    /// How each node that still reports reaches this one.
    fn reachability_from_peers(&self, node: NodeId) -> impl Iterator<Item = PeerReachability> {
        let peers = self.state.nodes.keys().filter(|peer| !self.inventory.is_unreachable(**peer, self.now));
        peers.map(move |peer| self.inventory.reachability(*peer, node))
    }

    fn reaches_replica(
        &self,
        reachability: PeerReachability,
        placement: &Placement,
        address: Option<SocketAddr>,
    ) -> bool {
        reachability.mesh == PathStatus::Up
            || (reachability.tunnel == PathStatus::Up
                && address.is_some_and(|address| self.is_tunnel_sufficient(placement, address)))
    }

    fn is_tunnel_sufficient(&self, placement: &Placement, address: SocketAddr) -> bool {
        self.is_overlay_address(placement, address) && self.state.waits_for_node(&placement.service)
    }
}
