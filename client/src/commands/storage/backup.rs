//! `backup`: backs up volumes and the cluster state to a restic repository, and restores them.
//!
//! A drill is a test restore of the latest backup.

pub mod dependencies;
mod repair;
mod restore;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use orca_model::backup::Snapshot;
use orca_model::backup::status::VolumeBackups;
use orca_model::id::ServiceName;
use orca_model::secret::OpaqueBytes;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::output::BackupKey;
use serde::Serialize;

pub use self::restore::BackupRestoreArgs;
use super::recovery_file;
use super::volume::qualify_volumes;
use crate::commands::wait::{ATTEMPTS_MAX, WaitLimit, reconnect, with_progress};
use crate::commands::{exit_success, open_session, other_project, terminal};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, backup as display};
use crate::session::Session;
use crate::time;

/// Opening a large repository is slow, especially on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The minimum interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The outcome of an operation whose command stops waiting.
const CONTINUES_MESSAGE: &str = "a running operation continues in the cluster, and a queued one is cancelled";

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up the volumes and local images of one service, or those of all services and the cluster state
    Create(BackupCreateArgs),
    /// List backups with their time and verification status
    List(BackupListArgs),
    /// Restore the volumes of a service, a project or a lost node, one volume or one path from a backup, or write the
    /// cluster state to a file. Services are stopped while their data is replaced, and then started again
    Restore(BackupRestoreArgs),
    /// Test a restore of the latest backups and check the whole repository
    Drill(BackupArgs),
    /// Read the whole repository, salvage what is intact, set aside what is corrupt, and list the backups that cannot be
    /// restored
    Repair,
    /// Show or set the repository key, which is required to read any backup
    Key(BackupKeyArgs),
}

#[derive(Debug, Clone, Args)]
pub struct BackupCreateArgs {
    /// Only this service [default: all services with volumes, and the cluster state]
    pub service: Option<ServiceArg>,
    /// Skip this volume, as VOLUME or PROJECT/VOLUME; can be repeated
    #[arg(long, value_name = "VOLUME")]
    pub exclude: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Only this service [default: all services with volumes, and the cluster state]
    pub service: Option<ServiceArg>,
}

#[derive(Debug, Clone, Args)]
pub struct BackupListArgs {
    /// Show all backups of this service only
    pub service: Option<ServiceArg>,
    /// Show every backup of every volume
    #[arg(short, long)]
    pub all: bool,
}

#[derive(Debug, Clone, Args)]
pub struct BackupKeyArgs {
    /// Replace the key with one from standard input or a prompt, for example to read the repository of another cluster
    #[arg(long)]
    pub set: bool,
    /// Write a recovery file instead, or print it with `-`: all keys and credentials that `orca backup recover` needs
    #[arg(long, value_name = "FILE", conflicts_with = "set")]
    pub recovery_file: Option<PathBuf>,
}

pub async fn run(command: BackupCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = open_session(global, global.timeout.or(Some(RESPONSE_TIMEOUT))).await?;
    match command {
        BackupCommand::Create(args) => {
            let service = resolve_service(&session, args.service.as_ref()).await?;
            // With a service, the server searches only its volumes.
            let exclude = match service {
                Some(_) => args.exclude,
                None => Box::pin(qualify_volumes(&session, args.exclude)).await?,
            };
            let request = Request::CreateBackup { service, exclude };
            let summary = run_with_limit(global, Box::pin(follow_with_restarts(&session, output, &request))).await?;
            if summary.volumes == 0 {
                output.print_notice(&Text::plain("No service has a volume to back up"));
            // If the backup includes the state, the server reports the keys needed to restore it.
            } else if summary.succeeded && !summary.has_state && !output.json {
                output.print_notice(&Text::styled(
                    TextStyle::Dim,
                    "The repository key is stored encrypted in this cluster, and backups cannot be read without it. \
                     An administrator can display it with `orca backup key`; keep a copy outside the cluster.",
                ));
            }
            summary.exit_code()
        }
        BackupCommand::List(args) => list(&session, &args, output).await,
        BackupCommand::Restore(args) => restore::run(&session, args, global, output).await,
        BackupCommand::Drill(args) => {
            let service = resolve_service(&session, args.service.as_ref()).await?;
            let request = Request::DrillBackups { service };
            run_with_limit(global, Box::pin(follow_with_restarts(&session, output, &request))).await?.exit_code()
        }
        BackupCommand::Repair => {
            let request = Request::RepairBackups;
            run_with_limit(global, Box::pin(follow_with_restarts(&session, output, &request))).await?.exit_code()
        }
        BackupCommand::Key(BackupKeyArgs { recovery_file: Some(path), .. }) => {
            recovery_file::export::save(&path, &session, output).await
        }
        BackupCommand::Key(args) => show_or_set_key(&session, &args, output).await,
    }
}

