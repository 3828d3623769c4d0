//! The listening ports of a control node. They stay open for the life of the process. While the control plane is down,
//! clients receive an error with the reason instead of timing out.

pub mod limits;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::{fmt, io};

use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_task::BoxFuture;
use orca_wire::endpoint::{AdmissionCheck, Caller as Dialer, Rejection, STARTING_MESSAGE};
use orca_wire::identity::{Identity, Peer, ServerCertificate};
use orca_wire::{Endpoint, Listener, Plane};
use parking_lot::RwLock;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio_rustls::TlsAcceptor;

use crate::auth::catch_up::CatchUp;
use crate::auth::{self, Refusals};
use crate::clock::now;
use crate::config::{Config, Layout};
use crate::error::StartError;
use crate::raft::Raft;
use crate::session::NODE_REMOVED_MESSAGE;

/// The listening ports of a control node. Cheap to clone; they close when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct ApiListener {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    endpoint: Endpoint,
    /// The running control plane holds this lock.
    listener: Arc<Mutex<Listener>>,
    http: HttpPorts,
    admission: AdmissionPolicy,
    identity: watch::Sender<Identity>,
    quic_address: SocketAddr,
}

/// The ports of the HTTP API: plain HTTP for this machine, TLS for others.
#[derive(Debug)]
pub(crate) struct HttpPorts {
    listeners: Vec<TcpListener>,
    /// The address that serves plain HTTP.
    address: SocketAddr,
    /// Uses the newest certificate. `None` until the control plane has first opened.
    tls: watch::Sender<Option<Arc<ServerConfig>>>,
}

impl HttpPorts {
    /// Rejects invalid addresses before anything is created.
    pub(crate) async fn bind(config: &Config) -> Result<HttpPorts, StartError> {
        let plain = config.listen_http;
        if !plain.ip().is_loopback() {
            return Err(StartError::PlainHttp { address: plain });
        }

        // A wildcard address includes loopback, and the OS does not allow two sockets on the same address.
        let wildcard = config.listen_https.filter(|public| public.ip().is_unspecified());
        let addresses = match wildcard {
            Some(wildcard) => vec![wildcard],
            None => std::iter::once(plain).chain(config.listen_https).collect(),
        };

        let mut listeners = Vec::new();
        for address in addresses {
            listeners.push(TcpListener::bind(address).await.map_err(|source| StartError::Http { address, source })?);
        }

        let bound = listeners[0].local_addr().map_err(|source| StartError::Http { address: plain, source })?;
        Ok(HttpPorts { listeners, address: SocketAddr::new(plain.ip(), bound.port()), tls: watch::Sender::new(None) })
    }

    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        // Loopback first, so that remote clients cannot delay local ones.
        std::future::poll_fn(|cx| {
            let accepted = self.listeners.iter().map(|listener| listener.poll_accept(cx)).find(Poll::is_ready);
            accepted.unwrap_or(Poll::Pending)
        })
        .await
    }

    pub(crate) fn tls(&self) -> Option<TlsAcceptor> {
        self.tls.borrow().clone().map(TlsAcceptor::from)
    }
}

#[cfg(test)]
impl From<TcpListener> for HttpPorts {
    fn from(listener: TcpListener) -> HttpPorts {
        let address = listener.local_addr().expect("the listener is bound");
        HttpPorts { listeners: vec![listener], address, tls: watch::Sender::new(None) }
    }
}

impl ApiListener {
    /// Opens the ports of a node that has an identity. No client is admitted until the control plane is up.
    pub async fn open(config: &Config) -> Result<ApiListener, StartError> {
        let http = HttpPorts::bind(config).await?;
        ApiListener::with_http_ports(config, http)
    }

    pub(crate) fn with_http_ports(config: &Config, http: HttpPorts) -> Result<ApiListener, StartError> {
        let layout = Layout::new(&config.data_dir);
        // An expired certificate still identifies this node. It is renewed when the control plane opens.
        let identity = Identity::load(&layout.node_dir(), None, Timestamp(0))
            .map_err(|source| StartError::Identity { path: layout.node_dir(), source })?;
        if !matches!(identity.peer(), Peer::Node { raft: Some(_), .. }) {
            return Err(StartError::NotServerIdentity { path: layout.node_dir(), peer: identity.peer().clone() });
        }

        let admission = AdmissionPolicy::new(ControlPlane::NotOpened);
        let quic = Endpoint::server(config.listen_quic, identity.clone(), admission.clone());
        let quic_error = |source| StartError::Quic { address: config.listen_quic, source };
        let (endpoint, listener) = quic.map_err(quic_error)?;
        let quic_address = endpoint.local_address().map_err(quic_error)?;

        let listener = Arc::new(Mutex::new(listener));
        let identity = watch::Sender::new(identity);
        let shared = Shared { endpoint, listener, http, admission, identity, quic_address };
        Ok(ApiListener { shared: Arc::new(shared) })
    }

    /// Marks the control plane as down, with this reason.
    pub fn set_unavailable(&self, reason: String) {
        self.shared.admission.set(ControlPlane::Down { reason });
    }

