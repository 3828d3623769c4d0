//! A command's connection to a cluster. It selects a server and turns transport errors into failures with a next step.

mod quorum;
pub mod resolve;

use std::fmt;
use std::io::ErrorKind;
use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use orca_model::collections::StableSort as _;
use orca_model::id::{Label, ServiceName};
use orca_model::status::{NodeStatus, Status};
use orca_model::version::{ClusterVersion, Requirement};
use orca_task::SpawnBoxed as _;
use orca_wire::client::ClientError;
use orca_wire::endpoint::{DialError, UntrustedPeer};
use orca_wire::message::call::{self, Call};
use orca_wire::message::client::{Reason, Refused, Request, Response};
use orca_wire::message::output::{self, FromResponse};
use orca_wire::stream::{Item, Receiver, StreamError};
use orca_wire::{Client, Endpoint, Peer, Plane, Stream};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer as _, MapAccess, Visitor};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::quorum::{Outcome, ProbeResult};
pub use self::resolve::CommandTarget;
use crate::context::{ClientEnvironment, ClusterTarget, Origin};
use crate::exit::{Exit, Failure};
use crate::options::{FoundSecrets, StaleMarker};
use crate::public_address;
use crate::scope::ProjectScope;
use crate::ssh::SshRoute;

/// The timeout for one response, unless `--timeout` overrides it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of a request for which the cluster reads a backup repository or a Git repository.
const SLOW_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The timeout for finding a node that responds: one handshake's deadline plus a margin.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A local server responds within this time. After that, the client checks whether one exists at all.
const LOCAL_RESPONSE_TIME: Duration = Duration::from_millis(200);
/// A small request that every release forwards to the leader and that every token may send.
const QUORUM_PROBE: Request = Request::UpdateSource;
/// The number of runtime yields in which connections can announce that they are closed. One sends the packet, and the
/// others are for tasks that must finish first.
const CLOSE_YIELDS: usize = 8;

/// Lets the drivers of dropped sessions notify the servers. Otherwise each connection occupies a slot until its idle
/// timeout.
pub async fn announce_closed_connections() {
    for _ in 0..CLOSE_YIELDS {
        tokio::task::yield_now().await;
    }
}

#[derive(Debug)]
pub struct Session {
    endpoint: Endpoint,
    client: Arc<Client>,
    addresses: Vec<SocketAddr>,
    origin: Origin,
    /// Present if the addresses are reached through `ssh`. A loopback address is then one of the SSH host.
    ssh: Option<SshRoute>,
    response_timeout: Duration,
    /// All servers that the cluster named, including those that the context or `ORCA_ADDRESS` lacks.
    servers: Arc<OnceLock<Vec<SocketAddr>>>,
    /// Aborted when the session is dropped.
    discovery: Mutex<JoinSet<()>>,
    /// Present if reads are served from the server's own state.
    stale: Option<StaleMarker>,
    /// Present if the results of reads are searched for secrets.
    found_secrets: Option<FoundSecrets>,
    scope: Box<ProjectScope>,
}

/// A message on a stream: an item or a refusal.
#[derive(Debug)]
enum StreamMessage<T> {
    Refused { refused: Refused },
    Item(T),
}

/// Not derived as untagged: serde's buffering loses numeric map keys, and would read a status of hundreds of services
/// twice. The first key identifies the variant.
impl<'de, T: DeserializeOwned> Deserialize<'de> for StreamMessage<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<StreamMessage<T>, D::Error> {
        deserializer.deserialize_any(StreamMessageVisitor(PhantomData))
    }
}

struct StreamMessageVisitor<T>(PhantomData<T>);

impl<'de, T: DeserializeOwned> Visitor<'de> for StreamMessageVisitor<T> {
    type Value = StreamMessage<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a stream item or a refusal")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<StreamMessage<T>, E> {
        T::deserialize(text.into_deserializer()).map(StreamMessage::Item)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<StreamMessage<T>, A::Error> {
        let first: Option<String> = map.next_key()?;
        if first.as_deref() == Some("refused") {
            return map.next_value().map(|refused| StreamMessage::Refused { refused });
        }
        T::deserialize(MapAccessDeserializer::new(PeekedMap { first, map })).map(StreamMessage::Item)
    }
}

