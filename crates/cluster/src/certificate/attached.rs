//! The attached domains that need a certificate from the ACME CA.

use orca_model::domain::Domain;
use orca_model::spec::edge::Tls;
use orca_model::state::State;
use orca_model::time::Timestamp;

pub fn needs_certificate(state: &State, host: &str, domain: &Domain) -> bool {
    state.settings.acme_email.is_some() && uses_tls(state, domain) && super::is_public(host, &state.settings)
}

/// When the next order is due, apart from its check and the CA's allowance. `None` while an order is in progress, and for
/// a domain that needs no certificate.
pub(crate) fn order_at(state: &State, host: &String, domain: &Domain, wall_time: Timestamp) -> Option<Timestamp> {
    if !needs_certificate(state, host, domain) {
        return None;
    }

    let record = state.certificates.hosts.get(host);
    record.map_or(Some(Timestamp::default()), |record| record.order_at(state.settings.acme_directory(), wall_time))
}

/// A service's own certificate does not cover its customers' hosts, so such a service needs orders too.
pub(crate) fn uses_tls(state: &State, domain: &Domain) -> bool {
    let mut services = domain.services.iter().filter_map(|name| state.services.get(name));
    services.any(|deployed| deployed.removal.is_none() && deployed.spec().edge.tls != Tls::Off)
}
