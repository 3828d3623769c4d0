//! The format of a pack file: encrypted blobs, an encrypted header that lists them, and the length of that header. An
//! index file repeats the headers, so a lost index can be rebuilt from them.

use std::num::NonZeroU32;

use orca_model::collections::StableSort as _;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexPack};
use rustic_core::{FileType, Id, RusticResult};
use serde::Serialize;

use crate::codec::{Cipher, MESSAGE_OVERHEAD_BYTES, hash};
use crate::store::Store;

/// The size of the field at the end of a pack that has the length of its header.
const HEADER_LENGTH_BYTES: u32 = 4;
/// restic's limit, rounded up. A greater length is corrupt, and must not be allocated.
const HEADER_BYTES_MAX: u32 = 17 << 20;
/// The bits of a header entry's type.
const TREE_BIT: u8 = 1;
const COMPRESSED_BIT: u8 = 2;

/// An index file that is being written.
#[derive(Default, Serialize)]
pub struct NewIndexFile {
    pub packs: Vec<Pack>,
}

/// A pack as an index file lists it.
#[derive(Clone, Serialize)]
pub struct Pack {
    pub id: Id,
    pub blobs: Vec<Blob>,
    #[serde(skip)]
    pub size: u32,
    /// Shows retention that no earlier snapshot needs the pack. restic ignores it.
    #[serde(rename = "time", skip_serializing_if = "Option::is_none")]
    pub written_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Blob {
    pub id: Id,
    #[serde(rename = "type")]
    pub kind: BlobType,
    #[serde(flatten)]
    pub extent: Extent,
}

/// The position of a blob in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Extent {
    pub offset: u32,
    pub length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncompressed_length: Option<NonZeroU32>,
}

impl NewIndexFile {
    /// Limits the size of an index file, because readers hold a whole file in memory.
    const BLOBS_MAX: usize = 30_000;

    /// Distributes packs over files of a limited size.
    pub fn split(packs: impl IntoIterator<Item = Pack>) -> Vec<NewIndexFile> {
        let mut files = Vec::<NewIndexFile>::new();
        for pack in packs {
            match files.last_mut() {
                Some(file) if !file.is_full() => file.packs.push(pack),
                Some(_) | None => files.push(NewIndexFile { packs: vec![pack] }),
            }
        }
        files
    }

    pub fn is_full(&self) -> bool {
        self.packs.iter().map(|pack| pack.blobs.len()).sum::<usize>() >= NewIndexFile::BLOBS_MAX
    }
}

impl From<&IndexPack> for Pack {
    fn from(pack: &IndexPack) -> Pack {
        let blobs = pack.blobs.iter().map(|blob| {
            let location = blob.location;
            let extent = Extent {
                offset: location.offset,
                length: location.length,
                uncompressed_length: location.uncompressed_length,
            };
            Blob { id: *blob.id, kind: blob.tpe, extent }
        });

        let mut blobs: Vec<Blob> = blobs.collect();
        blobs.stable_sort_by_key(|blob| blob.extent.offset);
        Pack { id: *pack.id, blobs, size: pack.pack_size(), written_at: pack.time }
    }
}

impl Blob {
    /// The blob's content, if it is intact in `pack_content`.
    pub fn decode(&self, cipher: &Cipher, pack_content: &[u8]) -> Option<Vec<u8>> {
        let message = pack_content.get(self.extent.offset as usize..)?.get(..self.extent.length as usize)?;
        cipher.decode_blob(message, self.extent.uncompressed_length).ok().filter(|content| hash(content) == self.id)
    }
}

impl Extent {
    /// The length of the blob's content.
    pub fn content_length(&self) -> u32 {
        self.uncompressed_length.map_or(self.length.saturating_sub(MESSAGE_OVERHEAD_BYTES), NonZeroU32::get)
    }
}

