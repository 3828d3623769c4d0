//! Derives the attached domains of the routing tables from the state. Only the hosts that have changed are read.

use orca_model::certificate::HostCertificate;
use orca_model::domain::Domains;
use orca_model::domain::tables::{DomainCertificate, DomainTables};
use orca_model::shared::chunked::ChunkedMap;
use orca_model::state::State;

#[derive(Debug, Default)]
pub(super) struct DomainTableCache {
    tables: DomainTables,
    /// The parts of the state from which the tables were derived.
    domains: Domains,
    records: ChunkedMap<String, HostCertificate>,
}

impl DomainTableCache {
    pub(super) fn update(&mut self, state: &State, have_services_changed: bool) -> DomainTables {
        for host in state.domains.unshared_keys(&self.domains) {
            set_entry(&mut self.tables.services, host, state.domains.get(host).map(|domain| domain.services.clone()));
        }
        for host in state.certificates.hosts.unshared_keys(&self.records) {
            set_entry(&mut self.tables.certificates, host, state.certificates.hosts.get(host).and_then(certificate));
        }

        // All routed services are listed, because finding those with a domain would read every domain.
        if have_services_changed || state.domains.is_empty() != self.domains.is_empty() {
            let services = state.services.iter().filter(|_| !state.domains.is_empty());
            let routed =
                services.filter(|(_, deployed)| deployed.removal.is_none() && !deployed.spec().routes.is_empty());
            self.tables.paths = routed
                .map(|(name, deployed)| (name.clone(), deployed.spec().attached_paths().cloned().collect()))
                .collect();
        }

        self.tables.intermediates = state.certificates.intermediates.clone();
        self.domains = state.domains.clone();
        self.records = state.certificates.hosts.clone();
        self.tables.clone()
    }
}

fn certificate(record: &HostCertificate) -> Option<DomainCertificate> {
    let issued = record.issued.as_ref()?;
    Some(DomainCertificate {
        key: issued.proxy_key.clone()?,
        intermediates: issued.intermediates?,
        leaf: issued.chain.clone(),
        is_staging: issued.is_staging(),
    })
}

/// An equal value keeps its pointer, so that no node receives it again.
fn set_entry<V: Clone + PartialEq>(map: &mut ChunkedMap<String, V>, host: &String, value: Option<V>) {
    match value {
        Some(value) if map.get(host) == Some(&value) => {}
        Some(value) => map.insert(host.clone(), value),
        None => drop(map.remove(host)),
    }
}
