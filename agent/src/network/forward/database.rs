//! Decides when to reset a connection that reaches a PostgreSQL primary through the mesh.

use std::future::pending;
use std::sync::Arc;

use orca_cluster::reachability::primary;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::route::Tables;
use tokio::sync::watch;

use super::{Eligible, ForwardTarget};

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

/// Completes when the tunnel returns, if this is a standby's connection, which uses the address of a single replica.
/// Replication would otherwise stay in the mesh after a reboot or a network fault, where every commit depends on Orca's
/// process on both nodes.
pub(super) async fn wait_for_tunnel(mut tables: watch::Receiver<Arc<Tables>>, target: &ForwardTarget) {
    let has_standby = tables.borrow().services.get(&target.service).is_some_and(|upstream| upstream.has_standby);
    let (Eligible::Only(replica), true) = (target.eligible, has_standby) else { return pending().await };
    let has_tunnel = |tables: &Arc<Tables>| {
        let mut replicas = tables.services.get(&target.service).into_iter().flat_map(|upstream| upstream.replicas());
        replicas.any(|backend| backend.replica == replica && backend.overlay_address.is_some())
    };

    // If the connection has failed to use a tunnel that the tables list, the next one would fail too.
    let was_down = tables.wait_for(|tables| !has_tunnel(tables)).await.is_ok();
    let has_returned = was_down && tables.wait_for(has_tunnel).await.is_ok();
    if !has_returned {
        pending::<()>().await;
    }
}
