//! `orca server`: control plane, agent and proxy of this node, in one process. What starts here in which order, and
//! what happens when one of them ends, is all this file knows.
//!
//! Where something ran before, proxy and agent start from the ledger and need no control plane; it is opened beside
//! them, and tried again for as long as it cannot be. Where nothing ran, a control plane that cannot be opened is the
//! end of the start: a person is about to see it.

mod introduce;
mod keeper;
mod listeners;
mod memory;
pub mod place;
pub mod reload;
mod sealing;
mod stop;
mod succession;

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use orca_agent::config::Modules;
use orca_agent::docker::socket_from_environment;
use orca_agent::facts::Machine;
use orca_agent::{Agent, Mesh, MeshConfig, Servers, wasm};
use orca_cluster::goal::Goal;
use orca_cluster::id::Label;
use orca_cluster::module_memory::default_budget;
use orca_cluster::resource::Memory;
use orca_cluster::time::Timestamp;
use orca_cluster::traffic::Legacy;
use orca_control::found::untold;
use orca_control::{Control, Founded, Front, UnsealSource};
use orca_dataplane::{AccessLog, DataPlane, FILES_PER_WORKER, Limits, Listeners, StartError};
use orca_wire::Peer;
use orca_wire::identity::Identity;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Level, info, warn};

pub use introduce::introduce;
use keeper::{Keeper, Standing, decided, not_started};
pub use listeners::https_beside;
use place::{default_data_dir, lock, unseal_source};
pub use stop::Signals;
use stop::end_control;

use super::handover::{self, Door, Inheritance, Process};
use crate::cli::ServerArgs;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::{log, notify};

/// Files that may be open besides the proxy's connections: the store, the engine, the CLI.
const FILES_RESERVED: u64 = 256;
/// A connection takes a file for the client and one for the replica.
const FILES_PER_CONNECTION: u64 = 2;
/// With fewer the proxy is of no use, whatever else then lacks files.
const CONNECTIONS_MIN: u64 = 64;
/// For the requests that a start accepted before it failed.
const FAILED_START_GRACE: Duration = Duration::from_secs(10);
/// How long a successor waits to know whether its control plane opens. Past it, it serves without.
const DECISION_MAX: Duration = Duration::from_secs(10);
/// A file with authorities to trust when the certificate authority of `acme_directory` is asked.
const ACME_ROOT: &str = "ORCA_ACME_ROOT";
/// Where the proxy listens unless it is told otherwise.
pub const PORT_PUBLIC: u16 = 80;
/// If it may not have that.
pub const PORT_UNPRIVILEGED: u16 = 8080;

/// A server that runs; [`stop`](Server::stop) it, or it is stopped where it is.
pub struct Server {
    pub proxy: Vec<SocketAddr>,
    pub data: PathBuf,
    /// Told once, by the start that founded the cluster or the next one.
    pub founded: Option<Founded>,
    /// Where the control plane is reached from this machine, if this node has one.
    control_address: Option<SocketAddr>,
    dataplane: DataPlane,
    mesh: Arc<Mesh>,
    agent: Agent,
    control: JoinHandle<Result<(), Failure>>,
    standing: watch::Receiver<Standing>,
    /// Ends the control plane.
    ending: CancellationToken,
    /// What the server that handed over to this one leaves.
    legacy: Option<watch::Receiver<Legacy>>,
    /// The process of that server, which may still drain.
    predecessor: Option<Process>,
    /// Nobody else works in the data directory meanwhile.
    lock: File,
    /// Modules run here; it must outlive the agent.
    _modules: Background,
}

/// A runtime that may be dropped anywhere: its threads are left to end by themselves.
struct Background(Option<tokio::runtime::Runtime>);

