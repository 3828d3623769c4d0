//! The TLS handshake with clients: certificate selection, protocol negotiation and classification of failures.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use orca_model::collections::StableSort as _;
use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ProtocolVersion, ServerConfig};
use serde::Serialize;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificate::Certificates;
use crate::proxy::transport::tcp::TcpSocket;

/// The handshake timeout, measured from the accept. An incomplete handshake uses a few KiB and counts as a connection.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);
/// The number of local addresses that are cached. A machine has only a few.
const ADDRESSES_MAX: usize = 64;
/// The first byte that a TLS client sends: the handshake record type.
const HANDSHAKE_RECORD: u8 = 22;

const H2: &[u8] = b"h2";
const HTTP_11: &[u8] = b"http/1.1";
/// The ALPN protocol that an ACME CA requests to validate a host (RFC 8737).
const ACME: &[u8] = b"acme-tls/1";

pub static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // Browsers prefer it too. Its key schedule uses SHA-256, for which processors have instructions, and not SHA-384.
    provider.cipher_suites.stable_sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// The TLS parameters of a connection, for its requests and the access log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TlsInfo {
    pub version: &'static str,
    /// The requested server name, unless the client connected by address.
    pub name: Option<Box<str>>,
    /// HTTP/2 was negotiated.
    #[serde(skip)]
    pub is_http2: bool,
}

/// The result of a handshake.
#[derive(Debug)]
pub enum HandshakeResult {
    Established(Box<TlsStream<TcpSocket>>, TlsInfo),
    /// The client does not use TLS. No bytes were consumed.
    Plain(TcpSocket),
    /// The client was an ACME CA and has received its challenge certificate.
    ChallengeServed,
}

/// Why a handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandshakeError {
    TimedOut,
    Disconnected,
    /// The client offers no secure version or cipher.
    OldClient,
    /// The client offers no supported protocol.
    Protocol,
    /// The client does not trust the certificate.
    CertificateRejected,
    /// The client requested an unknown challenge or a name that cannot have a certificate.
    UnknownName,
    Malformed,
}

impl HandshakeError {
    /// A machine-readable reason.
    pub fn reason(self) -> &'static str {
        match self {
            HandshakeError::TimedOut => "tls_slow",
            HandshakeError::Disconnected => "tls_left",
            HandshakeError::OldClient => "tls_old_client",
            HandshakeError::Protocol => "tls_no_protocol",
            HandshakeError::CertificateRejected => "tls_distrusted",
            HandshakeError::UnknownName => "tls_unknown_name",
            HandshakeError::Malformed => "tls_malformed",
        }
    }

    fn from_io_error(error: &io::Error) -> HandshakeError {
        use rustls::{AlertDescription as Alert, Error};
        let Some(error) = error.get_ref().and_then(|error| error.downcast_ref::<Error>()) else {
            return HandshakeError::Disconnected;
        };

        match error {
            Error::PeerIncompatible(_) => HandshakeError::OldClient,
            Error::NoApplicationProtocol => HandshakeError::Protocol,
            Error::AlertReceived(
                Alert::UnknownCA
                | Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnsupportedCertificate
                // The issuer has the same name as a CA that the client knows.
                | Alert::DecryptError,
            ) => HandshakeError::CertificateRejected,
            Error::AlertReceived(Alert::ProtocolVersion | Alert::HandshakeFailure) => HandshakeError::OldClient,
            Error::AlertReceived(_) => HandshakeError::Disconnected,
            // Reported when the resolver returns no certificate.
            Error::General(_) => HandshakeError::UnknownName,
            _ => HandshakeError::Malformed,
        }
    }
}

/// The TLS configuration of a worker.
#[derive(Debug)]
pub struct Tls {
    pub certificates: Arc<Certificates>,
    /// Keyed by the local address that the client connected to.
    configs: HashMap<IpAddr, Arc<ServerConfig>>,
}

impl Tls {
    pub fn new(certificates: Arc<Certificates>) -> Tls {
        Tls { certificates, configs: HashMap::new() }
    }

    pub fn config(&mut self, address: IpAddr) -> Arc<ServerConfig> {
        if let Some(config) = self.configs.get(&address) {
            return Arc::clone(config);
        }

        let certificates = Arc::clone(&self.certificates);
        let tickets = Arc::clone(&certificates.tickets);
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .expect("the provider has ciphers for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver { certificates, address }));
        config.alpn_protocols = [H2, HTTP_11, ACME].map(<[u8]>::to_vec).to_vec();
        // All cipher suites are secure, but TLS scanners expect a server preference order.
        config.ignore_client_order = true;
        config.ticketer = tickets;
        // Each resumed handshake issues the next one.
        config.send_tls13_tickets = 1;
        // Tickets contain the complete session state.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        let config = Arc::new(config);
        if self.configs.len() >= ADDRESSES_MAX {
            self.configs.clear();
        }

        self.configs.insert(address, Arc::clone(&config));
        config
    }
}

#[derive(Debug)]
struct Resolver {
    certificates: Arc<Certificates>,
    address: IpAddr,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_ascii_lowercase);
        // An ACME CA offers no other protocol (RFC 8737, section 3).
        if hello.alpn().is_some_and(|mut protocols| protocols.next() == Some(ACME)) {
            return self.certificates.for_challenge(&name?);
        }
        match name {
            Some(name) => self.certificates.for_name(&name),
            None => self.certificates.for_address(self.address),
        }
    }
}

pub async fn perform_handshake(
    stream: TcpSocket,
    config: Arc<ServerConfig>,
) -> Result<HandshakeResult, HandshakeError> {
    timeout(HANDSHAKE_TIME_MAX, handshake(stream, config)).await.unwrap_or(Err(HandshakeError::TimedOut))
}

async fn handshake(stream: TcpSocket, config: Arc<ServerConfig>) -> Result<HandshakeResult, HandshakeError> {
    match poll_fn(|context| stream.poll_peek(context)).await {
        Ok(None) | Err(_) => return Err(HandshakeError::Disconnected),
        Ok(Some(HANDSHAKE_RECORD)) => {}
        Ok(Some(_)) => return Ok(HandshakeResult::Plain(stream)),
    }

    let stream =
        TlsAcceptor::from(config).accept(stream).await.map_err(|error| HandshakeError::from_io_error(&error))?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol() == Some(ACME) {
        return Ok(HandshakeResult::ChallengeServed);
    }

    let version = match session.protocol_version() {
        Some(ProtocolVersion::TLSv1_2) => "TLSv1.2",
        _ => "TLSv1.3",
    };

    let is_http2 = session.alpn_protocol() == Some(H2);
    let tls_info = TlsInfo { version, name: session.server_name().map(Into::into), is_http2 };
    Ok(HandshakeResult::Established(Box::new(stream), tls_info))
}
