//! What a reader selects.

use std::fmt::Debug;
use std::sync::Arc;

use orca_model::collections::SortedSet;
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;

use crate::block::Origin;
use crate::record::{Period, Record, Source};

/// Selects log lines. The default selects all.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// An empty set selects all replicas.
    pub replicas: SortedSet<ReplicaId>,
    /// The first time that is included.
    pub since: Option<Timestamp>,
    /// The first time that is excluded.
    pub until: Option<Timestamp>,
    /// The number of stored matches, counted from the end. Context lines and losses do not count.
    pub tail: Option<usize>,
    pub filter: Option<Arc<dyn Filter>>,
    /// The number of context lines of the same replica before each match.
    pub before: usize,
    /// The number of context lines of the same replica after each match.
    pub after: usize,
    /// Earlier lines are read only from `current` replicas, because they can belong to a former project with this name.
    pub history_start: Option<Timestamp>,
    pub current: SortedSet<ReplicaId>,
}

/// Selects lines by their text.
pub trait Filter: Debug + Send + Sync {
    /// The offset of the first possible match at or after `from`, which is the start of a line. `block` holds whole records,
    /// such as `1771942113021 out text\n`. False positives are allowed, so `Some(from)` is always correct.
    fn find_candidate(&self, block: &[u8], from: usize) -> Option<usize>;

    /// Whether the text of one line matches.
    fn is_match(&self, text: &[u8]) -> bool;
}

impl Query {
    pub(crate) fn has_context(&self) -> bool {
        self.before > 0 || self.after > 0
    }

    pub(crate) fn includes_origin(&self, origin: Origin) -> bool {
        self.replicas.is_empty() || origin.replica().is_some_and(|replica| self.replicas.contains(&replica))
    }

    /// The first time that is included for this origin.
    pub(crate) fn start(&self, origin: Origin) -> Timestamp {
        let is_current = origin.replica().is_some_and(|replica| self.current.contains(&replica));
        self.since.max(self.history_start.filter(|_| !is_current)).unwrap_or_default()
    }

    pub(crate) fn overlaps(&self, period: Period, start: Timestamp) -> bool {
        period.last >= start && self.until.is_none_or(|until| period.first < until)
    }

    pub(crate) fn is_match(&self, record: &Record<'_>) -> bool {
        record.source != Source::Loss && self.filter.as_ref().is_none_or(|filter| filter.is_match(record.text))
    }
}
