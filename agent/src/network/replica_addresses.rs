//! Virtual addresses for single replicas. Without a tunnel, a container cannot reach the address of a replica on another
//! node, so `tasks.NAME` returns a virtual address that the forwarder connects to that replica.
//!
//! Addresses are in the upper half of the service range and are derived from the replica's ID. They need no state, and are
//! the same after a restart.

use std::net::Ipv4Addr;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::route::Tables;

/// The container at each address. If two IDs map to one address, the older replica keeps it.
pub fn assign(tables: &Tables) -> SortedMap<Ipv4Addr, (&ServiceName, ReplicaId)> {
    let mut assigned = SortedMap::new();
    let Some(range) = tables.service_cidr else { return assigned };
    let last = range.broadcast().to_bits() - 1;
    let capacity = range.hostmask().to_bits() / 2;

    let mut service_addresses = SortedSet::new();
    let mut replicas = Vec::new();
    for (service, upstream) in &tables.services {
        service_addresses.extend(upstream.endpoint.address);
        if !upstream.module {
            replicas.extend(upstream.replicas().map(|backend| (backend.replica, service)));
        }
    }
    replicas.stable_sort();

    for (replica, service) in replicas {
        let preferred = (replica.0 % u64::from(capacity)) as u32;
        let mut candidates = (preferred..capacity).chain(0..preferred).map(|offset| Ipv4Addr::from_bits(last - offset));
        let free = candidates.find(|address| !service_addresses.contains(address) && !assigned.contains_key(address));

        let Some(address) = free else { break };
        assigned.insert(address, (service, replica));
    }

    assigned
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use orca_model::id::NodeId;
    use orca_model::network::SERVICE_CIDR;
    use orca_model::route::{BackendLocation, Endpoint};

    use super::*;
    use crate::testing::upstream;

    #[test]
    fn an_address_of_a_service_or_of_an_older_replica_is_skipped() {
        let endpoint = Endpoint { address: Some([10, 212, 255, 251].into()), ..Endpoint::default() };
        let mut db = upstream(endpoint, &[BackendLocation::Remote(NodeId(2)); 2]);
        Arc::make_mut(&mut db).backends[0].replica = ReplicaId(2 + 32_767);

        let services = [("shop/db".parse().unwrap(), db)].into();
        let tables = Tables { services, service_cidr: Some(SERVICE_CIDR), ..Tables::default() };
        let assigned: Vec<_> = assign(&tables).iter().map(|(address, (_, id))| format!("{address} {id}")).collect();

        assert_eq!(assigned, ["10.212.255.250 r32769", "10.212.255.252 r2"]);
    }
}
