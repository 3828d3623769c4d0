//! Reads the [major versions](orca_model::postgres::version) of a PostgreSQL image and of the data that a replica
//! would mount. A node creates no container whose image cannot open its data. That happens before the old replica stops,
//! and also covers the changes that the leader cannot check, such as a tag that now names another version.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use orca_backup::open_server_file;
use orca_model::backup::spec::is_postgres_command;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::postgres::version::{
    DataDirectory, PGDATA, PostgresServer, VersionCheck, VersionConflict, major_version,
};
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;
use orca_model::volume::Location;

use crate::directories::list_directories;
use crate::docker::Containers;
use crate::docker::spec::container_spec;
use crate::in_span;

/// The images of the pgautoupgrade project set this variable.
const SELF_UPGRADE_VARIABLE: &str = "PGTARGET=";
/// Prints the version of each server in an image.
const LIST_SERVERS: &str = r#"find / -xdev -type f -name postgres 2>/dev/null | while read -r server; do
    "$server" --version 2>/dev/null
done; true"#;
/// The file `PG_VERSION` has one short line.
const VERSION_FILE_BYTES_MAX: u64 = 16;

pub(super) struct WritableMount {
    /// Its path in the container.
    pub path: String,
    pub location: Location,
    /// Its directory on the host.
    pub root: PathBuf,
}

impl Containers<'_> {
    /// Checks a replica that the leader is about to deploy. It pulls no image.
    pub async fn check_postgres_version(self, desired: &DesiredReplica) -> Result<VersionCheck, Cause> {
        let container = container_spec(desired)?;
        if let Some(image) = self.docker.images().local_id(container).await? {
            let server = self.postgres_server(desired, &image).await?;
            return self.check_image(desired, &image, server.as_ref()).await;
        }

        let directories = self.data_directories(container).await;
        if directories.is_empty() {
            return Ok(VersionCheck::NoConflict);
        }

        // The name shows at most the major version, and not the libraries.
        let server = PostgresServer::of_official_image(&container.image);
        let conflict = server.and_then(|server| configured_server(server, desired)?.find_conflict(&directories));
        Ok(conflict.map_or(VersionCheck::ImageUnknown, VersionCheck::Conflict))
    }

    /// Checks that a local image finds the replica's data, and can use it.
    pub(crate) async fn check_image(
        self,
        desired: &DesiredReplica,
        image: &str,
        server: Option<&PostgresServer>,
    ) -> Result<VersionCheck, Cause> {
        if let Some(server) = server
            && let Some(conflict) = Box::pin(self.find_version_conflict(desired, image, server)).await?
        {
            return Ok(VersionCheck::Conflict(conflict));
        }

        let moved = Box::pin(self.find_moved_data(desired, image, server)).await?;
        Ok(moved.map_or(VersionCheck::NoConflict, VersionCheck::MovedData))
    }

    /// The server that a replica runs with this local image, if it runs one.
    pub(crate) async fn postgres_server(
        self,
        desired: &DesiredReplica,
        image: &str,
    ) -> Result<Option<PostgresServer>, Cause> {
        let server = PostgresServer::of_variables(&self.image_variables(image).await?);
        Ok(server.and_then(|server| configured_server(server, desired)))
    }

    /// There is no conflict if the image upgrades the data itself.
    pub(super) async fn find_version_conflict(
        self,
        desired: &DesiredReplica,
        image: &str,
        server: &PostgresServer,
    ) -> Result<Option<VersionConflict>, Cause> {
        let directories = self.data_directories(container_spec(desired)?).await;
        let Some(conflict) = server.find_conflict(&directories) else {
            let Some(directory) = server.own_directory(&directories) else { return Ok(None) };
            let library = Box::pin(self.find_library_change(desired, image, directory)).await?;
            return Ok(library.map(|library| VersionConflict {
                data_version: directory.version,
                image_version: server.version,
                location: directory.location.clone(),
                unmounted_data_path: None,
                library: Some(library),
            }));
        };
        if !conflict.is_upgrade() {
            return Ok(Some(conflict));
        }

        if self.image_variables(image).await?.iter().any(|variable| variable.starts_with(SELF_UPGRADE_VARIABLE)) {
            return Ok(None);
        }
        // Every method of upgrading needs the old server. Its version is printed as `postgres (PostgreSQL) 15.8`.
        let servers =
            Box::pin(self.run_script_in_image(&desired.service, image, LIST_SERVERS)).await.unwrap_or_default();
        let mut versions = servers.iter().filter_map(|line| major_version(line.split_once("(PostgreSQL) ")?.1));
        Ok((!versions.any(|version| version == conflict.data_version)).then_some(conflict))
    }

    pub(super) async fn image_variables(self, image: &str) -> Result<Vec<String>, Cause> {
        let inspected = self.docker.api().inspect_image(image).await?;
        Ok(inspected.and_then(|inspected| inspected.config?.env).unwrap_or_default())
    }

    /// The writable volumes of a container that exist.
    pub(super) async fn writable_mounts(self, container: &Container) -> Vec<WritableMount> {
        let mut locations = Vec::from_iter(container.mounts.iter().map(|(path, mount)| (path, mount.location.clone())));
        for volume in container.volumes.iter().filter(|volume| !container.mounts.contains_key(&volume.path)) {
            if let VolumeSource::Host(host) = &volume.source {
                locations.push((&volume.path, Location::Host(host.clone())));
            }
        }

        let mut mounts = Vec::new();
        for (mount_path, location) in locations {
            let declared = container.volumes.iter().find(|volume| volume.path == *mount_path);
            if declared.is_some_and(|volume| volume.read_only) {
                continue;
            }
            let Ok(mut root) = self.docker.storage().directory_of(&location).await else { continue };
            root.extend(declared.and_then(|volume| volume.subpath.as_ref()));
            mounts.push(WritableMount { path: mount_path.clone(), location, root });
        }
        mounts
    }

    /// The data directories in the writable volumes of a container.
    pub(super) async fn data_directories(self, container: &Container) -> Vec<DataDirectory> {
        let mut directories = Vec::new();
        for WritableMount { path: mount_path, location, root } in self.writable_mounts(container).await {
            for (directory, version) in in_span::spawn_blocking(move || find_databases(&root)).await.unwrap_or_default()
            {
                directories.push(DataDirectory {
                    path: Path::new(&mount_path).join(directory).to_string_lossy().into_owned(),
                    mount_path: mount_path.clone(),
                    location: location.clone(),
                    version,
                });
            }
        }
        directories
    }
}

