//! Which hosts need a certificate from the ACME CA, and which orders to start now. Each host's
//! [record](orca_model::certificate::HostCertificate::order_at) determines the backoff after a failure.

pub mod allowance;
pub(crate) mod apply;
pub(crate) mod attached;
pub(crate) mod deploy;
pub(crate) mod queue;
pub mod reachability;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::certificate::acme::is_staging;
use orca_model::certificate::{
    Account, HostCertificate, InternalCredentials, IssuedCertificate, UntrustedReason, wildcard_of,
};
use orca_model::collections::SortedSet;
use orca_model::domain::DOMAINS_MAX;
use orca_model::id::{Label, ServiceName};
use orca_model::spec;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Service, Settings};
use orca_model::state::{DeployedService, State};
use orca_model::time::Timestamp;

pub use self::queue::{deadline, hosts_due_for_order};
use crate::view::View;
use crate::warning::Warning;

/// How long a failure is kept for a host that is no longer used, so that adding the host again does not bypass the
/// backoff.
const FAILURE_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The limit on concurrent orders. Each takes seconds, and the CA is shared with other clients.
pub const ORDERS_MAX: usize = 4;

/// The names that need a trusted certificate, apart from attached domains: those in service files, and the cluster's
/// own. A wildcard is written `*.example.com`.
pub fn desired_hosts(state: &State) -> SortedSet<String> {
    let settings = &state.settings;
    if settings.acme_email.is_none() {
        return SortedSet::new();
    }

    let supplied = hosts_with_supplied_certificate(active_services(state).map(|(_, deployed)| deployed.spec()));
    let cluster_domain =
        settings.domain.iter().filter(|host| is_public(host, settings) && protected_wildcard(state, host).is_none());
    let mut names: SortedSet<String> = cluster_domain.cloned().collect();

    for (name, deployed) in active_services(state).filter(|(_, deployed)| deployed.spec().edge.tls == Tls::Auto) {
        let hosts = deployed.spec().routes.iter().map(|route| &route.host).filter(|host| !supplied.contains(host));
        let subjects = hosts.map(|host| subject(state, &name.project, host));
        let subjects = subjects.filter(|host| can_order(settings, host) && !supplied.contains(host));
        names.extend(subjects.map(|host| host.to_string()));
    }

    names
}

/// The services that are not being removed.
fn active_services(state: &State) -> impl Iterator<Item = (&ServiceName, &DeployedService)> {
    state.services.iter().filter(|(_, deployed)| deployed.removal.is_none())
}

/// The wildcard of a service's own certificate that a staging certificate for this host would replace.
pub fn protected_wildcard(state: &State, host: &str) -> Option<spec::Host> {
    if !is_staging(state.settings.acme_directory()) {
        return None;
    }
    let wildcard = spec::Host::Wildcard(host.split_once('.')?.1.to_owned());
    let services = state.services.values().filter(|deployed| deployed.removal.is_none());
    hosts_with_supplied_certificate(services.map(|deployed| deployed.spec())).contains(&wildcard).then_some(wildcard)
}

/// The name in the certificate for a project's host. Previews share a wildcard where DNS-01 is available, because a CA
/// limits the certificates per domain and week.
pub fn subject(state: &State, project: &Label, host: &spec::Host) -> spec::Host {
    if let spec::Host::Exact(name) = host
        && let Some(wildcard) = protected_wildcard(state, name)
    {
        return wildcard;
    }

    if let spec::Host::Exact(name) = host
        && state.previews.contains_key(project)
        && let Some((_, parent)) = name.split_once('.')
    {
        let wildcard = spec::Host::Wildcard(parent.to_owned());
        if can_order(&state.settings, &wildcard) {
            return wildcard;
        }
    }

    host.clone()
}

