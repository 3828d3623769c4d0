//! Deploys a new image under an unchanged name: for `orca redeploy`, a webhook, and an automatic update. The
//! [services that belong together](orca_cluster::image::update) are one deploy, with the guards and the record of any
//! other.

use orca_cluster::before_jobs::UncheckedImages;
use orca_cluster::guard::{Intent, check_updated_replicas};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::ServiceOutcome;
use orca_model::command::requirement::IMAGE_UPDATES;
use orca_model::command::{Command, CommandDetail};
use orca_model::id::{Label, ServiceName};
use orca_model::image::command::{ImageCommand, ImageUpdate, ResolvedImage};
use orca_model::operation::deploy::DeployOrigin;
use orca_model::state::State;
use orca_wire::message::client::{DeployContext, Refused, Response};

use super::before_jobs;
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, AppliedChange, Core};
use crate::operation::deploy::{describe_start, with_record};
use crate::refusal::conflict;
use crate::volume::guard;
use crate::{host_access, image};

/// `also` has further services of the project, which are included if they have the same image name.
pub async fn redeploy(
    core: &Core,
    caller: &Caller,
    service: ServiceName,
    also: &SortedSet<Label>,
    origin: DeployOrigin,
) -> ApiResult {
    let changed = Box::pin(commit_redeploy(core, caller, &service, also, origin)).await?;
    let Some(CommandDetail::Put(outcome)) = &changed.detail else { return Ok(changed.response()) };

    let mut others = SortedMap::new();
    for (name, change) in &outcome.services {
        if let ServiceOutcome::Changed { revision, .. } = change {
            others.insert(name.clone(), *revision);
        }
    }
    let Some(revision) = others.remove(&service) else { return Ok(changed.response()) };
    Ok(Response::Revised { generation: changed.generation, revision, others })
}

pub async fn commit_redeploy(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    also: &SortedSet<Label>,
    origin: DeployOrigin,
) -> Result<AppliedChange, Refused> {
    let update = plan_redeploy(core, caller, service, also).await?;
    if let Some(images) = UncheckedImages::of_update(&core.raft.state(), &update) {
        Box::pin(before_jobs::check(core, images, &Intent::default())).await?;
    }

    let state = core.raft.state();
    let start = describe_start(caller, &service.project, &DeployContext { origin, ..DeployContext::default() }, &[]);
    core.propose(caller, with_record(start, to_command(&state, service, update))).await
}

/// Authorizes and checks a redeploy. The image name may now resolve to another image, so for a service with host access
/// this is equivalent to a deploy.
pub async fn plan_redeploy(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    also: &SortedSet<Label>,
) -> Result<ImageUpdate, Refused> {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let state = core.read().await?;
    // During an upgrade of the cluster, the client redeploys the other services one at a time.
    let also = if IMAGE_UPDATES.check(state.version).is_ok() { also } else { &SortedSet::new() };
    let mut update = orca_cluster::image::update::redeploy(&state, service, also);
    for name in update.service_names() {
        host_access::authorize_code_change(core, caller, &state, &name)?;
    }

    update.image = image::redeployed_image(core, &state, service).await?;
    Box::pin(check(core, &update)).await?;
    Ok(update)
}

/// Refuses an update that endangers data.
pub async fn check(core: &Core, update: &ImageUpdate) -> Result<(), Refused> {
    let overview = core.overview().await?;
    check_updated_replicas(overview.view(monotonic_now()), update)
        .map_err(|loss| conflict(loss.message, &loss.hint))?;

    let command = Command::Image(ImageCommand::Update(Box::new(update.clone())));
    guard::check_dry_run(core, &command, &Intent::default()).await.map(drop)
}

/// During an upgrade of the cluster, the older servers can apply only the redeploy of one service.
fn to_command(state: &State, service: &ServiceName, update: ImageUpdate) -> Command {
    if IMAGE_UPDATES.check(state.version).is_ok() || update.services.len() > 1 {
        return Command::Image(ImageCommand::Update(Box::new(update)));
    }

    let service = service.clone();
    match update.image {
        Some(ResolvedImage::Pinned(local)) => Command::Image(ImageCommand::RedeployPinned { service, local }),
        Some(ResolvedImage::Local(local)) => Command::Image(ImageCommand::Redeploy { service, local }),
        Some(ResolvedImage::Registry(_) | ResolvedImage::Current) | None => Command::Restart { service, pull: true },
    }
}
