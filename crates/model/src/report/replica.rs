//! A node's report on its replicas, including the reason why a replica is not in its desired phase. Reasons are typed
//! values: `orca why`, the rollout and the tests match on them, and they are converted to text in one place.

mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::changes::ReportDelta;
use crate::gpu::Gpu;
use crate::id::{DesiredStateVersion, Generation, ReplicaId, Revision, ServiceName};
use crate::network::xdp::DeviceHook;
use crate::report::log_export::ExportStatus;
use crate::report::module_memory::ModuleMemoryUse;
use crate::report::network::NetworkReport;
use crate::report::peers::{LinkStatus, PeerLink};
use crate::report::port_traffic::PortsTraffic;
use crate::report::symptoms::Symptoms;
use crate::report::traffic::Traffic;
use crate::resource::{Cpu, Memory};
use crate::spec::ExposedPort;
use crate::spec::size::TooLong;
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::Location;
use crate::volume::scan::VolumeReport;

/// A complete report of a node. The leader keeps only the newest one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observed {
    pub at: Timestamp,
    /// Shared by the reports in which they are the same.
    pub replicas: BTreeMap<ReplicaId, Arc<ReplicaReport>>,
    /// The newest desired state whose tables every part of the data plane uses, and its generation.
    pub acknowledged: (DesiredStateVersion, Generation),
    pub traffic: Traffic,
    /// Absent if the node has not measured them: it runs an older release, or has just started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symptoms: Option<Arc<Symptoms>>,
    pub facts: HostFacts,
    #[serde(default, skip_serializing_if = "VolumeReport::is_empty")]
    pub volumes: VolumeReport,
}

impl Observed {
    /// Has in common with the report before what is the same in both: it is kept once, and seen to be the same at a glance.
    pub fn share(&mut self, before: &Observed) {
        share(&mut self.replicas, &before.replicas);
        share(&mut self.traffic.services, &before.traffic.services);
    }

    /// The same by a clock that is behind by so many milliseconds. Only `at` stays, and when its proxy was started, by which
    /// that is known: nobody compares them with other times.
    #[must_use]
    pub fn turned_back(mut self, millis: i64) -> Observed {
        let turn = |at: &mut Timestamp| at.0 = at.0.saturating_add_signed(millis.saturating_neg());
        for report in self.replicas.values_mut() {
            let report = Arc::make_mut(report);
            turn(&mut report.since);
            report.last_exit.iter_mut().for_each(|exit| turn(&mut exit.at));
            if let Some(trouble) = &mut report.trouble {
                turn(&mut trouble.at);
                trouble.retry_at.iter_mut().for_each(turn);
            }
        }
        for link in &mut self.facts.peers {
            if let LinkStatus::Unreachable { since, .. } = &mut link.status {
                turn(since);
            }
        }
        turn(&mut self.traffic.at);
        self.traffic.faults.values_mut().for_each(|faults| turn(&mut faults.last));
        self
    }

    /// Whether a decision may come out otherwise than by the report before: not by what is measured all the time.
    pub fn is_news(&self, before: &Observed) -> bool {
        let Observed { at: _, symptoms: _, replicas, acknowledged, traffic, facts, volumes } = self;
        let is_same = |(id, report): (&ReplicaId, &Arc<ReplicaReport>)| {
            before.replicas.get(id).is_some_and(|before| Arc::ptr_eq(report, before) || !report.is_news(before))
        };
        *acknowledged != before.acknowledged
            || (traffic.started, traffic.gaps) != (before.traffic.started, before.traffic.gaps)
            || facts.is_news(&before.facts)
            || *volumes != before.volumes
            || replicas.len() != before.replicas.len()
            || !replicas.iter().all(is_same)
    }
}

pub fn share<K: Ord, V: PartialEq>(now: &mut BTreeMap<K, Arc<V>>, before: &BTreeMap<K, Arc<V>>) {
    // Both maps are sorted, so one pass replaces a lookup for each key.
    let mut before = before.iter().peekable();
    for (key, value) in now {
        while before.next_if(|&(other, _)| other < key).is_some() {}
        if let Some((_, same)) = before.next_if(|&(other, same)| other == key && *same == *value) {
            *value = Arc::clone(same);
        }
    }
}

