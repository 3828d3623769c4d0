//! Messages of the peer plane, between servers. Each request has its own stream.

use std::net::SocketAddr;

use orca_model::secret::TokenId;
use orca_model::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::client::Request;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// A call of Raft: that many raw bytes follow. The answer has the same form.
    Raft { length: usize },
    /// What a client asks, for the leader to carry out. Answered by [`Forwarded`], and carried out when [`Go`] comes; what
    /// follows, both ways, is as on the client's own stream.
    Forward(Box<Forward>),
    /// One exchange of HTTP/1.1 with the leader's API, in bytes, on behalf of a client at this address.
    Http { source: SocketAddr },
    /// The bytes of a module, by hex SHA-256. Answered by [`Blob`](super::agent::Blob), then that many raw bytes.
    Module { digest: String },
    /// Get this module from the server that asks, unless it is there. Answered by [`KeepModuleResponse`].
    KeepModule { digest: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forward {
    /// What the client showed. The leader looks itself at what it allows.
    pub token: TokenId,
    pub source: SocketAddr,
    pub request: Request,
    /// The newest version that the client supports.
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub client_version: ClusterVersion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forwarded {
    Taken,
    /// Nothing was done.
    NotLeader,
}

/// The request is still wanted of this server. Without it, it can be made of another without being made twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Go;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepModuleResponse {
    Here,
    Failed { failed: String },
}