/// A map of which the first key was read.
struct PeekedMap<A> {
    first: Option<String>,
    map: A,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for PeekedMap<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        match self.first.take() {
            Some(first) => seed.deserialize(first.into_deserializer()).map(Some),
            None => self.map.next_key_seed(seed),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

impl Session {
    pub async fn open(target: ClusterTarget, response_timeout: Option<Duration>) -> Result<Session, Failure> {
        let ClusterTarget { origin, addresses, access, ssh } = target;
        let mut resolved = Vec::new();
        for address in &addresses {
            match tokio::net::lookup_host(address).await {
                Ok(found) => resolved.extend(found),
                Err(error) if addresses.len() == 1 => {
                    return Err(Failure::new(Exit::Unreachable, format!("cannot resolve {address}"))
                        .with_cause(error.to_string())
                        .with_fix(
                            "addresses have the form HOST:PORT; correct it with `orca context add`, or set ORCA_ADDRESS",
                        ));
                }
                // A server may have a name that only the cluster's network resolves.
                Err(error) if ssh.is_some() => tracing::debug!(%address, %error, "cannot resolve the address"),
                Err(error) => tracing::warn!(%address, %error, "cannot resolve the address"),
            }
        }

        let endpoint = match &ssh {
            Some(route) => Box::pin(route.endpoint(access)).await?,
            None => Endpoint::client(access).map_err(|error| Failure::from_error(Exit::General, &error))?,
        };
        let client = Arc::new(Client::new(endpoint.clone(), Plane::Client, resolved.clone()));
        let response_timeout = response_timeout.unwrap_or(RESPONSE_TIMEOUT);
        let servers = Arc::default();
        let discovery = Mutex::default();
        let session = Session {
            endpoint,
            client,
            addresses: resolved,
            origin,
            ssh,
            response_timeout,
            servers,
            discovery,
            stale: None,
            found_secrets: None,
            scope: Box::default(),
        };

        session.connect().await?;
        Ok(session)
    }

    /// Requests the list of servers in the background, so that this command can reconnect to any of them and the next
    /// one finds the cluster after the current servers have been replaced.
    pub fn refresh_server_list(&self, environment: ClientEnvironment) {
        let client = Arc::clone(&self.client);
        let origin = self.origin.clone();
        let known_servers = Arc::clone(&self.servers);

        let discover_servers = async move {
            let response = client.request(&Request::Whoami, RESPONSE_TIMEOUT).await;
            let Ok(Response::Whoami { servers, .. }) = response else { return };
            if let Origin::Context(name) = origin
                && !servers.is_empty()
                && let Err(failure) = environment.file().and_then(|file| file.save_servers(&name, servers.clone()))
            {
                tracing::debug!(%failure, "cannot save the cluster's server list");
            }

            let mut resolved = Vec::new();
            for server in servers {
                resolved.extend(tokio::net::lookup_host(server).await.into_iter().flatten());
            }
            known_servers.get_or_init(|| resolved);
        };

        self.discovery.lock().spawn_boxed(discover_servers);
    }

    /// For a command that only prints data: switches to a server with a quorum, or to stale reads if there is none.
    pub async fn allow_stale(&mut self, marker: StaleMarker) -> Result<(), Failure> {
        let outcome = quorum::search_for_quorum(
            Arc::clone(&self.client),
            || self.client_for_each_server(),
            probe,
            self.response_timeout,
        )
        .await;
        match outcome {
            Outcome::Quorum(client) => self.client = client,
            Outcome::NoQuorum(client) => {
                self.client = client;
                self.stale = Some(marker);
            }
            // The command's own request reports the cause.
            Outcome::Failed => {}
            Outcome::TimedOut => return Err(self.stream_failure(&StreamError::Deadline(self.response_timeout))),
        }
        Ok(())
    }

    fn client_for_each_server(&self) -> Vec<Arc<Client>> {
        let mut addresses = self.addresses.clone();
        addresses.extend(self.servers.get().into_iter().flatten());
        addresses.stable_sort();
        addresses.dedup();

        addresses
            .into_iter()
            .map(|address| Arc::new(Client::new(self.endpoint.clone(), Plane::Client, vec![address])))
            .collect()
    }

    /// Has the server search the result of each read for the values of secrets, which are added to `found`.
    pub fn find_secrets(&mut self, found: Option<FoundSecrets>) {
        self.found_secrets = found;
    }

    /// Whether the request is sent inside a [`Request::Stale`] or a [`Request::FindSecrets`].
    fn is_enclosed(&self, request: &Request) -> bool {
        (self.stale.is_some() || self.found_secrets.is_some()) && request.allows_stale()
    }

    /// Sends an enclosed read and records the first response. The ordinary response follows on the stream.
    async fn open_enclosed(&self, read: &Request) -> Result<Stream, Failure> {
        let enclose = if self.found_secrets.is_some() { Request::FindSecrets } else { Request::Stale };
        let request = enclose(Box::new(read.clone()));
        self.check_server(&request).await?;

        let mut stream = self.client.open(&request, CONNECT_TIMEOUT).await.map_err(|error| self.failure(error))?;
        let response = self.read_response(&mut stream).await?;
        if let Some(found) = &self.found_secrets {
            found.lock().extend(decode::<output::FoundSecrets>(response)?.values);
        } else if let Some(marker) = &self.stale {
            let staleness = decode(response)?;
            marker.get_or_init(|| staleness);
        }
        Ok(stream)
    }

    /// The server addresses that were tried.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Whether the first server is on this machine.
    pub fn is_on_node(&self) -> bool {
        self.ssh.is_none() && self.addresses.first().is_some_and(|address| address.ip().is_loopback())
    }

    /// Ensures a connection, reconnecting if it was lost.
    pub async fn connect(&self) -> Result<(), Failure> {
        let connecting = self.client.connection(CONNECT_TIMEOUT);
        tokio::pin!(connecting);
        // For seconds, QUIC cannot distinguish an unbound port from one that has not responded yet.
        let connected = tokio::select! {
            connected = &mut connecting => connected,
            () = self.detect_absent_local_server() => return Err(self.unreachable("nothing is listening on that address")),
        };
        connected.map(drop).map_err(|error| self.failure(error))
    }

    /// Completes only if all addresses are local and none of them can have a server.
    async fn detect_absent_local_server(&self) {
        sleep(LOCAL_RESPONSE_TIME).await;
        let mut is_absent = self.ssh.is_none() && !self.addresses.is_empty();
        for address in &self.addresses {
            is_absent = is_absent && address.ip().is_loopback() && is_port_unbound(*address).await;
        }
        if !is_absent {
            std::future::pending::<()>().await;
        }
    }

    /// Sends a request, and returns the output that its type declares.
    pub async fn call<C: Call>(&self, call: C) -> Result<C::Output, Failure> {
        decode(self.request(&call.into()).await?)
    }

    /// Like [`call`](Session::call), for a response that may take longer than the session's timeout.
    pub async fn call_slow<C: Call>(&self, call: C) -> Result<C::Output, Failure> {
        decode(self.request_slow(&call.into()).await?)
    }

    /// Sends a request whose type is chosen at run time. A refusal is returned as a failure.
    pub async fn request(&self, request: &Request) -> Result<Response, Failure> {
        if self.is_enclosed(request) {
            let mut stream = Box::pin(self.open_enclosed(request)).await?;
            return self.read_response(&mut stream).await;
        }

        quorum::retry_during_leader_change(self.response_timeout, || self.request_from_each_server(request)).await
    }

    async fn request_from_each_server(&self, request: &Request) -> Result<Response, Failure> {
        // The nodes may pull the image of a redeploy before the response.
        let is_slow = matches!(request, Request::Redeploy { .. });
        let limit = if is_slow { SLOW_RESPONSE_TIMEOUT } else { self.response_timeout };

        let mut no_quorum_refusal = None;
        // Each server is tried at most once.
        for _ in 0..=self.addresses.len() {
            self.check_server(request).await?;
            match self.client.request(request, limit).await {
                // This server may be the partitioned one, and the request had no effect.
                Ok(Response::Refused(refused))
                    if refused.reason == Reason::NoQuorum && self.client.skip_current_server() =>
                {
                    no_quorum_refusal = Some(refused);
                }
                Ok(Response::Refused(refused)) => return Err(refused.into()),
                Ok(response) => return Ok(response),
                Err(error @ ClientError::Request(_)) => return Err(self.failure(error)),
                // No other server responds, so report the earlier refusal.
                Err(error) => return Err(no_quorum_refusal.map_or_else(|| self.failure(error), Failure::from)),
            }
        }

        Err(no_quorum_refusal
            .map_or_else(|| Failure::new(Exit::NoQuorum, "no server accepted this request"), Failure::from))
    }

    /// Fails if the server in use would ignore a part of the request because it does not know that part.
    async fn check_server(&self, request: &Request) -> Result<(), Failure> {
        // The requirement of a plan takes a pass over all its services.
        if matches!(request, Request::Plan(_)) {
            let server = self.client.connection(CONNECT_TIMEOUT).await.map_err(|error| self.failure(error))?;
            if server.negotiated().cluster_version() >= ClusterVersion::NEWEST {
                return Ok(());
            }
        }

        let Requirement { version, subject } = request.requirement();
        if version <= ClusterVersion::OLDEST {
            return Ok(());
        }

        let server = self.client.connection(CONNECT_TIMEOUT).await.map_err(|error| self.failure(error))?;
        if server.negotiated().cluster_version() >= version {
            return Ok(());
        }

        let address = SocketAddr::new(server.remote_address().ip().to_canonical(), server.remote_address().port());
        let node = match self.client.request(&Request::Nodes, self.response_timeout).await {
            Ok(Response::Nodes { nodes }) => nodes.into_iter().find(|node| node.address == address.to_string()),
            // The address alone identifies the server too.
            Ok(_) | Err(_) => None,
        };
        let server = node.map_or_else(|| format!("the server at {address}"), |node| node.name);

        let message = format!("{subject} needs cluster version {version}, but an older orca runs on {server}");
        let hint = Some("upgrade orca on every node; `orca nodes` shows their versions".to_owned());
        Err(Refused { reason: Reason::Conflict, message, hint, conflicts: Vec::new() }.into())
    }

    /// Abandons an unresponsive server, so that the next request goes to one that responds.
    pub fn abandon_server(&self) {
        self.client.skip_current_server();
    }

    /// The server in use or the leader was lost: the next request tries all other servers of the cluster.
    pub fn reset_failover(&self) {
        self.client.reset_failover(self.servers.get().map(Vec::as_slice).unwrap_or_default());
    }

    /// Sends a request whose response may take longer than the session's timeout.
    pub async fn request_slow(&self, request: &Request) -> Result<Response, Failure> {
        let mut stream = self.follow(request).await?;
        match timeout(SLOW_RESPONSE_TIMEOUT, stream.next::<Response>()).await {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Ok(None)) => Err(self.stream_failure(&StreamError::Ended)),
            Ok(Err(error)) => Err(error.into_failure(self)),
            Err(_) => Err(self.stream_failure(&StreamError::Deadline(SLOW_RESPONSE_TIMEOUT))),
        }
    }

    /// Sends a request whose response is a stream.
    pub async fn follow(&self, request: &Request) -> Result<ResponseStream, Failure> {
        let mut stream = self.stream(request).await?;
        stream.finish().await.map_err(|error| self.stream_failure(&error))?;
        Ok(ResponseStream::new(stream.receiver))
    }

    /// Opens a stream on a server that has a quorum.
    pub async fn stream(&self, request: &Request) -> Result<Stream, Failure> {
        if self.is_enclosed(request) {
            Box::pin(self.check_server(request)).await?;
            return Box::pin(self.open_enclosed(request)).await;
        }
        if !request.is_local() {
            Box::pin(self.select_server()).await?;
        }

        self.check_server(request).await?;
        self.client.open(request, CONNECT_TIMEOUT).await.map_err(|error| self.failure(error))
    }

    /// Selects a server with an ordinary request. A stream cannot be repeated on the next server after a refusal, because
    /// its input has been consumed by then.
    async fn select_server(&self) -> Result<(), Failure> {
        match self.request(&QUORUM_PROBE).await {
            Err(failure) if matches!(failure.exit, Exit::NoQuorum | Exit::Unreachable) => Err(failure),
            // The stream's own request reports any other cause.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Reads the response after the data has been sent on a stream.
    pub async fn read_response(&self, stream: &mut Stream) -> Result<Response, Failure> {
        match stream.next_with_timeout(self.response_timeout).await {
            Ok(Response::Refused(refused)) => Err(refused.into()),
            Ok(response) => Ok(response),
            Err(error) => Err(self.stream_failure(&error)),
        }
    }

    pub async fn status(&self, service: Option<ServiceName>) -> Result<Status, Failure> {
        let mut status = self.call(call::Status { service }).await?;
        self.complete_public_addresses(&mut status.nodes);
        Ok(status)
    }

    pub async fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        let mut nodes = self.call(call::Nodes).await?;
        self.complete_public_addresses(&mut nodes);
        Ok(nodes)
    }

    fn complete_public_addresses(&self, nodes: &mut [NodeStatus]) {
        let Some(connection) = self.client.current_connection() else { return };
        let server = if let Peer::Node { node, .. } = connection.peer() { Some(*node) } else { None };
        public_address::complete(nodes, server, connection.remote_address().ip().to_canonical());
    }

    /// Limits the names without a project to the one that `-p` selects.
    pub fn select_project(&mut self, project: Option<Label>) {
        *self.scope = ProjectScope::new(project);
    }

    pub fn scope(&self) -> &ProjectScope {
        &self.scope
    }

    pub fn failure(&self, error: ClientError) -> Failure {
        match error {
            ClientError::NoAddress => self.unreachable("the context has no address"),
            ClientError::Deadline(_) => self.unreachable("the connection timed out"),
            ClientError::Dial(error) => self.dial_failure(&error),
            ClientError::Request(error) => self.stream_failure(&error),
        }
    }

    fn dial_failure(&self, error: &DialError) -> Failure {
        match error {
            DialError::TimedOut { .. } => self.unreachable("the connection timed out"),
            DialError::Unreachable { source, .. } => self.unreachable(source),
            DialError::Unavailable { reason, .. } => Failure::new(
                Exit::Unreachable,
                format!("the control plane at {} is unavailable", self.destination()),
            )
            .with_cause(reason.clone())
            .with_fix(
                "running services are not affected; try again later: it restarts automatically once the cause is fixed",
            ),
            DialError::Busy { .. } => self.unreachable("it has too many connections; try again in a moment"),
            DialError::Untrusted {
                untrusted_peer: validity_error @ (UntrustedPeer::TooEarly { .. } | UntrustedPeer::TooLate { .. }),
                ..
            } => Failure::new(
                Exit::Unreachable,
                format!("the certificate of {} is not valid according to this machine's clock", self.destination()),
            )
            .with_cause(validity_error.to_string())
            .with_fix("check the clock of this machine with `date`; `timedatectl set-ntp true` keeps it synchronized"),
            DialError::Untrusted { untrusted_peer, .. } => {
                let mut failure =
                    Failure::new(Exit::Unreachable, format!("the server at {} cannot be trusted", self.destination()))
                        .with_cause(untrusted_peer.to_string());
                failure.untrusted_peer = true;
                failure.with_fix(match &self.origin {
                    Origin::Context(name) => {
                        format!(
                            "check the address of context `{name}`, or add it again: orca context add {name} --replace"
                        )
                    }
                    Origin::Variable(_) => {
                        "check that $ORCA_ADDRESS and $ORCA_TOKEN belong to the same cluster".to_owned()
                    }
                    Origin::Data(_) => {
                        "another server is listening on that address; choose another address with --listen".to_owned()
                    }
                })
            }
            DialError::Refused { reason, .. } => {
                Failure::new(Exit::Unauthorised, format!("the cluster of {} denied access", self.origin))
                    .with_cause(reason.clone())
                    .with_fix("ask an administrator for a token: orca token create NAME --role ROLE")
            }
            DialError::Incompatible { source, .. } => {
                Failure::new(Exit::General, "this orca binary is incompatible with the server")
                    .with_cause(source.to_string())
            }
            DialError::Token(_) | DialError::Local { .. } => Failure::from_error(Exit::General, error),
        }
    }

    fn unreachable(&self, reason: impl ToString) -> Failure {
        let is_local = self.addresses.iter().all(|address| address.ip().is_loopback());
        let fix = if self.ssh.is_some() {
            "check that the SSH host can reach a server at that address; `orca context add --address` sets another"
        } else if is_local {
            "start a server: orca server (or `orca up DIR`); for another cluster: orca context use NAME"
        } else {
            "check that a server is running there, and that UDP to that port is open; without UDP, use `orca context add --ssh`"
        };
        Failure::new(Exit::Unreachable, format!("no server can be reached at {}", self.destination()))
            .with_cause(reason.to_string())
            .with_fix(fix)
            .with_see_also("orca doctor")
    }

    /// The addresses of the cluster, and how it was selected.
    pub fn destination(&self) -> String {
        let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        let route = self.ssh.as_ref().map(|route| format!(" through ssh {}", route.host_names().join(", ")));
        format!("{}{} ({})", addresses.join(", "), route.unwrap_or_default(), self.origin)
    }

    /// The failure for a stream that did not deliver the response.
    pub fn stream_failure(&self, error: &StreamError) -> Failure {
        match error {
            StreamError::Deadline(response_timeout) => Failure::new(
                Exit::TimedOut,
                format!("no response within {} s; the request may still be carried out", response_timeout.as_secs()),
            )
            .with_fix("check with `orca status` before trying again, or use a longer --timeout"),
            StreamError::Lost(_) => Failure::from_error(Exit::Unreachable, error)
                .with_fix("check with `orca status`, then try again: the request may have been carried out"),
            StreamError::Refused(reason) => {
                Failure::new(Exit::Unreachable, "the server closed the connection").with_cause(reason.clone())
            }
            StreamError::Stalled(_)
            | StreamError::Cancelled
            | StreamError::Panicked
            | StreamError::RejectedAsMalformed
            | StreamError::Ended
            | StreamError::Malformed(_)
            | StreamError::Unexpected { .. }
            | StreamError::BufferLimitExceeded
            | StreamError::Encode(_) => Failure::from_error(Exit::General, error),
        }
    }
}

/// Tests whether one server has a quorum.
async fn probe(client: Arc<Client>) -> ProbeResult {
    if client.connection(CONNECT_TIMEOUT).await.is_err() {
        return ProbeResult::Failed;
    }
    match client.request(&QUORUM_PROBE, RESPONSE_TIMEOUT).await {
        Ok(Response::UpdateSource { .. }) => ProbeResult::Quorum,
        Ok(Response::Refused(refused)) if refused.reason == Reason::NoQuorum => ProbeResult::NoQuorum,
        Ok(_) | Err(_) => ProbeResult::Failed,
    }
}

/// Receives the messages of a response stream.
#[derive(Debug)]
pub struct ResponseStream {
    receiver: Receiver,
}

/// The error of a response stream.
#[derive(Debug)]
pub enum ResponseStreamError {
    Refused(Failure),
    /// The connection was lost; a retry may succeed.
    Lost(StreamError),
}

impl ResponseStream {
    pub fn new(receiver: Receiver) -> ResponseStream {
        ResponseStream { receiver }
    }

    pub fn into_receiver(self) -> Receiver {
        self.receiver
    }

    /// Cancel-safe.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ResponseStreamError> {
        match self.receiver.next::<StreamMessage<T>>().await {
            Ok(Some(StreamMessage::Item(item))) => Ok(Some(item)),
            Ok(Some(StreamMessage::Refused { refused })) => Err(ResponseStreamError::Refused(refused.into())),
            Ok(None) => Ok(None),
            Err(error) => Err(ResponseStreamError::Lost(error)),
        }
    }

    /// As [`next`](ResponseStream::next), for a stream that also has raw bytes.
    pub async fn next_item<T: DeserializeOwned>(&mut self) -> Result<Option<Item<T>>, ResponseStreamError> {
        match self.receiver.next_item::<StreamMessage<T>>().await.map_err(ResponseStreamError::Lost)? {
            Some(Item::Message(StreamMessage::Item(item))) => Ok(Some(Item::Message(item))),
            Some(Item::Message(StreamMessage::Refused { refused })) => {
                Err(ResponseStreamError::Refused(refused.into()))
            }
            Some(Item::Bytes(bytes)) => Ok(Some(Item::Bytes(bytes))),
            None => Ok(None),
        }
    }
}

impl ResponseStreamError {
    pub fn into_failure(self, session: &Session) -> Failure {
        match self {
            ResponseStreamError::Refused(failure) => failure,
            ResponseStreamError::Lost(error) => session.stream_failure(&error),
        }
    }

