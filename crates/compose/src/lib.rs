//! Converts a Compose project to an equivalent service.toml and a list of notes. Files are read through [`Files`]; this
//! crate does not contact a cluster or Docker.
//!
//! No key is dropped silently. [`keys`] lists every key of the Compose specification, and each mapping is read through
//! [`reader::Fields`], which reports the keys that were not consumed.
//!
//! [`yaml`] parses a file into a tree with positions, [`variables`] substitutes `${NAME}`, [`load`] and [`merge`]
//! combine all files into one project, [`project`] and [`service`] convert it to tables, and [`write`] formats them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod acknowledge;
mod budget;
pub mod checkout;
pub mod directory;
mod dropped;
mod environment;
mod inputs;
pub mod keys;
mod load;
mod merge;
mod monitoring;
mod names;
mod networks;
pub mod new_volumes;
mod nfs;
mod overrides;
mod ports;
mod problem;
mod project;
mod proxy;
mod publish;
mod reader;
mod restart;
mod secret;
mod selection;
mod service;
mod units;
mod variables;
mod volumes;
mod volumes_from;
mod write;
mod yaml;

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use orca_config::toml::{Problem, SourceFile};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::LABEL_LENGTH_MAX;
use orca_model::project::inputs::SecretInputs;
use orca_model::project::mounts::{FilePermissions, PathPermissions};
use orca_model::project::{DeployInputs, DeployedProject, ProjectRecord};
use serde::Serialize;

pub use self::reader::NoteSeverity;

/// The file type of a project path, which determines how it is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// A text file that is short enough to be included in the deploy request.
    File,
    /// Like `File`, and executable.
    Executable,
    Directory,
    /// A file that is too large or not text, or a socket.
    Other,
    Missing,
}

/// The SHA-256 digest of a file's type and content.
pub type FileDigest = [u8; 32];
/// Decides whether an entry is included, given its relative path and whether it is a directory. It receives a directory
/// before its entries.
pub type EntryFilter<'a> = &'a mut dyn FnMut(&str, bool) -> bool;

/// A directory that may have files of which Git has no copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkingDirectory {
    /// Distinguishes it from every other copy, also from an earlier one at the same path.
    pub id: String,
    /// The files of the current commit, relative to the directory. Empty outside a repository.
    pub committed: SortedSet<String>,
}

/// Access to the files that an import refers to. Paths are absolute or relative to the project's directory.
pub trait Files {
    /// Returns the unchanged text of a file with its display name. The error contains only the reason.
    fn read(&self, path: &str) -> Result<SourceFile, String>;
    /// Like `read`, but [decodes](orca_config::text::decode) the file. This is for Compose files and env files, and never
    /// for a file that is mounted.
    fn read_decoded(&self, path: &str) -> Result<SourceFile, String> {
        self.read(path)
    }
    fn kind(&self, path: &str) -> PathKind;
    /// `None` if the path is missing, or has no owner and mode of its own, as in the checkout of a push.
    fn permissions(&self, _path: &str) -> Option<FilePermissions> {
        None
    }
    /// The names in a directory, or `None` if it cannot be read.
    fn list(&self, path: &str) -> Option<Vec<String>>;
    /// The digest in the names of the read-only volumes that were deployed without a record. It depends on the umask.
    /// `None` if the directory is too large to be uploaded after every change.
    fn fingerprint(&self, path: &str) -> Option<String>;
    /// The digests of the files and links below a directory, by their relative paths, or that of a file under an empty
    /// path. Links below the path are not followed. `None` if an entry cannot be read, or a directory exceeds the size.
    fn digest_files(
        &self,
        path: &str,
        bytes_max: u64,
        filter: EntryFilter<'_>,
    ) -> Option<SortedMap<String, FileDigest>>;
    /// `None` if all files below the path are committed, as in the checkout of a push.
    fn working_directory(&self, _path: &str) -> Option<WorkingDirectory> {
        None
    }
    /// Converts a path to an absolute one, and expands `~`.
    fn absolute(&self, path: &str) -> String;
    /// The unmodified name of the project's directory, if it is known.
    fn directory_name(&self) -> Option<String> {
        None
    }
    /// Reads a variable from the command's environment.
    fn variable(&self, name: &str) -> Option<String>;
}

