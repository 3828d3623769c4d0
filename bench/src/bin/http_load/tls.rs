//! TLS 1.3 with one cipher suite and one key exchange, so that every proxy does the same work.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, HandshakeKind, SignatureScheme};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Result;
use crate::connection::{BUFFER_BYTES, Connection};
use crate::workload::{Handshake, Protocol};

/// A smaller cache of rustls evicts its only server name.
const SESSION_COUNT: usize = 32;

/// Each client has its own, because other clients would consume its tickets.
pub struct Connector {
    connector: TlsConnector,
    handshake: Handshake,
    has_connected: bool,
}

/// Verification is the client's work, which is not measured.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl Connector {
    pub fn new(handshake: Handshake, protocol: Protocol) -> Result<Connector> {
        let provider = CryptoProvider {
            cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
            kx_groups: vec![aws_lc_rs::kx_group::X25519],
            ..aws_lc_rs::default_provider()
        };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
            .with_no_client_auth();

        config.alpn_protocols = match protocol {
            Protocol::Http2 => vec![b"h2".to_vec()],
            Protocol::Http1 | Protocol::WebSocket => vec![b"http/1.1".to_vec()],
        };
        config.resumption = match handshake {
            Handshake::Full => Resumption::disabled(),
            Handshake::Resumed => Resumption::in_memory_sessions(SESSION_COUNT),
        };
        Ok(Connector { connector: Arc::new(config).into(), handshake, has_connected: false })
    }

    pub async fn connect(&mut self, stream: TcpStream) -> Result<Connection> {
        // rustls alone would read 4 KiB at a time.
        let stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let stream = self.connector.connect(ServerName::try_from("localhost")?, stream).await?;

        let must_resume = self.handshake == Handshake::Resumed && self.has_connected;
        if must_resume && stream.get_ref().1.handshake_kind() != Some(HandshakeKind::Resumed) {
            return Err("the proxy did not resume a TLS session".into());
        }
        self.has_connected = true;
        Ok(Connection::new(stream))
    }
}

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
