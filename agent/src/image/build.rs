//! Builds images with the `docker` program. Each service has a directory on the node that persists between builds, so
//! only changed files are transferred, to the node and then to BuildKit:
//!
//! ```text
//!   builds/history.json                the times of the builds, which identify Orca's part of BuildKit's cache
//!   builds/services/PROJECT/SERVICE/   context/, and home/ for the client's configuration
//! ```
//!
//! One build of a service runs at a time. It is cancelled when the leader closes its stream.
//!
//! The leader sends a [`Job`] with a *manifest*, which lists the files of the build context. The node requests the
//! files that it lacks, and runs the build. The result is an image in the engine or, for a WebAssembly module, a
//! component that is sent back. A build is aborted before it uses the *disk reserve*, the space that must stay free for
//! volumes.

mod base_images;
mod cache;
mod context;
mod engine;
mod error;
mod logins;
mod module;
mod program;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use bytes::Bytes;
use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;
use orca_rules::build_policy::{self, DOCKERFILE_BYTES_MAX};
use orca_task::spawn_blocking;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::build::{BuildCleanup, BuildRpc, BuildsCleaned, Job, NodeMessage, TRANSFER_PAUSE_MAX};
use orca_wire::stream::StreamError;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use self::base_images::BaseImages;
use self::cache::HistoryFile;
use self::error::BuildError;
use self::logins::ClientConfig;
use self::program::DockerCli;
use super::disk_reserve::Reserve;
use crate::clock::now;
use crate::docker::{Docker, cause_message};
use crate::host::facts::image_architecture;

/// The chunks that may wait for the disk. Each has at most 64 KiB.
const CHUNKS_QUEUED: usize = 16;

/// The builds of this node; cheap to clone.
#[derive(Debug, Clone)]
pub struct Builds {
    services_directory: PathBuf,
    history: Arc<HistoryFile>,
    locks: Arc<Mutex<SortedMap<ServiceName, ServiceLock>>>,
}

type ServiceLock = Arc<tokio::sync::Mutex<()>>;

/// Exclusive access to a service's directory. Blocking tasks share it, because they outlive a cancelled build.
struct Workspace {
    directory: PathBuf,
    _guard: OwnedMutexGuard<()>,
}

impl Builds {
    pub fn new(directory: &Path) -> Builds {
        let history = Arc::new(HistoryFile::new(directory.join("history.json")));
        Builds { services_directory: directory.join("services"), history, locks: Arc::default() }
    }

    /// Serves one request of the leader. `Check` only reports whether this node is able to build.
    pub async fn serve(&self, docker: &Docker, rpc: BuildRpc, mut stream: Stream) -> Result<(), StreamError> {
        let is_check_only = match rpc {
            BuildRpc::Cleanup(cleanup) => return stream.respond(&self.clean_up(docker, cleanup).await).await,
            BuildRpc::Check => true,
            BuildRpc::Run => false,
        };

        let cli = match DockerCli::find().await {
            Ok(cli) => cli,
            Err(error) => return stream.respond(&NodeMessage::Failed { reason: error_chain(&error) }).await,
        };

        stream.send(&NodeMessage::Ready).await?;
        if is_check_only {
            return stream.finish().await;
        }

        let closed = stream.closed();
        let result = tokio::select! {
            result = Box::pin(self.build(docker, &cli, &mut stream)) => result,
            () = closed => return Err(StreamError::Cancelled),
        };

        match result {
            Ok(None) => stream.respond(&NodeMessage::Done).await,
            Ok(Some(component)) => {
                stream.send(&NodeMessage::Module { size: component.len() as u64 }).await?;
                stream.send_bytes(&component).await?;
                stream.finish().await
            }
            Err(error) => stream.respond(&NodeMessage::Failed { reason: error_chain(&error) }).await,
        }
    }

