//! The route for all virtual addresses. Like `ip route replace local 10.212.0.0/16 dev lo`, it makes the whole range
//! local, so a socket can listen on any address without adding it. The route remains after the process exits, so
//! connections to a service are refused immediately instead of timing out.
//!
//! Its source address is 127.0.0.1. Otherwise a host process would send from the virtual address that it calls, and the
//! `sk_lookup` program would refuse the replies to its unconnected UDP sockets.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};

use crate::host::routes;

// linux/netlink.h and linux/rtnetlink.h
const NLMSG_ERROR: u16 = 2;
const RTM_NEWROUTE: u16 = 24;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_CREATE: u16 = 0x400;
const RT_TABLE_LOCAL: u8 = 255;
const RTPROT_STATIC: u8 = 4;
const RT_SCOPE_HOST: u8 = 254;
const RTN_LOCAL: u8 = 2;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_PREFSRC: u16 = 7;
/// Loopback is the first interface of every network namespace.
const LOOPBACK: u32 = 1;
const AF_INET: u8 = 2;

pub(super) fn make_local(range: Ipv4Net) -> io::Result<()> {
    // Without a protocol it is that of routes.
    let netlink = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    sendto(&netlink, &request(range), SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut answer = [0; 256];
    let (length, _) = recv(&netlink, &mut answer, RecvFlags::empty())?;
    match outcome(&answer[..length.min(answer.len())]) {
        Some(0) => Ok(()),
        Some(error) => Err(io::Error::from_raw_os_error(-error)),
        None => Err(io::Error::other("cannot parse the kernel's response to a route request")),
    }
}

/// `struct nlmsghdr`, `struct rtmsg` and three attributes, in the machine's byte order.
fn request(range: Ipv4Net) -> Vec<u8> {
    let route =
        [AF_INET, range.prefix_len(), 0, 0, RT_TABLE_LOCAL, RTPROT_STATIC, RT_SCOPE_HOST, RTN_LOCAL, 0, 0, 0, 0];
    let attribute = |kind: u16, value: [u8; 4]| [&8u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &value].concat();
    let attributes = [
        attribute(RTA_DST, range.network().octets()),
        attribute(RTA_OIF, LOOPBACK.to_ne_bytes()),
        attribute(RTA_PREFSRC, Ipv4Addr::LOCALHOST.octets()),
    ];
    let body = [&route[..], &attributes.concat()].concat();
    let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_REPLACE | NLM_F_CREATE;
    let length = u32::try_from(16 + body.len()).unwrap_or(u32::MAX);
    let (sequence, port) = (1u32, 0u32);
    [
        &length.to_ne_bytes()[..],
        &RTM_NEWROUTE.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &sequence.to_ne_bytes(),
        &port.to_ne_bytes(),
        &body,
    ]
    .concat()
}

/// The error number in the answer, negative, or 0 for none.
fn outcome(answer: &[u8]) -> Option<i32> {
    let kind = u16::from_ne_bytes(answer.get(4..6)?.try_into().ok()?);
    (kind == NLMSG_ERROR).then(|| answer.get(16..20)?.try_into().ok().map(i32::from_ne_bytes))?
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

/// A network that this node reaches by another way, and that has addresses of the range. In words.
pub(super) fn overlapping(range: Ipv4Net) -> Option<String> {
    let text = routes::read();
    routes::of(&text)
        // The default route leads everywhere and means nothing in particular.
        .find(|(_, route)| route.prefix_len() > 0 && (route.contains(&range) || range.contains(route)))
        .map(|(interface, route)| format!("{route} on {interface}"))
}
