//! Records the image that a revision runs, and whether an image without a registry is on two nodes.

use orca_model::command::image::{ImageCommand, ResolvedImage};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::id::ServiceName;
use orca_model::spec::container::PullPolicy;

use super::StateChange;

impl StateChange<'_> {
    pub(super) fn apply_image(&mut self, command: ImageCommand) -> Result<Option<CommandDetail>, Refusal> {
        match command {
            ImageCommand::Redeploy { service, local } => {
                let detail = self.restart(&service, true)?;
                self.set_image(&service, Some(ResolvedImage::Local(local)));
                Ok(detail)
            }
            ImageCommand::Replicated { service, content, error } => {
                let records = self.active_service(&service)?.revisions.values_mut();
                let mut detail = None;
                for local in records.filter_map(|record| record.local_image.as_mut()) {
                    if local.content == content && !local.is_replicated {
                        local.is_replicated = error.is_none();
                        local.copy_error = error.clone();
                        detail = Some(CommandDetail::None);
                    }
                }
                Ok(detail)
            }
        }
    }

    /// Records the resolved image in the revision that was just created.
    pub(super) fn set_image(&mut self, name: &ServiceName, image: Option<ResolvedImage>) {
        let Some(image) = image else { return };
        let deployed = self.state.services.get_mut(name).expect("it was just deployed");
        let record = deployed.revisions.get_mut(&deployed.target).expect("the target is kept");
        match image {
            ResolvedImage::Local(local) => record.local_image = Some(local),
            ResolvedImage::Registry(digest) => {
                record.local_image = None;
                record.digest = (record.spec.container.pull_policy != PullPolicy::Always).then_some(digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::image::replacement_image;
    use orca_model::command::put::PutServices;
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::id::NodeId;
    use orca_model::spec::image::{LocalImage, LocalSource};
    use orca_model::state::State;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    fn apply(state: &mut State, command: Command) {
        let revisions: usize = state.services.values().map(|deployed| deployed.revisions.len()).sum();
        state.apply(1, Entry { at: Timestamp(10 + 10 * revisions as u64), actor: Actor::Orca, source: None, command });
    }

    fn deploy(state: &mut State, name: &str, content: &str) {
        let architecture = "amd64".to_owned();
        let local = LocalSource { content: content.to_owned(), architecture, is_replicated: false, copy_error: None };
        let resolved = [(name.to_owned(), ResolvedImage::Local(local))].into();
        let text = format!("[[service]]\nname = \"web\"\nimage = \"{name}\"\n");
        apply(
            state,
            Command::PutServices(PutServices { resolved_images: resolved, replace: true, ..put("shop", &text) }),
        );
    }

    /// Records the result of copying an image to a second node, and returns the replication status of `shop/web`.
    fn record_copy(state: &mut State, content: &str, error: Option<&str>) -> (bool, Option<String>) {
        let web: ServiceName = "shop/web".parse().unwrap();
        let service = web.clone();
        let content = content.to_owned();
        let error = error.map(str::to_owned);
        apply(state, Command::Image(ImageCommand::Replicated { service, content, error }));
        let local = state.services[&web].target_record().local_image.clone().unwrap();
        (local.is_replicated, local.copy_error)
    }

    #[test]
    fn a_local_image_is_replicated_only_by_a_successful_copy() {
        let mut state = State::default();
        deploy(&mut state, "web:1", "a");
        assert_eq!(record_copy(&mut state, "other", None), (false, None));
        assert_eq!(record_copy(&mut state, "a", Some("disk full")), (false, Some("disk full".to_owned())));
        assert_eq!(record_copy(&mut state, "a", None), (true, None));
    }

    fn replaced_by(state: &State, content: &str, at: u64) -> Option<String> {
        let content = Some(content.to_owned());
        let changed_at = Some(Timestamp(at));
        let image = LocalImage { content, changed_at, ..LocalImage::default() };
        replacement_image(state, "web:2", &image).map(|local| local.content.clone())
    }

    #[test]
    fn an_image_that_was_replaced_has_a_successor_until_it_is_tagged_again() {
        let mut state = State::default();
        let service: ServiceName = "shop/web".parse().unwrap();
        deploy(&mut state, "web:1", "old");
        deploy(&mut state, "web:2", "new");
        apply(&mut state, Command::Image(ImageCommand::Replicated { service, content: "new".to_owned(), error: None }));
        assert_eq!(replaced_by(&state, "old", 5).as_deref(), Some("new"));
        assert_eq!(
            [replaced_by(&state, "old", 25), replaced_by(&state, "new", 5), replaced_by(&state, "unknown", 5)],
            [None, None, None]
        );
    }

    #[test]
    fn a_cleanup_keeps_the_local_image_of_every_revision() {
        let mut state = State::default();
        for number in 1..=3 {
            deploy(&mut state, &format!("web:{number}"), &format!("content-{number}"));
        }
        assert_eq!(state.needed_images(), ["content-1", "content-2", "content-3", "web:3"].map(str::to_owned).into());
    }

    #[test]
    fn an_image_from_a_registry_replaces_a_local_one_of_its_name() {
        let mut state = State::default();
        let web: ServiceName = "shop/web".parse().unwrap();
        deploy(&mut state, "web:1", "built");
        let pulled = LocalImage { digests: vec!["pulled".to_owned()], ..LocalImage::default() };
        let mut next = put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\ncommand = [\"run\"]\n");
        next.images.insert(NodeId(1), [("web:1".to_owned(), pulled)].into());
        next.resolve_images(&state);
        apply(&mut state, Command::PutServices(PutServices { replace: true, ..next }));
        let record = state.services[&web].target_record();
        assert_eq!((&record.local_image, record.digest.as_deref()), (&None, Some("pulled")));
    }
}
