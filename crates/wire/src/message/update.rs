//! Messages of `orca update`. The CLI directs the update, and the leader relays each operation to a node.

use orca_model::release::installation::NodeUpdate;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateRequest {
    Node {
        node: String,
        rpc: UpdateRpc,
    },
    /// Adds an event to the cluster's event log.
    Record(UpdateEvent),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateEvent {
    Started { version: String },
    Completed { version: String },
    Failed { cause: String },
}

/// The response is one [`UpdateResponse`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UpdateRpc {
    /// A random number that identifies one run of `orca update` as the holder of the node's lease.
    #[serde(rename = "owner")]
    pub lease_owner: u64,
    pub operation: UpdateOperation,
}

/// An idempotent step of an update. A lease on each node keeps concurrent runs of `orca update` apart: every operation
/// except `Acquire` requires the lease, and renews it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateOperation {
    /// Takes the lease, unless another run holds it.
    Acquire,
    Status,
    /// Verifies and unpacks a release. The bytes of the archive follow on the stream.
    Stage {
        /// The signed list of release files and their checksums.
        #[serde(rename = "list")]
        release_list: String,
        signature: String,
        /// The name of the archive in that list.
        #[serde(rename = "file")]
        archive_name: String,
    },
    /// Switches the node to the staged binary.
    Install,
    /// Confirms that the new binary works, which prevents an automatic rollback.
    Confirm,
    RollBack,
    /// Deletes the files of the update, including the previous binary.
    Finish,
    /// Releases the lease.
    Release,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateResponse {
    Status(Box<NodeUpdate>),
    /// Another run holds the lease.
    Locked,
    Failed {
        #[serde(rename = "failed")]
        reason: String,
    },
    /// The leader received no response, so the operation may have been performed.
    Unreachable {
        cause: String,
    },
}

impl UpdateRequest {
    /// Whether bytes follow the request.
    pub fn is_upload(&self) -> bool {
        matches!(self, UpdateRequest::Node { rpc: UpdateRpc { operation: UpdateOperation::Stage { .. }, .. }, .. })
    }
}
