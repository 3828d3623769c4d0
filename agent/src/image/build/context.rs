//! Makes a directory equal to a manifest. The files themselves are compared, not an index of them, so an interrupted
//! transfer needs no recovery.
//!
//! Nothing is written through a link: in a valid manifest the parent of every entry is a directory, and whatever differs
//! from its entry is removed first.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use orca_model::image::build::{Entry, Manifest};

/// The agent keeps these permissions, which it needs unless it runs as root.
const DIRECTORY_MODE_MIN: u32 = 0o700;
const FILE_MODE_MIN: u32 = 0o400;

/// Updates everything except the contents of files, and returns the paths of the files that are missing.
pub fn prepare(root: &Path, manifest: &Manifest) -> io::Result<Vec<String>> {
    manifest.check().map_err(io::Error::other)?;
    remove_differing(root, Path::new(""), manifest)?;

    let mut missing = Vec::new();
    for (name, entry) in &manifest.entries {
        let path = root.join(name);
        match (entry, fs::symlink_metadata(&path).is_ok()) {
            (Entry::Directory { mode }, exists) => {
                if !exists {
                    fs::create_dir(&path)?;
                }
                fs::set_permissions(&path, Permissions::from_mode(mode | DIRECTORY_MODE_MIN))?;
            }
            (Entry::File { mode, .. }, true) => {
                fs::set_permissions(&path, Permissions::from_mode(mode | FILE_MODE_MIN))?;
            }
            (Entry::File { .. }, false) => missing.push(name.clone()),
            (Entry::Link { .. }, true) => {}
            (Entry::Link { target }, false) => symlink(target, &path)?,
        }
    }
    Ok(missing)
}

fn remove_differing(root: &Path, directory: &Path, manifest: &Manifest) -> io::Result<()> {
    // The entries are listed first, so that a deep tree does not hold a descriptor for each level.
    let children: Vec<_> = fs::read_dir(root.join(directory))?
        .map(|child| child.map(|child| child.file_name()))
        .collect::<io::Result<_>>()?;

    for name in children {
        let relative = directory.join(name);
        let path = root.join(&relative);
        let metadata = fs::symlink_metadata(&path)?;
        let entry = relative.to_str().and_then(|name| manifest.entries.get(name));
        let is_kept = entry.is_some_and(|entry| matches_entry(&path, &metadata, entry));
        match (is_kept, metadata.is_dir()) {
            (true, true) => remove_differing(root, &relative, manifest)?,
            (true, false) => {}
            (false, true) => fs::remove_dir_all(&path)?,
            (false, false) => fs::remove_file(&path)?,
        }
    }
    Ok(())
}

/// An unreadable file differs, and is therefore replaced.
fn matches_entry(path: &Path, metadata: &Metadata, entry: &Entry) -> bool {
    match entry {
        Entry::Directory { .. } => metadata.is_dir(),
        Entry::File { size, sha256, .. } => {
            metadata.is_file() && metadata.len() == *size && hash_file(path).is_ok_and(|hash| hash == *sha256)
        }
        Entry::Link { target } => fs::read_link(path).is_ok_and(|link| link.as_os_str() == target.as_str()),
    }
}

fn hash_file(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = [0; 32 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(hash.finish())),
            length => hash.update(&buffer[..length]),
        }
    }
}

