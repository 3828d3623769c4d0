//! The path of a file or directory inside a volume, to which a restore can be limited.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The kernel's limit for the length of a path.
const LENGTH_MAX: usize = 4096;

/// A relative path with at least one component, none of which is `.` or `..`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumePath(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumePathError {
    #[error("the path names the whole volume; omit it to restore all files")]
    Root,
    #[error("the path contains `..`; specify it from the root of the volume, such as uploads/logo.png")]
    Parent,
    #[error("a path has at most {LENGTH_MAX} bytes and no NUL character")]
    Malformed,
}

impl VolumePath {
    pub fn as_path(&self) -> &Path {
        Path::new(&self.0)
    }

    pub fn components(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }
}

impl FromStr for VolumePath {
    type Err = VolumePathError;

    /// A leading slash refers to the root of the volume.
    fn from_str(text: &str) -> Result<VolumePath, VolumePathError> {
        if text.len() > LENGTH_MAX || text.contains('\0') {
            return Err(VolumePathError::Malformed);
        }

        let components: Vec<&str> = text.split('/').filter(|component| !matches!(*component, "" | ".")).collect();
        if components.contains(&"..") {
            return Err(VolumePathError::Parent);
        }
        if components.is_empty() {
            return Err(VolumePathError::Root);
        }

        Ok(VolumePath(components.join("/")))
    }
}

impl TryFrom<String> for VolumePath {
    type Error = VolumePathError;

    fn try_from(text: String) -> Result<VolumePath, VolumePathError> {
        text.parse()
    }
}

impl From<VolumePath> for String {
    fn from(path: VolumePath) -> String {
        path.0
    }
}

impl fmt::Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use super::*;

    #[test]
    fn a_path_is_relative_to_the_root_of_the_volume() {
        assert_eq!("/a//./b c/".parse::<VolumePath>().unwrap().to_string(), "a/b c");
        assert_eq!("./".parse::<VolumePath>(), Err(VolumePathError::Root));
        assert_eq!("a/../b".parse::<VolumePath>(), Err(VolumePathError::Parent));
        assert!(serde_json::from_str::<VolumePath>(r#""../etc""#).is_err());
    }

    #[test]
    fn no_accepted_path_leaves_the_volume() {
        const PARTS: [&str; 4] = ["/", ".", "a", "\0"];

        // Every text of seven parts.
        for number in 0..PARTS.len().pow(7) {
            let text: String = (0..7).map(|position| PARTS[(number >> (2 * position)) & 3]).collect();
            let Ok(path) = text.parse::<VolumePath>() else { continue };

            assert!(path.as_path().components().all(|component| matches!(component, Component::Normal(_))), "{text:?}");
            assert_eq!(path.to_string().parse::<VolumePath>(), Ok(path));
        }
    }
}
