//! Finds the host's end of a container's veth pair. The search uses only the host's configuration, which a container cannot
//! change: the device leads into the container's namespace, and its bridge has an address in the container's subnet.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;

use netlink_packet_core::{Emitable as _, Parseable as _};
use netlink_packet_route::address::{AddressHeader, AddressMessage};
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use orca_ebpf::tunnel::Container;

use super::device::Link;
use super::to_words;
use crate::netlink;

/// Returns the map entry of a container, and the name of its device.
pub fn find(address: Ipv4Addr, namespace: &File) -> io::Result<(Container, String)> {
    let missing = || {
        let message = format!("no veth device connects the container {address} to a bridge with its subnet");
        io::Error::new(io::ErrorKind::NotFound, message)
    };

    // Listing the devices also assigns IDs to the namespaces that they lead to.
    let links = Link::all()?;
    let id = namespace_id(namespace)?.ok_or_else(missing)?;
    let gateways = devices_in_subnet(address)?;

    let is_match =
        |link: &&Link| link.is_veth && link.peer_namespace == Some(id) && gateways.contains(&gateway_index(link));
    let host_end = links.iter().find(is_match).ok_or_else(missing)?;
    let container_end = Link::in_namespace(id, host_end.peer.ok_or_else(missing)?)?.ok_or_else(missing)?;
    let bridge = links.iter().find(|link| link.index == gateway_index(host_end)).ok_or_else(missing)?;

    let ethernet: [u8; 12] =
        [container_end.mac_address.as_slice(), &bridge.mac_address].concat().try_into().map_err(|_| missing())?;
    Ok((Container { device: host_end.index, namespace: id, ethernet: to_words(&ethernet) }, host_end.name.clone()))
}

fn gateway_index(link: &Link) -> u32 {
    link.bridge.unwrap_or(link.index)
}

/// Whether a device exists and has its other end in this namespace.
pub fn has_peer_in_namespace(device: u32, namespace: &File) -> io::Result<bool> {
    let Some(id) = Link::by_index(device)?.and_then(|link| link.peer_namespace) else { return Ok(false) };
    Ok(namespace_id(namespace)? == Some(id))
}

/// The ID of a namespace relative to this thread's, if it has one.
fn namespace_id(namespace: &File) -> io::Result<Option<u32>> {
    let mut request = NsidMessage::default();
    request.attributes.push(NsidAttribute::Fd(namespace.as_raw_fd().cast_unsigned()));
    let header_length = request.header.buffer_len();
    let payload = netlink::get(RouteNetlinkMessage::GetNsId(request))?;
    Ok(netlink::attributes(&payload, header_length).find_map(|attribute| match NsidAttribute::parse(&attribute) {
        Ok(NsidAttribute::Id(id)) => u32::try_from(id).ok(),
        _ => None,
    }))
}

/// The devices that have an address in the same /24.
fn devices_in_subnet(address: Ipv4Addr) -> io::Result<Vec<u32>> {
    let mut request = AddressMessage::default();
    request.header.family = AddressFamily::Inet;
    let payloads = netlink::dump(RouteNetlinkMessage::GetAddress(request))?;

    Ok(payloads.iter().filter_map(|payload| device_if_in_subnet(payload, address)).collect())
}

/// The device of an address message, if that address is in the same /24 as `address`.
fn device_if_in_subnet(payload: &[u8], address: Ipv4Addr) -> Option<u32> {
    let header = AddressHeader::parse(payload).ok()?;
    netlink::attributes(payload, header.buffer_len())
        .any(|attribute| attribute.kind() == libc::IFA_LOCAL && attribute.value().starts_with(&address.octets()[..3]))
        .then_some(header.index)
}
