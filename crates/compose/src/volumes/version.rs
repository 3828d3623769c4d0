//! Identifies the *version* of a mounted directory or file: a digest of its content, which names the volume to which
//! that content is uploaded. A new version restarts the service, so every clone of the project must compute the same
//! one.
//!
//! A fresh clone lacks the paths that Git ignores, such as `dist`. The [fingerprint](MountFingerprint) of a mount
//! therefore has a separate digest for each *ignored* path, and one digest for all other files, which it calls
//! *tracked*. The last deploy has stored its fingerprint in the
//! [record of the mount](orca_model::project::mounts::MountRecord). A clone copies the digests of the ignored paths
//! that it lacks from there, so if it has no other difference, it has the deployed version.
//!
//! Ignored paths are uploaded if they exist. *Excluded* entries, such as `.git` or a local database, are not. A
//! [merge](orca_model::spec::merge) later updates the service's volume from the uploaded version.

use std::fmt::Write as _;
use std::rc::Rc;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::mounts::MountFingerprint;
use orca_model::spec::merge::{KEPT_PATHS_MAX, VERSION_DIGITS};
use orca_rules::check::is_relative_path;

use super::content::{
    extension, file_name, has_content, has_data_name, is_data_file, is_database_directory, is_source_file,
};
use super::gitignore::GitIgnore;
use crate::load::join;
use crate::{FileDigest, Files};

/// Entries that tools leave in a working directory.
const TOOL_ENTRIES: [&str; 10] =
    [".DS_Store", ".git", ".hg", ".idea", ".mypy_cache", ".pytest_cache", ".svn", ".venv", ".vscode", "__pycache__"];
/// The maximum number of ignored paths with a digest of their own. Each becomes a [kept path](super::kept_paths), and
/// the other half of that limit is left for the mounts below the directory.
const IGNORED_PATHS_MAX: usize = KEPT_PATHS_MAX / 2;

#[derive(Debug, Clone)]
pub struct ScanOptions {
    /// Paths below the directory that other mounts hide, or that hold data.
    pub skipped: SortedSet<String>,
    /// Also skips the entries that look like local data.
    pub skips_data: bool,
    /// The scan fails if the content is larger.
    pub bytes_max: u64,
}

/// The content of a mounted path on this machine. All paths are relative to it.
#[derive(Debug, Clone)]
pub struct LocalVersion {
    pub fingerprint: MountFingerprint,
    /// The entries that are not part of the version.
    pub excluded: SortedSet<String>,
    /// The excluded entries that look like local data, such as a database file.
    pub data_paths: SortedSet<String>,
    /// The directories with ignored entries that have no digest of their own, and so count as tracked files.
    pub partly_ignored: SortedSet<String>,
    /// The uploaded files that are not in an ignored path.
    pub files: Rc<SortedMap<String, FileDigest>>,
}

/// Classifies the entries of a mounted path during a scan. The last three fields become those of [`LocalVersion`].
struct Scanner<'a> {
    root: &'a str,
    files: &'a dyn Files,
    options: &'a ScanOptions,
    /// The rules of the `.gitignore` files that have been read so far.
    ignore_rules: GitIgnore,
    /// The outermost entries that Git ignores.
    ignored: SortedSet<String>,
    excluded: SortedSet<String>,
    data_paths: SortedSet<String>,
    partly_ignored: SortedSet<String>,
}

