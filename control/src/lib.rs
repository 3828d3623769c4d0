//! A control node: agrees with its peers on the state of the cluster, leads when elected, and answers people,
//! programs and agents.
//!
//! ```text
//!   client plane, HTTP ──▶ api ──▶ Raft ──applied──▶ driver(Leader) ──goals──▶ session ──▶ agents
//!                           ▲                          ▲      │                   │
//!                           └──────── Overview ◀───────┼──────┘                   │
//!                                                      └────────── reports ◀──────┘
//! ```
//!
//! [`Control::start`] opens or founds; [`Control::run`] works until told to stop; a [`Handle`] is the way in. The ports
//! are a [`Front`]'s, which outlives a control plane that cannot go on.

pub mod config;

pub mod raft;
pub mod store;
pub mod vault;

pub mod archive;
pub mod blob;
pub mod found;
pub mod restore;

pub mod acme;
pub mod driver;
pub mod inbox;
pub mod members;
pub mod notify;
pub mod peer;
pub mod peer_plane;
pub mod session;

pub mod ai;
pub mod api;
pub mod auth;
pub mod front;
pub mod http;
pub mod metrics;
pub mod slots;

mod certificate;
mod clock;
mod disk;
mod edge_authority;
mod git;
mod local_admin;

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures_util::FutureExt as _;
use orca_cluster::command::{Command, Entry};
use orca_cluster::id::{ClusterId, NodeId};
use orca_cluster::state::{Cluster, State};
use orca_cluster::time::Timestamp;
use orca_wire::cause::chain;
use orca_wire::endpoint::LocalError;
use orca_wire::identity::{Authority, AuthorityError, Identity, IdentityError, KeyRequest, SealError, SealingKey};
use orca_wire::message::agent::{CLONE_MARKER, CLONED};
use orca_wire::{Connection, Endpoint, Listener, Peer, Plane};
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, error, info, warn};

use acme::Certifier;
use api::Core;
use auth::{Refusal, Refusals};
use blob::{BlobError, Blobs};
use clock::now;
pub use config::{Config, Layout, UnsealSource};
use driver::{Driver, Overview};
use found::FoundError;
pub use found::Founded;
pub use front::Front;
use front::HttpPorts;
use inbox::Inbox;
use notify::Notifier;
use peer::Peers;
use raft::{Fatal, Raft, RaftConfig, RaftId};
use session::{AgentPlane, Sessions};
use slots::{Places, Slots};
use vault::{Origin, Place, UnsealKey, Vault, VaultError};

/// How long a start waits for the state of a cluster whose store this node has: replaying takes milliseconds, and
/// with several control nodes, an election.
const STATE_DEADLINE: Duration = Duration::from_secs(30);

/// A certificate that could not be renewed is tried again after this; a third of its life is left then.
const RENEWAL_PAUSE: Duration = Duration::from_secs(60);

/// The longest sleep before a renewal: a clock that is set meanwhile is noticed within it.
const RENEWAL_CHECK: Duration = Duration::from_secs(60 * 60);

/// How long requests that are under way may take to be answered when the control plane ends. One whose write has
/// failed is answered at once.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(2);

/// How long connections may take to hear that it has ended.
const GOODBYES_MAX: Duration = Duration::from_secs(1);

/// Connections of people and programs that are served at the same time. All have shown who they are at the handshake.
const CLIENTS: Places = Places { strangers: 0, holders: 800, each: 200, bodies: 0, bodies_each: 0 };

