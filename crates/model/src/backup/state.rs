//! Backups of the cluster state: the file that `orca snapshot save` writes, stored in the same repository as the
//! volumes.

use serde::{Deserialize, Serialize};

use super::{SHORT_ID_LENGTH, incarnation};
use crate::collections::SortedSet;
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
    #[serde(rename = "added")]
    pub added_bytes: u64,
}

impl StateBackup {
    /// The ID, shortened for display.
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_LENGTH).unwrap_or(&self.id)
    }
}

/// Removes the backups whose date is from a clock that was ahead, unless their cluster has no other.
pub fn remove_future<T>(candidates: &mut Vec<T>, now: Timestamp, backup_of: impl Fn(&T) -> &StateBackup) {
    let past = candidates.iter().map(&backup_of).filter(|backup| !backup.at.is_in_future(now));
    let clusters: SortedSet<String> = past.map(|backup| backup.cluster.clone()).collect();
    candidates.retain(|candidate| {
        let backup = backup_of(candidate);
        !backup.at.is_in_future(now) || !clusters.contains(&backup.cluster)
    });
}

/// Selects the backup with the ID prefix `id`. The default is the newest backup of this cluster, or of an ancestor or
/// another cluster if this one has none.
pub fn choose<T>(
    candidates: Vec<T>,
    id: Option<&str>,
    cluster: &str,
    backup_of: impl Fn(&T) -> &StateBackup,
) -> Option<T> {
    let preferences =
        candidates.iter().map(|candidate| incarnation::preference(&backup_of(candidate).cluster, cluster));
    let best = preferences.max().filter(|best| *best > 0);
    let eligible = candidates.into_iter().filter(|candidate| match id {
        Some(id) => backup_of(candidate).id.starts_with(id),
        None => Some(incarnation::preference(&backup_of(candidate).cluster, cluster)) == best,
    });

    eligible.max_by_key(|candidate| backup_of(candidate).at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(id: &str, cluster: &str, at: u64) -> StateBackup {
        StateBackup { id: id.to_owned(), cluster: cluster.to_owned(), at: Timestamp(at), bytes: 1, added_bytes: 1 }
    }

    fn chosen_id(id: Option<&str>, cluster: &str) -> Option<String> {
        let backups = vec![backup("aa", "prod", 1), backup("ab", "prod", 2), backup("ba", "test", 3)];
        choose(backups, id, cluster, |backup| backup).map(|chosen| chosen.id)
    }

    #[test]
    fn a_backup_of_another_cluster_is_the_default_only_if_this_cluster_has_none() {
        assert_eq!(chosen_id(None, "prod").as_deref(), Some("ab"));
        assert_eq!(chosen_id(None, "new").as_deref(), Some("ba"));
        assert_eq!(chosen_id(Some("aa"), "new").as_deref(), Some("aa"));
        assert_eq!(chosen_id(Some("c"), "prod"), None);
    }
}
