//! This node's part in a volume move: it sends its volumes, or receives those of another node. The initial content
//! of a new volume is sent in the same format, by a node or by the CLI.
//!
//! Volumes are sent in *passes*, each of which the leader requests. The first pass has all files, and each later one
//! has the changes since the previous pass. Nothing may write to the volumes during the final pass, so their containers
//! are either gone or paused.
//!
//! The work stops when the stream ends. Nothing is cleaned up here: the leader records a copy before it is created, and
//! has an incomplete one deleted.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_cluster::reconciler::ActionResult;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::DesiredReplica;
use orca_model::report::replica::Cause;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_model::volume::Location;
use orca_task::spawn_blocking;
use orca_transfer::directory::{self, ChunkConsumer, TreeSender, receive_pass, send_pass};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::image::DeletedImage;
use orca_wire::message::volume::{SendPass, TransferReply};
use orca_wire::stream::StreamError;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::timeout_at;
use tracing::warn;
use zeroize::Zeroizing;

use crate::docker;
use crate::docker::{Docker, PauseError, UnsealError};

pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    Docker(#[from] docker::Error),
    #[error(transparent)]
    Files(#[from] io::Error),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Thread(#[from] JoinError),
    #[error("{0}")]
    Replica(String),
    #[error("{}", error_chain(.0))]
    Pause(PauseError),
    #[error(
        "copying the changed files exceeded the pause limit of {} s; try again, or raise `pause_secs` in \
         [service.backup]",
        .0.as_secs_f32()
    )]
    PauseLimit(Duration),
}

pub async fn measure(docker: &Docker, locations: &[Location]) -> Result<TransferReply, TransferError> {
    let mut bytes = 0;
    for location in locations {
        let directory = docker.api().source_directory(location).await?;
        let measured = spawn_blocking(move || directory::measure(&directory)).await?;
        bytes += measured?;
    }
    Ok(TransferReply::Measured { bytes })
}

/// Checks that this node can run the replicas after the move, and pulls their images. Then chooses an unused location
/// for each volume, and reports the free disk space.
pub async fn prepare(
    docker: &Docker,
    volumes: &SortedMap<VolumeName, SortedSet<Location>>,
    replicas: &[DesiredReplica],
    secrets: &SortedMap<SecretName, OpaqueBytes>,
) -> Result<TransferReply, TransferError> {
    let unseal = |name: &SecretName| find_secret(secrets, name);
    for replica in replicas {
        let checked = match docker.images().fetch(replica, &unseal, |_| {}).await {
            ActionResult::Failed(Cause::ImageGone { image, digest }) => {
                return Ok(TransferReply::ImageGone(DeletedImage { name: image, digest }));
            }
            ActionResult::Failed(cause) => Err(cause.into()),
            _ => docker.storage().check_host_paths(replica),
        };
        checked.map_err(|error| {
            TransferError::Replica(format!("cannot run {}: {}", replica.service, error_chain(&error)))
        })?;
    }

    let mut locations = SortedMap::new();
    for (volume, used_locations) in volumes {
        locations.insert(volume.clone(), docker.storage().unused_location(volume, used_locations).await?);
    }

    let root = docker.storage().volumes_root().await?;
    let disk = spawn_blocking(move || rustix::fs::statvfs(&root)).await?.map_err(io::Error::from)?;
    Ok(TransferReply::Prepared { locations, free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize) })
}

/// Looks up a secret of a request, which has them in plain text.
pub fn find_secret(
    secrets: &SortedMap<SecretName, OpaqueBytes>,
    name: &SecretName,
) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
    let value = secrets.get(name).ok_or(UnsealError::Absent)?;
    Ok(Zeroizing::new(value.0.clone()))
}

/// Creates a sender for each volume. A sender remembers what it has sent, so each pass returns them for the next one.
async fn tree_senders(docker: &Docker, locations: &[Location]) -> Result<Vec<TreeSender>, TransferError> {
    let mut senders = Vec::new();
    for location in locations {
        senders.push(TreeSender::new(docker.api().source_directory(location).await?));
    }
    Ok(senders)
}

/// Sends the passes that the leader requests. The final one fails if a container mounts a volume before or after it.
pub async fn send(docker: &Docker, locations: &[Location], stream: &mut Stream) -> Result<(), TransferError> {
    let mut senders = tree_senders(docker, locations).await?;
    while let Some(SendPass { is_final }) = stream.next().await? {
        if is_final {
            check_unmounted(docker, locations).await?;
        }

        let read_result = send_pass(senders, is_final, stream, |_| {}).await?;
        senders = read_result?;

        if is_final {
            check_unmounted(docker, locations).await?;
        }
        stream.send(&TransferReply::PassDone).await?;
    }
    Ok(())
}

