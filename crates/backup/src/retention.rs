//! Deletes the backups that the retention policy does not keep, and the data that only they needed.
//!
//! Nothing is deleted while any file is known to be bad: the backups that would remain may not be restorable, and the
//! data that a bad snapshot or index file refers to would appear unused. For the same reason, the data of a
//! [quarantined](crate::quarantine) snapshot is kept for as long as the policy would keep that snapshot.
//!
//! The repository has restic's format. A backup is stored as a *snapshot*, whose directories (*trees*) and file
//! contents are *blobs* in *pack* files. Deleting a snapshot frees no space: a *prune* then deletes or rewrites the
//! packs that have unused blobs. A *quarantined* snapshot is one that a repair has moved out of the repository because
//! some of its data was missing. A prune does not see it, so a `PackHold` protects the packs that it may need.
//!
//! Several clusters can share a repository; a snapshot's `hostname` is the name of its cluster. A *partial* snapshot is
//! a temporary one that a running backup takes before it pauses the containers. An *incomplete* snapshot is a finished
//! backup with a defect, such as a failed pre-backup command.

mod pack_hold;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use orca_model::backup::repository::{BackupReference, BadFile, RepositoryReport, RetentionRequest};
use orca_model::backup::spec::{RetentionPeriod, RetentionPolicy};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_rules::backup_set::protected_snapshot_ids;
use rustic_core::jiff::{Span, Timestamp, Zoned};
use rustic_core::repofile::{BlobType, SnapshotFile, SnapshotId};
use rustic_core::{Credentials, Id, KeepOptions, PruneOptions, Repository, RepositoryBackends, RusticError};

use self::pack_hold::PackHold;
use crate::catalog::Catalog;
use crate::check::{PackSelection, reference};
use crate::corruption::SnapshotListing;
use crate::image::parse_image_backup;
use crate::lock::Mode;
use crate::progress::send_warning;
use crate::quarantine::{self, QuarantinedSnapshot};
use crate::repository::{BackupError, OpenRepository, Result, library_options, parse_snapshot};
use crate::state::parse_state_backup;
use crate::store::layer::layered_store;
use crate::store::unix_millis;
use crate::tags::{DEFAULT_SCHEDULE_TAG, PARTIAL_TAG, PREVIEW_TAG, image_reference, incompleteness_reason};

/// The time that an admin has to return missing files after a repair, regardless of the policy.
const QUARANTINE_AGE_MIN: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// What one run deletes.
struct RetentionPlan<'a> {
    expired: Vec<&'a SnapshotFile>,
    expired_in_quarantine: Vec<&'a SnapshotFile>,
    /// The time of the last repair that quarantined a snapshot whose data is kept. Packs up to this time are held.
    hold_cutoff: Option<Timestamp>,
}

impl OpenRepository {
    /// Returns the deleted backups, oldest first.
    pub fn apply_retention(&self, request: &RetentionRequest) -> Result<Vec<BackupReference>> {
        // Most runs delete nothing, and need no lock.
        if select_expired(&self.all_snapshots()?, request)?.is_empty() {
            return Ok(Vec::new());
        }

        // The snapshots may have changed before the lock was taken, so they are read again.
        let lock = self.lock(Mode::Exclusive)?;
        let cipher = self.cipher();
        let SnapshotListing { snapshots, mut bad_files } = SnapshotListing::read(&*self.store, &cipher)?;
        let catalog = Catalog::load(&*self.store, &cipher)?;
        bad_files.extend(catalog.bad_files());
        bad_files.extend(self.key.bad_files.iter().cloned());
        if !bad_files.is_empty() {
            return Err(corruption_error(bad_files));
        }

        // Planning a prune reads the packs with trees. If it fails, these packs are checked for the cause.
        let tree_packs =
            catalog.indexed.values().filter(|pack| pack.blobs.iter().any(|blob| blob.kind == BlobType::Tree));
        let tree_packs = tree_packs.map(|pack| pack.id).collect();

        let store = lock.guarded_store();
        let quarantined = quarantine::load_snapshots(&*store, &cipher)?;
        let RetentionPlan { mut expired, expired_in_quarantine, hold_cutoff } =
            plan_retention(&snapshots, &quarantined, request)?;
        let hold = PackHold::new(store.clone(), cipher.clone(), &catalog, hold_cutoff);
        let missing_packs = catalog.missing_expiring_packs();
        drop(catalog);

        // `missing_packs` were due for deletion and are already gone. No backup needs them, but a prune may read them,
        // so they are reported as the cause if it fails.
        let expired_ids = expired.iter().map(|snapshot| snapshot.id).collect();
        self.delete_and_prune(hold, expired_ids, tree_packs)
            .map_err(|error| if missing_packs.is_empty() { error } else { corruption_error(missing_packs) })?;
        for snapshot in &expired_in_quarantine {
            quarantine::delete_snapshot(&*store, &snapshot.id)?;
        }

        // The result lists each deleted backup once. A partial snapshot is not a backup, and a snapshot that was copied
        // back from the quarantine is in both lists.
        expired.extend(expired_in_quarantine);
        expired.retain(|snapshot| !snapshot.tags.contains(PARTIAL_TAG));
        expired.stable_sort_by_key(|snapshot| (snapshot.time.timestamp(), snapshot.id));
        expired.dedup_by_key(|snapshot| snapshot.id);
        Ok(expired.into_iter().map(reference).collect())
    }

