//! Converts a Compose project to an equivalent service.toml and a list of notes. Files are read through [`Files`]; this
//! crate does not contact a cluster or Docker.
//!
//! No key is dropped silently. [`keys`] lists every key of the Compose specification, and each mapping is read through
//! [`reader::Fields`], which reports the keys that were not consumed.
//!
//! [`yaml`] parses a file into a tree with positions, [`variables`] substitutes `${NAME}`, [`load`] and [`merge`]
//! combine all files into one project, [`project`] and [`service`] convert it to tables, and [`write`] formats them.

pub mod keys;
mod load;
mod merge;
mod ports;
mod problem;
mod project;
mod reader;
mod secret;
mod service;
mod units;
mod variables;
mod volumes;
mod write;
mod yaml;

use std::collections::BTreeMap;

use orca_config::toml::{Problem, SourceFile};
use orca_model::id::LABEL_LENGTH_MAX;
use serde::Serialize;

pub use self::reader::Weight;

/// The file type of a project path, which determines how it is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// Text that is short enough to be a part of the deploy.
    File,
    /// The same, and it can be run.
    Program,
    Directory,
    /// Too large, not text, a socket.
    Other,
    Missing,
}

/// The files around the ones that are imported. Paths are relative to the project's directory, or absolute.
pub trait Files {
    /// With the name to call it by in messages. The error is the reason alone.
    fn read(&self, path: &str) -> Result<SourceFile, String>;
    fn kind(&self, path: &str) -> PathKind;
    /// With `~` replaced, too.
    fn absolute(&self, path: &str) -> String;
    /// Of the environment of the command.
    fn variable(&self, name: &str) -> Option<String>;
}

#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The Compose files; the later ones win.
    pub sources: Vec<SourceFile>,
    /// Services of other profiles are left out.
    pub profiles: Vec<String>,
    /// The project's name if the files do not say.
    pub default_name: String,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    pub project: String,
    /// The text of service.toml.
    pub text: String,
    pub services: usize,
    pub jobs: usize,
    /// What matters most comes first.
    pub notes: Vec<Note>,
    /// The secrets that the text refers to, with the values that the files have for them.
    pub secrets: BTreeMap<String, Option<String>>,
}

/// A difference, an omission or a required manual step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Note {
    pub weight: Weight,
    /// As a path: `services.web.ports`.
    pub key: String,
    pub file: String,
    /// From 1.
    pub line: usize,
    pub text: String,
}

/// A text as it is read here, and so as places in it are counted: without the mark that editors of other systems put at
/// the beginning, and without their line ends.
pub fn plain(text: String) -> String {
    match text.strip_prefix('\u{feff}') {
        Some(rest) => rest.replace("\r\n", "\n"),
        None if text.contains('\r') => text.replace("\r\n", "\n"),
        None => text,
    }
}

/// Turns a Compose project into a service.toml, or says everything that is wrong with it.
pub fn import(request: Request, files: &dyn Files) -> Result<Imported, Vec<Problem>> {
    project::import(request, files)
}

/// A name that can be one here: as it is, if possible.
fn label(text: &str) -> String {
    let name: String = text
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' { c } else { '-' })
        .take(LABEL_LENGTH_MAX)
        .collect();
    let name = name.trim_matches(['-', '_']);
    if name.is_empty() { "unnamed".to_owned() } else { name.to_owned() }
}