    /// The reason that the control plane is down, if it is.
    pub(crate) fn unavailable_reason(&self) -> Option<String> {
        match &*self.shared.admission.0.read() {
            ControlPlane::NotOpened => Some(STARTING_MESSAGE.to_owned()),
            ControlPlane::Down { reason } => Some(reason.clone()),
            ControlPlane::Up { .. } => None,
        }
    }

    /// Starts admitting other servers, from which this one may need the cluster state.
    pub(crate) fn admit_servers(&self, raft: &Raft, refusals: Arc<Refusals>, catch_up: Arc<CatchUp>) {
        self.shared.admission.set(ControlPlane::Up {
            states: raft.watch(),
            applied: raft.applied_index_getter(),
            refusals,
            catch_up,
            is_starting: true,
        });
    }

    /// Also admits the agents and users that are registered in the cluster state.
    pub(crate) fn admit_agents_and_users(&self) {
        if let ControlPlane::Up { is_starting, .. } = &mut *self.shared.admission.0.write() {
            *is_starting = false;
        }
    }

    /// Waits for the previous control plane to release the listener.
    pub(crate) async fn listener(&self) -> OwnedMutexGuard<Listener> {
        self.shared.listener.clone().lock_owned().await
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.shared.endpoint
    }

    pub(crate) fn http(&self) -> &HttpPorts {
        &self.shared.http
    }

    /// Replaces the TLS certificate of the HTTP API.
    pub(crate) fn set_certificate(&self, certificate: ServerCertificate) {
        let ServerCertificate { chain, key } = certificate;
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider has the cipher suites of TLS 1.2 and 1.3")
            .with_no_client_auth()
            .with_single_cert(chain, key);
        let mut config = config.expect("the CA has signed this key");
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        self.shared.http.tls.send_replace(Some(Arc::new(config)));
    }

    /// Publishes the node's renewed identity.
    pub(crate) fn set_identity(&self, identity: Identity) {
        self.shared.identity.send_replace(identity);
    }

    /// The identity channel, which the agent of this process shares.
    pub fn identities(&self) -> watch::Sender<Identity> {
        self.shared.identity.clone()
    }

    /// The node's identity, updated on each renewal.
    pub fn identity(&self) -> watch::Receiver<Identity> {
        self.shared.identity.subscribe()
    }

    pub fn quic_address(&self) -> SocketAddr {
        self.shared.quic_address
    }

    pub fn http_address(&self) -> SocketAddr {
        self.shared.http.address
    }

    /// Notifies all connected clients that this server has stopped serving.
    pub async fn close(&self) {
        self.shared.endpoint.close("the control node is stopping").await;
    }
}

/// Returns the index of the last applied Raft entry.
type AppliedIndex = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// Admits or rejects connections at the handshake. Authorization is checked per request.
#[derive(Clone)]
struct AdmissionPolicy(Arc<RwLock<ControlPlane>>);

/// The state of the control plane behind the ports.
enum ControlPlane {
    /// The first attempt to open it has no result yet.
    NotOpened,
    Down {
        reason: String,
    },
    Up {
        states: watch::Receiver<Arc<State>>,
        applied: AppliedIndex,
        refusals: Arc<Refusals>,
        catch_up: Arc<CatchUp>,
        is_starting: bool,
    },
}

impl fmt::Debug for AdmissionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdmissionPolicy")
    }
}

impl AdmissionCheck for AdmissionPolicy {
    fn check<'a>(&'a self, dialer: &'a Dialer<'_>) -> BoxFuture<'a, Result<(), Rejection>> {
        Box::pin(async move {
            let token = match dialer.peer {
                Peer::User { token } => Some(token),
                Peer::Anonymous | Peer::Node { .. } => dialer.token.map(|(token, _)| token),
            };
            if let Some((token, catch_up)) = token.zip(self.catch_up()) {
                catch_up.wait_for_token(token).await;
            }
            self.admit(dialer)
        })
    }
}

impl AdmissionPolicy {
    fn new(control_plane: ControlPlane) -> AdmissionPolicy {
        AdmissionPolicy(Arc::new(RwLock::new(control_plane)))
    }

    /// `None` while no user is admitted.
    fn catch_up(&self) -> Option<Arc<CatchUp>> {
        match &*self.0.read() {
            ControlPlane::Up { catch_up, is_starting, .. } => (!is_starting).then(|| catch_up.clone()),
            ControlPlane::NotOpened | ControlPlane::Down { .. } => None,
        }
    }

    fn set(&self, control_plane: ControlPlane) {
        *self.0.write() = control_plane;
    }

