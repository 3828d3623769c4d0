//! Selects the TLS certificate for a host. Except those of attached domains, certificates are parsed when the routing
//! tables change. A host without a certificate gets one from the internal CA on demand, so no client is rejected while an
//! ACME order is pending. An unusable certificate is logged once, and the next best one is served.

mod domain;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use orca_model::certificate::KeyName;
use orca_model::route::{RouteKey, Tables, Upstream};
use orca_model::spec::Host;
use orca_model::spec::edge::Tls;
use orca_model::template::ResolveError;
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use zeroize::Zeroizing;

use self::domain::DomainCertificates;
use super::ticket::Tickets;
use crate::config::DecryptedSecrets;

/// The number of hosts whose internal CA certificates are cached. More names cost more signatures, but no more memory.
const LEAVES_MAX: usize = 256;
/// The validity of such a certificate, and the age at which it is reissued.
const LEAF_VALIDITY: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const LEAF_REISSUE_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// Certificates are backdated by this much, for clients whose clock is behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The validity of the per-process CA that is used until the tables provide one.
const TEMPORARY_CA_VALIDITY: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Identifies a certificate and its key, so that unchanged ones are not parsed again.
type Fingerprint = [u8; 32];

/// The certificates of one set of tables.
#[derive(Debug)]
pub struct Certificates {
    /// Keyed by name. A wildcard name starts with a dot.
    served: HashMap<Box<str>, ServedCertificate>,
    /// Whether clients trust any of them.
    has_trusted_certificate: bool,
    domains: DomainCertificates,
    /// ACME challenge certificates by host (RFC 8737).
    challenges: HashMap<Box<str>, Arc<CertifiedKey>>,
    internal_ca: Arc<InternalCa>,
    pub tickets: Arc<Tickets>,
    tickets_fingerprint: Option<Fingerprint>,
    /// Unusable certificates that have already been logged.
    unusable: HashSet<Fingerprint>,
}

#[derive(Debug, Clone)]
struct ServedCertificate {
    key: Arc<CertifiedKey>,
    /// Whether clients are expected to trust the certificate.
    is_trusted: bool,
    fingerprint: Fingerprint,
}

/// Why a certificate cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
enum CertificateError {
    #[error("the private key is not available on this node")]
    NoKey,
    #[error("the secret `{0}` is not available on this node")]
    NoSecret(String),
    #[error(transparent)]
    TooLarge(ResolveError),
    #[error("the certificate is not valid PEM")]
    Chain,
    #[error("the key is not valid PEM or PKCS#8")]
    Key,
    #[error("the certificate and the key do not match or cannot be parsed")]
    Mismatch(#[source] rustls::Error),
}

impl Certificates {
    /// Loads the certificates of these tables, reusing those that are unchanged.
    pub fn new(
        tables: &Tables,
        decrypted: &DecryptedSecrets,
        previous: Option<&Certificates>,
        provider: &CryptoProvider,
    ) -> Self {
        let certificate_info = &tables.certificates;
        let (tickets, tickets_fingerprint) = match decrypted.keys.get(&KeyName::Edge) {
            Some(secret) => {
                let wanted_fingerprint = Some(fingerprint(&[secret]));
                let known = previous.filter(|previous| previous.tickets_fingerprint == wanted_fingerprint);
                (
                    known.map_or_else(|| Arc::new(Tickets::new(secret)), |previous| Arc::clone(&previous.tickets)),
                    wanted_fingerprint,
                )
            }
            None => {
                let known = previous.map(|previous| (Arc::clone(&previous.tickets), previous.tickets_fingerprint));
                known.unwrap_or_else(|| (Arc::new(Tickets::with_random_secret()), None))
            }
        };

        let mut certificates = Certificates {
            served: HashMap::new(),
            has_trusted_certificate: false,
            domains: DomainCertificates::new(&tables.domains, decrypted, previous.map(|it| &it.domains), provider),
            challenges: HashMap::new(),
            internal_ca: InternalCa::load_or_create(
                certificate_info.authority.as_deref(),
                decrypted,
                previous,
                provider,
            ),
            tickets,
            tickets_fingerprint,
            unusable: HashSet::new(),
        };

        // The first entry wins: a service's own certificate takes precedence over one from ACME.
        for (RouteKey(route), name) in &tables.routes {
            if let Some(upstream) = tables.services.get(name)
                && let Tls::Custom { .. } = upstream.edge.tls
                && let Some(host) = certificate_name(&route.host)
            {
                let custom = custom_certificate(upstream, decrypted);
                let pair = custom.as_ref().map(|(chain, key)| (chain.as_bytes(), key.as_bytes()));
                certificates.add(&host, pair, is_ca_issued, previous, provider);
            }
        }

        for (host, chain) in &certificate_info.chains {
            let key = decrypted.keys.get(&KeyName::Host(host.clone()));
            let pair = key.map(|key| (chain.as_bytes(), key.as_slice())).ok_or(&CertificateError::NoKey);
            certificates.add(host, pair, |leaf| !is_staging(leaf), previous, provider);
        }

        for (host, challenge) in &certificate_info.challenges {
            match challenge_certificate(host, &challenge.authorization, provider) {
                Some(key) => drop(certificates.challenges.insert(host.as_str().into(), key)),
                None => tracing::warn!(%host, "failed to create the certificate for an ACME TLS-ALPN-01 challenge"),
            }
        }

        certificates.has_trusted_certificate = certificates.served.values().any(|served| served.is_trusted);
        certificates
    }

