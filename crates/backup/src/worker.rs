//! The worker process, which runs one job.

use std::io::{self, BufRead as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use orca_model::backup::repository::RepositoryReport;
use tokio::runtime::Handle;

use crate::check::ReadTarget;
use crate::create::Writers;
use crate::postgres::{BackupModeRequest, BackupModeResult, PostgresDirectories};
use crate::progress::{ProgressReporter, send_message, send_warning};
use crate::repository::{BackupError, OpenRepository, RepositoryHandle};
use crate::state::{MessageWriter, StdinReader};
use crate::{Job, NICE, Outcome, Task, WorkerInput, WorkerMessage};

/// The interval between checks for activity of this process.
const ACTIVITY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A process that uses less CPU time between two checks is waiting for a hung disk or server.
const IDLE_CPU_TIME_MAX: Duration = Duration::from_millis(5);

/// The message of the error or panic that ended a job.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JobError(pub String);

/// Reads a job from standard input. Exits when the other end is closed.
pub fn run_worker() -> ExitCode {
    disable_core_dumps();
    let mut line = String::new();
    if io::stdin().lock().read_line(&mut line).is_err() {
        return ExitCode::FAILURE;
    }

    let Ok(job) = serde_json::from_str::<Job>(&line) else { return ExitCode::FAILURE };
    // The kernel should kill this process first when memory runs out. It may refuse the setting, which is harmless.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    drop(zeroize::Zeroizing::new(line));

    if let Err(error) = crate::read_only::join_cgroup() {
        send_message(&WorkerMessage::Failed(format!("cannot join the control group of the rehearsal: {error}")));
        return ExitCode::FAILURE;
    }

    let (response_sender, responses) = mpsc::channel();
    // These tasks read their data from standard input, so no other thread may read from it.
    if !matches!(job.task, Task::CreateState { .. } | Task::CreateImage(_)) {
        std::thread::spawn(move || {
            // The input ends when the caller exits.
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                let Ok(response) = serde_json::from_str::<WorkerInput>(&line) else { break };
                let _ = response_sender.send(response);
            }
            std::process::exit(1);
        });
    }

    std::thread::spawn(report_activity);
    // Panic messages are returned as the failure reason.
    std::panic::set_hook(Box::new(|_| {}));

    let result = match run_job(job, &mut RemoteWriters(responses)) {
        Ok(outcome) => WorkerMessage::Ended(outcome),
        Err(error) => WorkerMessage::Failed(error.0),
    };
    send_message(&result);

    // Threads of `rustic_core` may still be blocked.
    std::process::exit(0)
}

/// Pauses and resumes the containers that write to the volumes, by sending requests to the parent process.
struct RemoteWriters(Receiver<WorkerInput>);

impl RemoteWriters {
    /// Sends a request to the parent process and waits for its response.
    fn request(&mut self, message: &WorkerMessage) -> Result<WorkerInput, BackupError> {
        send_message(message);
        match self.0.recv() {
            Ok(WorkerInput::Failed(reason)) => Err(BackupError::Volume(reason)),
            Ok(response) => Ok(response),
            Err(error) => Err(BackupError::Volume(error.to_string())),
        }
    }
}

impl Writers for RemoteWriters {
    fn pause(&mut self) -> Result<(), BackupError> {
        self.request(&WorkerMessage::Pause).map(drop)
    }

    fn resume(&mut self) -> Result<(), BackupError> {
        self.request(&WorkerMessage::Resume).map(drop)
    }

    fn are_absent(&mut self) -> bool {
        self.request(&WorkerMessage::CheckIdle).is_ok()
    }

    fn start_backup_mode(&mut self) -> Vec<PostgresDirectories> {
        let response = self.request(&WorkerMessage::BackupMode(BackupModeRequest::Start));
        if let Ok(WorkerInput::BackupModeStarted(servers)) = response { servers } else { Vec::new() }
    }

    fn stop_backup_mode(&mut self) -> Result<Vec<BackupModeResult>, BackupError> {
        let response = self.request(&WorkerMessage::BackupMode(BackupModeRequest::Stop))?;
        Ok(if let WorkerInput::BackupModeStopped(results) = response { results } else { Vec::new() })
    }

    fn close_sessions(&mut self, failure: Option<String>) {
        // The request fails only if the parent has exited, which also closes the sessions.
        let _ = self.request(&WorkerMessage::BackupMode(BackupModeRequest::Close { failure }));
    }
}

/// Notifies the parent regularly while this process uses CPU time. `rustic_core` reports no progress while it reads
/// back a restored volume, which can take hours.
fn report_activity() {
    let mut previous_cpu_time = cpu_time();
    loop {
        std::thread::sleep(ACTIVITY_CHECK_INTERVAL);
        let current_cpu_time = cpu_time();
        if current_cpu_time.saturating_sub(previous_cpu_time) > IDLE_CPU_TIME_MAX {
            send_message(&WorkerMessage::Working);
        }
        previous_cpu_time = current_cpu_time;
    }
}

fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Runs the job and converts a panic into an error, because `rustic_core` panics when it restores unreadable data.
pub fn run_job(job: Job, writers: &mut dyn Writers) -> Result<Outcome, JobError> {
    match catch_unwind(AssertUnwindSafe(|| run(job, writers))) {
        Ok(result) => result.map_err(|error| JobError(error.to_string())),
        Err(panic) => {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("an unknown panic");
            Err(JobError(panic_reason(message)))
        }
    }
}

