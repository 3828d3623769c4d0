//! Brings the volumes of a container up to date before it starts: [merges](orca_model::spec::merge) the deployed files
//! into them, and prepares the mounts of single files.
//!
//! A single file is mounted through a hard link beside the volume's directory. The engine would follow a symbolic link
//! inside that directory, which any container of the volume can create.
//!
//! Each deploy uploads its files into a read-only volume, a *version*. A *merge* copies a version into the volume that
//! the container writes to. A *conflict* is a file that the merge did not update, because a container may have changed
//! it.
//!
//! A volume that stands for a single file contains only that file, named [`CONTENT_FILE`]. The container's option
//! `volume_files` maps the path of each such file to the path at which its volume is mounted.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bollard::models::{ContainerInspectResponse, Mount, MountType};
use orca_model::collections::SortedMap;
use orca_model::desired::Container;
use orca_model::report::replica::Cause;
use orca_model::spec::Volume;
use orca_model::spec::merge::{CONTENT_FILE, Merge, is_named_after_path, version_stem};
use orca_transfer::directory::{MergeOptions, merge};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use tracing::warn;

use super::Storage;
use super::docker_volume::LABEL_COPY;

const LINK_FILE: &str = "orca-file";
const CONFLICTS_FILE: &str = "orca-conflicts.json";
/// The conflicts of a merge that are reported. They are part of the node's reports.
const CONFLICTS_MAX: usize = 10;

/// Serializes the merges, because services that share a volume may start at the same time.
static MERGE_LOCK: Mutex<()> = Mutex::new(());

/// The conflicting paths of a volume, by the subpath that was merged into.
type Conflicts = SortedMap<String, Vec<String>>;

/// A container with the paths of its mounts on this node.
struct MountedContainer {
    spec: Container,
    /// The path on this node of each mount, by its path in the container.
    sources: SortedMap<String, PathBuf>,
}

impl Storage<'_> {
    /// The mounts for `volume_files`, given those of the container's volumes.
    pub(crate) async fn volume_file_mounts(self, spec: &Container, volumes: &[Mount]) -> Result<Vec<Mount>, Cause> {
        let mut mounts = Vec::new();
        for (path, volume_path) in &spec.options.volume_files {
            let Some(mount) = volumes.iter().find(|mount| mount.target.as_ref() == Some(volume_path)) else { continue };
            let Some(volume) = self.inspect_volume(mount.source.as_deref().unwrap_or_default()).await? else {
                continue;
            };

            // The engine requires a source now. The start replaces it with the link.
            let link = Path::new(&volume.mountpoint).with_file_name(LINK_FILE);
            create_empty_file(&link, 0o444).map_err(|error| refusal(path, &error))?;
            mounts.push(Mount {
                target: Some(path.clone()),
                source: Some(link.to_string_lossy().into_owned()),
                typ: Some(MountType::BIND),
                read_only: mount.read_only,
                ..Default::default()
            });
        }
        Ok(mounts)
    }

    /// Whether a mount is a directory of a Compose project that was copied here with its owner and mode. `docker_name`
    /// is the volume's name on this node.
    pub(crate) async fn is_copied_directory(self, volume: &Volume, docker_name: &str) -> Result<bool, Cause> {
        if !volume.name().is_some_and(is_named_after_path) {
            return Ok(false);
        }

        let Some(inspected) = self.inspect_volume(docker_name).await? else { return Ok(false) };
        // A subdirectory of root may be one that the copy lacked, and that this node has created.
        let has_own_owner = volume.subpath.as_ref().is_none_or(|subpath| {
            let metadata = fs::symlink_metadata(Path::new(&inspected.mountpoint).join(subpath));
            metadata.is_ok_and(|metadata| metadata.uid() != 0)
        });
        Ok(inspected.labels.contains_key(LABEL_COPY) && has_own_owner)
    }

    /// Merges the deployed files and links the single files. Only a container that `is_new`, and so has never run,
    /// merges. Otherwise the restart of an old one would undo the merge of another service.
    pub(crate) async fn update_volumes(
        spec: &Container,
        inspected: &ContainerInspectResponse,
        is_new: bool,
    ) -> Result<(), Cause> {
        let mounts = inspected.mounts.iter().flatten();
        let sources = mounts.filter_map(|mount| Some((mount.destination.clone()?, mount.source.clone()?.into())));
        let container = MountedContainer { spec: spec.clone(), sources: sources.collect() };

        let updating = orca_task::spawn_blocking(move || container.update_volumes(is_new));
        updating.await.map_err(|error| Cause::Refused { reason: error.to_string() })?
    }
}

impl MountedContainer {
    fn update_volumes(&self, is_new: bool) -> Result<(), Cause> {
        let _lock = MERGE_LOCK.lock();
        if is_new {
            for entry in &self.spec.options.merges {
                self.merge_version(entry).map_err(|error| refusal(&entry.into, &error))?;
            }
        }

        for (path, volume_path) in &self.spec.options.volume_files {
            let Some(volume) = self.named_volume(volume_path) else { continue };
            let Some(directory) = self.sources.get(volume_path) else { continue };
            link_file(directory, path, volume.read_only).map_err(|error| refusal(path, &error))?;
        }
        Ok(())
    }

