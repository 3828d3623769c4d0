//! Reads a log, and merges its origins by time. A block is loaded only when the merge reaches its period, so the memory
//! depends on the number of replicas that ran at the same time, and not on the size of the log.

mod cursor;
mod prefilter;
mod query;
mod series;
mod snapshot;
mod tail;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::time::Timestamp;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub use self::query::{Filter, Query};
use self::series::Series;
use self::snapshot::{Part, Progress, unwritten_id};
use self::tail::{Position, TailSearch};
use crate::block::Origin;
use crate::name::LogName;
use crate::record::{Line, records};
use crate::writer::OpenLogs;

/// The lines that one read returns at most, and that are selected ahead for each origin.
const BATCH_LINES: usize = 512;
/// A follower of a busy log reads in batches.
const FOLLOW_INTERVAL_MIN: Duration = Duration::from_millis(20);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Reads one log in passes. Each pass returns the lines that were stored since the previous one.
#[derive(Debug)]
pub struct Reader {
    directory: PathBuf,
    name: LogName,
    query: Query,
    open: Arc<OpenLogs>,
    changes: watch::Receiver<()>,
    progress: Progress,
    series: SortedMap<Origin, Series>,
    phase: Phase,
    tail_start: Option<Position>,
    /// For each origin, the end of the records that earlier passes read from memory, so that they are not read again.
    unwritten_ends: SortedMap<Origin, Timestamp>,
    /// The same for this pass.
    current_unwritten_ends: SortedMap<Origin, Timestamp>,
    next_pass_at: Instant,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    BetweenPasses,
    FindingTail(TailSearch),
    Merging(Queue),
}

/// The origins that have more in this pass, by the time of their next line.
type Queue = BinaryHeap<Reverse<(Timestamp, Origin)>>;

impl Reader {
    pub(crate) fn new(directory: PathBuf, name: LogName, query: Query, open: Arc<OpenLogs>) -> Reader {
        Reader {
            changes: open.subscribe(&name),
            directory,
            name,
            query,
            open,
            progress: Progress::default(),
            series: SortedMap::new(),
            phase: Phase::BetweenPasses,
            tail_start: None,
            unwritten_ends: SortedMap::new(),
            current_unwritten_ends: SortedMap::new(),
            next_pass_at: Instant::now(),
        }
    }

    /// The next lines, which can be none, because a call loads at most one batch of blocks. `None` ends a pass, and
    /// the next call starts another. It blocks.
    pub fn read(&mut self) -> io::Result<Option<Vec<Line>>> {
        let mut lines = Vec::new();
        self.phase = match std::mem::take(&mut self.phase) {
            Phase::BetweenPasses => self.start_pass()?,
            Phase::FindingTail(mut search) => match search.step(&self.query)? {
                true => Phase::FindingTail(search),
                false => {
                    self.tail_start = search.start();
                    self.start_merge(search.into_parts(&self.query))
                }
            },
            Phase::Merging(queue) if queue.is_empty() => return Ok(None),
            Phase::Merging(mut queue) => {
                lines = self.merge(&mut queue)?;
                Phase::Merging(queue)
            }
        };
        Ok(Some(lines))
    }

    fn merge(&mut self, queue: &mut Queue) -> io::Result<Vec<Line>> {
        let mut lines = Vec::new();
        let mut has_filled = false;
        while lines.len() < BATCH_LINES
            && !has_filled
            && let Some(Reverse((_, origin))) = queue.pop()
            && let Some(series) = self.series.get_mut(&origin)
        {
            match series.lines.pop_front() {
                Some(line) => lines.push(line),
                None if self.name.is_unordered() => {
                    has_filled = true;
                    series.fill(&self.query, self.tail_start, usize::MAX)?;
                    if !self.query.has_context() {
                        series.lines.make_contiguous().stable_sort_by_key(|line| line.at);
                    }
                }
                None => {
                    has_filled = true;
                    series.fill(&self.query, self.tail_start, BATCH_LINES)?;
                }
            }

            match series.next_time() {
                Some(time) => queue.push(Reverse((time, origin))),
                // The context of a replica that still runs continues in the next pass.
                None if self.query.has_context() && self.open.has_writer(&self.name, origin) => {}
                None => drop(self.series.remove(&origin)),
            }
        }

        Ok(lines)
    }

