//! Decides which files belong to a PostgreSQL server, and which of them a base backup omits. Any other file is backed up
//! like the rest of its volume, even if it is in the data directory.

use std::path::{Path, PathBuf};

use orca_model::postgres::collation;
use serde::{Deserialize, Serialize};

use crate::source::escape_glob;

const DATA_DIRECTORY: DirectoryRules = DirectoryRules {
    server_names: &[
        "PG_VERSION",
        "backup_label*",
        "backup_manifest",
        collation::RECORD_FILE,
        "base",
        "current_logfiles*",
        "global",
        "log",
        "pg_*",
        "postgresql.*",
        "postmaster.*",
        "tablespace_map*",
    ],
    omitted: &[
        // These would describe another backup.
        "backup_label",
        "backup_manifest",
        "tablespace_map",
        // A slot can refer to WAL that is not in the backup.
        "pg_replslot/*",
        // The server deletes or rebuilds these when it starts.
        "base/pgsql_tmp*",
        "base/*/pg_internal.init*",
        "global/pg_internal.init*",
        "pg_dynshmem/*",
        "pg_notify/*",
        "pg_serial/*",
        "pg_snapshots/*",
        "pg_stat_tmp/*",
        "pg_subtrans/*",
        "postmaster.opts",
        "postmaster.pid",
    ],
};

const WAL_DIRECTORY: DirectoryRules = DirectoryRules {
    server_names: &["0000*", "archive_status", "summaries", "xlogtemp.*"],
    // The name of a segment has 24 digits. The shorter timeline history files are kept.
    omitted: &["0000????????????????????*", "archive_status/*", "summaries/*", "xlogtemp.*"],
};

const TABLESPACE: DirectoryRules = DirectoryRules { server_names: &["PG_*"], omitted: &["PG_*/pgsql_tmp*"] };

/// The directories of a server, as paths on the node. Each is in a volume of the set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostgresDirectories {
    pub data: PathBuf,
    pub wal: PathBuf,
    pub tablespaces: Vec<PathBuf>,
}

struct DirectoryRules {
    /// The entries that belong to the server, with their contents. A final `*` matches any suffix.
    server_names: &'static [&'static str],
    /// Globs of the server's files that the first pass omits.
    omitted: &'static [&'static str],
}

impl PostgresDirectories {
    fn rules(&self) -> impl Iterator<Item = (&PathBuf, DirectoryRules)> {
        let tablespaces = self.tablespaces.iter().map(|directory| (directory, TABLESPACE));
        [(&self.data, DATA_DIRECTORY), (&self.wal, WAL_DIRECTORY)].into_iter().chain(tablespaces)
    }

    pub(crate) fn is_server_file(&self, path: &Path) -> bool {
        self.rules().any(|(directory, rules)| {
            let name = path.strip_prefix(directory).ok().and_then(|relative| relative.iter().next());
            name.is_some_and(|name| rules.is_server_name(&name.to_string_lossy()))
        })
    }

    /// Whether the path is a file of the server, or a directory on the way to one.
    pub(crate) fn leads_to_server_file(&self, path: &Path) -> bool {
        self.is_server_file(path) || self.rules().any(|(directory, _)| directory.starts_with(path))
    }

    /// The `exclude` patterns for the first pass over the volume at `root`.
    pub(crate) fn omitted_patterns(&self, root: &Path) -> Vec<String> {
        self.rules().flat_map(|(directory, rules)| anchor_globs(root, directory, rules.omitted)).collect()
    }

    /// The `exclude` patterns that match all files of the server in the volume at `root`.
    pub(crate) fn server_patterns(&self, root: &Path) -> Vec<String> {
        self.rules().flat_map(|(directory, rules)| anchor_globs(root, directory, rules.server_names)).collect()
    }
}

impl DirectoryRules {
    fn is_server_name(&self, name: &str) -> bool {
        self.server_names.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
    }
}

/// Converts globs in `directory` to patterns of the volume at `root`. There are none if it is in another volume.
fn anchor_globs(root: &Path, directory: &Path, globs: &[&str]) -> Vec<String> {
    let Ok(relative) = directory.strip_prefix(root) else { return Vec::new() };
    let prefix = Path::new("/").join(escape_glob(&relative.to_string_lossy()));

    globs.iter().map(|glob| prefix.join(glob).to_string_lossy().into_owned()).collect()
}
