//! Decides whether a [WAL archive](orca_model::postgres::wal) has a problem, and when it gets a new base.
//!
//! A base is never requested by an event such as a restore. It is needed whenever the node's report shows that the newest
//! one is not continued, so a leader change or a restored state cannot lose the request.

pub(crate) mod apply;

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::OperationKind;
use orca_model::postgres::wal::{WalArchiving, WalProblemKind, WalRecord, WalReport, WalUpdate};
use orca_model::report::replica::Phase;
use orca_model::state::{PlacementState, State};
use orca_model::time::Timestamp;
use orca_model::volume::Location;

use crate::view::View;

/// The pause after the first base. It doubles with each further one, because each reads the whole database.
const BASE_PAUSE_MIN: Duration = Duration::from_secs(15);
const BASE_PAUSE_MAX: Duration = Duration::from_secs(30 * 60);
/// The first attempt can fail harmlessly: the server may still be starting, or may not have archived a segment yet.
const REPORTED_FAILURES_MIN: u32 = 3;

/// A volume whose WAL is archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedDatabase {
    pub service: ServiceName,
    pub volume: VolumeName,
    pub node: NodeId,
    /// The node of the standby, which writes to the same archive.
    pub standby_node: Option<NodeId>,
    pub archiving: WalArchiving,
    /// The location of the volume, if a replica that archives is ready.
    pub running_in: Option<Location>,
}

/// The bases that a leader has recently taken of one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BaseAttempts {
    count: u32,
    /// On the monotonic clock.
    finished_at: Timestamp,
    /// The number of consecutive attempts that created no base, and the last reason.
    failures: Option<(u32, String)>,
}

/// The consequences of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// Absent if the record is current.
    pub update: Option<WalUpdate>,
    pub needs_base: bool,
}

impl BaseAttempts {
    pub fn is_due(&self, now: Timestamp) -> bool {
        let Some(doublings) = self.count.checked_sub(1) else { return true };
        now.since(self.finished_at) >= BASE_PAUSE_MIN.saturating_mul(1 << doublings.min(16)).min(BASE_PAUSE_MAX)
    }

    /// `failure` is the reason why the attempt created no base.
    pub fn record(&mut self, failure: Option<String>, now: Timestamp) {
        if now.since(self.finished_at) >= 2 * BASE_PAUSE_MAX && self.failures.is_none() {
            self.count = 0;
        }

        let failure_count = self.failures.as_ref().map_or(0, |(count, _)| *count);
        self.count = self.count.saturating_add(1);
        self.finished_at = now;
        self.failures = failure.map(|reason| (failure_count.saturating_add(1), reason));
    }

    fn persistent_failure(&self) -> Option<&str> {
        let (_, reason) = self.failures.as_ref().filter(|(count, _)| *count >= REPORTED_FAILURES_MIN)?;
        Some(reason)
    }
}

/// The archived volumes that have data on a node.
pub fn archived_databases(view: View<'_>) -> Vec<ArchivedDatabase> {
    let state = view.state;
    let databases = state.wal_volumes().filter_map(|(service, volume)| {
        let record = state.volumes.get(&volume).filter(|_| state.backup_skip_reason(&volume).is_none())?;
        Some(ArchivedDatabase {
            service: service.clone(),
            node: record.node,
            standby_node: record.standby.copy.as_ref().map(|copy| copy.node),
            archiving: state.wal_archiving_of(&volume)?,
            running_in: is_archiving(view, service, record.node).then(|| record.location.clone()),
            volume,
        })
    });
    databases.collect()
}

/// Whether a replica on this node is ready, and was created with `archive_wal`.
fn is_archiving(view: View<'_>, service: &ServiceName, node: NodeId) -> bool {
    let Some(deployed) = view.state.services.get(service) else { return false };
    view.state.placements_of(service).any(|(id, placement)| {
        let template = deployed.revisions.get(&placement.revision);
        placement.state == PlacementState::Serve
            && template.is_some_and(|template| template.spec.wal_volume().is_some())
            && view.inventory.replica(node, id).is_some_and(|replica| replica.phase == Phase::Ready)
    })
}

/// The volumes that have a record of an archive, but are no longer archived.
pub fn disabled_volumes(state: &State) -> Vec<VolumeName> {
    let recorded = state.backups.volumes.iter().filter(|(_, record)| record.wal.is_some()).map(|(volume, _)| volume);
    recorded.filter(|volume| state.wal_archiving_of(volume).is_none()).cloned().collect()
}

/// Whether a base may start. Another backup of the volume may become one.
pub fn may_take_base(state: &State, volume: &VolumeName) -> bool {
    // Until a lost volume is restored, a backup of it would displace the one with its data.
    let is_lost = state.backups.volumes.get(volume).is_some_and(|record| record.lost);
    let mut operations = state.operations.active();
    !is_lost
        && !operations.any(|operation| {
            matches!(operation.kind, OperationKind::Backup { .. })
                && operation.volume_sets.iter().any(|volumes| volumes.contains(volume))
        })
}

/// Whether the volume may be an empty one that awaits a restore: it was never restored, and never backed up. If the
/// repository has backups under its name, an automatic base would replace them as the newest.
pub fn may_await_restore(state: &State, database: &ArchivedDatabase) -> bool {
    let source = database.archiving.source;
    let last = state.backups.volumes.get(&database.volume).and_then(|record| record.last.as_ref());
    source.generation <= 1 && last.is_none_or(|last| last.volume_id().is_some_and(|id| id != source.volume))
}

