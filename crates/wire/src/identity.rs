//! Identities. Each cluster has its own CA. A certificate identifies its holder only by URI, without host names or
//! addresses, so a node can change its address.
//!
//! ```text
//!   spiffe://<cluster>/node/<node>      a node; a voter also has the next URI
//!   spiffe://<cluster>/raft/<raft id>
//!   spiffe://<cluster>/user/<token>     a person or a pipeline, identified by a token
//! ```
//!
//! A private key never leaves the machine that generated it. A [`KeyRequest`] is sent to the leader, and the returned
//! [`IssuedCertificate`] and the key together form an [`Identity`].

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use orca_model::id::{ClusterId, NodeId};
use orca_model::secret::{OpaqueBytes, TokenId};
use orca_model::time::Timestamp;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use zeroize::Zeroizing;

pub mod ca;
pub mod domain_key;
pub mod file;
mod reset;
pub mod seal;
pub mod token;

pub use self::ca::{
    CertificateAuthority, CertificateAuthorityError, IssuedCertificate, NODE_CERTIFICATE_LIFETIME, ServerCertificate,
};
use self::file::PrivateFileError;
pub use self::reset::ResetKey;
pub use self::seal::{SealError, SealingKey, key_context, seal, secret_context};
pub use self::token::{Fingerprint, Token, TokenError, TokenSecret};

/// The remote side of a connection, as identified by its certificate. Never taken from a message.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Peer {
    /// A node; `raft` is its Raft id if it is certified as a voter.
    Node { node: NodeId, raft: Option<u64> },
    /// The holder of a certificate issued for this token.
    User { token: TokenId },
    /// No certificate; a token in the hello must identify the peer.
    Anonymous,
}

impl Peer {
    fn uris(&self, cluster: ClusterId) -> Vec<String> {
        match self {
            Peer::Node { node, raft } => {
                let raft = raft.map(|id| format!("spiffe://{cluster}/raft/{id}"));
                std::iter::once(format!("spiffe://{cluster}/node/{node}")).chain(raft).collect()
            }
            Peer::User { token } => vec![format!("spiffe://{cluster}/user/{token}")],
            Peer::Anonymous => Vec::new(),
        }
    }

    /// `None` unless the names are exactly those of one node, one voter or one user of one cluster.
    fn from_uris(uris: &[String]) -> Option<(ClusterId, Peer)> {
        let mut cluster = None::<ClusterId>;
        let mut node = None;
        let mut raft = None;
        let mut token = None;

        for uri in uris {
            let mut parts = uri.strip_prefix("spiffe://")?.split('/');
            let (Some(domain), Some(kind), Some(id), None) = (parts.next(), parts.next(), parts.next(), parts.next())
            else {
                return None;
            };
            if cluster.replace(domain.parse().ok()?).is_some_and(|other| other.to_string() != domain) {
                return None;
            }

            let is_duplicate = match kind {
                "node" => node.replace(id.parse::<NodeId>().ok()?).is_some(),
                "raft" => raft.replace(id.parse::<u64>().ok()?).is_some(),
                "user" => token.replace(id.parse::<TokenId>().ok()?).is_some(),
                _ => return None,
            };
            if is_duplicate {
                return None;
            }
        }

        let peer = match (node, raft, token) {
            (Some(node), raft, None) => Peer::Node { node, raft },
            (None, None, Some(token)) => Peer::User { token },
            _ => return None,
        };
        Some((cluster?, peer))
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Node { node, raft: None } => write!(f, "node ID {}", node.0),
            Peer::Node { node, raft: Some(raft) } => write!(f, "node ID {} (raft {raft})", node.0),
            Peer::User { token } => write!(f, "user {token}"),
            Peer::Anonymous => f.write_str("anonymous"),
        }
    }
}

/// The identity that a certificate claims. The handshake verifies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CertificateInfo {
    pub cluster: ClusterId,
    pub peer: Peer,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// Parses a certificate. Returns `None` unless it identifies exactly one node or user.
pub(crate) fn certificate_info(certificate: &[u8]) -> Option<CertificateInfo> {
    let (cluster, peer) = Peer::from_uris(&uris(certificate)?)?;
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;

    let validity = parsed.validity();
    Some(CertificateInfo {
        cluster,
        peer,
        not_before: from_unix_seconds(validity.not_before.timestamp())?,
        not_after: from_unix_seconds(validity.not_after.timestamp())?,
    })
}

