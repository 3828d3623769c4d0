//! Starts the agent: creates its parts, connects them to each other, and spawns their tasks.
//!
//! The central parts are the [`Session`], which receives desired states from the cluster's leader, the [`Reconciler`],
//! which decides what to do about them, the [`Executor`], which does it, and the [`Driver`], the event loop that
//! connects the three. The *checkpoint* is the file with the last desired state. The *data plane* is the node's proxy.
//!
//! The proxy calls into some of the parts, so the start has two steps. [`Agent::modules`] creates those parts, the
//! caller starts the proxy with them, and [`Agent::start`] creates the rest.
//!
//! During a *handover*, such as an upgrade, two Orca processes run on the node: the *predecessor* keeps serving until
//! its successor has taken over. The network tasks are therefore kept apart from the others, in a [`Resolver`], which
//! can outlive the agent.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use orca_cluster::reconciler::Reconciler;
use orca_dataplane::DataPlane;
use orca_logs::Logs;
use orca_model::collections::SortedMap;
use orca_model::desired::DesiredState;
use orca_model::report::replica::{Engine, NodeReport};
use orca_model::report::traffic::HandoverCounters;
use orca_model::resource::Memory;
use orca_task::{BoxFuture, SpawnBoxed as _};
use orca_wire::cause::error_chain;
use orca_wire::endpoint::LocalError;
use orca_wire::identity::{Identity, Peer, SealError, SealingKey};
use orca_wire::{Access, Endpoint};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::backup;
use crate::checkpoint::Checkpoint;
use crate::disk::DiskMonitor;
use crate::docker::{self, Docker};
use crate::driver::{Driver, InheritedTraffic, USAGE_INTERVAL};
use crate::executor::run_once::RunOnceMarkers;
use crate::executor::secret_sets::SecretSets;
use crate::executor::{Executor, ExecutorConfig};
use crate::fence::Fence;
use crate::history::HistoryFile;
use crate::host::gpu::{self, HostGpus};
use crate::image::build::Builds;
use crate::log_store::Collector;
use crate::logs::LogExporter;
use crate::mesh::{Mesh, MeshConfig};
use crate::network::bans::BanStore;
use crate::network::discovery::{DirectConnections, Discovery, PreviousProcess, SocketStore};
use crate::network::expose::{self, EbpfSwitch, ExposedPorts, KernelForwarder};
use crate::network::floating_address::FloatingAddress;
use crate::network::forward::{ConnectionStore, ForwardedConnections};
use crate::network::host_repair;
use crate::network::paths::PeerPaths;
use crate::network::short_path;
use crate::network::tunnel::TunnelHandle;
use crate::postgres::{temporary, wal};
use crate::rpc::RpcHandler;
use crate::rpc::attach::Attachments;
use crate::session::{Servers, Session};
use crate::shutdown::MachineShutdown;
use crate::symptoms::{LineCounter, Sampler};
use crate::volume::renames;
use crate::volume::scan::AnonymousVolumes;

/// The delay before a failed certificate renewal is retried. Renewal starts when a third of the lifetime remains.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The retry delay while the certificate is not valid: the node has no session until it is renewed.
const INVALID_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The longest sleep before a renewal: the certificate may expire when the clock is set or a suspended machine resumes.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The queue capacity for desired states; only the newest is used.
const DESIRED_STATES_MAX: usize = 4;

