//! The cluster CA. Its key is sealed in the cluster state. The CA sets the names in a certificate; a request
//! contributes only the public key.

use std::fmt;
use std::time::Duration;

use orca_model::id::{ClusterId, NodeId};
use orca_model::secret::{OpaqueBytes, TokenId};
use orca_model::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::token::Fingerprint;
use super::{Peer, uris};

/// The lifetime of the CA; its key is replaced much earlier.
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The lifetime of a node certificate. It is short because there is no revocation list: an expired certificate is valid
/// only for its own renewal by a member.
pub const NODE_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Certificates are backdated by this much, so that they are valid on a node whose clock is behind.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, thiserror::Error)]
pub enum CertificateAuthorityError {
    #[error("the certificate request cannot be read or its signature is invalid")]
    Request(#[source] rcgen::Error),
    #[error("the key in the certificate request is not an ECDSA P-256 key")]
    KeyAlgorithm,
    #[error("the CA key does not match its certificate")]
    Mismatch,
    #[error("the CA key or certificate is corrupt")]
    Corrupt,
}

/// The CA's response to a certificate request: the certificate and the CAs to trust from now on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    pub certificate: OpaqueBytes,
    pub authorities: Vec<OpaqueBytes>,
}

/// A server's certificate chain, leaf first, and its private key.
pub struct ServerCertificate {
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerCertificate")
    }
}

