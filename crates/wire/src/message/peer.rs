//! Messages of the peer plane, between servers. Each request has its own stream.

use std::net::SocketAddr;

use orca_model::id::OperationId;
use orca_model::secret::TokenId;
use orca_model::status::metrics::MetricCursor;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::client::Request;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// A Raft call, followed by `length` raw bytes. The response has the same form.
    Raft { length: usize },
    /// A client request for the leader. The response is [`Forwarded`], and the request is executed when [`Execute`]
    /// arrives. The stream then behaves like the client's own in both directions.
    Forward(Box<Forward>),
    /// One exchange of HTTP/1.1 with the leader's API, in bytes, on behalf of a client at this address.
    Http { source: SocketAddr },
    /// Fetches a Wasm module by hex SHA-256. The response is a [`Blob`](super::agent::Blob), then that many raw bytes.
    Module { digest: String },
    /// Asks the receiver to fetch this Wasm module from the sender and store a copy, unless it has one. The response is
    /// a [`KeepModuleResponse`].
    KeepModule { digest: String },
    /// The response is the [`ProcessId`](orca_model::state::work::ProcessId) of the receiver.
    ProcessId,
    /// The response is a log index that includes every acknowledged change, or null if the receiver is not a leader with
    /// a quorum. It needs [`ClusterVersion::V5`].
    ReadIndex,
    /// Fetches the receiver's metric history, or only the part after a cursor from an earlier response. The response is
    /// a sequence of [`MetricsMessage`].
    Metrics { after: Option<MetricCursor> },
    /// Fetches the stored output of a push. The response is the raw bytes of its file, or none. From cluster version 5.
    PushOutput { id: OperationId, created_at: Timestamp },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricsMessage {
    /// Followed by `length` raw bytes of records.
    Records { length: usize },
    /// The last message, with the cursor for the next request.
    End(MetricCursor),
}

/// A client request that a follower forwards to the leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forward {
    /// The token that the client presented. The leader checks its permissions itself.
    pub token: TokenId,
    pub source: SocketAddr,
    pub request: Request,
    /// The newest version that the client supports.
    #[serde(default = "ClusterVersion::first", skip_serializing_if = "ClusterVersion::is_first")]
    pub client_version: ClusterVersion,
}

/// The leader's response to a [`Forward`] request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forwarded {
    /// The leader has accepted the request, and waits for [`Execute`].
    #[serde(rename = "taken")]
    Accepted,
    /// The server is not the leader, and did not execute the request.
    NotLeader,
}

/// Tells the leader to execute a forwarded request. Until then, the request can be sent to another server without
/// running twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Execute;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepModuleResponse {
    #[serde(rename = "here")]
    Stored,
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
}