/// The pack's header, which lists each blob's type, length, uncompressed length if it is compressed, and ID.
pub fn encode_header(blobs: &[Blob]) -> Vec<u8> {
    let mut header = Vec::new();
    for Blob { id, kind, extent } in blobs {
        let tree_bit = if *kind == BlobType::Tree { TREE_BIT } else { 0 };
        header.push(tree_bit | extent.uncompressed_length.map_or(0, |_| COMPRESSED_BIT));
        header.extend_from_slice(&extent.length.to_le_bytes());
        if let Some(length) = extent.uncompressed_length {
            header.extend_from_slice(&length.get().to_le_bytes());
        }
        // `Id` exposes its bytes only as hexadecimal digits.
        header.extend(hex::decode(id.to_hex().as_str()).expect("an ID is formatted as hexadecimal digits"));
    }
    header
}

/// The blobs that the header of a stored pack lists, or `None` if it is corrupt.
pub fn read_header(store: &dyn Store, cipher: &Cipher, id: &Id, size: u32) -> RusticResult<Option<Vec<Blob>>> {
    let Some(end) = size.checked_sub(HEADER_LENGTH_BYTES) else { return Ok(None) };
    let length_field = store.read_partial(FileType::Pack, id, false, end, HEADER_LENGTH_BYTES)?;
    let Some(length) = take_u32(&mut &length_field[..]) else { return Ok(None) };
    if !(MESSAGE_OVERHEAD_BYTES..=HEADER_BYTES_MAX.min(end)).contains(&length) {
        return Ok(None);
    }

    let message = store.read_partial(FileType::Pack, id, false, end - length, length)?;
    Ok(cipher.decrypt(&message).ok().and_then(|header| decode_header(&header)))
}

/// The blobs that the header at the end of `pack_content` lists, or `None` if it is corrupt.
pub fn find_header(cipher: &Cipher, pack_content: &[u8]) -> Option<Vec<Blob>> {
    let (rest, length_field) = pack_content.split_last_chunk()?;
    let start = rest.len().checked_sub(u32::from_le_bytes(*length_field) as usize)?;
    decode_header(&cipher.decrypt(&rest[start..]).ok()?)
}

fn decode_header(mut header: &[u8]) -> Option<Vec<Blob>> {
    let mut blobs = Vec::new();
    let mut offset = 0_u32;
    while let Some([entry_type]) = take_bytes::<1>(&mut header) {
        if entry_type > TREE_BIT | COMPRESSED_BIT {
            return None;
        }

        let kind = if entry_type & TREE_BIT == 0 { BlobType::Data } else { BlobType::Tree };
        let length = take_u32(&mut header)?;
        let uncompressed_length = match entry_type & COMPRESSED_BIT {
            0 => None,
            _ => Some(NonZeroU32::new(take_u32(&mut header)?)?),
        };
        let id = Id::new(take_bytes(&mut header)?);

        blobs.push(Blob { id, kind, extent: Extent { offset, length, uncompressed_length } });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    take_bytes(bytes).map(u32::from_le_bytes)
}

fn take_bytes<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk::<N>()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_header_is_decoded_only_if_it_is_the_encoding_of_its_blobs() {
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut blobs = Vec::new();
            let mut offset = 0;
            for _ in 0..random.random_range(1..5) {
                let kind = if random.random() { BlobType::Tree } else { BlobType::Data };
                let length = random.random_range(32..1 << 20);
                let uncompressed_length = NonZeroU32::new(random.random_range(0..3));
                let extent = Extent { offset, length, uncompressed_length };
                blobs.push(Blob { id: Id::new(random.random()), kind, extent });
                offset += length;
            }

            let mut header = encode_header(&blobs);
            assert_eq!(decode_header(&header), Some(blobs), "seed {seed}");

            let position = random.random_range(0..header.len());
            header[position] = random.random();
            header.truncate(random.random_range(position..=header.len()));
            assert!(decode_header(&header).is_none_or(|blobs| encode_header(&blobs) == header), "seed {seed}");
        }
    }
}