/// And of nodes, so that no client can keep an agent or a peer out; 20 of them need a tenth of it.
const NODES_MAX: usize = 200;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the cluster could not be founded")]
    Found(#[from] FoundError),
    #[error("cannot find out whether there is a store at {}", path.display())]
    Store {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the store {} is missing; mount its disk, or restore it from a backup", path.display())]
    NoStore { path: PathBuf },
    #[error("{} has the store of a control node, but not its identity", path.display())]
    Identity {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("the identity in {} is {peer}, which is not a control node", path.display())]
    NoVoter { path: PathBuf, peer: Peer },
    #[error("cannot listen on {address}/udp for nodes and the CLI")]
    Quic {
        address: SocketAddr,
        #[source]
        source: LocalError,
    },
    #[error("cannot listen on {address}/tcp for the HTTP API")]
    Http {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "without TLS the HTTP API would send tokens unencrypted over the network; instead of {address}, listen on a \
         loopback address such as 127.0.0.1:{}", address.port()
    )]
    PlainHttp { address: SocketAddr },
    #[error(
        "this machine's clock says {}, but the certificate of this node is valid from {}; set the clock",
        .clock.to_minute(), .from.to_minute()
    )]
    TooEarly { clock: Timestamp, from: Timestamp },
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("{CLONED}")]
    Cloned,
    #[error("the sealing key of this server cannot be used")]
    SealingKey(#[source] SealError),
    #[error("the certificate authority could not be opened")]
    Authority(#[from] AuthorityError),
    #[error("the authority's certificate in the cluster's state is damaged")]
    AuthorityForm,
    #[error("the node's new certificate could not be saved")]
    Renewal(#[source] IdentityError),
    #[error("the node's new certificate cannot be used")]
    Local(#[source] LocalError),
    #[error(transparent)]
    Modules(#[from] BlobError),
    #[error("the store contains no cluster after {} s; are the other control nodes running?", .0.as_secs())]
    NoState(Duration),
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl StartError {
    /// Whether the unseal key is another one than the cluster's, which only a person can have brought about.
    pub fn is_wrong_key(&self) -> bool {
        matches!(self, StartError::Vault(VaultError::WrongUnsealKey { .. } | VaultError::UnsealKeyForm { .. }))
    }
}

/// Why a control node cannot go on. Opening it again says what can be done.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Raft(#[from] Fatal),
    #[error("the QUIC endpoint on {0} can no longer be used")]
    Endpoint(SocketAddr),
    #[error("{CLONED}")]
    Cloned,
}

/// A control node that listens and is ready to [`run`](Control::run).
#[derive(Debug)]
pub struct Control {
    core: Arc<Core>,
    driver: Driver,
    certifier: Certifier,
    notifier: Notifier,
    plane: AgentPlane,
    front: Front,
    listener: OwnedMutexGuard<Listener>,
    refused: mpsc::Receiver<Refusal>,
    layout: Layout,
    names: Vec<String>,
    founded: Option<Founded>,
    stop: CancellationToken,
}

/// The way in to a control node; cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    core: Arc<Core>,
    front: Front,
    stop: CancellationToken,
}

impl Control {
    /// Opens the data directory, or founds a cluster in it if it is empty, and listens.
    pub async fn start(config: Config) -> Result<(Control, Handle), StartError> {
        let http = HttpPorts::bind(&config).await?;
        let layout = Layout::new(&config.data_dir);
        // One that cannot be looked at is not absent: founding anew would write over its node's identity.
        let exists = layout.raft().try_exists().map(|exists| exists || layout.joining().exists());
        let founded = match exists.map_err(|source| StartError::Store { path: layout.raft(), source })? {
            true => found::untold(&layout),
            false => {
                // A port that is taken is better known before there is a cluster. Those who listen need its identity.
                let taken = |source| StartError::Quic { address: config.listen_quic, source: LocalError::Bind(source) };
                std::net::UdpSocket::bind(config.listen_quic).map_err(taken)?;
                Some(found::found(&config, &layout, now()).await?)
            }
        };
        let front = Front::with(&config, http)?;
        let (mut control, handle) = Control::open(&config, &front).await?;
        control.founded = founded;
        Ok((control, handle))
    }

    /// Opens the control plane of a cluster that was founded, behind ports that are open.
    pub async fn open(config: &Config, front: &Front) -> Result<(Control, Handle), StartError> {
        let layout = Layout::new(&config.data_dir);
        if layout.node().join(CLONE_MARKER).exists() {
            return Err(StartError::Cloned);
        }
        // Opening would make an empty one where the disk with the right one is away. A server that has just joined has
        // none yet: the others send it what is in theirs.
        let exists =
            layout.raft().join(store::FILE_NAME).try_exists().map(|exists| exists || layout.joining().exists());
        if !exists.map_err(|source| StartError::Store { path: layout.raft(), source })? {
            return Err(StartError::NoStore { path: layout.raft() });
        }
        let identity = front.identity().borrow().clone();
        let &Peer::Node { raft: Some(raft_id), .. } = identity.peer() else {
            return Err(StartError::NoVoter { path: layout.node(), peer: identity.peer().clone() });
        };
        // Nobody would take it for whom it is, its own agent included.
        let (clock, from) = (now(), identity.not_before());
        if clock < from {
            return Err(StartError::TooEarly { clock, from });
        }
        let cluster = identity.cluster();
        let mut listener = front.listener().await;
        let raft_config = RaftConfig::new(RaftId(raft_id), cluster.to_string(), layout.raft());
        let peers = Peers::new(front.endpoint().clone());
        let raft = Raft::start(raft_config, peers.clone()).await?;
        let (refusals, refused) = Refusals::new();
        let refusals = Arc::new(refusals);
        front.let_in(&raft, refusals.clone());
        let opened = async {
            let joins = layout.joining().exists().then_some(NodeId(raft_id));
            let record = cluster_record(&raft, joins, &mut listener).await?;
            joined(&layout)?;
            unsealed(config, &layout, &raft, &record, identity, front.endpoint())
        };
        let Opened { vault, unseal, authority, identity, blobs } = match opened.await {
            Ok(opened) => opened,
            Err(error) => {
                let why = chain(&error);
                listener.turn_away(&why);
                front.say(why);
                // So that the store is closed when the caller hears of it.
                raft.shutdown().await;
                return Err(error);
            }
        };
        front.renewed(identity);
        front.certified(authority.issue_server(&config.names, now()));
        // The state may be of a time when the clock was ahead; and a machine without a battery learns what time it is
        // only after this process was started.
        clock::advance(raft.state().newest().max(now()));

        let published = Driver::overview(&raft);
        let (vault, sessions, inbox) = (Arc::new(vault), Sessions::default(), Arc::new(Inbox::default()));
        // This server has missed any restart notice, and nodes need a moment to notice that it is back.
        raft.state().nodes.keys().for_each(|node| inbox.restarting(*node, clock::steady()));
        let core = Arc::new(Core {
            raft: raft.clone(),
            peers,
            vault: vault.clone(),
            cluster,
            authority: authority.fingerprint(),
            blobs: blobs.clone(),
            sessions: sessions.clone(),
            inbox: inbox.clone(),
            overview: published.subscribe(),
            refusals,
            disk: disk::Disk::of(&config.data_dir),
            data_dir: config.data_dir.clone(),
            unseal,
            proposals: AtomicU64::new(0),
            backups: tokio::sync::Mutex::default(),
            backup_work: std::sync::Mutex::default(),
            volume_move: tokio::sync::Mutex::default(),
            under_way: TaskTracker::new(),
        });
        let plane = AgentPlane {
            raft: raft.clone(),
            vault: vault.clone(),
            sessions: sessions.clone(),
            inbox: inbox.clone(),
            blobs,
        };
        let overview = published.subscribe();
        let certifier =
            Certifier { raft: raft.clone(), vault: vault.clone(), overview, root: config.acme_root.clone() };
        let notifier = Notifier { raft: raft.clone(), vault: vault.clone(), overview: published.subscribe() };
        let driver = Driver { raft, vault, cluster, inbox, sessions, published };
        let stop = CancellationToken::new();
        let handle = Handle { core: core.clone(), front: front.clone(), stop: stop.clone() };
        info!(quic = %front.quic_address(), http = %front.http_address(), %cluster, "control node started");
        let front = front.clone();
        let names = config.names.clone();
        let founded = None;
        let control = Control {
            core,
            driver,
            certifier,
            notifier,
            plane,
            front,
            listener,
            refused,
            layout,
            names,
            founded,
            stop,
        };
        Ok((control, handle))
    }

    /// What is to be told once, if this start founded the cluster, or an earlier one that did not come to tell it.
    pub fn founded(&mut self) -> Option<Founded> {
        self.founded.take()
    }

    /// Works until [`Handle::shutdown`], then hands leadership over and closes; or until Raft can do no more. Then the
    /// ports stay open, and another can be [opened](Control::open) behind them.
    pub async fn run(self) -> Result<(), RunError> {
        let Control {
            core,
            driver,
            certifier,
            notifier,
            plane,
            front,
            mut listener,
            refused,
            layout,
            names,
            founded: _,
            stop,
        } = self;
        let raft = core.raft.clone();
        let (end, ending) = watch::channel(None);
        let mut connections = std::pin::pin!(accept(core.clone(), plane, &mut listener, ending.clone()).fuse());
        let mut http = std::pin::pin!(http::serve(http::router(core.clone()), front.http(), ending).fuse());
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            fatal = raft.fatal() => Err(fatal.into()),
            // It ends when Raft has; that knows why.
            () = driver.run() => Err(raft.fatal().await.into()),
            // Nothing was told to end, so that only their ports can have failed.
            () = &mut connections => Err(RunError::Endpoint(front.quic_address())),
            () = &mut http => Err(RunError::Endpoint(front.http_address())),
            never = certifier.run() => match never {},
            never = api::backup::keep(core.clone()) => match never {},
            never = api::volume::recover(core.clone()) => match never {},
            () = marked_as_clone(layout.node().join(CLONE_MARKER)) => Err(RunError::Cloned),
            never = notifier.run() => match never {},
            never = announce(core.clone(), refused) => match never {},
            never = members::look_after(raft.clone()) => match never {},
            never = api::modules::complete(core.clone()) => match never {},
            never = api::webhook::carry_out(core.clone()) => match never {},
            never = keep_certified(core.clone(), front.clone(), layout, names) => match never {},
        };
        let why = match &ended {
            Ok(()) => "the control node is stopping".to_owned(),
            Err(error) => {
                let error = chain(error);
                error!(error, "the control node cannot continue");
                error
            }
        };
        front.say(why.clone());
        if !matches!(ended, Err(RunError::Endpoint(_))) {
            // Whoever has asked is answered: that it was done, or why not.
            core.under_way.close();
            let answered = async {
                tokio::select! {
                    () = core.under_way.wait() => {}
                    ((), ()) = async { tokio::join!(&mut connections, &mut http) } => {}
                }
            };
            if timeout(LAST_ANSWERS_MAX, answered).await.is_err() {
                debug!("some requests are cut off");
            }
            if ended.is_ok() {
                // While the connections to the other servers are open; otherwise they wait for an election timeout.
                tokio::select! {
                    transferred = raft.transfer_leader() => debug!(?transferred, "leadership was offered"),
                    ((), ()) = async { tokio::join!(&mut connections, &mut http) } => {}
                }
            }
            end.send_replace(Some(why));
            if timeout(GOODBYES_MAX, async { tokio::join!(connections, http) }).await.is_err() {
                debug!("some connections were not closed cleanly");
            }
        }
        if ended.is_ok() {
            front.close().await;
        }
        raft.shutdown().await;
        ended
    }
}

impl Handle {
    /// The state as applied here.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.core.raft.watch()
    }

    /// What is known beside the state, renewed at every decision while this node leads.
    pub fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.core.overview.clone()
    }

    pub fn cluster(&self) -> ClusterId {
        self.core.cluster
    }

    /// The ports, which stay open when the control plane cannot go on.
    pub fn front(&self) -> &Front {
        &self.front
    }

    pub fn quic_address(&self) -> SocketAddr {
        self.front.quic_address()
    }

    pub fn http_address(&self) -> SocketAddr {
        self.front.http_address()
    }

    /// Resolves when Raft can do no more.
    pub fn fatal(&self) -> impl Future<Output = Fatal> + Send + 'static {
        self.core.raft.fatal()
    }

    /// Makes [`Control::run`] end.
    pub fn shutdown(&self) {
        self.stop.cancel();
    }
}

