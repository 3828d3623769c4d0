//! The route for all virtual addresses. Like `ip route replace local 10.212.0.0/16 dev lo`, it makes the whole range
//! local, so a socket can listen on any address without adding it. The route remains after the process exits, so
//! connections to a service are refused immediately instead of timing out.
//!
//! Its source address is 127.0.0.1. Otherwise a host process would send from the virtual address that it calls, and the
//! `sk_lookup` program would refuse the replies to its unconnected UDP sockets.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use orca_dataplane::netlink;

use crate::host::routes;
use crate::host::state::SERVICE_ROUTE_SOURCE;

pub(super) fn make_local(range: Ipv4Net) -> io::Result<()> {
    netlink::replace_local_route(range, SERVICE_ROUTE_SOURCE)
}

/// An address of a network interface that is in the range. An interface with a /32 address has no route that would show it.
pub(super) fn host_address_in(range: Ipv4Net) -> Option<Ipv4Addr> {
    if range.network().is_loopback() {
        return Some(range.network());
    }

    // Each address is followed by its routes, one on each line.
    let trie = std::fs::read_to_string("/proc/thread-self/net/fib_trie").unwrap_or_default();
    let mut address = None;
    trie.lines().map(str::trim).find_map(|line| {
        if let Some(leaf) = line.strip_prefix("|-- ") {
            address = leaf.parse::<Ipv4Addr>().ok();
        }
        address.filter(|address| line == "/32 host LOCAL" && range.contains(address))
    })
}

/// Describes an existing route that overlaps the range.
pub(super) fn overlapping_route(range: Ipv4Net) -> Option<String> {
    let text = routes::read();
    routes::parse(&text)
        // The default route overlaps every range and is not a conflict.
        .find(|(_, route)| route.prefix_len() > 0 && (route.contains(&range) || range.contains(route)))
        .map(|(interface, route)| format!("{route} on {interface}"))
}
