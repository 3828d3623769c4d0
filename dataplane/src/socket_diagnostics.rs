//! Lists and inspects sockets through `sock_diag(7)`. For listeners, the kernel skips its table of TCP connections, which
//! a read of `/proc/net/tcp6` walks completely, at a cost of several milliseconds even on an idle host.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;

use netlink_packet_core::NlasIterator;
use orca_model::spec::Transport;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The kernel's socket states. A listening UDP socket is in the closed state.
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// The states in which a connection still needs its peer: established, SYN received, FIN wait 1, close wait, last ACK.
const OPEN_STATES: u32 = (1 << 1) | (1 << 3) | (1 << 4) | (1 << 8) | (1 << 9);
/// The size of `nlmsghdr`.
const HEADER_SIZE: usize = 16;
/// The size of the header and `inet_diag_req_v2`.
const REQUEST_SIZE: usize = HEADER_SIZE + 56;
/// The size of `inet_diag_msg`.
const MESSAGE_SIZE: usize = 72;
/// The attribute with a socket's memory, whose first number is that of its received data.
const INET_DIAG_SKMEMINFO: u16 = 7;
/// The kernel sends no larger datagram in a dump.
const DATAGRAM_SIZE_MAX: usize = 32 << 10;

/// Inspects the sockets of the network namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct SocketInspector(OwnedFd);

impl SocketInspector {
    pub fn open() -> io::Result<SocketInspector> {
        Ok(SocketInspector(open_socket()?))
    }

    /// Whether the TCP socket with these addresses holds data that its process has not read.
    pub fn has_unread_data(&mut self, local: SocketAddrV4, remote: SocketAddrV4) -> io::Result<bool> {
        let mut request = encode_header(libc::NLM_F_REQUEST);
        request.extend([libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_SKMEMINFO - 1), 0]);
        request.extend(u32::MAX.to_ne_bytes());
        request.extend([local.port(), remote.port()].map(u16::to_be_bytes).as_flattened());
        for address in [local, remote] {
            // The field has room for an IPv6 address.
            request.extend(address.ip().octets());
            request.extend([0; 12]);
        }
        // Any device, and any cookie.
        request.extend(0_u32.to_ne_bytes());
        request.extend(u64::MAX.to_ne_bytes());
        send(&self.0, &request, SendFlags::empty())?;

        let mut buffer = [0; 1024];
        let length = recv(&self.0, buffer.as_mut_slice(), RecvFlags::DONTWAIT)?.0;
        Ok(decode_received_bytes(&buffer[..length]).ok_or(io::ErrorKind::NotFound)? > 0)
    }
}

/// Fails if the kernel lacks the diagnostics module of this transport.
pub fn query_listeners(transport: Transport) -> io::Result<Vec<SocketAddr>> {
    match transport {
        Transport::Tcp => query(libc::IPPROTO_TCP, 1 << TCP_LISTEN),
        Transport::Udp => query(libc::IPPROTO_UDP, 1 << TCP_CLOSE),
    }
}

/// The local addresses of the open TCP connections.
pub fn query_connections() -> io::Result<Vec<SocketAddr>> {
    query(libc::IPPROTO_TCP, OPEN_STATES)
}

/// `states` has a bit for each socket state.
fn query(protocol: libc::c_int, states: u32) -> io::Result<Vec<SocketAddr>> {
    let socket = open_socket()?;
    let mut listeners = Vec::new();
    let mut buffer = vec![0_u8; DATAGRAM_SIZE_MAX];

    for family in [libc::AF_INET, libc::AF_INET6] {
        send(&socket, &encode_request(family, protocol, states), SendFlags::empty())?;

        let mut is_done = false;
        while !is_done {
            // The kernel queues each part of a dump before the previous call returns, so there is nothing to wait for.
            let length = recv(&socket, buffer.as_mut_slice(), RecvFlags::DONTWAIT)?.0;
            is_done = decode_datagram(&buffer[..length], &mut listeners).ok_or(io::ErrorKind::Unsupported)?;
        }
    }
    Ok(listeners)
}

fn open_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?)
}

fn encode_header(flags: libc::c_int) -> Vec<u8> {
    let mut request = Vec::with_capacity(REQUEST_SIZE);
    request.extend((REQUEST_SIZE as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((flags as u16).to_ne_bytes());
    request.resize(HEADER_SIZE, 0);
    request
}

fn encode_request(family: libc::c_int, protocol: libc::c_int, states: u32) -> Vec<u8> {
    let mut request = encode_header(libc::NLM_F_REQUEST | libc::NLM_F_DUMP);
    request.extend([family as u8, protocol as u8, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.resize(REQUEST_SIZE, 0);
    request
}

/// Appends the datagram's sockets, and returns whether the dump is complete. [`None`] means that it failed.
fn decode_datagram(mut datagram: &[u8], listeners: &mut Vec<SocketAddr>) -> Option<bool> {
    while !datagram.is_empty() {
        let length = u32::from_ne_bytes(read_field(datagram, 0)?) as usize;
        let kind = u16::from_ne_bytes(read_field(datagram, 4)?);
        let payload = datagram.get(HEADER_SIZE..length)?;

        if kind != SOCK_DIAG_BY_FAMILY {
            let error_number = i32::from_ne_bytes(read_field(payload, 0)?);
            return (i32::from(kind) == libc::NLMSG_DONE && error_number == 0).then_some(true);
        }

        listeners.push(decode_local_address(payload)?);
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(false)
}

/// [`None`] if the response is an error.
fn decode_received_bytes(response: &[u8]) -> Option<u32> {
    if u16::from_ne_bytes(read_field(response, 4)?) != SOCK_DIAG_BY_FAMILY {
        return None;
    }

    let mut attributes = NlasIterator::new(response.get(HEADER_SIZE + MESSAGE_SIZE..)?).flatten();
    let memory = attributes.find(|attribute| attribute.kind() == INET_DIAG_SKMEMINFO)?;
    read_field(memory.value(), 0).map(u32::from_ne_bytes)
}

/// Reads `idiag_family`, `idiag_src` and `idiag_sport` of an `inet_diag_msg`.
fn decode_local_address(message: &[u8]) -> Option<SocketAddr> {
    let address = match i32::from(*message.first()?) {
        libc::AF_INET => IpAddr::from(read_field::<4>(message, 8)?),
        _ => IpAddr::from(read_field::<16>(message, 8)?),
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(read_field(message, 4)?)))
}

fn read_field<const SIZE: usize>(bytes: &[u8], offset: usize) -> Option<[u8; SIZE]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_datagram_yields_no_more_sockets_than_it_has_messages(length in 0_u32..80, rest: Vec<u8>) {
            let datagram = [&length.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes()[..], &rest[..]].concat();
            let mut listeners = Vec::new();

            decode_datagram(&datagram, &mut listeners);

            prop_assert!(listeners.len() <= datagram.len() / HEADER_SIZE);
        }
    }
}
