//! On-disk and in-memory file sources for the importer.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use orca_compose::directory::ProjectDirectory;
use orca_compose::{EntryFilter, FileDigest, Files, ImportResult, PathKind, Request, import};
use orca_config::toml::{Problem, SourceFile};
use orca_model::collections::SortedMap;

/// A directory of the repository, which appears as /srv/NAME in the output.
pub struct Directory {
    pub path: PathBuf,
    pub name: String,
}

impl Files for Directory {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        let text = std::fs::read_to_string(self.path.join(path)).map_err(|error| error.to_string())?;
        Ok(SourceFile { name: path.to_owned(), text })
    }

    fn kind(&self, path: &str) -> PathKind {
        match std::fs::metadata(self.path.join(path)) {
            Err(_) => PathKind::Missing,
            Ok(metadata) if metadata.is_dir() => PathKind::Directory,
            Ok(metadata) if metadata.permissions().mode() & 0o111 != 0 => PathKind::Executable,
            Ok(_) => PathKind::File,
        }
    }

    fn list(&self, path: &str) -> Option<Vec<String>> {
        std::fs::read_dir(self.path.join(path)).ok()?.map(|entry| entry.ok()?.file_name().into_string().ok()).collect()
    }

    fn fingerprint(&self, _: &str) -> Option<String> {
        None
    }

    fn digest_files(
        &self,
        path: &str,
        bytes_max: u64,
        filter: EntryFilter<'_>,
    ) -> Option<SortedMap<String, FileDigest>> {
        ProjectDirectory { directory: self.path.clone() }.digest_files(path, bytes_max, filter)
    }

    fn absolute(&self, path: &str) -> String {
        if path.starts_with('/') { path.to_owned() } else { format!("/srv/{}/{path}", self.name) }
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

/// File contents by path.
#[derive(Default)]
pub struct MemoryFiles(pub SortedMap<&'static str, &'static str>);

impl Files for MemoryFiles {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        let text = self.0.get(path).ok_or("there is no such file")?;
        Ok(SourceFile { name: path.to_owned(), text: (*text).to_owned() })
    }

    fn kind(&self, path: &str) -> PathKind {
        match self.list(path) {
            _ if self.0.contains_key(path) => PathKind::File,
            Some(names) if !names.is_empty() => PathKind::Directory,
            _ => PathKind::Missing,
        }
    }

    fn list(&self, path: &str) -> Option<Vec<String>> {
        let children =
            self.0.keys().filter_map(|file_path| file_path.strip_prefix(path)?.strip_prefix('/')?.split('/').next());
        let mut names: Vec<String> = children.map(str::to_owned).collect();
        names.dedup();
        Some(names)
    }

    fn fingerprint(&self, path: &str) -> Option<String> {
        Some(
            self.0
                .iter()
                .filter(|(name, _)| name.starts_with(path))
                .map(|(_, text)| text.len())
                .sum::<usize>()
                .to_string(),
        )
    }

    fn digest_files(&self, path: &str, _: u64, filter: EntryFilter<'_>) -> Option<SortedMap<String, FileDigest>> {
        let mut digests = SortedMap::new();
        for (name, text) in &self.0 {
            let Ok(relative) = Path::new(name).strip_prefix(path) else { continue };
            let relative = relative.to_str()?;
            if filter(relative, false) {
                digests.insert(relative.to_owned(), digest(&SHA256, text.as_bytes()).as_ref().try_into().ok()?);
            }
        }
        Some(digests)
    }

    fn absolute(&self, path: &str) -> String {
        if path.starts_with('/') { path.to_owned() } else { format!("/srv/{path}") }
    }

    fn variable(&self, name: &str) -> Option<String> {
        (name == "HOME").then(|| "/root".to_owned())
    }
}

/// Imports one file that is called compose.yaml.
pub fn import_text(text: &str, files: &dyn Files) -> Result<ImportResult, Vec<Problem>> {
    let source = SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() };
    import(&Request { sources: vec![source], default_name: "shop".to_owned(), ..Request::default() }, files)
}

/// The import's notes as text.
pub fn notes(imported: &ImportResult) -> String {
    let lines = imported
        .notes
        .iter()
        .map(|note| format!("{:?} {}:{} {}: {}\n", note.severity, note.file, note.line, note.key, note.text));
    lines.collect()
}

/// The service.toml and the notes for a valid file that refers to no other.
pub fn converted(text: &str) -> (String, String) {
    let imported = import_text(text, &MemoryFiles::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    (imported.text.clone(), notes(&imported))
}
