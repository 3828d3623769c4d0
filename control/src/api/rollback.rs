//! Rolls back a service, or a project's last deploy. The latter is one log entry, so that either all services return or
//! none. Each service passes the checks of its own rollback.
//!
//! The dry runs of both kinds of rollback plan the same commands as the real ones, and apply them to a copy of the state.

use orca_cluster::apply::rollback_dry_run::preview_rollback;
use orca_cluster::apply::service::check_rollback;
use orca_cluster::deploy::rollback::{self, RollbackPlan};
use orca_cluster::guard::Intent;
use orca_cluster::host_inputs::HostInputs;
use orca_cluster::warning::render;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::command::{Command, CommandDetail, Refusal};
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::operation::deploy::{DeployOrigin, DeployStart};
use orca_model::state::State;
use orca_model::status::rollback::RollbackPreview;
use orca_wire::message::client::{DeployContext, Refused, Response};

use super::deploy::{self, CONFLICT_ATTEMPTS_MAX};
use super::service::check_confirmed_revision;
use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core};
use crate::host_access;
use crate::image::build;
use crate::operation::deploy::describe_start;
use crate::refusal::{not_found, refusal_to_error};
use crate::volume::guard;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackMode {
    /// `confirmed` is the revision that the service had when the user confirmed the rollback.
    Apply {
        confirmed: Option<Revision>,
    },
    DryRun,
}

/// A rollback to a revision with host access requires the same permission as deploying that revision.
pub async fn roll_back_service(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    to: Option<Revision>,
    allow_empty_volumes: bool,
    mode: RollbackMode,
) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };

    let mut attempts = 0;
    loop {
        attempts += 1;
        let state = core.read().await?;
        let RollbackMode::Apply { confirmed } = mode else {
            let command = plan_rollback(core, caller, &state, &service, to)?;
            return Box::pin(preview_service(core, &state, command, &intent)).await;
        };

        check_confirmed_revision(&state, &service, confirmed)?;
        let mut command = plan_rollback(core, caller, &state, &service, to)?;
        if let (Command::Rollback { if_generation, .. }, Some(_)) = (&mut command, confirmed) {
            *if_generation = Some(state.generation);
        }

        let _mount_guard = guard::check_and_lock(core, &command, &intent).await?;
        match core.apply(caller, command).await? {
            Err(Refusal::StalePlan { .. }) if attempts < CONFLICT_ATTEMPTS_MAX => {}
            applied => return Ok(applied.map_err(refusal_to_error)?.response()),
        }
    }
}

pub async fn roll_back_project(
    core: &Core,
    caller: &Caller,
    project: Label,
    allow_empty_volumes: bool,
    origin: DeployOrigin,
) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&project))?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };
    let context = DeployContext { origin, ..DeployContext::default() };

    let mut attempts = 0;
    loop {
        attempts += 1;
        let _mount_guard = core.locks.mount_change.lock().await;
        let state = core.read().await?;
        let (plan, commands) = plan_project(core, caller, &state, &project, &intent).await?;
        let mut outcome = unchanged_outcome(&state, &plan);
        if commands.is_empty() {
            return Ok(Response::Deployed { generation: state.generation, outcome, result: None });
        }

        let start = DeployStart { is_rollback: true, ..describe_start(caller, &project, &context, &outcome.warnings) };
        let changed = match core.apply(caller, Command::StartDeploy { start: Box::new(start), commands }).await? {
            Err(Refusal::StalePlan { .. }) if attempts < CONFLICT_ATTEMPTS_MAX => continue,
            applied => applied.map_err(refusal_to_error).map_err(as_project_refusal)?,
        };

        if let Some(CommandDetail::Put(applied)) = changed.detail {
            outcome.services.extend(applied.services);
            outcome.operation = applied.operation;
        }
        return Ok(Response::Deployed { generation: changed.generation, outcome, result: None });
    }
}

/// A dry run of [`roll_back_project`].
pub async fn preview_project(core: &Core, caller: &Caller, project: Label, allow_empty_volumes: bool) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&project))?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };

    let state = core.read().await?;
    let (plan, commands) = plan_project(core, caller, &state, &project, &intent).await?;
    let mut preview = preview_rollback(&state, &commands).map_err(refusal_to_error).map_err(as_project_refusal)?;

    let start = describe_start(caller, &project, &DeployContext::default(), &render(&plan.warnings));
    let command = Command::StartDeploy { start: Box::new(DeployStart { is_rollback: true, ..start }), commands };
    core.check_limits(&state, &command).map_err(refusal_to_error).map_err(as_project_refusal)?;

    preview.unchanged.extend(plan.restored);
    Ok(Response::RollbackPreview(Box::new(RollbackPreview { warnings: render(&plan.warnings), ..preview })))
}

