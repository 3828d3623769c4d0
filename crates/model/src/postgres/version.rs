//! Compares the major version of a PostgreSQL image with that of the data in a service's volumes.
//!
//! A server opens only data of its own major version. Its data directory is named by the variable `PGDATA`, and from
//! PostgreSQL 18 the official image has a different one for each version. An image that finds nothing there would create
//! an empty database, so the data in other directories counts too.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::collation::LibraryChange;
use crate::id::ServiceName;
use crate::image::moved_data::MovedData;
use crate::image::registry::RegistryReference;
use crate::location::Location;

/// The variable that names the data directory.
pub const PGDATA: &str = "PGDATA";
/// The directory in which the official images keep their data directories.
pub const POSTGRES_HOME: &str = "/var/lib/postgresql";
/// The first version whose official image has a data directory of its own.
const VERSIONED_DIRECTORY_SINCE: u32 = 18;

/// The server that a container would run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresServer {
    pub version: u32,
    /// The value of `PGDATA`, if there is one.
    pub data_path: Option<String>,
    /// The service sets `PGDATA` itself.
    pub is_data_path_configured: bool,
}

/// A data directory in a volume of the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDirectory {
    /// Its path in the container.
    pub path: String,
    /// The path of its volume in the container.
    pub mount_path: String,
    pub location: Location,
    pub version: u32,
}

/// Data that the server cannot open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionConflict {
    pub data_version: u32,
    pub image_version: u32,
    /// The copy of the volume that has the data.
    pub location: Location,
    /// The server's data directory, if it is outside that volume.
    pub unmounted_data_path: Option<String>,
    /// Set if the versions are equal, but the image sorts text differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub library: Option<LibraryChange>,
}

/// What a node has found out about the image and the volumes of a replica that does not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionCheck {
    NoConflict,
    /// The volumes have a database, and the node does not have the image yet.
    ImageUnknown,
    Conflict(VersionConflict),
    /// Only for a replica with a previous image, and so from cluster version 5.
    MovedData(MovedData),
}

impl PostgresServer {
    /// The server of an image with these variables. Images such as pgvector inherit them from the official one.
    pub fn of_variables(variables: &[String]) -> Option<PostgresServer> {
        let value = |name: &str| variables.iter().find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        let version = match value("BITNAMI_APP_NAME") {
            Some("postgresql") => value("APP_VERSION"),
            Some(_) | None => value("PG_MAJOR"),
        };

        let data_path = value(PGDATA).map(str::to_owned);
        Some(PostgresServer { version: major_version(version?)?, data_path, is_data_path_configured: false })
    }

    /// The server of the official image or of a mirror of it, by a name such as `postgres:17.2-alpine`. Other
    /// publishers choose their own tags.
    pub fn of_official_image(image: &str) -> Option<PostgresServer> {
        let RegistryReference { name, version, .. } = RegistryReference::parse(image.split('@').next()?);
        let is_official = name == "library/postgres" || name.ends_with("/library/postgres");
        let version = major_version(&version).filter(|_| is_official)?;
        let data_path = if version >= VERSIONED_DIRECTORY_SINCE {
            format!("{POSTGRES_HOME}/{version}/docker")
        } else {
            format!("{POSTGRES_HOME}/data")
        };
        Some(PostgresServer { version, data_path: Some(data_path), is_data_path_configured: false })
    }

