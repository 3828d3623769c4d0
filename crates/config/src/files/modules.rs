//! Reads the local components of a project, and packs the files of each module into a tar archive. An archive has only
//! names and contents, so its digest is the same in every checkout.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::Label;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::spec::{Project, Source};

use super::{ConfigLoadError, ReadOptions};

/// Entries of a directory that are omitted: the history and the secrets of the project, and the metadata of Finder.
const OMITTED_NAMES: [&str; 3] = [".git", ".env", ".DS_Store"];
/// The depth of directories, which ends a cycle of symbolic links.
const DEPTH_MAX: usize = 32;

/// Fills in the digests of the modules and their files, and adds the contents to `contents`.
pub(super) fn read(
    options: ReadOptions<'_>,
    project: &mut Project,
    service_file: &Path,
    contents: &mut SortedMap<String, Vec<u8>>,
) -> Result<(), ConfigLoadError> {
    let directory = service_file.parent().unwrap_or(Path::new("."));
    // Hundreds of services may share one module.
    let mut digests: SortedMap<String, String> = SortedMap::new();

    for service in project.services.values_mut() {
        let Source::Module(module) = &mut service.source else { continue };
        if !module.files.is_empty() {
            module.files_digest = Some(store(pack_files(options, &service.name, directory, &module.files)?, contents));
        }
        // The servers pull and build the other modules.
        if service.build.is_some() || module.registry_reference().is_some() {
            continue;
        }

        if !digests.contains_key(&module.path) {
            let bytes = read_component(options, &service.name, &directory.join(&module.path))?;
            digests.insert(module.path.clone(), store(bytes, contents));
        }
        module.digest = digests.get(&module.path).cloned();
    }

    Ok(())
}

/// Returns the digest.
fn store(mut bytes: Vec<u8>, contents: &mut SortedMap<String, Vec<u8>>) -> String {
    let digest = hex::encode(digest::digest(&digest::SHA256, &bytes));
    // The spare capacity would count against the memory limit of a repository's reader.
    bytes.shrink_to_fit();
    contents.insert(digest.clone(), bytes);
    digest
}

fn read_component(options: ReadOptions<'_>, service: &Label, path: &Path) -> Result<Vec<u8>, ConfigLoadError> {
    let name = format!("the module of `{service}`, {},", path.display());
    let mut bytes = Vec::new();
    let result = options.open(path).and_then(|opened| opened.take(MODULE_BYTES_MAX + 1).read_to_end(&mut bytes));

    result.map_err(|error| {
        let fix = "build it, or correct `module`; the path is relative to the file that refers to it";
        ConfigLoadError::new(format!("{name} cannot be read")).why(error.to_string()).fix(fix)
    })?;

    if bytes.len() as u64 > MODULE_BYTES_MAX {
        let fix = "build it for release (`cargo build --release`), and strip it; list large data in `[[service.file]]`";
        let message = format!("{name} exceeds the limit of {} MiB", MODULE_BYTES_MAX >> 20);
        return Err(ConfigLoadError::new(message).fix(fix));
    }

    match (options.describe_invalid_module)(&bytes) {
        Some((description, fix)) => Err(ConfigLoadError::new(format!("{name} is {description}")).fix(fix)),
        None => Ok(bytes),
    }
}

fn pack_files(
    options: ReadOptions<'_>,
    service: &Label,
    directory: &Path,
    files: &SortedMap<String, String>,
) -> Result<Vec<u8>, ConfigLoadError> {
    let mut archive = tar::Builder::new(Vec::new());
    let sources =
        files.iter().rev().map(|(path, source)| (directory.join(source), path.trim_start_matches('/').into(), 0));
    // The source, the name in the archive and the depth. The last element is added next.
    let mut pending: Vec<(PathBuf, PathBuf, usize)> = sources.collect();

    while let Some((source, name, depth)) = pending.pop() {
        let children = add_entry(options, &mut archive, &source, &name).map_err(|error| {
            ConfigLoadError::new(format!("a file of `{service}`, {}, cannot be read", source.display()))
                .why(error.to_string())
                .fix("correct `source` in [[service.file]]; the path is relative to the file that refers to it")
        })?;

        // The end of the archive takes two blocks.
        if archive.get_ref().len() as u64 + 1024 > MODULE_BYTES_MAX {
            let message = format!("the files of `{service}` exceed the limit of {} MiB", MODULE_BYTES_MAX >> 20);
            return Err(ConfigLoadError::new(message).fix("list only the files that the module reads"));
        }
        if depth == DEPTH_MAX && !children.is_empty() {
            let message = format!("{} is nested in more than {DEPTH_MAX} directories", source.display());
            return Err(ConfigLoadError::new(message).fix("remove the symbolic link that leads to its own parent"));
        }
        pending.extend(children.iter().rev().map(|child| (source.join(child), name.join(child), depth + 1)));
    }

    Ok(archive.into_inner().expect("writing to memory does not fail"))
}

