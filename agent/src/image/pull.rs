//! Pulls images. A local copy is used unless the desired state requires a registry check. Once a digest is known, it
//! determines the image that runs.
//!
//! An image without a registry, such as one that Orca built, is identified by a *content ID* instead and is never
//! pulled. A *foreign* image is one on this node that the container's project may not use. A *marker* is a tag with
//! which a cluster records that it pulled an image, so that its cleanup may remove the image later.
//!
//! Docker has two image stores, the *classic store* and the *containerd store*, whose messages differ.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bollard::models::ImageInspect;
use bollard::query_parameters::CreateImageOptionsBuilder;
use futures_util::StreamExt as _;
use orca_cluster::reconciler::ActionResult;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::id::ServiceName;
use orca_model::image::access::{foreign_image_message, is_registry_name};
use orca_model::image::{is_mutable_tag, is_rate_limit};
use orca_model::report::reason::RefusalReason;
use orca_model::report::replica::{Cause, PullProgress, PullSummary};
use orca_model::spec::container::PullPolicy;
use tokio::time::timeout;
use tracing::warn;

use super::Images;
use super::disk_reserve::Reserve;
use super::login::PullLogin;
use super::registry_error::restore_code;
use crate::docker::container::secrets::UnsealSecret;
use crate::docker::reference::Reference;
use crate::docker::spec::container_spec;
use crate::docker::{cause_message, error};
use orca_transfer::image::content_id;

/// The longest a pull may go without progress, regardless of its total duration. Unpacking a large layer on a slow disk
/// reports none for a while; a registry that accepts the connection but never responds reports none at all.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