    fn add(
        &mut self,
        host: &str,
        pair: Result<(&[u8], &[u8]), &CertificateError>,
        is_trusted: impl Fn(&CertificateDer<'_>) -> bool,
        previous: Option<&Certificates>,
        provider: &CryptoProvider,
    ) {
        let name = host.strip_prefix('*').unwrap_or(host);
        if self.served.contains_key(name) {
            return;
        }

        let fingerprint = match &pair {
            Ok((chain, key)) => fingerprint(&[host.as_bytes(), chain, key]),
            Err(error) => fingerprint(&[host.as_bytes(), error.to_string().as_bytes()]),
        };

        let known = previous.and_then(|previous| previous.served.get(name));
        if let Some(known) = known.filter(|known| known.fingerprint == fingerprint) {
            self.served.insert(name.into(), known.clone());
            return;
        }

        let is_logged = previous.is_some_and(|previous| previous.unusable.contains(&fingerprint));
        match pair.map_err(CertificateError::clone).and_then(|(chain, key)| parse_certified_key(chain, key, provider)) {
            Ok(key) => {
                let is_trusted = key.cert.first().is_some_and(is_trusted);
                self.served.insert(name.into(), ServedCertificate { key: Arc::new(key), is_trusted, fingerprint });
            }
            Err(error) => {
                if !is_logged {
                    tracing::warn!(%host, why = %error, "a certificate cannot be used; serving a fallback certificate");
                }
                self.unusable.insert(fingerprint);
            }
        }
    }

    /// The certificate for a requested host name. A wildcard matches one label.
    pub fn for_name(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let key_of = |served: &ServedCertificate| Arc::clone(&served.key);
        let exact = self.served.get(name).map(key_of).or_else(|| self.domains.key(name));
        exact.or_else(|| self.find_wildcard(name).map(key_of)).or_else(|| self.internal_ca.leaf(name))
    }

    /// The certificate for a client that connects by address and therefore sends no name.
    pub fn for_address(&self, address: IpAddr) -> Option<Arc<CertifiedKey>> {
        self.internal_ca.leaf(&address.to_string())
    }

    pub fn for_challenge(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.challenges.get(name).cloned()
    }

    /// Whether clients trust this host's certificate. HTTPS redirects and HSTS require that.
    pub fn is_trusted_for(&self, host: &str) -> bool {
        let exact = self.served.get(host).map(|served| served.is_trusted).or_else(|| self.domains.is_trusted(host));
        exact
            .unwrap_or_else(|| self.has_trusted_certificate && self.find_wildcard(host).is_some_and(|it| it.is_trusted))
    }

    fn find_wildcard(&self, name: &str) -> Option<&ServedCertificate> {
        self.served.get(&name[name.find('.')?..])
    }
}

/// The name of a host as it appears in a certificate.
fn certificate_name(host: &Host) -> Option<String> {
    match host {
        Host::Exact(name) => Some(name.clone()),
        Host::Wildcard(name) => Some(format!("*.{name}")),
        Host::Any => None,
    }
}

/// The chain and key that a service supplies.
fn custom_certificate(
    upstream: &Upstream,
    decrypted: &DecryptedSecrets,
) -> Result<(String, Zeroizing<String>), CertificateError> {
    let Tls::Custom { certificate, key } = &upstream.edge.tls else { return Err(CertificateError::NoKey) };
    let value = |name: &str| Some(decrypted.secrets.get(upstream.secrets.get(name)?)?.to_string());
    let chain = certificate.resolve(value).map_err(secret_error)?;
    let key = key.resolve(value).map_err(secret_error)?;
    Ok((chain, Zeroizing::new(key)))
}

fn secret_error(error: ResolveError) -> CertificateError {
    match error {
        ResolveError::Missing(name) => CertificateError::NoSecret(name),
        ResolveError::TooLarge(_) => CertificateError::TooLarge(error),
    }
}

fn parse_certified_key(chain: &[u8], key: &[u8], provider: &CryptoProvider) -> Result<CertifiedKey, CertificateError> {
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>().map_err(|_| CertificateError::Chain)?;
    if chain.is_empty() {
        return Err(CertificateError::Chain);
    }
    CertifiedKey::from_der(chain, private_key(key)?, provider).map_err(CertificateError::Mismatch)
}

/// User-supplied keys are PEM, and generated keys are PKCS#8.
fn private_key(key: &[u8]) -> Result<PrivateKeyDer<'static>, CertificateError> {
    if key.trim_ascii_start().starts_with(b"-----BEGIN") {
        return PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateError::Key);
    }
    Ok(PrivatePkcs8KeyDer::from(key.to_vec()).into())
}

