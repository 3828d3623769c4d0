//! A *set* is the snapshots that one backup run took of a service's volumes. They have the same cluster and time. This
//! module decides which set a restore uses, and which snapshots retention must keep.
//!
//! One volume name can refer to different data over time. A snapshot's *lineage* distinguishes them: the volume's
//! *identity*, which changes when the volume is created again, and its *generation*, which counts the times that its
//! data was replaced.
//!
//! A snapshot's *origin* records its cluster, its lineage and the size of its set. An *untagged* snapshot records no
//! size. Its volume was copied at its own time, independently of the others.

use std::fmt;

use orca_model::backup::{Snapshot, VolumeName, incarnation};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::time::Timestamp;

/// Which snapshots a restore or a test restore needs.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotQuery<'a> {
    /// The volumes of the service.
    pub volumes: &'a SortedSet<VolumeName>,
    /// The subset of `volumes` that has no data on the target node, and so must be restored.
    pub required: &'a SortedSet<VolumeName>,
    /// A prefix of the ID of any snapshot in the set. The default is the newest set.
    pub id: Option<&'a str>,
    /// The name under which this cluster stores its snapshots: its [restic host name](incarnation).
    pub cluster: &'a str,
}

/// The snapshots to restore, and the warnings for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    pub snapshots: Vec<Snapshot>,
    pub warnings: Vec<SelectionWarning>,
}

/// What the user should know about the selected snapshots. A restore shows it before its prompt, and retains the data
/// that it replaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SelectionWarning {
    /// The set lacks a volume that is lost, or that the user has asked for, so there is no better choice.
    DifferentTimes { volume: VolumeName, other: VolumeName },
    /// The volume stays as it is.
    NotInSet(VolumeName),
    /// The last good backup is used, and the failed one is kept.
    NewerFailed { chosen: Box<Snapshot>, failed: Box<Snapshot> },
    /// A backup with a later date is not used, and is kept.
    Misdated(Box<Snapshot>),
    /// The user has named this backup, or it has not failed although it is no point-in-time copy.
    Imperfect { id: String, volume: VolumeName, description: String },
}

impl fmt::Display for SelectionWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SelectionWarning::DifferentTimes { volume, other } => {
                write!(f, "the backups of {volume} and {other} were taken at different times")
            }
            SelectionWarning::NotInSet(volume) => write!(f, "{volume} is not in this backup and is not restored"),
            SelectionWarning::NewerFailed { chosen, failed } => write!(
                f,
                "backup {} of {} is used, taken {}, because the newer one, taken {}, has failed; to use that: \
                 `--snapshot {}`",
                chosen.short_id(),
                chosen.volume,
                chosen.at.format_utc_minute(),
                failed.at.format_utc_minute(),
                failed.short_id()
            ),
            SelectionWarning::Misdated(other) => write!(
                f,
                "backup {id} of {} is not used, because its date, {}, is from a wrong clock; to use it: `--snapshot {id}`",
                other.volume,
                other.at.format_utc_minute(),
                id = other.short_id()
            ),
            SelectionWarning::Imperfect { id, volume, description } => {
                write!(f, "backup {id} of {volume} is {description}")
            }
        }
    }
}

/// Why no snapshots can be selected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("there is no backup of {0}")]
    NoBackup(VolumeName),
    #[error("there is no backup {0}")]
    UnknownId(String),
    #[error("more than one backup ID starts with {0}")]
    AmbiguousId(String),
    #[error("backup {id} belongs to {volume}, which is not a volume of this service")]
    OtherVolume { id: String, volume: VolumeName },
    #[error("every backup of {volume} has failed; the newest, {id}, may be corrupt")]
    OnlyFailed { volume: VolumeName, id: String },
}

/// Identifies a set by its cluster and time.
type SetKey<'a> = (Option<&'a str>, Timestamp);

fn set_key(snapshot: &Snapshot) -> SetKey<'_> {
    (snapshot.origin.as_ref().map(|origin| origin.cluster.as_str()), snapshot.at)
}

/// The number of snapshots that this snapshot's set should have. Absent if the snapshot is untagged.
fn set_size(snapshot: &Snapshot) -> Option<usize> {
    snapshot.origin.as_ref()?.volumes
}

/// The volumes in each set.
struct Sets<'a>(SortedMap<SetKey<'a>, SortedSet<&'a VolumeName>>);

