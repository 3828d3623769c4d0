//! Streams the files of a backup in the format of [`orca_transfer::directory`]. Nothing is stored on this node.

use std::collections::HashMap;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use orca_model::backup::VolumeName;
use orca_model::backup::path::VolumePath;
use orca_transfer::directory::{DEPTH_MAX, EntryAttributes, TreeEncoder};
use rustic_core::repofile::{Node, NodeType};
use rustic_core::{IndexedFullStatus, Repository};

use crate::path_lookup::{find_path, read_entries};
use crate::repository::{BackupError, OpenRepository, Result, find_root, stored_size};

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
            Some(path) => export.write_path(&root, &find_path(&repository, &root, path)?)?,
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
