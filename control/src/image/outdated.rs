//! `orca outdated`: compares the image of each service with the digest that its tag has in the registry. It pulls no
//! image and stores nothing.

use futures_util::future::join_all;
use orca_cluster::image::auto_update::outlook;
use orca_cluster::image::auto_update::query::Query;
use orca_model::collections::SortedSet;
use orca_model::id::{Label, ServiceName};
use orca_model::image::access::is_registry_name;
use orca_model::image::status::{ImageState, ImageStatus};
use orca_model::image::{is_mutable_tag, is_rate_limit};
use orca_model::operation::deploy::bounded_line;
use orca_model::spec::Source;
use orca_model::state::{DeployedService, State};
use orca_wire::message::client::Response;

use super::look_up;
use super::registry::query_digest;
use crate::auth::{Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core};
use crate::refusal::not_found;

/// Few enough that a rate limit is noticed before many more queries are sent.
const CONCURRENT_QUERIES: usize = 4;
const LIMIT_ERROR: &str = "the registry has reported its rate limit, so it was not asked again";

/// A query with its digest or its error.
type QueryResult = (Query, Result<String, String>);

pub async fn list(core: &Core, caller: &Caller, project: Option<Label>) -> ApiResult {
    core.authorize(caller, Verb::See, project.as_ref().map_or(caller.scope(), Object::Project))?;
    let state = core.read().await?;

    let mut services = Vec::from_iter(&state.services);
    services.retain(|(name, deployed)| {
        let is_selected = project.as_ref().is_none_or(|project| name.project == *project);
        is_selected && caller.can_see(state.owner(&name.project)) && deployed.removal.is_none()
    });
    if let Some(project) = project.filter(|_| services.is_empty()) {
        return Err(not_found(format!("there is no project {project}"), Some("`orca ls` lists all projects")));
    }

    let mut queries = Vec::new();
    for query in services.iter().filter_map(|(name, deployed)| Query::of(&state, name, deployed)) {
        if !queries.contains(&query) {
            queries.push(query);
        }
    }
    let responses = Box::pin(query_all(core, &state, &queries)).await;

    let mut images = Vec::new();
    for (name, deployed) in services {
        images.extend(compare(&state, name, deployed, &responses));
    }
    Box::pin(exclude_identical_images(core, &state, &mut images)).await;
    Ok(Response::Outdated { images })
}

async fn query_all(core: &Core, state: &State, queries: &[Query]) -> Vec<QueryResult> {
    let mut responses = Vec::new();
    for batch in queries.chunks(CONCURRENT_QUERIES) {
        let mut requests = Vec::new();
        for query in batch {
            requests.push(Box::pin(query_unless_limited(core, state, query, &responses)));
        }

        let results = join_all(requests).await;
        responses.extend(batch.iter().cloned().zip(results));
    }
    responses
}

async fn query_unless_limited(
    core: &Core,
    state: &State,
    query: &Query,
    earlier: &[QueryResult],
) -> Result<String, String> {
    let has_reached_limit = earlier.iter().any(|(other, result)| {
        other.shares_limit_with(query) && result.as_ref().is_err_and(|reason| is_rate_limit(reason))
    });
    if has_reached_limit || query.is_limited(state, now()) {
        return Err(LIMIT_ERROR.to_owned());
    }
    query_digest(core, state, query).await
}

/// Returns `None` for a module.
fn compare(
    state: &State,
    name: &ServiceName,
    deployed: &DeployedService,
    responses: &[QueryResult],
) -> Option<ImageStatus> {
    let target = deployed.target_record();
    let Source::Image(image) = &target.spec.source else { return None };
    let query = Query::of(state, name, deployed);
    let result = responses.iter().find(|(other, _)| Some(other) == query.as_ref()).map(|(_, result)| result);

    let (image_state, detail) = match result {
        Some(Ok(digest)) if target.digest.as_ref() == Some(digest) => (ImageState::Current, None),
        Some(Ok(digest)) => (ImageState::Outdated, Some(outlook(state, name, deployed, digest))),
        Some(Err(reason)) => (ImageState::Unknown, Some(bounded_line(reason))),
        None if !is_mutable_tag(image) => (ImageState::Pinned, None),
        None if target.has_local_image() || !is_registry_name(image) => (ImageState::Local, None),
        None => (ImageState::Unresolved, None),
    };

    Some(ImageStatus {
        service: name.clone(),
        image: image.clone(),
        state: image_state,
        running: target.digest.clone(),
        available: result.and_then(|result| result.clone().ok()),
        detail,
    })
}

/// The digest of a multi-platform tag also changes when only another platform is rebuilt. After a pull, Docker's classic
/// store then has one image with both digests, and a revision may record either.
async fn exclude_identical_images(core: &Core, state: &State, images: &mut [ImageStatus]) {
    let names: SortedSet<String> = images.iter().filter_map(outdated_reference).collect();
    if names.is_empty() {
        return;
    }
    let node_images = look_up(core, state, &names).await;

    for status in images {
        let Some((name, available)) = outdated_reference(status).zip(status.available.as_ref()) else { continue };
        let is_identical = state.placements_of(&status.service).any(|(_, placement)| {
            let copy = node_images.get(&placement.node).and_then(|copies| copies.get(&name));
            copy.is_some_and(|copy| copy.has_digest(available))
        });

        if is_identical {
            status.state = ImageState::Current;
            status.detail = None;
        }
    }
}

/// The name and the digest of the image that an outdated service runs.
fn outdated_reference(status: &ImageStatus) -> Option<String> {
    let running = status.running.as_ref().filter(|_| status.state == ImageState::Outdated)?;
    Some(format!("{}@{running}", status.image))
}
