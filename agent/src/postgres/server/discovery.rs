//! Finds the running PostgreSQL servers in a set of volumes, and the replicas that run them.
//!
//! A service controls the files in its volumes, so `postmaster.pid` is only a hint. A replica runs the server if the
//! process of that ID in its container has the data directory as its working directory. Directories are compared by
//! inode, because their paths differ between the container and the node.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_backup::{PostgresDirectories, SetMember, open_server_file};
use orca_model::backup::VolumeName;
use orca_model::id::ReplicaId;
use rustix::process::{Signal, pidfd_send_signal};

use super::ServerError;
use crate::directories::list_directories;
use crate::docker::WritingReplica;

/// The file has eight short lines.
const PID_FILE_BYTES_MAX: u64 = 8 << 10;

/// A data directory that has a `postmaster.pid`.
pub(in crate::postgres) struct DataDirectory {
    pub volume: VolumeName,
    pub server: Result<Server, ServerError>,
}

pub(in crate::postgres) struct Server {
    pub replica: ReplicaId,
    /// The `UID:GID` of the server's process.
    pub user: String,
    /// The path of `psql` in the container, if it is next to the server's program.
    pub psql: PathBuf,
    /// The directory of the server's process in the container's `/proc`, as a path on the node.
    pub process_directory: PathBuf,
    pub pid_file: PidFile,
    pub directories: PostgresDirectories,
}

/// The content of `postmaster.pid`.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::postgres) struct PidFile {
    pid: u32,
    pub port: u16,
    pub socket_directory: Option<String>,
    /// Set if the server listens on a loopback address.
    pub loopback_address: Option<&'static str>,
    /// The server accepts connections.
    pub is_ready: bool,
}

/// The server's main process, as seen from the node.
struct Process {
    replica: ReplicaId,
    container_root: PathBuf,
    /// Its directory in the container's `/proc`.
    directory: PathBuf,
}

#[derive(PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

pub(in crate::postgres) fn find_servers(members: &[SetMember], replicas: &[WritingReplica]) -> Vec<DataDirectory> {
    let listings = Vec::from_iter(members.iter().map(|member| list_directories(&member.directory)));
    let all_directories = listings.concat();

    let mut found = Vec::new();
    for (member, directories) in members.iter().zip(&listings) {
        for directory in directories {
            if let Some(pid_file) = read_pid_file(directory) {
                let server = inspect_server(directory, pid_file, replicas, &all_directories);
                found.push(DataDirectory { volume: member.volume.clone(), server });
            }
        }
    }

    found
}

/// The first server in one volume.
pub(in crate::postgres) fn find_server_in(root: &Path, replicas: &[WritingReplica]) -> Result<Server, ServerError> {
    let directories = list_directories(root);
    let found = directories.iter().find(|directory| read_pid_file(directory).is_some());
    find_server_at(found.map_or(root, PathBuf::as_path), replicas)
}

/// The server of one data directory.
pub(in crate::postgres) fn find_server_at(data: &Path, replicas: &[WritingReplica]) -> Result<Server, ServerError> {
    let pid_file = read_pid_file(data).ok_or_else(|| ServerError::NoProcess(data.to_owned()))?;

    // `pg_wal` and tablespaces may be in other volumes, so the WAL is reached through the container.
    let process = Process::find(data, &pid_file, replicas)?;
    let wal = process.resolve_directory(Path::new("pg_wal"))?;
    process.describe_server(pid_file, PostgresDirectories { data: data.to_owned(), wal, tablespaces: Vec::new() })
}

