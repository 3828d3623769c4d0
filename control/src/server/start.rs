//! Starts the control plane of a server: bootstraps a cluster if the data directory is empty, opens Raft, waits for the
//! cluster state, and assembles the [`Control`].
//!
//! Connections are admitted in two stages. Other servers come first, because this server may need an election to get
//! the state. Agents and users are admitted once it has the state.
//!
//! A server that is added to an existing cluster is *joining* until it has first received the state. A marker file in
//! its data directory records this.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use orca_cluster::metrics::{MetricRecorder, MetricStore};
use orca_model::id::NodeId;
use orca_model::state::{Cluster, State};
use orca_task::BoxFuture;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::{LocalError, STARTING_MESSAGE};
use orca_wire::message::agent::CLONE_MARKER;
use orca_wire::{Listener, Peer, Plane};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use super::background::TaskInputs;
use super::rejoin::{open_raft, renew_if_expired};
use super::unseal::{UnsealedResources, unseal_resources};
use super::{Control, Handle};
use crate::auth::Refusals;
use crate::auth::catch_up::CatchUp;
use crate::bootstrap;
use crate::certificate::acme::AcmeIssuer;
use crate::clock::{self, now};
use crate::config::{Config, Layout};
use crate::core::{Auth, Core, Metrics, ServerIdentity};
use crate::error::StartError;
use crate::leader::LeaderDriver;
use crate::listener::{ApiListener, HttpPorts};
use crate::notify::Notifier;
use crate::raft::peers::Peers;
use crate::raft::{Raft, RaftConfig, RaftId};
use crate::reader::CheckoutReader;
use crate::server::peer_requests;
use crate::session::{AgentServer, Sessions};
use crate::store::disk;

/// How long a starting server waits for the cluster state. Replaying its own store takes milliseconds, but a cluster
/// with several servers may first need an election.
const STATE_TIMEOUT: Duration = Duration::from_secs(30);

