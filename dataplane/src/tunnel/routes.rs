//! The host's routes to the containers of other nodes.
//!
//! Each peer's block, the /16 of its containers, is routed to the tunnel device. It also has an unreachable route,
//! which outlasts the peer and the device. Without that, packets would follow the default route unencrypted while
//! either is missing. Blocks that no node has used are left alone, because other hosts may have addresses in them.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use netlink_packet_core::{Emitable as _, NLM_F_CREATE, NLM_F_REPLACE, parse_u32};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use orca_model::collections::SortedSet;

use super::Config;
use crate::netlink;

/// Identifies the routes to the device. It is not assigned in iproute2's `rt_protos`.
const ROUTE_PROTOCOL: u8 = 85;
/// Identifies the unreachable routes. It is high, so that they replace no other route for the same block.
const UNREACHABLE_METRIC: u32 = 6_885_000;

/// Reserves this node's block, and releases the blocks of an earlier range.
pub fn reserve_own_block(config: &Config) -> io::Result<()> {
    reserve(config.block)?;
    retain(RouteType::Unreachable, |network| config.is_block(network))
}

fn reserve(block: Ipv4Net) -> io::Result<()> {
    netlink::execute(unreachable_route(block), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Adds the missing routes of this node's block and of these peers' blocks, and returns whether there were any.
pub fn restore(device: u32, config: &Config, blocks: &SortedSet<Ipv4Net>) -> io::Result<bool> {
    let mut was_missing = netlink::create_if_missing(unreachable_route(config.block))?;
    for block in blocks {
        was_missing |= netlink::create_if_missing(unreachable_route(*block))?;
        was_missing |= netlink::create_if_missing(device_route(device, config, *block))?;
    }

    Ok(was_missing)
}

/// Makes a block unreachable, unless another route applies.
fn unreachable_route(block: Ipv4Net) -> RouteNetlinkMessage {
    let mut route = message(block, RouteType::Unreachable);
    route.header.protocol = netlink::PERSISTENT_PROTOCOL;
    RouteNetlinkMessage::NewRoute(route)
}

fn device_route(device: u32, config: &Config, block: Ipv4Net) -> RouteNetlinkMessage {
    let mut route = message(block, RouteType::Unicast);
    route.header.scope = RouteScope::Link;
    route.attributes.extend([RouteAttribute::Oif(device), RouteAttribute::PrefSource(config.node_address().into())]);
    RouteNetlinkMessage::NewRoute(route)
}

/// Removes the unreachable routes. The others are removed with the device.
pub fn release() -> io::Result<()> {
    retain(RouteType::Unreachable, |_| false)
}

/// Routes exactly these blocks to the device.
pub fn set_blocks(device: u32, config: &Config, blocks: &SortedSet<Ipv4Net>) -> io::Result<()> {
    for block in blocks {
        reserve(*block)?;
        netlink::execute(device_route(device, config, *block), NLM_F_CREATE | NLM_F_REPLACE)?;
    }
    retain(RouteType::Unicast, |network| blocks.contains(&network))
}

/// Deletes the tunnel's routes of one type, unless `keep` returns true.
fn retain(kind: RouteType, keep: impl Fn(Ipv4Net) -> bool) -> io::Result<()> {
    let mut request = RouteMessage::default();
    request.header.address_family = AddressFamily::Inet;
    let payloads = netlink::dump(RouteNetlinkMessage::GetRoute(request))?;
    for network in payloads.iter().filter_map(|payload| destination(payload, kind)).filter(|network| !keep(*network)) {
        let mut route = message(network, kind);
        // This matches any scope.
        route.header.scope = RouteScope::NoWhere;
        netlink::delete(RouteNetlinkMessage::DelRoute(route))?;
    }
    Ok(())
}

/// Returns `None` for a route of another type or owner.
fn destination(payload: &[u8], kind: RouteType) -> Option<Ipv4Net> {
    let header = RouteHeader::parse(payload).ok()?;
    let metric = netlink::attributes(payload, header.buffer_len())
        .find(|attribute| attribute.kind() == libc::RTA_PRIORITY)
        .and_then(|attribute| parse_u32(attribute.value()).ok());
    let is_own = u8::from(header.protocol) == ROUTE_PROTOCOL || metric == Some(UNREACHABLE_METRIC);
    if !is_own || header.table != libc::RT_TABLE_MAIN || header.kind != kind {
        return None;
    }
    let address =
        netlink::attributes(payload, header.buffer_len()).find(|attribute| attribute.kind() == libc::RTA_DST)?;
    let address = Ipv4Addr::from(<[u8; 4]>::try_from(address.value()).ok()?);
    Ipv4Net::new(address, header.destination_prefix_length).ok()
}

fn message(network: Ipv4Net, kind: RouteType) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.destination_prefix_length = network.prefix_len();
    route.header.table = libc::RT_TABLE_MAIN;
    route.header.kind = kind;
    route.attributes.push(RouteAttribute::Destination(network.network().into()));
    if kind == RouteType::Unreachable {
        // Without a protocol, a deletion also matches the routes of earlier releases.
        route.attributes.push(RouteAttribute::Priority(UNREACHABLE_METRIC));
    } else {
        route.header.protocol = ROUTE_PROTOCOL.into();
    }
    route
}