impl Images<'_> {
    /// Ensures that the desired state's image is on this node. `progress` receives updates during a pull.
    pub async fn fetch(
        self,
        desired: &DesiredReplica,
        unseal: UnsealSecret<'_>,
        mut progress: impl FnMut(PullProgress) + Send,
    ) -> ActionResult {
        self.try_fetch(desired, unseal, &mut progress).await.unwrap_or_else(ActionResult::Failed)
    }

    /// Looks for a local image, pulls one if there is none or the registry must be checked, and reports the result.
    async fn try_fetch(
        self,
        desired: &DesiredReplica,
        unseal: UnsealSecret<'_>,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<ActionResult, Cause> {
        let container = container_spec(desired)?;
        let reference = Reference::parse(&container.image);
        let requested = requested_name(container, &reference);
        // `orca redeploy` sets `container.pull` to look for a newer image. There is none for a digest, which is
        // immutable, or for an image without a registry.
        let must_check_registry = container.pull && container.digest.is_none() && is_registry_name(&container.image);

        let mut found = self.find_local_image(container, &requested).await?;
        let is_foreign = found.as_ref().is_some_and(|image| !self.may_run(container, image));
        if is_foreign {
            // A foreign image counts as absent, so the registry decides whether this project gets it.
            found = None;
            if !may_be_pulled(container) {
                let message = foreign_image_message(&container.image);
                return Err(Cause::Refused { reason: format!("{message}; build, push or pull it for this project") });
            }
        }

        if must_check_registry && let Some(digest) = running_digest(container) {
            // A failed pull is judged by the image that the service runs. That image is looked up by its digest,
            // because another project may have moved the tag.
            let running = Container { digest: Some(digest.to_owned()), ..container.clone() };
            found = self.find_local_image(&running, &reference.to_string_with_digest(digest)).await?;
        }

        // `pulled` is set after a successful pull. `fallback` is the reason why a failed one left the local image in
        // use.
        let mut pulled = None;
        let mut fallback = None;
        if found.is_none() || must_check_registry {
            self.check_can_pull(container, &reference, must_check_registry).await?;

            let before_pull = self.docker.api().inspect_image(&requested).await?;
            let login = PullLogin::resolve(desired, container, unseal).await?;
            let pull = Box::pin(self.pull(container, &reference, &login, progress));
            // A lack of disk space fails at once, without a fallback to the local image.
            let pull_result = self.keep_disk_reserve(Reserve::Minimal, None, pull).await?;
            match pull_result {
                Ok(summary) => {
                    pulled = Some(summary);
                    found = self.docker.api().inspect_image(&requested).await?;

                    // Only an image that this pull has added is marked, so a cleanup never removes one of an operator.
                    if let Some(image) = &found
                        && before_pull.is_none_or(|before_pull| before_pull.id != image.id)
                    {
                        self.mark_for_cleanup(container, &reference, image).await;
                    }

                    // The engine may complete a pull by digest from its cache, which proves no access to a foreign
                    // image.
                    let is_unconfirmed = is_foreign && reference.digest.is_some();
                    Box::pin(self.record_pull(container, &requested, &login, is_unconfirmed)).await?;
                }
                // An image that was built or loaded needs no registry. Any other one may be out of date.
                Err(cause) if must_check_registry => {
                    let Some(image) = &found else { return Err(cause) };
                    let has_own_credentials = container.registry.is_some();
                    let is_local_only = !has_own_credentials
                        && (container.content.is_some()
                            || self.registry_digests(image, &reference).await.unwrap_or_default().is_empty());
                    if !is_local_only {
                        return Err(without_retry(cause, &desired.service));
                    }
                    if !matches!(
                        cause,
                        Cause::PullFailed { .. } | Cause::ImageMissing { .. } | Cause::ImageDenied { .. }
                    ) {
                        return Err(cause);
                    }
                    fallback = Some(fallback_reason(cause));
                }
                Err(cause) => return Err(self.explain_missing_image(cause, container, &reference).await),
            }
        }

        let Some(image) = found else { return Err(image_missing(container.image.clone())) };
        self.check_architecture(container, &image).await?;

        // Without a marker of this cluster, the cleanup of another cluster on this engine would remove the image.
        if container.content.is_none()
            && self.is_pulled_by_other_cluster(&image)
            && let Err(cause) = self.mark_pulled(&image, None).await
        {
            warn!(image = container.image, error = cause_message(&cause), "cannot tag an image to keep it");
        }

        let id = image.id.clone().unwrap_or_default();
        let digest = reported_digest(container, &reference, &image);
        Ok(match fallback {
            None => ActionResult::Fetched { image: id, digest: Some(digest), pulled },
            Some(reason) => ActionResult::UsedCachedImage { image: id, digest: Some(digest), reason },
        })
    }

    /// Fails if no pull can provide the container's image.
    async fn check_can_pull(
        self,
        container: &Container,
        reference: &Reference<'_>,
        must_check_registry: bool,
    ) -> Result<(), Cause> {
        // An image with a content ID has no registry, so it must be copied from another node.
        if container.content.is_some() && !must_check_registry {
            return Err(image_missing(container.image.clone()));
        }
        if container.options.pull_policy == PullPolicy::Never {
            return Err(image_missing(container.image.clone()));
        }
        if !is_registry_name(&container.image) {
            let cause = image_missing(container.image.clone());
            return Err(self.explain_missing_image(cause, container, reference).await);
        }
        Ok(())
    }

    /// Adds the markers to an image that a pull has added. A failure is only logged, because the image is still usable.
    async fn mark_for_cleanup(self, container: &Container, reference: &Reference<'_>, image: &ImageInspect) {
        // A pull by digest sets no name.
        let is_pulled_by_tag = container.digest.is_none() && reference.digest.is_none();
        let name = is_pulled_by_tag.then(|| requested_name(container, reference));
        if let Err(cause) = self.mark_pulled(image, name.as_deref()).await {
            warn!(image = container.image, error = cause_message(&cause), "cannot tag an image for cleanup");
        }
    }

    /// The content ID of the container's image, if it has no registry and must be copied from another node.
    pub async fn missing_content(self, container: &Container) -> Result<Option<String>, Cause> {
        let Some(content) = &container.content else { return Ok(None) };
        let found = self.find_content(content, Some(&container.image)).await?;
        Ok(found.is_none().then(|| content.clone()))
    }

    /// The ID of a container's image, if it is on this node.
    pub(crate) async fn local_id(self, container: &Container) -> Result<Option<String>, Cause> {
        let reference = Reference::parse(&container.image);
        let requested = requested_name(container, &reference);
        let found = self.find_local_image(container, &requested).await?;
        Ok(found.filter(|image| self.may_run(container, image)).and_then(|image| image.id))
    }

    /// Replaces `cause` with [`Cause::ImageGone`] if the container has a digest that no registry can provide: either
    /// the image is reported as missing, or the image with that name was built on this node.
    async fn explain_missing_image(self, cause: Cause, container: &Container, reference: &Reference<'_>) -> Cause {
        let Some(digest) = &container.digest else { return cause };
        let image_gone = || Cause::ImageGone { image: container.image.clone(), digest: digest.clone() };
        match &cause {
            Cause::ImageMissing { .. } => image_gone(),
            Cause::PullFailed { .. } if is_mutable_tag(&container.image) => {
                let by_name = self.docker.api().inspect_image(&reference.to_normalized_string()).await.ok().flatten();
                let is_built_here = by_name.is_some_and(|image| image.repo_digests.unwrap_or_default().is_empty());
                if is_built_here { image_gone() } else { cause }
            }
            _ => cause,
        }
    }

    /// Finds the local image by its content ID or the requested name. The container's digest is also tried as an image
    /// ID, because a stored state can have the ID as the digest of an image without a registry.
    async fn find_local_image(self, container: &Container, requested: &str) -> Result<Option<ImageInspect>, Cause> {
        if let Some(content) = &container.content {
            return self.find_content(content, Some(&container.image)).await;
        }

        let client = self.docker.client()?;
        let copy = container.digest.as_ref().map(|digest| self.copy_name(&container.image, digest));
        for name in std::iter::once(requested).chain(container.digest.as_deref()).chain(copy.as_deref()) {
            match self.docker.api().request_image(&client, name).await {
                Ok(image) => return Ok(Some(image)),
                Err(error) if error::status(&error) == Some(404) => {}
                Err(error) if error::status(&error) == Some(400) => {
                    let reason =
                        format!("`{}` is not a valid image reference: {}", container.image, error::message(&error));
                    return Err(Cause::Refused { reason });
                }
                Err(error) => return Err(self.docker.cause(error)),
            }
        }
        Ok(None)
    }

    async fn pull(
        self,
        container: &Container,
        reference: &Reference<'_>,
        login: &PullLogin,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<PullSummary, Cause> {
        let credentials = login.to_engine_credentials();

        // Without a tag, the engine would pull all tags.
        let tag = container.digest.as_deref().or(reference.digest).or(reference.tag).unwrap_or("latest");
        let options = CreateImageOptionsBuilder::default().from_image(reference.name).tag(tag).build();

        let started = Instant::now();
        let mut layers = Layers::default();
        let client = self.docker.client()?;
        let mut stream = std::pin::pin!(client.create_image(Some(options), None, credentials));
        loop {
            let next = match timeout(PROGRESS_TIMEOUT, stream.next()).await {
                Ok(next) => next,
                // The engine limits concurrent layer downloads across all images, so this pull may be waiting for
                // another.
                Err(_elapsed) if layers.are_waiting() && self.any_pull_progressed_within(PROGRESS_TIMEOUT) => continue,
                Err(_elapsed) => return Err(pull_timed_out(container)),
            };
            let update = match next {
                None => break,
                Some(Ok(update)) => update,
                // The engine does not start its response until the registry responds.
                Some(Err(bollard::errors::Error::RequestTimeoutError)) => return Err(pull_timed_out(container)),
                Some(Err(error)) => return Err(self.explain_pull_error(error, container, login)),
            };
            *self.state.last_pull_progress.lock() = tokio::time::Instant::now();

            let Some(layer) = update.id else { continue };
            let Some(status) = update.status else { continue };
            let detail = update.progress_detail.unwrap_or_default();
            if layers.record_status(layer, &status, byte_count(detail.current), byte_count(detail.total)) {
                progress(layers.total_progress());
            }
        }

        let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(PullSummary { bytes: layers.total_progress().bytes, millis })
    }

    fn any_pull_progressed_within(self, duration: Duration) -> bool {
        self.state.last_pull_progress.lock().elapsed() < duration
    }

    /// Maps an error of the engine's client to a cause, and adds the login's problem if it explains the failure.
    fn explain_pull_error(self, error: bollard::errors::Error, container: &Container, login: &PullLogin) -> Cause {
        let image = container.image.clone();
        let status = error::status(&error);
        match self.docker.cause(error) {
            Cause::Refused { reason } => {
                login.explain(pull_cause(image, restore_code(reason, status), login.is_configured()))
            }
            other => other,
        }
    }

    async fn check_architecture(self, container: &Container, image: &ImageInspect) -> Result<(), Cause> {
        let version = self.docker.client()?.version().await.map_err(|error| self.docker.cause(error))?;
        match (&image.architecture, &version.arch) {
            (Some(has), Some(needs)) if !has.is_empty() && has != needs => {
                Err(Cause::WrongArchitecture { image: container.image.clone(), has: has.clone(), needs: needs.clone() })
            }
            _ => Ok(()),
        }
    }
}

