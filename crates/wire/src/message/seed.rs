//! The responses to a [`Seed`](super::volume::Seed) request, which creates a volume with initial content.

use serde::{Deserialize, Serialize};

use super::client::Refused;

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
