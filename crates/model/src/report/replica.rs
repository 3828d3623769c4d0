//! A node's report on its replicas, including the reason why a replica is not in its desired phase. Reasons are typed
//! values: `orca why`, the rollout and the tests match on them, and they are converted to text in one place.
//!
//! A [`NodeReport`] has the [`HostFacts`] of the node and a [`ReplicaReport`] for each replica. Some of their fields
//! are *continuous measurements*, such as the available memory, which differ in nearly every report. The
//! `differs_for_planning` methods ignore those, so that the leader can tell whether a report may change its plan.
//!
//! A replica is either a container or a *module*, which is a Wasm component that runs in the node's process. The *mesh*
//! consists of the connections between nodes. A *status* is the view of the cluster that the leader builds from these
//! reports for clients.

mod changes;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::changes::ReportDelta;
use crate::collections::{SortedMap, SortedSet};
use crate::gpu::Gpu;
use crate::id::{DesiredStateVersion, Generation, ReplicaId, Revision, ServiceName};
use crate::network::xdp::DeviceHook;
use crate::postgres::standby::report::PostgresReport;
use crate::report::disk::{Consumer, Disk, Size, Subject};
use crate::report::load::NodeLoad;
use crate::report::log_export::ExportStatus;
use crate::report::login::LoginProblem;
use crate::report::module_memory::ModuleMemoryUse;
use crate::report::network::NetworkReport;
use crate::report::peers::{LinkStatus, PeerLink};
use crate::report::port_traffic::PortsTraffic;
use crate::report::symptoms::Symptoms;
use crate::report::traffic::Traffic;
use crate::resource::{Cpu, Memory};
use crate::shared::{CowMap, changed_keys};
use crate::spec::ExposedPort;
use crate::spec::size::TooLong;
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::Location;
use crate::volume::scan::{VolumeReport, VolumeSpace};

/// A complete report of a node. The leader keeps only the newest one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    pub at: Timestamp,
    /// Consecutive reports share the entries that did not change, and the map if none did.
    pub replicas: CowMap<ReplicaId, Arc<ReplicaReport>>,
    /// The newest desired state whose routing tables are in effect in the node's whole data plane, and its generation.
    pub acknowledged: (DesiredStateVersion, Generation),
    pub traffic: Traffic,
    /// Absent if the node has not measured symptoms, because it runs an older release or has just started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symptoms: Option<Arc<Symptoms>>,
    pub facts: HostFacts,
    #[serde(default, skip_serializing_if = "VolumeReport::is_empty")]
    pub volumes: VolumeReport,
    /// What uses the node's disks, sorted by subject.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_usage: Arc<Vec<Consumer>>,
}

impl NodeReport {
    /// Subtracts `millis` from the report's timestamps. The leader uses this to convert the report of a node whose
    /// clock differs from its own. `self.at` and `traffic.started`, which only identifies the proxy, are unchanged,
    /// because they are never compared with other times.
    #[must_use]
    pub fn shifted_back(mut self, millis: i64) -> NodeReport {
        for replica in self.replicas.values_mut() {
            let replica = Arc::make_mut(replica);
            shift_back(&mut replica.since, millis);
            if let Some(exit) = &mut replica.last_exit {
                shift_back(&mut exit.at, millis);
            }
            if let Some(error) = &mut replica.current_error {
                shift_back(&mut error.at, millis);
                if let Some(retry_at) = &mut error.retry_at {
                    shift_back(retry_at, millis);
                }
            }
        }

        for link in &mut self.facts.peers {
            if let LinkStatus::Unreachable { since, .. } = &mut link.status {
                shift_back(since, millis);
            }
        }

        shift_back(&mut self.traffic.at, millis);
        for defects in self.traffic.defects.values_mut() {
            shift_back(&mut defects.last, millis);
        }

        self
    }