    /// Fails only if the snapshots were not deleted. Data that cannot be pruned now is pruned by a later run.
    fn delete_and_prune(&self, hold: PackHold, expired: Vec<SnapshotId>, tree_packs: BTreeSet<Id>) -> Result<()> {
        let backends = RepositoryBackends::new(layered_store(Arc::new(hold)), None);
        let repository = Repository::new(&library_options(), &backends)?;
        let repository = repository.open(&Credentials::Masterkey(self.key.master_key.clone()))?;

        // With the default options, an unused pack is only marked, and deleted a day later. The delay is needed because
        // an earlier release of Orca may be writing a backup without a lock.
        let mut options = PruneOptions::default();
        options.ignore_snaps = expired;

        // Planning fails unless the index has every blob of the remaining snapshots, so it precedes the deletion.
        let plan = repository.prune_plan(&options).map_err(|error| self.diagnose_prune(error, tree_packs))?;
        repository.delete_snapshots(&options.ignore_snaps)?;

        let repacked = plan.repack_packs().iter().map(|id| **id).collect();
        if let Err(error) = repository.prune(&options, plan) {
            let reason = self.diagnose_prune(error, repacked);
            send_warning(format!("the space of the deleted backups was not freed: {reason}"));
        }
        Ok(())
    }

    /// Replaces the library's error if one of the packs that it has read is the cause.
    fn diagnose_prune(&self, error: Box<RusticError>, packs: BTreeSet<Id>) -> BackupError {
        match self.inspect(PackSelection::Only(packs)) {
            // Any deployer may read this message, so it does not name the backups.
            Ok(report) if !report.is_clean() => {
                BackupError::Corrupt(RepositoryReport { lost_backups: Vec::new(), ..report }.describe_corruption(None))
            }
            Ok(_) | Err(_) => error.into(),
        }
    }
}

fn corruption_error(bad_files: Vec<BadFile>) -> BackupError {
    BackupError::Corrupt(RepositoryReport { bad_files, ..RepositoryReport::default() }.describe_corruption(None))
}

/// Applies the policy as if the quarantined backups were in the repository, except that they displace no restorable
/// one. For example, with "keep the last 2" and a quarantined backup in second place, the third is kept too.
fn plan_retention<'a>(
    snapshots: &'a [SnapshotFile],
    quarantined: &'a [QuarantinedSnapshot],
    request: &RetentionRequest,
) -> Result<RetentionPlan<'a>> {
    // A snapshot file that was copied back from the quarantine is in both lists, and must count only once.
    let backups = quarantined.iter().filter_map(|snapshot| snapshot.backup.as_ref());
    let mut all = snapshots.to_vec();
    all.extend(backups.filter(|backup| snapshots.iter().all(|other| other.id != backup.id)).cloned());
    let expired_ids = SortedSet::from_iter(select_expired(&all, request)?.iter().map(|snapshot| snapshot.id));

    // A restorable backup is deleted only if it expires both with and without the quarantined ones.
    let mut expired = select_expired(snapshots, request)?;
    expired.retain(|snapshot| expired_ids.contains(&snapshot.id));

    let mut plan = RetentionPlan { expired, expired_in_quarantine: Vec::new(), hold_cutoff: None };
    for QuarantinedSnapshot { backup, quarantined_at } in quarantined {
        let millis = u64::try_from(quarantined_at.as_millisecond()).unwrap_or(0);
        let is_recent = request.now.since(orca_model::time::Timestamp(millis)) < QUARANTINE_AGE_MIN;
        let is_kept_by_policy = backup.as_ref().is_some_and(|backup| !expired_ids.contains(&backup.id));
        if is_recent || is_kept_by_policy {
            plan.hold_cutoff = plan.hold_cutoff.max(Some(*quarantined_at));
        } else {
            plan.expired_in_quarantine.extend(backup);
        }
    }
    Ok(plan)
}

