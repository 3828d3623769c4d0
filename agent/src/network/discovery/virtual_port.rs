//! The listeners at the virtual addresses, for the resolver and for each service, TCP and UDP.
//!
//! Normally an [`sk_lookup` program](orca_dataplane::l4::lookup) steers the traffic to sockets on ephemeral ports, so the host
//! and the services can use the same port numbers. Where that program is disabled or cannot be loaded, the resolver's port is
//! bound, and [nftables](super::tproxy) steers the traffic of services. If that fails too, only the declared port of each service
//! is bound. A bound socket conflicts with a host process that listens on the same port on all addresses.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::Ipv4Net;
use orca_dataplane::l4::Unavailable;
use orca_dataplane::l4::lookup::{Destination, Listener, Lookup, Sockets};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::network;
use orca_model::route::Tables;
use orca_task::{SpawnBoxed as _, spawn_blocking};
use orca_wire::cause::error_chain;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing::warn;

use super::socket_store::{FORWARDER, RESOLVER, duplicate};
use super::{DiscoveryState, route, server, tproxy};
use crate::network::socket::{Datagrams, PortSharing};
use crate::network::{replica_addresses, socket};

/// Dropping the listeners stops new connections; accepted connections continue.
#[derive(Debug)]
pub struct Listeners {
    mode: Mode,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
enum Mode {
    Steered(Lookup),
    Tproxy,
    Bound { ports: SortedMap<SocketAddrV4, JoinSet<()>>, reason: tproxy::TproxyError },
}

/// Why the `sk_lookup` program is not used.
#[derive(Debug, thiserror::Error)]
pub enum SteeringUnavailable {
    #[error("eBPF is disabled on this node; enable it with `orca dataplane on`")]
    Disabled,
    #[error("`service_cidr` contains {0}, an address of this host; choose another range in cluster.toml")]
    HostAddress(Ipv4Addr),
    #[error(
        "this process is not permitted to open raw sockets; it needs CAP_NET_RAW, which `orca install-service` \
         grants"
    )]
    NoRawSockets,
    #[error("cannot open the sockets")]
    Sockets(#[from] io::Error),
    #[error(transparent)]
    Kernel(#[from] Unavailable),
}

impl Listeners {
    /// Serves the resolver and all services through the `sk_lookup` program.
    pub async fn steer(
        range: Ipv4Net,
        pins: PathBuf,
        state: &Arc<DiscoveryState>,
    ) -> Result<Listeners, SteeringUnavailable> {
        // The program would refuse all connections to that address, including SSH.
        if let Some(address) = route::host_address_in(range) {
            return Err(SteeringUnavailable::HostAddress(address));
        }

        let destinations = destinations(range, &state.tables.borrow());
        let resolver = steered_sockets(RESOLVER, range, state)?;
        let forwarder = steered_sockets(FORWARDER, range, state)?;
        let mut stored = duplicate(RESOLVER, &resolver)?;
        stored.extend(duplicate(FORWARDER, &forwarder)?);

        let attached = spawn_blocking(move || {
            let sockets = [(Listener::Resolver, &resolver), (Listener::Forwarder, &forwarder)]
                .map(|(listener, (tcp, udp))| Sockets { listener, tcp: tcp.as_fd(), udp: udp.as_fd() });
            Lookup::attach(&pins, range, &sockets, destinations).map(|lookup| (lookup, resolver, forwarder))
        });

        let (lookup, resolver, (connections, datagrams)) = attached.await.map_err(io::Error::other)??;

        state.sockets.replace(stored);
        let mut tasks = server::serve(vec![resolver], range, state);
        tasks.spawn_boxed(state.forwarder().serve_connections(connections));
        tasks.spawn_boxed(state.forwarder().serve_datagrams(datagrams));
        tproxy::remove(state).await;
        Ok(Listeners { mode: Mode::Steered(lookup), _tasks: tasks })
    }

    /// Serves the resolver and the services without eBPF.
    pub async fn bind(range: Ipv4Net, state: &Arc<DiscoveryState>) -> io::Result<Listeners> {
        let mut stored = Vec::new();
        let mut resolvers = Vec::new();
        for address in resolver_addresses(range) {
            let sockets = bind_resolver(address, state)?;
            stored.extend(duplicate(RESOLVER, &sockets)?);
            resolvers.push(sockets);
        }

        let forwarder = tproxy::open(range, state).await;
        let mut tasks = server::serve(resolvers, range, state);
        let mode = match forwarder {
            Ok(sockets) => {
                stored.extend(duplicate(FORWARDER, &sockets)?);
                let (connections, datagrams) = sockets;
                tasks.spawn_boxed(state.forwarder().serve_connections(connections));
                tasks.spawn_boxed(state.forwarder().serve_datagrams(datagrams));
                tasks.spawn_boxed(tproxy::maintain(range, Arc::clone(state)));
                Mode::Tproxy
            }
            Err(reason) => Mode::Bound { ports: SortedMap::new(), reason },
        };

        state.sockets.replace(stored);
        Ok(Listeners { mode, _tasks: tasks })
    }

    /// Why only the declared ports of the virtual addresses are served; `None` if all ports are.
    pub fn limitation(&self) -> Option<String> {
        match &self.mode {
            Mode::Steered(_) | Mode::Tproxy => None,
            Mode::Bound { reason, .. } => Some(error_chain(reason)),
        }
    }

    pub fn is_steered(&self) -> bool {
        matches!(self.mode, Mode::Steered(_))
    }

    /// Listens for these services and no others. Returns the addresses at which that failed.
    pub fn apply(&mut self, range: Ipv4Net, tables: &Tables, state: &DiscoveryState) -> SortedSet<Ipv4Addr> {
        match &mut self.mode {
            Mode::Steered(lookup) => {
                let desired = destinations(range, tables);
                if let Err(error) = lookup.apply(&desired) {
                    warn!(
                        error = error_chain(&error),
                        "cannot update the kernel's table of service addresses; retrying"
                    );
                }
                desired
                    .keys()
                    .filter(|destination| !lookup.contains(destination))
                    .map(|missing| missing.address)
                    .collect()
            }
            Mode::Tproxy => SortedSet::new(),
            Mode::Bound { ports, .. } => bind_services(ports, tables, state),
        }
    }
}

/// Serves the resolver on the sockets to which the previous process's program still steers, until the result is dropped.
/// Bound sockets are not served this early, because the services' ports are not open yet.
pub fn serve_inherited_resolver(state: &Arc<DiscoveryState>) -> Option<JoinSet<()>> {
    let range = state.tables.borrow().service_cidr?;
    let (connections, datagrams) = state.sockets.get(RESOLVER, |address| is_steered_address(address, range))?;
    let datagrams = Datagrams::from_steered_socket(datagrams, range.network()).ok()?;
    Some(server::serve(vec![(connections, datagrams)], range, state))
}

fn resolver_addresses(range: Ipv4Net) -> [Ipv4Addr; 2] {
    [network::resolver(range), network::direct_resolver(range)]
}

fn bind_resolver(address: Ipv4Addr, state: &DiscoveryState) -> io::Result<(TcpListener, Datagrams)> {
    // A service may expose this port on all addresses of the node. The resolver's socket takes precedence.
    let is_exposed = state.tables.borrow().exposed.keys().any(|port| port.number.get() == server::PORT);
    let sharing =
        if state.is_successor || is_exposed { PortSharing::WithOtherOrcaProcess } else { PortSharing::Exclusive };

    let address = SocketAddr::from((address, server::PORT));
    let inherited = state.sockets.get(RESOLVER, |local| local == address);
    let (connections, datagrams) = inherited.map_or_else(|| socket::bind_tcp_and_udp(address, sharing), Ok)?;

    Ok((connections, Datagrams::new(datagrams)?))
}

fn is_steered_address(address: SocketAddr, range: Ipv4Net) -> bool {
    address.ip() == network::resolver(range) && address.port() != server::PORT
}

/// The inherited sockets with this name, or new ones.
fn steered_sockets(
    name: &str,
    range: Ipv4Net,
    state: &DiscoveryState,
) -> Result<(TcpListener, Datagrams), SteeringUnavailable> {
    let (connections, datagrams) = match state.sockets.get(name, |address| is_steered_address(address, range)) {
        Some(inherited) => inherited,
        None => socket::bind_tcp_and_udp(SocketAddr::from((network::resolver(range), 0)), PortSharing::Exclusive)?,
    };
    match Datagrams::from_steered_socket(datagrams, range.network()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(SteeringUnavailable::NoRawSockets),
        datagrams => Ok((connections, datagrams?)),
    }
}

fn destinations(range: Ipv4Net, tables: &Tables) -> SortedMap<Destination, Listener> {
    let resolvers = resolver_addresses(range)
        .map(|address| (Destination { address, port: Some(server::PORT) }, Listener::Resolver));

    let replicas = replica_addresses::assign(tables).into_keys();
    let replicas = replicas.map(|address| (Destination { address, port: None }, Listener::Forwarder));
    let services = tables.services.values().filter_map(|upstream| {
        // A container may listen on any port. The forwarder checks which of them a client may use.
        let port = upstream.endpoint.port.filter(|_| upstream.module);
        Some((Destination { address: upstream.endpoint.address?, port }, Listener::Forwarder))
    });
    services.chain(replicas).chain(resolvers).collect()
}

fn declared_ports(tables: &Tables) -> impl Iterator<Item = (SocketAddrV4, &ServiceName)> {
    tables.services.iter().filter_map(|(name, upstream)| {
        Some((SocketAddrV4::new(upstream.endpoint.address?, upstream.endpoint.port?), name))
    })
}

fn bind_services(
    bound: &mut SortedMap<SocketAddrV4, JoinSet<()>>,
    tables: &Tables,
    state: &DiscoveryState,
) -> SortedSet<Ipv4Addr> {
    let desired: SortedMap<_, _> = declared_ports(tables).collect();
    bound.retain(|address, _| desired.contains_key(address));

    let mut occupied_addresses = SortedSet::new();
    for (address, service) in desired {
        if bound.contains_key(&address) {
            continue;
        }
        match state.forwarder().listen(address.into()) {
            Ok(listening) => {
                bound.insert(address, listening);
            }
            Err(error) => {
                warn!(
                    %service, port = address.port(), %error,
                    "a service is reachable by name only from nodes that run one of its replicas: another process \
                     listens on its port on all addresses of this node"
                );
                occupied_addresses.insert(*address.ip());
            }
        }
    }

    occupied_addresses
}
