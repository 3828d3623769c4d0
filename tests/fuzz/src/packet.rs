//! Fuzzes the packet parser of the eBPF programs, compiled for the host. Its result must not depend on memory after the
//! end of a frame, and must agree with the frame's bytes.
//!
//! An input is two Ethernet frames, so that the second can continue a fragmented datagram. The first byte of the input
//! is the length of the first frame.

#[allow(dead_code, reason = "only the parser is used, not the functions that modify packets")]
#[path = "../../../ebpf/src/kernel/packet.rs"]
mod parser;

use orca_ebpf::fragment::Part;
use orca_ebpf::packet::Packet;
use orca_ebpf::{Family, Protocol};

use self::parser::{IPV4, IPV6, Raw};
use crate::tables::FRAGMENTS;

/// Longer than all headers.
const FRAME_LENGTH_MAX: usize = 128;
/// The offset of a frame in its buffer. As in the kernel, it aligns the IP header that follows the Ethernet header.
const FRAME_START: usize = 2;

const ETHERNET_HEADER_LENGTH: usize = 14;
const IPV6_HEADER_LENGTH: usize = 40;
const IPV6_FRAGMENT_HEADER_LENGTH: usize = 8;

#[repr(align(8))]
struct Buffer([u8; 2 * FRAME_LENGTH_MAX]);

/// Returns whether the second frame was recognized.
pub fn check(input: &[u8]) -> bool {
    let Some((length, frames)) = input.split_first() else { return false };
    let (first, second) = frames.split_at(usize::from(*length).min(frames.len()));

    // If the parser read outside a frame, different padding would change the result.
    let parsed = parse_both([first, second], 0);
    assert_eq!(parse_both([first, second], 0xff), parsed);

    if let [Some((first_fragment, _)), Some((packet, true))] = parsed {
        let ports = |packet: Packet| (packet.source_port, packet.port.port);
        assert_eq!(ports(packet), ports(first_fragment), "a later fragment has the ports of the first one");
    }
    parsed[1].is_some()
}

/// Parses two consecutive frames, starting with an empty fragment map.
fn parse_both(frames: [&[u8]; 2], padding: u8) -> [Option<(Packet, bool)>; 2] {
    FRAGMENTS.clear();
    frames.map(|frame| parse(frame, padding))
}

/// The packet, and whether it is a later fragment. `padding` fills the memory around the frame.
fn parse(frame: &[u8], padding: u8) -> Option<(Packet, bool)> {
    let frame = &frame[..frame.len().min(FRAME_LENGTH_MAX)];
    let mut buffer = Buffer([padding; 2 * FRAME_LENGTH_MAX]);
    buffer.0[FRAME_START..][..frame.len()].copy_from_slice(frame);
    let start = buffer.0.as_ptr().expose_provenance() + FRAME_START;
    let raw = Raw { start, end: start + frame.len(), device: 1 };

    // The programs have a faster parser, `parse_whole`, for the plain unfragmented packets that `is_whole` accepts.
    for family in [Family::V4, Family::V6] {
        for protocol in [Protocol::Tcp, Protocol::Udp].into_iter().filter(|protocol| raw.is_whole(family, *protocol)) {
            let (general, header) = raw.parse(family).expect("the general parser accepts the packet too");
            assert_eq!(raw.parse_whole(family, protocol), general, "both parsers must agree");
            assert!(header.part == Part::Whole && header.can_forward());
        }
    }

    let family = match raw.ether_type() {
        IPV4 => Family::V4,
        IPV6 => Family::V6,
        _ => return None,
    };
    let (packet, header) = raw.parse(family)?;

    // Only UDP may be fragmented, and a later fragment has no transport header.
    assert!(packet.port.protocol == Protocol::Udp.number() || packet.is_tcp() && header.part == Part::Whole);
    if header.part == Part::Later {
        return Some((packet, true));
    }

    // The ports must be the first four bytes of the transport header. An IPv4 header states its length in 4-byte words.
    let ip_header_length = match family {
        Family::V4 => usize::from(frame[ETHERNET_HEADER_LENGTH] & 0x0f) * 4,
        Family::V6 if header.part == Part::First => IPV6_HEADER_LENGTH + IPV6_FRAGMENT_HEADER_LENGTH,
        Family::V6 => IPV6_HEADER_LENGTH,
    };
    let transport = ETHERNET_HEADER_LENGTH + ip_header_length;
    let ports = [packet.source_port, packet.port.port].map(u16::to_ne_bytes);
    assert_eq!(ports.as_flattened(), &frame[transport..transport + 4]);
    Some((packet, false))
}