/// Compares a node's report with the record. Only the report of a running server can show that a base is continued.
pub fn assess(record: Option<&WalRecord>, report: &WalReport, is_running: bool, attempts: &BaseAttempts) -> Assessment {
    let recorded = record.and_then(|record| record.problem.as_ref());
    let recorded = recorded.map(|problem| (problem.kind, problem.reason.clone()));
    let base = record.and_then(|record| record.base).filter(|base| Some(base.archive) == report.archive);
    let stall = report.stall.clone().map(|reason| (WalProblemKind::Stalled, reason));
    // These end only with a base.
    let unresolved = recorded.clone().filter(|(kind, _)| *kind != WalProblemKind::Stalled);

    let (problem, needs_base) = match base {
        _ if !is_running => (unresolved.or(stall), false),
        None => {
            let failure = attempts.persistent_failure().map(|reason| (WalProblemKind::NoBase, reason.to_owned()));
            (failure.or(unresolved).or(stall), true)
        }
        Some(base) => {
            let unverified =
                unresolved.filter(|(kind, _)| *kind == WalProblemKind::Gap && report.continuous_from.is_none());
            let gap = find_gap(report, base.segment.number).map(|reason| (WalProblemKind::Gap, reason)).or(unverified);
            // While the archive is stalled, the next gap would follow immediately.
            let needs_base = gap.is_some() && stall.is_none();
            (gap.or(stall), needs_base)
        }
    };

    let update = (problem != recorded).then_some(match problem {
        Some((kind, reason)) => WalUpdate::Problem { kind, reason },
        None => WalUpdate::Healthy,
    });
    Assessment { update, needs_base }
}

/// Why the archive does not continue a base that ends in the segment with this number.
fn find_gap(report: &WalReport, base_segment: u64) -> Option<String> {
    if report.discarded.is_some_and(|segment| segment.number >= base_segment) {
        let cause = report.stall.as_ref().map(|stall| format!(", and uploads fail: {stall}")).unwrap_or_default();
        return Some(format!("segments were discarded, because the spool was full or could not be written{cause}"));
    }

    let first = report.continuous_from.filter(|first| first.number > base_segment)?;
    Some(format!("the repository lacks the segment before {first}"))
}

#[cfg(test)]
mod tests {
    use orca_model::id::VolumeId;
    use orca_model::postgres::wal::{ArchiveId, SegmentName, WalBase, WalProblem};

    use super::*;

    fn segment(number: u64) -> SegmentName {
        SegmentName { timeline: 1, number }
    }

    /// A base that ends in segment 5.
    fn record(problem: Option<WalProblemKind>) -> WalRecord {
        let problem = problem.map(|kind| WalProblem { kind, since: Timestamp(0), reason: "earlier".to_owned() });
        let base = Some(WalBase { archive: ArchiveId(1), segment: segment(5), until: None });
        WalRecord { base, problem, last_gap: None }
    }

    fn healthy_report() -> WalReport {
        WalReport {
            volume: VolumeId(1),
            archive: Some(ArchiveId(1)),
            discarded: Some(segment(4)),
            continuous_from: Some(segment(5)),
            stall: None,
        }
    }

    /// The problem after the update, and whether a base is needed.
    fn outcome(record: &WalRecord, report: &WalReport, attempts: &BaseAttempts) -> (Option<WalProblemKind>, bool) {
        let Assessment { update, needs_base } = assess(Some(record), report, true, attempts);
        let problem = match update {
            Some(WalUpdate::Problem { kind, .. }) => Some(kind),
            Some(WalUpdate::Healthy | WalUpdate::Disabled) => None,
            None => record.problem.as_ref().map(|problem| problem.kind),
        };
        (problem, needs_base)
    }

    #[test]
    fn a_base_is_needed_when_the_newest_one_is_not_continued() {
        use WalProblemKind::{Gap, Stalled};
        let healthy = healthy_report();
        let stalled = WalReport { stall: Some("refused".to_owned()), ..healthy_report() };

        for (recorded, report, expected) in [
            (None, healthy.clone(), (None, false)),
            (Some(Gap), healthy.clone(), (None, false)),
            (None, stalled.clone(), (Some(Stalled), false)),
            (Some(Stalled), WalReport { discarded: Some(segment(5)), ..stalled }, (Some(Gap), false)),
            (None, WalReport { discarded: Some(segment(5)), ..healthy.clone() }, (Some(Gap), true)),
            (None, WalReport { continuous_from: Some(segment(6)), ..healthy.clone() }, (Some(Gap), true)),
            (Some(Gap), WalReport { continuous_from: None, ..healthy.clone() }, (Some(Gap), true)),
            (None, WalReport { archive: Some(ArchiveId(2)), ..healthy.clone() }, (None, true)),
            (None, WalReport { archive: None, ..healthy }, (None, true)),
        ] {
            assert_eq!(outcome(&record(recorded), &report, &BaseAttempts::default()), expected, "{report:?}");
        }
    }

    #[test]
    fn a_stopped_database_gets_no_base_and_keeps_its_gap() {
        let report = WalReport { archive: None, ..healthy_report() };
        let assessment = assess(Some(&record(Some(WalProblemKind::Gap))), &report, false, &BaseAttempts::default());
        assert_eq!(assessment, Assessment { update: None, needs_base: false });
    }

    #[test]
    fn failed_bases_are_repeated_at_growing_intervals_and_then_reported() {
        let report = WalReport { archive: None, ..healthy_report() };
        let mut attempts = BaseAttempts::default();
        let mut now = Timestamp(1);

        for (pause_secs, problem) in [(15, None), (30, None), (60, Some(WalProblemKind::NoBase))] {
            assert!(attempts.is_due(now));
            attempts.record(Some("no superuser".to_owned()), now);
            assert_eq!(outcome(&record(None), &report, &attempts), (problem, true));

            assert!(!attempts.is_due(now + Duration::from_secs(pause_secs - 1)));
            now = now + Duration::from_secs(pause_secs);
        }
    }
}
