//! The status of nodes and services, as the API returns it.
//!
//! A *receipt* is the record of a finished rollout.

pub mod attempt;
pub mod disk;
pub mod metrics;
pub mod moves;
pub mod operation;
pub mod public_dns;
pub mod rebalance;
pub mod requests;
pub mod rollback;
pub mod traffic;

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::autoscale::AutoscaleStatus;
use crate::backup::status::VolumeBackup;
use crate::collections::SortedMap;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::health::{Health, HealthSeverity};
use crate::gpu::GpuId;
use crate::id::{Generation, NodeId, ReplicaId, Revision, ServiceName};
use crate::report::network::{PeerPath, PortPath, ReplicaPath};
use crate::report::port_traffic::PortsTraffic;
use crate::report::replica::{Exit, HostFacts, Phase, PullProgress, PullSummary, ReplicaError, ReplicaUsage};
use crate::report::traffic::InFlight;
use crate::report::waiting::WaitReason;
use crate::secret::SecretName;
use crate::spec::{ExposedPort, Strategy};
use crate::state::{Availability, NodeRole, Receipt, ScheduleRecord, Window};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::status::PinnedBy;
use crate::{backup, postgres};

/// The status of the cluster's nodes and services.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Status {
    pub cluster: String,
    pub cluster_id: String,
    /// Whether the cluster is an isolated copy that rehearses a recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rehearsal: bool,
    pub generation: Generation,
    pub at: Timestamp,
    pub nodes: Vec<NodeStatus>,
    /// The names of the most recently removed nodes. Absent if there are none, and from the responses of older servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_nodes: Vec<String>,
    /// The names whose address records Orca maintains. Absent for a token that is limited to a project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_dns: Vec<public_dns::PublicName>,
    pub services: Vec<ServiceStatus>,
    /// The findings and checks that the caller may see. An older server omits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    pub address: String,
    /// The host name or IP address at which clients reach the node. It is the host of `address`, unless the node has
    /// reported another.
    #[serde(default)]
    pub public_address: String,
    /// The floating addresses that are assigned to the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub floating_addresses: Vec<IpAddr>,
    #[serde(default)]
    pub role: NodeRole,
    /// A server that votes and runs no workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The availability that an operator has set: `serve` accepts replicas, `drain` moves the node's replicas to other
    /// nodes and accepts no new ones, and `leave` drains the node and then removes it from the cluster.
    #[serde(default)]
    #[serde(rename = "duty")]
    pub availability: Availability,
    /// Whether the node is a voting member of the cluster.
    #[serde(default)]
    pub votes: bool,
    /// Whether the node is the leader.
    #[serde(default)]
    #[serde(rename = "leads")]
    pub is_leader: bool,
    pub condition: NodeCondition,
    /// Whether the node has announced a restart and has not reconnected yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
    /// Whether other nodes reach the node although it has no connection to the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut_off: bool,
    /// Whether the node is dead, but its machine responds to other nodes through the tunnel. Its containers may still
    /// serve.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tunnel_responds: bool,
    /// The time of the last contact with the node's agent.
    #[serde(rename = "last_heard")]
    pub last_contact_at: Option<Timestamp>,
    pub replicas: u32,
    /// The services that are pinned to the node, because their volumes exist only there. Their replicas stay on the
    /// node even if it is drained. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    #[serde(rename = "keeps")]
    pub pinned_services: Vec<ServiceName>,
    /// The cluster version in effect. The newest one that the node supports is in its facts.
    #[serde(default = "ClusterVersion::first")]
    pub cluster_version: ClusterVersion,
    /// The node's last reported version, container engine and resources.
    pub facts: Option<HostFacts>,
    /// The paths that the node's traffic takes.
    #[serde(default, skip_serializing_if = "NodePaths::is_empty")]
    pub paths: NodePaths,
    /// The replica of each assigned GPU, by the ID in `facts.gpus`.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "SortedMap<String, ReplicaId>"))]
    pub assigned_gpus: SortedMap<GpuId, ReplicaId>,
}

