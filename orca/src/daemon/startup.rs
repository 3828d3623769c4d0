//! The start-up sequence of a server process.
//!
//! On a node that has run services before, the proxy and the agent start from the local state file and do not need the
//! control plane, which opens concurrently and is retried until it succeeds. The same applies to a server that has peers.
//! On any other node, a control plane that fails to open fails the start, because an operator is likely to be watching.
//!
//! A wrong unseal key (the key that decrypts the cluster's secrets) fails the start in both cases, because only an
//! operator can have put it there. A missing key is retried like other failures, because its mount may be late.
//!
//! In a handover, a new server process (the successor) takes over the sockets of the running one (the predecessor). The
//! mesh is the userspace transport that carries service traffic between nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use orca_agent::docker::socket_from_environment;
use orca_agent::host::facts::AvailableResources;
use orca_agent::network::discovery::SocketStore;
use orca_agent::startup::Modules;
use orca_agent::{Agent, ConnectionStore, Servers};
use orca_client::exit::Failure;
use orca_client::host::ServerArgs;
use orca_control::UnsealSource;
use orca_dataplane::{AccessLog, DataPlane, Limits, Listeners, StartError};
use orca_model::version::{ClusterVersion, OLDEST_RELEASE};
use orca_wire::Peer;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::addresses::{api_address, check_mesh_port, mesh_config, public_address};
use super::control_plane::{ControlPlaneHandle, agent_identity, control_config, wait_for_port};
use super::data_dir::{default_data_dir, lock};
use super::limits::{check_open_file_limit, connections_max, disable_core_dumps, raise_open_file_limit};
use super::logs;
use super::runtime::start_modules;
use super::shutdown::stop_control;
use super::supervisor::{ControlPlaneState, wait_for_open_attempt};
use super::{Server, data_dir, general_failure, isolation, listeners, memory, rejoin, reload, sealing};
use crate::daemon::handover::HandedOverSockets;
use crate::daemon::{handover, systemd};

