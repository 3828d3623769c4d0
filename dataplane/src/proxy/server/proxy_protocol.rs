//! The PROXY protocol, versions 1 and 2, with which a TCP load balancer reports its client's address before any other
//! data. Version 2 also reports whether the load balancer has terminated TLS.
//!
//! Only connections from the sources in `[proxy] proxy_protocol` are inspected. The header is optional for them, so a
//! load balancer can be reconfigured without downtime. The socket is peeked, and only the header is consumed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::TcpStream;

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The longest header of version 1. The addresses of version 2 also fit, and its extensions are read afterwards.
const PEEK_BYTES: usize = 107;
/// The signature, the command, the address family and the length.
const V2_FIXED_BYTES: usize = 16;
/// The commands of version 2.
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;
/// Its address families for streams.
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;
const UNIX: u8 = 0x31;
/// The extension that describes the client's TLS connection, and the flag in its first byte for any use of TLS.
const TYPE_SSL: u8 = 0x20;
const CLIENT_SSL: u8 = 0x01;

/// The contents of a header. Without one, all fields have their default.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProxiedClient {
    pub address: Option<SocketAddr>,
    /// The client connected to the load balancer with TLS.
    pub uses_tls: bool,
}

/// The meaning of the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Parsed {
    Incomplete,
    Absent,
    Invalid,
    /// A header of this length. A health check of the load balancer has no client.
    Header {
        length: usize,
        client: Option<SocketAddr>,
    },
}

