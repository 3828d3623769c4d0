//! Decides when a node scans its volumes, and tracks which replicas the last scan does not cover. One scan runs at a time.

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use orca_model::volume::scan::{DesiredVolumes, Presence, VolumeReport};

/// Bounds the time until the first file in an image volume, or the loss of a volume, is noticed. A rollout requests a scan
/// of its own.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Scans {
    desired: DesiredVolumes,
    report: VolumeReport,
    /// Replicas that have changed since the last scan began.
    changed: SortedSet<ReplicaId>,
    /// While a scan runs: the changed replicas that it covers.
    running: Option<SortedSet<ReplicaId>>,
    is_requested: bool,
    has_failed: bool,
    next_scan_at: Timestamp,
}

impl Scans {
    pub(super) fn set_desired_state(&mut self, desired: &DesiredVolumes) {
        if self.desired != *desired {
            self.desired = desired.clone();
            self.is_requested = true;
        }
    }

    /// Requests a scan, because this replica's volumes or their content may have changed since the last one.
    pub(super) fn invalidate(&mut self, replica: ReplicaId) {
        self.changed.insert(replica);
        self.is_requested = true;
    }

    /// Invalidates the scan of a replica only if it may have an image volume that the cluster has no record of.
    pub(super) fn invalidate_unrecorded(&mut self, replica: ReplicaId) {
        let has_unrecorded =
            self.report.image_paths_of(replica).any(|(_, found)| !is_recorded(&self.desired, &found.location));
        if has_unrecorded || self.running.as_ref().is_some_and(|covered| covered.contains(&replica)) {
            self.invalidate(replica);
        }
    }

    pub(super) fn poll(&mut self, now: Timestamp) -> Option<DesiredVolumes> {
        let is_due = now >= self.next_scan_at || self.is_requested && !self.has_failed;
        if self.running.is_some() || !is_due {
            return None;
        }

        self.is_requested = false;
        self.running = Some(std::mem::take(&mut self.changed));
        // A later desired state may create a new volume under the same name while this scan runs.
        let mut desired = self.desired.clone();
        desired.copies.retain(|copy| !copy.delete || self.report.presence(copy) != Some(&Presence::Absent));
        Some(desired)
    }

    /// Returns whether the report has changed, and the replicas that it covers now.
    pub(super) fn finish(&mut self, result: Option<VolumeReport>, now: Timestamp) -> (bool, SortedSet<ReplicaId>) {
        let covered = self.running.take().unwrap_or_default();
        self.has_failed = result.is_none();
        let Some(mut report) = result else {
            self.changed.extend(covered);
            self.next_scan_at = now + RETRY_DELAY;
            return (false, SortedSet::new());
        };
        self.next_scan_at = now + SCAN_INTERVAL;
        let deleted = self.report.copies.iter().filter(|(copy, presence)| {
            copy.delete && *presence == Presence::Absent && self.desired.copies.contains(copy)
        });
        report.copies.extend(deleted.cloned());
        let has_changed = std::mem::replace(&mut self.report, report) != self.report;
        (has_changed, covered)
    }

    pub(super) fn report<T>(&self, replicas: &SortedMap<ReplicaId, T>) -> VolumeReport {
        let pending = self.changed.iter().chain(self.running.iter().flatten());
        let unscanned = pending.filter(|replica| replicas.contains_key(replica)).copied().collect();
        VolumeReport { unscanned, ..self.report.clone() }
    }
}

fn is_recorded(desired: &DesiredVolumes, location: &Location) -> bool {
    desired.copies.iter().any(|copy| copy.location == *location)
}
