//! Removes the images that Orca added and no longer needs. Only Orca's own tags are removed, and never by force: the
//! engine deletes an image with its last tag. Any other image only loses the tags of this cluster. These tags are
//! called markers: they record how Orca obtained or uses an image.

use bollard::models::ImageSummary;
use bollard::query_parameters::{CreateImageOptionsBuilder, ListContainersOptionsBuilder, RemoveImageOptions};
use bytes::Bytes;
use futures_util::StreamExt as _;
use orca_model::collections::SortedSet;
use orca_model::image::access::MARKER_PREFIX;
use orca_model::report::replica::Cause;
use orca_wire::message::image::{Cleanup, NodeCleanup, RemovedImage};

use super::access::owner_in;
use super::{Images, Marker, changed_at, name_digest};
use crate::clock::now;
use crate::docker::reference::Reference;
use crate::docker::{cause_message, error};

/// A tar archive without files.
static EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

/// The cleanup action for an unused image that has tags of this cluster.
#[derive(Debug, PartialEq, Eq)]
enum Removal {
    /// The image is deleted. The markers are removed after the names, so that an interrupted removal is found again.
    Image { names: Vec<String>, markers: Vec<String> },
    /// The image stays. `has_name` means that it has a tag other than these markers.
    Markers { markers: Vec<String>, has_name: bool },
}

impl Images<'_> {
    pub async fn clean_up(self, cleanup: &Cleanup) -> NodeCleanup {
        let mut report = NodeCleanup::default();
        if let Err(cause) = self.remove_unused(cleanup, &mut report).await {
            report.errors.push(cause_message(&cause));
        }
        report
    }

    async fn remove_unused(self, cleanup: &Cleanup, report: &mut NodeCleanup) -> Result<(), Cause> {
        let client = self.docker.client()?;
        let options = ListContainersOptionsBuilder::default().all(true).build();
        let containers = client.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))?;
        // Keep the images of all containers, and those that the request lists. An entry of that list may be a name,
        // which `plan_removal` compares by its digest, so each entry is added in both forms.
        let mut keep: SortedSet<String> = containers.into_iter().filter_map(|container| container.image_id).collect();
        keep.extend(cleanup.keep.iter().flat_map(|kept| [kept.clone(), name_digest(kept)]));

        for image in self.list_images().await? {
            let Some(removal) = plan_removal(&image, &self.docker.config().cluster, &keep) else { continue };
            let Some(inspected) = self.docker.api().inspect_image(&image.id).await? else { continue };
            if changed_at(&inspected).is_some_and(|changed| now().since(changed) < cleanup.age_min) {
                continue;
            }

            let result = match &removal {
                _ if cleanup.dry_run => Ok(()),
                Removal::Image { names, markers } => self.untag(&[names.clone(), markers.clone()].concat()).await,
                Removal::Markers { markers, has_name: true } => self.untag(markers).await,
                Removal::Markers { markers, has_name: false } => self.untag_and_keep(markers).await,
            };
            match (result, removal) {
                (Ok(()), Removal::Image { names, .. }) => {
                    let bytes = u64::try_from(image.size).unwrap_or_default();
                    report.removed.push(RemovedImage { id: image.id, names, bytes });
                }
                (Ok(()), Removal::Markers { .. }) => {}
                (Err(cause), _) => report.errors.push(format!("cannot remove {}: {}", image.id, cause_message(&cause))),
            }
        }
        Ok(())
    }

    /// Removes an image's last tags without deleting it. The engine would delete the image with its last tag, so each
    /// tag is first moved to a new, empty image, which is imported from an archive without files.
    async fn untag_and_keep(self, tags: &[String]) -> Result<(), Cause> {
        let client = self.docker.client()?;
        for tag in tags {
            let Reference { name, tag: version, .. } = Reference::parse(tag);
            let options =
                CreateImageOptionsBuilder::default().from_src("-").repo(name).tag(version.unwrap_or_default());
            let archive = bollard::body_full(Bytes::from_static(&EMPTY_ARCHIVE));
            let mut lines = Box::pin(client.create_image(Some(options.build()), Some(archive), None));
            while let Some(line) = lines.next().await {
                line.map_err(|error| self.docker.cause(error))?;
            }
        }
        self.untag(tags).await
    }

    pub(super) async fn untag(self, references: &[String]) -> Result<(), Cause> {
        let client = self.docker.client()?;
        for reference in references {
            match client.remove_image(reference, None::<RemoveImageOptions>, None).await {
                Ok(_) => {}
                // A reference by digest may already be gone, because it is removed with its repository's last tag.
                Err(error) if error::status(&error) == Some(404) => {}
                Err(error) => return Err(self.docker.cause(error)),
            }
        }
        Ok(())
    }
}

