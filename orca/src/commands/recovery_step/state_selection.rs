//! Selects the backup of the cluster state for a recovery, among those of several
//! [incarnations](orca_model::backup::incarnation).
//!
//! Each restore of a cluster starts a new *incarnation*, which writes to the same repository under its own restic
//! *host* name, such as `n1+recovered-1-5f3a9c02`. That name is in [`StateBackup::cluster`]. An incarnation either
//! replaces the previous one, or is a copy that runs beside it. A recovery must not continue from a copy by mistake.

use orca_model::backup::incarnation::{cluster_name, is_recovery};
use orca_model::backup::state::StateBackup;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::time::Timestamp;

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

    // Group the backups of this cluster by incarnation, each group oldest first.
    let name = known_hosts.first().map_or("", |host| cluster_name(host));
    let mut by_host = SortedMap::<&str, Vec<&StateBackup>>::new();
    for backup in backups.iter().filter(|backup| cluster_name(&backup.cluster) == name) {
        by_host.entry(&backup.cluster).or_default().push(backup);
    }
    by_host.values_mut().for_each(|backups| backups.stable_sort_by_key(|backup| backup.at));

    // The default is the newest backup of the latest known incarnation that has any.
    let latest_known = known_hosts.iter().rev().find_map(|host| by_host.get(host.as_str()));
    let known = latest_known.and_then(|backups| backups.last().copied());
    let known_at = known.map_or(Timestamp(0), |backup| backup.at);

    // Only the incarnations that the file does not know, and that have a newer backup, can supersede it.
    by_host.retain(|host, _| !known_hosts.iter().any(|known_host| known_host == host));
    let mut later: Vec<Period<'_>> = by_host.values().filter_map(|backups| Period::of(backups)).collect();
    later.retain(|period| period.last.at > known_at);
    later.stable_sort_by_key(|period| period.first.at);

    // Each of them must be a replacement that began after the previous one had ended. Otherwise the user must choose.
    let mut selected = known;
    for period in &later {
        let is_replacement = is_recovery(&period.first.cluster);
        let overlaps_previous = selected.is_some_and(|previous| previous.at > period.first.at);
        if !is_replacement || overlaps_previous {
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
    use super::*;

    const RECOVERED: &str = "my-n1+recovered-1-0000000a";
    const COPY: &str = "my-n1+restored-1-0000000b";

    /// `history` has the host and the time of each backup. Returns the time of the selected one.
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
    fn a_recovery_follows_an_earlier_recovery_and_never_guesses_about_a_copy() {
        let original = ["my-n1"];

        // Other clusters are ignored, and so is a copy that has no newer backup.
        assert_eq!(select(&[("my-n1", 1), ("my-n1", 2), ("other", 3)], &original), Ok(2));
        assert_eq!(select(&[("my-n1", 1), (COPY, 2), ("my-n1", 3)], &original), Ok(3));

        // A replacement is followed. If the file knows it, that holds even if the original has a newer backup.
        assert_eq!(select(&[("my-n1", 1), (RECOVERED, 2), (RECOVERED, 3)], &original), Ok(3));
        assert_eq!(select(&[("my-n1", 1), (RECOVERED, 2), ("my-n1", 3)], &["my-n1", RECOVERED]), Ok(2));

        // A known incarnation without a backup is skipped.
        assert_eq!(select(&[("my-n1", 1)], &["my-n1", RECOVERED]), Ok(1));
        assert_eq!(select(&[("other", 1)], &original), Err(StateSelectionError::NoBackup("my-n1".to_owned())));

        // The user must choose if a copy has a newer backup, or if a replacement ran concurrently with the original.
        let copied = [("my-n1", 1), (COPY, 2)];
        let concurrent = [(RECOVERED, 1), ("my-n1", 2), (RECOVERED, 3)];
        for history in [copied.as_slice(), concurrent.as_slice()] {
            let Err(StateSelectionError::SeveralIncarnations(candidates)) = select(history, &original) else {
                panic!("{history:?} has one result");
            };
            assert_eq!(candidates.len(), 2);
        }
    }
}
