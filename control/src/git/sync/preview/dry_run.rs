//! Checks the preview of a pull request without creating it. The head of the target branch stands for the pull request.

use std::sync::Arc;

use orca_cluster::preview::copy;
use orca_model::git::webhook::Webhook;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::pull_request::PreviewRules;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::Service;
use orca_wire::message::client::{Refused, Response};

use super::{build_base, built_services, check, git_failure, preview_request, sample_params};
use crate::auth::Caller;
use crate::checkout::{FetchRequest, Mirror, ScratchDir, mirrors_directory};
use crate::core::{ApiResult, Core};
use crate::git::sync::{future_image, open_credential};
use crate::image::build::Build;
use crate::preview;

pub async fn run(
    core: &Core,
    caller: &Caller,
    webhook: &Webhook,
    project: &Label,
    path: Option<&str>,
    rules: &PreviewRules,
) -> ApiResult {
    let state = core.read().await?;
    let planned_changes = check(&state, project, &webhook.repo, rules)?;
    let mut params = sample_params(project, rules)?;
    let mut services = built_services(&state, project, &webhook.repo, rules);

    // The errors that `check` has accepted depend on the pull request's number, or on the existing previews.
    if let Ok(copied) = copy(&state, &params) {
        services.retain(|service| copied.project.services.contains_key(&service.name));
        for service in &services {
            let image = future_image(&ServiceName::new(project.clone(), service.name.clone()));
            params.images.insert(service.name.clone(), image);
        }
        Box::pin(preview::check(core, caller, &preview_request(params, rules))).await?;
    }

    let commit = match services.is_empty() {
        true => None,
        false => Some(Box::pin(check_builds(core, caller, webhook, project, path, &services)).await?),
    };
    Ok(Response::WebhookTested { commit, planned_changes, operation: None })
}

/// Fetches the head of the webhook's branch, and checks the builds of these services from it.
async fn check_builds(
    core: &Core,
    caller: &Caller,
    webhook: &Webhook,
    project: &Label,
    path: Option<&str>,
    services: &[Service],
) -> Result<Commit, Refused> {
    let state = core.raft.state();
    let Webhook { repo, branch, credential, .. } = webhook;
    let rules = state.settings.gitops.clone().unwrap_or_default();
    let credential = credential.as_ref().map(|name| open_credential(core, &state, name));
    let credential = credential.transpose().map_err(git_failure)?;

    let scratch = ScratchDir(mirrors_directory(core).join(format!("test-{:x}", rand::random::<u64>())));
    let mirror = Mirror::new(scratch.0.clone());
    let request = FetchRequest { repo, branch, credential: credential.as_ref(), rules: &rules };
    let commit = Box::pin(mirror.fetch(request, None, None)).await.map_err(git_failure)?.commit;
    let tree = Arc::new(Box::pin(mirror.check_out(&commit, repo)).await.map_err(git_failure)?);

    for service in services {
        let Some(mut build) = Build::for_service(core, caller, project, service, true).await? else { continue };
        build.assume_new_source();
        Box::pin(build.build_directory(&tree, build_base(&tree, path, service))).await?;
    }
    Ok(commit)
}
