//! The bridge networks of projects, which isolate their containers from other projects. A network is created with its
//! first container and removed with its last.
//!
//! The *overlay* is the cluster-wide address range in which each project has a subnet on each node. A network uses the
//! project's subnet, so that the other nodes, the *peers*, can reach its containers directly through a tunnel. If that
//! is not possible, Docker chooses the subnet, and peers connect through Orca's own connections, the *mesh*.
//!
//! A *migration* is the move of a project from a network whose subnet Docker chose to one with its overlay subnet. A
//! subnet cannot be changed, so new containers join a second network, `orca-PROJECT.2`, and the first one disappears as
//! its replicas are replaced.
//!
//! Docker's embedded DNS server forwards unknown names to Orca's resolver, which serves service names. Each container
//! also has a Docker alias under a search domain, so containers on the same network resolve while Orca is not running.

pub(crate) mod address_owners;
mod addresses;
mod bridges;
pub(crate) mod egress;
pub(crate) mod ipv6;
mod reservations;
pub(crate) mod resolv_conf;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bollard::models::{
    ContainerSummary, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, NetworkConnectRequest,
    NetworkCreateRequest, NetworkDisconnectRequest,
};
use bollard::query_parameters::{InspectNetworkOptions, ListContainersOptionsBuilder, ListNetworksOptionsBuilder};
use ipnet::Ipv4Net;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredReplica, network_name, project_network_name};
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::network::overlay::{Overlay, overlaps};
use orca_model::report::network::HostRoute;
use orca_model::report::replica::Cause;
use orca_model::route::Tables;
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::timeout;

use self::address_owners::AddressOwners;
use self::reservations::Reservations;
use super::{Docker, Identity, LABEL_CLUSTER, LABEL_PORT, LABEL_RESOLVER, error, network_project, project_endpoint};
use crate::host::resolv_conf::{Config, SEARCH_DOMAIN};
use crate::host::state::HostState;
use crate::host::{mtu, routes};

/// How long container creation waits for the DNS mode to be determined.
const DNS_MODE_TIMEOUT: Duration = Duration::from_secs(10);
/// The DNS timeout of containers. While Orca restarts, queries wait, and Docker's resolver tries the host's servers
/// only after four seconds. Clients must wait longer than that. musl uses this value for all attempts together.
pub(super) const RESOLVER_OPTION: &str = "timeout:5";
/// Resolvers ignore any further servers.
const SERVERS_MAX: usize = 3;
/// The subnet of a network in which Orca assigns the addresses.
const LABEL_SUBNET: &str = "orca.subnet";
const OPTION_MTU: &str = "com.docker.network.driver.mtu";

/// The operations on project networks, their firewall rules and the DNS settings of containers; see
/// [`Docker::networks`].
#[derive(Debug, Clone, Copy)]
pub struct Networks<'a> {
    pub(super) docker: &'a Docker,
    pub(super) state: &'a NetworksState,
}

#[derive(Debug, Default)]
pub(super) struct NetworksState {
    /// Held while a network is created and joined, or found unused and removed, so that it is not removed between
    /// creation and joining, and no address is assigned twice.
    allocations: Mutex<Allocations>,
    settings: watch::Sender<NetworkSettings>,
    /// See [`Networks::postpone_migration`].
    is_migration_postponed: AtomicBool,
    /// The number of networks created or removed.
    network_changes: AtomicU64,
    /// The services that can sleep. Creating their project's network again would delay each start by a fifth. `None`
    /// before the first tables.
    sleeping_services: parking_lot::Mutex<Option<SortedSet<ServiceName>>>,
    dns_mode: watch::Sender<DnsMode>,
    resolv_conf: resolv_conf::Settings,
    address_owners: AddressOwners,
    egress: egress::EgressState,
    bridges: bridges::BridgeState,
    host_state: Arc<HostState>,
    ipv6: ipv6::Ipv6State,
}