/// The snapshots to delete. Those of other programs and other clusters are never among them.
fn select_expired<'a>(all: &'a [SnapshotFile], request: &RetentionRequest) -> Result<Vec<&'a SnapshotFile>> {
    let own = all.iter().filter(|snapshot| is_considered(snapshot, request));
    let volume_backups = Vec::from_iter(own.filter_map(parse_snapshot));
    // The most complete and consistent backups of each volume are kept regardless of the policy.
    let protected = protected_snapshot_ids(&volume_backups);
    select_unkept(all, request, &protected)
}

/// The snapshots that the policy does not keep, except for those with a `protected` ID.
pub fn select_unkept<'a>(
    all: &'a [SnapshotFile],
    request: &RetentionRequest,
    protected: &SortedSet<String>,
) -> Result<Vec<&'a SnapshotFile>> {
    let own = all.iter().filter(|snapshot| is_considered(snapshot, request));

    let mut expired = Vec::new();
    // The policy applies separately to each volume and to the cluster state. A snapshot's path identifies which it is.
    let mut by_path = SortedMap::<String, Vec<&SnapshotFile>>::new();
    for snapshot in own {
        if is_of_removed_preview(snapshot, request) {
            if is_old_enough(snapshot, request) {
                expired.push(snapshot);
            }
        } else if snapshot.tags.contains(PARTIAL_TAG) {
            // No backup is running while the lock is held, so a partial snapshot is from an interrupted one.
            expired.push(snapshot);
        } else if is_subject_to_policy(snapshot, request)
            && (parse_snapshot(snapshot).is_some() || parse_state_backup(snapshot).is_some())
        {
            by_path.entry(snapshot.paths.to_string()).or_default().push(snapshot);
        }
    }

    if request.keep.keeps_everything() {
        return Ok(expired);
    }

    for mut snapshots in by_path.into_values() {
        // Failed backups are retried, so incomplete ones would soon displace all complete ones. The policy is therefore
        // also applied to the complete ones alone, and a snapshot stays if either result keeps it.
        let mut complete = snapshots.clone();
        complete.retain(|snapshot| incompleteness_reason(snapshot).is_none());
        let kept_among_all = select_kept(&snapshots, request)?;
        let kept_among_complete = select_kept(&complete, request)?;
        let kept = &kept_among_all | &kept_among_complete;

        snapshots.retain(|snapshot| !kept.contains(&snapshot.id) && !protected.contains(snapshot.id.to_hex().as_str()));
        expired.extend(snapshots.into_iter().filter(|snapshot| is_old_enough(snapshot, request)));
    }

    let images = select_unused_images(all, &expired, request);
    expired.extend(images);
    Ok(expired)
}

/// The backups of container images that this cluster no longer needs, and that no remaining state backup of any cluster
/// refers to.
fn select_unused_images<'a>(
    all: &'a [SnapshotFile],
    expired: &[&SnapshotFile],
    request: &RetentionRequest,
) -> Vec<&'a SnapshotFile> {
    // If it is unknown which images the cluster needs, all are kept.
    let Some(needed) = &request.images else { return Vec::new() };

    // A state backup has a tag for each image that it refers to.
    let expired: SortedSet<SnapshotId> = expired.iter().map(|snapshot| snapshot.id).collect();
    let remaining = all.iter().filter(|snapshot| !expired.contains(&snapshot.id));
    let tags: SortedSet<&String> = remaining.flat_map(|snapshot| snapshot.tags.iter()).collect();

    let candidates = all.iter().filter(|snapshot| {
        is_considered(snapshot, request) && is_subject_to_policy(snapshot, request) && is_old_enough(snapshot, request)
    });
    let unused = candidates.filter(|snapshot| {
        parse_image_backup(snapshot)
            .is_some_and(|image| !needed.contains(&image.content) && !tags.contains(&image_reference(&image.content)))
    });
    unused.collect()
}

