//! The envelope of every stored or replicated value, with its format version and checksum.
//!
//! ```text
//!   0        4         5      6
//!   │ CRC32C │ version │ kind │ payload …
//! ```
//!
//! The checksum covers everything after it, including the kind, so a vote stored in place of an entry is detected as
//! corruption. The six header bytes never change; the version defines the payload format.
//!
//! The version is the oldest cluster version that can read the payload without loss. Every release checks it, so an
//! older binary rejects a store, snapshot or peer request that contains newer data.

use orca_model::version::ClusterVersion;

/// The newest version that this binary reads.
pub const VERSION: u8 = ClusterVersion::NEWEST.0;

const HEADER_BYTES: usize = 6;

/// The content type of a frame. The numbers are on disk and on the wire: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Entry = 1,
    Vote = 2,
    Committed = 3,
    Purged = 4,
    Snapshot = 5,
    Identity = 6,
    Archive = 7,
    Request = 16,
    Response = 17,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a value of {0} bytes is too short")]
    Short(usize),
    #[error("the checksum does not match")]
    Checksum,
    #[error("it has format {found}, but this binary reads formats up to {VERSION}; install the newer orca again")]
    Newer { found: u8 },
    #[error("the value is of kind {found}, expected {expected:?}")]
    Kind { found: u8, expected: Kind },
}

/// Wraps a payload in a frame that every release can read.
pub fn seal(kind: Kind, payload: &[u8]) -> Vec<u8> {
    seal_for(ClusterVersion::V1, kind, payload)
}

pub fn seal_for(version: ClusterVersion, kind: Kind, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    frame.extend_from_slice(&[0; 4]);
    frame.push(version.0);
    frame.push(kind as u8);
    frame.extend_from_slice(payload);

    let checksum = crc32c::crc32c(&frame[4..]);
    frame[..4].copy_from_slice(&checksum.to_le_bytes());
    frame
}

pub fn open(kind: Kind, frame: &[u8]) -> Result<&[u8], FrameError> {
    let Some((checksum, rest)) = frame.split_first_chunk::<4>() else {
        return Err(FrameError::Short(frame.len()));
    };
    let [version, found, payload @ ..] = rest else {
        return Err(FrameError::Short(frame.len()));
    };

    if crc32c::crc32c(rest) != u32::from_le_bytes(*checksum) {
        return Err(FrameError::Checksum);
    }
    if *version > VERSION {
        return Err(FrameError::Newer { found: *version });
    }
    if *found != kind as u8 {
        return Err(FrameError::Kind { found: *found, expected: kind });
    }
    Ok(payload)
}