pub(in crate::postgres) fn read_pid_file(directory: &Path) -> Option<PidFile> {
    let file = open_server_file(&directory.join("postmaster.pid")).ok()?;
    let mut bytes = Vec::new();
    file.take(PID_FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;

    PidFile::parse(&String::from_utf8_lossy(&bytes))
}

impl Server {
    pub fn reload(&self) -> io::Result<()> {
        // The kernel accepts an open `/proc/PID` directory as a pidfd.
        let process = fs::File::open(&self.process_directory)?;
        Ok(pidfd_send_signal(&process, Signal::HUP)?)
    }
}

impl PidFile {
    /// The lines are the process ID, the data directory, the start time, the port, the first socket directory, the
    /// first listen address, the key of the shared memory and the status.
    fn parse(text: &str) -> Option<PidFile> {
        let lines = Vec::from_iter(text.lines());
        let socket_directory = lines.get(4).filter(|directory| directory.starts_with(['/', '@']));
        let loopback_address = match lines.get(5).copied() {
            Some("*" | "0.0.0.0" | "127.0.0.1" | "localhost") => Some("127.0.0.1"),
            Some("::" | "::1") => Some("::1"),
            _ => None,
        };

        Some(PidFile {
            pid: lines.first()?.parse().ok()?,
            port: lines.get(3)?.parse().ok()?,
            // `psql` would treat the text after a comma as another host.
            socket_directory: socket_directory.filter(|directory| !directory.contains(',')).map(ToString::to_string),
            loopback_address,
            is_ready: lines.get(7).is_some_and(|status| status.starts_with("ready")),
        })
    }
}

pub(in crate::postgres) fn inspect_server(
    data: &Path,
    pid_file: PidFile,
    replicas: &[WritingReplica],
    all_directories: &[PathBuf],
) -> Result<Server, ServerError> {
    let process = Process::find(data, &pid_file, replicas)?;

    let wal = process.locate_directory(Path::new("pg_wal"), all_directories, data)?;
    let mut tablespaces = Vec::new();
    for entry in fs::read_dir(data.join("pg_tblspc"))? {
        let name = Path::new("pg_tblspc").join(entry?.file_name());
        tablespaces.push(process.locate_directory(&name, all_directories, data)?);
    }

    process.describe_server(pid_file, PostgresDirectories { data: data.to_owned(), wal, tablespaces })
}

impl Process {
    fn new(replica: &WritingReplica, pid: u32) -> Process {
        let container_root = PathBuf::from(format!("/proc/{}/root", replica.pid));
        Process { replica: replica.replica, directory: container_root.join(format!("proc/{pid}")), container_root }
    }

    fn find(data: &Path, pid_file: &PidFile, replicas: &[WritingReplica]) -> Result<Process, ServerError> {
        let data_id = FileId::of(data)?;
        let mut processes = replicas.iter().map(|replica| Process::new(replica, pid_file.pid));

        let found = processes.find(|process| FileId::of(&process.working_directory()).is_ok_and(|id| id == data_id));
        found.ok_or_else(|| ServerError::NoProcess(data.to_owned()))
    }

    fn describe_server(&self, pid_file: PidFile, directories: PostgresDirectories) -> Result<Server, ServerError> {
        let psql = fs::read_link(self.directory.join("exe"))?.with_file_name("psql");
        let process_directory = self.directory.clone();
        Ok(Server { replica: self.replica, user: self.user()?, psql, process_directory, pid_file, directories })
    }

    /// The path below `/proc` of a directory in the data directory, which can be a symbolic link.
    fn resolve_directory(&self, name: &Path) -> io::Result<PathBuf> {
        let path = self.working_directory().join(name);
        // Releases before 10 have no `pg_wal`, and their backups do not lack it.
        if !fs::symlink_metadata(&path)?.is_symlink() {
            return Ok(path);
        }

        let target = fs::read_link(&path)?;
        Ok(match target.strip_prefix("/") {
            Ok(absolute) => self.container_root.join(absolute),
            Err(_) => path.with_file_name(&target),
        })
    }

    fn working_directory(&self) -> PathBuf {
        self.directory.join("cwd")
    }

    fn user(&self) -> io::Result<String> {
        let status = fs::read(self.directory.join("status"))?;
        let status = String::from_utf8_lossy(&status);
        Ok(format!("{}:{}", status_id(&status, "Uid:")?, status_id(&status, "Gid:")?))
    }

    /// The path on the node of a directory in the data directory, which can be a symbolic link or a mount point.
    fn locate_directory(&self, name: &Path, all_directories: &[PathBuf], data: &Path) -> Result<PathBuf, ServerError> {
        let path = self.resolve_directory(name)?;
        let outside = ServerError::OutsideVolumes(name.display().to_string());
        let Ok(id) = FileId::of(&path) else { return Err(outside) };
        let in_place = Some(data.join(name)).filter(|path| !path.is_symlink());
        let mut candidates = in_place.iter().chain(all_directories);
        candidates.find(|candidate| FileId::of(candidate).is_ok_and(|other| other == id)).cloned().ok_or(outside)
    }
}

impl FileId {
    fn of(path: &Path) -> io::Result<FileId> {
        let metadata = fs::metadata(path)?;
        Ok(FileId { device: metadata.dev(), inode: metadata.ino() })
    }
}

/// The real ID in a line of `/proc/PID/status`.
fn status_id(status: &str, field: &str) -> io::Result<u32> {
    let values = status.lines().find_map(|line| line.strip_prefix(field));
    let id = values.and_then(|values| values.split_whitespace().next()?.parse().ok());
    id.ok_or_else(|| io::Error::other(format!("its status has no `{field}`")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use proptest::prelude::*;

    use super::*;

    fn pid_file_text(socket_directory: &str, address: &str) -> String {
        format!("7\n/data\n1700000000\n5433\n{socket_directory}\n{address}\n  1234 0\nready   \n")
    }

    #[test]
    fn only_a_local_socket_or_a_loopback_address_is_used() {
        let socket_directory = Some("/run/postgresql".to_owned());
        let local =
            PidFile { pid: 7, port: 5433, socket_directory, loopback_address: Some("127.0.0.1"), is_ready: true };
        assert_eq!(PidFile::parse(&pid_file_text("/run/postgresql", "*")), Some(local));

        for directory in ["", "db.example.com", "/tmp,db.example.com"] {
            let remote = PidFile { pid: 7, port: 5433, socket_directory: None, loopback_address: None, is_ready: true };
            assert_eq!(PidFile::parse(&pid_file_text(directory, "db.example.com")), Some(remote));
        }
    }

    #[test]
    fn a_nested_data_directory_without_a_process_is_reported_and_links_are_not_followed() {
        let volume = tempfile::tempdir().unwrap();
        let data = volume.path().join("18/docker");
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("postmaster.pid"), pid_file_text("/tmp", "")).unwrap();
        symlink(&data, volume.path().join("data")).unwrap();

        let directory = volume.path().to_owned();
        let found = find_servers(&[SetMember { volume: "shop/data".parse().unwrap(), directory, lineage: None }], &[]);
        assert_eq!(found.len(), 1);
        assert!(matches!(&found[0].server, Err(ServerError::NoProcess(path)) if *path == data));
    }

    proptest! {
        #[test]
        fn no_pid_file_names_another_host(text in "[0-9-]{0,11}\n.{0,9}\n\n[0-9]{0,6}(\n[/@,a.*: ]{0,6}){0,4}") {
            let directory = PidFile::parse(&text).and_then(|pid_file| pid_file.socket_directory);
            prop_assert!(directory.is_none_or(|directory| directory.starts_with(['/', '@']) && !directory.contains(',')));
        }
    }
}
