//! Collects the facts for the [selection of images](orca_cluster::image) from the nodes, for a deploy and a redeploy.

use futures_util::future::join_all;
use orca_cluster::image::auto_update::query::Query;
use orca_cluster::image::identical::{keep_identical_images, list_replaced_images};
use orca_cluster::image::record::record_selections;
use orca_cluster::image::{Copies, Findings, Selection, SelectionError, Selector};
use orca_cluster::warning::Warning;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::image::LocalImage;
use orca_model::image::access::ImageUser;
use orca_model::image::command::ResolvedImage;
use orca_model::image::registry::RegistryLogin;
use orca_model::spec::Source;
use orca_model::spec::container::PullPolicy;
use orca_model::state::{DeployedService, State};
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::image::{ImageRpc, PUBLIC_CHECK_TIMEOUT};

use super::registry::{RESPONSE_MARGIN, open_password, query_digest, select_server};
use super::{NodeImages, look_up};
use crate::core::Core;
use crate::refusal::new_refusal;

const UNCHECKED_TAG_HINT: &str =
    "repeat the command when the registry responds, or deploy only the services without `pull_policy = \"always\"`";
const UNKNOWN_ORIGIN_HINT: &str =
    "repeat the command, or give the service a [service.registry] login, which always pulls";

/// The access of a project. `original` is the project itself, or the original of a preview.
pub fn image_user(state: &State, original: &Label) -> ImageUser {
    ImageUser { project: original.clone(), digests: state.image_digests_of(original) }
}

/// Records the image of each name in the command, and returns the warnings for its plan.
pub async fn select_for_deploy(
    core: &Core,
    state: &State,
    put: &mut PutServices,
    original: &Label,
) -> Result<Vec<Warning>, Refused> {
    let mut names = list_image_names(put);
    if names.is_empty() {
        return Ok(Vec::new());
    }

    names.append(&mut list_replaced_images(state, put, original));
    let node_images = look_up(core, state, &names).await;
    keep_identical_images(state, put, original, &node_images);

    let names = list_image_names(put);
    let user = image_user(state, original);
    let selectors: Vec<Selector<'_>> =
        names.iter().map(|name| Selector::new(state, &put.project, &user, name, put.services.values())).collect();
    let mut requests = Vec::new();
    for (name, selector) in names.iter().zip(&selectors) {
        let node_images = &node_images;
        requests.push(async move {
            let mut copies = copies_of(node_images, name);
            let is_origin_unknown =
                selector.pulls_always() && !Box::pin(confirm_origins(core, state, selector, name, &mut copies)).await;

            let mut selection = select(core, state, selector, name, &copies).await?;
            if is_origin_unknown && matches!(selection.image, Some(ResolvedImage::Pinned(_))) {
                let description = format!("{}; {UNKNOWN_ORIGIN_HINT}", unknown_origin_message(name));
                selection.warnings.push(Warning::ImageOfUnknownOrigin { description });
            }
            Ok::<_, SelectionError>(selection)
        });
    }
    let results = join_all(requests).await;

    let mut selections = SortedMap::new();
    let mut warnings = Vec::new();
    for (name, result) in names.iter().zip(results) {
        let mut selection = result.map_err(|error| selection_refusal(&error))?;
        warnings.append(&mut selection.warnings);
        selections.insert(name.clone(), selection);
    }

    for (name, digest) in Box::pin(find_moved_tags(core, state, put)).await? {
        let image = LocalImage { id: digest.clone(), digests: vec![digest.clone()], ..LocalImage::default() };
        let copies = state.nodes.keys().map(|node| (*node, image.clone())).collect();
        let selection = Selection { copies, image: Some(ResolvedImage::Registry(digest)), warnings: Vec::new() };
        selections.insert(name, selection);
    }

    record_selections(state, put, selections);
    Ok(warnings)
}

/// The new digest of each tag that a service with `pull_policy = "always"` runs, and that has moved in its registry.
async fn find_moved_tags(core: &Core, state: &State, put: &PutServices) -> Result<SortedMap<String, String>, Refused> {
    let mut followed = Vec::new();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        // With another image name or login, the replicas are replaced, and their nodes pull.
        if let Some(deployed) = state.services.get(&name)
            && spec.container.pull_policy == PullPolicy::Always
            && (&spec.source, &spec.registry) == (&deployed.spec().source, &deployed.spec().registry)
            && let Some((_, running)) = deployed.followed_image()
        {
            followed.extend(Query::of(state, &name, deployed).map(|query| (query, running)));
        }
    }

    let responses = join_all(followed.iter().map(|(query, _)| query_digest(core, state, query))).await;
    let mut moved = SortedMap::new();
    for ((query, running), response) in followed.into_iter().zip(responses) {
        let digest = response.map_err(|error| {
            let message = format!("cannot check {} for a newer image: {error}", query.image);
            new_refusal(Reason::Failed, message, Some(UNCHECKED_TAG_HINT))
        })?;
        if digest != running {
            moved.insert(query.image, digest);
        }
    }
    Ok(moved)
}

