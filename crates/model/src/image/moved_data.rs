//! Recognizes a new image that keeps its data at another path than the previous one. The mounts are unchanged, so the
//! service would start without its data.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::template::Template;

/// Directories whose content no program expects to find again after a restart.
const TEMPORARY_DIRECTORIES: [&str; 5] = ["/tmp", "/var/tmp", "/run", "/var/run", "/var/cache"];

/// The image that last used a service's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousImage {
    pub image: String,
    pub digest: Option<String>,
    /// The content ID of an image that no registry has.
    pub content: Option<String>,
    /// The service's own value of `PGDATA` at that time.
    pub pgdata: Option<Template>,
}

/// Two paths in a container: the one that has data, and the one at which the new image looks for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedData {
    pub from: String,
    pub to: String,
    /// The paths are values of PostgreSQL's `PGDATA`, and not `VOLUME` paths.
    pub is_pgdata: bool,
}

pub fn is_temporary_path(path: &str) -> bool {
    TEMPORARY_DIRECTORIES.iter().any(|directory| Path::new(path).starts_with(directory))
}

impl MovedData {
    /// Compares the `VOLUME` paths of two images. Each result is a move only if there is data at its path `from`.
    /// `is_declared` tells whether the service has its own setting for a path.
    pub fn candidates(old: &[String], new: &[String], is_declared: impl Fn(&str) -> bool) -> Vec<MovedData> {
        let added = new.iter().filter(|path| !old.contains(path) && !is_declared(path) && !is_temporary_path(path));
        let removed = old.iter().filter(|path| !new.contains(path) && !is_temporary_path(path));

        let mut candidates = Vec::new();
        for to in added {
            // The new volume also hides whatever a mount has at its own path.
            for from in removed.clone().chain([to]) {
                candidates.push(MovedData { from: from.clone(), to: to.clone(), is_pgdata: false });
            }
        }
        candidates
    }

    pub fn message(&self, service: &ServiceName) -> String {
        let MovedData { from, to, is_pgdata } = self;
        let change = match is_pgdata {
            true => format!("PGDATA is now {to}, but the database is in {from}"),
            false if from == to => format!("the new image declares VOLUME {to}, which would hide the files there"),
            false => format!("the new image declares VOLUME {to} instead of {from}"),
        };
        format!("{service} would start without its data: {change}")
    }

    pub fn hint(&self) -> String {
        let MovedData { from, to, is_pgdata } = self;
        match is_pgdata {
            true => format!("set PGDATA to {from}; to start with an empty database, deploy with --allow-empty-volumes"),
            false => format!(
                "keep the previous image, or mount the data at {to}; then confirm the changed path, or an empty start, \
                 with `orca deploy --allow-empty-volumes`"
            ),
        }
    }
}
