//! `backup restore`: restores volumes from a backup, or writes the cluster state to a file.

mod consistency;
mod download;
pub(super) mod moment;
mod project;
mod recoverable;
mod source;
mod volume;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use orca_model::backup::path::VolumePath;
use orca_model::backup::status::VolumeBackups;
use orca_wire::message::client::Request;
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use orca_wire::message::volume::RestoreTarget;

use super::{follow, run_with_limit};
use crate::commands::other_project;
use crate::commands::storage::snapshot::save_from_backup;
use crate::commands::wait::WaitLimit;
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::session::{CommandTarget, Session};

#[derive(Debug, Clone, Args)]
pub struct BackupRestoreArgs {
    /// Service or project whose volumes are restored
    #[arg(required_unless_present_any = ["state", "volume", "lost_node"])]
    pub service: Option<ServiceArg>,
    /// Remove this dead node if it is still a member, and restore all its volumes on other nodes. It never replaces data,
    /// and can be repeated
    #[arg(long, value_name = "NODE", conflicts_with_all = [
        "service", "volume", "path", "into", "to", "overwrite", "state", "node", "force", "snapshot", "at", "if_lost",
    ])]
    pub lost_node: Option<String>,
    /// Restore only this volume, as VOLUME or PROJECT/VOLUME. It needs no service, and may have been deleted
    #[arg(long, conflicts_with_all = ["service", "state", "if_lost"])]
    pub volume: Option<String>,
    /// Restore only this file or directory, relative to the root of the volume. The other files stay as they are
    #[arg(long, conflicts_with_all = ["state", "if_lost"])]
    pub path: Option<VolumePath>,
    /// Restore into this volume, as VOLUME or PROJECT/VOLUME. It is created if it does not exist
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["state", "to", "if_lost"])]
    pub into: Option<String>,
    /// Write the files to this directory on this machine; the cluster is not changed
    #[arg(long, value_name = "DIR", conflicts_with_all = ["state", "node", "if_lost"])]
    pub to: Option<PathBuf>,
    /// With --to: replace existing files that have the same names
    #[arg(long, requires = "to")]
    pub overwrite: bool,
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
    /// Recover a PostgreSQL database to this moment from its archived WAL: a local time (2026-03-01 14:32), a time with an
    /// offset, a duration before now (10m), or `latest`
    #[arg(long, value_name = "TIME", conflicts_with_all = ["state", "to", "path", "if_lost"])]
    pub at: Option<String>,
    /// Restore only the service's volumes that are lost or missing, and never replace data
    #[arg(long, requires = "service", conflicts_with_all = ["state", "node", "snapshot"])]
    pub if_lost: bool,
}

pub(super) async fn run(
    session: &Session,
    args: BackupRestoreArgs,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    if let Some(directory) = &args.to {
        let source = backup_source(session, &args).await?;
        let download = Box::pin(download::run(session, source, directory, args.overwrite, output));
        let result = WaitLimit::start(global.timeout).run(download).await;
        return result
            .map_err(|reason| reason.failure("the download is cancelled, and the directory is incomplete"))?;
    }

    let at = args.at.as_deref().map(|text| moment::resolve(text, output)).transpose()?;

    if args.volume.is_some() || args.into.is_some() || args.path.is_some() {
        let source = backup_source(session, &args).await?;
        if let Some(arg) = args.service.clone().or_else(|| args.volume.as_ref()?.parse().ok()) {
            other_project::refuse(session, &arg, &source.volume.project).await?;
        }
        let into = source::resolve_target(&source.volume, args.into.as_deref())?;
        let target = args.node.map(|node| RestoreTarget { node, force: args.force });

        if let Some(at) = at {
            let is_restored = |volume: &VolumeBackups| volume.backup.volume == source.volume;
            let id = source.snapshot.as_deref();
            Box::pin(recoverable::check_before_prompt(session, output, at, id, &is_restored)).await?;
        }

        let request = VolumeRestore { source, into, target, at };
        volume::confirm(session, &request, output).await?;
        return follow_restore(session, &Request::RestoreVolume(Box::new(request)), "orca events", global, output)
            .await;
    }

    if let Some(name @ (ServiceArg::Bare(_) | ServiceArg::Project(_))) = &args.service
        && let CommandTarget::Project(project, _) = source::resolve_service_or_project(session, name).await?
    {
        other_project::refuse(session, name, &project).await?;
        return Box::pin(project::run(session, &project, &args, at, global, output)).await;
    }

    let BackupRestoreArgs { service, state, snapshot, node, force, if_lost, .. } = args;
    let service = match (service, state) {
        (_, Some(file)) => {
            let result = WaitLimit::start(global.timeout)
                .run(Box::pin(save_from_backup(&file, snapshot, session, output)))
                .await;
            return result.map_err(|reason| reason.failure("the download is cancelled"))?;
        }
        (Some(arg), None) => {
            let service = source::resolve_service(session, &arg).await?;
            other_project::refuse(session, &arg, &service.project).await?;
            service
        }
        (None, None) => return Err(Failure::invalid_input("specify a service, or a file with --state")),
    };

    if if_lost {
        let request = Request::RestoreLostVolumes { service };
        return run_with_limit(global, Box::pin(follow(session, output, &request))).await?.exit_code();
    }

    let backup = moment::describe_source(snapshot.as_deref(), at);
    let destination = node.as_ref().map(|node| format!(", restored on {node}")).unwrap_or_default();
    let is_restored = |volume: &VolumeBackups| volume.services.contains(&service);
    let id = snapshot.as_deref();
    let question = format!("Replace the volumes of {service} with {backup}{destination}?");
    match at {
        Some(at) => {
            Box::pin(recoverable::check_before_prompt(session, output, at, id, &is_restored)).await?;
            output.confirm(&question)?;
        }
        None => Box::pin(consistency::confirm(session, output, &question, id, &[&is_restored])).await?,
    }

    let target = node.map(|node| RestoreTarget { node, force });
    let events = format!("orca events {service}");
    let request = Request::RestoreBackup { service, snapshot, target, at };
    follow_restore(session, &request, &events, global, output).await
}

/// Never repeats the request: if the first restore finished, a second one would replace the data written since.
async fn follow_restore(
    session: &Session,
    request: &Request,
    events_command: &str,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let restoring = async {
        follow(session, output, request)
            .await
            .map_err(|failure| explain_unknown_restore_outcome(failure, events_command))
    };
    run_with_limit(global, Box::pin(restoring)).await?.exit_code()
}

/// The backup of the one volume that the arguments select.
async fn backup_source(session: &Session, args: &BackupRestoreArgs) -> Result<BackupSource, Failure> {
    let volume = match (&args.volume, &args.service) {
        (Some(volume), _) => source::resolve_volume(session, volume).await?,
        (None, Some(service)) => source::volume_of_service(session, service).await?,
        (None, None) => return Err(Failure::invalid_input("specify a service, or a volume with --volume")),
    };

    Ok(BackupSource { volume, snapshot: args.snapshot.clone(), path: args.path.clone() })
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
