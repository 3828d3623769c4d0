//! The server process: the control plane, the agent and the proxy of one node.
//!
//! This module holds the main loop. A [`Server`] runs until it receives a signal, a successor requests a handover, or a
//! component fails permanently. Start-up, handover and shutdown each have their own module.
//!
//! In a handover, a new server process (the successor) takes over the sockets of the running one (the predecessor). The
//! mesh is the userspace transport that carries service traffic between nodes.
//!
//! A stopping process keeps accepting until its requests have finished. Only then does it stop the control plane and close
//! idle connections, because those requests may need service names and the mesh.

mod addresses;
pub(crate) mod bootstrap;
mod control_plane;
pub mod data_dir;
pub mod handover;
pub mod isolation;
mod limits;
mod listeners;
pub(crate) mod logs;
mod machine_shutdown;
mod memory;
pub(crate) mod rejoin;
pub mod reload;
mod runtime;
mod sealing;
mod shutdown;
mod startup;
mod succession;
mod supervisor;
pub(crate) mod systemd;

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use orca_agent::{Agent, Mesh};
use orca_client::exit::{Exit, Failure};
use orca_client::host::ServerArgs;
use orca_client::output::Output;
use orca_client::signals::Signals;
use orca_control::BootstrapInfo;
use orca_dataplane::DataPlane;
use orca_model::report::traffic::HandoverCounters;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{Level, info, warn};

pub use self::addresses::{advertised_address, reachable_ip, source_address_for};
pub use self::bootstrap::show_bootstrap_info;
pub use self::control_plane::{agent_identity, control_config};
use self::handover::{HandoverListener, PredecessorProcess, Successor};
use self::runtime::BackgroundRuntime;
pub use self::runtime::block_on;
use self::supervisor::{ControlPlaneState, wait_for_open_attempt};

/// A running server. [`stop`](Server::stop) shuts it down gracefully; dropping it does not.
pub struct Server {
    pub proxy_addresses: Vec<SocketAddr>,
    pub data_dir: PathBuf,
    /// The bootstrap credentials, until they have been shown to the operator once.
    pub bootstrap_info: Option<BootstrapInfo>,
    /// The local address of the control plane, if this node has one.
    control_address: Option<SocketAddr>,
    dataplane: DataPlane,
    mesh: Arc<Mesh>,
    agent: Agent,
    /// The task that runs the control plane.
    control: JoinHandle<Result<(), Failure>>,
    control_state: watch::Receiver<ControlPlaneState>,
    /// Stops the control plane.
    control_stop: CancellationToken,
    /// The traffic counts of the predecessor, after a handover.
    predecessor_counters: Option<watch::Receiver<HandoverCounters>>,
    /// The predecessor, which may still be draining.
    predecessor: Option<PredecessorProcess>,
    /// The exclusive lock on the data directory.
    lock: File,
    /// The runtime of Wasm modules, which must outlive the agent.
    _modules: BackgroundRuntime,
}

/// Why a server stops.
enum StopReason {
    Signal,
    Handover(Successor),
    /// A component has failed permanently.
    Failure(Failure),
}

pub fn run(args: &ServerArgs, output: &Output) -> Result<ExitCode, Failure> {
    memory::set_allocator_thresholds();
    logs::init(args.log_format, Level::INFO);
    block_on(async {
        let mut server = Box::pin(Server::start(args)).await?;
        if let Some(bootstrap_info) = server.bootstrap_info.take() {
            show_bootstrap_info(&server, &bootstrap_info, output);
        }

        for address in server.proxy_addresses.iter().filter(|_| !data_dir::is_witness(&server.data_dir)) {
            info!(%address, "proxy is listening");
        }
        for address in server.dataplane.secure_addresses() {
            info!(%address, "proxy is listening for HTTPS");
        }

        listeners::store(&server.dataplane);
        shutdown::report_previous_shutdown(&server.data_dir);
        // A reload detects from the new socket that this process is serving.
        let listener = HandoverListener::open(&server.data_dir);
        if let Err(error) = &listener {
            warn!(%error, "`orca server --take-over` will not find this server; running services are not affected");
        }
        systemd::notify_ready();

        let handover_request = async {
            match &listener {
                Ok(listener) => listener.accept().await,
                Err(_) => std::future::pending().await,
            }
        };
        let reason = tokio::select! {
            result = server.wait_for_stop() => result.map_or_else(StopReason::Failure, |()| StopReason::Signal),
            request = handover_request => match request {
                Ok(successor) => StopReason::Handover(successor),
                Err(error) => StopReason::Failure(general_failure(&error)),
            },
        };

        match (reason, listener) {
            (StopReason::Handover(successor), Ok(listener)) => {
                server.agent.announce_restart(true).await;
                server.hand_over(listener, successor).await;
            }
            (StopReason::Failure(failure), _) => {
                systemd::notify_stopping();
                server.stop().await;
                return Err(failure);
            }
            // Without a listener, no handover is requested.
            (StopReason::Signal | StopReason::Handover(_), _) => {
                machine_shutdown::stop_replicas_if_due(&server.agent).await;
                server.agent.announce_restart(false).await;
                systemd::notify_stopping();
                server.stop().await;
            }
        }

        Ok(Exit::Success.into())
    })
}

impl Server {
    /// Waits until the control plane has opened or failed to open.
    pub async fn wait_for_control_plane(&mut self) -> Result<(), Failure> {
        wait_for_open_attempt(&mut self.control, &mut self.control_state).await?;
        match &*self.control_state.borrow() {
            ControlPlaneState::Failed { reason } => {
                Err(Failure::general("the control plane cannot be opened").with_cause(reason))
            }
            ControlPlaneState::Opening | ControlPlaneState::Open => Ok(()),
        }
    }

    /// Waits for a stop signal or a fatal error.
    pub async fn wait_for_stop(&mut self) -> Result<(), Failure> {
        let mut signals = Signals::install();

        tokio::select! {
            () = signals.recv() => Ok(()),
            result = &mut self.control => result.map_err(|panicked| general_failure(&panicked))?,
            error = self.agent.wait_for_task_exit() => Err(general_failure(&error)),
        }
    }

    /// The local address of the control plane; `None` on an agent.
    pub fn address(&self) -> Option<String> {
        self.control_address.map(|address| address.to_string())
    }
}

/// A failure that has neither a specific exit code nor a hint.
pub fn general_failure(error: &dyn std::error::Error) -> Failure {
    Failure::from_error(Exit::General, error)
}