/// A note for a preview whose hosts need new certificates of their own from Let's Encrypt. Many previews can exhaust the
/// limit that they share with the production hosts.
pub fn preview_quota_note<'a>(
    state: &State,
    project: &Label,
    services: impl Iterator<Item = &'a Service>,
) -> Option<String> {
    let settings = &state.settings;
    if settings.acme_email.is_none() || settings.acme_directory() != Settings::ACME_DIRECTORY {
        return None;
    }

    let routes = services.filter(|spec| spec.edge.tls == Tls::Auto).flat_map(|spec| &spec.routes);
    let subjects = routes.map(|route| subject(state, project, &route.host));
    let host = subjects
        .filter(|host| matches!(host, spec::Host::Exact(_)) && can_order(settings, host))
        .find(|host| !state.certificates.hosts.contains_key(&host.to_string()))?;

    Some(format!(
        "{host} needs its own certificate, and Let's Encrypt issues at most 50 per registered domain and week; with a DNS \
         provider under [acme] in cluster.toml, previews share one"
    ))
}

/// Whether the CA accepts this name and a challenge for it is available.
pub fn can_order(settings: &Settings, host: &spec::Host) -> bool {
    match host {
        spec::Host::Exact(name) => is_public(name, settings),
        spec::Host::Wildcard(name) => is_public(name, settings) && settings.dns_zone(name).is_some(),
        spec::Host::Any => false,
    }
}

/// Why clients will not trust this host's certificate unless a custom one is supplied. Local names use the edge's
/// internal CA.
pub fn untrusted_reason(settings: &Settings, host: &spec::Host) -> Option<UntrustedReason> {
    let (spec::Host::Exact(name) | spec::Host::Wildcard(name)) = host else { return None };
    let is_public = is_public(name, settings);
    match host {
        _ if name == "localhost" || name.ends_with(".localhost") => None,
        spec::Host::Wildcard(_) if settings.dns_zone(name).is_none() => Some(UntrustedReason::Wildcard),
        _ if settings.acme_email.is_none() => is_public.then_some(UntrustedReason::NoEmail),
        _ => (!is_public).then_some(UntrustedReason::NotPublic),
    }
}

/// The hosts for which a service supplies a certificate, regardless of the settings of other services on the same host.
pub fn hosts_with_supplied_certificate<'a>(
    services: impl IntoIterator<Item = &'a Service>,
) -> SortedSet<&'a spec::Host> {
    let with_own_certificate = services.into_iter().filter(|spec| matches!(spec.edge.tls, Tls::Custom { .. }));
    with_own_certificate.flat_map(|spec| &spec.routes).map(|route| &route.host).collect()
}

/// Whether a certificate for this name can be requested from the CA. Let's Encrypt is used only for names that can
/// exist publicly (RFC 6761, RFC 6762, RFC 8375, RFC 9476). A private CA may accept others.
pub fn is_public(host: &str, settings: &Settings) -> bool {
    const RESERVED: [&str; 7] = ["test", "example", "invalid", "local", "internal", "home.arpa", "onion"];
    let is_numeric = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    let is_lets_encrypt = settings.acme_directory().contains("letsencrypt.org");
    let is_reserved = is_lets_encrypt && RESERVED.into_iter().any(|domain| is_subdomain(host, domain));
    host.contains('.') && !is_numeric && !is_subdomain(host, "localhost") && !is_reserved
}

fn is_subdomain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'))
}

/// The hosts whose order has started. An order that is no longer being processed was interrupted.
pub fn orders_in_progress(state: &State) -> impl Iterator<Item = &str> {
    state.certificates.hosts.iter().filter(|(_, record)| record.order.is_some()).map(|(host, _)| host.as_str())
}

/// The account for orders. `None` if it has not been created yet, or if the settings now specify a different CA.
///
/// A change of the email address keeps it. A CA may accept the key for an external account only once, and a CAA record may
/// name the account.
pub fn account(state: &State) -> Option<&Account> {
    state.certificates.account.as_ref().filter(|account| account.directory == state.settings.acme_directory())
}