    /// Receives a job and builds it under the lock of its service. Returns the component if the job asks for a
    /// WebAssembly module, and `None` for an image, which stays in the engine.
    async fn build(
        &self,
        docker: &Docker,
        cli: &DockerCli,
        stream: &mut Stream,
    ) -> Result<Option<Vec<u8>>, BuildError> {
        let job = Arc::new(stream.next_with_timeout::<Job>(TRANSFER_PAUSE_MAX).await?);
        // The specification is validated, because its names become parts of command-line arguments.
        orca_rules::check::build(&job.spec).map_err(|error| BuildError::InvalidSpec(error.to_string()))?;

        let lock = self.lock_of(&job.service);
        let guard = match Arc::clone(&lock).try_lock_owned() {
            Ok(guard) => guard,
            Err(_) => {
                let line = format!("Waiting for another build of {}", job.service);
                stream.send(&NodeMessage::Log { line }).await?;
                lock.lock_owned().await
            }
        };

        // The image may exist already, for example because the build that held the lock had the same source.
        if !job.rebuild
            && job.module.is_none()
            && docker.images().has_complete_image(&job.image).await.map_err(BuildError::Engine)?
        {
            return Ok(None);
        }

        let workspace = Arc::new(Workspace { directory: self.directory_of(&job.service), _guard: guard });
        let started = Instant::now();
        let started_at = now();
        docker.images().check_disk_reserve(Reserve::Full).await.map_err(BuildError::NoSpace)?;

        // The timeout includes the transfer, so that a slow client cannot hold the lock indefinitely.
        let build = async {
            let received_bytes = synchronize_context(&workspace, &job, stream).await?;
            let dockerfile = read_dockerfile(&workspace, &job).await?;
            build_policy::check(&dockerfile, &job.spec.args, job.may_reach_host)?;
            check_base_images(docker, &job, dockerfile).await?;
            let config = ClientConfig::prepare(docker, &job, stream).await?;

            // The guard adds the period of this build to the history when it is dropped.
            let _recording = self.history.record();
            let built = cli.build(&job, &workspace.directory, config.path(), docker.socket(), stream).await;
            built.map(|()| received_bytes)
        };
        let build = timeout(job.spec.timeout, Box::pin(build));
        let monitored = docker.images().keep_disk_reserve(Reserve::Full, Some(&workspace.directory), build).await;

        // There are three layers of failure: the disk reserve, the timeout and the build itself. A lack of disk space
        // needs the cleanup below, and every other failure returns here.
        let bytes_or_low_space = match monitored {
            Ok(timed) => {
                let built = timed.map_err(|_elapsed| BuildError::TimedOut(job.spec.timeout))?;
                match built {
                    Ok(bytes) => Ok(bytes),
                    // A step can fill the disk and fail between two measurements, so the disk is measured again.
                    Err(error) => match docker.images().check_disk_reserve(Reserve::Full).await {
                        Ok(()) => return Err(error),
                        Err(low_space) => Err(low_space),
                    },
                }
            }
            Err(low_space) => Err(low_space),
        };
        let bytes = match bytes_or_low_space {
            Ok(bytes) => bytes,
            Err(low_space) => {
                // The cleanup is a separate task, so that it completes even if the leader closes the stream and thereby
                // cancels this future. It logs its own failures.
                let _ = orca_task::spawn(discard_build(docker.clone(), workspace, started_at)).await;
                return Err(BuildError::Aborted(low_space));
            }
        };

        // For a module, `path` is the location of the component in the last stage of the Dockerfile.
        if let Some(path) = job.module.clone() {
            let taken = run_blocking(move || Ok(module::take_component(&workspace.directory, &path))).await;
            let component = taken.map_err(BuildError::ReadResult)?;
            return component.map(Some);
        }

        // The mark lets a cleanup remove the image when no revision needs it. `image_user` names the project that owns
        // the image.
        docker.images().mark_built(&job.image).await.map_err(BuildError::Engine)?;
        if let Some(user) = &job.image_user {
            docker.images().record_build(&job.image, &user.project).await.map_err(BuildError::Engine)?;
        }
        if !docker.images().has_complete_image(&job.image).await.map_err(BuildError::Engine)? {
            return Err(BuildError::NoLayers);
        }

        info!(image = job.image, bytes, millis = started.elapsed().as_millis(), "built an image");
        Ok(None)
    }

