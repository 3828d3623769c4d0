//! The local images that backups include: those of the revisions that run, and of the one that a rollback returns to.

use crate::backup::BackupFailure;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Revision, ServiceName};
use crate::spec::Source;
use crate::state::{DeployedService, State};
use crate::version::ClusterVersion;

/// A local image that belongs in the backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackedUpImage {
    /// The content ID.
    pub content: String,
    pub name: String,
    pub services: SortedSet<ServiceName>,
    /// Whether a target revision has it. Otherwise only a rollback needs it.
    pub is_current: bool,
}

impl State {
    /// The images of one service, or of all, by content ID.
    pub fn backed_up_images(&self, only: Option<&ServiceName>) -> SortedMap<String, BackedUpImage> {
        let mut images = SortedMap::new();
        let is_disabled = self.settings.backup.as_ref().is_some_and(|settings| settings.skips_images);
        if self.version.is_replay_before(ClusterVersion::V3) || is_disabled {
            return images;
        }

        let selected = self.services.iter().filter(|(name, _)| only.is_none_or(|only| only == *name));
        for (service, deployed) in selected {
            if deployed.removal.is_some() || deployed.spec().has_backups_disabled() {
                continue;
            }

            for revision in self.revisions_in_use(service, deployed) {
                let Some(record) = deployed.revisions.get(&revision) else { continue };
                let Some(local) = &record.local_image else { continue };
                let Source::Image(name) = &record.spec.source else { continue };

                let image = images.entry(local.content.clone()).or_insert_with(|| BackedUpImage {
                    content: local.content.clone(),
                    name: name.clone(),
                    services: SortedSet::new(),
                    is_current: false,
                });
                image.services.insert(service.clone());
                image.is_current |= revision == deployed.target;
            }
        }
        images
    }

    /// The failures of the last backups of the images that are still needed.
    pub fn image_backup_failures(&self) -> Vec<&BackupFailure> {
        let records = self.backups.images.iter();
        let mut failures: Vec<_> =
            records.filter_map(|(content, record)| Some((content, record.failure.as_ref()?))).collect();
        if !failures.is_empty() {
            let needed = self.backed_up_images(None);
            failures.retain(|(content, _)| needed.contains_key(*content));
        }
        failures.into_iter().map(|(_, failure)| failure).collect()
    }

    /// The revisions that have replicas or may get some: the target, the settled one and the target of a rollback.
    pub(crate) fn revisions_in_use(&self, name: &ServiceName, deployed: &DeployedService) -> SortedSet<Revision> {
        let placed = self.placements_of(name).map(|(_, placement)| placement.revision);
        placed.chain([deployed.target]).chain(deployed.settled).chain(deployed.previous_revision()).collect()
    }
}
