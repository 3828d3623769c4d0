//! Validation of `sleep_after`. A service may sleep only if all its work is caused by traffic that Orca sees.

use std::time::Duration;

use orca_model::spec::Service;

use super::SpecValidator;

const IDLE_TIME_MIN: Duration = Duration::from_secs(1);

/// Why a service cannot sleep, if it cannot.
pub fn refusal_cause(service: &Service) -> Option<&'static str> {
    let causes = [
        (service.job.is_some(), "a job has no replica between its runs"),
        (service.is_module(), "a module runs only while it has requests"),
        (service.main_port().is_none(), "it has no port, so no request could wake it"),
        (service.standby, "its standby could not take over"),
        (service.backup.as_ref().is_some_and(|backup| backup.archives_wal), "it archives its WAL"),
        (!service.schedules.is_empty(), "it would miss its schedule"),
        (service.host.network, "its clients on the host's network do not pass through Orca"),
        (service.resources.gpu.is_some(), "another service could take its GPU"),
    ];
    causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
}

impl SpecValidator {
    pub(super) fn check_sleep(&mut self, service: &Service, idle_time: Duration) {
        if let Some(cause) = refusal_cause(service) {
            self.add("sleep_after", format!("this service cannot sleep: {cause}")).with_hint("remove `sleep_after`");
        } else if idle_time < IDLE_TIME_MIN || idle_time.subsec_nanos() != 0 {
            let message = "`sleep_after` must be a whole number of seconds, and at least one".to_owned();
            self.add("sleep_after", message).with_hint("for example \"30m\"; omit it to keep the service running");
        }
    }
}
