//! Stores local images, each as the output of `docker save` in a snapshot of its own: `/images.orca/CONTENT_ID.tar`.
//! The snapshots lack Orca's usual tag, so earlier releases ignore them.
//!
//! A backup of the cluster state has a tag for each image that it needs. Retention keeps an image while a state backup
//! has its tag, or the cluster needs it.

pub(crate) mod verify;

use std::cmp::Reverse;
use std::io::{Read, Write};
use std::path::PathBuf;

use orca_model::backup::image::ImageBackup;
use orca_model::backup::repository::RepositoryReport;
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::image::is_sha256;
use orca_model::time::Timestamp;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{IndexedFullStatus, Repository};
use serde::{Deserialize, Serialize};

use self::verify::{Tee, verify_archive};
use crate::WorkerMessage;
use crate::archive::Draft;
use crate::progress::send_message;
use crate::repository::{BackupError, OpenRepository, Result};
use crate::state::{new_file_node, new_snapshot};
use crate::store::unix_millis;
use crate::tar_parts::TarParts;

const IMAGE_TAG: &str = "orca-image";
const NAME_TAG_PREFIX: &str = "name:";
/// A project's name has no dot, so this is not the directory of a project.
const DIRECTORY: &str = "/images.orca";
const CONTENT_ID_PREFIX: &str = "sha256:";

/// The image whose archive follows the job on the worker's standard input.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewImage {
    /// The cluster's name.
    pub host: String,
    pub at: Timestamp,
    pub content: String,
    pub name: String,
}

/// The backup of an image, and why it cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedImage {
    pub backup: ImageBackup,
    pub error: Option<String>,
}

struct ImageSnapshot {
    backup: ImageBackup,
    file: SnapshotFile,
}

impl OpenRepository {
    /// Stores the image if the archive has its content ID, and deletes the cluster's earlier snapshots of it, which a
    /// caller has found to be corrupt.
    pub fn create_image(self, image: &NewImage, archive: impl Read) -> Result<ImageBackup> {
        let path = archive_path(&image.content)?;
        let snapshot = new_snapshot(&image.host, image.at, &image_tags(&image.name))?;
        let node = new_file_node(&path, &snapshot, 0);

        let archiver = self.archiver()?;
        let mut earlier = archiver.repository().image_snapshots(Some(&image.host), &[image.content.clone()].into())?;
        earlier.retain(|snapshot| snapshot.file.hostname == image.host);

        let draft = verify_archive(&image.content, |copy| {
            archiver.write_tar(TarParts::new(Tee { source: archive, copy }), &path, node, snapshot)
        })?;
        let stored = archiver.commit(draft)?;
        // If they remain, the new snapshot still takes precedence.
        let _ = archiver.delete_snapshots(&Vec::from_iter(earlier.iter().map(|snapshot| snapshot.file.id)));
        describe_stored(&stored)
    }

    /// Checks the snapshots against the index and the list of packs, and reads none of their data.
    ///
    /// `host` gets its own snapshot of an image that only another cluster has stored, and may delete. That is how a
    /// restored cluster keeps the images that none of its nodes has loaded yet.
    pub fn find_images(self, host: &str, contents: &SortedSet<String>) -> Result<Vec<CheckedImage>> {
        let archiver = self.archiver()?;
        let mut checked = Vec::new();
        for ImageSnapshot { mut backup, file } in archiver.repository().image_snapshots(Some(host), contents)? {
            let error = (!archiver.has_all_blobs(&file)).then(|| "it needs a missing or corrupt pack".to_owned());
            if error.is_none() && file.hostname != host {
                let copy = new_snapshot(host, backup.at, &image_tags(&backup.image))?;
                backup = describe_stored(&archiver.commit(Draft::with_content_of(copy, &file))?)?;
            }
            checked.push(CheckedImage { backup, error });
        }
        Ok(checked)
    }

    /// Reads the snapshots completely, and verifies their content IDs.
    pub fn verify_images(self, host: &str, contents: &SortedSet<String>) -> Result<Vec<CheckedImage>> {
        let _lock = self.lock_for_reading()?;
        let snapshots = self.image_snapshots(Some(host), contents)?;
        let repository = self.reopen()?.repository.to_indexed()?;

        let mut checked = Vec::new();
        for snapshot in snapshots {
            let result = verify_archive(&snapshot.backup.content, |mut writer| {
                self.dump_image(&repository, &snapshot, &mut writer)
            });
            let error = result.err().map(|error| error.to_string());
            checked.push(CheckedImage { backup: snapshot.backup, error });
        }
        Ok(checked)
    }

