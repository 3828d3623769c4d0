//! Chooses one image when several nodes have images of the same name, and records the replication of images that no
//! registry has.

use serde::{Deserialize, Serialize};

use super::{LocalImage, LocalSource};
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, Revision, ServiceName};
use crate::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageCommand {
    /// Restarts the service with a pull. If the pull fails, the service uses the image `local`.
    Redeploy {
        service: ServiceName,
        local: LocalSource,
    },
    /// The result of copying the image with this content ID to a second node.
    Replicated {
        service: ServiceName,
        content: String,
        error: Option<String>,
    },
    /// Restarts the service with the image `local`, without a pull.
    RedeployPinned {
        service: ServiceName,
        local: LocalSource,
    },
    /// Records `orca push` of the image with this content ID.
    RecordPush {
        name: String,
        project: Option<Label>,
        content: String,
        architecture: String,
    },
    /// Removes the records of the pushes that have expired.
    ExpirePushes,
    AutoUpdate {
        service: ServiceName,
        step: AutoUpdateStep,
    },
    /// From cluster version 5.
    Update(Box<ImageUpdate>),
}

/// Gives services of one project the image that their common image name has now. If one of their rollouts fails, all
/// return to their previous image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImageUpdate {
    pub project: Label,
    /// Each service, with those of the others whose rollout or run it waits for.
    pub services: SortedMap<Label, SortedSet<Label>>,
    /// Without it, the first replica or job pulls the name, and its digest applies to all services.
    pub image: Option<ResolvedImage>,
    pub automatic: Option<AutomaticUpdate>,
}

/// The preparation of an automatic update, which may have begun hours before its command.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AutomaticUpdate {
    /// The target of each service at that time. If one has changed, the command has no effect.
    pub from: SortedMap<Label, Revision>,
    /// The short ID of the backup of each service with data.
    pub backups: SortedMap<Label, String>,
    /// The code of the critical finding that a service already has.
    pub earlier_faults: SortedMap<Label, String>,
}

impl ImageUpdate {
    pub fn service_names(&self) -> impl Iterator<Item = ServiceName> {
        self.services.keys().map(|label| ServiceName::new(self.project.clone(), label.clone()))
    }
}

/// The progress of a service's [automatic updates](crate::state::image::auto_update). The times are wall-clock times.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AutoUpdateStep {
    /// The registry has this digest for the image name.
    Found { image: String, digest: String, at: Timestamp },
    /// The registry could not be queried.
    CheckFailed { image: String, reason: String, at: Timestamp },
    /// The update does not start. With `is_final`, its digest is not tried again.
    Cancel { digest: String, reason: String, is_final: bool, at: Timestamp },
    /// An [`ImageUpdate`] of one service, in the logs of cluster version 4.
    Start { from: Revision, digest: String, backup: Option<String>, earlier_fault: Option<String> },
    /// The rollout has ended. If it has succeeded, the service is watched until this time.
    Finish { watch_until: Timestamp },
    /// Ends the watch of the update that created this revision, and reports the cause of a critical finding.
    EndWatch { revision: Revision, finding: Option<String> },
}

/// The image that a name refers to in a deploy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResolvedImage {
    Local(LocalSource),
    /// A registry digest.
    Registry(String),
    /// A local image that no pull may replace.
    Pinned(LocalSource),
    /// The image that the service, or else its project, runs under this name. Without one, the name is pulled.
    Current,
}

/// The image that was built, pulled or tagged last, of those that nodes have under one name.
pub fn newest<'a>(copies: &[&'a LocalImage]) -> Option<&'a LocalImage> {
    copies.iter().copied().max_by_key(|image| image.changed_at)
}

/// The image that all nodes must use for a name. [`None`] if the first replica can resolve the name, because all copies
/// are one image from a registry.
pub fn resolve(copies: &[&LocalImage]) -> Option<ResolvedImage> {
    let newest = newest(copies)?;
    if let Some(digest) = newest.digests.first() {
        return copies.iter().any(|copy| !copy.has_digest(digest)).then(|| ResolvedImage::Registry(digest.clone()));
    }
    Some(ResolvedImage::Local(LocalSource {
        content: newest.content.clone()?,
        architecture: newest.architecture.clone()?,
        is_replicated: copies.iter().filter(|copy| copy.content == newest.content).count() > 1,
        copy_error: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, content: &str, digest: Option<&str>, at: u64) -> LocalImage {
        LocalImage {
            id: id.to_owned(),
            digests: digest.into_iter().map(str::to_owned).collect(),
            content: Some(content.to_owned()),
            architecture: Some("amd64".to_owned()),
            changed_at: Some(Timestamp(at)),
            ..LocalImage::default()
        }
    }

    #[test]
    fn the_newest_local_image_is_chosen_and_its_copies_are_counted_by_content() {
        let old = image("1", "old", None, 1);
        let new = image("2", "new", None, 3);
        let copy = image("3", "new", None, 2);

        for (copies, is_replicated) in [(vec![&new, &old], false), (vec![&old, &new, &copy], true)] {
            let expected = LocalSource {
                content: "new".to_owned(),
                architecture: "amd64".to_owned(),
                is_replicated,
                copy_error: None,
            };
            assert_eq!(resolve(&copies), Some(ResolvedImage::Local(expected)));
        }
    }

    #[test]
    fn a_registry_image_is_resolved_in_advance_only_if_nodes_disagree() {
        let old = image("1", "a", Some("old"), 1);
        let new = image("2", "b", Some("new"), 2);

        assert_eq!(resolve(&[&new, &image("3", "c", Some("new"), 1)]), None);
        assert_eq!(resolve(&[&new, &old]), Some(ResolvedImage::Registry("new".to_owned())));
    }
}