/// Consumes the header, if there is one. A malformed header is `InvalidData`.
pub async fn read_client(stream: &mut TcpStream, time_max: Duration) -> io::Result<ProxiedClient> {
    tokio::time::timeout(time_max, read(stream)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn read(stream: &mut TcpStream) -> io::Result<ProxiedClient> {
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        let peeked = stream.try_io(Interest::READABLE, || {
            let mut bytes = [0_u8; PEEK_BYTES];
            let (count, _) = recv(&*stream, &mut bytes[..], RecvFlags::PEEK)?;
            match parse(&bytes[..count]) {
                Parsed::Incomplete if is_closed || count == 0 => Err(io::ErrorKind::UnexpectedEof.into()),
                // This clears the readiness, so that the next iteration waits for more data.
                Parsed::Incomplete => Err(io::ErrorKind::WouldBlock.into()),
                Parsed::Invalid => Err(io::ErrorKind::InvalidData.into()),
                Parsed::Absent => Ok((0, None)),
                Parsed::Header { length, client } => Ok((length, client)),
            }
        });

        match peeked {
            Ok((length, client)) => {
                let mut header = vec![0; length];
                stream.read_exact(&mut header).await?;
                return Ok(ProxiedClient { address: client, uses_tls: reports_tls(&header) });
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

fn parse(bytes: &[u8]) -> Parsed {
    if bytes.starts_with(V2_SIGNATURE) {
        parse_v2(bytes)
    } else if bytes.starts_with(V1_SIGNATURE) {
        parse_v1(&bytes[..bytes.len().min(PEEK_BYTES)])
    } else if V2_SIGNATURE.starts_with(bytes) || V1_SIGNATURE.starts_with(bytes) {
        Parsed::Incomplete
    } else {
        Parsed::Absent
    }
}

fn parse_v1(bytes: &[u8]) -> Parsed {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return if bytes.len() < PEEK_BYTES { Parsed::Incomplete } else { Parsed::Invalid };
    };

    let Ok(line) = str::from_utf8(&bytes[..end]) else { return Parsed::Invalid };
    let words: Vec<&str> = line.split(' ').collect();
    let client = match words[..] {
        [_, "UNKNOWN", ..] => None,
        [_, family @ ("TCP4" | "TCP6"), source, destination, source_port, destination_port] => {
            match (endpoint(family, source, source_port), endpoint(family, destination, destination_port)) {
                (Some(client), Some(_)) => Some(client),
                _ => return Parsed::Invalid,
            }
        }
        _ => return Parsed::Invalid,
    };

    Parsed::Header { length: end + 2, client }
}

fn endpoint(family: &str, address: &str, port: &str) -> Option<SocketAddr> {
    let address = address.parse::<IpAddr>().ok().filter(|address| address.is_ipv4() == (family == "TCP4"))?;
    let port = port.parse::<u16>().ok().filter(|_| !port.starts_with('+'))?;
    Some(SocketAddr::new(address, port))
}

fn parse_v2(bytes: &[u8]) -> Parsed {
    let Some((fixed, rest)) = bytes.split_first_chunk::<V2_FIXED_BYTES>() else { return Parsed::Incomplete };
    let [.., command, family, high, low] = *fixed;
    let announced = usize::from(u16::from_be_bytes([high, low]));
    let length = V2_FIXED_BYTES + announced;
    let address_bytes = match (command, family) {
        (PROXY, TCP4) => 4,
        (PROXY, TCP6) => 16,
        // No address, UDP or a Unix socket: the peer's own address applies.
        (LOCAL, _) | (PROXY, 0x00 | 0x12 | 0x22 | UNIX | 0x32) => return Parsed::Header { length, client: None },
        _ => return Parsed::Invalid,
    };

    // Two addresses, then two ports.
    let needed = 2 * address_bytes + 4;
    if announced < needed {
        return Parsed::Invalid;
    }

    let Some(block) = rest.get(..needed) else { return Parsed::Incomplete };
    let bits = block[..address_bytes].iter().fold(0_u128, |bits, byte| (bits << 8) | u128::from(*byte));
    let address = match family {
        TCP4 => IpAddr::V4(Ipv4Addr::from_bits(bits as u32)),
        _ => IpAddr::V6(Ipv6Addr::from_bits(bits)),
    };

    let port = u16::from_be_bytes([block[needed - 4], block[needed - 3]]);
    Parsed::Header { length, client: Some(SocketAddr::new(address, port)) }
}

/// Whether a complete header says that the client uses TLS. A truncated extension and those after it are ignored.
fn reports_tls(header: &[u8]) -> bool {
    let Some([PROXY, family, _, _, rest @ ..]) = header.strip_prefix(V2_SIGNATURE) else { return false };
    let address_bytes: usize = match *family {
        TCP4 => 12,
        TCP6 => 36,
        UNIX => 216,
        _ => return false,
    };

    let mut extensions = rest.get(address_bytes..).unwrap_or_default();
    while let [kind, high, low, rest @ ..] = extensions
        && let Some((value, following)) = rest.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])))
    {
        if *kind == TYPE_SSL {
            return value.first().is_some_and(|flags| flags & CLIENT_SSL != 0);
        }
        extensions = following;
    }
    false
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn v1(client: SocketAddr) -> Vec<u8> {
        let family = if client.is_ipv4() { "TCP4" } else { "TCP6" };
        format!("PROXY {family} {0} {0} {1} 443\r\n", client.ip(), client.port()).into_bytes()
    }

    fn v2(client: SocketAddr, extensions: &[u8]) -> Vec<u8> {
        let (family, address) = match client.ip() {
            IpAddr::V4(address) => (0x11_u8, address.octets().to_vec()),
            IpAddr::V6(address) => (0x21_u8, address.octets().to_vec()),
        };

        let mut block = address.clone();
        block.resize(2 * address.len(), 9);
        block.extend(client.port().to_be_bytes());
        block.extend(443_u16.to_be_bytes());
        block.extend(extensions);
        let mut header = V2_SIGNATURE.to_vec();
        header.extend([0x21, family]);
        header.extend(u16::try_from(block.len()).unwrap().to_be_bytes());
        header.extend(block);
        header
    }

    #[test]
    fn other_protocols_health_checks_and_malformed_headers_are_distinguished() {
        for other in ["GET / HTTP/1.1", "PRI * HTTP/2.0", "PROPFIND /", "\x16\x03\x01", "\r\nGET /"] {
            assert_eq!(parse(other.as_bytes()), Parsed::Absent, "{other:?}");
        }

        assert_eq!(parse(b"PROXY UNKNOWN\r\nGET"), Parsed::Header { length: 15, client: None });
        assert_eq!(parse(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"), Parsed::Header { length: 16, client: None });
        let endless = format!("PROXY {}", "x".repeat(PEEK_BYTES));

        for invalid in [
            "PROXY TCP4 ::1 ::1 1 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 65536 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n",
            "\r\n\r\n\0\r\nQUIT\n\x31\x11\0\x0c",
            "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0b",
            endless.as_str(),
        ] {
            assert_eq!(parse(invalid.as_bytes()), Parsed::Invalid, "{invalid:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_header_parses_the_same_however_it_is_split(
            address in any::<IpAddr>(),
            port in any::<u16>(),
            extensions in vec(any::<u8>(), 0..200),
            payload in vec(any::<u8>(), 0..20),
        ) {
            let client = SocketAddr::new(address, port);
            for mut bytes in [v1(client), v2(client, &extensions)] {
                let expected = Parsed::Header { length: bytes.len(), client: Some(client) };
                bytes.extend(&payload);
                prop_assert_eq!(parse(&bytes[..bytes.len().min(PEEK_BYTES)]), expected);
                for end in 0..bytes.len() {
                    let parsed = parse(&bytes[..end]);
                    prop_assert!(parsed == Parsed::Incomplete || parsed == expected);
                }
            }
        }

        #[test]
        fn the_tls_flag_is_found_among_other_extensions(
            address in any::<IpAddr>(),
            others in vec((0..TYPE_SSL, vec(any::<u8>(), 0..300)), 0..4),
            flags in any::<u8>(),
        ) {
            let client = SocketAddr::new(address, 4000);
            let mut extensions = Vec::new();
            for (kind, value) in others {
                extensions.push(kind);
                extensions.extend(u16::try_from(value.len()).unwrap().to_be_bytes());
                extensions.extend(value);
            }
            prop_assert!(!reports_tls(&v2(client, &extensions)) && !reports_tls(&v1(client)));

            extensions.extend([TYPE_SSL, 0, 5, flags, 0, 0, 0, 0]);
            let header = v2(client, &extensions);
            prop_assert_eq!(reports_tls(&header), flags & 1 == 1);
            for end in 0..header.len() {
                prop_assert!(!reports_tls(&header[..end]));
            }
        }

        #[test]
        fn a_full_buffer_never_parses_as_incomplete(tail in vec(any::<u8>(), PEEK_BYTES)) {
            for signature in [V1_SIGNATURE, V2_SIGNATURE, b"\r\n\r\n\0\r\nQUIT\n\x21\x21".as_slice()] {
                let bytes = [signature, tail.as_slice()].concat();
                prop_assert_ne!(parse(&bytes[..PEEK_BYTES]), Parsed::Incomplete);
            }
        }
    }
}
