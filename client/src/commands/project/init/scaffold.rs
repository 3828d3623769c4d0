//! The files that a template writes next to its service.toml.
//!
//! `--force` applies only to the service.toml. These files never replace an existing file, because it may be the user's
//! source code.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// A file that is embedded in the binary.
pub struct TemplateFile {
    /// Relative to the directory of the service.toml.
    name: &'static str,
    content: &'static [u8],
}

pub const HELLO_MODULE: &[TemplateFile] =
    &[TemplateFile { name: "hello.wasm", content: include_bytes!("../../../../../examples/hello/hello.wasm") }];

pub const RUST_PROJECT: &[TemplateFile] = &[
    TemplateFile { name: "Cargo.toml", content: include_bytes!("rust/Cargo.toml.in") },
    TemplateFile { name: "src/lib.rs", content: include_bytes!("rust/lib.rs.in") },
];

pub const JAVASCRIPT_PROJECT: &[TemplateFile] = &[
    TemplateFile { name: "app.js", content: include_bytes!("javascript/app.js.in") },
    TemplateFile { name: "build.sh", content: include_bytes!("javascript/build.sh.in") },
    TemplateFile { name: "package.json", content: include_bytes!("javascript/package.json.in") },
    TemplateFile { name: "wit/world.wit", content: include_bytes!("javascript/world.wit.in") },
];

pub const PYTHON_PROJECT: &[TemplateFile] = &[
    TemplateFile { name: "app.py", content: include_bytes!("python/app.py.in") },
    TemplateFile { name: "build.sh", content: include_bytes!("python/build.sh.in") },
    TemplateFile { name: "build_entry.py", content: include_bytes!("python/build_entry.py") },
    TemplateFile { name: "requirements.txt", content: include_bytes!("python/requirements.txt.in") },
];

/// The first of the files that exists in `directory` with different content.
pub fn find_conflict(directory: &Path, files: &[TemplateFile]) -> Option<PathBuf> {
    files.iter().find_map(|file| {
        let path = directory.join(file.name);
        let is_same = path.is_file() && fs::read(&path).is_ok_and(|content| content == file.content);
        (exists(&path) && !is_same).then_some(path)
    })
}

/// Whether the name is in use. Unlike `Path::exists`, this includes a broken symbolic link.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// The files and directories that were created. Dropping it removes them, so that a failed command leaves no partial
/// project.
#[derive(Default)]
pub struct CreatedFiles {
    files: Vec<PathBuf>,
    directories: Vec<PathBuf>,
}

impl CreatedFiles {
    /// Creates the files that are missing in `directory`. An error includes the path that could not be written.
    pub fn create(directory: &Path, files: &[TemplateFile]) -> Result<CreatedFiles, (PathBuf, io::Error)> {
        let mut created = CreatedFiles::default();
        for file in files {
            let path = directory.join(file.name);
            if exists(&path) {
                continue;
            }
            if let Some(parent) = path.parent().filter(|parent| *parent != directory && !exists(parent)) {
                fs::create_dir(parent).map_err(|error| (parent.to_owned(), error))?;
                created.directories.push(parent.to_owned());
            }
            create(&path, file.content).map_err(|error| (path.clone(), error))?;
            created.files.push(path);
        }
        Ok(created)
    }

    /// Keeps the files and returns their paths.
    pub fn keep(mut self) -> Vec<PathBuf> {
        self.directories.clear();
        std::mem::take(&mut self.files)
    }
}

impl Drop for CreatedFiles {
    fn drop(&mut self) {
        // Errors are ignored: the command reports the failure that caused the cleanup.
        for file in &self.files {
            let _ = fs::remove_file(file);
        }
        for directory in &self.directories {
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Creates a file that must not exist, and removes it again if the write fails.
pub fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
    file.write_all(content).inspect_err(|_| {
        let _ = fs::remove_file(path); // The write error is the one to report.
    })
}

/// Creates or replaces a file. A regular file keeps its old content if the write fails.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let Ok(old) = path.symlink_metadata() else { return create(path, content) };
    if !old.is_file() {
        // A rename would replace the link or the device itself.
        return fs::write(path, content);
    }
    orca_files::replace(path, old.permissions().mode() & 0o7777, content)
}
