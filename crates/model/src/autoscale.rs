//! The settings, the stored count and the status of autoscaling. `orca_cluster::plan::autoscale` makes the decisions.
//!
//! The count is stored beside the revisions, not in them. A change of the count is therefore not a revision, and neither
//! a deploy nor a rollback resets it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// `[service.autoscale]`. With both targets, the one that needs more replicas applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autoscale {
    pub min: u32,
    pub max: u32,
    /// The target CPU use per replica, in percent of `resources.cpu`, or of one CPU without that limit.
    pub cpu: Option<u32>,
    /// The target rate of HTTP requests per replica.
    pub requests_per_second: Option<u32>,
    /// How long the load must need more replicas before they are added.
    pub scale_up_after: Duration,
    /// How long the load must need fewer replicas before they are removed.
    pub scale_down_after: Duration,
}

/// The replica count of an autoscaled service. It applies within the bounds of each revision that has `autoscale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AutoscaledCount {
    pub replicas: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change: Option<ScalingChange>,
}

/// A change of the replica count by the autoscaler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ScalingChange {
    pub at: Timestamp,
    pub from: u32,
    pub to: u32,
    /// The load before the change.
    pub load: ReplicaLoad,
}

/// The average load of one replica and its target, in the unit of the metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReplicaLoad {
    pub metric: ScalingMetric,
    pub value: u64,
    pub target: u32,
}

/// `cpu` is in percent, and `requests` per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ScalingMetric {
    Cpu,
    Requests,
}

/// The autoscaler's latest measurement of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "AutoscaleEvaluation"))]
pub struct Evaluation {
    /// The metric that needs the most replicas.
    pub load: ReplicaLoad,
    /// The replicas that this load needs, regardless of the bounds.
    pub needed: u32,
    /// Why the count differs from `needed`; null if it does not.
    pub constraint: Option<ScalingConstraint>,
}

/// Why the autoscaler does not set the count that the load needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ScalingConstraint {
    /// The count is `min`.
    Min,
    /// The count is `max`.
    Max,
    /// The load has not lasted for `scale_up_after_secs` or `scale_down_after_secs`.
    Stabilization,
    /// No node can take another replica.
    Capacity,
    /// Replicas are not removed during a rollout.
    Rollout,
}

/// The bounds of an autoscaled service, and the reason for its replica count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct AutoscaleStatus {
    pub min: u32,
    pub max: u32,
    /// The reason for the count, as one sentence without a final period.
    pub reason: String,
    /// Null until the leader has measured the load.
    pub evaluation: Option<Evaluation>,
    pub last_change: Option<ScalingChange>,
}

impl Autoscale {
    /// The default of `scale_up_after`.
    pub const SCALE_UP_AFTER: Duration = Duration::ZERO;
    /// Long enough that the pauses between bursts remove no replicas.
    pub const SCALE_DOWN_AFTER: Duration = Duration::from_secs(300);

    /// The nearest count within the bounds. Unlike `clamp`, it accepts any stored bounds.
    pub fn clamp_replicas(&self, replicas: u32) -> u32 {
        replicas.min(self.max).max(self.min)
    }
}

impl fmt::Display for Autoscale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu = self.cpu.map(|cpu| format!("{cpu}% CPU"));
        let requests = self.requests_per_second.map(|rate| format!("{rate} requests/s"));
        let targets: Vec<String> = cpu.into_iter().chain(requests).collect();
        write!(f, "{} to {} replicas at {}", self.min, self.max, targets.join(" or "))
    }
}

impl fmt::Display for ReplicaLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReplicaLoad { metric, value, target } = self;
        match metric {
            ScalingMetric::Cpu => write!(f, "{value}% CPU per replica (target {target}%)"),
            ScalingMetric::Requests => write!(f, "{value} requests/s per replica (target {target})"),
        }
    }
}

impl fmt::Display for ScalingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "autoscaled from {} to {} replicas at {}", self.from, self.to, self.load)
    }
}
