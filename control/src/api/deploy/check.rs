//! The stage that decides whether a command may be applied. Most checks examine the outcome of a dry run, which applies
//! the command to a copy of the state. The stage runs both for a *plan*, which only reports what would change, and for
//! a *deploy*, which then proposes the command to Raft.
//!
//! *Host access* is a setting that lets a container reach its node, such as the host's network or a mounted host path.
//! The cluster's policy must allow it, and deploying it requires a separate permission.

use orca_cluster::apply::put::replacement::complete_replaced_services;
use orca_cluster::apply::put::{conflicts_of, dry_run, forbidden_host_access};
use orca_cluster::guard::check_replica_data;
use orca_cluster::host_inputs::Restriction;
use orca_cluster::network;
use orca_cluster::warning::Warning;
use orca_diagnose::unplaced::unplaced;
use orca_model::collections::SortedSet;
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::command::{Command, Refusal};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Project, Service, Settings};
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_wire::message::client::{Deploy, Refused};

use super::configuration::{configuration_warnings, unapplied_warnings};
use super::ownership;
use super::parse::{Deployment, Mode};
use super::resolve::Resolved;
use super::settings::network_refusal;
use super::warnings::Topic;
use crate::auth::Caller;
use crate::clock::monotonic_now;
use crate::core::{Core, version};
use crate::image::build;
use crate::refusal::{conflict, invalid_request, refusal_to_error};
use crate::volume::guard;
use crate::{certificate, host_access};

/// A command that has passed its checks in one state.
pub struct Checked {
    pub put: PutServices,
    /// The outcome of the dry run, with the warnings of all stages.
    pub outcome: PutOutcome,
    /// A service of the command has host access, or can influence a service that has.
    pub has_host_access: bool,
}

pub async fn check(deployment: &Deployment<'_>, state: &State, resolved: Resolved) -> Result<Checked, Refused> {
    let Deployment { core, caller, .. } = deployment;
    let Resolved { mut put, mut warnings, changed_secrets, updated_secrets } = resolved;

    let dry_run_result = dry_run(state, &put, &caller.rights());
    let (mut outcome, has_host_access) = authorize_put(core, caller, state, &put, dry_run_result)?;
    check_removals(deployment, &outcome)?;
    Box::pin(super::host_directory::locate(core, state, &mut put)).await?;
    let overview = core.overview().await?;
    if let Some(inputs) = &deployment.inputs {
        complete_replaced_services(overview.view(monotonic_now()), &mut put, &outcome, &inputs.record);
    }
    certificate::check_services(core, state, &put.project, &put.services)?;

    // The check of the volumes takes a `Command`. `put` is moved into one and back, because a copy of all services of a
    // project would be expensive.
    let command = Command::PutServices(put);
    warnings.add(Topic::DataLoss, check_volumes(deployment, &command).await?);
    let Command::PutServices(put) = command else { unreachable!("the command was created above") };

    let accepted = check_replica_data(overview.view(monotonic_now()), &put, &outcome, &deployment.intent);
    warnings.add(Topic::DataLoss, accepted.map_err(|hazard| conflict(hazard.message, &hazard.hint))?);
    warnings.add(Topic::Configuration, configuration_warnings(deployment, state, &put, &outcome).await?);
    warnings.add(Topic::Unapplied, unapplied_warnings(deployment, state, &put, &outcome).await?);
    outcome.unapplied = warnings.of_topic(Topic::Unapplied);
    outcome.warnings = warnings.into_list();
    outcome.needs_recovery_file = put.settings.as_ref().is_some_and(|settings| state.needs_recovery_file(settings));
    outcome.changed_secrets = changed_secrets;
    outcome.updated_secrets = updated_secrets;
    Ok(Checked { put, outcome, has_host_access })
}

/// A confirmation applies only to the removals that it has shown.
fn check_removals(deployment: &Deployment<'_>, outcome: &PutOutcome) -> Result<(), Refused> {
    let Some(planned) = &deployment.planned_removals else { return Ok(()) };
    let mut removed = outcome.services.iter().filter(|(_, change)| **change == ServiceOutcome::Removed);
    match removed.find(|(name, _)| !planned.contains(&name.service)) {
        Some((name, _)) => Err(conflict(
            format!("nothing was deployed: {name} was created after the plan, and `--prune` would remove it"),
            "run the deploy again to see the current plan",
        )),
        None => Ok(()),
    }
}

/// Returns the warnings about data that a service would start without.
async fn check_volumes(deployment: &Deployment<'_>, command: &Command) -> Result<Vec<Warning>, Refused> {
    let Deployment { core, intent, .. } = deployment;
    match deployment.mode {
        Mode::Plan => guard::check_dry_run(core, command, intent).await,
        // A deploy is checked again in the commit stage, under a lock, so only the warnings are needed here and a
        // refusal is ignored. There are warnings only if the user has accepted the loss of data.
        Mode::Apply if intent.allow_empty_volumes => {
            Ok(guard::check_dry_run(core, command, intent).await.unwrap_or_default())
        }
        Mode::Apply => Ok(Vec::new()),
    }
}

/// Refuses a plan with a configuration key that needs a newer cluster version. A deploy is checked when it is proposed.
pub async fn check_cluster_version(core: &Core, request: &Deploy) -> Result<(), Refused> {
    // Computing the requirement takes a pass over all services, which an upgraded cluster does not need.
    if core.raft.state().version < ClusterVersion::NEWEST {
        version::require(core, request.requirement()).await?;
    }
    Ok(())
}

