//! Point-in-time recovery: selects the base backup on which WAL is replayed, and the container that replays it.
//!
//! A restore starts a new history of a database, and the old one stays recoverable. A time therefore selects the history
//! that was live at that time.

use std::cmp::Reverse;
use std::time::Duration;

use orca_model::backup;
use orca_model::backup::spec::is_postgres_command;
use orca_model::backup::{Snapshot, VolumeName, incarnation};
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::desired::DrillCheck;
use orca_model::id::ServiceName;
use orca_model::postgres::wal::{ArchiveId, Period};
use orca_model::state::State;
use orca_model::time::Timestamp;

use super::temporary_container;
use crate::warning::Warning;

/// Replaying the WAL of a busy week takes hours. A user can cancel it earlier.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// The least [preference](incarnation::preference) of the cluster's own backups and those of its ancestors.
const OWN_PREFERENCE_MIN: u32 = 2;

/// The backups of some volumes from which a cluster can recover.
#[derive(Debug)]
pub struct History {
    snapshots: Vec<Snapshot>,
    host: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unrecoverable {
    #[error("there is no base backup with archived WAL")]
    NoBase,
    #[error("{} is outside the recoverable period: {}", .at.format_utc_second(), describe_nearest(.periods, *.at))]
    OutsidePeriods { at: Timestamp, periods: Vec<Period> },
    #[error("backup {0} is newer than the end of the archived WAL")]
    NewerBackup(String),
}

impl History {
    /// Backups of other clusters count only if this one has none of these volumes.
    pub fn new(state: &State, all: &[Snapshot], volumes: &SortedSet<VolumeName>) -> History {
        let of_volumes = all.iter().filter(|snapshot| volumes.contains(&snapshot.volume));
        let of_project = of_volumes.filter(|snapshot| !state.is_backup_of_earlier_project(snapshot));
        History::for_host(of_project.cloned().collect(), state.backup_host())
    }

    /// The backups that a user has named, of any cluster or project. The caller checks the permission to read them.
    pub fn of_named(state: &State, snapshots: Vec<Snapshot>) -> History {
        History { snapshots, host: state.backup_host() }
    }

    fn for_host(mut snapshots: Vec<Snapshot>, host: String) -> History {
        if snapshots.iter().any(|snapshot| preference(snapshot, &host) >= OWN_PREFERENCE_MIN) {
            snapshots.retain(|snapshot| preference(snapshot, &host) >= OWN_PREFERENCE_MIN);
        }

        let ends = Vec::from_iter(snapshots.iter().map(|base| replacement_time(base, &snapshots, &host)));
        for (snapshot, end) in snapshots.iter_mut().zip(ends) {
            let at = snapshot.at;
            if let Some(end) = end
                && let Some(base) = snapshot.origin.as_mut().and_then(|origin| origin.wal.as_deref_mut())
            {
                base.until = base.until.filter(|_| at < end).map(|until| until.min(end));
            }
        }
        History { snapshots, host }
    }

    pub fn periods(&self) -> Vec<Period> {
        backup::point_in_time::recoverable_periods(&self.snapshots)
    }

    /// The base from which `at` is reached with the least WAL.
    pub fn base_for(&self, at: Timestamp) -> Result<&Snapshot, Unrecoverable> {
        match (backup::point_in_time::select_base(&self.snapshots, at), self.periods()) {
            (Some(base), _) => Ok(base),
            (None, periods) if periods.is_empty() => Err(Unrecoverable::NoBase),
            (None, periods) => Err(Unrecoverable::OutsidePeriods { at, periods }),
        }
    }

    /// The base whose WAL reaches furthest in the current archive. Fails if a backup of its volume has newer data.
    pub fn latest_base(&self) -> Result<&Snapshot, Unrecoverable> {
        let newest = self.newest_base().ok_or(Unrecoverable::NoBase)?;
        let current = self.snapshots.iter().filter(|base| archive_of(base) == archive_of(newest));
        let continued = current.filter_map(|base| Some((base, base.recoverable_period()?.to)));
        let (base, end) =
            continued.max_by_key(|(base, end)| (!base.is_misdated, *end, base.at)).ok_or(Unrecoverable::NoBase)?;

        let reach = (preference(base, &self.host), end);
        let mut others = self.snapshots.iter().filter(|other| other.volume == base.volume && !other.is_misdated);
        match others.find(|other| (preference(other, &self.host), other.at) > reach) {
            Some(newer) => Err(Unrecoverable::NewerBackup(newer.short_id().to_owned())),
            None => Ok(base),
        }
    }