    /// Whether this report may lead to another decision than the previous one. Continuous measurements are ignored.
    pub fn differs_for_planning(&self, before: &NodeReport) -> bool {
        let NodeReport { at: _, symptoms: _, replicas: _, acknowledged, traffic, facts, volumes, disk_usage: _ } = self;
        let proxy_restarted = traffic.started != before.traffic.started;
        let proxy_lost_counts = traffic.gaps != before.traffic.gaps;

        *acknowledged != before.acknowledged
            || proxy_restarted
            || proxy_lost_counts
            || traffic.demand != before.traffic.demand
            || facts.differs_for_planning(&before.facts)
            || *volumes != before.volumes
            || !self.replicas_changed_for_planning(before).is_empty()
    }

    /// The last measured size of the copy of a volume.
    pub fn size_of_copy(&self, location: &Location) -> Option<Size> {
        let subject = Subject::Copy(location.clone());
        let index = self.disk_usage.binary_search_by(|consumer| consumer.subject.cmp(&subject)).ok()?;
        Some(self.disk_usage[index].size)
    }

    /// The replicas that only one report has, or whose reports differ in more than continuous measurements.
    pub fn replicas_changed_for_planning(&self, before: &NodeReport) -> Vec<ReplicaId> {
        let mut changed = Vec::new();
        for id in changed_keys(&before.replicas, &self.replicas) {
            let is_relevant = match (self.replicas.get(id), before.replicas.get(id)) {
                (Some(report), Some(previous)) => report.differs_for_planning(previous),
                (None, _) | (_, None) => true,
            };
            if is_relevant {
                changed.push(*id);
            }
        }
        changed
    }
}

fn shift_back(at: &mut Timestamp, millis: i64) {
    at.0 = at.0.saturating_add_signed(millis.saturating_neg());
}

/// The properties and resources of the host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Facts"))]
pub struct HostFacts {
    pub host_name: String,
    pub architecture: String,
    pub kernel: String,
    pub cpu: Cpu,
    pub memory: Memory,
    pub memory_available: Memory,
    /// The free space on the fullest disk that has Orca's or Docker's data.
    pub disk_available: Memory,
    /// Empty if the node has just started or runs an older release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Disk>,
    /// Absent if the node cannot inspect the disk with Docker's volumes, or runs an older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_space: Option<VolumeSpace>,
    /// The CPU use and the resource pressure. Absent if the node has just started or runs an older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<NodeLoad>,
    /// The GPUs that can be assigned to replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// Why GPUs may be missing from `gpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_error: Option<String>,
    #[serde(rename = "containers")]
    pub container_engine: Engine,
    /// Whether Docker's `live-restore` is known to be disabled, so that a restart of Docker restarts the containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_live_restore: bool,
    /// Whether the engine is the Docker snap, which cannot run Orca's containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_docker_snap: bool,
    #[serde(rename = "proxy")]
    pub http_addresses: Vec<SocketAddr>,
    /// The addresses on which the proxy serves HTTPS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "https")]
    pub https_addresses: Vec<SocketAddr>,
    /// The node's mesh address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "mesh")]
    pub mesh_address: Option<SocketAddr>,
    /// The host name or IP address at which clients reach the node, if the node itself knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<String>,
    /// The stable public IPv6 addresses of the devices that have a default route.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub public_ipv6_addresses: Vec<IpAddr>,
    /// The results of its mesh probes, sorted by node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerLink>,
    pub version: String,
    /// The newest cluster version that the node supports.
    #[serde(default = "ClusterVersion::first", skip_serializing_if = "ClusterVersion::is_first")]
    pub cluster_version_max: ClusterVersion,
    /// Whether the machine is shutting down. The node then stops its replicas and receives no new ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shutting_down: bool,
    /// The labels that `placement.labels` matches.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub labels: SortedMap<String, String>,
    /// Why the node cannot store its desired state. Unless its disk is full, it then applies no changes, including routes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    #[serde(rename = "fault")]
    pub error_message: Option<String>,
    /// Logs and caches that the node cannot write, with the reasons. Running replicas are not affected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "unwritten")]
    pub write_errors: Vec<String>,
    /// The memory that the node's modules share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module_memory: Option<ModuleMemoryUse>,
    /// Why containers can resolve only the names of services on the same node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "names")]
    pub dns_error: Option<String>,
    /// How containers connect to replicas of other services on the same node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "connects")]
    pub local_connection_path: Option<String>,
    /// The IDs of the replicas whose containers were created while the node's DNS server was unavailable. Such a
    /// container can resolve only the names of services on the same node, until it is replaced. Absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[serde(rename = "nearsighted")]
    pub local_dns_replicas: SortedSet<ReplicaId>,
    /// Exposed ports that the node could not open, with the reasons.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub closed_ports: SortedMap<ExposedPort, String>,
    /// How the node forwards traffic on its open exposed ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "exposes")]
    pub port_forwarding_path: Option<String>,
    /// The eBPF hook of each external device; empty if eBPF does not serve exposed ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<DeviceHook>,
    /// The traffic on each exposed port.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub ports: PortsTraffic,
    /// The export status for each log collector.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "forwarded")]
    pub log_exports: Vec<ExportStatus>,
    /// The tunnel key, host routes and paths. A status has the paths in its own fields, by node name.
    #[serde(default, skip_serializing_if = "NetworkReport::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub network: NetworkReport,
}

