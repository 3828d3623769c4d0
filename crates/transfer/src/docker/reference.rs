//! Parses image references as the engine does.

use bollard::models::ImageInspect;

/// A parsed image reference: `registry/path/name:tag@digest`.
#[derive(Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    pub name: &'a str,
    pub tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    pub fn parse(text: &'a str) -> Reference<'a> {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        // A colon before the last slash is a registry's port.
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        Reference { name, tag, digest }
    }

    /// The reference with its digest, or else with its tag, which defaults to `latest`.
    pub fn to_normalized_string(&self) -> String {
        match (self.digest, self.tag) {
            (Some(digest), _) => self.to_string_with_digest(digest),
            (None, tag) => format!("{}:{}", self.name, tag.unwrap_or("latest")),
        }
    }

    pub fn to_string_with_digest(&self, digest: &str) -> String {
        format!("{}@{digest}", self.name)
    }

    /// The host of the registry, if the name has one.
    pub fn registry(&self) -> Option<&'a str> {
        let (first, _) = self.name.split_once('/')?;
        (first.contains(['.', ':']) || first == "localhost").then_some(first)
    }

    /// The image's digest in this registry; an image may have been pulled from several.
    pub fn digest_of(&self, image: &ImageInspect) -> Option<String> {
        self.matching_digests(image.repo_digests.as_ref()?).next().map(str::to_owned)
    }

    pub fn matching_digests<'b>(&self, repo_digests: &'b [String]) -> impl Iterator<Item = &'b str> {
        let pairs = repo_digests.iter().filter_map(|repo_digest| repo_digest.split_once('@'));
        pairs.filter(|(name, _)| short_image_name(name) == short_image_name(self.name)).map(|(_, digest)| digest)
    }
}

/// The short form of a Docker Hub name: `redis` for `docker.io/library/redis`.
pub fn short_image_name(name: &str) -> &str {
    let name = name.strip_prefix("index.").unwrap_or(name);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, normalized: &str, registry: Option<&str>) {
        let reference = Reference::parse(text);
        assert_eq!(reference.to_normalized_string(), normalized);
        assert_eq!(reference.registry(), registry);
    }

    #[test]
    fn references_are_split_into_their_parts() {
        check("redis", "redis:latest", None);
        check("redis:7", "redis:7", None);
        check("org/app:1", "org/app:1", None);
        check("localhost/app", "localhost/app:latest", Some("localhost"));
        check("localhost:5000/org/app", "localhost:5000/org/app:latest", Some("localhost:5000"));
        check("ghcr.io/org/app:1@sha256:ab", "ghcr.io/org/app@sha256:ab", Some("ghcr.io"));
    }

    #[test]
    fn the_digest_comes_from_the_requested_registry() {
        let repo_digests = ["other.io/redis@sha256:1", "redis@sha256:2"].map(str::to_owned);
        let image = ImageInspect { repo_digests: Some(repo_digests.to_vec()), ..Default::default() };
        let digest = |text| Reference::parse(text).digest_of(&image);
        assert_eq!(digest("docker.io/library/redis:7").as_deref(), Some("sha256:2"));
        assert_eq!(digest("other.io/redis").as_deref(), Some("sha256:1"));
        assert_eq!(digest("elsewhere.io/redis"), None);
    }
}
