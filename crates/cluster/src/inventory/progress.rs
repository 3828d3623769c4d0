//! Tracks when a PostgreSQL standby last came closer to its primary. A copy may take hours, so only the time without
//! progress shows that it will not finish.

use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::postgres::standby::report::{CAUGHT_UP_LAG_MAX, PostgresReport};
use orca_model::report::replica::NodeReport;
use orca_model::time::Timestamp;

/// The best values that one server has reported. A copy that fails and starts again therefore makes no progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    pub at: Timestamp,
    copied_bytes_max: Option<u64>,
    /// The lowest lag since the standby connected, or since the role changed.
    lag_bytes_min: Option<u64>,
    epoch: u64,
}

impl Progress {
    fn advance(self, report: &PostgresReport, now: Timestamp) -> Progress {
        let lowest = self.lag_bytes_min.filter(|_| self.epoch == report.epoch);
        // A small lag fluctuates, and is not what keeps a standby from joining.
        let has_less_lag =
            report.lag_bytes.zip(lowest).is_some_and(|(lag, lowest)| lag < lowest && lowest >= CAUGHT_UP_LAG_MAX);
        let has_copied_more = report.copied_bytes > self.copied_bytes_max;

        Progress {
            at: if has_less_lag || has_copied_more { now } else { self.at },
            copied_bytes_max: self.copied_bytes_max.max(report.copied_bytes),
            lag_bytes_min: report.lag_bytes.map(|lag| lag.min(lowest.unwrap_or(lag))),
            epoch: report.epoch,
        }
    }
}

/// The progress of each PostgreSQL server in a node's report.
pub(super) fn track(
    before: Option<&SortedMap<ReplicaId, Progress>>,
    node_report: &NodeReport,
    now: Timestamp,
) -> SortedMap<ReplicaId, Progress> {
    let first = Progress { at: now, copied_bytes_max: None, lag_bytes_min: None, epoch: 0 };
    let mut tracked = SortedMap::new();
    for (id, replica) in node_report.replicas.iter() {
        let Some(report) = &replica.postgres else { continue };
        let previous = before.and_then(|before| before.get(id)).unwrap_or(&first);
        tracked.insert(*id, previous.advance(report, now));
    }
    tracked
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The index of the last report with progress. Each report has the copied and the lagging megabytes.
    fn last_progress(reports: &[(Option<u64>, Option<u64>)]) -> u64 {
        let mut progress = Progress { at: Timestamp(0), copied_bytes_max: None, lag_bytes_min: None, epoch: 0 };
        for (index, (copied, lag)) in (0..).zip(reports) {
            let report = PostgresReport {
                copied_bytes: copied.map(|megabytes| megabytes << 20),
                lag_bytes: lag.map(|megabytes| megabytes << 20),
                ..PostgresReport::default()
            };
            progress = progress.advance(&report, Timestamp(index));
        }
        progress.at.0
    }

    #[test]
    fn a_repeated_copy_and_a_fluctuating_lag_are_no_progress() {
        assert_eq!(
            last_progress(&[(Some(1), None), (Some(9), None), (None, None), (Some(1), None), (Some(9), None)]),
            1
        );
        assert_eq!(last_progress(&[(None, Some(90)), (None, Some(80)), (None, Some(99)), (None, Some(85))]), 1);
        assert_eq!(last_progress(&[(None, Some(2)), (None, Some(0))]), 0);
        assert_eq!(last_progress(&[(None, Some(0)), (None, None), (None, Some(90)), (None, Some(80))]), 3);
    }
}
