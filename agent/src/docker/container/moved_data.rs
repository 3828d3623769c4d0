//! Finds [data that a new image would miss](orca_model::volume::moved_data). A node creates no container in that case,
//! which is before the old replica stops.

use std::fs;
use std::path::{Path, PathBuf};

use orca_model::desired::{Container, DesiredReplica};
use orca_model::report::replica::Cause;
use orca_model::spec::image::ImageDataPaths;
use orca_model::volume::moved_data::{MovedData, PreviousImage};
use orca_model::volume::postgres_version::PostgresServer;

use super::Containers;
use crate::docker::image::data_paths;
use crate::docker::spec::container_spec;
use crate::in_span;

impl Containers<'_> {
    /// `server` is the PostgreSQL server that the replica runs with this local image.
    pub(super) async fn find_moved_data(
        self,
        desired: &DesiredReplica,
        image: &str,
        server: Option<&PostgresServer>,
    ) -> Result<Option<MovedData>, Cause> {
        let container = container_spec(desired)?;
        let Some(previous) = &container.previous_image else { return Ok(None) };
        let old = Box::pin(self.previous_data_paths(container, previous)).await?;

        if let Some(server) = server.filter(|server| server.data_path.is_some()) {
            let old_path = match &previous.pgdata {
                Some(template) => template.resolve(|_| None).ok(),
                None => old.and_then(|old| old.pgdata),
            };
            let directories = self.data_directories(container).await;
            return Ok(old_path.and_then(|old_path| server.find_moved_data(&old_path, &directories)));
        }

        let (Some(old), Some(new)) = (old, self.image_data_paths(image).await?) else { return Ok(None) };
        let mounts = self.writable_mounts(container).await;
        for moved in MovedData::candidates(&old.volumes, &new.volumes, container) {
            let innermost = mounts.iter().filter(|mount| Path::new(&moved.from).starts_with(&mount.path));
            let Some(mount) = innermost.max_by_key(|mount| mount.path.len()) else { continue };
            let Ok(relative) = Path::new(&moved.from).strip_prefix(&mount.path) else { continue };
            if has_files(mount.root.join(relative)).await {
                return Ok(Some(moved));
            }
        }
        Ok(None)
    }

    /// `None` if the node no longer has the image.
    async fn previous_data_paths(
        self,
        container: &Container,
        previous: &PreviousImage,
    ) -> Result<Option<ImageDataPaths>, Cause> {
        let PreviousImage { image, digest, content, pgdata: _ } = previous.clone();
        // Only the paths are read, so the project's access to the image does not matter.
        let old = Container { image, digest, content, image_user: None, ..container.clone() };
        match self.docker.images().local_id(&old).await? {
            Some(id) => self.image_data_paths(&id).await,
            None => Ok(None),
        }
    }

    async fn image_data_paths(self, image: &str) -> Result<Option<ImageDataPaths>, Cause> {
        Ok(self.docker.api().inspect_image(image).await?.as_ref().and_then(data_paths))
    }
}

async fn has_files(directory: PathBuf) -> bool {
    let has_entry = move || fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some());
    in_span::spawn_blocking(has_entry).await.unwrap_or(false)
}