    /// The directory that the server opens.
    pub fn own_directory<'a>(&self, directories: &'a [DataDirectory]) -> Option<&'a DataDirectory> {
        let data_path = Path::new(self.data_path.as_ref()?);
        directories.iter().find(|directory| Path::new(&directory.path) == data_path)
    }

    pub fn find_conflict(&self, directories: &[DataDirectory]) -> Option<VersionConflict> {
        let directory = self.own_directory(directories).or_else(|| self.abandoned_directory(directories))?;
        if directory.version == self.version {
            return None;
        }

        Some(VersionConflict {
            data_version: directory.version,
            image_version: self.version,
            location: directory.location.clone(),
            unmounted_data_path: self.data_path.clone().filter(|path| !is_within(path, &directory.mount_path)),
            library: None,
        })
    }

    /// The database at the previous value of `PGDATA`, if the server would create an empty one instead. A difference in
    /// versions is a [conflict](Self::find_conflict), unless the image converts the data.
    pub fn find_moved_data(&self, old_path: &str, directories: &[DataDirectory]) -> Option<MovedData> {
        if self.own_directory(directories).is_some() || self.find_conflict(directories).is_some() {
            return None;
        }

        let old = directories.iter().find(|directory| Path::new(&directory.path) == Path::new(old_path))?;
        Some(MovedData {
            from: old.path.trim_end_matches('/').to_owned(),
            to: self.data_path.clone()?,
            is_pgdata: true,
        })
    }

    /// The newest data that the server would ignore, because its own directory is empty.
    fn abandoned_directory<'a>(&self, directories: &'a [DataDirectory]) -> Option<&'a DataDirectory> {
        // Another volume can have a backup of any version.
        let is_live_data = |directory: &&DataDirectory| match &self.data_path {
            Some(path) => is_within(path, &directory.mount_path) || is_within(&directory.path, POSTGRES_HOME),
            None => true,
        };
        let newest = directories.iter().filter(is_live_data).max_by_key(|directory| directory.version)?;

        // A user who converts the data by hand starts the new version in an empty directory beside the old one.
        let is_manual_upgrade = self.is_data_path_configured && newest.version < self.version;
        (!is_manual_upgrade).then_some(newest)
    }
}

impl VersionConflict {
    /// Whether a dump of the data can be loaded into the image.
    pub fn is_upgrade(&self) -> bool {
        self.data_version < self.image_version || self.library.is_some()
    }

    /// What the data needs, such as "PostgreSQL 15".
    pub fn old_server(&self) -> String {
        let library = self.library.as_ref().map(|library| format!(" with {}", library.from)).unwrap_or_default();
        format!("PostgreSQL {}{library}", self.data_version)
    }

    /// The words that follow "from", such as "PostgreSQL 15 to 17".
    pub fn change(&self) -> String {
        match &self.library {
            Some(LibraryChange { from, to }) => format!("{from} to {to}"),
            None => format!("PostgreSQL {} to {}", self.data_version, self.image_version),
        }
    }

    pub fn message(&self, service: &ServiceName) -> String {
        if let Some(LibraryChange { from, to }) = &self.library {
            return format!(
                "{service} has data that uses a collation of {from}, but the image has {to}, so its indexes could \
                 return wrong results"
            );
        }

        let VersionConflict { data_version, image_version, .. } = self;
        format!(
            "{service} has data of PostgreSQL {data_version}, which an image of PostgreSQL {image_version} cannot use"
        )
    }

    pub fn hint(&self) -> String {
        let keep = format!("use an image of {}", self.old_server());
        if !self.is_upgrade() {
            return format!(
                "{keep}; to return to the data from before an upgrade, and discard all later writes, first select it with \
                 `orca volume use`"
            );
        }

        let upgrade = "run `orca deploy --upgrade-postgres` while the old version serves";
        match &self.unmounted_data_path {
            None => format!("to convert the data, {upgrade}; otherwise {keep}"),
            Some(path) => {
                let mount_path = if is_within(path, POSTGRES_HOME) { POSTGRES_HOME } else { path };
                format!(
                    "the new image keeps its data in {path}; to convert the data, change the path of the volume to \
                     {mount_path} and {upgrade}; otherwise {keep}"
                )
            }
        }
    }
}