    /// For a command that reconnects. A server that forwards a stream cuts it off when it loses the leader.
    pub fn into_wait_failure(self, session: &Session) -> Failure {
        let is_cut_off = matches!(
            self,
            ResponseStreamError::Lost(StreamError::Cancelled | StreamError::Ended | StreamError::Stalled(_))
        );
        let mut failure = self.into_failure(session);
        if is_cut_off {
            failure.exit = Exit::Unreachable;
        }
        failure
    }
}

/// Converts a response to the output that its request declares.
pub fn decode<T: FromResponse>(response: Response) -> Result<T, Failure> {
    T::from_response(response).map_err(|other| unexpected_response(&other))
}

/// The failure for a response that does not match the request, which indicates a version mismatch or a bug.
pub fn unexpected_response(response: &Response) -> Failure {
    // Do not log the content, which may include a token.
    tracing::debug!(kind = ?std::mem::discriminant(response), "unexpected response");
    Failure::general("the server's response does not match the request")
        .with_fix("compare `orca version` with the server's version; if they are the same, report this as a bug")
}

/// Whether a local UDP port is unbound. The kernel reports that to a connected socket (RFC 1122, 4.1.3.3). If the port
/// is bound, its owner receives one byte that is not a valid packet.
async fn is_port_unbound(address: SocketAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let exchange = async {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(address).await?;
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    matches!(timeout(LOCAL_RESPONSE_TIME, exchange).await, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_free_only_if_the_kernel_reports_it_unbound() {
        for loopback in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            // A machine may have no IPv6; the remaining cases are sufficient.
            let socket = match UdpSocket::bind((loopback, 0)).await {
                Err(error) if loopback.is_ipv6() => return eprintln!("without {loopback}: {error}"),
                socket => socket.unwrap(),
            };
            let address = socket.local_addr().unwrap();
            assert!(!is_port_unbound(address).await, "{address}");
            drop(socket);
            assert!(is_port_unbound(address).await, "{address}");
        }
    }

    #[test]
    fn the_first_key_distinguishes_an_item_from_a_refusal() {
        use orca_model::id::Generation;
        use orca_wire::message::agent::{ExecOutput, LogRead};
        use orca_wire::message::client::{Progress, Reason};

        fn read<T: DeserializeOwned>(text: &str) -> T {
            match serde_json::from_str(text) {
                Ok(StreamMessage::Item(item)) => item,
                other => panic!("{:?}", other.map(|_: StreamMessage<T>| "refused")),
            }
        }

        // Numeric map keys are decoded as numbers.
        let mut service = crate::output::sample::worker();
        service.schedules.insert("* * * * *".to_owned(), Default::default());
        let progress = Progress {
            generation: Generation(7),
            at: orca_model::time::Timestamp(1),
            services: vec![service],
            events: Vec::new(),
            removed: None,
        };
        assert_eq!(read::<Progress>(&serde_json::to_string(&progress).unwrap()), progress);
        assert!(matches!(read(r#"{"exit":{"code":3}}"#), ExecOutput::Exit { code: 3 }));
        let failed = r#"{"failed":"the file is gone"}"#;
        assert_eq!(read::<LogRead>(failed), LogRead::Failed { reason: "the file is gone".to_owned() });

        let refused = Refused {
            reason: Reason::Unauthorised,
            message: "not for you".to_owned(),
            hint: None,
            conflicts: Vec::new(),
        };
        let text = serde_json::to_string(&serde_json::json!({ "refused": refused })).unwrap();
        let Ok(StreamMessage::Refused { refused }) = serde_json::from_str::<StreamMessage<Progress>>(&text) else {
            panic!("{text}")
        };
        assert_eq!(refused.message, "not for you");
        assert!(serde_json::from_str::<StreamMessage<Progress>>("{}").is_err());
    }
}