/// The parts of the routing tables that determine the networks and aliases of new containers.
#[derive(Debug, Default)]
struct NetworkSettings {
    overlay: Option<Arc<Overlay>>,
    /// The addresses of the other nodes on the hosts' own network.
    peers: Vec<IpAddr>,
    /// The container services whose names Orca's resolver does not serve. Only a service without a port can be one.
    unknown_to_resolver: SortedSet<ServiceName>,
    /// Maps each additional name of a service to that service.
    aliases: SortedMap<ServiceName, ServiceName>,
}

/// The state of subnet and address allocation. It is lost in a restart, after which the containers show what is in use.
#[derive(Debug, Default)]
pub(crate) struct Allocations {
    /// The most recently assigned address of each subnet.
    latest: SortedMap<Ipv4Net, Ipv4Addr>,
    /// The subnet that was unavailable for each project. It is not requested again while the project has a network.
    refused: SortedMap<Label, Ipv4Net>,
    pub(crate) reservations: Reservations,
}

#[derive(Debug, Clone)]
pub(crate) struct ProjectNetwork {
    pub(crate) name: String,
    /// [`None`] if Docker chose the subnet and assigns the addresses.
    subnet: Option<Ipv4Net>,
}

impl<'a> Networks<'a> {
    pub(crate) fn address_owners(self) -> &'a AddressOwners {
        &self.state.address_owners
    }

    pub(crate) async fn lock_allocations(self) -> MutexGuard<'a, Allocations> {
        self.state.allocations.lock().await
    }

    /// Sets the subnets and aliases for containers created from now on.
    pub fn set_overlay(self, tables: &Tables) {
        // The resolver serves a container service without a port only if it has a virtual address and the tables list
        // its replicas. Tables without an overlay, which a checkpoint can have, do not list them.
        let has_overlay = tables.overlay.is_some();
        let mut unknown_to_resolver = SortedSet::new();
        for (name, service) in &tables.services {
            let is_portless_container = !service.module && service.endpoint.port.is_none();
            let is_served_without_port = has_overlay && service.endpoint.address.is_some();
            if is_portless_container && !is_served_without_port {
                unknown_to_resolver.insert(name.clone());
            }
        }

        // An overlay that overlaps the virtual addresses of services is not used.
        let usable_overlay = tables
            .overlay
            .clone()
            .filter(|overlay| tables.service_cidr.is_none_or(|cidr| !overlaps(cidr, overlay.range)));

        self.state.settings.send_replace(NetworkSettings {
            overlay: usable_overlay,
            peers: tables.mesh_peers.values().map(|address| address.ip()).collect(),
            aliases: tables.aliases.clone(),
            unknown_to_resolver,
        });
    }

    /// Sets whether projects stay in networks whose subnet Docker chose. Traffic between two networks of a project
    /// depends on this process, so a migration is worthwhile only while the tunnel reaches a peer.
    pub fn postpone_migration(self, is_postponed: bool) {
        self.state.is_migration_postponed.store(is_postponed, Ordering::Relaxed);
    }

    /// The MTU of networks that are created with a subnet of the overlay.
    pub fn container_mtu(self) -> u32 {
        let peers = self.state.settings.borrow().peers.clone();
        mtu::container_mtu(&peers)
    }

    /// Selects the network for a container of the project, and creates it if necessary. `previous` is the network with
    /// which an existing container was created.
    pub(crate) async fn ensure_network(
        self,
        allocations: &mut Allocations,
        service: &ServiceName,
        dns_mode: DnsMode,
        previous: Option<&str>,
    ) -> Result<ProjectNetwork, Cause> {
        let project = &service.project;
        let existing = self.networks_of(&service.project).await?;
        let subnet = self.usable_subnet(project);

        // Prefer the container's previous network, and then the network that has the project's overlay subnet.
        let previous_network = existing.iter().find(|network| Some(network.name.as_str()) == previous);
        let overlay_network = existing.iter().find(|network| subnet.is_some() && network.subnet == subnet);
        if let Some(network) = previous_network.or(overlay_network) {
            return Ok(network.clone());
        }

        // While the migration is postponed, stay in the network whose subnet Docker chose.
        let docker_managed = existing.iter().find(|network| network.subnet.is_none());
        if let Some(network) = docker_managed
            && self.state.is_migration_postponed.load(Ordering::Relaxed)
        {
            return Ok(network.clone());
        }

        // Do not add a second network if containers in the two could not resolve each other.
        if let Some(network) = docker_managed.or(existing.first())
            && self.needs_one_network(project, dns_mode).await?
        {
            return Ok(network.clone());
        }

        // Once the project has no network, a subnet that was unavailable earlier is tried again.
        if existing.is_empty() {
            allocations.refused.remove(project);
        }

        // Create a network with the overlay subnet, if Orca's resolver is in use and the subnet was not refused before.
        let name = unused_name(service, previous, &existing);
        self.check_name_is_free(&name).await?;
        if let Some(subnet) = subnet
            && dns_mode.resolver().is_some()
            && allocations.refused.get(project) != Some(&subnet)
        {
            match self.create_network(&name, Some(subnet)).await {
                Ok(network) => return Ok(network),
                Err(cause @ Cause::NoEngine { .. }) => return Err(cause),
                Err(cause) => {
                    // During an upgrade, the previous Orca process still runs and may have created the network.
                    let mut networks = self.networks_of(&service.project).await?.into_iter();
                    if let Some(network) = networks.find(|network| network.subnet == Some(subnet)) {
                        return Ok(network);
                    }
                    tracing::info!(
                        %project, %subnet, reason = error::cause_message(&cause),
                        "the project's subnet is unavailable; other nodes reach its containers through the mesh"
                    );
                    allocations.refused.insert(project.clone(), subnet);
                }
            }
        }

        // The overlay subnet cannot be used, so Docker chooses one.
        match docker_managed {
            Some(network) => Ok(network.clone()),
            None => self.create_network(&name, None).await,
        }
    }

    /// This cluster's networks of a project.
    async fn networks_of(self, project: &Label) -> Result<Vec<ProjectNetwork>, Cause> {
        let filters = HashMap::from([
            ("label", vec![format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)]),
            // This matches any part of a name.
            ("name", vec![project_network_name(project)]),
        ]);
        let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
        let networks =
            self.docker.client()?.list_networks(Some(options)).await.map_err(|error| self.docker.cause(error))?;

        let project_networks = networks.into_iter().filter_map(|network| {
            let name = network.name.filter(|name| network_project(name).as_ref() == Some(project))?;
            let subnet = network.labels.and_then(|labels| labels.get(LABEL_SUBNET)?.parse().ok());
            Some(ProjectNetwork { name, subnet })
        });
        Ok(project_networks.collect())
    }

    /// The project's subnet of the overlay. `None` if the overlay's range covers a route of the host, a peer or a DNS
    /// server, which would become unreachable.
    fn usable_subnet(self, project: &Label) -> Option<Ipv4Net> {
        let overlay = self.state.settings.borrow().overlay.clone()?;
        let peers = self.state.settings.borrow().peers.clone();
        let hides_address = routes::first_shadowed_address(&overlay, peers).is_some();
        let subnet = overlay.subnet(project)?;

        if hides_address || routes::first_overlapping_route(overlay.range).is_some() {
            return None;
        }
        Some(subnet)
    }

    /// The range of the overlay and a route of the host that overlaps it, if there is one.
    fn overlapping_route(self) -> Option<(Ipv4Net, HostRoute)> {
        let range = self.state.settings.borrow().overlay.as_ref()?.range;
        Some((range, routes::first_overlapping_route(range)?))
    }

    /// Whether some of the project's containers find each other only through Docker's DNS, which serves one network.
    async fn needs_one_network(self, project: &Label, dns_mode: DnsMode) -> Result<bool, Cause> {
        let Some(resolver) = dns_mode.resolver() else { return Ok(true) };
        let has_service_unknown_to_resolver = {
            let settings = self.state.settings.borrow();
            settings.unknown_to_resolver.iter().any(|name| name.project == *project)
        };
        Ok(has_service_unknown_to_resolver || self.has_containers_without_resolver(project, resolver).await?)
    }

    /// Fails if a network with this name exists. Docker 20.10 would otherwise create a second network with the same
    /// name.
    async fn check_name_is_free(self, name: &str) -> Result<(), Cause> {
        match self.docker.client()?.inspect_network(name, None::<InspectNetworkOptions>).await {
            Ok(_) => Err(Cause::Refused {
                reason: format!(
                    "the Docker network {name} does not belong to this cluster; if nothing uses it, remove it: docker \
                     network rm {name}"
                ),
            }),
            Err(error) if error::status(&error) == Some(404) => Ok(()),
            Err(error) => Err(self.docker.cause(error)),
        }
    }

    async fn create_network(self, name: &str, subnet: Option<Ipv4Net>) -> Result<ProjectNetwork, Cause> {
        // Docker checks only its own networks, not a bridge of another engine or one that an earlier engine left.
        if let Some(device) = subnet.and_then(routes::device_of) {
            return Err(Cause::Refused { reason: format!("the device {device} has that subnet") });
        }

        let mut labels = HashMap::from([(LABEL_CLUSTER.to_owned(), self.docker.config().cluster.clone())]);
        labels.extend(subnet.map(|subnet| (LABEL_SUBNET.to_owned(), subnet.to_string())));
        let request = NetworkCreateRequest {
            name: name.to_owned(),
            driver: Some("bridge".to_owned()),
            labels: Some(labels),
            ipam: subnet.map(|subnet| Ipam {
                driver: Some("default".to_owned()),
                config: Some(vec![ipam_config(subnet)]),
                options: None,
            }),
            options: subnet.map(|_| HashMap::from([(OPTION_MTU.to_owned(), self.container_mtu().to_string())])),
            ..Default::default()
        };

        // Docker cannot create a network while its firewall chains are missing.
        self.restore_engine_chains().await;
        let created = self.docker.client()?.create_network(request).await;
        self.state.network_changes.fetch_add(1, Ordering::Relaxed);
        // The network is isolated before its first container starts.
        self.refresh_bridge_rules().await;

        let network = ProjectNetwork { name: name.to_owned(), subnet };
        match created {
            Ok(_) => Ok(network),
            // Another client of this cluster created the network first.
            Err(error) if subnet.is_none() && error::status(&error) == Some(409) => Ok(network),
            Err(error) if is_pool_exhausted(&error::message(&error)) => {
                Err(Cause::Refused { reason: pool_exhausted_reason(name, self.overlapping_route()) })
            }
            Err(error) => Err(self.docker.cause(error)),
        }
    }

    /// Selects a static address, unless Docker assigns the network's addresses. `current` is kept if no other container
    /// has it. The caller must hold `allocations`, or reserve the address, until the container has it.
    pub(crate) async fn assign_address(
        self,
        allocations: &mut Allocations,
        network: &ProjectNetwork,
        current: Option<Ipv4Addr>,
    ) -> Result<Option<Ipv4Addr>, Cause> {
        let Some(subnet) = network.subnet else { return Ok(None) };
        let reserved = allocations.reservations.in_network(&network.name);

        // Each member is a container's creation time and its static address in this subnet. The time comes first, so
        // that the greatest member is the newest container.
        let members = self.members(&network.name).await?.into_iter().filter_map(|container| {
            let address = static_address(container.network_settings?.networks?.get(&network.name)?)?;
            subnet.contains(&address).then_some((container.created, address))
        });
        let members: Vec<_> = members.collect();
        let used: SortedSet<Ipv4Addr> =
            members.iter().map(|(_, address)| *address).chain(reserved.into_iter().flatten()).collect();

        let address = match current.filter(|current| subnet.contains(current) && !used.contains(current)) {
            Some(current) => current,
            None => {
                // Continue after the address that was assigned last. After a restart of Orca, that address is unknown,
                // and the newest container's is used.
                let newest = members.iter().max().map(|(_, address)| *address);
                let previous = allocations.latest.get(&subnet).copied().or(newest);
                let next = addresses::next(subnet, previous, &used).ok_or_else(|| Cause::Refused {
                    reason: format!(
                        "no addresses are left in the network {} ({subnet}): a project can have at most {} containers \
                         on one node; reduce its replicas, add a node, or move services to another project",
                        network.name,
                        addresses::CAPACITY
                    ),
                })?;
                allocations.latest.insert(subnet, next);
                next
            }
        };

        Ok(Some(address))
    }

    /// All containers that are attached to a network, running or not.
    async fn members(self, network: &str) -> Result<Vec<ContainerSummary>, Cause> {
        let filters = HashMap::from([("network", vec![network])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        self.docker.client()?.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))
    }

    /// Reconnects a stopped container that was disconnected, whose network was removed, or whose address is unusable.
    /// With `keep_address`, it gets its previous static address again if that is still free.
    pub(crate) async fn reconnect(
        self,
        container: &str,
        desired: &DesiredReplica,
        keep_address: bool,
    ) -> Result<(), Cause> {
        let dns_mode = self.dns_mode().await;
        let mut endpoint = self.endpoint(desired).await?;
        let inspected = self.docker.inspect(container).await?.ok_or(Cause::RemovedExternally)?;
        let previous = inspected.host_config.and_then(|host| host.network_mode);
        let networks = inspected.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
        let connected = project_endpoint(&networks, &desired.service.project);

        let mut allocations = self.lock_allocations().await;
        let network = self.ensure_network(&mut allocations, &desired.service, dns_mode, previous.as_deref()).await?;

        let client = self.docker.client()?;
        if let Some((name, _)) = connected {
            let disconnect = NetworkDisconnectRequest { container: container.to_owned(), force: Some(true) };
            client.disconnect_network(name, disconnect).await.map_err(|error| self.docker.cause(error))?;
        }

        let current = if keep_address { connected.and_then(|(_, endpoint)| static_address(endpoint)) } else { None };
        endpoint.ipam_config =
            self.assign_address(&mut allocations, &network, current).await?.map(static_address_config);
        let connect = NetworkConnectRequest { container: container.to_owned(), endpoint_config: Some(endpoint) };
        client.connect_network(&network.name, connect).await.map_err(|error| self.docker.cause(error))
    }

    /// Keeps the networks of the services that can sleep, until they are deleted. Returns whether one may have been,
    /// which includes the time before this process started.
    pub(crate) fn keep_for_sleep(self, tables: &Tables) -> bool {
        let mut kept = self.state.sleeping_services.lock();
        let has_deleted = kept.as_ref().is_none_or(|kept| kept.iter().any(|name| !tables.services.contains_key(name)));

        let kept = kept.get_or_insert_default();
        kept.retain(|name| tables.services.contains_key(name));
        let sleeping = tables.services.iter().filter(|(_, upstream)| upstream.endpoint.can_sleep);
        kept.extend(sleeping.map(|(name, _)| name.clone()));
        has_deleted
    }

    /// Removes the unused networks of all projects except these.
    pub(crate) async fn remove_other_networks(self, kept: &SortedSet<Label>) -> Result<(), Cause> {
        let projects: SortedSet<Label> =
            self.project_subnets().await?.into_iter().map(|(project, _)| project).collect();
        for project in projects.iter().filter(|project| !kept.contains(*project)) {
            self.remove_unused_networks(project).await?;
        }
        Ok(())
    }

    /// Removes each of the project's networks to which no container, running or not, is attached. A network is kept if
    /// a container joins concurrently.
    pub(crate) async fn remove_unused_networks(self, project: &Label) -> Result<(), Cause> {
        if self.state.sleeping_services.lock().iter().flatten().any(|sleeping| sleeping.project == *project) {
            return Ok(());
        }

        let allocations = self.lock_allocations().await;
        for ProjectNetwork { name, .. } in self.networks_of(project).await? {
            if !allocations.reservations.in_network(&name).is_empty() || !self.members(&name).await?.is_empty() {
                continue;
            }

            let removed = self.docker.client()?.remove_network(&name).await;
            self.state.network_changes.fetch_add(1, Ordering::Relaxed);
            // These statuses mean that a container has joined the network, or that it is already removed.
            if let Err(error) = removed
                && !matches!(error::status(&error), Some(403 | 404 | 409))
            {
                return Err(self.docker.cause(error));
            }
        }
        Ok(())
    }

    /// A container's endpoint settings on its project's network.
    pub(crate) async fn endpoint(self, desired: &DesiredReplica) -> Result<EndpointSettings, Cause> {
        // One-off containers receive no requests: the service name is reserved for serving replicas.
        if desired.phase == DesiredPhase::RunOnce {
            return Ok(EndpointSettings::default());
        }

        let ServiceName { project, service } = &desired.service;
        let name = service.to_string();
        let qualified_name = format!("{service}.{project}");
        let mut aliases = match self.dns_mode().await {
            // Only Docker's DNS is available, so it must know the service's name and its aliases.
            DnsMode::Pending | DnsMode::Aliases => {
                let settings = self.state.settings.borrow();
                let service_aliases = settings.aliases.iter().filter(|(_, target)| **target == desired.service);
                service_aliases.map(|(alias, _)| alias.service.to_string()).chain([name]).collect::<Vec<String>>()
            }
            // Docker would answer a plain name itself, with local containers only, instead of forwarding it to Orca's
            // resolver. Plain names are therefore added only where that resolver cannot be used.
            DnsMode::Resolver(resolver) => {
                let mut aliases = vec![format!("{name}.{SEARCH_DOMAIN}"), format!("{qualified_name}.{SEARCH_DOMAIN}")];
                let is_unknown_to_resolver =
                    self.state.settings.borrow().unknown_to_resolver.contains(&desired.service);
                if is_unknown_to_resolver {
                    aliases.extend([name, qualified_name]);
                } else if self.has_containers_without_resolver(project, resolver).await? {
                    // Those containers can find this one only through Docker's DNS.
                    aliases.push(name);
                }
                aliases
            }
        };

        // `my_app` also resolves as `my-app`, as in Orca's resolver.
        let hyphenated: Vec<String> =
            aliases.iter().filter(|alias| alias.contains('_')).map(|alias| alias.replace('_', "-")).collect();
        aliases.extend(hyphenated);
        Ok(EndpointSettings { aliases: Some(aliases), ..Default::default() })
    }

    /// Whether any of the project's containers use only Docker's DNS, because they were created while Orca's resolver
    /// was unavailable.
    async fn has_containers_without_resolver(self, project: &Label, resolver: Ipv4Addr) -> Result<bool, Cause> {
        let containers = self.containers_without_resolver(resolver).await?;
        Ok(containers.iter().any(|identity| identity.service.project == *project))
    }

    /// The containers of all projects that were not created with this address as their resolver.
    async fn containers_without_resolver(self, resolver: Ipv4Addr) -> Result<Vec<Identity>, Cause> {
        let resolver = resolver.to_string();
        let labels = self.docker.list(&[]).await?.into_iter().filter_map(|container| container.labels);
        let others = labels.filter(|labels| labels.get(LABEL_RESOLVER) != Some(&resolver));
        Ok(others.filter_map(|labels| Identity::from_labels(&labels)).collect())
    }

    /// The replicas that resolve only this node's services, because they were created while Orca's resolver was
    /// unavailable.
    pub(crate) async fn replicas_without_resolver(self) -> Result<SortedSet<ReplicaId>, Cause> {
        let Some(resolver) = self.dns_mode().await.resolver() else { return Ok(SortedSet::new()) };
        Ok(self.containers_without_resolver(resolver).await?.into_iter().map(|identity| identity.replica).collect())
    }

    /// Sets the DNS mode for containers created from now on.
    pub fn set_dns_mode(self, dns_mode: DnsMode) {
        self.state.dns_mode.send_replace(dns_mode);
    }

    /// Returns the DNS mode as soon as it is known.
    pub(crate) async fn dns_mode(self) -> DnsMode {
        let mut dns_mode = self.state.dns_mode.subscribe();
        let determined = timeout(DNS_MODE_TIMEOUT, dns_mode.wait_for(|dns_mode| *dns_mode != DnsMode::Pending)).await;
        // Waiting cannot fail, because the sender lives in `self`. After the timeout, Docker's aliases are used.
        let Ok(waited) = determined else { return DnsMode::Aliases };
        waited.map_or(DnsMode::Aliases, |dns_mode| *dns_mode)
    }

    /// Increases when a network is created or removed.
    pub fn network_changes(self) -> u64 {
        self.state.network_changes.load(Ordering::Relaxed)
    }

    /// The running containers in the networks of their projects.
    pub async fn network_members(self) -> Result<Vec<NetworkMember>, Cause> {
        Ok(self.docker.list(&[]).await?.into_iter().filter_map(network_member).collect())
    }

    /// The project of each network, and its addresses. A project may have several networks.
    pub async fn project_subnets(self) -> Result<Vec<(Label, Ipv4Net)>, Cause> {
        let filters = HashMap::from([("label", vec![format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)])]);
        let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
        let networks =
            self.docker.client()?.list_networks(Some(options)).await.map_err(|error| self.docker.cause(error))?;

        let mut subnets = Vec::new();
        for network in networks {
            let Some(project) = network.name.as_deref().and_then(network_project) else { continue };
            let ranges = network.ipam.and_then(|ipam| ipam.config).unwrap_or_default();
            for subnet in ranges.into_iter().filter_map(|range| range.subnet?.parse::<Ipv4Net>().ok()) {
                subnets.push((project.clone(), subnet));
            }
        }
        Ok(subnets)
    }
}

