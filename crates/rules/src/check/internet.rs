//! Validation of `internet = false`, which nodes enforce by the container's address in its project's network.

use orca_model::spec::Service;

use super::SpecValidator;

impl SpecValidator {
    pub(super) fn check_internet(&mut self, service: &Service) {
        if !service.container.is_internet_blocked {
            return;
        }

        if service.host.network {
            self.add("internet", "`internet = false` cannot be enforced on the host's network")
                .with_hint("remove `network` or `internet`")
                .related_to(&["network"]);
        }

        if !service.expose.is_empty() {
            self.add("internet", "a service with `internet = false` cannot respond to the clients of an exposed port")
                .with_hint("remove `expose` or `internet`; a `domain` and `orca proxy` work without internet access")
                .related_to(&["expose"]);
        }
    }
}
