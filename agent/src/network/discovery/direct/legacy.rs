//! Keeps the addresses of containers from before an upgrade usable.
//!
//! A *legacy* container was created by an Orca release that resolved a service's name to a container's address, not to
//! a virtual address. A client such as nginx resolves a name once, and uses the result until it restarts. When a legacy
//! container is replaced, the eBPF connect hooks therefore redirect its address to the service's virtual address, until
//! another container receives it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_dataplane::l4::direct::Service;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::route::Tables;
use orca_task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::docker::{Docker, NetworkMember};

/// The delay between attempts to list the containers while Docker is unavailable.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct LegacyAddresses {
    /// Stores the containers, because Docker no longer lists those that were replaced.
    path: PathBuf,
    containers: Containers,
    /// Receives the legacy containers that Docker lists, once. Applying tables does not wait for them.
    listed_containers: oneshot::Receiver<Containers>,
    _listing: AbortOnDropHandle<()>,
}

type Containers = SortedMap<Ipv4Addr, Container>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Container {
    replica: ReplicaId,
    service: ServiceName,
    network: Ipv4Net,
    /// Whether the container was replaced, so that its address is redirected.
    #[serde(rename = "has_left")]
    is_replaced: bool,
}

impl LegacyAddresses {
    pub fn load(path: PathBuf, docker: Docker) -> LegacyAddresses {
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());

        let (sender, listed_containers) = oneshot::channel();
        let listing = orca_task::spawn(async move {
            // Without a receiver, another process has taken over.
            let _ = sender.send(list_legacy_containers(&docker).await);
        });

        LegacyAddresses {
            path,
            containers: stored.unwrap_or_default(),
            listed_containers,
            _listing: AbortOnDropHandle::new(listing),
        }
    }

    /// Applies new tables. Returns whether anything has changed.
    pub async fn update(&mut self, tables: &Tables) -> bool {
        let previous_containers = self.containers.clone();
        // The channel yields Docker's list once. Before and after that, nothing is added.
        self.containers.extend(self.listed_containers.try_recv().unwrap_or_default());
        apply_tables(&mut self.containers, tables);
        if self.containers == previous_containers {
            return false;
        }

        let path = self.path.clone();
        let containers = self.containers.clone();
        let written =
            spawn_blocking(move || orca_files::replace(&path, orca_files::PRIVATE, &serde_json::to_vec(&containers)?))
                .await;
        if let Ok(Err(error)) = written {
            warn!(
                %error,
                path = %self.path.display(),
                "cannot store the addresses of containers from before the upgrade"
            );
        }

        true
    }

    /// The remaining containers that may use a redirected address. They must be registered with the hooks now, because
    /// they may never send the DNS query that normally triggers it.
    pub fn clients(&self) -> Vec<(Ipv4Addr, Label, Ipv4Net)> {
        let clients = self.containers.iter().filter(|(_, client)| {
            !client.is_replaced
                && self.containers.values().any(|other| other.is_replaced && other.network == client.network)
        });

        clients.map(|(address, client)| (*address, client.service.project.clone(), client.network)).collect()
    }

    /// The entries of the connect hooks, one for each redirected address. The only destination of an entry is the
    /// service's virtual address, with weight 1. Port 0 leaves every port unchanged.
    pub fn entries(&self, tables: &Tables) -> impl Iterator<Item = Service> {
        let replaced = self.containers.iter().filter(|(_, container)| container.is_replaced);

        replaced.filter_map(|(address, container)| {
            let virtual_address = tables.services.get(&container.service)?.endpoint.address?;
            Some(Service {
                network: container.network.network(),
                address: SocketAddrV4::new(*address, 0),
                is_shared: false,
                needs_tunnel: false,
                replicas: vec![(SocketAddrV4::new(virtual_address, 0), 1)],
            })
        })
    }
}

async fn list_legacy_containers(docker: &Docker) -> Containers {
    loop {
        let listed = tokio::join!(docker.networks().network_members(), docker.networks().project_subnets());
        if let (Ok(members), Ok(networks)) = listed {
            // The releases that created legacy containers did not mount Orca's `resolv.conf`.
            let legacy = members.into_iter().filter(|member| !member.has_resolv_conf);
            let containers = legacy.filter_map(|NetworkMember { replica, service, address, .. }| {
                let (_, network) = networks.iter().find(|(_, network)| network.contains(&address))?;
                Some((address, Container { replica, service, network: *network, is_replaced: false }))
            });
            return containers.collect();
        }

        tokio::time::sleep(LIST_RETRY_DELAY).await;
    }
}

/// Marks the containers that are leaving, and forgets those whose service is gone or whose address was reused.
fn apply_tables(containers: &mut Containers, tables: &Tables) {
    if containers.is_empty() {
        return;
    }

    // The replica that has each address according to the tables.
    let replicas = tables.services.values().flat_map(|upstream| upstream.replicas());
    let owners: SortedMap<_, _> =
        replicas.filter_map(|backend| Some((backend.location.address()?.ip(), backend.replica))).collect();

    containers.retain(|address, container| {
        let Some(upstream) = tables.services.get(&container.service) else { return false };
        let owner = owners.get(&(*address).into());

        // A container that is only restarting is missing from the tables too, but it is never listed as leaving.
        let has_left = container.is_replaced || upstream.leaving.contains_key(&container.replica);
        // The address is redirected only while no replica has it.
        container.is_replaced = has_left && owner.is_none();

        let is_reused = owner.is_some_and(|owner| *owner != container.replica);
        !is_reused
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use orca_model::route::{BackendLocation, Endpoint};

    use super::*;
    use crate::testing::{unreachable_docker, upstream};

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 224, 1, 2);
    const OLD: ReplicaId = ReplicaId(7);

    fn tables(replicas: &[BackendLocation], leaving: Option<ReplicaId>) -> Tables {
        let mut php = upstream(Endpoint { address: Some([10, 212, 0, 16].into()), ..Endpoint::default() }, replicas);
        Arc::make_mut(&mut php).leaving.extend(leaving.map(|replica| (replica, Duration::ZERO)));

        Tables { services: [("shop/php".parse().unwrap(), php)].into(), ..Tables::default() }
    }

    async fn is_redirected(legacy: &mut LegacyAddresses, tables: Tables) -> bool {
        legacy.update(&tables).await;
        legacy.entries(&tables).any(|entry| *entry.address.ip() == ADDRESS)
    }

    #[tokio::test]
    async fn an_address_is_redirected_from_the_replacement_of_its_container_until_it_is_reused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("addresses.json");
        let mut legacy = LegacyAddresses::load(path.clone(), unreachable_docker());
        let service = "shop/php".parse().unwrap();
        let network = "10.224.1.0/24".parse().unwrap();
        legacy.containers.insert(ADDRESS, Container { replica: OLD, service, network, is_replaced: false });

        assert!(!is_redirected(&mut legacy, tables(&[], None)).await, "it is only restarting");
        assert!(is_redirected(&mut legacy, tables(&[], Some(OLD))).await);

        // The redirection survives a restart of Orca, and ends when another replica has the address.
        let mut restarted = LegacyAddresses::load(path, unreachable_docker());
        assert!(is_redirected(&mut restarted, tables(&[], None)).await);
        assert!(!is_redirected(&mut restarted, tables(&[BackendLocation::Local((ADDRESS, 0).into())], None)).await);
        assert!(restarted.containers.is_empty());
    }
}
