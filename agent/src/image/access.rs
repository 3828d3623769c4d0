//! Records and checks the [projects that may use an image](orca_model::image::access).
//!
//! The records are tags of the image itself, so they hold for each of its names and are removed with it. An image that
//! Orca added is restricted until it is recorded as shared, so an interruption never exposes a private image.
//!
//! A *shared* image may be used by all projects, and a *restricted* one only by its owners. An image that an operator
//! added or named outside Orca is shared, unless it has a recorded owner.
//!
//! Orca's own tags are called [markers](Marker). An [`ImageUser`] is the project that wants to use an image. An *engine
//! reference* is a name that no registry can resolve, such as an image ID or a prefix of one.

use std::time::Duration;

use bollard::auth::DockerCredentials;
use bollard::models::ImageInspect;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::Container;
use orca_model::id::Label;
use orca_model::image::access::{ImageUser, MARKER_PREFIX, canonical_name, is_engine_reference, is_registry_name};
use orca_model::image::build::{image_name_component, is_built_image, project_of_built_image};
use orca_model::image::registry::RegistryLogin;
use orca_model::image::{ImageAccess, LocalImage, is_rate_limit};
use orca_model::report::replica::Cause;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_transfer::image::content_id;
use orca_wire::message::build::Job;
use orca_wire::message::image::{ImageOwner, PUBLIC_CHECK_TIMEOUT};
use tokio::time::timeout;

use super::login::PullLogin;
use super::{Images, Marker, name_digest};
use crate::docker::error;
use crate::docker::reference::Reference;

/// How long a registry may take to confirm credentials. A slow response would be taken for a denial.
const LOGIN_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

