//! Reads the files of a container's log for as long as the container exists, across its restarts and those of Docker.
//! The caller decides when to read, and no connection to Docker stays open.

use std::io;
use std::sync::Arc;

use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;

use super::record::{Assembler, LogEntry};
use super::watch::Watch;
use super::{LogRequest, files, limits, open_files};
use crate::clock::now;
use crate::docker::{Containers, Error, timestamp};
use crate::in_span;

/// How the log of a container can be read.
#[derive(Debug)]
pub enum LogAccess {
    /// The container has no log before its first start.
    NotStarted,
    Files(Box<LogTailer>),
    /// Only through [`Containers::log_entries`].
    Api,
}

#[derive(Debug)]
pub struct LogTailer {
    reader: files::Reader,
    assembler: Assembler,
    _watch: Option<Watch>,
}

impl Containers<'_> {
    /// Opens a log at a record that is not newer than `since`.
    pub async fn open_log(self, replica: ReplicaId, since: Option<Timestamp>) -> Result<LogAccess, Error> {
        let id = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let inspected = self.docker.inspect(&id).await?.ok_or(Error::NoReplica(replica))?;
        if inspected.log_path.as_deref().is_none_or(str::is_empty) {
            return Ok(LogAccess::NotStarted);
        }

        let limits = limits(&inspected);
        let created = inspected.created.as_deref().and_then(timestamp).unwrap_or_default();
        let request = LogRequest { since, tail: None, follow: true };
        let Some((mut reader, watch)) = open_files(inspected.log_path, limits, request).await else {
            return Ok(LogAccess::Api);
        };

        let skipping = in_span::spawn_blocking(move || -> io::Result<files::Reader> {
            if let Some(since) = since {
                reader.skip_before(since)?;
            }
            Ok(reader)
        });
        let skipped = skipping.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        let reader = skipped.map_err(|error| Error::LogUnreadable(error.to_string()))?;

        Ok(LogAccess::Files(Box::new(LogTailer { reader, assembler: Assembler::new(created, None), _watch: watch })))
    }
}

impl LogTailer {
    /// The next entries; `None` if everything that is known has been read. It blocks.
    pub fn read(&mut self) -> io::Result<Option<Vec<LogEntry>>> {
        let pieces = self.reader.read()?;
        if pieces.is_empty() {
            return Ok(None);
        }
        Ok(Some(pieces.into_iter().flat_map(|piece| self.assembler.add(piece)).collect()))
    }

    /// Looks for new files now, instead of waiting for their notification. Returns whether the container still exists.
    /// It blocks.
    pub fn rescan(&self) -> io::Result<bool> {
        let backlog = &self.reader.backlog;
        backlog.scan(None)?;
        Ok(backlog.path.parent().is_some_and(std::path::Path::exists))
    }

    /// The entries that wait for a further record.
    pub fn finish(&mut self) -> Vec<LogEntry> {
        self.assembler.finish(now())
    }

    /// Completes when there may be more to read.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let backlog = Arc::clone(&self.reader.backlog);
        async move { backlog.changed.notified().await }
    }
}
