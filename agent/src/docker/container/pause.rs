//! Pauses containers while a volume is copied, and guarantees that they are resumed. They resume when
//! [`PausedContainers`] is dropped, and their IDs are written to a file, the *pause list*, before the first pause. If
//! this process dies, the [`guard()`] process or the next Orca process resumes the containers in that list. A container
//! that a user paused stays paused.
//!
//! A *writer* is a container that mounts one of the copied volumes with write access. *Resume* and Docker's *unpause*
//! mean the same.
//!
//! A container is never paused while a command, such as an exec probe, is starting in it. The runtime's process would
//! be frozen while Docker holds the container's locks, and `docker unpause` would block forever.
//!
//! The engine completes a pause request even if its sender has timed out or died. A container that is not paused when
//! Orca resumes it may therefore still become paused, and is checked again.

mod guard;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerStateStatusEnum, ContainerSummary, ContainerSummaryStateEnum, MountPoint};
use bollard::query_parameters::ListContainersOptionsBuilder;
use futures_util::future::{join_all, try_join_all};
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use orca_model::volume::Location;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::identity::file::{self, PrivateFileError};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, warn};

pub use self::guard::{GUARD_ARGUMENT, guard};
use crate::docker::{Containers, Docker, Identity, LABEL_CLUSTER, cause_message, error, is_running};

/// How long a pause waits for the commands that are starting in its containers.
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a pause waits for a command that was created but is not starting yet. Such a command may itself be waiting
/// for this pause, or its client may have disconnected.
const EXEC_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const EXEC_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An engine under load may initially refuse to resume a container.
const RESUME_ATTEMPTS: u32 = 20;
const RESUME_ATTEMPT_DELAY: Duration = Duration::from_millis(100);
/// The longest that dropping [`PausedContainers`] waits for the engine. Retries then continue automatically.
const RESUME_TIMEOUT: Duration = Duration::from_secs(4);
const RESUME_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a container is watched for a pause request whose sender was killed. Under load, the engine needs seconds to
/// complete one.
const LATE_PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
const LATE_PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Held during a pause. The state and the list on disk describe one pause, so concurrent operations take turns.
static PAUSE_LOCK: Mutex<()> = Mutex::const_new(());

/// Selects the containers that [`Containers::writers`] considers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The containers that are running or paused.
    Running,
    /// Stopped containers too.
    All,
}

/// The current pause of this process.
#[derive(Debug, Default)]
pub(super) struct PauseState {
    /// The names of the containers that are paused or about to be, by ID.
    containers: SortedMap<String, String>,
    /// The maximum duration of the latest pause.
    limit: Duration,
    /// This process is exiting and pauses no more containers.
    is_shutting_down: bool,
}

/// The paused writers of a set of volumes. Dropping this resumes them.
#[derive(Debug)]
pub struct PausedContainers {
    docker: Docker,
    locations: Vec<Location>,
    /// The IDs of the writers that a user had already paused.
    paused_by_user: Vec<String>,
    /// The time by which the caller must resume the containers.
    pub deadline: Instant,
    _pause_lock: MutexGuard<'static, ()>,
}

