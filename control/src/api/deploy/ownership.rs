//! Runs the [ownership checks](orca_cluster::apply::ownership) that a dry run does not cover: those of ports, which
//! need the nodes' reports, and those of a rollback.

use std::sync::Arc;

use orca_cluster::apply::ownership::domains::DomainOwners;
use orca_cluster::apply::ownership::ports::PortOwners;
use orca_cluster::apply::ownership::{Claimant, attached};
use orca_cluster::apply::put::omit_unavailable_claims;
use orca_cluster::inventory::Inventory;
use orca_cluster::warning::Warning;
use orca_model::command::Refusal;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::project::DeployInputs;
use orca_model::rights::Rights;
use orca_model::spec::Service;
use orca_model::state::State;

use crate::core::Core;

/// Removes the published ports and default hosts of a Compose project that are unavailable, and returns the warnings.
pub fn omit_unavailable(
    core: &Core,
    rights: &Rights,
    state: &State,
    put: &mut PutServices,
    inputs: Option<&DeployInputs>,
) -> Vec<Warning> {
    let Some(inputs) = inputs else { return Vec::new() };
    omit_unavailable_claims(state, &latest_inventory(core), put, &inputs.record, rights)
}

pub fn refused_ports(core: &Core, rights: &Rights, state: &State, put: &PutServices) -> Vec<Refusal> {
    let inventory = latest_inventory(core);
    let owners = PortOwners::new(Claimant::of_put(state, put, rights), &inventory);
    exposing_services(put).filter_map(|(name, spec)| owners.check(&name, spec).err()).collect()
}

pub fn port_warnings(core: &Core, rights: &Rights, state: &State, put: &PutServices) -> Vec<Warning> {
    let inventory = latest_inventory(core);
    let owners = PortOwners::new(Claimant::of_put(state, put, rights), &inventory);
    exposing_services(put).flat_map(|(name, spec)| owners.warnings(&name, spec)).collect()
}

/// Checks an earlier revision, whose domains and ports may have another owner by now.
pub fn check_revision(
    core: &Core,
    rights: &Rights,
    state: &State,
    service: &ServiceName,
    spec: &Service,
) -> Result<(), Refusal> {
    let claimant = Claimant { state, settings: &state.settings, project: &service.project, rights };
    DomainOwners::new(claimant).check(service, spec)?;
    attached::check_revision(state, service, spec)?;

    let inventory = latest_inventory(core);
    PortOwners::new(claimant, &inventory).check(service, spec)
}

fn latest_inventory(core: &Core) -> Arc<Inventory> {
    Arc::clone(&core.overview.borrow().inventory)
}

fn exposing_services(put: &PutServices) -> impl Iterator<Item = (ServiceName, &Service)> {
    let exposing = put.services.iter().filter(|(_, spec)| !spec.expose.is_empty());
    exposing.map(move |(label, spec)| (ServiceName::new(put.project.clone(), label.clone()), spec))
}