#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The Compose files; later ones take precedence.
    pub sources: Vec<SourceFile>,
    /// Services of other profiles are left out.
    pub profiles: Vec<String>,
    /// The project's name if the files specify none.
    pub default_name: String,
    /// A name that takes precedence over the files and the environment, as with `docker compose -p`.
    pub project_name: Option<String>,
    /// The files that replace `.env`; later ones take precedence.
    pub env_files: Vec<String>,
    /// The value of `--domain`.
    pub domains: Vec<String>,
    /// Converts the project without the stored values of inputs that are missing.
    pub drop_missing_inputs: bool,
    pub deployed: DeployedProject,
    /// The result is saved as a service.toml, in which `orca deploy` substitutes the variables of `.env`.
    pub is_for_service_file: bool,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportResult {
    pub project: String,
    /// The text of service.toml.
    pub text: String,
    pub service_count: usize,
    pub job_count: usize,
    /// Sorted by importance, highest first.
    pub notes: Vec<Note>,
    /// The secrets that service.toml refers to, with their values if the Compose project defines them.
    pub secrets: SortedMap<String, Option<String>>,
    /// The secrets without a value that Compose would treat as empty.
    pub optional_secrets: SortedSet<String>,
    /// The same secrets with their origins, for a cluster that compares them with the stored ones.
    pub secret_inputs: SecretInputs,
    /// The existing data to copy into each new volume, by volume name. service.toml cannot express this.
    pub seeds: SortedMap<String, SeedSource>,
    /// What the next conversion receives in [`Request::deployed`].
    pub record: ProjectRecord,
    /// The display names of the files that were read, besides [`Request::sources`].
    pub files_read: SortedSet<String>,
}

impl ImportResult {
    /// The notes that need no action: the differences from Compose, and the keys that Orca does not need.
    pub fn differences(&self) -> impl Iterator<Item = &Note> {
        self.notes.iter().filter(|note| match note.severity {
            NoteSeverity::ToDo => false,
            NoteSeverity::Changed => note.applies_to_deploy(),
            NoteSeverity::NotNeeded => true,
        })
    }

    /// Records that the user has seen the differences and warnings, if one is new.
    pub fn record_shown_notes(&mut self, deployed: &DeployedProject) {
        let shown: SortedSet<u32> = self.differences().chain(self.lasting_warnings()).map(Note::digest).collect();
        let has_new = shown.iter().any(|digest| !deployed.record.shown_notes.contains(digest));
        if has_new {
            self.record.shown_notes = shown;
        }
    }

    /// The texts of the warnings that an earlier deploy has shown.
    pub fn known_warnings(&self, deployed: &DeployedProject) -> Vec<String> {
        self.lasting_warnings().filter(|note| !note.is_new(deployed)).map(Note::to_string).collect()
    }

    /// The warnings except those about unapplied edits, which every deploy shows in full.
    fn lasting_warnings(&self) -> impl Iterator<Item = &Note> {
        self.notes.iter().filter(|note| note.is_deploy_warning() && !note.is_unapplied_edit)
    }

    /// What a deploy of this result sends besides its services.
    pub fn deploy_inputs(&self) -> DeployInputs {
        let warnings = self.notes.iter().filter(|note| note.is_deploy_warning());
        DeployInputs {
            record: self.record.clone(),
            secrets: self.secret_inputs.clone(),
            warnings: warnings.clone().map(Note::to_string).collect(),
            unapplied: warnings.filter(|note| note.is_unapplied_edit).map(Note::to_string).collect(),
        }
    }
}