impl HostFacts {
    fn is_news(&self, before: &HostFacts) -> bool {
        let HostFacts { memory_available, disk_available, ref module_memory, ref ports, ref forwarded, .. } = *before;
        let (module_memory, ports, forwarded) = (module_memory.clone(), ports.clone(), forwarded.clone());
        // Paths and routes change no plan: each node chooses its paths alone.
        let network = NetworkReport { key: self.network.key, ..before.network.clone() };
        HostFacts { memory_available, disk_available, module_memory, ports, forwarded, network, ..self.clone() }
            != *before
    }
}

impl ReplicaReport {
    /// A report with only these facts. Tests of several crates start from it.
    pub fn bare(service: ServiceName, revision: Revision, phase: Phase, since: Timestamp) -> ReplicaReport {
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
            trouble: None,
            usage: ReplicaUsage::default(),
            pulled: None,
            pulling: None,
            unasked: None,
            ready_after_ms: None,
            on_trial: false,
            runs: BTreeMap::new(),
        }
    }

    /// The number of consecutive probes that have timed out while the replica stayed ready.
    pub fn slow_probes(&self) -> u32 {
        if self.phase != Phase::Ready || self.on_trial {
            return 0;
        }

        match &self.trouble {
            Some(ReplicaError { cause: Cause::ProbeFailing { saw: ProbeFailure::TimedOut, tries, .. }, .. }) => *tries,
            _ => 0,
        }
    }

    /// The address of a container that has a port.
    pub fn service_address(&self) -> Option<SocketAddr> {
        self.address.filter(|address| address.port() != 0)
    }

    fn is_news(&self, before: &ReplicaReport) -> bool {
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
            trouble,
            pulled,
            ready_after_ms,
            on_trial,
            runs,
            // Usage, pull progress and the registry's response are for display only.
            usage: _,
            pulling: _,
            unasked: _,
        } = self;
        (service, revision, phase, since, address, digest)
            != (&before.service, &before.revision, &before.phase, &before.since, &before.address, &before.digest)
            || (restarts, failures, last_exit, trouble)
                != (&before.restarts, &before.failures, &before.last_exit, &before.trouble)
            || (pulled, ready_after_ms, on_trial, runs)
                != (&before.pulled, &before.ready_after_ms, &before.on_trial, &before.runs)
    }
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
    pub disk_available: Memory,
    /// The GPUs that can be assigned to replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// Why GPUs may be missing from `gpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_error: Option<String>,
    pub containers: Engine,
    pub proxy: Vec<SocketAddr>,
    /// The addresses on which the proxy serves HTTPS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub https: Vec<SocketAddr>,
    /// The node's mesh address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<SocketAddr>,
    /// The results of its mesh probes, sorted by node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerLink>,
    pub version: String,
    /// The newest cluster version that the node supports.
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub cluster_version_max: ClusterVersion,
    /// The labels that `placement.labels` matches.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Why the node cannot store its instructions, and therefore starts nothing new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub fault: Option<String>,
    /// Logs and caches that the node cannot write, with the reasons. Running replicas are not affected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unwritten: Vec<String>,
    /// The memory that the node's modules share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module_memory: Option<ModuleMemoryUse>,
    /// Why containers can resolve only the names of services on the same node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<String>,
    /// How containers connect to replicas of other services on the same node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connects: Option<String>,
    /// Containers created while the node's DNS server was unavailable. They resolve only services on this node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nearsighted: BTreeSet<ReplicaId>,
    /// Exposed ports that the node could not open, with the reasons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub closed_ports: BTreeMap<ExposedPort, String>,
    /// How the node forwards traffic on its open exposed ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposes: Option<String>,
    /// The eBPF hook of each external device; empty if eBPF does not serve exposed ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<DeviceHook>,
    /// The traffic on each exposed port.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: PortsTraffic,
    /// The export status for each log collector.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwarded: Vec<ExportStatus>,
    /// The tunnel key, host routes and paths. A status has the paths in its own fields, by node name.
    #[serde(default, skip_serializing_if = "NetworkReport::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub network: NetworkReport,
}

