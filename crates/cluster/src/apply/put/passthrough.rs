//! Keeps a domain with `tls_passthrough` exclusive. Its TLS connections are routed before any path is known, so another
//! service on the same host would be unreachable, and its requests would go to the wrong service.

use orca_model::collections::SortedMap;
use orca_model::command::Refusal;
use orca_model::command::claim::{ClaimConflict, RefusedClaim, SharedName};
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::spec::{Host, Route, Service};
use orca_model::state::{DeployedService, State};

pub(super) fn find_shared_hosts(state: &State, put: &PutServices) -> Vec<Refusal> {
    let deployed_specs = state.services.values().map(DeployedService::spec);
    if deployed_specs.chain(put.services.values()).all(|spec| spec.edge.tls_passthrough.is_none()) {
        return Vec::new();
    }

    let mut specs: SortedMap<ServiceName, &Service> = SortedMap::new();
    for (name, deployed) in &state.services {
        let is_pruned = put.prune && name.project == put.project;
        if deployed.removal.is_none() && !is_pruned {
            specs.insert(name.clone(), deployed.spec());
        }
    }
    for (label, spec) in &put.services {
        specs.insert(ServiceName::new(put.project.clone(), label.clone()), spec);
    }

    let mut refusals = Vec::new();
    for (label, spec) in &put.services {
        let service = ServiceName::new(put.project.clone(), label.clone());
        for route in &spec.routes {
            let is_api_host = matches!(&route.host, Host::Exact(host) if Some(host) == state.settings.domain.as_ref());
            let conflict = match is_api_host && spec.edge.tls_passthrough.is_some() {
                true => Some(ClaimConflict::PassthroughOnApiHost),
                false => find_other_service(&specs, &service, route),
            };
            let Some(conflict) = conflict else { continue };

            refusals.push(Refusal::ClaimRefused(Box::new(RefusedClaim {
                service: service.clone(),
                project: put.project.clone(),
                name: SharedName::Domain(route.host.clone()),
                conflict,
                missing_grants: Vec::new(),
            })));
        }
    }

    refusals
}

/// An identical route is not reported, because it is refused regardless of passthrough.
fn find_other_service(
    specs: &SortedMap<ServiceName, &Service>,
    service: &ServiceName,
    route: &Route,
) -> Option<ClaimConflict> {
    let has_passthrough = specs.get(service)?.edge.tls_passthrough.is_some();
    let (other, _) = specs.iter().find(|(name, spec)| {
        *name != service
            && (has_passthrough || spec.edge.tls_passthrough.is_some())
            && spec.routes.iter().any(|other| other.host == route.host && other.path != route.path)
    })?;

    Some(ClaimConflict::SharedPassthrough { other: other.clone() })
}