/// The paths that a node last reported.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NodePaths {
    /// The path of container traffic to each peer, by node name.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub peers: SortedMap<String, PeerPath>,
    /// The path of each exposed port.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub ports: SortedMap<ExposedPort, PortPath>,
    /// The path from the proxy to the local replicas of each routed service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub services: SortedMap<ServiceName, ReplicaPath>,
}

impl NodePaths {
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.ports.is_empty() && self.services.is_empty()
    }
}

/// Whether the leader receives reports from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeCondition {
    Alive,
    Suspect,
    Dead,
    /// The current leader has not received a report from the node yet.
    #[serde(rename = "unheard")]
    NotReported,
    /// Only in a stale response: the node is not connected to the responding server.
    Unknown,
}

/// The status of one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ServiceStatus {
    pub name: ServiceName,
    pub state: ServiceState,
    /// The image or module, such as `redis:7` or `./api.wasm`.
    pub source: String,
    pub module: bool,
    /// Whether the service is a job, which has no replicas and runs to completion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub job: bool,
    pub revision: Revision,
    pub digest: Option<String>,
    pub strategy: Strategy,
    /// The desired number of replicas.
    #[serde(rename = "wanted")]
    pub desired_replicas: u32,
    /// It was idle for its `sleep_after`, and the next request starts it. Its state is `running`, with no replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "sleeping")]
    pub is_sleeping: bool,
    pub ready: u32,
    /// The number of replicas that have exited with code 0 and are not restarted. They do not count as desired.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub completed_replicas: u32,
    /// Present if the autoscaler sets the desired number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<AutoscaleStatus>,
    pub replicas: Vec<ReplicaStatus>,
    /// Routes such as `shop.example.com/api/*`. `/*` matches any host.
    pub routes: Vec<String>,
    /// The routes whose host has a certificate that clients trust, so that HTTP redirects to HTTPS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub https_routes: Vec<String>,
    /// The traffic on each exposed port, summed over all nodes.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub ports: PortsTraffic,
    /// The commit from which Orca has built its image. Absent for other images, and for a build from another repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_commit: Option<crate::operation::deploy::SourceCommit>,
    /// Secrets that were set after one of its replicas was placed. A restart applies them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_secrets: Vec<SecretName>,
    /// The status of each schedule, by cron expression.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub schedules: SortedMap<String, ScheduleRecord>,
    pub rollout: Option<RolloutStatus>,
    pub waiting: Vec<WaitReason>,
    /// The backup status of each writable volume, if backups are configured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<VolumeBackup>,
    /// The volumes that have no backup, or one that only their own node can read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected_volumes: Vec<backup::status::UnprotectedVolume>,
    /// Image volumes and host directories whose data keeps the service on one node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_by: Vec<PinnedBy>,
    /// Present if the service is a database with `standby = true`. `ready` and `wanted` do not count the standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<postgres::status::StandbyStatus>>,
    /// The diagnosis; null if the service runs as deployed.
    #[serde(rename = "why")]
    pub diagnosis: Option<Diagnosis>,
    /// The severity of the diagnosis. Absent if there is no problem, as for a service that is starting or was stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<HealthSeverity>,
    /// The traffic of the last minute.
    #[serde(rename = "recent")]
    pub recent_traffic: Window,
    /// The requests that the diagnosis has judged. Absent if no node measures them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<requests::RequestSummary>,
    pub last_receipt: Option<Receipt>,
}

impl ServiceStatus {
    /// The image or module in a few characters. The name of a built image says nothing to a user.
    pub fn short_source(&self) -> String {
        match &self.source_commit {
            Some(commit) => format!("commit {commit}"),
            None if crate::image::build::is_built_image(&self.source) => {
                format!("build {:.7}", self.source.rsplit(':').next().unwrap_or_default())
            }
            None => crate::human::short_source(&self.source),
        }
    }

