//! Probes every peer continuously, so that a blocked link is known before a request needs it.
//!
//! Probes use the same socket and address as requests, and therefore pass the same firewall rules. They have their own
//! connection: a failed probe must not close a WebSocket, nor make a request fail without an attempt. The peer's mesh
//! thread sends the response, so a frozen process is unreachable although its kernel is running.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};
use orca_wire::cause::error_chain;
use orca_wire::endpoint::DialError;
use orca_wire::message::mesh::{Connect, ConnectResponse};
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Endpoint, ExpectedPeer, Plane};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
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
/// quinn keeps about 400 bytes of each finished stream, up to the connection's stream limit of several thousand.
/// Replacing the connection releases them on both nodes.
const PROBES_PER_CONNECTION: u32 = 128;

/// The peers to probe and the results. A handle; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    targets: watch::Sender<SortedMap<NodeId, Route>>,
    /// Sorted by node.
    links: watch::Sender<Vec<PeerLink>>,
}

impl Probes {
    /// Probes exactly these peers from now on.
    pub fn set_targets(&self, targets: &SortedMap<NodeId, Route>) {
        if *self.targets.borrow() != *targets {
            self.targets.send_replace(targets.clone());
        }
    }

    pub fn links(&self) -> watch::Receiver<Vec<PeerLink>> {
        self.links.subscribe()
    }

    /// Keeps one task for each target, until the mesh thread ends. Each successful probe calls `on_response`.
    pub async fn run(self, endpoint: Endpoint, local_port: u16, on_response: impl Fn(NodeId) + Clone + Send + 'static) {
        let mut changes = self.targets.subscribe();
        let mut tasks: SortedMap<(NodeId, Route), JoinHandle<()>> = SortedMap::new();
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
                tasks.entry((node, route)).or_insert_with(|| {
                    orca_task::spawn(self.clone().monitor(endpoint.clone(), node, route, on_response.clone()))
                });
            }

            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn monitor(self, endpoint: Endpoint, node: NodeId, route: Route, on_response: impl Fn(NodeId)) {
        let address = route.address;
        let mut prober = Prober::new(endpoint, node, route);
        loop {
            let started_at = monotonic_now();
            let result = prober.probe().await;
            if result.is_ok() {
                on_response(node);
            }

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

            prober.replace_connection_if_due().await;

            let peer_count = self.targets.borrow().len() as u64;
            let interval = INTERVAL_MIN_MILLIS.max(peer_count * INTERVAL_MILLIS_PER_PEER);
            // All tasks wait for the same instant, so that the thread wakes once for all of them.
            sleep(Duration::from_millis(interval - monotonic_now().0 % interval)).await;
        }
    }
}

/// Probes one peer over one route.
pub struct Prober {
    endpoint: Endpoint,
    node: NodeId,
    route: Route,
    /// With the number of probes that it has carried.
    connection: Option<(Connection, u32)>,
}

impl Prober {
    pub fn new(endpoint: Endpoint, node: NodeId, route: Route) -> Prober {
        Prober { endpoint, node, route, connection: None }
    }

    /// After a failure a new connection is dialed, because QUIC retransmits on the old one at ever longer intervals.
    pub async fn probe(&mut self) -> Result<(), LinkFailure> {
        let (connection, probe_count) = match self.connection.take() {
            Some(open) => open,
            None => (self.dial().await?, 0),
        };

        let request = Connect { relay_to: self.route.relay.map(|_| self.node), ..Connect::PROBE };
        match connection.request::<Connect, ConnectResponse>(&request, RESPONSE_TIMEOUT).await {
            Ok(response) if self.route.relay.is_some() && response != ConnectResponse::Established => {
                Err(LinkFailure::Error("the relay does not reach the peer".to_owned()))
            }
            Ok(_) => {
                self.connection = Some((connection, probe_count.saturating_add(1)));
                Ok(())
            }
            Err(StreamError::Deadline(_)) => Err(LinkFailure::Timeout),
            Err(error) => Err(LinkFailure::Error(error_chain(&error))),
        }
    }

    /// A slow or failed handshake is not a failed probe: the old connection then stays in use.
    async fn replace_connection_if_due(&mut self) {
        let is_due = self.connection.as_ref().is_some_and(|(_, probe_count)| probe_count % PROBES_PER_CONNECTION == 0);
        if is_due && let Ok(Ok(connection)) = timeout(RESPONSE_TIMEOUT, self.dial()).await {
            self.connection = Some((connection, 0));
        }
    }

    async fn dial(&self) -> Result<Connection, LinkFailure> {
        let peer = ExpectedPeer::Node(self.route.relay.unwrap_or(self.node));
        self.endpoint.dial(self.route.address, Plane::Mesh, peer).await.map_err(|error| match error {
            DialError::TimedOut { .. } => LinkFailure::Timeout,
            error => LinkFailure::Error(error_chain(&error)),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};
    use std::time::SystemTime;

    use orca_model::id::ClusterId;
    use orca_model::time::Timestamp;
    use orca_wire::endpoint::Caller;
    use orca_wire::identity::{CertificateAuthority, KeyRequest, SealingKey};

    use super::*;

    #[tokio::test]
    async fn a_connection_is_closed_after_a_limited_number_of_probes() {
        let now = Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
        let authority = CertificateAuthority::create(ClusterId(7), now);
        let [(endpoint, _listener), (peer, mut listener)] = [NodeId(1), NodeId(2)].map(|node| {
            let key = KeyRequest::generate();
            let issued = authority.issue_node(&key.request(), node, None, now).unwrap();
            let identity = key.into_identity(&issued).unwrap();
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            Endpoint::mesh(address, &SealingKey::generate().reset_key(), identity, |_: &Caller<'_>| Ok(())).unwrap()
        });

        let mut prober =
            Prober::new(endpoint, NodeId(2), Route { address: peer.local_address().unwrap(), relay: None });
        // On a busy machine, a probe or a replacement can time out.
        let send_probes = async {
            loop {
                let _ = prober.probe().await;
                prober.replace_connection_if_due().await;
            }
        };
        let wait_for_replacement = async {
            let mut probe_count = 0;
            while probe_count < PROBES_PER_CONNECTION {
                let connection = listener.accept().await.unwrap();
                probe_count = 0;
                while let Ok(mut stream) = connection.accept().await {
                    probe_count += 1;
                    assert!(probe_count <= 4 * PROBES_PER_CONNECTION, "the connection was not replaced");
                    let _ = stream.next::<Connect>().await;
                    let _ = stream.respond(&ConnectResponse::NotFound).await;
                }
            }
        };

        tokio::select! {
            () = send_probes => {}
            () = wait_for_replacement => {}
        }
    }
}
