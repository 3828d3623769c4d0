//! The main loop of a worker. It accepts connections and executes commands until it is shut down and its last
//! connection has closed.

mod backlog;

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use orca_model::id::ServiceName;
use orca_model::route::Tables;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{sleep, timeout};

use self::backlog::{Backlog, accept_batch};
use super::client_limit::ConnectionLimit;
use super::connection::Connection;
use super::proxy_protocol;
use super::serve::{self, Scheme};
use super::worker::{Phase, Worker, WorkerConfig};
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::middleware::rules::Rules;
use crate::proxy::telemetry::metrics::RequestSource;
use crate::proxy::tls::certificate::Certificates;
use crate::proxy::transport::kernel_buffers::limit_unsent_output;
use crate::proxy::transport::ring::Ring;
use crate::proxy::transport::tcp::TcpSocket;

/// How often deadlines are checked. They are seconds long, so this is precise enough and avoids individual timers.
const TICK: Duration = Duration::from_millis(100);
/// A worker without client connections has no deadlines. It only closes unused connections to replicas.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// The pause after a failed accept, so that file descriptors, the most likely cause, can be freed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Bounds the loop over queued connections if new ones keep arriving. It exceeds a listener's backlog.
const QUEUED_MAX: usize = 16_384;

/// A command sent to a worker.
#[derive(Debug)]
pub enum WorkerCommand {
    Apply {
        tables: Arc<Tables>,
        certificates: Option<Arc<Certificates>>,
        rules: Arc<HashMap<ServiceName, Arc<Rules>>>,
        done: oneshot::Sender<()>,
    },
    /// Serve a connection that another service has opened to the DNS name of `called_service`. The sender is dropped
    /// without a message if it is declined.
    Adopt { stream: std::net::TcpStream, called_service: Box<ServiceName>, adopted: oneshot::Sender<()> },
    /// Disable keep-alive. The sender is dropped when the idle connections are closed.
    EndKeepAlive { done: oneshot::Sender<()> },
    /// Disable keep-alive, or enable it again.
    SuspendKeepAlive { is_suspended: bool, done: oneshot::Sender<()> },
    /// Stop accepting, finish open requests, and abort any that remain after the grace period. The sender is dropped
    /// when done.
    Shutdown { grace: Duration, done: oneshot::Sender<()> },
}

/// The listening sockets of a worker.
#[derive(Debug)]
pub struct WorkerListeners {
    pub listeners: Vec<(TcpListener, Scheme)>,
    /// Held while the worker accepts connections.
    pub request_source: RequestSource,
    pub limit: Arc<ConnectionLimit>,
}