/// The pull progress of each layer of an image, by the layer's ID.
#[derive(Debug, Default)]
struct Layers(HashMap<String, Layer>);

#[derive(Debug, Default)]
struct Layer {
    /// The bytes downloaded so far.
    bytes: u64,
    /// The layer's size, which is unknown until its download starts.
    total: Option<u64>,
}

impl Layers {
    /// Records a layer's status update. Returns true if it may indicate progress.
    fn record_status(&mut self, id: String, status: &str, current: Option<u64>, total: Option<u64>) -> bool {
        match status {
            // The engine downloads a few layers at a time, and reports a layer's size only when its download starts.
            "Pulling fs layer" => {
                self.0.entry(id).or_default();
            }
            "Downloading" => {
                let layer = self.0.entry(id).or_default();
                layer.bytes = layer.bytes.max(current.unwrap_or_default());
                layer.total = total.filter(|total| *total > 0).or(layer.total);
            }
            // These may be the only updates for a small layer.
            "Verifying Checksum" | "Download complete" | "Extracting" | "Pull complete" => {
                let layer = self.0.entry(id).or_default();
                layer.bytes = layer.total.unwrap_or(layer.bytes);
                layer.total = Some(layer.bytes);
            }
            _ => return false,
        }
        true
    }

    /// Whether any layer has not started downloading.
    fn are_waiting(&self) -> bool {
        self.0.values().any(|layer| layer.total.is_none())
    }