#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error("{}", cause_message(.0))]
    Engine(Cause),
    #[error(transparent)]
    WriteList(#[from] PrivateFileError),
    #[error("the server was stopped")]
    ShuttingDown,
    #[error("timed out waiting for a command in the container to start")]
    ExecStartTimedOut,
    #[error("Docker did not pause the containers within the pause limit")]
    PauseTimedOut,
    #[error("Docker cannot pause {name}: {reason}")]
    PauseRefused { name: String, reason: String },
    #[error(transparent)]
    PauseTask(#[from] JoinError),
    #[error("the container {0} still mounts the volume")]
    StillMounted(String),
    #[error("{0} did not remain paused")]
    ResumedEarly(String),
    #[error("{0} was started during the pause")]
    NewWriter(String),
    #[error("copying the changed files exceeded the pause limit of {} s", .0.as_secs_f32())]
    LimitExceeded(Duration),
    #[error("`docker unpause {id}` failed: {reason}")]
    ResumeRefused { id: String, reason: String },
    #[error("a pause request may still be pending")]
    PausePending,
    #[error("Docker is not responding")]
    ResumeTimedOut,
    #[error(transparent)]
    ResumeRuntime(io::Error),
    #[error("unpausing panicked")]
    ResumePanicked,
}

/// A container that can write to one of the volumes.
struct Writer {
    id: String,
    name: String,
    is_paused: bool,
}

/// A running replica that can write to one of the volumes.
#[derive(Debug, Clone, Copy)]
pub struct WritingReplica {
    pub replica: ReplicaId,
    /// The main process of its container, in the engine's PID namespace.
    pub pid: i64,
}

impl Containers<'_> {
    /// Pauses every container that can write to these locations. The caller resumes them within `limit`.
    pub async fn pause_writers(self, locations: &[Location], limit: Duration) -> Result<PausedContainers, PauseError> {
        let pause_lock = PAUSE_LOCK.lock().await;
        // This pause replaces the pause list, so the containers of an earlier one are resumed first.
        self.resume_leftover_pauses().await?;

        let writers = self.writers(locations, Scope::Running).await.map_err(PauseError::Engine)?;
        let (paused_by_user, running): (Vec<_>, Vec<_>) = writers.into_iter().partition(|writer| writer.is_paused);
        let containers: SortedMap<_, _> = running.into_iter().map(|writer| (writer.id, writer.name)).collect();

        // The list is written before any container is paused, so that a crash cannot leave one paused and unlisted.
        let ids: Vec<&str> = containers.keys().map(String::as_str).collect();
        let pause_list_path = self.pause_list_path();
        file::replace(&pause_list_path, ids.join("\n").as_bytes())?;

        // New commands do not start in the containers of `pause_state`. The shutdown is checked in the same
        // update, so that `ResumeGuard` either sees the containers or prevents the pause.
        let mut is_shutting_down = false;
        self.state.pause_state.send_modify(|state| {
            is_shutting_down = state.is_shutting_down;
            if !is_shutting_down {
                state.containers.clone_from(&containers);
                state.limit = limit;
            }
        });
        if is_shutting_down {
            return Err(PauseError::ShuttingDown);
        }

        let paused_by_user = paused_by_user.into_iter().map(|writer| writer.id).collect();
        // From here on, dropping `paused` resumes the containers. Its deadline is set when the pause begins.
        let mut paused = PausedContainers {
            docker: self.docker.clone(),
            locations: locations.to_vec(),
            paused_by_user,
            deadline: Instant::now(),
            _pause_lock: pause_lock,
        };

        // Commands that are already starting must have started before their container is paused.
        let execs_started = try_join_all(containers.keys().map(|id| self.wait_for_starting_execs(id)));
        let execs_started = match timeout(EXEC_START_TIMEOUT, execs_started).await {
            Ok(result) => result.map_err(PauseError::Engine),
            Err(_elapsed) => Err(PauseError::ExecStartTimedOut),
        };
        if let Err(error) = execs_started {
            // No container was paused, so none has to be resumed.
            let resume_error = None;
            self.finish_pause(resume_error);
            return Err(error);
        }

        paused.deadline = Instant::now() + limit;
        let pausing = join_all(containers.iter().map(|(id, name)| self.pause(id, name)));
        let results = timeout(limit, pausing).await.unwrap_or_else(|_| vec![Err(PauseError::PauseTimedOut)]);
        if let Some(error) = results.into_iter().find_map(Result::err) {
            // The failure to pause is reported in preference to any other error.
            let _ = paused.resume().await;
            return Err(error);
        }

        Ok(paused)
    }

    /// Returns when this process neither pauses the container nor is about to. A command calls it after it is created
    /// and before it starts, so a pause that begins later finds the command among the container's `exec_ids`.
    pub(super) async fn wait_until_unpaused(self, id: &str) {
        // The sender is a part of `self`, so waiting cannot fail.
        let _ = self.state.pause_state.subscribe().wait_for(|state| !state.containers.contains_key(id)).await;
    }

    /// Waits until each command in the container has started, or has not begun to start within
    /// [`EXEC_REQUEST_TIMEOUT`].
    async fn wait_for_starting_execs(self, id: &str) -> Result<(), Cause> {
        let request_deadline = Instant::now() + EXEC_REQUEST_TIMEOUT;
        for exec in self.docker.inspect(id).await?.and_then(|inspected| inspected.exec_ids).unwrap_or_default() {
            loop {
                let inspected = match self.docker.client()?.inspect_exec(&exec).await {
                    Ok(inspected) => inspected,
                    Err(error) if error::status(&error) == Some(404) => break,
                    Err(error) => return Err(self.docker.cause(error)),
                };
                let has_started = inspected.pid.is_some_and(|pid| pid != 0) || inspected.exit_code.is_some();
                // The engine reports a command as running before it has a process.
                let is_starting = inspected.running == Some(true);
                let is_abandoned = !is_starting && Instant::now() >= request_deadline;
                if has_started || is_abandoned {
                    break;
                }
                sleep(EXEC_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn pause(self, id: &str, name: &str) -> Result<(), PauseError> {
        let docker = self.docker.clone();
        let container_id = id.to_owned();
        // The engine completes the request even if the caller is cancelled, so a separate task awaits the response. If
        // the pause has ended by then, that task resumes the container.
        let pausing = orca_task::spawn(async move {
            let client = docker.client().map_err(|cause| cause_message(&cause))?;
            let result = client.pause_container(&container_id).await;
            let is_still_needed = docker.containers().state.pause_state.borrow().containers.contains_key(&container_id);
            if !is_still_needed && let Err(cause) = docker.containers().unpause_one(&container_id).await {
                docker.containers().resume_later(&PauseError::Engine(cause));
            }
            result.map_err(|error| error::message(&error).to_string())
        });

        let Err(reason) = pausing.await? else { return Ok(()) };
        match self.docker.inspect(id).await {
            // The container has exited in the meantime and can no longer write.
            Ok(None) => Ok(()),
            Ok(Some(inspected)) if !is_running(&inspected) => Ok(()),
            Ok(Some(_)) | Err(_) => Err(PauseError::PauseRefused { name: name.to_owned(), reason }),
        }
    }

    /// Fails if any container, running or not, can write to these locations.
    pub async fn check_no_writers(self, locations: &[Location]) -> Result<(), PauseError> {
        let writers = self.writers(locations, Scope::All).await.map_err(PauseError::Engine)?;
        writers.first().map_or(Ok(()), |writer| Err(PauseError::StillMounted(writer.name.clone())))
    }

    /// The running replicas of this cluster that can write to these locations.
    pub async fn writing_replicas(self, locations: &[Location]) -> Result<Vec<WritingReplica>, PauseError> {
        let mut replicas = Vec::new();
        for writer in self.writers(locations, Scope::Running).await.map_err(PauseError::Engine)? {
            let Some(inspected) = self.docker.inspect(&writer.id).await.map_err(PauseError::Engine)? else { continue };
            let labels = inspected.config.and_then(|config| config.labels).unwrap_or_default();

            if let Some(identity) = Identity::from_labels(&labels)
                && identity.cluster == self.docker.config().cluster
                && let Some(pid) = inspected.state.and_then(|state| state.pid)
            {
                replicas.push(WritingReplica { replica: identity.replica, pid });
            }
        }

        Ok(replicas)
    }

    async fn writers(self, locations: &[Location], scope: Scope) -> Result<Vec<Writer>, Cause> {
        let options = ListContainersOptionsBuilder::default().all(scope == Scope::All).build();
        let containers =
            self.docker.client()?.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))?;

        let writers = containers.into_iter().filter(|container| self.can_write(container, locations));
        Ok(writers.filter_map(Writer::from_summary).collect())
    }

    fn can_write(self, container: &ContainerSummary, locations: &[Location]) -> bool {
        let cluster = container.labels.as_ref().and_then(|labels| labels.get(LABEL_CLUSTER));
        let is_in_this_cluster = cluster == Some(&self.docker.config().cluster);

        let mut writable = container.mounts.iter().flatten().filter(|mount| mount.rw != Some(false));
        writable.any(|mount| locations.iter().any(|location| mount_overlaps(mount, location, is_in_this_cluster)))
    }

    pub fn is_paused_by_backup(self, replica: ReplicaId) -> bool {
        // The name of a replica's container ends with the replica's ID.
        let suffix = format!("-{replica}");
        self.state.pause_state.borrow().containers.values().any(|name| name.ends_with(&suffix))
    }

    /// Returns a watcher for whether any containers are paused.
    pub fn pause_watcher(self) -> PauseWatcher {
        PauseWatcher(self.state.pause_state.subscribe())
    }

    /// The file that lists the paused containers. A reboot clears its directory, and also ends every pause.
    fn pause_list_path(self) -> PathBuf {
        self.docker.config().runtime_directory.join(&self.docker.config().cluster).join("paused")
    }

    /// Resumes the containers that this process or its predecessor left paused.
    pub async fn resume_leftover_pauses(self) -> Result<(), PauseError> {
        let pause_list_path = self.pause_list_path();
        let Ok(ids) = std::fs::read_to_string(&pause_list_path) else { return Ok(()) };

        // While this process is pausing, the list belongs to that pause and must stay in case of a crash.
        if self.is_pausing() {
            return Ok(());
        }

        let not_paused = self.unpause(ids.lines()).await?;
        // A new pause may have begun during the requests.
        if self.is_pausing() {
            return Ok(());
        }
        // A container that was not paused may have a pause request pending in the engine. This process is exiting, so
        // the list is left for the next one.
        if !not_paused.is_empty() && self.state.pause_state.borrow().is_shutting_down {
            return Ok(());
        }

        // The listed containers are no longer paused.
        let _ = std::fs::remove_file(pause_list_path);
        Ok(())
    }

    fn is_pausing(self) -> bool {
        !self.state.pause_state.borrow().containers.is_empty()
    }

    async fn status(self, id: &str) -> Result<Option<ContainerStateStatusEnum>, Cause> {
        Ok(self.docker.inspect(id).await?.and_then(|inspected| inspected.state?.status))
    }

    /// Repeats [`resume_leftover_pauses`](Containers::resume_leftover_pauses) until it succeeds. No pause begins
    /// during an attempt.
    pub(crate) async fn resume_with_retries(self) {
        let mut is_logged = false;
        loop {
            let pause_lock = PAUSE_LOCK.lock().await;
            let Err(error) = self.resume_leftover_pauses().await else { return };
            drop(pause_lock);

            if !is_logged {
                warn!(
                    why = error_chain(&error),
                    "containers paused by an earlier backup may still be paused; retrying"
                );
                is_logged = true;
            }
            sleep(RESUME_RETRY_INTERVAL).await;
        }
    }

    /// The IDs of the containers that a backup may have paused.
    pub fn recorded_pauses(self) -> Vec<String> {
        std::fs::read_to_string(self.pause_list_path()).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Undoes the pause requests of a dead Orca process that the engine completes late: resumes each of these
    /// containers as soon as it is paused, unless this process has paused it. Returns after [`LATE_PAUSE_TIMEOUT`] at
    /// the latest, or as soon as `is_needed` returns false.
    pub(crate) async fn resume_when_paused(self, mut ids: Vec<String>, is_needed: impl Fn() -> bool) {
        let deadline = Instant::now() + LATE_PAUSE_TIMEOUT;
        while !ids.is_empty() && Instant::now() < deadline && is_needed() {
            for id in std::mem::take(&mut ids) {
                let status = self.status(&id).await;
                let is_paused_by_this_process = self.state.pause_state.borrow().containers.contains_key(&id);
                if is_paused_by_this_process {
                    continue;
                }

                let is_done = match status {
                    Ok(Some(ContainerStateStatusEnum::PAUSED)) => self.unpause_one(&id).await.is_ok(),
                    // A pending request may still pause it.
                    Ok(Some(ContainerStateStatusEnum::RUNNING)) | Err(_) => false,
                    // It has exited or was removed.
                    Ok(_) => true,
                };
                if !is_done {
                    ids.push(id);
                }
            }
            sleep(LATE_PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Resumes these containers, and returns the IDs of those that were not paused.
    async fn unpause<'a>(self, ids: impl Iterator<Item = &'a str>) -> Result<Vec<&'a str>, PauseError> {
        let resumed = join_all(ids.map(|id| async move {
            match self.unpause_one(id).await {
                Ok(was_paused) => Ok((!was_paused).then_some(id)),
                Err(cause) => Err(PauseError::ResumeRefused { id: id.to_owned(), reason: cause_message(&cause) }),
            }
        }));

        let mut not_paused = Vec::new();
        for result in resumed.await {
            not_paused.extend(result?);
        }
        Ok(not_paused)
    }

    /// Resumes a container. Returns false if it was not paused.
    async fn unpause_one(self, id: &str) -> Result<bool, Cause> {
        let mut attempts = 1;
        loop {
            let Err(error) = self.docker.client()?.unpause_container(id).await else { return Ok(true) };
            // The request also fails for a container that is not paused, so its status decides whether to retry.
            let state = self.status(id).await;
            match state {
                Ok(state) if state != Some(ContainerStateStatusEnum::PAUSED) => return Ok(false),
                Ok(_) | Err(_) if attempts < RESUME_ATTEMPTS => attempts += 1,
                Ok(_) => return Err(self.docker.cause(error)),
                Err(cause) => return Err(cause),
            }
            sleep(RESUME_ATTEMPT_DELAY).await;
        }
    }

    /// Resumes all containers before returning, even while the runtime is shutting down.
    fn resume_now(self) {
        let containers = self.state.pause_state.borrow().containers.clone();
        if containers.is_empty() {
            return;
        }

        // This runs in `drop`, which cannot await, so the requests use a thread with a runtime of its own.
        let docker = self.docker.clone();
        let resuming = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(PauseError::ResumeRuntime)?;
            let resumed = async {
                timeout(RESUME_TIMEOUT, docker.containers().unpause(containers.keys().map(String::as_str))).await
            };
            let in_time = runtime.block_on(resumed).map_err(|_elapsed| PauseError::ResumeTimedOut)?;
            let not_paused = in_time?;

            // A container that was not paused may have a pause request pending in the engine. The error keeps the pause
            // list, so that the next process checks again if this one exits now.
            if not_paused.is_empty() { Ok(()) } else { Err(PauseError::PausePending) }
        });

        let resumed = resuming.join().unwrap_or(Err(PauseError::ResumePanicked));
        self.finish_pause(resumed.as_ref().err());
    }

    /// Ends the pause: deletes the list of paused containers if they were resumed, and otherwise retries.
    fn finish_pause(self, resume_error: Option<&PauseError>) {
        self.state.pause_state.send_modify(|state| state.containers.clear());
        match resume_error {
            None => drop(std::fs::remove_file(self.pause_list_path())),
            Some(error) => self.resume_later(error),
        }
    }

    /// Logs the failure, and resumes the containers of the pause list in a background task. If this process exits
    /// first, the next one takes over.
    fn resume_later(self, error: &PauseError) {
        error!(why = error_chain(error), "a container may still be paused; retrying");
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let docker = self.docker.clone();
        runtime.spawn_boxed(async move {
            docker.containers().resume_with_retries().await;
        });
    }
}

impl Writer {
    fn from_summary(container: ContainerSummary) -> Option<Writer> {
        let name = container.names.unwrap_or_default().pop().unwrap_or_default();
        let is_paused = container.state == Some(ContainerSummaryStateEnum::PAUSED);
        Some(Writer { id: container.id?, name: name.trim_start_matches('/').to_owned(), is_paused })
    }
}

impl PausedContainers {
    /// Resumes the containers. Fails if any container, paused or not, may have written to the volume meanwhile.
    pub async fn resume(self) -> Result<(), PauseError> {
        let containers = self.docker.containers().state.pause_state.borrow().containers.clone();
        let not_paused = self.docker.containers().unpause(containers.keys().map(String::as_str)).await;
        self.docker.containers().state.pause_state.send_modify(|state| state.containers.clear());

        // The containers that were not paused are resumed once more, because the engine may since have completed an
        // earlier pause request.
        let retry_error = match &not_paused {
            Ok(not_paused) => self.docker.containers().unpause(not_paused.iter().copied()).await.err(),
            Err(_) => None,
        };
        let resume_error = not_paused.as_ref().err().or(retry_error.as_ref());
        self.docker.containers().finish_pause(resume_error);

        // A container that was no longer paused may have written during the copy.
        let not_paused = not_paused?;
        if let Some(name) = not_paused.first().and_then(|id| containers.get(*id)) {
            return Err(PauseError::ResumedEarly(name.clone()));
        }

        // So may one that a user has resumed, or one that was started after the pause began.
        let writers =
            self.docker.containers().writers(&self.locations, Scope::Running).await.map_err(PauseError::Engine)?;
        for writer in &writers {
            let may_have_written = if self.paused_by_user.contains(&writer.id) {
                !writer.is_paused
            } else {
                !containers.contains_key(&writer.id)
            };
            if may_have_written {
                return Err(PauseError::NewWriter(writer.name.clone()));
            }
        }
        Ok(())
    }
}

impl Drop for PausedContainers {
    fn drop(&mut self) {
        self.docker.containers().resume_now();
    }
}

/// A shutdown guard. Dropping it resumes all containers and prevents further pauses.
#[derive(Debug)]
pub struct ResumeGuard(pub Docker);

impl Drop for ResumeGuard {
    fn drop(&mut self) {
        self.0.containers().state.pause_state.send_modify(|state| state.is_shutting_down = true);
        self.0.containers().resume_now();
    }
}

/// Lets health checks detect that a pause overlapped a probe.
#[derive(Debug)]
pub struct PauseWatcher(watch::Receiver<PauseState>);

impl PauseWatcher {
    /// Starts the period that [`was_paused_since_begin`](PauseWatcher::was_paused_since_begin) checks. Returns whether
    /// any containers are paused now.
    pub fn begin(&mut self) -> bool {
        !self.0.borrow_and_update().containers.is_empty()
    }

    /// Whether containers were paused at any time since [`begin`](PauseWatcher::begin); `was_paused` is whether they
    /// were paused at that call. Returns once none is paused, or returns false if the pause does not end in time.
    pub async fn was_paused_since_begin(&mut self, was_paused: bool) -> bool {
        if !was_paused && !self.0.has_changed().unwrap_or(false) {
            return false;
        }

        // The wait is limited so that a stuck pause cannot hide a failing replica. A pause waits for starting commands
        // and then lasts at most `limit`, which is doubled as a margin. Only the timeout can fail, because the caller's
        // Docker client keeps the sender alive.
        let limit = self.0.borrow().limit;
        timeout(EXEC_START_TIMEOUT + 2 * limit, self.0.wait_for(|state| state.containers.is_empty())).await.is_ok()
    }
}

/// Whether a mount gives access to a location. `is_in_this_cluster` means that its container belongs to this cluster.
fn mount_overlaps(mount: &MountPoint, location: &Location, is_in_this_cluster: bool) -> bool {
    match (location, mount.source.as_deref()) {
        (Location::Docker(name), _) => mount.name.as_ref() == Some(name),
        // A mount without a name is a bind mount.
        (Location::Host(path), Some(source)) if mount.name.is_none() && !source.is_empty() => {
            let mounts_part_of_location = Path::new(source).starts_with(path);
            let mounts_parent_of_location = Path::new(path).starts_with(source);
            // Foreign containers that mount large parts of the host, such as monitoring agents, are not paused.
            mounts_part_of_location || (is_in_this_cluster && mounts_parent_of_location)
        }
        (Location::Host(_), _) => false,
    }
}
