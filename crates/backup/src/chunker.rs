//! Splits a file into blobs at positions that depend on its content, with restic's parameters, so that an insertion
//! changes only the blobs around it.

use std::io::{self, Read};

use rustic_cdc::{Polynom as _, Rabin64};

/// The minimum size of a blob. It is also the size of the blobs within a run of zeros, whose fingerprint is zero.
pub const SIZE_MIN: usize = 512 << 10;
const SIZE_MAX: usize = 8 << 20;
/// A blob ends where these bits of the fingerprint are zero.
const MASK: u64 = (1 << 20) - 1;
/// The number of bytes that the fingerprint covers.
const WINDOW: usize = 64;
/// Bytes that are read at a time. Those after the end of a blob have to be moved to the start of the buffer.
const READ_MAX: usize = 256 << 10;
/// Each fingerprint depends on the previous one, so a single search leaves the processor mostly waiting. A block therefore
/// consists of stripes that are searched side by side.
const STRIPES: usize = 4;
const STRIPE_BYTES: usize = 2048;
const BLOCK_BYTES: usize = STRIPES * STRIPE_BYTES;

/// One chunker serves all files of a backup, because computing the tables costs more than storing a small file.
pub struct Chunker {
    /// For each byte value, the term that removes it from the fingerprint when it leaves the window.
    outgoing_byte_table: [u64; 256],
    /// For each value of the fingerprint's top byte, the term that reduces it modulo the polynomial.
    reduction_table: [u64; 256],
    /// The bit position of the fingerprint's top byte.
    shift: i32,
    buffer: Vec<u8>,
    /// The length of the blob that was returned last, which is at the start of the buffer.
    consumed_bytes: usize,
    filled_bytes: usize,
}

impl Chunker {
    pub fn new(polynomial: u64) -> Chunker {
        Chunker {
            outgoing_byte_table: Rabin64::calculate_out_table(WINDOW, &polynomial),
            reduction_table: Rabin64::calculate_mod_table(&polynomial),
            shift: polynomial.degree() - 8,
            buffer: vec![0; SIZE_MAX],
            consumed_bytes: 0,
            filled_bytes: 0,
        }
    }

    /// Starts a new file.
    pub fn reset(&mut self) {
        self.consumed_bytes = 0;
        self.filled_bytes = 0;
    }

    /// The next blob of the file, or `None` at its end.
    pub fn next_blob(&mut self, file: &mut impl Read) -> io::Result<Option<&[u8]>> {
        self.buffer.copy_within(self.consumed_bytes..self.filled_bytes, 0);
        self.filled_bytes -= std::mem::take(&mut self.consumed_bytes);
        let mut searched = SIZE_MIN;
        self.consumed_bytes = loop {
            if let Some(end) = self.boundary(searched) {
                break end;
            }
            if self.filled_bytes == SIZE_MAX {
                break SIZE_MAX;
            }
            searched = searched.max(self.filled_bytes);
            match file.read(&mut self.buffer[self.filled_bytes..SIZE_MAX.min(self.filled_bytes + READ_MAX)]) {
                Ok(0) => break self.filled_bytes,
                Ok(read) => self.filled_bytes += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        };

        Ok((self.consumed_bytes > 0).then(|| &self.buffer[..self.consumed_bytes]))
    }

    /// The first position from `start` at which a blob may end.
    fn boundary(&self, start: usize) -> Option<usize> {
        let bytes = &self.buffer[..self.filled_bytes];
        let mut position = start;
        while bytes.get(position - WINDOW..)?.first_chunk().is_some_and(|block| !self.has_boundary(block)) {
            position += BLOCK_BYTES;
        }

        let mut hash = self.fingerprint(bytes.get(position - WINDOW..position)?);
        while hash & MASK != 0 {
            hash = self.roll(hash, bytes[position - WINDOW], *bytes.get(position)?);
            position += 1;
        }
        Some(position)
    }

    /// Whether a blob may end before one of the bytes of a block. The window before the block precedes it.
    fn has_boundary(&self, bytes: &[u8; WINDOW + BLOCK_BYTES]) -> bool {
        let mut hashes: [u64; STRIPES] =
            std::array::from_fn(|stripe| self.fingerprint(&bytes[stripe * STRIPE_BYTES..][..WINDOW]));

        for offset in 0..STRIPE_BYTES {
            for (stripe, hash) in hashes.iter_mut().enumerate() {
                if *hash & MASK == 0 {
                    return true;
                }
                let window_start = stripe * STRIPE_BYTES + offset;
                *hash = self.roll(*hash, bytes[window_start], bytes[window_start + WINDOW]);
            }
        }
        false
    }

    fn fingerprint(&self, window: &[u8]) -> u64 {
        window.iter().fold(0, |hash, byte| self.append(hash, *byte))
    }

    /// The fingerprint after the window has moved by one byte.
    #[inline]
    fn roll(&self, hash: u64, outgoing: u8, incoming: u8) -> u64 {
        self.append(hash ^ self.outgoing_byte_table[outgoing as usize], incoming)
    }

    /// The fingerprint after `byte` has entered the window.
    #[inline]
    fn append(&self, hash: u64, byte: u8) -> u64 {
        (hash << 8 | byte as u64) ^ self.reduction_table[(hash >> self.shift) as u8 as usize]
    }
}
