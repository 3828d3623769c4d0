//! The fixtures of one release.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use orca_model::collections::SortedSet;
use serde_json::Value;

use super::compare::{assert_no_losses, losses};
use crate::support::RunningCommand;

/// The environment variable that names a release whose fixture files are to be written instead of checked.
const RECORD_VARIABLE: &str = "ORCA_COMPAT_RECORD";
/// The environment variable that names a release whose JSON this build must encode without additions.
const EXACT_VARIABLE: &str = "ORCA_COMPAT_EXACT";

/// The name of a directory in `fixtures/compat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release(pub &'static str);

/// Commit 1821386.
pub const FORMAT_1: Release = Release("format-1");
/// Commit 2177392.
pub const FORMAT_2: Release = Release("format-2");
/// Commit 3cd9543e.
pub const FORMAT_3: Release = Release("format-3");
/// Commit 1377cfd7.
pub const FORMAT_4: Release = Release("format-4");
/// Commit fd4ac447.
pub const FORMAT_5: Release = Release("format-5");
/// The releases with samples of their stored types and TOML keys. Format 1 has only its data directory.
pub const SAMPLED_RELEASES: [Release; 4] = [FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5];
/// The only release whose programs work with this build. Its interfaces and messages are recorded too.
pub const PREVIOUS_RELEASE: Release = FORMAT_5;

pub fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/compat")
}

impl Release {
    pub fn path(self, file: &str) -> PathBuf {
        fixtures().join(self.0).join(file)
    }

    pub fn is_recording(self) -> bool {
        std::env::var(RECORD_VARIABLE).is_ok_and(|release| release == self.0)
    }

    pub fn is_exact(self) -> bool {
        std::env::var(EXACT_VARIABLE).is_ok_and(|release| release == self.0)
    }

    fn bytes(self, file: &str) -> Vec<u8> {
        let bytes = fs::read(self.path(file)).unwrap_or_else(|error| panic!("{}/{file}: {error}", self.0));
        if file.ends_with(".zst") { zstd::decode_all(bytes.as_slice()).unwrap() } else { bytes }
    }

    pub fn read(self, file: &str) -> String {
        String::from_utf8(self.bytes(file)).unwrap()
    }

    pub fn write(self, file: &str, text: &str) {
        let bytes = if file.ends_with(".zst") { zstd::encode_all(text.as_bytes(), 19).unwrap() } else { text.into() };
        fs::write(self.path(file), bytes).unwrap();
    }

    /// Extracts the contents of one top-level directory of the release's archive.
    pub fn extract(self, directory: &str, into: &Path) {
        let archive = tempfile::NamedTempFile::new().unwrap();
        fs::write(archive.path(), self.bytes("cluster.tar.zst")).unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--no-same-owner", "--touch", "--strip-components=1", "--file"]).arg(archive.path());
        // A joined server has an absolute link to its sealing key.
        tar.arg(format!("--transform=s,^/tmp/orca-fixture/{directory},{},RH", into.display()));
        tar.arg("--directory").arg(into).arg(directory);
        RunningCommand::start(tar, b"").wait().assert_success();
    }

    /// Requires every line of the fixture file to be in `current`. Recording again keeps only the lines that both runs
    /// produced, which removes those that depend on timing.
    #[track_caller]
    pub fn check_lines(self, file: &str, current: &SortedSet<String>) {
        if self.is_recording() {
            let earlier = self.path(file).exists().then(|| self.read(file));
            let earlier: Option<SortedSet<&str>> = earlier.as_ref().map(|text| text.lines().collect());
            let is_kept = |line: &&String| earlier.as_ref().is_none_or(|earlier| earlier.contains(line.as_str()));
            self.write(file, &current.iter().filter(is_kept).map(|line| format!("{line}\n")).collect::<String>());
        }

        let released = self.read(file);
        assert!(!released.is_empty(), "{}/{file} is empty", self.0);
        let missing = released.lines().filter(|line| !current.contains(*line));
        assert_no_losses(&format!("{}/{file}", self.0), missing.map(|line| format!("missing: {line}")));
    }

    /// Requires every key and value of the fixture file to be in `current`.
    #[track_caller]
    pub fn check_value(self, file: &str, current: &Value) {
        if self.is_recording() {
            self.write(file, &format!("{current:#}\n"));
        }
        let released = serde_json::from_str(&self.read(file)).unwrap();
        assert_no_losses(&format!("{}/{file}", self.0), losses("", &released, current));
        if self.is_exact() {
            assert_no_losses(&format!("{}/{file}", self.0), losses("released", current, &released));
        }
    }
}
