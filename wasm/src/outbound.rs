//! Outbound requests of modules. A module can reach the services of its project by name, and the hosts that its service
//! lists. All other requests are refused before any DNS lookup.
//!
//! A listed host is reached only at a public address or in a network of `[policy] allow_outbound`. The connection uses
//! the address that was checked, so a DNS change cannot bypass the check. No policy opens the cluster's container addresses.
//!
//! The data plane ([`Services`]) selects the replica of a service in the same way as for clients. The request is in
//! flight until its response is read, so a drain waits for it. Other modules are called in this process. Recursive
//! calls are bounded by `max_concurrent` and by the limit of open requests.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::uri::{PathAndQuery, Scheme, Uri};
use http::{Method, Request, Response};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use orca_dataplane::mesh::Duplex;
use orca_dataplane::{
    Attempts, Body, BodyError, ModuleError, ModuleResponse, RequestTrace, SelectedReplica, Services, WhenBusy,
};
use orca_model::id::{Label, ServiceName};
use orca_model::network::path;
use orca_model::network::path::PathProblem;
use orca_model::spec::outbound::is_permitted;
use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use wasmtime_wasi_http::p2::bindings::http::types::ErrorCode;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody, WasiHttpHooks};

use orca_logs::{Source, Writer};

/// Maximum concurrent requests of one replica. Further requests wait until one finishes or their module times out.
const CONNECTIONS_MAX: usize = 256;
/// The connect timeout, unless the module sets a shorter one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout for a replica. It is short, because the replica is on the local network and another may respond.
const REPLICA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The networks in `[policy] allow_outbound`. All replicas of a node share the set, so a change applies to their next
/// requests.
pub(super) type AllowedNetworks = Arc<RwLock<BTreeSet<IpNet>>>;

/// The outbound rules and state shared by the requests of one replica.
pub(super) struct Policy {
    /// The external hosts in the `outbound` list of the service.
    listed: BTreeSet<String>,
    allowed_networks: AllowedNetworks,
    project: Label,
    services: Services,
    log: Writer,
    connections: Arc<Semaphore>,
}

