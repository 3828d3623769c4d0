//! Finds the directories of Docker volumes, and the containers that use them.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bollard::query_parameters::{ListContainersOptions, ListContainersOptionsBuilder, ListVolumesOptionsBuilder};
use orca_model::collections::SortedSet;
use orca_model::volume::Location;

use super::{DockerApi, Error};

impl DockerApi {
    /// The directory of a volume on this machine.
    pub async fn source_directory(&self, location: &Location) -> Result<PathBuf, Error> {
        let volume = self.client()?.inspect_volume(docker_name(location)?).await.map_err(|error| self.cause(error))?;
        // The directory of such a volume is empty unless a container has it mounted.
        if volume.driver != "local" || volume.options.contains_key("device") {
            return Err(Error::Refused(format!(
                "the {location} is stored by a volume driver, not on this node's disk"
            )));
        }
        Ok(PathBuf::from(volume.mountpoint))
    }

    /// Fails if any container runs with the volume, also one that Orca did not create.
    pub async fn check_unmounted(&self, location: &Location) -> Result<(), Error> {
        let filters = HashMap::from([("volume", vec![docker_name(location)?])]);
        let options = ListContainersOptionsBuilder::default().filters(&filters).build();
        let running = self.client()?.list_containers(Some(options)).await.map_err(|error| self.cause(error))?;

        let Some(user) = running.into_iter().next() else { return Ok(()) };
        let name = user.names.into_iter().flatten().next().or(user.id).unwrap_or_default();
        Err(Error::Refused(format!("the container {} still uses the {location}", name.trim_start_matches('/'))))
    }

    /// The names that are Docker volumes of this engine.
    pub async fn existing_volumes(&self, names: &SortedSet<String>) -> Result<SortedSet<String>, Error> {
        // Docker 20 blocks while it lists a mounted NFS volume whose server is down. The filter also matches longer names.
        let filters = HashMap::from([("name", names.iter().map(String::as_str).collect::<Vec<_>>())]);
        let options = ListVolumesOptionsBuilder::default().filters(&filters).build();
        let listed = self.client()?.list_volumes(Some(options)).await.map_err(|error| self.cause(error))?;
        Ok(listed.volumes.into_iter().flatten().map(|volume| volume.name).filter(|name| names.contains(name)).collect())
    }

    /// The directory from which a new volume gets its initial content: `subpath` in a Docker volume that no running
    /// container uses. `None` if that path does not exist.
    pub async fn initial_content_directory(&self, name: &str, subpath: &str) -> Result<Option<PathBuf>, Error> {
        let location = Location::Docker(name.to_owned());
        if cfg!(target_os = "macos") {
            return Err(Error::Refused(format!(
                "the {location} is inside Docker's virtual machine; copy its files to a directory with `docker cp`, and \
                 mount that directory in the Compose file"
            )));
        }

        self.check_unmounted(&location).await?;
        let root = self.source_directory(&location).await?;

        let read_error = |error: io::Error| Error::Refused(format!("cannot read {}: {error}", root.display()));
        let real_root = fs::canonicalize(&root).map_err(read_error)?;
        match fs::canonicalize(real_root.join(subpath)) {
            Ok(part) if part.starts_with(&real_root) => Ok(Some(part)),
            Ok(_) => Err(Error::Refused(format!("{subpath} is outside the {location}"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(read_error(error)),
        }
    }

    /// The name of a running container that can write to this directory, or to one below it.
    pub async fn find_writing_container(&self, directory: &Path) -> Result<Option<String>, Error> {
        let running =
            self.client()?.list_containers(None::<ListContainersOptions>).await.map_err(|error| self.cause(error))?;

        let writer = running.into_iter().find(|container| {
            let mut mounts = container.mounts.iter().flatten();
            mounts.any(|mount| {
                mount.rw != Some(false) && mount.source.as_ref().is_some_and(|source| is_within(source, directory))
            })
        });
        let name =
            writer.map(|container| container.names.into_iter().flatten().next().or(container.id).unwrap_or_default());
        Ok(name.map(|name| name.trim_start_matches('/').to_owned()))
    }
}

/// The name of a Docker volume. Fails for a directory of the host.
pub fn docker_name(location: &Location) -> Result<&str, Error> {
    match location {
        Location::Docker(name) => Ok(name),
        Location::Host(_) => Err(Error::Refused(format!("the {location} cannot be moved"))),
    }
}

fn is_within(path: &str, directory: &Path) -> bool {
    // Docker Desktop may report the path at which its virtual machine sees a directory of the Mac.
    let path = path.strip_prefix("/host_mnt").filter(|_| cfg!(target_os = "macos")).unwrap_or(path);
    fs::canonicalize(path).is_ok_and(|real| real.starts_with(directory))
}
