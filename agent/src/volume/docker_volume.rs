//! Creates, locates and deletes the Docker volumes of this cluster.
//!
//! An Orca volume such as `shop/data` can have several *copies* on a node, because a move or a restore retains the data
//! that it replaces. The first copy has the *plain name* `orca-shop.data`, and later ones add a suffix such as
//! `.copy2`. A volume can be read while it is mounted, but replaced only when no container mounts it.

use std::collections::HashMap;
use std::path::PathBuf;

use bollard::models::{Volume, VolumeCreateRequest};
use bollard::query_parameters::{ListContainersOptionsBuilder, ListVolumesOptionsBuilder, RemoveVolumeOptions};
use orca_model::backup::VolumeName;
use orca_model::desired::DesiredReplica;
use orca_model::id::{Label, ReplicaId};
use orca_model::report::replica::Cause;
use orca_model::volume::{Location, scan};

use super::Storage;
use crate::docker::{Error, LABEL_CLUSTER, LABEL_REPLICA, LABEL_SERVICE, error};

/// Marks a Docker volume that a move or a restore has created as a copy of an Orca volume. Its value is that volume's
/// name. Such a copy is never adopted as existing data.
pub(crate) const LABEL_COPY: &str = "orca.copy";
/// Names that are tried for a new copy. A node retains far fewer copies of one volume.
const COPY_NAMES_MAX: u32 = 10_000;

/// The plain name of a volume in Docker. The separator is a dot, which neither part can contain. With a hyphen, volume
/// `c` of project `a-b` would have the same name as volume `b-c` of project `a`.
pub fn docker_volume_name(project: &Label, volume: &Label) -> String {
    format!("orca-{}.{}", project.hyphenated(), volume.hyphenated())
}

