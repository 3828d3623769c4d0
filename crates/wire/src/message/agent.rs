//! Messages of the agent plane, between a node and each server.
//!
//! The agent opens a long-lived stream with [`Attach`], receives [`ToAgent`] and sends [`FromAgent`]. It keeps a
//! session with every server, so a new leader is connected to all agents immediately. Only the leader receives reports
//! and sends desired state. After the first report to a leader and the first desired state of a session, only changes
//! are sent. Interactive requests (logs, exec) use separate streams, which the server opens with [`AgentRpc`].
//!
//! The *agent* is the part of each node that runs its replicas. A *server* is a node that is a member of the Raft
//! cluster. A *module* is a WebAssembly workload. A *clone* is a second machine with the identity of a node,
//! such as a copy of a virtual machine. The *desired state* tells a node what to run, and the node's *report* tells the
//! leader what it does run.
//!
//! The nodes of a cluster may run different Orca releases. Some fields therefore need a minimum
//! [cluster version](orca_model::version), and `serde(rename)` gives the name on the wire where that in Rust differs.
//!
//! "Attach" has two uses here. [`Attach`] opens the session of an agent. [`AgentRpc::Attach`], [`AttachInput`] and
//! [`AttachOutput`] connect a client to the standard streams of a container, as `docker attach` does.

#[cfg(test)]
mod disclosure;
pub mod large;

use std::time::Duration;

use orca_model::ban::BanChange;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::image::LocalImage;
use orca_model::report::replica::{NodeReport, ReportDelta};
use orca_model::secret::OpaqueBytes;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::backup::BackupRpc;
pub use super::logs::LogStream;
use super::logs::{LogRecord, NodeLogSearch};
use super::transfer::TransferRpc;
use crate::identity::IssuedCertificate;

/// The prefix of the reason with which a server refuses a node that was removed. The node then stops its replicas.
pub const REMOVED_PREFIX: &str = "this node was removed from the cluster";
/// The reason with which a server refuses a second machine that has the identity of a connected node.
pub const CLONE_REFUSAL_REASON: &str = "this machine is a clone: another one already uses the identity of this node; stop Orca here, \
                          delete its data directory, and join it under another name";
/// The file that a clone writes next to its identity. While it exists, the machine is not a member.
pub const CLONE_MARKER: &str = "cloned";

/// The first message of an agent. Its certificate identifies the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Attach {
    /// The Orca release that the node runs.
    pub version: String,
    /// The current `host:port` of the node, if it is a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// An identifier that differs between machines, and between boots of one machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The machine was refused as a clone before, and connects only so that the cluster can report the clone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clone: bool,
    /// Always set. Without it, a leader of the previous release would not send [`AgentRpc::SearchLogs`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub searches_logs: bool,
}

/// A message from a server on the session stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToAgent {
    #[serde(rename = "goal")]
    DesiredState(Box<DesiredState>),
    /// A delta against the previous desired state on this stream.
    #[serde(rename = "goal_changes")]
    DesiredStateDelta(Box<DesiredStateDelta>),
    /// Another message of this many bytes follows as raw bytes; see [`large`]. From cluster version 5.
    Large { length: usize },
    /// This server is now the leader and needs reports. The first report must be complete.
    #[serde(rename = "leads")]
    BecameLeader,
    /// This server is no longer the leader, and needs only heartbeats.
    #[serde(rename = "follows")]
    BecameFollower,
    /// All servers, by node, with the `host:port` at which each is reached.
    Servers(SortedMap<NodeId, String>),
}

/// A message from an agent on the session stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromAgent {
    Report(Box<NodeReport>),
    /// A delta against the previous report on this stream.
    Changes(Box<ReportDelta>),
    /// A heartbeat. If this server becomes the leader, it knows that the node was reachable.
    #[serde(rename = "here")]
    Heartbeat,
}

/// A request from an agent to a server. Each has its own stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentRequest {
    Attach(Attach),
    /// Fetches a module by hex SHA-256. The response is a [`Blob`], then that many raw bytes.
    Module {
        digest: String,
    },
    /// Fetches an image that has no registry, by content ID. The agent is the receiver of an [image
    /// transfer](super::image).
    Image {
        content: String,
    },
    /// As `Image`, for one that its registry has deleted. From cluster version 5.
    DeletedImage(super::image::DeletedImage),
    /// Requests a new node certificate for this [`KeyRequest`](crate::identity::KeyRequest). The response is a
    /// [`RenewResponse`].
    Renew {
        request: OpaqueBytes,
    },
    /// This process is about to stop, and the node expects to be back soon. The response is a [`RestartAck`].
    Restarting {
        /// Whether the process keeps serving until a new Orca process on the same node has taken over.
        is_handover: bool,
    },
}

/// The server has recorded a restart notice.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RestartAck;

/// The response to a certificate renewal.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RenewResponse {
    Certificate(IssuedCertificate),
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}

/// The header that precedes the bytes of a requested module.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blob {
    #[serde(rename = "here")]
    Found {
        size: u64,
    },
    Missing,
}

