//! Copies the short header values of requests and responses into shared chunks.
//!
//! A value that is copied separately costs one allocation, and another at its first clone. A value that is a slice of a
//! read buffer keeps the whole buffer allocated, and the HPACK table of an HTTP/2 connection keeps dozens of values until
//! the connection closes.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use http::header::{HeaderValue, InvalidHeaderValue};

/// Small enough for the allocator's thread cache. It is also the most memory that a short copy keeps allocated.
const CHUNK_BYTES: usize = 1000;

thread_local! {
    /// The unused part of the current chunk.
    static CHUNK: RefCell<BytesMut> = RefCell::default();
}

pub fn copy_bytes(bytes: &[u8]) -> Bytes {
    if bytes.len() > CHUNK_BYTES / 2 {
        return Bytes::copy_from_slice(bytes);
    }

    CHUNK.with_borrow_mut(|chunk| {
        if !chunk.try_reclaim(bytes.len()) {
            *chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }

        chunk.extend_from_slice(bytes);
        chunk.split().freeze()
    })
}

pub fn copy_value(bytes: &[u8]) -> Result<HeaderValue, InvalidHeaderValue> {
    HeaderValue::from_maybe_shared(copy_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn original(length: usize) -> Vec<u8> {
        vec![length as u8; length]
    }

    #[test]
    fn a_copy_is_not_changed_by_later_ones() {
        let copies = (0..2 * CHUNK_BYTES).map(|length| copy_bytes(&original(length)));

        // Some chunks have no remaining copy, and are reused.
        let kept: Vec<Bytes> = copies.filter(|copy| copy.len().is_multiple_of(7)).collect();
        for (index, copy) in kept.iter().enumerate() {
            assert_eq!(*copy, original(7 * index));
        }
    }

    #[test]
    fn short_copies_share_an_allocation() {
        let first = copy_bytes(b"one");
        let second = copy_bytes(b"two");
        assert_eq!(first.as_ptr_range().end, second.as_ptr());
    }
}