/// The email address that must replace the contact of the account.
pub fn new_contact(state: &State) -> Option<&String> {
    let account = account(state)?;
    state.settings.acme_email.as_ref().filter(|email| **email != account.email)
}

/// Whether an order that failed with the settings `before` may succeed with those `after`.
pub fn affects_orders(before: &Settings, after: &Settings) -> bool {
    before.acme_directory() != after.acme_directory()
        || before.acme_email != after.acme_email
        || before.acme != after.acme
}

/// The proxies' internal credentials, if they are valid for the current settings.
pub fn internal_credentials(state: &State) -> Option<&InternalCredentials> {
    state.certificates.internal_credentials.as_ref().filter(|own| own.domain == state.settings.domain)
}

/// The challenge type that proves control over a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChallengeKind {
    /// HTTP-01: on port 80.
    Http,
    /// TLS-ALPN-01: on port 443.
    Tls,
    /// DNS-01: with a TXT record.
    Dns,
}

/// Uses DNS-01 in the configured zones. Elsewhere, tries port 80 first, and alternates with port 443 while the port is
/// unreachable.
pub fn select_challenge(state: &State, host: &str) -> ChallengeKind {
    if state.settings.dns_zone(host).is_some() {
        return ChallengeKind::Dns;
    }
    let record = state.certificates.hosts.get(host);
    if record.is_some_and(HostCertificate::should_try_other_port) { ChallengeKind::Tls } else { ChallengeKind::Http }
}

/// The renewal time within the CA's suggested window (RFC 9773, section 4.2). An earlier choice is kept while it lies
/// in the window. The `random` number spreads the load on the CA.
pub fn renewal_time_in_window(start: Timestamp, end: Timestamp, previous: Option<Timestamp>, random: u32) -> Timestamp {
    let offset_ms = end.since(start).as_millis() * u128::from(random) / u128::from(u32::MAX);
    previous
        .filter(|at| (start..=end).contains(at))
        .unwrap_or(start + Duration::from_millis(u64::try_from(offset_ms).unwrap_or(0)))
}

/// The certificates for which the CA can be queried for renewal information: those that it issued and that will be
/// renewed.
pub fn renewable(state: &State) -> impl Iterator<Item = (&str, &IssuedCertificate)> {
    let configured = desired_hosts(state);
    let records = state.certificates.hosts.iter().filter(|(_, record)| is_renewal(state, record));
    let needed = records.filter(move |(host, _)| configured.contains(*host) || is_certified_domain(state, host));
    needed.filter_map(|(host, record)| Some((host.as_str(), record.issued.as_ref()?)))
}

/// Whether the next order for a host replaces a certificate of the same CA.
pub(crate) fn is_renewal(state: &State, record: &HostCertificate) -> bool {
    record.issued.as_ref().is_some_and(|issued| issued.directory == state.settings.acme_directory())
}

fn is_certified_domain(state: &State, host: &str) -> bool {
    state.domains.get(host).is_some_and(|domain| attached::needs_certificate(state, host, domain))
}

/// The hosts to drop: no service uses them, and their certificate has expired. It is kept until then, so that a
/// redeployed service needs no new order, unless it hides a wildcard that is being renewed.
pub fn obsolete_hosts(state: &State, wall_time: Timestamp) -> Vec<&str> {
    let needed = desired_hosts(state);

    // An application that adds and removes domains must not fill the state with their certificates.
    let excess_count = state.certificates.hosts.len().saturating_sub(DOMAINS_MAX + DOMAINS_MAX / 2);

    let hosts = state.certificates.hosts.iter();
    let unused = hosts.filter(|(host, _)| !state.domains.contains_key(*host) && !needed.contains(*host));
    let hosts = unused.zip(0..).filter_map(|((host, record), index)| {
        let is_excess = index < excess_count && record.order.is_none();
        (is_excess || is_obsolete(state, &needed, host, record, wall_time)).then_some(host.as_str())
    });
    hosts.collect()
}