impl Policy {
    pub(super) fn new(
        listed: BTreeSet<String>,
        allowed_networks: AllowedNetworks,
        project: Label,
        services: Services,
        log: Writer,
    ) -> Policy {
        Policy {
            listed,
            allowed_networks,
            project,
            services,
            log,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    async fn send(
        &self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
    ) -> Result<ResponseAndDriver, Error> {
        let target = Target::from_uri(request.uri())?;
        let options = options.unwrap_or_default();
        let destination = self.destination(&target).await?;
        let permit = Arc::clone(&self.connections).acquire_owned().await.expect("the semaphore is never closed");

        // As in the proxy, a request waits for a service that temporarily has no replica.
        let hold_time = match &destination {
            Destination::Service(service) => self.services.hold(service),
            Destination::External(_) => Duration::ZERO,
        };
        let timeout_max = CONNECT_TIMEOUT + hold_time;
        let connect_timeout = options.connect_timeout.unwrap_or(timeout_max).min(timeout_max);
        let is_head = request.method() == Method::HEAD;
        let mut request = to_origin_form(request);

        if let Destination::Service(_) = destination {
            // As in the proxy, the path sent to a service must be unambiguous.
            if let Err(problem) = resolve_path(&mut request) {
                return Err(self.refuse(&target, &problem.to_string(), Error::HttpRequestUriInvalid));
            }
        }

        let trace = RequestTrace::new(&request);
        let routing = async {
            match destination {
                Destination::Service(service) => {
                    let (routed, selected) = self.route_to_service(&target, &service, request).await?;
                    Ok::<_, Error>((routed, Some(selected)))
                }
                Destination::External(address) => {
                    let stream = connect(address).await.map_err(Error::Connect)?;
                    Ok((RoutedRequest::Connected(target.apply_tls(stream).await?, request.into()), None))
                }
            }
        };

        let (routed, selected) = timeout(connect_timeout, routing).await.map_err(|_| Error::ConnectionTimeout)??;
        let result = match routed {
            RoutedRequest::Connected(stream, request) => exchange(stream, *request, &options).await,
            RoutedRequest::Called(pending_response) => {
                self.await_module_response(&target, pending_response, &options).await.map(|response| {
                    // A response to HEAD has no body, as on a real connection, where hyper removes it.
                    let response = if is_head { response.map(|_| Body::empty()) } else { response };
                    (response, Box::new(async { Ok(()) }) as ConnectionDriver)
                })
            }
        };

        if let Some(selected) = &selected {
            selected.count(&trace, result.as_ref().ok().map(|(response, _)| response.status()));
        }

        let (response, driver) = result?;
        if let Some(selected) = &selected {
            selected.record_success();
        }

        let idle_timeout = options.between_bytes_timeout;
        let guard = RequestGuard { _permit: permit, _selected: selected };
        Ok((
            response.map(|body| ResponseBody { body, idle_timeout, idle_timer: None, _guard: guard }.boxed_unsync()),
            driver,
        ))
    }

    /// Resolves the destination of a request, if it is permitted.
    async fn destination(&self, target: &Target) -> Result<Destination, Error> {
        // The host is a service (`store`), or a service and its project (`store.shop`).
        let (service, project) = target.host.split_once('.').unwrap_or((&target.host, self.project.as_str()));
        let service = Label::new(project).and_then(|project| Ok(ServiceName::new(project, Label::new(service)?)));
        if let Some(service) = service.ok().and_then(|service| self.services.resolve(&service, &self.project)) {
            return Ok(Destination::Service(service));
        }

        if !is_listed(&self.listed, target) {
            let problem = "it is not a service of this project, and not listed in `outbound`";
            return Err(self.refuse(target, problem, Error::HttpRequestDenied));
        }

        match permitted_address(target, &self.allowed_networks).await {
            // A network in `allow_outbound`, such as 10.0.0.0/8, may include the containers of all projects.
            Ok(address) if self.services.is_container_address(address.ip()) => {
                let problem = "its address is in `container_cidr`; call the service by its name";
                Err(self.refuse(target, problem, Error::DestinationIpProhibited))
            }
            Ok(address) => Ok(Destination::External(address)),
            Err(problem) => Err(self.refuse(target, &problem.to_string(), Error::DestinationIpProhibited)),
        }
    }

    /// Connects to a replica of a service, or calls it if it is a module. Tries another if it does not accept the
    /// request.
    async fn route_to_service(
        &self,
        target: &Target,
        service: &ServiceName,
        mut request: Request<Body>,
    ) -> Result<(RoutedRequest, SelectedReplica), Error> {
        let trace = RequestTrace::new(&request);
        let started = Instant::now();
        let mut attempts = Attempts::default();
        loop {
            // Subscribes before the lookup, so that no later change is missed.
            let changed = self.services.changed();
            let Some(selected) = self.services.choose(service, attempts.avoided()) else {
                if timeout_at(started + self.services.hold(service), changed).await.is_err() {
                    let problem = "the service has no ready replica";
                    return Err(self.refuse(target, problem, Error::DestinationUnavailable));
                }
                attempts.next_round();
                continue;
            };

            // A replica is selected again only if there is no other.
            let is_repeated = attempts.avoided().contains(&selected.replica());
            match selected.is_module() {
                false => {
                    let connected = timeout(REPLICA_CONNECT_TIMEOUT, selected.connect()).await;
                    // The replica was removed from the routing tables or changed its address, which may have been
                    // reassigned. The result does not apply to the current replicas.
                    if !selected.is_still_current() {
                        continue;
                    }

                    let error = match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                        Ok(stream) => {
                            return Ok((
                                RoutedRequest::Connected(target.apply_tls(stream).await?, request.into()),
                                selected,
                            ));
                        }
                        Err(error) => error,
                    };

                    selected.record_connect_failure(&error);
                    if is_repeated || attempts.is_last(Attempts::CONNECTS_MAX) {
                        selected.count(&trace, None);
                        return Err(Error::Connect(error));
                    }
                    attempts.avoid(selected.replica());
                }
                true if target.tls => {
                    let problem = "the service is a module; use http:// to call it";
                    return Err(self.refuse(target, problem, Error::TlsProtocolError));
                }
                true => {
                    let when_busy = attempts.when_busy();
                    match selected.call(request, when_busy) {
                        Ok(pending_response) => return Ok((RoutedRequest::Called(pending_response), selected)),
                        Err(_) if when_busy == WhenBusy::Wait => {
                            let problem = "the module is not loaded on this node";
                            return Err(self.refuse(target, problem, Error::DestinationUnavailable));
                        }
                        Err(returned) => request = *returned,
                    }
                    attempts.record_returned(selected.replica(), is_repeated);
                }
            }
        }
    }

    /// Waits for the start of another module's response.
    async fn await_module_response(
        &self,
        target: &Target,
        pending_response: ModuleResponse,
        options: &RequestOptions,
    ) -> Result<Response<Body>, Error> {
        let response = with_response_timeout(options, pending_response).await?.map_err(|error| {
            self.log.line(Source::Orca, &format!("request to {target} failed: {error}"));
            match error {
                ModuleError::Busy | ModuleError::NodeMemory => Error::ConnectionLimitReached,
                ModuleError::Unavailable => Error::DestinationUnavailable,
                ModuleError::TimedOut => Error::HttpResponseTimeout,
                ModuleError::Trapped | ModuleError::TooMuchMemory => Error::ConnectionTerminated,
            }
        })?;

        if response.status().is_informational() { Err(Error::HttpProtocolError) } else { Ok(response) }
    }

    /// Writes the reason for a refusal to the module's log, and returns `error`.
    fn refuse(&self, target: &Target, problem: &str, error: Error) -> Error {
        self.log.line(Source::Orca, &format!("request to {target} refused: {problem}"));
        error
    }
}

enum Destination {
    Service(ServiceName),
    /// A permitted address of a listed host.
    External(SocketAddr),
}

/// The destination of a request, as specified by the module.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    tls: bool,
    /// The host name in lower case, or an IP address without brackets.
    host: String,
    port: u16,
}

