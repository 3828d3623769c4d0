//! The host name of a replica with data. Some programs, such as RabbitMQ, store their data under the host name, and
//! Docker gives each container another one.
//!
//! The name is derived from the service's name, unless the cluster has recorded that the data was written under another.
//! That happens if the container is older than cluster version 4, or if its data was found only after it had started.

use crate::id::{LABEL_LENGTH_MAX, ServiceName};
use crate::spec::Service;
use crate::state::State;

impl State {
    /// The host name that Orca assigns to a replica with this specification, if any.
    pub fn host_name(&self, service: &ServiceName, spec: &Service) -> Option<String> {
        let has_other_name = spec.container.hostname.is_some() || spec.host.network;
        let is_single_replica = spec.replicas_max() <= 1 && spec.job.is_none() && !spec.is_module();
        if has_other_name || !is_single_replica {
            return None;
        }

        // A recorded name also applies while the service has no data, because a restore may bring the data back.
        let recorded = &self.volume_history.host_names;
        if let Some(name) = recorded.get(service) {
            return Some(name.to_string());
        }

        let has_data = spec.writes_named_volume()
            || self.detected_volumes(service, spec).any(|(_, record)| record.kind.is_exclusive(spec));
        if !has_data {
            return None;
        }

        // A preview may have a copy of the original's data.
        let preview = self.previews.get(&service.project);
        let original = preview.map(|preview| ServiceName::new(preview.from.clone(), service.service.clone()));
        match original.and_then(|original| recorded.get(&original)) {
            Some(name) => Some(name.to_string()),
            None => Some(derived_host_name(service)),
        }
    }

    /// Forgets the host names of removed services whose data cannot return: those of previews, and those of projects
    /// that have neither volumes nor backups of deleted volumes.
    pub fn prune_host_names(&mut self) {
        let mut host_names = std::mem::take(&mut self.volume_history.host_names);
        host_names.retain(|service, _| {
            let mut volumes = self.volumes.keys().chain(self.volume_history.deleted.keys());
            self.services.contains_key(service)
                || !self.previews.contains_key(&service.project)
                    && volumes.any(|volume| volume.project == service.project)
        });
        self.volume_history.host_names = host_names;
    }
}

/// Data is stored under this name, so the derivation must never change. The prefix keeps the service's own name out of
/// `/etc/hosts` and Docker's DNS, where it would hide the service's virtual address.
fn derived_host_name(service: &ServiceName) -> String {
    let mut name = format!("orca-{}", service.service.hyphenated());
    name.truncate(LABEL_LENGTH_MAX);
    name.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_name_is_a_valid_host_name() {
        let derived = |service: &str| derived_host_name(&format!("shop/{service}").parse().unwrap());
        assert_eq!(derived("my_db"), "orca-my-db");

        let stem = "a".repeat(57);
        assert_eq!(derived(&format!("{stem}-store")), format!("orca-{stem}"));
    }
}
