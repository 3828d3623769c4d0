//! Preview environments and their requests. A preview is a temporary copy of a project, for example for a pull
//! request. It is a project of its own, but managing it requires permission to deploy the original.
//!
//! [`plan`] derives the preview's services from the original and validates them like a deploy, and [`commit`] proposes
//! the result. If the preview needs copies of volumes, [`data`] creates them in between. A preview inherits
//! the [`secrets`] of the original, apart from those that it sets itself. The planner removes it when it expires, and
//! [`git`](crate::git) creates and removes the previews of pull requests.
//!
//! A request identifies a preview by `from`, which is the original project, and by its `name`, such as `pr-12`.

mod data;
mod secrets;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::put::dry_run_with_limits;
use orca_cluster::certificate::preview_quota_note;
use orca_cluster::preview;
use orca_cluster::preview::address::Addresses;
use orca_cluster::preview::{Preview, PreviewServices};
use orca_cluster::warning::render;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::command::put::{PutOutcome, PutPreview, PutServices};
use orca_model::command::{Command, CommandDetail, Refusal};
use orca_model::id::Label;
use orca_model::limit::Limits;
use orca_model::secret::SecretName;
use orca_model::spec::Host;
use orca_model::state::preview::{PREVIEWS_MAX, PreviewError, PreviewParams};
use orca_model::state::{SecretRecord, State};
use orca_model::time::Timestamp;
use orca_wire::message::client::{PreviewInfo, PreviewRequest, Reason, Refused, Response};
use tokio::time::timeout;

use crate::api::deploy::{CONFLICT_ATTEMPTS_MAX, authorize_put, resolve_node_images};
use crate::auth::{Action, Caller, Object, Verb};
use crate::certificate;
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core};
use crate::refusal::{conflict, operation_failed, refusal_to_error};
use crate::volume::copy::VolumeCopies;

/// How long a new preview waits for the containers and volumes of its predecessor to be deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// A validated preview.
struct Plan {
    command: PutPreview,
    /// The changes that a dry run of the command predicts.
    outcome: PutOutcome,
    /// Messages for the user.
    notes: Vec<String>,
    inherited_secrets: Vec<SecretName>,
}

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    let state = core.read().await?;
    let visible = state.previews.iter().filter(|(_, preview)| caller.can_see(&preview.from));
    let previews = visible.map(|(project, preview)| info(&state, project, preview)).collect();
    Ok(Response::Previews { previews })
}

/// Creates a preview, or updates the one with this name.
pub async fn put(core: &Arc<Core>, caller: &Caller, request: PreviewRequest) -> ApiResult {
    core.authorize(caller, Verb::Deploy, Object::Project(&request.params.from))?;

    let needs_volume_copies = request.with_data || mounts_uploaded_files(&*core.read().await?, &request.params.from);
    if !needs_volume_copies {
        return Box::pin(commit(core, caller, &request, &VolumeCopies::new())).await;
    }

    // This future is dropped if the client disconnects. The copy runs in a separate task, so that it continues then.
    let core = core.clone();
    let caller = caller.clone();
    let task = orca_task::spawn(async move { Box::pin(put_with_copies(&core, &caller, &request)).await });
    task.await.map_err(|error| operation_failed(format!("copying the volumes failed: {error}")))?
}

/// Whether a revision of the project mounts uploaded files, which are kept in *version volumes*. A preview needs copies
/// of those volumes even if it has no copy of the data.
fn mounts_uploaded_files(state: &State, project: &Label) -> bool {
    let services = state.services.iter().filter(|(name, _)| name.project == *project);
    let mut revisions = services.flat_map(|(_, deployed)| deployed.revisions.values());
    revisions.any(|record| record.spec.version_volumes().next().is_some())
}

async fn put_with_copies(core: &Core, caller: &Caller, request: &PreviewRequest) -> ApiResult {
    let PreviewParams { from, name, .. } = &request.params;
    wait_for_removal(core, from, name).await?;

    // The preview is validated first, so that nothing is copied for one that would be refused.
    let Plan { command, .. } = Box::pin(plan(core, caller, request)).await?;
    Box::pin(data::create(core, caller, request, &command.put)).await
}

