//! Finds the public IPv6 addresses that are suitable for a DNS record: the stable ones of a device with a default route.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use orca_model::collections::StableSort as _;
use orca_model::spec::outbound::is_public;
use orca_model::time::Timestamp;

use super::ipv6_routes::{Route, outbound_routes};

/// A router advertisement can add an address after the start, but that is rare.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// Only one is published. The others replace it if it is the floating address.
const ADDRESSES_MAX: usize = 2;
/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE`.
const UNSTABLE_FLAGS: u32 = 0x01 | 0x08 | 0x20 | 0x40;
/// `IFA_F_PERMANENT`: the address has no lifetime.
const PERMANENT_FLAG: u32 = 0x80;

#[derive(Debug, Default)]
pub struct Ipv6AddressSampler {
    sampled_at: Option<Timestamp>,
    addresses: Vec<IpAddr>,
}

#[derive(Debug)]
struct DeviceAddress<'a> {
    address: IpAddr,
    flags: u32,
    device: &'a str,
}

impl Ipv6AddressSampler {
    /// The addresses, best first. A kernel without IPv6 has none.
    pub fn poll(&mut self, now: Timestamp) -> Vec<IpAddr> {
        if self.sampled_at.is_none_or(|at| now.since(at) >= SAMPLE_INTERVAL) {
            let text = fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
            self.addresses = select(&text, outbound_routes);
            self.sampled_at = Some(now);
        }
        self.addresses.clone()
    }
}

/// The order does not depend on the kernel's, which changes when an address is added.
fn select(text: &str, read_routes: impl FnOnce() -> Vec<Route>) -> Vec<IpAddr> {
    let mut entries: Vec<DeviceAddress<'_>> = text.lines().filter_map(parse_line).collect();
    entries.retain(|entry| entry.flags & UNSTABLE_FLAGS == 0 && is_public(entry.address));
    if entries.is_empty() {
        return Vec::new();
    }

    let routes = read_routes();
    entries.retain(|entry| routes.iter().any(|route| route.is_default() && route.device == entry.device));
    entries.stable_sort_by_key(|entry| (entry.flags & PERMANENT_FLAG == 0, entry.address));
    entries.iter().take(ADDRESSES_MAX).map(|entry| entry.address).collect()
}

fn parse_line(line: &str) -> Option<DeviceAddress<'_>> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let [address, _index, _length, _scope, flags, device] = words[..] else { return None };

    let address = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?).into();
    Some(DeviceAddress { address, flags: u32::from_str_radix(flags, 16).ok()?, device })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn format_line(address: Ipv6Addr, flags: u8, device: &str) -> String {
        format!("{:032x} 02 40 00 {flags:02x} {device:>8}\n", address.to_bits())
    }

    #[test]
    fn only_stable_public_addresses_of_the_external_device_are_selected() {
        let lines = [
            ("2a00::1", 0x01, "eth0"),
            ("2a00::2", 0x20, "eth0"),
            ("2a00::3", 0x00, "eth0"),
            ("2a00::4", 0x80, "docker0"),
            ("2a00::5", 0x80, "eth0"),
            ("fd00::1", 0x80, "eth0"),
        ];
        let text = lines.map(|(address, flags, device)| format_line(address.parse().unwrap(), flags, device)).concat();
        let routes = vec![Route { destination: "::/0".parse().unwrap(), device: "eth0".to_owned() }];

        let selected: Vec<String> = select(&text, || routes).iter().map(ToString::to_string).collect();
        assert_eq!(selected, ["2a00::5", "2a00::3"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(6), ..ProptestConfig::default() })]

        #[test]
        fn an_address_is_read_as_it_was_written(bits: u128, flags: u8) {
            let address = Ipv6Addr::from_bits(bits);
            let line = format_line(address, flags, "eth0");
            let parsed = parse_line(&line).unwrap();
            prop_assert_eq!((parsed.address, parsed.flags, parsed.device), (IpAddr::V6(address), u32::from(flags), "eth0"));
        }
    }
}
