//! Reads the kernel's main IPv4 routing table. Routes to local addresses are in a separate table.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use orca_dataplane::tunnel;
use orca_model::network::overlay::{Overlay, overlaps};
use orca_model::report::network::HostRoute;

use super::{ipv6_routes, resolv_conf};

/// Shorter prefixes act as default routes; VPN clients add `0.0.0.0/1` or `8.0.0.0/5`, for example.
const FOREIGN_PREFIX_MIN: u8 = 8;
/// The prefix length of a project's subnet.
const PROJECT_PREFIX: u8 = 24;

/// Reads the table of this thread's network namespace.
pub fn read() -> String {
    fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default()
}

/// The devices that have a default route, and therefore receive client traffic, without duplicates. IPv6 routes count only
/// on a host that has no IPv4 default route, because they may lead into a tunnel.
pub fn default_route_devices() -> Vec<String> {
    let text = read();
    let mut candidates: Vec<String> =
        parse(&text).filter(|(_, route)| route.prefix_len() == 0).map(|(device, _)| device.to_owned()).collect();
    if candidates.is_empty() {
        let ipv6_defaults = ipv6_routes::outbound_routes().into_iter().filter(ipv6_routes::Route::is_default);
        candidates.extend(ipv6_defaults.map(|route| route.device));
    }

    let mut devices: Vec<String> = Vec::new();
    for device in candidates {
        if !devices.contains(&device) {
            devices.push(device);
        }
    }
    devices
}

/// The routes that container addresses must not overlap.
pub fn foreign_routes() -> Vec<HostRoute> {
    parse_foreign(&read())
}

/// The first route that prevents the use of this range for containers.
pub fn first_overlapping_route(range: Ipv4Net) -> Option<HostRoute> {
    foreign_routes().into_iter().find(|route| overlaps(route.network, range))
}

/// The device that has a route to exactly this subnet.
pub fn device_of(subnet: Ipv4Net) -> Option<String> {
    parse(&read()).find(|(_, network)| *network == subnet).map(|(device, _)| device.to_owned())
}

/// The first of these nodes, or of the host's DNS servers, that the nodes' container subnets would hide. It may have no
/// other route than the default one.
pub fn first_shadowed_address(overlay: &Overlay, nodes: impl IntoIterator<Item = IpAddr>) -> Option<IpAddr> {
    let blocks: Vec<Ipv4Net> = overlay.peers.values().map(|peer| peer.block).chain([overlay.block]).collect();
    first_address_in(&blocks, nodes.into_iter().chain(resolv_conf::Config::for_containers().servers))
}

fn first_address_in(blocks: &[Ipv4Net], addresses: impl IntoIterator<Item = IpAddr>) -> Option<IpAddr> {
    addresses
        .into_iter()
        .find(|address| matches!(address.to_canonical(), IpAddr::V4(ip) if is_in_any_block(blocks, ip)))
}

fn is_in_any_block(blocks: &[Ipv4Net], ip: Ipv4Addr) -> bool {
    blocks.iter().any(|block| block.contains(&ip))
}

fn parse_foreign(text: &str) -> Vec<HostRoute> {
    let routes = parse(text).filter(|(_, network)| network.prefix_len() >= FOREIGN_PREFIX_MIN);
    let routes = routes.filter(|(device, network)| !is_own_route(device, network));
    // Unreachable routes have no device. The tunnel adds one for the whole range.
    let routes = routes.filter(|(device, _)| *device != "*");
    routes.map(|(device, network)| HostRoute { network, device: device.to_owned() }).collect()
}

/// Whether the route belongs to the tunnel or to a project's subnet.
fn is_own_route(device: &str, network: &Ipv4Net) -> bool {
    // A subnet that is in use affects only its project. A network of another size may hide all containers of a node.
    device == tunnel::DEVICE || (is_container_device(device) && network.prefix_len() == PROJECT_PREFIX)
}

/// Whether this is the tunnel or the bridge of a user-defined Docker network, whose name has 12 digits of its ID.
pub fn is_container_device(device: &str) -> bool {
    device == tunnel::DEVICE || device.strip_prefix("br-").is_some_and(is_short_id)
}

fn is_short_id(text: &str) -> bool {
    text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The networks that are reached without a router.
pub fn on_link_networks(text: &str) -> Vec<IpNet> {
    parse(text).map(|(_, route)| IpNet::V4(route)).filter(|route| route.prefix_len() > 0).collect()
}

/// The gateways to other networks.
pub fn routers(text: &str) -> Vec<IpAddr> {
    let routers = text.lines().skip(1).filter_map(parse_gateway).filter(|router| *router != 0);
    routers.map(|router| Ipv4Addr::from(router.to_ne_bytes()).into()).collect()
}

fn parse_gateway(line: &str) -> Option<u32> {
    u32::from_str_radix(line.split_ascii_whitespace().nth(2)?, 16).ok()
}

/// The interface and destination of each line. Numbers are in the kernel's in-memory byte order.
pub fn parse(text: &str) -> impl Iterator<Item = (&str, Ipv4Net)> {
    text.lines().skip(1).filter_map(|line| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let device = *words.first()?;
        let destination = parse_address(words.get(1)?)?;
        let netmask = parse_address(words.get(7)?)?;
        Some((device, Ipv4Net::with_netmask(destination, netmask).ok()?))
    })
}

fn parse_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(Ipv4Addr::from(number.to_ne_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_inside_a_block_is_found_without_a_route() {
        let blocks = ["198.51.100.0/24".parse().unwrap()];
        let [outside, inside] = ["192.0.2.1", "::ffff:198.51.100.7"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(first_address_in(&blocks, [outside, inside]), Some(inside));
        assert_eq!(first_address_in(&blocks, [outside]), None);
    }

    #[test]
    fn default_routes_project_subnets_and_the_tunnel_are_not_foreign() {
        let mut text = "Iface\n".to_owned();
        for (device, network) in [
            ("eth0", "0.0.0.0/0"),
            ("tun0", "0.0.0.0/1"),
            ("tun0", "8.0.0.0/5"),
            ("br-ba9876543210", "10.226.0.0/16"),
            ("br-0123456789ab", "10.224.1.0/24"),
            (tunnel::DEVICE, "10.225.0.0/16"),
            ("*", "10.224.0.0/11"),
            ("br-lan", "10.0.0.0/8"),
        ] {
            let network: Ipv4Net = network.parse().unwrap();
            let [address, mask] = [network.addr(), network.netmask()].map(|ip| u32::from_ne_bytes(ip.octets()));
            text.push_str(&format!("{device} {address:08X} 00000000 0001 0 0 0 {mask:08X}\n"));
        }
        let expected = [("10.226.0.0/16", "br-ba9876543210"), ("10.0.0.0/8", "br-lan")]
            .map(|(network, device)| HostRoute { network: network.parse().unwrap(), device: device.to_owned() });
        assert_eq!(parse_foreign(&text), expected);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn routes_are_read_as_the_kernel_writes_them() {
        let text = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                    eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                    br-1\t000012AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\nx\n";
        let routes: Vec<_> = parse(text).map(|(interface, route)| format!("{interface} {route}")).collect();
        assert_eq!(routes, ["eth0 0.0.0.0/0", "br-1 172.18.0.0/16"]);
        assert_eq!(routers(text), ["10.0.0.1".parse::<IpAddr>().unwrap()]);
    }
}
