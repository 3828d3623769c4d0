//! Configures and starts the control plane of a server. On an agent, an idle task takes its place.
//!
//! In a handover, a new server process (the successor) takes over the sockets of the running one (the predecessor).

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_client::exit::Failure;
use orca_client::host::{ServerArgs, host_name};
use orca_control::bootstrap::load_pending_info;
use orca_control::{ApiListener, BootstrapInfo, Control};
use orca_model::desired::DesiredState;
use orca_model::id::Label;
use orca_model::spec::Deploy;
use orca_model::time::Timestamp;
use orca_wire::Peer;
use orca_wire::identity::Identity;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::addresses::{advertised_address, api_address, reachable_ip, server_names};
use super::data_dir;
use super::data_dir::unseal_source;
use super::supervisor::{ControlPlaneState, Supervisor, start_failure};

/// Names a file with the root certificates to trust for the ACME server in `acme_directory`.
const ACME_ROOT_VARIABLE: &str = "ORCA_ACME_ROOT";
/// Replaces the default of `min_healthy_secs`, for development and test clusters.
const MIN_HEALTHY_VARIABLE: &str = "ORCA_MIN_HEALTHY_SECS";
/// An earlier release keeps its socket until its last connection is dropped, which takes long on a loaded machine.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The handles to the control plane that the rest of the process uses.
pub struct ControlPlaneHandle {
    /// The identity of this node, updated on each renewal.
    pub identity: watch::Sender<Identity>,
    /// The local address of the control plane; `None` on an agent.
    pub local_address: Option<SocketAddr>,
    pub bootstrap_info: Option<BootstrapInfo>,
    /// The task that runs the control plane.
    pub control: JoinHandle<Result<(), Failure>>,
}

impl ControlPlaneHandle {
    /// Opens the control plane: in the background if there are services to serve meanwhile or other servers to rejoin,
    /// otherwise before returning.
    pub async fn start(
        config: orca_control::Config,
        desired: Option<&DesiredState>,
        state: watch::Sender<ControlPlaneState>,
        stop: &CancellationToken,
    ) -> Result<ControlPlaneHandle, Failure> {
        // A node without replicas of its own still routes requests to those of other nodes.
        let is_serving = desired.is_some_and(|desired| !desired.replicas.is_empty() || has_routes(desired));

        let (listener, opened, bootstrap_info) = match is_serving || orca_control::has_peers(&config.data_dir) {
            true => {
                let bootstrap_info = load_pending_info(&orca_control::Layout::new(&config.data_dir));
                (ApiListener::open(&config).await.map_err(start_failure)?, None, bootstrap_info)
            }
            false => {
                let (mut control, handle) = Control::start(config.clone()).await.map_err(start_failure)?;
                let bootstrap_info = control.take_bootstrap_info();
                (handle.api_listener().clone(), Some((control, handle)), bootstrap_info)
            }
        };

        let quic = listener.quic_address();
        let identity = listener.identities();
        let local_address = Some(SocketAddr::new(reachable_ip(quic.ip()), quic.port()));

        let supervisor = Supervisor { config, listener, state, stop: stop.clone() };
        Ok(ControlPlaneHandle {
            identity,
            local_address,
            bootstrap_info,
            control: orca_task::spawn(supervisor.supervise(opened)),
        })
    }

    /// An agent has no control plane, so its state is always `Open`.
    pub fn for_agent(
        identity: Identity,
        state: &watch::Sender<ControlPlaneState>,
        stop: &CancellationToken,
    ) -> ControlPlaneHandle {
        state.send_replace(ControlPlaneState::Open);

        let stopped = stop.clone().cancelled_owned();
        let control = orca_task::spawn(async move {
            stopped.await;
            Ok(())
        });

        ControlPlaneHandle {
            identity: watch::Sender::new(identity),
            local_address: None,
            bootstrap_info: None,
            control,
        }
    }
}

fn has_routes(desired: &DesiredState) -> bool {
    desired.tables.services.values().any(|service| !service.backends.is_empty())
}

/// Waits until the predecessor has released the control plane's UDP port, which can be after it has passed on its
/// listeners. If the port stays in use, opening the control plane reports the error.
pub async fn wait_for_port(listen: SocketAddr) {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    while is_in_use(listen) && Instant::now() < deadline {
        sleep(PORT_POLL_INTERVAL).await;
    }
}

fn is_in_use(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// The identity of a machine that joined as an agent.
pub fn agent_identity(data_dir: &Path) -> Option<Identity> {
    // An expired certificate still identifies the node.
    let identity = Identity::load(&orca_control::Layout::new(data_dir).node_dir(), None, Timestamp(0)).ok()?;
    matches!(identity.peer(), Peer::Node { raft: None, .. }).then_some(identity)
}

/// The control plane that these arguments describe.
pub fn control_config(args: &ServerArgs, data_dir: &Path) -> Result<orca_control::Config, Failure> {
    let name = args.name.clone().unwrap_or_else(host_name);
    let listen = data_dir::listen_address(args, data_dir);
    Ok(orca_control::Config {
        data_dir: data_dir.to_owned(),
        listen_quic: listen,
        listen_http: api_address(listen),
        listen_https: Some(listen).filter(|address| !address.ip().to_canonical().is_loopback()),
        cluster_name: Label::new(&name.to_lowercase()).unwrap_or_else(|_| Label::new("orca").expect("a label")),
        node_name: name,
        unseal: unseal_source(args, data_dir)?,
        advertise: args.advertise.clone().unwrap_or_else(|| advertised_address(listen)),
        names: server_names(args, listen),
        acme_root: std::env::var_os(ACME_ROOT_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from),
        acme_check_address: None,
        reconnect_wait: orca_control::RECONNECT_WAIT,
        default_min_healthy: default_min_healthy()?,
        // The binary of this process, even if the file on disk has been replaced.
        reader_process: orca_control::reader::ReaderProcess::Child(PathBuf::from("/proc/self/exe")),
        process_id: orca_control::config::new_process_id(),
    })
}

fn default_min_healthy() -> Result<Duration, Failure> {
    let Some(value) = std::env::var_os(MIN_HEALTHY_VARIABLE).filter(|value| !value.is_empty()) else {
        return Ok(Deploy::MIN_HEALTHY);
    };

    let text = value.to_string_lossy();
    let seconds: u16 = text.parse().map_err(|error| {
        Failure::invalid_input(format!("{MIN_HEALTHY_VARIABLE} has the invalid value `{text}`: {error}"))
            .with_fix("set it to a whole number of seconds, such as 5, or unset it")
    })?;

    Ok(Duration::from_secs(seconds.into()))
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_successor_waits_a_limited_time_for_the_port_of_its_predecessor() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        timeout(PORT_RELEASE_TIMEOUT * 2, wait_for_port(address)).await.expect("the wait is limited");

        let mut waiting = std::pin::pin!(wait_for_port(address));
        assert!(timeout(PORT_RELEASE_TIMEOUT / 4, &mut waiting).await.is_err(), "the port is still in use");
        drop(socket);
        timeout(PORT_RELEASE_TIMEOUT / 4, waiting).await.expect("the port is free");
    }
}
