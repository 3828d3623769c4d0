//! Records which service has each container address, so that the resolver recognizes a container from its first query.
//! Docker lists a container only after its process has started, and the routing tables list it later still.
//!
//! An address that Orca assigns is recorded before the start. One that Docker assigns is known only afterwards, and may
//! have belonged to another service, so the queries that depend on it wait for the start.

use std::net::Ipv4Addr;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{Label, ReplicaId, ServiceName};
use tokio::sync::watch;
use tokio::time::timeout;

/// Shorter than the four seconds after which Docker's DNS server gives up on a query.
const IDENTIFICATION_TIMEOUT: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
pub struct AddressOwners(watch::Sender<Records>);

#[derive(Debug, Default)]
struct Records {
    owners: SortedMap<Ipv4Addr, Owner>,
    /// The containers that are being started, with their addresses if they are known.
    starting: SortedMap<ReplicaId, (ServiceName, Option<Ipv4Addr>)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Owner {
    pub replica: ReplicaId,
    pub service: ServiceName,
    /// A release command or `orca run` is a client of its service, not a replica.
    pub is_one_off: bool,
}

/// A container start that is in progress until this is dropped.
#[derive(Debug)]
pub(crate) struct PendingStart<'a> {
    records: &'a watch::Sender<Records>,
    owner: Owner,
}

impl AddressOwners {
    /// The start is recorded only from the first call of [`PendingStart::set_address`].
    pub(crate) fn begin_start(&self, owner: Owner) -> PendingStart<'_> {
        PendingStart { records: &self.0, owner }
    }

    pub(crate) fn remove(&self, replica: ReplicaId) {
        self.0.send_modify(|records| records.owners.retain(|_, owner| owner.replica != replica));
    }

    /// Whether the container at this address is a replica of the service. `is_replica_in_tables` is the result
    /// according to the routing tables, which applies to the containers that an earlier process started.
    pub async fn is_replica_of(&self, address: Ipv4Addr, service: &ServiceName, is_replica_in_tables: bool) -> bool {
        let is_certain = self.wait_until(|records| {
            let is_replica = records.is_replica_of(address, service, is_replica_in_tables);
            let mut unidentified = records.starting.values().filter(|(_, address)| address.is_none());

            // A starting container whose address is unknown may get this one. That could make the answer true if it
            // belongs to this service, or false if it belongs to another service on the project's network.
            let answer_may_change = unidentified.any(|(other, _)| {
                let may_become_replica = other == service;
                let may_replace_replica = is_replica && other.project == service.project;
                may_become_replica || may_replace_replica
            });
            !answer_may_change
        });
        // After a timeout, the current records are the best information.
        let _ = timeout(IDENTIFICATION_TIMEOUT, is_certain).await;

        self.0.borrow().is_replica_of(address, service, is_replica_in_tables)
    }

    /// Waits until no container that may have this address is being started.
    pub async fn wait_for_start(&self, address: Ipv4Addr, project: &Label) {
        self.wait_until(|records| {
            let mut in_project = records.starting.values().filter(|(service, _)| service.project == *project);
            in_project.all(|(_, assigned)| assigned.is_some_and(|assigned| assigned != address))
        })
        .await;
    }

    async fn wait_until(&self, condition: impl FnMut(&Records) -> bool) {
        // This cannot fail, because `self` has the sender.
        let _ = self.0.subscribe().wait_for(condition).await;
    }
}

impl Records {
    fn is_replica_of(&self, address: Ipv4Addr, service: &ServiceName, is_replica_in_tables: bool) -> bool {
        self.owners.get(&address).map_or(is_replica_in_tables, |owner| owner.service == *service && !owner.is_one_off)
    }
}

impl PendingStart<'_> {
    /// Records the container's address; `None` if it is not known yet.
    pub(crate) fn set_address(&self, address: Option<Ipv4Addr>) {
        self.records.send_modify(|records| {
            records.starting.insert(self.owner.replica, (self.owner.service.clone(), address));
            records.owners.extend(address.map(|address| (address, self.owner.clone())));
        });
    }
}

impl Drop for PendingStart<'_> {
    fn drop(&mut self) {
        self.records.send_modify(|records| {
            records.starting.remove(&self.owner.replica);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 2);

    fn owner(replica: u64, service: &str) -> Owner {
        Owner { replica: ReplicaId(replica), service: service.parse().unwrap(), is_one_off: false }
    }

    #[tokio::test]
    async fn a_reused_address_is_not_attributed_to_its_previous_service() {
        let owners = AddressOwners::default();
        let php = owner(1, "shop/php");
        let web = owner(2, "shop/web");
        // `php` gets the address, and its start ends at once.
        owners.begin_start(php.clone()).set_address(Some(ADDRESS));

        // `web` starts without a known address. The routing tables still attribute the address to `php`, but both
        // questions wait.
        let start = owners.begin_start(web.clone());
        start.set_address(None);
        let mut is_php = pin!(owners.is_replica_of(ADDRESS, &php.service, true));
        let mut is_web = pin!(owners.is_replica_of(ADDRESS, &web.service, false));
        assert_eq!(is_php.as_mut().now_or_never(), None);
        assert_eq!(is_web.as_mut().now_or_never(), None);

        // Once `web` has the address, the records take precedence over the tables.
        start.set_address(Some(ADDRESS));
        assert_eq!(is_php.now_or_never(), Some(false));
        assert_eq!(is_web.now_or_never(), Some(true));
    }

    #[tokio::test]
    async fn a_one_off_container_is_not_a_replica() {
        let owners = AddressOwners::default();
        let command = Owner { is_one_off: true, ..owner(1, "shop/db") };
        owners.begin_start(command.clone()).set_address(Some(ADDRESS));

        assert!(!owners.is_replica_of(ADDRESS, &command.service, false).await);
    }
}
