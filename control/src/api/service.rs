//! Operations on an existing service, and changes to the cluster settings.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::put::{find_untrusted_hosts, revoked_host_access};
use orca_cluster::apply::service::check_scale;
use orca_cluster::apply::warning;
use orca_cluster::guard::Intent;
use orca_cluster::host_inputs::HostInputs;
use orca_model::command::put::PutOutcome;
use orca_model::command::{Command, requirement};
use orca_model::id::ServiceName;
use orca_model::input::InputMode;
use orca_model::spec::{Settings, change};
use orca_wire::message::client::{Reason, Refused, Response};
use tokio::time::timeout;

use super::volume::guard;
use super::{deploy, host_access};
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, version};
use crate::leader::Overview;
use crate::refusal::{new_refusal, refusal_to_error};

/// How long the nodes have to confirm a change of maintenance mode. The client's own timeout is longer.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(8);

/// A dry run of [`set_settings`].
pub async fn plan_settings(core: &Core, caller: &Caller, settings: Settings) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Cluster)?;
    version::require(core, requirement::spec::settings(&settings)).await?;
    let state = core.read().await?;
    let settings = deploy::changed_settings(core, caller, &state, Some(settings))?;

    let ineffective = warning::ineffective::settings_warnings(settings.as_ref().unwrap_or(&state.settings));
    let acme = orca_cluster::plan::certificate::warnings(&state, settings.as_ref().unwrap_or(&state.settings));
    let outcome = settings.map(|settings| PutOutcome {
        settings: change::settings(&state.settings, &settings),
        revoked_host_access: revoked_host_access(&state, &settings, None),
        untrusted: find_untrusted_hosts(&state, Some(&settings), None),
        warnings: warning::settings_warnings(&state.settings, &settings),
        ..PutOutcome::default()
    });

    let mut outcome = outcome.unwrap_or_default();
    outcome.warnings.extend(ineffective);
    outcome.warnings.extend(acme);
    Ok(Response::Planned { generation: state.generation, outcome })
}

pub async fn set_settings(core: &Core, caller: &Caller, settings: Settings) -> ApiResult {
    core.authorize(caller, Verb::ChangeSettings, Object::Cluster)?;
    deploy::changed_settings(core, caller, &*core.read().await?, Some(settings.clone()))?;
    Ok(core.propose(caller, Command::SetSettings(Box::new(settings))).await?.response())
}

pub async fn scale(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    replicas: u32,
    allow_empty_volumes: bool,
) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    // Checked here instead of at apply time: the effect of a log entry must not change when the rules do.
    check_scale(&*core.read().await?, &service, replicas).map_err(refusal_to_error)?;

    let command = Command::Scale { service, replicas };
    let intent = Intent { allow_empty_volumes, ..Intent::default() };
    let _mount_guard = guard::check_and_lock(core, &command, &intent).await?;
    Ok(core.propose(caller, command).await?.response())
}

pub async fn stop(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    propose_as_operator(core, caller, &service, Command::Stop { service: service.clone() }).await
}

pub async fn start(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    propose_as_operator(core, caller, &service, Command::Start { service: service.clone() }).await
}

/// Succeeds only when every node that is not dead has applied the mode, because the caller may next start work that
/// must not overlap with new requests.
pub async fn set_maintenance(core: &Core, caller: &Caller, service: ServiceName, enabled: bool) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let changed = core.propose(caller, Command::SetMaintenance { service: service.clone(), enabled }).await?;
    let generation = changed.generation;

    // A repeated command changes no routing tables, but the nodes may not have applied the earlier one yet.
    let awaited_generation = changed.detail.is_some().then_some(generation);
    let is_applied = |overview: &Arc<Overview>| {
        overview.term.is_some()
            && overview.state.generation >= generation
            && overview.view(monotonic_now()).nodes_behind(awaited_generation).is_empty()
    };

    let mut overviews = core.overview.clone();
    let is_confirmed = matches!(timeout(CONFIRMATION_TIMEOUT, overviews.wait_for(is_applied)).await, Ok(Ok(_)));
    if is_confirmed {
        return Ok(changed.response());
    }

    let overview = Arc::clone(&core.overview.borrow());
    let behind = overview.view(monotonic_now()).nodes_behind(awaited_generation);
    let names: Vec<String> = behind.into_iter().map(|node| overview.state.node_name(node)).collect();
    let nodes = if names.is_empty() { "all nodes".to_owned() } else { names.join(", ") };
    let mode = if enabled { "on" } else { "off" };
    let message = format!("maintenance mode is {mode} for {service}, but is not yet confirmed by {nodes}");
    Err(new_refusal(Reason::TimedOut, message, Some("check the nodes with `orca nodes`, then repeat the command")))
}

pub async fn restart(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    propose_as_operator(core, caller, &service, Command::Restart { service: service.clone(), pull: false }).await
}

pub async fn redeploy(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    let command = plan_redeploy(core, caller, &service).await?;
    propose_as_operator(core, caller, &service, command).await
}

/// Authorizes a redeploy, and returns its command. The image name may now resolve to another image, so for a service
/// with host access this is equivalent to a deploy.
pub async fn plan_redeploy(core: &Core, caller: &Caller, service: &ServiceName) -> Result<Command, Refused> {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let state = core.read().await?;
    host_access::authorize_code_change(core, caller, &state, service)?;
    Ok(super::image::redeploy_command(core, &state, service).await)
}

pub async fn promote(core: &Core, caller: &Caller, service: ServiceName) -> ApiResult {
    propose_as_operator(core, caller, &service, Command::Promote { service: service.clone() }).await
}

/// For a service this is equivalent to running a command in a replica, and for a job to starting it. Host access
/// requires the same permission as deploying it.
pub async fn run_once(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    command: Vec<String>,
    attach: bool,
    input: Option<InputMode>,
) -> ApiResult {
    let verb = if command.is_empty() { Verb::Operate } else { Verb::Exec };
    core.authorize(caller, verb, Object::Project(&service.project))?;

    let state = core.read().await?;
    if !command.is_empty() {
        host_access::authorize_code_change(core, caller, &state, &service)?;
    }

    if command.is_empty() && state.services.get(&service).is_some_and(|deployed| deployed.spec().is_module()) {
        version::require(core, requirement::MODULE_RUNS).await?;
    }

    // A job is retried, and its input could not be repeated.
    let input = input.filter(|_| !command.is_empty());
    // A terminal is optional, but a command must not mistake missing input for empty input.
    if input == Some(InputMode::Pipe) {
        version::require(core, requirement::ATTACH).await?;
    }

    let command = match attach && requirement::ATTACH.check(state.version).is_ok() {
        true => Command::RunAttached { service, command, input },
        false => Command::RunOnce { service, command },
    };
    Ok(core.propose(caller, command).await?.response())
}

pub async fn stop_attempt(core: &Core, caller: &Caller, service: ServiceName, attempt: u64) -> ApiResult {
    propose_as_operator(core, caller, &service, Command::StopAttempt { service: service.clone(), attempt }).await
}

pub async fn remove(core: &Core, caller: &Caller, service: ServiceName, volumes: bool) -> ApiResult {
    core.authorize(caller, Verb::Remove, Object::Project(&service.project))?;
    let state = core.read().await?;
    host_access::authorize(core, caller, HostInputs::of(&state).removal(&service))?;

    Ok(core.propose(caller, Command::Remove { service, volumes }).await?.response())
}

async fn propose_as_operator(core: &Core, caller: &Caller, service: &ServiceName, command: Command) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    Ok(core.propose(caller, command).await?.response())
}
