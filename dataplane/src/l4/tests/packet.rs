//! Builds and parses packets with their checksums, independently of the programs under test.

use std::net::IpAddr;

use super::super::Protocol;
use super::address;

const ETHERNET_HEADER_BYTES: usize = 14;

#[derive(Debug, Clone)]
pub struct Packet {
    protocol: Protocol,
    from: (IpAddr, u16),
    to: (IpAddr, u16),
    flags: u8,
    payload: usize,
    has_checksum: bool,
    /// The hop limit.
    hop_limit: u8,
    /// The TCP option for the maximum segment size.
    mss: Option<u16>,
    /// An offset and a byte that is written there in the finished packet.
    byte_override: Option<(usize, u8)>,
}

impl Packet {
    pub fn new(protocol: Protocol, from: &str, to: &str) -> Packet {
        let from = address(from);
        let to = address(to);
        Packet {
            protocol,
            from,
            to,
            flags: 0,
            payload: 0,
            has_checksum: true,
            hop_limit: 64,
            mss: None,
            byte_override: None,
        }
    }

    pub fn flags(self, flags: u8) -> Packet {
        Packet { flags, ..self }
    }

    pub fn payload(self, payload: usize) -> Packet {
        Packet { payload, ..self }
    }

    pub fn without_checksum(self) -> Packet {
        Packet { has_checksum: false, ..self }
    }

    pub fn hop_limit(self, hop_limit: u8) -> Packet {
        Packet { hop_limit, ..self }
    }

    pub fn mss(self, mss: u16) -> Packet {
        Packet { mss: Some(mss), ..self }
    }

    pub fn with_byte(self, offset: usize, value: u8) -> Packet {
        Packet { byte_override: Some((offset, value)), ..self }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let ports = [self.from.1.to_be_bytes(), self.to.1.to_be_bytes()].concat();
        let (header, checksum) = match self.protocol {
            Protocol::Tcp => ([&ports[..], &[0; 8], &[5 << 4, self.flags], &[0; 6]].concat(), 16),
            Protocol::Udp => ([&ports[..], &((8 + self.payload) as u16).to_be_bytes(), &[0; 2]].concat(), 6),
        };
        let mut transport = header;
        if let Some(mss) = self.mss {
            transport[12] = 6 << 4;
            transport.extend([[2, 4], mss.to_be_bytes()].concat());
        }
        transport.extend((0..self.payload).map(|number| number as u8));

        if self.has_checksum {
            let sum =
                !sum(&[&pseudo_header(self.from.0, self.to.0, self.protocol.number(), transport.len()), &transport]);
            transport[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());
        }

        let mut bytes = with_ip(self.from.0, self.to.0, self.protocol.number(), self.hop_limit, &transport);
        if let Some((offset, value)) = self.byte_override {
            bytes[offset] = value;
        }
        bytes
    }

    /// The packet in fragments with 1,200 bytes of payload, except for the last.
    pub fn fragments(&self, id: u16) -> Vec<Vec<u8>> {
        const SIZE: usize = 1200;
        let from = self.from.0;
        let to = self.to.0;
        let protocol = self.protocol.number();
        let whole = self.bytes();
        let transport = &whole[ETHERNET_HEADER_BYTES + if from.is_ipv4() { 20 } else { 40 }..];

        let fragment = |(number, part): (usize, &[u8])| {
            let offset = (number * SIZE) as u16;
            let more = u16::from((number + 1) * SIZE < transport.len());
            if from.is_ipv6() {
                let header = [[protocol, 0], (offset | more).to_be_bytes(), [0, 0], id.to_be_bytes()].concat();
                return with_ip(from, to, 44, self.hop_limit, &[&header[..], part].concat());
            }

            let mut bytes = with_ip(from, to, protocol, self.hop_limit, part);
            bytes[18..22].copy_from_slice(&[id.to_be_bytes(), ((more << 13) | (offset / 8)).to_be_bytes()].concat());
            bytes[24..26].fill(0);
            let sum = !sum(&[&bytes[ETHERNET_HEADER_BYTES..ETHERNET_HEADER_BYTES + 20]]);
            bytes[24..26].copy_from_slice(&sum.to_be_bytes());
            bytes
        };
        transport.chunks(SIZE).enumerate().map(fragment).collect()
    }
}

