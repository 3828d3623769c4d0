//! Selects the paths in which a merge deletes nothing. A version may lack a file because a developer deleted it, or because
//! this copy of the project never had it. A file is therefore deleted only if Git has a copy of it, or if the working
//! directory that uploaded it lacks it now.
//!
//! The lists of paths are bounded. One that is too long has the parent directories instead, so it protects more files.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::merge::{KEPT_PATHS_MAX, ROOT_PATH};
use orca_rules::check::is_relative_path;

use super::content::has_content;
use super::version::LocalVersion;
use crate::Files;
use crate::load::join;

/// The untracked paths of one working directory in the record of a mount.
const OWN_PATHS_MAX: usize = 128;
/// The paths of other working directories that a merge keeps.
const OTHER_PATHS_MAX: usize = KEPT_PATHS_MAX / 4;
/// A longer path is replaced by a parent, which bounds the size of the record.
const PATH_LENGTH_MAX: usize = 200;

/// The state of a directory of code before and in this deploy.
pub struct Comparison<'a> {
    pub code: &'a str,
    pub files: &'a dyn Files,
    pub version: &'a LocalVersion,
    /// Whether the deployed service has another version.
    pub is_new_version: bool,
    /// The untracked paths of earlier deploys, with the IDs of their working directories.
    pub recorded: SortedMap<String, String>,
    /// The kept paths of the deployed merge.
    pub last_kept: SortedSet<String>,
}

pub struct KeptPaths {
    pub paths: SortedSet<String>,
    /// Those that only another working directory has, and of which the user is warned.
    pub missing: SortedSet<String>,
    /// The untracked paths for the record.
    pub untracked: SortedMap<String, String>,
}

impl Comparison<'_> {
    /// `required` are the ignored paths and those of data. Unless the version is new or the user has deleted a kept file,
    /// the result has the paths of the deployed merge, so that no service restarts.
    pub fn select_kept_paths(&self, required: SortedSet<String>) -> KeptPaths {
        let directory = self.files.working_directory(self.code);
        let id = directory.as_ref().map(|directory| directory.id.as_str());

        let others = self.recorded.iter().filter(|(path, sender)| self.is_protected(path, id == Some(sender.as_str())));
        let mut others: SortedSet<String> = others.map(|(path, _)| path.clone()).collect();
        if self.is_new_version {
            others = summarize(others, OTHER_PATHS_MAX);
        }

        let mut paths = self.last_kept.clone();
        paths.retain(|path| !self.recorded.contains_key(path));
        for path in required.into_iter().map(|path| valid_parent(&path)) {
            if !is_covered(&path, &paths) {
                paths.insert(path);
            }
        }

        let mut missing = others.clone();
        missing.retain(|path| (self.is_new_version || self.last_kept.contains(path)) && !is_covered(path, &paths));
        paths.extend(missing.iter().cloned());

        let mut untracked: SortedMap<String, String> =
            others.into_iter().map(|path| (path.clone(), self.only_sender(&path))).collect();
        if let Some(directory) = &directory {
            let uncommitted = self.version.files.keys().filter(|path| !directory.committed.contains(*path));
            for path in summarize(uncommitted.map(|path| valid_parent(path)).collect(), OWN_PATHS_MAX) {
                let sender = untracked.entry(path).or_insert_with(|| directory.id.clone());
                if *sender != directory.id {
                    sender.clear();
                }
            }
        }

        KeptPaths { paths: summarize(paths, KEPT_PATHS_MAX), missing, untracked }
    }

    /// Whether a recorded path may have deployed files that this copy of the project never had.
    fn is_protected(&self, path: &str, is_own: bool) -> bool {
        if !has_content(&join(self.code, &format!("./{path}")), self.files) {
            return !is_own;
        }

        // A copy with the deployed version has all of its files.
        if !self.is_new_version {
            return self.last_kept.contains(path);
        }
        !is_own && !self.version.files.contains_key(path)
    }

    /// The ID of the working directory that sent all recorded paths at and below this one. Empty if there are several.
    fn only_sender(&self, parent: &str) -> String {
        let below = self.recorded.iter().filter(|(path, _)| prefixes(path).any(|prefix| prefix == parent));
        let senders: SortedSet<&String> = below.map(|(_, sender)| sender).collect();
        if senders.len() == 1 { senders.into_iter().cloned().collect() } else { String::new() }
    }
}

/// Replaces the deepest paths by their parents until the list is short enough.
fn summarize(mut paths: SortedSet<String>, count_max: usize) -> SortedSet<String> {
    while paths.len() > count_max {
        let depth = paths.iter().map(|path| path.matches('/').count()).max().unwrap_or_default();
        paths = paths.iter().map(|path| prefixes(path).nth(depth).unwrap_or(path.as_str()).to_owned()).collect();
    }
    paths
}

/// The path, or its nearest parent that a specification can name.
fn valid_parent(path: &str) -> String {
    let valid = prefixes(path).filter(|prefix| prefix.len() <= PATH_LENGTH_MAX && is_relative_path(prefix));
    valid.last().unwrap_or(ROOT_PATH).to_owned()
}

fn is_covered(path: &str, parents: &SortedSet<String>) -> bool {
    prefixes(path).any(|prefix| parents.contains(prefix))
}

/// The root, the other parents of a path, and the path.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    let parents = path.match_indices('/').map(move |(slash, _)| &path[..slash]);
    std::iter::once(ROOT_PATH).chain(parents).chain([path])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_summary_is_valid_and_covers_every_path(
            paths in prop::collection::btree_set("[ab:]{1,2}(/[ab:]{1,2}){0,3}", 0..20),
            count_max in 1_usize..8,
        ) {
            let summary = summarize(paths.iter().map(|path| valid_parent(path)).collect(), count_max);
            prop_assert!(summary.len() <= count_max);
            prop_assert!(summary.iter().all(|path| path == ROOT_PATH || is_relative_path(path)));
            prop_assert!(paths.iter().all(|path| is_covered(path, &summary)));
        }
    }
}