async fn preview_service(core: &Core, state: &State, command: Command, intent: &Intent) -> ApiResult {
    let warnings = render(&guard::check_dry_run(core, &command, intent).await?);
    core.check_limits(state, &command).map_err(refusal_to_error)?;

    let preview = preview_rollback(state, &[command]).map_err(refusal_to_error)?;
    Ok(Response::RollbackPreview(Box::new(RollbackPreview { warnings, ..preview })))
}

/// Authorizes and checks the rollback of each service. The plan includes the warnings of those checks.
async fn plan_project(
    core: &Core,
    caller: &Caller,
    state: &State,
    project: &Label,
    intent: &Intent,
) -> Result<(RollbackPlan, Vec<Command>), Refused> {
    let mut plan = rollback::plan(state, project).ok_or_else(|| no_recorded_deploy(project))?;

    let mut commands = Vec::new();
    for (service, revision) in &plan.targets {
        let command = plan_rollback(core, caller, state, service, Some(*revision)).map_err(as_project_refusal)?;
        plan.warnings.extend(guard::check_dry_run(core, &command, intent).await.map_err(as_project_refusal)?);
        commands.push(command);
    }
    Ok((plan, commands))
}

/// Authorizes a rollback in this state, and returns its command.
fn plan_rollback(
    core: &Core,
    caller: &Caller,
    state: &State,
    service: &ServiceName,
    to: Option<Revision>,
) -> Result<Command, Refused> {
    let deployed = state.services.get(service).ok_or_else(|| refusal_to_error(Refusal::NoService(service.clone())))?;
    let rights = caller.rights();
    let to = to.or_else(|| deployed.rollback_target());

    if let Some(record) = to.and_then(|to| deployed.revisions.get(&to)) {
        deploy::ownership::check_revision(core, &rights, state, service, &record.spec).map_err(refusal_to_error)?;
    }
    // Checked here instead of at apply time: the effect of a log entry must not change when the rules do.
    check_rollback(state, service, to).map_err(refusal_to_error)?;
    for spec in deployed.rollback_specs_with_other_host_access(to) {
        deploy::check_service(core, caller, &state.settings, service, spec)?;
    }

    let restored = to.or(deployed.settled).and_then(|revision| deployed.revisions.get(&revision));
    if let Some(record) = restored {
        build::authorize_settings(core, caller, state, &service.project, &record.spec)?;
    }

    // An admin has approved every revision that has host access.
    if let Some(record) = restored.filter(|record| record.spec.requested_host_access().is_empty()) {
        host_access::authorize(core, caller, HostInputs::of(state).spec_change(service, &record.spec))?;
    }

    // Another project could claim the routes before the command is applied, or an admin could withdraw the host access.
    // Other rollbacks are unconditional, so that a busy cluster cannot delay them.
    let claims_routes =
        rights.is_limited() && restored.is_some_and(|record| record.spec.routes != deployed.spec().routes);
    let keeps_host_access = !rights.is_cluster_admin() && deployed.has_revision_with_host_access();
    let is_conditional = claims_routes || keeps_host_access;

    Ok(Command::Rollback { service: service.clone(), to, if_generation: is_conditional.then_some(state.generation) })
}

/// The warnings of the plan, and the services that need no new revision. The client waits for those that an earlier
/// rollback is still returning.
fn unchanged_outcome(state: &State, plan: &RollbackPlan) -> PutOutcome {
    let mut outcome = PutOutcome { warnings: render(&plan.warnings), ..PutOutcome::default() };
    for name in &plan.restored {
        let Some(deployed) = state.services.get(name) else { continue };
        let unchanged = ServiceOutcome::Unchanged {
            revision: deployed.target,
            rolling_out: false,
            is_known_to_become_ready: deployed.rollout.is_none(),
        };
        outcome.services.insert(name.clone(), unchanged);
    }
    outcome
}

fn no_recorded_deploy(project: &Label) -> Refused {
    let hint = format!("roll back its services individually: orca rollback {project}/SERVICE");
    not_found(format!("no deploy of project {project} is recorded"), Some(&hint))
}

fn as_project_refusal(refused: Refused) -> Refused {
    Refused { message: format!("nothing was rolled back: {}", refused.message), ..refused }
}