    /// Whether all replicas have exited with code 0 and are not restarted.
    pub fn is_completed(&self) -> bool {
        self.state == ServiceState::Running && self.completed_replicas > 0 && self.desired_replicas == 0
    }

    /// The state to show. `state` describes the replicas, which can all be ready while every request fails.
    pub fn displayed_state(&self) -> ServiceState {
        let is_failing = self.state == ServiceState::Running && self.severity == Some(HealthSeverity::Critical);
        if is_failing { ServiceState::Failing } else { self.state }
    }

    /// Whether the service counts as unhealthy. The state decides for an older server, which sends no severity.
    pub fn is_unhealthy(&self) -> bool {
        self.severity.is_some()
            || matches!(self.state, ServiceState::Degraded | ServiceState::Failing | ServiceState::CrashLooping)
    }

    /// The receipt of this revision's rollout, if it was the last one to finish.
    pub fn receipt_of(&self, revision: Revision) -> Option<&Receipt> {
        self.last_receipt.as_ref().filter(|receipt| receipt.revision == revision)
    }
}

/// A summary of a service's health and rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceState {
    /// The service runs as deployed.
    Running,
    /// Not all replicas are ready, and no problem is known. A failing readiness probe is not a problem until
    /// `ready_timeout_secs` has passed.
    Starting,
    Updating,
    RollingBack,
    /// The canary is ready, and waits for a user to promote it.
    Canary,
    /// The service has a problem, and serves with fewer replicas than desired.
    Degraded,
    /// The service has a problem, and no replica is ready.
    Failing,
    CrashLooping,
    Stopped,
    Removing,
    /// Only in a stale response: without a leader, no server receives health reports.
    Unknown,
}

/// A rollout that is in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RolloutStatus {
    pub to: Revision,
    pub from: Option<Revision>,
    pub started: Timestamp,
    /// Whether the rollout is a rollback.
    #[serde(rename = "back")]
    pub is_rollback: bool,
    /// The reason for the rollback.
    #[serde(rename = "because")]
    pub reason: Option<String>,
    /// How long a new replica may take to become ready before it counts as failed.
    #[serde(default)]
    pub ready_timeout_secs: u64,
}

/// The status of one replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReplicaStatus {
    pub id: ReplicaId,
    pub node: NodeId,
    pub node_name: String,
    pub revision: Revision,
    pub phase: Phase,
    /// Whether the replica no longer receives new requests.
    pub leaving: bool,
    /// When the replica entered its current phase.
    pub since: Timestamp,
    /// When the replica was assigned to its node.
    #[serde(default)]
    pub placed: Timestamp,
    pub address: Option<SocketAddr>,
    pub restarts: u32,
    pub failures: u32,
    pub last_exit: Option<Exit>,
    /// The error that currently prevents the replica from starting, becoming ready or stopping, such as a failed image
    /// pull, an exit or a failing probe. It has the time, the cause and the time of the next retry. Null if there is
    /// none.
    #[serde(rename = "trouble")]
    pub current_error: Option<ReplicaError>,
    pub usage: ReplicaUsage,
    pub in_flight: InFlight,
    pub pulled: Option<PullSummary>,
    /// The progress of the image pull, if one is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulling: Option<PullProgress>,
    /// The error that prevented a requested pull from querying the registry. The replica runs the image that its node
    /// had cached, which may be outdated. Absent if the registry responded or no pull was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unasked")]
    pub registry_error: Option<String>,
    pub ready_after_ms: Option<u64>,
    /// Whether the replica runs once to completion and receives no requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "once")]
    pub is_one_off: bool,
    /// Present if the service has a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<postgres::status::DatabaseRole>,
}

impl ReplicaStatus {
    /// Whether it is a standby, which receives no connections even if it is ready.
    pub fn is_standby(&self) -> bool {
        self.role == Some(postgres::status::DatabaseRole::Standby)
    }

    /// Adds the replica's role, if it has one, to the label of its phase.
    pub fn with_role(&self, label: String) -> String {
        match self.role {
            Some(role) => format!("{label}, {role}"),
            None => label,
        }
    }
}