    /// Merges the mount at `entry.from` into the volume at `entry.into`, unless the container lacks that volume.
    fn merge_version(&self, entry: &Merge) -> io::Result<()> {
        if self.named_volume(&entry.into).is_none() {
            return Ok(());
        }
        let Some(directory) = self.sources.get(&entry.into) else { return Ok(()) };
        let source = self.sources.get(&entry.from).ok_or(io::ErrorKind::NotFound)?;
        let source_volume = self.named_volume(&entry.from).and_then(Volume::name);

        // The cluster has no location for the version, for example because it was never uploaded. The mounted volume is
        // then an empty substitute, which must not be merged.
        if source_volume.is_some() && !self.spec.mounts.contains_key(&entry.from) {
            return Ok(());
        }

        // The source may also be an ordinary volume or a file, which has no version name.
        let version = source_volume.filter(|name| version_stem(name).is_some()).map(|name| name.as_str());
        let options = MergeOptions { subpath: &entry.subpath, keep: &entry.keep, version, replace: &entry.replace };
        let conflicts = merge(source, directory, options)?;
        store_conflicts(directory, &entry.subpath, conflicts)
    }

    fn named_volume(&self, path: &str) -> Option<&Volume> {
        self.spec.volumes.iter().find(|volume| volume.path == path && volume.name().is_some())
    }
}

/// The paths that the last merges into the volume in this directory did not update.
pub(super) fn read_conflicts(directory: &Path) -> Vec<String> {
    read_conflicts_file(directory).into_values().flatten().take(CONFLICTS_MAX).collect()
}

fn read_conflicts_file(directory: &Path) -> Conflicts {
    let text = fs::read(directory.with_file_name(CONFLICTS_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn store_conflicts(directory: &Path, subpath: &str, mut paths: Vec<String>) -> io::Result<()> {
    paths.truncate(CONFLICTS_MAX);
    let mut conflicts = read_conflicts_file(directory);
    let previous_paths = conflicts.remove(subpath).unwrap_or_default();
    if previous_paths == paths {
        return Ok(());
    }

    if !paths.is_empty() {
        warn!(
            ?paths, volume = %directory.display(),
            "deployed files were not updated, because a container may have changed them"
        );
        conflicts.insert(subpath.to_owned(), paths);
    }
    orca_files::replace(
        &directory.with_file_name(CONFLICTS_FILE),
        orca_files::PRIVATE,
        &serde_json::to_vec(&conflicts)?,
    )
}

/// Links the only file of the volume in `directory`, which a container mounts at `path`.
fn link_file(directory: &Path, path: &str, read_only: bool) -> io::Result<()> {
    let content = directory.join(CONTENT_FILE);
    let link = directory.with_file_name(LINK_FILE);
    if !read_only {
        // The container's user is unknown, so everyone may write the file. The exception is Traefik's certificate
        // store, which Traefik refuses if others can read it.
        create_empty_file(&content, if path.ends_with("acme.json") { 0o600 } else { 0o666 })?;
    }

    let file = match rustix::fs::open(&content, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(descriptor) => File::from(descriptor),
        // A read-only volume may lack the file, but the mount still needs a source.
        Err(Errno::NOENT) => return create_empty_file(&link, 0o444),
        Err(error) => return Err(error.into()),
    };
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other(format!("`{CONTENT_FILE}` in its volume is not a regular file")));
    }

    match fs::symlink_metadata(&link) {
        Ok(linked) if linked.ino() == metadata.ino() => return Ok(()),
        Ok(_) => fs::remove_file(&link)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    // The link is made from the descriptor that was checked, because a container may have replaced the path since.
    let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok(rustix::fs::linkat(CWD, opened, CWD, &link, AtFlags::SYMLINK_FOLLOW)?)
}

/// Leaves an existing entry unchanged, also a symbolic link.
fn create_empty_file(path: &Path, mode: u32) -> io::Result<()> {
    match File::create_new(path) {
        Ok(file) => file.set_permissions(Permissions::from_mode(mode)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

fn refusal(path: &str, error: &io::Error) -> Cause {
    Cause::Refused { reason: format!("cannot update the files at {path}: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_regular_file_of_the_volume_is_linked() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("_data");
        fs::create_dir(&directory).unwrap();

        // A write through the link reaches the file in the volume.
        link_file(&directory, "/app/state", false).unwrap();
        fs::write(root.path().join(LINK_FILE), "written").unwrap();
        assert_eq!(fs::read_to_string(directory.join(CONTENT_FILE)).unwrap(), "written");

        // If a container replaces the file with a symbolic link, that is refused and the hard link stays unchanged.
        fs::write(root.path().join("outside"), "private").unwrap();
        fs::remove_file(directory.join(CONTENT_FILE)).unwrap();
        std::os::unix::fs::symlink("../outside", directory.join(CONTENT_FILE)).unwrap();
        assert!(link_file(&directory, "/app/state", false).unwrap_err().to_string().contains("not a regular file"));
        assert_eq!(fs::read_to_string(root.path().join(LINK_FILE)).unwrap(), "written");
    }
}