/// The cluster's certificate authority, with its private key.
pub struct CertificateAuthority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    fingerprint: Fingerprint,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Generates a key and a self-signed CA certificate.
    pub fn create(cluster: ClusterId, now: Timestamp) -> CertificateAuthority {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the operating system gives random bytes");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("orca cluster {cluster}"));
        params.subject_alt_names = vec![uri(format!("spiffe://{cluster}"))];

        // A path length of zero forbids intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = date_time_ymd(1970, 1, 1) + validity_start(now);
        params.not_after = date_time_ymd(1970, 1, 1) + validity_end(now, CA_LIFETIME);

        let certificate = params.self_signed(&key).expect("a certificate of fixed form can be written");
        let certificate = certificate.der().clone();
        let key = Zeroizing::new(key.serialize_der());
        CertificateAuthority::open(&certificate, &key).expect("a newly generated CA is valid")
    }

    /// Restores a CA from the results of [`certificate`](CertificateAuthority::certificate) and [`key`](CertificateAuthority::key).
    pub fn open(certificate: &[u8], key: &[u8]) -> Result<CertificateAuthority, CertificateAuthorityError> {
        let certificate = CertificateDer::from(certificate.to_vec());
        let cluster = uris(&certificate)
            .and_then(|uris| match uris.as_slice() {
                [only] => only.strip_prefix("spiffe://")?.parse().ok(),
                _ => None,
            })
            .ok_or(CertificateAuthorityError::Corrupt)?;

        let fingerprint = fingerprint(&certificate).ok_or(CertificateAuthorityError::Corrupt)?;
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(key), &PKCS_ECDSA_P256_SHA256)
            .map_err(|_| CertificateAuthorityError::Corrupt)?;
        if fingerprint != fingerprint_of_key(&key) {
            return Err(CertificateAuthorityError::Mismatch);
        }

        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(|_| CertificateAuthorityError::Corrupt)?;
        Ok(CertificateAuthority { cluster, certificate, fingerprint, issuer })
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The private key (PKCS#8), to be sealed.
    pub fn key(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.issuer.key().serialize_der())
    }

    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Certifies the key of the request as this node's. With a `raft` ID, the node is certified as a voter.
    pub fn issue_node(
        &self,
        request: &[u8],
        node: NodeId,
        raft: Option<u64>,
        now: Timestamp,
    ) -> Result<IssuedCertificate, CertificateAuthorityError> {
        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(request, &Peer::Node { node, raft }, &usages, NODE_CERTIFICATE_LIFETIME, now)
    }

    /// Issues a certificate for this user token with the request's key. It expires no later than the token.
    pub fn issue_user(
        &self,
        request: &[u8],
        token: TokenId,
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<IssuedCertificate, CertificateAuthorityError> {
        self.issue(request, &Peer::User { token }, &[ExtendedKeyUsagePurpose::ClientAuth], lifetime, now)
    }

    /// Issues a key and an HTTPS server certificate for these names and addresses. It does not identify a node on any
    /// plane.
    pub fn issue_server(&self, names: &[String], now: Timestamp) -> ServerCertificate {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the operating system gives random bytes");
        let names: Vec<_> = names.iter().filter_map(|name| subject_alt_name(name)).collect();
        let params =
            leaf_params("orca HTTP API", names, &[ExtendedKeyUsagePurpose::ServerAuth], NODE_CERTIFICATE_LIFETIME, now);
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate of fixed form can be written");
        let chain = vec![certificate.der().clone(), self.certificate.clone()];
        ServerCertificate { chain, key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() }
    }

    fn issue(
        &self,
        request: &[u8],
        peer: &Peer,
        usages: &[ExtendedKeyUsagePurpose],
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<IssuedCertificate, CertificateAuthorityError> {
        // Parsing verifies the signature, which proves that the sender holds the private key.
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
            .map_err(CertificateAuthorityError::Request)?;
        if *request.public_key.algorithm() != PKCS_ECDSA_P256_SHA256 {
            return Err(CertificateAuthorityError::KeyAlgorithm);
        }

        let names = peer.uris(self.cluster).into_iter().map(uri).collect();
        let params = leaf_params(&peer.to_string(), names, usages, lifetime, now);
        let certificate =
            params.signed_by(&request.public_key, &self.issuer).map_err(CertificateAuthorityError::Request)?;
        Ok(IssuedCertificate {
            certificate: OpaqueBytes(certificate.der().to_vec()),
            authorities: vec![OpaqueBytes(self.certificate.to_vec())],
        })
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .field("fingerprint", &self.fingerprint)
            .finish_non_exhaustive()
    }
}

fn leaf_params(
    name: &str,
    names: Vec<SanType>,
    usages: &[ExtendedKeyUsagePurpose],
    lifetime: Duration,
    now: Timestamp,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages.to_vec();
    params.use_authority_key_identifier_extension = true;
    params.not_before = date_time_ymd(1970, 1, 1) + validity_start(now);
    params.not_after = date_time_ymd(1970, 1, 1) + validity_end(now, lifetime);
    params
}

/// Converts a name or address to a subject alternative name, if it is valid as one.
fn subject_alt_name(name: &str) -> Option<SanType> {
    if let Ok(address) = name.parse() {
        return Some(SanType::IpAddress(address));
    }

    DnsName::try_from(name).ok()?;
    Some(SanType::DnsName(name.try_into().ok()?))
}

/// The fingerprint of a certificate's public key; `None` if the bytes are not a certificate.
pub fn fingerprint(certificate: &[u8]) -> Option<Fingerprint> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(sha256(parsed.tbs_certificate.subject_pki.raw))
}

pub(super) fn fingerprint_of_key(key: &KeyPair) -> Fingerprint {
    sha256(&rcgen::PublicKeyData::subject_public_key_info(key))
}

fn sha256(bytes: &[u8]) -> Fingerprint {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    Fingerprint(digest.as_ref().try_into().expect("SHA-256 gives 32 bytes"))
}

fn uri(text: String) -> SanType {
    SanType::URI(text.try_into().expect("ids are ASCII"))
}

/// The start of validity, as the time since 1970, like [`validity_end`].
fn validity_start(now: Timestamp) -> Duration {
    Duration::from_millis((now - CLOCK_BEHIND_MAX).0)
}

fn validity_end(now: Timestamp, lifetime: Duration) -> Duration {
    Duration::from_millis((now + lifetime).0)
}
