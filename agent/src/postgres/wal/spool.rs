//! Configures a PostgreSQL container to copy its write-ahead log (WAL) to a *spool*: a directory on the node from which
//! Orca uploads the segments.
//!
//! Each volume has a directory with the archive script, its settings and the spool. It outlives containers, and the
//! script needs no running Orca. Any user can write to the spool, because Orca does not know as which user the server
//! runs. Other users of the node still cannot reach it, because the parent of these directories has mode 0700.

use std::collections::HashMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bollard::models::Mount;
use bollard::query_parameters::ListContainersOptionsBuilder;
use orca_backup::wal::{ARCHIVE_SCRIPT, script_settings};
use orca_model::backup::spec::is_postgres_command;
use orca_model::desired::Container;
use orca_model::id::VolumeId;
use orca_model::postgres::wal::WalArchiving;
use orca_model::report::replica::Cause;

use crate::docker::LABEL_CLUSTER;
use crate::docker::spec::{SPOOL_IN_CONTAINER, bind_mount};
use crate::in_span;
use crate::volume::Storage;

const DIRECTORY_IN_CONTAINER: &str = "/run/orca-wal";
/// The settings that are passed to the server:
///
/// - With `archive_mode=always`, a standby archives the segments that its primary had not uploaded.
/// - `archive_timeout` completes a segment after 60 s, which leaves 30 s for the upload before a commit is 90 s old.
/// - `archive_command` succeeds if the script is missing. A container can outlive Orca and its script, and the server
///   would keep every segment for which the command fails.
const SERVER_SETTINGS: [&str; 3] = [
    "archive_mode=always",
    "archive_timeout=60",
    "archive_command=test ! -e /run/orca-wal/archive.sh || sh /run/orca-wal/archive.sh %p %f",
];

/// The directory of one volume on the node.
#[derive(Debug, Clone)]
pub struct SpoolDirectory {
    pub volume: VolumeId,
    path: PathBuf,
}

impl SpoolDirectory {
    pub fn spool(&self) -> PathBuf {
        self.path.join("spool")
    }

    /// The time since the settings were last written. They are written again for each new container.
    pub fn age(&self) -> Option<std::time::Duration> {
        fs::metadata(self.path.join("settings")).and_then(|metadata| metadata.modified()).ok()?.elapsed().ok()
    }

    /// Applies the settings to the next segment of a running server.
    pub fn update_settings(&self, archiving: &WalArchiving) -> io::Result<()> {
        let is_current =
            fs::read_to_string(self.path.join("settings")).is_ok_and(|text| text == script_settings(archiving));
        if is_current { Ok(()) } else { self.write_settings(archiving) }
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.path)
    }

    fn create(&self, archiving: &WalArchiving) -> io::Result<()> {
        let parent = self.path.parent().unwrap_or(&self.path);
        for (directory, mode) in [(parent, 0o700), (self.path.as_path(), 0o755), (self.spool().as_path(), 0o777)] {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, Permissions::from_mode(mode))?;
            orca_files::sync_parent(directory)?;
        }

        self.write_public("archive.sh", ARCHIVE_SCRIPT)?;
        self.write_settings(archiving)
    }

    fn write_settings(&self, archiving: &WalArchiving) -> io::Result<()> {
        self.write_public("settings", &script_settings(archiving))
    }

    /// The umask of this process must not hide the file from the server.
    fn write_public(&self, name: &str, text: &str) -> io::Result<()> {
        orca_files::replace_with(&self.path.join(name), orca_files::PUBLIC, |file| {
            file.set_permissions(Permissions::from_mode(orca_files::PUBLIC))?;
            io::Write::write_all(file, text.as_bytes())
        })
    }
}