/// Waits until an earlier preview of this name no longer exists, if it is being removed.
pub async fn wait_for_removal(core: &Core, from: &Label, name: &Label) -> Result<(), Refused> {
    let mut states = core.raft.watch();
    let removal = async { states.wait_for(|state| !is_being_removed(state, from, name)).await.is_ok() };

    if timeout(REMOVAL_TIMEOUT, removal).await.is_err() {
        let message = format!("preview {name} of {from} is still being removed");
        return Err(conflict(message, "try again when `orca env list` no longer shows it"));
    }
    Ok(())
}

fn is_being_removed(state: &State, from: &Label, name: &Label) -> bool {
    find(state, from, name).is_some_and(|(project, preview)| info(state, project, preview).is_being_removed)
}

/// The project and the record of a preview.
pub fn find<'a>(state: &'a State, from: &Label, name: &Label) -> Option<(&'a Label, &'a Preview)> {
    state.previews.iter().find(|(_, preview)| preview.from == *from && preview.name == *name)
}

/// Runs the checks of [`put`] without creating the preview.
pub async fn check(core: &Core, caller: &Caller, request: &PreviewRequest) -> Result<(), Refused> {
    core.authorize(caller, Verb::Deploy, Object::Project(&request.params.from))?;
    Box::pin(plan(core, caller, request)).await.map(drop)
}

/// Derives and validates the preview from the current state.
async fn plan(core: &Core, caller: &Caller, request: &PreviewRequest) -> Result<Plan, Refused> {
    let PreviewRequest { params, secrets: own_secrets, inherit, with_data } = request;
    // These are the secrets that the caller has explicitly allowed the preview to inherit.
    let inheritable = inherit.iter().cloned().collect();
    let state = core.read().await?;
    let PreviewServices { project, mut notes } =
        preview::copy(&state, params).map_err(|error| refusal_to_error(Refusal::Preview(error)))?;

    // Sealing encrypts the preview's own secrets with its project's data key. If there is no such key yet, sealing
    // stores one, and `state` becomes outdated. The command may then fail with a conflict, and `commit` plans again.
    let secrets = secrets::seal(core, caller, &project.name, own_secrets).await?;
    if !secrets.is_empty() && state.previews.contains_key(&project.name) {
        notes.push("running replicas keep the previous values of changed secrets until `orca restart`".to_owned());
    }

    // The authorization below depends on the state, so the command must be refused if the state changes before it is
    // applied. A cluster admin is authorized in any state.
    let if_generation = if caller.rights().is_cluster_admin() { None } else { Some(state.generation) };
    let mut put = PutServices { prune: true, if_generation, ..PutServices::replacing_project(project) };
    notes.extend(render(&resolve_node_images(core, &state, &mut put, Some(&params.from)).await?));

    // A preview has the permissions of its original project and may have secrets of its own. The checks below must see
    // both, so they use a copy of the state in which the preview and its secrets already exist.
    let mut preview_state = state_with_preview(&state, &put.project, params);
    for (name, value) in secrets.clone() {
        preview_state.secrets.insert(name, SecretRecord::new(value, Timestamp::default(), caller.actor()));
    }

    // Sealing the secrets may have created a data key after `state` was read.
    preview_state.data_keys.clone_from(&core.raft.state().data_keys);

    let addresses = Addresses::new(&state, &params.from, &params.name, &put.project);
    let inherited = secrets::check(core, &preview_state, &put.project, &put.services, &addresses, &inheritable)?;
    notes.extend(inherited.warnings);
    notes.extend(preview_quota_note(&preview_state, &put.project, put.services.values()));

    let dry_run_result = dry_run_with_limits(&preview_state, &put, &caller.rights(), &Limits::CURRENT);
    let (outcome, _has_host_access) = authorize_put(core, caller, &preview_state, &put, dry_run_result)?;
    certificate::check_services(core, &preview_state, &put.project, &put.services)?;

    if *with_data && state.previews.contains_key(&put.project) {
        notes.push(format!("the preview keeps its data; to copy it again, first run `orca env rm {}`", put.project));
    }

    let name = params.name.clone();
    let from = params.from.clone();
    let lifetime = params.lifetime;
    let command = PutPreview { name, from, lifetime, limit: PREVIEWS_MAX, put, secrets, volumes: SortedMap::new() };
    Ok(Plan { command, outcome, notes, inherited_secrets: Vec::from_iter(inherited.names) })
}

