//! The HTTP requests of modules.
//!
//! The data plane ([`Services`](orca_dataplane::Services)) selects the replica of a service in the same way as for clients.
//! The request is in flight until its response is read, so a drain waits for it. Other modules are called in this
//! process. Recursive calls are bounded by `max_concurrent` and by the limit of open requests.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::uri::{PathAndQuery, Scheme, Uri};
use http::{Method, Request, Response};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use orca_dataplane::mesh::Duplex;
use orca_dataplane::{
    Attempts, Body, BodyError, HoldTimer, ModuleError, ModuleResponse, RequestTrace, SelectedReplica, WhenBusy,
};
use orca_model::id::ServiceName;
use orca_model::network::path;
use orca_model::network::path::PathProblem;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use wasmtime_wasi_http::p2::bindings::http::types::ErrorCode;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody, WasiHttpHooks};

use super::pool::{Connection, ConnectionKey, IDLE_TIMEOUT, IDLE_TIMEOUT_WITHOUT_RETRY, Peer, Pool};
use super::{Access, Denial, normalize_host};

/// Maximum concurrent requests of one replica. Further requests wait until one finishes or their module times out.
const CONNECTIONS_MAX: usize = 256;
/// The connect timeout, unless the module sets a shorter one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout for a replica. It is short, because the replica is on the local network and another may respond.
const REPLICA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The client that the instances of one replica share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HttpClient {
    access: Arc<Access>,
    pool: Pool,
    requests: Arc<Semaphore>,
}

impl HttpClient {
    pub(crate) fn new(access: Arc<Access>) -> HttpClient {
        HttpClient { access, pool: Pool::default(), requests: Arc::new(Semaphore::new(CONNECTIONS_MAX)) }
    }