/// Whether the engine chose this name: 64 hexadecimal digits.
pub(crate) fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Storage<'_> {
    /// The directory of a copy on this machine. Fails if the copy does not exist.
    pub async fn directory_of(self, location: &Location) -> Result<PathBuf, Error> {
        match location {
            Location::Docker(name) => match self.inspect_volume(name).await? {
                Some(volume) if self.owns(&volume) => Ok(PathBuf::from(volume.mountpoint)),
                Some(_) => Err(Error::Refused(format!("the {location} does not belong to this cluster"))),
                None => Err(Error::Refused(format!("there is no {location} on this node"))),
            },
            Location::Host(path) => {
                self.check_host_path(path, false)?;
                match std::path::Path::new(path).is_dir() {
                    true => Ok(PathBuf::from(path)),
                    false => Err(Error::Refused(format!("there is no {location} on this node"))),
                }
            }
        }
    }

    /// Creates an empty Docker volume for a new copy: under the plain name if that is free, else with a suffix.
    pub async fn create_volume(self, volume: &VolumeName) -> Result<Location, Error> {
        let plain_name = docker_volume_name(&volume.project, &volume.volume);
        for number in 1..=COPY_NAMES_MAX {
            let name = if number == 1 { plain_name.clone() } else { format!("{plain_name}.copy{number}") };
            if self.inspect_volume(&name).await?.is_some() {
                continue;
            }

            let labels = HashMap::from([
                (LABEL_CLUSTER.to_owned(), self.docker.config().cluster.clone()),
                (LABEL_COPY.to_owned(), volume.to_string()),
            ]);
            let request = VolumeCreateRequest { name: Some(name.clone()), labels: Some(labels), ..Default::default() };
            let created =
                self.docker.client()?.create_volume(request).await.map_err(|error| self.docker.cause(error))?;
            // If the name was taken since the inspection, the engine returns that volume without adding the labels.
            if created.labels.contains_key(LABEL_COPY) {
                return Ok(Location::Docker(name));
            }
        }
        Err(Error::Refused(format!("this node has too many copies of {volume}; delete some with `orca volume rm`")))
    }

    pub(super) async fn inspect_volume(self, name: &str) -> Result<Option<Volume>, Cause> {
        match self.docker.client()?.inspect_volume(name).await {
            Ok(volume) => Ok(Some(volume)),
            Err(error) if error::status(&error) == Some(404) => Ok(None),
            Err(error) => Err(self.docker.cause(error)),
        }
    }

    /// Whether the volume belongs to this cluster. Anonymous volumes have no labels, and their names are random.
    pub(super) fn owns(self, volume: &Volume) -> bool {
        match volume.labels.get(LABEL_CLUSTER) {
            Some(cluster) => *cluster == self.docker.config().cluster,
            None => is_anonymous(&volume.name),
        }
    }

    /// Where the files of all of this cluster's volumes are on this machine.
    pub async fn volume_directories(self) -> Result<Vec<PathBuf>, Error> {
        let labelled = self.list_volumes("label", format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)).await?;
        Ok(labelled.into_iter().map(|volume| PathBuf::from(volume.mountpoint)).collect())
    }

    /// The volumes that the cluster [owns](Storage::owns). No others are requested, because Docker 20 examines the
    /// directory of each volume that it lists, which blocks while the server of a mounted NFS volume is down.
    pub(crate) async fn owned_volumes(self) -> Result<Vec<Volume>, Cause> {
        let mut volumes =
            self.list_volumes("label", format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)).await?;
        volumes.extend(self.list_volumes("name", "^[0-9a-f]{64}$".to_owned()).await?);
        volumes.retain(|volume| self.owns(volume));
        Ok(volumes)
    }

    async fn list_volumes(self, filter: &str, value: String) -> Result<Vec<Volume>, Cause> {
        let filters = HashMap::from([(filter, vec![value])]);
        let options = ListVolumesOptionsBuilder::default().filters(&filters).build();
        let listed =
            self.docker.client()?.list_volumes(Some(options)).await.map_err(|error| self.docker.cause(error))?;
        Ok(listed.volumes.unwrap_or_default())
    }

    /// Fails if a container has the volume, running or not.
    pub async fn check_volume_free(self, volume: &VolumeName) -> Result<(), Error> {
        match self.volume_user(&docker_volume_name(&volume.project, &volume.volume)).await? {
            Some(replica) => Err(Error::Refused(format!("the container of {replica} still mounts {volume}"))),
            None => Ok(()),
        }
    }

    /// The name of the Docker volume in which the cluster state locates a mount's data. Its existence is checked here,
    /// because the engine would replace a missing volume with an empty one.
    pub(crate) async fn recorded_volume(
        self,
        desired: &DesiredReplica,
        recorded: &scan::Mount,
    ) -> Result<String, Cause> {
        let missing = || Cause::VolumeMissing { location: recorded.location.clone() };
        match &recorded.location {
            Location::Docker(name) if recorded.create => self.ensure_volume(desired, name.clone()).await,
            Location::Docker(name) => {
                let owned = self.inspect_volume(name).await?.filter(|volume| self.owns(volume));
                owned.map(|volume| volume.name).ok_or_else(missing)
            }
            Location::Host(_) => Err(missing()),
        }
    }

    /// Ensures that a named volume exists and belongs to Orca.
    pub(crate) async fn ensure_volume(self, desired: &DesiredReplica, name: String) -> Result<String, Cause> {
        let request = VolumeCreateRequest {
            name: Some(name.clone()),
            labels: Some(HashMap::from([
                (LABEL_CLUSTER.to_owned(), self.docker.config().cluster.clone()),
                (LABEL_SERVICE.to_owned(), desired.service.to_string()),
            ])),
            ..Default::default()
        };

        // An existing volume is returned unchanged.
        let volume = self.docker.client()?.create_volume(request).await.map_err(|error| self.docker.cause(error))?;
        match volume.labels.get(LABEL_CLUSTER) {
            Some(owner) if *owner == self.docker.config().cluster => Ok(name),
            _ => Err(Cause::Refused {
                reason: format!(
                    "the Docker volume {name} does not belong to this cluster; rename or remove it: docker volume rm \
                     {name}"
                ),
            }),
        }
    }

    /// Deletes a volume with its data. It succeeds without effect if the volume is missing or belongs to someone else.
    pub(crate) async fn erase_volume(self, name: &str) -> Result<(), Cause> {
        let client = self.docker.client()?;
        match client.inspect_volume(name).await {
            Ok(volume) if self.owns(&volume) => {}
            // Never erase a volume that Orca does not own.
            Ok(_) => return Ok(()),
            Err(error) if error::status(&error) == Some(404) => return Ok(()),
            Err(error) => return Err(self.docker.cause(error)),
        }

        match client.remove_volume(name, None::<RemoveVolumeOptions>).await {
            Ok(()) => Ok(()),
            Err(error) if error::status(&error) == Some(404) => Ok(()),
            Err(error) if error::status(&error) == Some(409) => match self.volume_user(name).await? {
                Some(by) => Err(Cause::VolumeBusy { volume: name.to_owned(), by }),
                None => Err(self.docker.cause(error)),
            },
            Err(error) => Err(self.docker.cause(error)),
        }
    }

    /// The replica whose container has this volume.
    pub(crate) async fn volume_user(self, name: &str) -> Result<Option<ReplicaId>, Cause> {
        let filters = HashMap::from([("volume", vec![name])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let users =
            self.docker.client()?.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))?;
        Ok(users.into_iter().find_map(|user| user.labels?.get(LABEL_REPLICA)?.parse().ok()))
    }
}
