//! Records the image that a revision runs, whether an image without a registry is on two nodes, and pushes.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Label, ServiceName};
use orca_model::image::access::canonical_name;
use orca_model::image::command::{ImageCommand, ResolvedImage};
use orca_model::spec::Source;
use orca_model::spec::container::PullPolicy;
use orca_model::state::RevisionRecord;
use orca_model::state::image::{PUSHED_IMAGES_MAX, PushedImage};

use crate::image::running_service;
use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn apply_image(&mut self, command: ImageCommand) -> Result<Option<CommandDetail>, Refusal> {
        match command {
            ImageCommand::Redeploy { service, local } => {
                let detail = self.restart(&service, true)?;
                self.set_image(&service, Some(ResolvedImage::Local(local)), None);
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
            ImageCommand::RedeployPinned { service, local } => {
                let detail = self.restart(&service, true)?;
                self.set_image(&service, Some(ResolvedImage::Pinned(local)), None);
                let text = "its image was pushed or built on a node, so it was not pulled".to_owned();
                self.emit(EventKind::Restarted, Some(&service), text);
                Ok(detail)
            }
            ImageCommand::RecordPush { name, project, content, architecture } => {
                self.record_push(&name, PushedImage { project, content, architecture, at: self.wall_time() });
                Ok(Some(CommandDetail::None))
            }
            ImageCommand::AutoUpdate { service, step } => self.apply_auto_update(&service, step),
            ImageCommand::Update(update) => self.update_image(*update),
            ImageCommand::ExpirePushes => {
                let now = self.wall_time();
                if !self.state.has_expired_pushes(now) {
                    return Ok(None);
                }

                let needed = self.state.needed_images();
                self.remove_pushes(|_, pushed| pushed.is_expired(&needed, now));
                Ok(Some(CommandDetail::None))
            }
        }
    }

    /// At the limit, the oldest record is removed, preferably that of an unused image.
    fn record_push(&mut self, name: &str, pushed: PushedImage) {
        if pushed.project.is_some() {
            self.restrict_shared_pushes(&pushed.content);
        }

        let name = canonical_name(name);
        self.remove_pushes(|other_name, other| other_name == name && other.project == pushed.project);

        while self.state.pushed_images.values().flatten().count() >= PUSHED_IMAGES_MAX {
            let needed = self.state.needed_images();
            let names = self.state.pushed_images.iter();
            let records = names.flat_map(|(name, pushes)| pushes.iter().map(move |other| (name, other)));
            let oldest = records.min_by_key(|(_, other)| (needed.contains(&other.content), other.at));
            if let Some((oldest_name, oldest)) = oldest.map(|(name, other)| (name.clone(), other.clone())) {
                self.remove_pushes(|name, other| name == oldest_name && *other == oldest);
            }
        }

        self.state.pushed_images.entry(name).or_default().push(pushed);
    }

    /// Limits the earlier pushes of this image for all projects to the projects that run it.
    fn restrict_shared_pushes(&mut self, content: &str) {
        let mut projects = SortedSet::new();
        for (name, deployed) in &self.state.services {
            if deployed.revisions.values().any(|record| record.image_digest() == Some(content)) {
                projects.insert(self.state.owner(&name.project).clone());
            }
        }

        for pushes in self.state.pushed_images.values_mut() {
            for pushed in std::mem::take(pushes) {
                if pushed.project.is_none() && pushed.content == content {
                    let owners = projects.iter().cloned();
                    pushes.extend(owners.map(|owner| PushedImage { project: Some(owner), ..pushed.clone() }));
                } else {
                    pushes.push(pushed);
                }
            }
        }
    }

    fn remove_pushes(&mut self, matches: impl Fn(&str, &PushedImage) -> bool) {
        self.state.pushed_images.retain(|name, pushes| {
            pushes.retain(|pushed| !matches(name, pushed));
            !pushes.is_empty()
        });
    }

    /// The revision whose image each service keeps if its name resolves to [`ResolvedImage::Current`]: its own, or else
    /// one of its project. It is found before the deploy, which may remove or change that service.
    pub(crate) fn find_kept_images(&self, put: &PutServices) -> SortedMap<Label, RevisionRecord> {
        let owner = self.state.owner(&put.project);
        let mut kept = SortedMap::new();
        for (label, spec) in &put.services {
            let Source::Image(image) = &spec.source else { continue };
            if put.resolved_images.get(image) != Some(&ResolvedImage::Current) {
                continue;
            }

            let own = self.state.services.get(&ServiceName::new(put.project.clone(), label.clone()));
            let own =
                own.filter(|own| own.spec().source == spec.source && own.target_record().image_digest().is_some());
            if let Some(deployed) = own.or_else(|| running_service(self.state, &put.project, owner, image)) {
                kept.insert(label.clone(), deployed.target_record().clone());
            }
        }
        kept
    }

    /// Gives the revision that was just created the image of `current`.
    fn keep_image(&mut self, name: &ServiceName, current: Option<RevisionRecord>) {
        let deployed = self.state.services.get_mut(name).expect("it was just deployed");
        let record = deployed.revisions.get_mut(&deployed.target).expect("the target is kept");
        let policy = record.spec.container.pull_policy;
        match current {
            Some(current) if current.has_local_image() || policy != PullPolicy::Always => {
                record.digest = current.image_digest().map(str::to_owned);
                record.local_image = current.local_image;
                record.built_on = current.built_on;
            }
            Some(_) | None => record.pull = policy != PullPolicy::Never,
        }
    }

    /// Records the resolved image in the revision that was just created. `kept` is from [`Self::find_kept_images`].
    pub(crate) fn set_image(&mut self, name: &ServiceName, image: Option<ResolvedImage>, kept: Option<RevisionRecord>) {
        let Some(image) = image else { return };
        let deployed = self.state.services.get_mut(name).expect("it was just deployed");
        let record = deployed.revisions.get_mut(&deployed.target).expect("the target is kept");
        match image {
            ResolvedImage::Local(local) => record.local_image = Some(local),
            ResolvedImage::Registry(digest) => {
                record.local_image = None;
                record.digest = (record.spec.container.pull_policy != PullPolicy::Always).then_some(digest);
            }
            ResolvedImage::Pinned(local) => {
                record.digest = Some(local.content.clone());
                record.local_image = Some(local);
            }
            ResolvedImage::Current => self.keep_image(name, kept),
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::id::NodeId;
    use orca_model::image::{LocalImage, LocalSource};
    use orca_model::state::State;
    use orca_model::state::image::replacement_image;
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

    fn record_push(state: &mut State, name: &str, content: &str) {
        let name = name.to_owned();
        let content = content.to_owned();
        let architecture = "amd64".to_owned();
        apply(state, Command::Image(ImageCommand::RecordPush { name, project: None, content, architecture }));
    }

    #[test]
    fn the_records_of_pushes_are_bounded_and_expire_unless_a_revision_runs_the_image() {
        let mut state = State::default();
        record_push(&mut state, "web:1", "replaced");
        record_push(&mut state, "docker.io/library/web:1", "used");
        deploy(&mut state, "web:1", "used");
        for number in 0..PUSHED_IMAGES_MAX {
            record_push(&mut state, &format!("other:{number}"), "unused");
        }
        assert_eq!(state.pushed_images.values().flatten().count(), PUSHED_IMAGES_MAX);
        assert!(!state.has_expired_pushes(Timestamp(1_000)));

        let command = Command::Image(ImageCommand::ExpirePushes);
        state.apply(1, Entry { at: Timestamp(25 * 3_600_000), actor: Actor::Orca, source: None, command });
        let contents: Vec<&str> = state.pushed_images.values().flatten().map(|push| push.content.as_str()).collect();
        assert_eq!(contents, ["used"]);
    }

    #[test]
    fn a_push_for_one_project_leaves_a_shared_image_only_to_those_that_run_it() {
        let mut state = State::default();
        record_push(&mut state, "web:1", "a");
        record_push(&mut state, "alias:1", "a");
        deploy(&mut state, "web:1", "a");

        let command = ImageCommand::RecordPush {
            name: "web:1".to_owned(),
            project: Some("blog".parse().unwrap()),
            content: "a".to_owned(),
            architecture: "amd64".to_owned(),
        };
        apply(&mut state, Command::Image(command));

        for (name, project, is_usable) in
            [("web:1", "blog", true), ("web:1", "shop", true), ("web:1", "wiki", false), ("alias:1", "wiki", false)]
        {
            assert_eq!(state.pushed_image(name, &project.parse().unwrap()).is_some(), is_usable, "{name} {project}");
        }
    }

    #[test]
    fn a_restore_keeps_the_content_id_of_a_local_image() {
        let web: ServiceName = "shop/web".parse().unwrap();
        let mut state = State::default();
        deploy(&mut state, "web:1", "a");

        state.unpin_local_images();
        assert_eq!(state.services[&web].target_record().image_digest(), Some("a"));
    }

    #[test]
    fn a_renamed_service_keeps_its_image() {
        for label in ["api", "www"] {
            let mut state = State::default();
            deploy(&mut state, "web:1", "a");

            let renamed = put("shop", &format!("[[service]]\nname = \"{label}\"\nimage = \"web:1\"\n"));
            let resolved_images = [("web:1".to_owned(), ResolvedImage::Current)].into();
            apply(
                &mut state,
                Command::PutServices(PutServices { resolved_images, prune: true, replace: true, ..renamed }),
            );

            let record = state.services[&format!("shop/{label}").parse::<ServiceName>().unwrap()].target_record();
            assert_eq!((record.digest.as_deref(), record.pull), (Some("a"), false), "{label}");
        }
    }

    #[test]
    fn an_image_from_a_registry_replaces_a_local_one_of_its_name() {
        let mut state = State::default();
        let web: ServiceName = "shop/web".parse().unwrap();
        deploy(&mut state, "web:1", "built");
        let pulled = LocalImage { digests: vec!["pulled".to_owned()], ..LocalImage::default() };
        let mut next = put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\ncommand = [\"run\"]\n");
        next.images.insert(NodeId(1), [("web:1".to_owned(), pulled)].into());
        next.resolved_images.insert("web:1".to_owned(), ResolvedImage::Registry("pulled".to_owned()));
        apply(&mut state, Command::PutServices(PutServices { replace: true, ..next }));
        let record = state.services[&web].target_record();
        assert_eq!((&record.local_image, record.digest.as_deref()), (&None, Some("pulled")));
    }
}
