//! Decides when to reset a connection that reaches a PostgreSQL primary through this process.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::reachability::primary;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::route::Tables;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Eligible, ForwardTarget, Ingress};

/// How long the tables of the forwarder and the kernel may lag behind those of the data plane.
const TABLES_DELAY_MAX: Duration = Duration::from_secs(1);

/// Completes when a standby has replaced this replica.
pub(super) async fn wait_for_new_primary(
    mut tables: watch::Receiver<Arc<Tables>>,
    service: &ServiceName,
    replica: ReplicaId,
) {
    // A database may get its standby while the connection is open. Other connections are not woken by new tables.
    let is_database =
        tables.borrow().services.get(service).is_some_and(|upstream| upstream.is_pinned || upstream.has_standby);
    // The data plane selects from newer tables than these, which may still list the replica's predecessor.
    let mut was_listed = false;

    if is_database {
        loop {
            let upstream = tables.borrow_and_update().services.get(service).cloned();
            if let Some(upstream) = upstream {
                was_listed |= upstream.backends.iter().any(|backend| backend.replica == replica);
                if was_listed && primary::is_replaced(&upstream, replica) {
                    return;
                }
            }
            if tables.changed().await.is_err() {
                break;
            }
        }
    }

    pending().await
}

/// Detects that a standby's connection, which uses the address of a single replica, could now bypass this process.
/// Replication would otherwise stay here after a reboot or a network fault, and every commit would depend on the process.
pub(super) struct TunnelWatch {
    tables: watch::Receiver<Arc<Tables>>,
    /// `None` for any other connection.
    primary: Option<(ServiceName, ReplicaId)>,
    /// If a connection has failed to use a tunnel that the tables list, the next one would fail too.
    was_down: bool,
}

impl TunnelWatch {
    /// Must be called before the connection waits for its replica, because the tunnel may return meanwhile.
    pub(super) fn start(tables: watch::Receiver<Arc<Tables>>, target: &ForwardTarget) -> TunnelWatch {
        let current = Arc::clone(&tables.borrow());
        let has_standby = current.services.get(&target.service).is_some_and(|upstream| upstream.has_standby);
        let primary = match target.eligible {
            Eligible::Only(replica) if has_standby => Some((target.service.clone(), replica)),
            Eligible::Only(_) | Eligible::Ready | Eligible::Running { .. } => None,
        };

        let was_down = primary.as_ref().is_some_and(|primary| !has_tunnel(&current, primary));
        TunnelWatch { tables, primary, was_down }
    }

    /// Whether the tunnel has returned since the start. For a connection that has just been opened through it.
    pub(super) async fn has_returned(&mut self) -> bool {
        self.was_down && timeout(TABLES_DELAY_MAX, self.wait_for_return()).await.is_ok()
    }

    /// Whether the client is a standby that has resolved its primary just before the tunnel returned, and would now
    /// receive the primary's own address. Other clients may never resolve a name again.
    pub(super) async fn has_outdated_address(&self, ingress: &Ingress, client: IpAddr) -> bool {
        let (Some(primary @ (service, _)), Ingress::Name(callers), IpAddr::V4(client)) =
            (&self.primary, ingress, client.to_canonical())
        else {
            return false;
        };
        let tables = Arc::clone(&self.tables.borrow());
        let Some(upstream) = tables.services.get(service) else { return false };

        let routed_subnet = tables.overlay.as_ref().and_then(|overlay| overlay.subnet(&service.project));
        has_tunnel(&tables, primary)
            && routed_subnet.is_some_and(|subnet| subnet.contains(&client))
            && callers.is_replica_of(client, service, upstream).await
    }

    pub(super) async fn wait_for_return(&mut self) {
        if let Some(primary) = &self.primary
            && (self.was_down || self.tables.wait_for(|tables| !has_tunnel(tables, primary)).await.is_ok())
            && self.tables.wait_for(|tables| has_tunnel(tables, primary)).await.is_ok()
        {
            return;
        }
        pending().await
    }
}

fn has_tunnel(tables: &Tables, (service, replica): &(ServiceName, ReplicaId)) -> bool {
    let mut replicas = tables.services.get(service).into_iter().flat_map(|upstream| upstream.replicas());
    replicas.any(|backend| backend.replica == *replica && backend.overlay_address.is_some())
}