/// Whether the certificate is not self-signed. Clients trust a self-signed one only if configured to.
fn is_ca_issued(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| parsed.issuer().as_raw() != parsed.subject().as_raw())
}

/// Whether the issuer is the Let's Encrypt staging CA, which no client trusts.
fn is_staging(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| parsed.issuer().to_string().contains("(STAGING)"))
}

/// The certificate for an ACME challenge. It contains the digest of the key authorization, which only the account owner
/// can produce.
fn challenge_certificate(host: &str, authorization: &str, provider: &CryptoProvider) -> Option<Arc<CertifiedKey>> {
    let key = KeyPair::generate().ok()?;
    let mut params = CertificateParams::new([host.to_owned()]).ok()?;
    let digest = digest(&SHA256, authorization.as_bytes());
    params.custom_extensions.push(CustomExtension::new_acme_identifier(digest.as_ref()));
    let certificate = params.self_signed(&key).ok()?.der().clone();
    let key = provider.key_provider.load_private_key(key.into()).ok()?;
    // Not `from_der`: that reads the certificate, and refuses the extension, which is critical.
    Some(Arc::new(CertifiedKey::new(vec![certificate], key)))
}

/// An issued certificate and its time of issue.
type Leaf = (Arc<CertifiedKey>, SystemTime);

