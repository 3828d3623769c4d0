//! Probes every peer continuously, so that a blocked link is known before a request needs it.
//!
//! Probes use the same socket and address as requests, and therefore pass the same firewall rules. They have their own
//! connection: a failed probe must not close a WebSocket, nor make a request fail without an attempt. The peer's mesh
//! thread sends the response, so a frozen process is unreachable although its kernel is running.

use std::collections::BTreeMap;
use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};
use orca_wire::cause::error_chain;
use orca_wire::endpoint::DialError;
use orca_wire::message::mesh::{Connect, ConnectResponse};
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Endpoint, ExpectedPeer, Plane};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::info;

use super::route::Route;
use crate::clock::monotonic_now;

/// This interval plus [`RESPONSE_TIMEOUT`] is shorter than the time after which an unresponsive node is suspect. By
/// then, the peers of a failed machine have reported that they cannot reach it.
const INTERVAL_MIN_MILLIS: u64 = 1_000;
/// Limits a node of a large cluster to ten probes a second.
const INTERVAL_MILLIS_PER_PEER: u64 = 100;
/// QUIC retransmits a lost packet several times within this period.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The peers to probe and the results. A handle; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    targets: watch::Sender<BTreeMap<NodeId, Route>>,
    /// Sorted by node.
    links: watch::Sender<Vec<PeerLink>>,
}

impl Probes {
    /// Probes exactly these peers from now on.
    pub fn set_targets(&self, targets: &BTreeMap<NodeId, Route>) {
        if *self.targets.borrow() != *targets {
            self.targets.send_replace(targets.clone());
        }
    }

    pub fn links(&self) -> watch::Receiver<Vec<PeerLink>> {
        self.links.subscribe()
    }

    /// Keeps one task for each target, until the mesh thread ends.
    pub async fn run(self, endpoint: Endpoint, local_port: u16) {
        let mut changes = self.targets.subscribe();
        let mut tasks: BTreeMap<(NodeId, Route), JoinHandle<()>> = BTreeMap::new();
        loop {
            let targets = changes.borrow_and_update().clone();
            tasks.retain(|(node, route), task| {
                let is_target = targets.get(node) == Some(route);
                if !is_target {
                    task.abort();
                }
                is_target
            });

            self.links.send_modify(|links| {
                let updated: Vec<PeerLink> = targets
                    .iter()
                    .map(|(&node, &Route { address, relay })| {
                        let existing = links
                            .iter()
                            .find(|link| link.node == node && link.address == address && link.relay == relay);
                        let added = PeerLink { node, address, relay, local_port, status: LinkStatus::Unknown };
                        existing.cloned().unwrap_or(added)
                    })
                    .collect();
                *links = updated;
            });

            for (node, route) in targets {
                tasks
                    .entry((node, route))
                    .or_insert_with(|| tokio::spawn(self.clone().monitor(endpoint.clone(), node, route)));
            }

            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn monitor(self, endpoint: Endpoint, node: NodeId, route: Route) {
        let address = route.address;
        let mut connection = None;
        loop {
            let started_at = monotonic_now();
            let result = probe(&endpoint, node, route, connection.take()).await;
            let result = result.map(|open| connection = Some(open));

            self.links.send_if_modified(|links| {
                let Some(link) = links.iter_mut().find(|link| link.node == node) else { return false };
                let has_changed = link.status.record(result, started_at);
                if has_changed {
                    match &link.status {
                        LinkStatus::Unreachable { failure, .. } => info!(%address, ?failure, "a mesh probe failed"),
                        LinkStatus::Reachable | LinkStatus::Unknown => info!(%address, "a mesh probe succeeded"),
                    }
                }
                has_changed
            });

            let peer_count = self.targets.borrow().len() as u64;
            let interval = INTERVAL_MIN_MILLIS.max(peer_count * INTERVAL_MILLIS_PER_PEER);
            // All tasks wait for the same instant, so that the thread wakes once for all of them.
            sleep(Duration::from_millis(interval - monotonic_now().0 % interval)).await;
        }
    }
}

/// Returns the connection for the next probe. After a failure a new one is dialed, because QUIC retransmits on the old
/// one at ever longer intervals.
pub async fn probe(
    endpoint: &Endpoint,
    node: NodeId,
    route: Route,
    connection: Option<Connection>,
) -> Result<Connection, LinkFailure> {
    let connection = match connection {
        Some(connection) => connection,
        None => {
            match endpoint.dial(route.address, Plane::Mesh, ExpectedPeer::Node(route.relay.unwrap_or(node))).await {
                Ok(connection) => connection,
                Err(DialError::TimedOut { .. }) => return Err(LinkFailure::Timeout),
                Err(error) => return Err(LinkFailure::Error(error_chain(&error))),
            }
        }
    };

    let request = Connect { relay_to: route.relay.map(|_| node), ..Connect::PROBE };
    let response = connection.request::<Connect, ConnectResponse>(&request, RESPONSE_TIMEOUT).await;
    match response {
        Ok(response) if route.relay.is_some() && response != ConnectResponse::Established => {
            Err(LinkFailure::Error("the relay does not reach the peer".to_owned()))
        }
        Ok(_) => Ok(connection),
        Err(StreamError::Deadline(_)) => Err(LinkFailure::Timeout),
        Err(error) => Err(LinkFailure::Error(error_chain(&error))),
    }
}
