//! `backup restore`: restores volumes from a backup, or writes the cluster state to a file.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use orca_wire::message::client::Request;
use orca_wire::message::volume::RestoreTarget;

use super::{follow, run_with_limit};
use crate::commands::storage::snapshot::save_from_backup;
use crate::commands::wait::WaitLimit;
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::session::Session;

#[derive(Debug, Clone, Args)]
pub struct BackupRestoreArgs {
    /// Service whose volumes are restored
    #[arg(required_unless_present = "state")]
    pub service: Option<ServiceArg>,
    /// Write the cluster state to this file instead of restoring volumes; the cluster is not changed
    #[arg(long, value_name = "FILE", conflicts_with = "service")]
    pub state: Option<PathBuf>,
    /// Restore to this node and run the service there [default: the node that holds its volumes]
    #[arg(long, conflicts_with = "state")]
    pub node: Option<String>,
    /// With --node: restore even if the old node was not removed; its copy is kept as superseded
    #[arg(long, requires = "node")]
    pub force: bool,
    /// Backup ID or a prefix of it, as listed by `orca backup list --all` [default: the latest backup]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
}

pub(super) async fn run(
    session: &Session,
    args: BackupRestoreArgs,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let BackupRestoreArgs { service, state, snapshot, node, force } = args;
    let service = match (service, state) {
        (_, Some(file)) => {
            let result = WaitLimit::start(global.timeout)
                .run(Box::pin(save_from_backup(&file, snapshot, session, output)))
                .await;
            return result.map_err(|reason| reason.failure("the download is cancelled"))?;
        }
        (Some(service), None) => session.resolve(&service).await?.0,
        (None, None) => return Err(Failure::invalid_input("specify a service, or a file with --state")),
    };

    let backup = snapshot.as_ref().map_or_else(|| "the newest backup".to_owned(), |id| format!("backup {id}"));
    let destination = node.as_ref().map(|node| format!(", restored on {node}")).unwrap_or_default();
    output.confirm(&format!("Replace the volumes of {service} with {backup}{destination}?"))?;

    let target = node.map(|node| RestoreTarget { node, force });
    let events = format!("orca events {service}");
    let request = Request::RestoreBackup { service, snapshot, target };

    // Never repeated: if the first restore finished, a second one would replace the data written since.
    let restoring = async {
        follow(session, output, &request).await.map_err(|failure| explain_unknown_restore_outcome(failure, &events))
    };
    run_with_limit(global, Box::pin(restoring)).await?.exit_code()
}

fn explain_unknown_restore_outcome(failure: Failure, events: &str) -> Failure {
    match failure.is_transient() {
        true => failure
            .with_cause(
                "the restore continues only if the leader has not changed; a new leader starts the stopped services",
            )
            .with_fix(format!("repeat the command unless `{events}` shows that the backup was restored")),
        false => failure,
    }
}