/// The main function of a worker's thread.
pub async fn run(
    config: WorkerConfig,
    ring: Option<Ring>,
    worker_listeners: WorkerListeners,
    mut commands: mpsc::UnboundedReceiver<WorkerCommand>,
) {
    let worker = Rc::new(Worker::new(config));
    let WorkerListeners { mut listeners, request_source, limit } = worker_listeners;

    let mut accept_tasks = Vec::with_capacity(listeners.len());
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (grace, mut shutdown_waiters) = loop {
        tokio::select! {
            biased;
            command = commands.recv() => match command {
                Some(WorkerCommand::Apply { tables, certificates, rules, done }) => {
                    worker.apply(&tables, certificates, &rules);
                    // Accept only once there are tables: waiting is better than a 404.
                    let accept = |(listener, scheme)| {
                        spawn_local(accept(Rc::clone(&worker), listener, scheme, Arc::clone(&limit)))
                    };
                    accept_tasks.extend(listeners.drain(..).map(accept));
                    // The caller may have given up waiting.
                    let _ = done.send(());
                }
                Some(WorkerCommand::Adopt { stream, called_service, adopted }) => {
                    if adopt(&worker, stream, called_service).is_some() {
                        // The caller may have given up waiting.
                        let _ = adopted.send(());
                    }
                }
                Some(WorkerCommand::EndKeepAlive { done }) => {
                    worker.enter(Phase::LastRequests);
                    spawn_local(wait_for_idle(Rc::clone(&worker), done));
                }
                Some(WorkerCommand::SuspendKeepAlive { is_suspended, done }) => {
                    worker.suspend_keep_alive(is_suspended);
                    drop(done);
                }
                Some(WorkerCommand::Shutdown { grace, done }) => break (grace, vec![done]),
                // All handles were dropped, so a graceful shutdown is unnecessary.
                None => break (Duration::ZERO, Vec::new()),
            },
            () = worker.wait_for_resume() => ticks.reset(),
            _ = ticks.tick() => {
                tick(&worker, ring.as_ref());
                if worker.try_idle() {
                    ticks.reset_after(IDLE_TICK);
                }
            }
        }
    };

    worker.enter(Phase::Closing);
    ticks.reset();

    for task in accept_tasks {
        // The task exits because the phase has changed. The runtime has already reported any panic.
        let _ = task.await;
    }

    drop(request_source);

    let deadline = sleep(grace);
    tokio::pin!(deadline);

    while worker.has_open() || !worker.is_aborting() && ring.as_ref().is_some_and(Ring::has_unsent_output) {
        tokio::select! {
            biased;
            () = &mut deadline, if !worker.is_aborting() => worker.enter(Phase::Aborting),
            () = worker.wait_for_connection_close() => {}
            Some(command) = commands.recv() => match command {
                WorkerCommand::Apply { tables, certificates, rules, .. } => worker.apply(&tables, certificates, &rules),
                WorkerCommand::Adopt { .. }
                | WorkerCommand::EndKeepAlive { .. }
                | WorkerCommand::SuspendKeepAlive { .. } => {}
                WorkerCommand::Shutdown { grace, done } => {
                    let earliest = deadline.deadline().min(sleep(grace).deadline());
                    deadline.as_mut().reset(earliest);
                    shutdown_waiters.push(done);
                }
            },
            _ = ticks.tick() => tick(&worker, ring.as_ref()),
        }
    }

    worker.disconnect();
    worker.flush_request_log();
    drop(ring);
    // Done first, so that the counters are final when the caller is notified of the exit.
    commands.close();
    drop(shutdown_waiters);
}

fn tick(worker: &Worker, ring: Option<&Ring>) {
    // After a stall, a connection whose request is still in the ring would be closed as idle.
    if let Some(ring) = ring {
        ring.flush();
    }
    worker.flush_request_log();
    if worker.tick() {
        serve::h2::end_idle_tasks();
    }
}

/// Drops `done` when the connections that are idle now have been closed.
async fn wait_for_idle(worker: Rc<Worker>, done: oneshot::Sender<()>) {
    let started_at = worker.now();
    // Connections that remain after the deadline are busy or new.
    while worker.has_open() && !worker.is_closing_idle(started_at, started_at) {
        // After a timeout, the deadline is checked again.
        let _ = timeout(TICK, worker.wait_for_connection_close()).await;
    }
    drop(done);
}

async fn accept(worker: Rc<Worker>, listener: TcpListener, scheme: Scheme, limit: Arc<ConnectionLimit>) {
    // Later connections inherit the option. It is set here, because the listener may come from an earlier release.
    if let Err(error) = SockRef::from(&listener).set_tcp_nodelay(true) {
        tracing::warn!(%error, "failed to set TCP_NODELAY on a listening socket; responses may be delayed");
    }
    limit_unsent_output(&listener);

    // Connections that waited for a restart arrived over a longer time, and would exceed the limit all at once.
    admit_queued(&worker, &listener, scheme);

    let port = listener.local_addr().ok().map(|address| address.port());
    // SAFETY: a `TcpListener` keeps its descriptor open and unchanged.
    let listener = match unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) } {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "failed to register a listening socket");
            return;
        }
    };

    let closing = worker.wait_for_closing();
    tokio::pin!(closing);

    while worker.is_accepting() {
        let ready = tokio::select! {
            biased;
            () = &mut closing => break,
            ready = listener.readable() => ready,
        };
        // It fails only if the runtime is shutting down.
        let Ok(mut ready) = ready else { break };

        let accepted = accept_batch(listener.get_ref(), |stream, peer| match limit.admits(port, peer.ip()) {
            true => admit(&worker, stream, peer, scheme),
            false => reject(stream),
        });

        match accepted {
            Ok(Backlog::Drained) => ready.clear_ready(),
            Ok(Backlog::Remaining) => yield_now().await,
            Err(error) => {
                worker.record_socket_error(&error);
                tracing::warn!(%error, "failed to accept a connection; the process may need more file \
                                        descriptors");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    // Serve connections that have completed the TCP handshake; closing the listener would reset them.
    admit_queued(&worker, listener.get_ref(), scheme);
}

/// Serves the connections in the backlog of a non-blocking listener.
fn admit_queued(worker: &Rc<Worker>, listener: &TcpListener, scheme: Scheme) {
    for (stream, peer) in std::iter::from_fn(|| listener.accept().ok()).take(QUEUED_MAX) {
        // It may have been queued before the listener had its options.
        limit_unsent_output(&stream);
        let configured = stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true));
        if let Ok(stream) = configured.and_then(|()| TcpSocket::from_std(stream)) {
            admit(worker, stream, peer, scheme);
        }
    }
}

