//! Warns an admin who gives a service host access about inputs that other callers have prepared. They were not protected
//! before this deploy.

use orca_model::command::put::PutServices;
use orca_model::event::Actor;
use orca_model::id::ServiceName;
use orca_model::rights::Rights;
use orca_model::spec::Service;
use orca_model::state::State;

use super::{has_host_access, written_input};
use crate::warning::Warning;

pub fn unprotected_input_warnings(state: &State, put: &PutServices) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in put.services.iter().filter(|(_, spec)| has_host_access(spec)) {
        let service = ServiceName::new(put.project.clone(), label.clone());
        let protected = state.services.get(&service).map(|deployed| deployed.spec());
        let protected = protected.filter(|current| has_host_access(current));

        warnings.extend(secret_warnings(state, &service, spec, protected));
        warnings.extend(writer_warnings(state, &service, spec, protected));
    }
    warnings
}

/// `protected` is the current specification, if it has host access.
fn secret_warnings(state: &State, service: &ServiceName, spec: &Service, protected: Option<&Service>) -> Vec<Warning> {
    let protected_names = protected.map(Service::secrets).unwrap_or_default();
    let new_names = spec.secrets().into_iter().filter(|name| !protected_names.contains(name));

    let secrets = new_names.filter_map(|name| state.secret(&service.project, name));
    let untrusted = secrets.filter(|(_, record)| lacks_host_permission(state, &record.by));
    let warnings = untrusted.map(|(name, record)| Warning::UnprotectedSecret {
        service: service.clone(),
        secret: name,
        by: record.by.clone(),
    });
    warnings.collect()
}

fn writer_warnings(state: &State, service: &ServiceName, spec: &Service, protected: Option<&Service>) -> Vec<Warning> {
    let others = state.services.iter().filter(|(name, _)| name.project == service.project && *name != service);
    let unprotected = others.filter(|(_, deployed)| {
        !has_host_access(deployed.spec())
            && protected.is_none_or(|protected| written_input(deployed.spec(), protected).is_none())
    });

    let warnings = unprotected.filter_map(|(writer, deployed)| {
        let volume = written_input(deployed.spec(), spec)?;
        Some(Warning::UnprotectedWriter {
            service: service.clone(),
            volume: volume.to_string(),
            writer: writer.clone(),
        })
    });
    warnings.collect()
}

/// False if the actor's rights are unknown, as those of a revoked token are.
fn lacks_host_permission(state: &State, actor: &Actor) -> bool {
    let Actor::Token { id, .. } = actor else { return false };
    let token = state.tokens.iter().find(|(known, _)| known.as_str() == id).map(|(_, token)| token);
    token.is_some_and(|token| !Rights { role: token.role, projects: token.projects.clone() }.is_cluster_admin())
}
