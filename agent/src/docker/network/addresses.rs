//! Assigns container addresses in a project's subnet. Docker assigns the lowest free address, so a new container would
//! receive traffic that other nodes still send to a replica that just exited. Orca assigns them round-robin instead.
//!
//! An assignment is stored only as the container's static address, so it lasts exactly as long as the container. This
//! module performs no I/O.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use orca_model::collections::SortedSet;
use orca_model::network::overlay::SUBNET_CONTAINERS_MAX;

/// The last octets of the addresses that Orca assigns. The gateway is below them and Docker's range above.
const FIRST_OCTET: u8 = 2;
const LAST_OCTET: u8 = FIRST_OCTET + CAPACITY - 1;
const DYNAMIC_PREFIX: u8 = 28;
/// The number of containers that fit into a subnet.
pub(super) const CAPACITY: u8 = SUBNET_CONTAINERS_MAX;

pub(super) fn gateway(subnet: Ipv4Net) -> Ipv4Addr {
    host(subnet, 1)
}

/// The range from which Docker assigns addresses to containers that are connected manually.
pub(super) fn dynamic_range(subnet: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new_assert(host(subnet, LAST_OCTET + 1), DYNAMIC_PREFIX)
}

/// The first free address after `previous`, wrapping around; [`None`] if the subnet is full.
pub(super) fn next(subnet: Ipv4Net, previous: Option<Ipv4Addr>, used: &SortedSet<Ipv4Addr>) -> Option<Ipv4Addr> {
    let all = (FIRST_OCTET..=LAST_OCTET).map(|octet| host(subnet, octet));
    let later = all.clone().filter(|address| Some(*address) > previous);
    later.chain(all).find(|address| !used.contains(address))
}

fn host(subnet: Ipv4Net, octet: u8) -> Ipv4Addr {
    let [first, second, third, _] = subnet.network().octets();
    Ipv4Addr::new(first, second, third, octet)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 224, 7, 0), 24);

    #[test]
    fn a_released_address_is_reused_only_after_all_others() {
        let used = SortedSet::from([host(SUBNET, 3)]);
        let first = next(SUBNET, None, &used);
        let assigned = std::iter::successors(first, |previous| next(SUBNET, Some(*previous), &used));
        let octets: Vec<u8> = assigned.take(CAPACITY.into()).map(|address| address.octets()[3]).collect();
        assert_eq!(octets, [2].into_iter().chain(4..=239).chain([2]).collect::<Vec<u8>>());
    }

    #[test]
    fn a_full_subnet_does_not_overflow_into_the_range_of_docker() {
        let is_reserved = |address: &Ipv4Addr| *address == gateway(SUBNET) || dynamic_range(SUBNET).contains(address);
        let used: SortedSet<Ipv4Addr> = SUBNET.hosts().filter(|address| !is_reserved(address)).collect();
        assert_eq!(used.len(), usize::from(CAPACITY));
        assert_eq!(next(SUBNET, Some(host(SUBNET, 9)), &used), None);
    }
}
