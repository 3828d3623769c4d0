//! The certificates of attached domains. There can be thousands, so each is parsed at its first handshake, and new tables
//! touch only those that have changed.

use std::fmt;
use std::sync::{Arc, OnceLock};

use orca_model::certificate::KeyName;
use orca_model::domain::tables::{DomainCertificate, DomainTables};
use orca_model::shared::chunked::ChunkedMap;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::CertifiedKey;
use zeroize::Zeroizing;

use super::{CertificateError, parse_certified_key};
use crate::config::{DecryptDomainKey, DecryptedSecrets};

pub(super) struct DomainCertificates {
    tables: DomainTables,
    /// Has the same hosts as the certificates of `tables`. The value of one that cannot be used is `None`.
    parsed: ChunkedMap<String, OnceLock<Option<Arc<CertifiedKey>>>>,
    decryption: Option<(DecryptDomainKey, Zeroizing<Vec<u8>>)>,
    provider: CryptoProvider,
}

impl DomainCertificates {
    pub(super) fn new(
        tables: &DomainTables,
        decrypted: &DecryptedSecrets,
        previous: Option<&DomainCertificates>,
        provider: &CryptoProvider,
    ) -> DomainCertificates {
        let decryption = decrypted.decrypt_domain_key.zip(decrypted.keys.get(&KeyName::Edge).cloned());
        let previous = previous.filter(|previous| previous.decryption.is_some());
        let before = previous.map(|previous| previous.tables.certificates.clone()).unwrap_or_default();
        let mut parsed = previous.map(|previous| previous.parsed.clone()).unwrap_or_default();

        for host in tables.certificates.unshared_keys(&before) {
            match tables.certificates.get(host) {
                Some(certificate) if before.get(host) == Some(certificate) => {}
                Some(_) => parsed.insert(host.clone(), OnceLock::new()),
                None => drop(parsed.remove(host)),
            }
        }
        DomainCertificates { tables: tables.clone(), parsed, decryption, provider: provider.clone() }
    }

    pub(super) fn key(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let parse = || match self.parse(host, self.tables.certificates.get(host)?) {
            Ok(key) => Some(Arc::new(key)),
            Err(error) => {
                tracing::warn!(%host, why = %error, "a certificate cannot be used; serving a fallback certificate");
                None
            }
        };
        self.parsed.get(host)?.get_or_init(parse).clone()
    }

    /// Whether clients trust the host's certificate, if it has one.
    pub(super) fn is_trusted(&self, host: &str) -> Option<bool> {
        self.tables.certificates.get(host).map(|certificate| !certificate.is_staging)
    }

    fn parse(&self, host: &str, certificate: &DomainCertificate) -> Result<CertifiedKey, CertificateError> {
        let (decrypt, edge_key) = self.decryption.as_ref().ok_or(CertificateError::NoKey)?;
        let key = decrypt(edge_key, host, &certificate.key).ok_or(CertificateError::NoKey)?;

        let intermediates = self.tables.intermediates.get(&certificate.intermediates).ok_or(CertificateError::Chain)?;
        let mut certified = parse_certified_key(certificate.leaf.as_bytes(), &key, &self.provider)?;
        // The PEM parser allocates more than it uses.
        let leaf = certified.cert.iter().map(|der| CertificateDer::from(der.to_vec()));
        certified.cert = leaf.chain(shared_intermediates(intermediates)?).collect();
        Ok(certified)
    }
}

/// Parses the rest of a chain once for the life of the process, because a chain of rustls can only borrow static data. A
/// CA has few such chains.
fn shared_intermediates(pem: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    static PARSED: Mutex<Vec<(String, Vec<CertificateDer<'static>>)>> = Mutex::new(Vec::new());

    let mut parsed = PARSED.lock();
    if let Some((_, chain)) = parsed.iter().find(|(known, _)| known == pem) {
        return Ok(chain.clone());
    }

    let owned: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let owned = owned.map_err(|_| CertificateError::Chain)?;
    let chain: Vec<_> = owned.iter().map(|der| CertificateDer::from(&*der.to_vec().leak())).collect();
    parsed.push((pem.to_owned(), chain.clone()));
    Ok(chain)
}

impl fmt::Debug for DomainCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} certificates", self.parsed.len())
    }
}
