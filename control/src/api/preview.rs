//! Preview environments: temporary copies of a project. Managing them requires permission to deploy the project.

mod data;
mod secrets;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::put::dry_run_with_limits;
use orca_cluster::plan::certificate::preview_quota_note;
use orca_cluster::preview;
use orca_cluster::preview::address::Addresses;
use orca_cluster::preview::{Preview, PreviewServices};
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::command::put::{PutOutcome, PutPreview, PutServices};
use orca_model::command::requirement::{preview_data, preview_secrets};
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

use super::certificate;
use super::deploy::{CONFLICT_ATTEMPTS_MAX, authorize_put, resolve_node_images};
use super::volume::copy::VolumeCopies;
use crate::auth::{Action, Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, version};
use crate::refusal::{conflict, operation_failed, refusal_to_error};

/// How long a new preview waits for the containers and volumes of its predecessor to be deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// A validated preview.
struct Plan {
    command: PutPreview,
    outcome: PutOutcome,
    notes: Vec<String>,
    inherited_secrets: Vec<SecretName>,
}

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.project.as_ref().into())?;
    let state = core.read().await?;
    let visible = state.previews.iter().filter(|(_, preview)| caller.can_see(&preview.from));
    let previews = visible.map(|(project, preview)| info(&state, project, preview)).collect();
    Ok(Response::Previews { previews })
}

pub async fn put(core: &Arc<Core>, caller: &Caller, request: PreviewRequest) -> ApiResult {
    core.authorize(caller, Verb::Deploy, Object::Project(&request.params.from))?;
    version::require(core, preview_secrets(!request.secrets.is_empty()).max(preview_data(request.with_data))).await?;
    if !request.with_data && !mounts_versions(&*core.read().await?, &request.params.from) {
        return Box::pin(commit(core, caller, &request, &VolumeCopies::new())).await;
    }

    // A separate task, so that the copy continues if the client disconnects.
    let core = core.clone();
    let caller = caller.clone();
    let task = orca_task::spawn(async move { Box::pin(put_with_copies(&core, &caller, &request)).await });
    task.await.map_err(|error| operation_failed(format!("copying the volumes failed: {error}")))?
}

/// Whether a revision of the project mounts uploaded files, which its previews need.
fn mounts_versions(state: &State, project: &Label) -> bool {
    let services = state.services.iter().filter(|(name, _)| name.project == *project);
    let mut revisions = services.flat_map(|(_, deployed)| deployed.revisions.values());
    revisions.any(|record| record.spec.version_volumes().next().is_some())
}

async fn put_with_copies(core: &Core, caller: &Caller, request: &PreviewRequest) -> ApiResult {
    let PreviewParams { from, name, .. } = &request.params;
    wait_for_removal(core, from, name).await?;
    // Nothing is copied for a preview that would be refused.
    let Plan { command, .. } = Box::pin(plan(core, caller, request)).await?;
    Box::pin(data::create(core, caller, request, &command.put)).await
}

