//! The symptoms that a node has observed recently. They are measurements: thresholds and causes belong to the
//! diagnosis.
//!
//! Counts cover sliding windows, so they return to zero when a fault stops, and an idle node reports the same value
//! every time. The windows start empty when the node's process starts; only the latest requests, in
//! [`Symptoms::requests`], survive a restart.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ban::BanReport;
use crate::collections::SortedMap;
use crate::id::{Label, ReplicaId, ServiceName};
use crate::report::error_lines::ErrorLines;
use crate::report::host_network::HostNetwork;
use crate::report::requests::ServiceRequests;
use crate::report::traffic::is_zero;
use crate::shared::CowMap;
use crate::time::Timestamp;

/// How long after its last error an idle replica is checked for new connections.
pub const RECONNECT_PERIOD: Duration = Duration::from_secs(5 * 60);

/// The recent measurements of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Symptoms {
    /// The time that the counts cover: less than five minutes only after a start.
    pub observed_secs: u64,
    /// Services without recent traffic on this node are omitted.
    pub services: SortedMap<ServiceName, ServiceSymptoms>,
    /// The latest requests of each service. Consecutive reports share the entries that did not change.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub requests: CowMap<ServiceName, Arc<ServiceRequests>>,
    /// The running replicas that have logged errors recently.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub error_lines: SortedMap<ReplicaId, ErrorLines>,
    /// The total number of error lines of each running replica that has logged any. Older nodes do not count them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_line_totals: Option<SortedMap<ReplicaId, u64>>,
    /// Like `error_lines`, but warnings count as errors. Only replicas that have logged a warning recently are listed.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub warning_lines: SortedMap<ReplicaId, ErrorLines>,
    /// The replicas that have logged nothing since an error or a warning, with the time of that line.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub idle_since: SortedMap<ReplicaId, Timestamp>,
    /// The remote ports of the established TCP connections of those replicas, at most [`RECONNECT_PERIOD`] after the
    /// line.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub idle_connections: SortedMap<ReplicaId, Vec<u16>>,
    /// The requests that the proxy refused recently, by reason. It is the recent part of
    /// [`Traffic::refused`](crate::report::traffic::Traffic::refused).
    pub refused: SortedMap<String, Count>,
    /// The calls that reached no service, by calling project. Projects without such calls are omitted.
    pub callers: SortedMap<Label, CallerSymptoms>,
    /// The result of the latest DNS check from each project's network. A project that is absent was not checked.
    pub resolver: SortedMap<Label, ResolverCheck>,
    /// Queries that were forwarded to the host's resolvers. Empty if there were none, which proves nothing.
    pub upstream_dns: SortedMap<UpstreamResult, Count>,
    /// The cgroup counters of the running containers. A replica that is absent was not measured.
    pub replicas: SortedMap<ReplicaId, ReplicaSymptoms>,
    pub certificate: Option<NodeCertificate>,
    pub host_network: HostNetwork,
    #[serde(skip_serializing_if = "BanReport::is_empty")]
    pub bans: BanReport,
    /// The node's wall clock minus its monotonic clock, which
    /// [`NodeReport::at`](crate::report::replica::NodeReport::at) uses.
    pub wall_ahead_ms: i64,
    /// Observations that exceeded a size limit and are in no other count.
    pub omitted: Count,
}

/// The number of occurrences in two windows. The longer one includes the shorter one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Count {
    #[serde(skip_serializing_if = "is_zero")]
    pub last_minute: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub last_5_minutes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSymptoms {
    /// Requests that the proxy finished, including the rejected ones.
    pub requests: Count,
    /// Requests that ended with a 5xx status or an equivalent gRPC status, or were interrupted.
    pub failures: Count,
    /// Requests to which the proxy responded with an error of its own.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub rejections: SortedMap<Rejection, Count>,
    /// TCP connections to the service's name, except those that the kernel connects directly.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub by_name: SortedMap<ConnectResult, Count>,
    /// TCP connections to the service's exposed ports.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub by_port: SortedMap<ConnectResult, Count>,
}