/// A container in the network of its project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkMember {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub address: Ipv4Addr,
    /// The service's port, if any.
    pub port: Option<u16>,
}

/// How containers find services by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DnsMode {
    /// Not determined yet.
    Pending,
    /// Docker resolves the containers of the same project on the same node.
    #[default]
    Aliases,
    /// Containers query Orca's resolver at this address.
    Resolver(Ipv4Addr),
}

impl DnsMode {
    pub(crate) fn resolver(self) -> Option<Ipv4Addr> {
        match self {
            DnsMode::Resolver(resolver) => Some(resolver),
            DnsMode::Pending | DnsMode::Aliases => None,
        }
    }

    /// The servers to which Docker forwards unknown names: Orca's resolver, then its upstream servers as a fallback.
    pub(crate) fn servers(self) -> Option<Vec<String>> {
        let others = Config::for_containers().servers.into_iter().map(|server| server.to_string());
        Some([self.resolver()?.to_string()].into_iter().chain(others).take(SERVERS_MAX).collect())
    }

    /// The options of a container that uses Orca's resolver. Docker uses the host's options unless others are set. Some
    /// of them, such as `ndots`, would cause the search list to be tried first.
    pub(crate) fn options(self) -> Option<Vec<String>> {
        self.resolver().is_some().then(|| vec![RESOLVER_OPTION.to_owned()])
    }

