//! The reasons why a service is waiting. They are typed values that the CLI, the API and the tests share.

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::collections::SortedMap;
use crate::gpu::GpuShortage;
use crate::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::report::replica::{OUT_OF_FILES, OUT_OF_FILES_FIX, ReplicaError};
use crate::resource::{Cpu, Memory};
use crate::route::RouteKey;
use crate::time::Timestamp;

/// The condition that blocks a service from reaching its desired state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// A new replica has not become ready. The error is the latest one that its node reported.
    ForReady {
        replica: ReplicaId,
        since: Timestamp,
        #[serde(rename = "trouble")]
        current_error: Option<ReplicaError>,
    },
    /// The new replicas are ready, and must stay healthy until this time.
    ForMinHealthy {
        revision: Revision,
        until: Timestamp,
    },
    /// No node has capacity. Each node's reason is included.
    #[serde(rename = "for_room")]
    ForCapacity {
        refused: SortedMap<NodeId, NodeRejection>,
    },
    /// A replica's node is unreachable, and its resources are not reassigned.
    ForNode {
        node: NodeId,
        #[serde(rename = "last_heard")]
        last_contact_at: Option<Timestamp>,
    },
    /// A volume is missing, lost or being deleted.
    ForVolume {
        volume: VolumeName,
    },
    ForDependency {
        service: Label,
    },
    /// A one-off attempt, by its number.
    ForAttempt {
        number: u64,
    },
    /// The open connections of a draining replica.
    ForDrain {
        replica: ReplicaId,
        in_flight: u64,
        until: Timestamp,
    },
    ForStop {
        replica: ReplicaId,
    },
    /// An image without a registry is being copied to a second node.
    ForImageCopy {
        /// Why the last attempt failed.
        error: Option<String>,
    },
    /// A rollout or a drain waits for a PostgreSQL standby.
    ForStandby {
        awaited: StandbyWait,
    },
    /// The proxies are applying new tables.
    ForProxies,
    /// The service is being removed, and serves this route until `service` is ready to take over.
    #[serde(rename = "for_taker")]
    ForRouteHandover {
        route: RouteKey,
        service: ServiceName,
    },
    /// The canary runs until a user promotes it or rolls back.
    ForPromotion {
        revision: Revision,
        weight: u8,
    },
    /// The canary runs and is evaluated at `until`, or when it has served `requests_min` requests.
    ForMeasurement {
        revision: Revision,
        weight: u8,
        until: Timestamp,
        requests: u64,
        requests_min: u64,
    },
}

/// The next condition that a PostgreSQL standby must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyWait {
    /// A copy is on a drained node, and no other node can run a standby.
    Node,
    /// Its base backup is in progress.
    Copy,
    /// It is starting or catching up.
    Protection,
    Switchover,
}

/// Why a node cannot take a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRejection {
    /// The service is pinned to another node.
    Pinned {
        to: String,
    },
    /// The service's volume data exists only on another node.
    VolumeElsewhere {
        on: String,
    },
    Label {
        key: String,
        #[serde(rename = "wanted")]
        required: String,
        has: Option<String>,
    },
    Memory {
        #[serde(rename = "wanted")]
        required: Memory,
        free: Memory,
        total: Memory,
    },
    Cpu {
        #[serde(rename = "wanted")]
        required: Cpu,
        free: Cpu,
        total: Cpu,
    },
    Gpu(GpuShortage),
    /// The node is unreachable.
    #[serde(rename = "not_heard")]
    Unreachable,
    /// The node is drained or leaving.
    Drained,
    /// The image was built on other nodes, and no registry has it.
    ImageElsewhere {
        image: String,
        on: Vec<String>,
    },
    /// The image has no registry, and was built for another CPU architecture.
    Architecture {
        #[serde(rename = "wanted")]
        required: String,
        has: String,
    },
    /// The node's container engine does not respond.
    NoEngine {
        reason: String,
    },
}

impl NodeRejection {
    /// The fix to apply on that node, if the node is the cause.
    pub fn next_step(&self, node: &str) -> Option<String> {
        match self {
            NodeRejection::Unreachable => Some(format!("check that Orca is running on {node}")),
            NodeRejection::Drained => Some(format!("orca undrain {node}")),
            NodeRejection::NoEngine { reason } if reason == OUT_OF_FILES => {
                Some(format!("on {node}: {OUT_OF_FILES_FIX}"))
            }
            NodeRejection::NoEngine { .. } => Some(format!("install or start Docker on {node}")),
            NodeRejection::Pinned { .. }
            | NodeRejection::VolumeElsewhere { .. }
            | NodeRejection::ImageElsewhere { .. }
            | NodeRejection::Architecture { .. }
            | NodeRejection::Label { .. }
            | NodeRejection::Memory { .. }
            | NodeRejection::Cpu { .. }
            | NodeRejection::Gpu(_) => None,
        }
    }
}

impl std::fmt::Display for NodeRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            NodeRejection::Pinned { to } => write!(f, "the service is pinned to node `{to}`"),
            NodeRejection::VolumeElsewhere { on } => write!(f, "the service's volumes are on node `{on}`"),
            NodeRejection::Label { key, required, has: Some(has) } => {
                write!(f, "label {key} is `{has}`, not `{required}`")
            }
            NodeRejection::Label { key, required, has: None } => {
                write!(f, "it lacks the label {key} = `{required}`")
            }
            NodeRejection::Memory { required, free, total } => {
                write!(f, "memory: {required} needed, {free} of {total} unreserved")
            }
            NodeRejection::Cpu { required, free, total } => {
                write!(f, "cpu: {required} needed, {free} of {total} unreserved")
            }
            NodeRejection::Architecture { required, has } => {
                write!(f, "it is {has}, and the image is for {required}")
            }
            NodeRejection::Gpu(shortage) => write!(f, "{shortage}"),
            NodeRejection::Unreachable => f.write_str("it is unreachable"),
            NodeRejection::Drained => f.write_str("it is drained"),
            NodeRejection::ImageElsewhere { image, on } => {
                write!(
                    f,
                    "image {image} exists only on {}, where it was built, and is not in a registry",
                    on.join(", ")
                )
            }
            NodeRejection::NoEngine { reason } if reason == OUT_OF_FILES => f.write_str(reason),
            NodeRejection::NoEngine { reason } => write!(f, "its Docker engine does not respond: {reason}"),
        }
    }
}