impl Background {
    fn handle(&self) -> tokio::runtime::Handle {
        self.0.as_ref().map(|runtime| runtime.handle().clone()).expect("taken only when it is dropped")
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub fn run(args: &ServerArgs, output: &Output) -> Result<ExitCode, Failure> {
    log::init_for_server(args.log_format, Level::INFO);
    block_on(async {
        let mut server = Server::start(args).await?;
        if let Some(founded) = server.founded.take() {
            introduce(&server, &founded, output);
        }
        for address in &server.proxy {
            info!(%address, "proxy listens");
        }
        for address in server.dataplane.secure_addresses() {
            info!(%address, "proxy listens for HTTPS");
        }
        listeners::store(&server.dataplane);
        stop::report_previous(&server.data);
        // A reload takes the new socket as the sign that this process serves.
        let door = Door::open(&server.data);
        if let Err(error) = &door {
            warn!(%error, "`orca server --take-over` will not find this server; running services are not affected");
        }
        notify::ready();
        let asked = async {
            match &door {
                Ok(door) => door.asked().await,
                Err(_) => std::future::pending().await,
            }
        };
        let ended = tokio::select! {
            ended = server.until_told() => ended.map(|()| None),
            asked = asked => asked.map(Some).map_err(|error| Failure::from_error(Exit::General, &error)),
        };
        if let Ok(successor) = &ended {
            server.agent.announce_restart(successor.is_some()).await;
        }
        match (ended, door) {
            (Ok(Some(successor)), Ok(door)) => server.hand_over(door, successor).await,
            (Ok(_), _) => {
                notify::stopping();
                server.stop().await;
            }
            (Err(failure), _) => {
                notify::stopping();
                server.stop().await;
                return Err(failure);
            }
        }
        Ok(Exit::Done.into())
    })
}

/// Runs a server to its end.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let ended = runtime.block_on(work);
    // A write that a broken disk never ends would be waited for.
    runtime.shutdown_background();
    ended
}

/// Where the control plane and the agent run; the proxy, Raft and modules have threads of their own.
fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::from_error(Exit::General, &error))
}

impl Server {
    pub async fn start(args: &ServerArgs) -> Result<Server, Failure> {
        let failed = |error: &dyn std::error::Error| Failure::from_error(Exit::General, error);
        // Before a child process can inherit them.
        let stored = notify::take_stored();
        reload::name_process();
        forbid_core();
        raise_files_max();
        enough_files()?;
        let data = args.data_dir.clone().map_or_else(default_data_dir, Ok)?;
        let config = control_config(args, &data)?;
        let listen = config.listen_quic;
        let unseal_file = match &config.unseal {
            UnsealSource::File(path) => Some(path.clone()),
            UnsealSource::Variable(_) => None,
        };
        let (machine, agent_directory) = (Machine::now(), data.join("agent"));
        let mut prepared = None;
        let inheritance = match args.take_over {
            true => {
                // Before the other server ends anything.
                place::check_owner(&data)?;
                check_mesh_port(listen)?;
                // The node sends no heartbeat from the request until this process has an agent.
                if agent_directory.exists() {
                    prepared = Some(start_modules(args, &agent_directory, &machine)?);
                }
                handover::ask(&data).await.map_err(|error| failed(&error))?
            }
            false => None,
        };
        let lock = lock(&data)?;
        let sealing_file = sealing::secure(&data, unseal_file.as_deref());
        let (modules_runtime, modules) =
            prepared.map_or_else(|| start_modules(args, &agent_directory, &machine), Ok)?;
        let mesh = modules.mesh.clone();
        // The proxy's port comes before the control plane: it is the likeliest to be taken, and nothing has been made yet.
        let (listeners, predecessor) = inheritance.map(Inheritance::take_apart).unzip();
        let workers = machine.threads().get();
        let dataplane = listeners::open(args.into(), listeners, stored, workers)
            .and_then(|listeners| start_proxy(args, listen, listeners, &modules, workers))
            .map_err(|error| {
                failed(&error).fix("choose where the proxy listens with --http ADDR:PORT and --https ADDR:PORT")
            })?;

        let goal = Agent::recall(&agent_directory);
        let (ending, standing) = (CancellationToken::new(), watch::Sender::new(Standing::Opening));
        let mut stands = standing.subscribe();
        let advertise = config.advertise.clone();
        let Plane { identity, listens, founded, mut control } = match agent_identity(&config.data_dir) {
            Some(identity) => Plane::elsewhere(identity, &standing, &ending),
            None => Plane::here(config, goal.as_ref(), standing, &ending).await?,
        };
        let own = match identity.borrow().peer() {
            Peer::Node { node, .. } => listens.map(|address| (*node, address)),
            Peer::User { .. } | Peer::Anonymous => None,
        };

        let config = orca_agent::Config {
            keys: data.join("node"),
            runtime_directory: PathBuf::from("/run/orca"),
            state_directories: std::iter::once(data.clone()).chain(unseal_file).chain(sealing_file).collect(),
            docker_socket: socket_from_environment(),
            servers: Servers::open(data.join(place::SERVERS_FILE), own),
            address: listens.map(|_| advertise.clone()),
            identity,
            mesh: Some(mesh_config(listen, &advertise)),
            directory: agent_directory,
            labels: args.labels.iter().cloned().collect(),
            goal,
            legacy: None,
        };
        // For as long as the process lives; there is nothing to end.
        tokio::spawn(memory::keep_small());
        let begun = async {
            let (ancestor, legacy) = match predecessor {
                // Before there is an agent, with whose first tables connections are accepted: a successor that cannot go on
                // had better find out while all of them are still the other's.
                Some(predecessor) => {
                    let decided = timeout(DECISION_MAX, decided(&mut control, &mut stands)).await;
                    decided.unwrap_or(Ok(()))?;
                    reload::check_control(&stands.borrow())?;
                    Some(predecessor.goes_on().await.map_err(|error| failed(&error))?)
                }
                None => None,
            }
            .unzip();
            let config = orca_agent::Config { legacy: legacy.clone(), ..config };
            let mut agent = Agent::start(config, modules, dataplane.clone()).await.map_err(|error| failed(&error))?;
            let predecessor = ancestor.as_ref().and_then(handover::Ancestor::process);
            if let Some(ancestor) = ancestor {
                let names_opened = agent.names_opened();
                tokio::select! {
                    () = async { dataplane.serving().await; names_opened.await } => {}
                    ended = &mut control => {
                        ended.map_err(|panicked| failed(&panicked))??;
                        return Err(Failure::general("the control plane stopped unexpectedly"));
                    }
                    ended = agent.ended() => return Err(failed(&ended)),
                }
                ancestor.let_go().await;
                info!("took over from the previous server");
            }
            Ok::<_, Failure>((agent, legacy, predecessor))
        };
        let (agent, legacy, predecessor) = match begun.await {
            Ok(begun) => begun,
            Err(failure) => {
                // Whatever was accepted is answered first.
                dataplane.shutdown(FAILED_START_GRACE).await;
                end_control(&ending, control).await;
                return Err(failure);
            }
        };
        // After a handover, when the one before has let go.
        if let Some(address) = listens {
            place::write_address(&data, address);
        }
        Ok(Server {
            proxy: dataplane.addresses(),
            data,
            founded,
            control_address: listens,
            dataplane,
            mesh,
            agent,
            control,
            standing: stands,
            ending,
            legacy,
            predecessor,
            lock,
            _modules: modules_runtime,
        })
    }

