//! `orca rollback PROJECT/`: undoes a project's last deploy in one log entry, so that either all services return or
//! none. Each service passes the checks of its own rollback.
//!
//! The dry runs of both kinds of rollback plan the same commands as the real ones, and apply them to a copy of the state.

use orca_cluster::apply::rollback_preview::preview_rollback;
use orca_cluster::deploy::rollback::{self, RollbackPlan};
use orca_cluster::guard::Intent;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::command::{Command, CommandDetail, Refusal, requirement};
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::operation::deploy::{DeployOrigin, DeployStart};
use orca_model::state::State;
use orca_model::status::rollback::RollbackPreview;
use orca_wire::message::client::{DeployContext, Refused, Response};

use super::deploy::CONFLICT_ATTEMPTS_MAX;
use super::service::plan_rollback;
use super::volume::guard;
use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core, version};
use crate::operation::deploy::describe_start;
use crate::refusal::{not_found, refusal_to_error};

pub async fn roll_back_project(
    core: &Core,
    caller: &Caller,
    project: Label,
    allow_empty_volumes: bool,
    origin: DeployOrigin,
) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&project))?;
    version::require(core, requirement::DEPLOY_RECORDS).await?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };
    let context = DeployContext { origin, ..DeployContext::default() };

    let mut attempts = 0;
    loop {
        attempts += 1;
        let _mount_guard = core.mount_change_lock.lock().await;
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
    version::require(core, requirement::DEPLOY_RECORDS).await?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };

    let state = core.read().await?;
    let (plan, commands) = plan_project(core, caller, &state, &project, &intent).await?;
    let mut preview = preview_rollback(&state, &commands).map_err(refusal_to_error).map_err(as_project_refusal)?;

    let start = describe_start(caller, &project, &DeployContext::default(), &plan.warnings);
    let command = Command::StartDeploy { start: Box::new(DeployStart { is_rollback: true, ..start }), commands };
    core.check_limits(&state, &command).map_err(refusal_to_error).map_err(as_project_refusal)?;

    preview.unchanged.extend(plan.restored);
    Ok(Response::RollbackPreview(Box::new(RollbackPreview { warnings: plan.warnings, ..preview })))
}

/// A dry run of [`rollback`](super::service::rollback).
pub async fn preview_service(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    to: Option<Revision>,
    allow_empty_volumes: bool,
) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let intent = Intent { allow_empty_volumes, ..Intent::default() };

    let state = core.read().await?;
    let command = plan_rollback(core, caller, &state, &service, to)?;
    let warnings = guard::check_dry_run(core, &command, &intent).await?;
    core.check_limits(&state, &command).map_err(refusal_to_error)?;

    let preview = preview_rollback(&state, &[command]).map_err(refusal_to_error)?;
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

/// The warnings of the plan, and the services that need no new revision. The client waits for those that an earlier
/// rollback is still returning.
fn unchanged_outcome(state: &State, plan: &RollbackPlan) -> PutOutcome {
    let mut outcome = PutOutcome { warnings: plan.warnings.clone(), ..PutOutcome::default() };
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
