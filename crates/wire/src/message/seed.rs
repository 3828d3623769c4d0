//! The [`Seed`] request, which creates a volume with initial content, and the search for a Docker volume to copy.

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::spec::Service;
use serde::{Deserialize, Serialize};

use super::refused::Refused;

/// Creates a volume with initial content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Seed {
    pub volume: VolumeName,
    /// The services that are about to be deployed and must run on the volume's node.
    pub services: Vec<Service>,
    /// The volume to copy. If it is absent, the client sends the content.
    pub source: Option<NodeVolume>,
}

/// A Docker volume on a node. An empty `subpath` means all of it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeVolume {
    pub node: String,
    pub name: String,
    pub subpath: String,
}

/// The server's responses to a [`Seed`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeedMessage {
    /// The volume is being created on this node. A client that uploads the content sends it after this message.
    Started { node: String },
    /// The volume was created with this many bytes of content. This is the last message.
    Done { bytes: u64 },
    /// An error. It is encoded like `Response::Refused`, because a server that forwards the request may send that.
    Refused(Box<Refused>),
}

/// The Docker volumes that one node has, among those that a client has searched for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FoundVolumes {
    pub node: String,
    /// The error is the reason why the node was not searched.
    pub names: Result<SortedSet<String>, String>,
}