/// A request from a server to an agent on behalf of a user. Each has its own stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentRpc {
    /// The response is a stream of [`LogRead`]s. It ends with the log, unless the request follows new lines.
    Logs(LogsRpc),
    /// Lists the removed replicas of a service whose logs the node retains. The response is a [`PastLogs`].
    PastLogs(ServiceName),
    /// The response is a stream of [`NodeLogItem`](super::logs::NodeLogItem)s.
    SearchLogs(Box<NodeLogSearch>),
    /// Resolves these image names on the node. The response is an [`Images`].
    Images(SortedSet<String>),
    /// The response is a stream of [`ExecOutput`]s that ends with the exit code. The caller sends [`ExecInput`]s.
    Exec(ExecRpc),
    /// As [`AgentRpc::Exec`], with a port of the container in place of a command.
    Connect {
        replica: ReplicaId,
        port: u16,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accepts_raw: bool,
    },
    /// This node's part in `orca cp`.
    CopyFiles { replica: ReplicaId, operation: super::copy::CopyOperation },
    /// Attaches to a container that has not started yet, to receive all of its output. After a lost connection,
    /// `resume_at` is the offset from which the output continues. The response is a stream of [`AttachOutput`]s.
    Attach { replica: ReplicaId, resume_at: Option<u64> },
    /// Enables or disables eBPF load balancing on the node. The response is a [`DataPlaneSwitched`].
    #[serde(rename = "turn_data_plane")]
    SetDataPlane { on: bool },
    /// The response is a `Vec` of the node's [`Ban`](orca_model::ban::Ban)s.
    ListBans,
    /// The response is a `Result<usize, String>`: the number of bans that were added or removed, or the reason for a
    /// failure.
    ChangeBans(BanChange),
    /// The response is a stream of [`BackupStep`](super::backup::BackupStep)s.
    Backup(Box<BackupRpc>),
    /// This node's part in a volume move.
    Transfer(Box<TransferRpc>),
    /// This node's part in an image transfer or a cleanup.
    Image(super::image::ImageRpc),
    /// This node's part in a build.
    Build(super::build::BuildRpc),
    /// The response is a [`MeasuredUsage`](super::disk::MeasuredUsage). It needs cluster version 5.
    DiskUsage(Box<super::disk::DiskUsageRpc>),
    /// This node's part in `orca update`.
    Update(super::update::UpdateRpc),
}

/// Selects lines from the log of one replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogsRpc {
    pub replica: ReplicaId,
    pub service: ServiceName,
    /// Whether the replica is a Wasm module instead of a container.
    pub module: bool,
    pub since: Option<Timestamp>,
    /// The number of lines to read from the end. The default is all lines.
    pub tail: Option<u32>,
    pub follow: bool,
}

/// The removed replicas with retained logs, which can be read like those of running replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PastLogs {
    #[serde(rename = "here")]
    Found(SortedSet<ReplicaId>),
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}

impl PastLogs {
    /// A node lists only this many of its newest replicas.
    pub const REPLICAS_MAX: usize = 64;
}

/// The requested names that resolve to an image on the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Images {
    #[serde(rename = "here")]
    Found(SortedMap<String, LocalImage>),
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}

/// The timeout for a node to respond to [`AgentRpc::SetDataPlane`]. A busy node is slow to load the eBPF programs.
pub const DATAPLANE_SWITCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The response to [`AgentRpc::SetDataPlane`]. It describes how the node now serves its exposed ports, if it has any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataPlaneSwitched {
    Done {
        #[serde(rename = "how")]
        description: Option<String>,
    },
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}

/// A command to run in the container of a replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExecRpc {
    pub replica: ReplicaId,
    pub command: Vec<String>,
    pub terminal: Option<Size>,
    /// Whether the client sends standard input.
    pub stdin: bool,
    /// Replaces the container's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(flatten)]
    pub environment: ExecEnvironment,
}

/// How the environment of a command differs from that of its container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecEnvironment {
    /// Additional variables, as `NAME=value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_directory: Option<String>,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub columns: u16,
    pub rows: u16,
}

/// One line that a replica wrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LogLine {
    pub at: Timestamp,
    pub replica: ReplicaId,
    pub node: NodeId,
    pub stream: LogStream,
    pub text: String,
}

impl LogLine {
    /// Whether this is Orca's notice that lines are missing from a container's log. Such a notice has no flag of its
    /// own, so it is recognized by its text.
    pub fn is_gap_notice(&self) -> bool {
        self.stream == LogStream::Stderr && self.text.starts_with("orca: ") && self.text.contains(" lost ")
    }

    /// Converts a result of a log search. Returns `None` for a record that belongs to no replica.
    pub fn from_record(record: LogRecord) -> Option<LogLine> {
        let LogRecord { at, replica, node, stream, text, .. } = record;
        Some(LogLine { at, replica: replica?, node, stream, text })
    }
}

/// An item of a log stream. It is untagged, so that a line is sent bare.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum LogRead {
    Line(LogLine),
    /// The last item, with the reason why the rest of the log cannot be read.
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}

/// The standard input of a command, and changes to the size of its terminal.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecInput {
    Bytes(OpaqueBytes),
    Resize(Size),
    End,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecOutput {
    Stdout(OpaqueBytes),
    Stderr(OpaqueBytes),
    Exit { code: i64 },
    Failed { reason: String },
}

/// The input of an attached container. After a lost connection, the client repeats all that was not confirmed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachInput {
    Bytes {
        /// The position of the first byte in the whole input.
        offset: u64,
        bytes: OpaqueBytes,
    },
    Resize(Size),
    /// Only this message closes the container's input, so a lost connection is never taken for the end.
    End,
}

/// How much of the input of an attached container its node has received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputProgress {
    pub bytes: u64,
    pub is_complete: bool,
}

/// The messages of an attached container. Its standard output is sent between them as raw bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachOutput {
    /// Confirms that the node receives all of the container's output. This message precedes the output on each stream,
    /// and may be repeated.
    Attached {
        replica: ReplicaId,
        node: NodeId,
    },
    Stderr(OpaqueBytes),
    /// Confirms input, which the client then need not repeat after a lost connection.
    Input(InputProgress),
    /// The container has exited, and all of its output was sent. A stream without this message is incomplete.
    End,
    /// The output, or the rest of it, is not available.
    Failed {
        reason: String,
    },
}