    fn total_progress(&self) -> PullProgress {
        let bytes = self.0.values().map(|layer| layer.bytes).sum();
        PullProgress::transfer(bytes, self.0.values().map(|layer| layer.total).sum())
    }
}

/// Maps the engine's message for a failed pull to a cause.
fn pull_cause(image: String, reason: String, had_credentials: bool) -> Cause {
    // The classic store passes on the registry's error code, and the containerd store its message or the HTTP status.
    let lower = reason.to_lowercase();

    if let Some(rest) = reason.split("no matching manifest for ").nth(1) {
        let needs = rest.split(' ').next().unwrap_or_default().trim_start_matches("linux/").to_owned();
        return Cause::WrongArchitecture { image, has: "other architectures".to_owned(), needs };
    }
    if is_rate_limit(&reason) {
        return Cause::PullFailed { image, reason, present: false };
    }

    // A registry does not reveal to anonymous clients whether an image exists, so their denial counts as a missing
    // image. It remains a denial if the client had credentials, or if the registry explicitly asks for some.
    let asks_for_credentials = lower.contains("no basic auth credentials");
    if lower.contains("pull access denied") && !asks_for_credentials && !had_credentials {
        return image_missing(image);
    }

    let denial_phrases = [
        "unauthorized",
        "denied",
        "no basic auth credentials",
        "authentication required",
        "403 forbidden",
        "authorization failed",
        "incorrect username or password",
    ];
    // This error comes from the node's own system, and not from the registry.
    let is_connection_denied = lower.contains("connect: permission denied");
    if contains_any(&lower, &denial_phrases) && !is_connection_denied {
        return Cause::ImageDenied { image, login: None };
    }

    if contains_any(&lower, &["manifest unknown", "name unknown", "repository name not known"])
        || (reason.starts_with("manifest for") && lower.contains("not found"))
        || (lower.contains("failed to resolve reference") && lower.ends_with(": not found"))
    {
        return image_missing(image);
    }

    Cause::PullFailed { image, reason, present: false }
}

