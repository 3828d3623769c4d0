//! The node's work for images. It [pulls](pull) them with the project's [login], [builds](build) them, and
//! [transfers](transfer) those without a registry to other nodes. It records which projects have [access] to an image,
//! asks a registry for the [digest] of a tag, and [removes](cleanup) the images that Orca added and no longer needs. The
//! leader requests most of this through [`rpc`].
//!
//! This file finds images by their [content ID](content_id), and records which ones Orca added to the engine.
//!
//! A *content ID* is a hash of an image's layers and configuration. It identifies an image that has no registry, such
//! as one that was built or pushed. The *containerd store* and the *classic store* are Docker's two image stores.
//!
//! An image cannot be labelled without changing it, so Orca records facts about it in *markers*: tags such as
//! `orca.invalid/cCLUSTER/pulled:DIGEST`. A tag also keeps the containerd store from deleting an image whose name moves
//! to another one.

mod access;
pub mod build;
mod cleanup;
mod digest;
mod disk_reserve;
mod inspect;
mod login;
mod pull;
mod registry_error;
pub(crate) mod rpc;
mod size;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ImageInspect, ImageSummary};
use bollard::query_parameters::{ListImagesOptions, TagImageOptionsBuilder};
use futures_util::future::join_all;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::image::access::{MARKER_PREFIX, is_engine_reference, is_registry_name};
use orca_model::image::{ImageDataPaths, LocalImage, is_mutable_tag, is_rate_limit};
use orca_model::postgres::version::PostgresServer;
use orca_model::report::replica::Cause;
use orca_model::time::Timestamp;
use orca_transfer::image::{content_id, layers, sha256};
use tokio::time::timeout;

use self::access::is_pulled_as;
use crate::docker::reference::{Reference, short_image_name};
use crate::docker::state::{ImageIdentity, ImagesState};
use crate::docker::{Docker, Error, error, timestamp};

/// Up to this many images are inspected concurrently. For more names, all images are listed first.
const CONCURRENT_INSPECTIONS: usize = 8;
/// How many of the newest images are searched for a content ID or for shared layers.
const SEARCHED_IMAGES_MAX: usize = 200;
/// How long a registry may take to confirm a digest. A deploy waits for this.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The operations on images and the build cache; see [`Docker::images`].
#[derive(Debug, Clone, Copy)]
pub struct Images<'a> {
    docker: &'a Docker,
    state: &'a ImagesState,
}

/// The kinds of tags that Orca adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Marker {
    /// An image that Orca received or built. The tag is its content ID.
    Content,
    /// An image that Orca uses by its content ID, but did not add. The tag is that ID. A registry may still have it.
    Used,
    /// An image that Orca pulled. The tag is its ID.
    Pulled,
    /// Orca gave the image a name. The tag is the SHA-256 of that name, so it moves when Orca moves the name.
    Name,
    /// An image that Orca copied from another node, because its registry had deleted it. A copy has no registry digest,
    /// so the tag is the SHA-256 of its name with that digest.
    Copy,
    /// An image that all projects may use. The tag is its ID.
    Shared,
    /// An image that belongs to a project, whose name follows in the repository. The tag is its ID.
    Owner,
}

impl Docker {
    pub fn images(&self) -> Images<'_> {
        Images { docker: self, state: &self.features().images }
    }
}

impl Marker {
    /// The part of this marker's tags before the colon, such as `orca.invalid/cCLUSTER/pulled`.
    fn repository(self, cluster: &str) -> String {
        let cluster: String = cluster.chars().filter(char::is_ascii_alphanumeric).collect();
        let kind = match self {
            Marker::Content => "content",
            Marker::Used => "used",
            Marker::Pulled => "pulled",
            Marker::Name => "name",
            Marker::Copy => "copy",
            Marker::Shared => "shared",
            Marker::Owner => "owner",
        };
        format!("{MARKER_PREFIX}c{}/{kind}", cluster.to_ascii_lowercase())
    }

    fn reference(self, cluster: &str, digest: &str) -> String {
        format!("{}:{}", self.repository(cluster), digest.trim_start_matches("sha256:"))
    }

    /// The digest in a tag of this kind.
    fn digest_in(self, cluster: &str, tag: &str) -> Option<String> {
        Some(format!("sha256:{}", tag.strip_prefix(&self.repository(cluster))?.strip_prefix(':')?))
    }
}

