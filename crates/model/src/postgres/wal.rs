//! Archives of PostgreSQL's write-ahead log (WAL), with which a backup can be recovered to a later time.
//!
//! An *archive* has the WAL of one history of a database. A *base* is a backup that was taken in backup mode while the
//! server wrote to an archive. Each base is recoverable up to the first segment that its archive lacks.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{VolumeId, VolumeName};
use crate::resource::Memory;
use crate::time::Timestamp;

const SEGMENT_NAME_LENGTH: usize = 24;

/// Identifies an archive in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ArchiveId(pub u64);

/// The file name of a WAL segment, such as `000000010000000A000000FF`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SegmentName {
    pub timeline: u32,
    /// The last 16 digits, which order the segments of all timelines.
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not the name of a WAL archive or segment")]
pub struct InvalidName(String);

/// The data whose WAL is archived. A server starts a new archive when this changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WalSource {
    pub volume: VolumeId,
    /// The generation in which the volume's data was last replaced. A move does not replace it.
    pub generation: u32,
}

/// The settings with which a container archives its WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalArchiving {
    pub source: WalSource,
    /// The limit of the *spool*: the directory in which segments wait for their upload.
    pub spool_max: Memory,
}

/// The place of a base in its archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalBase {
    pub archive: ArchiveId,
    /// The segment in which the backup's own WAL ends. A recovery needs the archive from here on.
    pub segment: SegmentName,
    /// The time up to which the archive continues the backup. Only a listing of the repository sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// A period in which every moment can be recovered, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RecoverablePeriod"))]
pub struct Period {
    pub from: Timestamp,
    pub to: Timestamp,
}

/// The state of a volume's archiving in the cluster's records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WalRecord {
    /// The newest base.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<WalBase>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<WalProblem>,
    /// When WAL was last found to be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_gap: Option<Timestamp>,
}

/// Why recent commits could not be recovered after a loss of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalProblem {
    pub kind: WalProblemKind,
    pub since: Timestamp,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalProblemKind {
    /// Segments do not reach the repository, but none is lost.
    Stalled,
    /// Segments after the newest base are lost.
    Gap,
    /// The archive has no base, and an attempt to take one has failed.
    NoBase,
}

/// A change of a [`WalRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalUpdate {
    Problem {
        kind: WalProblemKind,
        reason: String,
    },
    /// The archive is current and continues a base.
    Healthy,
    /// No service archives the volume's WAL any more.
    Disabled,
}

/// A node's findings about the archiving of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReport {
    pub volume: VolumeId,
    /// Absent until the server has completed a segment.
    pub archive: Option<ArchiveId>,
    /// The last segment that was discarded at the limit of the spool.
    pub discarded: Option<SegmentName>,
    /// The first of the consecutive segments with which the archive in the repository ends, if it is known.
    pub continuous_from: Option<SegmentName>,
    /// Why segments do not reach the repository.
    pub stall: Option<String>,
}

impl WalProblemKind {
    /// The start of a sentence, which the reason follows.
    pub fn describe(self, volume: &VolumeName) -> String {
        match self {
            WalProblemKind::Stalled => format!("the WAL of {volume} does not reach the backup repository"),
            WalProblemKind::Gap => format!("the WAL archive of {volume} has a gap"),
            WalProblemKind::NoBase => format!("the WAL archive of {volume} has no base backup"),
        }
    }
}

impl Period {
    pub fn contains(self, at: Timestamp) -> bool {
        (self.from..=self.to).contains(&at)
    }
}

fn parse_hex(text: &str, length: usize) -> Result<u128, InvalidName> {
    let is_valid = text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    u128::from_str_radix(text, 16).ok().filter(|_| is_valid).ok_or_else(|| InvalidName(text.to_owned()))
}

impl FromStr for ArchiveId {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<ArchiveId, InvalidName> {
        Ok(ArchiveId(parse_hex(text, 16)? as u64))
    }
}

impl FromStr for SegmentName {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<SegmentName, InvalidName> {
        let value = parse_hex(text, SEGMENT_NAME_LENGTH)?;
        Ok(SegmentName { timeline: (value >> 64) as u32, number: value as u64 })
    }
}

impl fmt::Display for ArchiveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08X}{:016X}", self.timeline, self.number)
    }
}

impl fmt::Display for WalSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.volume.0, self.generation)
    }
}

impl TryFrom<String> for ArchiveId {
    type Error = InvalidName;
    fn try_from(text: String) -> Result<ArchiveId, InvalidName> {
        text.parse()
    }
}

impl TryFrom<String> for SegmentName {
    type Error = InvalidName;
    fn try_from(text: String) -> Result<SegmentName, InvalidName> {
        text.parse()
    }
}

impl From<ArchiveId> for String {
    fn from(id: ArchiveId) -> String {
        id.to_string()
    }
}

impl From<SegmentName> for String {
    fn from(name: SegmentName) -> String {
        name.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::backup::point_in_time::{recoverable_periods, select_base};
    use crate::backup::{CopyConsistency, Origin, Snapshot};

    fn base(at: u64, until: Option<u64>) -> Snapshot {
        let segment = SegmentName { timeline: 1, number: at };
        let wal = Some(Box::new(WalBase { archive: ArchiveId(1), segment, until: until.map(Timestamp) }));
        Snapshot {
            id: at.to_string(),
            volume: "shop/data".parse().unwrap(),
            at: Timestamp(at),
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::Frozen,
            reason: None,
            origin: Some(Origin { cluster: "prod".to_owned(), lineage: None, volumes: Some(1), wal }),
        }
    }

    #[test]
    fn periods_are_merged_only_where_they_overlap() {
        let snapshots = [base(50, Some(60)), base(10, Some(30)), base(20, Some(30)), base(40, None)];

        let periods = recoverable_periods(&snapshots).into_iter().map(|period| (period.from.0, period.to.0));
        assert_eq!(Vec::from_iter(periods), [(10, 30), (50, 60)]);

        let selected = [9, 19, 30, 40, 50, 61].map(|at| select_base(&snapshots, Timestamp(at)).map(|base| base.at.0));
        assert_eq!(selected, [None, Some(10), Some(20), None, Some(50), None]);
    }

    proptest! {
        #[test]
        fn only_24_hexadecimal_digits_name_a_segment(text in "[+0-9A-F][0-9A-F]{21,23}[0-9A-F.é]") {
            match text.parse::<SegmentName>() {
                Ok(name) => prop_assert_eq!(name.to_string(), text),
                Err(_) => prop_assert!(text.len() != 24 || text.contains(['+', '.', 'é'])),
            }
        }
    }
}
