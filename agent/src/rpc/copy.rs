//! The node's side of `orca cp`. It reaches the files through the root directory of the container's process, so the
//! image needs no tools. Docker's archive API is not used: it does not see a tmpfs, and it locks the container for the
//! whole transfer, which would block its probes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use orca_model::id::ReplicaId;
use orca_transfer::directory::copy::{Destination, ReceiveError, Source};
use orca_wire::Stream;
use orca_wire::message::copy::{CopyMessage, CopyOperation};
use orca_wire::stream::StreamError;

use crate::docker::Docker;

/// The main process of a container.
struct Container {
    pid: u32,
    root: File,
    /// The process's user and group IDs, which uploaded files receive.
    owner: (u32, u32),
}

pub async fn serve(
    docker: &Docker,
    replica: ReplicaId,
    operation: CopyOperation,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let container = match Container::open(docker, replica) {
        Ok(container) => container,
        Err(error) => return stream.respond(&CopyMessage::Failed(error.into())).await,
    };
    stream.send(&CopyMessage::Ready { replica }).await?;

    // The node shows no progress, so `drop` serves as the progress callback in both directions.
    match operation {
        CopyOperation::Download { path } => match Source::open(&container.root_path(), path.as_bytes()) {
            Ok(source) => source.send(&mut stream, drop).await.map(drop),
            Err(error) => stream.respond(&CopyMessage::Failed(error.into())).await,
        },
        CopyOperation::Upload { path, name } => {
            let destination = Destination {
                root: container.root_path(),
                path: path.into_bytes(),
                name: name.map(String::into_bytes),
                owner: Some(container.owner),
            };
            let response = match destination.receive(&mut stream, drop).await {
                // The volume of a stopped container may have been moved to another node without these files.
                Ok(_) if !is_running(docker, replica, container.pid) => {
                    CopyMessage::Failed(io::Error::other(format!("{replica} stopped during the copy")).into())
                }
                Ok(summary) => CopyMessage::Stored(summary),
                Err(ReceiveError::Source(error)) => CopyMessage::Failed(error),
                Err(ReceiveError::Destination(error)) => CopyMessage::Failed(error.into()),
                Err(ReceiveError::Stream(error)) => return Err(error),
            };
            stream.respond(&response).await
        }
    }
}

fn no_process(replica: ReplicaId) -> io::Error {
    io::Error::other(format!("{replica} is not running, or its node cannot see Docker's processes"))
}

impl Container {
    fn open(docker: &Docker, replica: ReplicaId) -> io::Result<Container> {
        let pid = docker.containers().observed_pid(replica).ok_or_else(|| no_process(replica))?;

        let root = File::open(format!("/proc/{pid}/root")).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => io::Error::other("Orca must run as root on the node to copy files"),
            _ => no_process(replica),
        })?;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let owner = real_id(&status, "Uid:").zip(real_id(&status, "Gid:")).ok_or_else(|| no_process(replica))?;

        // If the process still exists, its PID was not reused in between.
        match is_running(docker, replica, pid) {
            true => Ok(Container { pid, root, owner }),
            false => Err(no_process(replica)),
        }
    }

    /// A path to the container's root directory through the open descriptor, so a reuse of the PID cannot redirect it.
    fn root_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.root.as_raw_fd()).into()
    }
}

fn is_running(docker: &Docker, replica: ReplicaId, pid: u32) -> bool {
    docker.containers().observed_pid(replica) == Some(pid) && !docker.containers().has_exited(replica)
}

/// The real ID, which is the first number in the `Uid:` or `Gid:` line of `/proc/PID/status`.
fn real_id(status: &str, key: &str) -> Option<u32> {
    status.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}
