//! The HTTP client for external services: CAs, log collectors, notification webhooks, object stores and language
//! models. Requests and responses are buffered, with limits on size and time. Only downloads follow redirects.
//! Proxies are read from the environment, and credentials in a URL are sent as Basic authentication.

mod address;
pub mod collector;
mod connector;
mod credentials;
mod download;
mod proxy;
pub mod registry;
mod response;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::client::legacy;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, Error as TlsError, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::time::error::Elapsed;
use tracing::warn;

pub use self::address::is_public;
use self::connector::Connector;
use self::credentials::basic_auth;
pub use self::credentials::without_credentials;
pub use self::download::DownloadError;
use self::proxy::Proxies;
pub use self::proxy::{PROXY_VARIABLES, is_loopback};
pub use self::response::{describe_response, retry_after};

/// The `User-Agent` of every request that has none. Some services, and their firewalls, refuse requests without one.
const PRODUCT: &str = concat!("orca/", env!("CARGO_PKG_VERSION"));
/// Firewalls and load balancers drop idle connections without notice, often after a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why no response was received. The caller interprets the status of a response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("{host} cannot be reached")]
    Unreachable {
        host: String,
        #[source]
        source: io::Error,
    },
    #[error("the certificate of {host} is not trusted")]
    Untrusted {
        host: String,
        #[source]
        source: TlsError,
    },
    #[error("{host} did not respond within {} s", .timeout.as_secs())]
    Timeout { host: String, timeout: Duration },
    #[error("the connection to {host} failed")]
    ConnectionFailed {
        host: String,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    #[error("`{0}` is not a URL that starts with https:// or http://")]
    Address(Uri),
}

/// Size and time limits for one response.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The timeout, from the first attempt to connect until the last byte.
    pub timeout: Duration,
    /// The maximum size of the body. A longer body is reported as a failed connection.
    pub bytes: usize,
}

/// Keeps a pool of connections, which clones share.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    pool: legacy::Client<Connector, Full<Bytes>>,
    proxies: Arc<Proxies>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Trusts the system's CAs and the certificates in the PEM file `extra_ca_file`. Reads files and the proxy
    /// variables.
    pub fn new(extra_ca_file: Option<&Path>) -> Client {
        Client::with_proxies(extra_ca_file, Proxies::new(|name| std::env::var(name).ok()))
    }

    /// As [`Client::new`], with several PEM files. `variable` returns the value of a proxy variable.
    pub fn with_settings(extra_ca_files: &[&Path], variable: impl Fn(&str) -> Option<String>) -> Client {
        Client::create(extra_ca_files, Proxies::new(variable), None)
    }

    /// A client that uses no proxy and connects to this address for every host name, so that a second DNS lookup cannot
    /// bypass a check of the address.
    pub fn with_address(address: IpAddr) -> Client {
        Client::create(&[], Proxies::new(|_| None), Some(address))
    }

    fn with_proxies(extra_ca_file: Option<&Path>, proxies: Proxies) -> Client {
        Client::create(extra_ca_file.as_slice(), proxies, None)
    }

    fn create(extra_ca_files: &[&Path], proxies: Proxies, fixed_address: Option<IpAddr>) -> Client {
        let mut roots = RootCertStore::empty();
        // Unreadable certificates are skipped. Without any roots, each handshake fails with an error that reports this.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

        for path in extra_ca_files {
            let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            match certificates {
                Ok(certificates) => _ = roots.add_parsable_certificates(certificates),
                Err(error) => warn!(path = %path.display(), %error, "the certificates in this file cannot be read"),
            }
        }

        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider has the cipher suites of TLS 1.2 and 1.3")
            .with_root_certificates(roots)
            .with_no_client_auth();

        let proxies = Arc::new(proxies);
        let pool = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(Connector::new(Arc::new(config), Arc::clone(&proxies), fixed_address));

        Client(Arc::new(Inner { pool, proxies }))
    }

    /// Returns the response, regardless of its status. An `Authorization` header overrides credentials in the URL.
    pub async fn send(&self, mut request: Request<Bytes>, limits: Limits) -> Result<Response<Bytes>, RequestError> {
        let uri = without_credentials(request.uri());
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        let Some(host) = uri.host().filter(|_| is_http).map(str::to_owned) else {
            return Err(RequestError::Address(uri));
        };

        if let Some(credentials) = basic_auth(request.uri()) {
            request.headers_mut().entry(AUTHORIZATION).or_insert(credentials);
        }

        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(PRODUCT));
        *request.uri_mut() = uri;
        let Limits { timeout, bytes } = limits;
        let result = tokio::time::timeout(timeout, self.exchange(&host, request, bytes)).await;
        result.unwrap_or(Err(RequestError::Timeout { host, timeout }))
    }

    async fn exchange(
        &self,
        host: &str,
        mut request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, RequestError> {
        let proxy = self.0.proxies.select(request.uri());
        let is_tls = request.uri().scheme_str() == Some("https");

        // In a tunnel, this header would reach the destination.
        if !is_tls && let Some(credentials) = proxy.as_ref().and_then(Intercept::basic_auth) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }

        let response = self.0.pool.request(request.map(Full::new)).await;
        let response = response.map_err(|error| classify(host, is_tls, proxy.as_ref(), &error))?;

        // Callers would take this status for a final rejection by the destination.
        if proxy.is_some() && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            return Err(unreachable(host, proxy.as_ref(), "proxy authorization required"));
        }

        let (parts, body) = response.into_parts();
        let body = Limited::new(body, bytes_max).collect().await;
        let body = body.map_err(|source| RequestError::ConnectionFailed { host: host.to_owned(), source })?.to_bytes();
        Ok(Response::from_parts(parts, body))
    }
}

fn classify(host: &str, is_tls: bool, proxy: Option<&Intercept>, error: &legacy::Error) -> RequestError {
    let cause = root_cause(error);
    if !error.is_connect() {
        return RequestError::ConnectionFailed { host: host.to_owned(), source: cause.to_string().into() };
    }

    // A failed handshake with a proxy is wrapped in a tunnel error instead.
    let is_destination = is_tls && error.source().is_some_and(|source| source.is::<io::Error>());
    match cause.downcast_ref::<TlsError>() {
        Some(source @ TlsError::InvalidCertificate(_)) if is_destination => {
            RequestError::Untrusted { host: host.to_owned(), source: source.clone() }
        }
        _ if cause.is::<Elapsed>() => unreachable(host, proxy, "the connection timed out"),
        _ => unreachable(host, proxy, &cause.to_string()),
    }
}

/// The innermost error. The outer ones only name layers of the client.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    // The `source` of an I/O error skips the error that it wraps.
    match (error.downcast_ref::<io::Error>().and_then(io::Error::get_ref), error.source()) {
        (Some(inner), _) => root_cause(inner),
        (None, Some(source)) => root_cause(source),
        (None, None) => error,
    }
}

fn unreachable(host: &str, proxy: Option<&Intercept>, cause: &str) -> RequestError {
    let proxy = proxy.and_then(|proxy| without_credentials(proxy.uri()).into_parts().authority);
    let cause = proxy.map_or_else(|| cause.to_owned(), |proxy| format!("proxy {proxy}: {cause}"));
    RequestError::Unreachable { host: host.to_owned(), source: io::Error::other(cause) }
}
