//! Matches the image that a registry announces with the image of a service. A registry announces every tag of every
//! image in a repository or an organization, and only the service's own tag is a reason to replace its replicas.

use orca_model::spec::Source;

/// The tag of a reference that has none.
const DEFAULT_TAG: &str = "latest";

/// An image name and a tag, which a registry can move to another image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaggedImage {
    /// In a registry's announcement, it has no host: `myorg/api`.
    pub name: String,
    pub tag: String,
}

impl TaggedImage {
    /// Returns `None` for a module and for an image with a digest, which no pull can change.
    pub fn of(source: &Source) -> Option<TaggedImage> {
        let reference = match source {
            Source::Image(reference) if !reference.contains('@') => reference.as_str(),
            Source::Image(_) | Source::Module(_) => return None,
        };
        // A colon before the last slash starts a registry's port.
        let (name, tag) =
            reference.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((reference, DEFAULT_TAG));
        Some(TaggedImage { name: name.to_owned(), tag: tag.to_owned() })
    }

    /// Whether the source refers to this announced image, in its registry or in a mirror.
    pub fn is_used_by(&self, source: &Source) -> bool {
        // Account names have capitals, but image names do not.
        let name = self.name.to_ascii_lowercase();
        TaggedImage::of(source)
            .is_some_and(|used| used.tag == self.tag && (used.name == name || used.name.ends_with(&format!("/{name}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_and_tag_of_the_service_match() {
        let pinned = format!("myorg/api:latest@sha256:{}", "0".repeat(64));
        let published = TaggedImage { name: "MyOrg/api".to_owned(), tag: "latest".to_owned() };
        for (reference, is_used) in [
            ("myorg/api", true),
            ("ghcr.io/myorg/api:latest", true),
            ("git.example.com:3000/myorg/api", true),
            ("myorg/api:v2", false),
            ("myorg/api-worker", false),
            ("notmyorg/api", false),
            (pinned.as_str(), false),
        ] {
            assert_eq!(published.is_used_by(&Source::Image(reference.to_owned())), is_used, "{reference}");
        }
    }
}
