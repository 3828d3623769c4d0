//! Keeps the image of a service if a changed source has produced the same content, so that no replica is replaced.
//!
//! The name of a built image identifies its source, which includes files that the Dockerfile never reads. The node that
//! built the image keeps the new name, so later deploys find the same content under it and build nothing.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::image::LocalImage;
use orca_model::image::build::is_built_for;
use orca_model::image::command::newest;
use orca_model::spec::{Service, Source};
use orca_model::state::State;

/// The images that each node has, by name.
pub type NodeImages = SortedMap<NodeId, SortedMap<String, LocalImage>>;

/// A change from one built image to another.
struct Replacement<'a> {
    deployed_name: &'a str,
    deployed_content: &'a str,
    new_name: &'a str,
}

/// The names of the built images that the command would replace. `original` is the project, or that of a preview.
pub fn list_replaced_images(state: &State, put: &PutServices, original: &Label) -> SortedSet<String> {
    let replacements = put.services.values().filter_map(|service| find_replacement(state, put, original, service));
    replacements.map(|replacement| replacement.deployed_name.to_owned()).collect()
}

/// Restores the deployed name of each service whose new image has the content that the service runs.
pub fn keep_identical_images(state: &State, put: &mut PutServices, original: &Label, images: &NodeImages) {
    let mut kept = SortedMap::new();
    for (label, service) in &put.services {
        let Some(replacement) = find_replacement(state, put, original, service) else { continue };
        let content = replacement.deployed_content;

        // `orca deploy --rebuild` of another service may have given the deployed name to other content.
        if find_content(images, replacement.new_name) == Some(content)
            && find_content(images, replacement.deployed_name).is_none_or(|named| named == content)
        {
            kept.insert(label.clone(), replacement.deployed_name.to_owned());
        }
    }

    for (label, service) in &mut put.services {
        if let Some(name) = kept.remove(label) {
            service.source = Source::Image(name);
        }
    }
}

fn find_replacement<'a>(
    state: &'a State,
    put: &PutServices,
    original: &Label,
    service: &'a Service,
) -> Option<Replacement<'a>> {
    let record = state.services.get(&ServiceName::new(put.project.clone(), service.name.clone()))?.target_record();
    let deployed_name = built_image_name(&record.spec, original)?;
    let new_name = built_image_name(service, original).filter(|name| *name != deployed_name)?;
    Some(Replacement { deployed_name, deployed_content: &record.local_image.as_ref()?.content, new_name })
}

/// The service's image, if Orca built it for this project.
pub fn built_image_name<'a>(service: &'a Service, project: &Label) -> Option<&'a str> {
    match &service.source {
        Source::Image(name) => is_built_for(name, project).then_some(name.as_str()),
        Source::Module(_) => None,
    }
}

fn find_content<'a>(images: &'a NodeImages, name: &str) -> Option<&'a str> {
    let copies: Vec<&LocalImage> = images.values().filter_map(|images| images.get(name)).collect();
    newest(&copies)?.content.as_deref()
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::image::LocalSource;
    use orca_model::image::command::ResolvedImage;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    const OLD: &str = "build.orca.invalid/shop/web:1";
    const NEW: &str = "build.orca.invalid/shop/image:2";

    fn put_image(name: &str) -> PutServices {
        put("shop", &format!("[[service]]\nname = \"web\"\nimage = \"{name}\"\n"))
    }

    fn image(content: Option<&str>) -> LocalImage {
        LocalImage { content: content.map(str::to_owned), ..LocalImage::default() }
    }

    #[test]
    fn only_an_image_with_the_running_content_keeps_the_deployed_name() {
        let architecture = "amd64".to_owned();
        let local = LocalSource { content: "a".to_owned(), architecture, is_replicated: true, copy_error: None };
        let resolved_images = [(OLD.to_owned(), ResolvedImage::Local(local))].into();
        let command = Command::PutServices(PutServices { resolved_images, ..put_image(OLD) });
        let mut state = State::default();
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });

        for (old_content, new_content, expected) in [
            (Some("a"), Some("a"), OLD),
            (None, Some("a"), OLD),
            (Some("a"), Some("b"), NEW),
            (Some("a"), None, NEW),
            (Some("b"), Some("a"), NEW),
        ] {
            let images = [(OLD.to_owned(), image(old_content)), (NEW.to_owned(), image(new_content))].into();
            let mut command = put_image(NEW);
            let project = command.project.clone();
            assert_eq!(list_replaced_images(&state, &command, &project), SortedSet::from([OLD.to_owned()]));

            keep_identical_images(&state, &mut command, &project, &[(NodeId(1), images)].into());
            assert_eq!(command, put_image(expected), "{old_content:?} {new_content:?}");
        }
    }
}