async fn resolve_service(session: &Session, service: Option<&ServiceArg>) -> Result<Option<ServiceName>, Failure> {
    match service {
        Some(arg) => {
            let (service, _) = session.resolve(arg).await?;
            other_project::refuse(session, arg, &service.project).await?;
            Ok(Some(service))
        }
        None => Ok(None),
    }
}

/// The overall result of a backup, drill or restore.
struct BackupSummary {
    /// The number of steps that report a result for a volume.
    volumes: usize,
    has_state: bool,
    succeeded: bool,
}

impl BackupSummary {
    fn exit_code(self) -> Result<ExitCode, Failure> {
        if self.succeeded { exit_success() } else { Ok(Exit::General.into()) }
    }
}

async fn run_with_limit<T>(
    global: &GlobalOptions,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = WaitLimit::start(global.timeout).run(work).await;
    result.map_err(|reason| {
        reason.failure(CONTINUES_MESSAGE).with_fix("`orca backup list` and `orca events` show the result")
    })?
}

/// Follows a backup or a drill. Both are aborted when the leader changes and are safe to repeat, so the next leader
/// starts again.
async fn follow_with_restarts(session: &Session, output: &Output, request: &Request) -> Result<BackupSummary, Failure> {
    for _ in 1..ATTEMPTS_MAX {
        match follow(session, output, request).await {
            Ok(summary) => return Ok(summary),
            Err(failure) => reconnect(session, output, failure).await.map_err(explain_unknown_outcome)?,
        }
        output.print_notice(&Text::plain("Restarting the operation"));
    }
    follow(session, output, request).await.map_err(explain_unknown_outcome)
}

fn explain_unknown_outcome(failure: Failure) -> Failure {
    match failure.is_transient() {
        true => failure
            .with_cause("the operation continues only if the leader has not changed")
            .with_see_also("orca backup list"),
        false => failure,
    }
}

async fn follow(session: &Session, output: &Output, request: &Request) -> Result<BackupSummary, Failure> {
    let mut stream = session.follow(request).await?;
    let mut summary = BackupSummary { volumes: 0, has_state: false, succeeded: true };
    let mut last_progress = Instant::now();

    while let Some(step) = stream.next::<BackupStep>().await.map_err(|error| error.into_wait_failure(session))? {
        match &step {
            BackupStep::Progress { .. } if last_progress.elapsed() < PROGRESS_INTERVAL => continue,
            BackupStep::Progress { .. } => last_progress = Instant::now(),
            BackupStep::Note(_) | BackupStep::KeepAlive => {}
            BackupStep::StateCreated(_) | BackupStep::StateFailed { .. } | BackupStep::StateDrilled(_) => {
                summary.has_state = true;
            }
            _ => summary.volumes += 1,
        }
        summary.succeeded &= step.failure().is_none();

        if output.json {
            output.print_json("backup", &step);
        } else if let BackupStep::Restored(snapshot) = &step {
            output.print_lines(&[restored_line(output, Some(request), snapshot)]);
        } else {
            show(output, &step);
        }
    }

    Ok(summary)
}

/// The result for a restored volume. Only the request has its destination, its path and its point in time.
fn restored_line(output: &Output, request: Option<&Request>, snapshot: &Snapshot) -> Text {
    let (volume, path, at) = match request {
        Some(Request::RestoreBackup { at, .. }) => (&snapshot.volume, None, snapshot.wal_base().and(*at)),
        Some(Request::RestoreVolume(restore)) => (&restore.into, restore.source.path.as_ref(), restore.at),
        _ => (&snapshot.volume, None, None),
    };

    let date = time::format_date_time(snapshot.at, &output.screen(time::now()).zone);
    let result = match (at, path) {
        (Some(at), _) => format!("  recovered to {}", restore::moment::describe(at)),
        (None, Some(path)) => format!("  {path} restored to the backup from {date}"),
        (None, None) => format!("  restored to the backup from {date}"),
    };
    Text::styled(TextStyle::Green, "✔ ").append(TextStyle::Bold, volume.to_string()).append(TextStyle::Plain, result)
}

