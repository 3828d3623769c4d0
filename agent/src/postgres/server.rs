//! Finds the PostgreSQL server that runs in a volume, and connects to it as a superuser. The connection is a `psql`
//! session in the server's container, so its credentials never leave that container.

mod client;
pub(super) mod discovery;
pub(super) mod session;

use std::io;
use std::path::{Path, PathBuf};

use orca_model::postgres::wal::SegmentName;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;

pub use self::client::{Connection, ConnectionError, ReadyServer};
use crate::directories::list_directories;
use crate::docker::{self, Docker};
use crate::in_span;

/// The reason that a server cannot be found or queried, or cannot use backup mode.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServerError {
    #[error("no replica runs the server of {}", .0.display())]
    NoProcess(PathBuf),
    #[error("its directory {0} is in no volume of this backup, so the backup lacks it")]
    OutsideVolumes(String),
    #[error("the server cannot be inspected")]
    Inspect(#[from] io::Error),
    #[error(transparent)]
    Docker(#[from] docker::Error),
    #[error("{0}")]
    Psql(String),
    #[error("the server did not respond in time")]
    TimedOut,
    #[error("the response of `psql` is invalid")]
    InvalidResponse,
    #[error("the server is a standby")]
    Standby,
    #[error("`psql` connected to another server")]
    OtherServer,
}

/// The data directory of a server that runs in the volume at `root`.
pub fn find_data_directory(root: &Path) -> Option<PathBuf> {
    list_directories(root).into_iter().find(|directory| discovery::read_pid_file(directory).is_some())
}

/// Makes the server in a volume complete its WAL segment. Returns the server's WAL directory and the segment.
pub async fn switch_segment(docker: &Docker, location: &Location) -> Result<(PathBuf, SegmentName), String> {
    let server = find_server(docker, location).await?;
    let segment = session::switch_segment(docker, &server).await.map_err(|error| error_chain(&error))?;
    Ok((server.directories.wal, segment))
}

/// The WAL directory of the server in a volume. The path is valid until the server exits.
pub async fn find_wal_directory(docker: &Docker, location: &Location) -> Result<PathBuf, String> {
    Ok(find_server(docker, location).await?.directories.wal)
}

/// Makes the server in a volume reload its settings.
pub async fn reload(docker: &Docker, location: &Location) -> Result<(), String> {
    find_server(docker, location).await?.reload().map_err(|error| error.to_string())
}

async fn find_server(docker: &Docker, location: &Location) -> Result<discovery::Server, String> {
    let root = docker.storage().directory_of(location).await.map_err(|error| error_chain(&error))?;
    let replicas = docker.containers().writing_replicas(std::slice::from_ref(location)).await;
    let replicas = replicas.map_err(|error| error_chain(&error))?;

    let found = in_span::spawn_blocking(move || discovery::find_server_in(&root, &replicas)).await;
    let found = found.map_err(|panicked| panicked.to_string())?;
    found.map_err(|error| error_chain(&error))
}
