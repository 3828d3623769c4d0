//! Docker volumes for restored data, and the temporary container that checks them or replays WAL on them.
//!
//! A *drill* tests a backup: it restores the data into new *scratch* volumes, and runs the service's check command on
//! them in a *check container*.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions, VolumeCreateRequest};
use bollard::query_parameters::RemoveVolumeOptions;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::DrillCheck;
use orca_model::report::replica::Cause;
use orca_model::volume::Location;
use parking_lot::Mutex;

use crate::clock::now;
use crate::docker::auxiliary::{Outcome, limited_host_config};
use crate::docker::{LABEL_CLUSTER, cause_message, output_tail};
use crate::volume::Storage;
use crate::volume::docker_volume::{LABEL_COPY, docker_volume_name};

/// Marks a check container, which is not a replica. Its value is the cluster's ID.
const LABEL_CHECK: &str = "orca.backup-check";

static LAST_SCRATCH_NUMBER: Mutex<u64> = Mutex::new(0);

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("the check command did not run: {}", cause_message(.0))]
    NotRun(Cause),
    #[error("the check command did not finish within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("the check command exited with {code}: {output}")]
    Exited { code: i64, output: String },
    #[error("Docker did not report the result of the check command")]
    NoResult,
}

impl Storage<'_> {
    /// Creates an empty Docker volume under a new name, such as `orca-shop.data.restore123`. If it reused the name of a
    /// lost volume, it would be taken for that volume before it has the data.
    pub async fn create_scratch_volume(self, volume: &VolumeName) -> Result<Location, Cause> {
        let name = format!("{}.restore{}", docker_volume_name(&volume.project, &volume.volume), next_scratch_number());
        let labels = HashMap::from([
            (LABEL_CLUSTER.to_owned(), self.docker.config().cluster.clone()),
            (LABEL_COPY.to_owned(), volume.to_string()),
        ]);
        let request = VolumeCreateRequest { name: Some(name.clone()), labels: Some(labels), ..Default::default() };
        self.docker.client()?.create_volume(request).await.map_err(|error| self.docker.cause(error))?;
        Ok(Location::Docker(name))
    }

    pub async fn remove_scratch_volume(self, name: &str) -> Result<(), Cause> {
        let removed = self.docker.client()?.remove_volume(name, None::<RemoveVolumeOptions>).await;
        removed.map_err(|error| self.docker.cause(error))
    }

    /// Runs the command with the restored copies in place of the volumes, and with `scratch`, a path and a location, as
    /// an additional mount. Returns the end of its output. After a failure, the caller
    /// [removes](Storage::remove_check_containers) the container, which may still be running.
    pub async fn run_restore_check(
        self,
        check: &DrillCheck,
        copies: &SortedMap<VolumeName, Location>,
        scratch: Option<(&str, &Location)>,
    ) -> Result<String, CheckError> {
        let volumes = check.mounts.iter().filter_map(|(path, volume)| Some((path.as_str(), copies.get(volume)?)));
        let mounts = volumes.chain(scratch).map(|(path, copy)| copy_mount(check, path, copy)).collect();
        let id = self.start_check(check, mounts).await.map_err(CheckError::NotRun)?;

        let outcome = self.docker.wait_for_auxiliary(&id, check.timeout).await.map_err(CheckError::NotRun)?;
        let (code, output) = match outcome {
            Outcome::Exited { code, last_lines } => (code, output_tail(&last_lines.join("\n"))),
            Outcome::TimedOut => return Err(CheckError::TimedOut(check.timeout)),
            Outcome::Unknown => return Err(CheckError::NoResult),
        };
        if code != 0 {
            return Err(CheckError::Exited { code, output });
        }

        // If the removal fails, the next call of `remove_check_containers` repeats it.
        let _ = self.docker.remove_auxiliary(&id).await;
        Ok(output)
    }

    async fn start_check(self, check: &DrillCheck, mounts: Vec<Mount>) -> Result<String, Cause> {
        let Some(image) = self.docker.images().local_id(&check.container).await? else {
            return Err(Cause::Refused { reason: format!("the image {} is not on this node", check.container.image) });
        };

        let options = &check.container.options;
        let body = ContainerCreateBody {
            image: Some(image),
            entrypoint: Some(check.command.clone()),
            user: options.user.clone(),
            working_dir: options.working_dir.clone(),
            env: Some(check.env.clone()),
            host_config: Some(HostConfig {
                cap_drop: Some(options.cap_drop.iter().cloned().collect()),
                ..limited_host_config(&check.container, &check.resources, mounts)
            }),
            ..Default::default()
        };

        let id = self.docker.create_auxiliary(&self.check_labels(), body).await?;
        self.docker.start_auxiliary(&id).await?;
        Ok(id)
    }

    /// Removes this cluster's check containers, running or not, except those that mount a volume that is in use.
    pub async fn remove_check_containers(self, is_in_use: fn(&str) -> bool) -> Result<(), Cause> {
        let mut containers = self.docker.list_labelled(&self.check_labels()).await?;
        containers.retain(|container| {
            let mut volumes = container.mounts.iter().flatten().filter_map(|mount| mount.name.as_deref());
            !volumes.any(is_in_use)
        });

        for id in containers.into_iter().filter_map(|container| container.id) {
            self.docker.remove_auxiliary(&id).await?;
        }
        Ok(())
    }

    fn check_labels(self) -> [(&'static str, String); 1] {
        [(LABEL_CHECK, self.docker.config().cluster.clone())]
    }
}

/// The current time, but never the same number twice. A drill and a restore of one volume can start together, and the
/// engine would give both the same Docker volume.
fn next_scratch_number() -> u64 {
    let mut last = LAST_SCRATCH_NUMBER.lock();
    *last = now().0.max(*last + 1);
    *last
}

/// Mounts a restored copy at `path`, with the service's subpath.
fn copy_mount(check: &DrillCheck, path: &str, copy: &Location) -> Mount {
    let target = Some(path.to_owned());
    let name = match copy {
        Location::Docker(name) => name,
        Location::Host(directory) => {
            return Mount { target, source: Some(directory.clone()), typ: Some(MountType::BIND), ..Default::default() };
        }
    };
    let volume = check.container.volumes.iter().find(|volume| volume.path == path);
    let subpath = volume.and_then(|volume| volume.subpath.clone());

    Mount {
        target,
        source: Some(name.clone()),
        typ: Some(MountType::VOLUME),
        volume_options: Some(MountVolumeOptions { no_copy: Some(true), subpath, ..Default::default() }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_volumes_of_one_millisecond_get_different_numbers() {
        let numbers: Vec<u64> = (0..100).map(|_| next_scratch_number()).collect();
        assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]), "{numbers:?}");
    }
}