impl Control {
    /// Opens the data directory, or bootstraps a cluster in it if it is empty, and listens.
    pub fn start(config: Config) -> BoxFuture<'static, Result<(Control, Handle), StartError>> {
        Box::pin(Control::bind_and_open(config))
    }

    /// Opens the control plane of a bootstrapped cluster on ports that are already open.
    pub fn open<'a>(
        config: &'a Config,
        api_listener: &'a ApiListener,
    ) -> BoxFuture<'a, Result<(Control, Handle), StartError>> {
        Box::pin(Control::open_data_directory(config, api_listener))
    }

    async fn bind_and_open(config: Config) -> Result<(Control, Handle), StartError> {
        let http = HttpPorts::bind(&config).await?;
        let layout = Layout::new(&config.data_dir);

        // An inaccessible store must not be taken for an absent one: bootstrapping would overwrite the node's identity.
        let has_store =
            layout.raft_dir().try_exists().map_err(|source| StartError::Store { path: layout.raft_dir(), source })?;

        // A server that is joining already belongs to a cluster, even if it has no store yet.
        let belongs_to_cluster = has_store || layout.join_marker_file().exists();
        let bootstrap_info = if belongs_to_cluster {
            // An earlier start may have created the cluster, and stopped before it displayed the admin token.
            bootstrap::load_pending_info(&layout)
        } else {
            // The QUIC listener needs the identity that bootstrapping creates, so it cannot be opened yet. Binding its
            // port briefly detects a conflict before the cluster is created.
            std::net::UdpSocket::bind(config.listen_quic)
                .map_err(|source| StartError::Quic { address: config.listen_quic, source: LocalError::Bind(source) })?;
            Some(bootstrap::create_cluster(&config, &layout, now()).await?)
        };

        let api_listener = ApiListener::with_http_ports(&config, http)?;
        let (mut control, handle) = Control::open(&config, &api_listener).await?;
        control.bootstrap_info = bootstrap_info;
        Ok((control, handle))
    }

    async fn open_data_directory(config: &Config, api_listener: &ApiListener) -> Result<(Control, Handle), StartError> {
        let layout = Layout::new(&config.data_dir);
        // This marker is written when the cluster finds that another machine already uses this node's identity.
        if layout.node_dir().join(CLONE_MARKER).exists() {
            return Err(StartError::Cloned);
        }

        // The identity is this node's certificate. That of a server contains its Raft ID.
        Box::pin(renew_if_expired(&config.data_dir, api_listener)).await;
        let identity = api_listener.identity().borrow().clone();
        let &Peer::Node { raft: Some(raft_id), .. } = identity.peer() else {
            return Err(StartError::NotServerIdentity { path: layout.node_dir(), peer: identity.peer().clone() });
        };

        // No peer, including this node's own agent, would accept a certificate that is not valid yet. One that is due is
        // replaced below.
        let clock = now();
        let valid_from = identity.not_before();
        if clock < valid_from && !identity.is_renewal_due(clock) {
            return Err(StartError::CertificateNotYetValid { clock, valid_from });
        }

        let cluster = identity.cluster();
        let mut listener = api_listener.listener().await;
        let raft_config = RaftConfig::new(RaftId(raft_id), cluster.to_string(), layout.raft_dir());
        let peers = Peers::new(api_listener.endpoint().clone());
        let raft = Box::pin(open_raft(&config.data_dir, raft_config, &peers)).await?;

        // `refusals` counts refused requests. The receiver gets those that are to be recorded as events.
        let (refusals, refusal_receiver) = Refusals::new();
        let refusals = Arc::new(refusals);
        let catch_up = Arc::new(CatchUp::new(raft.watch()));
        api_listener.admit_servers(&raft, refusals.clone(), catch_up.clone());

        // Raft is running now, and must be shut down if any of these steps fails.
        let opening = async {
            let joining_node = layout.join_marker_file().exists().then_some(NodeId(raft_id));
            let cluster_record = wait_for_cluster(&raft, joining_node, &mut listener).await?;
            api_listener.admit_agents_and_users();
            finish_join(&layout)?;
            // The keys of the vault and of the certificate authority are stored encrypted in the cluster state.
            unseal_resources(config, &layout, &raft, &cluster_record, identity, api_listener.endpoint())
        };
        let UnsealedResources { vault, unseal_key_origin, authority, identity, blobs } = match opening.await {
            Ok(resources) => resources,
            Err(error) => {
                let reason = error_chain(&error);
                listener.reject_pending(&reason);
                api_listener.set_unavailable(reason);
                raft.shutdown().await;
                return Err(error);
            }
        };

        api_listener.set_identity(identity);
        api_listener.set_certificate(authority.issue_server(&config.names, now()));

        // Stored timestamps may be in the future: the clock may have been ahead when they were written, or the machine
        // may have no battery-backed clock and not know the time yet. The monotonic clock must not be behind them.
        clock::advance(raft.state().latest_timestamp().max(now()));

        let overview_sender = LeaderDriver::overview_channel(&raft);
        let vault = Arc::new(vault);
        let sessions = Sessions::new(&raft.state(), config.reconnect_wait);
        let inbox = sessions.inbox.clone();

        // A node announces its restart so that it is not taken for failed meanwhile. This server missed any such notice
        // while it was down, and nodes need a moment to reconnect. Every node is therefore treated as restarting.
        for node in raft.state().nodes.keys() {
            inbox.record_restart_notice(*node, clock::monotonic_now());
        }

        let core = Arc::new(Core {
            raft: raft.clone(),
            peers,
            vault: vault.clone(),
            identity: ServerIdentity {
                cluster,
                ca_fingerprint: authority.fingerprint(),
                process_id: config.process_id,
                unseal_key_origin,
            },
            blobs: blobs.clone(),
            sessions: sessions.clone(),
            overview: overview_sender.subscribe(),
            metrics: Metrics {
                history: parking_lot::Mutex::new(MetricRecorder::new(MetricStore::new(rand::random()))),
                proposal_count: AtomicU64::new(0),
            },
            caches: Default::default(),
            locks: Default::default(),
            auth: Auth { refusals, catch_up },
            disk: disk::DiskMonitor::new(&config.data_dir),
            checkout_reader: CheckoutReader::new(config.reader_process.clone()),
            operations: Default::default(),
            in_flight_requests: TaskTracker::new(),
        });

        // These components are only constructed here. `Control::run` starts them.
        let agent_server = AgentServer {
            raft: raft.clone(),
            vault: vault.clone(),
            sessions: sessions.clone(),
            inbox: inbox.clone(),
            blobs,
            address: config.advertise.as_str().into(),
        };
        let acme_issuer = AcmeIssuer {
            raft: raft.clone(),
            vault: vault.clone(),
            overview: overview_sender.subscribe(),
            root: config.acme_root.clone(),
            check_address: config.acme_check_address,
        };
        let notifier = Notifier { raft: raft.clone(), vault: vault.clone(), overview: overview_sender.subscribe() };
        let default_min_healthy = config.default_min_healthy;
        let driver = LeaderDriver { raft, vault, cluster, inbox, sessions, overview_sender, default_min_healthy };

        let stop = CancellationToken::new();
        let handle = Handle { core: core.clone(), api_listener: api_listener.clone(), stop: stop.clone() };
        info!(
            quic = %api_listener.quic_address(),
            http = %api_listener.http_address(),
            %cluster,
            "control node started"
        );

        let task_inputs =
            TaskInputs { acme_issuer, notifier, refused: refusal_receiver, layout, names: config.names.clone() };
        let control = Control {
            core,
            driver,
            task_inputs,
            agent_server,
            api_listener: api_listener.clone(),
            listener,
            bootstrap_info: None,
            stop,
        };
        Ok((control, handle))
    }
}