/// Plans the preview and proposes it, with these copies as its volumes.
async fn commit(core: &Core, caller: &Caller, request: &PreviewRequest, copies: &VolumeCopies) -> ApiResult {
    let mut attempts = 0;
    let (predicted_outcome, mut notes, inherited_secrets, changed) = loop {
        attempts += 1;
        let Plan { command, outcome, notes, inherited_secrets } = Box::pin(plan(core, caller, request)).await?;
        let may_retry = command.put.if_generation.is_some() && attempts < CONFLICT_ATTEMPTS_MAX;
        let command = Command::PutPreview(Box::new(PutPreview { volumes: copies.clone(), ..command }));

        match core.propose(caller, command).await {
            Ok(changed) => break (outcome, notes, inherited_secrets, changed),
            // The state changed after `plan` read it. It was `plan` that set `if_generation`, and not the caller, so
            // the conflict is retried instead of reported.
            Err(Refused { reason: Reason::Conflict, .. }) if may_retry => {}
            Err(refused) => return Err(refused),
        }
    };

    let params = &request.params;
    notes.extend(copies.keys().map(|volume| format!("{volume} is a copy of {}/{}", params.from, volume.volume)));

    // Report what the command actually changed, or the prediction if its result does not say.
    let outcome = match changed.detail {
        Some(CommandDetail::Put(outcome)) => *outcome,
        Some(CommandDetail::None | CommandDetail::Node(_) | CommandDetail::Revision(_) | CommandDetail::Attempt(_))
        | None => predicted_outcome,
    };

    let state = core.raft.state();
    let Some((project, record)) = find(&state, &params.from, &params.name) else {
        return Err(refusal_to_error(Refusal::Preview(PreviewError::Absent(params.name.clone()))));
    };
    let preview = info(&state, project, record);
    Ok(Response::Previewed { generation: changed.generation, preview, outcome, notes, inherited_secrets })
}

pub async fn remove(core: &Core, caller: &Caller, project: Label) -> ApiResult {
    core.authorize(caller, Action::REMOVE_PREVIEWS, Object::Project(&project))?;
    Ok(core.propose(caller, Command::RemovePreview { project }).await?.response())
}

/// The state as if the preview already existed.
fn state_with_preview(state: &State, project: &Label, params: &PreviewParams) -> State {
    let PreviewParams { name, from, lifetime, .. } = params.clone();
    let preview = Preview { name, from, since: monotonic_now(), lifetime, announced: false };

    let mut preview_state = state.clone();
    preview_state.previews.insert(project.clone(), preview);
    preview_state
}

/// Describes a preview for a client. `project` is the preview's own project.
pub fn info(state: &State, project: &Label, preview: &Preview) -> PreviewInfo {
    let services = || state.services.iter().filter(|(name, _)| name.project == *project);
    let routes = services().flat_map(|(_, deployed)| deployed.spec().served_routes());
    let mut hosts: Vec<String> =
        routes.filter(|route| route.host != Host::Any).map(|route| route.host.to_string()).collect();
    hosts.stable_sort();
    hosts.dedup();

    // The expiry is stored in the cluster's monotonic time, but a client displays wall-clock time.
    let expires_at = Timestamp(preview.expires_at().0.saturating_add_signed(state.wall_clock_offset_ms));

    PreviewInfo {
        name: preview.name.clone(),
        from: preview.from.clone(),
        project: project.clone(),
        expires_at,
        is_being_removed: services().all(|(_, deployed)| deployed.removal.is_some()),
        hosts,
    }
}
