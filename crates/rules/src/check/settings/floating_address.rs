//! Validation of the `[floating_address]` table in `cluster.toml`.
//!
//! A *floating address* is an IP address that the leader assigns to one node at a time.

use std::net::IpAddr;

use orca_model::floating_address::FloatingSettings;
use orca_model::paths::PATH_LENGTH_MAX;
use orca_model::spec::Settings;

use crate::check::SpecValidator;

const ADDRESSES_KEY: &str = "floating_address.addresses";
const ADDRESS_HINT: &str =
    "use an unused address of the nodes' network, or one that your provider has reserved for you";
/// The kernel's limit on the length of an interface name.
const INTERFACE_LENGTH_MAX: usize = 15;

pub(super) fn check(floating: &FloatingSettings, settings: &Settings, validator: &mut SpecValidator) {
    let FloatingSettings { addresses, interface, program } = floating;

    let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
    let ipv6_count = addresses.len() - ipv4_count;
    if addresses.is_empty() || ipv4_count > 1 || ipv6_count > 1 {
        validator
            .add(ADDRESSES_KEY, "list one IPv4 address, one IPv6 address, or one of each")
            .with_hint("for example [\"192.0.2.10\", \"2001:db8::10\"]");
    }

    for address in addresses {
        if let Some(problem) = address_problem(*address, settings) {
            validator.add(ADDRESSES_KEY, format!("{address} {problem}")).with_hint(ADDRESS_HINT);
        }
    }

    if interface.as_deref().is_some_and(|name| !is_interface_name(name)) {
        validator
            .add("floating_address.interface", "this is not the name of a network interface")
            .with_hint("for example \"eth0\"; `ip link` lists them");
    }

    if program.as_deref().is_some_and(|path| !is_program_path(path)) {
        validator
            .add("floating_address.program", "this is not an absolute path")
            .with_hint("for example \"/usr/local/bin/assign-address\"; install it on every server");
    }
}

/// Why the address is unsuitable, as the rest of a sentence that starts with it.
fn address_problem(address: IpAddr, settings: &Settings) -> Option<&'static str> {
    if !is_unicast(address) {
        return Some("is not a unicast address that clients can reach");
    }

    let IpAddr::V4(address) = address else { return None };
    if settings.service_cidr().contains(&address) {
        Some("is in `service_cidr`")
    } else if settings.container_cidr().is_some_and(|range| range.contains(&address)) {
        Some("is in `container_cidr`")
    } else {
        None
    }
}

fn is_unicast(address: IpAddr) -> bool {
    let is_special = match address {
        // `0.0.0.0/8` and `240.0.0.0/4` are reserved.
        IpAddr::V4(address) => address.is_link_local() || matches!(address.octets(), [0 | 240..=255, ..]),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4().is_some(),
    };

    !is_special && !address.is_loopback() && !address.is_multicast()
}

fn is_interface_name(name: &str) -> bool {
    (1..=INTERFACE_LENGTH_MAX).contains(&name.len())
        && name != "lo"
        && name.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '/' | ':'))
}

fn is_program_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= PATH_LENGTH_MAX && !path.contains(char::is_control)
}
