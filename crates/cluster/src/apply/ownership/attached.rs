//! Keeps attached domains and routes from taking each other's requests. Like the other
//! [ownership checks](super), these run before a command is proposed.
//!
//! A customer chooses the name of an attached domain, so it is treated as the claim of a limited caller, even if an admin
//! adds it. It also gives its project no right to the names below it.

use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::command::claim::ClaimConflict;
use orca_model::command::put::PutServices;
use orca_model::domain::DomainRefusal;
use orca_model::id::{Label, ServiceName};
use orca_model::rights::Rights;
use orca_model::spec::{Host, Service};
use orca_model::state::{Role, State};

use super::Claimant;
use super::domains::DomainOwners;

/// Checks the hosts that are not attached to the service yet.
pub fn check_hosts(
    state: &State,
    service: &ServiceName,
    hosts: &SortedSet<String>,
    role: Role,
) -> Result<(), DomainRefusal> {
    let rights = Rights { role, projects: Some(service.project.clone().into()) };
    let claimant = Claimant { state, settings: &state.settings, project: &service.project, rights: &rights };
    let owners = DomainOwners::new(claimant);

    let hosts_of = |is_own: bool| -> SortedSet<&Host> {
        let specs = claimant.active_specs().filter(|(name, _)| claimant.owns(name) && (*name == service) == is_own);
        specs.flat_map(|(_, spec)| &spec.routes).map(|route| &route.host).filter(|host| **host != Host::Any).collect()
    };
    let own_hosts = hosts_of(true);
    let sibling_hosts = hosts_of(false);
    let sibling_wildcards: Vec<&Host> =
        sibling_hosts.iter().copied().filter(|host| matches!(host, Host::Wildcard(_))).collect();

    for name in hosts {
        if state.domains.get(name).is_some_and(|domain| domain.services.contains(service)) {
            continue;
        }

        let host = Host::Exact(name.clone());
        let is_unavailable = if own_hosts.contains(&host) {
            // A user attaches such a host before removing it from the service file. A customer must not get it.
            role == Role::Domains
        } else {
            state.settings.domain.as_ref() == Some(name)
                || sibling_hosts.contains(&host)
                || sibling_wildcards.iter().any(|wildcard| wildcard.covers(&host))
                || owners.is_foreign(&host)
        };

        match owners.find_conflict(&host) {
            None if !is_unavailable => {}
            Some(ClaimConflict::Below { owner_host: Host::Any, .. }) => {
                return Err(DomainRefusal::CatchAll(name.clone()));
            }
            Some(_) | None => return Err(DomainRefusal::Unavailable(name.clone())),
        }
    }
    Ok(())
}

/// The attached domains that a deploy would no longer serve as before.
pub(crate) fn find_deploy_conflicts(state: &State, put: &PutServices) -> Vec<Refusal> {
    find_conflicts(state, &put.project, &|name| {
        let kept = state.services.get(name).filter(|_| !put.prune).map(|deployed| deployed.spec());
        put.services.get(&name.service).or(kept)
    })
}

/// Refuses the return to an earlier revision that would no longer serve the attached domains as before.
pub fn check_revision(state: &State, service: &ServiceName, spec: &Service) -> Result<(), Refusal> {
    if !state.domains.values().any(|domain| domain.services.contains(service)) {
        return Ok(());
    }

    let conflicts = find_conflicts(state, &service.project, &|name| match name == service {
        true => Some(spec),
        false => state.services.get(name).map(|deployed| deployed.spec()),
    });
    conflicts.into_iter().next().map_or(Ok(()), Err)
}

fn find_conflicts<'a>(
    state: &'a State,
    project: &Label,
    spec_after: &dyn Fn(&ServiceName) -> Option<&'a Service>,
) -> Vec<Refusal> {
    let is_active = |name: &&ServiceName| {
        name.project == *project && state.services.get(name).is_some_and(|deployed| deployed.removal.is_none())
    };

    let mut conflicts = Vec::new();
    let mut checked_groups = SortedSet::new();
    for (host, domain) in state.domains.iter().filter(|(_, domain)| checked_groups.insert(&domain.services)) {
        for service in domain.services.iter().filter(is_active) {
            let Some(spec) = spec_after(service).filter(|spec| spec.attached_paths().next().is_some()) else {
                conflicts.push(DomainRefusal::WouldBeUnserved(service.clone()).into());
                continue;
            };

            let mut others = domain.services.iter().filter(is_active).filter(|other| *other > service);
            if let Some(other) = others.find(|other| spec_after(other).is_some_and(|it| it.shares_attached_path(spec)))
            {
                let other = Box::new(other.clone());
                conflicts
                    .push(DomainRefusal::WouldSharePath { service: service.clone(), other, host: host.clone() }.into());
            }
        }
    }
    conflicts
}
