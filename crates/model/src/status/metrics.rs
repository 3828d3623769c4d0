//! The last hour of traffic and resource use of a service, a node or the cluster, as the dashboards plot it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};
use crate::state::Outcome;
use crate::time::Timestamp;

/// The interval that one sample covers.
pub const STEP: Duration = Duration::from_secs(10);
/// The number of samples in one hour.
pub const SAMPLES_MAX: usize = 360;

/// The subject of a [`MetricHistory`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricSubject {
    /// All services together.
    Cluster,
    Service(ServiceName),
    /// The requests that a node's proxy received, and the resources of the node's replicas. By name or ID.
    Node(String),
}

/// Samples at regular intervals, and the deploys in the same period. All times are wall-clock times.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct MetricHistory {
    /// The end of the last sample's interval.
    pub end: Timestamp,
    /// The interval that one sample covers.
    pub step_secs: u32,
    /// The samples of at most one hour, oldest first. An interval that was not measured is null.
    pub samples: Vec<Option<MetricSample>>,
    /// The deploys of the last hour, oldest first. The history of a node has none.
    pub deploys: Vec<DeployMarker>,
}

/// The measurements of one interval.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct MetricSample {
    /// HTTP requests per second.
    pub requests: f32,
    /// Requests per second that received a 5xx response or were interrupted.
    pub errors: f32,
    /// The median latency in microseconds; null without requests.
    pub p50_us: Option<u32>,
    /// The 99th percentile of the latency in microseconds; null without requests.
    pub p99_us: Option<u32>,
    /// The CPU use of all replicas, in thousandths of a core.
    pub cpu_millis: u32,
    /// The memory use of all replicas.
    pub memory_bytes: u64,
    /// The number of ready replicas.
    pub ready: u32,
}

/// The creation of a revision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeployMarker {
    pub at: Timestamp,
    pub service: ServiceName,
    pub revision: Revision,
    /// The cause of the revision, such as `deploy` or `rollback to v3`.
    pub note: String,
    /// The result of the rollout; null if it has not finished or the revision needed none.
    pub outcome: Option<Outcome>,
}

impl MetricHistory {
    /// The end of the interval of the sample at `index`.
    pub fn time_of(&self, index: usize) -> Timestamp {
        let later = self.samples.len().saturating_sub(index.saturating_add(1)) as u64;
        self.end - Duration::from_secs(later.saturating_mul(u64::from(self.step_secs)))
    }

    /// The most recent sample, if its interval was measured.
    pub fn latest(&self) -> Option<MetricSample> {
        self.samples.last().copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_sample_ends_at_the_end_of_the_history() {
        let samples = vec![Some(MetricSample::default()), None, None];
        let history = MetricHistory { end: Timestamp(60_000), step_secs: 10, samples, deploys: Vec::new() };
        assert_eq!([0, 2].map(|index| history.time_of(index)), [Timestamp(40_000), Timestamp(60_000)]);
        assert_eq!(history.latest(), None);
    }
}
