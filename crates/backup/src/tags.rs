//! The restic tags of a volume's snapshot, such as `orca,frozen,volumes:2,volume-id:17,generation:1`: Orca's marker,
//! the consistency of the copy, the number of volumes in the backup, and the volume's identity. Earlier releases wrote
//! only the first two.

use std::str::FromStr;

use orca_model::backup::{CopyConsistency, Lineage, Origin, Snapshot};
use orca_model::image::short_digest;
use orca_model::postgres::wal::WalBase;
use orca_model::volume::VolumeId;
use rustic_core::repofile::SnapshotFile;

/// Identifies Orca's snapshots. Other snapshots in the repository are not changed.
pub const ORCA_TAG: &str = "orca";
/// The only tag of the temporary snapshot that is taken of a volume in use before its containers are paused.
pub const PARTIAL_TAG: &str = "orca-partial";
/// The only tag of the snapshot in which a repair keeps the remaining files of a lost backup.
pub const SALVAGED_TAG: &str = "orca-salvaged";
/// Marks the backups of a preview, which are deleted after it.
pub const PREVIEW_TAG: &str = "preview";
/// Marks the backups of the default schedule, which are the only ones that its retention deletes.
pub const DEFAULT_SCHEDULE_TAG: &str = "default-schedule";
/// Marks a backup in which files were rewritten or deleted while they were copied.
pub const CHANGED_FILES_TAG: &str = "inconsistent";
/// Marks a backup whose pre-backup command failed.
pub const FAILED_COMMAND_TAG: &str = "before-failed";
/// Marks a backup that lacks a directory of a PostgreSQL server.
pub const MISSING_DATABASE_FILES_TAG: &str = "database-incomplete";
const VOLUME_COUNT_PREFIX: &str = "volumes:";
const VOLUME_ID_PREFIX: &str = "volume-id:";
const GENERATION_PREFIX: &str = "generation:";
const WAL_PREFIX: &str = "wal:";

/// The comma-separated tags of a snapshot. `lineage` distinguishes the volume from earlier ones of the same name.
pub fn encode(consistency: CopyConsistency, lineage: Option<Lineage>, volumes: usize) -> String {
    let lineage = lineage
        .map(|Lineage { id, generation }| format!(",{VOLUME_ID_PREFIX}{},{GENERATION_PREFIX}{generation}", id.0));
    format!("{ORCA_TAG},{},{VOLUME_COUNT_PREFIX}{volumes}{}", consistency.as_str(), lineage.unwrap_or_default())
}

/// Decodes the cluster, the volume's identity and the volume count from a snapshot.
pub fn origin(snapshot: &SnapshotFile) -> Origin {
    let lineage = numeric_tag(snapshot, VOLUME_ID_PREFIX).zip(numeric_tag(snapshot, GENERATION_PREFIX));
    Origin {
        cluster: snapshot.hostname.clone(),
        lineage: lineage.map(|(id, generation)| Lineage { id: VolumeId(id), generation }),
        volumes: numeric_tag(snapshot, VOLUME_COUNT_PREFIX),
        wal: wal_base(snapshot).map(Box::new),
    }
}

/// The tag of a snapshot that archived WAL can continue, such as `wal:5f3a9c025f3a9c02:000000010000000000000007`.
pub fn encode_wal_base(base: &WalBase) -> String {
    format!("{WAL_PREFIX}{}:{}", base.archive, base.segment)
}

pub fn wal_base(snapshot: &SnapshotFile) -> Option<WalBase> {
    let (archive, segment) = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(WAL_PREFIX))?.split_once(':')?;
    Some(WalBase { archive: archive.parse().ok()?, segment: segment.parse().ok()?, until: None })
}

/// What the tags show that a snapshot lacks. Retention does not let such a snapshot displace complete ones.
pub fn incompleteness_reason(snapshot: &SnapshotFile) -> Option<&'static str> {
    if snapshot.tags.contains(MISSING_DATABASE_FILES_TAG) {
        return Some(Snapshot::MISSING_DATABASE_FILES);
    }
    if snapshot.tags.contains(CHANGED_FILES_TAG) {
        return Some("files were rewritten or deleted while they were copied");
    }
    snapshot.tags.contains(FAILED_COMMAND_TAG).then_some("its pre-backup command failed")
}

/// Whether the snapshot's files may not give its service usable data.
pub fn has_failed(snapshot: &SnapshotFile) -> bool {
    snapshot.tags.contains(CHANGED_FILES_TAG) || snapshot.tags.contains(MISSING_DATABASE_FILES_TAG)
}

/// The tag by which a backup of the cluster state refers to an image. If two shortened IDs collide, an image is only kept
/// for longer.
pub fn image_reference(content: &str) -> String {
    format!("needs-image:{}", short_digest(content))
}

fn numeric_tag<T: FromStr>(snapshot: &SnapshotFile, prefix: &str) -> Option<T> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix)?.parse().ok())
}
