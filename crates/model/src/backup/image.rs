//! Backups of local images, which no registry has. An image never changes, so a repository has one snapshot of each,
//! which is identified by the image's content ID.

use serde::{Deserialize, Serialize};

use super::{Drill, SHORT_ID_LENGTH};
use crate::id::NodeId;
use crate::time::Timestamp;

/// The backup of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ImageBackup {
    /// The ID in the repository, in hexadecimal.
    pub id: String,
    /// The image's content ID.
    pub content: String,
    /// The name under which a service ran the image.
    pub image: String,
    pub at: Timestamp,
    /// The size of its archive.
    pub bytes: u64,
    /// The bytes added to the repository.
    #[serde(rename = "added")]
    pub added_bytes: u64,
}

/// The result of an operation on an image's backup, as a log entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageUpdate {
    /// The repository has this backup, which may be from an earlier run.
    Stored(ImageBackup),
    Failed {
        content: String,
        reason: String,
    },
    /// Only a rollback needs the image, and no node has it any more.
    Unavailable {
        content: String,
    },
    Drilled {
        content: String,
        drill: Drill,
    },
    Restored {
        content: String,
        node: NodeId,
    },
}

impl ImageBackup {
    /// The ID, shortened for display.
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_LENGTH).unwrap_or(&self.id)
    }
}