/// Whether a host's record has no order in progress, no recent failure and no usable certificate.
fn is_obsolete(
    state: &State,
    needed: &SortedSet<String>,
    host: &str,
    record: &HostCertificate,
    wall_time: Timestamp,
) -> bool {
    let has_recent_failure = record.failures.back().is_some_and(|last| wall_time < last.at + FAILURE_RETENTION);
    record.order.is_none()
        && !has_recent_failure
        && record
            .issued
            .as_ref()
            .is_none_or(|issued| issued.not_after <= wall_time || is_superseded(state, needed, host, issued, wall_time))
}

/// Whether a needed wildcard covers the host with a valid certificate that is at least as trusted as `issued`.
fn is_superseded(
    state: &State,
    needed: &SortedSet<String>,
    host: &str,
    issued: &IssuedCertificate,
    wall_time: Timestamp,
) -> bool {
    let wildcard = wildcard_of(host).filter(|wildcard| needed.contains(wildcard));
    let other = wildcard.and_then(|wildcard| state.certificates.hosts.get(&wildcard)?.issued.as_ref());
    other.is_some_and(|other| wall_time < other.not_after && (issued.is_staging() || !other.is_staging()))
}

/// When an order for this host should start, given the wall-clock time `wall`. `None` while an order is in progress.
pub fn order_at(state: &State, host: &str, wall_time: Timestamp) -> Option<Timestamp> {
    let record = state.certificates.hosts.get(host);
    let at = record
        .map_or(Some(Timestamp::default()), |record| record.order_at(state.settings.acme_directory(), wall_time))?;
    Some(at.max(trusted_certificate_expiry(state, host).unwrap_or_default()))
}

/// The expiry time of the trusted certificate that is served for this host, if an order would replace it with a staging
/// one. A certificate for the exact name would also replace a wildcard.
pub fn trusted_certificate_expiry(state: &State, host: &str) -> Option<Timestamp> {
    let hosts = &state.certificates.hosts;
    let exact = hosts.get(host).filter(|record| record.issued.is_some());
    exact.or_else(|| hosts.get(&wildcard_of(host)?))?.trusted_certificate_expiry(state.settings.acme_directory())
}

/// Whether a valid certificate that is not from a staging environment is served for this host.
pub fn has_trusted_certificate(state: &State, host: &str, wall_time: Timestamp) -> bool {
    let names = [Some(host.to_owned()), wildcard_of(host)];
    let served = names.iter().flatten().find_map(|name| state.certificates.hosts.get(name)?.issued.as_ref());
    served.is_some_and(|issued| !issued.is_staging() && wall_time < issued.not_after)
}

/// Warnings for a deploy plan about an `[acme]` table that cannot work yet.
pub fn warnings(state: &State, settings: &Settings) -> Vec<Warning> {
    let Some(acme) = &settings.acme else { return Vec::new() };
    let missing: SortedSet<&str> = acme.secrets().filter(|name| state.settings_secret(name).is_none()).collect();
    let missing = missing.into_iter().map(|name| Warning::MissingAcmeSecret { name: name.to_owned() });
    let text = "[acme] has no effect: no certificate is ordered without `acme_email`".to_owned();
    let is_unused = settings.acme_email.is_none() && settings.public_dns.is_none();
    missing.chain(is_unused.then_some(Warning::Advice { service: None, text })).collect()
}

/// Whether every proxy serves this host's challenge. Validation is requested only then, because the CA checks only
/// once. The view may still have the challenge of an earlier order, which has another token.
pub fn is_challenge_served(view: View<'_>, host: &str, token: &str) -> bool {
    let order = view.state.certificates.hosts.get(host).and_then(|record| record.order.as_ref());
    let challenge = order.and_then(|order| order.challenge.as_ref());
    challenge
        .is_some_and(|(challenge, generation)| challenge.token == token && view.acknowledged_by_reachable(*generation))
}