impl HostFacts {
    /// The memory in use, without the cache that the kernel can reclaim.
    pub fn memory_used(&self) -> Memory {
        Memory(self.memory.0.saturating_sub(self.memory_available.0))
    }

    pub fn memory_used_percent(&self) -> u64 {
        self.memory_used().0.saturating_mul(100) / self.memory.0.max(1)
    }

    /// Whether a disk that every replica needs is full.
    pub fn has_full_disk(&self) -> bool {
        self.disks.iter().any(|disk| disk.is_shared() && disk.is_full())
    }

    /// Whether the facts differ in more than continuous measurements, such as the available memory.
    pub fn differs_for_planning(&self, before: &HostFacts) -> bool {
        // The fields to ignore are copied from `before`, so that the final comparison finds only other differences.
        // Of the network, only the tunnel key, the paths to peers and the floating address affect the plan.
        let network = NetworkReport {
            key: self.network.key,
            peers: self.network.peers.clone(),
            floating_address: self.network.floating_address.clone(),
            ..before.network.clone()
        };

        let with_previous_measurements = HostFacts {
            memory_available: before.memory_available,
            disk_available: before.disk_available,
            disks: before.disks.clone(),
            volume_space: before.volume_space.clone(),
            load: before.load,
            module_memory: before.module_memory.clone(),
            ports: before.ports.clone(),
            log_exports: before.log_exports.clone(),
            network,
            ..self.clone()
        };

        // A new standby waits for the first measurement of its primary in an epoch.
        let measured_epochs = |facts: &HostFacts| -> Vec<u64> {
            facts.volume_space.iter().flat_map(|space| &space.databases).map(|database| database.epoch).collect()
        };

        with_previous_measurements != *before
            || self.has_full_disk() != before.has_full_disk()
            || measured_epochs(self) != measured_epochs(before)
    }
}

/// The reason of [`Engine::Unreachable`] and [`Cause::NoEngine`] if the agent could not open a socket. Docker is not the
/// cause then.
pub const OUT_OF_FILES: &str = "Orca has run out of file descriptors";
pub const OUT_OF_FILES_FIX: &str = "raise Orca's limit on open files (LimitNOFILE in its systemd unit), and restart it";

/// The state of the node's Docker engine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Engine {
    #[default]
    Unknown,
    Ready {
        version: String,
    },
    /// `reason` describes the connection attempt and its error.
    Unreachable {
        reason: String,
    },
}

