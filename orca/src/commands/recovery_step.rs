//! Performs a step of `orca backup recover` on this machine. That command rebuilds a lost cluster from a *recovery
//! file*, which has the cluster's keys and the location of its backups. A *rehearsal* is a test of the recovery on
//! spare machines, which a firewall isolates from the real cluster.
//!
//! The steps are the variants of [`NodeStep`]: read a backup of the cluster state, prepare a machine, and restore the
//! state on the first server. The request is read from standard input, because it contains keys, and the result is
//! printed as JSON. Every step can be repeated.
//!
//! Each machine of a recovery has a *marker* file, a [`RecoveryMarker`] that names the selected backup. It
//! distinguishes the machine from those of the original cluster, which has the same ID.

mod state_selection;

use std::fs::File;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _};
use orca_backup::{Access, Job, Outcome, RunningJob, Secret, Task, WorkerMessage};
use orca_client::exit::{Exit, Failure};
use orca_client::host::ServerArgs;
use orca_client::host::recovery::{
    BackupContents, ClusterActivity, MARKER_FILE, NodeStep, RecoveryMarker, SelectedBackup,
};
use orca_client::options::GlobalOptions;
use orca_client::output::Output;
use orca_control::Layout;
use orca_control::restore::{self as restoring, RestoreInput, original};
use orca_model::backup::Snapshot;
use orca_model::backup::incarnation::{RestoreKind, cluster_name};
use orca_model::backup::state::{StateBackup, remove_future};
use orca_model::spec::BackupSettings;
use orca_model::time::Timestamp;
use orca_wire::message::recovery::{KeyText, RecoveryFile};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use self::state_selection::{StateSelectionError, select_state};
use super::restore::create_server;
use crate::daemon::{block_on, control_config, data_dir, general_failure, isolation};

/// How long a restore waits for the lock of the data directory. If an earlier command was interrupted, its step may
/// still run on this machine, and holds the lock while it reads the repository.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a job of the backup worker, the child process that accesses the repository.
struct JobOutput {
    outcome: Outcome,
    /// The data that the worker has read, such as the serialized cluster state.
    bytes: Vec<u8>,
    warnings: Vec<String>,
}

pub fn run() -> ExitCode {
    let output = Output::new(&GlobalOptions::default());
    match block_on(Box::pin(perform_step(&output))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output.print_failure(&failure);
            failure.exit.into()
        }
    }
}

async fn perform_step(output: &Output) -> Result<(), Failure> {
    let mut request = Zeroizing::new(Vec::new());
    io::stdin().read_to_end(&mut request).map_err(|error| general_failure(&error))?;
    // The parser's error is discarded, because it could quote a key.
    let step: NodeStep = serde_json::from_slice(&request).map_err(|_| {
        Failure::general("this binary does not understand the request").with_fix("use the same release as the CLI")
    })?;

    let data_dir = data_dir::default_data_dir()?;

    // A recovery never writes to the repository, so backup workers are read-only. Only the first call of
    // `make_workers_read_only` has an effect. On an isolated machine that must be the call in `enter`, which also
    // selects the cgroup that the firewall allows to reach the repository.
    if isolation::is_isolated(&data_dir) {
        isolation::enter(&data_dir)?;
    }
    orca_backup::make_workers_read_only(None);

    match step {
        NodeStep::ReadBackup { file, snapshot, is_rehearsal } => {
            let selected = Box::pin(read_backup(&file, snapshot.as_deref(), is_rehearsal, &data_dir)).await?;
            output.print(&serde_json::to_string(&selected).map_err(|error| general_failure(&error))?);
            Ok(())
        }
        NodeStep::Prepare { marker, peers } => prepare(&marker, peers, &data_dir),
        NodeStep::Restore { file, marker, arguments } => Box::pin(restore(&file, &marker, &arguments, &data_dir)).await,
    }
}

