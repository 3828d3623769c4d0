//! The backend entry that the workers' routing tables and the shared service table have in common, and the rules by which
//! it takes part in load balancing.
//!
//! The tables differ in how they own replica state: a worker uses `Rc` and no lock, the shared table `Arc` and a mutex.
//! The entry is generic over that handle, `R`, so the request path has no dynamic dispatch.

use std::io;

use orca_model::id::{ReplicaId, Revision};
use orca_model::route;
use orca_model::route::Upstream;
use orca_model::spec::Protocol;

use super::balance::{Candidate, is_local_shortage};
use crate::mesh::RESTARTING;
use crate::proxy::telemetry::metrics::{ReplicaTraffic, TrafficKind};
use crate::proxy::upstream::target::Target;

/// A replica as a backend of one service.
#[derive(Debug, Clone)]
pub struct BackendEntry<R, D> {
    pub replica: R,
    pub revision: Revision,
    pub target: Target,
    /// Not used for a Wasm module on this node.
    pub protocol: Protocol,
    pub weight: u16,
    /// Data that only one kind of table needs.
    pub data: D,
}

/// A handle to the state of a replica that outlives a table.
pub trait ReplicaHandle {
    fn id(&self) -> ReplicaId;

    fn is_ejected(&self, now: u64) -> bool;

    fn replica_traffic(&self) -> &ReplicaTraffic;
}

impl<R: ReplicaHandle, D> BackendEntry<R, D> {
    pub fn new(upstream: &Upstream, backend: &route::Backend, replica: R, data: D) -> Self {
        // A node serves its modules to other nodes over HTTP/1.1.
        let protocol = if upstream.module { Protocol::Http1 } else { backend.protocol };
        let revision = backend.revision;
        let target = Target::for_backend(backend);
        let weight = backend.weight;
        BackendEntry { replica, revision, target, protocol, weight, data }
    }

    pub fn is_available(&self, now: u64, avoid: &[ReplicaId]) -> bool {
        !self.replica.is_ejected(now) && !avoid.contains(&self.replica.id())
    }

    /// The input to load balancing for this kind of traffic.
    pub fn candidate(&self, traffic_kind: TrafficKind, available: bool) -> Candidate {
        let load = match traffic_kind {
            TrafficKind::Request | TrafficKind::Upgraded => self.replica.replica_traffic().load(),
            TrafficKind::Connection | TrafficKind::Flow => self.replica.replica_traffic().l4_load(),
        };
        let is_remote = self.target.node().is_some();
        Candidate { weight: self.weight, load, available, revision: self.revision, is_remote }
    }
}

/// Whether a connection error counts towards ejection. A local resource shortage and a restarting node do not.
pub fn is_replica_failure(error: &io::Error) -> bool {
    !is_local_shortage(error) && error.kind() != RESTARTING
}
