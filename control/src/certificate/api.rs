//! Lists the proxies' TLS certificates, and retries orders.

use orca_cluster::certificate::trusted_certificate_expiry;
use orca_diagnose::certificate::status::certificates;
use orca_model::certificate::status::{CertificateStatus, Origin};
use orca_model::certificate::{CertificateUpdate, UntrustedReason, wildcard_of};
use orca_model::command::Command;
use orca_model::spec::edge::Tls;
use orca_model::state::State;
use orca_wire::message::client::{Refused, Response};

use super::{PendingSecrets, load_own_certificate};
use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core};
use crate::refusal::{conflict, not_found};

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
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

/// The certificates of the hosts that the caller may see.
pub fn visible_certificates(state: &State, caller: &Caller) -> Vec<CertificateStatus> {
    let mut certificates = certificates(state);
    for certificate in &mut certificates {
        certificate.services.retain(|service| caller.can_see(state.owner(&service.project)));
    }
    certificates.retain(|certificate| !certificate.services.is_empty() || caller.projects.is_none());
    certificates
}

/// Orders this host's certificate now, or those of all hosts whose last order failed.
pub async fn retry(core: &Core, caller: &Caller, host: Option<String>) -> ApiResult {
    core.authorize(caller, Action::RETRY_CERTIFICATES, caller.scope())?;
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