    fn lock_of(&self, service: &ServiceName) -> ServiceLock {
        let mut locks = self.locks.lock();
        // A lock that only this map refers to is neither held nor awaited.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(service.clone()).or_default())
    }

    fn directory_of(&self, service: &ServiceName) -> PathBuf {
        self.services_directory.join(service.project.as_str()).join(service.service.as_str())
    }

    pub(crate) async fn clean_up(&self, docker: &Docker, cleanup: BuildCleanup) -> BuildsCleaned {
        let cache = self.history.prune(docker, cleanup.age_min, cleanup.dry_run).await;
        let builds = self.clone();
        let contexts = run_blocking(move || builds.remove_contexts(&cleanup)).await;

        let cache = cache.map_err(|cause| cause_message(&cause));
        let contexts = contexts.map_err(|error| error.to_string());

        let mut cleaned = BuildsCleaned::default();
        for (subject, result) in [("the build cache", cache), ("build contexts", contexts)] {
            match result {
                Ok(bytes) => cleaned.bytes += bytes,
                Err(reason) => cleaned.errors.push(format!("cannot remove {subject}: {reason}")),
            }
        }
        cleaned
    }

    /// Removes the directories of services that no longer exist, and returns their size. `cleanup.keep` lists the
    /// services that do exist.
    fn remove_contexts(&self, cleanup: &BuildCleanup) -> io::Result<u64> {
        let mut bytes = 0;
        for directory in children(&self.services_directory).flat_map(|project| children(&project)) {
            let name = directory.strip_prefix(&self.services_directory).ok().and_then(Path::to_str);
            let Some(service) = name.and_then(|name| name.parse::<ServiceName>().ok()) else { continue };
            // A service whose lock is held is being built.
            let Ok(_guard) = self.lock_of(&service).try_lock_owned() else { continue };
            // A recent directory is kept, because a service's first build precedes its deploy.
            let age = fs::metadata(&directory)?.modified()?.elapsed().unwrap_or(Duration::ZERO);
            if cleanup.keep.contains(&service) || age < cleanup.age_min {
                continue;
            }

            bytes += size_on_disk(&directory);
            if !cleanup.dry_run {
                fs::remove_dir_all(&directory)?;
            }
        }
        Ok(bytes)
    }
}

/// Removes the context and the cache records of a build that started at `started_at`.
async fn discard_build(docker: Docker, workspace: Arc<Workspace>, started_at: Timestamp) {
    if let Err(cause) = cache::remove_records_since(&docker, started_at).await {
        warn!(error = cause_message(&cause), "cannot remove the cache of an aborted build");
    }
    if let Err(error) = run_blocking(move || fs::remove_dir_all(workspace.directory.join("context"))).await {
        warn!(%error, "cannot remove the context of an aborted build");
    }
}

/// Makes the context equal to the manifest, and returns the number of bytes received.
async fn synchronize_context(
    workspace: &Arc<Workspace>,
    job: &Arc<Job>,
    stream: &mut Stream,
) -> Result<u64, BuildError> {
    let task_workspace = Arc::clone(workspace);
    let task_job = Arc::clone(job);
    let (missing, bytes) =
        run_blocking(move || prepare_context(&task_workspace, &task_job)).await.map_err(BuildError::StoreContext)?;

    let directory = workspace.directory.clone();
    let space = run_blocking(move || Ok(Reserve::Full.check(&directory, bytes))).await;
    let space = space.map_err(BuildError::StoreContext)?;
    space.map_err(BuildError::NoSpace)?;

    stream.send(&NodeMessage::Missing { paths: missing.clone() }).await?;

    // This task receives the contents of the missing files, while a blocking task writes them.
    let (sender, mut chunks) = mpsc::channel::<Bytes>(CHUNKS_QUEUED);
    let task_workspace = Arc::clone(workspace);
    let task_job = Arc::clone(job);
    let writing = run_blocking(move || {
        context::receive(&task_workspace.directory.join("context"), &task_job.manifest, &missing, || {
            chunks.blocking_recv()
        })
    });

    let receiving = async move {
        let mut received = 0;
        while received < bytes {
            let next = timeout(TRANSFER_PAUSE_MAX, stream.next_bytes()).await;
            let next = next.unwrap_or(Err(StreamError::Deadline(TRANSFER_PAUSE_MAX)));
            let chunk = next?.ok_or(StreamError::Ended)?;
            received += chunk.len() as u64;
            if sender.send(chunk).await.is_err() {
                // The writer reports its error.
                break;
            }
        }
        Ok::<(), StreamError>(())
    };

    let (received, written) = tokio::join!(receiving, writing);
    received?;
    written.map_err(BuildError::StoreContext)?;
    Ok(bytes)
}

