//! Encodes the version 2 PROXY header, which gives a replica the client's address. See "The PROXY protocol", section
//! 2.2, in HAProxy's documentation.

use std::net::{IpAddr, SocketAddr};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 and the PROXY command: a connection on behalf of another client.
const PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// The header for a connection from the client `from` to the local address `to`.
pub fn header(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let (family, addresses) = match (from.ip().to_canonical(), to.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (TCP_OVER_IPV4, [from.octets(), to.octets()].concat()),
        (from, to) => (TCP_OVER_IPV6, [ipv6_octets(from), ipv6_octets(to)].concat()),
    };
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let length = u16::try_from(addresses.len() + ports.len())
        .expect("the addresses and ports have at most 36 bytes")
        .to_be_bytes();
    [&SIGNATURE[..], &[PROXY, family], &length, &addresses, &ports].concat()
}

fn ipv6_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_between(from: &str, to: &str) -> Vec<u8> {
        header(from.parse().unwrap(), to.parse().unwrap())
    }

    #[test]
    fn a_header_uses_the_shortest_address_family_that_fits_both_addresses() {
        let v4 = header_between("[::ffff:192.0.2.7]:1000", "[::ffff:10.0.0.1]:5432");
        assert_eq!(v4[..12], *b"\r\n\r\n\0\r\nQUIT\n");
        assert_eq!(v4[12..], [0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 3, 232, 21, 56]);
        let v6 = header_between("[2001:db8::7]:1000", "[2001:db8::1]:5432");
        assert_eq!((v6[12..16].to_vec(), v6.len()), (vec![0x21, 0x21, 0, 36], 52));
    }
}
