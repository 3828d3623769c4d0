//! Limits the memory of log searches. The merge holds a block of each replica that was writing at the same time, and keeps
//! it for as long as a slow client takes to receive the lines.

use std::sync::atomic::{AtomicUsize, Ordering};

const SEARCH_BYTES_MAX: usize = 256 << 20;
/// It exceeds the limit of one search, so that one search cannot exclude all others.
const NODE_BYTES_MAX: usize = 384 << 20;
/// This part of each search does not count towards the node's limit, so that large searches do not end a follower.
const UNCOUNTED_BYTES: usize = 256 << 10;

/// The memory that the searches of this process share.
pub static NODE_MEMORY: MemoryPool = MemoryPool::new();

#[derive(Debug)]
pub struct MemoryPool {
    used_bytes: AtomicUsize,
}

/// The memory of one search. Dropping it returns the memory to the pool.
#[derive(Debug)]
pub struct Reservation<'a> {
    pool: &'a MemoryPool,
    bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    #[error("the search needs more than {} MiB; name fewer services", SEARCH_BYTES_MAX >> 20)]
    Search,
    #[error("concurrent searches need more than {} MiB; try again later, or name fewer services", NODE_BYTES_MAX >> 20)]
    Node,
}

impl MemoryPool {
    pub const fn new() -> MemoryPool {
        MemoryPool { used_bytes: AtomicUsize::new(0) }
    }

    pub fn reservation(&self) -> Reservation<'_> {
        Reservation { pool: self, bytes: 0 }
    }
}

impl Reservation<'_> {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes nothing if it fails.
    pub fn resize(&mut self, bytes: usize) -> Result<(), MemoryError> {
        if bytes > SEARCH_BYTES_MAX {
            return Err(MemoryError::Search);
        }

        let updated = self.pool.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            Some(used - counted(self.bytes) + counted(bytes)).filter(|used| *used <= NODE_BYTES_MAX)
        });
        updated.map_err(|_| MemoryError::Node)?;
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.pool.used_bytes.fetch_sub(counted(self.bytes), Ordering::Relaxed);
    }
}

fn counted(bytes: usize) -> usize {
    bytes.saturating_sub(UNCOUNTED_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_share_a_limit_that_spares_small_ones() {
        let pool = MemoryPool::new();
        let [mut first, mut second, mut third] = [(); 3].map(|()| pool.reservation());
        assert_eq!(first.resize(SEARCH_BYTES_MAX + 1), Err(MemoryError::Search));
        first.resize(SEARCH_BYTES_MAX).unwrap();
        assert_eq!(second.resize(SEARCH_BYTES_MAX), Err(MemoryError::Node));

        second.resize(NODE_BYTES_MAX - SEARCH_BYTES_MAX + 2 * UNCOUNTED_BYTES).unwrap();
        third.resize(UNCOUNTED_BYTES).unwrap();
        assert_eq!(third.resize(UNCOUNTED_BYTES + 1), Err(MemoryError::Node));

        drop(first);
        third.resize(SEARCH_BYTES_MAX).unwrap();
    }
}