    fn admit(&self, dialer: &Dialer<'_>) -> Result<(), Rejection> {
        let (applied, state, refusals) = match &*self.0.read() {
            ControlPlane::NotOpened => return Err(Rejection::Unavailable(STARTING_MESSAGE.to_owned())),
            ControlPlane::Down { reason } => return Err(Rejection::Unavailable(unavailable_reason(dialer, reason))),
            // A new store holds only an early part of the history, without the later nodes and tokens.
            ControlPlane::Up { is_starting: true, .. } if dialer.plane != Plane::Peer => {
                return Err(Rejection::Unavailable(STARTING_MESSAGE.to_owned()));
            }
            ControlPlane::Up { states, applied, refusals, .. } => {
                // Read the index first, so that the state is at least as new as the index.
                let applied = applied();
                (applied, states.borrow().clone(), refusals.clone())
            }
        };

        match (dialer.plane, dialer.peer) {
            // A server that was offline does not know the nodes that joined meanwhile, and they may be the only ones
            // with the entries that admit them. A node's ID is the index of its admission entry.
            (Plane::Peer, Peer::Node { node, .. })
                if state.cluster.is_some() && !state.nodes.contains_key(node) && Some(node.0) <= applied =>
            {
                not_a_member()
            }
            (Plane::Peer, Peer::Node { .. }) => Ok(()),
            (Plane::Agent, Peer::Node { node, .. }) if state.nodes.contains_key(node) => Ok(()),
            // Only a server that has applied the node's admission can know that it was removed. The node stops its replicas.
            (Plane::Agent, Peer::Node { node, .. }) if Some(node.0) <= applied => {
                Err(Rejection::Denied(format!("{NODE_REMOVED_MESSAGE} (it is no longer a member)")))
            }
            (Plane::Agent, Peer::Node { .. }) => not_a_member(),
            (Plane::Client, peer) => admit_user(&state, &refusals, peer, dialer, now()),
            // The endpoint has refused these already.
            (Plane::Peer | Plane::Agent, Peer::User { .. } | Peer::Anonymous) | (Plane::Mesh, _) => not_a_member(),
        }
    }
}

/// Without its state a node cannot verify tokens, so a remote client that presents one gets no details of a failure.
fn unavailable_reason(dialer: &Dialer<'_>, reason: &str) -> String {
    let is_trusted = !matches!(dialer.peer, Peer::Anonymous) || dialer.address.ip().to_canonical().is_loopback();
    if is_trusted {
        reason.to_owned()
    } else {
        "the control plane is unavailable on that server; see that server's log".to_owned()
    }
}

fn admit_user(
    state: &State,
    refusals: &Refusals,
    peer: &Peer,
    dialer: &Dialer<'_>,
    now: Timestamp,
) -> Result<(), Rejection> {
    let identified = match (peer, dialer.token) {
        // The certificate is sufficient proof and cannot be guessed.
        (Peer::User { token }, _) => auth::identify(state, token, dialer.address, now),
        // The caller may only join, which is enforced per request.
        (Peer::Anonymous, Some((token, secret))) if auth::may_join(state, token, secret, now) => return Ok(()),
        (Peer::Anonymous, Some((token, secret))) => {
            let identified = auth::identify_by_secret(state, token, secret, dialer.address, now);
            if identified.is_err() && refusals.is_blocked(dialer.address.ip(), now) {
                return Err(Rejection::Denied(auth::BLOCKED_MESSAGE.to_owned()));
            }
            identified
        }
        (Peer::Anonymous, None) | (Peer::Node { .. }, _) => Err(auth::Unauthenticated),
    };

    identified.map(|_| ()).map_err(|error| {
        refusals.record_unauthenticated(dialer.address, now);
        Rejection::Denied(error.to_string())
    })
}

fn not_a_member() -> Result<(), Rejection> {
    Err(Rejection::Denied(
        "this node is no longer a member of the cluster; stop Orca there, delete its data directory, and join it again"
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_still_receiving_the_state_does_not_authenticate_clients() {
        let address = "192.0.2.1:4000".parse().unwrap();
        let admit = |is_starting| {
            let states = watch::channel(Arc::new(State::default())).1;
            let refusals = Arc::new(Refusals::new().0);
            let catch_up = Arc::new(CatchUp::new(states.clone()));
            let control_plane =
                ControlPlane::Up { states, applied: Box::new(|| Some(1)), refusals, catch_up, is_starting };
            let dialer = Dialer { plane: Plane::Client, peer: &Peer::Anonymous, token: None, address };
            AdmissionPolicy::new(control_plane).admit(&dialer)
        };

        assert!(matches!(admit(true), Err(Rejection::Unavailable(reason)) if reason == STARTING_MESSAGE));
        assert!(matches!(admit(false), Err(Rejection::Denied(_))));
    }

    #[test]
    fn a_remote_token_client_is_told_of_a_start_but_not_of_the_cause_of_a_failure() {
        let address = "192.0.2.1:4000".parse().unwrap();
        let dialer = Dialer { plane: Plane::Client, peer: &Peer::Anonymous, token: None, address };

        let rejection = AdmissionPolicy::new(ControlPlane::NotOpened).admit(&dialer);
        assert!(matches!(rejection, Err(Rejection::Unavailable(reason)) if reason == STARTING_MESSAGE));
        assert!(!unavailable_reason(&dialer, "cannot read unseal.key").contains("unseal.key"));
    }
}
