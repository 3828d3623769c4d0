//! The proxy must find the same request boundaries however the network divides the bytes. The first byte of an input is
//! the size of the chunks.

use orca_dataplane::fuzz_support::{Framing, HeadLimits};

/// The limits are small, so that short inputs reach them.
const LIMITS: HeadLimits = HeadLimits { head_bytes_max: 256, fields_max: 8 };

#[derive(Debug, PartialEq, Eq)]
struct Position {
    /// The number of complete request heads, and the number of the last request whose body has started.
    requests: (u64, u64),
    is_in_head: bool,
    is_in_body: bool,
}

/// Returns whether the input has a request and no protocol violation.
pub fn check(input: &[u8]) -> bool {
    let Some((size, bytes)) = input.split_first() else { return false };
    let unchunked_result = read(bytes, usize::MAX);
    assert_eq!(read(bytes, usize::from(*size).max(1)), unchunked_result);
    unchunked_result.is_some_and(|position| position.requests.0 > 0)
}

/// `None` after a violation. Which of several violations is found first may depend on the chunk size.
fn read(bytes: &[u8], size: usize) -> Option<Position> {
    let mut framing = Framing::new(LIMITS);
    for mut chunk in bytes.chunks(size) {
        while !chunk.is_empty() {
            let consumed = framing.feed(chunk).ok()?;
            // The parser stops early only after an upgrade request. It is resumed below, as if that were declined.
            assert!(consumed == chunk.len() || framing.is_paused());
            // The proxy rewrites request targets in place, so their byte ranges must lie within the consumed input.
            assert!(framing.raw_targets().ranges.drain(..).all(|range| range.end <= consumed));
            framing.resume();
            chunk = &chunk[consumed..];
        }
    }
    Some(Position { requests: framing.progress(), is_in_head: framing.is_in_head(), is_in_body: framing.is_in_body() })
}
