//! The history of the traffic and resource use of a service, a node or the cluster, as the dashboards plot it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};
use crate::state::Outcome;
use crate::time::Timestamp;

/// The interval between measurements.
pub const STEP: Duration = Duration::from_secs(10);
/// The number of samples in each [`MetricPeriod`].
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

/// The time that a [`MetricHistory`] covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricPeriod {
    #[default]
    Hour,
    Day,
    Week,
}

/// Samples at regular intervals, and the deploys in the same period. All times are wall-clock times.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct MetricHistory {
    /// The end of the last sample's interval. For a day or a week, that interval may still be in progress.
    pub end: Timestamp,
    /// The interval that one sample covers.
    pub step_secs: u32,
    /// The samples of at most one period, oldest first. An interval that was not measured is null.
    pub samples: Vec<Option<MetricSample>>,
    /// The deploys of the period, oldest first. The history of a node has none.
    pub deploys: Vec<DeployMarker>,
    #[serde(default)]
    pub limits: MetricLimits,
}

/// The current limits of a service's desired replicas together, or the capacity of a node. Null if there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetricLimits {
    pub cpu_millis: Option<u32>,
    pub memory_bytes: Option<u64>,
}

/// The measurements of one interval. If the interval is longer than [`STEP`], each value is the highest of its
/// measurements, and `ready` is the lowest.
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
    /// The time until the response header. Unlike the latency, it excludes uploads, downloads and long polls. Absent
    /// without requests, and for samples from before cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<WaitSample>,
    /// The CPU use of all replicas, in thousandths of a core.
    pub cpu_millis: u32,
    /// The memory use of all replicas.
    pub memory_bytes: u64,
    /// The number of ready replicas.
    pub ready: u32,
    /// The load of the whole node. Only the history of a node has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostSample>,
}

/// The percentiles of the time until the response header, over the minute before a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitSample {
    pub p50_us: u32,
    pub p99_us: u32,
}

/// The [load](crate::report::load) of a node, including the processes that are not replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HostSample {
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    /// The percentage of time in which tasks waited for a CPU; null if the node cannot measure it.
    pub cpu_pressure: Option<u8>,
    pub memory_pressure: Option<u8>,
    pub io_pressure: Option<u8>,
}

/// The position up to which a server has copied the history of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetricCursor {
    /// Changes whenever the history changes other than by a newer measurement.
    pub epoch: u64,
    /// The newest measurement: its time divided by [`STEP`].
    pub interval: u32,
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
    /// The revision has only scaled or restarted the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_configuration: bool,
}

impl MetricPeriod {
    pub const ALL: [MetricPeriod; 3] = [MetricPeriod::Hour, MetricPeriod::Day, MetricPeriod::Week];

    /// Whether the field can be omitted.
    pub fn is_hour(&self) -> bool {
        *self == MetricPeriod::Hour
    }

    /// The name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            MetricPeriod::Hour => "hour",
            MetricPeriod::Day => "day",
            MetricPeriod::Week => "week",
        }
    }

    /// The number of measurements that one sample covers, which is also the number of hours in the period.
    pub fn measurements_per_sample(self) -> u32 {
        match self {
            MetricPeriod::Hour => 1,
            MetricPeriod::Day => 24,
            MetricPeriod::Week => 7 * 24,
        }
    }

    /// The interval that one sample covers.
    pub fn step(self) -> Duration {
        STEP * self.measurements_per_sample()
    }

    pub fn duration(self) -> Duration {
        self.step() * SAMPLES_MAX as u32
    }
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
        let history = MetricHistory { end: Timestamp(60_000), step_secs: 10, samples, ..MetricHistory::default() };
        assert_eq!([0, 2].map(|index| history.time_of(index)), [Timestamp(40_000), Timestamp(60_000)]);
        assert_eq!(history.latest(), None);
    }
}