impl Storage<'_> {
    /// Sets the parent of the spool directories. Only the first call has an effect.
    pub(crate) fn set_wal_directory(self, directory: &Path) {
        self.docker
            .features()
            .postgres
            .wal_directory
            .get_or_init(|| std::path::absolute(directory).unwrap_or_else(|_| directory.into()));
    }

    pub fn spool_directory(self, volume: VolumeId) -> Option<SpoolDirectory> {
        Some(SpoolDirectory {
            volume,
            path: self.docker.features().postgres.wal_directory.get()?.join(volume.0.to_string()),
        })
    }

    /// The directories that exist.
    pub fn spool_directories(self) -> Vec<SpoolDirectory> {
        let entries = self.docker.features().postgres.wal_directory.get().and_then(|parent| fs::read_dir(parent).ok());
        let volumes = entries.into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        volumes.filter_map(|volume| self.spool_directory(VolumeId(volume))).collect()
    }

    /// Whether any container has the spool, running or not.
    pub async fn is_spool_mounted(self, directory: &SpoolDirectory) -> Result<bool, Cause> {
        let filters = HashMap::from([("label", vec![format!("{LABEL_CLUSTER}={}", self.docker.config().cluster)])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let containers =
            self.docker.client()?.list_containers(Some(options)).await.map_err(|error| self.docker.cause(error))?;

        let suffix = format!("/{}/spool", directory.volume.0);
        let mut mounts = containers.iter().flat_map(|container| container.mounts.iter().flatten());
        Ok(mounts.any(|mount| mount.source.as_ref().is_some_and(|source| source.ends_with(&suffix))))
    }

    /// Creates the directory of a container that archives its WAL, and returns its mounts.
    pub(crate) async fn wal_mounts(self, container: &Container) -> Result<Vec<Mount>, Cause> {
        let Some(archiving) = container.wal.as_deref().copied() else { return Ok(Vec::new()) };
        let directory =
            self.spool_directory(archiving.source.volume).ok_or_else(|| spool_error("it has no location"))?;

        let mounts = vec![
            bind_mount(&directory.path, DIRECTORY_IN_CONTAINER, true),
            bind_mount(&directory.spool(), SPOOL_IN_CONTAINER, false),
        ];
        let created = in_span::spawn_blocking(move || directory.create(&archiving)).await.map_err(spool_error)?;
        created.map_err(spool_error)?;
        Ok(mounts)
    }

    /// The arguments that enable archiving, which are appended to the service's `command`. Docker ignores the image's
    /// command as soon as a container has arguments, so they start with that command if the service relies on it.
    pub(crate) async fn wal_arguments(self, container: &Container, image: &str) -> Result<Vec<String>, Cause> {
        if container.wal.is_none() {
            return Ok(Vec::new());
        }

        let uses_image_command = container.command.is_empty() && container.options.entrypoint.is_none();
        let mut arguments = if uses_image_command { self.postgres_command(image).await? } else { Vec::new() };
        arguments.extend(SERVER_SETTINGS.iter().flat_map(|setting| ["-c".to_owned(), (*setting).to_owned()]));
        Ok(arguments)
    }

    /// The image's command, without its entry point.
    async fn postgres_command(self, image: &str) -> Result<Vec<String>, Cause> {
        let command_line = self.docker.images().command_line(image, &[]).await?.unwrap_or_default();
        if !is_postgres_command(&command_line) {
            let reason = format!(
                "`archive_wal` needs a PostgreSQL server, but the image runs `{}`; set `command = [\"postgres\"]`, or \
                 remove `archive_wal`",
                command_line.join(" ")
            );
            return Err(Cause::Refused { reason });
        }

        // `command_line` is the entry point followed by the command. With a command of one word in its place, all
        // other words are the entry point.
        let with_one_argument =
            self.docker.images().command_line(image, &["postgres".to_owned()]).await?.unwrap_or_default();
        let entry_point_length = with_one_argument.len().saturating_sub(1);
        Ok(command_line.into_iter().skip(entry_point_length).collect())
    }
}

fn spool_error(error: impl std::fmt::Display) -> Cause {
    Cause::Refused { reason: format!("the spool for WAL cannot be created in Orca's data directory: {error}") }
}