/// The state of the node's Docker engine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Engine {
    #[default]
    Unknown,
    Ready {
        version: String,
    },
    /// With what was tried and what came back.
    Unreachable {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub service: ServiceName,
    pub revision: Revision,
    pub phase: Phase,
    /// When it came into this phase.
    pub since: Timestamp,
    /// Where it can be reached: a container's address, with the service's port, or with port 0 if it has none. Absent
    /// for a module.
    pub address: Option<SocketAddr>,
    /// Of the image it was created from.
    pub digest: Option<String>,
    /// Times it was started again after an exit.
    pub restarts: u32,
    /// Exits in a row without having been ready in between.
    pub failures: u32,
    pub last_exit: Option<Exit>,
    /// The current error, if any.
    pub trouble: Option<ReplicaError>,
    pub usage: ReplicaUsage,
    /// Progress people like to see: `12.4 MB in 1.1 s`.
    pub pulled: Option<Pulled>,
    /// How far a pull is that goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulling: Option<Pulling>,
    /// Why the registry could not be asked for its image, as was wanted, so that what the node had was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unasked: Option<String>,
    /// How long the start that led to the present phase took until ready.
    pub ready_after_ms: Option<u64>,
    /// A probe was changed under it and has not passed yet: until it does, it takes nothing from a replica that was
    /// ready by the old one.
    #[serde(default)]
    pub on_trial: bool,
    /// The scheduled runs it was given, by the schedule's cron expression.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<String, RunReport>,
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
    /// Its replica is not ready yet.
    Waiting,
    Going,
    Done,
    Failed {
        reason: String,
    },
    /// Its replica was not ready in time, and it will not begin any more.
    TooLate,
    /// Its replica was ready, and could not begin it in time.
    NotBegun {
        reason: String,
    },
    /// The agent has restarted since it was given the run: whether it had begun is not known, so it is not begun again.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Wanted, not begun.
    Pending,
    Pulling,
    Creating,
    /// It is ready to start, and starts when the replica before it has ended.
    Prepared,
    /// Its process runs and is not ready yet.
    Starting,
    Ready,
    /// Was ready and its readiness probe fails now.
    Unready,
    /// Exited or failed; will be tried again, later each time.
    BackOff,
    /// It was to run once, and its process has ended or will never start.
    Ended,
    Stopping,
    /// Nothing of it is left; the last thing ever said about it.
    Gone,
    /// Its node is not heard, so what it said last may not hold any more. Told to people; no node says it.
    Unknown,
}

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
    pub ending: ExitReason,
}

/// The initiator of an exit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitReason {
    /// Its own, or a signal's.
    #[default]
    Own,
    /// Orca restarted it, because its liveness probe had failed or its start had timed out.
    NotAlive {
        check: String,
        saw: ProbeFailure,
        /// The time within which it did not become ready, if that was the reason.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        start_timeout_secs: Option<u64>,
    },
    /// Somebody removed its container.
    Removed,
    /// Its node's container engine stopped, and took it along.
    WithEngine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Usage"))]
pub struct ReplicaUsage {
    pub memory: Memory,
    pub cpu: Cpu,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Pulled {
    pub bytes: u64,
    pub millis: u64,
}

/// The progress of an image pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Pulling {
    pub bytes: u64,
    /// The total size in bytes; null until the size of every layer is known.
    pub total: Option<u64>,
}