pub(crate) fn show(output: &Output, step: &BackupStep) {
    let screen = output.screen(time::now());
    let date_of = |snapshot: &Snapshot| time::format_date_time(snapshot.at, &screen.zone);

    let line = match step {
        BackupStep::Note(text) => return output.print_notice(&Text::styled(TextStyle::Dim, text.clone())),
        BackupStep::Progress { volume, done, total: of } => {
            let total = if *of > 0 { format!(" of {}", output.size(*of)) } else { String::new() };
            return output
                .print_notice(&Text::styled(TextStyle::Dim, format!("{volume}: {}{total}", output.size(*done))));
        }
        BackupStep::Checked(report) => return output.print_lines(&repair::render_report(report)),
        BackupStep::Listed(_)
        | BackupStep::Found(_)
        | BackupStep::Deleted(_)
        | BackupStep::StatesListed(_)
        | BackupStep::ImageChecked { .. }
        | BackupStep::WalReported(_)
        | BackupStep::StagedLocation { .. }
        | BackupStep::KeepAlive => return,
        BackupStep::StateCreated(snapshot) => Text::styled(TextStyle::Green, "✔ ")
            .append(TextStyle::Bold, display::STATE_LABEL)
            .append(TextStyle::Plain, format!("  {}", snapshot.short_id()))
            .append(
                TextStyle::Dim,
                format!("  {}, {} new", output.size(snapshot.bytes), output.size(snapshot.added_bytes)),
            ),
        BackupStep::StateFailed { reason } => Text::styled(TextStyle::Red, "✘ ")
            .append(TextStyle::Bold, format!("{}  ", display::STATE_LABEL))
            .append(TextStyle::Plain, reason.clone()),
        BackupStep::StateDrilled(drill) => Text::new()
            .append(TextStyle::Bold, display::STATE_LABEL)
            .append(TextStyle::Plain, "  ")
            .concat(display::render_drill(&screen, drill)),
        BackupStep::ImageCreated(backup) => display::image::created_line(&screen, backup),
        BackupStep::ImageFailed { image, reason } => display::image::failure_line(image, reason),
        BackupStep::ImageDrilled { image, drill } => display::image::drill_line(&screen, image, drill),
        BackupStep::Created(snapshot) => {
            let Snapshot { volume, bytes, added_bytes: added, .. } = snapshot;
            let size = format!("  {}, {} new", output.size(*bytes), output.size(*added));
            let line = Text::styled(TextStyle::Green, "✔ ")
                .append(TextStyle::Bold, volume.to_string())
                .append(TextStyle::Plain, format!("  {}", snapshot.short_id()))
                .append(TextStyle::Dim, size);
            output.print_lines(&[line]);
            if let Some(warning) = snapshot.warning() {
                let advice = match snapshot.is_incomplete() {
                    true => "",
                    false => {
                        ". A database may be inconsistent after a restore. Raise `pause_secs` in `[service.backup]`, or \
                         write a dump with `before`"
                    }
                };
                output.print_lines(&[Text::styled(TextStyle::Yellow, format!("  warning: {warning}{advice}"))]);
            }
            return;
        }
        BackupStep::Staged(snapshot) => {
            if !snapshot.resized_files.is_empty() {
                let warning = format!(
                    "{}: these files changed size during the backup and are restored as they were read: {:?}",
                    snapshot.volume, snapshot.resized_files
                );
                output.print_lines(&[Text::styled(TextStyle::Yellow, warning)]);
            }
            let text = format!(
                "{}: downloaded and verified backup {} from {}",
                snapshot.volume,
                snapshot.short_id(),
                date_of(snapshot)
            );
            return output.print_notice(&Text::styled(TextStyle::Dim, text));
        }
        BackupStep::Restored(snapshot) => restored_line(output, None, snapshot),
        BackupStep::Drilled { volume, drill } => Text::new()
            .append(TextStyle::Bold, volume.to_string())
            .append(TextStyle::Plain, "  ")
            .concat(display::render_drill(&screen, drill)),
        BackupStep::Failed { volume, reason } => {
            let volume = volume.as_ref().map(|volume| format!("{volume}  ")).unwrap_or_default();
            Text::styled(TextStyle::Red, "✘ ").append(TextStyle::Bold, volume).append(TextStyle::Plain, reason.clone())
        }
    };
    output.print_lines(&[line]);
}

