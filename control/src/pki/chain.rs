//! Parses and validates PEM certificate chains and their keys, so that errors are found before a client sees them.

use std::net::IpAddr;

use orca_model::time::Timestamp;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{Error as TlsError, InconsistentKeys};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// Maximum certificates in one chain. Public chains have two to four.
const CERTIFICATES_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("the certificate is not in PEM format, which starts with -----BEGIN CERTIFICATE-----")]
    NotPem,
    #[error("the certificate is corrupt")]
    Corrupt,
    #[error("the key is not a private key in PEM format without a password")]
    InvalidKey,
    #[error("the key does not belong to the certificate; the first certificate of the chain must be the service's own")]
    KeyMismatch,
    #[error("the certificate is not valid for {host}; it covers {}", .names.join(", "))]
    HostMismatch { host: String, names: Vec<String> },
    #[error("the certificate expired on {}", .0.format_utc_minute())]
    Expired(Timestamp),
    #[error("the certificate is not valid until {}", .0.format_utc_minute())]
    NotYetValid(Timestamp),
}

/// A server certificate and the intermediates that link it to a CA.
#[derive(Debug, Clone)]
pub struct Chain {
    certificates: Vec<CertificateDer<'static>>,
    pub issuer: String,
    /// The hosts that the certificate covers.
    pub names: Vec<String>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Chain {
    pub fn parse(pem: &str) -> Result<Chain, ChainError> {
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).take(CERTIFICATES_MAX);
        let certificates: Vec<_> = certificates.collect::<Result<_, _>>().map_err(|_| ChainError::NotPem)?;
        let leaf = certificates.first().ok_or(ChainError::NotPem)?;
        for certificate in &certificates {
            parse_x509_certificate(certificate).map_err(|_| ChainError::Corrupt)?;
        }
        let (_, parsed) = parse_x509_certificate(leaf).map_err(|_| ChainError::Corrupt)?;

        let issuer = issuer_name(&parsed);
        let names = subject_names(&parsed);
        let not_before = timestamp_from_secs(parsed.validity().not_before.timestamp());
        let not_after = timestamp_from_secs(parsed.validity().not_after.timestamp());
        Ok(Chain { issuer, names, not_before, not_after, certificates })
    }

    /// The server's own certificate.
    pub fn leaf(&self) -> &CertificateDer<'static> {
        // Parsing rejects an empty chain.
        &self.certificates[0]
    }

    /// Checks that the certificate is currently valid for this host.
    pub fn check(&self, host: &str, now: Timestamp) -> Result<(), ChainError> {
        let parsed = ParsedCertificate::try_from(self.leaf()).map_err(|_| ChainError::Corrupt)?;
        let name = ServerName::try_from(host).map_err(|_| ChainError::Corrupt)?;

        if verify_server_name(&parsed, &name).is_err() {
            return Err(ChainError::HostMismatch { host: host.to_owned(), names: self.names.clone() });
        }
        if now >= self.not_after {
            return Err(ChainError::Expired(self.not_after));
        }
        if now < self.not_before {
            return Err(ChainError::NotYetValid(self.not_before));
        }
        Ok(())
    }

    /// Checks that the certificate matches this private key, in any PEM format.
    pub fn check_key(&self, pem: &[u8]) -> Result<(), ChainError> {
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| ChainError::InvalidKey)?;
        let provider = aws_lc_rs::default_provider();
        match CertifiedKey::from_der(self.certificates.clone(), key, &provider) {
            Ok(_) => Ok(()),
            Err(TlsError::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(ChainError::KeyMismatch),
            Err(TlsError::InvalidCertificate(_)) => Err(ChainError::Corrupt),
            Err(_) => Err(ChainError::InvalidKey),
        }
    }
}

fn timestamp_from_secs(seconds: i64) -> Timestamp {
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

/// The issuer's display name, such as `Let's Encrypt R11`.
fn issuer_name(certificate: &X509Certificate<'_>) -> String {
    let issuer = certificate.issuer();
    let name = issuer.iter_common_name().next().and_then(|name| name.as_str().ok());
    let organisation = issuer.iter_organization().next().and_then(|name| name.as_str().ok());
    match (organisation, name) {
        (Some(organisation), Some(name)) if !name.contains(organisation) => format!("{organisation} {name}"),
        (_, Some(name)) => name.to_owned(),
        (Some(organisation), None) => organisation.to_owned(),
        (None, None) => issuer.to_string(),
    }
}

/// The DNS names and IP addresses among the subject alternative names.
fn subject_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    names.value.general_names.iter().filter_map(host_name).collect()
}

fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            address.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    #[test]
    fn errors_identify_the_problem_with_a_certificate_or_its_key() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["shop.test".to_owned(), "*.shop.test".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 3, 1);
        let chain = Chain::parse(&params.self_signed(&key).unwrap().pem()).unwrap();
        let now = chain.not_before + DAY;

        assert_eq!(chain.check("shop.test", now), Ok(()));
        assert_eq!(chain.check("api.shop.test", now), Ok(()));
        let other = chain.check("a.api.shop.test", now).unwrap_err().to_string();
        assert_eq!(other, "the certificate is not valid for a.api.shop.test; it covers shop.test, *.shop.test");
        let expired = chain.check("shop.test", chain.not_after).unwrap_err().to_string();
        assert_eq!(expired, "the certificate expired on 2026-03-01 00:00 UTC");
        assert!(matches!(chain.check("shop.test", Timestamp(0)), Err(ChainError::NotYetValid(_))));

        assert_eq!(chain.check_key(key.serialize_pem().as_bytes()), Ok(()));
        let other_key = KeyPair::generate().unwrap().serialize_pem();
        assert_eq!(chain.check_key(other_key.as_bytes()), Err(ChainError::KeyMismatch));
        assert_eq!(chain.check_key(b"-----BEGIN"), Err(ChainError::InvalidKey));
        assert_eq!(Chain::parse("").unwrap_err(), ChainError::NotPem);
        assert_eq!(Chain::parse(&key.serialize_pem()).unwrap_err(), ChainError::NotPem);
        let truncated = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(Chain::parse(truncated).unwrap_err(), ChainError::Corrupt);
    }
}
