//! Selects the replicas that a container can reach directly: those in its own network, and those behind a working tunnel.
//! Docker isolates networks, so all other replicas are reached through a forwarder. This module performs no I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use ipnet::{IpNet, Ipv4Net};
use orca_dataplane::l4::direct::Service;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::network::overlay::Overlay;
use orca_model::route::{Backend, Tables, Upstream};

/// The project of each Docker network. A project has two while its replicas move to routed addresses.
pub type Networks = SortedMap<Ipv4Net, Label>;

/// The routed networks in which the tables list a local replica. They replace Docker's list while Docker does not
/// respond, so that a restart does not depend on it.
pub fn routed_networks(tables: &Tables) -> Networks {
    let networks = tables.services.iter().filter_map(|(name, upstream)| {
        let subnet = tables.overlay.as_ref()?.subnet(&name.project)?;
        let has_replica = upstream.replicas().any(|backend| address_in(backend, subnet).is_some());
        has_replica.then(|| (subnet, name.project.clone()))
    });
    networks.collect()
}

/// The ready replicas of a service in a network, unless its connections must be counted because it can sleep.
pub fn replicas(upstream: &Upstream, network: Ipv4Net) -> impl Iterator<Item = (&Backend, SocketAddrV4)> {
    let backends = upstream.backends.iter().filter(|_| !upstream.endpoint.can_sleep);
    backends.filter_map(move |backend| Some((backend, address_in(backend, network)?)))
}

/// The address of a replica, if it is on this node and in this network.
pub fn address_in(backend: &Backend, network: Ipv4Net) -> Option<SocketAddrV4> {
    match backend.location.address()? {
        SocketAddr::V4(address) if network.contains(address.ip()) => Some(address),
        SocketAddr::V4(_) | SocketAddr::V6(_) => None,
    }
}

/// The entries of the connect hooks for containers in these networks. `overlay` is `None` unless the tunnel is open.
pub fn connect_hook_entries(tables: &Tables, networks: &Networks, overlay: Option<&Overlay>) -> Vec<Service> {
    let by_project = group_by_project(networks);
    let mut entries = Vec::new();

    for (name, upstream) in &tables.services {
        let subnet = overlay.and_then(|overlay| overlay.subnet(&name.project));
        for network in by_project.get(&name.project).into_iter().flatten() {
            entries.extend(service_entry(upstream, *network, subnet == Some(*network)));
        }
        if let Some(subnet) = subnet.filter(|_| upstream.endpoint.internal && upstream.endpoint.port.is_some()) {
            // The tunnel's programs also carry traffic between two projects on one node.
            let entry = service_entry(upstream, subnet, true);
            entries.extend(entry.map(|entry| Service {
                network: Service::OTHER_PROJECTS,
                needs_tunnel: true,
                ..entry
            }));
        }
    }

    entries
}

/// A service's entry for one network. Local replicas are preferred, unless a canary needs its share.
fn service_entry(upstream: &Upstream, network: Ipv4Net, is_routed: bool) -> Option<Service> {
    let address = SocketAddrV4::new(upstream.endpoint.address?, upstream.endpoint.port.unwrap_or(0));
    let mut selected: Vec<_> =
        replicas(upstream, network).map(|(backend, address)| (address, backend.weight)).collect();
    let remote = upstream.backends.iter().filter(|_| is_routed && !upstream.endpoint.can_sleep);
    let remote: Vec<_> = remote.filter_map(|backend| Some((routed_address(backend)?, backend.weight))).collect();

    // All weights are 1 unless a canary runs.
    let has_canary = upstream.backends.iter().any(|backend| backend.weight > 1);
    let reaches_all = selected.len() + remote.len() == upstream.backends.len();
    let needs_tunnel = !remote.is_empty() && (selected.is_empty() || (has_canary && reaches_all));
    if needs_tunnel {
        selected.extend(remote);
    }

    // The forwarder also gets the connections whose requests have to be counted.
    let is_shared = upstream.is_canary_measured || (has_canary && !reaches_all);
    let network = network.network();
    (!selected.is_empty()).then_some(Service { network, address, is_shared, needs_tunnel, replicas: selected })
}

