//! Serves the requests that fill a new copy of a volume: those of a [move or a seed](crate::volume::transfer), and those of
//! a major upgrade of [PostgreSQL](crate::postgres).

use orca_model::secret::SecretName;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::volume::{DatabaseConversion, TransferReply, TransferRpc};
use orca_wire::stream::StreamError;
use tokio::time::timeout;

use crate::docker::{self, Docker};
use crate::volume::transfer::{
    PROGRESS_INTERVAL, TransferError, find_secret, measure, prepare, receive, send, send_in_use, send_seed,
};

/// Serves one request. A failure of the work is sent to the peer, so only a failure of the stream is returned.
pub async fn run(docker: &Docker, rpc: TransferRpc, mut stream: Stream) -> Result<(), StreamError> {
    let cancelled = stream.closed();
    let work = async {
        match rpc {
            TransferRpc::Measure(locations) => {
                let reply = measure(docker, &locations).await?;
                Ok(stream.send(&reply).await?)
            }
            TransferRpc::Prepare { volumes, replicas, secrets } => {
                let reply = prepare(docker, &volumes, &replicas, &secrets).await?;
                Ok(stream.send(&reply).await?)
            }
            TransferRpc::Send(locations) => send(docker, &locations, &mut stream).await,
            TransferRpc::SendInUse { locations, pause } => send_in_use(docker, &locations, pause, &mut stream).await,
            TransferRpc::Receive(volumes) => receive(docker, &volumes, &mut stream).await,
            TransferRpc::Find(names) => {
                let existing = docker.api().existing_volumes(&names).await?;
                Ok(stream.send(&TransferReply::Found { names: existing }).await?)
            }
            TransferRpc::FindHostPaths(paths) => {
                Ok(stream.send(&TransferReply::HostPaths(docker.storage().find_host_paths(paths).await)).await?)
            }
            TransferRpc::SendSeed { name, subpath } => send_seed(docker, &name, &subpath, &mut stream).await,
            TransferRpc::CheckPostgresVersion(replica) => {
                let checked = Box::pin(docker.containers().check_postgres_version(&replica)).await;
                Ok(stream.send(&TransferReply::VersionChecked(checked.map_err(docker::Error::from)?)).await?)
            }
            TransferRpc::ConvertDatabase(task) => Box::pin(convert_database(docker, &task, &mut stream)).await,
        }
    };

    let result = tokio::select! {
        result = Box::pin(work) => result,
        () = cancelled => return Ok(()),
    };

    match result {
        Ok(()) => stream.finish().await,
        Err(TransferError::Stream(error)) => Err(error),
        Err(error) => {
            // Dropping the stream before the leader has read the reason would report a cancellation instead.
            let closed = stream.closed();
            stream.send(&TransferReply::Failed { reason: error_chain(&error) }).await?;
            stream.finish().await?;
            closed.await;
            Ok(())
        }
    }
}

/// A conversion can take hours, so the leader is notified regularly that this node still works on it.
async fn convert_database(
    docker: &Docker,
    task: &DatabaseConversion,
    stream: &mut Stream,
) -> Result<(), TransferError> {
    let unseal = |name: &SecretName| find_secret(&task.secrets, name);
    let mut conversion = Box::pin(docker.containers().convert_database(task, &unseal));
    loop {
        match timeout(PROGRESS_INTERVAL, &mut conversion).await {
            Ok(Ok(report)) => return Ok(stream.send(&TransferReply::Converted(report)).await?),
            Ok(Err(cause)) => return Err(TransferError::Replica(docker::cause_message(&cause))),
            Err(_) => stream.send(&TransferReply::Progress { done: 0 }).await?,
        }
    }
}