    /// The newest base, also if no WAL continues it.
    pub fn newest_base(&self) -> Option<&Snapshot> {
        let bases = self.snapshots.iter().filter(|snapshot| snapshot.wal_base().is_some());
        bases.max_by_key(|base| (preference(base, &self.host), base.recency()))
    }

    /// A warning for each other volume that has a newer backup than the set of this base.
    pub fn newer_backup_warnings(&self, base: &Snapshot) -> Vec<Warning> {
        let mut newer = Vec::from_iter(
            self.snapshots.iter().filter(|other| other.volume != base.volume && other.recency() > base.recency()),
        );
        newer.stable_sort_by_key(|other| (&other.volume, Reverse(other.at)));
        newer.dedup_by(|later, earlier| later.volume == earlier.volume);

        let warnings = newer
            .into_iter()
            .map(|other| Warning::NewerThanBase { volume: other.volume.clone(), backup: other.short_id().to_owned() });
        warnings.collect()
    }
}

/// The time of the first base of a history that replaces the one of `base`. A replaced server can continue to archive: on
/// a partitioned node, or in the cluster from which this one was restored.
fn replacement_time(base: &Snapshot, snapshots: &[Snapshot], host: &str) -> Option<Timestamp> {
    let archive = archive_of(base)?;
    let rank = (preference(base, host), base.recency());

    let others = snapshots.iter().filter(|other| archive_of(other).is_some_and(|other| other != archive));
    let later = others.filter(|other| other.volume == base.volume && (preference(other, host), other.recency()) > rank);
    later.map(|other| other.at).min()
}

fn archive_of(snapshot: &Snapshot) -> Option<ArchiveId> {
    Some(snapshot.wal_base()?.archive)
}

fn preference(snapshot: &Snapshot, host: &str) -> u32 {
    incarnation::preference(snapshot.origin.as_ref().map_or(host, |origin| &origin.cluster), host)
}

/// The periods before and after a time that none contains.
fn describe_nearest(periods: &[Period], at: Timestamp) -> String {
    let before = periods.iter().rfind(|period| period.to < at);
    let after = periods.iter().find(|period| period.from > at);

    let texts = before.into_iter().chain(after).map(|period| {
        let Period { from, to } = whole_seconds(*period);
        format!("{} to {}", from.format_utc_second(), to.format_utc_second())
    });
    Vec::from_iter(texts).join(", and ")
}

/// Rounds the start up, so that both ends can be recovered as they are displayed.
pub fn whole_seconds(period: Period) -> Period {
    Period { from: Timestamp(period.from.0.div_ceil(1_000).saturating_mul(1_000)).min(period.to), to: period.to }
}

/// The service whose image replays the WAL of a volume: the one that archives it, or else one that uses it.
pub fn replaying_service(state: &State, volume: &VolumeName) -> Option<ServiceName> {
    let services = state.services_using(volume);
    let mut specs = services.iter().filter_map(|name| Some((name, state.services.get(name)?.spec())));
    let archiving = specs.find(|(_, spec)| spec.wal_volume() == Some(&volume.volume));
    archiving.map(|(name, _)| name).or(services.first()).cloned()
}

/// The container that replays WAL for a service. Its command has only the service's options of `postgres`.
pub fn replay_container(state: &State, service: &ServiceName) -> Option<DrillCheck> {
    let mut check = temporary_container(state, service, Vec::new(), REPLAY_TIMEOUT)?;
    let entrypoint = check.container.options.entrypoint.iter().flatten();
    let words = Vec::from_iter(entrypoint.chain(&check.container.command).cloned());

    check.command = server_options(&words).to_vec();
    Some(check)
}

/// The options of `postgres` in a command line. Another program has none.
pub fn server_options(words: &[String]) -> &[String] {
    let first = words.iter().position(|word| word.starts_with('-') && word != "--");
    &words[first.filter(|_| is_postgres_command(words)).unwrap_or(words.len())..]
}

#[cfg(test)]
mod tests {
    use orca_model::backup::Origin;
    use orca_model::postgres::wal::{SegmentName, WalBase};

    use super::*;
    use crate::backup::restore::tests::snapshot;

    const RECOVERED: &str = "prod+recovered-1-00000001";

