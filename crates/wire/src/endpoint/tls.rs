//! The TLS configuration of both sides. It allows only TLS 1.3. Resumption is disabled because a resumed session would
//! skip the certificates, and 0-RTT because its data can be replayed.
//!
//! A *plane* is one of the four application protocols (peer, agent, client, mesh), selected by ALPN.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use orca_model::time::Timestamp;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{Access, ExpectedPeer, UntrustedPeer};
use crate::Plane;
use crate::identity::{Identity, Peer, ca, certificate_info};

const VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider())).clone()
}

fn roots<'a>(
    certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone())?;
    }
    Ok(roots)
}

/// A client certificate is requested and verified if present. Whether one is required is checked once the plane is
/// known.
pub(super) fn server(identity: &Identity, planes: &[Plane]) -> Result<QuicServerConfig, rustls::Error> {
    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots(identity.trusted_cas())?), provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
    let client_verifier: Arc<dyn ClientCertVerifier> =
        if planes.contains(&Plane::Agent) { Arc::new(RenewalVerifier(client_verifier)) } else { client_verifier };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(VERSIONS)?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(identity.chain(), identity.private_key())?;
    config.alpn_protocols = planes.iter().map(|plane| plane.alpn().to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    QuicServerConfig::try_from(config).map_err(|error| rustls::Error::General(error.to_string()))
}

/// Also accepts a node certificate that has expired or is not valid yet, so that its node can renew it. The signature of the
/// CA and the possession of the key are verified as usual. The endpoint restricts such a connection to the agent plane.
#[derive(Debug)]
struct RenewalVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for RenewalVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let node = certificate_info(end_entity).filter(|found| matches!(found.peer, Peer::Node { .. }));
        let seconds =
            node.map_or(now.as_secs(), |node| now.as_secs().max(node.not_before.0 / 1000).min(node.not_after.0 / 1000));
        self.0.verify_client_cert(end_entity, intermediates, UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The configuration for one dial. If the server has an unexpected identity, `verification_error` records it.
pub(super) fn client(
    access: &Access,
    plane: Plane,
    expected: ExpectedPeer,
    verification_error: Arc<OnceLock<UntrustedPeer>>,
) -> Result<QuicClientConfig, rustls::Error> {
    let verifier = Arc::new(ServerVerifier { access: access.clone(), expected, verification_error });
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match access {
        Access::Certificate(identity) => config.with_client_auth_cert(identity.chain(), identity.private_key())?,
        Access::Token(_) => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![plane.alpn().to_vec()];
    config.enable_sni = false;
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    QuicClientConfig::try_from(config).map_err(|error| rustls::Error::General(error.to_string()))
}

/// Verifies that the server is the expected node of the cluster. Host names are not checked: a node is identified by
/// its ID, regardless of its address.
#[derive(Debug)]
struct ServerVerifier {
    access: Access,
    expected: ExpectedPeer,
    verification_error: Arc<OnceLock<UntrustedPeer>>,
}

impl ServerVerifier {
    /// Records the reason for the dialer, which otherwise sees only a failed handshake.
    fn reject(&self, reason: UntrustedPeer) -> rustls::Error {
        // The first error is the cause, and a handshake has only one check.
        let _ = self.verification_error.set(reason);
        rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let roots = match &self.access {
            Access::Certificate(identity) => roots(identity.trusted_cas())?,
            Access::Token(token) => {
                let Some(root) = intermediates.iter().find(|der| ca::fingerprint(der) == Some(token.authority)) else {
                    return Err(self.reject(UntrustedPeer::OtherCa));
                };
                roots([&root.clone().into_owned()])?
            }
        };

        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = provider().signature_verification_algorithms;
        if let Err(error) = verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms.all) {
            return Err(self.reject(match error {
                rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => UntrustedPeer::OtherCa,
                other => validity_error(&other, certificate, now)
                    .unwrap_or_else(|| UntrustedPeer::Certificate(other.to_string())),
            }));
        }

        let Some(found) = certificate_info(certificate) else {
            return Err(self.reject(UntrustedPeer::NoIdentity));
        };
        if let Access::Certificate(identity) = &self.access
            && identity.cluster() != found.cluster
        {
            return Err(self.reject(UntrustedPeer::OtherCa));
        }

        let is_expected = match (&found.peer, self.expected) {
            (Peer::Node { .. }, ExpectedPeer::AnyNode) => true,
            (Peer::Node { raft, .. }, ExpectedPeer::Control) => raft.is_some(),
            (Peer::Node { node, .. }, ExpectedPeer::Node(expected)) => *node == expected,
            (Peer::Node { raft, .. }, ExpectedPeer::Raft(expected)) => *raft == Some(expected),
            (Peer::User { .. } | Peer::Anonymous, _) => false,
        };
        if is_expected {
            Ok(())
        } else {
            Err(self.reject(UntrustedPeer::Other { found: found.peer, expected: self.expected }))
        }
    }
}

/// Detects errors caused by a wrong clock on either machine.
fn validity_error(error: &rustls::Error, certificate: &CertificateDer<'_>, now: UnixTime) -> Option<UntrustedPeer> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let rustls::Error::InvalidCertificate(certificate_error) = error else { return None };
    let clock = Timestamp(now.as_secs().saturating_mul(1000));
    let found = certificate_info(certificate)?;
    match certificate_error {
        NotValidYet | NotValidYetContext { .. } => Some(UntrustedPeer::TooEarly { clock, from: found.not_before }),
        Expired | ExpiredContext { .. } => Some(UntrustedPeer::TooLate { clock, until: found.not_after }),
        _ => None,
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
