//! The progress of a rollout's `min_healthy_secs`. It is replicated, so that a new leader neither repeats nor skips the
//! period.
//!
//! The *settled* revision of a service is the newest one whose rollout succeeded.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::ReplicaId;
use crate::report::traffic::TrafficBaseline;
use crate::time::Timestamp;

/// The period in which the first replicas of a new revision must stay healthy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Verification {
    pub started: Timestamp,
    /// The monitored replicas, each with its restart count at the start. Unlike the time of an exit, a count does not
    /// depend on the node's clock.
    pub restarts: SortedMap<ReplicaId, u32>,
    /// The request counters of the new revision at the start.
    pub new_traffic: TrafficBaseline,
    /// The request counters of the settled revision at the start.
    pub old_traffic: TrafficBaseline,
    /// The replicas have stayed healthy for the whole period.
    pub passed: bool,
}
