//! Access control for virtual addresses. A project reaches every port and every replica of its own services. Other clients
//! reach only the declared port of a ready replica.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::symptoms::Observation;
use orca_model::route::Tables;

use super::{Eligible, ForwardTarget, Forwarder};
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

        // Host processes get no full access, because they include Wasm modules with `allow_outbound`.
        let has_full_access = caller.is_in(&service.project) && !upstream.module;
        let undeclared_port = Some(to.port()).filter(|port| Some(*port) != upstream.endpoint.port);
        let (eligible, port) = match replica {
            Some(replica) if has_full_access => (Eligible::Only(replica), Some(to.port())),
            None if has_full_access => (Eligible::Running { port: to.port() }, undeclared_port),
            None if undeclared_port.is_none() => (Eligible::Ready, None),
            Some(_) | None => return None,
        };

        callers.report_forwarded(from.ip(), caller);
        Some(ForwardTarget { service: service.clone(), port, eligible, expects_proxy_header: false, is_relayed: false })
    }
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
