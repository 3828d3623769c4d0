//! The addresses that a server listens on and advertises, derived from its flags and the machine's routes.
//!
//! The mesh is the userspace transport that carries service traffic between nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use orca_agent::{Mesh, MeshConfig};
use orca_client::exit::Failure;
use orca_client::host::{ServerArgs, host_name};
use orca_model::network::nat::host_of;
use orca_model::spec::outbound::is_public;

/// The known host names and addresses of this server.
pub fn server_names(args: &ServerArgs, listen: SocketAddr) -> Vec<String> {
    let advertised = args.advertise.as_deref().map(|address| host_of(address).to_owned());
    let listen_ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).or_else(default_source_address);
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let names = advertised.into_iter().chain(args.public_address.clone());
    names.chain(listen_ip.map(|ip| ip.to_string())).chain([host_name()]).chain(loopback).collect()
}

/// The address at which clients reach this node, as far as its flags and routes tell. No other host is contacted.
pub fn public_address(args: &ServerArgs, listen: SocketAddr) -> Option<String> {
    let source = default_source_address().filter(|_| !listen.ip().is_loopback());
    args.public_address.clone().or_else(|| detect_public_address(args.advertise.as_deref(), source))
}

/// A public `advertised` address is preferred to the source address of the default route, and that to a host name, which
/// may resolve only in a private network.
fn detect_public_address(advertised: Option<&str>, source: Option<IpAddr>) -> Option<String> {
    let host = advertised.map(host_of);
    let advertised_ip = host.and_then(|host| host.parse::<IpAddr>().ok());
    let public_ip = advertised_ip.into_iter().chain(source).find(|ip| is_public(*ip));

    public_ip.map(|ip| ip.to_string()).or_else(|| host.filter(|_| advertised_ip.is_none()).map(str::to_owned))
}

/// The mesh endpoint through which other nodes reach local replicas. Its port follows the control plane's.
pub fn mesh_config(listen: SocketAddr, advertise: &str) -> MeshConfig {
    let port = mesh_port(listen);
    let (host, advertised_port) = advertise.rsplit_once(':').unwrap_or((advertise, ""));
    let advertised_port =
        advertised_port.parse::<u16>().ok().filter(|_| port != 0).map_or(port, |port| port.saturating_add(1));

    let host = host.trim_matches(['[', ']']);
    let ip = host.parse().ok().or_else(|| resolve_non_loopback(host));
    let ip = ip.or_else(|| Some(listen.ip()).filter(|ip| !ip.is_unspecified())).or_else(default_source_address);
    let ip = ip.unwrap_or_else(|| reachable_ip(listen.ip()));

    MeshConfig { listen: SocketAddr::new(listen.ip(), port), advertise: SocketAddr::new(ip, advertised_port) }
}

fn resolve_non_loopback(host: &str) -> Option<IpAddr> {
    (host, 0).to_socket_addrs().ok()?.map(|address| address.ip()).find(|ip| !ip.is_loopback())
}

fn mesh_port(listen: SocketAddr) -> u16 {
    match listen.port() {
        0 => 0,
        port => port.saturating_add(1),
    }
}

/// A new server process that takes over without a free mesh port would cut this node off from the replicas of all
/// others.
pub fn check_mesh_port(listen: SocketAddr) -> Result<(), Failure> {
    if Mesh::has_free_port(SocketAddr::new(listen.ip(), mesh_port(listen))) {
        return Ok(());
    }
    Err(Failure::general("all mesh UDP ports are in use")
        .with_cause("each earlier process of this server keeps one until its connections to other nodes have closed")
        .with_fix("wait for those connections to close, or restart the server, which closes them"))
}

/// The source address of the default route.
fn default_source_address() -> Option<IpAddr> {
    // A documentation address (RFC 5737) takes the default route.
    source_address_for((Ipv4Addr::new(192, 0, 2, 1), 9).into())
}

/// The source address of the route to `other`. Nothing is sent.
pub fn source_address_for(other: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect(other).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The address of the plaintext HTTP API, given the QUIC address. It is always a loopback address.
pub fn api_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        ip if ip.to_canonical().is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, listen.port())
}

/// An address of this machine under which a socket bound to `ip` is reached.
pub fn reachable_ip(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

/// The default advertised address of a server that listens on `listen`.
pub fn advertised_address(listen: SocketAddr) -> String {
    let ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).or_else(default_source_address);
    SocketAddr::new(ip.unwrap_or(listen.ip()), listen.port()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_address_is_never_detected_as_the_public_one() {
        for (advertised, source, expected) in [
            (None, "10.0.0.5", None),
            (None, "203.0.114.5", Some("203.0.114.5")),
            (Some("10.0.0.5:6880"), "203.0.114.5", Some("203.0.114.5")),
            (Some("10.0.0.5:6880"), "10.0.0.5", None),
            (Some("203.0.114.7:6880"), "203.0.114.5", Some("203.0.114.7")),
            (Some("one.example.com:6880"), "10.0.0.5", Some("one.example.com")),
        ] {
            assert_eq!(detect_public_address(advertised, source.parse().ok()).as_deref(), expected, "{advertised:?}");
        }
    }
}
