//! Validation of `exclusive`, which rules out every setting that runs a second replica.

use orca_model::spec::{Service, Strategy};

use super::SpecValidator;

impl SpecValidator {
    pub(super) fn check_exclusive(&mut self, service: &Service) {
        let (key, message, hint) = if service.job.is_some() {
            ("exclusive", "a job cannot have `exclusive`", "remove it; the runs of a job never overlap")
        } else if service.is_module() {
            (
                "exclusive",
                "a module cannot have `exclusive`, because each request runs in its own instance",
                "remove it, or use a container; each due time of a schedule runs only once without it",
            )
        } else if service.autoscale.is_some() {
            ("autoscale", "an exclusive service has at most one replica", "remove `autoscale` or `exclusive`")
        } else if service.replicas > 1 {
            ("replicas", "an exclusive service has at most one replica", "use 1 replica, or remove `exclusive`")
        } else if service.standby {
            (
                "standby",
                "an exclusive service cannot have a standby, which is a second replica",
                "remove `exclusive`; only one of the two servers accepts writes without it",
            )
        } else if service.deploy.strategy != Strategy::Recreate {
            (
                "deploy.strategy",
                "the old and the new replica of an exclusive service cannot run at the same time",
                "use strategy \"recreate\" (the default with `exclusive`)",
            )
        } else {
            return;
        };
        self.add(key, message.to_owned()).with_hint(hint).related_to(&["exclusive"]);
    }
}
