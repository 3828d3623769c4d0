//! Compares the host access that services request with the access that `allow_host` grants.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Refusal;
use orca_model::command::put::{PutServices, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::spec::{Allowance, Settings};
use orca_model::state::State;

use super::dry_run_service;

/// Host access that services request and the settings do not allow. An unchanged service keeps its access. Not checked
/// when the command is applied, because the effect of a log entry must not change with the rules.
pub fn forbidden_host_access(state: &State, put: &PutServices) -> Vec<Refusal> {
    let settings = put.settings.as_deref().unwrap_or(&state.settings);
    let mut refusals = Vec::new();
    for (label, spec) in &put.services {
        let service = ServiceName::new(put.project.clone(), label.clone());
        let denied: Vec<Allowance> = settings.forbidden_access(spec).into_iter().map(Allowance::from).collect();
        if denied.is_empty()
            || matches!(dry_run_service(state, put, &service, spec), Ok(ServiceOutcome::Unchanged { .. }))
        {
            continue;
        }
        refusals.extend(
            denied
                .into_iter()
                .map(|required_access| Refusal::HostForbidden { service: service.clone(), required_access }),
        );
    }

    refusals
}

/// Allowances that new settings revoke from existing services, except those that `put` changes or removes.
pub fn revoked_host_access(
    state: &State,
    settings: &Settings,
    put: Option<&PutServices>,
) -> SortedMap<ServiceName, SortedSet<Allowance>> {
    let mut revoked = SortedMap::new();
    for (name, deployed) in state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
        let project_put = put.filter(|put| put.project == name.project);
        let spec = match project_put.map(|put| (put.services.get(&name.service), put.prune)) {
            Some((Some(spec), _)) => spec,
            Some((None, true)) => continue,
            Some((None, false)) | None => deployed.spec(),
        };
        let allowances = state.settings.revoked_access(settings, spec);
        if !allowances.is_empty() {
            revoked.insert(name.clone(), allowances);
        }
    }

    revoked
}