fn from_unix_seconds(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp(u64::try_from(seconds).ok()?.checked_mul(1000)?))
}

/// The certificate of the remote side.
pub(crate) fn peer_certificate(quinn: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = quinn.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Whether the certificate of the remote side has expired, or is not valid yet.
pub(crate) fn is_outside_validity(quinn: &quinn::Connection) -> bool {
    peer_certificate(quinn)
        .and_then(|der| certificate_info(&der))
        .is_some_and(|found| !(found.not_before..=found.not_after).contains(&crate::clock::wall_now()))
}

/// The alternative names, if all of them are URIs.
fn uris(certificate: &[u8]) -> Option<Vec<String>> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let names = parsed.subject_alternative_name().ok()??;

    names
        .value
        .general_names
        .iter()
        .map(|name| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        })
        .collect()
}

/// A key pair that awaits its certificate.
pub struct KeyRequest {
    key: KeyPair,
}

impl KeyRequest {
    pub fn generate() -> KeyRequest {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the operating system gives random bytes");
        KeyRequest { key }
    }

    /// The certificate request (PKCS#10): the public key, signed by the private one.
    pub fn request(&self) -> Vec<u8> {
        let request = CertificateParams::default().serialize_request(&self.key);
        request.expect("a request of fixed form can be written").der().to_vec()
    }

    /// Combines the key with the certificate that the CA issued for it.
    pub fn into_identity(self, issued: &IssuedCertificate) -> Result<Identity, IdentityError> {
        let certificates = std::iter::once(&issued.certificate).chain(&issued.authorities);
        let certificates = certificates.map(|der| CertificateDer::from(der.0.clone())).collect();
        Identity::new(Zeroizing::new(self.key.serialize_der()), certificates).map_err(IdentityError::Issued)
    }
}

impl fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyRequest")
    }
}

/// A private key, its certificate and the CAs that its holder trusts.
#[derive(Clone)]
pub struct Identity {
    info: CertificateInfo,
    key: Arc<Zeroizing<Vec<u8>>>,
    certificate: CertificateDer<'static>,
    authorities: Vec<CertificateDer<'static>>,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("there is no identity in {}; start `orca server` with the right --data-dir, or restore the data directory \
             from a backup", path.display())]
    Missing { path: PathBuf },
    #[error(transparent)]
    File(PrivateFileError),
    #[error("{} is corrupt: {cause}; restore it, or remove it and join again", path.display())]
    Corrupt { path: PathBuf, cause: InvalidIdentity },
    #[error("the received certificate cannot be used: {0}")]
    Issued(InvalidIdentity),
    #[error("the certificate of {peer} in {} expired {} hours ago; join again", path.display(), ago.as_secs() / 3600)]
    Expired { path: PathBuf, peer: Peer, ago: std::time::Duration },
    #[error("{} belongs to cluster {found}, not to {expected}; use a separate data directory for each cluster", path.display())]
    OtherCluster { path: PathBuf, found: ClusterId, expected: ClusterId },
}

/// The reason why a key and its certificates do not form an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidIdentity {
    #[error("it is not a PEM file with one private key and its certificates")]
    Malformed,
    #[error("its certificate identifies neither a node nor a user")]
    NoHolder,
    #[error("its key and its certificate do not match")]
    KeyMismatch,
    #[error("it contains no CA certificate")]
    MissingCa,
}

const IDENTITY_FILE_NAME: &str = "identity.pem";
const KEY_TAG: &str = "PRIVATE KEY";
const CERTIFICATE_TAG: &str = "CERTIFICATE";

impl Identity {
    /// `certificates` has the leaf certificate first, then the CAs.
    fn new(key: Zeroizing<Vec<u8>>, certificates: Vec<CertificateDer<'static>>) -> Result<Identity, InvalidIdentity> {
        let mut certificates = certificates.into_iter();
        let certificate = certificates.next().ok_or(InvalidIdentity::Malformed)?;
        let authorities: Vec<_> = certificates.collect();
        let info = certificate_info(&certificate).ok_or(InvalidIdentity::NoHolder)?;
        let pair = PrivatePkcs8KeyDer::from(key.as_slice());
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&pair, &PKCS_ECDSA_P256_SHA256)
            .map_err(|_| InvalidIdentity::Malformed)?;
        if ca::fingerprint(&certificate) != Some(ca::fingerprint_of_key(&pair)) {
            return Err(InvalidIdentity::KeyMismatch);
        }