impl Target {
    fn from_uri(uri: &Uri) -> Result<Target, Error> {
        let tls = uri.scheme() == Some(&Scheme::HTTPS);
        let host = uri.host().ok_or(Error::HttpRequestUriInvalid)?;
        let host = host.trim_start_matches('[').trim_end_matches(']').trim_end_matches('.').to_ascii_lowercase();
        let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
        Ok(Target { tls, host, port })
    }

    async fn apply_tls(&self, stream: Box<dyn Duplex>) -> Result<Box<dyn Duplex>, Error> {
        if !self.tls {
            return Ok(stream);
        }
        let name = ServerName::try_from(self.host.clone()).map_err(|_| Error::HttpRequestUriInvalid)?;
        let stream = TlsConnector::from(tls_config()).connect(name, stream).await.map_err(Error::Tls)?;
        Ok(Box::new(stream))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Target { tls, host, port } = self;
        write!(f, "{}://{host}:{port}", if *tls { "https" } else { "http" })
    }
}

async fn connect(address: SocketAddr) -> io::Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    // Requests are written whole, so Nagle's algorithm would only add latency.
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Whether a list such as `api.example.com`, `*.example.com:8443` names the target. An entry without a port means
/// the default port of the scheme.
fn is_listed(list: &BTreeSet<String>, target: &Target) -> bool {
    let default_port = if target.tls { 443 } else { 80 };
    list.iter().any(|entry| {
        let (host, port) = match entry.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') => (host, port.parse().unwrap_or(default_port)),
            _ => (entry.as_str(), default_port),
        };
        let host_matches = match host.strip_prefix("*.") {
            // At least one label must precede the dot, as in routes.
            Some(suffix) => target.host.strip_suffix(suffix).is_some_and(|rest| rest.len() > 1 && rest.ends_with('.')),
            None => host == target.host,
        };
        host_matches && port == target.port
    })
}

