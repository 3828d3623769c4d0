//! Counts the connections that bypass this process as requests in flight, so that a draining replica is not stopped
//! before they close. They are found in the replica's network namespace, whichever node and port they come from.
//!
//! These are the *direct* connections, which the eBPF connect hooks send from a container straight to a replica. A
//! replica *drains* after it has left the routing tables. Each [`InFlightGuard`] that exists for it delays its stop.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_dataplane::{InFlightGuard, Services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::route::Tables;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::super::local_replicas;
use super::DOCKER_TIMEOUT;
use crate::docker::{Docker, listening};
use crate::host::routes;

/// The interval between connection counts.
pub const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a remote replica counts as busy after it has been removed from this node's eBPF maps. Its own node needs
/// one count and one report to notice a connection that was opened just before.
const REMOTE_HOLD_DURATION: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Drains {
    /// The local replicas that may have direct connections, with their service and declared port.
    pub serving_replicas: SortedMap<ReplicaId, (ServiceName, u16)>,
    /// The local replicas that receive no new connections but may still have open ones.
    draining: SortedMap<ReplicaId, DrainingReplica>,
    /// The replicas on other nodes that this node's eBPF connect hooks currently select.
    remote: SortedSet<ReplicaId>,
    /// Guards of the remote replicas that have recently left the tables, each with its expiry.
    remote_guards: Vec<(Instant, InFlightGuard)>,
    /// The addresses of all nodes' containers.
    container_range: Option<Ipv4Net>,
}

#[derive(Debug)]
struct DrainingReplica {
    /// The replica's first process, through which its connections are found.
    pid: u32,
    port: u16,
    /// One guard per connection.
    in_flight: Vec<InFlightGuard>,
}

impl Drains {
    /// Whether [`count`](Drains::count) must be called periodically.
    pub fn needs_count(&self) -> bool {
        !self.draining.is_empty() || !self.remote_guards.is_empty()
    }

    /// Starts draining the replicas that have left the tables. `local` and `remote` are the replicas that receive
    /// direct connections from now on. It must be called after the hooks are updated and before the tables are
    /// acknowledged.
    pub async fn update(
        &mut self,
        tables: &Tables,
        local: SortedMap<ReplicaId, (ServiceName, u16)>,
        remote: SortedSet<ReplicaId>,
        docker: &Docker,
        services: &Services,
    ) {
        let backends = tables.services.values().flat_map(|upstream| &upstream.backends);
        let ready: SortedSet<ReplicaId> = backends.map(|backend| backend.replica).collect();
        self.container_range = tables.overlay.as_ref().map(|overlay| overlay.range);

        // Delay the stop of each remote replica that the hooks selected and that is no longer ready.
        let previous_remote = std::mem::replace(&mut self.remote, remote);
        for replica in previous_remote.difference(&ready) {
            self.remote_guards.push((Instant::now() + REMOTE_HOLD_DURATION, services.delay_drain(*replica)));
        }

        // A replica that is ready again is no longer draining.
        self.draining.retain(|replica, _| !ready.contains(replica));

        // Start draining the local replicas that are no longer ready, unless their whole service was removed.
        // After one timeout, the remaining replicas are skipped, because each would delay the new tables again.
        let mut is_docker_responsive = true;
        let previously_serving = std::mem::replace(&mut self.serving_replicas, local);
        for (replica, (service, port)) in previously_serving {
            if ready.contains(&replica) {
                // A ready replica is missing from `local` if eBPF was disabled, but it keeps its direct connections.
                self.serving_replicas.entry(replica).or_insert((service, port));
            } else if is_docker_responsive && tables.services.contains_key(&service) {
                let Ok(inspected) = timeout(DOCKER_TIMEOUT, docker.containers().process(replica)).await else {
                    warn!(
                        %replica,
                        "Docker did not report the replica's network namespace; its connections will not be drained"
                    );
                    is_docker_responsive = false;
                    continue;
                };

                // A replica that has exited, or whose state is unknown, is not drained.
                let Ok(Some((pid, _))) = inspected else { continue };
                self.draining.insert(replica, DrainingReplica { pid, port, in_flight: Vec::new() });
            }
        }

        self.count(services);
    }

    /// Counts the connections of draining replicas, and drops the replicas that can have none.
    pub fn count(&mut self, services: &Services) {
        let now = Instant::now();
        let range = self.container_range;
        self.remote_guards.retain(|(expiry, _)| now < *expiry);
        self.draining.retain(|replica, draining| {
            let Some(connections) = count_direct_connections(draining.pid, draining.port, range) else { return false };
            draining.in_flight.resize_with(connections, || services.begin_in_flight(*replica));
            true
        });
    }
}

/// The number of TCP connections that other containers have opened to a process. `None` if it has exited, or if it has
/// neither a declared nor a listening port.
fn count_direct_connections(pid: u32, declared_port: u16, range: Option<Ipv4Net>) -> Option<usize> {
    let routes = read_network_table(pid, "route").ok()?;
    let networks = routes::on_link_networks(&routes);
    // The container's gateways are addresses of the host, so connections from them are not direct.
    let host_addresses = routes::routers(&routes);

    // A kernel without IPv6 has no such table.
    let tables = [read_network_table(pid, "tcp").ok()?, read_network_table(pid, "tcp6").unwrap_or_default()];
    // Only inbound connections count, and those have a declared or listening port. Port 0 means none is declared.
    let listeners = tables.iter().flat_map(|table| listening::parse_listening_addresses(table));
    let listeners = listeners.filter(|address| !address.ip().to_canonical().is_loopback());
    let ports: SortedSet<u16> =
        listeners.map(|address| address.port()).chain([declared_port]).filter(|port| *port != 0).collect();

    let is_direct = |(local, remote): &(SocketAddr, SocketAddr)| {
        ports.contains(&local.port())
            && local_replicas::is_from_container(remote.ip(), &networks, &host_addresses, range)
    };
    let connections = tables.iter().flat_map(|table| listening::connections(table));
    (!ports.is_empty()).then(|| connections.filter(is_direct).count())
}

fn read_network_table(pid: u32, table: &str) -> std::io::Result<String> {
    fs::read_to_string(format!("/proc/{pid}/net/{table}"))
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;
    use orca_model::route::{BackendLocation, Endpoint};

    use super::*;
    use crate::testing::{unreachable_docker, upstream};

    #[tokio::test(start_paused = true)]
    async fn a_remote_replica_stays_busy_until_its_node_has_counted_its_connections() {
        let docker = unreachable_docker();
        let services = Services::default();
        let mut drains = Drains::default();
        let db = upstream(Endpoint::default(), &[BackendLocation::Remote(NodeId(2))]);
        let tables = Tables { services: [("shop/db".parse().unwrap(), db)].into(), ..Tables::default() };

        // The hooks select `ReplicaId(1)`, the only replica of `db`.
        drains.update(&tables, SortedMap::new(), [ReplicaId(1)].into(), &docker, &services).await;
        assert!(!drains.needs_count());

        // The replica leaves the tables.
        drains.update(&Tables::default(), SortedMap::new(), SortedSet::new(), &docker, &services).await;
        assert!(drains.needs_count());

        tokio::time::advance(REMOTE_HOLD_DURATION).await;
        drains.count(&services);
        assert!(!drains.needs_count());
    }
}
