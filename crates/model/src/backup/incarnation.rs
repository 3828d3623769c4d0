//! A restored cluster has the name of the original, which may still run. Each restore therefore starts an *incarnation*
//! with its own restic host name, such as `n1+recovered-1-5f3a9c02`: the cluster's name, the kind of restore, the number
//! of restores so far and a random ID. The original's host name is the cluster's name.
//!
//! Retention deletes only the backups with the cluster's own host name. A restore also uses those of its *ancestors*: the
//! incarnations from which it was restored.

use std::collections::BTreeMap;

use super::state::StateBackup;
use crate::time::Timestamp;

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

/// Why a recovery cannot select a backup of the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateSelectionError {
    #[error("the repository has no backup of the state of cluster `{0}`")]
    NoBackup(String),
    #[error("no backup of a cluster state has an ID that starts with {0}")]
    UnknownId(String),
    #[error("more than one backup ID starts with {0}")]
    AmbiguousId(String),
    /// The newest backup of each incarnation that may be the right one.
    #[error("the repository has newer backups from a restored cluster, which may be a replacement or a copy")]
    SeveralIncarnations(Vec<StateBackup>),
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

/// Selects the state to recover. `known_hosts` are the incarnations in the recovery file, oldest first.
///
/// The file may predate an earlier recovery, so a later incarnation is selected if it certainly replaced the known one.
pub fn select_state(
    backups: &[StateBackup],
    known_hosts: &[String],
    id: Option<&str>,
) -> Result<StateBackup, StateSelectionError> {
    if let Some(id) = id {
        return find_by_id(backups, id);
    }

    let name = known_hosts.first().map_or("", |host| cluster_name(host));
    let mut by_host = BTreeMap::<&str, Vec<&StateBackup>>::new();
    for backup in backups.iter().filter(|backup| cluster_name(&backup.cluster) == name) {
        by_host.entry(&backup.cluster).or_default().push(backup);
    }
    by_host.values_mut().for_each(|backups| backups.sort_by_key(|backup| backup.at));

    let known = known_hosts.iter().rev().find_map(|host| by_host.get(host.as_str())?.last().copied());
    let known_at = known.map_or(Timestamp(0), |backup| backup.at);
    by_host.retain(|host, _| !known_hosts.iter().any(|known_host| known_host == host));

    let mut later: Vec<Period<'_>> = by_host.values().filter_map(|backups| Period::of(backups)).collect();
    later.retain(|period| period.last.at > known_at);
    later.sort_by_key(|period| period.first.at);

    let mut selected = known;
    for period in &later {
        let is_recovery = suffix_part(&period.first.cluster, 0) == Some(RestoreKind::Recovery.as_str());
        if !is_recovery || selected.is_some_and(|previous| previous.at > period.first.at) {
            let candidates = known.into_iter().chain(later.iter().map(|period| period.last));
            return Err(StateSelectionError::SeveralIncarnations(candidates.cloned().collect()));
        }
        selected = Some(period.last);
    }

    selected.cloned().ok_or_else(|| StateSelectionError::NoBackup(name.to_owned()))
}

/// The oldest and the newest backup of an incarnation.
struct Period<'a> {
    first: &'a StateBackup,
    last: &'a StateBackup,
}

impl<'a> Period<'a> {
    fn of(sorted: &[&'a StateBackup]) -> Option<Period<'a>> {
        Some(Period { first: *sorted.first()?, last: *sorted.last()? })
    }
}

fn find_by_id(backups: &[StateBackup], id: &str) -> Result<StateBackup, StateSelectionError> {
    let mut found = backups.iter().filter(|backup| backup.id.starts_with(id));
    let backup = found.next().ok_or_else(|| StateSelectionError::UnknownId(id.to_owned()))?;
    if found.next().is_some() {
        return Err(StateSelectionError::AmbiguousId(id.to_owned()));
    }
    Ok(backup.clone())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RECOVERED: &str = "my-n1+recovered-1-0000000a";
    const COPY: &str = "my-n1+restored-1-0000000b";

    fn select(history: &[(&str, u64)], known_hosts: &[&str]) -> Result<u64, StateSelectionError> {
        let backups = history.iter().map(|(host, at)| StateBackup {
            id: at.to_string(),
            cluster: (*host).to_owned(),
            at: Timestamp(*at),
            bytes: 1,
            added_bytes: 1,
        });
        let known_hosts: Vec<String> = known_hosts.iter().map(|host| (*host).to_owned()).collect();
        select_state(&backups.collect::<Vec<_>>(), &known_hosts, None).map(|backup| backup.at.0)
    }

    #[test]
    fn an_incarnation_prefers_its_own_backups_then_those_of_its_nearest_ancestor() {
        assert_eq!(next_host("my-n1", RestoreKind::Recovery, 10), RECOVERED);
        let own = next_host(RECOVERED, RestoreKind::Snapshot, 12);
        let own_copy = next_host(&own, RestoreKind::Snapshot, 13);

        let preferences = [own.as_str(), RECOVERED, "my-n1", "other", &own_copy].map(|host| preference(host, &own));
        assert!(preferences.is_sorted_by(|better, worse| better > worse), "{preferences:?}");
    }

    #[test]
    fn a_recovery_follows_an_earlier_recovery_and_never_guesses_about_a_copy() {
        let original = ["my-n1"];
        assert_eq!(select(&[("my-n1", 1), ("my-n1", 2), ("other", 3)], &original), Ok(2));
        assert_eq!(select(&[("my-n1", 1), (COPY, 2), ("my-n1", 3)], &original), Ok(3));
        assert_eq!(select(&[("my-n1", 1), (RECOVERED, 2), (RECOVERED, 3)], &original), Ok(3));
        assert_eq!(select(&[("my-n1", 1), (RECOVERED, 2), ("my-n1", 3)], &["my-n1", RECOVERED]), Ok(2));
        assert_eq!(select(&[("my-n1", 1)], &["my-n1", RECOVERED]), Ok(1));
        assert_eq!(select(&[("other", 1)], &original), Err(StateSelectionError::NoBackup("my-n1".to_owned())));

        let copied = [("my-n1", 1), (COPY, 2)];
        let concurrent = [(RECOVERED, 1), ("my-n1", 2), (RECOVERED, 3)];
        for history in [copied.as_slice(), concurrent.as_slice()] {
            let Err(StateSelectionError::SeveralIncarnations(candidates)) = select(history, &original) else {
                panic!("{history:?} has one result");
            };
            assert_eq!(candidates.len(), 2);
        }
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
