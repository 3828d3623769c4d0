//! Tracks the requests and connections in flight during a shutdown.
//!
//! Under steady traffic the count never reaches zero, so shutdown decisions use age: a long-running request keeps the
//! listeners open, and only a recently started one delays the exit after they close. Recording an age costs a lock and
//! a map entry, so ages are recorded only after the first call to [`Activity::unfinished`].

#![expect(clippy::disallowed_types, reason = "the map has an entry for each draining connection")]

use std::collections::BTreeMap;
use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Anything older is expected to run for a while longer.
const SLOW_AGE: Duration = Duration::from_millis(500);
/// A request without a response is treated as a long poll from this age on.
pub const REQUEST_AGE_MAX: Duration = Duration::from_secs(5);
/// A response that is still being sent is treated as a stream from this age on.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(1);

/// The work in flight in one worker.
#[derive(Debug, Default)]
pub struct Activity {
    /// Work that started before ages were recorded.
    untimed_count: AtomicUsize,
    is_timed: AtomicBool,
    timed: Mutex<TimedEntries>,
}

#[derive(Debug, Default)]
struct TimedEntries {
    next_key: u64,
    entries: BTreeMap<u64, (Instant, Stage)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// No byte of a response has arrived.
    Request,
    Response,
    /// A forwarded connection of an unknown protocol. Those keep arriving until the process exits, so none delays the exit.
    Connection,
}

/// Counts as in flight until it is dropped.
#[derive(Debug)]
pub struct ActivityGuard {
    activity: Arc<Activity>,
    key: Option<u64>,
}

/// A summary of the work in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnfinishedWork {
    pub count: usize,
    /// Some work started before the shutdown or is slow: closing the listeners now would make clients wait for it.
    pub has_slow: bool,
    /// Some work is recent enough to be an ordinary request, and not a long poll or a stream.
    pub has_ordinary: bool,
}

impl Activity {
    pub fn begin(self: &Arc<Activity>, stage: Stage) -> ActivityGuard {
        let key = if self.is_timed.load(Ordering::Relaxed) {
            let mut timed = self.timed.lock();
            let key = timed.next_key;
            timed.next_key += 1;
            timed.entries.insert(key, (Instant::now(), stage));
            Some(key)
        } else {
            self.untimed_count.fetch_add(1, Ordering::Relaxed);
            None
        };
        ActivityGuard { activity: Arc::clone(self), key }
    }

    pub fn unfinished(&self, now: Instant) -> UnfinishedWork {
        self.is_timed.store(true, Ordering::Relaxed);
        let count = self.untimed_count.load(Ordering::Relaxed);
        let untimed_count = UnfinishedWork { count, has_slow: count > 0, has_ordinary: false };

        self.timed
            .lock()
            .entries
            .values()
            .map(|(started_at, stage)| UnfinishedWork::for_entry(*stage, now.saturating_duration_since(*started_at)))
            .fold(untimed_count, Add::add)
    }
}

impl ActivityGuard {
    /// Records that the response has started.
    pub fn record_response_start(&self) {
        if let Some(key) = self.key
            && let Some((_, stage)) = self.activity.timed.lock().entries.get_mut(&key)
        {
            *stage = Stage::Response;
        }
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        match self.key {
            Some(key) => _ = self.activity.timed.lock().entries.remove(&key),
            None => _ = self.activity.untimed_count.fetch_sub(1, Ordering::Relaxed),
        }
    }
}

impl UnfinishedWork {
    /// The summary of a single request or connection.
    fn for_entry(stage: Stage, age: Duration) -> UnfinishedWork {
        let has_ordinary = match stage {
            Stage::Request => age < REQUEST_AGE_MAX,
            Stage::Response => age < RESPONSE_AGE_MAX,
            Stage::Connection => false,
        };

        UnfinishedWork { count: 1, has_slow: age >= SLOW_AGE, has_ordinary }
    }
}

impl Add for UnfinishedWork {
    type Output = UnfinishedWork;

    fn add(self, other: UnfinishedWork) -> UnfinishedWork {
        UnfinishedWork {
            count: self.count + other.count,
            has_slow: self.has_slow || other.has_slow,
            has_ordinary: self.has_ordinary || other.has_ordinary,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_classified_by_its_age_and_stage() {
        let activity = Arc::new(Activity::default());
        let start = Instant::now();
        let summary_at = |now| {
            let UnfinishedWork { count, has_slow, has_ordinary } = activity.unfinished(now);
            (count, has_slow, has_ordinary)
        };
        let earlier = activity.begin(Stage::Request);
        assert_eq!(summary_at(start), (1, true, false), "it started before the shutdown");
        drop(earlier);

        let request = activity.begin(Stage::Request);
        assert_eq!(summary_at(start), (1, false, true));
        let started_at = activity.timed.lock().entries[&0].0;
        assert_eq!(summary_at(started_at + RESPONSE_AGE_MAX), (1, true, true), "a slow request");
        assert_eq!(summary_at(started_at + REQUEST_AGE_MAX), (1, true, false), "a long poll");
        request.record_response_start();
        assert_eq!(summary_at(started_at + RESPONSE_AGE_MAX), (1, true, false), "a stream");
        drop(request);

        let _connection = activity.begin(Stage::Connection);
        assert_eq!(summary_at(start), (1, false, false));
    }
}