impl<'a> Sets<'a> {
    fn from_snapshots(snapshots: &'a [Snapshot]) -> Sets<'a> {
        let mut sets = SortedMap::<_, SortedSet<_>>::new();
        for snapshot in snapshots {
            sets.entry(set_key(snapshot)).or_default().insert(&snapshot.volume);
        }
        Sets(sets)
    }

    /// False if the run was interrupted between two volumes.
    fn is_complete(&self, snapshot: &'a Snapshot) -> bool {
        set_size(snapshot).is_none_or(|size| self.0[&set_key(snapshot)].len() >= size)
    }

    /// Whether the snapshot's set has a snapshot of each of these volumes.
    fn has_all(&self, snapshot: &'a Snapshot, volumes: &SortedSet<VolumeName>) -> bool {
        volumes.iter().all(|volume| self.0[&set_key(snapshot)].contains(volume))
    }
}

/// Chooses the snapshots to restore from all that the repository has.
///
/// It first chooses one snapshot, the *anchor*, and then takes each volume from the anchor's set if possible, so that
/// the restored volumes are consistent with each other.
pub fn select(all: &[Snapshot], query: SnapshotQuery<'_>) -> Result<Selection, Unavailable> {
    let sets = Sets::from_snapshots(all);
    let candidates: Vec<&Snapshot> = all.iter().filter(|snapshot| query.volumes.contains(&snapshot.volume)).collect();

    let anchor = match query.id {
        Some(id) => Some(find_by_id(all, id, query.volumes)?),
        None => candidates.iter().copied().max_by_key(|snapshot| rank(snapshot, &sets, query)),
    };
    let Some(anchor) = anchor else {
        // No volume has a backup. Unless the service has no volumes, the error names one, preferably a required one.
        return match query.required.first().or(query.volumes.first()) {
            Some(volume) => Err(Unavailable::NoBackup(volume.clone())),
            None => Ok(Selection { snapshots: Vec::new(), warnings: Vec::new() }),
        };
    };

    // Untagged snapshots form no sets, so their newest backup consists of the newest snapshot of each volume.
    let uses_newest_of_each_volume = query.id.is_none() && set_size(anchor).is_none();

    let mut snapshots = Vec::new();
    let mut warnings = Vec::new();
    for volume in query.volumes {
        let of_volume: Vec<&Snapshot> = all.iter().filter(|snapshot| snapshot.volume == *volume).collect();
        let in_set = if anchor.volume == *volume {
            Some(anchor)
        } else {
            of_volume.iter().copied().find(|snapshot| set_key(snapshot) == set_key(anchor))
        };

        // If the set lacks the volume, a snapshot of another set may have to replace it.
        let is_required = query.required.contains(volume);
        let may_use_other_set = is_required || uses_newest_of_each_volume;
        let newest = of_volume.iter().copied().max_by_key(|snapshot| {
            (cluster_preference(snapshot, query.cluster), !snapshot.has_failed, snapshot.recency())
        });

        let chosen = match (in_set, newest) {
            (Some(snapshot), _) => snapshot,
            (None, Some(newest)) if may_use_other_set => {
                warnings
                    .push(SelectionWarning::DifferentTimes { volume: volume.clone(), other: anchor.volume.clone() });
                newest
            }
            (None, _) if is_required => return Err(Unavailable::NoBackup(volume.clone())),
            (None, _) => {
                warnings.push(SelectionWarning::NotInSet(volume.clone()));
                continue;
            }
        };

        if query.id.is_none() {
            if chosen.has_failed {
                return Err(Unavailable::OnlyFailed { volume: volume.clone(), id: chosen.short_id().to_owned() });
            }
            warnings.extend(newer_failure_warning(chosen, &of_volume));
            let misdated = of_volume.iter().filter(|other| other.is_misdated && other.at > chosen.at);
            let latest = misdated.max_by_key(|other| other.at);
            warnings.extend(latest.map(|other| SelectionWarning::Misdated(Box::new((*other).clone()))));
        }

        if let Some(warning) = chosen.warning() {
            let advice = suggest_alternative(chosen, &of_volume);
            let id = chosen.short_id().to_owned();
            warnings.push(SelectionWarning::Imperfect {
                id,
                volume: volume.clone(),
                description: format!("{warning}{advice}"),
            });
        }
        snapshots.push(chosen.clone());
    }

    Ok(Selection { snapshots, warnings })
}

/// Gives both dates if the chosen backup is older than a failed one.
fn newer_failure_warning(chosen: &Snapshot, of_volume: &[&Snapshot]) -> Option<SelectionWarning> {
    let failed = of_volume.iter().filter(|other| other.has_failed && set_key(other).0 == set_key(chosen).0);
    let newest = failed.filter(|other| other.recency() > chosen.recency()).max_by_key(|other| other.at)?;
    Some(SelectionWarning::NewerFailed { chosen: Box::new(chosen.clone()), failed: Box::new((*newest).clone()) })
}

/// The advice that follows the warning about `chosen`. It names the newest snapshot of the same volume and cluster
/// that has no warning, and is empty if there is none.
fn suggest_alternative(chosen: &Snapshot, of_volume: &[&Snapshot]) -> String {
    let (cluster, _) = set_key(chosen);
    let alternatives = of_volume.iter().filter(|other| {
        let (other_cluster, _) = set_key(other);
        other_cluster == cluster && other.warning().is_none()
    });
    let Some(newest) = alternatives.max_by_key(|other| other.recency()) else { return String::new() };

    format!(
        "; the newest point-in-time copy is `--snapshot {}`, taken {}",
        newest.short_id(),
        newest.at.format_utc_minute()
    )
}

/// Orders snapshots by how suitable their set is for a restore. The greatest is the best. In order of importance, the
/// best set is from this cluster, has not failed, has all required volumes, is complete, and is the newest.
fn rank<'a>(snapshot: &'a Snapshot, sets: &Sets<'a>, query: SnapshotQuery<'_>) -> impl Ord + use<> {
    // An untagged snapshot need not have the required volumes, because `select` adds the newest snapshot of each.
    let is_untagged = set_size(snapshot).is_none();
    let has_required = is_untagged || sets.has_all(snapshot, query.required);
    (
        cluster_preference(snapshot, query.cluster),
        !snapshot.has_failed,
        has_required,
        sets.is_complete(snapshot),
        snapshot.recency(),
    )
}