/// Refuses an environment that lacks its own secret for a reference that it inherits. The reference would resolve to a
/// global secret, now or once one is set. This must precede the builds, which receive secrets too. `only` selects
/// services, as in [`Deploy`].
pub async fn check_inherited_secrets(core: &Core, project: &Project, only: &[Label]) -> Result<(), Refused> {
    if project.inherited_secrets.is_empty() {
        return Ok(());
    }

    let state = core.read().await?;
    let selected = project.services.values().filter(|service| only.is_empty() || only.contains(&service.name));
    let mut missing: SortedSet<&str> =
        selected.flat_map(|service| service.secrets().into_iter().chain(service.build_secrets())).collect();
    missing.retain(|name| {
        let is_own = state.secret(&project.name, name).is_some_and(|(secret, _)| !secret.is_global());
        project.inherited_secrets.contains(*name) && !is_own
    });
    let Some(first) = missing.first() else { return Ok(()) };

    let project = &project.name;
    let names = Vec::from_iter(missing.iter().copied()).join(", ");
    let message = format!(
        "{project} inherits references to secrets from its base, and needs its own value for {names}: \
         `orca secrets set {first} --project {project}`"
    );
    let hint = format!("to use a global secret instead, repeat `${{secrets.{first}}}` in the file of {project}");
    Err(invalid_request(message, Some(&hint)))
}

/// Predicts what a deploy would find out only later: the replicas for which no node has room, and whether the command
/// exceeds the limits of the cluster.
pub async fn check_capacity(
    deployment: &Deployment<'_>,
    state: &State,
    checked: Checked,
) -> Result<PutOutcome, Refused> {
    let Checked { mut put, mut outcome, .. } = checked;

    let overview = deployment.core.overview().await?;
    let view = overview.view(monotonic_now());
    // A new leader cannot tell how much room the nodes have until they have reported to it.
    if view.has_initial_reports() {
        outcome.unplaced = unplaced(view, &put, &outcome);
    }

    // A service that is unchanged and fully rolled out adds no usage, so it is left out of this check. With `--prune`,
    // leaving it out would count as its removal.
    if !put.prune {
        for (name, service_outcome) in &outcome.services {
            if service_outcome.is_settled() {
                put.services.remove(&name.service);
            }
        }
    }
    deployment.core.check_limits(state, &Command::PutServices(put)).map_err(refusal_to_error)?;
    Ok(outcome)
}

/// Returns the outcome of the dry run if the caller may apply the command, and whether the command involves host
/// access. The conflicts of the dry run are reported together with forbidden host access and ports, so that the user
/// can correct all of them at once.
pub fn authorize_put(
    core: &Core,
    caller: &Caller,
    state: &State,
    put: &PutServices,
    dry_run_result: Result<PutOutcome, Refusal>,
) -> Result<(PutOutcome, bool), Refused> {
    let has_host_access = authorize_host_access(core, caller, state, put, dry_run_result.as_ref().ok())?;

    build::check_images(caller, state, put)?;
    for service in put.services.values() {
        build::authorize_settings(core, caller, state, &put.project, service)?;
    }
    network::check_aliases(state, put).map_err(network_refusal)?;

    let mut conflicts = forbidden_host_access(state, put);
    conflicts.extend(ownership::refused_ports(core, &caller.rights(), state, put));
    match dry_run_result {
        Ok(outcome) if conflicts.is_empty() => Ok((outcome, has_host_access)),
        Ok(_) => Err(refusal_to_error(combine_refusals(conflicts))),
        // A refusal that is not a conflict is reported alone.
        Err(refusal) if conflicts_of(&refusal).is_empty() => Err(refusal_to_error(refusal)),
        Err(refusal) => {
            conflicts.extend(conflicts_of(&refusal).iter().cloned());
            Err(refusal_to_error(combine_refusals(conflicts)))
        }
    }
}

/// Returns whether any service of the command, changed or not, has host access or can influence a service that has.
/// `outcome` is `None` if the dry run has failed.
fn authorize_host_access(
    core: &Core,
    caller: &Caller,
    state: &State,
    put: &PutServices,
    outcome: Option<&PutOutcome>,
) -> Result<bool, Refused> {
    let mut has_host_access = false;
    for (label, service) in &put.services {
        if service.requested_host_access().is_empty() {
            continue;
        }

        // An unchanged service needs no permission, because it is already deployed. It still sets the flag: if another
        // request changed it before this command is applied, this command would restore its access unauthorized.
        has_host_access = true;
        let name = ServiceName::new(put.project.clone(), label.clone());
        let service_outcome = outcome.and_then(|outcome| outcome.services.get(&name));
        let is_unchanged = matches!(service_outcome, Some(ServiceOutcome::Unchanged { .. }));
        if !is_unchanged {
            host_access::authorize(core, caller, Some(Restriction::RequestedHostAccess(name)))?;
        }
    }

    // Services without host access of their own may still influence one that has it.
    if let Some(outcome) = outcome {
        has_host_access |= host_access::authorize_deploy(core, caller, state, put, outcome)?;
    }
    Ok(has_host_access)
}

fn combine_refusals(mut refusals: Vec<Refusal>) -> Refusal {
    if refusals.len() == 1 { refusals.remove(0) } else { Refusal::Several(refusals) }
}

/// Checks that the host access that a service requests is allowed.
pub fn check_service(
    core: &Core,
    caller: &Caller,
    settings: &Settings,
    name: &ServiceName,
    service: &Service,
) -> Result<(), Refused> {
    if service.requested_host_access().is_empty() {
        return Ok(());
    }
    host_access::authorize(core, caller, Some(Restriction::RequestedHostAccess(name.clone())))?;
    match settings.forbidden_access(service).into_iter().next() {
        None => Ok(()),
        Some(access) => {
            Err(refusal_to_error(Refusal::HostForbidden { service: name.clone(), required_access: access.into() }))
        }
    }
}
