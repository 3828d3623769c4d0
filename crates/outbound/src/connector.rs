//! Opens connections for the pool: directly, through a `CONNECT` tunnel (HTTPS), or to a proxy that forwards the
//! requests (HTTP).

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::header::{HeaderMap, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use rustls::ClientConfig;
use tokio::time::timeout;
use tower_service::Service;

use crate::PRODUCT;
use crate::proxy::Proxies;

/// The timeout of the TCP connection. It is divided among the addresses of a host, some of which may be unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Includes name resolution, the tunnel and TLS. The pool may continue an attempt after its request has ended.
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(30);

type BoxError = Box<dyn Error + Send + Sync>;
type Connecting<T> = Pin<Box<dyn Future<Output = Result<T, BoxError>> + Send>>;

#[derive(Clone)]
pub(crate) struct Connector {
    direct: HttpsConnector<HttpConnector<Resolver>>,
    tls: Arc<ClientConfig>,
    proxies: Arc<Proxies>,
}

/// Resolves host names, or returns a fixed address for all of them.
#[derive(Clone)]
struct Resolver {
    fixed_address: Option<IpAddr>,
}

pub(crate) struct Stream {
    io: Box<dyn Io>,
    /// The peer is a proxy, which needs the complete URL in each request.
    is_forwarded: bool,
}

trait Io: Read + Write + Unpin + Send {}

impl<T: Read + Write + Unpin + Send> Io for T {}

impl Connector {
    pub(crate) fn new(tls: Arc<ClientConfig>, proxies: Arc<Proxies>, fixed_address: Option<IpAddr>) -> Connector {
        let mut tcp = HttpConnector::new_with_resolver(Resolver { fixed_address });
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Connector { direct: HttpsConnector::from((tcp, Arc::clone(&tls))), tls, proxies }
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = BoxError;
    type Future = Connecting<Self::Response>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let fixed_address = self.fixed_address;
        Box::pin(async move {
            let addresses: Vec<SocketAddr> = match fixed_address {
                // The connector sets the port.
                Some(address) => vec![SocketAddr::new(address, 0)],
                None => GaiResolver::new().call(name).await?.collect(),
            };
            Ok::<_, BoxError>(addresses.into_iter())
        })
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Connecting<Stream>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.direct.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Connecting<Stream> {
        let Some(proxy) = self.proxies.select(&uri) else { return establish(self.direct.call(uri), false) };
        if !matches!(proxy.uri().scheme_str(), Some("http" | "https")) {
            let error = BoxError::from("SOCKS is not supported; use an http:// or https:// proxy");
            return Box::pin(std::future::ready(Err::<Stream, _>(error)));
        }

        if uri.scheme_str() == Some("http") {
            return establish(self.direct.call(proxy.uri().clone()), true);
        }

        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, HeaderValue::from_static(PRODUCT));
        if let Some(credentials) = proxy.basic_auth() {
            headers.insert(PROXY_AUTHORIZATION, credentials.clone());
        }

        let tunnel = Tunnel::new(proxy.uri().clone(), self.direct.clone()).with_headers(headers);
        establish(HttpsConnector::from((tunnel, Arc::clone(&self.tls))).call(uri), false)
    }
}

fn establish<T: Io + 'static>(connecting: Connecting<T>, is_forwarded: bool) -> Connecting<Stream> {
    Box::pin(async move {
        match timeout(ESTABLISH_TIMEOUT, connecting).await {
            Ok(connected) => connected.map(|io| Stream { io: Box::new(io), is_forwarded }),
            Err(elapsed) => Err(BoxError::from(elapsed)),
        }
    })
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl Read for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().io).poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.get_mut().io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.get_mut().io).poll_write_vectored(context, slices)
    }

    /// Without vectored writes, hyper copies each request body into its own buffer.
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().io).poll_shutdown(context)
    }
}
