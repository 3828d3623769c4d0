//! Handles the requests that operate an existing service, such as `orca scale` and `orca restart`, and those that
//! change the cluster settings. A handler authorizes the caller, validates the request, and proposes a command to Raft.

use std::time::Duration;

use orca_cluster::apply::put::{find_untrusted_hosts, revoked_host_access};
use orca_cluster::apply::service::check_scale;
use orca_cluster::apply::warning;
use orca_cluster::guard::Intent;
use orca_cluster::host_inputs::HostInputs;
use orca_cluster::warning::render;
use orca_model::command::put::PutOutcome;
use orca_model::command::{Command, requirement};
use orca_model::id::{Revision, ServiceName};
use orca_model::input::InputMode;
use orca_model::spec::Settings;
use orca_model::state::State;
use orca_rules::settings_change;
use orca_wire::message::client::{Reason, Refused, Response};

use super::deploy;
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, version};
use crate::host_access;
use crate::refusal::{conflict, new_refusal, refusal_to_error};
use crate::volume::guard;

/// How long the nodes have to confirm a change of maintenance mode. The client's own timeout is longer.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(8);

/// A dry run of [`set_settings`].
pub async fn plan_settings(core: &Core, caller: &Caller, settings: Settings, remove_settings: bool) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Cluster)?;
    version::require(core, requirement::settings(&settings)).await?;
    let state = core.read().await?;
    let changed_settings = deploy::changed_settings(core, caller, &state, Some(settings), remove_settings)?;

    let mut outcome = match &changed_settings {
        Some(settings) => PutOutcome {
            settings: settings_change::describe(&state.settings, settings),
            revoked_host_access: revoked_host_access(&state, settings, None),
            untrusted: find_untrusted_hosts(&state, Some(settings), None),
            warnings: render(&warning::settings_warnings(&state.settings, settings)),
            needs_recovery_file: state.needs_recovery_file(settings),
            ..PutOutcome::default()
        },
        None => PutOutcome::default(),
    };

    // These warnings describe the resulting settings and not the change, so they also apply if nothing changes.
    let settings = changed_settings.as_ref().unwrap_or(&state.settings);
    outcome.warnings.extend(render(&warning::ineffective::settings_warnings(settings)));
    outcome.warnings.extend(render(&orca_cluster::certificate::warnings(&state, settings)));

    Ok(Response::Planned { generation: state.generation, outcome })
}

pub async fn set_settings(core: &Core, caller: &Caller, settings: Settings, remove_settings: bool) -> ApiResult {
    core.authorize(caller, Verb::ChangeSettings, Object::Cluster)?;
    // This is called only to validate the settings. The command is proposed even if they are unchanged.
    deploy::changed_settings(core, caller, &*core.read().await?, Some(settings.clone()), remove_settings)?;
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

    // The rules for scaling may differ between releases. They are checked here and not when the entry is applied,
    // because a log entry must have the same effect in every release.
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

    // Nodes learn the mode from their routing tables. If the command has changed it, they must acknowledge this
    // generation. If it was already set, no node receives this generation, but one may still lack the earlier change.
    // With `None`, `nodes_behind` therefore compares each node with the newest tables that it was sent.
    let has_changed_mode = changed.detail.is_some();
    let awaited_generation = has_changed_mode.then_some(generation);
    let overview = core.wait_for_nodes(generation, awaited_generation, CONFIRMATION_TIMEOUT).await;
    if overview.is_applied(generation, awaited_generation) {
        return Ok(changed.response());
    }

    // Name the nodes that have not confirmed. The list can be empty, for example if the overview itself is outdated.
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

pub async fn promote(core: &Core, caller: &Caller, service: ServiceName, confirmed: Option<Revision>) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let state = core.read().await?;
    check_confirmed_revision(&state, &service, confirmed)?;

    let revision = confirmed.filter(|_| requirement::CONDITIONAL_PROMOTION.check(state.version).is_ok());
    Ok(core.propose(caller, Command::Promote { service, revision }).await?.response())
}

/// Refuses a change that the user has confirmed for another revision than the service has now.
pub(super) fn check_confirmed_revision(
    state: &State,
    service: &ServiceName,
    confirmed: Option<Revision>,
) -> Result<(), Refused> {
    match confirmed.zip(state.services.get(service)) {
        Some((confirmed, deployed)) if deployed.target != confirmed => Err(conflict(
            format!(
                "nothing was changed: the confirmation was for {confirmed}, but {service} now has {}",
                deployed.target
            ),
            "check its current state, and repeat the action if it is still needed",
        )),
        Some(_) | None => Ok(()),
    }
}

/// Runs `command` once in a new container of the service. An empty `command` starts the service's job instead. With
/// `attach`, the client stays connected to the container, and `input` says whether it sends a terminal or a pipe.
///
/// A command can do anything that the service can, so it requires the same permission as running one in a replica. If
/// the service has host access, it also requires the permission to deploy that access.
pub async fn run_once(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    command: Vec<String>,
    attach: bool,
    input: Option<InputMode>,
) -> ApiResult {
    let has_command = !command.is_empty();
    let verb = if has_command { Verb::Exec } else { Verb::Operate };
    core.authorize(caller, verb, Object::Project(&service.project))?;

    let state = core.read().await?;
    if has_command {
        host_access::authorize_code_change(core, caller, &state, &service)?;
    }

    // A job receives no input, because it may be retried and the input could not be repeated.
    let input = if has_command { input } else { None };

    let command =
        if attach { Command::RunAttached { service, command, input } } else { Command::RunOnce { service, command } };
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

/// Proposes a command that requires only the permission to operate the service's project.
async fn propose_as_operator(core: &Core, caller: &Caller, service: &ServiceName, command: Command) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    Ok(core.propose(caller, command).await?.response())
}
