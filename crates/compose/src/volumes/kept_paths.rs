//! Selects the *kept paths* of a [merge](orca_model::spec::merge): the paths in which it deletes nothing.
//!
//! A deploy uploads the content of a mounted directory of code, such as `./app:/app`, as a *version*. The merge then
//! updates the service's volume from it, and deletes the files that the version lacks. However, a version may lack a
//! file either because a developer deleted it, or because this *working directory* (one copy of the project) never had
//! it. A file is therefore deleted only if Git has a copy of it, or if the working directory that uploaded it lacks it
//! now.
//!
//! For this, the [record of the mount](orca_model::project::mounts::MountRecord) lists the *untracked* paths, which
//! were uploaded without being committed. Each has a *sender*: the ID of the working directory that uploaded it, or an
//! empty string if several did. For example, if Ann deploys an uncommitted `app/local.php`, Bob's next deploy keeps
//! that file. The file is then *protected*: it is untracked, and Bob's working directory may never have had it.
//!
//! The lists of paths are bounded. One that is too long has the parent directories instead, so it protects more files.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::merge::{KEPT_PATHS_MAX, ROOT_PATH};
use orca_rules::check::is_relative_path;

use super::content::has_content;
use super::version::LocalVersion;
use crate::Files;
use crate::load::join;

/// The maximum number of untracked paths that one working directory adds to the record.
const OWN_PATHS_MAX: usize = 128;
/// The maximum number of untracked paths of other working directories that a merge keeps.
const OTHER_PATHS_MAX: usize = KEPT_PATHS_MAX / 4;
/// A longer path is replaced by a parent, which bounds the size of the record.
const PATH_LENGTH_MAX: usize = 200;

/// Compares the local content of a directory of code with what earlier deploys have uploaded.
pub struct Comparison<'a> {
    /// The path of the directory in the project. All other paths are relative to it.
    pub code: &'a str,
    pub files: &'a dyn Files,
    pub version: &'a LocalVersion,
    /// Whether `version` differs from the deployed one.
    pub is_new_version: bool,
    /// The untracked paths of earlier deploys, each with its sender.
    pub recorded: SortedMap<String, String>,
    /// The kept paths of the deployed merge.
    pub last_kept: SortedSet<String>,
}

pub struct KeptPaths {
    /// The kept paths of the new merge.
    pub paths: SortedSet<String>,
    /// The kept paths whose files only another working directory has. The user is warned of them.
    pub missing: SortedSet<String>,
    /// The untracked paths for the new record, each with its sender.
    pub untracked: SortedMap<String, String>,
}

impl Comparison<'_> {
    /// Selects the kept paths. `required` must be kept in any case, for example because Git ignores them or they hold
    /// data.
    ///
    /// A change of the kept paths restarts the service. The result therefore has the paths of the deployed merge,
    /// unless the version is new or the user has deleted a kept file.
    pub fn select_kept_paths(&self, required: SortedSet<String>) -> KeptPaths {
        let directory = self.files.working_directory(self.code);
        let own_id = directory.as_ref().map(|directory| directory.id.as_str());

        // Find the untracked paths of earlier deploys that still need protection.
        let mut protected: SortedSet<String> = SortedSet::new();
        for (path, sender) in self.recorded.iter() {
            let is_own = own_id == Some(sender.as_str());
            if self.is_protected(path, is_own) {
                protected.insert(path.clone());
            }
        }
        if self.is_new_version {
            protected = summarize(protected, OTHER_PATHS_MAX);
        }

        // Start from the deployed merge. Its untracked paths are removed here, and added again below if they are
        // protected.
        let mut paths = self.last_kept.clone();
        paths.retain(|path| !self.recorded.contains_key(path));
        for path in required.into_iter().map(|path| valid_parent(&path)) {
            if !is_covered(&path, &paths) {
                paths.insert(path);
            }
        }

        // Add the protected paths that are not covered yet. A path that the deployed merge does not keep would restart
        // the service, so only a new version, which restarts it anyway, may add one.
        let mut missing = protected.clone();
        missing.retain(|path| {
            let may_keep = self.is_new_version || self.last_kept.contains(path);
            may_keep && !is_covered(path, &paths)
        });
        paths.extend(missing.iter().cloned());

        // The new record has the protected paths, and the files that this working directory uploads uncommitted.
        let mut untracked: SortedMap<String, String> =
            protected.into_iter().map(|path| (path.clone(), self.only_sender(&path))).collect();
        if let Some(directory) = &directory {
            let uncommitted = self.version.files.keys().filter(|path| !directory.committed.contains(*path));
            for path in summarize(uncommitted.map(|path| valid_parent(path)).collect(), OWN_PATHS_MAX) {
                let sender = untracked.entry(path).or_insert_with(|| directory.id.clone());
                if *sender != directory.id {
                    // The path now has several senders.
                    sender.clear();
                }
            }
        }

        KeptPaths { paths: summarize(paths, KEPT_PATHS_MAX), missing, untracked }
    }

    /// Whether a recorded path may have deployed files that this working directory never had. `is_own` is true if
    /// this working directory is its only sender.
    fn is_protected(&self, path: &str, is_own: bool) -> bool {
        // The path is absent here. If this working directory uploaded it, the user has deleted it.
        if !has_content(&join(self.code, &format!("./{path}")), self.files) {
            return !is_own;
        }

        // A working directory with the deployed version has all of its files, so the earlier decision stands.
        if !self.is_new_version {
            return self.last_kept.contains(path);
        }

        // The path exists here, and a new version is uploaded. A file in it replaces the deployed one, and needs no
        // protection. A directory does, because its sender may have uploaded further files into it.
        let is_uploaded_file = self.version.files.contains_key(path);
        !is_own && !is_uploaded_file
    }

    /// The ID of the working directory that sent all recorded paths at and below this one. Empty if there are several.
    fn only_sender(&self, parent: &str) -> String {
        let below = self.recorded.iter().filter(|(path, _)| prefixes(path).any(|prefix| prefix == parent));
        let senders: SortedSet<&String> = below.map(|(_, sender)| sender).collect();
        match senders.iter().next() {
            Some(sender) if senders.len() == 1 => String::clone(sender),
            Some(_) | None => String::new(),
        }
    }
}

/// Replaces the deepest paths by their parents until the list is short enough.
fn summarize(mut paths: SortedSet<String>, count_max: usize) -> SortedSet<String> {
    while paths.len() > count_max {
        // The first prefix is the root, so the prefix at index `depth` is the parent of a deepest path. Paths
        // with fewer parts stay unchanged.
        let depth = paths.iter().map(|path| path.matches('/').count()).max().unwrap_or_default();
        paths = paths.iter().map(|path| prefixes(path).nth(depth).unwrap_or(path.as_str()).to_owned()).collect();
    }
    paths
}

/// The path, or else its nearest parent that is short enough and valid in a service's specification.
fn valid_parent(path: &str) -> String {
    let valid = prefixes(path).filter(|prefix| prefix.len() <= PATH_LENGTH_MAX && is_relative_path(prefix));
    valid.last().unwrap_or(ROOT_PATH).to_owned()
}

/// Whether `parents` has the path, or a directory that contains it.
fn is_covered(path: &str, parents: &SortedSet<String>) -> bool {
    prefixes(path).any(|prefix| parents.contains(prefix))
}

/// The parents of a path, outermost first, and the path itself. For `a/b`, these are `.`, `a` and `a/b`.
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
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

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
