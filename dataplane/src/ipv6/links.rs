//! The IPv6 addresses and routes of a bridge and its containers. The bridge gets only a link-local address, so the host has
//! no new address that it could advertise or choose as a source.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnet::{Ipv4Net, Ipv6Net};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::net::netdevice::name_to_index;

use super::{container_address, container_subnet, forwarding};
use crate::netlink;

/// The address of every bridge.
const GATEWAY: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1), 64);

/// Makes a bridge the gateway of the containers in its IPv4 subnet.
pub fn configure_bridge(bridge: &str, subnet: Ipv4Net) -> io::Result<()> {
    let index = device_index(bridge)?;
    add_address(index, GATEWAY)?;
    add_route(container_subnet(subnet), RouteType::Unicast, vec![RouteAttribute::Oif(index)])
}

/// Gives a container its address and its default route. The calling thread must be in the container's network namespace.
pub fn configure_container(device: &str, address: Ipv4Addr) -> io::Result<()> {
    forwarding::write(device, "accept_ra", "0")?;
    forwarding::write(device, "disable_ipv6", "0")?;
    let index = device_index(device)?;

    // Before version 26, Docker gives loopback no `::1`. Connections to it would follow the default route and time out.
    add_route(Ipv6Addr::LOCALHOST.into(), RouteType::Unreachable, Vec::new())?;
    add_address(index, container_address(address).into())?;

    let next_hop = vec![RouteAttribute::Oif(index), RouteAttribute::Gateway(GATEWAY.addr().into())];
    add_route(Ipv6Net::default(), RouteType::Unicast, next_hop)
}

fn device_index(device: &str) -> io::Result<u32> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    Ok(name_to_index(&socket, device)?)
}

fn add_address(device: u32, address: Ipv6Net) -> io::Result<()> {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet6;
    message.header.prefix_len = address.prefix_len();
    message.header.index = device;
    // Duplicate address detection would make the address unusable for a second.
    message.header.flags = AddressHeaderFlags::Nodad;
    message.attributes.push(AddressAttribute::Local(address.addr().into()));

    create(RouteNetlinkMessage::NewAddress(message))
}

fn add_route(destination: Ipv6Net, kind: RouteType, next_hop: Vec<RouteAttribute>) -> io::Result<()> {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet6;
    route.header.destination_prefix_length = destination.prefix_len();
    route.header.table = libc::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.kind = kind;
    route.attributes = next_hop;
    route.attributes.push(RouteAttribute::Destination(destination.network().into()));

    create(RouteNetlinkMessage::NewRoute(route))
}

/// Replacing an existing object would notify every process that watches the network.
fn create(request: RouteNetlinkMessage) -> io::Result<()> {
    match netlink::execute(request, NLM_F_CREATE | NLM_F_EXCL) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}