/// Selects a backup of the cluster state, and reads it to check the keys and to describe its contents. `id`
/// is the value of `--snapshot`, the prefix of a backup's ID.
async fn read_backup(
    file: &RecoveryFile,
    id: Option<&str>,
    is_rehearsal: bool,
    data_dir: &Path,
) -> Result<SelectedBackup, Failure> {
    let JobOutput { outcome, mut warnings, .. } = run_job(file, Task::List).await?;
    let Outcome::Listed(mut volume_snapshots, mut backups, _) = outcome else {
        return Err(Failure::general("the backup process returned no list"));
    };
    let now = orca_wire::clock::wall_now();
    volume_snapshots.retain(|snapshot| !snapshot.at.is_in_future(now));
    if id.is_none() {
        let listed_count = backups.len();
        remove_future(&mut backups, now, |backup| backup);
        if backups.len() < listed_count {
            warnings.push("backups with a date in the future were ignored; check the clock of this machine".to_owned());
        }
    }
    let backup = select_state(&backups, &file.backup_hosts(), id).map_err(selection_failure)?;

    let earlier = backups.iter().filter(|other| other.cluster == backup.cluster && other.at < backup.at);
    let fallback_hint = earlier
        .max_by_key(|other| other.at)
        .map(|other| format!("if this backup is corrupt, use the previous one with --snapshot {}", other.short_id()));
    let read = run_job(file, Task::ReadState { id: backup.id.clone() }).await;
    let state_bytes = match (read, fallback_hint) {
        (Ok(job_output), _) => job_output.bytes,
        (Err(failure), Some(hint)) => return Err(failure.with_fix(hint)),
        (Err(failure), None) => return Err(failure),
    };

    let input = RestoreInput {
        snapshot: &state_bytes,
        kind: RestoreKind::Recovery,
        recovery_file: Some(file),
        is_from_repository: true,
    };
    // This step starts no server, so it uses the default arguments of `orca server`.
    let config = control_config(&parse_arguments(&[])?, data_dir)?;
    let state = restoring::read_state(&config, input).map_err(|error| general_failure(&error))?;

    let contents = BackupContents::from_state(&state, backup);
    let contents = contents.ok_or_else(|| Failure::general("the backup contains no cluster"))?;

    // The activity shows whether the original cluster still runs. That is irrelevant for a rehearsal, which is isolated
    // from it.
    let activity = match is_rehearsal {
        true => None,
        false => Some(ClusterActivity {
            running_servers: Box::pin(original::find_running_servers(&state)).await,
            last_backup_at: find_last_backup_time(&contents.cluster, &volume_snapshots, &backups),
        }),
    };
    Ok(SelectedBackup { contents: BackupContents { warnings, ..contents }, activity })
}

/// The time of the newest backup of a volume or of the state, by this cluster or by any that was restored from it.
fn find_last_backup_time(cluster: &str, snapshots: &[Snapshot], backups: &[StateBackup]) -> Timestamp {
    let snapshots = snapshots
        .iter()
        .filter(|snapshot| snapshot.origin.as_ref().is_some_and(|origin| cluster_name(&origin.cluster) == cluster));
    let backups = backups.iter().filter(|backup| cluster_name(&backup.cluster) == cluster);

    let times = snapshots.map(|snapshot| snapshot.at).chain(backups.map(|backup| backup.at));
    times.max().unwrap_or(Timestamp(0))
}

fn selection_failure(error: StateSelectionError) -> Failure {
    let failure = Failure::new(Exit::NotFound, error.to_string());
    match error {
        StateSelectionError::NoBackup(_) => failure.with_fix(
            "check `repository` in the recovery file; a directory must be mounted on the first machine, at its old path",
        ),
        StateSelectionError::UnknownId(_) | StateSelectionError::AmbiguousId(_) => {
            failure.with_fix("omit --snapshot to use the newest backup")
        }
        StateSelectionError::SeveralIncarnations(candidates) => {
            let choices = candidates.into_iter().map(|backup| {
                let at = backup.at.format_utc_minute();
                format!("for `{}` as of {at}, pass --snapshot {}", backup.cluster, backup.short_id())
            });
            choices.fold(failure, Failure::with_fix)
        }
    }
}