#[derive(Debug)]
pub struct Config {
    /// The agent's own part of the data directory: checkpoint, modules, logs.
    pub directory: PathBuf,
    pub logs: Logs,
    /// The directory that contains the node's sealing key.
    pub keys: PathBuf,
    /// Directories that no container may mount any part of.
    pub state_directories: Vec<PathBuf>,
    /// The parent directory for secret files, which is used only if it is on tmpfs.
    pub runtime_directory: PathBuf,
    pub docker_socket: PathBuf,
    pub servers: Servers,
    /// `host:port` at which others reach this server; an agent has none.
    pub address: Option<String>,
    /// The node's current identity. A server renews its own; on other nodes, the agent renews it.
    pub identity: watch::Sender<Identity>,
    /// The mesh through which other nodes reach local replicas; `None` if there are no other nodes.
    pub mesh: Option<MeshConfig>,
    /// The node votes and runs no workloads.
    pub is_witness: bool,
    /// The labels that the operator assigned to the node, for `placement.labels`.
    pub labels: SortedMap<String, String>,
    /// The host name or IP address at which clients reach the node, if it is configured or detected.
    pub public_address: Option<String>,
    /// The node's last desired state, as [loaded](Agent::load_checkpoint) from the checkpoint.
    pub desired: Option<DesiredState>,
    /// The counters of the predecessor proxy in a handover, from before this proxy accepts connections.
    pub predecessor_counters: Option<watch::Receiver<HandoverCounters>>,
    /// Keeps the sockets of service discovery open between processes.
    pub sockets: SocketStore,
    /// Keeps forwarded connections open between processes.
    pub connections: ConnectionStore,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the certificate in {} is not a node certificate", .0.display())]
    NotANode(PathBuf),
    #[error("the directory {} cannot be used", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the node's sealing key cannot be used")]
    SealingKey(#[from] SealError),
    #[error(transparent)]
    Wasm(#[from] orca_wasm::EngineError),
    #[error("no endpoint is available to connect to control nodes")]
    Endpoint(#[from] LocalError),
}

/// The parts of the agent that the data plane needs before it starts.
#[derive(Debug)]
pub struct Modules {
    engine: orca_wasm::Engine,
    pub replicas: Arc<orca_wasm::Replicas>,
    /// The proxy's transport to other nodes.
    pub mesh: Arc<Mesh>,
}

/// A running agent. Dropping it stops the agent immediately; its containers keep running.
#[derive(Debug)]
pub struct Agent {
    tasks: JoinSet<()>,
    session: Session,
    /// Asks the driver to stop the replicas, and tells when it has done so.
    shutdown: MachineShutdown,
    /// An IP address that one node holds at a time, and that moves to another when the holder stops.
    floating_address: FloatingAddress,
    resolver: Resolver,
    /// When the agent is dropped, this resumes the containers that a backup has paused.
    #[expect(dead_code, reason = "it is kept, not used")]
    resume_guard: docker::ResumeGuard,
}

/// The node's network tasks. After the agent has stopped, they still serve DNS for service names, from the latest
/// routing tables.
#[derive(Debug)]
pub struct Resolver {
    /// It is held so that the routing tables can still be updated after the agent has stopped.
    discovery: Discovery,
    network_tasks: JoinSet<()>,
    /// Notifies the tasks that open exposed ports that another process has taken over.
    handed_over: CancellationToken,
    forwarded: ForwardedConnections,
}

impl Resolver {
    /// The connections that go through this process.
    pub fn forwarded_connections(&self) -> ForwardedConnections {
        self.forwarded.clone()
    }
}

/// The agent has stopped. The process must exit, or the node would appear healthy while ignoring its desired state.
#[derive(Debug, thiserror::Error)]
pub enum AgentStopped {
    #[error("the agent stopped unexpectedly")]
    Exited,
    #[error("the agent has failed")]
    Panicked(#[source] JoinError),
}

impl Agent {
    /// Creates the Wasm engine, which the proxy calls into. Modules run on `runtime`, share `memory` and are compiled
    /// by `compiler`.
    pub fn modules(
        directory: &Path,
        runtime: tokio::runtime::Handle,
        memory: Memory,
        compiler: orca_wasm::Compiler,
    ) -> Result<Modules, StartError> {
        let engine = orca_wasm::Engine::new(directory.join("compiled"), runtime, memory, compiler)?;
        Ok(Modules { engine, replicas: Arc::default(), mesh: Arc::default() })
    }

    /// Loads the desired state from the checkpoint, without contacting a server.
    pub fn load_checkpoint(directory: &Path) -> Option<DesiredState> {
        Checkpoint::in_directory(directory).read().unwrap_or_else(|error| {
            error!(
                error = error_chain(&error),
                "cannot load the local state file; waiting for a control node to send the desired state"
            );
            None
        })
    }

    /// Starts the agent. It does not wait for a connection to a server.
    pub fn start(
        config: Config,
        modules: Modules,
        dataplane: DataPlane,
    ) -> BoxFuture<'static, Result<Agent, StartError>> {
        Box::pin(Agent::start_tasks(config, modules, dataplane))
    }

    /// Creates the parts in the order of their dependencies: the node's identity and Docker client, the network, the
    /// handlers of requests and actions, and finally the driver and the other tasks.
    async fn start_tasks(config: Config, modules: Modules, dataplane: DataPlane) -> Result<Agent, StartError> {
        let Config {
            directory,
            logs,
            keys,
            state_directories,
            runtime_directory,
            docker_socket,
            servers,
            address,
            identity,
            mesh: mesh_config,
            is_witness,
            labels,
            public_address,
            desired,
            mut predecessor_counters,
            sockets,
            connections,
        } = config;
        // Only a process that starts in a handover has a predecessor.
        let is_successor = predecessor_counters.is_some();

        let mut identity_updates = identity.subscribe();
        let current_identity = identity_updates.borrow_and_update().clone();
        let Peer::Node { node, raft } = *current_identity.peer() else {
            return Err(StartError::NotANode(directory));
        };
        let cluster = current_identity.cluster();

        let Modules { engine, replicas, mesh } = modules;
        let sealing_key = SealingKey::load_or_create(&keys)?;
        if let Some(mesh_config) = mesh_config
            && let Err(error) =
                mesh.open(mesh_config, sealing_key.reset_key(), identity.subscribe(), dataplane.services())
        {
            // The agent starts without the mesh, because the proxy can still serve the replicas on this node.
            error!(
                error = error_chain(&error),
                "cannot start the mesh; requests cannot be proxied between this node and other nodes"
            );
        }

        // The log store passes each line to this counter, from which the sampler below reads the rate of errors.
        let lines = Arc::new(LineCounter::new(crate::clock::now()));
        logs.observe(Arc::<LineCounter>::clone(&lines));

        let docker = Docker::new(docker::Config {
            socket: docker_socket,
            cluster: cluster.to_string(),
            runtime_directory,
            state_directories,
            restore_journal: directory.join("restore.json"),
        });
        docker.networks().set_resolv_conf_directory(&directory.join("dns"));
        docker.storage().set_wal_directory(&directory.join("wal"));
        docker.storage().set_snapshot_cache(directory.join("snapshot-cache"));
        docker.containers().set_roles_directory(&directory.join("roles"));

        // The previous process may have stopped during a restore or a backup, and left volumes partly replaced or
        // containers paused. It may also have left spools, which hold PostgreSQL's WAL until it is uploaded.
        if let Err(reason) = renames::undo(docker.storage().restore_journal()) {
            error!(why = reason, "containers with volumes cannot start");
        }
        orca_task::spawn(backup::resume_paused_containers(docker.clone()));
        orca_task::spawn(wal::remove_unused_spools(docker.clone()));
        orca_task::spawn(temporary::remove_temporary_containers(docker.clone(), None));

        let endpoint = Endpoint::client(Access::Certificate(current_identity))?;
        // The fence stops the replicas if this node turns out to be removed from the cluster, or a clone of another.
        let fence = Fence::new(&keys);
        let session = Session::new(endpoint.clone(), address).with_fence(fence.clone());

        // The network tasks belong to the `Resolver`. Some of them stop when `handed_over` is cancelled.
        let mut network_tasks = JoinSet::new();
        let handed_over = CancellationToken::new();
        let forwarded = ForwardedConnections::start(dataplane.services(), connections, &directory, is_successor);
        // The switch is the setting of `orca dataplane off`. It also names the paths at which eBPF objects are pinned.
        let switch = EbpfSwitch::in_directory(directory.clone());
        let kernel_forwarder = KernelForwarder::new(switch.pins(), docker.clone(), dataplane.services(), mesh.clone());

        // This task restores Orca's nftables tables and route when another program changes them.
        let repairs = Box::pin(host_repair::maintain(docker.clone(), switch.bridge_table()));
        network_tasks.spawn_boxed(handed_over.clone().run_until_cancelled_owned(repairs).map(drop));

        network_tasks.spawn_boxed(short_path::maintain(
            dataplane.short_paths().clone(),
            switch.clone(),
            docker.clone(),
        ));

        // The tunnel carries container traffic between nodes. `direct` connects containers to replicas in the kernel,
        // also through the tunnel. `discovery` resolves service names, and forwards the remaining connections.
        let tunnel =
            TunnelHandle::start(&directory, switch.clone(), docker.clone(), handed_over.clone(), &mut network_tasks);
        let direct = DirectConnections::start(
            switch.clone(),
            docker.clone(),
            dataplane.services(),
            PeerPaths { links: mesh.links(), tunnel: tunnel.clone() },
            handed_over.clone(),
            &mut network_tasks,
        );

        let tables = desired.as_ref().map(|desired| desired.tables.clone()).unwrap_or_default();
        let previous = PreviousProcess { is_serving: is_successor, sockets, tables };
        let forwarders = (dataplane.services(), forwarded.clone());
        let discovery =
            Discovery::start(direct, switch.clone(), docker.clone(), forwarders, previous, &mut network_tasks);

        // The stored bans must be loaded before the list is first copied to the kernel, which may still have them.
        let bans = BanStore::open(directory.join("bans.json"), dataplane.bans());
        network_tasks.spawn_boxed(bans.clone().run());

        // Exposed ports are the node's TCP and UDP ports that lead to a service.
        let ports = expose::Config {
            own_ports: dataplane.addresses().iter().map(SocketAddr::port).collect(),
            port_holders_file: Some(directory.join("port-holders.json")),
            http_limit: expose::HttpLimit::new(&dataplane),
            is_successor,
            handed_over: handed_over.clone(),
            forwarded: forwarded.clone(),
            switch: Some(switch),
        };
        let exposed_ports = ExposedPorts::start(dataplane.services(), kernel_forwarder, ports, &mut network_tasks);
        let resolver = Resolver { discovery: discovery.clone(), network_tasks, handed_over, forwarded };

        // The RPC handler serves the requests of users, and the executor runs the actions of the reconciler.
        let collector = Collector::new(docker.clone(), logs.clone());
        let log_collection = collector.run();
        let disks = DiskMonitor::new(docker.clone(), &directory);
        let rpc_handler = RpcHandler {
            services: dataplane.services(),
            disks: disks.clone(),
            docker: docker.clone(),
            logs: logs.clone(),
            collector: collector.clone(),
            node,
            exposed_ports: exposed_ports.clone(),
            bans,
            attachments: Attachments::default(),
            builds: Builds::new(&directory.join("builds")),
            wal: wal::WalArchiver::default(),
        };

        let log_exporter = LogExporter::default();
        let (executor, results) = Executor::new(ExecutorConfig {
            docker: docker.clone(),
            wasm: engine,
            replicas,
            mesh: mesh.clone(),
            logs: logs.clone(),
            collector,
            dataplane: dataplane.clone(),
            discovery,
            exposed_ports,
            session: session.clone(),
            cluster,
            node,
            sealing_key,
            module_directory: directory.join("modules"),
            secret_sets: SecretSets::new(&directory.join("secret-sets"), cluster, node),
            run_once: RunOnceMarkers::in_directory(&directory.join("once")),
            anonymous_volumes: AnonymousVolumes::in_directory(directory.join("leftovers")),
            log_exporter: log_exporter.clone(),
        });
        let resume_guard = docker::ResumeGuard(docker.clone());
        let log_export = log_exporter.run(docker.clone(), logs, directory.join("forwarded.json"));

        // Desired states go from the session to the driver. Reports go back. They include the GPUs and the
        // *symptoms*, such as failed requests and OOM kills, which the sampler collects.
        let (desired_states, desired_receiver) = mpsc::channel(DESIRED_STATES_MAX);
        let (reports, report_receiver) = watch::channel(None);
        let (symptom_sender, symptoms) = watch::channel(None);
        let (gpu_sender, gpus) = watch::channel(HostGpus::default());
        let sampler = Sampler {
            directory: directory.clone(),
            dataplane: dataplane.clone(),
            docker: docker.clone(),
            discovery: resolver.discovery.clone(),
            lines,
            identity: identity.subscribe(),
            reports: reports.subscribe(),
            symptoms: symptom_sender,
        };

        // The reconciler continues from the previous process's desired state, replica histories and traffic counters.
        let now = crate::clock::monotonic_now();
        let mut reconciler = Reconciler::new(desired, now);
        let history_file = HistoryFile::in_directory(&directory);
        reconciler.restore_histories(&history_file.read());
        let history_writer = history_file.record(reports.subscribe());
        if let Some(predecessor_counters) = &mut predecessor_counters {
            reconciler.handle_predecessor_counters(predecessor_counters.borrow_and_update().clone(), now);
        }

        // None of these tasks may exit; see `wait_for_task_exit`.
        let mut tasks = JoinSet::new();
        let floating_address = FloatingAddress::start(dataplane.clone(), &mut tasks);
        let shutdown = MachineShutdown::default();
        let driver = Driver {
            reconciler,
            executor,
            results,
            checkpoint: Checkpoint::in_directory(&directory),
            events: docker.containers().events(),
            usage: docker.containers().measure(USAGE_INTERVAL),
            disks: disks.clone(),
            load: Default::default(),
            ipv6_addresses: Default::default(),
            symptoms,
            gpus,
            dataplane,
            desired_states: desired_receiver,
            fence,
            shutdown: shutdown.clone(),
            handover_counters: predecessor_counters,
            inherited_traffic: InheritedTraffic::default(),
            reports,
            directory,
            mesh,
            tunnel,
            floating_address: floating_address.clone(),
            session: session.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            labels,
            public_address,
        };

        tasks.spawn_boxed(disks.run());
        tasks.spawn_boxed(apply_renewed_certificates(endpoint, identity_updates));
        // A server, which is a member of the Raft group, renews its own certificate.
        let is_server = raft.is_some();
        if !is_server {
            tasks.spawn_boxed(renew_certificate_periodically(session.clone(), identity, keys));
        }

        // A witness runs no containers, so it monitors neither GPUs nor Docker, and its reports are filtered.
        let report_receiver = if is_witness {
            let (filtered, receiver) = watch::channel(None);
            tasks.spawn_boxed(report_as_witness(report_receiver, filtered));
            receiver
        } else {
            tasks.spawn_boxed(gpu::monitor(gpu_sender));
            tasks.spawn_boxed(docker.containers().monitor_engine());
            report_receiver
        };

        tasks.spawn_boxed(driver.run());
        tasks.spawn_boxed(log_collection);
        tasks.spawn_boxed(log_export);
        tasks.spawn_boxed(history_writer);
        tasks.spawn_boxed(sampler.run());
        tasks.spawn_boxed(session.clone().run(servers, report_receiver, desired_states, rpc_handler));

        Ok(Agent { tasks, session, shutdown, floating_address, resolver, resume_guard })
    }

    /// Notifies the servers that this process is about to stop on request, so that they wait for the node to return
    /// before they replace its replicas. During a handover they also keep routing to it. Takes at most a second.
    pub async fn announce_restart(&self, is_handover: bool) {
        tokio::join!(self.floating_address.prepare_restart(), self.session.announce_restart(is_handover));
    }

    /// Moves the floating address to another node, because no process follows this one. It returns immediately if this
    /// node is not the holder.
    pub async fn hand_over_floating_address(&self) {
        self.floating_address.hand_over().await;
    }

    /// Drains and stops the node's replicas because the machine is shutting down. This agent starts none afterwards.
    pub async fn stop_replicas(&self) {
        self.shutdown.requested.cancel();
        self.shutdown.completed.cancelled().await;
    }

    /// Completes when this process listens at the virtual addresses, to which service names resolve. A predecessor must
    /// serve them until then.
    pub fn listening_at_virtual_addresses(&self) -> impl Future<Output = ()> + use<> {
        self.resolver.discovery.wait_until_listening()
    }

    /// The connections that go through this process.
    pub fn forwarded_connections(&self) -> ForwardedConnections {
        self.resolver.forwarded_connections()
    }

    /// Stops the agent, except for service discovery, which continues until the result is dropped.
    pub fn stop_except_discovery(self) -> Resolver {
        self.resolver.handed_over.cancel();
        self.resolver
    }

    /// Waits until any of the agent's tasks exits, which should never happen.
    pub async fn wait_for_task_exit(&mut self) -> AgentStopped {
        let result = tokio::select! {
            result = self.tasks.join_next() => result,
            result = self.resolver.network_tasks.join_next() => result,
        };
        match result {
            Some(Err(error)) if error.is_panic() => AgentStopped::Panicked(error),
            Some(Ok(()) | Err(_)) | None => AgentStopped::Exited,
        }
    }
}

/// A witness runs no workloads. Its reports omit the HTTP addresses and show Docker as unreachable, so that no client
/// relies on them, including one from an Orca release that does not know witnesses.
async fn report_as_witness(
    mut reports: watch::Receiver<Option<Arc<NodeReport>>>,
    filtered: watch::Sender<Option<Arc<NodeReport>>>,
) {
    while reports.changed().await.is_ok() {
        let mut report = reports.borrow_and_update().clone();
        if let Some(report) = &mut report {
            let facts = &mut Arc::make_mut(report).facts;
            facts.http_addresses.clear();
            facts.container_engine = Engine::Unreachable { reason: "this node is a witness".to_owned() };
        }
        filtered.send_replace(report);
    }

    // The driver has stopped. This task keeps running, so that `wait_for_task_exit` reports the cause of that.
    std::future::pending().await
}

/// Passes each renewed certificate to the endpoint. A certificate lasts only for days, so a later reconnection would
/// fail with the one that the endpoint was created with.
async fn apply_renewed_certificates(endpoint: Endpoint, mut identity: watch::Receiver<Identity>) {
    while identity.changed().await.is_ok() {
        let newest = identity.borrow_and_update().clone();
        if let Err(error) = endpoint.renew(newest) {
            error!(error = error_chain(&error), "the node's new certificate cannot be used");
        }
    }

    // The certificate is no longer being renewed. This task keeps running, because its exit would stop the agent.
    std::future::pending().await
}

/// Requests a renewal from a server whenever one is [due](Identity::is_renewal_due).
async fn renew_certificate_periodically(session: Session, identity: watch::Sender<Identity>, keys: PathBuf) {
    loop {
        let due = identity.borrow().renew_at();
        let now = crate::clock::now();
        if !identity.borrow().is_renewal_due(now) {
            tokio::time::sleep(due.since(now).min(RENEWAL_CHECK_INTERVAL)).await;
            continue;
        }

        let renewed = session.renew_identity().await.and_then(|renewed| {
            renewed.save(&keys)?;
            Ok(renewed)
        });
        match renewed {
            Ok(renewed) => {
                info!(not_after = ?renewed.not_after(), "the node's certificate was renewed");
                // If this node's clock is wrong, every new certificate is due at once.
                let is_still_due = renewed.is_renewal_due(crate::clock::now());
                identity.send_replace(renewed);
                if is_still_due {
                    tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
                }
            }
            Err(error) => {
                warn!(error = error_chain(&error), "the node's certificate could not be renewed; retrying");
                let is_valid = identity.borrow().is_valid_at(now);
                tokio::time::sleep(if is_valid { RENEWAL_RETRY_DELAY } else { INVALID_RETRY_DELAY }).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use orca_model::id::{ClusterId, NodeId};
    use orca_model::time::Timestamp;
    use orca_wire::identity::{CertificateAuthority, KeyRequest};
    use orca_wire::{ExpectedPeer, Plane};

    use super::*;

    #[tokio::test]
    async fn the_next_connection_presents_a_renewed_certificate() {
        let now = Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64);
        let ca = CertificateAuthority::create(ClusterId(7), now);
        // Issues the identity of a node. Only a server has a Raft ID.
        let node = |number, raft| {
            let request = KeyRequest::generate();
            let issued = ca.issue_node(&request.request(), NodeId(number), raft, now).unwrap();
            request.into_identity(&issued).unwrap()
        };

        let (server, mut listener) = Endpoint::server(
            "127.0.0.1:0".parse().unwrap(),
            node(1, Some(1)),
            |_: &orca_wire::endpoint::Caller<'_>| Ok(()),
        )
        .unwrap();
        let (renewed, identity) = watch::channel(node(2, None));
        let endpoint = Endpoint::client(Access::Certificate(node(2, None))).unwrap();
        tokio::spawn(apply_renewed_certificates(endpoint.clone(), identity));

        // The renewed identity is that of node 3, so that the server can tell it from the first. It is applied in the
        // background, so the test connects until the server sees it.
        renewed.send_replace(node(3, None));
        let presented = async {
            loop {
                let dialed =
                    endpoint.dial(server.local_address().unwrap(), Plane::Agent, ExpectedPeer::Control).await.unwrap();
                let peer = listener.accept().await.unwrap().peer().clone();
                drop(dialed);
                if peer == (Peer::Node { node: NodeId(3), raft: None }) {
                    break;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(10), presented).await.unwrap();
    }
}
