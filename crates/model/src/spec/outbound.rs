//! The addresses to which a module's `outbound` hosts may resolve: public ones, and those in `[policy] allow_outbound`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::collections::SortedSet;

/// Whether a module may connect to this address of a listed host.
pub fn is_permitted(allowed: &SortedSet<IpNet>, address: IpAddr) -> bool {
    let address = address.to_canonical();
    is_public(address) || (!is_always_refused(address) && allowed.iter().any(|network| network.contains(&address)))
}

/// Whether this address is refused regardless of the policy. Cloud metadata services are link-local, and a connection
/// to the unspecified address reaches the node itself.
pub fn is_always_refused(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    is_link_local || address.is_unspecified() || address.is_multicast()
}

/// Whether an address is on the public internet: not this host, its network, or a cloud's metadata service (which is
/// link-local). Based on the special-purpose address registries, RFC 6890.
pub fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let [a, b, c, _] = v4.octets();
            let is_special_purpose = a == 0
                || v4.is_private()
                || v4.is_loopback()
                || v4.is_link_local()
                || v4.is_documentation()
                || (a == 100 && b & 0xc0 == 64)
                || (a == 192 && b == 0 && c == 0)
                || (a == 198 && b & 0xfe == 18)
                || a >= 224;
            !is_special_purpose
        }
        IpAddr::V6(v6) => match v6.segments() {
            // NAT64 and 6to4 carry an IPv4 address to check instead.
            [0x64, 0xff9b, 0, 0, 0, 0, high, low] => is_public(embedded_ipv4(high, low)),
            [0x2002, high, low, ..] => is_public(embedded_ipv4(high, low)),
            [0x2001, 0xdb8, ..] => false,
            // Only 2000::/3 is allocated.
            [first, ..] => v6 != Ipv6Addr::UNSPECIFIED && first & 0xe000 == 0x2000,
        },
    }
}

fn embedded_ipv4(high: u16, low: u16) -> IpAddr {
    let [a, b] = high.to_be_bytes();
    let [c, d] = low.to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_opens_only_its_networks_and_never_link_local_addresses() {
        for (network, address, expected) in [
            ("10.1.0.0/16", "10.1.2.3", true),
            ("10.1.0.0/16", "::ffff:10.1.2.3", true),
            ("10.1.0.0/16", "1.1.1.1", true),
            ("10.1.0.0/16", "10.2.0.1", false),
            ("10.1.0.0/16", "127.0.0.1", false),
            ("fd00::/8", "fd00::1", true),
            ("0.0.0.0/0", "169.254.1.1", false),
            ("0.0.0.0/0", "0.0.0.0", false),
            ("::/0", "::ffff:169.254.1.1", false),
            ("::/0", "fe80::1", false),
        ] {
            let allowed = SortedSet::from([network.parse().unwrap()]);
            assert_eq!(is_permitted(&allowed, address.parse().unwrap()), expected, "{network} {address}");
        }
    }

    #[test]
    fn an_address_of_this_host_or_its_network_is_not_public() {
        for address in [
            "127.0.0.1",
            "0.0.0.0",
            "10.1.2.3",
            "172.17.0.1",
            "192.168.1.1",
            "169.254.169.254",
            "100.64.0.1",
            "224.0.0.1",
            "255.255.255.255",
            "192.0.0.1",
            "198.18.0.1",
            "::",
            "::1",
            "fe80::1",
            "fd00::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "64:ff9b::a9fe:a9fe",
            "2002:7f00:1::1",
            "2001:db8::1",
        ] {
            assert!(!is_public(address.parse().unwrap()), "{address}");
        }

        for address in ["1.1.1.1", "93.184.216.34", "2606:4700::1111", "64:ff9b::101:101"] {
            assert!(is_public(address.parse().unwrap()), "{address}");
        }
    }
}