/// Applies the service's settings to the server of its image. Returns `None` if its command runs another program, such
/// as `pg_dump`.
fn configured_server(mut server: PostgresServer, desired: &DesiredReplica) -> Option<PostgresServer> {
    let container = container_spec(desired).ok()?;
    let words = Vec::from_iter(container.options.entrypoint.iter().flatten().chain(&container.command).cloned());
    if !words.is_empty() && !is_postgres_command(&words) {
        return None;
    }

    if let Some(template) = desired.env.get(PGDATA) {
        server.data_path = template.resolve(|_| None).ok();
        server.is_data_path_configured = true;
    }
    Some(server)
}

/// Each data directory relative to `root`, and its version. Every database in one also has a file `PG_VERSION`.
fn find_databases(root: &Path) -> Vec<(PathBuf, u32)> {
    let mut databases = Vec::new();
    for directory in list_directories(root).into_iter().filter(|directory| directory.join("global").is_dir()) {
        let mut text = String::new();
        let read = open_server_file(&directory.join("PG_VERSION"))
            .and_then(|file| file.take(VERSION_FILE_BYTES_MAX).read_to_string(&mut text));
        if let (Ok(_), Some(version), Ok(relative)) = (read, major_version(&text), directory.strip_prefix(root)) {
            databases.push((relative.to_owned(), version));
        }
    }
    databases
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_databases_within_a_data_directory_are_not_data_directories() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["18/docker/global", "18/docker/base/5"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        for directory in ["18/docker", "18/docker/base/5"] {
            fs::write(root.path().join(directory).join("PG_VERSION"), "18\n").unwrap();
        }

        assert_eq!(find_databases(root.path()), [(PathBuf::from("18/docker"), 18)]);
    }
}
