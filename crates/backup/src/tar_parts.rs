//! Splits a tar archive into parts, without changing it: the header of each entry, and its content. If each part is
//! chunked separately, a layer of an image has the same blobs in every archive that contains it.

use std::io::{self, Cursor, Read};

const BLOCK_SIZE: usize = 512;
const NAME_FIELD: std::ops::Range<usize> = 0..100;
const SIZE_FIELD: std::ops::Range<usize> = 124..136;
const CHECKSUM_FIELD: std::ops::Range<usize> = 148..156;
const TYPE_OFFSET: usize = 156;
/// The type of an entry with PAX records for the next one. They have its size if that is 8 GiB or more.
const PAX_TYPE: u8 = b'x';
const PAX_BYTES_MAX: u64 = 1 << 20;
/// Both of Docker's image stores write this file, and it is among the last.
const MANIFEST_NAME: &[u8] = b"manifest.json\0";

/// The output of `docker save`. Reading stops at the end of the current part.
pub struct TarParts<R> {
    archive: R,
    part: Part,
    /// The size of the next entry, from a PAX record.
    pax_size: Option<u64>,
    has_manifest: bool,
}

enum Part {
    /// `content_bytes` is the length of the next part, with padding.
    Header {
        bytes: Cursor<Vec<u8>>,
        content_bytes: u64,
    },
    Content {
        remaining_bytes: u64,
    },
    /// The blocks of zeros that end the archive, of which the first has been read.
    End {
        first_block: Cursor<Vec<u8>>,
    },
}

impl<R: Read> TarParts<R> {
    pub fn new(archive: R) -> TarParts<R> {
        TarParts { archive, part: Part::Content { remaining_bytes: 0 }, pax_size: None, has_manifest: false }
    }

    /// Moves to the next part, after the current one was read completely. Returns false after the last.
    pub fn next_part(&mut self) -> io::Result<bool> {
        self.part = match self.part {
            Part::Header { content_bytes, .. } => Part::Content { remaining_bytes: content_bytes },
            Part::Content { .. } => self.read_header()?,
            Part::End { .. } if self.has_manifest => return Ok(false),
            Part::End { .. } => return Err(invalid_archive("it has no manifest")),
        };
        Ok(true)
    }

    fn read_header(&mut self) -> io::Result<Part> {
        let mut header = self.read_bytes(BLOCK_SIZE as u64)?;
        if header.iter().all(|byte| *byte == 0) {
            return Ok(Part::End { first_block: Cursor::new(header) });
        }
        if parse_number(&header[CHECKSUM_FIELD]) != Some(checksum(&header)) {
            return Err(invalid_archive("a header has a wrong checksum"));
        }

        let size = self.pax_size.take().or_else(|| parse_number(&header[SIZE_FIELD]));
        let padded_size = size.and_then(|size| size.checked_next_multiple_of(BLOCK_SIZE as u64));
        let content_bytes = padded_size.ok_or_else(|| invalid_archive("an entry has an invalid size"))?;
        self.has_manifest |= header[NAME_FIELD].starts_with(MANIFEST_NAME);
        if header[TYPE_OFFSET] != PAX_TYPE {
            return Ok(Part::Header { bytes: Cursor::new(header), content_bytes });
        }

        if content_bytes > PAX_BYTES_MAX {
            return Err(invalid_archive("an extended header is too long"));
        }
        let records = self.read_bytes(content_bytes)?;
        self.pax_size = parse_pax_size(&records);
        header.extend(records);
        Ok(Part::Header { bytes: Cursor::new(header), content_bytes: 0 })
    }

    fn read_bytes(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.archive.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(truncated_archive()) }
    }
}

impl<R: Read> Read for TarParts<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.part {
            Part::Header { bytes, .. } => bytes.read(buffer),
            Part::End { first_block } => first_block.chain(&mut self.archive).read(buffer),
            Part::Content { remaining_bytes } => {
                let length = self.archive.by_ref().take(*remaining_bytes).read(buffer)?;
                if length == 0 && *remaining_bytes > 0 && !buffer.is_empty() {
                    return Err(truncated_archive());
                }
                *remaining_bytes -= length as u64;
                Ok(length)
            }
        }
    }
}

