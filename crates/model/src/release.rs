//! The release list that `orca update` and the install script read. It is plain text, so that a shell can parse it:
//!
//! ```text
//! orca-releases 1
//! 0.2.0 x86_64-linux 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 orca-0.2.0-x86_64-linux.tar.gz
//! ```
//!
//! The first line identifies the format. Each further line describes one file in the same directory as the list:
//! version, platform, SHA-256 and name. The caller verifies the list's signature.

pub mod installation;

pub use semver::Version;
use serde::{Serialize, Serializer};

/// The maximum size of a release list. A line has less than 200 bytes.
pub const LIST_BYTES_MAX: usize = 256 << 10;
/// The maximum size of an archive that is downloaded or received.
pub const ARCHIVE_BYTES_MAX: usize = 1 << 30;
const HEADER: &str = "orca-releases 1";
/// The prefix of release file names.
const FILE_PREFIX: &str = "orca-";

/// One line of the list: the archive of one version for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Release {
    #[serde(serialize_with = "as_text")]
    pub version: Version,
    /// The platform, such as `x86_64-linux`.
    pub target: String,
    pub sha256: String,
    pub file: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    #[error("this is not a release list: its first line is not `{HEADER}`")]
    MissingHeader,
    #[error("line {line} of the release list is invalid: {reason}")]
    Line { line: usize, reason: &'static str },
}

/// Parses a release list.
pub fn read(text: &str) -> Result<Vec<Release>, ReleaseError> {
    let mut lines = text.lines().enumerate();
    if lines.next().is_none_or(|(_, head)| head != HEADER) {
        return Err(ReleaseError::MissingHeader);
    }

    let releases = lines
        .filter(|(_, line)| !line.trim().is_empty())
        .map(|(index, line)| parse_line(line).map_err(|reason| ReleaseError::Line { line: index + 1, reason }));
    releases.collect()
}

fn parse_line(line: &str) -> Result<Release, &'static str> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [version, target, sha256, file] = fields.as_slice() else { return Err("it does not have four fields") };
    let version = version.parse().map_err(|_| "the first field is not a version")?;
    if sha256.len() != 64 || !sha256.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Err("the third field is not a SHA-256 digest");
    }

    // The name becomes part of a URL and of a command that users paste.
    if !file.starts_with(FILE_PREFIX) || !file.bytes().all(is_safe_name_byte) || !target.bytes().all(is_safe_name_byte)
    {
        return Err("the platform or file name contains characters other than letters, digits and -._");
    }

    Ok(Release { version, target: (*target).to_owned(), sha256: (*sha256).to_owned(), file: (*file).to_owned() })
}

fn is_safe_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._".contains(&byte)
}

/// The newest release for this platform. Pre-releases must be requested explicitly.
pub fn newest<'a>(releases: &'a [Release], target: &str) -> Option<&'a Release> {
    let stable = releases.iter().filter(|release| release.target == target && release.version.pre.is_empty());
    stable.max_by(|release, other| release.version.cmp(&other.version))
}

/// The platform of this binary, as the list names it.
pub fn current_platform() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

/// The version of the archive `file`, or else the newest one for any of these platforms.
pub fn version_for<'a>(releases: &'a [Release], targets: &[&str], file: Option<&str>) -> Option<&'a Version> {
    match file {
        Some(file) => releases.iter().find(|release| release.file == file).map(|release| &release.version),
        None => targets.iter().filter_map(|target| newest(releases, target)).map(|release| &release.version).max(),
    }
}

fn as_text<S: Serializer>(version: &Version, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(version)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn version(text: &str) -> Version {
        text.parse().unwrap()
    }

    fn list_line(version: &str, target: &str, sum: &str) -> String {
        format!("{version} {target} {sum} orca-{version}-{target}.tar.gz\n")
    }

    fn parse_error(line: &str) -> String {
        read(&format!("{HEADER}\n{line}")).unwrap_err().to_string()
    }

    #[test]
    fn versions_are_in_the_order_of_semantic_versioning() {
        let order = ["0.9.9", "1.0.0-alpha", "1.0.0-alpha.1", "1.0.0-rc.2", "1.0.0-rc.11", "1.0.0", "1.0.10", "1.2.0"];
        let versions: Vec<Version> = order.iter().map(|text| version(text)).collect();
        assert!(versions.is_sorted(), "{versions:?}");
        assert_eq!(versions.iter().map(ToString::to_string).collect::<Vec<_>>(), order);
        for invalid in ["", "1.2", "1.2.3.4", "+1.2.3", "1.2.x", "1.2.3-", "1.2.3-a..b", "1.2.3-a/b"] {
            assert!(invalid.parse::<Version>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_newest_release_matches_the_platform_and_is_not_a_prerelease() {
        let sum = "0".repeat(64);
        let lines = [
            list_line("0.2.0", "x86_64-linux", &sum),
            list_line("0.3.0-rc.1", "x86_64-linux", &sum),
            list_line("0.4.0", "aarch64-linux", &sum),
        ];
        let releases = read(&format!("{HEADER}\n{}", lines.concat())).unwrap();

        assert_eq!(newest(&releases, "x86_64-linux").unwrap().file, "orca-0.2.0-x86_64-linux.tar.gz");
        assert_eq!(newest(&releases, "riscv64-linux"), None);
        assert_eq!(version_for(&releases, &["x86_64-linux", "aarch64-linux"], None), Some(&version("0.4.0")));
        let candidate = Some("orca-0.3.0-rc.1-x86_64-linux.tar.gz");
        assert_eq!(version_for(&releases, &["x86_64-linux"], candidate), Some(&version("0.3.0-rc.1")));

        assert!(parse_error(&format!("0.2.0 x {sum} ../orca")).contains("line 2"));
        assert!(parse_error(&format!("0.2.0 x {sum} orca-$(id)")).contains("line 2"));
        assert_eq!(read("<html>"), Err(ReleaseError::MissingHeader));
    }

    proptest! {
        #[test]
        fn any_text_is_read_or_refused(text in "\\PC*", body in "(orca-releases 1\n)?([-0-9a-z. \n]{0,200})") {
            for text in [text, body] {
                for release in read(&text).unwrap_or_default() {
                    prop_assert_eq!(release.version.to_string().parse::<Version>().unwrap(), release.version);
                    prop_assert!(!release.file.contains('/'));
                }
            }
        }
    }
}
