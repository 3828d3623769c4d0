//! Access to a running PostgreSQL server for purposes other than backups: a `psql` session as a superuser, and a reload
//! of the settings, which uses a signal and so needs no session.

use std::io;
use std::path::Path;

use futures_util::StreamExt as _;

use super::ServerError;
use super::discovery::{Server, find_server_at};
use super::session::{connect_request, exchange};
use crate::docker::{self, Docker, Exec, ExecRequest, WritingReplica};

/// A server that accepts connections according to its `postmaster.pid`.
pub struct ReadyServer(Server);

/// A `psql` session, which ends after an error or when it is dropped.
pub struct Connection(Exec);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// This implies nothing about the server.
    #[error("Docker is unavailable")]
    EngineUnavailable,
    /// The output with which `psql` exited.
    #[error("{0}")]
    Psql(String),
    #[error("{0}")]
    Failed(String),
}

impl ReadyServer {
    /// The server of a data directory, if this replica runs it. It blocks on the file system.
    pub fn find(data_directory: &Path, replica: WritingReplica) -> Option<ReadyServer> {
        let server = find_server_at(data_directory, &[replica]).ok()?;
        server.pid_file.is_ready.then_some(ReadyServer(server))
    }

    pub async fn connect(&self, docker: &Docker) -> Result<Connection, ConnectionError> {
        self.connect_with(docker, Vec::new()).await
    }

    /// `env` has `NAME=value` variables that replace those of the container.
    pub async fn connect_with(&self, docker: &Docker, env: Vec<String>) -> Result<Connection, ConnectionError> {
        let request = ExecRequest { env, ..connect_request(&self.0) };
        match docker.containers().exec_as(self.0.replica, Some(self.0.user.clone()), request).await {
            Ok(psql) => Ok(Connection(psql)),
            Err(docker::Error::NoEngine(_)) => Err(ConnectionError::EngineUnavailable),
            Err(error) => Err(ConnectionError::Failed(error.to_string())),
        }
    }

    /// Makes the server reload its settings. This also works while Docker is down, or all connections are in use.
    pub fn reload(&self) -> io::Result<()> {
        self.0.reload()
    }
}

impl Connection {
    /// Sends statements that print one line in total, and returns it. Not cancel-safe.
    pub async fn request(&mut self, statements: &str) -> Result<Vec<u8>, ConnectionError> {
        exchange(&mut self.0, statements).await.map_err(|error| match error {
            ServerError::Psql(output) => ConnectionError::Psql(output),
            other => ConnectionError::Failed(other.to_string()),
        })
    }

    /// Returns when the session has ended. Cancel-safe.
    pub async fn closed(&mut self) {
        while let Some(Ok(_)) = self.0.output.next().await {}
    }
}
