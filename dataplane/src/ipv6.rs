//! Outbound IPv6 for containers. A container's address is its IPv4 address inside a private prefix. The host masquerades
//! that prefix, and forwards only replies to it, so projects and other machines cannot use it to reach a container.
//!
//! Docker's networks stay IPv4-only. A dual-stack network could not replace one that is in use, would put IPv6 addresses
//! into `/etc/hosts` and Docker's DNS, and would make Docker enable forwarding at boot, which deletes advertised routes.
//!
//! All calls block, and apply to the network namespace of the calling thread.

mod firewall;
mod forwarding;
mod links;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
pub use orca_model::report::host_network::CONTAINER_IPV6_PREFIX as PREFIX;

pub use self::forwarding::is_enabled_on_new_devices;
pub use self::links::{configure_bridge, configure_container};
use crate::nftables::Ruleset;

/// The rules that the host needs in its current role.
pub fn ruleset() -> Ruleset {
    firewall::ruleset(forwarding::is_enabled_by_others())
}

/// Makes the host forward the packets of containers, also after the process has exited. Install the [`ruleset`] first.
pub fn enable_forwarding() -> io::Result<()> {
    forwarding::enable()
}

/// Whether a process has installed the [`ruleset`], or has enabled forwarding, which needs it.
pub fn is_host_configured() -> bool {
    forwarding::is_enabled_by_orca() || firewall::table().exists()
}

/// Reverts the forwarding and the rules.
pub fn remove() -> io::Result<()> {
    if forwarding::is_enabled_by_orca() {
        forwarding::disable()?;
    }

    firewall::table().remove()
}

/// The IPv6 address of the container that has this IPv4 address.
pub fn container_address(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.network().to_bits() | u128::from(address.to_bits()))
}

fn container_subnet(subnet: Ipv4Net) -> Ipv6Net {
    Ipv6Net::new_assert(container_address(subnet.network()), PREFIX.prefix_len() + subnet.prefix_len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_subnets_embed_those_of_ipv4() {
        assert_eq!(container_address(Ipv4Addr::new(10, 224, 1, 2)).to_string(), "fd4f:9c2a:71e3::ae0:102");
        assert_eq!(container_subnet("172.18.0.0/16".parse().unwrap()).to_string(), "fd4f:9c2a:71e3::ac12:0/112");
    }
}