/// The drain time for requests that were accepted before the start failed.
const FAILED_START_GRACE: Duration = Duration::from_secs(10);
/// How long a successor waits for its control plane to open or fail. After that, it serves without one.
const CONTROL_OPEN_TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    pub async fn start(args: &ServerArgs) -> Result<Server, Failure> {
        // The stored descriptors are taken first, before a child process can inherit them.
        let (discovery_sockets, stored): (Vec<_>, Vec<_>) =
            systemd::take_stored().into_iter().partition(|(name, _)| SocketStore::NAMES.contains(&name.as_str()));
        let (sockets, socket_updates) = SocketStore::new(discovery_sockets);
        let (inherited, stored): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(name, _)| ConnectionStore::is_connection(name));

        reload::set_process_name();
        disable_core_dumps();
        raise_open_file_limit();
        check_open_file_limit()?;
        check_previous_binary(orca_agent::update::reported_cluster_version())?;

        let data_dir = args.data_dir.clone().map_or_else(default_data_dir, Ok)?;
        if isolation::is_isolated(&data_dir) {
            isolation::enter(&data_dir)?;
            orca_task::spawn(isolation::reload_periodically(data_dir.clone()));
        }

        let is_witness = data_dir::is_witness(&data_dir);
        let changed_listen = Box::pin(rejoin::prepare(args, &data_dir)).await;
        let mut args = ServerArgs { listen: changed_listen.or(args.listen), ..args.clone() };
        if is_witness {
            // The agent and the handover need a proxy. That of a witness, which only votes, never receives a route.
            args.http = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
            args.https = None;
        }
        let args = &args;

        let config = control_config(args, &data_dir)?;
        let listen = config.listen_quic;
        let unseal_file = match &config.unseal {
            UnsealSource::File(path) => Some(path.clone()),
            UnsealSource::Variable(_) => None,
        };
        let machine = AvailableResources::read();
        let agent_directory = data_dir.join("agent");

        let mut prepared_modules = None;
        let handed_over = match args.take_over {
            true => {
                // Check these before the running server stops anything.
                data_dir::check_owner(&data_dir)?;
                check_mesh_port(listen)?;
                // The Wasm engine is prepared first, because the node sends no heartbeat between the handover request
                // and the start of this process's agent.
                if agent_directory.exists() {
                    prepared_modules = Some(start_modules(args, &agent_directory, &machine)?);
                }
                handover::request(&data_dir).await.map_err(|error| general_failure(&error))?
            }
            false => None,
        };

        let lock = lock(&data_dir)?;
        let sealing_file = sealing::secure_key(&data_dir, unseal_file.as_deref());
        let (modules_runtime, modules) =
            prepared_modules.map_or_else(|| start_modules(args, &agent_directory, &machine), Ok)?;
        let mesh = modules.mesh.clone();

        // Bind the proxy's port before opening the control plane: it is the most likely to be in use, and nothing has
        // been created yet.
        let (listeners, predecessor) = handed_over.map(HandedOverSockets::into_parts).unzip();
        let workers = machine.threads().get();
        let dataplane = listeners::open(args.into(), listeners, stored, workers)
            .and_then(|listeners| start_proxy(args, listen, listeners, &modules, workers))
            .map_err(|error| {
                general_failure(&error)
                    .with_fix("choose the proxy's listen addresses with --http ADDR:PORT and --https ADDR:PORT")
            })?;

        let desired = Agent::load_checkpoint(&agent_directory);
        let control_stop = CancellationToken::new();
        let state_sender = watch::Sender::new(ControlPlaneState::Opening);
        let mut control_state = state_sender.subscribe();
        let advertise = config.advertise.clone();
        let ControlPlaneHandle { identity, local_address: control_address, bootstrap_info, mut control } =
            match agent_identity(&config.data_dir) {
                Some(identity) => ControlPlaneHandle::for_agent(identity, &state_sender, &control_stop),
                None => {
                    if predecessor.is_some() {
                        wait_for_port(listen).await;
                    }
                    ControlPlaneHandle::start(config, desired.as_ref(), state_sender, &control_stop).await?
                }
            };
        let default_server = match identity.borrow().peer() {
            Peer::Node { node, .. } => control_address.map(|address| (*node, address)),
            Peer::User { .. } | Peer::Anonymous => None,
        };

        let config = orca_agent::Config {
            logs: logs::open_store(args, &agent_directory)?,
            keys: data_dir.join("node"),
            runtime_directory: PathBuf::from("/run/orca"),
            state_directories: std::iter::once(data_dir.clone()).chain(unseal_file).chain(sealing_file).collect(),
            docker_socket: socket_from_environment(),
            servers: Servers::open(data_dir.join(data_dir::SERVERS_FILE), default_server),
            address: control_address.map(|_| advertise.clone()),
            identity,
            mesh: (!is_witness).then(|| mesh_config(listen, &advertise)),
            is_witness,
            directory: agent_directory,
            labels: args.labels.iter().cloned().collect(),
            public_address: public_address(args, listen),
            desired,
            predecessor_counters: None,
            sockets,
            connections: ConnectionStore { store: systemd::descriptor_store(), inherited },
        };
        // Runs for the lifetime of the process and needs no shutdown.
        orca_task::spawn(memory::trim_periodically());

        let start_agent = async {
            let (connection, predecessor_counters) = match predecessor {
                // The proxy accepts connections once the agent has started. A successor that cannot continue must fail
                // before that, while the predecessor still has all connections.
                Some(predecessor) => {
                    let attempt =
                        timeout(CONTROL_OPEN_TIMEOUT, wait_for_open_attempt(&mut control, &mut control_state)).await;
                    attempt.unwrap_or(Ok(()))?;
                    reload::check_control_plane(&control_state.borrow())?;
                    Some(predecessor.commit().await.map_err(|error| general_failure(&error))?)
                }
                None => None,
            }
            .unzip();

            let config = orca_agent::Config { predecessor_counters: predecessor_counters.clone(), ..config };
            let mut agent =
                Agent::start(config, modules, dataplane.clone()).await.map_err(|error| general_failure(&error))?;

            let predecessor = connection.as_ref().and_then(handover::PredecessorConnection::process);
            if let Some(connection) = connection {
                let listening_at_virtual_addresses = agent.listening_at_virtual_addresses();
                tokio::select! {
                    () = async { dataplane.serving().await; listening_at_virtual_addresses.await } => {}
                    result = &mut control => {
                        result.map_err(|panicked| general_failure(&panicked))??;
                        return Err(Failure::general("the control plane stopped unexpectedly"));
                    }
                    error = agent.wait_for_task_exit() => return Err(general_failure(&error)),
                }
                connection.release().await;
                info!("took over from the previous server");
            }

            Ok::<_, Failure>((agent, predecessor_counters, predecessor))
        };
        let (agent, predecessor_counters, predecessor) = match start_agent.await {
            Ok(started) => started,
            Err(failure) => {
                // Finish the requests that were already accepted.
                dataplane.shutdown(FAILED_START_GRACE).await;
                stop_control(&control_stop, control).await;
                return Err(failure);
            }
        };

        // This must not happen earlier: the stored sockets of a successor that failed would take the traffic from its
        // predecessor.
        orca_task::spawn(listeners::store_discovery_sockets(socket_updates));
        // In a handover, the address is written only after the predecessor has been released.
        if let Some(address) = control_address {
            data_dir::write_address(&data_dir, address);
        }

        Ok(Server {
            proxy_addresses: dataplane.addresses(),
            data_dir,
            bootstrap_info,
            control_address,
            dataplane,
            mesh,
            agent,
            control,
            control_state,
            control_stop,
            predecessor_counters,
            predecessor,
            lock,
            _modules: modules_runtime,
        })
    }
}

fn start_proxy(
    args: &ServerArgs,
    listen: SocketAddr,
    listeners: Listeners,
    modules: &Modules,
    workers: usize,
) -> Result<DataPlane, StartError> {
    let config = orca_dataplane::Config {
        api: Some(api_address(listen)).filter(|address| address.port() != 0),
        workers,
        access_log: args.access_log.clone().map_or(AccessLog::Off, AccessLog::File),
        request_log: logs::request_sink(args),
        limits: Limits { connections_max: connections_max(workers), ..Limits::default() },
        trusted_proxies: args.trusted_proxies.clone(),
        mesh: Some(modules.mesh.clone()),
        ..orca_dataplane::Config::default()
    };
    DataPlane::start_with(config, listeners, modules.replicas.clone())
}

/// Refuses to start during an `orca update` that could roll back to a binary below the oldest supported version. As a
/// leader, this process would raise the cluster version, and that binary could then not open the store.
fn check_previous_binary(version: ClusterVersion) -> Result<(), Failure> {
    if version >= ClusterVersion::OLDEST {
        return Ok(());
    }
    Err(Failure::general(format!("`orca update` cannot install this release over one before {OLDEST_RELEASE}"))
        .with_fix(format!("wait for the rollback, and update to {OLDEST_RELEASE} first")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_that_could_roll_back_below_the_oldest_version_does_not_start() {
        assert!(check_previous_binary(ClusterVersion::V3).is_err());
        assert!(check_previous_binary(ClusterVersion::OLDEST).is_ok());
    }
}
