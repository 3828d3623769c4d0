//! The events and replica states that a runtime reports to the reconciler.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::time::Timestamp;

/// An unsolicited event from a runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// All Orca replicas in this runtime. Sent at startup and after any gap in the runtime's events.
    ReplicaList(Vec<DiscoveredReplica>),
    /// A replica that could not be inspected until now. Before the first list, it is a container that kept running while
    /// the runtime is unavailable.
    Found(DiscoveredReplica),
    /// A replica's process no longer exists, so its address may be reassigned. [`Exited`](RuntimeEvent::Exited) follows
    /// with the exit status, possibly seconds later.
    Exiting { replica: ReplicaId },
    /// A replica's process has exited.
    Exited { replica: ReplicaId, exited: Exited },
    /// A replica was restarted externally, changed its address, or lost it by being disconnected from its network.
    Running { replica: ReplicaId, address: Option<SocketAddr>, has_healthcheck: bool },
    /// The status of the image's health check has changed.
    HealthcheckChanged { replica: ReplicaId },
    /// The replica was removed externally.
    Vanished { replica: ReplicaId },
}

/// A replica that exists in a runtime, identified by its labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredReplica {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub revision: Revision,
    pub digest: Option<String>,
    pub condition: Condition,
}

/// The state of a replica in its runtime. `has_healthcheck` means that the image defines a health check, which the runtime
/// runs. An unreadable replica exists, but the runtime cannot inspect it at the moment; the inspection is retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Created,
    Running { address: Option<SocketAddr>, since: Timestamp, has_healthcheck: bool },
    Exited(Exited),
    Unreadable { container: String, reason: String },
}

/// The exit status of a process, as its runtime reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exited {
    pub code: i64,
    pub out_of_memory: bool,
    /// The process was stopped from outside, as at a shutdown, so its code does not show whether it has done its work.
    pub is_interrupted: bool,
    /// Set if the process was started before the machine's current boot: how long it ran.
    pub uptime_before_reboot: Option<Duration>,
    /// Oldest first.
    pub last_lines: Vec<String>,
}