impl Images<'_> {
    /// Resolves these names to local images, omitting names that match none.
    pub async fn find_by_name(self, names: &SortedSet<String>) -> Result<SortedMap<String, LocalImage>, Error> {
        let mut names: Vec<&String> = names.iter().collect();
        // With many names, one listing avoids the inspection of the tags that do not exist. Digests and IDs cannot be
        // looked up among the tags, so they are always inspected.
        if names.len() > CONCURRENT_INSPECTIONS {
            let local_images = self.list_images().await?;
            let tags: SortedSet<&str> =
                local_images.iter().flat_map(|image| &image.repo_tags).map(|tag| short_image_name(tag)).collect();
            names.retain(|name| {
                let is_digest_or_id = !is_mutable_tag(name) || is_engine_reference(name);
                is_digest_or_id || tags.contains(short_image_name(&Reference::parse(name).to_normalized_string()))
            });
        }

        let mut found = Vec::new();
        for name in names {
            if let Some(image) = self.docker.api().inspect_image(&Reference::parse(name).to_normalized_string()).await?
            {
                found.push((name.clone(), image));
            }
        }

        Ok(join_all(found.into_iter().map(|(name, image)| self.describe(name, image))).await.into_iter().collect())
    }

    /// `None` if the node does not have the image.
    pub(crate) async fn data_paths(self, image: &str) -> Result<Option<ImageDataPaths>, Cause> {
        Ok(self.docker.api().inspect_image(image).await?.as_ref().and_then(data_paths))
    }

    async fn describe(self, name: String, image: ImageInspect) -> (String, LocalImage) {
        let digests = self.registry_digests(&image, &Reference::parse(&name)).await;
        let has_unknown_origin = digests.is_none();
        let digests = digests.unwrap_or_default();
        let id = image.id.clone().unwrap_or_default();
        let architecture = image.architecture.clone().filter(|architecture| !architecture.is_empty());
        let content = content_id(&image);
        let data_paths = data_paths(&image);
        let changed_at = changed_at(&image);
        let access = self.access(&image);
        let is_pulled =
            is_pulled_as(&name, image.repo_tags.as_deref().unwrap_or_default(), &self.docker.config().cluster);
        let image = LocalImage {
            id,
            digests,
            content,
            architecture,
            changed_at,
            data_paths,
            access,
            is_pulled,
            has_unknown_origin,
        };
        (name, image)
    }

    /// The digests under which the registry of `reference` has this image. Empty if the image was built or loaded, and
    /// [`None`] if its origin is unknown.
    async fn registry_digests(self, image: &ImageInspect, reference: &Reference<'_>) -> Option<Vec<String>> {
        let repo_digests = image.repo_digests.as_deref().unwrap_or_default();
        let digests: Vec<String> = reference.matching_digests(repo_digests).map(str::to_owned).collect();
        let id = image.id.clone().unwrap_or_default();
        // The containerd store lists the ID as a registry digest of every name, also for an image that it built. Such
        // a digest counts only if the image really came from the registry.
        if !digests.contains(&id) {
            return Some(digests);
        }

        let pinned = reference.to_string_with_digest(&id);
        match is_recorded_from_registry(image, &pinned) {
            Some(true) => Some(digests),
            Some(false) => Some(Vec::new()),
            None => self.is_confirmed_anonymously(image, &pinned).await.then_some(digests),
        }
    }

    /// Whether a registry confirms `pinned`, the image's name with its digest. The opposite proves nothing, because the
    /// registry may be slow or need a login.
    async fn is_confirmed_anonymously(self, image: &ImageInspect, pinned: &str) -> bool {
        // Deploys of an image that is in use as a local one do not wait for a registry. A redeploy still asks.
        if self.has_marker(image, Marker::Content) || self.has_marker(image, Marker::Used) {
            return false;
        }

        let Ok(client) = self.docker.client() else { return false };
        let Ok(response) = timeout(REGISTRY_TIMEOUT, client.inspect_registry_image(pinned, None)).await else {
            return false;
        };
        match response {
            Ok(_) => true,
            // A registry that limits requests may well have the image. If the image counted as local, a redeploy would
            // fall back to it after a refused pull.
            Err(error) => is_rate_limit(&error::message(&error)),
        }
    }

    fn has_marker(self, image: &ImageInspect, marker: Marker) -> bool {
        image.repo_tags.iter().flatten().any(|tag| marker.digest_in(&self.docker.config().cluster, tag).is_some())
    }

    async fn list_images(self) -> Result<Vec<ImageSummary>, Cause> {
        self.docker.client()?.list_images(None::<ListImagesOptions>).await.map_err(|error| self.docker.cause(error))
    }

    /// The identities of the newest [`SEARCHED_IMAGES_MAX`] images. Only those that are not cached are inspected.
    async fn newest_images(self) -> Result<Vec<Arc<ImageIdentity>>, Cause> {
        let mut summaries = self.list_images().await?;
        summaries.stable_sort_by_key(|image| std::cmp::Reverse(image.created));
        summaries.truncate(SEARCHED_IMAGES_MAX);

        // Work on a copy, so that the lock is not held during the inspections. Drop the images that are no longer
        // listed.
        let cache = &self.state.identities;
        let mut identities = cache.lock().clone();
        identities.retain(|id, _| summaries.iter().any(|image| image.id == *id));

        let mut uncached = summaries;
        uncached.retain(|image| !identities.contains_key(&image.id));
        for batch in uncached.chunks(CONCURRENT_INSPECTIONS) {
            let inspections: Vec<_> = batch.iter().map(|image| self.docker.api().inspect_image(&image.id)).collect();
            // An image that cannot be inspected is of no use, and must not hide the others.
            for inspection in join_all(inspections).await {
                let Ok(Some(image)) = inspection else { continue };
                let Some(id) = image.id.clone() else { continue };
                let Some(content) = content_id(&image) else { continue };
                identities.insert(id.clone(), Arc::new(ImageIdentity { id, content, layers: layers(&image).to_vec() }));
            }
        }

        let images = identities.values().cloned().collect();
        *cache.lock() = identities;
        Ok(images)
    }

    /// Finds an image by its content ID. The cheapest lookup comes first: the markers, then the image called `name`,
    /// and then the newest images. An image that had no marker gets one for the next lookup.
    async fn find_content(self, content: &str, name: Option<&str>) -> Result<Option<ImageInspect>, Cause> {
        let has_content = |image: &ImageInspect| content_id(image).as_deref() == Some(content);
        for marker in [Marker::Content, Marker::Used] {
            let reference = marker.reference(&self.docker.config().cluster, content);
            if let Some(image) = self.docker.api().inspect_image(&reference).await?.filter(has_content) {
                return Ok(Some(image));
            }
        }

        let mut found = match name {
            Some(name) => self.docker.api().inspect_image(name).await?.filter(has_content),
            None => None,
        };
        if found.is_none() {
            let identity = self.newest_images().await?.into_iter().find(|image| image.content == content);
            if let Some(identity) = identity {
                found = self.docker.api().inspect_image(&identity.id).await?.filter(has_content);
            }
        }

        if let Some(image) = &found {
            self.mark(image, Marker::Used, content).await?;
        }
        Ok(found)
    }

    /// The name of a copy of an image that its registry has deleted.
    fn copy_name(self, name: &str, digest: &str) -> String {
        let pinned = Reference::parse(name).to_string_with_digest(digest);
        Marker::Copy.reference(&self.docker.config().cluster, &sha256(&pinned))
    }

    /// Records that Orca built the image of this name, so that a cleanup removes it when no revision needs it.
    pub async fn mark_built(self, name: &str) -> Result<(), Cause> {
        let Some(image) = self.docker.api().inspect_image(name).await? else { return Ok(()) };
        let Some(content) = content_id(&image) else { return Ok(()) };
        self.mark(&image, Marker::Content, &content).await?;
        self.mark(&image, Marker::Name, &name_digest(name)).await
    }

    /// Records that Orca pulled this image, and that it set the name, if there is one.
    async fn mark_pulled(self, image: &ImageInspect, name: Option<&str>) -> Result<(), Cause> {
        self.mark(image, Marker::Pulled, image.id.as_deref().unwrap_or_default()).await?;
        match name {
            Some(name) => self.mark(image, Marker::Name, &name_digest(name)).await,
            None => Ok(()),
        }
    }

    /// Whether only another cluster on this engine has recorded the pull. Its cleanup would remove the image.
    fn is_pulled_by_other_cluster(self, image: &ImageInspect) -> bool {
        is_pulled(image) && !self.has_marker(image, Marker::Pulled)
    }

    async fn mark(self, image: &ImageInspect, marker: Marker, digest: &str) -> Result<(), Cause> {
        self.tag(image, &marker.reference(&self.docker.config().cluster, digest)).await
    }

    async fn tag(self, image: &ImageInspect, name: &str) -> Result<(), Cause> {
        let reference = Reference::parse(name);
        let options =
            TagImageOptionsBuilder::default().repo(reference.name).tag(reference.tag.unwrap_or("latest")).build();
        let id = image.id.as_deref().unwrap_or_default();
        self.docker.client()?.tag_image(id, Some(options)).await.map_err(|error| self.docker.cause(error))
    }
}

