//! Finds the env files with secrets and the private keys that a build copies into its image. Everyone who can run, export or restore
//! the image could read them there, so no such image is built.

use std::path::Path;

use orca_config::env_file::contains_secrets;
use orca_model::image::build::Entry;
use orca_model::spec::BuildSpec;

use crate::ignore::IgnoreFile;
use crate::{image_files, tree};

/// A key with its certificate chain is smaller.
const KEY_BYTES_MAX: usize = 32 << 10;
/// The files with these extensions, or with none, are searched for a key.
const KEY_EXTENSIONS: [&str; 9] = ["pem", "key", "p8", "priv", "private", "rsa", "asc", "crt", "json"];
/// An env file with one of these words in its name has no real values.
const SAMPLE_WORDS: [&str; 6] = ["example", "sample", "template", "dist", "defaults", "test"];
/// Libraries include keys for their tests.
const DEPENDENCY_DIRECTORIES: [&str; 3] = ["node_modules", "vendor", "site-packages"];
const CANDIDATES_MAX: usize = 64;
/// The others are reported once these are fixed.
const DESCRIPTIONS_MAX: usize = 5;

pub struct Input<'a> {
    pub root: &'a Path,
    pub entries: &'a tree::Entries,
    pub build: &'a BuildSpec,
    pub dockerfile: &'a str,
    pub ignore_file: &'a IgnoreFile,
}

/// The descriptions do not name the service, so that services with the same build produce the same ones.
pub fn describe_copied_secrets(input: &Input<'_>) -> Vec<String> {
    let sensitive = input.entries.iter().filter(|(path, entry)| is_sensitive(input, path, entry));
    let candidates: Vec<&str> = sensitive.map(|(path, _)| path.as_str()).take(CANDIDATES_MAX).collect();
    if candidates.is_empty() {
        return Vec::new();
    }

    let copied = image_files::select(input.dockerfile, input.build.target.as_deref(), &candidates);
    copied.into_iter().take(DESCRIPTIONS_MAX).map(|path| describe(input, path)).collect()
}

fn is_sensitive(input: &Input<'_>, path: &str, entry: &Entry) -> bool {
    let Entry::File { size, .. } = entry else { return false };
    if *size == 0 || path.split('/').any(|name| DEPENDENCY_DIRECTORIES.contains(&name)) {
        return false;
    }

    let file = input.root.join(path);
    let has_secrets = if is_env_file(path) {
        tree::read(&file, KEY_BYTES_MAX)
            .ok()
            .is_none_or(|bytes| String::from_utf8_lossy(&bytes).lines().any(contains_secrets))
    } else {
        *size <= KEY_BYTES_MAX as u64 && has_private_key(&file)
    };
    has_secrets && !input.ignore_file.text.lines().any(|line| line.trim().strip_prefix('!') == Some(path))
}

fn is_env_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    (name == ".env" || name.starts_with(".env.")) && !name.split('.').any(|word| SAMPLE_WORDS.contains(&word))
}

fn has_private_key(path: &Path) -> bool {
    if path.extension().is_some_and(|extension| !KEY_EXTENSIONS.iter().any(|known| extension == *known)) {
        return false;
    }

    let bytes = tree::read(path, KEY_BYTES_MAX).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut labels = text.split("-----BEGIN ").skip(1).filter_map(|rest| rest.split_once("-----"));
    labels.any(|(label, _)| label.contains("PRIVATE KEY"))
}

fn describe(input: &Input<'_>, path: &str) -> String {
    let kind = if is_env_file(path) { "env file" } else { "private key" };
    let directory = input.build.path.trim_start_matches("./").trim_end_matches('/');
    let prefix = if matches!(directory, "" | ".") { String::new() } else { format!("{directory}/") };
    let repository = input.build.repo.as_ref().map(|repo| format!(" in {}", repo.url)).unwrap_or_default();
    let ignore_file = &input.ignore_file.name;

    let description = format!(
        "the {kind} {prefix}{path} is copied into an image, where every user of the image can read it; add the line \
         `{path}` to {prefix}{ignore_file}{repository}, or `!{path}` if the image needs it"
    );
    description.replace(char::is_control, " ")
}