    /// The search domains of a container that uses Orca's resolver. Orca's own domain is last, so it is tried only for
    /// names that do not resolve otherwise.
    pub(crate) fn search(self) -> Option<Vec<String>> {
        match self {
            DnsMode::Resolver(_) => {
                Some(Config::for_containers().search.into_iter().chain([SEARCH_DOMAIN.to_owned()]).collect())
            }
            DnsMode::Pending | DnsMode::Aliases => None,
        }
    }
}

/// Returns `None` unless the container is running in a network of its project.
fn network_member(container: ContainerSummary) -> Option<NetworkMember> {
    let labels = container.labels?;
    let networks = container.network_settings?.networks?;
    let Identity { replica, service, .. } = Identity::from_labels(&labels)?;
    let (_, endpoint) = project_endpoint(&networks, &service.project)?;
    // A stopped container has no address.
    let address = endpoint.ip_address.as_deref()?.parse().ok()?;

    Some(NetworkMember { replica, service, address, port: labels.get(LABEL_PORT).and_then(|port| port.parse().ok()) })
}

/// The first name for a network of the service's project that is not in use, preferring `previous`.
fn unused_name(service: &ServiceName, previous: Option<&str>, existing: &[ProjectNetwork]) -> String {
    let first = network_name(service);
    let previous = previous.filter(|name| network_project(name).as_ref() == Some(&service.project));
    let numbered = (2..=existing.len() + 1).map(|number| format!("{first}.{number}"));
    let mut names = previous.map(str::to_owned).into_iter().chain([first.clone()]).chain(numbered);
    names.find(|name| existing.iter().all(|network| network.name != *name)).expect("there are more names than networks")
}

