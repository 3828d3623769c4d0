//! Announces an address on the local network, and finds another host that has it: with ARP for IPv4 (RFC 5227), and with
//! neighbour discovery for IPv6 (RFC 4861).

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};
use std::{fmt, io};

use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

/// How long a probe waits. A host on the same link responds within milliseconds.
const PROBE_TIME: Duration = Duration::from_millis(200);
/// The kernel treats a shorter receive timeout as none.
const RECEIVE_TIMEOUT_MIN: Duration = Duration::from_millis(1);
/// Longer than the messages of interest. The rest of a packet is discarded.
const PACKET_SIZE_MAX: usize = 128;

/// Ethernet, IPv4, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];

const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// Makes the receiver replace its cached link-layer address.
const OVERRIDE_FLAG: u8 = 0x20;
const SOURCE_ADDRESS_OPTION: u8 = 1;
const TARGET_ADDRESS_OPTION: u8 = 2;
/// Receivers discard neighbour discovery with any other hop limit.
const HOP_LIMIT: u32 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MacAddress(pub [u8; 6]);

/// A host's statement that it has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Neighbour {
    address: IpAddr,
    mac_address: MacAddress,
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

pub(super) fn announce(device: u32, own: MacAddress, address: IpAddr) -> io::Result<()> {
    match address {
        IpAddr::V4(address) => send_arp(device, &encode_arp(own, address, address)).map(drop),
        IpAddr::V6(address) => {
            let message =
                encode_discovery([NEIGHBOUR_ADVERTISEMENT, OVERRIDE_FLAG, TARGET_ADDRESS_OPTION], address, own);
            send_discovery(device, ALL_NODES, &message).map(drop)
        }
    }
}

/// The request does not have the address as its source, so it changes no cache entry for that address.
pub(super) fn probe(device: u32, own: MacAddress, address: IpAddr) -> io::Result<Option<MacAddress>> {
    let socket = match address {
        IpAddr::V4(address) => send_arp(device, &encode_arp(own, Ipv4Addr::UNSPECIFIED, address))?,
        IpAddr::V6(address) => {
            let message = encode_discovery([NEIGHBOUR_SOLICITATION, 0, SOURCE_ADDRESS_OPTION], address, own);
            send_discovery(device, solicited_node_group(address), &message)?
        }
    };

    let deadline = Instant::now() + PROBE_TIME;
    let mut buffer = [0; PACKET_SIZE_MAX];
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        socket.set_read_timeout(Some(remaining.max(RECEIVE_TIMEOUT_MIN)))?;
        let packet = match (&socket).read(&mut buffer) {
            Ok(length) => &buffer[..length],
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => continue,
            Err(error) => return Err(error),
        };

        let neighbour = if address.is_ipv4() { decode_arp(packet) } else { decode_advertisement(packet) };
        if let Some(other) = neighbour.filter(|other| other.address == address && other.mac_address != own) {
            return Ok(Some(other.mac_address));
        }
    }

    Ok(None)
}

fn encode_arp(own: MacAddress, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [ARP_HEADER.as_slice(), &ARP_REQUEST, &own.0, &sender.octets(), &[0; 6], &target.octets()].concat()
}

/// The sender of a request or a reply.
fn decode_arp(packet: &[u8]) -> Option<Neighbour> {
    let sender = packet.strip_prefix(&ARP_HEADER)?.get(ARP_REQUEST.len()..)?;
    let (mac_address, rest) = sender.split_first_chunk::<6>()?;

    Some(Neighbour { address: IpAddr::from(*rest.first_chunk::<4>()?), mac_address: MacAddress(*mac_address) })
}

/// Broadcasts a packet, and returns the socket that receives the responses.
fn send_arp(device: u32, packet: &[u8]) -> io::Result<Socket> {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is one of the platform's socket address types, and zero is valid for all of its fields.
    let link = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    link.sll_family = libc::AF_PACKET as u16;
    link.sll_protocol = (libc::ETH_P_ARP as u16).to_be();
    link.sll_ifindex = device.cast_signed();
    link.sll_halen = 6;
    link.sll_addr[..6].fill(0xff);
    // SAFETY: the storage contains an initialized `sockaddr_ll`, and the length is that of this type.
    let broadcast = unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) };

    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.set_write_timeout(Some(PROBE_TIME))?;
    socket.bind(&broadcast)?;
    socket.send_to(packet, &broadcast)?;
    Ok(socket)
}

/// The kernel computes the checksum.
fn encode_discovery([kind, flags, option]: [u8; 3], target: Ipv6Addr, own: MacAddress) -> Vec<u8> {
    [[kind, 0, 0, 0, flags, 0, 0, 0].as_slice(), &target.octets(), &[option, 1], &own.0].concat()
}

fn decode_advertisement(packet: &[u8]) -> Option<Neighbour> {
    let body = packet.strip_prefix(&[NEIGHBOUR_ADVERTISEMENT])?.get(7..)?;
    let (target, options) = body.split_first_chunk::<16>()?;
    let mac_address = options.strip_prefix(&[TARGET_ADDRESS_OPTION, 1])?.first_chunk::<6>()?;

    Some(Neighbour { address: IpAddr::from(*target), mac_address: MacAddress(*mac_address) })
}

fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low)
}

/// Multicasts a message, and returns the socket that receives the responses.
fn send_discovery(device: u32, group: Ipv6Addr, message: &[u8]) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.set_write_timeout(Some(PROBE_TIME))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(device))?;
    socket.set_multicast_hops_v6(HOP_LIMIT)?;
    socket.set_multicast_loop_v6(false)?;

    socket.send_to(message, &SocketAddrV6::new(group, 0, 0, device).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_announcement_decodes_to_its_sender_unless_it_is_truncated(
            ipv4: [u8; 4],
            ipv6: [u8; 16],
            mac_address in any::<[u8; 6]>().prop_map(MacAddress),
            length in 0_usize..32,
        ) {
            let arp = encode_arp(mac_address, ipv4.into(), ipv4.into());
            let kind = [NEIGHBOUR_ADVERTISEMENT, OVERRIDE_FLAG, TARGET_ADDRESS_OPTION];
            let advertisement = encode_discovery(kind, ipv6.into(), mac_address);

            prop_assert_eq!(decode_arp(&arp), Some(Neighbour { address: ipv4.into(), mac_address }));
            prop_assert_eq!(decode_advertisement(&advertisement), Some(Neighbour { address: ipv6.into(), mac_address }));
            prop_assert_eq!(decode_arp(&arp[..length.min(17)]), None);
            prop_assert_eq!(decode_advertisement(&advertisement[..length]), None);
        }
    }
}