    /// Writes the newest archive of the image, from any cluster. Writes nothing if there is none. The node that
    /// loads the archive verifies its content ID.
    pub fn read_image(self, content: &str, writer: &mut impl Write) -> Result<()> {
        let _lock = self.lock_for_reading()?;
        let Some(snapshot) = self.image_snapshots(None, &[content.to_owned()].into())?.pop() else { return Ok(()) };
        send_message(&WorkerMessage::Progress { done: 0, total: snapshot.backup.bytes });

        self.dump_image(&self.reopen()?.repository.to_indexed()?, &snapshot, writer)
    }

    /// If a corrupt pack is the cause of a failure, it is marked, so that the next backup stores the image again.
    fn dump_image(
        &self,
        repository: &Repository<IndexedFullStatus>,
        ImageSnapshot { backup, file }: &ImageSnapshot,
        writer: &mut impl Write,
    ) -> Result<()> {
        let node = repository.node_from_snapshot_and_path(file, &file.paths.to_string());
        node.and_then(|node| repository.dump(&node, writer)).map_err(|error| match self.inspect_accessed_packs() {
            // The service's deployers read this message, so it does not name other backups.
            report if report.has_lost(&backup.id) => {
                BackupError::Corrupt(RepositoryReport { lost_backups: Vec::new(), ..report }.describe_corruption(None))
            }
            _ => error.into(),
        })
    }

    /// The newest snapshot of each of these images, preferably of `host`.
    fn image_snapshots(&self, host: Option<&str>, contents: &SortedSet<String>) -> Result<Vec<ImageSnapshot>> {
        let mut files = self.all_snapshots()?;
        files.stable_sort_by_key(|file| Reverse((Some(file.hostname.as_str()) == host, file.time.timestamp())));

        let mut remaining = contents.clone();
        let snapshots =
            files.into_iter().filter_map(|file| Some(ImageSnapshot { backup: parse_image_backup(&file)?, file }));
        let wanted = snapshots.filter(|snapshot| contents.contains(&snapshot.backup.content));
        // An image whose snapshot file has become corrupt must be stored again.
        let readable = wanted.filter(|snapshot| self.check_snapshot_file(&snapshot.file).is_ok());
        Ok(readable.filter(|snapshot| remaining.remove(&snapshot.backup.content)).collect())
    }
}

/// Orca's metadata for a snapshot, if it is the backup of an image.
pub fn parse_image_backup(snapshot: &SnapshotFile) -> Option<ImageBackup> {
    if !snapshot.tags.contains(IMAGE_TAG) {
        return None;
    }

    let path = snapshot.paths.to_string();
    let digits = path.strip_prefix(DIRECTORY)?.strip_prefix('/')?.strip_suffix(".tar")?;
    let name = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(NAME_TAG_PREFIX));
    let summary = snapshot.summary.as_ref();
    Some(ImageBackup {
        id: snapshot.id.to_hex().as_str().to_owned(),
        content: format!("{CONTENT_ID_PREFIX}{digits}"),
        image: name.unwrap_or_default().to_owned(),
        at: Timestamp(unix_millis(&snapshot.time)),
        bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
    })
}

fn describe_stored(snapshot: &SnapshotFile) -> Result<ImageBackup> {
    parse_image_backup(snapshot)
        .ok_or_else(|| BackupError::Volume("the repository did not store the snapshot's name".to_owned()))
}

fn image_tags(name: &str) -> String {
    format!("{IMAGE_TAG},{NAME_TAG_PREFIX}{name}")
}

fn archive_path(content: &str) -> Result<PathBuf> {
    match content.strip_prefix(CONTENT_ID_PREFIX).filter(|digits| is_sha256(digits)) {
        Some(digits) => Ok(PathBuf::from(format!("{DIRECTORY}/{digits}.tar"))),
        None => Err(BackupError::Volume(format!("{content:?} is not the content ID of an image"))),
    }
}