/// Completes when the agent of this process has learned that the machine is a clone, which must not vote or lead.
async fn marked_as_clone(marker: PathBuf) {
    while !tokio::fs::try_exists(&marker).await.unwrap_or(false) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// From now on the store of this server must be there.
fn joined(layout: &Layout) -> Result<(), StartError> {
    match std::fs::remove_file(layout.joining()) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(StartError::Store { path: layout.joining(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// What the state of the cluster and the unseal key give together.
struct Opened {
    vault: Vault,
    unseal: Origin,
    authority: Authority,
    identity: Identity,
    blobs: Blobs,
}

fn unsealed(
    config: &Config,
    layout: &Layout,
    raft: &Raft,
    record: &Cluster,
    identity: Identity,
    endpoint: &Endpoint,
) -> Result<Opened, StartError> {
    let (vault, unseal) = open_vault(config, layout, &raft.state(), record, &identity)?;
    let authority = open_authority(&raft.state(), &vault)?;
    let identity = match now() >= identity.renew_at() {
        true => renewed(&authority, &identity, layout, endpoint)?,
        false => identity,
    };
    if let Err(error) = local_admin::ensure(&authority, &raft.state(), layout, now()) {
        warn!(error = chain(&*error), "cannot save the local admin identity; `orca` needs a context on this server");
    }
    let blobs = Blobs::open(layout.modules())?;
    blobs.sweep(&api::deploy::modules(&raft.state()))?;
    Ok(Opened { vault, unseal, authority, identity, blobs })
}

/// With the unseal key where there is one, else with what this server was given when it joined.
fn open_vault(
    config: &Config,
    layout: &Layout,
    state: &State,
    record: &Cluster,
    identity: &Identity,
) -> Result<(Vault, Origin), StartError> {
    let cluster = identity.cluster();
    let unseal = match UnsealKey::of(&config.unseal) {
        Err(missing @ VaultError::UnsealKeyMissing { .. }) => {
            let Peer::Node { node, .. } = identity.peer() else { return Err(missing.into()) };
            let root = state.nodes.get(node).and_then(|node| node.root.as_ref()).ok_or(missing)?;
            let key = SealingKey::load_or_create(&layout.node()).map_err(StartError::SealingKey)?;
            return Ok((Vault::open_with(cluster, &key, record.root.version, root)?, Origin::Server));
        }
        loaded => loaded?,
    };
    Ok((Vault::open(cluster, &unseal, &record.root)?, unseal.origin().clone()))
}

/// Waits until the state has the cluster in it, and answers peers meanwhile: with several control nodes, they need
/// each other's votes first. A server that `joins` needs what the others have written down for it as well, which is
/// newer.
async fn cluster_record(raft: &Raft, joins: Option<NodeId>, listener: &mut Listener) -> Result<Cluster, StartError> {
    let mut states = raft.watch();
    let fatal = raft.fatal();
    let mut fatal = std::pin::pin!(fatal);
    let deadline = tokio::time::sleep(STATE_DEADLINE);
    let mut deadline = std::pin::pin!(deadline);
    loop {
        {
            let state = states.borrow_and_update();
            if let Some(cluster) = &state.cluster
                && joins.is_none_or(|node| state.nodes.contains_key(&node))
            {
                return Ok(cluster.clone());
            }
        }
        tokio::select! {
            _ = states.changed() => {}
            fatal = &mut fatal => return Err(fatal.into()),
            () = &mut deadline => return Err(StartError::NoState(STATE_DEADLINE)),
            Some(connection) = listener.accept() => match connection.plane() {
                Plane::Peer => {
                    let (raft, over) = (raft.clone(), raft.fatal());
                    tokio::spawn(async move {
                        tokio::select! {
                            () = peer_plane::serve(raft, None, connection.clone()) => {}
                            _ = over => connection.close("the control plane has stopped; try again"),
                        }
                    });
                }
                Plane::Agent | Plane::Client | Plane::Mesh => {
                    connection.close("this control node is starting; try again");
                }
            },
        }
    }
}

/// Serves every connection, each in its own task, until the control plane ends; then the others are told why.
async fn accept(
    core: Arc<Core>,
    plane: AgentPlane,
    listener: &mut Listener,
    mut ending: watch::Receiver<Option<String>>,
) {
    let (mut clients, mut nodes) = (JoinSet::new(), JoinSet::new());
    let told = ending.clone();
    let slots = Slots::new(CLIENTS);
    let forwarded = http::Forwarded::new(core.clone());
    loop {
        tokio::select! {
            connection = listener.accept() => {
                let Some(connection) = connection else {
                    error!("the QUIC endpoint is closed");
                    return;
                };
                if connection.plane() != Plane::Client && nodes.len() >= NODES_MAX {
                    warn!(source = %connection.remote_address(), "too many connections of nodes");
                    connection.close("too many connections; try again");
                    continue;
                }
                debug!(source = %connection.remote_address(), peer = %connection.peer(), plane = %connection.plane(), "connected");
                let told = told.clone();
                match connection.plane() {
                    Plane::Peer => {
                        let serving = peer_plane::serve(core.raft.clone(), Some(forwarded.clone()), connection.clone());
                        nodes.spawn(until(told, connection, serving))
                    }
                    Plane::Agent => nodes.spawn(until(told, connection.clone(), plane.clone().serve(connection))),
                    Plane::Client => {
                        let serving = client(core.clone(), slots.clone(), connection.clone());
                        clients.spawn(until(told, connection, serving))
                    }
                    // It has an endpoint of its own.
                    Plane::Mesh => continue,
                };
            }
            Some(ended) = clients.join_next() => served(&ended),
            Some(ended) = nodes.join_next() => served(&ended),
            _ = ending.wait_for(Option::is_some) => break,
        }
    }
    listener.turn_away("the control plane has stopped; try again");
    while let Some(ended) = clients.join_next().await {
        served(&ended);
    }
    while let Some(ended) = nodes.join_next().await {
        served(&ended);
    }
}

/// Serves one connection of somebody who has shown a token or a certificate for one, while there is a place for it.
async fn client(core: Arc<Core>, slots: Slots, connection: Connection) {
    let Some(token) = api::shown(&connection).cloned() else {
        // The endpoint lets nobody else open this plane.
        connection.close("a user's certificate or a token is needed");
        return;
    };
    let slot = match slots.enter_as(connection.remote_address(), &token) {
        Ok(slot) => slot,
        Err(crowded) => {
            warn!(source = %connection.remote_address(), %token, %crowded, "a connection is refused");
            connection.close(&format!("{crowded}; close some, or give each program its own token"));
            return;
        }
    };
    tokio::select! {
        () = api::serve(core, token, connection.clone()) => {}
        () = slot.evicted() => {
            connection.close("all connections were in use, and the token of this one had the most; try again");
        }
    }
}

/// Serves a connection to its end, or to the end of the control plane.
async fn until(mut ending: watch::Receiver<Option<String>>, connection: Connection, serving: impl Future<Output = ()>) {
    tokio::select! {
        () = serving => {}
        why = ending.wait_for(Option::is_some) => {
            // Who ended it without a word has panicked.
            let why = why.ok().and_then(|why| why.clone()).unwrap_or_default();
            connection.close(&why);
        }
    }
}

fn served(ended: &Result<(), JoinError>) {
    if let Err(failed) = ended
        && failed.is_panic()
    {
        error!(%failed, "serving a connection panicked");
    }
}

/// Writes refusals into the audit trail.
async fn announce(core: Arc<Core>, mut refused: mpsc::Receiver<Refusal>) -> Infallible {
    while let Some(Refusal { actor, source, announcement }) = refused.recv().await {
        warn!(%source, actor = %actor, what = announcement.text, "refused");
        let command = Command::Announce(vec![announcement]);
        let entry = Entry { at: clock::steady(), actor, source: Some(source.to_string()), command };
        // Where nobody leads it is in our own log at least.
        if core.led().await.is_ok()
            && let Err(error) = core.raft.propose(entry).await
        {
            debug!(error = chain(&error), "a refusal could not be logged as an event");
        }
    }
    // Its sender lives as long as the node.
    std::future::pending().await
}

/// Renews the node's certificate when two thirds of its life are over.
async fn keep_certified(core: Arc<Core>, front: Front, layout: Layout, names: Vec<String>) -> Infallible {
    loop {
        let current = front.identity().borrow().clone();
        let now = now();
        if now < current.renew_at() {
            tokio::time::sleep(current.renew_at().since(now).min(RENEWAL_CHECK)).await;
            continue;
        }
        let renewal = open_authority(&core.raft.state(), &core.vault).and_then(|authority| {
            let identity = renewed(&authority, &current, &layout, front.endpoint())?;
            Ok((identity, authority.issue_server(&names, now)))
        });
        match renewal {
            Ok((new, server)) => {
                // It lasts as long.
                front.certified(server);
                info!(not_after = ?new.not_after(), "the node's certificate was renewed");
                front.renewed(new);
            }
            Err(error) => {
                warn!(error = chain(&error), "the node's certificate could not be renewed; Orca tries again");
                tokio::time::sleep(RENEWAL_PAUSE).await;
            }
        }
    }
}

fn open_authority(state: &State, vault: &Vault) -> Result<Authority, StartError> {
    let cluster = state.cluster.as_ref().ok_or(StartError::AuthorityForm)?;
    let key = state.data_keys.get(&cluster.ca_key.key).ok_or(StartError::AuthorityForm)?;
    let opened = vault.open_value(&key.key, &Place::authority(cluster.ca_key.version), &cluster.ca_key)?;
    let certificate = pem::parse(&cluster.ca_certificate).map_err(|_| StartError::AuthorityForm)?;
    Ok(Authority::open(certificate.contents(), opened.expose())?)
}

/// A new key and certificate for the same node, kept and in use.
fn renewed(
    authority: &Authority,
    identity: &Identity,
    layout: &Layout,
    endpoint: &Endpoint,
) -> Result<Identity, StartError> {
    let &Peer::Node { node, raft } = identity.peer() else {
        return Err(StartError::NoVoter { path: layout.node(), peer: identity.peer().clone() });
    };
    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), node, raft, now())?;
    let identity = request.into_identity(&issued).map_err(StartError::Renewal)?;
    identity.save(&layout.node()).map_err(StartError::Renewal)?;
    endpoint.renew(identity.clone()).map_err(StartError::Local)?;
    Ok(identity)
}