fn list_image_names(put: &PutServices) -> SortedSet<String> {
    let images = put.services.values().filter_map(|service| match &service.source {
        Source::Image(image) => Some(image.clone()),
        Source::Module(_) => None,
    });
    images.collect()
}

/// The image for the redeploy of a service with this image name. Fails if it would keep the running image only
/// because the registry did not respond.
pub async fn select_for_redeploy(
    core: &Core,
    state: &State,
    service: &ServiceName,
    deployed: &DeployedService,
    name: &str,
) -> Result<Option<ResolvedImage>, Refused> {
    let user = image_user(state, state.owner(&service.project));
    let node_images = look_up(core, state, &SortedSet::from([name.to_owned()])).await;
    let selector = Selector::new(state, &service.project, &user, name, [deployed.spec()]);

    let mut copies = copies_of(&node_images, name);
    let has_registry_responded = Box::pin(confirm_origins(core, state, &selector, name, &mut copies)).await;

    // The selection for a service that exists is never refused.
    let selected = select(core, state, &selector, name, &copies).await.ok().and_then(|selection| selection.image);
    let image = selected.filter(|image| *image != ResolvedImage::Current);
    let running = deployed.target_record().local_image.as_ref();
    let image = image.or_else(|| running.map(|local| selector.resolve_local(local.clone(), &copies)));

    if !has_registry_responded
        && let Some(ResolvedImage::Pinned(local)) = &image
        && running.is_some_and(|running| running.content == local.content)
    {
        let hint = format!("{UNKNOWN_ORIGIN_HINT}; to keep the image, run: orca restart {service}");
        return Err(new_refusal(Reason::Failed, unknown_origin_message(name), Some(hint.as_str())));
    }

    Ok(image)
}

fn unknown_origin_message(name: &str) -> String {
    format!(
        "{name} is not pulled: it may have been built on a node, and its registry limits requests or did not respond \
         within {} s",
        PUBLIC_CHECK_TIMEOUT.as_secs()
    )
}

fn copies_of(node_images: &SortedMap<NodeId, NodeImages>, name: &str) -> Copies {
    node_images.iter().filter_map(|(node, images)| Some((*node, images.get(name)?.clone()))).collect()
}

/// Adds its digest to each copy of unknown origin that the registry serves to the project. An unconfirmed copy counts
/// as local for this request only. Returns whether the registry has responded about every copy.
async fn confirm_origins(core: &Core, state: &State, selector: &Selector<'_>, name: &str, copies: &mut Copies) -> bool {
    let ids = selector.unconfirmed_ids(copies);
    let mut requests = Vec::new();
    for id in &ids {
        let rpc = registry_question(core, state, format!("{name}@{id}"), selector.granted_login());
        requests.push(ask_registry(core, state, rpc));
    }
    let answers = join_all(requests).await;

    for (id, is_served) in ids.iter().zip(&answers) {
        for copy in copies.values_mut().filter(|copy| *is_served == Some(true) && copy.id == *id) {
            copy.digests = vec![id.clone()];
        }
    }
    answers.iter().all(Option::is_some)
}

/// The request that asks whether a registry serves the name to a project with this login.
fn registry_question(core: &Core, state: &State, name: String, login: Option<&RegistryLogin>) -> ImageRpc {
    ImageRpc::IsServed { name, login: login.cloned(), passwords: open_password(core, state, login) }
}

async fn select(
    core: &Core,
    state: &State,
    selector: &Selector<'_>,
    name: &str,
    copies: &Copies,
) -> Result<Selection, SelectionError> {
    let mut findings = Findings::default();
    if let Some(content) = selector.untagged_push(copies) {
        let holders = Box::pin(core.sessions.find_holders(state, content, 1)).await.unwrap_or_default();
        findings.push_holder = holders.first().map(|holder| holder.node);
    }
    if selector.needs_registry(copies) {
        let rpc = ImageRpc::IsPublic { name: name.to_owned() };
        findings.is_public = Box::pin(ask_registry(core, state, rpc)).await == Some(true);
    }

    selector.select(copies, findings)
}

/// Asks a server's engine whether a registry serves a name. An agent could not be trusted with the answer.
/// Returns [`None`] if the server or the registry does not respond.
async fn ask_registry(core: &Core, state: &State, question: ImageRpc) -> Option<bool> {
    let Some(server) = select_server(core, state).await else { return Some(false) };

    let rpc = AgentRpc::Image(question);
    let mut stream = core.call_agent(server, &rpc).await.ok()?;
    stream.next_with_timeout::<Option<bool>>(PUBLIC_CHECK_TIMEOUT + RESPONSE_MARGIN).await.ok().flatten()
}

fn selection_refusal(error: &SelectionError) -> Refused {
    let reason = match error {
        SelectionError::Foreign { .. } => Reason::Unauthorised,
        SelectionError::Ambiguous { .. } => Reason::Invalid,
    };
    new_refusal(reason, error.to_string(), Some(error.hint()))
}