fn pull_timed_out(container: &Container) -> Cause {
    let seconds = PROGRESS_TIMEOUT.as_secs();
    let reason = format!("the registry sent no data for {seconds} s; check that the node can reach it");
    Cause::PullFailed { image: container.image.clone(), reason, present: false }
}

fn image_missing(image: String) -> Cause {
    Cause::ImageMissing { image, present: false }
}

/// Whether the container's image has a registry, and its pull policy allows a pull.
fn may_be_pulled(container: &Container) -> bool {
    is_registry_name(&container.image) && container.options.pull_policy != PullPolicy::Never
}

/// The digest of the registry image that the service ran before this container's revision.
fn running_digest(container: &Container) -> Option<&str> {
    if container.content.is_some() {
        return None;
    }

    let user = container.image_user.as_deref()?;
    user.digests.first().map(String::as_str)
}

/// The reference to look up: by digest if the container has one, and otherwise by tag.
fn requested_name(container: &Container, reference: &Reference<'_>) -> String {
    container
        .digest
        .as_ref()
        .map_or_else(|| reference.to_normalized_string(), |digest| reference.to_string_with_digest(digest))
}

/// The digest to report for a fetched image. In order of preference, it is the container's digest, its content ID if
/// the image still has that content, the registry's digest, or the image's ID.
fn reported_digest(container: &Container, reference: &Reference<'_>, image: &ImageInspect) -> String {
    let content = container.content.clone().filter(|content| content_id(image).as_ref() == Some(content));
    let digest = container.digest.clone().or(content).or_else(|| reference.digest_of(image));
    digest.unwrap_or_else(|| image.id.clone().unwrap_or_default())
}

/// Makes a failed check for a newer image final, so that its caller gets the result at once. The old replicas serve.
fn without_retry(cause: Cause, service: &ServiceName) -> Cause {
    let Cause::PullFailed { image, reason, .. } = &cause else { return cause };
    if cause.is_final() {
        return cause;
    }

    let message = format!("{service} cannot check {image} for a newer image: {reason}");
    let hint = "repeat the command when the registry responds; `orca restart` keeps the current image".to_owned();
    Cause::Refused { reason: RefusalReason::service(&message, hint).to_string() }
}

/// The reason to report when the local image is kept after a failed pull.
fn fallback_reason(cause: Cause) -> String {
    match cause {
        Cause::PullFailed { reason, .. } => reason,
        _ => "it was not found in any registry".to_owned(),
    }
}

fn byte_count(count: Option<i64>) -> Option<u64> {
    u64::try_from(count?).ok()
}

fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a status update, and returns the downloaded and total bytes of the image.
    fn update(
        layers: &mut Layers,
        id: &str,
        status: &str,
        current: Option<u64>,
        total: Option<u64>,
    ) -> (u64, Option<u64>) {
        layers.record_status(id.to_owned(), status, current, total);
        let PullProgress { bytes, total, .. } = layers.total_progress();
        (bytes, total)
    }

    #[track_caller]
    fn check(reason: &str, had_credentials: bool, expected: fn(String) -> Cause) {
        assert_eq!(
            pull_cause("i".to_owned(), reason.to_owned(), had_credentials),
            expected("i".to_owned()),
            "{reason}"
        );
    }

    #[test]
    fn the_size_of_an_image_is_known_when_that_of_each_layer_is() {
        let mut layers = Layers::default();
        update(&mut layers, "a", "Pulling fs layer", None, None);
        update(&mut layers, "c", "Already exists", None, None);
        assert_eq!(update(&mut layers, "b", "Pulling fs layer", None, None), (0, None));
        assert_eq!(update(&mut layers, "a", "Downloading", Some(10), Some(100)), (10, None));
        assert_eq!(update(&mut layers, "b", "Downloading", Some(1), Some(50)), (11, Some(150)));
        assert_eq!(update(&mut layers, "a", "Download complete", None, None), (101, Some(150)));
        // The containerd store does not report the progress of an extraction in bytes, so the 3 is ignored.
        assert_eq!(update(&mut layers, "a", "Extracting", Some(3), None), (101, Some(150)));
        // A small layer whose size was never reported counts as empty.
        assert_eq!(update(&mut layers, "d", "Download complete", None, None), (101, Some(150)));
        assert_eq!(update(&mut layers, "b", "Pull complete", None, None), (150, Some(150)));
    }

    #[test]
    fn a_rejected_pull_falls_back_only_to_an_image_without_a_registry() {
        let cause = |reason: &str| pull_cause("i".to_owned(), reason.to_owned(), true);
        // These build the messages of Docker 28 with the containerd store. The image is named `timeout` to check that
        // this word does not make a rejection look like an unreachable registry.
        let containerd = |text: &str| format!("failed to resolve reference \"r/timeout:1\": {text}");
        let status = |status: &str| containerd(&format!("unexpected status from HEAD request to http://r: {status}"));
        let anonymous = containerd(
            "pull access denied, repository does not exist or may require authorization: authorization failed: \
             no basic auth credentials",
        );
        assert_eq!(
            pull_cause("i".to_owned(), anonymous, false),
            Cause::ImageDenied { image: "i".to_owned(), login: None }
        );
        assert_eq!(cause(&containerd("r/timeout:1: not found")), image_missing("i".to_owned()));

        for rejected in [
            "unauthorized".to_owned(),
            "toomanyrequests: You have reached your pull rate limit.".to_owned(),
            "error parsing HTTP 429 response body: unexpected end of JSON input".to_owned(),
            status("401 Unauthorized"),
            status("403 Forbidden"),
            status("429 Too Many Requests"),
        ] {
            let cause = cause(&rejected);
            assert!(cause.is_final(), "{rejected}");
            assert_eq!(without_retry(cause.clone(), &"shop/web".parse().unwrap()), cause);
        }

        let unreachable = cause("dial tcp 127.0.0.1:5000: connect: connection refused");
        assert!(!unreachable.is_final() && without_retry(unreachable, &"shop/web".parse().unwrap()).is_final());
    }

    fn containerd_cause(message: &str, status: Option<u16>) -> Cause {
        pull_cause("i".to_owned(), restore_code(format!("error from registry: {message}"), status), true)
    }

    #[test]
    fn errors_without_a_registry_code_are_classified_as_on_the_classic_store() {
        for limited in
            ["You have reached your unauthenticated pull rate limit.", "Rate exceeded", "Data limit exceeded"]
        {
            let cause = containerd_cause(limited, Some(500));
            assert!(matches!(cause, Cause::PullFailed { .. }) && cause.is_final(), "{limited}");
        }

        let denied = Cause::ImageDenied { image: "i".to_owned(), login: None };
        assert_eq!(
            containerd_cause("Your authorization token has expired. Reauthenticate and try again.", None),
            denied
        );
        assert_eq!(containerd_cause("User: ci is not authorized to perform: ecr:BatchGetImage", None), denied);
        assert_eq!(containerd_cause("any other text", Some(403)), denied);

        for missing in ["Requested image not found", "The repository with name 'a' does not exist in the registry"] {
            assert_eq!(containerd_cause(missing, Some(500)), image_missing("i".to_owned()), "{missing}");
        }
        assert!(!containerd_cause("service unavailable", Some(503)).is_final());
    }

    #[test]
    fn registry_errors_map_to_causes() {
        let denied = |image| Cause::ImageDenied { image, login: None };
        let docker_hub = "pull access denied for nobody/nothing, repository does not exist or may require 'docker login': \
                          denied: requested access to the resource is denied";
        check(docker_hub, false, image_missing);
        check(docker_hub, true, denied);
        check("manifest for localhost:5000/a:1 not found: manifest unknown: manifest unknown", false, image_missing);
        check("Head \"http://localhost:5000/v2/a/manifests/1\": no basic auth credentials", false, denied);
        check("unauthorized: authentication required", true, denied);
        check("no matching manifest for linux/amd64 in the manifest list entries", false, |image| {
            Cause::WrongArchitecture { image, has: "other architectures".to_owned(), needs: "amd64".to_owned() }
        });
        check("dial tcp: lookup registry.example: no such host", false, |image| Cause::PullFailed {
            image,
            reason: "dial tcp: lookup registry.example: no such host".to_owned(),
            present: false,
        });
    }
}