/// The observed state of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub service: ServiceName,
    pub revision: Revision,
    pub phase: Phase,
    /// When the replica entered this phase.
    pub since: Timestamp,
    /// The container's address, with the service's port, or with port 0 if the service has none. Absent for a module.
    pub address: Option<SocketAddr>,
    /// The digest of the image that the container was created from.
    pub digest: Option<String>,
    /// The number of restarts after an exit.
    pub restarts: u32,
    /// The number of consecutive exits without becoming ready in between.
    pub failures: u32,
    pub last_exit: Option<Exit>,
    /// The current error, if any.
    #[serde(rename = "trouble")]
    pub current_error: Option<ReplicaError>,
    pub usage: ReplicaUsage,
    /// The size and duration of the finished pull, for display: `12.4 MB in 1.1 s`.
    pub pulled: Option<PullSummary>,
    /// The progress of a running pull.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulling: Option<PullProgress>,
    /// Why the requested pull could not query the registry, so that the node's cached image was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unasked")]
    pub registry_error: Option<String>,
    /// The time that the replica took to become ready after its latest start.
    pub ready_after_ms: Option<u64>,
    /// The time by which the start period of the image's health check, and the wait for the first probe, extend the
    /// ready timeout of a starting replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_period_ms: Option<u64>,
    /// A readiness or liveness probe was changed while the replica ran, and has not passed yet. Until it passes, its
    /// failures do not affect a replica that was ready according to the old probe.
    #[serde(default)]
    #[serde(rename = "on_trial")]
    pub is_probe_unconfirmed: bool,
    /// The process has accepted a connection on a port that was only a guess.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_confirmed_port: bool,
    /// The scheduled runs assigned to the replica, by cron expression.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub runs: SortedMap<String, RunReport>,
    /// Present for a PostgreSQL server that has a role, once its node has observed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Box<PostgresReport>>,
}

impl ReplicaReport {
    /// A report in which all other fields are empty. Tests of several crates start from it.
    pub fn minimal(service: ServiceName, revision: Revision, phase: Phase, since: Timestamp) -> ReplicaReport {
        ReplicaReport {
            service,
            revision,
            phase,
            since,
            address: None,
            digest: None,
            restarts: 0,
            failures: 0,
            last_exit: None,
            current_error: None,
            usage: ReplicaUsage::default(),
            pulled: None,
            pulling: None,
            registry_error: None,
            ready_after_ms: None,
            start_period_ms: None,
            is_probe_unconfirmed: false,
            has_confirmed_port: false,
            runs: SortedMap::new(),
            postgres: None,
        }
    }

    /// The number of consecutive probes that have timed out while the replica stayed ready. The failures of an
    /// [unconfirmed](ReplicaReport::is_probe_unconfirmed) probe do not count.
    pub fn consecutive_probe_timeouts(&self) -> u32 {
        if self.phase != Phase::Ready || self.is_probe_unconfirmed {
            return 0;
        }

        let Some(error) = &self.current_error else { return 0 };
        match &error.cause {
            Cause::ProbeFailing { probe_failure: ProbeFailure::TimedOut, tries, .. } => *tries,
            _ => 0,
        }
    }

    /// The time by which the image extends the replica's ready timeout.
    pub fn start_period(&self) -> Duration {
        Duration::from_millis(self.start_period_ms.unwrap_or_default())
    }

    /// The address of a container that has a port.
    pub fn service_address(&self) -> Option<SocketAddr> {
        self.address.filter(|address| address.port() != 0)
    }

    fn differs_for_planning(&self, before: &ReplicaReport) -> bool {
        let ReplicaReport {
            service,
            revision,
            phase,
            since,
            address,
            digest,
            restarts,
            failures,
            last_exit,
            current_error,
            pulled,
            ready_after_ms,
            start_period_ms,
            is_probe_unconfirmed,
            runs,
            postgres,
            // Usage, pull progress and the registry's response are for display only.
            usage: _,
            pulling: _,
            registry_error: _,
            // Only a deploy reads it.
            has_confirmed_port: _,
        } = self;

        let postgres_differs = match (postgres, &before.postgres) {
            (Some(postgres), Some(previous)) => postgres.differs_for_planning(previous),
            (Some(_), None) | (None, Some(_)) => true,
            (None, None) => false,
        };

        *service != before.service
            || *revision != before.revision
            || *phase != before.phase
            || *since != before.since
            || *address != before.address
            || *digest != before.digest
            || *restarts != before.restarts
            || *failures != before.failures
            || *last_exit != before.last_exit
            || *current_error != before.current_error
            || *pulled != before.pulled
            || *ready_after_ms != before.ready_after_ms
            || *start_period_ms != before.start_period_ms
            || *is_probe_unconfirmed != before.is_probe_unconfirmed
            || *runs != before.runs
            || postgres_differs
    }
}