/// The internal CA. It issues certificates on demand for hosts that have none.
struct InternalCa {
    issuer: Issuer<'static, KeyPair>,
    /// The key of all issued certificates, which identify only this process.
    key: KeyPair,
    signing_key: Arc<dyn rustls::sign::SigningKey>,
    /// The fingerprint of the CA from the tables. `None` for a locally generated CA.
    fingerprint: Option<Fingerprint>,
    leaves: Mutex<HashMap<Box<str>, Leaf>>,
}

impl InternalCa {
    /// The CA from these tables, otherwise the previous one, otherwise a new one.
    fn load_or_create(
        certificate: Option<&str>,
        decrypted: &DecryptedSecrets,
        previous: Option<&Certificates>,
        provider: &CryptoProvider,
    ) -> Arc<InternalCa> {
        let known = previous.map(|previous| &previous.internal_ca);
        let given = certificate.zip(decrypted.keys.get(&KeyName::Authority));
        if let Some((certificate, key)) = given {
            let wanted_fingerprint = Some(fingerprint(&[certificate.as_bytes(), key]));
            if let Some(known) = known.filter(|known| known.fingerprint == wanted_fingerprint) {
                return Arc::clone(known);
            }
            let key = private_key(key).ok().and_then(|key| KeyPair::try_from(&key).ok());
            match key.and_then(|key| Issuer::from_ca_cert_pem(certificate, key).ok()) {
                Some(issuer) => return Arc::new(InternalCa::new(issuer, wanted_fingerprint, provider)),
                None => tracing::warn!("failed to load the internal CA; using a temporary CA for this process"),
            }
        }

        known.map_or_else(|| Arc::new(InternalCa::new(temporary_ca(), None, provider)), Arc::clone)
    }

    fn new(
        issuer: Issuer<'static, KeyPair>,
        wanted_fingerprint: Option<Fingerprint>,
        provider: &CryptoProvider,
    ) -> InternalCa {
        let key = KeyPair::generate().expect("the operating system gives random bytes");
        let der = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let signing_key = provider.key_provider.load_private_key(der).expect("a key of this form can be loaded");
        InternalCa { issuer, key, signing_key, fingerprint: wanted_fingerprint, leaves: Mutex::default() }
    }

    /// A certificate for a name or an address, if it can have one.
    fn leaf(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let now = SystemTime::now();

        // If the clock was set back, the certificate counts as stale, which is harmless.
        let is_fresh = |issued_at: SystemTime| now.duration_since(issued_at).is_ok_and(|age| age < LEAF_REISSUE_AGE);
        if let Some((leaf, _)) = self.leaves.lock().get(name).filter(|(_, issued_at)| is_fresh(*issued_at)) {
            return Some(Arc::clone(leaf));
        }

        let mut params = CertificateParams::new([name.to_owned()]).ok()?;
        params.distinguished_name.push(DnType::CommonName, "orca edge");
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        params.not_before = (now - CLOCK_SKEW_MAX).into();
        params.not_after = (now + LEAF_VALIDITY).into();

        let certificate = params.signed_by(&self.key, &self.issuer).ok()?.der().clone();
        let leaf = Arc::new(CertifiedKey::new(vec![certificate], Arc::clone(&self.signing_key)));

        let mut leaves = self.leaves.lock();
        if leaves.len() >= LEAVES_MAX {
            leaves.clear();
        }

        leaves.insert(name.into(), (Arc::clone(&leaf), now));
        Some(leaf)
    }
}

fn temporary_ca() -> Issuer<'static, KeyPair> {
    let key = KeyPair::generate().expect("the operating system gives random bytes");
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "orca edge, this process");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let now = SystemTime::now();
    params.not_before = (now - CLOCK_SKEW_MAX).into();
    params.not_after = (now + TEMPORARY_CA_VALIDITY).into();
    Issuer::new(params, key)
}

impl fmt::Debug for InternalCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InternalCa").finish_non_exhaustive()
    }
}

fn fingerprint(parts: &[&[u8]]) -> Fingerprint {
    let mut context = aws_lc_rs::digest::Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}
