//! Prepares this node to receive a volume that is moved from another one: checks the replica's host paths, and names
//! and creates the Docker volume for the new copy of the data.

use std::collections::HashMap;
use std::path::PathBuf;

use bollard::models::VolumeCreateRequest;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::desired::DesiredReplica;
use orca_model::volume::Location;
use orca_transfer::docker::docker_name;

use super::Storage;
use super::docker_volume::{LABEL_COPY, docker_volume_name};
use crate::docker::spec::container_spec;
use crate::docker::{Error, LABEL_CLUSTER};

/// The number of names that are tried for a new copy. Each copy of the volume that the node retains occupies one.
const NAMES_MAX: u32 = 1_000;

impl Storage<'_> {
    /// A name for a copy of the volume that is neither `taken` nor in use on this node.
    pub async fn unused_location(self, volume: &VolumeName, taken: &SortedSet<Location>) -> Result<Location, Error> {
        let plain_name = docker_volume_name(&volume.project, &volume.volume);
        for number in 1..=NAMES_MAX {
            let name = if number == 1 { plain_name.clone() } else { format!("{plain_name}.copy{number}") };
            let location = Location::Docker(name.clone());
            if !taken.contains(&location) && self.inspect_volume(&name).await?.is_none() {
                return Ok(location);
            }
        }
        Err(Error::Refused(format!("this node has too many copies of {volume}; delete some with `orca volume rm`")))
    }

    /// Creates an empty volume, and returns its directory. An existing one is never reused.
    pub async fn create_location(self, volume: &VolumeName, location: &Location) -> Result<PathBuf, Error> {
        if self.inspect_volume(docker_name(location)?).await?.is_some() {
            return Err(Error::Refused(format!("the {location} already exists")));
        }

        let request = VolumeCreateRequest {
            name: Some(docker_name(location)?.to_owned()),
            labels: Some(HashMap::from([
                (LABEL_CLUSTER.to_owned(), self.docker.config().cluster.clone()),
                (LABEL_COPY.to_owned(), volume.to_string()),
            ])),
            ..Default::default()
        };
        let created = self.docker.client()?.create_volume(request).await.map_err(|error| self.docker.cause(error))?;
        Ok(PathBuf::from(created.mountpoint))
    }

    /// Fails if a host path that the replica mounts is missing or forbidden on this node.
    pub fn check_host_paths(self, replica: &DesiredReplica) -> Result<(), Error> {
        Ok(self.check_mounts(container_spec(replica)?)?)
    }

    /// The directory in which the engine creates volumes.
    pub async fn volumes_root(self) -> Result<PathBuf, Error> {
        let info = self.docker.client()?.info().await.map_err(|error| self.docker.cause(error))?;
        let root =
            info.docker_root_dir.ok_or_else(|| Error::Refused("Docker did not report its data directory".to_owned()));
        Ok(PathBuf::from(root?).join("volumes"))
    }
}