/// Waits until an earlier preview of this name no longer exists, if it is being removed.
pub async fn wait_for_removal(core: &Core, from: &Label, name: &Label) -> Result<(), Refused> {
    let mut states = core.raft.watch();
    match timeout(REMOVAL_TIMEOUT, async {
        states.wait_for(|state| !is_being_removed(state, from, name)).await.is_ok()
    })
    .await
    {
        Ok(_) => Ok(()),
        Err(_) => {
            let message = format!("preview {name} of {from} is still being removed");
            Err(conflict(message, "try again when `orca env list` no longer shows it"))
        }
    }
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
    let accepted = inherit.iter().cloned().collect();
    let state = core.read().await?;
    let PreviewServices { project, mut notes } =
        preview::copy(&state, params).map_err(|error| refusal_to_error(Refusal::Preview(error)))?;

    // Sealing the first secret of a project creates its data key, which changes the state's generation. A command with
    // `if_generation` then conflicts and is retried.
    let secrets = secrets::seal(core, caller, &project.name, own_secrets).await?;
    if !secrets.is_empty() && state.previews.contains_key(&project.name) {
        notes.push("running replicas keep the previous values of changed secrets until `orca restart`".to_owned());
    }

    let mut put = PutServices {
        project: project.name,
        services: project.services,
        prune: true,
        replace: true,
        // The authorization holds only for this generation of the state.
        if_generation: (!caller.rights().is_cluster_admin()).then_some(state.generation),
        settings: None,
        cancels_removal: true,
        allocates_addresses: true,
        record: None,
        secrets: None,
        images: SortedMap::new(),
        built_images: SortedMap::new(),
        resolved_images: SortedMap::new(),
    };
    notes.extend(resolve_node_images(core, &state, &mut put, Some(&params.from)).await?);

    // Validate with the preview's permissions.
    let mut preview_state = state_with_preview(&state, &put.project, params);
    for (name, value) in secrets.clone() {
        let record = SecretRecord {
            version: value.version,
            value,
            at: Timestamp::default(),
            by: caller.actor(),
            last_replica: None,
        };
        preview_state.secrets.insert(name, record);
    }
    preview_state.data_keys.clone_from(&core.raft.state().data_keys);

    let addresses = Addresses::new(&state, &params.from, &params.name, &put.project);
    let inherited = secrets::check(core, &preview_state, &put.project, &put.services, &addresses, &accepted)?;
    notes.extend(inherited.warnings);
    notes.extend(preview_quota_note(&preview_state, &put.project, put.services.values()));

    let dry_run_result = dry_run_with_limits(&preview_state, &put, &caller.rights(), &Limits::CURRENT);
    let (outcome, _) = authorize_put(core, caller, &preview_state, &put, dry_run_result)?;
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

async fn commit(core: &Core, caller: &Caller, request: &PreviewRequest, copies: &VolumeCopies) -> ApiResult {
    let mut attempts = 0;
    let (planned, mut notes, inherited_secrets, changed) = loop {
        attempts += 1;
        let Plan { command, outcome, notes, inherited_secrets } = Box::pin(plan(core, caller, request)).await?;
        let retry_on_conflict = command.put.if_generation.is_some();
        let command = Command::PutPreview(Box::new(PutPreview { volumes: copies.clone(), ..command }));
        match core.propose(caller, command).await {
            Ok(changed) => break (outcome, notes, inherited_secrets, changed),
            // The state changed for an unrelated reason, and the caller did not request a conflict check.
            Err(Refused { reason: Reason::Conflict, .. }) if retry_on_conflict && attempts < CONFLICT_ATTEMPTS_MAX => {}
            Err(refused) => return Err(refused),
        }
    };

    let params = &request.params;
    notes.extend(copies.keys().map(|volume| format!("{volume} is a copy of {}/{}", params.from, volume.volume)));
    let outcome = match changed.detail {
        Some(CommandDetail::Put(outcome)) => *outcome,
        Some(CommandDetail::None | CommandDetail::Node(_) | CommandDetail::Revision(_) | CommandDetail::Attempt(_))
        | None => planned,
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
    let mut preview_state = state.clone();
    preview_state
        .previews
        .insert(project.clone(), Preview { name, from, since: monotonic_now(), lifetime, announced: false });
    preview_state
}

pub fn info(state: &State, project: &Label, preview: &Preview) -> PreviewInfo {
    let services = || state.services.iter().filter(|(name, _)| name.project == *project);
    let routes = services().flat_map(|(_, deployed)| deployed.spec().served_routes());
    let mut hosts: Vec<String> =
        routes.filter(|route| route.host != Host::Any).map(|route| route.host.to_string()).collect();
    hosts.stable_sort();
    hosts.dedup();

    PreviewInfo {
        name: preview.name.clone(),
        from: preview.from.clone(),
        project: project.clone(),
        expires_at: Timestamp(preview.expires_at().0.saturating_add_signed(state.wall_clock_offset_ms)),
        is_being_removed: services().all(|(_, deployed)| deployed.removal.is_some()),
        hosts,
    }
}
