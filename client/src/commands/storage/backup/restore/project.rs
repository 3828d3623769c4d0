//! Restores the services of a project one after another, after one confirmation.

use std::process::ExitCode;

use orca_model::backup::VolumeName;
use orca_model::backup::status::VolumeBackups;
use orca_model::collections::SortedSet;
use orca_model::id::{Label, ServiceName};
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::restore::{RecoveryTarget, RestoreTarget};

use super::{BackupRestoreArgs, consistency, explain_unknown_restore_outcome, moment, recoverable};
use crate::commands::exit_success;
use crate::commands::storage::backup::dependencies::Dependencies;
use crate::commands::storage::backup::{follow, run_with_limit};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::text::Text;
use crate::output::{Output, backup as display};
use crate::session::Session;
use crate::time;

pub(super) async fn run(
    session: &Session,
    project: &Label,
    args: &BackupRestoreArgs,
    at: Option<RecoveryTarget>,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    if args.snapshot.is_some() {
        return Err(Failure::invalid_input(format!("a backup belongs to one service, and `{project}` is a project"))
            .with_fix("name the service, or omit --snapshot"));
    }

    let mut backups = session.call(call::Backups).await?;
    backups.volumes.retain(|volume| volume.backup.volume.project == *project && !volume.services.is_empty());
    let services = services_with_backups(&backups.volumes);
    if services.is_empty() {
        let failure = Failure::new(Exit::NotFound, format!("no service of project `{project}` has a backup"));
        return Err(backups.read_errors.iter().fold(failure, Failure::with_cause).with_see_also("orca backup list"));
    }

    // The leader checks each service only at its turn, when others have already been replaced.
    if let Some(at) = at {
        let status = session.status(None).await?;
        for service in &services {
            let is_restored = |volume: &VolumeBackups| volume.services.contains(service);
            recoverable::check(&status, &backups, at, None, &is_restored).map_err(|failure| {
                failure.with_fix(format!("`--at` applies to all services of `{project}`; name one to restore only it"))
            })?;
        }
    }

    let dependencies = Box::pin(Dependencies::fetch(session, &services)).await?;
    let services = without_repeated_volumes(dependencies.order(&services), &backups.volumes);
    if !args.if_lost {
        show_backups(&backups.volumes, output);
        let names = Vec::from_iter(services.iter().map(ToString::to_string)).join(", ");
        let destination = args.node.as_ref().map(|node| format!(", restored on {node}")).unwrap_or_default();
        let source = moment::describe_source(None, at);
        let question = format!("Replace the volumes of {names} with {source}{destination}?");
        if at.is_some() {
            output.confirm(&question)?;
        } else {
            let groups = services.iter().map(|service| move |volume: &VolumeBackups| volume.services.contains(service));
            let groups: Vec<_> = groups.collect();
            let groups: Vec<&dyn Fn(&VolumeBackups) -> bool> = groups.iter().map(|group| group as _).collect();
            Box::pin(consistency::confirm(session, output, &question, None, &groups)).await?;
        }
    }

    let restoring = restore_in_order(session, &services, &dependencies, args, at, output);
    run_with_limit(global, Box::pin(restoring)).await?;
    exit_success()
}

fn services_with_backups(volumes: &[VolumeBackups]) -> SortedSet<ServiceName> {
    let backed_up = volumes.iter().filter(|volume| is_restorable(volume));
    backed_up.flat_map(|volume| &volume.services).cloned().collect()
}

fn is_restorable(volume: &VolumeBackups) -> bool {
    volume.backup.skip_reason.is_none() && display::newest_snapshot(volume).is_some()
}

/// Leaves out a service whose volumes are all restored with an earlier one. A second restore would discard new writes.
fn without_repeated_volumes(mut services: Vec<ServiceName>, volumes: &[VolumeBackups]) -> Vec<ServiceName> {
    let mut restored = SortedSet::<VolumeName>::new();
    services.retain(|service| {
        let count = restored.len();
        let own = volumes.iter().filter(|volume| is_restorable(volume) && volume.services.contains(service));
        restored.extend(own.map(|volume| volume.backup.volume.clone()));
        restored.len() > count
    });
    services
}

fn show_backups(volumes: &[VolumeBackups], output: &Output) {
    let screen = output.stderr_screen(time::now());
    for volume in volumes {
        let name = &volume.backup.volume;
        match display::newest_snapshot(volume).filter(|_| is_restorable(volume)) {
            Some(newest) => {
                output.print_notice(&Text::plain(format!("{name}: backup from {} ago", screen.age_of(newest.at))));
            }
            None => output.warn(&format!("{name} has no backup, and is not restored")),
        }
    }
}

/// A failure skips only the services that depend on the failed one.
async fn restore_in_order(
    session: &Session,
    services: &[ServiceName],
    dependencies: &Dependencies,
    args: &BackupRestoreArgs,
    at: Option<RecoveryTarget>,
    output: &Output,
) -> Result<(), Failure> {
    let mut failed = SortedSet::new();
    let mut failures = Vec::new();
    for service in services {
        let target = args.node.clone().map(|node| RestoreTarget { node, force: args.force });
        let request = match args.if_lost {
            true => Request::RestoreLostVolumes { service: service.clone() },
            false => Request::RestoreBackup { service: service.clone(), snapshot: None, target, at },
        };

        let failure = match dependencies.find_blocker(service, &failed) {
            Some(blocker) => blocker,
            None => match Box::pin(follow(session, output, &request)).await {
                Ok(summary) if summary.succeeded => continue,
                Ok(_) => Failure::general(format!("{service} was not restored")),
                Err(failure) => explain_unknown_restore_outcome(failure, &format!("orca events {service}")),
            },
        };

        // Repeating the command for the project would replace the data of the other services again.
        failures.push(failure.with_fix(format!("to retry, pass {service} instead of the project")));
        failed.insert(service.clone());
    }

    Failure::combine(failures).map_or(Ok(()), Err)
}