/// The result of a scheduled run on its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunReport {
    pub due: Timestamp,
    pub state: RunState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// The replica is not ready yet.
    Waiting,
    #[serde(rename = "going")]
    Running,
    Done,
    Failed {
        reason: String,
    },
    /// The replica did not become ready in time, so the run will not start.
    TooLate,
    /// The replica was ready, but could not start the run in time.
    #[serde(rename = "not_begun")]
    NotStarted {
        reason: String,
    },
    /// The agent has restarted since it received the run. The run may have started, so it is not started again.
    Unknown,
}

/// The lifecycle phase of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The replica is assigned to a node, which has not started to create it.
    Pending,
    Pulling,
    Creating,
    /// The replica is ready to start, and starts when its predecessor has exited.
    Prepared,
    /// The process is running, but is not ready yet.
    Starting,
    Ready,
    /// The replica was ready, and its readiness probe now fails.
    Unready,
    /// The replica exited or failed to start, and will be retried with an increasing delay.
    BackOff,
    /// The replica runs only once, and its process has exited or will never start.
    Ended,
    Stopping,
    /// The replica has been removed. This is the last phase that its node reports.
    Gone,
    /// The node is unreachable, so its last report may be outdated. Only a status has this phase; nodes never report
    /// it.
    Unknown,
}

impl Phase {
    /// Whether the replica has a running process. One without a process may still report its last resource use.
    pub fn has_process(self) -> bool {
        matches!(self, Phase::Starting | Phase::Ready | Phase::Unready | Phase::Stopping)
    }
}

// The field comments are published, so they use the serialized names: `ending` is `end_reason`.
/// The exit of a replica's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Exit {
    pub at: Timestamp,
    pub code: i64,
    /// Whether the kernel killed the process for exceeding its memory limit.
    pub out_of_memory: bool,
    /// How long the process ran.
    pub after_ms: u64,
    /// The last lines of output, oldest first.
    pub last_lines: Vec<String>,
    #[serde(default)]
    #[serde(rename = "ending")]
    pub end_reason: ExitReason,
    /// Whether the process ended because its machine was rebooted or lost power. `ending` is then `with_engine`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ended_by_reboot: bool,
}

/// The initiator of an exit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitReason {
    /// The process exited, or was killed by a signal.
    #[default]
    #[serde(rename = "own")]
    ProcessExited,
    /// Orca restarted it, because its liveness probe had failed or its start had timed out.
    NotAlive {
        check: String,
        #[serde(rename = "saw")]
        probe_failure: ProbeFailure,
        /// The time within which it did not become ready, if that was the reason.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        start_timeout_secs: Option<u64>,
    },
    /// Something other than Orca removed the container.
    Removed,
    /// The container stopped because the node's container engine stopped.
    WithEngine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Usage"))]
pub struct ReplicaUsage {
    pub memory: Memory,
    pub cpu: Cpu,
}

/// The size and duration of a finished image pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Pulled"))]
pub struct PullSummary {
    pub bytes: u64,
    pub millis: u64,
}

/// The progress of an image pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Pulling"))]
pub struct PullProgress {
    pub bytes: u64,
    /// The total size in bytes; null until the size of every layer is known.
    pub total: Option<u64>,
    /// Whether a module is being compiled. `bytes` is then the share of its size that has been compiled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compiling: bool,
}

impl PullProgress {
    pub fn transfer(bytes: u64, total: Option<u64>) -> PullProgress {
        PullProgress { bytes, total, compiling: false }
    }
}

impl fmt::Display for PullProgress {
    /// Writes `pulling 12.4 of 80.1 MB`, then `unpacking 80.1 MB` when the download is complete. For a module, writes
    /// `compiling 13.5 MB, 40%`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Both numbers have the unit that suits the total.
        let (unit_bytes, unit, digits) = match self.total.unwrap_or(self.bytes) {
            0..=999_999 => (1e3, "kB", 0),
            1_000_000..=999_999_999 => (1e6, "MB", 1),
            _ => (1e9, "GB", 1),
        };
        let done = self.bytes as f64 / unit_bytes;

        let Some(total_bytes) = self.total else {
            if self.compiling {
                return write!(f, "waiting to be compiled");
            }
            return write!(f, "pulling, {done:.digits$} {unit} so far");
        };
        let total = total_bytes as f64 / unit_bytes;

