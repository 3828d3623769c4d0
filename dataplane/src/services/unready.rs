//! Selects replicas regardless of their readiness, for containers of the same project. Readiness applies to a service's
//! declared port. A replica may need connections on other ports to become ready, for example to elect a leader.
//!
//! A client that is itself an unready replica also reaches the declared port. Otherwise, replicas whose health checks
//! need each other would never become ready.

use std::net::IpAddr;

use orca_model::id::{ReplicaId, ServiceName};

use super::{Backend, LocalTarget, Purpose, SelectedReplica, Selection, Services};
use crate::mesh::Channel;

impl Services {
    /// Selects an unready replica if the service has no ready one. If the connection `needs_readiness`, only the
    /// replicas of a revision without a port qualify.
    pub fn choose_unready(
        &self,
        service: &ServiceName,
        needs_readiness: bool,
        channel: Channel,
    ) -> Option<SelectedReplica> {
        let table = self.0.table.read();
        let service = table.services.get(service).filter(|service| service.backends.is_empty())?;
        let candidates: Vec<&Backend> =
            service.unready.iter().filter(|backend| !needs_readiness || backend.target.is_portless()).collect();

        // Local replicas are not preferred, so that repeated attempts find one that listens.
        let index = usize::from(rand::random::<u16>()).checked_rem(candidates.len())?;
        self.select(&[candidates[index]], Purpose::L4(channel), &[], Selection::Fallback)
    }

    /// Whether the tables list an unready replica at this address on this node. They list neither jobs nor replicas
    /// that are leaving.
    pub fn has_unready_replica_at(&self, address: IpAddr) -> bool {
        let table = self.0.table.read();
        table.local_unready.values().any(|target| match target {
            LocalTarget::Address(local) => local.ip() == address.to_canonical(),
            LocalTarget::Module => false,
        })
    }

    /// Selects this replica of the service, if it is running.
    pub fn choose_replica(
        &self,
        service: &ServiceName,
        replica: ReplicaId,
        channel: Channel,
    ) -> Option<SelectedReplica> {
        let table = self.0.table.read();
        let service = table.services.get(service)?;
        let backend = service.backends.iter().chain(&service.unready).find(|backend| backend.replica.id == replica)?;

        self.select(&[backend], Purpose::L4(channel), &[], Selection::Addressed)
    }

    /// The local target of a connection from another node. An unready replica is reached only at an explicit port.
    pub fn local_target_at(&self, replica: ReplicaId, port: Option<u16>) -> Option<LocalTarget> {
        let table = self.0.table.read();
        let unready = table.local_unready.get(&replica).filter(|_| port.is_some());

        table.local.get(&replica).or(unready).copied()
    }
}

impl SelectedReplica {
    /// Whether it was selected only because its service has no ready replica. It may not be listening yet.
    pub fn is_fallback(&self) -> bool {
        self.selection == Selection::Fallback
    }
}
