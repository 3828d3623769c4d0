//! Messages that copy an image without a registry, and that remove unused images.
//!
//! A sender and a receiver alternate on one stream, which a server relays:
//!
//! ```text
//!   sender:    Offer          Archive, bytes, End          Archive, bytes, End
//!   receiver:         Request                      Request                      Loaded
//! ```
//!
//! The receiver requests the archive a second time, with all layers, if its engine cannot load the partial one.

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::image::registry::RegistryLogin;
use orca_model::secret::{OpaqueBytes, SecretName};
use serde::{Deserialize, Serialize};

use super::refused::Refused;

/// The idle timeout of a transfer. An engine writes a whole archive to disk before it sends or loads any of it.
pub const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long a registry may take to show that an image is public. A deploy may wait for this.
pub const PUBLIC_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a registry may take to respond to [`ImageRpc::Digest`].
pub const DIGEST_QUERY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageRpc {
    /// The node sends the image with this content ID, which identifies an image independently of its name.
    Send {
        #[serde(rename = "content")]
        content_id: String,
    },
    /// Like `Send`, but the node sends all layers as the engine writes them, and keeps no temporary copy.
    Stream {
        content: String,
    },
    /// The node receives an image and tags it with this name.
    Receive {
        name: Option<String>,
        /// The owner of a pushed image.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<ImageOwner>,
    },
    /// Like `Send` and `Receive`, for an image that its registry no longer has. From cluster version 5.
    SendDeleted(DeletedImage),
    ReceiveDeleted(DeletedImage),
    /// The response is a `bool`: whether a registry serves this name without credentials.
    IsPublic {
        name: String,
    },
    /// Like `IsPublic`, but with a project's login and its plaintext password. Only servers receive it. The response
    /// is an `Option<bool>`, which is absent if the registry is too slow or limits requests.
    IsServed {
        name: String,
        login: Option<RegistryLogin>,
        passwords: SortedMap<SecretName, OpaqueBytes>,
    },
    /// Like `IsServed`, but the response is a `Result<String, String>`: the digest that the registry has for this name,
    /// or the error.
    Digest {
        name: String,
        login: Option<RegistryLogin>,
        passwords: SortedMap<SecretName, OpaqueBytes>,
    },
    /// The response is a [`NodeCleanup`].
    Cleanup(Cleanup),
}

/// An image that a revision runs, and that its registry has deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedImage {
    pub name: String,
    pub digest: String,
}

/// The projects that may use a pushed image.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageOwner {
    AllProjects,
    Project(Label),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageMessage {
    Offer(ImageOffer),
    /// Instead of an offer: the sender does not have the image.
    Missing,
    /// Requests the archive without this many of the lowest layers, which the receiver already has.
    Request {
        #[serde(rename = "skip")]
        skipped_layers: usize,
    },
    /// A tar archive follows as raw bytes. Its length is known only if layers are omitted.
    Archive {
        bytes: Option<u64>,
    },
    End,
    /// The receiver has verified the image's content ID.
    Loaded,
    Failed {
        reason: String,
    },
    /// Progress for `orca push`: the cluster is copying the image to this node.
    Copying {
        node: String,
    },
    /// The last message of `orca push`: these nodes have the image.
    Stored {
        nodes: Vec<String>,
    },
    /// An error. It is encoded like `Response::Refused`, because a server that forwards the request may send that.
    Refused(Box<Refused>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOffer {
    #[serde(rename = "content")]
    pub content_id: String,
    pub architecture: String,
    /// The digests of the uncompressed layers, lowest first.
    pub layers: Vec<String>,
}

/// A request to remove a node's unused images.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Cleanup {
    /// The digests, content IDs and names of the images to keep.
    pub keep: SortedSet<String>,
    /// Images that arrived more recently are kept too, because a deploy may be about to use them.
    pub age_min: Duration,
    pub dry_run: bool,
}

/// The result of a [`Cleanup`] on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCleanup {
    /// Set by the server.
    pub node: String,
    pub removed: Vec<RemovedImage>,
    /// The size of the removed build cache and build contexts. Set by the server.
    #[serde(default)]
    pub build_bytes: u64,
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedImage {
    pub id: String,
    pub names: Vec<String>,
    /// Includes layers that other images share.
    pub bytes: u64,
}