        if self.compiling {
            let percent = self.bytes.saturating_mul(100).checked_div(total_bytes).unwrap_or(0);
            write!(f, "compiling {total:.digits$} {unit}, {percent}%")
        } else if self.bytes >= total_bytes {
            write!(f, "unpacking {done:.digits$} {unit}")
        } else {
            write!(f, "pulling {done:.digits$} of {total:.digits$} {unit}")
        }
    }
}

/// The error that blocks a replica. `at` is the time when it occurred.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Trouble"))]
pub struct ReplicaError {
    pub at: Timestamp,
    pub cause: Cause,
    /// The time of the next attempt.
    pub retry_at: Option<Timestamp>,
}

/// Why a replica is not in its desired phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// No Docker engine responds.
    NoEngine {
        reason: String,
    },
    /// The image is not in its registry, or has no registry. `present` is set if the node has a copy that must not be
    /// used.
    ImageMissing {
        image: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        present: bool,
    },
    /// The revision's image is no longer on the node or in a registry. Its name now resolves to another image, or to
    /// none.
    ImageGone {
        image: String,
        digest: String,
    },
    /// The registry denied access to the image.
    ImageDenied {
        image: String,
        /// Why the pull had no credentials, if the node or the project has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        login: Option<LoginProblem>,
    },
    /// `reason` is the message of the engine or the registry. `present` is set if the node has a copy that must not be
    /// used.
    PullFailed {
        image: String,
        reason: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        present: bool,
    },
    /// The image is built for the architecture `has`, and the node `needs` another.
    WrongArchitecture {
        image: String,
        has: String,
        needs: String,
    },
    /// The command, or the image's entry point, does not exist or is not executable.
    NoSuchCommand {
        command: String,
        reason: String,
    },
    SecretMissing {
        name: String,
    },
    /// A variable or an argument exceeds the kernel's length limit.
    TooLong(TooLong),
    PortTaken {
        port: u16,
        by: String,
    },
    VolumeBusy {
        volume: String,
        by: ReplicaId,
    },
    /// The storage of a volume that has had data does not exist, and is not created again.
    VolumeMissing {
        location: Location,
    },
    DiskFull {
        reason: String,
    },
    /// The engine refused to create or start the container, for a reason that no other variant describes.
    Refused {
        reason: String,
    },
    /// The container exists, but the engine cannot report its state.
    Unreadable {
        container: String,
        reason: String,
    },
    ModuleInvalid {
        reason: String,
        /// The cause is a temporary shortage on the node, so the same module may run later.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[serde(rename = "passing")]
        is_transient: bool,
    },
    ModuleMissing {
        digest: String,
    },
    /// The process exited; [`ReplicaReport::last_exit`] has the details.
    Exited,
    /// Something other than Orca removed its container; it is created again.
    #[serde(rename = "vanished")]
    RemovedExternally,
    /// The container of a one-off replica was created and no longer exists. It is not created again.
    Lost,
    /// The container is running, but is unreachable because it was disconnected from its network.
    Disconnected {
        network: String,
        container: String,
    },
    /// A probe fails. `listening` has the addresses that the process listens on, if they could be read.
    ProbeFailing {
        #[serde(default)]
        purpose: ProbeKind,
        check: String,
        #[serde(rename = "saw")]
        probe_failure: ProbeFailure,
        tries: u32,
        for_ms: u64,
        listening: Option<Vec<SocketAddr>>,
    },
    /// The liveness probe failed often enough to restart it.
    NotAlive {
        check: String,
        #[serde(rename = "saw")]
        probe_failure: ProbeFailure,
    },
}

/// The purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeKind {
    #[default]
    Readiness,
    Liveness,
}

/// The result of a failed probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeFailure {
    Refused,
    TimedOut,
    Status(u16),
    /// A command's exit code and the end of its output.
    Exit {
        code: i64,
        output: String,
    },
    /// The message of any other error.
    Error(String),
}

