//! Finds the hosts that cannot get a trusted certificate after a deploy or a change of settings.

use orca_model::certificate::UntrustedReason;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Host, Service, Settings};
use orca_model::state::{DeployedService, State};

use crate::certificate;

/// The wildcard hosts that this deploy adds and that no CA certifies yet. A wildcard that is already served stays
/// available over HTTP, and its owner only gets a warning.
pub(crate) fn uncertified_wildcards(
    state: &State,
    put: &PutServices,
    name: &ServiceName,
    spec: &Service,
) -> SortedSet<Box<Host>> {
    let settings = put.settings.as_deref().unwrap_or(&state.settings);
    if settings.acme_email.is_none() || spec.edge.tls != Tls::Auto {
        return SortedSet::new();
    }

    let served = state.services.get(name).map(DeployedService::spec);
    let is_served = |host: &Host| served.is_some_and(|spec| spec.routes.iter().any(|route| route.host == *host));
    let hosts = spec.routes.iter().map(|route| &route.host);
    let wildcards =
        hosts.filter(|host| certificate::untrusted_reason(settings, host) == Some(UntrustedReason::Wildcard));
    wildcards.filter(|host| !is_served(host)).cloned().map(Box::new).collect()
}

/// The hosts whose certificate clients will not trust, with the reason. Covers the services that `put` changes, or
/// all services if a setting that affects them all changes.
pub fn find_untrusted_hosts(
    state: &State,
    settings: Option<&Settings>,
    put: Option<&PutServices>,
) -> SortedMap<String, UntrustedReason> {
    let affects_all = settings.is_some_and(|settings| !has_same_ca_settings(&state.settings, settings));
    let settings = settings.unwrap_or(&state.settings);

    let proposed = put.iter().flat_map(|put| {
        put.services.iter().map(|(label, spec)| (ServiceName::new(put.project.clone(), label.clone()), spec))
    });
    let proposed: SortedMap<ServiceName, &Service> = proposed.collect();
    let existing = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let existing: SortedMap<&ServiceName, &Service> =
        existing.map(|(name, deployed)| (name, deployed.spec())).collect();
    let untouched = existing.iter().filter(|(name, _)| !proposed.contains_key(**name)).map(|(_, spec)| *spec);

    let custom_certificate_hosts =
        certificate::hosts_with_supplied_certificate(untouched.clone().chain(proposed.values().copied()));
    let changed =
        proposed.iter().filter(|(name, spec)| affects_all || existing.get(name) != Some(*spec)).map(|(_, spec)| *spec);
    let affected = changed.chain(untouched.filter(|_| affects_all)).filter(|spec| spec.edge.tls == Tls::Auto);

    let hosts = affected
        .flat_map(|spec| &spec.routes)
        .map(|route| &route.host)
        .filter(|host| !custom_certificate_hosts.contains(host));
    hosts.filter_map(|host| Some((host.to_string(), certificate::untrusted_reason(settings, host)?))).collect()
}

fn has_same_ca_settings(old: &Settings, new: &Settings) -> bool {
    old.acme_email.is_some() == new.acme_email.is_some()
        && old.acme_directory() == new.acme_directory()
        && old.acme == new.acme
}