impl fmt::Display for Pulling {
    /// `pulling 12.4 of 80.1 MB`, and `unpacking 80.1 MB` when all of it is here.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, name, digits) = match self.total.unwrap_or(self.bytes) {
            0..=999_999 => (1e3, "kB", 0),
            1_000_000..=999_999_999 => (1e6, "MB", 1),
            _ => (1e9, "GB", 1),
        };
        let bytes = self.bytes as f64 / unit;
        match self.total {
            None => write!(f, "pulling, {bytes:.digits$} {name} so far"),
            Some(total) if self.bytes >= total => write!(f, "unpacking {bytes:.digits$} {name}"),
            Some(total) => write!(f, "pulling {bytes:.digits$} of {:.digits$} {name}", total as f64 / unit),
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// No Docker engine answers.
    NoEngine {
        reason: String,
    },
    /// Of no registry, or not of its own. `present` if the node has a copy, which was not to be used.
    ImageMissing {
        image: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        present: bool,
    },
    /// The image that its revision ran is not on the node any more, nor in a registry; its name means another one, or none.
    ImageGone {
        image: String,
        digest: String,
    },
    ImageDenied {
        image: String,
    },
    /// `reason` is the engine's or the registry's own words; `present` as above.
    PullFailed {
        image: String,
        reason: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        present: bool,
    },
    WrongArchitecture {
        image: String,
        has: String,
        needs: String,
    },
    /// The command, or the image's entry point, is not there or not executable.
    NoSuchCommand {
        command: String,
        reason: String,
    },
    SecretMissing {
        name: String,
    },
    /// A variable or an argument is longer than the kernel gives to a process.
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
    /// The engine refused to create or start it, for a reason not known by name.
    Refused {
        reason: String,
    },
    /// It has a container, and the engine cannot say in what condition that is.
    Unreadable {
        container: String,
        reason: String,
    },
    ModuleInvalid {
        reason: String,
        /// It is the node that lacks something now: the same module may well be run later.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        passing: bool,
    },
    ModuleMissing {
        digest: String,
    },
    /// Its process ended; [`ReplicaReport::last_exit`] has the rest.
    Exited,
    /// Something other than Orca removed its container; it is created again.
    Vanished,
    /// It was to run once, its container was made, and is gone: it is not made again.
    Lost,
    /// Its container runs and is not on its network any more, so that nothing can reach it.
    Disconnected {
        network: String,
        container: String,
    },
    /// A probe does not pass. `listening` is what the process does listen on, when that could be seen.
    ProbeFailing {
        #[serde(default)]
        purpose: ProbeKind,
        check: String,
        saw: ProbeFailure,
        tries: u32,
        for_ms: u64,
        listening: Option<Vec<SocketAddr>>,
    },
    /// The liveness probe failed often enough to restart it.
    NotAlive {
        check: String,
        saw: ProbeFailure,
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
    /// Any other error, in words.
    Error(String),
}

impl Cause {
    /// Whether trying again without a person changing something is pointless, so that a rollout need not wait.
    pub fn is_final(&self) -> bool {
        match self {
            Cause::ImageMissing { .. }
            | Cause::ImageGone { .. }
            | Cause::ImageDenied { .. }
            | Cause::WrongArchitecture { .. }
            | Cause::NoSuchCommand { .. }
            | Cause::SecretMissing { .. }
            | Cause::TooLong(_)
            | Cause::Refused { .. }
            | Cause::ModuleInvalid { passing: false, .. }
            | Cause::Lost
            | Cause::PortTaken { .. } => true,
            // A registry's limit lasts for hours.
            Cause::PullFailed { reason, .. } => crate::spec::image::is_rate_limit(reason),
            Cause::ModuleInvalid { passing: true, .. }
            | Cause::NoEngine { .. }
            | Cause::VolumeBusy { .. }
            | Cause::VolumeMissing { .. }
            | Cause::DiskFull { .. }
            | Cause::Unreadable { .. }
            | Cause::ModuleMissing { .. }
            | Cause::Exited
            | Cause::Vanished
            | Cause::Disconnected { .. }
            | Cause::ProbeFailing { .. }
            | Cause::NotAlive { .. } => false,
        }
    }

    /// Whether it keeps a replica from being started at all.
    pub fn precedes_start(&self) -> bool {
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
            | Cause::Vanished
            | Cause::Lost
            | Cause::Disconnected { .. }
            | Cause::ProbeFailing { .. }
            | Cause::NotAlive { .. } => false,
        }
    }
}

/// Exits in a row that make a replica crash-looping rather than unlucky.
pub const CRASH_LOOP_AFTER: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::network::overlay::WireguardKey;
    use crate::report::network::{PeerPath, PeerPathKind};

    #[test]
    fn a_new_key_needs_a_decision_and_a_new_path_does_not() {
        let (before, mut after) = (Observed::default(), Observed::default());
        after.facts.network.peers.insert(NodeId(2), PeerPath { kind: PeerPathKind::Mesh, reason: None });
        assert!(!after.is_news(&before));
        after.facts.network.key = Some(WireguardKey([1; 32]));
        assert!(after.is_news(&before));
    }

    #[test]
    fn a_pull_is_told_with_its_whole_size_only_when_that_is_known() {
        let told = |bytes, total| Pulling { bytes, total }.to_string();
        assert_eq!(told(12_400_000, Some(80_100_000)), "pulling 12.4 of 80.1 MB");
        assert_eq!(told(90_000_000, Some(2_300_000_000)), "pulling 0.1 of 2.3 GB");
        assert_eq!(told(12_400_000, None), "pulling, 12.4 MB so far");
        assert_eq!(told(900_000, Some(900_000)), "unpacking 900 kB");
    }
}
