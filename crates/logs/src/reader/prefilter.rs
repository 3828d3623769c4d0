//! Searches several compressed blocks at the same time. Decompression takes most of the time of a search with few matches,
//! and a reader would otherwise use only one core for it.
//!
//! Each block is replaced by the records that the filter can select, so this does not suit a query with context lines.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::thread;

use parking_lot::Mutex;

use super::cursor::Cursor;
use super::query::Filter;
use super::snapshot::Part;
use crate::record::Source;

/// Each thread holds a block in memory, and leaves fewer cores to the node's services.
const THREADS_MAX: usize = 4;
/// The number of blocks that are searched in one call.
pub const BATCH_SIZE: usize = 32;
/// The most that is kept of one block, because each origin of a log holds a batch.
const SELECTED_BYTES_MAX: usize = 16 << 10;

static THREAD_COUNT: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZeroUsize::get).min(THREADS_MAX));
/// Held by the one search that may start threads.
static THREADS: Mutex<()> = Mutex::new(());

/// Reduces the next parts, if they are compressed. Returns `false` if one of them stays compressed, usually because it has
/// too many matches.
pub fn prefilter(parts: &mut VecDeque<Part>, filter: &dyn Filter) -> bool {
    let count = parts.iter().take(BATCH_SIZE).take_while(|part| part.is_compressed()).count();
    let threads = THREADS.try_lock();
    let thread_count = if threads.is_some() { count.min(*THREAD_COUNT) } else { 1 };

    let queue = Mutex::new(parts.iter_mut().take(count));
    thread::scope(|scope| {
        for _ in 1..thread_count {
            // If no thread can be started, the others do its work.
            let _ = thread::Builder::new().spawn_scoped(scope, || reduce_all(&queue, filter));
        }
        reduce_all(&queue, filter);
    });
    parts.iter().take(count).all(|part| !part.is_compressed())
}

/// Stops at the first part that cannot be reduced. The reader reports an error when it reaches that part.
fn reduce_all<'a>(queue: &Mutex<impl Iterator<Item = &'a mut Part>>, filter: &dyn Filter) {
    let mut buffer = Vec::new();
    loop {
        let Some(part) = queue.lock().next() else { return };
        let Ok(mut cursor) = part.load_into(buffer) else { return };
        let Some(records) = select(&mut cursor, filter) else { return };

        *part = Part::in_memory(part.id, part.period, records);
        buffer = cursor.into_bytes();
    }
}

/// The matches and the reports of losses, unless they are too large.
fn select(cursor: &mut Cursor, filter: &dyn Filter) -> Option<Vec<u8>> {
    let mut selected = Vec::new();
    while selected.len() <= SELECTED_BYTES_MAX {
        cursor.skip(filter, 0);
        let Some((offset, record)) = cursor.next_record() else { return Some(selected) };
        if record.source == Source::Loss || filter.is_match(record.text) {
            selected.extend_from_slice(cursor.bytes_since(offset));
        }
    }
    None
}