/// Whether the image came from the registry of `name`, according to its markers and to the origin that the engine
/// reports from API version 1.53 on. [`None`] if neither tells.
fn is_recorded_from_registry(image: &ImageInspect, name: &str) -> Option<bool> {
    if is_pulled(image) {
        return Some(true);
    }
    if !is_registry_name(name) {
        return Some(false);
    }

    let identity = image.identity.as_ref()?;
    let repository = short_image_name(Reference::parse(name).name);
    let mut sources = identity.pull.iter().flatten().filter_map(|pull| pull.repository.as_deref());
    if sources.any(|source| short_image_name(source) == repository) {
        return Some(true);
    }
    identity.build.as_ref().is_some_and(|builds| !builds.is_empty()).then_some(false)
}

/// Whether any cluster on this engine pulled the image.
fn is_pulled(image: &ImageInspect) -> bool {
    image.repo_tags.iter().flatten().any(|tag| tag.starts_with(MARKER_PREFIX) && tag.contains("/pulled:"))
}

/// The paths at which the image expects to store data: its `VOLUME`s, and PostgreSQL's `PGDATA`.
fn data_paths(image: &ImageInspect) -> Option<ImageDataPaths> {
    let config = image.config.as_ref()?;
    let volumes = config.volumes.iter().flatten().map(|path| path.trim_end_matches('/').to_owned());
    let pgdata = config.env.iter().flatten().find_map(|variable| variable.strip_prefix("PGDATA="));
    let postgres_version = config.env.as_deref().and_then(PostgresServer::of_variables).map(|server| server.version);

    Some(ImageDataPaths { volumes: volumes.collect(), pgdata: pgdata.map(str::to_owned), postgres_version })
}

