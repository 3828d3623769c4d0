//! Streams the files of a backup in the format of [`orca_transfer::directory`]. Nothing is stored on this node.

use std::collections::HashMap;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use orca_model::backup::VolumeName;
use orca_model::backup::path::VolumePath;
use orca_transfer::directory::{DEPTH_MAX, EntryAttributes, TreeEncoder};
use rustic_core::repofile::{Node, NodeType, SnapshotFile};
use rustic_core::{IndexedFullStatus, Repository};

use crate::repository::{BackupError, OpenRepository, Result, parse_snapshot, snapshot_path, stored_size};

/// Small files are combined into writes of this size.
const BUFFER_LENGTH: usize = 48 << 10;
/// The sticky bit in the format of Go's `fs.FileMode`, which restic stores, and in that of Unix.
const STORED_STICKY_BIT: u32 = 1 << 20;
const STICKY_BIT: u32 = 0o1000;

struct Export<'a, W> {
    repository: &'a Repository<IndexedFullStatus>,
    encoder: TreeEncoder<W>,
    /// The first path of each file that has several, by its device and inode numbers.
    linked_files: HashMap<(u64, u64), Vec<Vec<u8>>>,
    path: Vec<Vec<u8>>,
}

impl OpenRepository {
    /// Writes the files of the snapshot `id`, or only `path` and its parent directories.
    pub fn export(self, volume: &VolumeName, id: &str, path: Option<&VolumePath>, writer: impl Write) -> Result<()> {
        let _lock = self.lock_for_reading()?;
        let snapshot = self.select_snapshot(volume, Some(id), "")?;
        let repository = self.repository.to_indexed()?;

        let encoder = TreeEncoder::new(BufWriter::with_capacity(BUFFER_LENGTH, writer));
        let mut export = Export { repository: &repository, encoder, linked_files: HashMap::new(), path: Vec::new() };
        let root = find_root(&repository, &snapshot)?;
        match path {
            Some(path) => export.write_path(&root, &find_path(&repository, &snapshot, path)?)?,
            None => export.write_entries(&root)?,
        }

        export.encoder.flush().map_err(stream_error)
    }
}

impl<W: Write> Export<'_, W> {
    /// Writes the first of `nodes` as the only entry of `directory`, and so on. The last one is written completely.
    fn write_path(&mut self, directory: &Node, nodes: &[Node]) -> Result<()> {
        let Some((node, descendants)) = nodes.split_first() else { return self.write_entries(directory) };

        self.write_entry(node, descendants)?;
        self.encoder.leave_directory(attributes_of(directory)).map_err(stream_error)
    }

    fn write_entries(&mut self, directory: &Node) -> Result<()> {
        for node in read_entries(self.repository, directory)? {
            self.write_entry(&node, &[])?;
        }

        self.encoder.leave_directory(attributes_of(directory)).map_err(stream_error)
    }

    fn write_entry(&mut self, node: &Node, descendants: &[Node]) -> Result<()> {
        if self.path.len() >= DEPTH_MAX {
            let message = format!("directories are nested more than {DEPTH_MAX} levels deep; restore with `--into`");
            return Err(BackupError::Volume(message));
        }

        let name = node.name().as_bytes().to_vec();
        self.path.push(name.clone());
        match &node.node_type {
            NodeType::Dir => {
                self.encoder.enter_directory(name).map_err(stream_error)?;
                self.write_path(node, descendants)?;
            }
            NodeType::File => self.write_file(name, node)?,
            NodeType::Symlink { .. } => {
                let target = node.node_type.to_link().as_os_str().as_bytes().to_vec();
                self.encoder.add_symlink(name, target, attributes_of(node)).map_err(stream_error)?;
            }
            NodeType::Dev { .. } | NodeType::Chardev { .. } | NodeType::Fifo | NodeType::Socket => {
                self.encoder.add_special_file(name).map_err(stream_error)?;
            }
        }

        self.path.pop();
        Ok(())
    }

    fn write_file(&mut self, name: Vec<u8>, node: &Node) -> Result<()> {
        if node.meta.links > 1 && node.meta.inode != 0 {
            let inode = (node.meta.device_id, node.meta.inode);
            if let Some(first_path) = self.linked_files.get(&inode) {
                return self.encoder.add_hard_link(name, first_path.clone()).map_err(stream_error);
            }
            self.linked_files.insert(inode, self.path.clone());
        }

        let size = stored_size(self.repository, node)?;
        let mut file = self.encoder.start_file(name, size).map_err(stream_error)?;
        self.repository.dump(node, &mut file)?;
        file.finish(attributes_of(node)).map_err(stream_error)
    }
}

