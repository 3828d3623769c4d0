//! Authorizes changes to the code, secrets and volumes of services with host access. [`orca_cluster::host_inputs`]
//! decides which changes are restricted.

use orca_cluster::host_inputs::{HostInputs, Restriction};
use orca_model::backup::VolumeName;
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_wire::message::client::Refused;

use crate::auth::{Action, Caller, Object, Verb};
use crate::core::Core;

/// Requires the permission to grant host access if there is a restriction.
pub fn authorize(core: &Core, caller: &Caller, restriction: Option<Restriction>) -> Result<(), Refused> {
    let Some(restriction) = restriction else { return Ok(()) };
    let action = match restriction {
        Restriction::RequestedHostAccess(_) | Restriction::RawSockets(_) => Verb::ReachHost.into(),
        Restriction::Ban(_) => Action::CHANGE_BANS,
        _ => Action::CONTROL_HOST_SERVICE,
    };

    core.authorize(caller, action, Object::Cluster).map_err(|refused| Refused {
        message: format!("{restriction}; {}", refused.message),
        hint: Some(restriction.hint().to_owned()),
        ..refused
    })
}

/// Checks that the caller may run a command in a service or change its image.
pub fn authorize_code_change(
    core: &Core,
    caller: &Caller,
    state: &State,
    service: &ServiceName,
) -> Result<(), Refused> {
    authorize(core, caller, HostInputs::of(state).code_change(service))
}

/// Checks that the caller may replace the data of these volumes.
pub fn authorize_volume_changes<'a>(
    core: &Core,
    caller: &Caller,
    state: &State,
    volumes: impl IntoIterator<Item = &'a VolumeName>,
) -> Result<(), Refused> {
    let inputs = HostInputs::of(state);
    authorize(core, caller, volumes.into_iter().find_map(|volume| inputs.volume_change(volume)))
}

/// Checks the services that a deploy changes or removes. Returns whether a change to any of its services would be
/// restricted: an unchanged one needs no permission only while it is deployed.
pub fn authorize_deploy(
    core: &Core,
    caller: &Caller,
    state: &State,
    put: &PutServices,
    outcome: &PutOutcome,
) -> Result<bool, Refused> {
    if caller.rights().is_cluster_admin() {
        return Ok(false);
    }

    let inputs = HostInputs::of(state);
    let mut has_restricted_service = false;
    for (service, change) in &outcome.services {
        let restriction = match put.services.get(&service.service) {
            Some(spec) => inputs.spec_change(service, spec),
            None if state.services.get(service).is_some_and(|deployed| deployed.removal.is_some()) => None,
            None => inputs.removal(service),
        };

        has_restricted_service |= restriction.is_some();
        if !matches!(change, ServiceOutcome::Unchanged { .. }) {
            authorize(core, caller, restriction)?;
        }
    }
    Ok(has_restricted_service)
}
