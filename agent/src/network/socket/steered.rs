//! A UDP socket that receives datagrams for other addresses and ports than its own, from an
//! [`sk_lookup` program](orca_dataplane::l4::lookup).
//!
//! A reply must come from the address and port that the client used. A UDP socket can choose its source address but not its
//! source port, and binding that port would conflict with host processes. Replies are therefore sent through a raw socket.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;

use socket2::{Domain, MsgHdr, Protocol, SockAddr, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::ReceivedDatagram;

const HEADER_LENGTH: usize = 8;
/// All services share the socket. The kernel limits the value to `net.core.rmem_max`.
const RECEIVE_BUFFER: usize = 4 << 20;

/// One control message. It has the layout of `CMSG_SPACE` for payloads that are aligned to at most `cmsghdr`.
#[repr(C)]
struct ControlMessage<T> {
    header: libc::cmsghdr,
    payload: T,
}

/// The socket for replies.
#[derive(Debug)]
pub struct ReplySocket(Socket);

impl ReplySocket {
    /// Needs CAP_NET_RAW. A raw socket receives a copy of each datagram for its address, so `idle_address` is a local
    /// address without traffic.
    pub fn open(idle_address: Ipv4Addr) -> io::Result<ReplySocket> {
        let socket = Socket::new(Domain::IPV4, Type::from(libc::SOCK_RAW), Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        socket.set_recv_buffer_size(0)?;
        socket.bind(&SocketAddr::from((idle_address, 0)).into())?;
        Ok(ReplySocket(socket))
    }

    /// Sends a datagram from a local address and any port. The kernel fragments it if necessary.
    pub fn send(&self, contents: &[u8], source: SocketAddrV4, destination: SocketAddrV4) -> io::Result<()> {
        let length = u16::try_from(HEADER_LENGTH + contents.len()).map_err(io::Error::other)?;
        // The checksum is optional in IPv4 (RFC 768), and the datagram does not leave this host.
        let header = [source.port(), destination.port(), length, 0].map(u16::to_be_bytes);

        let mut control = [0_u8; size_of::<ControlMessage<libc::in_pktinfo>>()];
        // SAFETY: the buffer has the size of a `ControlMessage`, and the writes are unaligned writes of its fields.
        // CMSG_LEN only computes a length.
        unsafe {
            let pointer = control.as_mut_ptr().cast::<ControlMessage<libc::in_pktinfo>>();
            (&raw mut (*pointer).header.cmsg_len)
                .write_unaligned(libc::CMSG_LEN(size_of::<libc::in_pktinfo>() as u32) as _);
            (&raw mut (*pointer).header.cmsg_level).write_unaligned(libc::IPPROTO_IP);
            (&raw mut (*pointer).header.cmsg_type).write_unaligned(libc::IP_PKTINFO);
            (&raw mut (*pointer).payload.ipi_spec_dst.s_addr).write_unaligned(u32::from(*source.ip()).to_be());
        }

        let address = SockAddr::from(SocketAddrV4::new(*destination.ip(), 0));
        let buffers = [IoSlice::new(header.as_flattened()), IoSlice::new(contents)];
        match self.0.sendmsg(&MsgHdr::new().with_addr(&address).with_buffers(&buffers).with_control(&control), 0) {
            // A full queue drops the datagram, as on any network.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(()),
            sent => sent.map(drop),
        }
    }
}

/// Makes the kernel report the original destination of each datagram.
pub fn prepare(socket: &UdpSocket) -> io::Result<()> {
    SockRef::from(socket).set_recv_buffer_size(RECEIVE_BUFFER)?;

    let on: libc::c_int = 1;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open while `socket` is borrowed, and the kernel reads `length` bytes, the size of `on`.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, libc::IP_RECVORIGDSTADDR, (&raw const on).cast(), length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Receives one datagram from a [prepared](prepare) socket, without blocking.
pub fn receive(socket: &UdpSocket, bytes: &mut [u8]) -> io::Result<ReceivedDatagram> {
    // SAFETY: these C structures consist of integers and pointers, for which zero is a valid value.
    let (mut message, mut from, mut control): (libc::msghdr, libc::sockaddr_in, ControlMessage<libc::sockaddr_in>) =
        unsafe { std::mem::zeroed() };
    let mut buffer = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
    message.msg_name = (&raw mut from).cast();
    message.msg_namelen = size_of_val(&from) as libc::socklen_t;
    message.msg_iov = &raw mut buffer;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut control).cast();
    message.msg_controllen = size_of_val(&control) as _;

    // SAFETY: every pointer in `message` refers to a live, exclusively borrowed value of the length given beside it.
    let length = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    if (control.header.cmsg_level, control.header.cmsg_type) != (libc::IPPROTO_IP, libc::IP_ORIGDSTADDR) {
        return Err(io::Error::other("the kernel did not report the destination of a datagram"));
    }

    Ok(ReceivedDatagram {
        datagram: bytes[..length].to_vec(),
        from: to_socket_address(from),
        to: to_socket_address(control.payload),
    })
}

fn to_socket_address(address: libc::sockaddr_in) -> SocketAddr {
    (Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)), u16::from_be(address.sin_port)).into()
}