    /// Until the control plane is open, for whoever can do nothing without it.
    pub async fn opened(&mut self) -> Result<(), Failure> {
        decided(&mut self.control, &mut self.standing).await?;
        match &*self.standing.borrow() {
            Standing::Failed { why } => Err(Failure::general("the control plane cannot be opened").why(why)),
            Standing::Opening | Standing::Open => Ok(()),
        }
    }

    /// Until somebody asks it to stop, or it cannot go on.
    pub async fn until_told(&mut self) -> Result<(), Failure> {
        let failed = |error: &dyn std::error::Error| Failure::from_error(Exit::General, error);
        let mut signals = Signals::new();
        tokio::select! {
            () = signals.told() => Ok(()),
            ended = &mut self.control => ended.map_err(|panicked| failed(&panicked))?,
            ended = self.agent.ended() => Err(failed(&ended)),
        }
    }

    /// Where the control plane of this server answers; nothing on a node that is only an agent.
    pub fn address(&self) -> Option<String> {
        self.control_address.map(|address| address.to_string())
    }
}

/// The control plane, as far as the rest of the process needs it.
struct Plane {
    /// This node's, and each new one.
    identity: watch::Sender<Identity>,
    /// Where it is reached from this machine, if it is here.
    listens: Option<SocketAddr>,
    founded: Option<Founded>,
    control: JoinHandle<Result<(), Failure>>,
}

impl Plane {
    /// It is opened before anything runs if nothing ran before; else beside it, and what ran is served meanwhile.
    async fn here(
        config: orca_control::Config,
        goal: Option<&Goal>,
        standing: watch::Sender<Standing>,
        ending: &CancellationToken,
    ) -> Result<Plane, Failure> {
        // A node without replicas of its own still routes requests to those of other nodes.
        let routes = |goal: &Goal| goal.tables.services.values().any(|service| !service.backends.is_empty());
        let (front, opened, founded) = match goal.is_some_and(|goal| !goal.replicas.is_empty() || routes(goal)) {
            true => {
                let founded = untold(&orca_control::Layout::new(&config.data_dir));
                (Front::open(&config).await.map_err(not_started)?, None, founded)
            }
            false => {
                let (mut control, handle) = Control::start(config.clone()).await.map_err(not_started)?;
                let founded = control.founded();
                (handle.front().clone(), Some((control, handle)), founded)
            }
        };
        let (quic, identity) = (front.quic_address(), front.identities());
        let listens = Some(SocketAddr::new(reachable(quic.ip()), quic.port()));
        let keeper = Keeper { config, front, standing, ending: ending.clone() };
        Ok(Plane { identity, listens, founded, control: tokio::spawn(keeper.keep(opened)) })
    }

