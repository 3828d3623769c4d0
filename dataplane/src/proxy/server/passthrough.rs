//! Relays the TLS connections of a service with `tls_passthrough` to a replica, without decrypting them.
//!
//! The rules for client addresses apply to each connection. A connection waits for a replica as long as a request would,
//! and is drained like one to an exposed port. A refused connection is closed, because the proxy cannot send a response.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use orca_model::report::symptoms::Rejection;
use socket2::{SockRef, TcpKeepalive};
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::Connection;
use super::upgrade::relay_opaque;
use super::worker::Worker;
use crate::drain::Stage;
use crate::mesh::{RESTART_WAIT_MAX, RESTARTING};
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::middleware::sticky::Affinity;
use crate::proxy::routing::retry::Attempts;
use crate::proxy::routing::table::{Backend, Service};
use crate::proxy::telemetry::metrics::{InFlightGuard, RequestSource, TrafficKind};
use crate::proxy::transport::tcp::TcpSocket;
use crate::proxy::upstream::stream::{Destination, Stream};

/// The pause between two rounds of attempts, unless new tables arrive earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Detects a client that has disappeared. Idle timeouts are left to the replica, which sees the requests.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// A connection to a replica, which delays its drain until this is dropped.
struct ReplicaConnection {
    stream: Stream,
    in_flight: InFlightGuard,
}

/// Serves a connection until either side closes it.
pub async fn serve(connection: &Connection, client: TcpSocket, service: Rc<Service>, request_source: RequestSource) {
    let worker = &connection.worker;
    let unserved = Arc::clone(&service.unserved);

    let connecting = worker.metrics.activity.begin(Stage::Request);
    let connected = tokio::select! {
        biased;
        () = connection.wait_for_abort() => return,
        connected = admit_and_connect(connection, service) => connected,
    };
    drop(connecting);
    drop(request_source);

    let ReplicaConnection { stream, in_flight } = match connected {
        Ok(replica) => replica,
        Err(rejection) => return unserved.reject(rejection),
    };

    // Without the option, a lost client is noticed only when the replica writes or closes.
    let _ = SockRef::from(&client).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
    let _activity = worker.metrics.activity.begin(Stage::Connection);
    relay_opaque(connection, client, stream).await;
    drop(in_flight);
}

async fn admit_and_connect(connection: &Connection, service: Rc<Service>) -> Result<ReplicaConnection, Rejection> {
    if service.is_in_maintenance {
        return Err(Refusal::Maintenance.rejection());
    }

    let mut affinity = Affinity::Any;
    if let Some(rules) = &service.rules {
        rules.admit(connection.peer, b"/", std::time::Instant::now()).map_err(|refusal| refusal.rejection())?;
        affinity = rules.connection_affinity(connection.peer);
    }

    connect(&connection.worker, service, affinity).await
}

/// Tries replicas in rounds until one accepts the connection or the hold time has passed.
async fn connect(
    worker: &Worker,
    mut service: Rc<Service>,
    affinity: Affinity,
) -> Result<ReplicaConnection, Rejection> {
    let limits = &worker.limits;
    let arrived_at = Instant::now();
    let _demand = service.begin_demand();
    let mut attempts = Attempts::default();
    let mut hold_time = limits.hold_time_max;
    let mut hold_slot = None;

    loop {
        let rejection = match service.choose(worker.now(), worker.random_pair(), attempts.avoided(), affinity) {
            Some(backend) => match connect_to_backend(worker, &service, backend).await {
                Ok(replica) => return Ok(replica),
                Err(error) => {
                    tracing::debug!(replica = %backend.replica.id, %error, "failed to connect to a replica's TLS port");
                    attempts.avoid(backend.replica.id);
                    if error.kind() == RESTARTING {
                        hold_time = hold_time.max(RESTART_WAIT_MAX);
                    }
                    Rejection::ConnectFailed
                }
            },
            None if service.no_backend_reason.may_recover_soon() => Rejection::NoReplica,
            None => return Err(Refusal::NoBackend(service.no_backend_reason).rejection()),
        };

        if attempts.avoided().len() >= service.backends.len().min(Attempts::CONNECTS_MAX) {
            hold_time = hold_time.max(service.hold.unwrap_or_default());
            hold_slot = hold_slot.or_else(|| worker.metrics.hold(0, limits.held_max, limits.held_bytes_max));
            if hold_slot.is_none() || arrived_at.elapsed() >= hold_time {
                return Err(rejection);
            }

            let pause_end = (arrived_at + hold_time).min(Instant::now() + RETRY_INTERVAL);
            // The next round follows in both cases.
            let _ = timeout_at(pause_end, worker.replica_reachable.notified()).await;
            attempts.next_round();
        }

        service = worker.table().current(&service).ok_or(Rejection::NoReplica)?;
    }
}

/// A failure does not count against the replica's health, which describes its HTTP port.
async fn connect_to_backend(worker: &Worker, service: &Service, backend: &Backend) -> io::Result<ReplicaConnection> {
    let replica = &backend.replica;
    let in_flight = replica.replica_traffic.begin_in_flight(TrafficKind::Connection);
    let destination = Destination {
        replica: replica.id,
        target: backend.target,
        port: Some(service.passthrough_port(backend.revision).ok_or(io::ErrorKind::NotFound)?),
        tls: None,
        mesh: Arc::clone(&worker.mesh),
        routed: worker.routed.clone(),
    };

    let (stream, _) = timeout(worker.connect_time_max(), destination.connect()).await??;
    // Newer tables no longer list the replica at this address, so another container may have accepted the connection.
    if replica.target.get() != Some(backend.target) {
        return Err(io::ErrorKind::NotFound.into());
    }

    Ok(ReplicaConnection { stream, in_flight })
}