/// The existing data that a new volume is seeded with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum SeedSource {
    /// A directory or a single file, with an absolute path. `is_data` is false if containers only read it. The
    /// `excluded` paths below it are not copied, and `permissions` replace those of the copied entries.
    Directory { path: String, is_data: bool, excluded: SortedSet<String>, permissions: PathPermissions },
    /// A Docker volume, which must exist only if it is external. An empty `subpath` means all of it.
    Docker { name: String, subpath: String, is_external: bool },
}

/// A difference, an omission or a required manual step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Note {
    #[serde(rename = "weight")]
    pub severity: NoteSeverity,
    /// The path of the Compose key, such as `services.web.ports`.
    pub key: String,
    pub file: String,
    /// The line number, starting at 1.
    pub line: usize,
    pub text: String,
    /// Whether it names an edit of the project's files that a deploy does not apply.
    #[serde(skip)]
    pub is_unapplied_edit: bool,
}

fn note_digest(key: &str, text: &str) -> u32 {
    let hash = digest(&SHA256, format!("{key}\n{text}").as_bytes());
    hash.as_ref().iter().take(4).fold(0, |number, byte| (number << 8) | u32::from(*byte))
}

impl Note {
    /// The notes for these two keys list the host access and the existing data, which a direct deploy handles.
    pub fn applies_to_deploy(&self) -> bool {
        !matches!(self.key.as_str(), "services" | "volumes")
    }

    /// Whether no earlier deploy has shown the note.
    pub fn is_new(&self, deployed: &DeployedProject) -> bool {
        !deployed.record.shown_notes.contains(&self.digest())
    }

    /// Omits the position, which changes with every line that is added above.
    fn digest(&self) -> u32 {
        note_digest(&self.key, &self.text)
    }

    pub fn is_deploy_warning(&self) -> bool {
        self.severity == NoteSeverity::ToDo && self.applies_to_deploy()
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}: {}", self.file, self.line, self.key, self.text)
    }
}

/// Normalizes line endings. Positions refer to the resulting text.
pub fn normalize_text(text: String) -> String {
    if text.contains('\r') { text.replace("\r\n", "\n") } else { text }
}

/// Converts a Compose project to a service.toml, or returns all its errors.
pub fn import(request: &Request, files: &dyn Files) -> Result<ImportResult, Vec<Problem>> {
    project::import(request, files)
}

/// The name that [`import`] gives the project, with which the caller looks up [`Request::deployed`].
pub fn project_name(request: &Request, files: &dyn Files) -> Result<String, Vec<Problem>> {
    selection::project_name(request, files)
}

/// The Compose files that `COMPOSE_FILE` lists, in the environment or in the directory's `.env`.
/// `env_files` replace `.env`.
pub fn listed_files(files: &dyn Files, env_files: &[String]) -> Vec<String> {
    // An invalid file is ignored here, because the import reports it.
    let request = Request { env_files: env_files.to_vec(), ..Request::default() };
    let sources =
        selection::env_files(&request, files).into_iter().filter_map(|file| files.read_decoded(&file.path).ok());
    let pairs = sources.filter_map(|source| {
        variables::assignments(&source.text, &|name| files.variable(name), &budget::new_budget()).ok()
    });
    let dotenv: SortedMap<String, String> = pairs.flatten().collect();
    let lookup =
        |name: &str| files.variable(name).or_else(|| dotenv.get(name).cloned()).filter(|value| !value.is_empty());
    let separator = lookup("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
    let listed = lookup("COMPOSE_FILE").unwrap_or_default();

    listed.split(&separator).filter(|path| !path.is_empty()).map(str::to_owned).collect()
}

/// Converts a name to a valid Orca name, unchanged if possible.
pub fn label(text: &str) -> String {
    let name: String = text
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' { c } else { '-' })
        .take(LABEL_LENGTH_MAX)
        .collect();
    let name = name.trim_matches(['-', '_']);
    if name.is_empty() { "unnamed".to_owned() } else { name.to_owned() }
}