    /// On an agent there is none, which is how it should be.
    fn elsewhere(identity: Identity, standing: &watch::Sender<Standing>, ending: &CancellationToken) -> Plane {
        standing.send_replace(Standing::Open);
        let ended = ending.clone().cancelled_owned();
        let control = tokio::spawn(async move {
            ended.await;
            Ok(())
        });
        Plane { identity: watch::Sender::new(identity), listens: None, founded: None, control }
    }
}

/// The identity of a machine that joined as an agent.
pub fn agent_identity(data: &Path) -> Option<Identity> {
    // One that has expired still says who we are.
    let identity = Identity::load(&orca_control::Layout::new(data).node(), None, Timestamp(0)).ok()?;
    matches!(identity.peer(), Peer::Node { raft: None, .. }).then_some(identity)
}

/// The control plane that these arguments describe.
pub fn control_config(args: &ServerArgs, data: &Path) -> Result<orca_control::Config, Failure> {
    let name = args.name.clone().unwrap_or_else(host_name);
    let listen = place::listen(args, data);
    Ok(orca_control::Config {
        data_dir: data.to_owned(),
        listen_quic: listen,
        listen_http: api_address(listen),
        listen_https: Some(listen).filter(|address| !address.ip().to_canonical().is_loopback()),
        cluster_name: Label::new(&name.to_lowercase()).unwrap_or_else(|_| Label::new("orca").expect("a label")),
        node_name: name,
        unseal: unseal_source(args, data)?,
        advertise: args.advertise.clone().unwrap_or_else(|| advertised(listen)),
        names: names(args, listen),
        acme_root: std::env::var_os(ACME_ROOT).filter(|path| !path.is_empty()).map(PathBuf::from),
    })
}

/// Keys that are open in memory would be in a core.
fn forbid_core() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    if let Err(error) = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }) {
        warn!(%error, "core dumps cannot be switched off: after a crash, a core file may contain keys");
    }
}

/// A shell or systemd gives a process few files, though it may have many more: that low number is for select(2), which
/// nothing here uses.
fn raise_files_max() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let given = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: given.maximum, ..given }) {
        warn!(%error, files = given.current, "the limit of open files cannot be raised: the proxy will accept fewer \
                                              connections");
    }
}

/// The Wasm engine, and the runtime on which modules run.
fn start_modules(args: &ServerArgs, directory: &Path, machine: &Machine) -> Result<(Background, Modules), Failure> {
    let failed = |error: &dyn std::error::Error| Failure::from_error(Exit::General, error);
    let runtime = Background(Some(wasm::runtime(machine.threads()).map_err(|error| failed(&error))?));
    // What this process is made from, whatever has been put in its place on disk since.
    let compiler = wasm::Compiler::Apart { program: PathBuf::from("/proc/self/exe"), threads: machine.threads().get() };
    let modules = Agent::modules(directory, runtime.handle(), module_memory(args, machine), compiler);
    Ok((runtime, modules.map_err(|error| failed(&error))?))
}

/// What all instances of modules may have together.
fn module_memory(args: &ServerArgs, machine: &Machine) -> Memory {
    let Some(memory) = args.module_memory else { return default_budget(machine.memory_available) };
    if memory >= machine.memory {
        warn!(
            %memory, machine = %machine.memory,
            "--module-memory is as large as the memory of this machine or its control group: modules can use it up, \
             and the kernel may then kill this server"
        );
    }
    memory
}

/// Fewer, and the server stands still instead of serving: what it accepts it could not even read a certificate for.
fn enough_files() -> Result<(), Failure> {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    if files >= FILES_RESERVED {
        return Ok(());
    }
    Err(Failure::general(format!(
        "this process may open only {files} files, but the server needs at least {FILES_RESERVED}"
    ))
    .why("the store, the container engine, the CLI and each request need some")
    .fix("raise the limit: `ulimit -n 65536` in the shell, or LimitNOFILE=65536 in the systemd unit"))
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
        limits: Limits { connections_max: connections_max(workers), ..Limits::default() },
        trusted_proxies: args.trusted_proxies.clone(),
        neighbours: Some(modules.mesh.clone()),
        ..orca_dataplane::Config::default()
    };
    DataPlane::start_with(config, listeners, modules.replicas.clone())
}

