//! Reads the kernel's IPv6 routes. A kernel without IPv6 has none.

use std::fs;
use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use orca_dataplane::ipv6::PREFIX;

/// The flags of routes that lead to no other machine: `RTF_REJECT`, `RTF_ANYCAST` and `RTF_LOCAL`.
const NOT_OUTBOUND_FLAGS: u32 = 0x0200 | 0x0010_0000 | 0x8000_0000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub destination: Ipv6Net,
    pub device: String,
}

/// The routes of this thread's network namespace to other machines, except those that every device has.
pub fn outbound_routes() -> Vec<Route> {
    parse_outbound(&fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default())
}

/// Whether the network namespace of a process has a default route.
pub fn has_default_route(pid: u32) -> bool {
    let text = fs::read_to_string(format!("/proc/{pid}/net/ipv6_route")).unwrap_or_default();
    parse_outbound(&text).iter().any(Route::is_default)
}

impl Route {
    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }

    fn is_outbound(&self) -> bool {
        let address = self.destination.addr();
        self.device != "lo" && !address.is_unicast_link_local() && !address.is_multicast() && !PREFIX.contains(&address)
    }
}

fn parse_outbound(text: &str) -> Vec<Route> {
    text.lines().filter_map(parse_route).filter(Route::is_outbound).collect()
}

fn parse_route(line: &str) -> Option<Route> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let [address, length, _, _, _, _, _, _, flags, device] = words[..] else { return None };
    if u32::from_str_radix(flags, 16).ok()? & NOT_OUTBOUND_FLAGS != 0 {
        return None;
    }

    let address = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?);
    let destination = Ipv6Net::new(address, u8::from_str_radix(length, 16).ok()?).ok()?;
    Some(Route { destination, device: device.to_owned() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn format_route(destination: &str, flags: u32, device: &str) -> String {
        let destination: Ipv6Net = destination.parse().unwrap();
        let address = destination.addr().to_bits();
        let length = destination.prefix_len();
        format!(
            "{address:032x} {length:02x} {0:032x} 00 {0:032x} 00000400 00000001 00000000 {flags:08x} {device:>8}\n",
            0
        )
    }

    #[test]
    fn only_routes_to_other_machines_are_outbound() {
        let text = [
            format_route("fe80::/64", 1, "eth0"),
            format_route("ff00::/8", 1, "eth0"),
            format_route("2001:db8::2/128", 0x8020_0001, "eth0"),
            format_route("::1/128", 1, "lo"),
            format_route("::/0", 0x0020_0200, "lo"),
            format_route("fd4f:9c2a:71e3::ae0:100/120", 1, "br-0123456789ab"),
            format_route("2001:db8::/64", 1, "eth0"),
            format_route("::/0", 0x0045_0003, "eth1"),
        ];

        let routes = parse_outbound(&text.concat());
        let routes: Vec<String> =
            routes.iter().map(|route| format!("{} {}", route.destination, route.device)).collect();
        assert_eq!(routes, ["2001:db8::/64 eth0", "::/0 eth1"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(6), ..ProptestConfig::default() })]

        #[test]
        fn a_route_is_read_as_it_was_written(address: u128, length in 0_u8..=128) {
            let destination = Ipv6Net::new(Ipv6Addr::from_bits(address), length).unwrap();
            let parsed = parse_route(&format_route(&destination.to_string(), 1, "eth0"));
            prop_assert_eq!(parsed, Some(Route { destination, device: "eth0".to_owned() }));
        }
    }
}