async fn list(session: &Session, args: &BackupListArgs, output: &Output) -> Result<ExitCode, Failure> {
    let resolved = resolve_service(session, args.service.as_ref()).await;
    let mut backups = with_progress(output, "Reading the repository", session.call(call::Backups)).await?;

    let service = match resolved {
        // The service may have been removed, and a backup does not record its name.
        Err(failure) if failure.exit == Exit::NotFound && backups.volumes.iter().any(VolumeBackups::is_unused) => {
            output.warn(&format!("{}; these are the backups that no service uses", failure.message));
            backups.volumes.retain(VolumeBackups::is_unused);
            backups.states.clear();
            None
        }
        resolved => resolved?,
    };

    if let Some(service) = &service {
        if backups.volumes.iter().any(|volume| volume.services.contains(service)) {
            backups.volumes.retain(|volume| volume.services.contains(service));
        } else {
            // The backups of a removed service are among those of its project that no service uses.
            backups
                .volumes
                .retain(|volume| volume.services.is_empty() && volume.backup.volume.project == service.project);
        }
        backups.states.clear();
        backups.images.retain(|image| image.services.contains(service));
    }

    if output.json {
        output.print_json("backups", &backups);
    } else if backups.repository.is_none() {
        output.print_notice(&Text::plain(
            "Backups are not configured. Add `[backup]` to cluster.toml: see docs/guides/backups.md",
        ));
    } else {
        let all = args.service.is_some() || args.all;
        output.print_lines(&display::render_list(&output.screen(time::now()), &backups, all));
    }
    exit_success()
}

async fn show_or_set_key(session: &Session, args: &BackupKeyArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct KeyOutput<'a> {
        repository: Option<&'a str>,
        /// The current key of the cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<&'a str>,
        /// The key that `--set` replaced.
        #[serde(skip_serializing_if = "Option::is_none")]
        former_key: Option<&'a str>,
    }

    let BackupKey { repository, key: current_key } = session.call(call::BackupKey { set: None }).await?;
    let show = |key: Option<&str>, former_key: Option<&str>| {
        output.print_json("backup_key", &KeyOutput { repository: repository.as_deref(), key, former_key });
    };

    if args.set {
        let key = terminal::read_secret("Repository key")?;
        let former = current_key.filter(|current_key| *current_key != *key);
        let result = session.call(call::BackupKey { set: Some(OpaqueBytes(key.as_bytes().to_vec())) }).await;

        // Only a rejection guarantees that the key is unchanged. After any other failure, both keys are needed.
        let refusals = [Exit::InvalidInput, Exit::Unauthorised, Exit::NotFound, Exit::Conflict];
        let is_refused = result.as_ref().is_err_and(|failure| refusals.contains(&failure.exit));
        match &former {
            _ if is_refused => {}
            former if output.json => show(None, former.as_deref()),
            Some(former) => {
                let text = "Existing backups can only be read with the previous key. Keep a copy of it:";
                output.print_notice(&Text::plain(text));
                output.print(&format!("{former}\n"));
            }
            None => {}
        }

        result?;
        output.print_notice(&Text::plain("The new key is now used to encrypt and decrypt backups"));
        return exit_success();
    }

    let key = current_key
        .ok_or_else(|| Failure::new(Exit::Conflict, "there is no key yet").with_fix("orca backup create"))?;
    if output.json {
        show(Some(&key), None);
        return exit_success();
    }

    output.print(&format!("{key}\n"));
    if let Some(repository) = repository {
        let text = format!("This key is the password for `restic -r {repository}`. Keep a copy outside the cluster.");
        output.print_notice(&Text::styled(TextStyle::Dim, text));
    }
    exit_success()
}