/// Four fifths of the files the process may open are for the proxy's connections, up to what a proxy usually takes.
fn connections_max(workers: usize) -> usize {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    connections_of(files, workers).min(Limits::default().connections_max)
}

fn connections_of(files: u64, workers: usize) -> usize {
    let reserved = FILES_RESERVED + FILES_PER_WORKER * workers as u64;
    let connections = files.saturating_sub(reserved) / 5 * 4 / FILES_PER_CONNECTION;
    usize::try_from(connections.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX)
}

/// Under which others reach this server, as far as it can know.
fn names(args: &ServerArgs, listen: SocketAddr) -> Vec<String> {
    let advertised = args.advertise.as_deref().and_then(|address| address.rsplit_once(':')).map(|(host, _)| host);
    let listens = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).or_else(own_address);
    let here = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let names = advertised.map(|host| host.trim_matches(['[', ']']).to_owned());
    names.into_iter().chain(listens.map(|ip| ip.to_string())).chain([host_name()]).chain(here).collect()
}

/// Where proxies of other nodes reach replicas on this one: beside the port of the control plane.
fn mesh_config(listen: SocketAddr, advertise: &str) -> MeshConfig {
    let port = mesh_port(listen);
    let (host, outside) = advertise.rsplit_once(':').unwrap_or((advertise, ""));
    let outside = outside.parse::<u16>().ok().filter(|_| port != 0).map_or(port, |port| port.saturating_add(1));
    let host = host.trim_matches(['[', ']']);
    let resolved = || (host, 0).to_socket_addrs().ok()?.map(|address| address.ip()).find(|ip| !ip.is_loopback());
    let ip = host.parse().ok().or_else(resolved);
    let ip = ip.or_else(|| Some(listen.ip()).filter(|ip| !ip.is_unspecified())).or_else(own_address);
    let ip = ip.unwrap_or_else(|| reachable(listen.ip()));
    MeshConfig { listen: SocketAddr::new(listen.ip(), port), advertise: SocketAddr::new(ip, outside) }
}

fn mesh_port(listen: SocketAddr) -> u16 {
    match listen.port() {
        0 => 0,
        port => port.saturating_add(1),
    }
}

/// A successor without a mesh port would cut this node off from the replicas of all others.
fn check_mesh_port(listen: SocketAddr) -> Result<(), Failure> {
    if Mesh::has_free_port(SocketAddr::new(listen.ip(), mesh_port(listen))) {
        return Ok(());
    }
    Err(Failure::general("all UDP ports of the mesh are in use")
        .why("each earlier process of this server keeps one until its connections to other nodes have closed")
        .fix("wait for those connections to close, or restart the server, which closes them"))
}

/// The address that this machine has for others.
fn own_address() -> Option<IpAddr> {
    // In a network for documentation (RFC 5737): whatever is not near takes this way.
    towards((Ipv4Addr::new(192, 0, 2, 1), 9).into())
}

/// The address of this machine on the way to another. Nothing is sent.
pub fn towards(other: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect(other).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Where the HTTP API is without TLS, with QUIC at `listen`: never on the network.
fn api_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        ip if ip.to_canonical().is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, listen.port())
}

/// An address of this machine under which a socket bound to `ip` is reached.
pub fn reachable(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

/// Where others reach a server that listens there.
pub fn advertised(listen: SocketAddr) -> String {
    let ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).or_else(own_address);
    SocketAddr::new(ip.unwrap_or(listen.ip()), listen.port()).to_string()
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_that_are_allowed_are_used_and_connections_leave_some_to_the_rest() {
        use rustix::process::{Resource, getrlimit};
        raise_files_max();
        let files = getrlimit(Resource::Nofile);
        assert_eq!(files.current, files.maximum);
        for (files, workers) in [(1024, 2), (4096, 64), (524_288, 8), (u64::MAX, 1)] {
            let taken = connections_of(files, workers) as u64;
            let rest = FILES_RESERVED + FILES_PER_WORKER * workers as u64;
            assert!(taken == CONNECTIONS_MIN || taken * FILES_PER_CONNECTION + rest <= files, "{files} {workers}");
        }
    }
}