/// Removes outdated files from the context, and returns the paths and the total size of the files that it lacks.
fn prepare_context(workspace: &Workspace, job: &Job) -> io::Result<(Vec<String>, u64)> {
    let root = workspace.directory.join("context");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
    // A cleanup derives the age of the directory from this time.
    fs::File::open(&workspace.directory)?.set_modified(SystemTime::now())?;

    let missing = context::prepare(&root, &job.manifest)?;
    let bytes = job.manifest.size_of(&missing);
    Ok((missing, bytes))
}

async fn read_dockerfile(workspace: &Workspace, job: &Job) -> Result<String, BuildError> {
    if job.manifest.size_of([&job.manifest.dockerfile]) > DOCKERFILE_BYTES_MAX {
        return Err(BuildError::DockerfileTooLarge);
    }

    let bytes = tokio::fs::read(workspace.directory.join("context").join(&job.manifest.dockerfile)).await;
    let bytes = bytes.map_err(BuildError::ReadDockerfile)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Refuses a Dockerfile that reads an image of another project, unless an admin of the cluster builds it.
async fn check_base_images(docker: &Docker, job: &Job, dockerfile: String) -> Result<(), BuildError> {
    // A caller who may grant access to the host may also read all of its images.
    if job.may_reach_host {
        return Ok(());
    }
    let Some(user) = &job.image_user else { return Ok(()) };

    let arguments = job.spec.args.clone();
    let architecture = image_architecture(std::env::consts::ARCH);
    let images = run_blocking(move || Ok(BaseImages::find(&dockerfile, &arguments, architecture))).await;
    let images = images.map_err(BuildError::ReadDockerfile)?;

    for name in images.names {
        if !Box::pin(docker.images().may_build_from(&name, user, job)).await.map_err(BuildError::Engine)? {
            return Err(BuildError::ForeignImage(name));
        }
    }

    // A base image whose name could not be determined might be any image on this node.
    if images.is_incomplete && docker.images().has_foreign_images(user).await.map_err(BuildError::Engine)? {
        return Err(BuildError::UnknownBaseImage);
    }
    Ok(())
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// The entries of a directory, or none if it cannot be read.
fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn size_on_disk(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => children(path).map(|child| size_on_disk(&child)).sum(),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_contexts_of_removed_services_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let builds = Builds::new(directory.path());
        let names = ["shop/kept", "shop/removed", "shop/building"].map(|name| name.parse::<ServiceName>().unwrap());
        for name in &names {
            fs::create_dir_all(builds.directory_of(name)).unwrap();
            fs::write(builds.directory_of(name).join("file"), "12345").unwrap();
        }
        let _building = builds.lock_of(&names[2]).try_lock_owned().unwrap();

        // Returns the bytes that were counted, and which of the three directories still exist.
        let clean = |age_min, dry_run| {
            let bytes = builds.remove_contexts(&BuildCleanup { keep: [names[0].clone()].into(), age_min, dry_run });
            (bytes.unwrap(), names.each_ref().map(|name| builds.directory_of(name).exists()))
        };
        let (dry_run, real_run) = (true, false);
        assert_eq!(clean(Duration::from_secs(600), real_run), (0, [true, true, true]), "all are too recent");
        // Only the five bytes of `shop/removed` count.
        assert_eq!(clean(Duration::ZERO, dry_run), (5, [true, true, true]));
        assert_eq!(clean(Duration::ZERO, real_run), (5, [true, false, true]));
    }
}