/// Whether this is the backup of a preview, which is a temporary copy of a project, and that preview no longer exists.
fn is_of_removed_preview(snapshot: &SnapshotFile, request: &RetentionRequest) -> bool {
    // If it is unknown which previews exist, none counts as removed.
    let Some(previews) = &request.previews else { return false };
    if !snapshot.tags.contains(PREVIEW_TAG) {
        return false;
    }

    // A backup that is newer than the request may belong to a preview that the request does not list yet.
    parse_snapshot(snapshot).is_some_and(|backup| !previews.contains(&backup.volume.project) && backup.at < request.now)
}

/// Other clusters that share the repository may have volumes of the same name. A snapshot with a date in the future is
/// kept, and must not displace a newer one.
fn is_considered(snapshot: &SnapshotFile, request: &RetentionRequest) -> bool {
    snapshot.hostname == request.host
        && !orca_model::time::Timestamp(unix_millis(&snapshot.time)).is_in_future(request.now)
}

fn is_subject_to_policy(snapshot: &SnapshotFile, request: &RetentionRequest) -> bool {
    !request.is_default_policy || snapshot.tags.contains(DEFAULT_SCHEDULE_TAG)
}

fn is_old_enough(snapshot: &SnapshotFile, request: &RetentionRequest) -> bool {
    let age = request.now.since(orca_model::time::Timestamp(unix_millis(&snapshot.time)));
    age >= request.keep.age_min()
}

/// The snapshots of one volume, or of the cluster state, that a rule of the policy keeps. The newest is always kept.
fn select_kept(snapshots: &[&SnapshotFile], request: &RetentionRequest) -> Result<SortedSet<SnapshotId>> {
    let RetentionPolicy { last, hourly, daily, weekly, monthly, yearly, within } = request.keep;
    let mut options = KeepOptions::default();
    options.keep_last = keep_count(last.max(1));
    options.keep_hourly = keep_count(hourly);
    options.keep_daily = keep_count(daily);
    options.keep_weekly = keep_count(weekly);
    options.keep_monthly = keep_count(monthly);
    options.keep_yearly = keep_count(yearly);

    let decisions = options.apply(snapshots.iter().copied().cloned().collect(), &Zoned::now())?;
    let mut kept =
        SortedSet::from_iter(decisions.iter().filter(|decision| decision.keep).map(|decision| decision.snapshot.id));

    if let Some(period) = within {
        // As in restic, the period ends at the newest snapshot that is not in the future.
        let past = snapshots.iter().filter(|snapshot| unix_millis(&snapshot.time) <= request.now.0);
        let end = past.map(|snapshot| &snapshot.time).max();
        let start = end.and_then(|end| subtract_period(end, period)).unwrap_or(Timestamp::MIN);
        kept.extend(snapshots.iter().filter(|snapshot| snapshot.time.timestamp() > start).map(|snapshot| snapshot.id));
    }
    Ok(kept)
}

/// Converts a count of a retention policy, in which zero disables the rule.
fn keep_count(count: u32) -> Option<i32> {
    (count > 0).then(|| i32::try_from(count).unwrap_or(i32::MAX))
}

