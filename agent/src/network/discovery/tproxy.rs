//! Serves every port of the virtual addresses without eBPF, with [nftables rules](orca_dataplane::tproxy) and a pair of
//! transparent sockets. The sockets have a fixed address, so the rules are the same for all processes: they stay valid
//! during a restart, during a handover to a new Orca process, and after a failed handover.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use ipnet::Ipv4Net;
use orca_dataplane::tproxy;
use orca_model::network;
use orca_task::spawn_blocking;
use socket2::SockRef;
use tokio::net::TcpListener;
use tracing::warn;

use super::socket_store::FORWARDER;
use super::{DiscoveryState, route};
use crate::network::socket::{self, Datagrams, PortSharing};

/// IANA has not assigned this port, so no host process is expected to use it.
const PORT: u16 = 4;
/// How long the rules may be ineffective after `br_netfilter` has become active.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why nftables does not serve the virtual addresses.
#[derive(Debug, thiserror::Error)]
pub enum TproxyError {
    #[error("`service_cidr` contains {0}, an address of this host")]
    HostAddress(Ipv4Addr),
    #[error("cannot open the sockets at {0}")]
    Sockets(SocketAddrV4, #[source] io::Error),
    #[error("cannot add the nftables rules, which need the kernel module nft_tproxy")]
    Rules(#[source] io::Error),
}

/// Returns the sockets that receive the traffic for all virtual addresses.
pub async fn open(range: Ipv4Net, state: &DiscoveryState) -> Result<(TcpListener, Datagrams), TproxyError> {
    // The rules would capture all connections to that address, including SSH.
    if let Some(address) = route::host_address_in(range) {
        return Err(TproxyError::HostAddress(address));
    }

    let sockets = open_sockets(range, state).map_err(|error| TproxyError::Sockets(listener_address(range), error))?;
    install(range, state).await.map_err(TproxyError::Rules)?;

    Ok(sockets)
}

/// Installs the rules again when `br_netfilter` becomes active or inactive. That kernel module passes bridged packets
/// to the firewall, which can make the existing rules ineffective. Rules that were deleted are restored by the
/// [host state](crate::host::state) instead.
pub async fn maintain(range: Ipv4Net, state: Arc<DiscoveryState>) {
    let mut was_filtering = false;

    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let Ok(is_filtering) = spawn_blocking(is_filtering_bridges).await else { return };
        if is_filtering == was_filtering {
            continue;
        }

        match install(range, &state).await {
            Ok(()) => was_filtering = is_filtering,
            Err(error) => warn!(%error, "cannot restore the nftables rules for service addresses; retrying"),
        }
    }
}

/// Removes the rules. While their sockets are open, they would take precedence over the eBPF `sk_lookup` program, which
/// normally serves the virtual addresses.
pub async fn remove(state: &DiscoveryState) {
    let table = state.switch.tproxy_table();
    let host_state = state.docker.networks().host_state();

    if let Ok(Err(error)) = spawn_blocking(move || host_state.remove(&table)).await {
        warn!(%error, "cannot remove the nftables rules for service addresses");
    }
}

fn listener_address(range: Ipv4Net) -> SocketAddrV4 {
    SocketAddrV4::new(network::direct_resolver(range), PORT)
}

fn open_sockets(range: Ipv4Net, state: &DiscoveryState) -> io::Result<(TcpListener, Datagrams)> {
    let address = SocketAddr::V4(listener_address(range));
    let (connections, datagrams) = match state.sockets.get(FORWARDER, |local| local == address) {
        Some(inherited) => inherited,
        None => socket::bind_tcp_and_udp(address, PortSharing::WithOtherOrcaProcess)?,
    };

    SockRef::from(&connections).set_ip_transparent_v4(true)?;
    SockRef::from(&datagrams).set_ip_transparent_v4(true)?;

    let idle_address = range.network();
    Ok((connections, Datagrams::from_steered_socket(datagrams, idle_address)?))
}

async fn install(range: Ipv4Net, state: &DiscoveryState) -> io::Result<()> {
    let table = state.switch.tproxy_table();
    let first = network::address(range, network::FIRST_SERVICE_OFFSET).ok_or(io::ErrorKind::InvalidInput)?;
    let ruleset = tproxy::ruleset(table, &(first..=range.broadcast()), listener_address(range));
    let host_state = state.docker.networks().host_state();

    spawn_blocking(move || host_state.install(ruleset)).await?
}

/// `br_netfilter` registers its hooks when the module is loaded and a bridge exists.
fn is_filtering_bridges() -> bool {
    let mut devices = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    Path::new("/proc/sys/net/bridge").exists() && devices.any(|device| device.path().join("bridge").exists())
}
