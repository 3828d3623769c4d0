//! The transfer of volumes between two nodes, which the leader relays, and the progress that the client receives. Other
//! crates import these types from [`volume`](super::volume).
//!
//! A move copies volumes to another node in several passes. The services keep running until the final pass, which
//! copies the remaining changes.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::DesiredReplica;
use orca_model::id::{Generation, ReplicaId, ServiceName};
use orca_model::postgres::version::VersionCheck;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_model::volume::Location;
use orca_model::volume::host_directory::HostPathContent;
use serde::{Deserialize, Serialize};

/// The progress of a move, for the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum MoveStep {
    Note(String),
    /// The progress of a pass, in bytes. The total is an estimate, because the services keep writing.
    Progress {
        pass: u32,
        is_final: bool,
        done: u64,
        total: u64,
    },
    /// The last step.
    Moved(Moved),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Moved {
    pub volumes: SortedSet<VolumeName>,
    pub from: String,
    pub to: String,
    /// The services that were stopped for the final copy, and are starting on the target.
    pub restarted: SortedSet<ServiceName>,
    /// The bytes sent over the network in all passes.
    pub bytes: u64,
    /// The time from the request to stop the services until the request to start them.
    pub stopped_ms: u64,
    // The generation of the cluster state that records the move.
    #[serde(rename = "index")]
    pub generation: Generation,
}

/// A node's part in a move. The response is a stream of [`TransferReply`]s, which ends after a failure.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferRpc {
    /// The response is [`TransferReply::Measured`].
    Measure(Vec<Location>),
    /// Pulls the images of these replicas, checks their host paths, and finds for each volume an unused Docker name
    /// that is not among its listed locations. Creates no volume. The response is [`TransferReply::Prepared`].
    Prepare {
        volumes: SortedMap<VolumeName, SortedSet<Location>>,
        replicas: Vec<DesiredReplica>,
        /// Registry credentials.
        secrets: SortedMap<SecretName, OpaqueBytes>,
    },
    /// For each [`SendPass`] that follows, the node sends the volumes in this order as raw bytes, then
    /// [`TransferReply::PassDone`].
    Send(Vec<Location>),
    /// As [`Send`](TransferRpc::Send), for volumes that stay in use. The containers that write to them are paused
    /// during the final pass, which fails if it takes longer than `pause`.
    SendInUse { locations: Vec<Location>, pause: Duration },
    /// Creates the volumes. The raw bytes of each pass follow, and [`TransferReply::PassDone`] confirms that they are
    /// verified and on disk.
    Receive(Vec<(VolumeName, Location)>),
    /// Looks for Docker volumes with these names. The response is [`TransferReply::Found`].
    Find(SortedSet<String>),
    /// Sends this Docker volume as the source of a [`Seed`](super::seed::Seed). The node first confirms with
    /// [`TransferReply::Progress`] that no container uses it.
    SendSeed { name: String, subpath: String },
    /// Compares the versions of PostgreSQL in a replica's image and volumes. The response is
    /// [`TransferReply::VersionChecked`].
    CheckPostgresVersion(Box<DesiredReplica>),
    /// The node sends [`TransferReply::Progress`] while it works, and then [`TransferReply::Converted`].
    ConvertDatabase(Box<DatabaseConversion>),
    /// Looks for these paths on the host. The response is [`TransferReply::HostPaths`]. From cluster version 5.
    FindHostPaths(SortedSet<String>),
}

/// Loads a dump of a PostgreSQL database into a new copy of its volume, with a newer major version.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DatabaseConversion {
    /// Replicas of the two versions, whose images the node has.
    pub old: DesiredReplica,
    pub new: DesiredReplica,
    /// The secrets of both.
    pub secrets: SortedMap<SecretName, OpaqueBytes>,
    pub volume: VolumeName,
    /// The current copy, and the one to create.
    pub from: Location,
    pub into: Location,
    /// For a test, the replica that serves the database. Only its schema is loaded, and the new copy is deleted again.
    pub serving: Option<ReplicaId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionReport {
    /// The size of the old databases.
    pub bytes: u64,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SendPass {
    /// Whether this is the last pass, during which no container may write to the volumes.
    pub is_final: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferReply {
    Measured {
        bytes: u64,
    },
    /// The paths that exist.
    HostPaths(SortedMap<String, HostPathContent>),
    Prepared {
        locations: SortedMap<VolumeName, Location>,
        free_bytes: u64,
    },
    /// Instead of `Prepared`: the node needs a copy of this image. From cluster version 5.
    ImageGone(super::image::DeletedImage),
    /// The bytes of files that this pass has handled so far.
    Progress {
        done: u64,
    },
    PassDone,
    Found {
        names: SortedSet<String>,
    },
    VersionChecked(VersionCheck),
    Converted(ConversionReport),
    Failed {
        #[serde(rename = "why")]
        reason: String,
    },
}
