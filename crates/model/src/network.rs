//! Virtual IP addresses. Each service has one, which is the same on every node and stable for the lifetime of the
//! service, so `cache:6379` resolves identically everywhere, regardless of the replicas. The state stores an offset
//! into the cluster's range (`service_cidr`), so changing the range moves all addresses without collisions. Packets
//! with a virtual address never leave a node.

pub mod host_name;
pub mod nat;
pub mod overlay;
pub mod path;
pub mod xdp;

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// The default port of the control plane, for both TCP and UDP.
pub const CONTROL_PORT: u16 = 6880;
/// The mesh listens on the first free one of this many UDP ports after the control plane's.
pub const MESH_PORTS: u16 = 4;

/// The default of `service_cidr`.
pub const SERVICE_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 212, 0, 0), 16);

pub const CIDR_HINT: &str = "for example \"10.90.0.0/16\"";
pub const CONTAINER_CIDR_HINT: &str = "for example \"10.96.0.0/11\", which has room for 32 nodes";

/// The offset of the resolver on every node.
const RESOLVER_OFFSET: u32 = 1;
/// The offset of the resolver's second address; see [`direct_resolver`].
const DIRECT_RESOLVER_OFFSET: u32 = 2;
/// The lowest offset of a service. Lower ones are reserved for node services other than DNS.
pub const FIRST_SERVICE_OFFSET: u32 = 16;
/// The longest prefix of a service range. It leaves addresses for twice as many services as a cluster may have.
const PREFIX_MAX: u8 = 20;
const PREFIX_MIN: u8 = 8;

/// The address of the containers' DNS resolver.
pub fn resolver(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() + RESOLVER_OFFSET)
}

/// The resolver's second address, for queries that do not pass through Docker's DNS server.
pub fn direct_resolver(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() + DIRECT_RESOLVER_OFFSET)
}

/// The address at this offset, or `None` if it is outside the range.
pub fn address(range: Ipv4Net, index: u32) -> Option<Ipv4Addr> {
    let address = Ipv4Addr::from_bits(range.network().to_bits().checked_add(index)?);
    (range.contains(&address) && address != range.broadcast()).then_some(address)
}

/// Parses a range of service addresses.
pub fn range(text: &str) -> Result<Ipv4Net, &'static str> {
    let range: Ipv4Net = text.parse().map_err(|_| "this is not a range of IPv4 addresses")?;
    service_range_problem(range).map_or(Ok(range), Err)
}

/// Parses a range of container addresses.
pub fn container_range(text: &str) -> Result<Ipv4Net, &'static str> {
    let range: Ipv4Net = text.parse().map_err(|_| "this is not a range of IPv4 addresses")?;
    container_range_problem(range).map_or(Ok(range), Err)
}

/// Why the range is unusable for service addresses, if it is.
pub fn service_range_problem(range: Ipv4Net) -> Option<&'static str> {
    let size = "the prefix must have 8 to 20 bits, so that there is an address for every service";
    range_problem(range, PREFIX_MAX, size)
}

/// Why the range is unusable for container addresses, if it is.
pub fn container_range_problem(range: Ipv4Net) -> Option<&'static str> {
    range_problem(range, overlay::BLOCK_PREFIX, "the prefix must have 8 to 16 bits, because each node needs a /16")
}

fn range_problem(range: Ipv4Net, prefix_max: u8, wrong_size: &'static str) -> Option<&'static str> {
    // The shared address space of RFC 6598 is not routed on the internet either.
    let shared = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);
    let is_private = range.network().is_private() && range.broadcast().is_private();
    if range != range.trunc() {
        Some("the address has bits set outside the prefix")
    } else if !(PREFIX_MIN..=prefix_max).contains(&range.prefix_len()) {
        Some(wrong_size)
    } else if !is_private && !shared.contains(&range) {
        Some("this is not a private range; use a subnet of 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_resolver_first_and_ends_before_its_broadcast_address() {
        let small = range("192.168.16.0/20").unwrap();
        assert_eq!(resolver(small), Ipv4Addr::new(192, 168, 16, 1));
        assert_eq!(address(small, 4094), Some(Ipv4Addr::new(192, 168, 31, 254)));
        assert_eq!((address(small, 4095), address(small, u32::MAX)), (None, None));
        for invalid in ["10.0.0.0", "10.0.0.1/16", "10.0.0.0/24", "8.0.0.0/8", "172.0.0.0/8", "::/8", "x"] {
            assert!(range(invalid).is_err(), "{invalid}");
        }
    }
}