impl LocalVersion {
    /// Scans the project path `root`, which is empty for the project's own directory. Returns `None` if the content is
    /// too large or cannot be read.
    pub fn scan(root: &str, options: &ScanOptions, files: &dyn Files) -> Option<LocalVersion> {
        let mut scanner = Scanner {
            root,
            files,
            options,
            ignore_rules: GitIgnore::of_directory(root, files),
            ignored: SortedSet::new(),
            excluded: SortedSet::new(),
            data_paths: SortedSet::new(),
            partly_ignored: SortedSet::new(),
        };
        let mut digests =
            files.digest_files(root, options.bytes_max, &mut |path, is_directory| scanner.visit(path, is_directory))?;

        let mut unignored = digests.clone();
        unignored.retain(|path, _| ignored_parent(path, &scanner.ignored).is_none());

        // If the whole project is mounted, its Compose and env files do not count towards the version. An edit of them
        // then restarts only the services whose configuration it changes.
        if root.is_empty() {
            digests.retain(|path, _| !is_project_file(path));
        }

        let fingerprint = combine_digests(&digests, &scanner.ignored);
        let Scanner { excluded, data_paths, partly_ignored, .. } = scanner;
        Some(LocalVersion { fingerprint, excluded, data_paths, partly_ignored, files: Rc::new(unignored) })
    }

    /// Adds the ignored paths of the recorded version that this machine lacks, and returns them.
    pub fn add_missing_paths(&mut self, root: &str, recorded: &MountFingerprint, files: &dyn Files) -> Vec<String> {
        // A build may have replaced `app.3f2a.js` with `app.9c41.js`. The old file is then obsolete rather than
        // missing, so the ignored paths that are new since the last deploy are checked for such a successor.
        let added = self.fingerprint.ignored.keys().filter(|path| !recorded.ignored.contains_key(*path));
        let added: Vec<String> = added.cloned().collect();

        let mut missing = Vec::new();
        for (path, digest) in &recorded.ignored {
            let is_present = has_content(&join(root, &format!("./{path}")), files);
            let has_successor = added.iter().any(|other| is_rebuilt_file(path, other));
            if !is_present && !has_successor {
                self.fingerprint.ignored.insert(path.clone(), digest.clone());
                // The path may exist here as an empty directory. If it were uploaded, the merge would delete the
                // deployed files in it.
                self.excluded.insert(path.clone());
                missing.push(path.clone());
            }
        }
        missing
    }

    /// Combines the fingerprint into one digest, with which the name of the version's volume ends.
    pub fn id(&self) -> String {
        let mut context = Context::new(&SHA256);
        context.update(self.fingerprint.tracked.as_bytes());
        for (path, digest) in &self.fingerprint.ignored {
            add_entry(&mut context, path, digest.as_bytes());
        }
        shorten(context)
    }

    /// A digest of each file's path and content, for [`Merge::replace`](orca_model::spec::merge::Merge::replace). The
    /// Compose and env files are omitted, because the digest of an env file would confirm a guess of its passwords.
    pub fn file_digests(&self) -> impl Iterator<Item = String> {
        self.files.iter().filter(|(path, _)| !is_project_file(path)).map(|(path, digest)| {
            let mut context = Context::new(&SHA256);
            add_entry(&mut context, path, digest);
            shorten(context)
        })
    }
}