/// Adds a file or a directory, and returns the sorted names of a directory's entries. Symbolic links are followed.
fn add_entry(
    options: ReadOptions<'_>,
    archive: &mut tar::Builder<Vec<u8>>,
    source: &Path,
    name: &Path,
) -> io::Result<Vec<PathBuf>> {
    options.check_inside_root(source)?;
    let metadata = fs::metadata(source)?;
    let is_root = name.as_os_str().is_empty();
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);

    if metadata.is_dir() {
        if !is_root {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_size(0);
            archive.append_data(&mut header, name, io::empty())?;
        }

        let children = fs::read_dir(source)?.map(|entry| Ok(entry?.file_name().into()));
        let mut children = children.collect::<io::Result<Vec<PathBuf>>>()?;
        children.retain(|child| !OMITTED_NAMES.iter().any(|omitted| child == Path::new(omitted)));
        children.stable_sort();
        return Ok(children);
    }

    if is_root {
        return Err(io::Error::other("only a directory can have the path `/`"));
    }
    // Opening a pipe would block.
    if !metadata.is_file() {
        return Err(io::Error::other("it is neither a file nor a directory"));
    }

    let mut content = Vec::new();
    fs::File::open(source)?.take(MODULE_BYTES_MAX).read_to_end(&mut content)?;
    header.set_size(content.len() as u64);
    archive.append_data(&mut header, name, content.as_slice())?;
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn pack(root: &Path, path: &str, source: &str) -> Result<Vec<u8>, String> {
        let options = ReadOptions { root: Some(root), describe_invalid_module: |_| None };
        let files = SortedMap::from([(path.to_owned(), source.to_owned())]);
        pack_files(options, &"web".parse().unwrap(), root, &files).map_err(|error| format!("{error:?}"))
    }

    fn names(archive: &[u8]) -> Vec<String> {
        let mut archive = tar::Archive::new(archive);
        archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect()
    }

    #[test]
    fn an_archive_depends_only_on_names_and_contents() {
        let root = tempfile::tempdir().unwrap();
        let long_name = format!("{} ü.png", "x".repeat(150));
        fs::create_dir_all(root.path().join("public/empty")).unwrap();
        for name in ["b.css", &long_name, "a.html", ".env", ".DS_Store"] {
            fs::write(root.path().join("public").join(name), [0, 0xff]).unwrap();
        }

        let archive = pack(root.path(), "/", "public").unwrap();
        assert_eq!(names(&archive), ["a.html", "b.css", "empty", &long_name]);
        assert_eq!(names(&pack(root.path(), "/etc/page", "public/a.html").unwrap()), ["etc/page"]);

        fs::set_permissions(root.path().join("public/b.css"), fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(pack(root.path(), "/", "./public/").unwrap(), archive);
        fs::write(root.path().join("public/b.css"), "changed").unwrap();
        assert_ne!(pack(root.path(), "/", "public").unwrap(), archive);
    }

    #[test]
    fn a_source_that_cannot_be_packed_is_named_with_the_reason() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["outside", "cycle"] {
            fs::create_dir(root.path().join(directory)).unwrap();
        }
        symlink("/etc/passwd", root.path().join("outside/link")).unwrap();
        symlink(".", root.path().join("cycle/link")).unwrap();
        fs::File::create(root.path().join("large")).unwrap().set_len(MODULE_BYTES_MAX).unwrap();

        for (path, source, reason) in [
            ("/a", "absent", "No such file"),
            ("/a", "outside", "outside the repository"),
            ("/a", "cycle", "nested in more than"),
            ("/a", "large", "exceed the limit"),
            ("/", "large", "only a directory"),
        ] {
            let error = pack(root.path(), path, source).map(drop).unwrap_err();
            assert!(error.contains(reason), "{source}: {error}");
        }
    }
}
