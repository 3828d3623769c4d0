//! Lists the proxies' TLS certificates, retries orders, and validates user-provided certificates before they are
//! served.

use orca_cluster::plan::certificate::trusted_certificate_expiry;
use orca_diagnose::status::certificate::certificates;
use orca_model::certificate::{CertificateUpdate, UntrustedReason, wildcard_of};
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::id::{Label, ServiceName};
use orca_model::secret::SecretName;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Host, Service};
use orca_model::state::State;
use orca_model::status::certificate::{CertificateStatus, Origin};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Refused, Response};
use tracing::warn;
use zeroize::Zeroizing;

use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core};
use crate::pki::chain::{Chain, ChainError};
use crate::refusal::{conflict, invalid_request, not_found};

/// Secrets that are about to be set.
pub type PendingSecrets<'a> = SortedMap<&'a SecretName, &'a str>;

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.project.as_ref().into())?;
    let state = core.read().await?;
    let mut certificates = visible_certificates(&state, caller);

    for certificate in certificates.iter_mut().filter(|certificate| certificate.origin == Origin::Custom) {
        let name = certificate.services.iter().find(|name| {
            state.services.get(name).is_some_and(|service| matches!(service.spec().edge.tls, Tls::Custom { .. }))
        });
        let Some(name) = name else { continue };
        let service = state.services[name].spec();
        if let Some((Ok(chain), _)) = load_own_certificate(core, &state, &name.project, service, &PendingSecrets::new())
        {
            certificate.issuer = Some(chain.issuer);
            certificate.not_after = Some(chain.not_after);
        }
    }

    let authority = state.certificates.internal_credentials.as_ref().map(|credentials| credentials.authority.clone());
    let api_authority = state.cluster.as_ref().map(|cluster| cluster.ca_certificate.clone());
    Ok(Response::Certificates { certificates, authority, api_authority })
}

/// The expiry time of a service's own certificate, if it can be read.
pub fn custom_certificate_expiry(core: &Core, state: &State, project: &Label, service: &Service) -> Option<Timestamp> {
    let (parsed, _) = load_own_certificate(core, state, project, service, &PendingSecrets::new())?;
    parsed.ok().map(|parsed| parsed.not_after)
}

/// The certificates of the hosts that the caller may see.
pub fn visible_certificates(state: &State, caller: &Caller) -> Vec<CertificateStatus> {
    let mut certificates = certificates(state);
    for certificate in &mut certificates {
        certificate.services.retain(|service| caller.can_see(state.owner(&service.project)));
    }
    certificates.retain(|certificate| !certificate.services.is_empty() || caller.project.is_none());
    certificates
}

/// Orders this host's certificate now, or those of all hosts whose last order failed.
pub async fn retry(core: &Core, caller: &Caller, host: Option<String>) -> ApiResult {
    core.authorize(caller, Action::RETRY_CERTIFICATES, caller.project.as_ref().into())?;
    let state = core.read().await?;
    let visible = visible_certificates(&state, caller);

    let hosts: Vec<&CertificateStatus> = match &host {
        Some(host) => {
            let find_host = |name: &str| visible.iter().find(|certificate| certificate.host == name);
            let found = find_host(host).or_else(|| find_host(&wildcard_of(host)?));
            let found = found.ok_or_else(|| {
                not_found(format!("no service has the domain {host}"), Some("`orca certs` lists all hosts"))
            })?;
            let certificate = check_orderable(found)?;
            if trusted_certificate_expiry(&state, &certificate.host).is_some_and(|until| now() < until) {
                return Err(conflict(
                    format!("{host} has a trusted certificate, and `acme_directory` is a staging environment"),
                    "remove `acme_directory` from cluster.toml or set a production CA, and deploy",
                ));
            }
            vec![certificate]
        }
        None => visible.iter().filter(|certificate| certificate.failure.is_some()).collect(),
    };

    let mut response = Response::Unchanged { generation: state.generation };
    for host in hosts.into_iter().filter(|host| !host.ordering) {
        // The CA's rate limits are shared by all users.
        if host.failure.is_none() && host.issuer.is_some() {
            core.authorize(caller, Action::RENEW_CERTIFICATES, Object::Cluster)?;
        }
        let update = CertificateUpdate::Retry { host: host.host.clone() };
        response = core.propose(caller, Command::Certificate(Box::new(update))).await?.response();
    }
    Ok(response)
}

/// Fails if the certificate cannot be ordered from a CA.
fn check_orderable(certificate: &CertificateStatus) -> Result<&CertificateStatus, Refused> {
    let host = &certificate.host;
    let refuse = |message: String, hint| Err(conflict(message, hint));
    match (certificate.origin, certificate.untrusted) {
        (Origin::Acme, _) => Ok(certificate),
        (Origin::Custom, _) => refuse(
            format!("the certificate for {host} comes from the service's secrets"),
            "set a new one with `orca secrets set`",
        ),
        (Origin::Edge, None | Some(UntrustedReason::NotPublic)) => refuse(
            format!("no public CA issues a certificate for {host}, which is a local name"),
            "run `orca certs trust` to trust the cluster's own CA on this machine",
        ),
        (Origin::Edge, Some(UntrustedReason::NoEmail)) => refuse(
            format!("no certificate is ordered for {host}: `acme_email` is not set"),
            "set it under [cluster] in cluster.toml, and deploy",
        ),
        (Origin::Edge, Some(UntrustedReason::Wildcard)) => refuse(
            format!("no certificate can be ordered for {host}: its zone has no DNS provider"),
            "add the zone to [[acme.dns]] in cluster.toml, or give `tls` your own certificate",
        ),
    }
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
