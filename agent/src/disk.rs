//! Watches the file systems that hold the node's data, and measures what uses them.
//!
//! The free space is read every few seconds. The users are measured only after a disk or the set of volumes has changed,
//! and for `orca df`. A disk that does not respond, such as a network mount, delays neither the others nor the node's
//! report.

mod file_systems;
mod meter;
mod usage;
mod walk;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::desired::{DesiredState, Workload};
use orca_model::report::disk::{Consumer, Disk, Size, Subject};
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;
use orca_model::volume::Location;
use orca_wire::message::build::BuildCleanup;
use orca_wire::message::disk::{DiskUsageRpc, MEASURE_TIMEOUT, MeasuredUsage};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::file_systems::{FileSystem, FileSystems, Purpose};
use self::meter::{Meter, Urgency};
use self::usage::Source;
use crate::docker::{Docker, cause_message};
use crate::image::build::Builds;

const READ_INTERVAL: Duration = Duration::from_secs(5);
const MEASURE_INTERVAL_MIN: Duration = Duration::from_secs(15);
/// The sizes are measured after this time even if the disks seem unchanged, because changes can cancel each other.
const MEASURE_INTERVAL_MAX: Duration = Duration::from_secs(15 * 60);

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskMonitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    docker: Docker,
    /// The agent's data directory.
    directory: PathBuf,
    watched: Mutex<Watched>,
    file_systems: tokio::sync::Mutex<FileSystems>,
    meter: tokio::sync::Mutex<Meter>,
    latest_disks: Mutex<Vec<FileSystem>>,
    latest_usage: Mutex<Arc<Vec<Consumer>>>,
}

/// The places with data, besides the directories of Orca and Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Watched {
    copies: SortedSet<Location>,
    host_paths: SortedSet<String>,
    repository: Option<PathBuf>,
}

impl DiskMonitor {
    pub fn new(docker: Docker, directory: &Path) -> DiskMonitor {
        DiskMonitor(Arc::new(Shared {
            docker,
            directory: directory.to_owned(),
            watched: Mutex::default(),
            file_systems: tokio::sync::Mutex::default(),
            meter: tokio::sync::Mutex::default(),
            latest_disks: Mutex::default(),
            latest_usage: Mutex::default(),
        }))
    }

    pub fn configure(&self, desired: &DesiredState) {
        let mut host_paths = Vec::new();
        for replica in desired.replicas.values() {
            let Workload::Container(container) = &replica.workload else { continue };
            for volume in container.volumes.iter().filter(|volume| !volume.read_only) {
                if let VolumeSource::Host(path) = &volume.source {
                    host_paths.push(path.clone());
                }
            }
        }

        let mut watched = self.0.watched.lock();
        watched.copies = desired.volumes.copies.iter().map(|copy| copy.location.clone()).collect();
        watched.host_paths = host_paths.into_iter().collect();
    }

    /// The node learns of the backup repository from the requests that use it.
    pub fn set_repository(&self, directory: Option<&str>) {
        self.0.watched.lock().repository = directory.map(PathBuf::from);
    }

    pub fn disks(&self) -> Vec<Disk> {
        self.0.latest_disks.lock().iter().map(|file_system| file_system.disk.clone()).collect()
    }

    pub fn usage(&self) -> Arc<Vec<Consumer>> {
        self.0.latest_usage.lock().clone()
    }

    /// Never returns.
    pub async fn run(self) {
        tokio::join!(self.read_periodically(), self.measure_after_changes());
    }

    /// Responds to `orca df`.
    pub async fn describe(&self, builds: &Builds, rpc: DiskUsageRpc) -> MeasuredUsage {
        self.set_repository(rpc.repository.as_deref());
        self.read_file_systems().await;

        // The measurement continues after the timeout, so that a later request has its result.
        let monitor = self.clone();
        let measuring = orca_task::spawn(async move { monitor.measure(Urgency::Requested).await });
        let mut errors = match timeout(MEASURE_TIMEOUT, measuring).await {
            Ok(Ok(Ok(()))) => Vec::new(),
            Ok(Ok(Err(cause))) => vec![cause_message(&cause)],
            Ok(Err(panicked)) => vec![panicked.to_string()],
            Err(_) => vec!["it is still measuring, so some sizes are missing or old".to_owned()],
        };

        let mut consumers = Vec::clone(&self.usage());
        if let Some(index) = consumers.iter().position(|consumer| consumer.subject == Subject::Images) {
            let build_cache = self.add_cleanup(builds, rpc, &mut consumers[index], &mut errors).await;
            consumers.push(build_cache);
        }
        MeasuredUsage { disks: self.disks(), consumers, errors }
    }

