//! The edge CA. It signs the certificates that proxies serve for `localhost` and for hosts that have no other
//! certificate yet. Users may add it to their trust stores, so it is constrained to `localhost` and the cluster's
//! domain, and is separate from the CA that issues node certificates.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use orca_model::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, GeneralSubtree, IsCa, KeyPair,
    KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use zeroize::Zeroizing;

/// The lifetime of the CA. It is long, so that users need to trust the CA only once.
const LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The certificate is backdated by this much, for clients whose clock is behind.
const BACKDATE_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Creates a CA. Returns its certificate (PEM) and its private key (PKCS#8).
pub fn create(cluster: &str, domain: Option<&str>, now: Timestamp) -> (String, Zeroizing<Vec<u8>>) {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the operating system gives random bytes");
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Orca");
    params.distinguished_name.push(DnType::CommonName, format!("Orca local certificates of {cluster}"));

    // No intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let names = std::iter::once("localhost").chain(domain).map(|name| GeneralSubtree::DnsName(name.to_owned()));
    let loopback = [
        CidrSubnet::from_addr_prefix(Ipv4Addr::new(127, 0, 0, 0).into(), 8),
        CidrSubnet::from_addr_prefix(Ipv6Addr::LOCALHOST.into(), 128),
    ];
    let permitted_subtrees = names.chain(loopback.map(GeneralSubtree::IpAddress)).collect();
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });

    params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_millis((now - BACKDATE_PERIOD).0);
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_millis((now + LIFETIME).0);
    let certificate = params.self_signed(&key).expect("a certificate of fixed form can be written");
    (certificate.pem(), Zeroizing::new(key.serialize_der()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::Issuer;
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::crypto::aws_lc_rs;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

    use super::*;

    #[test]
    fn the_ca_is_valid_only_for_local_names_and_the_cluster_domain() {
        let now = Timestamp(1_800_000_000_000);
        let (authority, key) = create("shop", Some("orca.example.com"), now);
        let certificate = CertificateDer::from_pem_slice(authority.as_bytes()).unwrap();
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(&key[..]), &PKCS_ECDSA_P256_SHA256);
        let issuer = Issuer::from_ca_cert_der(&certificate, key.unwrap()).unwrap();
        assert_eq!(issuer.key().algorithm(), &PKCS_ECDSA_P256_SHA256);

        let mut roots = RootCertStore::empty();
        roots.add(certificate).unwrap();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();

        for (host, is_trusted) in [
            ("localhost", true),
            ("web.localhost", true),
            ("127.0.0.1", true),
            ("127.8.0.1", true),
            ("::1", true),
            ("orca.example.com", true),
            ("api.orca.example.com", true),
            ("example.com", false),
            ("bank.test", false),
            ("10.0.0.1", false),
        ] {
            let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
            params.distinguished_name = DistinguishedName::new();
            params.not_after = date_time_ymd(2036, 1, 1);
            let signed = params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();

            let name = ServerName::try_from(host).unwrap();
            let at = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
            let verified = verifier.verify_server_cert(signed.der(), &[], &name, &[], at);
            assert_eq!(verified.is_ok(), is_trusted, "{host}: {verified:?}");
        }
    }
}
