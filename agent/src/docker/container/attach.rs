//! A connection to the standard streams of a container. Docker does not replay earlier output to a new connection, so
//! the container starts only after the client has attached.

use std::fmt;

use bollard::models::ContainerStateStatusEnum;
use bollard::query_parameters::{KillContainerOptionsBuilder, ResizeContainerTTYOptions};
use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use orca_model::desired::DesiredReplica;
use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use tokio_util::codec::{BytesCodec, FramedRead};
use tracing::info;

use super::exec::{ExecInput, ExecOutput, Output, OutputFrameDecoder, Size, upgrade};
use super::logs::Source;
use crate::docker::{Containers, Docker, Error, error, is_running};

/// Docker's default keys for detaching from a terminal begin with Ctrl-P, which shells need. They are replaced by
/// bytes that never occur in UTF-8 text.
const DETACH_KEYS: &str = "%FF,%FE,%FD,%FC";

/// The output of a container from its start. Docker blocks the container while `output` is not read.
pub struct Attachment {
    pub output: ExecOutput,
    /// Present if the container was created with input.
    pub input: Option<AttachedInput>,
    docker: Docker,
    replica: ReplicaId,
}

/// The standard input of a container. Closing the connection ends the input, unless it is a terminal.
#[derive(Debug)]
pub struct AttachedInput {
    pub writer: ExecInput,
    pub is_terminal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    NotStarted,
    Running,
    /// The container has exited or was removed.
    Finished,
}

impl Containers<'_> {
    /// Connects to the streams of a container before its start. Returns `None` if the container has already started, so
    /// that the start of its output may be missing.
    pub async fn attach(self, replica: ReplicaId) -> Result<Option<Attachment>, Error> {
        let id = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let config = self.docker.inspect(&id).await?.ok_or(Error::NoReplica(replica))?.config.unwrap_or_default();
        let has_input = config.open_stdin == Some(true);
        let is_terminal = config.tty == Some(true);

        let mut path = format!("/containers/{id}/attach?stream=1&stdout=1&stderr=1&stdin={}", u8::from(has_input));
        if is_terminal {
            path = format!("{path}&detachKeys={DETACH_KEYS}");
        }
        let connection = upgrade(self.docker.socket(), replica, &path, String::new()).await?;

        // `wait_for_client` delays the start only until a timeout, so the container may have started meanwhile.
        if self.run_state(replica).await? != RunState::NotStarted {
            return Ok(None);
        }
        // This releases the start that waits in `wait_for_client`.
        self.state.attached.send_if_modified(|attached| attached.insert(replica));

        let (reader, writer) = tokio::io::split(TokioIo::new(connection));
        let output: ExecOutput = if is_terminal {
            let chunks = FramedRead::new(reader, BytesCodec::new());
            Box::pin(chunks.map(|chunk| chunk.map(|bytes| Output { source: Source::Stdout, bytes: bytes.freeze() })))
        } else {
            Box::pin(FramedRead::new(reader, OutputFrameDecoder))
        };
        let input = has_input.then_some(AttachedInput { writer, is_terminal });

        Ok(Some(Attachment { output, input, docker: self.docker.clone(), replica }))
    }

    /// Fails if the container is not running.
    pub async fn resize(self, replica: ReplicaId, size: Size) -> Result<(), Error> {
        let id = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let options = ResizeContainerTTYOptions { h: size.rows.into(), w: size.columns.into() };
        self.docker.client()?.resize_container_tty(&id, options).await.map_err(|error| self.docker.cause(error).into())
    }

    /// Kills the container without a grace period, if it is running.
    pub async fn kill_attached(self, replica: ReplicaId) -> Result<(), Error> {
        let Some(id) = self.find(replica).await? else { return Ok(()) };
        let options = KillContainerOptionsBuilder::default().signal("SIGKILL").build();
        match self.docker.client()?.kill_container(&id, Some(options)).await {
            Ok(()) => Ok(()),
            // The container was removed or has exited.
            Err(error) if matches!(error::status(&error), Some(404 | 409)) => Ok(()),
            Err(error) => Err(self.docker.cause(error).into()),
        }
    }

    pub async fn run_state(self, replica: ReplicaId) -> Result<RunState, Error> {
        let Some(id) = self.find(replica).await? else { return Ok(RunState::Finished) };
        let Some(inspected) = self.docker.inspect(&id).await? else { return Ok(RunState::Finished) };

        Ok(if inspected.state.as_ref().and_then(|state| state.status) == Some(ContainerStateStatusEnum::CREATED) {
            RunState::NotStarted
        } else if is_running(&inspected) {
            RunState::Running
        } else {
            RunState::Finished
        })
    }

    /// Returns when a client is attached to the container, or after its timeout. An attachment counts for one start,
    /// because a failed start closes it.
    pub(crate) async fn wait_for_client(self, replica: ReplicaId, desired: &DesiredReplica) -> Result<(), Cause> {
        let Some(timeout) = desired.attach_timeout else { return Ok(()) };

        let mut attached = self.state.attached.subscribe();
        let waiting = async { attached.wait_for(|attached| attached.contains(&replica)).await.is_ok() };
        if tokio::time::timeout(timeout, waiting).await.is_err() {
            // Without a client, the container would wait for its input forever.
            if desired.input.is_some() {
                return Err(Cause::Refused { reason: "the client that sends its input has not connected".to_owned() });
            }
            info!(%replica, "no client has attached; starting the container without one");
        }

        self.state.attached.send_if_modified(|attached| attached.remove(&replica));
        Ok(())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.docker.containers().state.attached.send_if_modified(|attached| attached.remove(&self.replica));
    }
}

impl fmt::Debug for Attachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attachment").field("replica", &self.replica).finish_non_exhaustive()
    }
}
