//! Decides when to reset the connections to a PostgreSQL primary that its standby has replaced.
//!
//! A replaced primary may keep running, because its node is cut off or Orca hangs there. Its commits then wait indefinitely
//! for the standby, and its kernel still acknowledges packets, so clients notice nothing. Unlike a
//! [withdrawn](super::withdrawal) replica, it cannot finish its work, so there is no grace period.
//!
//! Connections are kept until the new primary is ready, because the old one may yet return.

use std::net::IpAddr;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::route::{Backend, Tables, Upstream};

/// The last ready primary of each service that has a standby.
#[derive(Debug, Default)]
pub struct Primaries(SortedMap<ServiceName, Primary>);

#[derive(Debug)]
struct Primary {
    replica: ReplicaId,
    /// `None` if this node has reached it only through the mesh.
    address: Option<IpAddr>,
}

impl Primaries {
    /// Returns the addresses of the primaries that these tables replace. Each is returned once.
    pub fn handle_tables(&mut self, tables: &Tables) -> SortedSet<IpAddr> {
        self.0.retain(|name, _| tables.services.get(name).is_some_and(|upstream| upstream.has_standby));
        let mut replaced = SortedSet::new();

        for (name, upstream) in tables.services.iter().filter(|(_, upstream)| upstream.has_standby) {
            let Some(backend) = upstream.backends.first() else { continue };
            let mut current = Primary { replica: backend.replica, address: container_address(backend) };

            match self.0.remove(name) {
                // Connections through the tunnel remain when new ones use the mesh.
                Some(previous) if previous.replica == current.replica => {
                    current.address = current.address.or(previous.address);
                }
                Some(previous) => replaced.extend(previous.address.filter(|_| !previous.is_address_reused(tables))),
                None => {}
            }
            self.0.insert(name.clone(), current);
        }

        replaced
    }
}

impl Primary {
    fn is_address_reused(&self, tables: &Tables) -> bool {
        let mut replicas = tables.services.values().flat_map(|upstream| upstream.replicas());
        replicas.any(|other| other.replica != self.replica && container_address(other) == self.address)
    }
}

/// Whether the service has a standby, and its ready primary is another replica than this one.
pub fn is_replaced(upstream: &Upstream, replica: ReplicaId) -> bool {
    upstream.has_standby && upstream.backends.first().is_some_and(|primary| primary.replica != replica)
}

fn container_address(backend: &Backend) -> Option<IpAddr> {
    backend.location.address().or(backend.overlay_address).map(|address| address.ip())
}
