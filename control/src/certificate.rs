//! The TLS certificates that the proxies serve. A host's certificate comes from an ACME CA, from the secrets of its
//! service, or from the cluster's own edge CA, with which a proxy issues it on demand.
//!
//! [`acme`] runs the orders on the leader, and records every step in the cluster state. The `cluster` crate decides
//! which host needs an order and when. Its retry delays grow to 25 hours, so that a forgotten domain stays below the
//! 1,152 consecutive failures at which Let's Encrypt pauses a name. [`api`] lists certificates and retries orders, and
//! [`metrics`] exports their expiry times.
//!
//! This file validates a service's own certificate before it is served: in a deploy, and when one of its secrets changes.

pub mod acme;
pub mod api;
pub mod metrics;

use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use orca_model::secret::SecretName;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Host, Service};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use tracing::warn;
use zeroize::Zeroizing;

use crate::clock::now;
use crate::core::Core;
use crate::pki::chain::{Chain, ChainError};
use crate::refusal::invalid_request;

/// Secrets that are about to be set.
pub type PendingSecrets<'a> = SortedMap<&'a SecretName, &'a str>;

/// The expiry time of a service's own certificate, if it can be read.
pub fn custom_certificate_expiry(core: &Core, state: &State, project: &Label, service: &Service) -> Option<Timestamp> {
    let (parsed, _) = load_own_certificate(core, state, project, service, &PendingSecrets::new())?;
    parsed.ok().map(|parsed| parsed.not_after)
}

/// Validates the user-provided certificates of these services, if they are new or changed.
pub fn check_services(
    core: &Core,
    state: &State,
    project: &Label,
    services: &SortedMap<Label, Service>,
) -> Result<(), Refused> {
    for (label, service) in services {
        let name = ServiceName::new(project.clone(), label.clone());
        let is_known = state.services.get(&name).is_some_and(|deployed| {
            let before = deployed.spec();
            before.edge.tls == service.edge.tls && before.routes == service.routes
        });
        if !is_known {
            check_certificate(core, state, &name, service, &PendingSecrets::new())?;
        }
    }
    Ok(())
}

/// Validates the certificates of existing services against secrets that are about to be set.
pub fn check_secrets(core: &Core, state: &State, pending: &PendingSecrets<'_>) -> Result<(), Refused> {
    let affected = state.services.iter().filter(|(name, deployed)| {
        let Tls::Custom { certificate, key } = &deployed.spec().edge.tls else { return false };
        let mut used = certificate.secrets().chain(key.secrets());
        deployed.removal.is_none() && used.any(|secret| resolve_secret_name(state, &name.project, secret, pending).1)
    });
    for (name, deployed) in affected {
        check_certificate(core, state, name, deployed.spec(), pending)?;
    }
    Ok(())
}

fn check_certificate(
    core: &Core,
    state: &State,
    name: &ServiceName,
    service: &Service,
    pending: &PendingSecrets<'_>,
) -> Result<(), Refused> {
    let Some((chain, key)) = load_own_certificate(core, state, &name.project, service, pending) else { return Ok(()) };

    let checked = chain.and_then(|chain| {
        chain.check_key(key.as_bytes())?;
        let hosts = service.routes.iter().filter_map(|route| match &route.host {
            Host::Exact(host) => Some(host.clone()),
            // An arbitrary name that the wildcard matches.
            Host::Wildcard(host) => Some(format!("any.{host}")),
            Host::Any => None,
        });
        hosts.into_iter().try_for_each(|host| chain.check(&host, now()))
    });

    checked.map_err(|error| {
        let hint = match error {
            ChainError::KeyMismatch => Some(
                "set both together with `orca secrets import`, or keep both in one secret: cat chain.pem key.pem | \
                 orca secrets set NAME",
            ),
            ChainError::NotPem
            | ChainError::Corrupt
            | ChainError::InvalidKey
            | ChainError::HostMismatch { .. }
            | ChainError::Expired(_)
            | ChainError::NotYetValid(_) => None,
        };
        invalid_request(format!("the certificate provided by {name} cannot be used: {error}"), hint)
    })
}

/// The service's `tls` values with secrets resolved. `None` if it provides no certificate, or if a secret is missing,
/// which is reported elsewhere.
fn load_own_certificate(
    core: &Core,
    state: &State,
    project: &Label,
    service: &Service,
    pending: &PendingSecrets<'_>,
) -> Option<(Result<Chain, ChainError>, Zeroizing<String>)> {
    let Tls::Custom { certificate, key } = &service.edge.tls else { return None };
    let lookup = |secret: &str| secret_value(core, state, project, secret, pending);
    let chain = Zeroizing::new(certificate.resolve(lookup).ok()?);
    Some((Chain::parse(&chain), Zeroizing::new(key.resolve(lookup).ok()?)))
}

/// The secret that this name resolves to in a project, and whether it is about to be set.
fn resolve_secret_name(
    state: &State,
    project: &Label,
    secret: &str,
    pending: &PendingSecrets<'_>,
) -> (Option<SecretName>, bool) {
    let scopes = [Some(project.clone()), None];
    let names = scopes.into_iter().filter_map(|scope| SecretName::new(scope, secret).ok());
    let resolved = names.into_iter().find(|name| pending.contains_key(name) || state.secrets.contains_key(name));
    let is_pending = resolved.as_ref().is_some_and(|name| pending.contains_key(name));
    (resolved, is_pending)
}

fn secret_value(
    core: &Core,
    state: &State,
    project: &Label,
    secret: &str,
    pending: &PendingSecrets<'_>,
) -> Option<String> {
    let name = resolve_secret_name(state, project, secret, pending).0?;
    if let Some(value) = pending.get(&name) {
        return Some((*value).to_owned());
    }

    match core.vault.open_secret(state, &name).transpose()? {
        Ok(opened) => std::str::from_utf8(opened.expose()).ok().map(str::to_owned),
        Err(error) => {
            warn!(secret = %name, error = error_chain(&error), "cannot decrypt a secret");
            None
        }
    }
}
