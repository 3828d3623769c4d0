//! The tags of a volume's snapshot, such as `orca,frozen,volumes:2,volume-id:17,generation:1`. Earlier releases wrote
//! only the first two.

use std::str::FromStr;

use orca_model::backup::{CopyConsistency, Lineage, Origin};
use orca_model::volume::VolumeId;
use rustic_core::repofile::SnapshotFile;

/// Identifies Orca's snapshots. Other snapshots in the repository are not changed.
pub const TAG: &str = "orca";
/// The only tag of the first pass over a volume in use.
pub const PARTIAL: &str = "orca-partial";
const VOLUMES: &str = "volumes:";
const VOLUME_ID: &str = "volume-id:";
const GENERATION: &str = "generation:";

/// The comma-separated tags of a snapshot. `volumes` is the number of snapshots in the set.
pub fn encode(consistency: CopyConsistency, lineage: Option<Lineage>, volumes: usize) -> String {
    let lineage = lineage.map(|Lineage { id, generation }| format!(",{VOLUME_ID}{},{GENERATION}{generation}", id.0));
    format!("{TAG},{},{VOLUMES}{volumes}{}", consistency.as_str(), lineage.unwrap_or_default())
}

pub fn origin(snapshot: &SnapshotFile) -> Origin {
    let lineage = numeric_tag(snapshot, VOLUME_ID).zip(numeric_tag(snapshot, GENERATION));
    Origin {
        cluster: snapshot.hostname.clone(),
        lineage: lineage.map(|(id, generation)| Lineage { id: VolumeId(id), generation }),
        volumes: numeric_tag(snapshot, VOLUMES),
    }
}

fn numeric_tag<T: FromStr>(snapshot: &SnapshotFile, prefix: &str) -> Option<T> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix)?.parse().ok())
}
