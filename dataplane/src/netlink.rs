//! A synchronous client for the kernel's routing and generic netlink interfaces. Each request opens its own socket, so it
//! applies to the network namespace of the calling thread.
//!
//! Dumps are returned undecoded. Decoding a whole message fails if one attribute is invalid, such as a device alias that
//! is not UTF-8, so callers decode only the attributes that they use.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use netlink_packet_core::{
    ErrorBuffer, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NLMSG_ALIGNTO,
    NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkMessage, NetlinkSerializable, NlaBuffer, NlasIterator,
};
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;
use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_ROUTE};
use rustix::net::sockopt::set_socket_send_buffer_size_force;

/// Larger than any datagram of a dump.
const BUFFER_SIZE: usize = 64 << 10;
/// Loopback is the first device of every network namespace.
const LOOPBACK_INDEX: u32 = 1;
/// When systemd-networkd starts, it deletes the routes of other programs that have no device or one that it manages,
/// except those with this protocol.
pub(crate) const PERSISTENT_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

/// Equivalent to `ip route replace local RANGE dev lo src SOURCE proto kernel`.
pub fn replace_local_route(range: Ipv4Net, source: Ipv4Addr) -> io::Result<()> {
    execute(local_route(range, source), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Adds the route of [`replace_local_route`], and returns whether it was missing.
pub fn restore_local_route(range: Ipv4Net, source: Ipv4Addr) -> io::Result<bool> {
    create_if_missing(local_route(range, source))
}

fn local_route(range: Ipv4Net, source: Ipv4Addr) -> RouteNetlinkMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.destination_prefix_length = range.prefix_len();
    route.header.table = libc::RT_TABLE_LOCAL;
    route.header.protocol = PERSISTENT_PROTOCOL;
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;
    route.attributes = vec![
        RouteAttribute::Destination(range.network().into()),
        RouteAttribute::Oif(LOOPBACK_INDEX),
        RouteAttribute::PrefSource(source.into()),
    ];

    RouteNetlinkMessage::NewRoute(route)
}

/// Creates a route or an address, and returns whether it was missing. An existing one is not changed, even if it differs,
/// and causes no notification.
pub(crate) fn create_if_missing(request: RouteNetlinkMessage) -> io::Result<bool> {
    match execute(request, NLM_F_CREATE | NLM_F_EXCL) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

/// Requests a change and waits for its acknowledgement. A rejection is returned as the kernel's error number.
pub(crate) fn execute(request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    exchange(NETLINK_ROUTE, request.into(), NLM_F_ACK | flags).map(drop)
}

/// Requests the deletion of a device or a route, which another process may have deleted already.
pub(crate) fn delete(request: RouteNetlinkMessage) -> io::Result<()> {
    match execute(request, 0) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ESRCH)) => Ok(()),
        deleted => deleted,
    }
}

/// Returns the payload of one object.
pub(crate) fn get(request: RouteNetlinkMessage) -> io::Result<Vec<u8>> {
    exchange(NETLINK_ROUTE, request.into(), NLM_F_ACK)?.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

pub(crate) fn has_device(index: u32) -> bool {
    let mut link = LinkMessage::default();
    link.header.index = index;
    get(RouteNetlinkMessage::GetLink(link)).is_ok()
}

/// Lists objects, and returns the payload of each: a fixed header followed by attributes.
pub(crate) fn dump(request: RouteNetlinkMessage) -> io::Result<Vec<Vec<u8>>> {
    exchange(NETLINK_ROUTE, request.into(), NLM_F_DUMP)
}

/// Sends a generic netlink request, and returns the payloads of the response. The flags must request a dump or an
/// acknowledgement.
pub(crate) fn generic(request: NetlinkMessage<impl NetlinkSerializable>, flags: u16) -> io::Result<Vec<Vec<u8>>> {
    exchange(NETLINK_GENERIC, request, flags)
}

/// The attributes that follow a header of the given length.
pub(crate) fn attributes(payload: &[u8], header_length: usize) -> impl Iterator<Item = NlaBuffer<&[u8]>> {
    NlasIterator::new(payload.get(header_length..).unwrap_or_default()).map_while(Result::ok)
}

pub(crate) fn parse_c_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned()
}

fn exchange(
    protocol: isize,
    mut request: NetlinkMessage<impl NetlinkSerializable>,
    flags: u16,
) -> io::Result<Vec<Vec<u8>>> {
    request.header.flags = NLM_F_REQUEST | flags;
    request.finalize();
    let mut encoded = vec![0; request.buffer_len()];
    request.serialize(&mut encoded);

    exchange_encoded(protocol, &encoded)
}

/// Sends one or more messages, and returns the payloads up to the first acknowledgement or error.
pub(crate) fn exchange_encoded(protocol: isize, messages: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let socket = Socket::new(protocol)?;
    if messages.len() > BUFFER_SIZE {
        // A transaction must fit the send buffer. Without the privilege to enlarge it, the default may suffice.
        let _ = set_socket_send_buffer_size_force(&socket, messages.len());
    }
    socket.send(messages, 0)?;

    let mut payloads = Vec::new();
    let mut datagram: Vec<u8> = Vec::with_capacity(BUFFER_SIZE);
    loop {
        datagram.clear();
        socket.recv(&mut datagram, 0)?;

        let mut rest = datagram.as_slice();
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            match message.message_type() {
                NLMSG_DONE => return Ok(payloads),
                // An error message without a code is an acknowledgement.
                NLMSG_ERROR => {
                    let code = ErrorBuffer::new_checked(message.payload()).map_err(io::Error::other)?.code();
                    return code.map_or(Ok(payloads), |code| Err(io::Error::from_raw_os_error(-code.get())));
                }
                _ => payloads.push(message.payload().to_vec()),
            }

            let length = (message.length() as usize).next_multiple_of(usize::from(NLMSG_ALIGNTO));
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_request_returns_the_error_number() {
        let mut link = LinkMessage::default();
        link.header.index = i32::MAX.cast_unsigned();
        let error = execute(RouteNetlinkMessage::GetLink(link), 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
    }
}
