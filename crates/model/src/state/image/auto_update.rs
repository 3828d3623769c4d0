//! What a service with [`AutoUpdate`](crate::spec::AutoUpdate) remembers: the digests that its tag has had, those that
//! must not be deployed again, and its last update. All times are wall-clock times.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::{Label, Revision, ServiceName};
use crate::image::access::is_registry_name;
use crate::image::is_mutable_tag;
use crate::spec::Source;
use crate::state::DeployedService;
use crate::time::Timestamp;

/// The limit for each of a service's two lists of digests.
const DIGESTS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UpdateRecord {
    /// When the registry was last queried.
    pub checked_at: Timestamp,
    /// The image name of the service at that time.
    pub image: String,
    /// The digest that the service ran at that time.
    pub running: String,
    /// The digests that the tag has had since `running`, oldest first. The tag had the last one at the last check.
    pub newer: Vec<Discovery>,
    /// The last check allows an update, and none has been attempted since.
    pub may_start: bool,
    pub failure: Option<CheckFailure>,
    /// When the registry last reported its rate limit.
    pub limited_at: Option<Timestamp>,
    /// The digests that were rolled back, or that the service's data cannot use.
    pub rejected: Vec<String>,
    /// Why the last attempt was cancelled before it changed the service.
    pub cancellation: Option<String>,
    pub last_update: Option<StartedUpdate>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discovery {
    pub digest: String,
    /// When a check first found it. The publisher controls an image's own timestamp, so that is not used.
    pub at: Timestamp,
}

/// Consecutive checks that have failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFailure {
    pub count: u32,
    /// The error of the last one.
    pub reason: String,
}

/// An update that has created a revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedUpdate {
    pub revision: Revision,
    pub previous: Revision,
    pub digest: String,
    /// The short ID of the backup that preceded it.
    pub backup: Option<String>,
    /// As `backup`, for the other services of the update and their dependencies. From cluster version 5.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub other_backups: SortedMap<Label, String>,
    /// The code of the critical finding that the service had before, which is no consequence of the update.
    pub earlier_fault: Option<String>,
    pub started_at: Timestamp,
    pub stage: UpdateStage,
}

/// The part of one service in an [update](crate::image::command::ImageUpdate) of several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateMember {
    /// The template that the update has created.
    pub template: Revision,
    /// The revision that was settled before.
    pub previous: Option<Revision>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateStage {
    /// Its rollout, or the rollback of that, is in progress.
    RollingOut,
    /// Its rollout has succeeded, and a critical finding is still reported as its consequence.
    Watched {
        until: Timestamp,
    },
    Ended,
}

impl UpdateRecord {
    /// Whether the service still runs the image that it ran at the last check.
    pub fn describes(&self, deployed: &DeployedService) -> bool {
        deployed.followed_image() == Some((self.image.as_str(), self.running.as_str()))
    }

    /// Records the image that the service runs now, and forgets the digests that are not known to be newer.
    pub fn set_running(&mut self, image: String, running: String) {
        if self.image != image {
            self.newer.clear();
            self.failure = None;
        } else if self.running != running {
            let position = self.newer.iter().position(|known| known.digest == running);
            self.newer = position.map(|position| self.newer[position + 1..].to_vec()).unwrap_or_default();
        }

        self.image = image;
        self.running = running;
    }

    /// Records the digest that the tag has now, and returns whether it is new. If the tag has returned to an earlier
    /// digest, the publisher has withdrawn the later ones.
    pub fn discover(&mut self, digest: &str, at: Timestamp) -> bool {
        if let Some(position) = self.newer.iter().position(|known| known.digest == digest) {
            self.newer.truncate(position + 1);
            return false;
        }

        self.cancellation = None;
        if digest == self.running {
            self.newer.clear();
            return false;
        }

        // The oldest ones are kept, or no digest of a frequently changing tag would reach the minimum age.
        self.newer.truncate(DIGESTS_MAX - 1);
        self.newer.push(Discovery { digest: digest.to_owned(), at });
        true
    }

    pub fn is_rejected(&self, digest: &str) -> bool {
        self.rejected.iter().any(|rejected| rejected == digest)
    }

    pub fn reject(&mut self, digest: String) {
        self.rejected.retain(|rejected| *rejected != digest);
        if self.rejected.len() == DIGESTS_MAX {
            self.rejected.remove(0);
        }
        self.rejected.push(digest);
    }
}

impl StartedUpdate {
    /// The end of a message about this update. A rollback does not undo a migration of the data, but the backup does.
    pub fn backup_advice(&self, service: &ServiceName) -> String {
        let backups = self.backup.iter().map(|id| (&service.service, id)).chain(&self.other_backups);
        let commands: Vec<String> = backups
            .map(|(label, id)| format!("orca backup restore {}/{label} --snapshot {id}", service.project))
            .collect();
        if commands.is_empty() {
            return String::new();
        }
        format!("; to restore its data from before the update: {}", commands.join(" && "))
    }

    /// The end of the update's note and event, such as " after backup 1a2b3c4d of db".
    pub fn describe_backups(&self) -> String {
        let others = self.other_backups.iter().map(|(label, id)| format!("backup {id} of {label}"));
        let backups: Vec<String> = self.backup.iter().map(|id| format!("backup {id}")).chain(others).collect();
        if backups.is_empty() { String::new() } else { format!(" after {}", backups.join(", ")) }
    }
}

impl DeployedService {
    /// The name and the digest of its image, if that came from a tag in a registry.
    pub fn followed_image(&self) -> Option<(&str, &str)> {
        let target = self.target_record();
        let Source::Image(name) = &target.spec.source else { return None };
        let digest = target.digest.as_deref()?;
        (is_mutable_tag(name) && is_registry_name(name) && !target.has_local_image()).then_some((name.as_str(), digest))
    }

    pub fn last_update(&self) -> Option<&StartedUpdate> {
        self.updates.as_ref()?.last_update.as_ref()
    }

    /// The update whose image the target has, unless a later deploy has replaced the replicas after it ended.
    pub fn target_update(&self) -> Option<&StartedUpdate> {
        let update =
            self.last_update().filter(|update| self.target_record().digest.as_ref() == Some(&update.digest))?;
        (update.stage == UpdateStage::RollingOut || update.revision == self.template()).then_some(update)
    }

    /// Before a rollback to the revision `restored`, excludes the target's digest from automatic updates.
    pub fn reject_target_image(&mut self, restored: Revision) {
        let Some(restored) = self.revisions.get(&restored) else { return };
        let Some((_, digest)) = self.followed_image() else { return };

        let is_replaced = restored.spec.source == self.spec().source && restored.digest.as_deref() != Some(digest);
        if is_replaced && (restored.spec.auto_update.is_some() || self.spec().auto_update.is_some()) {
            let digest = digest.to_owned();
            self.updates.get_or_insert_default().reject(digest);
        }
    }
}
