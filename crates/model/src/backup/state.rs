//! Backups of the cluster state: the file that `orca snapshot save` writes, stored in the same repository as the
//! volumes.

use serde::{Deserialize, Serialize};

use super::SHORT_ID_LENGTH;
use crate::time::Timestamp;

/// The file's name in a repository. It cannot collide with a volume, because volumes are stored below project
/// directories.
pub const FILE: &str = "cluster.orca";

/// One backup of one cluster's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct StateBackup {
    /// The ID in the repository, in hexadecimal.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// When the state was captured. If each server has its own repository, each has a backup with this time.
    pub at: Timestamp,
    pub bytes: u64,
    /// The bytes added to the repository.
    pub added: u64,
}

impl StateBackup {
    /// The ID, shortened for display.
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_LENGTH).unwrap_or(&self.id)
    }
}

/// Selects the backup with the ID prefix `id`. The default is the newest backup of this cluster, or of another cluster
/// if this one has none.
pub fn choose<T>(found: Vec<T>, id: Option<&str>, cluster: &str, backup: impl Fn(&T) -> &StateBackup) -> Option<T> {
    let is_own = |one: &T| backup(one).cluster == cluster;
    let has_own = found.iter().any(is_own);
    let fits = |one: &T| match id {
        Some(id) => backup(one).id.starts_with(id),
        None => !has_own || is_own(one),
    };
    found.into_iter().filter(fits).max_by_key(|one| backup(one).at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_of_the_own_cluster_comes_first_and_another_only_if_it_has_none() {
        let one = |id: &str, cluster: &str, at: u64| StateBackup {
            id: id.to_owned(),
            cluster: cluster.to_owned(),
            at: Timestamp(at),
            bytes: 1,
            added: 1,
        };
        let found = vec![one("aa", "prod", 1), one("ab", "prod", 2), one("ba", "test", 3)];
        let chosen =
            |id: Option<&str>, cluster: &str| choose(found.clone(), id, cluster, |one| one).map(|chosen| chosen.id);
        assert_eq!(chosen(None, "prod").as_deref(), Some("ab"));
        assert_eq!(chosen(None, "new").as_deref(), Some("ba"));
        assert_eq!(chosen(Some("aa"), "new").as_deref(), Some("aa"));
        assert_eq!(chosen(Some("c"), "prod"), None);
    }
}
