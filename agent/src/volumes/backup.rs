//! Runs backup and restore tasks for this node's volumes at the request of a control node. The [`orca_backup`] process
//! reads and writes the repository; this module manages the volumes.
//!
//! A restore does not modify a volume until all data is available: it writes the backup next to the volume, on the same
//! file system, and then exchanges the two directories atomically.

mod copies;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use orca_backup::{Access, Creation, Job, Member, Outcome, RunningJob, Secret, Task, WorkerInput, WorkerMessage};
use orca_model::backup::{Drill, Lineage, Snapshot, VolumeName};
use orca_model::id::ReplicaId;
use orca_model::secret::Opaque;
use orca_model::spec::BackupSettings;
use orca_model::volume::Location;
use orca_wire::Stream;
use orca_wire::cause::chain;
use orca_wire::message::backup as message;
use orca_wire::message::backup::{BackupRpc, BackupStep, BackupTask};
use orca_wire::stream::StreamError;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::warn;

use crate::clock::now;
use crate::docker::storage::renames;
use crate::docker::storage::renames::Rename;
use crate::docker::{self, Docker, Paused};

/// This process's binary, even if the file on disk has since been replaced.
const PROGRAM: &str = "/proc/self/exe";
/// Steps that wait to be sent.
const STEPS_MAX: usize = 16;
/// Snapshots in one message.
const LISTED_MAX: usize = 1_000;
/// Dumping a large database is slow, but all other backup work waits for it.
const BEFORE_MAX: Duration = Duration::from_secs(60 * 60);
/// The directory next to a volume that stages its replacement.
const STAGE: &str = ".orca-restore";
/// The directory next to a volume that holds a test restore.
const DRILL: &str = ".orca-drill";

/// The interval between heartbeats to the control node while there is no other progress to report.
const WORKING_EVERY: Duration = Duration::from_secs(60);
/// A process that was killed may write a last file within this time.
const DYING: Duration = Duration::from_secs(2);

/// Locks the directories next to the volumes, which all requests share.
static BESIDE: Mutex<()> = Mutex::const_new(());

type StepSender = mpsc::Sender<BackupStep>;

/// Executes one request for as long as the client is connected.
pub async fn run(docker: &Docker, rpc: BackupRpc, mut stream: Stream) -> Result<(), StreamError> {
    let (tell, mut told) = mpsc::channel(STEPS_MAX);
    let BackupRpc { access, task } = rpc;
    let task = match task {
        BackupTask::CreateState { host, at, bytes } => {
            return state::create(opened(access), Task::CreateState { host, at, bytes }, stream).await;
        }
        BackupTask::ReadState { id } => return state::read(opened(access), id, stream).await,
        task => task,
    };
    let is_beside = is_beside(&task);
    // Staged data is kept for the request that swaps it in. Nothing else is needed after its request.
    let is_staging = matches!(task, BackupTask::Stage { .. } | BackupTask::StageCopies { .. });
    let backups = Backups { docker, access: opened(access), tell };
    let gone = stream.closed();
    let telling = async {
        while let Some(step) = told.recv().await {
            stream.send(&step).await?;
        }
        stream.finish().await
    };
    let ended = tokio::select! {
        ((), told) = async { tokio::join!(backups.work(task), telling) } => Some(told),
        () = gone => None,
    };
    let is_heard = matches!(ended, Some(Ok(())));
    // If another request already holds the lock, that request cleans up.
    if is_beside
        && !(is_staging && is_heard)
        && let Ok(turn) = BESIDE.try_lock()
    {
        let docker = docker.clone();
        // Deleting the data that a restore replaced may take long.
        tokio::spawn(async move {
            tidy(&docker).await;
            drop(turn);
        });
    }
    ended.unwrap_or(Ok(()))
}

/// Whether the task uses the directories next to the volumes. Other tasks may run concurrently.
fn is_beside(task: &BackupTask) -> bool {
    match task {
        BackupTask::List
        | BackupTask::Forget { .. }
        | BackupTask::CreateState { .. }
        | BackupTask::ReadState { .. } => false,
        BackupTask::Create { .. }
        | BackupTask::Stage { .. }
        | BackupTask::Swap { .. }
        | BackupTask::StageCopies { .. }
        | BackupTask::Commit { .. }
        | BackupTask::DrillSet { .. }
        | BackupTask::Discard
        | BackupTask::Drill { .. } => true,
    }
}

fn opened(access: message::Access) -> Access {
    let message::Access { repository, region, password, access_key, secret_key, expected } = access;
    let text = |bytes: Opaque| Secret::from(String::from_utf8_lossy(&bytes.0).into_owned());
    let (password, access_key, secret_key) = (text(password), text(access_key), text(secret_key));
    Access { repository, region, password, access_key, secret_key, expected }
}