/// Sends volumes whose containers keep running. The result is the state of all volumes at one instant, as after a power
/// failure.
pub async fn send_in_use(
    docker: &Docker,
    locations: &[Location],
    pause_limit: Duration,
    stream: &mut Stream,
) -> Result<(), TransferError> {
    let mut senders = tree_senders(docker, locations).await?;
    while let Some(SendPass { is_final }) = stream.next().await? {
        senders = if is_final {
            Box::pin(send_paused(docker, locations, pause_limit, senders, stream)).await?
        } else {
            let read_result = send_pass(senders, is_final, stream, |_| {}).await?;
            read_result?
        };
        stream.send(&TransferReply::PassDone).await?;
    }
    Ok(())
}

/// Sends a final pass while the writers are paused. They resume at the limit, also if the leader or the target hangs.
async fn send_paused(
    docker: &Docker,
    locations: &[Location],
    pause_limit: Duration,
    senders: Vec<TreeSender>,
    stream: &mut Stream,
) -> Result<Vec<TreeSender>, TransferError> {
    // The guard is a process that runs until it is dropped here. The pass continues even if it cannot be started.
    let _guard = docker.containers().start_guard(Path::new("/proc/self/exe")).inspect_err(|error| {
        warn!(%error, "cannot start the process that unpauses containers if the server crashes");
    });

    let paused = docker.containers().pause_writers(locations, pause_limit).await.map_err(TransferError::Pause)?;
    let is_final = true;
    let sent = timeout_at(paused.deadline, send_pass(senders, is_final, stream, |_| {})).await;
    // The writers resume before any failure of the pass is returned.
    paused.resume().await.map_err(TransferError::Pause)?;

    // The pass can fail in three ways: it exceeds the limit, the stream breaks, or a file cannot be read.
    let stream_result = sent.map_err(|_| TransferError::PauseLimit(pause_limit))?;
    let read_result = stream_result?;
    Ok(read_result?)
}

/// Sends a directory of an existing Docker volume as the initial content of a new volume.
pub async fn send_seed(docker: &Docker, name: &str, subpath: &str, stream: &mut Stream) -> Result<(), TransferError> {
    let Some(directory) = docker.api().initial_content_directory(name, subpath).await? else {
        return Err(io::Error::other(format!("the Docker volume {name} has no directory {subpath}")).into());
    };

    stream.allow_long_pauses();
    // The first reply confirms that the directory can be sent.
    stream.send(&TransferReply::Progress { done: 0 }).await?;

    // There is only one pass, so the copy is consistent only if no container uses the volume.
    let is_final = true;
    let read_result = send_pass(vec![TreeSender::new(directory)], is_final, stream, |_| {}).await?;
    read_result?;
    docker.api().check_unmounted(&Location::Docker(name.to_owned())).await?;
    Ok(stream.send(&TransferReply::PassDone).await?)
}

async fn check_unmounted(docker: &Docker, locations: &[Location]) -> Result<(), docker::Error> {
    for location in locations {
        docker.api().check_unmounted(location).await?;
    }
    Ok(())
}

/// Creates the volumes, and writes the passes to them until the stream ends. Each complete pass is acknowledged.
pub async fn receive(
    docker: &Docker,
    volumes: &[(VolumeName, Location)],
    stream: &mut Stream,
) -> Result<(), TransferError> {
    let mut directories: Vec<(VolumeName, PathBuf)> = Vec::new();
    for (volume, location) in volumes {
        directories.push((volume.clone(), docker.storage().create_location(volume, location).await?));
    }

    // A blocking thread writes the files, and reports the result of each pass. A pass has one tree for each volume, in
    // the order of `volumes`.
    let (result_sender, mut result_receiver) = mpsc::channel(1);
    let writer = ChunkConsumer::start(move |mut reader| {
        loop {
            let result = directories.iter().try_for_each(|(volume, directory)| {
                let result = receive_pass(directory, &mut reader);
                result.map_err(|error| io::Error::new(error.kind(), format!("cannot write {volume}: {error}")))
            });
            // Without volumes a pass reads nothing, so the loop would never wait for input.
            let is_last = result.is_err() || directories.is_empty();
            if result_sender.blocking_send(result).is_err() || is_last {
                return Ok(());
            }
        }
    });

    let Stream { sender, receiver } = stream;
    let forward_chunks = async {
        while let Some(bytes) = receiver.next_bytes().await? {
            if !writer.send(bytes).await {
                // The thread has failed, and `report_passes` returns its error.
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    };
    let report_passes = async {
        while let Some(result) = result_receiver.recv().await {
            result?;
            sender.send(&TransferReply::PassDone).await?;
        }
        Ok(())
    };

    tokio::select! {
        result = forward_chunks => result,
        result = report_passes => result,
    }
}
