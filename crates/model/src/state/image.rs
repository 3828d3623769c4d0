//! The images that projects use, and the records of `orca push`.
//!
//! A tag on a node does not show who set it, and a pull can move it. The record of a push does both: it identifies the
//! image that an admin gave the name. It is kept while a revision runs that image.

pub mod auto_update;
pub(crate) mod registries;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::{Label, Revision};
use crate::image::access::canonical_name;
use crate::image::moved_data::PreviousImage;
use crate::image::{LocalImage, LocalSource};
use crate::postgres::version::PGDATA;
use crate::spec::Source;
use crate::state::{DeployedService, RevisionRecord, State};
use crate::time::Timestamp;

/// The minimum age at which an unused image is removed. A pushed image must be deployed within this time.
pub const UNUSED_IMAGE_AGE_MIN: Duration = Duration::from_secs(24 * 60 * 60);
/// Limits the records of pushes to about half a megabyte of the state.
pub const PUSHED_IMAGES_MAX: usize = 2_000;

/// The image that was last pushed under a name, for one project or for all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedImage {
    /// [`None`] if all projects share the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Label>,
    /// The content ID.
    pub content: String,
    pub architecture: String,
    /// By the wall clock.
    pub at: Timestamp,
}

impl State {
    /// The last push of this name that the project may use.
    pub fn pushed_image(&self, name: &str, project: &Label) -> Option<&PushedImage> {
        let pushes = self.pushed_images.get(&canonical_name(name))?;
        pushes.iter().rev().find(|pushed| pushed.project.as_ref().is_none_or(|owner| owner == project))
    }

    /// Whether a push is old enough that its image is removed, because no revision runs it.
    pub fn has_expired_pushes(&self, now: Timestamp) -> bool {
        let needed = self.needed_images();
        self.pushed_images.values().flatten().any(|pushed| pushed.is_expired(&needed, now))
    }

    /// The digests and content IDs in the revisions of a project and of its previews.
    pub fn image_digests_of(&self, project: &Label) -> SortedSet<String> {
        let services = self.services.iter().filter(|(name, _)| self.owner(&name.project) == project);
        let records = services.flat_map(|(_, deployed)| deployed.revisions.values());
        records.filter_map(RevisionRecord::image_digest).map(str::to_owned).collect()
    }
}

impl PushedImage {
    /// `needed` has the content IDs of the images that revisions run.
    pub fn is_expired(&self, needed: &SortedSet<String>, now: Timestamp) -> bool {
        !needed.contains(&self.content) && now.since(self.at) >= UNUSED_IMAGE_AGE_MIN
    }
}

impl DeployedService {
    /// The template whose replicas have last used the service's data. One whose image was never fetched has had none.
    pub fn template_of_data(&self) -> Option<Revision> {
        let template = self.settled_record()?.template;
        let record = self.revisions.get(&template)?;
        record.predecessor.filter(|_| record.digest.is_none()).or(Some(template))
    }

    /// The image of a template's predecessor, unless nothing differs that could move the data.
    pub fn previous_image(&self, template: &RevisionRecord) -> Option<Box<PreviousImage>> {
        let previous = self.revisions.get(&template.predecessor?)?;
        let Source::Image(image) = &previous.spec.source else { return None };
        let pgdata = previous.spec.env.get(PGDATA);
        let has_same_image =
            previous.spec.source == template.spec.source && previous.image_digest() == template.image_digest();
        if has_same_image && pgdata == template.spec.env.get(PGDATA) {
            return None;
        }

        Some(Box::new(PreviousImage {
            image: image.clone(),
            digest: previous.digest.clone(),
            content: previous.local_image.as_ref().map(|local| local.content.clone()),
            pgdata: pgdata.cloned(),
        }))
    }
}

impl RevisionRecord {
    /// The digest or content ID of its image, once its name is resolved.
    pub fn image_digest(&self) -> Option<&str> {
        self.digest.as_deref().or(self.local_image.as_ref().map(|local| local.content.as_str()))
    }
}

/// The running image that has replaced a node's image of this name. Without it, a deploy would return to the older image
/// whenever the node with the newer one is down.
pub fn replacement_image<'a>(state: &'a State, name: &str, image: &LocalImage) -> Option<&'a LocalSource> {
    state.services.values().find_map(|deployed| {
        let target = deployed.target_record();
        let has_name = matches!(&target.spec.source, Source::Image(source) if source == name);
        let current = target.local_image.as_ref().filter(|local| has_name && local.is_replicated)?;
        let replaced_at = first_use(deployed, &current.content)?;

        // An image that was tagged again after its replacement is the one that the user intends to deploy.
        let was_used_before = first_use(deployed, image.content.as_deref()?)? < replaced_at;
        (was_used_before && image.changed_at? < replaced_at).then_some(current)
    })
}

/// The creation time of the service's first revision that runs the local image with this content ID.
fn first_use(deployed: &DeployedService, content: &str) -> Option<Timestamp> {
    let mut records = deployed.revisions.values();
    records
        .find(|record| record.local_image.as_ref().is_some_and(|local| local.content == content))
        .map(|record| record.at)
}
