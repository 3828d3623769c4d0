//! A repository in a local directory. Writes are atomic: each file is written under a temporary name, synced, and
//! renamed.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};

use crate::store::{self, LOCKS, ListedFile, Store};

#[derive(Debug)]
pub struct Directory {
    pub root: PathBuf,
}

impl Directory {
    fn path(&self, file_type: FileType, id: &Id) -> PathBuf {
        self.root.join(store::path(file_type, id))
    }

    /// Appends the files below a directory of the repository. Partially written files are skipped, because their names
    /// are not IDs.
    fn collect_files(directory: &Path, files: &mut Vec<ListedFile>) -> io::Result<()> {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };

        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                Directory::collect_files(&entry.path(), files)?;
            } else if let Some(id) = entry.file_name().to_str().and_then(|name| name.parse::<Id>().ok()) {
                // Another process may have removed it since the listing.
                if let Some(metadata) = none_if_not_found(entry.metadata())? {
                    let size = u32::try_from(metadata.len()).unwrap_or(u32::MAX);
                    let version = format!("{}.{:09}", metadata.mtime(), metadata.mtime_nsec());
                    files.push(ListedFile { id, size, version });
                }
            }
        }
        Ok(())
    }

    fn write(path: &Path, content: &BytesList) -> io::Result<()> {
        create_directory(path.parent().unwrap_or(path))?;
        orca_files::replace_with(path, orca_files::PRIVATE, |file| {
            content.slice().iter().try_for_each(|bytes| file.write_all(bytes))
        })
    }
}

fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn create_directory(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

impl ReadBackend for Directory {
    fn location(&self) -> String {
        self.root.display().to_string()
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if file_type == FileType::Config {
            return match fs::metadata(self.root.join(file_type.dirname())) {
                Ok(metadata) => Ok(vec![(Id::default(), u32::try_from(metadata.len()).unwrap_or(u32::MAX))]),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                Err(error) => Err(store::access_error("listed", file_type.dirname(), error)),
            };
        }

        self.list_files(file_type.dirname())
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        let read = fs::read(self.path(file_type, id));
        read.map(Bytes::from).map_err(|error| store::access_error("read", &store::path(file_type, id), error))
    }

    fn read_partial(&self, file_type: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let mut bytes = vec![0; length as usize];
        let read = File::open(self.path(file_type, id)).and_then(|file| file.read_exact_at(&mut bytes, offset.into()));
        read.map(|()| Bytes::from(bytes))
            .map_err(|error| store::access_error("read", &store::path(file_type, id), error))
    }

    fn warmup_path(&self, file_type: FileType, id: &Id) -> String {
        self.path(file_type, id).display().to_string()
    }
}

impl WriteBackend for Directory {
    fn create(&self) -> RusticResult<()> {
        let directories = ["keys", "snapshots", "index", LOCKS].map(str::to_owned);
        let packs = (0..=u8::MAX).map(|first| format!("data/{first:02x}"));
        directories.into_iter().chain(packs).try_for_each(|directory| {
            create_directory(&self.root.join(&directory))
                .map_err(|error| store::access_error("made", &directory, error))
        })
    }

    fn write_bytes(&self, file_type: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let written = Directory::write(&self.path(file_type, id), &content);
        written.map_err(|error| store::access_error("written", &store::path(file_type, id), error))
    }

    fn remove(&self, file_type: FileType, id: &Id, _: bool) -> RusticResult<()> {
        let removed = none_if_not_found(fs::remove_file(self.path(file_type, id)));
        removed.map(drop).map_err(|error| store::access_error("removed", &store::path(file_type, id), error))
    }
}

impl Store for Directory {
    fn list_directory(&self, directory: &str) -> RusticResult<Vec<ListedFile>> {
        let mut files = Vec::new();
        Directory::collect_files(&self.root.join(directory), &mut files)
            .map_err(|error| store::access_error("listed", directory, error))?;
        Ok(files)
    }

    fn read_file(&self, path: &str) -> RusticResult<Option<Bytes>> {
        let read = none_if_not_found(fs::read(self.root.join(path)).map(Bytes::from));
        read.map_err(|error| store::access_error("read", path, error))
    }

    fn write_file(&self, path: &str, content: Bytes) -> RusticResult<()> {
        Directory::write(&self.root.join(path), &content.into())
            .map_err(|error| store::access_error("written", path, error))
    }

    fn remove_file(&self, path: &str) -> RusticResult<()> {
        let removed = none_if_not_found(fs::remove_file(self.root.join(path)));
        removed.map(drop).map_err(|error| store::access_error("removed", path, error))
    }
}