/// Why the proxy responded to a service's request itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    RateLimited,
    BodyTooLarge,
    AddressDenied,
    /// Basic authentication failed. This includes a browser's first request, which has no credentials.
    LoginRequired,
    LoginBusy,
    BadRequest,
    /// The service is stopped or scaled to zero.
    Stopped,
    NoReplica,
    ConnectFailed,
    /// The replica closed the connection or sent an invalid response.
    BadResponse,
    /// The response did not start within `response_timeout_secs`.
    ResponseTimeout,
    /// The deadline that the gRPC client set has passed.
    ClientDeadline,
    ModuleTrapped,
    ModuleOutOfMemory,
    ModuleTimeout,
    ModuleBusy,
    /// The node's memory budget for modules is exhausted.
    NodeMemory,
    /// A proxy that is not trusted forwarded an HTTPS request over HTTP, so a redirect to HTTPS would never end.
    RedirectLoop,
    /// An HTTPS replica ended the handshake with an alert that servers send for an unknown server name.
    TlsNameRejected,
    /// An HTTPS replica responded to the handshake in another protocol.
    TlsNotSpoken,
    /// An HTTPS replica requires a client certificate, which the proxy does not have.
    TlsCertificateRequired,
    /// The handshake with an HTTPS replica failed for another reason, such as no common version or cipher.
    TlsHandshakeFailed,
    /// A reason that only a newer release of Orca knows.
    #[serde(other)]
    Other,
}

/// The result of forwarding a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectResult {
    Connected,
    /// The client is not in the exposed port's `from` list.
    AddressDenied,
    /// No replica became ready within the hold time.
    NoReplica,
    Refused,
    TimedOut,
    /// Any other error, such as an unreachable node.
    #[serde(other)]
    Failed,
}

/// The calls from one project's replicas that reached no service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallerSymptoms {
    /// Queries for `service` or `service.project` that did not resolve. The names are users' text.
    pub unknown_names: SortedMap<String, Count>,
    /// Queries, connections and module requests for services of other projects that are not `internal`.
    pub denied: SortedMap<ServiceName, Count>,
}

/// The result of a DNS query from a container's network namespace to the node's resolver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResolverCheck {
    Resolved,
    /// No response arrived, as when a host firewall drops the queries.
    TimedOut,
    /// The query was rejected, or the response was an error.
    Failed {
        reason: String,
    },
    /// No query could be sent, so the state is unknown.
    NotRun {
        reason: String,
    },
}

/// The result of a query to the host's resolvers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamResult {
    /// Includes NXDOMAIN.
    Responded,
    /// SERVFAIL or REFUSED.
    Rejected,
    Unreachable,
}

/// The counters of a container's cgroup. A value is absent if it could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaSymptoms {
    pub throttling: Option<Throttling>,
    /// Processes that were killed for lack of memory while the container kept running.
    pub oom_kills: Option<Count>,
}

/// Scheduler periods of a container with a CPU limit. Both counts are zero unless it was throttled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    /// Periods in which it ran.
    pub periods: Count,
    /// Periods in which it reached its limit.
    pub throttled: Count,
}

/// The certificate with which the node authenticates itself. Both times are wall-clock times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCertificate {
    pub renew_at: Timestamp,
    pub not_after: Timestamp,
}

impl Symptoms {
    /// How far the node's wall clock is ahead of the receiver's. `sent` is the report's `at`, and `received` is the
    /// receiver's wall clock when the report arrived. The result is too low by the report's transit time.
    pub fn clock_skew_ms(&self, sent: Timestamp, received: Timestamp) -> i64 {
        let skew = i128::from(sent.0) + i128::from(self.wall_ahead_ms) - i128::from(received.0);
        i64::try_from(skew).unwrap_or(if skew < 0 { i64::MIN } else { i64::MAX })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_includes_a_step_of_the_wall_clock_after_the_start() {
        // The node's wall clock was set back by 90 s, so it is that far behind the node's monotonic clock.
        let stepped = Symptoms { wall_ahead_ms: -90_000, ..Symptoms::default() };
        assert_eq!(stepped.clock_skew_ms(Timestamp(500_000), Timestamp(500_000)), -90_000);
        assert_eq!(stepped.clock_skew_ms(Timestamp(590_000), Timestamp(500_000)), 0, "the clock was corrected");
    }
}
