//! Messages of the agent plane, between a node and each server.
//!
//! The agent opens a long-lived stream with [`Attach`], receives [`ToAgent`] and sends [`FromAgent`]. It keeps a
//! session with every server, so a new leader is connected to all agents immediately. Only the leader receives reports
//! and sends desired state. After the first report to a leader and the first desired state of a session, only changes
//! are sent. Interactive requests (logs, exec) use separate streams, which the server opens with [`AgentRpc`].

use std::collections::{BTreeMap, BTreeSet};

use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{Observed, ReportDelta};
use orca_model::secret::Opaque;
use orca_model::spec::image::LocalImage;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::backup::BackupRpc;
use super::volume::TransferRpc;
use crate::identity::Issued;

/// The beginning of the reason with which a server refuses a node that was removed. The node then stops its replicas.
pub const REMOVED_PREFIX: &str = "this node was removed from the cluster";
/// The reason with which a server refuses a second machine that has the identity of a connected node.
pub const CLONED: &str = "this machine is a clone: another one already uses the identity of this node; stop Orca here, \
                          delete its data directory, and join it under another name";
/// The file that a clone writes next to its identity. While it exists, the machine is not a member.
pub const CLONE_MARKER: &str = "cloned";

/// The first message of an agent. Which node it is, its certificate says.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Attach {
    pub version: String,
    /// Of a server: `host:port` at which others reach it now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Differs between two machines, and between two boots of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// It was refused as a clone before, and connects only to be reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clone: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToAgent {
    Goal(Box<DesiredState>),
    /// To be applied to the desired state before it on this stream.
    GoalChanges(Box<DesiredStateDelta>),
    /// This server leads from now on, and needs reports: the first whole.
    Leads,
    /// This server no longer leads, and needs only signs of life.
    Follows,
    /// All servers, by node, with the `host:port` at which each is reached.
    Servers(BTreeMap<NodeId, String>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromAgent {
    Report(Box<Observed>),
    /// To be applied to the report before it on this stream.
    Changes(Box<ReportDelta>),
    /// A sign of life. Should this server come to lead, it knows that the node was there.
    Here,
}

/// What an agent asks of a server, one stream each.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentRequest {
    Attach(Attach),
    /// The bytes of a module, by hex SHA-256. Answered by [`Blob`], then that many raw bytes.
    Module {
        digest: String,
    },
    /// An image without a registry, by content ID. The agent is the receiver of an [image transfer](super::image).
    Image {
        content: String,
    },
    /// A new certificate for the node, for this [`KeyRequest`](crate::identity::KeyRequest). Answered by [`Renewed`].
    Renew {
        request: Opaque,
    },
    /// This process is about to stop, and the node expects to be back soon. Answered by [`RestartAck`]. Sent only to a server
    /// with the feature [`RESTART_NOTICE`](crate::version::RESTART_NOTICE).
    Restarting {
        /// It keeps serving until its successor does.
        is_handover: bool,
    },
}

/// The server has recorded a restart notice.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RestartAck;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewed {
    Certificate(Issued),
    Failed { failed: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blob {
    Here { size: u64 },
    Missing,
}

/// What a control node asks of an agent on behalf of a person, one stream each.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentRpc {
    /// Answered by [`LogRead`]s until there are no more, or, following, for ever.
    Logs(LogsRpc),
    /// Which replicas of a service are gone from its node and have lines there still. Answered by [`PastLogs`].
    PastLogs(ServiceName),
    /// What these names of images mean on its node. Answered by [`Images`].
    Images(BTreeSet<String>),
    /// Answered by [`ExecOutput`]s, the last of which is its exit; [`ExecInput`]s go the other way.
    Exec(ExecRpc),
    /// As [`AgentRpc::Exec`], with a port of the container in place of a command.
    Connect { replica: ReplicaId, port: u16 },
    /// The output of a container that has not started yet, or its rest after so many bytes. Answered by [`AttachOutput`]s.
    Attach { replica: ReplicaId, resume_at: Option<u64> },
    /// Whether its kernel may balance. Answered by [`DataPlaneSwitched`].
    TurnDataPlane { on: bool },
    /// Answered by [`BackupStep`](super::backup::BackupStep)s.
    Backup(Box<BackupRpc>),
    /// This node's part in a volume move.
    Transfer(Box<TransferRpc>),
    /// This node's part in an image transfer or a cleanup.
    Image(super::image::ImageRpc),
    /// This node's part in a build.
    Build(super::build::BuildRpc),
    /// This node's part in `orca update`.
    Update(super::update::UpdateRpc),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogsRpc {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub module: bool,
    pub since: Option<Timestamp>,
    /// Only this many lines, from the end; absent means all.
    pub tail: Option<u32>,
    pub follow: bool,
}

/// Replicas whose lines can be asked for as those of any other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PastLogs {
    Here(BTreeSet<ReplicaId>),
    Failed { failed: String },
}

/// Of the names that were asked about, those that mean an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Images {
    Here(BTreeMap<String, LocalImage>),
    Failed { failed: String },
}

/// How the node serves exposed ports from now on, in words, if it has any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataPlaneSwitched {
    Done { how: Option<String> },
    Failed { failed: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExecRpc {
    pub replica: ReplicaId,
    pub command: Vec<String>,
    pub terminal: Option<Size>,
    /// Whether anything will be typed.
    pub stdin: bool,
}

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
    /// Whether this is Orca's notice that lines are missing from a container's log.
    pub fn is_gap_notice(&self) -> bool {
        self.stream == LogStream::Stderr && self.text.starts_with("orca: ") && self.text.contains(" lost ")
    }
}

/// What comes of a replica's log. An agent of before there was anything but lines sends those just the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum LogRead {
    Line(LogLine),
    /// The last: there is more, and this is why it cannot be had.
    Failed {
        failed: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// What is typed, and the window's size.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecInput {
    Bytes(Opaque),
    Resize(Size),
    End,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecOutput {
    Stdout(Opaque),
    Stderr(Opaque),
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
        bytes: Opaque,
    },
    Resize(Size),
    /// Only this message closes the container's input, so a lost connection is never taken for the end.
    End,
}

/// The part of its input that an attached container's node has received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputProgress {
    pub bytes: u64,
    pub is_complete: bool,
}

/// The messages of an attached container. Its standard output is sent between them as raw bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachOutput {
    /// The node receives all of the container's output. It precedes the output on each stream, and may be repeated.
    Attached {
        replica: ReplicaId,
        node: NodeId,
    },
    Stderr(Opaque),
    /// Confirms input, which the client then need not repeat after a lost connection.
    Input(InputProgress),
    /// The container has exited, and all of its output was sent. A stream without this message is incomplete.
    End,
    /// The output, or the rest of it, is not available.
    Failed {
        reason: String,
    },
}