struct Backups<'a> {
    docker: &'a Docker,
    access: Access,
    tell: StepSender,
}

impl Backups<'_> {
    async fn work(self, task: BackupTask) {
        let _turn = if is_beside(&task) { Some(BESIDE.lock().await) } else { None };
        // Requests run one at a time, so any leftovers are from an aborted request or a previous process.
        if is_beside(&task)
            && !matches!(task, BackupTask::Swap { .. } | BackupTask::Commit { .. } | BackupTask::Discard)
        {
            self.wait(tidy(self.docker)).await;
        }
        let done = match task {
            BackupTask::Create { volumes, host, copied, before, exclude, more_before, sources, pause } => {
                let pause = pause.unwrap_or(BackupSettings::PAUSE);
                let creation = Creation { volumes: Vec::new(), host, copied, exclude, pause };
                self.create(creation, volumes, &sources, before.into_iter().chain(more_before).collect()).await
            }
            BackupTask::StageCopies { copies } => self.stage_copies(copies).await,
            BackupTask::Commit { copies } => self.commit(&copies).await,
            BackupTask::DrillSet { snapshots, command, check } => self.drill_set(snapshots, command, check).await,
            BackupTask::List => self.list().await,
            BackupTask::Stage { volumes, snapshot, host } => self.stage(&volumes, snapshot.as_deref(), &host).await,
            BackupTask::Swap { volumes } => self.swap(&volumes).await,
            // See `run`.
            BackupTask::Discard => Ok(()),
            BackupTask::Drill { volumes, check, host } => self.drill(&volumes, check, &host).await,
            BackupTask::Forget { keep, host } => self.job(None, Task::Forget { keep, host }).await.map(drop),
            // See `run`.
            BackupTask::CreateState { .. } | BackupTask::ReadState { .. } => Ok(()),
        };
        if let Err(why) = done {
            self.say(BackupStep::Failed { volume: None, why }).await;
        }
    }

    /// Reports a step. It is lost if the client has disconnected, which cancels the work anyway.
    async fn say(&self, step: BackupStep) {
        let _ = self.tell.send(step).await;
    }

    /// Waits for work that reports no progress itself.
    async fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            match timeout(WORKING_EVERY, &mut work).await {
                Ok(done) => return done,
                Err(_) => self.say(BackupStep::Working).await,
            }
        }
    }

    async fn job(&self, volume: Option<&VolumeName>, task: Task) -> Result<Outcome, String> {
        self.job_on(volume.cloned(), &[], task).await
    }

    /// Progress is reported for `volume`. The job can have the writers of `locations` paused.
    async fn job_on(
        &self,
        mut volume: Option<VolumeName>,
        locations: &[Location],
        task: Task,
    ) -> Result<Outcome, String> {
        let limit = if let Task::Create(creation) = &task { creation.pause } else { Duration::ZERO };
        let job = Job { access: self.access.clone(), task };
        let mut running = RunningJob::start(Path::new(PROGRAM), &job).await.map_err(|error| chain(&error))?;
        let mut guard = None;
        let mut paused: Option<Paused> = None;
        loop {
            let told = match &paused {
                None => running.next().await,
                Some(writers) => match timeout_at(writers.until, running.next()).await {
                    Ok(told) => told,
                    Err(_late) => {
                        // Requests are waiting for the paused containers. The backup process finds out when it requests
                        // the resume.
                        let _ = paused.take().expect("they are paused").resume().await;
                        continue;
                    }
                },
            };
            let step = match (told.map_err(|error| chain(&error))?, volume.clone()) {
                (WorkerMessage::Ended(outcome), _) => return Ok(outcome),
                (WorkerMessage::Failed(why), _) => return Err(why),
                (WorkerMessage::Progress { done, of }, Some(volume)) => BackupStep::Progress { volume, done, of },
                (WorkerMessage::Progress { .. } | WorkerMessage::Working | WorkerMessage::Bytes(_), _) => {
                    BackupStep::Working
                }
                (WorkerMessage::Reading(next), _) => {
                    volume = Some(next);
                    continue;
                }
                (WorkerMessage::CheckIdle, _) => {
                    running.answer(&answer(self.docker.check_no_writers(locations).await)).await;
                    continue;
                }
                (WorkerMessage::Pause, _) => {
                    if guard.is_none() {
                        let started = self.docker.start_guard(Path::new(PROGRAM));
                        guard = started.inspect_err(|error| warn!(%error, "cannot start the process that unpauses containers if the server crashes")).ok();
                    }
                    let writers =
                        self.docker.pause_writers(locations, limit).await.map(|writers| paused = Some(writers));
                    running.answer(&answer(writers)).await;
                    continue;
                }
                (WorkerMessage::Resume, _) => {
                    let still = match paused.take() {
                        Some(writers) => writers.resume().await,
                        None => Err(format!("copying the changed files exceeded the pause limit of {limit:?}")),
                    };
                    running.answer(&answer(still)).await;
                    continue;
                }
            };
            // A dropped progress report is superseded by the next one.
            let _ = self.tell.try_send(step);
        }
    }

    async fn create(
        &self,
        mut creation: Creation,
        volumes: BTreeSet<VolumeName>,
        sources: &BTreeMap<VolumeName, (Location, Lineage)>,
        before: Vec<(ReplicaId, Vec<String>)>,
    ) -> Result<(), String> {
        for (replica, command) in before {
            let program = command.first().map(String::as_str).unwrap_or_default();
            match self.wait(self.docker.run(replica, &command, BEFORE_MAX)).await {
                Ok(docker::ExecResult { code: 0, .. }) => {}
                Ok(docker::ExecResult { code, output }) => {
                    let output = docker::ending(&output);
                    return Err(format!("the pre-backup command `{program}` exited with {code}: {output}"));
                }
                Err(why @ (docker::RunError::Failed(_) | docker::RunError::EngineUnavailable(_))) => {
                    return Err(format!("the pre-backup command `{program}` did not run: {why}"));
                }
                Err(docker::RunError::TimedOut) => {
                    let limit = BEFORE_MAX.as_secs() / 60;
                    return Err(format!("the pre-backup command `{program}` took longer than {limit} minutes"));
                }
            }
        }
        let mut locations = Vec::new();
        for volume in volumes {
            let source = sources.get(&volume);
            let location = source.map_or_else(|| Location::named(&volume), |(location, _)| location.clone());
            let directory = self.directory_of(&location).await?;
            creation.volumes.push(Member { volume, directory, lineage: source.map(|(_, lineage)| *lineage) });
            locations.push(location);
        }
        match self.job_on(None, &locations, Task::Create(creation)).await? {
            Outcome::Made(snapshots) => {
                for snapshot in snapshots {
                    self.say(BackupStep::Made(snapshot)).await;
                }
                Ok(())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The directory of a volume that has no record.
    async fn directory(&self, volume: &VolumeName) -> Result<PathBuf, String> {
        self.directory_of(&Location::named(volume)).await
    }

    /// The directory of a copy, if this process may read it.
    async fn directory_of(&self, location: &Location) -> Result<PathBuf, String> {
        let directory = self.docker.directory_of(location).await.map_err(|error| chain(&error))?;
        match fs::read_dir(&directory) {
            Ok(_) => Ok(directory),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Err(format!("{} can only be read by root: run the server as root", directory.display()))
            }
            Err(error) => Err(format!("{} cannot be read: {error}", directory.display())),
        }
    }

    async fn list(&self) -> Result<(), String> {
        let Outcome::Listed(snapshots, states) = self.job(None, Task::List).await? else { return Ok(()) };
        for part in snapshots.chunks(LISTED_MAX) {
            self.say(BackupStep::Listed(part.to_vec())).await;
        }
        for part in states.chunks(LISTED_MAX) {
            self.say(BackupStep::StatesListed(part.to_vec())).await;
        }
        Ok(())
    }

    /// Restores a volume into a directory of this name beside it.
    async fn restore(
        &self,
        volume: &VolumeName,
        id: Option<&str>,
        host: &str,
        beside: &str,
    ) -> Result<(PathBuf, Snapshot), String> {
        let into = beside_of(&self.directory(volume).await?, beside);
        remove(into.clone()).await?;
        let (snapshot, host) = (id.map(str::to_owned), host.to_owned());
        let task = Task::Restore { volume: volume.clone(), snapshot, host, into: into.clone() };
        match self.job(Some(volume), task).await {
            Ok(Outcome::Restored(snapshot)) => Ok((into, snapshot)),
            failed => {
                remove(into).await?;
                Err(failed.map_or_else(|why| why, |other| unexpected(&other)))
            }
        }
    }

    async fn stage(&self, volumes: &BTreeSet<VolumeName>, id: Option<&str>, host: &str) -> Result<(), String> {
        let mut staged = Vec::new();
        for volume in volumes {
            match self.restore(volume, id, host, STAGE).await {
                Ok((into, snapshot)) => {
                    staged.push(into);
                    self.say(BackupStep::Staged(snapshot)).await;
                }
                Err(why) => {
                    for into in staged {
                        remove(into).await?;
                    }
                    self.say(BackupStep::Failed { volume: Some(volume.clone()), why }).await;
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn swap(&self, volumes: &BTreeSet<VolumeName>) -> Result<(), String> {
        let mut places = Vec::new();
        for volume in volumes {
            self.docker.check_volume_free(volume).await.map_err(|error| chain(&error))?;
            let directory = self.directory(volume).await?;
            let staged = beside_of(&directory, STAGE).join(volume.volume.hyphenated());
            if !staged.is_dir() {
                return Err(format!("no restored data is staged for {volume}"));
            }
            places.push(Rename { from: staged, to: directory, is_exchange: true });
        }
        renames::apply(self.docker.restore_journal(), places)
    }

    async fn drill(&self, volumes: &BTreeSet<VolumeName>, check: bool, host: &str) -> Result<(), String> {
        let mut drills = Vec::new();
        for volume in volumes {
            let (at, begun) = (now(), Instant::now());
            let restored = self.restore(volume, None, host, DRILL).await;
            let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            drills.push(match restored {
                Ok((into, snapshot)) => {
                    remove(into).await?;
                    (volume, Drill { at, snapshot: Some((snapshot.id, snapshot.at)), took_ms, why: None })
                }
                Err(why) => (volume, Drill { at, snapshot: None, took_ms, why: Some(why) }),
            });
        }
        let damage = match check {
            true => self.job(None, Task::Check).await.err(),
            false => None,
        };
        for (volume, mut drill) in drills {
            drill.why = drill.why.or_else(|| damage.clone());
            self.say(BackupStep::Drilled { volume: volume.clone(), drill }).await;
        }
        Ok(())
    }
}

fn answer(done: Result<(), String>) -> WorkerInput {
    done.map_or_else(WorkerInput::Failed, |()| WorkerInput::Done)
}

/// Resumes the containers that a backup left paused when the previous server process was killed.
pub async fn resume_left(docker: Docker) {
    let noted = docker.noted_pauses();
    // A new backup may pause other containers, or run a check container.
    let guard = docker.resume_with_retries(Some(&BESIDE)).await;
    // The next backup tries again.
    let _ = docker.remove_checks().await;
    drop(guard);
    docker.resume_when_paused(noted, || true).await;
}

fn unexpected(outcome: &Outcome) -> String {
    format!("unexpected response from the backup process: {outcome:?}")
}

/// A sibling of a volume's data directory, inside Docker's directory for that volume.
fn beside_of(directory: &Path, name: &str) -> PathBuf {
    directory.parent().unwrap_or(directory).join(name)
}

/// Deletes the leftovers of restores and drills next to this cluster's volumes.
async fn tidy(docker: &Docker) {
    // Until then, a staging directory may have the only copy of a volume's data.
    if let Err(why) = renames::undo(docker.restore_journal()) {
        return warn!(why, "cannot delete temporary restore data");
    }
    let directories = match docker.volume_directories().await {
        Ok(directories) => directories,
        Err(error) => return warn!(error = chain(&error), "cannot scan volumes for temporary restore data"),
    };
    copies::discard(docker, &directories).await;
    let beside = |directory: &PathBuf| [STAGE, DRILL].map(|name| beside_of(directory, name));
    let mut found: Vec<PathBuf> = directories.iter().flat_map(beside).collect();
    found.retain(|left| left.is_absolute() && left.symlink_metadata().is_ok());
    for left in found {
        let mut removed = remove(left.clone()).await;
        if removed.is_err() {
            sleep(DYING).await;
            removed = remove(left).await;
        }
        if let Err(error) = removed {
            warn!(error, "cannot delete temporary restore data; it still uses disk space");
        }
    }
}

async fn remove(directory: PathBuf) -> Result<(), String> {
    let removed = spawn_blocking(move || match fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("{} cannot be deleted: {error}", directory.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    });
    removed.await.map_err(|error| error.to_string())?
}

/// Exchanges two directories atomically, even across a crash.
fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
    for directory in [one, other].into_iter().filter_map(Path::parent) {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_directories_change_places() {
        let place = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|name| place.path().join(name));
        for directory in [&one, &other] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("who"), directory.to_str().unwrap()).unwrap();
        }
        exchange(&one, &other).unwrap();
        assert_eq!(fs::read_to_string(one.join("who")).unwrap(), other.to_str().unwrap());
        assert!(exchange(&one, &place.path().join("absent")).is_err());
        assert!(one.join("who").exists());
    }
}