/// Greatest if this cluster created the snapshot, which is assumed if it has no origin. Another cluster may have newer
/// backups of a volume that only has the same name.
fn cluster_preference(snapshot: &Snapshot, cluster: &str) -> u32 {
    let creator = snapshot.origin.as_ref().map_or(cluster, |origin| &origin.cluster);
    incarnation::preference(creator, cluster)
}

fn find_by_id<'a>(all: &'a [Snapshot], id: &str, volumes: &SortedSet<VolumeName>) -> Result<&'a Snapshot, Unavailable> {
    let mut found = all.iter().filter(|snapshot| snapshot.id.starts_with(id));
    match (found.next(), found.next()) {
        (None, _) => Err(Unavailable::UnknownId(id.to_owned())),
        (Some(_), Some(_)) => Err(Unavailable::AmbiguousId(id.to_owned())),
        (Some(snapshot), None) if volumes.contains(&snapshot.volume) => Ok(snapshot),
        (Some(snapshot), None) => Err(Unavailable::OtherVolume { id: id.to_owned(), volume: snapshot.volume.clone() }),
    }
}

/// The IDs that retention keeps regardless of the `keep` setting. For each lineage of each volume, these are the newest
/// snapshot, the newest good one, and the newest one onto which archived PostgreSQL WAL can be replayed. The rest of
/// their sets is kept too. The snapshots of a volume that have no lineage are treated as one lineage.
///
/// A good snapshot has data, belongs to a complete set, has no warning (such as for missing files) and is a
/// point-in-time copy. An empty snapshot may be an accident: a host directory whose disk is not mounted appears
/// empty, but keeps its lineage.
pub fn protected_snapshot_ids(all: &[Snapshot]) -> SortedSet<String> {
    let sets = Sets::from_snapshots(all);
    let mut by_lineage = SortedMap::<_, Vec<&Snapshot>>::new();
    for snapshot in all {
        let lineage = snapshot.origin.as_ref().and_then(|origin| origin.lineage);
        by_lineage.entry((&snapshot.volume, lineage)).or_default().push(snapshot);
    }

    let mut protected_sets = SortedSet::new();
    for snapshots in by_lineage.values() {
        let newest = snapshots.iter().max_by_key(|snapshot| snapshot.at);
        // Tuples are compared field by field, so the criteria are in the order of their importance.
        let good = snapshots.iter().max_by_key(|snapshot| {
            let has_data = snapshot.bytes > 0;
            let has_no_warning = snapshot.warning().is_none();
            let is_point_in_time = snapshot.consistency.is_point_in_time();
            (has_data, !snapshot.has_failed, sets.is_complete(snapshot), has_no_warning, is_point_in_time, snapshot.at)
        });
        let wal_base =
            snapshots.iter().filter(|snapshot| snapshot.wal_base().is_some()).max_by_key(|snapshot| snapshot.at);
        protected_sets.extend(newest.into_iter().chain(good).chain(wal_base).map(|snapshot| set_key(snapshot)));
    }

    all.iter()
        .filter(|snapshot| protected_sets.contains(&set_key(snapshot)))
        .map(|snapshot| snapshot.id.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use orca_model::backup::{CopyConsistency, Lineage, Origin};
    use orca_model::id::VolumeId;

    use super::*;

    /// A set of the cluster `prod` with one volume for each letter. A snapshot's ID is its letter and its time, so
    /// `set(2, "ab")` has the snapshots `a2` and `b2`.
    fn set(at: u64, letters: &str) -> Vec<Snapshot> {
        let lineage = Some(Lineage { id: VolumeId(1), generation: 1 });
        let snapshots = letters.chars().map(|letter| Snapshot {
            id: format!("{letter}{at}"),
            volume: format!("shop/{letter}").parse().unwrap(),
            at: Timestamp(at),
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::Frozen,
            reason: None,
            origin: Some(Origin { cluster: "prod".to_owned(), lineage, volumes: Some(letters.len()), wal: None }),
        });
        snapshots.collect()
    }

    fn with_origin(mut set: Vec<Snapshot>, change: impl Fn(&mut Origin)) -> Vec<Snapshot> {
        set.iter_mut().for_each(|snapshot| change(snapshot.origin.as_mut().unwrap()));
        set
    }

    /// An untagged snapshot, which records neither a lineage nor the size of the set.
    fn untagged(at: u64, letter: &str) -> Vec<Snapshot> {
        with_origin(set(at, letter), |origin| (origin.lineage, origin.volumes) = (None, None))
    }

    /// Marks the snapshots as copied while their volume was in use, so that they are not point-in-time copies.
    fn in_use(set: Vec<Snapshot>) -> Vec<Snapshot> {
        set.into_iter().map(|snapshot| Snapshot { consistency: CopyConsistency::InUse, ..snapshot }).collect()
    }

    fn volume_names(letters: &str) -> SortedSet<VolumeName> {
        set(0, letters).into_iter().map(|snapshot| snapshot.volume).collect()
    }

    /// A set in which the only volume, `a`, has no data.
    fn empty_set(at: u64) -> Vec<Snapshot> {
        set(at, "a").into_iter().map(|snapshot| Snapshot { bytes: 0, ..snapshot }).collect()
    }

    /// A set in which the only volume, `a`, has this identity and generation.
    fn lineage_set(at: u64, id: u64, generation: u32) -> Vec<Snapshot> {
        with_origin(set(at, "a"), |origin| origin.lineage = Some(Lineage { id: VolumeId(id), generation }))
    }

    /// The selected IDs and the warnings for a service with the volumes `a` and `b`. `required` has one letter for each
    /// required volume.
    fn selected(sets: &[Vec<Snapshot>], required: &str, id: Option<&str>) -> String {
        let query =
            SnapshotQuery { volumes: &volume_names("ab"), required: &volume_names(required), id, cluster: "prod" };
        match select(&sets.concat(), query) {
            Ok(Selection { snapshots, warnings }) => Vec::from_iter(
                snapshots.into_iter().map(|snapshot| snapshot.id).chain(warnings.iter().map(ToString::to_string)),
            )
            .join(", "),
            Err(error) => error.to_string(),
        }
    }

    fn protected_ids(sets: &[Vec<Snapshot>]) -> String {
        Vec::from_iter(protected_snapshot_ids(&sets.concat())).join(" ")
    }

    #[test]
    fn a_restore_takes_all_volumes_from_one_set() {
        let sets = [set(1, "ab"), set(2, "ab"), set(3, "c")];
        assert_eq!(selected(&sets, "", None), "a2, b2");
        assert_eq!(selected(&sets, "", Some("b1")), "a1, b1");
        assert_eq!(selected(&sets, "", Some("a")), "more than one backup ID starts with a");
        assert_eq!(selected(&sets, "", Some("f")), "there is no backup f");
        assert_eq!(selected(&sets, "", Some("c")), "backup c belongs to shop/c, which is not a volume of this service");
        assert_eq!(selected(&[], "", None), "there is no backup of shop/a");
    }

    #[test]
    fn an_excluded_volume_is_left_alone_unless_its_data_is_gone() {
        let sets = [set(1, "ab"), set(2, "a")];
        assert_eq!(selected(&sets, "", None), "a2, shop/b is not in this backup and is not restored");
        assert_eq!(selected(&sets, "b", None), "a1, b1");
        assert_eq!(selected(&sets[1..], "b", None), "there is no backup of shop/b");
    }

    #[test]
    fn interrupted_runs_and_other_clusters_are_used_only_if_there_is_nothing_else() {
        let interrupted = set(2, "ab")[..1].to_vec();
        let foreign = with_origin(set(3, "ab"), |origin| origin.cluster = "test".to_owned());
        assert_eq!(selected(&[set(1, "ab"), interrupted, foreign.clone()], "", None), "a1, b1");
        assert_eq!(selected(&[foreign], "ab", None), "a3, b3");
    }

    #[test]
    fn backups_of_earlier_releases_and_inexact_copies_are_restored_with_a_warning() {
        let earlier = [untagged(1, "a"), untagged(2, "b"), untagged(3, "a"), untagged(4, "b")];
        assert_eq!(
            selected(&earlier, "", None),
            "a3, b4, the backups of shop/a and shop/b were taken at different times"
        );
        let warned = selected(&[set(1, "ab"), in_use(set(2, "ab"))], "", None);
        assert!(warned.starts_with("a2, b2, backup a2 of shop/a is not a point-in-time copy"), "{warned}");
        assert!(warned.contains("`--snapshot a1`"), "{warned}");
    }

    #[test]
    fn an_incomplete_backup_is_not_recommended_and_does_not_displace_the_last_good_one() {
        let mut incomplete = set(2, "a");
        incomplete[0].reason = Some("its pre-backup command failed".to_owned());
        let sets = [set(1, "a"), incomplete];

        let warned = selected(&sets, "", None);
        assert!(warned.contains("backup a2 of shop/a is incomplete: its pre-backup command failed"), "{warned}");
        assert!(warned.contains("`--snapshot a1`"), "{warned}");
        assert_eq!(protected_ids(&sets), "a1 a2");
    }

    #[test]
    fn retention_keeps_the_last_backup_with_data_of_a_volume_that_became_empty() {
        assert_eq!(protected_ids(&[set(1, "a"), set(2, "a"), empty_set(3), empty_set(4)]), "a2 a4");
        assert_eq!(protected_ids(&[empty_set(1), empty_set(2)]), "a2");
    }

    #[test]
    fn retention_keeps_the_last_good_set_of_every_identity_and_generation() {
        let history = [
            untagged(1, "a"),
            untagged(2, "a"),
            lineage_set(3, 1, 1),
            lineage_set(4, 1, 1),
            lineage_set(5, 1, 2),
            lineage_set(6, 2, 1),
            lineage_set(7, 2, 1),
        ];
        // The history has four lineages, counting the untagged snapshots as one. The newest of each is kept.
        assert_eq!(protected_ids(&history), "a2 a4 a5 a7");

        // `a4` is the newest snapshot, and `a2` is the newest point-in-time copy.
        assert_eq!(protected_ids(&[set(1, "a"), set(2, "a"), in_use(set(3, "a")), in_use(set(4, "a"))]), "a2 a4");

        // `b2` is the newest snapshot of `b`, and `a2` is in its set.
        assert_eq!(protected_ids(&[set(1, "ab"), set(2, "ab"), set(3, "a"), set(4, "a")]), "a2 a4 b2");

        // The second run was interrupted after `a2`, so the first set is the newest complete one.
        let interrupted = set(2, "ab")[..1].to_vec();
        assert_eq!(protected_ids(&[set(1, "ab"), interrupted]), "a1 a2 b1");
    }

    fn failed(set: Vec<Snapshot>) -> Vec<Snapshot> {
        in_use(set).into_iter().map(|snapshot| Snapshot { has_failed: true, ..snapshot }).collect()
    }

    #[test]
    fn a_failed_backup_is_restored_only_by_name_and_displaces_no_good_one() {
        const DAY: u64 = 24 * 60 * 60 * 1000;
        let sets = [in_use(set(1, "a")), failed(set(DAY, "a"))];
        let selection = selected(&sets, "a", None);
        assert!(selection.starts_with("a1, "), "{selection}");
        assert!(selection.contains("taken 1970-01-01") && selection.contains("taken 1970-01-02"), "{selection}");
        assert!(selected(&sets, "a", Some("a8")).starts_with("a86400000, "));
        assert_eq!(protected_ids(&sets), "a1 a86400000");

        assert!(selected(&sets[1..], "a", None).starts_with("every backup of shop/a has failed"));
    }

    #[test]
    fn a_backup_from_a_wrong_clock_is_not_the_newest() {
        let misdated =
            Vec::from_iter(set(9, "ab").into_iter().map(|snapshot| Snapshot { is_misdated: true, ..snapshot }));
        let selection = selected(&[set(1, "ab"), set(2, "ab"), misdated.clone()], "", None);
        assert!(selection.starts_with("a2, b2, backup a9 of shop/a is not used"), "{selection}");
        assert_eq!(selected(&[misdated], "", None), "a9, b9");
    }
}