/// The sum of a header's bytes, with spaces in place of the checksum.
fn checksum(header: &[u8]) -> u64 {
    let bytes = header.iter().enumerate();
    bytes.map(|(offset, byte)| u64::from(if CHECKSUM_FIELD.contains(&offset) { b' ' } else { *byte })).sum()
}

/// Parses octal digits, or a big-endian number after the byte 0x80.
fn parse_number(field: &[u8]) -> Option<u64> {
    if let [0x80, bytes @ ..] = field {
        return bytes.iter().try_fold(0_u64, |number, byte| number.checked_mul(256)?.checked_add(u64::from(*byte)));
    }
    u64::from_str_radix(std::str::from_utf8(field).ok()?.trim_matches([' ', '\0']), 8).ok()
}

/// Each record has the form `LENGTH KEY=VALUE`, and ends with a newline.
fn parse_pax_size(records: &[u8]) -> Option<u64> {
    let records = String::from_utf8_lossy(records);
    records.lines().find_map(|record| record.split_once(' ')?.1.strip_prefix("size=")?.parse().ok())
}

fn truncated_archive() -> io::Error {
    invalid_archive("it is truncated")
}

fn invalid_archive(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the image's archive is invalid: {reason}"))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    fn entry(name: &str, kind: u8, declared_size: usize, content: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; BLOCK_SIZE];
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        bytes[SIZE_FIELD].copy_from_slice(format!("{declared_size:011o}\0").as_bytes());
        bytes[TYPE_OFFSET] = kind;
        let sum = checksum(&bytes);
        bytes[CHECKSUM_FIELD].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());

        bytes.extend(content);
        bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE), 0);
        bytes
    }

    /// An archive with these layers and a manifest.
    fn image_archive(layers: &[&[u8]]) -> Vec<u8> {
        let mut archive = Vec::new();
        for (index, layer) in layers.iter().enumerate() {
            archive.extend(entry(&format!("{index}/layer.tar"), b'0', layer.len(), layer));
        }
        [archive, entry("manifest.json", b'0', 2, b"[]"), vec![0; 2 * BLOCK_SIZE]].concat()
    }

    /// The parts that are not empty.
    fn split(archive: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut reader = TarParts::new(archive);
        let mut parts = Vec::new();
        while reader.next_part()? {
            let mut part = Vec::new();
            reader.read_to_end(&mut part)?;
            parts.push(part);
        }
        parts.retain(|part| !part.is_empty());
        Ok(parts)
    }

    #[test]
    fn the_size_of_an_entry_can_be_in_an_extended_header_or_in_binary() {
        let extended = [entry("pax", PAX_TYPE, 13, b"13 size=1000\n"), entry("large", b'0', 0, &[1; 1000])].concat();
        let parts = split(&[extended, image_archive(&[])].concat()).unwrap();
        assert_eq!(Vec::from_iter(parts.iter().map(Vec::len)), [1024, 512, 1024, 512, 512, 1024]);

        assert_eq!(parse_number(&[0x80, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0]), Some(8 << 30));
    }

    #[test]
    fn an_archive_is_either_reproduced_exactly_or_refused() {
        assert!(split(&[0; 2 * BLOCK_SIZE]).is_err(), "it has no manifest");

        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let layers: Vec<Vec<u8>> = (0..3).map(|_| vec![random.random(); random.random_range(0..2000)]).collect();
            let mut archive = image_archive(&Vec::from_iter(layers.iter().map(Vec::as_slice)));
            assert_eq!(split(&archive).unwrap().concat(), archive, "seed {seed}");

            let position = random.random_range(0..archive.len() - BLOCK_SIZE);
            assert!(split(&archive[..position]).is_err(), "seed {seed}");

            archive[position] = random.random();
            assert!(split(&archive).ok().is_none_or(|parts| parts.concat() == archive), "seed {seed}");
        }
    }
}
