//! Continues a followed log after a lost connection. Many lines can share a millisecond, so the next request starts at
//! the time of the newest line, and the lines of that time that were already received are skipped.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use orca_model::collections::SortedMap;
use orca_model::time::Timestamp;

/// Limits the memory use. Further lines of one millisecond are repeated after a lost connection.
const LINES_PER_MILLISECOND_MAX: usize = 10_000;

/// The position of a follower in a log.
#[derive(Debug, Default)]
pub struct ResumePoint {
    at: Option<Timestamp>,
    /// The lines of that time, as the number of occurrences of each hash.
    received: SortedMap<u64, u32>,
    /// The lines that the current request has yet to repeat.
    repeated: SortedMap<u64, u32>,
}

impl ResumePoint {
    /// Returns the time from which the next request must read, or `None` if nothing was received.
    pub fn resume(&mut self) -> Option<Timestamp> {
        self.repeated = self.received.clone();
        self.at
    }

    /// Records that all earlier lines were received.
    pub fn advance(&mut self, at: Timestamp) {
        if self.at < Some(at) {
            self.at = Some(at);
            self.received.clear();
        }
    }

    /// Records a line, which `content` distinguishes from others of its time. Returns false if it is a repetition.
    pub fn accept(&mut self, at: Timestamp, content: impl Hash) -> bool {
        let mut hasher = DefaultHasher::new();
        (at.0, content).hash(&mut hasher);
        let hash = hasher.finish();

        if let Some(count) = self.repeated.get_mut(&hash).filter(|count| **count > 0) {
            *count -= 1;
            return false;
        }

        self.advance(at);
        if self.at == Some(at) && self.received.len() < LINES_PER_MILLISECOND_MAX {
            *self.received.entry(hash).or_default() += 1;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_is_lost_or_repeated_wherever_the_connection_breaks() {
        let log = [(1, "a"), (2, "b"), (2, "b"), (2, "c"), (3, "b")];
        for first_break in 0..=log.len() {
            for second_break in 0..=log.len() {
                let mut point = ResumePoint::default();
                let mut shown = Vec::new();
                for length in [first_break, second_break, log.len()] {
                    let since = point.resume().unwrap_or_default();
                    let response = log.into_iter().filter(|(at, _)| *at >= since.0).take(length);
                    shown.extend(response.filter(|(at, text)| point.accept(Timestamp(*at), text)));
                }
                assert_eq!(shown, log, "breaks after {first_break} and {second_break} lines");
            }
        }
    }
}
