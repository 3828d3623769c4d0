//! The lifecycle of a control node: start-up, serving, and shutdown. [`background`] lists its background tasks.

mod accept;
mod background;
pub mod peer_requests;
pub mod rejoin;
mod renewal;
mod start;
mod unseal;

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use orca_model::id::ClusterId;
use orca_model::state::State;
use orca_task::BoxFuture;
use orca_wire::Listener;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::CLONE_MARKER;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use self::accept::accept;
use self::background::TaskInputs;
use crate::bootstrap::BootstrapInfo;
use crate::core::Core;
use crate::error::RunError;
use crate::http;
use crate::leader::{LeaderDriver, Overview};
use crate::listener::ApiListener;
use crate::raft::Fatal;
use crate::session::AgentServer;

/// How long in-flight requests may take to finish when the control plane stops. A request whose write has failed gets
/// its response immediately.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long notifying connections of the shutdown may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A control node that listens and is ready to [`run`](Control::run).
#[derive(Debug)]
pub struct Control {
    core: Arc<Core>,
    driver: LeaderDriver,
    task_inputs: TaskInputs,
    agent_server: AgentServer,
    api_listener: ApiListener,
    listener: OwnedMutexGuard<Listener>,
    bootstrap_info: Option<BootstrapInfo>,
    stop: CancellationToken,
}

/// A handle to a running control node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    core: Arc<Core>,
    api_listener: ApiListener,
    stop: CancellationToken,
}

impl Control {
    /// The information to display once, if this start bootstrapped the cluster or an earlier start did not display it.
    pub fn take_bootstrap_info(&mut self) -> Option<BootstrapInfo> {
        self.bootstrap_info.take()
    }

    /// Runs until [`Handle::shutdown`], then transfers leadership and closes. If Raft fails first, the ports stay open
    /// and another control plane can be [opened](Control::open) on them.
    pub fn run(self) -> BoxFuture<'static, Result<(), RunError>> {
        Box::pin(self.run_until_stopped())
    }

    async fn run_until_stopped(self) -> Result<(), RunError> {
        let Control { core, driver, task_inputs, agent_server, api_listener, mut listener, bootstrap_info: _, stop } =
            self;

        let clone_marker = task_inputs.layout.node_dir().join(CLONE_MARKER);
        let raft = core.raft.clone();
        let (stop_sender, stop_reason) = watch::channel(None);
        let mut connections =
            std::pin::pin!(accept(core.clone(), agent_server, &mut listener, stop_reason.clone()).fuse());
        let mut http = std::pin::pin!(http::serve(http::router(core.clone()), api_listener.http(), stop_reason).fuse());

        let result = tokio::select! {
            () = stop.cancelled() => Ok(()),
            fatal = raft.fatal() => Err(fatal.into()),
            // The driver exits when Raft has stopped, and Raft has the cause.
            () = driver.run() => Err(raft.fatal().await.into()),
            // No shutdown was requested, so these can exit only if their ports have failed.
            () = &mut connections => Err(RunError::Endpoint(api_listener.quic_address())),
            () = &mut http => Err(RunError::Endpoint(api_listener.http_address())),
            () = wait_for_clone_marker(clone_marker) => Err(RunError::Cloned),
            never = background::run(&core, &api_listener, task_inputs) => match never {},
        };

        let reason = match &result {
            Ok(()) => "the control node is stopping".to_owned(),
            Err(error) => {
                let error = error_chain(error);
                error!(error, "the control node cannot continue");
                error
            }
        };
        api_listener.set_unavailable(reason.clone());

        if !matches!(result, Err(RunError::Endpoint(_))) {
            // Every accepted request gets a result or an error.
            core.in_flight_requests.close();
            let drained = async {
                tokio::select! {
                    () = core.in_flight_requests.wait() => {}
                    ((), ()) = async { tokio::join!(&mut connections, &mut http) } => {}
                }
            };
            if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
                debug!("some requests were aborted at shutdown");
            }

            if result.is_ok() {
                tokio::select! {
                    () = Box::pin(crate::work::release(&core)) => {}
                    ((), ()) = async { tokio::join!(&mut connections, &mut http) } => {}
                }

                // Leadership is transferred while the connections to the other servers are open. Otherwise they would
                // wait for an election timeout.
                tokio::select! {
                    transferred = raft.transfer_leader() => debug!(?transferred, "leadership transfer requested"),
                    ((), ()) = async { tokio::join!(&mut connections, &mut http) } => {}
                }
            }

            stop_sender.send_replace(Some(reason));
            if timeout(CLOSE_TIMEOUT, async { tokio::join!(connections, http) }).await.is_err() {
                debug!("some connections were not closed cleanly");
            }
        }

        if result.is_ok() {
            api_listener.close().await;
        }
        raft.shutdown().await;
        result
    }
}

impl Handle {
    /// The state as applied here.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.core.raft.watch()
    }

    /// The overview, updated after every decision while this node leads.
    pub fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.core.overview.clone()
    }

    pub fn cluster(&self) -> ClusterId {
        self.core.identity.cluster
    }

    /// The ports, which stay open when the control plane fails.
    pub fn api_listener(&self) -> &ApiListener {
        &self.api_listener
    }

    pub fn quic_address(&self) -> SocketAddr {
        self.api_listener.quic_address()
    }

    pub fn http_address(&self) -> SocketAddr {
        self.api_listener.http_address()
    }

    /// Resolves when Raft has stopped permanently.
    pub fn fatal(&self) -> impl Future<Output = Fatal> + Send + 'static {
        self.core.raft.fatal()
    }

    /// Causes [`Control::run`] to return.
    pub fn shutdown(&self) {
        self.stop.cancel();
    }
}

/// Completes when the agent of this process has learned that the machine is a clone, which must not vote or lead.
async fn wait_for_clone_marker(marker: PathBuf) {
    while !tokio::fs::try_exists(&marker).await.unwrap_or(false) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
