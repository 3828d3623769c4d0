//! Searches several compressed blocks at the same time. Decompression takes most of the time of a search with few matches,
//! and a reader would otherwise use only one core for it.
//!
//! Each block is replaced by the records that the filter can select, so this does not suit a query with context lines.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::thread;

use parking_lot::Mutex;

use super::query::Filter;
use super::snapshot::Part;
use crate::record::Source;

/// Each thread holds a block in memory, and leaves fewer cores to the node's services.
const THREADS_MAX: usize = 4;
/// The most that is kept of one block, because each origin of a log holds several.
const SELECTED_BYTES_MAX: usize = 32 << 10;

/// The number of blocks that are searched at the same time.
pub static BATCH_SIZE: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZeroUsize::get).min(THREADS_MAX));
/// Held by the one search that may start threads.
static THREADS: Mutex<()> = Mutex::new(());

/// Reduces the first parts, if they are compressed. Returns `false` if one of them stays compressed although it was tried,
/// usually because it has too many matches.
pub fn prefilter(parts: &mut VecDeque<Part>, filter: &dyn Filter) -> bool {
    let mut batch: Vec<&mut Part> =
        parts.iter_mut().take(*BATCH_SIZE).take_while(|part| part.is_compressed()).collect();
    let [first, others @ ..] = batch.as_mut_slice() else { return true };
    let Some(_threads) = THREADS.try_lock().filter(|_| !others.is_empty()) else { return true };

    thread::scope(|scope| {
        for part in others {
            // If no thread can be started, the part stays compressed, and is read later.
            let _ = thread::Builder::new().spawn_scoped(scope, || reduce(part, filter));
        }
        reduce(first, filter);
    });
    batch.iter().all(|part| !part.is_compressed())
}

fn reduce(part: &mut Part, filter: &dyn Filter) {
    // The reader reports the error when it reaches the part.
    let Ok(mut cursor) = part.load() else { return };
    let mut selected = Vec::new();

    while selected.len() <= SELECTED_BYTES_MAX {
        cursor.skip(filter, 0);
        let Some((offset, record)) = cursor.next_record() else {
            *part = Part::in_memory(part.id, part.period, selected);
            return;
        };

        if record.source == Source::Loss || filter.is_match(record.text) {
            selected.extend_from_slice(cursor.bytes_since(offset));
        }
    }
}
