//! Compresses and encrypts the blobs of small files on a second thread. One batch is encoded while the next is read.

use std::collections::HashSet;
use std::thread::{self, JoinHandle};

use rustic_core::{Id, RusticResult};

use crate::codec::Encoder;

/// A batch is complete from this size on. It repays the start of a thread many times.
const BATCH_BYTES: usize = 512 << 10;
/// The caller encodes larger blobs itself. Encoding makes several copies, and each thread's allocator retains their memory.
pub const BLOB_BYTES_MAX: usize = 256 << 10;

pub struct BackgroundEncoder {
    /// `None` while the thread has it.
    encoder: Option<Encoder>,
    running: Option<JoinHandle<(Encoder, RusticResult<Vec<EncodedBlob>>)>>,
    batch: Vec<(Id, Vec<u8>)>,
    batch_bytes: usize,
    /// The blobs that were added and have not been returned yet.
    pending: HashSet<Id>,
}

pub struct EncodedBlob {
    pub id: Id,
    pub bytes: Vec<u8>,
    /// The length of the original.
    pub length: usize,
    pub is_compressed: bool,
}

impl EncodedBlob {
    fn new(encoder: &mut Encoder, id: Id, blob: &[u8]) -> RusticResult<EncodedBlob> {
        let mut bytes = Vec::new();
        let is_compressed = encoder.encode_blob(blob, &mut bytes)?;
        Ok(EncodedBlob { id, bytes, length: blob.len(), is_compressed })
    }
}

impl BackgroundEncoder {
    pub fn new(encoder: Encoder) -> BackgroundEncoder {
        BackgroundEncoder {
            encoder: Some(encoder),
            running: None,
            batch: Vec::new(),
            batch_bytes: 0,
            pending: HashSet::new(),
        }
    }

    pub fn contains(&self, id: &Id) -> bool {
        self.pending.contains(id)
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns earlier blobs that have been encoded, if any.
    pub fn add(&mut self, id: Id, blob: &[u8]) -> RusticResult<Vec<EncodedBlob>> {
        self.pending.insert(id);
        self.batch.push((id, blob.to_vec()));
        self.batch_bytes += blob.len();

        if self.batch_bytes >= BATCH_BYTES { self.rotate() } else { Ok(Vec::new()) }
    }

    /// Waits for the running batch and returns its blobs. Then starts to encode the current batch, unless it is empty.
    pub fn rotate(&mut self) -> RusticResult<Vec<EncodedBlob>> {
        let mut finished = Vec::new();
        if let Some(running) = self.running.take() {
            let (encoder, encoded) = running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.encoder = Some(encoder);
            finished = encoded?;
        }
        for blob in &finished {
            self.pending.remove(&blob.id);
        }

        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        if let Some(mut encoder) = self.encoder.take_if(|_| !batch.is_empty()) {
            self.running = Some(thread::spawn(move || {
                let encoded = batch.into_iter().map(|(id, blob)| EncodedBlob::new(&mut encoder, id, &blob)).collect();
                (encoder, encoded)
            }));
        }
        Ok(finished)
    }
}