    /// Sets what a cleanup would free of the images, and returns the build cache, which is on the same disk.
    async fn add_cleanup(
        &self,
        builds: &Builds,
        rpc: DiskUsageRpc,
        images: &mut Consumer,
        errors: &mut Vec<String>,
    ) -> Consumer {
        let docker = &self.0.docker;
        let unused = Box::pin(docker.images().clean_up(&rpc.images)).await;
        errors.extend(unused.errors);
        match docker.images().stored_bytes(&Vec::from_iter(unused.removed.into_iter().map(|image| image.id))).await {
            Ok(remaining) => images.reclaimable_bytes = images.size.bytes.saturating_sub(remaining),
            Err(cause) => errors.push(cause_message(&cause)),
        }

        let all =
            Box::pin(builds.clean_up(docker, BuildCleanup { age_min: Duration::ZERO, ..rpc.builds.clone() })).await;
        let old = Box::pin(builds.clean_up(docker, rpc.builds)).await;
        errors.extend(all.errors);
        Consumer {
            subject: Subject::BuildCache,
            disk: images.disk.clone(),
            size: Size::of_bytes(all.bytes),
            growth: Size::default(),
            reclaimable_bytes: old.bytes,
        }
    }

    async fn read_periodically(&self) {
        loop {
            self.read_file_systems().await;
            sleep(READ_INTERVAL).await;
        }
    }

    async fn read_file_systems(&self) {
        let Shared { docker, directory, .. } = &*self.0;
        let Watched { host_paths, repository, .. } = self.0.watched.lock().clone();
        let engine = docker.data_directories().await.into_iter().map(|path| (path, Purpose::Containers));
        let others = host_paths.into_iter().map(PathBuf::from).chain(repository).map(|path| (path, Purpose::Other));
        let directories = [(directory.clone(), Purpose::State)].into_iter().chain(engine).chain(others).collect();

        let current = self.0.file_systems.lock().await.read(directories).await;
        *self.0.latest_disks.lock() = current;
    }

    async fn measure_after_changes(&self) {
        let mut measured_at = Instant::now();
        let mut measured_disks = Vec::new();
        let mut measured_places = Watched::default();
        loop {
            sleep(MEASURE_INTERVAL_MIN).await;
            let disks = self.disks();
            let watched = self.0.watched.lock().clone();
            let has_changed = watched != measured_places || file_systems::have_changed(&measured_disks, &disks);
            if has_changed || measured_at.elapsed() >= MEASURE_INTERVAL_MAX {
                self.0.meter.lock().await.invalidate();
                (measured_at, measured_disks, measured_places) = (Instant::now(), disks, watched);
            }

            if self.0.meter.lock().await.is_outdated() {
                // The node's report already shows an engine that does not respond.
                let _ = self.measure(Urgency::Periodic).await;
            }
        }
    }

    /// Updates [`DiskMonitor::usage`].
    async fn measure(&self, urgency: Urgency) -> Result<(), Cause> {
        let Shared { docker, directory, .. } = &*self.0;
        let mut meter = self.0.meter.lock().await;
        let Watched { copies, repository, .. } = self.0.watched.lock().clone();

        let mut sources = vec![
            (Subject::Logs, Source::Directory(directory.join("logs"))),
            (Subject::Wal, Source::Directory(directory.join("wal"))),
        ];
        sources.extend(repository.map(|path| (Subject::Backups, Source::Directory(path))));
        // A node that runs only Wasm modules needs no engine.
        if !docker.data_directories().await.is_empty() {
            sources.extend(docker.usage_sources(&copies).await?);
        }

        let file_systems = self.0.latest_disks.lock().clone();
        let consumers = Box::pin(meter.measure(docker, sources, &file_systems, urgency)).await;
        *self.0.latest_usage.lock() = Arc::new(consumers);
        Ok(())
    }
}
