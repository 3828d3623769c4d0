//! Access control for virtual addresses. A project reaches every port and every replica of its own services. Other
//! clients reach only a ready replica, at the *declared port*, which is the one in the service's configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use orca_dataplane::Services;
use orca_dataplane::symptoms::Observation;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::route::{Tables, Upstream};
use orca_wasm::{ConnectionHandler, ServicePorts};
use tokio::sync::watch;

use super::{Eligible, ForwardTarget, ForwardedConnections, Forwarder, Ingress};
use crate::network::callers::{Caller, Callers};
use crate::network::replica_addresses;

impl Forwarder {
    /// The target of a connection to a virtual address; `None` if the client is not allowed.
    pub(super) async fn admit_by_name(
        &self,
        callers: &Callers,
        tables: &Tables,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Option<ForwardTarget> {
        let IpAddr::V4(destination) = to.ip() else { return None };
        let (service, replica) = owner(tables, destination)?;
        let upstream = tables.services.get(service)?;

        let caller = callers.identify(from.ip(), tables.service_cidr?).await;
        if !caller.may_use(service, &upstream.endpoint) {
            if let Caller::Project { project, .. } = caller {
                self.services.observe(Observation::Denied { caller: project, target: service.clone() });
            }
            return None;
        }

        let is_own_project = caller.is_in(&service.project);
        let target = select_target(service, upstream, replica, to.port(), is_own_project, Some(from.ip()))?;
        callers.report_forwarded(from.ip(), caller);
        Some(target)
    }

    /// A forwarder for the connections that Wasm modules open to services. It has no listener. Its connections end with
    /// their module instances, so they need not outlive this process.
    pub fn for_modules(services: Services, tables: watch::Receiver<Arc<Tables>>) -> Forwarder {
        let ingress = Ingress::Name(Arc::new(Callers::from_networks(Vec::new())));
        Forwarder {
            ingress,
            services,
            tables,
            forwarded: ForwardedConnections::default(),
            assigned_count: Arc::default(),
        }
    }
}

/// A module has the access of a container in its project.
impl ServicePorts for Forwarder {
    fn admit(&self, project: &Label, service: &ServiceName, port: u16) -> Option<ConnectionHandler> {
        let tables = Arc::clone(&self.tables.borrow());
        let is_own_project = service.project == *project;
        let upstream = tables.services.get(service).filter(|upstream| is_own_project || upstream.endpoint.internal)?;
        let target = select_target(service, upstream, None, port, is_own_project, None)?;
        let forwarder = self.clone();

        Some(Box::new(move |caller| {
            if let (Ok(from), Ok(to)) = (caller.peer_addr(), caller.local_addr()) {
                let unassigned = forwarder.forwarded.unassigned.token();
                orca_task::spawn(forwarder.forward_to(target, caller, (from, to), unassigned));
            }
        }))
    }
}

/// The target of a client that may use the service; `None` if it may not use this port or replica. `replica` is set if
/// the client has connected to the virtual address of a single replica. `client` is its address, unless it is a module.
fn select_target(
    service: &ServiceName,
    upstream: &Upstream,
    replica: Option<ReplicaId>,
    port: u16,
    is_own_project: bool,
    client: Option<IpAddr>,
) -> Option<ForwardTarget> {
    // A service that is a Wasm module has only its declared port, even for its own project.
    let has_full_access = is_own_project && !upstream.module;
    let undeclared_port = Some(port).filter(|port| Some(*port) != upstream.endpoint.port);
    // An unready replica of a service with a standby may not be the primary, so every client waits for a ready one.
    let client = client.filter(|_| !upstream.has_standby);
    let (eligible, port) = match replica {
        Some(replica) if has_full_access => (Eligible::Only(replica), Some(port)),
        None if has_full_access => (Eligible::Running { port, client }, undeclared_port),
        None if undeclared_port.is_none() => (Eligible::Ready, None),
        Some(_) | None => return None,
    };

    Some(ForwardTarget { service: service.clone(), port, eligible, expects_proxy_header: false, is_relayed: false })
}

/// The service that has a virtual address, and the replica if the address is that of a single replica.
fn owner(tables: &Tables, address: Ipv4Addr) -> Option<(&ServiceName, Option<ReplicaId>)> {
    let service = tables.services.iter().find(|(_, upstream)| upstream.endpoint.address == Some(address));
    if let Some((service, _)) = service {
        return Some((service, None));
    }

    let (service, replica) = replica_addresses::assign(tables).remove(&address)?;
    Some((service, Some(replica)))
}
