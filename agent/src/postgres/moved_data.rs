//! Finds [data that a new image would miss](orca_model::image::moved_data). A node creates no container in that case,
//! which is before the old replica stops.

use std::fs;
use std::path::Path;

use orca_model::desired::{Container, DesiredReplica};
use orca_model::image::ImageDataPaths;
use orca_model::image::moved_data::{MovedData, PreviousImage};
use orca_model::postgres::version::{PGDATA, PostgresServer};
use orca_model::report::replica::Cause;
use orca_model::template::Template;

use super::version::WritableMount;
use crate::docker::Containers;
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

        let old_pgdata = pgdata(previous.pgdata.as_ref(), old.as_ref());
        if let Some(server) = server.filter(|server| server.data_path.is_some()) {
            let directories = self.data_directories(container).await;
            return Ok(old_pgdata.and_then(|old_path| server.find_moved_data(&old_path, &directories)));
        }

        let new = self.docker.images().data_paths(image).await?;
        let mounts = self.writable_mounts(container).await;
        // An image that is not recognized as PostgreSQL, such as one with its own start script, may use `PGDATA` too.
        if let (Some(from), Some(to)) = (old_pgdata, pgdata(desired.env.get(PGDATA), new.as_ref()))
            && has_files(&mounts, &from).await
            && !has_files(&mounts, &to).await
        {
            return Ok(Some(MovedData { from, to, is_pgdata: true }));
        }

        let (Some(old), Some(new)) = (old, new) else { return Ok(None) };
        for moved in MovedData::candidates(&old.volumes, &new.volumes, |path| container.declares_path(path)) {
            if has_files(&mounts, &moved.from).await {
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
            Some(id) => self.docker.images().data_paths(&id).await,
            None => Ok(None),
        }
    }
}

/// The service's own value, or else that of its image.
fn pgdata(configured: Option<&Template>, image: Option<&ImageDataPaths>) -> Option<String> {
    match configured {
        Some(template) => template.resolve(|_| None).ok(),
        None => image?.pgdata.clone(),
    }
}

/// Whether a mount has files at this path of the container.
async fn has_files(mounts: &[WritableMount], path: &str) -> bool {
    let containing = mounts.iter().filter_map(|mount| Some((mount, Path::new(path).strip_prefix(&mount.path).ok()?)));
    let Some((mount, relative)) = containing.max_by_key(|(mount, _)| mount.path.len()) else { return false };
    let directory = mount.root.join(relative);
    let has_entry = move || fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some());
    in_span::spawn_blocking(has_entry).await.unwrap_or(false)
}