pub(crate) fn static_address_config(address: Ipv4Addr) -> EndpointIpamConfig {
    EndpointIpamConfig { ipv4_address: Some(address.to_string()), ..Default::default() }
}

fn ipam_config(subnet: Ipv4Net) -> IpamConfig {
    IpamConfig {
        subnet: Some(subnet.to_string()),
        ip_range: Some(addresses::dynamic_range(subnet).to_string()),
        gateway: Some(addresses::gateway(subnet).to_string()),
        auxiliary_addresses: None,
    }
}

pub(crate) fn static_address(endpoint: &EndpointSettings) -> Option<Ipv4Addr> {
    endpoint.ipam_config.as_ref()?.ipv4_address.as_deref()?.parse().ok()
}

/// Whether Docker has no subnet left to choose. The two messages are those of Docker 20.10 and 28.
fn is_pool_exhausted(message: &str) -> bool {
    message.contains("non-overlapping IPv4 address pool") || message.contains("have been fully subnetted")
}

fn pool_exhausted_reason(name: &str, overlap: Option<(Ipv4Net, HostRoute)>) -> String {
    match overlap {
        Some((range, HostRoute { network, device })) => format!(
            "no addresses are left for the network {name}: `container_cidr` {range} overlaps this node's route to \
             {network} on {device}; set another range under [network] in cluster.toml"
        ),
        None => format!(
            "no addresses are left for the network {name}; remove unused networks (docker network prune) or extend \
             default-address-pools in /etc/docker/daemon.json"
        ),
    }
}

#[cfg(test)]
mod tests {
    use orca_model::network::overlay::CONTAINER_CIDR;

    use super::*;

    #[test]
    fn an_exhausted_pool_names_the_route_that_overlaps_the_container_range() {
        let route = HostRoute { network: "10.0.0.0/8".parse().unwrap(), device: "eth1".to_owned() };
        let reason = pool_exhausted_reason("orca-shop", Some((CONTAINER_CIDR, route)));
        assert!(reason.contains("10.224.0.0/11 overlaps this node's route to 10.0.0.0/8 on eth1"), "{reason}");
        assert!(pool_exhausted_reason("orca-shop", None).contains("default-address-pools"));
    }
}