    /// The line that an origin wrote last.
    pub(crate) fn last_line(mut self, origin: Origin) -> io::Result<Option<Line>> {
        self.start_pass()?;
        for part in self.series.remove(&origin).unwrap_or_default().parts.iter().rev() {
            if let Some(record) = part.load()?.last_line() {
                return Ok(Some(record.to_line(origin.replica())));
            }
        }
        Ok(None)
    }

    /// The bytes of the blocks and lines that are held between reads.
    pub fn memory_size(&self) -> usize {
        self.series.values().map(Series::memory_size).sum()
    }

    /// Runs [`read`](Reader::read) on the blocking pool.
    pub async fn next_lines(mut self) -> (Reader, io::Result<Option<Vec<Line>>>) {
        let reading = orca_task::spawn_blocking(move || {
            let lines = self.read();
            (self, lines)
        });
        match reading.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(read) => read,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// Waits until this process has written to the log since the start of the last pass. It is cancel-safe.
    pub async fn changed(&mut self) {
        sleep_until(self.next_pass_at).await;
        // The sender lives as long as it has a receiver.
        let _ = self.changes.changed().await;
    }

    fn start_pass(&mut self) -> io::Result<Phase> {
        self.changes.mark_unchanged();
        self.next_pass_at = Instant::now() + FOLLOW_INTERVAL_MIN;
        self.tail_start = None;
        self.unwritten_ends.append(&mut self.current_unwritten_ends);
        let mut parts = self.progress.advance(&self.directory, &self.query)?;

        for (origin, unwritten) in self.open.unwritten(&self.name) {
            if self.query.includes_origin(origin) {
                let last = records(&unwritten).flatten().map(|record| record.at).max().unwrap_or_default();
                self.current_unwritten_ends.insert(origin, last + MILLISECOND);
                parts.push(Part::in_memory(unwritten_id(origin), None, unwritten));
            }
        }
        parts.stable_sort_by_key(|part| part.id);

        Ok(match self.query.tail.take() {
            Some(count) => Phase::FindingTail(TailSearch::new(parts, count)),
            None => self.start_merge(parts),
        })
    }

    fn start_merge(&mut self, parts: Vec<Part>) -> Phase {
        for part in parts {
            let origin = part.id.origin;
            let series = self.series.entry(origin).or_default();
            series.start = self.query.start(origin).max(self.unwritten_ends.get(&origin).copied().unwrap_or_default());
            series.parts.push_back(part);
        }

        let queue = self.series.iter().filter_map(|(origin, series)| Some(Reverse((series.next_time()?, *origin))));
        Phase::Merging(queue.collect())
    }

    /// Whether the selected replicas can get more lines from this process.
    fn may_grow(&self) -> bool {
        let replicas = &self.query.replicas;
        replicas.is_empty()
            || replicas.iter().any(|replica| self.open.has_writer(&self.name, Origin::Replica(*replica)))
    }

    pub(crate) fn into_stream(self, follows: bool) -> impl Stream<Item = io::Result<Line>> + Send + use<> {
        // The writers are checked before a pass, so that the last pass has their last lines.
        let is_last_pass = !follows || !self.may_grow();
        let batches = stream::unfold(Some((self, is_last_pass)), |state| async move {
            let (reader, is_last_pass) = state?;
            let (mut reader, read) = reader.next_lines().await;
            match read {
                Ok(Some(lines)) => Some((lines.into_iter().map(Ok).collect(), Some((reader, is_last_pass)))),
                Ok(None) if is_last_pass => None,
                Ok(None) => {
                    if reader.may_grow() {
                        reader.changed().await;
                    }
                    let is_last_pass = !reader.may_grow();
                    Some((Vec::new(), Some((reader, is_last_pass))))
                }
                Err(error) => Some((vec![Err(error)], None)),
            }
        });
        batches.flat_map(stream::iter)
    }
}