/// Writes the files that [`prepare`] returned, from their concatenated contents.
pub fn receive(
    root: &Path,
    manifest: &Manifest,
    missing: &[String],
    mut next_chunk: impl FnMut() -> Option<Bytes>,
) -> io::Result<()> {
    let mut chunk = Bytes::new();
    for name in missing {
        let Some(Entry::File { mode, size, sha256 }) = manifest.entries.get(name) else { continue };
        let mut file = File::create_new(root.join(name))?;
        let mut hash = Context::new(&SHA256);
        let mut remaining = *size;
        while remaining > 0 {
            if chunk.is_empty() {
                chunk = next_chunk().ok_or_else(|| io::Error::other(format!("{name} is incomplete")))?;
            }
            let part = chunk.split_to(chunk.len().min(usize::try_from(remaining).unwrap_or(usize::MAX)));
            file.write_all(&part)?;
            hash.update(&part);
            remaining -= part.len() as u64;
        }

        if hex::encode(hash.finish()) != *sha256 {
            return Err(io::Error::other(format!("{name} changed while it was sent; deploy again")));
        }
        file.set_permissions(Permissions::from_mode(mode | FILE_MODE_MIN))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, mode: u32, text: &str) -> (String, Entry) {
        let mut hash = Context::new(&SHA256);
        hash.update(text.as_bytes());
        (path.to_owned(), Entry::File { mode, size: text.len() as u64, sha256: hex::encode(hash.finish()) })
    }

    fn directory(path: &str) -> (String, Entry) {
        (path.to_owned(), Entry::Directory { mode: 0o755 })
    }

    fn link(path: &str, target: &Path) -> (String, Entry) {
        (path.to_owned(), Entry::Link { target: target.display().to_string() })
    }

    /// Returns the paths that were missing, except an empty Dockerfile. The contents arrive in chunks that span files.
    fn synchronize(root: &Path, mut entries: Vec<(String, Entry)>, contents: &str) -> io::Result<Vec<String>> {
        entries.push(file("Dockerfile", 0o644, ""));
        let manifest = Manifest { dockerfile: "Dockerfile".to_owned(), entries: entries.into_iter().collect() };
        let mut missing = prepare(root, &manifest)?;
        let mut chunks = contents.as_bytes().chunks(2).map(Bytes::copy_from_slice);
        receive(root, &manifest, &missing, || chunks.next())?;
        missing.retain(|path| *path != manifest.dockerfile);
        Ok(missing)
    }

    #[test]
    fn only_changed_files_are_requested_and_unlisted_ones_are_removed() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path();
        let first = vec![file("a", 0o644, "one"), directory("d"), file("d/b", 0o644, "two"), file("e", 0o644, "")];
        assert_eq!(synchronize(root, first, "onetwo").unwrap(), ["a", "d/b", "e"]);

        let second = vec![file("a", 0o755, "one"), directory("d"), file("d/b", 0o644, "TWO")];
        assert_eq!(synchronize(root, second, "TWO").unwrap(), ["d/b"]);
        assert_eq!(fs::read_to_string(root.join("d/b")).unwrap(), "TWO");
        assert_eq!(fs::metadata(root.join("a")).unwrap().permissions().mode() & 0o777, 0o755);
        assert!(!root.join("e").exists());

        assert_eq!(synchronize(root, vec![file("d", 0o644, "now")], "now").unwrap(), ["d"]);
    }

    #[test]
    fn a_corrupt_or_incomplete_file_fails_and_is_requested_again() {
        let root = tempfile::tempdir().unwrap();
        let send = |contents| synchronize(root.path(), vec![file("a", 0o644, "one")], contents);
        assert!(send("on").unwrap_err().to_string().contains("a is incomplete"));
        assert!(send("two").unwrap_err().to_string().contains("a changed"));
        assert_eq!(send("one").unwrap(), ["a"]);
    }

    #[test]
    fn nothing_is_written_outside_the_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().join("root");
        let outside = scratch.path().join("outside");
        fs::create_dir(&root).unwrap();
        fs::create_dir(&outside).unwrap();

        let absolute = outside.join("x").display().to_string();
        for entries in [
            vec![file("../outside/x", 0o644, "x")],
            vec![file(&absolute, 0o644, "x")],
            vec![link("d", &outside), file("d/x", 0o644, "x")],
        ] {
            assert!(synchronize(&root, entries, "x").is_err());
        }

        // The links of an earlier build are replaced, not followed.
        synchronize(&root, vec![link("d", &outside), link("f", &outside.join("f"))], "").unwrap();
        synchronize(&root, vec![directory("d"), file("d/x", 0o644, "x"), file("f", 0o644, "f")], "xf").unwrap();
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}
