//! The attached domains that need a certificate from the ACME CA.

use orca_model::certificate::HostCertificate;
use orca_model::domain::Domain;
use orca_model::spec::edge::Tls;
use orca_model::state::State;
use orca_model::time::Timestamp;

/// An attached domain that needs a certificate from the ACME CA.
#[derive(Debug, Clone, Copy)]
pub struct CertifiedDomain<'a> {
    pub host: &'a String,
    pub domain: &'a Domain,
    pub record: Option<&'a HostCertificate>,
}

pub fn certified(state: &State) -> impl Iterator<Item = CertifiedDomain<'_>> {
    let domains = state.domains.iter().filter(|(host, domain)| needs_certificate(state, host, domain));
    domains.map(|(host, domain)| CertifiedDomain { host, domain, record: state.certificates.hosts.get(host) })
}

pub fn needs_certificate(state: &State, host: &str, domain: &Domain) -> bool {
    state.settings.acme_email.is_some() && uses_tls(state, domain) && super::is_public(host, &state.settings)
}

/// A service's own certificate does not cover its customers' hosts, so such a service needs orders too.
pub(crate) fn uses_tls(state: &State, domain: &Domain) -> bool {
    let mut services = domain.services.iter().filter_map(|name| state.services.get(name));
    services.any(|deployed| deployed.removal.is_none() && deployed.spec().edge.tls != Tls::Off)
}

impl CertifiedDomain<'_> {
    /// When the next order is due, apart from its check and the CA's allowance. `None` while an order is in progress.
    pub fn order_at(self, state: &State, wall_time: Timestamp) -> Option<Timestamp> {
        let directory = state.settings.acme_directory();
        self.record.map_or(Some(Timestamp::default()), |record| record.order_at(directory, wall_time))
    }

    /// Whether the next order replaces a certificate of the same CA.
    pub fn is_renewal(self, state: &State) -> bool {
        self.record.is_some_and(|record| super::is_renewal(state, record))
    }
}