/// Joins the fragments of a UDP datagram, which must be in order and have the same addresses.
pub fn reassemble(fragments: &[Vec<u8>]) -> Vec<u8> {
    let mut addresses = Vec::new();
    let mut transport = Vec::new();
    for fragment in fragments {
        let ip = &fragment[ETHERNET_HEADER_BYTES..];
        let is_v4 = ip[0] == 0x45;
        assert!(!is_v4 || sum(&[&ip[..20]]) == 0xffff, "the checksum of the IP header");
        addresses.push(if is_v4 { (ipv4_at(ip, 12), ipv4_at(ip, 16)) } else { (ipv6_at(ip, 8), ipv6_at(ip, 24)) });
        transport.extend_from_slice(if is_v4 { &ip[20..] } else { &ip[48..] });
    }

    addresses.dedup();
    assert_eq!(addresses.len(), 1, "{addresses:?}");
    with_ip(addresses[0].0, addresses[0].1, Protocol::Udp.number(), 64, &transport)
}

fn with_ip(from: IpAddr, to: IpAddr, protocol: u8, hop_limit: u8, payload: &[u8]) -> Vec<u8> {
    let length = payload.len() as u16;
    let (kind, mut ip) = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let start =
                [&[0x45, 0], &(20 + length).to_be_bytes()[..], &[0, 0, 0x40, 0, hop_limit, protocol, 0, 0]].concat();
            ([8, 0], [&start[..], &from.octets(), &to.octets()].concat())
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let start = [&[0x60, 0, 0, 0], &length.to_be_bytes()[..], &[protocol, hop_limit]].concat();
            ([0x86, 0xdd], [&start[..], &from.octets(), &to.octets()].concat())
        }
        _ => panic!("two versions of IP in one packet"),
    };
    if from.is_ipv4() {
        let sum = !sum(&[&ip]);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
    }
    [&[0; 12][..], &kind, &ip, payload].concat()
}

/// A router's ICMP error for a packet that exceeds the next hop's MTU.
pub fn packet_too_big(router: &str, packet: &Packet) -> Vec<u8> {
    let router = router.parse::<IpAddr>().unwrap();
    let node = packet.from.0;
    let quoted = &packet.bytes()[ETHERNET_HEADER_BYTES..];
    let (kind, protocol) = if node.is_ipv4() { ([3, 4], 1) } else { ([2, 0], 58) };
    let mut message = [&kind[..], &[0, 0], &[0, 0, 4, 0xff], quoted].concat();
    let pseudo_header = if node.is_ipv4() { Vec::new() } else { pseudo_header(router, node, protocol, message.len()) };
    let sum = !sum(&[&pseudo_header, &message]);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    with_ip(router, node, protocol, 64, &message)
}

/// The source and destination of a packet, if all its checksums are valid.
pub fn describe(bytes: &[u8]) -> String {
    describe_ip(&bytes[ETHERNET_HEADER_BYTES..], false)
}

/// A quoted packet is truncated, so its TCP or UDP checksum cannot be verified.
fn describe_ip(ip: &[u8], is_quoted: bool) -> String {
    let (from, to, protocol, transport) = match ip[0] {
        0x45 => (ipv4_at(ip, 12), ipv4_at(ip, 16), ip[9], &ip[20..]),
        _ => (ipv6_at(ip, 8), ipv6_at(ip, 24), ip[6], &ip[40..]),
    };

    if ip[0] == 0x45 {
        assert_eq!(sum(&[&ip[..20]]), 0xffff, "the checksum of the IP header");
    }
    let pseudo_header = if protocol == 1 { Vec::new() } else { pseudo_header(from, to, protocol, transport.len()) };
    if !is_quoted && (protocol != Protocol::Udp.number() || transport[6..8] != [0, 0]) {
        assert_eq!(sum(&[&pseudo_header, transport]), 0xffff, "the checksum of protocol {protocol}");
    }

    if protocol == 1 || protocol == 58 {
        return format!("{from} tells {to} of {}", describe_ip(&transport[8..], true));
    }
    let port = |offset: usize| u16::from_be_bytes([transport[offset], transport[offset + 1]]);
    format!("{} -> {}", std::net::SocketAddr::new(from, port(0)), std::net::SocketAddr::new(to, port(2)))
}

fn ipv4_at(bytes: &[u8], offset: usize) -> IpAddr {
    IpAddr::from(<[u8; 4]>::try_from(&bytes[offset..offset + 4]).unwrap())
}

fn ipv6_at(bytes: &[u8], offset: usize) -> IpAddr {
    IpAddr::from(<[u8; 16]>::try_from(&bytes[offset..offset + 16]).unwrap())
}

fn pseudo_header(from: IpAddr, to: IpAddr, protocol: u8, length: usize) -> Vec<u8> {
    [address_octets(from), address_octets(to), vec![0, protocol], (length as u16).to_be_bytes().to_vec()].concat()
}

fn address_octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The 16-bit ones' complement sum; only the last part may have an odd length.
fn sum(parts: &[&[u8]]) -> u16 {
    let numbers = parts.iter().flat_map(|part| part.chunks(2));
    let sum = numbers.map(|pair| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]))).sum::<u32>();
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}