/// When the image was created or last tagged, whichever is later.
fn changed_at(image: &ImageInspect) -> Option<Timestamp> {
    let tagged = image.metadata.as_ref().and_then(|metadata| metadata.last_tag_time.as_deref());
    [image.created.as_deref(), tagged].into_iter().flatten().filter_map(timestamp).max()
}

/// The digest in the [`Marker::Name`] of an image name. It is the same for `web:1` and `docker.io/library/web:1`.
fn name_digest(name: &str) -> String {
    sha256(short_image_name(&Reference::parse(name).to_normalized_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The image has the marker of one that has been deployed as a local image.
    fn is_from_registry(name: &str, identity: &Value) -> Option<bool> {
        let response = json!({ "Id": "sha256:1", "RepoTags": [name, "orca.invalid/c1/used:2"], "Identity": identity });
        let image: ImageInspect = serde_json::from_slice(response.to_string().as_bytes()).unwrap();
        is_recorded_from_registry(&image, name)
    }

    #[test]
    fn the_origin_is_known_only_if_the_engine_reports_it() {
        let pulled =
            json!({ "Pull": [{ "Repository": "docker.io/acme/app" }, { "Repository": "docker.io/library/redis" }] });
        assert_eq!(is_from_registry("acme/app:latest", &pulled), Some(true));
        assert_eq!(is_from_registry("redis@sha256:1", &pulled), Some(true));
        assert_eq!(is_from_registry("ghcr.io/acme/app:latest", &pulled), None);
        assert_eq!(is_from_registry("acme/app:latest", &json!({ "Build": [{ "Ref": "a" }] })), Some(false));
        assert_eq!(is_from_registry("acme/app:latest", &Value::Null), None);
    }
}