    async fn send(&self, request: Request<WasiBody>, options: RequestOptions) -> Result<Response<WasiBody>, Error> {
        let target = Target::from_uri(request.uri())?;
        let destination = self.destination(&target).await?;
        let permit = Arc::clone(&self.requests).acquire_owned().await.expect("the semaphore is never closed");

        // As in the proxy, a request waits for a service that temporarily has no replica.
        let hold_time = match &destination {
            Destination::Service(service) => self.access.services.hold(service),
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
        let mut idle_max = if is_repeatable(&request) { IDLE_TIMEOUT } else { IDLE_TIMEOUT_WITHOUT_RETRY };
        let (result, connection, selected) = loop {
            let routing = self.route(&target, &destination, request, idle_max);
            let (routed, selected) =
                timeout(connect_timeout, routing).await.map_err(|_| Error::ConnectionTimeout)??;

            match routed {
                RoutedRequest::Connected(mut connection, sent) => {
                    match exchange(&mut connection, *sent, &options).await {
                        Err(ExchangeError::Closed(returned)) => {
                            request = *returned;
                            idle_max = Duration::ZERO;
                        }
                        Err(ExchangeError::Failed(error)) => break (Err(error), None, selected),
                        Ok(response) => break (Ok(response), Some(connection), selected),
                    }
                }
                RoutedRequest::Called(pending_response) => {
                    let result = self.await_module_response(&target, pending_response, &options).await;
                    // A response to HEAD has no body, as on a real connection, where hyper removes it.
                    let result =
                        result.map(|response| if is_head { response.map(|_| Body::empty()) } else { response });
                    break (result, None, selected);
                }
            }
        };

        if let Some(selected) = &selected {
            selected.count(&trace, result.as_ref().ok().map(Response::status));
        }
        let response = result?;
        if let Some(selected) = &selected {
            selected.record_success();
        }

        Ok(response.map(|body| {
            let mut body = ResponseBody {
                body,
                idle_timeout: options.between_bytes_timeout,
                idle_timer: None,
                connection: connection.map(|connection| (self.pool.clone(), connection)),
                _guard: RequestGuard { _permit: permit, _selected: selected },
            };
            if body.is_end_stream() {
                body.release_connection();
            }
            body.boxed_unsync()
        }))
    }

    /// Resolves the destination of a request, if it is permitted.
    async fn destination(&self, target: &Target) -> Result<Destination, Error> {
        let Target { tls, host, port } = target;
        if let Some(service) = self.access.find_service(host) {
            return Ok(Destination::Service(service));
        }
        if let Err(denial) = self.access.check_listed(host, *port, &[if *tls { 443 } else { 80 }]) {
            return Err(self.refuse(target, &denial.to_string(), Error::HttpRequestDenied));
        }

        let addresses = tokio::net::lookup_host((host.as_str(), *port)).await.map_err(|error| {
            self.refuse(target, &format!("its name does not resolve ({error})"), Error::DestinationIpProhibited)
        })?;
        let mut denial = Denial::NotPublic;
        for address in addresses {
            match self.access.check_address(address.ip()) {
                Ok(()) => return Ok(Destination::External(address)),
                Err(error) => denial = error,
            }
        }
        Err(self.refuse(target, &denial.to_string(), Error::DestinationIpProhibited))
    }

    /// Uses a connection from the pool if it has been idle for less than `idle_max`.
    async fn route(
        &self,
        target: &Target,
        destination: &Destination,
        request: Request<Body>,
        idle_max: Duration,
    ) -> Result<(RoutedRequest, Option<SelectedReplica>), Error> {
        match destination {
            Destination::Service(service) => {
                let (routed, selected) = self.route_to_service(target, service, request, idle_max).await?;
                Ok((routed, Some(selected)))
            }
            Destination::External(address) => {
                let key = target.connection_key(Peer::External(*address));
                let connection = match self.pool.take(&key, idle_max).await {
                    Some(connection) => connection,
                    None => target.open_connection(key, connect(*address).await.map_err(Error::Connect)?).await?,
                };
                Ok((RoutedRequest::Connected(connection, request.into()), None))
            }
        }
    }

    /// Connects to a replica of a service, or calls it if it is a module. Tries another if it does not accept the
    /// request.
    async fn route_to_service(
        &self,
        target: &Target,
        service: &ServiceName,
        mut request: Request<Body>,
        idle_max: Duration,
    ) -> Result<(RoutedRequest, SelectedReplica), Error> {
        let services = &self.access.services;
        let trace = RequestTrace::new(&request);
        let mut hold = HoldTimer::start();
        let _demand = services.begin_demand(service);
        let mut attempts = Attempts::default();
        loop {
            // Subscribes before the lookup, so that no later change is missed.
            let changed = services.changed();
            let deadline = hold.deadline(services.hold(service));
            let Some(selected) = services.choose(service, attempts.avoided()) else {
                if timeout_at(deadline, changed).await.is_err() {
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
                    let key = target.connection_key(Peer::Replica(selected.replica()));
                    if let Some(connection) = self.pool.take(&key, idle_max).await {
                        return Ok((RoutedRequest::Connected(connection, request.into()), selected));
                    }

                    let connected = timeout(REPLICA_CONNECT_TIMEOUT, selected.connect()).await;
                    // The replica was removed from the routing tables or changed its address, which may have been
                    // reassigned. The result does not apply to the current replicas.
                    if !selected.is_still_current() {
                        continue;
                    }

                    let error = match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                        Ok(stream) => {
                            return Ok((
                                RoutedRequest::Connected(target.open_connection(key, stream).await?, request.into()),
                                selected,
                            ));
                        }
                        Err(error) => error,
                    };

                    // The replica's own node has not applied the tables yet, which is no fault of the replica.
                    let is_mismatch = error.kind() == io::ErrorKind::NotFound;
                    if !is_mismatch {
                        selected.record_connect_failure(&error);
                    }

                    if !is_repeated && !attempts.is_last(Attempts::CONNECTS_MAX) {
                        attempts.avoid(selected.replica());
                    } else if is_mismatch && Instant::now() < deadline {
                        drop(selected);
                        attempts.next_round();
                        tokio::time::sleep(HoldTimer::MISMATCH_RETRY_DELAY).await;
                    } else {
                        selected.count(&trace, None);
                        return Err(Error::Connect(error));
                    }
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
            self.access.report(&format!("request to {target} failed: {error}"));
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
        self.access.report(&format!("request to {target} refused: {problem}"));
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
        let host = normalize_host(uri.host().ok_or(Error::HttpRequestUriInvalid)?);
        let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
        Ok(Target { tls, host, port })
    }

    fn connection_key(&self, peer: Peer) -> ConnectionKey {
        ConnectionKey { peer, tls_name: self.tls.then(|| self.host.clone()) }
    }

    async fn open_connection(&self, key: ConnectionKey, mut stream: Box<dyn Duplex>) -> Result<Connection, Error> {
        if self.tls {
            let name = ServerName::try_from(self.host.clone()).map_err(|_| Error::HttpRequestUriInvalid)?;
            stream = Box::new(TlsConnector::from(tls_config()).connect(name, stream).await.map_err(Error::Tls)?);
        }
        Ok(Connection::open(key, stream).await?)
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

/// The second part is for a client whose connection has no task of its own.
type ResponseAndDriver = (Response<WasiBody>, Box<dyn Future<Output = Result<(), Error>> + Send>);

/// A request with a resolved destination.
enum RoutedRequest {
    Connected(Connection, Box<Request<Body>>),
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

/// Whether a request can be sent again after it may have arrived.
fn is_repeatable(request: &Request<Body>) -> bool {
    request.method().is_safe() && request.body().is_end_stream()
}

enum ExchangeError {
    /// The server has closed an idle connection, and the request can be sent on a new one.
    Closed(Box<Request<Body>>),
    Failed(Error),
}

async fn exchange(
    connection: &mut Connection,
    request: Request<Body>,
    options: &RequestOptions,
) -> Result<Response<Body>, ExchangeError> {
    let is_copy_needed = connection.is_reused() && is_repeatable(&request);
    let (head, body) = request.into_parts();
    let copy = is_copy_needed.then(|| Request::from_parts(head.clone(), Body::empty()));

    let sending = connection.sender.try_send_request(Request::from_parts(head, body));
    let mut error = match with_response_timeout(options, sending).await.map_err(ExchangeError::Failed)? {
        Ok(response) => return Ok(response.map(Body::from)),
        Err(error) => error,
    };

    match error.take_message().or(copy).filter(|_| connection.is_reused()) {
        Some(request) => Err(ExchangeError::Closed(request.into())),
        None => Err(ExchangeError::Failed(error.into_error().into())),
    }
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
    /// Returned to the pool at the end of the body.
    connection: Option<(Pool, Connection)>,
    _guard: RequestGuard,
}

impl ResponseBody {
    fn release_connection(&mut self) {
        if let Some((pool, connection)) = self.connection.take() {
            pool.put(connection);
        }
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.idle_timer = None;
            if frame.is_none() || self.body.is_end_stream() {
                self.release_connection();
            }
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

impl WasiHttpHooks for HttpClient {
    fn send_request(
        &mut self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _problem: Box<dyn Future<Output = Result<(), Error>> + Send>,
    ) -> Box<dyn Future<Output = Result<ResponseAndDriver, Error>> + Send> {
        let client = self.clone();
        Box::new(async move {
            let response = client.send(request, options.unwrap_or_default()).await?;
            Ok::<ResponseAndDriver, _>((response, Box::new(async { Ok(()) })))
        })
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

    use orca_model::collections::SortedSet;

    use super::*;

    #[test]
    fn a_list_entry_matches_only_its_host_and_port() {
        let list = SortedSet::from(["api.example.com", "*.example.org:8443"].map(str::to_owned));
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
            let result =
                super::super::check_listed(&list, &target.host, target.port, &[if target.tls { 443 } else { 80 }]);
            assert_eq!(result.is_ok(), listed, "{url} is {target:?}");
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
