//! Writes the selected images into the command of a deploy. Each of its three fields is a function of the selections:
//!
//! - `resolved_images` has the one image that new replicas run for each name.
//! - `built_images` has the nodes that hold each image that no registry has.
//! - `images` has one copy for each service whose name now refers to another image, which makes that service change.

use orca_model::collections::SortedMap;
use orca_model::command::put::{PutServices, pinned_image};
use orca_model::id::{NodeId, ServiceName};
use orca_model::image::command::{ResolvedImage, newest, resolve};
use orca_model::image::{LocalImage, is_mutable_tag};
use orca_model::spec::Source;
use orca_model::state::{DeployedService, State};

use super::{Copies, Selection};

type ImagesByNode = SortedMap<NodeId, SortedMap<String, LocalImage>>;

pub fn record_selections(state: &State, put: &mut PutServices, selections: SortedMap<String, Selection>) {
    put.images.clear();
    put.built_images.clear();
    put.resolved_images.clear();

    for (name, selection) in selections {
        let copies: Copies = selection.copies.into_iter().map(|(node, copy)| (node, copy.into_stored())).collect();
        if !copies.is_empty() && copies.values().all(|copy| copy.digests.is_empty()) {
            put.built_images.insert(name.clone(), copies.keys().copied().collect());
        }
        for (node, copy) in compared_copies(state, &name, copies) {
            put.images.entry(node).or_default().insert(name.clone(), copy);
        }
        if let Some(image) = selection.image {
            put.resolved_images.insert(name, image);
        }
    }

    put.images = changed_images(state, put);
}

/// The copies with which a running image of this name is compared. They are those of the newest image, because an
/// outdated copy on one node would otherwise make every deploy a change.
fn compared_copies(state: &State, name: &str, mut copies: Copies) -> Copies {
    let all: Vec<&LocalImage> = copies.values().collect();
    let Some(newest) = newest(&all).filter(|_| is_mutable_tag(name)).cloned() else { return copies };
    let resolution = resolve(&all);
    let replaces_local_image = !newest.digests.is_empty() && runs_local_image(state, name);

    if resolution.is_some() || replaces_local_image {
        copies.retain(|_, copy| copy.is_same_as(&newest));
    }

    // Only the nodes that run a service are compared. Any node can fetch a local image, so each one counts as having it.
    if matches!(resolution, Some(ResolvedImage::Local(_))) {
        for node in state.nodes.keys() {
            copies.entry(*node).or_insert_with(|| newest.clone());
        }
    }
    copies
}

/// Whether the target revision of any service runs a local image of this name.
fn runs_local_image(state: &State, name: &str) -> bool {
    state.services.values().map(DeployedService::target_record).any(|record| {
        record.local_image.is_some() && matches!(&record.spec.source, Source::Image(image) if image.as_str() == name)
    })
}

/// The entries of `put.images` that change a service. One for each service is enough, and keeps the log entry small.
pub(crate) fn changed_images(state: &State, put: &PutServices) -> ImagesByNode {
    let mut changed = ImagesByNode::new();
    for (label, spec) in &put.services {
        let service = ServiceName::new(put.project.clone(), label.clone());
        if let Some(deployed) = state.services.get(&service)
            && let Some((name, _digest)) = pinned_image(deployed, spec)
            && let Some((node, _digest, copy)) = put.find_changed_image(state, &service, deployed, spec)
        {
            changed.entry(node).or_default().insert(name.to_owned(), copy.clone());
        }
    }
    changed
}