    /// Times are in seconds, and the ID is the time of the backup. Bases whose WAL ends together share an archive.
    fn backup(host: &str, at: u64, until: Option<u64>) -> Snapshot {
        let segment = SegmentName { timeline: 1, number: at };
        let wal =
            until.map(|until| WalBase { archive: ArchiveId(until), segment, until: Some(Timestamp(until * 1_000)) });
        let origin = Origin { cluster: host.to_owned(), lineage: None, volumes: Some(1), wal: wal.map(Box::new) };
        Snapshot { id: at.to_string(), origin: Some(origin), ..snapshot("data", at * 1_000) }
    }

    fn history(snapshots: &[Snapshot], host: &str) -> History {
        History::for_host(snapshots.to_vec(), host.to_owned())
    }

    fn selected(history: &History, at: u64) -> String {
        history.base_for(Timestamp(at * 1_000)).map_or_else(|error| error.to_string(), |base| base.id.clone())
    }

    #[test]
    fn a_time_selects_the_history_that_was_live_and_a_gap_is_refused() {
        // The database was restored at 30.
        let snapshots = [backup("prod", 10, Some(30)), backup("prod", 20, Some(30)), backup("prod", 40, Some(50))];
        let history = history(&snapshots, "prod");

        assert_eq!([10, 19, 25, 30, 45].map(|at| selected(&history, at)), ["10", "10", "20", "20", "40"]);
        assert_eq!(history.latest_base().unwrap().id, "40");
        assert_eq!(
            selected(&history, 35),
            "1970-01-01 00:00:35 UTC is outside the recoverable period: 1970-01-01 00:00:10 UTC to 1970-01-01 00:00:30 \
             UTC, and 1970-01-01 00:00:40 UTC to 1970-01-01 00:00:50 UTC"
        );
        assert!([9, 51].iter().all(|at| selected(&history, *at).contains("is outside")));
    }

    #[test]
    fn a_replaced_server_that_continues_to_archive_is_ignored() {
        let snapshots = [backup("prod", 10, Some(90)), backup("prod", 20, Some(30))];
        let history = history(&snapshots, "prod");

        assert_eq!(history.latest_base().unwrap().id, "20");
        assert_eq!([19, 20].map(|at| selected(&history, at)), ["10", "20"]);
        assert_eq!(history.periods(), [Period { from: Timestamp(10_000), to: Timestamp(30_000) }]);
    }

    #[test]
    fn a_cluster_prefers_its_own_archive_to_that_of_its_ancestor_and_ignores_other_clusters() {
        let snapshots = [backup("prod", 10, Some(90)), backup(RECOVERED, 30, Some(40)), backup("test", 35, Some(99))];

        let recovered = history(&snapshots, RECOVERED);
        assert_eq!([20, 36].map(|at| selected(&recovered, at)), ["10", "30"]);
        assert_eq!(recovered.latest_base().unwrap().id, "30");
        assert!(selected(&recovered, 50).contains("is outside"));

        assert_eq!(selected(&history(&snapshots, "prod"), 36), "10");
    }

    #[test]
    fn a_lost_volume_gets_the_newest_data() {
        let older_copy = [backup("prod", 10, Some(30)), backup("prod", 20, None)];
        assert_eq!(history(&older_copy, "prod").latest_base(), Ok(&older_copy[0]));

        let newer_copy = [backup("prod", 10, Some(30)), backup("prod", 31, None)];
        assert_eq!(history(&newer_copy, "prod").latest_base(), Err(Unrecoverable::NewerBackup("31".to_owned())));
        assert_eq!(history(&newer_copy[1..], "prod").base_for(Timestamp(31_000)), Err(Unrecoverable::NoBase));

        let uploads =
            [5, 20, 25].map(|at| Snapshot { volume: "shop/uploads".parse().unwrap(), ..backup("prod", at, None) });
        let warnings = history(&uploads, "prod").newer_backup_warnings(&older_copy[0]);
        assert!(
            warnings.len() == 1 && warnings[0].to_string().ends_with("--volume shop/uploads --snapshot 25"),
            "{warnings:?}"
        );
    }

    #[test]
    fn only_options_of_the_server_are_passed_to_the_replay() {
        for (command, expected) in [
            ("postgres -c a=b", "-c a=b"),
            ("-c a=b", "-c a=b"),
            ("docker-entrypoint.sh /usr/bin/postgres -N 5", "-N 5"),
            ("sh -c postgres", ""),
            ("", ""),
        ] {
            let words = Vec::from_iter(command.split_whitespace().map(str::to_owned));
            assert_eq!(server_options(&words).join(" "), expected);
        }
    }
}