/// The address of a replica behind a working tunnel.
pub fn routed_address(backend: &Backend) -> Option<SocketAddrV4> {
    match backend.overlay_address? {
        SocketAddr::V4(address) => Some(address),
        SocketAddr::V6(_) => None,
    }
}

fn group_by_project(networks: &Networks) -> SortedMap<&Label, Vec<Ipv4Net>> {
    let mut by_project = SortedMap::<_, Vec<_>>::new();
    for (network, project) in networks {
        by_project.entry(project).or_default().push(*network);
    }
    by_project
}

/// The local replicas that containers in these networks or on other nodes reach directly, with their service and port.
pub fn directly_reachable_replicas(
    tables: &Tables,
    networks: &Networks,
    overlay: Option<&Overlay>,
) -> SortedMap<ReplicaId, (ServiceName, u16)> {
    let by_project = group_by_project(networks);
    let mut local = SortedMap::new();

    for (name, upstream) in &tables.services {
        let subnet = overlay.and_then(|overlay| overlay.subnet(&name.project));
        for network in by_project.get(&name.project).into_iter().flatten().copied().chain(subnet) {
            let in_network = replicas(upstream, network);
            local.extend(in_network.map(|(backend, address)| (backend.replica, (name.clone(), address.port()))));
        }
    }
    local
}

/// The replicas on other nodes that these entries list.
pub fn remote_replica_ids(tables: &Tables, entries: &[Service]) -> SortedSet<ReplicaId> {
    let listed: SortedSet<_> = entries.iter().flat_map(|entry| &entry.replicas).map(|(address, _)| *address).collect();
    let backends = tables.services.values().flat_map(|upstream| &upstream.backends);
    backends
        .filter(|backend| routed_address(backend).is_some_and(|address| listed.contains(&address)))
        .map(|backend| backend.replica)
        .collect()
}

