//! Measures the free space for volumes and the size of each PostgreSQL primary, so that the leader places a new standby
//! only where its copy fits. Docker's volumes may be on another disk than Orca's data directory.

use std::path::PathBuf;
use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::desired::{DesiredReplica, DesiredState, Workload};
use orca_model::id::ReplicaId;
use orca_model::postgres::standby::role::DesiredRole;
use orca_model::resource::Memory;
use orca_model::spec::VolumeSource;
use orca_model::volume::Location;
use orca_model::volume::scan::{DatabaseSize, VolumeSpace};
use orca_task::spawn_blocking;
use orca_transfer::directory;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::docker::Docker;

/// Reading the free space takes one system call.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// Measuring a database visits each of its files. It is also measured whenever its role changes.
const SIZE_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a measurement is at least this multiple of its duration, so that a database with very many files is
/// measured for at most 1% of the time.
const SIZE_PAUSE_FACTOR: u32 = 100;

#[derive(Debug, Clone)]
pub struct SpaceMonitor {
    primaries: watch::Sender<Vec<Primary>>,
    latest: watch::Sender<Option<VolumeSpace>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Primary {
    replica: ReplicaId,
    epoch: u64,
    location: Location,
}

impl SpaceMonitor {
    pub fn new() -> SpaceMonitor {
        SpaceMonitor { primaries: watch::Sender::default(), latest: watch::Sender::new(Some(VolumeSpace::default())) }
    }

    pub fn configure(&self, desired: &DesiredState) {
        let primaries = Vec::from_iter(desired.replicas.iter().filter_map(|(id, replica)| Primary::of(*id, replica)));
        if *self.primaries.borrow() != primaries {
            self.primaries.send_replace(primaries);
        }
    }

    pub fn latest(&self) -> Option<VolumeSpace> {
        self.latest.borrow().clone()
    }

    /// Never returns.
    pub async fn run(self, docker: Docker) {
        let mut primaries = self.primaries.subscribe();
        let mut root = None;
        let mut databases = Vec::new();
        let mut sizes_due = Instant::now();

        loop {
            // Docker may start after Orca.
            if root.is_none() {
                root = docker.storage().volumes_root().await.ok();
            }

            if let Some(root) = &root {
                if Instant::now() >= sizes_due {
                    let started = Instant::now();
                    let current = primaries.borrow_and_update().clone();
                    databases.clear();
                    for Primary { replica, epoch, location } in current {
                        // A volume that does not exist yet, or cannot be read, must not prevent a standby.
                        let size = Memory(measure(&docker, &location).await.unwrap_or(0));
                        databases.push(DatabaseSize { replica, epoch, size });
                    }
                    sizes_due = Instant::now() + SIZE_INTERVAL.max(started.elapsed() * SIZE_PAUSE_FACTOR);
                }

                let available = free_space(root.clone()).await;
                let space = available.is_some().then(|| VolumeSpace { available, databases: databases.clone() });
                self.latest.send_replace(space);
            }

            if timeout(FREE_SPACE_INTERVAL, primaries.changed()).await.is_ok() {
                sizes_due = Instant::now();
            }
        }
    }
}

impl Primary {
    fn of(replica: ReplicaId, desired: &DesiredReplica) -> Option<Primary> {
        let Workload::Container(container) = &desired.workload else { return None };
        let postgres =
            container.postgres.as_ref().filter(|postgres| matches!(postgres.role, DesiredRole::Primary { .. }))?;

        let location = container.volumes.iter().find_map(|volume| {
            let VolumeSource::Named(name) = &volume.source else { return None };
            let recorded = container.mounts.get(&volume.path).map(|mount| mount.location.clone());
            Some(recorded.unwrap_or_else(|| Location::of_named_volume(&VolumeName::of(&desired.service, name))))
        })?;
        Some(Primary { replica, epoch: postgres.epoch, location })
    }
}

async fn measure(docker: &Docker, location: &Location) -> Option<u64> {
    let path = docker.storage().directory_of(location).await.ok()?;
    spawn_blocking(move || directory::measure(&path)).await.ok()?.ok()
}

async fn free_space(root: PathBuf) -> Option<Memory> {
    let disk = spawn_blocking(move || rustix::fs::statvfs(&root)).await.ok()?.ok()?;
    Some(Memory(disk.f_bavail.saturating_mul(disk.f_frsize)))
}