/// The reason why a listed host has no address that a module may connect to.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("its name does not resolve ({0})")]
    Unresolved(io::Error),
    #[error(
        "its name does not resolve to a public address; an admin can allow a private network with `[policy] \
         allow_outbound` in cluster.toml"
    )]
    NotPublic,
}

/// Resolves the target to its first address that is public or in an allowed network.
async fn permitted_address(target: &Target, allowed_networks: &AllowedNetworks) -> Result<SocketAddr, AddressError> {
    let mut addresses =
        tokio::net::lookup_host((target.host.as_str(), target.port)).await.map_err(AddressError::Unresolved)?;
    let allowed_networks = allowed_networks.read();
    addresses.find(|address| is_permitted(&allowed_networks, address.ip())).ok_or(AddressError::NotPublic)
}

/// Uses the host's CAs, which are loaded once, when a module first needs them.
fn tls_config() -> Arc<ClientConfig> {
    static CONFIG: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    let config = CONFIG.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        // Unreadable certificates are skipped. Without any roots, each handshake fails with an error that reports this.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider has the cipher suites of TLS 1.2 and 1.3")
            .with_root_certificates(roots)
            .with_no_client_auth();
        Arc::new(config)
    });

    Arc::clone(config)
}

/// Drives the connection while the response is read, and completes when it closes.
type ConnectionDriver = Box<dyn Future<Output = Result<(), Error>> + Send>;
type ResponseAndDriver = (Response<WasiBody>, ConnectionDriver);

/// A request with a resolved destination.
enum RoutedRequest {
    Connected(Box<dyn Duplex>, Box<Request<Body>>),
    /// The module is called when this is polled.
    Called(ModuleResponse),
}

/// Held until the response is read: one of the replica's connection permits, and an in-flight slot at the target
/// service.
struct RequestGuard {
    _permit: OwnedSemaphorePermit,
    _selected: Option<SelectedReplica>,
}

/// Converts a request to origin form. The absolute form is only for proxies.
fn to_origin_form(mut request: Request<WasiBody>) -> Request<Body> {
    let path = request.uri().path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
    *request.uri_mut() = Uri::from(path);
    request.map(|body| {
        if body.is_end_stream() {
            return Body::empty();
        }
        Body::stream(body.map_err(|error| BodyError::Module(Box::new(error))))
    })
}

/// Replaces the request's path with its normalized form.
fn resolve_path(request: &mut Request<Body>) -> Result<(), PathProblem> {
    let uri = request.uri();
    let Cow::Owned(mut path) = path::resolve(uri.path().as_bytes())? else { return Ok(()) };
    if let Some(query) = uri.query() {
        path.push(b'?');
        path.extend_from_slice(query.as_bytes());
    }
    let path = PathAndQuery::from_maybe_shared(Bytes::from(path));
    *request.uri_mut() = Uri::from(path.expect("normalizing a valid path yields a valid path"));
    Ok(())
}

/// Sends one request on a connection that is not reused.
async fn exchange(
    stream: Box<dyn Duplex>,
    request: Request<Body>,
    options: &RequestOptions,
) -> Result<(Response<Body>, ConnectionDriver), Error> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let mut connection = Box::pin(connection);
    let pending_response = async {
        // `connection` must be polled for the response to arrive.
        let mut sending = std::pin::pin!(sender.send_request(request));
        let mut is_closed = false;
        std::future::poll_fn(|context| {
            if let Poll::Ready(response) = sending.as_mut().poll(context) {
                return Poll::Ready(response.map_err(Error::from));
            }
            if !is_closed {
                let result = ready!(connection.as_mut().poll(context));
                is_closed = true;
                result?;
            }
            sending.as_mut().poll(context).map_err(Error::from)
        })
        .await
    };

    let response = with_response_timeout(options, pending_response).await??;
    Ok((response.map(Body::from), Box::new(async move { connection.await.map_err(Error::from) })))
}