        if authorities.is_empty() || !authorities.iter().all(|ca_certificate| ca::fingerprint(ca_certificate).is_some())
        {
            return Err(InvalidIdentity::MissingCa);
        }
        Ok(Identity { info, key: Arc::new(key), certificate, authorities })
    }

    /// Loads the identity that [`save`](Identity::save) wrote to the directory. If `expected` is set, it must belong to
    /// that cluster.
    pub fn load(directory: &Path, expected: Option<ClusterId>, now: Timestamp) -> Result<Identity, IdentityError> {
        let path = directory.join(IDENTITY_FILE_NAME);
        let text = match file::read(&path) {
            Ok(text) => text,
            Err(PrivateFileError::Missing { .. }) => return Err(IdentityError::Missing { path }),
            Err(error) => return Err(IdentityError::File(error)),
        };
        let identity = match Identity::parse(&text) {
            Ok(identity) => identity,
            Err(cause) => return Err(IdentityError::Corrupt { path, cause }),
        };
        let found = identity.cluster();
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            return Err(IdentityError::OtherCluster { path, found, expected });
        }

        if now >= identity.not_after() {
            let ago = now.since(identity.not_after());
            return Err(IdentityError::Expired { path, peer: identity.peer().clone(), ago });
        }
        Ok(identity)
    }

    /// Atomically writes one file in the directory, readable only by its owner.
    pub fn save(&self, directory: &Path) -> Result<(), IdentityError> {
        let key = pem::Pem::new(KEY_TAG, self.key.to_vec());
        let certificates = std::iter::once(&self.certificate).chain(&self.authorities);
        let certificates = certificates.map(|der| pem::Pem::new(CERTIFICATE_TAG, der.to_vec()));
        let blocks: Vec<_> = std::iter::once(key).chain(certificates).collect();
        let text = Zeroizing::new(pem::encode_many(&blocks));
        file::replace(&directory.join(IDENTITY_FILE_NAME), text.as_bytes()).map_err(IdentityError::File)
    }

    fn parse(text: &[u8]) -> Result<Identity, InvalidIdentity> {
        let mut key = None;
        let mut certificates = Vec::new();
        for block in pem::parse_many(text).map_err(|_| InvalidIdentity::Malformed)? {
            match block.tag() {
                KEY_TAG if key.is_none() => key = Some(Zeroizing::new(block.into_contents())),
                CERTIFICATE_TAG => certificates.push(CertificateDer::from(block.into_contents())),
                _ => return Err(InvalidIdentity::Malformed),
            }
        }

        Identity::new(key.ok_or(InvalidIdentity::Malformed)?, certificates)
    }

    pub fn cluster(&self) -> ClusterId {
        self.info.cluster
    }

    /// Whether this identity trusts the CA with this fingerprint, which the cluster's tokens contain.
    pub fn trusts(&self, authority: Fingerprint) -> bool {
        self.authorities.iter().any(|ca_certificate| ca::fingerprint(ca_certificate) == Some(authority))
    }

    /// The holder of the certificate.
    pub fn peer(&self) -> &Peer {
        &self.info.peer
    }

    pub fn not_before(&self) -> Timestamp {
        self.info.not_before
    }

    pub fn not_after(&self) -> Timestamp {
        self.info.not_after
    }

    /// The renewal time: two thirds into the certificate's lifetime, so that a day without a leader is harmless.
    pub fn renew_at(&self) -> Timestamp {
        let CertificateInfo { not_before, not_after, .. } = self.info;
        not_before + not_after.since(not_before) * 2 / 3
    }

    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        (self.info.not_before..self.info.not_after).contains(&now)
    }

    /// Whether the renewal time has passed, or the certificate was issued by a clock that was ahead. A clock that shows a
    /// time before the creation of the CA is wrong itself, and must not replace a good certificate.
    pub fn is_renewal_due(&self, now: Timestamp) -> bool {
        let authority_exists = || {
            let parsed = self.authorities.iter().filter_map(|der| parse_x509_certificate(der).ok());
            let mut starts = parsed.filter_map(|(_, ca)| from_unix_seconds(ca.validity().not_before.timestamp()));
            starts.any(|start| start <= now)
        };
        now >= self.renew_at() || now < self.not_before() && authority_exists()
    }

    /// The trusted CAs, for distribution to others.
    pub fn authorities(&self) -> Vec<OpaqueBytes> {
        self.authorities.iter().map(|der| OpaqueBytes(der.to_vec())).collect()
    }

    /// The chain for the handshake: the leaf certificate, then the CAs, of which a token holder knows only the
    /// fingerprint.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.certificate).chain(&self.authorities).cloned().collect()
    }

    pub(crate) fn trusted_cas(&self) -> &[CertificateDer<'static>] {
        &self.authorities
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.to_vec()).into()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("cluster", &self.info.cluster)
            .field("peer", &self.info.peer)
            .field("not_after", &self.info.not_after)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);

    fn node(authority: &CertificateAuthority, node: u64, raft: Option<u64>) -> Identity {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), NodeId(node), raft, NOW).unwrap();
        request.into_identity(&issued).unwrap()
    }

    #[test]
    fn a_certificate_identifies_its_holder() {
        let authority = CertificateAuthority::create(ClusterId(7), NOW);
        let worker = node(&authority, 3, None);
        assert_eq!(worker.peer(), &Peer::Node { node: NodeId(3), raft: None });
        assert_eq!(worker.cluster(), ClusterId(7));
        assert_eq!(worker.not_after(), NOW + NODE_CERTIFICATE_LIFETIME);
        assert!(worker.renew_at() > NOW && worker.renew_at() < worker.not_after());

        let voter = node(&authority, 4, Some(9));
        assert_eq!(voter.peer(), &Peer::Node { node: NodeId(4), raft: Some(9) });

        let request = KeyRequest::generate();
        let token = Token::create(authority.fingerprint());
        let issued = authority.issue_user(&request.request(), token.id.clone(), Duration::from_secs(60), NOW).unwrap();
        let user = request.into_identity(&issued).unwrap();
        assert_eq!(user.peer(), &Peer::User { token: token.id });
    }

    #[test]
    fn a_certificate_from_the_future_is_due_unless_the_clock_is_before_the_creation_of_the_ca() {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        let worker = node(&CertificateAuthority::create(ClusterId(7), NOW - 30 * DAY), 3, None);

        let times = [NOW - 31 * DAY, NOW - DAY, NOW, NOW + 6 * DAY, NOW + 8 * DAY];
        assert_eq!(times.map(|now| worker.is_renewal_due(now)), [false, true, false, true, true]);
        assert_eq!(times.map(|now| worker.is_valid_at(now)), [false, false, true, true, false]);
    }

    #[test]
    fn the_ca_is_restored_after_a_restart_and_signs_only_valid_requests() {
        let authority = CertificateAuthority::create(ClusterId(7), NOW);
        let reopened = CertificateAuthority::open(authority.certificate(), &authority.key()).unwrap();
        assert_eq!((reopened.cluster(), reopened.fingerprint()), (ClusterId(7), authority.fingerprint()));

        let other = CertificateAuthority::create(ClusterId(7), NOW);
        assert!(matches!(
            CertificateAuthority::open(authority.certificate(), &other.key()),
            Err(CertificateAuthorityError::Mismatch)
        ));
        assert!(matches!(CertificateAuthority::open(b"", &other.key()), Err(CertificateAuthorityError::Corrupt)));

        let mut request = KeyRequest::generate().request();
        let last = request.len() - 1;
        request[last] ^= 1;
        assert!(authority.issue_node(&request, NodeId(1), None, NOW).is_err());
        assert!(authority.issue_node(b"", NodeId(1), None, NOW).is_err());
    }

    #[test]
    fn the_certificate_of_the_http_api_identifies_no_node() {
        let names = ["10.0.0.5", "::1", "orca.example.com", "not a name"].map(str::to_owned);
        let issued = CertificateAuthority::create(ClusterId(7), NOW).issue_server(&names, NOW);
        assert_eq!(certificate_info(&issued.chain[0]), None);
        let (_, parsed) = parse_x509_certificate(&issued.chain[0]).unwrap();
        assert_eq!(parsed.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 3);
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.server_auth && !usage.client_auth);
    }

    /// Corrupt input: random bytes, or the valid bytes modified and truncated.
    fn corrupted(valid: &'static [u8]) -> impl Strategy<Value = Vec<u8>> {
        let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
        let changed =
            (changes, any::<prop::sample::Index>(), any::<bool>()).prop_map(|(changes, end, is_truncated)| {
                let mut bytes = valid.to_vec();
                for (at, byte) in changes {
                    *at.get_mut(&mut bytes) = byte;
                }
                bytes.truncate(if is_truncated { end.index(valid.len()) } else { valid.len() });
                bytes
            });

        prop_oneof![1 => prop::collection::vec(any::<u8>(), 0..200), 4 => changed]
    }

    static AUTHORITY: LazyLock<CertificateAuthority> =
        LazyLock::new(|| CertificateAuthority::create(ClusterId(7), NOW));
    static REQUEST: LazyLock<Vec<u8>> = LazyLock::new(|| KeyRequest::generate().request());
    static ISSUED: LazyLock<IssuedCertificate> =
        LazyLock::new(|| AUTHORITY.issue_node(&REQUEST, NodeId(1), Some(1), NOW).unwrap());

    proptest! {
        // Signing is slow.
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_corrupted_request_never_certifies_another_key(request in corrupted(&REQUEST)) {
            if let Ok(issued) = AUTHORITY.issue_node(&request, NodeId(1), Some(1), NOW) {
                prop_assert_eq!(ca::fingerprint(&issued.certificate.0), ca::fingerprint(&ISSUED.certificate.0));
            }
        }

        #[test]
        fn parsing_a_corrupted_certificate_never_panics(certificate in corrupted(&ISSUED.certificate.0)) {
            let _ = certificate_info(&certificate);
            let _ = ca::fingerprint(&certificate);
            let _ = CertificateAuthority::open(&certificate, &AUTHORITY.key());
        }
    }

    #[test]
    fn a_certificate_for_another_key_is_refused() {
        let authority = CertificateAuthority::create(ClusterId(7), NOW);
        let issued = authority.issue_node(&KeyRequest::generate().request(), NodeId(1), None, NOW).unwrap();
        let error = KeyRequest::generate().into_identity(&issued).unwrap_err();
        assert!(matches!(error, IdentityError::Issued(InvalidIdentity::KeyMismatch)));
    }

    #[test]
    fn an_identity_is_saved_and_loaded_and_each_problem_is_reported() {
        use std::os::unix::fs::PermissionsExt as _;

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let load = |expected, now| Identity::load(path, expected, now).map(|identity| identity.peer().clone());
        assert!(load(None, NOW).unwrap_err().to_string().contains("--data-dir"));

        let voter = node(&CertificateAuthority::create(ClusterId(7), NOW), 4, Some(9));
        voter.save(path).unwrap();
        voter.save(path).unwrap();
        let mode = std::fs::metadata(path.join(IDENTITY_FILE_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(&load(Some(ClusterId(7)), NOW).unwrap(), voter.peer());
        assert!(matches!(load(Some(ClusterId(8)), NOW), Err(IdentityError::OtherCluster { .. })));
        assert!(matches!(load(None, voter.not_after()), Err(IdentityError::Expired { .. })));

        let text = std::fs::read_to_string(path.join(IDENTITY_FILE_NAME)).unwrap();
        for length in [0, 1, text.len() / 2, text.len() - 40] {
            std::fs::write(path.join(IDENTITY_FILE_NAME), &text[..length]).unwrap();
            assert!(matches!(load(None, NOW), Err(IdentityError::Corrupt { .. })), "cut at {length}");
        }
    }

    #[test]
    fn uris_that_do_not_identify_exactly_one_holder_are_rejected() {
        let own = "spiffe://00000000000000000000000000000007";
        let other = "spiffe://00000000000000000000000000000008";

        assert!(Peer::from_uris(&[format!("{own}/node/n1"), format!("{own}/raft/1")]).is_some());
        for uris in [
            vec![],
            vec![format!("{own}/raft/1")],
            vec![format!("{own}/node/n1"), format!("{own}/node/n2")],
            vec![format!("{own}/node/n1"), format!("{own}/user/abcdefgh")],
            vec![format!("{own}/node/n1"), format!("{other}/raft/1")],
            vec![format!("{own}/node/n1/raft/1")],
            vec![format!("{own}/node/")],
            vec![format!("{own}/admin/1")],
            vec!["https://example.com/node/n1".to_owned()],
        ] {
            assert_eq!(Peer::from_uris(&uris), None, "{uris:?}");
        }
    }
}
