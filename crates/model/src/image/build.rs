//! The list of the files in a build context, and the names of the images that Orca builds.
//!
//! A *build context* is the directory from which an image is built, as in `docker build`, and a [`Manifest`] lists its
//! contents. A built image has a name such as `build.orca.invalid/shop/api:0123`. The tag is the *fingerprint*, which
//! identifies the source of the build.

pub mod spec;

use serde::{Deserialize, Serialize};

use super::is_sha256;
use crate::collections::SortedMap;
use crate::id::{Label, ServiceName};
use crate::image;

/// The maximum number of entries, because a manifest is sent in one message.
pub const ENTRIES_MAX: usize = 50_000;
/// The limit for the total size of the files, which a node keeps between builds.
pub const BYTES_MAX: u64 = 4 << 30;
/// Linux's `PATH_MAX`.
const PATH_LENGTH_MAX: usize = 4_096;
/// Limits the recursion of the code that walks a context.
const DEPTH_MAX: usize = 256;
/// Permissions only: no setuid, setgid or sticky bit.
const MODE_MAX: u32 = 0o777;
/// The top-level domain never resolves, so a built image is never pulled.
const IMAGE_PREFIX: &str = "build.orca.invalid/";

/// The files, directories and symbolic links of a build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The path of the Dockerfile, which must be a file in `entries`.
    pub dockerfile: String,
    /// The entries by relative path. A directory sorts before its contents.
    pub entries: SortedMap<String, Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    Directory { mode: u32 },
    File { mode: u32, size: u64, sha256: String },
    Link { target: String },
}

impl Manifest {
    /// Checks the limits, and that no path leaves the context or passes through a link.
    pub fn check(&self) -> Result<(), String> {
        if self.entries.len() > ENTRIES_MAX || self.size_of(self.entries.keys()) > BYTES_MAX {
            return Err(format!(
                "the build context has more than {ENTRIES_MAX} files or {} GiB; exclude some in .dockerignore",
                BYTES_MAX >> 30
            ));
        }

        for (path, entry) in &self.entries {
            // The parent must be a listed directory, so a path cannot pass through a link.
            let is_inside = is_valid_path(path)
                && path.split('/').count() <= DEPTH_MAX
                && path.split('/').all(|name| !matches!(name, "" | "." | ".."))
                && path.rsplit_once('/').is_none_or(|(parent, _)| self.is_directory(parent));
            let is_valid = match entry {
                Entry::Directory { mode } => *mode <= MODE_MAX,
                Entry::File { mode, size: _, sha256 } => *mode <= MODE_MAX && is_sha256(sha256),
                Entry::Link { target } => is_valid_path(target),
            };
            if !is_inside || !is_valid {
                return Err(format!("{path:?} is not a valid entry of a build context"));
            }
        }

        match self.entries.get(&self.dockerfile) {
            Some(Entry::File { .. }) => Ok(()),
            Some(_) | None => Err(format!("the Dockerfile {:?} is not a file of the build context", self.dockerfile)),
        }
    }

    fn is_directory(&self, path: &str) -> bool {
        matches!(self.entries.get(path), Some(Entry::Directory { .. }))
    }

    /// The total size of the files with these paths.
    pub fn size_of<'a>(&self, paths: impl IntoIterator<Item = &'a String>) -> u64 {
        let sizes = paths.into_iter().map(|path| match self.entries.get(path) {
            Some(Entry::File { size, .. }) => *size,
            Some(Entry::Directory { .. } | Entry::Link { .. }) | None => 0,
        });
        sizes.fold(0, u64::saturating_add)
    }
}

fn is_valid_path(text: &str) -> bool {
    (1..PATH_LENGTH_MAX).contains(&text.len()) && !text.contains('\0')
}

/// The name of the image that Orca builds for a service from the source with this fingerprint.
pub fn image_name(service: &ServiceName, fingerprint: &str) -> String {
    format!(
        "{IMAGE_PREFIX}{}/{}:{fingerprint}",
        image_name_component(&service.project),
        image_name_component(&service.service)
    )
}

/// The name of the image that all services of a project share if their source has this fingerprint.
pub fn shared_image_name(project: &Label, fingerprint: &str) -> String {
    format!("{IMAGE_PREFIX}{}/image:{fingerprint}", image_name_component(project))
}

/// Whether this is the name of an image that Orca builds.
pub fn is_built_image(image: &str) -> bool {
    image.starts_with(IMAGE_PREFIX)
}

/// Whether this is the name of an image that Orca builds for this project.
pub fn is_built_for(image: &str, project: &Label) -> bool {
    project_of_built_image(image) == Some(image_name_component(project).as_str())
}

/// The project, as [`image_name_component`] spells it, for which Orca built the image of this name.
pub fn project_of_built_image(image: &str) -> Option<&str> {
    image.strip_prefix(IMAGE_PREFIX)?.split_once('/').map(|(project, _)| project)
}

/// Spells the name of a project or a service as a part of an image name. A [`Label`] may contain sequences such as `_-`
/// that an image name may not. In such a label, every `_` becomes `0.0`, so `a_-b` becomes `a0.0-b`. No label has a
/// dot, so the result cannot equal another label.
pub fn image_name_component(label: &Label) -> String {
    let text = label.as_str();
    if image::check(text).is_ok() { text.to_owned() } else { text.replace('_', "0.0") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(mode: u32, size: u64) -> Entry {
        Entry::File { mode, size, sha256: "0".repeat(64) }
    }

    /// A valid context with a Dockerfile, a directory and a link, to which `entry` is added at `path`.
    fn manifest_with(dockerfile: &str, path: &str, entry: Entry) -> Manifest {
        let entries = [
            ("Dockerfile", file(0o644, 1)),
            ("src", Entry::Directory { mode: 0o755 }),
            ("link", Entry::Link { target: "/etc".to_owned() }),
            (path, entry),
        ];
        let entries = entries.into_iter().map(|(path, entry)| (path.to_owned(), entry)).collect();
        Manifest { dockerfile: dockerfile.to_owned(), entries }
    }

    #[test]
    fn a_manifest_stays_inside_its_context_and_its_limits() {
        assert_eq!(manifest_with("Dockerfile", "src/a", file(0o755, 1)).check(), Ok(()));
        for path in ["", "/a", "..", "src/..", "src/../../a", "src//a", "./a", "link/a", "absent/a", "a\0"] {
            assert!(manifest_with("Dockerfile", path, file(0o644, 1)).check().is_err(), "{path}");
        }
        // The first file has the setuid bit, and the second exceeds the size limit.
        for entry in [file(0o4755, 1), file(0o644, u64::MAX)] {
            assert!(manifest_with("Dockerfile", "a", entry).check().is_err());
        }
        for dockerfile in ["link", "src", "../Dockerfile"] {
            assert!(manifest_with(dockerfile, "a", file(0o644, 1)).check().is_err(), "{dockerfile}");
        }
    }

    #[test]
    fn an_image_name_is_valid_and_belongs_to_one_project() {
        for service in ["shop/api", "shop_-2/a___b"] {
            let service: ServiceName = service.parse().unwrap();
            let name = image_name(&service, "0123");
            assert_eq!(image::check(&name), Ok(()));
            assert!(is_built_image(&name) && is_built_for(&name, &service.project));
            // Neither the service's name nor a prefix of the project's name is taken for the project.
            assert!(!is_built_for(&name, &service.service) && !is_built_for(&name, &Label::new("sho").unwrap()));
        }
    }
}
