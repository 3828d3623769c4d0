//! Identifies a client's project by its source address. Each project has its own network on a node, and containers
//! cannot choose or spoof their address.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_model::id::{Label, ServiceName};
use orca_model::route::{Endpoint, Upstream};
use parking_lot::RwLock;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::docker::Docker;

/// The cache expires because a network may be changed manually.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The minimum interval between refreshes triggered by an unknown address.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// If Docker does not respond within this time, the cached networks are used.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(2);
/// Further reports of forwarded clients are dropped. A client is reported again with its next connection.
const FORWARDED_QUEUE_MAX: usize = 64;

/// The origin of a connection or DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// A container in the network of this project.
    Project { project: Label, network: Ipv4Net },
    /// A process of the node itself, which can reach every container anyway.
    Host,
    /// Any other source. It may not use any service.
    Unknown,
}

impl Caller {
    /// Whether it is a container of this project.
    pub fn is_in(&self, project: &Label) -> bool {
        matches!(self, Caller::Project { project: caller_project, .. } if caller_project == project)
    }

    pub fn may_use(&self, service: &ServiceName, endpoint: &Endpoint) -> bool {
        match self {
            Caller::Project { project, .. } => *project == service.project || endpoint.internal,
            Caller::Host => true,
            Caller::Unknown => false,
        }
    }
}

/// Maps source addresses to projects.
#[derive(Debug)]
pub struct Callers {
    docker: Option<Docker>,
    cache: RwLock<NetworkCache>,
    /// Held during a refresh.
    refresh_lock: tokio::sync::Mutex<()>,
    forwarded_clients: Option<mpsc::Sender<(IpAddr, Caller)>>,
}

#[derive(Debug)]
struct NetworkCache {
    networks: Vec<(Label, Ipv4Net)>,
    /// The time of the last refresh, and the network change count at that time.
    last_refresh: Option<(Instant, u64)>,
}

impl Callers {
    /// `networks` is used until Docker has listed its own.
    pub fn from_docker(docker: Docker, networks: Vec<(Label, Ipv4Net)>) -> Callers {
        Callers { docker: Some(docker), ..Callers::from_networks(networks) }
    }

    /// Creates a mapping for a fixed set of networks.
    pub fn from_networks(networks: Vec<(Label, Ipv4Net)>) -> Callers {
        let cache = RwLock::new(NetworkCache { networks, last_refresh: None });
        Callers { docker: None, cache, refresh_lock: tokio::sync::Mutex::default(), forwarded_clients: None }
    }

    /// Receives the clients whose connections reach the [forwarder](super::forward) in this process. Service discovery
    /// registers them with eBPF, so that their later connections go directly to a replica.
    pub fn subscribe_to_forwarded(&mut self) -> mpsc::Receiver<(IpAddr, Caller)> {
        let (sender, receiver) = mpsc::channel(FORWARDED_QUEUE_MAX);
        self.forwarded_clients = Some(sender);
        receiver
    }

    pub fn report_forwarded(&self, address: IpAddr, caller: Caller) {
        if let Some(forwarded_clients) = &self.forwarded_clients {
            // A full queue must not delay the connection.
            let _ = forwarded_clients.try_send((address, caller));
        }
    }

    /// Identifies the client with this source address. `range` contains the virtual addresses of services. A source in
    /// it is a host process, because the kernel uses the destination of such a connection as its source.
    pub async fn identify(&self, address: IpAddr, range: Ipv4Net) -> Caller {
        let IpAddr::V4(address) = address.to_canonical() else { return Caller::Unknown };
        let is_host = range.contains(&address) || address.is_loopback();
        if let Some(docker) = &self.docker
            && !is_host
            && self.is_out_of_date(address, docker)
        {
            self.refresh(address, docker).await;
        }

        match self.find(address) {
            Some(caller) => caller,
            None if is_host => Caller::Host,
            None => Caller::Unknown,
        }
    }

    /// Whether the client is a replica of the service. The tables may not list one that has only just started.
    pub async fn is_replica_of(&self, client: Ipv4Addr, service: &ServiceName, upstream: &Upstream) -> bool {
        let is_in_tables =
            upstream.replicas().any(|backend| backend.location.address().is_some_and(|address| address.ip() == client));

        match &self.docker {
            Some(docker) => docker.networks().address_owners().is_replica_of(client, service, is_in_tables).await,
            None => is_in_tables,
        }
    }

    fn find(&self, address: Ipv4Addr) -> Option<Caller> {
        let cache = self.cache.read();
        let (project, network) = cache.networks.iter().find(|(_, network)| network.contains(&address))?;
        Some(Caller::Project { project: project.clone(), network: *network })
    }

    fn is_out_of_date(&self, address: Ipv4Addr, docker: &Docker) -> bool {
        let NetworkCache { networks, last_refresh } = &*self.cache.read();
        let Some((refreshed_at, change_count)) = last_refresh else { return true };
        let is_known = networks.iter().any(|(_, network)| network.contains(&address));
        let age_max = if is_known { CACHE_TTL } else { REFRESH_INTERVAL_MIN };

        *change_count != docker.networks().network_changes() || refreshed_at.elapsed() > age_max
    }

    async fn refresh(&self, address: Ipv4Addr, docker: &Docker) {
        let _guard = self.refresh_lock.lock().await;
        // Another task may have refreshed the cache while this one waited for the lock.
        if !self.is_out_of_date(address, docker) {
            return;
        }

        // Read the counter first, so that a change during the refresh triggers another.
        let change_count = docker.networks().network_changes();
        let listed = timeout(DOCKER_TIMEOUT, docker.networks().project_subnets()).await;

        let mut cache = self.cache.write();
        match listed {
            Ok(Ok(networks)) => cache.networks = networks,
            Ok(Err(error)) => tracing::debug!(?error, "cannot list the project networks"),
            Err(_) => tracing::debug!("timed out listing Docker networks"),
        }

        cache.last_refresh = Some((Instant::now(), change_count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::unreachable_docker;

    #[tokio::test]
    async fn containers_are_identified_after_a_restart_although_docker_does_not_respond() {
        let project = Label::new("shop").unwrap();
        let network = "10.224.1.0/24".parse().unwrap();
        let callers = Callers::from_docker(unreachable_docker(), vec![(project.clone(), network)]);
        let range = "10.212.0.0/16".parse().unwrap();
        assert_eq!(callers.identify([10, 224, 1, 5].into(), range).await, Caller::Project { project, network });
        assert_eq!(callers.identify([10, 224, 2, 5].into(), range).await, Caller::Unknown);
    }
}
