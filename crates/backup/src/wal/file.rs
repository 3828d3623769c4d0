//! The names of archived files. Like any name in a repository, one has 64 hexadecimal digits. They are the archive (16),
//! the timeline (8), the segment's number (16), the base-2 logarithm of its size or zero for a timeline history (2), the
//! time in milliseconds (12), and the start of the content's SHA-256 (10).

use std::ops::RangeInclusive;

use orca_model::postgres::wal::{ArchiveId, SegmentName};
use orca_model::time::Timestamp;
use rustic_core::Id;

use crate::codec::hash;

/// From PostgreSQL's minimum to 128 MiB. A larger file could not be read from a bucket.
pub const SEGMENT_SIZE_BITS: RangeInclusive<u8> = 20..=27;
const TIME_MAX: u64 = (1 << 48) - 1;

/// A segment or a timeline history in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalFile {
    pub archive: ArchiveId,
    pub kind: WalFileKind,
    /// The time of the server's last write to the file.
    pub closed_at: Timestamp,
    pub digest: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalFileKind {
    Segment { name: SegmentName, size_bits: u8 },
    History { timeline: u32 },
}

impl WalFile {
    pub fn decode(id: &Id) -> Option<WalFile> {
        let hex = id.to_hex();
        let text = hex.as_str();
        let name: SegmentName = text[16..40].parse().ok()?;
        let kind = match u8::from_str_radix(&text[40..42], 16).ok()? {
            0 if name.number == 0 => WalFileKind::History { timeline: name.timeline },
            size_bits if SEGMENT_SIZE_BITS.contains(&size_bits) => WalFileKind::Segment { name, size_bits },
            _ => return None,
        };

        Some(WalFile {
            archive: text[..16].parse().ok()?,
            kind,
            closed_at: Timestamp(u64::from_str_radix(&text[42..54], 16).ok()?),
            digest: u64::from_str_radix(&text[54..], 16).ok()?,
        })
    }

    /// The file's path within the repository.
    pub fn path(&self, host: &str) -> String {
        let (timeline, number, size_bits) = match self.kind {
            WalFileKind::Segment { name, size_bits } => (name.timeline, name.number, size_bits),
            WalFileKind::History { timeline } => (timeline, 0, 0),
        };

        let WalFile { archive, digest, .. } = self;
        let directory = archive_directory(host, *archive);
        let time = self.closed_at.0.min(TIME_MAX);
        format!("{directory}/{archive}{timeline:08x}{number:016x}{size_bits:02x}{time:012x}{digest:010x}")
    }

    /// The name by which PostgreSQL requests the file.
    pub fn server_name(&self) -> String {
        match self.kind {
            WalFileKind::Segment { name, .. } => name.to_string(),
            WalFileKind::History { timeline } => format!("{timeline:08X}.history"),
        }
    }

    /// The segment that follows this one on its timeline.
    pub fn next_segment(&self) -> Option<SegmentName> {
        let WalFileKind::Segment { name, size_bits } = self.kind else { return None };
        // The low half of the number counts the segments within 4 GiB.
        let is_last = (name.number & u64::from(u32::MAX)) + 1 >= 1 << (32 - size_bits);
        let number = if is_last { name.number | u64::from(u32::MAX) } else { name.number };
        Some(SegmentName { number: number.checked_add(1)?, ..name })
    }
}

/// The directory with all archives of a cluster.
pub fn host_directory(host: &str) -> String {
    format!("orca/wal/{:016x}", short_hash(host.as_bytes()))
}

pub fn archive_directory(host: &str, archive: ArchiveId) -> String {
    format!("{}/{archive}", host_directory(host))
}

/// The encryption authenticates a file's content. This digest ties the content to the file's name.
pub fn content_digest(content: &[u8]) -> u64 {
    short_hash(content) >> 24
}

pub fn short_hash(content: &[u8]) -> u64 {
    u64::from_str_radix(&hash(content).to_hex().as_str()[..16], 16).expect("an ID has hexadecimal digits")
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_name_that_decodes_is_encoded_to_the_same_text() {
        let mut random = StdRng::seed_from_u64(48);
        let mut decoded_count = 0;
        for _ in 0..2_000 {
            let id = Id::new(random.random());
            let Some(file) = WalFile::decode(&id) else { continue };

            assert!(file.path("prod").ends_with(&format!("/{}", id.to_hex().as_str())), "{file:?}");
            decoded_count += 1;
        }
        assert!(decoded_count > 0);
    }

    #[test]
    fn the_number_of_a_segment_carries_at_4_gib() {
        for (name, size_bits, next) in [
            ("0000000100000000000000FE", 24, "0000000100000000000000FF"),
            ("0000000100000000000000FF", 24, "000000010000000100000000"),
            ("0000000100000000000000FF", 20, "000000010000000000000100"),
        ] {
            let kind = WalFileKind::Segment { name: name.parse().unwrap(), size_bits };
            let file = WalFile { archive: ArchiveId(1), kind, closed_at: Timestamp(0), digest: 0 };
            assert_eq!(file.next_segment().unwrap().to_string(), next);
        }
    }
}