/// Extracts the error of `rustic_core` from a panic message, which contains it in debug format.
fn panic_reason(message: &str) -> String {
    let guidance = message.split_once("guidance: \"").and_then(|(_, rest)| rest.split_once("\", docs_url"));
    guidance.map_or_else(|| message.to_owned(), |(guidance, _)| crate::store::describe_panic(guidance))
}

fn run(job: Job, writers: &mut dyn Writers) -> Result<Outcome, BackupError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(|source| BackupError::File { path: "a thread".into(), source })?;
    run_on(job, writers, runtime.handle().clone())
}

fn run_on(job: Job, writers: &mut dyn Writers, runtime: Handle) -> Result<Outcome, BackupError> {
    let Job { access, task } = job;
    let handle = RepositoryHandle::new(access, ProgressReporter, runtime)?;
    Ok(match task {
        Task::Create(request) => {
            Outcome::Created(with_low_priority(handle.open_or_create()?).create(&request, writers)?)
        }
        Task::List if !handle.exists()? => Outcome::Listed(Vec::new(), Vec::new(), Vec::new()),
        Task::List => {
            let repository = handle.open()?;
            let mut snapshots = repository.list()?;
            repository.add_recoverable_times(&mut snapshots)?;
            let states = repository.list_states()?;
            Outcome::Listed(snapshots, states, repository.skipped_files.into_inner().into_iter().collect())
        }
        // The priority stays normal, because a delay increases the loss after a failure of the node.
        Task::UploadWal(request) => Outcome::WalUploaded(handle.open()?.upload_wal(&request)?),
        Task::FetchWal { snapshot, until, into } => {
            Outcome::WalFetched(with_low_priority(handle.open()?).fetch_wal(&snapshot, until, &into)?)
        }
        Task::Restore { volume, snapshot, host, into } => {
            let id = snapshot.as_deref();
            let target =
                ReadTarget { snapshot: id.unwrap_or(""), project: Some(&volume.project), directory: Some(&into) };
            Outcome::Restored(read_backup(handle, target, |repository| repository.restore(&volume, id, &host, &into))?)
        }
        Task::RestorePath { volume, snapshot, path, into } => {
            let target = ReadTarget { snapshot: &snapshot, project: Some(&volume.project), directory: Some(&into) };
            Outcome::Restored(read_backup(handle, target, |repository| {
                repository.restore_files(&volume, Some(&snapshot), "", Some(&path), &into)
            })?)
        }
        Task::Export { volume, snapshot, path } => {
            let target = ReadTarget { snapshot: &snapshot, project: Some(&volume.project), directory: None };
            read_backup(handle, target, |repository| {
                repository.export(&volume, &snapshot, path.as_ref(), MessageWriter)
            })?;
            Outcome::Done
        }
        Task::Check | Task::Repair if !handle.exists()? => Outcome::Checked(RepositoryReport::default()),
        Task::Check => Outcome::Checked(with_low_priority(handle.open()?).check()?),
        Task::Repair => Outcome::Checked(with_low_priority(handle.open()?).repair()?),
        Task::ApplyRetention(request) => {
            let repository = with_low_priority(handle.open()?);
            let deleted = repository.apply_retention(&request)?;
            if let Err(error) = repository.delete_unneeded_wal(&request) {
                send_warning(format!("old archived WAL was not deleted: {error}"));
            }
            Outcome::Deleted(deleted)
        }
        Task::CreateState { host, at, images, bytes } => {
            Outcome::StateCreated(with_low_priority(handle.open_or_create()?).create_state(
                &host,
                at,
                &images,
                bytes,
                StdinReader { remaining: bytes },
            )?)
        }
        Task::CreateImage(image) => {
            Outcome::ImageCreated(with_low_priority(handle.open_or_create()?).create_image(&image, io::stdin())?)
        }
        Task::CheckImages { .. } if !handle.exists()? => Outcome::ImagesChecked(Vec::new()),
        Task::CheckImages { host, contents, reads_data: false } => {
            Outcome::ImagesChecked(handle.open()?.find_images(&host, &contents)?)
        }
        Task::CheckImages { host, contents, reads_data: true } => {
            Outcome::ImagesChecked(with_low_priority(handle.open()?).verify_images(&host, &contents)?)
        }
        Task::ReadImage { content } => {
            // The priority stays normal, because a service is waiting for the image.
            if handle.exists()? {
                let repository = handle.open()?;
                repository
                    .read_with_diagnosis(ReadTarget::default(), |copy| copy.read_image(&content, &mut MessageWriter))?;
            }
            Outcome::Done
        }
        Task::ReadState { id } => {
            let target = ReadTarget { snapshot: &id, ..ReadTarget::default() };
            read_backup(handle, target, |repository| repository.read_state(&id, &mut MessageWriter))?;
            Outcome::Done
        }
    })
}

/// Runs a task that reads a backup, so that its error names a corrupt file.
fn read_backup<T>(
    handle: RepositoryHandle,
    target: ReadTarget<'_>,
    read: impl Fn(OpenRepository) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    with_low_priority(handle.open()?).read_with_diagnosis(target, read)
}

/// Lowers the CPU priority. This is not done before the repository is open, because deriving the key takes a second of
/// CPU time, and a caller may be waiting.
fn with_low_priority(repository: OpenRepository) -> OpenRepository {
    // Applies to this thread and those it spawns. Skipped in tests, which share a process and would delay other tests.
    if cfg!(not(test)) {
        let _ = rustix::process::nice(NICE);
    }
    repository
}

/// A core dump would contain the repository's password.
fn disable_core_dumps() {
    let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
    let _ = rustix::process::setrlimit(rustix::process::Resource::Core, none);
}
