//! Which mounts of a service have data, and what its specification asks to be done with that data.

use std::path::Path;

use super::{Service, Volume, VolumeSource};
use crate::id::Label;
use crate::volume::host_directory::{HostMount, is_system_path};

/// The official images of PostgreSQL have their data directory below this one.
const POSTGRES_HOME: &str = "/var/lib/postgresql";

impl Volume {
    /// Named volumes are backed up by default, and host directories on request.
    pub fn is_backed_up(&self) -> bool {
        self.backup.unwrap_or(matches!(self.source, VolumeSource::Named(_)))
    }
}

impl Service {
    /// Whether `[service.backup]` excludes all volumes and images of the service.
    pub fn has_backups_disabled(&self) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.is_disabled)
    }

    /// The command that runs in a replica before a backup.
    pub fn pre_backup_command(&self) -> Option<&[String]> {
        self.backup.as_ref().map(|backup| backup.pre_backup_command.as_slice()).filter(|command| !command.is_empty())
    }

    /// The named volume with the data directory, if the service has `archive_wal`.
    pub fn wal_volume(&self) -> Option<&Label> {
        let archives_wal = self.backup.as_ref().is_some_and(|backup| backup.archives_wal);
        if archives_wal { self.data_volume_name() } else { None }
    }

    /// The named volume with the data directory, if the service has `standby`. It mounts no other named volume.
    pub fn standby_volume(&self) -> Option<&Label> {
        if self.standby { self.data_volume_name() } else { None }
    }

    fn data_volume_name(&self) -> Option<&Label> {
        match &self.data_directory_volume()?.source {
            VolumeSource::Named(name) => Some(name),
            VolumeSource::Host(_) | VolumeSource::Nfs(_) => None,
        }
    }

    /// The named volume that has PostgreSQL's data directory. If the service sets `PGDATA`, it is the volume that
    /// contains that path. Otherwise the image's own `PGDATA` applies, which is unknown here. The result is then the
    /// only writable volume, or else the one at a path that the official images use.
    pub fn data_directory_volume(&self) -> Option<&Volume> {
        let writable = Vec::from_iter(self.volumes.iter().filter(|volume| !volume.read_only));
        let pgdata = self.env.get("PGDATA").map(ToString::to_string);

        // Of nested mounts, the innermost one has the data, and it has the longest path.
        let volume = match (pgdata, writable.as_slice()) {
            (Some(pgdata), _) => {
                let containing = writable.iter().filter(|volume| Path::new(&pgdata).starts_with(&volume.path));
                *containing.max_by_key(|volume| volume.path.len())?
            }
            (None, [only]) => *only,
            (None, _) => {
                let official = writable.iter().filter(|volume| is_official_data_path(&volume.path));
                *official.max_by_key(|volume| volume.path.len())?
            }
        };
        matches!(volume.source, VolumeSource::Named(_)).then_some(volume)
    }
}

/// Whether a volume at this path contains the data directory of an official image. Below [`POSTGRES_HOME`], that
/// directory is `data` up to PostgreSQL 17, and `VERSION/docker` from PostgreSQL 18.
fn is_official_data_path(path: &str) -> bool {
    let Ok(relative) = Path::new(path).strip_prefix(POSTGRES_HOME) else { return false };
    let relative = relative.to_string_lossy();

    // This accepts both `18` and `18/docker`.
    let is_versioned = relative.trim_end_matches("/docker").parse::<u32>().is_ok();
    relative.is_empty() || relative == "data" || is_versioned
}

impl Service {
    /// The mounts that decide where it runs. A path in `shared_paths` or `ephemeral_paths` does not, and neither does
    /// any path of a service with a `placement.node`.
    pub fn placing_host_mounts(&self) -> impl Iterator<Item = HostMount<'_>> {
        self.host_mounts().filter(|_| self.placement.node.is_none())
    }

    /// The mounts of host paths whose content may differ between nodes in a way that matters to the service.
    pub fn host_mounts(&self) -> impl Iterator<Item = HostMount<'_>> {
        self.volumes.iter().filter(|volume| !self.declares_path(&volume.path)).filter_map(|volume| {
            let VolumeSource::Host(path) = &volume.source else { return None };
            let is_data = !volume.read_only;
            (!is_system_path(path) && !path.ends_with(".sock")).then_some(HostMount { path, is_data })
        })
    }

    /// Whether one of the two services keeps data in a directory that the other mounts.
    pub fn shares_host_data_with(&self, other: &Service) -> bool {
        self.host_mounts()
            .any(|own| other.host_mounts().any(|theirs| (own.is_data || theirs.is_data) && own.overlaps(theirs.path)))
    }
}
