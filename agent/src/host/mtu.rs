//! Determines the MTU of the network between nodes, and of the container networks whose packets cross it in a tunnel.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use rustix::net::sockopt::{ip_mtu, ipv6_mtu};

use super::routes;

/// Containers also reach the internet, so jumbo frames between nodes are not used.
const MTU_MAX: u32 = 1500;
/// The datagram size that every IPv4 host must accept.
const MTU_MIN: u32 = 576;
/// The overhead of WireGuard over IPv6. It is the largest, so networks stay valid when the tunnel kind changes.
const TUNNEL_OVERHEAD: u32 = 80;
/// Any port selects the same route.
const DISCARD_PORT: u16 = 9;

/// The smallest MTU of the routes to these nodes. Without any, it is the smallest MTU of the devices through which a
/// node could join, because the MTU of a Docker network cannot be changed later.
pub fn underlay_mtu(peers: &[IpAddr]) -> u32 {
    let peer_mtu = peers.iter().filter_map(|peer| route_mtu(*peer)).min();
    peer_mtu.or_else(smallest_device_mtu).map_or(MTU_MAX, |mtu| mtu.min(MTU_MAX))
}

/// The MTU of a container network whose packets fit into the tunnel to these nodes.
pub fn container_mtu(peers: &[IpAddr]) -> u32 {
    underlay_mtu(peers).saturating_sub(TUNNEL_OVERHEAD).max(MTU_MIN)
}

/// Connecting a UDP socket looks up the route and sends nothing.
fn route_mtu(peer: IpAddr) -> Option<u32> {
    let peer = peer.to_canonical();
    let unspecified: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect((peer, DISCARD_PORT)).ok()?;
    let mtu = if peer.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) };
    mtu.ok()
}

fn smallest_device_mtu() -> Option<u32> {
    let text = routes::read();
    let devices = routes::parse(&text).map(|(device, _)| device).filter(|device| !routes::is_container_device(device));
    devices.filter_map(device_mtu).min()
}

fn device_mtu(device: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/sys/class/net/{device}/mtu")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_mtu_is_capped_before_the_overhead_is_subtracted() {
        let peers: [IpAddr; 1] = [Ipv4Addr::LOCALHOST.into()];
        assert!(route_mtu(peers[0]).unwrap() > MTU_MAX);
        assert_eq!((underlay_mtu(&peers), container_mtu(&peers)), (1500, 1420));
    }
}