/// Marks the machine as a part of the recovery before it becomes a node, and isolates it for a rehearsal.
fn prepare(marker: &RecoveryMarker, peers: Vec<IpAddr>, data_dir: &Path) -> Result<(), Failure> {
    let path = data_dir.join(MARKER_FILE);
    // A Raft store without the marker belongs to another cluster, not to an earlier run of this recovery.
    let has_store = Layout::new(data_dir).raft_dir().exists();
    if has_store && !path.exists() {
        return Err(Failure::new(Exit::Conflict, format!("{} contains the data of a cluster", data_dir.display()))
            .with_fix("move that directory away"));
    }
    if !data_dir.exists() {
        // Locking creates the directory with the right permissions. The lock itself is not needed.
        drop(data_dir::lock(data_dir)?);
    }

    if marker.is_rehearsal {
        isolation::check_spare_machine(data_dir)?;
        isolation::install(data_dir, peers)?;
    }

    let text = serde_json::to_vec(marker).map_err(|error| general_failure(&error))?;
    orca_wire::identity::file::replace(&path, &text).map_err(|error| general_failure(&error))
}

/// Creates the first server from the backup in `marker`. `arguments` are those of `orca server`.
async fn restore(
    file: &RecoveryFile,
    marker: &RecoveryMarker,
    arguments: &[String],
    data_dir: &Path,
) -> Result<(), Failure> {
    let server = parse_arguments(arguments)?;
    let _lock = wait_for_lock(data_dir).await?;

    // A restore renames the Raft store into place as its last step. If the store exists, an earlier run has therefore
    // restored it completely, and only the listen address may still have to be recorded.
    if Layout::new(data_dir).raft_dir().exists() {
        let listen = data_dir::listen_address(&server, data_dir);
        return data_dir::write_listen_address(data_dir, listen).map_err(|error| general_failure(&error));
    }

    let state_bytes = run_job(file, Task::ReadState { id: marker.contents.backup.id.clone() }).await?.bytes;
    let kind = if marker.is_rehearsal { RestoreKind::Rehearsal } else { RestoreKind::Recovery };
    let input = RestoreInput { snapshot: &state_bytes, kind, recovery_file: Some(file), is_from_repository: true };
    Box::pin(create_server(&server, data_dir, input)).await.map(drop)
}

async fn wait_for_lock(data_dir: &Path) -> Result<File, Failure> {
    let started = Instant::now();
    loop {
        match data_dir::lock(data_dir) {
            Err(_) if started.elapsed() < LOCK_TIMEOUT => sleep(LOCK_RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

fn parse_arguments(arguments: &[String]) -> Result<ServerArgs, Failure> {
    let command = ServerArgs::augment_args(clap::Command::new("server").no_binary_name(true));
    let parsed = command.try_get_matches_from(arguments).and_then(|matches| ServerArgs::from_arg_matches(&matches));
    parsed.map_err(|error| general_failure(&error))
}

/// Runs a task in a backup worker, and collects its output.
async fn run_job(file: &RecoveryFile, task: Task) -> Result<JobOutput, Failure> {
    let access = Access {
        repository: file.repository.clone(),
        password: worker_secret(Some(&file.repository_key)),
        region: file.region.clone().unwrap_or_else(|| BackupSettings::REGION.to_owned()),
        access_key: worker_secret(file.access_key.as_ref()),
        secret_key: worker_secret(file.secret_key.as_ref()),
        repository_must_exist: false,
        is_default_schedule: false,
        snapshot_cache: None,
    };
    let job = Job { access, task };
    let mut worker =
        RunningJob::start(Path::new("/proc/self/exe"), &job).await.map_err(|error| general_failure(&error))?;

    let mut bytes = Vec::new();
    let mut warnings = Vec::new();
    loop {
        match worker.next().await.map_err(|error| general_failure(&error))? {
            WorkerMessage::Bytes(part) => bytes.extend_from_slice(&part.0),
            WorkerMessage::Warning(text) => warnings.push(text),
            WorkerMessage::Ended(outcome) => return Ok(JobOutput { outcome, bytes, warnings }),
            WorkerMessage::Failed(reason) => {
                return Err(Failure::general(format!("cannot read the repository {}", file.repository))
                    .with_cause(reason)
                    .with_fix("if its address, credentials or key have changed, edit the recovery file"));
            }
            _ => {}
        }
    }
}

fn worker_secret(key: Option<&KeyText>) -> Secret {
    key.map_or("", KeyText::expose).to_owned().into()
}