/// Waits until this server has a usable state, and returns its [`Cluster`] record. Meanwhile it serves the other
/// servers, because they may need its vote to elect a leader. `joining_node` is this server, if it is joining.
async fn wait_for_cluster(
    raft: &Raft,
    joining_node: Option<NodeId>,
    listener: &mut Listener,
) -> Result<Cluster, StartError> {
    let mut states = raft.watch();
    let fatal = raft.fatal();
    let mut fatal = std::pin::pin!(fatal);
    let deadline = tokio::time::sleep(STATE_TIMEOUT);
    let mut deadline = std::pin::pin!(deadline);

    loop {
        let cluster = cluster_if_caught_up(raft, &states.borrow_and_update(), joining_node);
        if let Some(cluster) = cluster {
            return Ok(cluster);
        }

        tokio::select! {
            _ = states.changed() => {}
            fatal = &mut fatal => return Err(fatal.into()),
            () = &mut deadline => return Err(StartError::NoState(STATE_TIMEOUT)),
            Some(connection) = listener.accept() => match connection.plane() {
                Plane::Peer => {
                    // Only Raft requests are served, because the API does not exist yet.
                    let api = None;
                    let stopped = raft.fatal();
                    let raft = raft.clone();
                    orca_task::spawn(async move {
                        tokio::select! {
                            () = peer_requests::serve(raft, api, connection.clone()) => {}
                            _ = stopped => connection.close("the control plane has stopped; try again"),
                        }
                    });
                }
                Plane::Agent | Plane::Client | Plane::Mesh => connection.close(STARTING_MESSAGE),
            },
        }
    }
}

/// Returns the cluster's record if the state is recent enough for this server to start with it.
fn cluster_if_caught_up(raft: &Raft, state: &State, joining_node: Option<NodeId>) -> Option<Cluster> {
    let cluster = state.cluster.as_ref()?;

    // A server that is joining has not caught up until the state lists it as a node.
    if joining_node.is_some_and(|node| !state.nodes.contains_key(&node)) {
        return None;
    }

    // A server that replaced its store has a new Raft ID, and sees an old state until it applies the entry that added
    // this ID. With that state, it would accept revoked tokens and delete modules that are in use.
    let has_replaced_store = !raft.id().is_first();
    if has_replaced_store && !raft.is_admitted() {
        return None;
    }

    Some(cluster.clone())
}

/// Marks the join as complete. From then on, this server's store must exist.
fn finish_join(layout: &Layout) -> Result<(), StartError> {
    match std::fs::remove_file(layout.join_marker_file()) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(StartError::Store { path: layout.join_marker_file(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
