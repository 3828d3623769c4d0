//! Validation of `auto_update`, which needs a tag in a registry and a rollout that can verify a new image.

use orca_model::image::access::is_registry_name;
use orca_model::image::is_mutable_tag;
use orca_model::spec::container::PullPolicy;
use orca_model::spec::{AutoUpdate, Service, Source, cron};

use super::SpecValidator;

impl SpecValidator {
    pub(super) fn check_auto_update(&mut self, service: &Service, auto_update: &AutoUpdate) {
        if let Err(message) = cron::check(&auto_update.schedule) {
            self.add("auto_update.schedule", message).with_hint("for example \"0 4 * * *\": every day at 4:00 UTC");
        }
        if auto_update.min_age > AutoUpdate::MIN_AGE_MAX {
            self.add("auto_update.min_age", "the minimum age can be at most \"365d\"");
        }

        if let Some(reason) = find_conflict(service) {
            self.add("auto_update", format!("`auto_update` follows a tag in a registry, but {reason}"))
                .with_hint("remove `auto_update`, or use an image such as \"nginx:1\"")
                .related_to(&["image", "build", "module", "pull_policy"]);
        }
    }
}

fn find_conflict(service: &Service) -> Option<&'static str> {
    match &service.source {
        Source::Module(_) => Some("this service runs a module"),
        Source::Image(_) if service.job.is_some() => Some("a job has no rollout that could verify a new image"),
        Source::Image(_) if service.build.is_some() => Some("this service builds its image"),
        Source::Image(name) if !is_mutable_tag(name) => Some("the name of this image contains a digest"),
        Source::Image(name) if !is_registry_name(name) => Some("no registry can have this image"),
        Source::Image(_) if service.container.pull_policy == PullPolicy::Never => Some("`pull_policy` is \"never\""),
        Source::Image(_) => None,
    }
}