/// A reset, unlike a close, leaves no state behind.
fn reject(stream: TcpSocket) {
    // On failure the connection is closed normally.
    let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
}

fn admit(worker: &Rc<Worker>, stream: TcpSocket, peer: SocketAddr, scheme: Scheme) {
    if worker.table().ingress.settings.accepts_proxy_header(peer.ip().to_canonical()) {
        admit_proxied(worker, stream, peer, scheme);
    } else {
        admit_client(worker, stream, peer, scheme, false);
    }
}

/// Reads the PROXY header. The connection counts against the load balancer until then, and against its client afterwards.
fn admit_proxied(worker: &Rc<Worker>, stream: TcpSocket, peer: SocketAddr, scheme: Scheme) {
    worker.resume();
    let Some(permit) = worker.admit(peer) else { return reject(stream) };

    let Ok(mut stream) = stream.into_tokio() else { return };

    let guards = (worker.shutdown_guard(), worker.metrics.request_source());
    let time_max = worker.table().ingress.settings.header_timeout.unwrap_or(worker.limits.head_time_max);
    let worker = Rc::clone(worker);
    spawn_local(async move {
        let client = tokio::select! {
            biased;
            () = worker.wait_for_abort() => return,
            client = proxy_protocol::read_client(&mut stream, time_max) => client,
        };

        drop(permit);
        match client.and_then(|client| Ok((client, TcpSocket::from_tokio(stream)?))) {
            Ok((client, stream)) => {
                admit_client(&worker, stream, client.address.unwrap_or(peer), scheme, client.uses_tls)
            }
            Err(error) => {
                if error.kind() == io::ErrorKind::InvalidData {
                    worker.metrics.record_refusal("bad_proxy_header");
                }
                tracing::debug!(%peer, %error, "failed to read a PROXY header");
            }
        }

        drop(guards);
    });
}

fn admit_client(worker: &Rc<Worker>, stream: TcpSocket, peer: SocketAddr, scheme: Scheme, is_tls_offloaded: bool) {
    worker.resume();
    if worker.bans.is_banned(peer.ip()) {
        worker.metrics.record_refusal(Refusal::Banned.reason());
        return reject(stream);
    }

    let Some(permit) = worker.admit(peer) else { return reject(stream) };
    let mut connection = Connection::new(Rc::clone(worker), peer, permit);
    connection.is_tls_offloaded = is_tls_offloaded;
    spawn(connection, stream, scheme);
}

/// `None` if the connection is declined. Nothing has been read from it then.
fn adopt(worker: &Rc<Worker>, stream: std::net::TcpStream, called_service: Box<ServiceName>) -> Option<()> {
    worker.resume();
    let peer = stream.peer_addr().ok().filter(|_| !worker.is_closing())?;
    let permit = worker.admission.admit(peer.ip().to_canonical()).ok()?;
    stream.set_nodelay(true).ok()?;
    limit_unsent_output(&stream);
    let stream = TcpSocket::from_std(stream).ok()?;
    let mut connection = Connection::new(Rc::clone(worker), peer, permit);
    connection.called_service = Some(called_service);
    spawn(connection, stream, Scheme::Http);
    Some(())
}

fn spawn(connection: Connection, stream: TcpSocket, scheme: Scheme) {
    let request_source = connection.worker.metrics.request_source();
    // A client sends its request right after the last packet of the TCP handshake.
    stream.expect_input();
    spawn_local(serve::serve(connection, stream, scheme, request_source));
}
