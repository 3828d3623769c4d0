//! Finds where the engine stores the data of this cluster, and reads the sizes that only the engine knows. It avoids
//! `/system/df`, for which Docker 20.10 visits every file of every volume at full speed.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::report::disk::Subject;
use orca_model::report::replica::Cause;
use orca_model::volume::Location;

use crate::docker::{Docker, LABEL_SERVICE};
use crate::volume::docker_volume::is_anonymous;

/// The engine visits each file that a container has written.
const LAYER_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Something that can be measured.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Directory(PathBuf),
    /// The writable layer of the container with this ID.
    Layer(String),
    Images,
}

impl Docker {
    /// The directories with the engine's images and volumes. Empty if it has never responded.
    pub async fn data_directories(&self) -> Vec<PathBuf> {
        let mut directories = self.images().image_directories().await;
        directories.extend(directories.first().map(|root| root.join("volumes")));
        directories
    }

    /// What to measure for these copies of volumes, for the cluster's containers, and for the images.
    pub async fn usage_sources(&self, copies: &SortedSet<Location>) -> Result<Vec<(Subject, Source)>, Cause> {
        let volumes = self.storage().owned_volumes().await?.into_iter();
        let mut unrecorded: HashMap<String, String> = volumes.map(|volume| (volume.name, volume.mountpoint)).collect();

        let mut sources = vec![(Subject::Images, Source::Images)];
        for location in copies {
            let directory = match location {
                Location::Docker(name) => unrecorded.remove(name),
                Location::Host(path) => Some(path.clone()),
            };
            sources.extend(directory.map(|path| (Subject::Copy(location.clone()), Source::Directory(path.into()))));
        }

        let root = self.images().image_directories().await.into_iter().next();
        for container in self.list(&[]).await? {
            let service =
                container.labels.as_ref().and_then(|labels| labels.get(LABEL_SERVICE)?.parse::<ServiceName>().ok());
            let (Some(service), Some(id)) = (service, container.id) else { continue };

            let logs = root.as_ref().map(|root| Source::Directory(root.join("containers").join(&id)));
            sources.extend(logs.map(|source| (Subject::ContainerLogs(service.clone()), source)));

            let mounted =
                container.mounts.into_iter().flatten().filter(|mount| mount.driver.as_deref() == Some("local"));
            let anonymous = mounted.filter_map(|mount| mount.name).filter(|name| is_anonymous(name));
            let directories =
                anonymous.filter_map(|name| unrecorded.remove(&name)).map(|path| Source::Directory(path.into()));
            let written = [Source::Layer(id)].into_iter().chain(directories);
            sources.extend(written.map(|source| (Subject::Containers(service.clone()), source)));
        }
        Ok(sources)
    }

    /// The size of a container's writable layer. `None` if the container no longer exists.
    pub async fn layer_bytes(&self, container: &str) -> Option<u64> {
        let inspected = self.api().get_json(&format!("/containers/{container}/json?size=true"), LAYER_TIMEOUT).await;
        inspected.ok()?["SizeRw"].as_u64()
    }
}
