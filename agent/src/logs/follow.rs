//! Follows one replica's log from its last position until the replica is removed, and queues its lines for export.
//!
//! A container's log is read from Docker. The log of a Wasm module, and that of a removed container, are read from the
//! node's log store.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use orca_logs::{LogName, Logs, Query};
use orca_model::id::ReplicaId;
use orca_model::report::log_export::{ExportPosition, LogStream};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use tokio::time::sleep;
use tracing::debug;

use super::outbox::{BATCH_BYTES, Line};
use super::{LogExporter, Source};
use crate::docker::{self, Docker, LogEntry, LogRequest};

/// The delay before reopening a log that was unreadable or has ended.
const REOPEN_DELAY: Duration = Duration::from_secs(5);

pub struct Follower {
    pub log_exporter: LogExporter,
    pub docker: Docker,
    pub logs: Logs,
    pub replica: ReplicaId,
    pub source: Source,
    /// The last line that was read.
    pub position: ExportPosition,
}

/// Why there are no more lines for now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndOfLog {
    /// The replica has stopped, or its log cannot be read.
    Idle,
    /// The replica does not exist yet, or no longer exists.
    Absent,
}

impl Follower {
    /// Runs until the replica is removed, and returns the position of the last line read.
    pub async fn run(mut self) -> (ReplicaId, ExportPosition) {
        let mut replica_starts = self.log_exporter.0.replica_starts.subscribe();
        let mut config_updates = self.log_exporter.0.config.subscribe();
        loop {
            // Both channels are marked as seen before the read, so that a change during it ends the wait below.
            replica_starts.borrow_and_update();
            let is_desired = config_updates
                .borrow_and_update()
                .as_ref()
                .is_some_and(|config| config.replicas.contains_key(&self.replica));

            let end = match self.source.is_module {
                true => self.follow_module(is_desired).await,
                false => self.follow_container().await,
            };
            if end == EndOfLog::Absent && !is_desired {
                // A replica's last lines are saved when it is removed.
                self.export_saved_lines().await;
                return (self.replica, self.position);
            }

            tokio::select! {
                _ = replica_starts.changed() => {}
                _ = config_updates.changed() => {}
                () = sleep(REOPEN_DELAY) => {}
            }
        }
    }

    async fn follow_container(&mut self) -> EndOfLog {
        let request = LogRequest { since: Some(self.position.at), tail: None, follow: true };
        let lines = match self.docker.containers().log_entries(self.replica, request).await {
            Ok(lines) => lines,
            Err(docker::Error::NoReplica(_)) => return EndOfLog::Absent,
            Err(error) => {
                debug!(replica = %self.replica, error = error_chain(&error), "cannot read the replica's log");
                return EndOfLog::Idle;
            }
        };

        let mut lines = pin!(lines);
        let mut resume = ResumePosition::after(self.position);
        while let Some(Ok(entry)) = lines.next().await {
            let line = match entry {
                LogEntry::Line(line) => line,
                LogEntry::Lost(loss) => {
                    self.log_exporter.enqueue_loss(self.replica, loss);
                    continue;
                }
            };
            let stream = match line.source {
                docker::Source::Stdout => LogStream::Stdout,
                docker::Source::Stderr => LogStream::Stderr,
            };
            self.export_line(&mut resume, line.at, stream, &line.text);
        }
        EndOfLog::Idle
    }

    /// A module has no container whose removal could be observed, so it is absent as soon as it is not desired.
    async fn follow_module(&mut self, is_desired: bool) -> EndOfLog {
        if !is_desired {
            return EndOfLog::Absent;
        }
        let lines = self.logs.follow(LogName::Output(self.source.service.clone()), self.remaining_lines());
        self.export_stored_lines(lines).await;
        EndOfLog::Idle
    }

    /// Exports the lines of a removed replica.
    async fn export_saved_lines(&mut self) {
        let lines = self.logs.stream(LogName::Output(self.source.service.clone()), self.remaining_lines());
        self.export_stored_lines(lines).await;
    }

    fn remaining_lines(&self) -> Query {
        Query { replicas: [self.replica].into(), since: Some(self.position.at), ..Query::default() }
    }

    async fn export_stored_lines(&mut self, lines: impl Stream<Item = io::Result<orca_logs::Line>>) {
        let mut lines = Box::pin(lines);
        let mut resume = ResumePosition::after(self.position);
        while let Some(line) = lines.next().await {
            match line {
                Ok(line) => self.export_line(&mut resume, line.at, log_stream(line.source), &line.text),
                Err(error) => debug!(replica = %self.replica, %error, "cannot read the replica's log"),
            }
        }
    }

    /// Queues a line unless it was already read, split into parts if it is too long for one record.
    fn export_line(&mut self, resume: &mut ResumePosition, at: Timestamp, stream: LogStream, text: &str) {
        let mut rest = text;
        loop {
            // Collectors refuse longer records.
            let (text, remainder) = rest.split_at(rest.floor_char_boundary(BATCH_BYTES));
            rest = remainder;
            if let Some(position) = resume.advance(at) {
                self.position = self.position.max(position);
                let Source { service, .. } = &self.source;
                self.log_exporter.enqueue_line(Line { at, service, replica: self.replica, stream, text }, position);
            }
            if rest.is_empty() {
                return;
            }
        }
    }
}

fn log_stream(source: orca_logs::Source) -> LogStream {
    match source {
        orca_logs::Source::Stdout => LogStream::Stdout,
        orca_logs::Source::Stderr | orca_logs::Source::Orca | orca_logs::Source::Loss => LogStream::Stderr,
    }
}

/// The position at which a reopened log resumes. Lines of the same millisecond are read again and must be skipped.
struct ResumePosition {
    /// The position of the latest line since the log was reopened, whether it was skipped or not.
    current: ExportPosition,
    /// The position at which the previous read ended. The first newer line clears it. All later lines count as new,
    /// because a container's two streams may be slightly out of order.
    last_read: Option<ExportPosition>,
}

impl ResumePosition {
    fn after(last_read: ExportPosition) -> ResumePosition {
        ResumePosition { current: ExportPosition { at: last_read.at, lines: 0 }, last_read: Some(last_read) }
    }

    /// The position of the next line, or `None` if it was already read.
    fn advance(&mut self, at: Timestamp) -> Option<ExportPosition> {
        self.current.pass(at);
        if self.last_read.is_some_and(|last_read| self.current <= last_read) {
            return None;
        }
        self.last_read = None;
        Some(self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads lines with these times after `last_read`, and returns the positions of those that count as new. The
    /// position `(5, 2)` is that of the second line in millisecond 5.
    fn new_positions(last_read: ExportPosition, times: &[u64]) -> Vec<(u64, u32)> {
        let mut resume = ResumePosition::after(last_read);
        let new = times.iter().filter_map(|at| resume.advance(Timestamp(*at)));
        new.map(|position| (position.at.0, position.lines)).collect()
    }

    fn position(at: u64, lines: u32) -> ExportPosition {
        ExportPosition { at: Timestamp(at), lines }
    }

    #[test]
    fn a_reopened_log_resumes_after_the_last_line() {
        assert_eq!(new_positions(position(5, 0), &[5, 5, 6]), [(5, 1), (5, 2), (6, 1)]);
        assert_eq!(new_positions(position(5, 2), &[5, 5, 5, 6]), [(5, 3), (6, 1)]);
        // The line at 6 is from the other stream and arrives late. It counts as new, but does not advance the position.
        assert_eq!(new_positions(position(5, 1), &[5, 7, 6, 7]), [(7, 1), (7, 1), (7, 2)]);
    }
}