/// [`None`] for an image that is needed or has no tag of this cluster. `keep` has IDs, digests, content IDs and the
/// digests of names.
fn plan_removal(image: &ImageSummary, cluster: &str, keep: &SortedSet<String>) -> Option<Removal> {
    // Split the references into this cluster's markers, names such as `web:1`, and pinned ones such as `web@sha256:…`.
    let (markers, mut names): (Vec<String>, Vec<String>) =
        image.repo_tags.iter().cloned().partition(|tag| is_marker(tag, cluster));

    // The containerd store lists a reference by digest among the tags, and not always among the digests.
    let pinned = names
        .iter()
        .chain(&image.repo_digests)
        .filter(|reference| reference.contains('@') && !reference.starts_with(MARKER_PREFIX));
    let pinned: SortedSet<String> = pinned.cloned().collect();
    names.retain(|name| !name.contains('@'));

    let name_digests: SortedSet<String> = names.iter().map(|name| name_digest(name)).collect();
    let is_needed = keep.contains(&image.id)
        || !keep.is_disjoint(&name_digests)
        || !keep.is_disjoint(&marked_digests(image, cluster, Marker::Content))
        || !keep.is_disjoint(&marked_digests(image, cluster, Marker::Used))
        || pinned.iter().any(|reference| reference.split_once('@').is_some_and(|(_, digest)| keep.contains(digest)));
    if markers.is_empty() || is_needed {
        return None;
    }

    let is_pulled = !marked_digests(image, cluster, Marker::Pulled).is_empty();
    // Of two builds with the same content, only the later one has the `Content` marker, so a build is recognized by its
    // `Name` marker. An image with `Used` was on the node before Orca named it.
    let is_built = !marked_digests(image, cluster, Marker::Name).is_empty()
        && marked_digests(image, cluster, Marker::Used).is_empty();
    let is_owned = markers.iter().any(|tag| owner_in(tag, cluster).is_some());
    let is_added_by_orca =
        is_pulled || is_built || is_owned || !marked_digests(image, cluster, Marker::Content).is_empty();

    // A name without a `Name` marker was set by an operator, or is a tag of another cluster. The image then stays.
    let has_only_orca_names = name_digests.is_subset(&marked_digests(image, cluster, Marker::Name));
    if !is_added_by_orca || !has_only_orca_names {
        // An image that stays keeps its owners.
        let markers: Vec<String> = markers.into_iter().filter(|tag| owner_in(tag, cluster).is_none()).collect();
        return (!markers.is_empty()).then_some(Removal::Markers { markers, has_name: !names.is_empty() });
    }

    // The references by digest that a pull has added are removed with the names.
    if is_pulled {
        names.extend(pinned);
    }
    Some(Removal::Image { names, markers })
}

/// The digests in the image's tags of this kind.
fn marked_digests(image: &ImageSummary, cluster: &str, marker: Marker) -> SortedSet<String> {
    image.repo_tags.iter().filter_map(|tag| marker.digest_in(cluster, tag)).collect()
}

fn is_marker(tag: &str, cluster: &str) -> bool {
    let kinds = [Marker::Content, Marker::Used, Marker::Pulled, Marker::Name, Marker::Copy, Marker::Shared];
    kinds.iter().any(|marker| marker.digest_in(cluster, tag).is_some()) || owner_in(tag, cluster).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(tags: &[String], names: &[&str]) -> ImageSummary {
        ImageSummary {
            id: "sha256:1".to_owned(),
            repo_tags: tags.iter().cloned().chain(names.iter().map(|name| (*name).to_owned())).collect(),
            repo_digests: vec!["web@sha256:2".to_owned()],
            ..ImageSummary::default()
        }
    }

    #[test]
    fn the_record_of_an_owner_is_removed_only_with_its_image() {
        let owner = vec![super::super::access::owner_tag("one", &"shop".parse().unwrap(), "sha256:1")];
        assert_eq!(plan_removal(&image(&owner, &["mine:1"]), "one", &SortedSet::new()), None);

        let expected = Removal::Image { names: Vec::new(), markers: owner.clone() };
        assert_eq!(plan_removal(&image(&owner, &[]), "one", &SortedSet::new()), Some(expected));
    }

    #[test]
    fn only_unneeded_images_that_orca_added_are_removed() {
        let marker = |marker: Marker, digest: &str| marker.reference("one", digest);
        let markers = vec![marker(Marker::Pulled, "sha256:1"), marker(Marker::Name, &name_digest("docker.io/web:1"))];
        let pulled = image(&markers, &["web:1"]);
        let keep_none = SortedSet::new();

        // A pulled image is removed, unless its ID, its registry digest or its name is to be kept.
        let names = vec!["web:1".to_owned(), "web@sha256:2".to_owned()];
        assert_eq!(plan_removal(&pulled, "one", &keep_none), Some(Removal::Image { names, markers: markers.clone() }));
        for kept in ["sha256:1".to_owned(), "sha256:2".to_owned(), name_digest("web:1")] {
            assert_eq!(plan_removal(&pulled, "one", &[kept].into()), None);
        }

        // An image without a marker of this cluster is left alone.
        assert_eq!(plan_removal(&pulled, "another", &keep_none), None);
        assert_eq!(plan_removal(&image(&[], &[]), "one", &keep_none), None);

        // With an operator's name or another cluster's marker, the image only loses this cluster's markers.
        for foreign in ["mine:1".to_owned(), Marker::Pulled.reference("another", "sha256:1")] {
            let expected = Removal::Markers { markers: markers.clone(), has_name: true };
            assert_eq!(plan_removal(&image(&markers, &["web:1", foreign.as_str()]), "one", &keep_none), Some(expected));
        }

        // Of the images with the content ID `sha256:3`, a copied one is removed, but one that Orca only used stays.
        let copied = vec![marker(Marker::Content, "sha256:3")];
        let used = vec![marker(Marker::Used, "sha256:3")];
        for (markers, expected) in [
            (copied.clone(), Removal::Image { names: Vec::new(), markers: copied }),
            (used.clone(), Removal::Markers { markers: used, has_name: false }),
        ] {
            assert_eq!(plan_removal(&image(&markers, &[]), "one", &["sha256:3".to_owned()].into()), None);
            assert_eq!(plan_removal(&image(&markers, &[]), "one", &keep_none), Some(expected));
        }
    }
}