impl Images<'_> {
    /// Whether a registry serves this name without credentials.
    pub async fn is_public(self, name: &str) -> bool {
        self.is_served(name, None, PUBLIC_CHECK_TIMEOUT).await
    }

    /// Whether a registry serves this name to a project with this login. [`None`] if it does not tell.
    pub async fn is_served_to(
        self,
        name: &str,
        login: Option<&RegistryLogin>,
        passwords: &SortedMap<SecretName, OpaqueBytes>,
    ) -> Option<bool> {
        let credentials = PullLogin::of_grant(login, passwords, name).await.to_engine_credentials();
        self.query_registry(name, credentials, PUBLIC_CHECK_TIMEOUT).await
    }

    /// Whether a build may use the image that this name refers to on the node, if there is one.
    pub async fn may_build_from(self, name: &str, user: &ImageUser, job: &Job) -> Result<bool, Cause> {
        let name = canonical_name(name);
        let reference = Reference::parse(&name);
        let Some(image) = self.docker.api().inspect_image(&reference.to_normalized_string()).await? else {
            // A name without a local image is allowed. An ID is refused even if it does not exist, or a caller could
            // guess the IDs of other projects' images digit by digit.
            return Ok(!is_engine_reference(&name));
        };
        if self.may_use(&image, user) {
            return Ok(true);
        }

        // The project has no recorded access, so the registry decides. That needs a registry name and a digest.
        if is_engine_reference(&name) {
            return Ok(false);
        }
        let Some(digest) = reference.digest_of(&image) else { return Ok(false) };
        let pinned = reference.to_string_with_digest(&digest);
        // The node may have a public image without a record that it is shared.
        if self.is_public(&pinned).await {
            return self.share(&image).await.map(|()| true);
        }

        let credentials = PullLogin::of_build(job, &name).await.to_engine_credentials();
        Ok(credentials.is_some() && self.is_served(&pinned, credentials, LOGIN_CHECK_TIMEOUT).await)
    }

    /// Whether the node has an image that may belong to another project than this one.
    pub async fn has_foreign_images(self, user: &ImageUser) -> Result<bool, Cause> {
        let cluster = &self.docker.config().cluster;
        for summary in self.list_images().await? {
            let image = LocalImage { access: access_of(&summary.repo_tags, cluster), ..LocalImage::default() };
            if !user.may_use(&image) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the container may run this image. If the container has a digest or a content ID, access was checked when
    /// its revision resolved that value.
    pub(crate) fn may_run(self, container: &Container, image: &ImageInspect) -> bool {
        let is_resolved = container.digest.is_some() || container.content.is_some();
        is_resolved || container.image_user.as_deref().is_none_or(|user| self.may_use(image, user))
    }

    /// Records that a project has pulled the image `requested`. `is_unconfirmed` means that the engine may have
    /// completed the pull from its cache, without the registry's authorization.
    pub(crate) async fn record_pull(
        self,
        container: &Container,
        requested: &str,
        login: &PullLogin,
        is_unconfirmed: bool,
    ) -> Result<(), Cause> {
        let Some(user) = container.image_user.as_deref() else { return Ok(()) };
        let Some(image) = self.docker.api().inspect_image(requested).await? else { return Ok(()) };
        let is_recorded = match self.access(&image) {
            ImageAccess::Shared => true,
            // An anonymous pull is never skipped, because it may show that the image has become public.
            ImageAccess::Restricted(owners) => {
                login.has_credentials() && owners.contains(&image_name_component(&user.project))
            }
        };
        if is_recorded {
            return Ok(());
        }

        // An anonymous pull that the registry has authorized proves that the image is public.
        let is_proven_public = !login.has_credentials() && !is_unconfirmed;
        if is_proven_public || self.is_public(requested).await {
            return self.share(&image).await;
        }
        if is_unconfirmed && !self.is_served(requested, login.to_engine_credentials(), LOGIN_CHECK_TIMEOUT).await {
            return Err(login.explain(Cause::ImageDenied { image: container.image.clone(), login: None }));
        }
        self.add_owner(&image, &user.project).await
    }

    /// Records the owner of a built image, unless the build has only reproduced a shared one.
    pub async fn record_build(self, name: &str, project: &Label) -> Result<(), Cause> {
        match self.docker.api().inspect_image(name).await? {
            Some(image) if !self.access(&image).is_shared() => self.add_owner(&image, project).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Records the owner of an image that was pushed to this node. A push for one project ends the image's sharing.
    pub(super) async fn record_push(self, image: &ImageInspect, owner: &ImageOwner) -> Result<(), Cause> {
        match owner {
            ImageOwner::AllProjects => self.share(image).await,
            ImageOwner::Project(project) => {
                self.add_owner(image, project).await?;
                let id = image.id.as_deref().unwrap_or_default();
                self.untag(&[Marker::Shared.reference(&self.docker.config().cluster, id)]).await
            }
        }
    }

    pub(super) fn access(self, image: &ImageInspect) -> ImageAccess {
        access_of(image.repo_tags.as_deref().unwrap_or_default(), &self.docker.config().cluster)
    }

    fn may_use(self, image: &ImageInspect, user: &ImageUser) -> bool {
        let references = image.repo_digests.iter().flatten();
        let digests = references.filter_map(|reference| Some(reference.split_once('@')?.1.to_owned())).collect();
        let id = image.id.clone().unwrap_or_default();
        let access = self.access(image);
        user.may_use(&LocalImage { id, digests, content: content_id(image), access, ..LocalImage::default() })
    }

    /// Whether a registry confirms within `limit` that it serves this name to these credentials.
    async fn is_served(self, name: &str, credentials: Option<DockerCredentials>, limit: Duration) -> bool {
        self.query_registry(name, credentials, limit).await == Some(true)
    }

    /// Whether a registry serves this name to these credentials. [`None`] if it is too slow, or limits requests.
    async fn query_registry(self, name: &str, credentials: Option<DockerCredentials>, limit: Duration) -> Option<bool> {
        if !is_registry_name(name) {
            return Some(false);
        }

        let client = self.docker.client().ok()?;
        let name = Reference::parse(name).to_normalized_string();
        match timeout(limit, client.inspect_registry_image(&name, credentials)).await.ok()? {
            Ok(_) => Some(true),
            Err(error) if is_rate_limit(&error::message(&error)) => None,
            Err(_) => Some(false),
        }
    }

    /// Records the image as shared, and removes the records of its owners.
    async fn share(self, image: &ImageInspect) -> Result<(), Cause> {
        self.mark(image, Marker::Shared, image.id.as_deref().unwrap_or_default()).await?;

        let tags = image.repo_tags.iter().flatten();
        let owner_tags: Vec<String> =
            tags.filter(|tag| owner_in(tag, &self.docker.config().cluster).is_some()).cloned().collect();
        self.untag(&owner_tags).await
    }

    async fn add_owner(self, image: &ImageInspect, project: &Label) -> Result<(), Cause> {
        let id = image.id.as_deref().unwrap_or_default();
        self.tag(image, &owner_tag(&self.docker.config().cluster, project, id)).await
    }
}

/// The tag that records an owner of the image with this ID.
pub(super) fn owner_tag(cluster: &str, project: &Label, id: &str) -> String {
    let repository = Marker::Owner.repository(cluster);
    format!("{repository}.{}:{}", image_name_component(project), id.trim_start_matches("sha256:"))
}

/// The project in a tag that records an owner.
pub(super) fn owner_in<'a>(tag: &'a str, cluster: &str) -> Option<&'a str> {
    let rest = tag.strip_prefix(&Marker::Owner.repository(cluster))?.strip_prefix('.')?;
    rest.split_once(':').map(|(project, _)| project)
}

/// The access to an image with these tags.
fn access_of(tags: &[String], cluster: &str) -> ImageAccess {
    if has_marker(tags, cluster, Marker::Shared) {
        return ImageAccess::Shared;
    }

    let mut owners: SortedSet<String> =
        tags.iter().filter_map(|tag| owner_in(tag, cluster)).map(str::to_owned).collect();
    if owners.is_empty() && has_operator_name(tags, cluster) {
        return ImageAccess::Shared;
    }

    // The name of a built image contains its project, which owns the image even without a marker.
    owners.extend(tags.iter().filter_map(|tag| project_of_built_image(tag)).map(str::to_owned));
    let is_added_by_orca = has_marker(tags, cluster, Marker::Pulled) || has_marker(tags, cluster, Marker::Content);
    if owners.is_empty() && !is_added_by_orca { ImageAccess::Shared } else { ImageAccess::Restricted(owners) }
}

/// Whether the image has a name that neither a pull nor a build of Orca has set.
fn has_operator_name(tags: &[String], cluster: &str) -> bool {
    let mut names = tags.iter().filter(|tag| {
        let is_orca_tag = tag.starts_with(MARKER_PREFIX) || is_built_image(tag);
        // The tags may include `web@sha256:…`, and `<none>:<none>` for an image without tags.
        let is_digest_or_placeholder = tag.contains(['@', '<']);
        !is_orca_tag && !is_digest_or_placeholder
    });
    names.any(|name| !is_pulled_as(name, tags, cluster))
}

/// Whether a pull of Orca gave the image with these tags this name. An operator may add other names to a pulled image.
pub(super) fn is_pulled_as(name: &str, tags: &[String], cluster: &str) -> bool {
    has_marker(tags, cluster, Marker::Pulled) && tags.contains(&Marker::Name.reference(cluster, &name_digest(name)))
}

fn has_marker(tags: &[String], cluster: &str, marker: Marker) -> bool {
    tags.iter().any(|tag| marker.digest_in(cluster, tag).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restricted(owners: &[&str]) -> ImageAccess {
        ImageAccess::Restricted(owners.iter().map(|owner| (*owner).to_owned()).collect())
    }

    #[test]
    fn a_name_that_an_operator_gave_a_pulled_image_does_not_count_as_pulled() {
        let tags = [Marker::Pulled.reference("one", "sha256:1"), Marker::Name.reference("one", &name_digest("web:1"))];
        assert!(is_pulled_as("docker.io/library/web:1", &tags, "one"));
        assert!(!is_pulled_as("web:stable", &tags, "one"));
    }

    #[test]
    fn an_image_that_orca_added_is_restricted_until_it_is_shared() {
        let pulled = Marker::Pulled.reference("one", "sha256:1");
        let content = Marker::Content.reference("one", "sha256:2");
        let shared = Marker::Shared.reference("one", "sha256:1");
        let named = Marker::Name.reference("one", &name_digest("web:1"));
        let owner = owner_tag("one", &Label::new("shop").unwrap(), "sha256:1");
        let built = "build.orca.invalid/blog/web:1";

        // `web:1` is the name that the `named` marker refers to. `mine:1` and `alias:1` are names from an operator.
        let cases: [(&[&str], ImageAccess); 10] = [
            (&[], ImageAccess::Shared),
            (&["web:1", &named, &content], ImageAccess::Shared),
            (&["web:1", &named, &pulled, &shared], ImageAccess::Shared),
            (&["web:1", &named, &pulled, "mine:1"], ImageAccess::Shared),
            (&[built, &content, "mine:1"], ImageAccess::Shared),
            (&["web:1", &named, &pulled], restricted(&[])),
            (&[&content], restricted(&[])),
            (&[built], restricted(&["blog"])),
            (&["web:1", &named, &pulled, &owner, "alias:1"], restricted(&["shop"])),
            (&[built, &owner], restricted(&["blog", "shop"])),
        ];
        for (tags, expected) in cases {
            let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
            assert_eq!(access_of(&tags, "one"), expected, "{tags:?}");
        }

        // The cluster `another` ignores the markers of the cluster `one`.
        assert_eq!(access_of(&[owner], "another"), ImageAccess::Shared);
    }
}