/// Whether a connection to a container comes from another container. Connections from a node are excluded, because they
/// are counted where they are opened. `networks` lists the container's networks, `host_addresses` this node's
/// addresses in them, and `range` contains the routed addresses of all nodes.
pub fn is_from_container(
    remote: IpAddr,
    networks: &[IpNet],
    host_addresses: &[IpAddr],
    range: Option<Ipv4Net>,
) -> bool {
    let remote = remote.to_canonical();
    // The first /24 of a node's /16 is reserved for the node itself.
    let is_routed = |address: Ipv4Addr| range.is_some_and(|range| range.contains(&address)) && address.octets()[2] != 0;
    let is_in_networks = networks.iter().any(|network| network.contains(&remote));
    !remote.is_loopback()
        && !host_addresses.contains(&remote)
        && (is_in_networks || matches!(remote, IpAddr::V4(address) if is_routed(address)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use orca_model::id::NodeId;
    use orca_model::network::overlay::CONTAINER_CIDR;
    use orca_model::route::{BackendLocation, Endpoint};

    use super::*;
    use crate::testing::{overlay, upstream};

    /// The networks of `shop` on this node.
    const DOCKER: &str = "172.18.0.0/16";
    const ROUTED: &str = "10.224.1.0/24";

    /// The service `shop/db`. A replica is `here ADDRESS`, `tunnel ADDRESS` or `mesh`, and may be followed by its weight.
    fn db(replicas: &[&str]) -> Upstream {
        let endpoint =
            Endpoint { can_sleep: false, address: Some([10, 212, 0, 16].into()), port: Some(80), internal: false };
        let mut db =
            Arc::unwrap_or_clone(upstream(endpoint, &vec![BackendLocation::Remote(NodeId(2)); replicas.len()]));
        for (backend, replica) in db.backends.iter_mut().zip(replicas) {
            let (location, weight) = replica.split_once(" x").unwrap_or((*replica, "1"));
            backend.weight = weight.parse().unwrap();
            match location.split_once(' ') {
                Some(("here", address)) => backend.location = BackendLocation::Local(address.parse().unwrap()),
                Some((_, address)) => backend.overlay_address = Some(address.parse().unwrap()),
                None => {}
            }
        }

        db
    }

    fn tables(db: Upstream) -> Tables {
        Tables { services: [("shop/db".parse().unwrap(), Arc::new(db))].into(), ..Tables::default() }
    }

    /// Describes the entries for these networks of `shop` and one network of `blog`.
    fn entries(db: Upstream, networks: &[&str], overlay: Option<&Overlay>) -> String {
        let networks = networks.iter().map(|network| (*network, "shop")).chain([("172.19.0.0/16", "blog")]);
        let networks = networks.map(|(network, project)| (network.parse().unwrap(), Label::new(project).unwrap()));
        let entries = connect_hook_entries(&tables(db), &networks.collect(), overlay);
        let lines = entries.iter().map(|Service { network, address, is_shared, needs_tunnel, replicas }| {
            let replicas: Vec<_> = replicas.iter().map(|(replica, weight)| format!("{replica} x{weight}")).collect();
            let shared = if *is_shared { " shared" } else { "" };
            let attached = if *needs_tunnel { " attached" } else { "" };
            format!("{network}{attached} :{}{shared} -> {}", address.port(), replicas.join(", "))
        });
        lines.collect::<Vec<_>>().join("; ")
    }

    fn routed_entries(db: Upstream) -> String {
        entries(db, &[ROUTED], Some(&overlay()))
    }

    fn routed_networks_with(replica: &str) -> Vec<String> {
        let tables = Tables { overlay: Some(Arc::new(overlay())), ..tables(db(&[replica])) };
        let networks = routed_networks(&tables).into_iter();
        networks.map(|(network, project)| format!("{project} {network}")).collect::<Vec<_>>()
    }

    #[test]
    fn the_tables_name_the_routed_networks_that_have_a_local_replica() {
        assert_eq!(routed_networks_with("here 10.224.1.5:80"), [format!("shop {ROUTED}")]);
        // Another Docker network may have taken the project's subnet.
        assert!(routed_networks_with("here 172.18.0.5:80").is_empty());
        assert!(routed_networks_with("tunnel 10.225.1.5:80").is_empty());
    }

    fn entries_without_tunnel(replicas: &[&str]) -> String {
        entries(db(replicas), &[DOCKER], None)
    }

    #[test]
    fn without_a_tunnel_containers_reach_only_their_own_network() {
        assert_eq!(
            entries_without_tunnel(&["here 172.18.0.5:81", "here 172.18.0.6:80", "mesh"]),
            "172.18.0.0 :80 -> 172.18.0.5:81 x1, 172.18.0.6:80 x1"
        );
        // On another node, on the host's network, and in the network of another project.
        assert_eq!(entries_without_tunnel(&["mesh", "here 127.0.0.1:80", "here 172.19.0.5:80"]), "");
    }

    #[test]
    fn remote_replicas_are_used_when_there_is_no_local_one() {
        let local_replica = "here 10.224.1.2:80";
        let remote_replica = "tunnel 10.225.1.2:80";
        assert_eq!(routed_entries(db(&[local_replica, remote_replica])), "10.224.1.0 :80 -> 10.224.1.2:80 x1");
        assert_eq!(routed_entries(db(&[remote_replica, "mesh"])), "10.224.1.0 attached :80 -> 10.225.1.2:80 x1");
        let tables = tables(db(&["mesh", remote_replica]));
        let networks = [(ROUTED.parse().unwrap(), Label::new("shop").unwrap())].into();
        assert_eq!(
            remote_replica_ids(&tables, &connect_hook_entries(&tables, &networks, Some(&overlay()))),
            [ReplicaId(2)].into()
        );
    }

    fn entries_with_tunnel(replicas: &[&str]) -> String {
        entries(db(replicas), &[DOCKER, ROUTED], Some(&overlay()))
    }

    #[test]
    fn during_a_migration_each_network_has_its_own_entry() {
        assert_eq!(
            entries_with_tunnel(&["here 172.18.0.5:80", "tunnel 10.225.1.2:80"]),
            "10.224.1.0 attached :80 -> 10.225.1.2:80 x1; 172.18.0.0 :80 -> 172.18.0.5:80 x1"
        );
        assert_eq!(
            entries_with_tunnel(&["here 10.224.1.2:80", "tunnel 10.225.1.2:80"]),
            "10.224.1.0 :80 -> 10.224.1.2:80 x1"
        );
    }

    #[test]
    fn a_canary_gets_its_share_on_every_node() {
        let local_replica = "here 10.224.1.2:80 x8";
        let remote_replica = "tunnel 10.225.1.2:80 x2";
        assert_eq!(
            routed_entries(db(&[local_replica, remote_replica])),
            "10.224.1.0 attached :80 -> 10.224.1.2:80 x8, 10.225.1.2:80 x2"
        );
        assert_eq!(
            routed_entries(db(&[local_replica, remote_replica, "mesh x2"])),
            "10.224.1.0 :80 shared -> 10.224.1.2:80 x8"
        );
        assert_eq!(
            routed_entries(Upstream { is_canary_measured: true, ..db(&[local_replica]) }),
            "10.224.1.0 :80 shared -> 10.224.1.2:80 x8"
        );
    }

    fn internal_db(replica: &str, port: Option<u16>) -> Upstream {
        let db = db(&[replica]);
        Upstream { endpoint: Endpoint { internal: true, port, ..db.endpoint }, ..db }
    }

    #[test]
    fn only_an_internal_service_with_a_port_has_an_entry_for_other_projects() {
        let overlay = overlay();
        let open = Some(&overlay);
        assert_eq!(
            entries(internal_db("here 10.224.1.2:80", Some(80)), &[], open),
            "0.0.0.0 attached :80 -> 10.224.1.2:80 x1"
        );
        assert_eq!(entries(internal_db("here 10.224.1.2:80", Some(80)), &[], None), "");
        assert_eq!(entries(internal_db("here 172.18.0.5:80", Some(80)), &[], open), "");
        assert_eq!(
            routed_entries(internal_db("tunnel 10.225.1.2:0", None)),
            "10.224.1.0 attached :0 -> 10.225.1.2:0 x1"
        );
    }

    #[test]
    fn a_routed_replica_is_drained_although_it_has_no_local_callers() {
        let tables = tables(db(&["here 10.224.1.2:80", "here 172.18.0.5:80"]));
        assert_eq!(
            directly_reachable_replicas(&tables, &Networks::new(), Some(&overlay())).into_keys().collect::<Vec<_>>(),
            [ReplicaId(1)]
        );
        assert!(directly_reachable_replicas(&tables, &Networks::new(), None).is_empty());
    }

    #[test]
    fn connections_from_containers_on_any_node_are_counted_and_those_from_nodes_are_not() {
        let networks = [ROUTED.parse().unwrap()];
        let host_addresses = ["10.224.1.1".parse().unwrap()];
        let is_counted =
            |remote: &str| is_from_container(remote.parse().unwrap(), &networks, &host_addresses, Some(CONTAINER_CIDR));
        assert!(["10.224.1.7", "::ffff:10.224.1.7", "10.225.1.2", "10.224.2.2"].into_iter().all(is_counted));
        assert!(!["10.224.1.1", "10.225.0.1", "192.0.2.1", "127.0.0.1", "::1"].into_iter().any(is_counted));
    }
}
