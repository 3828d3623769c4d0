//! The fields of a packet that the forwarding decisions use.

use crate::{Address, Family, Flow, FlowTuple, Port, Protocol};

/// A TCP or UDP packet without IP options, or a [fragment](crate::fragment) of a UDP datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub source: Address,
    pub destination: Address,
    pub source_port: u16,
    /// The destination port, with the protocol and the IP version.
    pub port: Port,
    /// Bytes 12 and 13 of the TCP header, which hold its length and its flags; 0 for UDP.
    pub tcp: u16,
    /// The device on which the packet arrived.
    pub device: u32,
}

/// TCP flags.
const FIN: u16 = 1;
const SYN: u16 = 2;
const RST: u16 = 4;
const ACK: u16 = 16;
/// The minimum length of a TCP header, as it is encoded in bytes 12 and 13.
const HEADER_MIN: u16 = 5 << 12;

impl Packet {
    /// The [`Packet::tcp`] of an ordinary segment of an established connection.
    pub const PLAIN_ACK: u16 = HEADER_MIN | ACK;

    #[inline(always)]
    pub fn is_tcp(&self) -> bool {
        self.port.protocol == Protocol::Tcp.number()
    }

    /// Whether it is the SYN that requests a new connection.
    #[inline(always)]
    pub fn opens_connection(&self) -> bool {
        self.is_tcp() && self.tcp & (SYN | ACK) == SYN
    }

    /// Whether it is a well-formed TCP segment that neither opens nor closes its connection.
    #[inline(always)]
    pub fn is_steady(&self) -> bool {
        self.tcp & (FIN | SYN | RST | ACK) == ACK && self.tcp >= HEADER_MIN && self.source_port != 0
    }

    /// Whether it is a SYN or a SYN-ACK with TCP options.
    #[inline(always)]
    pub fn may_have_mss(&self) -> bool {
        self.tcp & SYN != 0 && self.tcp >> 12 > HEADER_MIN >> 12
    }

    #[inline(always)]
    pub fn is_reset(&self) -> bool {
        self.tcp & RST != 0
    }

    /// Whether it is a FIN or a reset.
    #[inline(always)]
    pub fn closes_connection(&self) -> bool {
        self.tcp & (FIN | RST) != 0
    }

    /// Whether no correct network stack would send it. Unusual packets that occur in practice are not malformed.
    #[inline(always)]
    pub fn is_malformed(&self) -> bool {
        let has_invalid_header = self.tcp < HEADER_MIN
            || self.tcp & (FIN | SYN | RST | ACK) == 0
            || self.tcp & SYN != 0 && self.tcp & (FIN | RST) != 0;
        self.source_port == 0 || self.is_tcp() && has_invalid_header
    }

    #[inline(always)]
    pub fn tuple(&self) -> FlowTuple {
        let Packet { source, destination, source_port, port, .. } = *self;
        FlowTuple { source, destination, source_port: u32::from(source_port), port }
    }

    /// A copy with other addresses and ports.
    #[inline(always)]
    pub fn with(&self, tuple: &FlowTuple) -> Packet {
        let FlowTuple { source, destination, source_port, port } = *tuple;
        Packet { source, destination, source_port: source_port as u16, port, ..*self }
    }

    #[inline(always)]
    pub fn flow(&self) -> Flow {
        Flow { client: self.source, client_port: u32::from(self.source_port), port: self.port }
    }
}

/// Lowers the maximum segment size so that segments fit into `mtu`; 0 means that the MTU is unknown. `option` is the first
/// four bytes of the TCP options, where all common TCP stacks put the MSS. Any other option is returned unchanged.
#[inline(always)]
pub fn clamp_mss(option: u32, mtu: u32, family: Family) -> u32 {
    /// The kind and the length of the MSS option.
    const MSS: u32 = 0x0204;
    let headers = match family {
        Family::V4 => 20 + 20,
        Family::V6 => 40 + 20,
    };
    let value = u32::from_be(option);
    if value >> 16 != MSS || mtu <= headers || value & 0xffff <= mtu - headers {
        return option;
    }
    (MSS << 16 | (mtu - headers)).to_be()
}

#[cfg(test)]
mod tests {
    use super::clamp_mss;
    use crate::Family;

    fn mss(size: u32) -> u32 {
        (0x0204_0000 | size).to_be()
    }

    #[test]
    fn only_an_mss_that_exceeds_the_mtu_is_changed() {
        assert_eq!(clamp_mss(mss(1460), 1450, Family::V4), mss(1410));
        assert_eq!(clamp_mss(mss(1440), 1450, Family::V6), mss(1390));
        for (option, mtu) in [(mss(1400), 1450), (mss(1460), 0), (mss(1460), 70_000), (0x0101_080a_u32.to_be(), 1450)] {
            assert_eq!(clamp_mss(option, mtu, Family::V4), option);
        }
    }
}
