//! Notifies log readers of writes and rotations. One thread and one inotify instance serve the whole process: a user
//! may have only 128 instances, and the thread opens new files promptly even when the async runtime is busy.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use orca_model::collections::SortedMap;
use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tracing::warn;

use super::files::Backlog;

/// Holds the kernel's whole default queue of 16,384 events, so that one read counts all rotations.
const BUFFER_SIZE: usize = 2 << 20;
/// Lets the kernel merge the events of a busy writer.
const BATCH_DELAY: Duration = Duration::from_millis(2);

static WATCHER: Mutex<Watcher> = Mutex::new(Watcher { inotify: None, readers: SortedMap::new() });

struct Watcher {
    inotify: Option<Arc<OwnedFd>>,
    /// Keyed by watch descriptor. Readers of one container share it.
    readers: SortedMap<i32, Vec<Arc<Backlog>>>,
}

/// Adds new log files to a reader's backlog of unread files, until it is dropped.
#[derive(Debug)]
pub struct Watch {
    descriptor: i32,
    backlog: Arc<Backlog>,
}

impl Watch {
    pub fn new(backlog: Arc<Backlog>) -> io::Result<Watch> {
        let mut watcher = WATCHER.lock();
        let instance = match watcher.inotify.clone() {
            Some(instance) => instance,
            None => {
                let instance = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
                let events = Arc::clone(&instance);
                thread::Builder::new().name("log-watch".to_owned()).spawn(move || run(&events))?;
                Arc::clone(watcher.inotify.insert(instance))
            }
        };

        let directory = backlog.path.parent().ok_or(io::ErrorKind::NotFound)?;
        let descriptor = inotify::add_watch(&*instance, directory, WatchFlags::CREATE | WatchFlags::MODIFY)?;
        watcher.readers.entry(descriptor).or_default().push(Arc::clone(&backlog));
        drop(watcher);

        let watch = Watch { descriptor, backlog };
        // A rotation may have happened before the watch was added.
        watch.backlog.scan(None)?;
        Ok(watch)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let Watcher { inotify: Some(instance), readers } = &mut *WATCHER.lock() else { return };
        let remaining = readers.entry(self.descriptor).or_default();
        remaining.retain(|other| !Arc::ptr_eq(other, &self.backlog));
        if remaining.is_empty() {
            readers.remove(&self.descriptor);
            // The kernel has already removed the watch if the container was removed.
            let _ = inotify::remove_watch(&**instance, self.descriptor);
        }
    }
}

/// The thread's main function. It reads events in batches, and notifies the readers after each batch.
fn run(instance: &OwnedFd) {
    let mut buffer = Vec::<u8>::with_capacity(BUFFER_SIZE);
    let mut events = inotify::Reader::new(instance, buffer.spare_capacity_mut());

    // The number of log files created in each directory that had events.
    let mut created_files = SortedMap::<i32, usize>::new();
    let mut has_overflowed = false;
    loop {
        match events.next() {
            Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => has_overflowed = true,
            Ok(event) if event.file_name().is_some_and(|name| name.to_bytes().ends_with(b"-json.log")) => {
                *created_files.entry(event.wd()).or_default() +=
                    usize::from(event.events().contains(ReadFlags::CREATE));
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return warn!(%error, "cannot watch container logs; new lines are not followed"),
        }

        if events.is_buffer_empty() {
            notify(&std::mem::take(&mut created_files), std::mem::take(&mut has_overflowed));
            thread::sleep(BATCH_DELAY);
        }
    }
}

/// Wakes the readers of the directories that had events, and opens their new files. After an overflow of the kernel's
/// queue, every directory may have had events.
fn notify(created_files: &SortedMap<i32, usize>, has_overflowed: bool) {
    let mut affected = Vec::new();
    for (descriptor, readers) in &WATCHER.lock().readers {
        // The number of created files is unknown after an overflow.
        let created_count = if has_overflowed { None } else { created_files.get(descriptor).copied() };
        if has_overflowed || created_count.is_some() {
            affected.extend(readers.iter().map(|backlog| (Arc::clone(backlog), created_count)));
        }
    }

    for (backlog, created_count) in affected {
        // A write to an existing file needs no scan. After a failure, the next scan opens the files or reports the gap.
        if created_count != Some(0)
            && let Err(error) = backlog.scan(created_count)
        {
            warn!(%error, file = %backlog.path.display(), "cannot open a container log after its rotation");
        }
        backlog.changed.notify_one();
    }
}
