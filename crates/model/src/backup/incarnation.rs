//! A restored cluster has the name of the original, which may still run. Each restore therefore starts an *incarnation*
//! with its own restic host name, such as `n1+recovered-1-5f3a9c02`: the cluster's name, the kind of restore, the number
//! of restores so far and a random ID. The original's host name is the cluster's name.
//!
//! Retention deletes only the backups with the cluster's own host name. A restore also uses those of its *ancestors*: the
//! incarnations from which it was restored.

/// Follows the cluster's name, which cannot contain it.
const SEPARATOR: char = '+';

/// How an incarnation was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreKind {
    /// By `orca snapshot restore`, as a replacement or as a copy.
    Snapshot,
    /// By `orca backup recover`, as a replacement.
    Recovery,
    Rehearsal,
}

impl RestoreKind {
    fn as_str(self) -> &'static str {
        match self {
            RestoreKind::Snapshot => "restored",
            RestoreKind::Recovery => "recovered",
            RestoreKind::Rehearsal => "rehearsal",
        }
    }
}

/// The host name of an incarnation that is restored from `parent`.
pub fn next_host(parent: &str, kind: RestoreKind, id: u32) -> String {
    let restores = restore_count(parent).saturating_add(1);
    format!("{}{SEPARATOR}{}-{restores}-{id:08x}", cluster_name(parent), kind.as_str())
}

/// The cluster's name in a host name.
pub fn cluster_name(host: &str) -> &str {
    host.split_once(SEPARATOR).map_or(host, |(name, _)| name)
}

/// Whether `orca backup recover` created this incarnation as a replacement.
pub fn is_recovery(host: &str) -> bool {
    suffix_part(host, 0) == Some(RestoreKind::Recovery.as_str())
}

fn suffix_part(host: &str, index: usize) -> Option<&str> {
    host.split_once(SEPARATOR)?.1.split('-').nth(index)
}

fn restore_count(host: &str) -> u32 {
    suffix_part(host, 1).and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Orders the backups of `host` for a restore by `own_host`. The greatest is the best: its own, then those of earlier
/// incarnations from the latest to the original, then those of other clusters, and last those of its copies.
pub fn preference(host: &str, own_host: &str) -> u32 {
    if host == own_host {
        return u32::MAX;
    }
    if cluster_name(host) != cluster_name(own_host) {
        return 1;
    }

    let restores = restore_count(host);
    if restores < restore_count(own_host) { restores.saturating_add(2) } else { 0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RECOVERED: &str = "my-n1+recovered-1-0000000a";

    #[test]
    fn an_incarnation_prefers_its_own_backups_then_those_of_its_nearest_ancestor() {
        assert_eq!(next_host("my-n1", RestoreKind::Recovery, 10), RECOVERED);
        let own = next_host(RECOVERED, RestoreKind::Snapshot, 12);
        let own_copy = next_host(&own, RestoreKind::Snapshot, 13);

        let preferences = [own.as_str(), RECOVERED, "my-n1", "other", &own_copy].map(|host| preference(host, &own));
        assert!(preferences.is_sorted_by(|better, worse| better > worse), "{preferences:?}");
    }

    proptest! {
        #[test]
        fn any_host_name_keeps_its_cluster_in_the_next_incarnation(host in "[a-c0-9+-]{0,24}", id in any::<u32>()) {
            let next = next_host(&host, RestoreKind::Snapshot, id);
            prop_assert_eq!(cluster_name(&next), cluster_name(&host));
            prop_assert!(preference(&next, &next) >= preference(&host, &next));
        }
    }
}
