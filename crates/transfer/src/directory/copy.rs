//! Both ends of `orca cp`, which has the rules of `cp -R`. The CLI and the node use the same code, each below its own
//! root directory. A link in the given paths is followed, and a link inside a directory is copied as a link.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use orca_wire::Stream;
use orca_wire::message::copy::{CopyError, CopyMessage, CopySummary};
use orca_wire::stream::{Item, StreamError};
use rustix::io::Errno;

use super::inode::Inode;
use super::resolve::Resolved;
use super::{ChunkConsumer, ExtractOptions, PassReader, TreeSender, extract};

/// A file or a directory to send.
#[derive(Debug)]
pub struct Source(Resolved);

#[derive(Debug)]
pub struct Destination {
    pub root: PathBuf,
    pub path: Vec<u8>,
    /// The name that the copy gets if `path` is a directory. Without one, it receives the source's entries.
    pub name: Option<Vec<u8>>,
    /// The user and group of new entries in a directory of root. Any other directory passes on its own. Without this
    /// value, new entries belong to this process.
    pub owner: Option<(u32, u32)>,
}

/// The side on which a copy failed.
#[derive(Debug)]
pub enum ReceiveError {
    Source(CopyError),
    Destination(io::Error),
    Stream(StreamError),
}

impl Source {
    pub fn open(root: &Path, path: &[u8]) -> io::Result<Source> {
        let resolved = Resolved::new(root, path)?;
        check_file_system(&resolved)?;
        check_type(resolved.entry().ok_or(Errno::NOENT)?)?;
        if resolved.names.is_empty() {
            return Err(io::Error::other("the root directory cannot be copied; specify a path below it"));
        }
        Ok(Source(resolved))
    }

    /// The inner error is a failure to read the files, which the receiver learns too.
    pub async fn send(
        self,
        stream: &mut Stream,
        mut progress: impl FnMut(u64),
    ) -> Result<Result<(), CopyError>, StreamError> {
        let entry = self.0.entry().expect("a source exists");
        stream.send(&CopyMessage::Start { is_directory: entry.metadata.is_dir(), mode: entry.metadata.mode() }).await?;

        // This is not a final pass, so that a file may grow while it is read.
        let mut reader = PassReader::start(vec![TreeSender::new(entry.path())], false);
        while let Some(item) = reader.next_item().await {
            if let Item::Bytes(bytes) = item {
                stream.send_bytes(&bytes).await?;
                progress(bytes.len() as u64);
            }
        }

        let result = reader.finish().await.map(drop).map_err(CopyError::from);
        stream.send(&result.clone().map_or_else(CopyMessage::Failed, |()| CopyMessage::End)).await?;
        stream.finish().await?;
        Ok(result)
    }
}

impl Destination {
    pub async fn receive(
        self,
        stream: &mut Stream,
        mut progress: impl FnMut(u64),
    ) -> Result<CopySummary, ReceiveError> {
        let (is_directory, mode) = match stream.next::<CopyMessage>().await.map_err(ReceiveError::Stream)? {
            Some(CopyMessage::Start { is_directory, mode }) => (is_directory, mode),
            Some(CopyMessage::Failed(error)) => return Err(ReceiveError::Source(error)),
            Some(_) | None => return Err(ReceiveError::Stream(StreamError::Ended)),
        };

        let writer = ChunkConsumer::start(move |mut reader| self.write(is_directory.then_some(mode), &mut reader));
        let interruption = loop {
            match stream.next_item::<CopyMessage>().await {
                Ok(Some(Item::Bytes(bytes))) => {
                    progress(bytes.len() as u64);
                    if !writer.send(bytes).await {
                        break None;
                    }
                }
                Ok(Some(Item::Message(CopyMessage::End))) => break None,
                Ok(Some(Item::Message(CopyMessage::Failed(error)))) => break Some(ReceiveError::Source(error)),
                Ok(Some(Item::Message(_)) | None) => break Some(ReceiveError::Stream(StreamError::Ended)),
                Err(error) => break Some(ReceiveError::Stream(error)),
            }
        };

        let written = writer.finish().await;
        interruption.map_or_else(|| written.map_err(ReceiveError::Destination), Err)
    }

    /// `directory_mode` is present if the source is a directory.
    fn write(&self, directory_mode: Option<u32>, reader: &mut impl Read) -> io::Result<CopySummary> {
        let target = self.target(directory_mode.is_some())?;
        let mut options = ExtractOptions { overwrite: true, ..ExtractOptions::default() };

        let created;
        let directory = match (directory_mode, target.entry(), target.parent()) {
            (Some(_), Some(existing), _) if existing.metadata.is_dir() => existing,
            (Some(mode), None, Some((parent, name))) => {
                created = create_directory(parent, name, mode, self.owner_in(parent))?;
                &created
            }
            (Some(_), _, _) => return Err(io::Error::other("it is a file, and the source is a directory")),
            (None, _, Some((parent, name))) => {
                options.file_name = Some(name.clone());
                parent
            }
            (None, _, None) => return Err(Errno::ISDIR.into()),
        };
        options.owner = self.owner_in(directory);

        let summary = extract(&directory.path(), reader, &options)?;
        Ok(CopySummary { files: summary.files, bytes: summary.bytes, skipped: summary.skipped })
    }

    /// The path that the source itself gets.
    fn target(&self, is_directory: bool) -> io::Result<Resolved> {
        let mut target = Resolved::new(&self.root, &self.path)?;
        match (target.entry().map(|entry| entry.metadata.is_dir()), &self.name) {
            (Some(true), Some(name)) => target.append(name)?,
            (Some(false), _) if self.path.ends_with(b"/") => return Err(Errno::NOTDIR.into()),
            (None, _) if self.path.ends_with(b"/") && !is_directory => return Err(Errno::NOENT.into()),
            _ => {}
        }

        check_file_system(&target)?;
        target.entry().map_or(Ok(()), check_type)?;
        Ok(target)
    }

    fn owner_in(&self, directory: &Inode) -> Option<(u32, u32)> {
        let own = (directory.metadata.uid(), directory.metadata.gid());
        self.owner.map(|default| if own.0 == 0 { default } else { own })
    }
}

fn create_directory(parent: &Inode, name: &[u8], mode: u32, owner: Option<(u32, u32)>) -> io::Result<Inode> {
    DirBuilder::new().mode(0o700).create(parent.path_of(name)?)?;
    let directory = parent.child(name)?.filter(|entry| entry.metadata.is_dir()).ok_or(Errno::NOTDIR)?;

    if let Some((user, group)) = owner {
        chown(directory.path(), Some(user), Some(group))?;
    }
    fs::set_permissions(directory.path(), Permissions::from_mode(mode & 0o777 | 0o700))?;
    // The metadata must show the new owner.
    Inode::root(&directory.path())
}

/// The node would open these files with the privileges of the host, and their sizes are not those of their content.
fn check_file_system(path: &Resolved) -> io::Result<()> {
    match path.names.first().map(Vec::as_slice) {
        Some(b"proc" | b"sys") => Err(io::Error::other("files in /proc and /sys cannot be copied")),
        Some(_) | None => Ok(()),
    }
}

fn check_type(entry: &Inode) -> io::Result<()> {
    match entry.metadata.is_dir() || entry.metadata.is_file() {
        true => Ok(()),
        false => Err(io::Error::other("it is neither a regular file nor a directory")),
    }
}