/// `None` if the period is longer than the calendar.
fn subtract_period(end: &Zoned, period: RetentionPeriod) -> Option<Timestamp> {
    let span = Span::new().try_years(i64::from(period.years)).ok()?;
    let span = span.try_months(i64::from(period.months)).ok()?;
    let span = span.try_days(i64::from(period.days)).ok()?;
    let span = span.try_hours(i64::from(period.hours)).ok()?;
    let span = span.try_seconds(i64::from(period.seconds)).ok()?;
    Some(end.checked_sub(span).ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use orca_model::id::Label;
    use rustic_core::SnapshotOptions;
    use rustic_core::jiff::tz::TimeZone;

    use super::*;
    use crate::codec::hash;

    /// 2024-03-31 12:30 UTC.
    const NOW: u64 = 1_711_888_200_000;
    const HOUR: u64 = 3_600_000;
    // The path and the tags of each kind of snapshot.
    const VOLUME: [&str; 2] = ["/shop/data", "orca,frozen"];
    const STATE: [&str; 2] = ["/cluster.orca", "orca"];
    const PREVIEW: [&str; 2] = ["/shop-pr-1/data", "orca,frozen,preview"];

    fn snapshot([path, tags]: [&str; 2], age_hours: u64) -> SnapshotFile {
        let time = Timestamp::from_millisecond((NOW - age_hours * HOUR) as i64).unwrap();
        let mut options = SnapshotOptions::default();
        options.host = Some("prod".to_owned());
        options.time = Some(time.to_zoned(TimeZone::UTC));

        let mut snapshot = options.add_tags(tags).unwrap().to_snapshot().unwrap();
        snapshot.paths.add(path.to_owned());
        snapshot.id = hash(&age_hours.to_le_bytes()).into();
        snapshot
    }

    fn request(keep: RetentionPolicy) -> RetentionRequest {
        let now = orca_model::time::Timestamp(NOW);
        RetentionRequest {
            keep,
            host: "prod".to_owned(),
            previews: Some(SortedSet::new()),
            images: None,
            now,
            is_default_policy: false,
        }
    }

    /// The ages of the deleted snapshots, in hours.
    fn expired_ages(kind: [&str; 2], ages: &[u64], request: &RetentionRequest) -> Vec<u64> {
        let snapshots = Vec::from_iter(ages.iter().map(|age| snapshot(kind, *age)));
        let expired = select_expired(&snapshots, request).unwrap();
        expired.iter().map(|snapshot| (NOW - unix_millis(&snapshot.time)) / HOUR).collect()
    }

    fn within(period: &str) -> RetentionPolicy {
        RetentionPolicy { within: Some(period.parse().unwrap()), ..RetentionPolicy::default() }
    }

    #[test]
    fn no_backup_younger_than_48_hours_is_deleted_unless_the_policy_allows_it() {
        let daily = RetentionPolicy { daily: 1, ..RetentionPolicy::default() };
        let last = RetentionPolicy { last: 2, ..RetentionPolicy::default() };

        // A policy that has only `last` has no minimum age, and a short `within` lowers the minimum.
        for kind in [VOLUME, STATE] {
            let ages = [0, 1, 5, 47, 49];
            assert_eq!(expired_ages(kind, &ages, &request(daily)), [49]);
            assert_eq!(expired_ages(kind, &ages, &request(RetentionPolicy { last: 1, ..daily })), [49]);
            assert_eq!(expired_ages(kind, &ages, &request(last)), [5, 47, 49]);
            assert_eq!(expired_ages(kind, &ages, &request(RetentionPolicy { daily: 1, ..within("2h") })), [5, 47, 49]);
            assert!(expired_ages(kind, &ages, &request(RetentionPolicy::default())).is_empty());
        }
    }

    #[test]
    fn backups_whose_command_failed_displace_no_others() {
        let failed = ["/shop/data", "orca,frozen,before-failed"];
        let snapshots = [snapshot(failed, 0), snapshot(failed, 1), snapshot(VOLUME, 2), snapshot(VOLUME, 3)];

        // The newest snapshot is kept, and so is the newest complete one.
        let request = request(RetentionPolicy { last: 1, ..RetentionPolicy::default() });
        let expired = select_expired(&snapshots, &request).unwrap();
        assert_eq!(Vec::from_iter(expired.iter().map(|snapshot| snapshot.id)), [snapshots[1].id, snapshots[3].id]);
    }

    #[test]
    fn an_image_is_kept_while_the_cluster_or_a_kept_state_backup_needs_it() {
        let snapshots = [
            snapshot([STATE[0], "orca,needs-image:sha256:aa"], 1),
            snapshot([STATE[0], "orca,needs-image:sha256:aa,needs-image:sha256:bb"], 100),
            snapshot(["/images.orca/aa.tar", "orca-image"], 101),
            snapshot(["/images.orca/bb.tar", "orca-image"], 102),
            snapshot(["/images.orca/cc.tar", "orca-image"], 103),
            snapshot(["/images.orca/dd.tar", "orca-image"], 2),
        ];
        let daily = RetentionPolicy { daily: 1, ..RetentionPolicy::default() };
        let needed = Some(SortedSet::from(["sha256:cc".to_owned()]));

        // The state backup of age 100 expires, and with it image `bb`. The newer state backup needs `aa`, the cluster
        // needs `cc`, and `dd` is too young.
        for (keep, images, expected) in [
            (daily, needed.clone(), vec![100, 102]),
            (daily, None, vec![100]),
            (RetentionPolicy::default(), needed, vec![]),
        ] {
            let expired = select_expired(&snapshots, &RetentionRequest { images, ..request(keep) }).unwrap();
            let ages = Vec::from_iter(expired.iter().map(|snapshot| (NOW - unix_millis(&snapshot.time)) / HOUR));
            assert_eq!(ages, expected);
        }
    }

    #[test]
    fn a_quarantined_snapshot_keeps_its_data_for_30_days_and_while_the_policy_keeps_it() {
        const DAY: u64 = 24;
        let snapshots = [snapshot(VOLUME, 0), snapshot(VOLUME, 50 * DAY)];
        let backup = Some(snapshot(VOLUME, 40 * DAY));

        // `last` is the number of backups to keep, and `age_days` is the time since the repair. The quarantined backup
        // is the second newest, so `last = 2` keeps it. With `last = 1`, the backup of age 50 days is always deleted,
        // and the quarantined one once the repair is 30 days old.
        for (backup, last, age_days, is_held, deleted_count) in [
            (backup.clone(), 2, 31, true, 0),
            (backup.clone(), 1, 29, true, 1),
            (backup, 1, 31, false, 2),
            (None, 2, 29, true, 0),
            (None, 2, 31, false, 0),
        ] {
            let quarantined_at = snapshot(VOLUME, age_days * DAY).time.timestamp();
            let quarantined = [QuarantinedSnapshot { backup, quarantined_at }];
            let request = request(RetentionPolicy { last, ..RetentionPolicy::default() });

            let plan = plan_retention(&snapshots, &quarantined, &request).unwrap();
            assert_eq!(plan.hold_cutoff, is_held.then_some(quarantined_at), "{last} {age_days}");
            assert_eq!(plan.expired.len() + plan.expired_in_quarantine.len(), deleted_count, "{last} {age_days}");
        }
    }

    #[test]
    fn hourly_and_within_count_from_the_newest_backup() {
        let hourly = RetentionPolicy { hourly: 2, ..RetentionPolicy::default() };
        assert_eq!(expired_ages(VOLUME, &[100, 110, 120], &request(hourly)), [120]);
        assert_eq!(expired_ages(VOLUME, &[100, 123, 124], &request(within("1d"))), [124]);

        // A month before March 31 is February 29.
        assert_eq!(expired_ages(VOLUME, &[0, 30 * 24, 32 * 24], &request(within("1m"))), [32 * 24]);
        // Neither a period that overflows the calendar nor an empty one deletes a backup.
        for period in ["4000000000y", "0h"] {
            assert!(expired_ages(VOLUME, &[0, 9_000], &request(within(period))).is_empty(), "{period}");
        }
    }

    #[test]
    fn the_backups_of_a_removed_preview_are_deleted_even_without_a_policy() {
        let removed = request(RetentionPolicy::default());
        assert_eq!(expired_ages(PREVIEW, &[47, 49], &removed), [49]);
        assert_eq!(expired_ages(PREVIEW, &[50, 60], &removed), [50, 60]);

        // The path is that of the preview, but the snapshot lacks the tag `preview`.
        assert!(expired_ages([PREVIEW[0], VOLUME[1]], &[50], &removed).is_empty(), "a project had the same name");

        // The backups stay if the previews are unknown, or if this one still exists.
        for previews in [None, Some(SortedSet::from([Label::new("shop-pr-1").unwrap()]))] {
            assert!(expired_ages(PREVIEW, &[50, 60], &RetentionRequest { previews, ..removed.clone() }).is_empty());
        }
    }

    #[test]
    fn the_default_policy_deletes_only_the_backups_of_the_default_schedule() {
        let request = RetentionRequest { is_default_policy: true, ..request(RetentionPolicy::OF_DEFAULT_SCHEDULE) };
        let ages = Vec::from_iter((0..40).map(|days| days * 24));
        assert!(expired_ages(VOLUME, &ages, &request).is_empty() && expired_ages(STATE, &ages, &request).is_empty());

        let expired = expired_ages(["/shop/data", "orca,frozen,default-schedule"], &ages, &request);
        assert!(expired.len() > 20 && expired.iter().all(|age| *age >= 7 * 24), "{expired:?}");
    }
}