/// The number at the start of a version such as `17.2` or `18beta1`.
pub fn major_version(text: &str) -> Option<u32> {
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

fn is_within(path: &str, parent: &str) -> bool {
    Path::new(path).starts_with(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `directories` has the path of each volume, the directory in it, and the version of the data.
    fn conflict(server: &PostgresServer, directories: &[(&str, &str, u32)]) -> Option<VersionConflict> {
        let directories = directories.iter().map(|(mount_path, directory, version)| DataDirectory {
            path: format!("{mount_path}/{directory}"),
            mount_path: (*mount_path).to_owned(),
            location: Location::Docker("data".to_owned()),
            version: *version,
        });
        server.find_conflict(&Vec::from_iter(directories))
    }

    fn official(tag: &str) -> PostgresServer {
        PostgresServer::of_official_image(&format!("mirror.example/library/postgres:{tag}")).unwrap()
    }

    #[test]
    fn data_of_another_version_conflicts_wherever_the_official_images_keep_it() {
        let old_mount = "/var/lib/postgresql/data";
        for (tag, directory) in [
            ("17.2-alpine", (old_mount, "", 15)),
            ("18", (old_mount, "", 17)),
            ("18", (POSTGRES_HOME, "", 17)),
            ("19beta1", (POSTGRES_HOME, "18/docker", 18)),
            // A rollback after an upgrade.
            ("17", (old_mount, "18/docker", 18)),
        ] {
            assert_eq!(conflict(&official(tag), &[directory]).unwrap().data_version, directory.2, "{tag}");
        }
    }

    #[test]
    fn data_that_was_converted_by_hand_or_is_only_a_backup_does_not_conflict() {
        let converted = [(POSTGRES_HOME, "17/docker", 17), (POSTGRES_HOME, "18/docker", 18)];
        assert_eq!(conflict(&official("18"), &converted), None);
        assert_eq!(conflict(&official("18"), &[("/backups", "monday", 15)]), None);
        assert_eq!(conflict(&official("18"), &[]), None);
    }

    #[test]
    fn a_configured_directory_may_be_new_only_beside_older_data() {
        let server =
            PostgresServer { version: 17, data_path: Some("/data/17".to_owned()), is_data_path_configured: true };
        assert_eq!(conflict(&server, &[("/data", "16", 16)]), None);
        assert!(!conflict(&server, &[("/data", "18", 18)]).unwrap().is_upgrade());
    }

    #[test]
    fn the_hint_names_the_new_path_only_if_the_volume_does_not_cover_it() {
        let hint = |mount_path| conflict(&official("18"), &[(mount_path, "", 17)]).unwrap().hint();
        assert!(hint("/var/lib/postgresql/data").contains("change the path of the volume to /var/lib/postgresql and"));
        assert!(hint(POSTGRES_HOME).starts_with("to convert the data, run `orca deploy --upgrade-postgres`"));
    }

    #[test]
    fn the_version_of_an_image_is_read_from_its_variables() {
        let version = |variables: &[&str]| {
            let variables = Vec::from_iter(variables.iter().map(ToString::to_string));
            PostgresServer::of_variables(&variables).map(|server| server.version)
        };
        assert_eq!(version(&["PG_MAJOR_X=1", "PG_MAJOR=16"]), Some(16));
        assert_eq!(version(&["BITNAMI_APP_NAME=postgresql", "APP_VERSION=16.4.0"]), Some(16));
        assert_eq!(version(&["BITNAMI_APP_NAME=redis", "APP_VERSION=7.2.0"]), None);
        assert_eq!(PostgresServer::of_official_image("postgres:latest"), None);
    }

    #[test]
    fn a_changed_pgdata_must_not_abandon_the_database() {
        let old_path = "/var/lib/postgresql/data";
        let server = |path: &str| PostgresServer {
            version: 17,
            data_path: Some(path.to_owned()),
            is_data_path_configured: true,
        };
        let directory = |path: &str| DataDirectory {
            path: path.to_owned(),
            mount_path: old_path.to_owned(),
            location: Location::Docker("data".to_owned()),
            version: 17,
        };
        let new_path = "/var/lib/postgresql/data/pgdata";

        let moved = server(new_path).find_moved_data(old_path, &[directory(old_path)]).unwrap();
        assert_eq!((moved.from.as_str(), moved.to.as_str()), (old_path, new_path));
        assert_eq!(server(old_path).find_moved_data(old_path, &[directory(old_path)]), None);
        assert_eq!(server(new_path).find_moved_data(old_path, &[directory(old_path), directory(new_path)]), None);
        assert_eq!(server(new_path).find_moved_data(old_path, &[]), None);
    }

    #[test]
    fn only_the_tag_of_the_official_image_is_a_version() {
        for (image, expected) in [
            ("postgres:17-trixie", Some(17)),
            ("docker.io/postgres:16.4@sha256:00", Some(16)),
            ("public.ecr.aws/docker/library/postgres:15", Some(15)),
            ("registry.test:5000/acme/postgres:1.1", None),
            ("registry.test:5000/postgres:9f3c1ab", None),
            ("acme/postgres:2", None),
        ] {
            assert_eq!(PostgresServer::of_official_image(image).map(|server| server.version), expected, "{image}");
        }
    }
}
