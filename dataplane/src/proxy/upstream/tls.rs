//! TLS to replicas with `protocol = "https"`. Requests and probes both connect here, so that a passing probe predicts a
//! working request. The server name is that of the `Host` header, because servers select a certificate by the first and
//! reject a request whose second differs.
//!
//! The replica's certificate is not verified. Such applications create a self-signed one, and the routing tables, not a
//! name, identify the replica.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use http::uri::Authority;
use orca_model::report::symptoms::Rejection;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use rustls::{AlertDescription, ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::mesh::Duplex;

static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // Sessions are stored by server name, which does not identify a replica.
    config.resumption = Resumption::disabled();
    Arc::new(config)
});

/// The TLS settings of a connection to a replica. A connection serves only requests with equal settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaTls(Arc<ServerName<'static>>);

/// Why a replica that accepted a connection did not complete the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeFailure {
    #[error("it probably has no certificate for this host")]
    NameRejected,
    #[error("it does not speak TLS")]
    NotTls,
    /// TLS 1.3 reports this only after the client has finished its part of the handshake and sent its request.
    #[error("it requires a client certificate")]
    CertificateRequired,
    #[error("its TLS settings or its certificate are not supported")]
    Other,
}

/// Behaves like a socket for the HTTP client, which never flushes: pending output is sent while it waits for input.
struct Encrypted<S>(TlsStream<S>);

#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ReplicaTls {
    /// The settings for a request with this `Host` header. No server name is sent if the header has no DNS name.
    pub fn for_host(host: &str) -> ReplicaTls {
        let name = host.parse::<Authority>().ok().map(|host| host.host().trim_end_matches('.').to_ascii_lowercase());
        let name = name.and_then(|name| DnsName::try_from(name).ok());
        // rustls omits the extension for any address.
        ReplicaTls(Arc::new(name.map_or_else(|| ServerName::from(Ipv4Addr::UNSPECIFIED), ServerName::DnsName)))
    }

    /// Performs the handshake on a connection to a replica. It accepts any certificate, but verifies the signature.
    pub async fn connect<S: Duplex + 'static>(&self, stream: S) -> io::Result<Box<dyn Duplex>> {
        let name = ServerName::clone(&self.0);
        let stream = TlsConnector::from(Arc::clone(&CONFIG)).connect(name, stream).await?;
        Ok(Box::new(Encrypted(stream)))
    }
}

impl fmt::Display for ReplicaTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            ServerName::DnsName(name) => write!(f, "server name {}", name.as_ref()),
            _ => f.write_str("no server name"),
        }
    }
}

impl HandshakeFailure {
    /// Classifies an error of [`ReplicaTls::connect`]. `None` if the transport failed, as it does when a replica exits.
    pub fn from_error(error: &io::Error) -> Option<HandshakeFailure> {
        Some(match error.get_ref()?.downcast_ref::<rustls::Error>()? {
            // Without a certificate for the name, Caddy reports an internal error, and rustls denies access.
            rustls::Error::AlertReceived(
                AlertDescription::UnrecognisedName | AlertDescription::InternalError | AlertDescription::AccessDenied,
            ) => HandshakeFailure::NameRejected,
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired | AlertDescription::BadCertificate) => {
                HandshakeFailure::CertificateRequired
            }
            rustls::Error::InvalidMessage(_) => HandshakeFailure::NotTls,
            _ => HandshakeFailure::Other,
        })
    }

    /// The category in which the node reports it.
    pub(crate) fn rejection(self) -> Rejection {
        match self {
            HandshakeFailure::NameRejected => Rejection::TlsNameRejected,
            HandshakeFailure::NotTls => Rejection::TlsNotSpoken,
            HandshakeFailure::CertificateRequired => Rejection::TlsCertificateRequired,
            HandshakeFailure::Other => Rejection::TlsHandshakeFailed,
        }
    }
}

impl<S: Duplex> AsyncRead for Encrypted<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let stream = &mut self.get_mut().0;
        if stream.get_ref().1.wants_write() {
            // The replica may have responded before it closed the connection, so only the read reports failures.
            let _ = Pin::new(&mut *stream).poll_flush(context);
        }
        match Pin::new(stream).poll_read(context, buffer) {
            // Many servers close without `close_notify`. The HTTP framing detects a truncated response.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            polled => polled,
        }
    }
}

impl<S: Duplex> AsyncWrite for Encrypted<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(context)
    }
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_name_is_the_dns_name_of_the_host() {
        for host in ["shop.test", "Shop.Test:8443", "shop.test."] {
            assert_eq!(ReplicaTls::for_host(host).to_string(), "server name shop.test", "{host}");
        }
        for host in ["", "192.0.2.1", "192.0.2.1:443", "[2001:db8::1]:443", "a..b", "a b"] {
            assert_eq!(ReplicaTls::for_host(host).to_string(), "no server name", "{host}");
        }
    }
}