impl Scanner<'_> {
    /// Classifies an entry, and returns whether it is part of the version. A directory is visited before its entries.
    fn visit(&mut self, path: &str, is_directory: bool) -> bool {
        let name = file_name(path);
        if self.options.skipped.contains(path) || TOOL_ENTRIES.contains(&name) || extension(name) == "swp" {
            self.excluded.insert(path.to_owned());
            return false;
        }

        let project_path = join(self.root, &format!("./{path}"));
        let has_ignored_parent = ignored_parent(path, &self.ignored).is_some();
        // Only the outermost ignored entry counts as one, because its digest covers everything below it.
        let is_ignored = !has_ignored_parent && self.ignore_rules.is_ignored(&project_path, is_directory);

        // Names below an ignored path are not examined, because installed packages have entries with any name.
        let may_be_data = self.options.skips_data && !has_ignored_parent;
        if may_be_data && self.is_local_data(path, &project_path, is_directory, is_ignored) {
            self.excluded.insert(path.to_owned());
            self.data_paths.insert(path.to_owned());
            return false;
        }

        if is_ignored && is_relative_path(path) && self.ignored.len() < IGNORED_PATHS_MAX {
            self.ignored.insert(path.to_owned());
        } else if is_ignored {
            // The entry cannot have a digest of its own, because there are too many, or because its name is not
            // valid as a kept path. Its directory is kept instead.
            self.partly_ignored.insert(path.rsplit_once('/').map_or(path, |(parent, _)| parent).to_owned());
        } else if is_directory && !has_ignored_parent {
            // The directory's `.gitignore` applies to its entries, which are visited next.
            self.ignore_rules.read(&project_path, self.files);
        }
        true
    }

    /// Whether an entry looks like data that a local run of the project has written. `path` is relative to the mount,
    /// and `project_path` is the same entry relative to the project.
    fn is_local_data(&self, path: &str, project_path: &str, is_directory: bool, is_ignored: bool) -> bool {
        if is_ignored && path.split('/').any(has_data_name) {
            return true;
        }
        if !is_directory {
            return is_data_file(path);
        }

        // These names usually mean data, unless the directory has source code.
        if path == "data" || file_name(path) == "uploads" {
            let names = self.files.list(project_path).unwrap_or_default();
            let has_source_files = names.iter().any(|name| is_source_file(name));
            if !has_source_files {
                return true;
            }
        }

        is_database_directory(project_path, self.files)
    }
}

/// Whether this is a Compose file or an env file at the top of the project.
fn is_project_file(path: &str) -> bool {
    let is_compose_file = (path.starts_with("compose.") || path.starts_with("docker-compose."))
        && matches!(extension(path).as_str(), "yaml" | "yml");
    !path.contains('/') && (is_compose_file || path == ".env" || path.starts_with(".env."))
}

/// The ignored entry that is or contains this path.
fn ignored_parent<'a>(path: &str, ignored: &'a SortedSet<String>) -> Option<&'a String> {
    let mut prefixes = path.match_indices('/').map(|(slash, _)| &path[..slash]).chain([path]);
    prefixes.find_map(|prefix| ignored.get(prefix))
}

/// Whether a new file takes the place of a missing one, as when a bundler puts a hash into its name. Both must
/// have the same directory and extension, like `app.3f2a.js` and `app.9c41.js`.
fn is_rebuilt_file(missing: &str, added: &str) -> bool {
    !extension(missing).is_empty()
        && extension(missing) == extension(added)
        && missing.strip_suffix(file_name(missing)) == added.strip_suffix(file_name(added))
}

/// Combines the digests of single files into one for each ignored path, and one for all other files.
fn combine_digests(digests: &SortedMap<String, FileDigest>, ignored: &SortedSet<String>) -> MountFingerprint {
    let mut tracked = Context::new(&SHA256);
    for (path, digest) in digests.iter().filter(|(path, _)| ignored_parent(path, ignored).is_none()) {
        add_entry(&mut tracked, path, digest);
    }

    // An ignored file may hold a password, and anyone who reads the record could test guesses against a plain digest.
    // The tracked files therefore act as a salt: each digest continues from their hash state, which is not recorded.
    let mut contexts: SortedMap<&String, Context> = SortedMap::new();
    for (path, digest) in digests {
        if let Some(parent) = ignored_parent(path, ignored) {
            add_entry(contexts.entry(parent).or_insert_with(|| tracked.clone()), path, digest);
        }
    }

    let ignored = contexts.into_iter().map(|(path, context)| (path.clone(), shorten(context))).collect();
    MountFingerprint { tracked: shorten(tracked), ignored }
}

fn add_entry(context: &mut Context, path: &str, digest: &[u8]) {
    context.update(path.as_bytes());
    context.update(b"\0");
    context.update(digest);
}

/// Finishes a digest, and returns its first [`VERSION_DIGITS`] hexadecimal digits.
fn shorten(context: Context) -> String {
    let mut text = String::new();
    for byte in &context.finish().as_ref()[..VERSION_DIGITS / 2] {
        let _ = write!(text, "{byte:02x}"); // Writing to a String cannot fail.
    }
    text
}