/// Applies the response timeout that the module set. Without one, the module's own deadline applies.
async fn with_response_timeout<F: Future>(options: &RequestOptions, pending_response: F) -> Result<F::Output, Error> {
    match options.first_byte_timeout {
        Some(limit) => timeout(limit, pending_response).await.map_err(|_| Error::ConnectionReadTimeout),
        None => Ok(pending_response.await),
    }
}

/// A response body with the read timeout that the module set.
struct ResponseBody {
    body: Body,
    idle_timeout: Option<Duration>,
    idle_timer: Option<Pin<Box<tokio::time::Sleep>>>,
    _guard: RequestGuard,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.idle_timer = None;
            return Poll::Ready(frame.map(|frame| {
                frame.map_err(|error| match error {
                    BodyError::Broken(error) => Error::from(error),
                    BodyError::Stream(_) | BodyError::Replica(_) | BodyError::Module(_) | BodyError::TooLarge => {
                        Error::HttpResponseIncomplete
                    }
                })
            }));
        }

        let Some(idle_timeout) = self.idle_timeout else { return Poll::Pending };
        let idle_timer = self.idle_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(idle_timeout)));
        idle_timer.as_mut().poll(context).map(|()| Some(Err(Error::ConnectionReadTimeout)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The outbound side of one instance.
pub(super) struct Outbound(pub(super) Arc<Policy>);

impl WasiHttpHooks for Outbound {
    fn send_request(
        &mut self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _problem: Box<dyn Future<Output = Result<(), Error>> + Send>,
    ) -> Box<dyn Future<Output = Result<ResponseAndDriver, Error>> + Send> {
        let policy = Arc::clone(&self.0);
        Box::new(async move { policy.send(request, options).await })
    }

    // The next three methods match the defaults, but do not log a warning for each request to an unreachable host.

    fn p2_error_from_hyper(&mut self, error: &hyper::Error) -> ErrorCode {
        if error.is_timeout() { ErrorCode::HttpResponseTimeout } else { ErrorCode::HttpProtocolError }
    }

    fn p2_error_from_connect(&mut self, _: &io::Error) -> ErrorCode {
        ErrorCode::ConnectionRefused
    }

    fn p2_error_from_tls(&mut self, _: &io::Error) -> ErrorCode {
        ErrorCode::TlsProtocolError
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_entry_matches_only_its_host_and_port() {
        let list = BTreeSet::from(["api.example.com", "*.example.org:8443"].map(str::to_owned));
        for (url, listed) in [
            ("https://api.example.com/x", true),
            ("http://API.example.com./x", true),
            ("https://api.example.com:8443/", false),
            ("https://evil-api.example.com/", false),
            ("https://example.com/", false),
            ("https://a.example.org:8443/", true),
            ("https://a.b.example.org:8443/", true),
            ("https://a.example.org/", false),
            ("https://example.org:8443/", false),
            ("https://.example.org:8443/", false),
            ("https://evilexample.org:8443/", false),
            ("https://api.example.com@10.0.0.1/", false),
        ] {
            let target = Target::from_uri(&url.parse().unwrap()).unwrap();
            assert_eq!(is_listed(&list, &target), listed, "{url} is {target:?}");
        }
    }

    fn normalize(target: &str) -> Result<String, PathProblem> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = target.parse().unwrap();
        resolve_path(&mut request).map(|()| request.uri().to_string())
    }

    #[test]
    fn the_path_sent_to_a_service_is_normalized() {
        assert_eq!(normalize("/a/../b%2e;x?c=/../d").as_deref(), Ok("/b.;x?c=/../d"));
        assert_eq!(normalize("/a//b?x").as_deref(), Ok("/a//b?x"));
        assert_eq!(normalize("/../b"), Err(PathProblem::EscapesRoot));
        assert_eq!(normalize("/a%5cb").as_deref(), Ok("/a%5cb"));
    }
}