impl Cause {
    /// Whether a retry cannot succeed until a user changes something, so that a rollout need not wait.
    pub fn is_final(&self) -> bool {
        match self {
            Cause::ImageDenied { login: Some(problem), .. } => !problem.is_transient(),
            Cause::ImageDenied { login: None, .. } => true,
            Cause::ImageMissing { .. }
            | Cause::ImageGone { .. }
            | Cause::WrongArchitecture { .. }
            | Cause::NoSuchCommand { .. }
            | Cause::SecretMissing { .. }
            | Cause::TooLong(_)
            | Cause::Refused { .. }
            | Cause::ModuleInvalid { is_transient: false, .. }
            | Cause::Lost
            | Cause::PortTaken { .. } => true,
            // A registry's rate limit lasts for hours.
            Cause::PullFailed { reason, .. } => crate::image::is_rate_limit(reason),
            Cause::ModuleInvalid { is_transient: true, .. }
            | Cause::NoEngine { .. }
            | Cause::VolumeBusy { .. }
            | Cause::VolumeMissing { .. }
            | Cause::DiskFull { .. }
            | Cause::Unreadable { .. }
            | Cause::ModuleMissing { .. }
            | Cause::Exited
            | Cause::RemovedExternally
            | Cause::Disconnected { .. }
            | Cause::ProbeFailing { .. }
            | Cause::NotAlive { .. } => false,
        }
    }

    /// Whether the error prevents the replica from starting at all.
    pub fn prevents_start(&self) -> bool {
        match self {
            Cause::NoEngine { .. }
            | Cause::ImageMissing { .. }
            | Cause::ImageGone { .. }
            | Cause::ImageDenied { .. }
            | Cause::PullFailed { .. }
            | Cause::WrongArchitecture { .. }
            | Cause::NoSuchCommand { .. }
            | Cause::SecretMissing { .. }
            | Cause::TooLong(_)
            | Cause::PortTaken { .. }
            | Cause::VolumeBusy { .. }
            | Cause::VolumeMissing { .. }
            | Cause::DiskFull { .. }
            | Cause::Refused { .. }
            | Cause::Unreadable { .. }
            | Cause::ModuleInvalid { .. }
            | Cause::ModuleMissing { .. } => true,
            Cause::Exited
            | Cause::RemovedExternally
            | Cause::Lost
            | Cause::Disconnected { .. }
            | Cause::ProbeFailing { .. }
            | Cause::NotAlive { .. } => false,
        }
    }
}

/// The number of consecutive exits after which a replica counts as crash-looping.
pub const CRASH_LOOP_AFTER: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::network::overlay::WireguardKey;
    use crate::report::network::{PeerPath, PeerPathKind};

    #[test]
    fn a_new_key_or_path_needs_a_decision_and_a_pinned_address_does_not() {
        let before = NodeReport::default();
        let mut after = NodeReport::default();

        // `pinned_addresses` is one of the network fields that the comparison ignores.
        after.facts.network.pinned_addresses.insert(NodeId(2), SortedMap::new());
        assert!(!after.differs_for_planning(&before));

        after.facts.network.peers.insert(NodeId(2), PeerPath { kind: PeerPathKind::Mesh, reason: None });
        assert!(after.differs_for_planning(&before));

        after.facts.network.peers.clear();
        after.facts.network.key = Some(WireguardKey([1; 32]));
        assert!(after.differs_for_planning(&before));
    }

    fn progress(bytes: u64, total: Option<u64>) -> String {
        PullProgress::transfer(bytes, total).to_string()
    }

    #[test]
    fn pull_progress_shows_the_total_only_when_it_is_known() {
        assert_eq!(progress(12_400_000, Some(80_100_000)), "pulling 12.4 of 80.1 MB");
        assert_eq!(progress(90_000_000, Some(2_300_000_000)), "pulling 0.1 of 2.3 GB");
        assert_eq!(progress(12_400_000, None), "pulling, 12.4 MB so far");
        assert_eq!(progress(900_000, Some(900_000)), "unpacking 900 kB");

        let compilation = |bytes, total| PullProgress { bytes, total, compiling: true }.to_string();
        assert_eq!(compilation(5_400_000, Some(13_500_000)), "compiling 13.5 MB, 40%");
        assert_eq!(compilation(0, None), "waiting to be compiled");
    }
}
