//! A node's log store: the output of its containers and modules, the requests that its proxy served, and Orca's own log.
//!
//! Each log is a directory of blocks. A writer appends records to a plain block of its own, without buffering, so a
//! crash of this process loses nothing and two processes never share a file. A background thread compresses the blocks
//! that are closed, and deletes the oldest ones to stay within the disk budget. Readers use only the files, and writers
//! never wait for them.
//!
//! Whatever loses lines leaves a record of the period, which every reader of that period receives.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod block;
mod legacy;
pub mod matcher;
mod name;
mod reader;
mod record;
mod request;
mod retention;
mod shared;
#[cfg(test)]
mod tests;
mod writer;

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::{io, thread};

use futures_util::Stream;
use orca_model::collections::SortedSet;
use orca_model::id::{ReplicaId, ServiceName};
use tracing::warn;

use self::block::Origin;
pub use self::name::LogName;
pub use self::reader::{Filter, Query, Reader};
pub use self::record::{Batch, Line, Source};
pub use self::request::Request;
use self::retention::Retention;
pub use self::shared::Observer;
use self::shared::Shared;
use self::writer::OpenLogs;
pub use self::writer::{BYTES_PER_SECOND_MAX, LINE_BYTES_MAX, Writer};

/// The file that the process which stores the output of containers has locked.
const COLLECTOR_LOCK: &str = "collector.lock";

/// All logs of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Logs {
    shared: Arc<Shared>,
    open: Arc<OpenLogs>,
}

impl Logs {
    /// Opens the store. This cannot fail, because services keep running without a log: write errors are
    /// [reported](Logs::write_error), and writes are retried.
    pub fn open(directory: impl Into<PathBuf>) -> Logs {
        let shared = Arc::new(Shared::new(directory.into()));
        if let Err(error) = legacy::import_removed_replicas(&shared.root) {
            warn!(%error, "cannot import the logs that an earlier release kept");
        }
        Logs { open: Arc::new(OpenLogs::new(Arc::clone(&shared))), shared }
    }

    /// Starts the thread that compresses and deletes blocks. Without a budget in bytes, it follows from the disk's size.
    pub fn start_retention(&self, budget: Option<u64>) -> io::Result<()> {
        let retention = self.retention(budget);
        thread::Builder::new().name("log-retention".to_owned()).spawn(move || retention.run()).map(drop)
    }

    fn retention(&self, budget: Option<u64>) -> Retention {
        Retention::new(Arc::clone(&self.shared), Arc::clone(&self.open), budget)
    }

    /// Passes each line of a replica to `observer` from now on. Only the first call has an effect.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.shared.observer.get_or_init(|| observer);
    }

    /// Opens the output of a replica for appending.
    pub fn writer(&self, service: &ServiceName, replica: ReplicaId) -> Writer {
        self.import_module_log(service, replica);
        self.open.writer(LogName::Output(service.clone()), Origin::Replica(replica))
    }

    /// Opens a log that belongs to no replica for appending.
    pub fn process_writer(&self, name: LogName) -> Writer {
        self.open.writer(name, Origin::Process(std::process::id()))
    }

    /// Imports the log that an earlier release wrote for a module. The names of those files lack the service.
    pub fn import_module_log(&self, service: &ServiceName, replica: ReplicaId) {
        if let Err(error) = legacy::import_module(&self.shared.root, service, replica) {
            warn!(%replica, %error, "cannot import the log that an earlier release wrote");
        }
    }

    /// Takes the right to store the output of containers, until the file is closed. Returns `None` while another process
    /// has it.
    pub fn try_lock_collector(&self) -> io::Result<Option<File>> {
        block::create_directory(&self.shared.root)?;
        let file = File::create(self.shared.root.join(COLLECTOR_LOCK))?;
        Ok(block::try_lock(&file)?.then_some(file))
    }

    /// The current write error of one log, with the number of other failing logs.
    pub fn write_error(&self) -> Option<String> {
        let write_errors = self.shared.write_errors.lock();
        let ((log, _), error) = write_errors.iter().next()?;
        let log = log.display();
        Some(match write_errors.len() {
            1 => format!("the log {log}: {error}"),
            count => format!("the log {log}, and {} others: {error}", count - 1),
        })
    }

    /// The replicas of a service that have stored output, whether or not they still exist.
    pub fn replicas(&self, service: &ServiceName) -> io::Result<SortedSet<ReplicaId>> {
        let blocks = block::list(&LogName::Output(service.clone()).directory(&self.shared.root))?;
        Ok(blocks.iter().filter_map(|block| block.id.origin.replica()).collect())
    }

    /// Creates a reader, which does no I/O until its first read.
    pub fn reader(&self, name: LogName, query: Query) -> Reader {
        Reader::new(name.directory(&self.shared.root), name, query, Arc::clone(&self.open))
    }

    /// All selected lines, oldest first. It blocks and holds them in memory, so the query must limit their number.
    pub fn read(&self, name: &LogName, query: Query) -> io::Result<Vec<Line>> {
        let mut reader = self.reader(name.clone(), query);
        let mut lines = Vec::new();
        while let Some(next) = reader.read()? {
            lines.extend(next);
        }
        Ok(lines)
    }

    /// The line of a replica that was stored last. It is not the newest if the clock was set back. It blocks.
    pub fn last_line(&self, service: &ServiceName, replica: ReplicaId) -> io::Result<Option<Line>> {
        let query = Query { replicas: [replica].into(), ..Query::default() };
        self.reader(LogName::Output(service.clone()), query).last_line(Origin::Replica(replica))
    }

    /// Streams the stored lines, oldest first.
    pub fn stream(&self, name: LogName, query: Query) -> impl Stream<Item = io::Result<Line>> + Send + use<> {
        self.reader(name, query).into_stream(false)
    }

    /// Streams stored and new lines. If the query names replicas, the stream ends when none of them has a writer.
    pub fn follow(&self, name: LogName, query: Query) -> impl Stream<Item = io::Result<Line>> + Send + use<> {
        self.reader(name, query).into_stream(true)
    }
}