/// The nodes of a path and its parent directories inside the volume, outermost first. No symbolic link is followed.
pub fn find_path(
    repository: &Repository<IndexedFullStatus>,
    snapshot: &SnapshotFile,
    path: &VolumePath,
) -> Result<Vec<Node>> {
    let root = find_root(repository, snapshot)?;
    let mut nodes: Vec<Node> = Vec::new();

    for component in path.components() {
        let entries = read_entries(repository, nodes.last().unwrap_or(&root))?;
        let Some(node) = entries.iter().find(|node| node.name().as_bytes() == component.as_bytes()) else {
            return Err(missing_path_error(path, nodes.len(), &entries));
        };
        nodes.push(node.clone());
    }

    Ok(nodes)
}

/// The directory of the volume, which is stored under the name that it had at that time.
fn find_root(repository: &Repository<IndexedFullStatus>, snapshot: &SnapshotFile) -> Result<Node> {
    let backup =
        parse_snapshot(snapshot).ok_or_else(|| BackupError::Volume("it is not a backup of a volume".to_owned()))?;
    Ok(repository.node_from_snapshot_and_path(snapshot, &snapshot_path(&backup.volume).to_string_lossy())?)
}

fn read_entries(repository: &Repository<IndexedFullStatus>, directory: &Node) -> Result<Vec<Node>> {
    match directory.subtree.as_ref().filter(|_| directory.is_dir()) {
        Some(tree) => Ok(repository.get_tree(tree)?.nodes),
        None => Ok(Vec::new()),
    }
}

/// `entries` are those of the last parent that exists, which has `depth` components.
fn missing_path_error(path: &VolumePath, depth: usize, entries: &[Node]) -> BackupError {
    const NAMES_MAX: usize = 10;

    let parent = match depth {
        0 => "the root of the volume".to_owned(),
        _ => format!("`{}`", path.components().take(depth).collect::<Vec<_>>().join("/")),
    };
    let mut names: Vec<String> = entries.iter().take(NAMES_MAX).map(|node| format!("{:?}", node.name())).collect();
    if entries.len() > NAMES_MAX {
        names.push(format!("and {} more", entries.len() - NAMES_MAX));
    }

    let content = if names.is_empty() { "no entries".to_owned() } else { names.join(", ") };
    BackupError::Volume(format!(
        "the backup has no `{path}`: {parent} has {content}. `--path` is relative to the volume, not to the container"
    ))
}

fn attributes_of(node: &Node) -> EntryAttributes {
    let mode = node.meta.mode.unwrap_or(0o600);
    let sticky_bit = if mode & STORED_STICKY_BIT == 0 { 0 } else { STICKY_BIT };
    let nanoseconds = node.meta.mtime.map_or(0, |time| time.as_nanosecond());

    EntryAttributes {
        permissions: (mode & 0o777) | sticky_bit,
        mtime: (nanoseconds.div_euclid(1_000_000_000) as i64, nanoseconds.rem_euclid(1_000_000_000) as i64),
    }
}

fn stream_error(source: io::Error) -> BackupError {
    BackupError::File { path: PathBuf::from("the download"), source }
}
