//! Reads a log through Docker's API, where this process cannot open the [files](super::files).
//!
//! A response without `follow` has no gaps, because Docker opens all files before it reads them. A log is therefore
//! followed with one such request after another. Each response must contain the last record of the one before, or a gap
//! is reported.
//!
//! A *record* is a line, or a part of a line that is longer than 16 KiB. A *gap* marks records that were rotated away.
//! The *tail* of a request is the number of newest records that it returns.

use std::pin::pin;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use orca_model::time::Timestamp;
use tokio::sync::mpsc;

use super::record::{Limits, Piece, Record, Source};

/// The tail lengths that are tried before reading the whole log, which Docker has to decode from its start.
const TAIL_LENGTHS: [u32; 2] = [32, 1024];
/// The most lines for which the exact number of records is determined. A larger number is passed to Docker as a number
/// of records, because the search would take too long when a container is being removed.
const LINE_TAIL_MAX: u32 = 10_000;
/// Limits the request rate for a busy container.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The bytes that the JSON syntax, the stream and the time add to the text of a record.
const RECORD_OVERHEAD: u64 = 70;
/// The values of the `follow` argument of [`records`].
const FOLLOW: bool = true;
const NO_FOLLOW: bool = false;

pub struct Reader<'a> {
    client: &'a bollard::Docker,
    container: &'a str,
    pieces: &'a mpsc::Sender<Piece>,
    /// The newest record that has been read.
    last_read: Option<Position>,
}

/// Identifies a record. All records of one long line have the same time and stream.
#[derive(Debug, Clone, Copy)]
struct Position {
    time: jiff::Timestamp,
    source: Source,
    /// The number of records of this line up to and including this one; at least 1.
    count: usize,
}

impl<'a> Reader<'a> {
    pub fn new(client: &'a bollard::Docker, container: &'a str, pieces: &'a mpsc::Sender<Piece>) -> Reader<'a> {
        Reader { client, container, pieces, last_read: None }
    }

    /// Sends the records that exist now. Here `tail` is a number of lines. With `limits`, a rotation that may have
    /// deleted the start of the log is reported as a gap.
    pub async fn read(
        &mut self,
        since: Option<Timestamp>,
        tail: Option<u32>,
        limits: Option<Limits>,
    ) -> Result<(), Error> {
        let tail = match tail {
            Some(lines @ 1..=LINE_TAIL_MAX) => self.records_of_tail(lines).await?,
            other => other,
        };
        // A log that is read from its start begins with a gap if Docker may have deleted its oldest file.
        if let (None, Some(limits)) = (tail, limits)
            && self.may_be_incomplete(since, limits).await?
        {
            self.send(Piece::Gap(None)).await;
        }

        // With a tail of 0, the newest record is read but not sent, so that `follow` has a position to continue from.
        let requested_tail = tail.map(|tail| tail.max(1));
        let mut records = pin!(records(self.client, self.container, since, requested_tail, NO_FOLLOW));
        while let Some(record) = records.try_next().await? {
            self.advance(&record);
            if tail != Some(0) {
                self.send(Piece::Record(record)).await;
            }
        }
        Ok(())
    }

    /// The number of records in the last `lines` lines; `None` if the log has no more than that. Docker's `tail` counts
    /// records.
    async fn records_of_tail(&self, lines: u32) -> Result<Option<u32>, Error> {
        // One more record is needed to see the end of the line that precedes the tail.
        let mut count = lines + 1;
        loop {
            let records = records(self.client, self.container, None, Some(count), NO_FOLLOW);
            let ends: Vec<bool> = records.map_ok(|record| record.ends_line()).try_collect().await?;

            // Search backwards for the last record of each line, and count the records that are newer than it. The
            // newest record always counts as the end of a line, because that line may be unfinished.
            let newest_first = (0_u32..).zip(ends.iter().rev());
            let mut line_ends = newest_first.filter(|(newer_records, is_end)| *newer_records == 0 || **is_end);
            // After `lines` ends comes the end of the line that precedes the tail.
            if let Some((newer_records, _)) = line_ends.nth(lines as usize) {
                return Ok(Some(newer_records));
            }

            // Unless the response was the whole log, try again with more records.
            if ends.len() < count as usize {
                return Ok(None);
            }
            count = count.saturating_mul(4);
        }
    }

    /// Sends new records until the container exits.
    pub async fn follow(&mut self, since: Option<Timestamp>) -> Result<(), Error> {
        loop {
            // Docker's own `follow` is used only to wait for an unread record. Its response starts with the newest
            // existing record, and ends when the container exits.
            let has_unread_record = {
                let mut records = pin!(records(self.client, self.container, None, Some(1), FOLLOW));
                match records.try_next().await? {
                    Some(record) if self.is_already_read(&record, since) => records.try_next().await?.is_some(),
                    first => first.is_some(),
                }
            };

            match self.last_read {
                Some(last_read) => self.read_after(last_read).await?,
                // Nothing has been read yet, so there is no position to continue from.
                None => self.read(since, None, None).await?,
            }
            // The wait ends without a record only when the container has exited.
            if !has_unread_record {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the records after `last_read`, preceded by a gap if that record no longer exists.
    async fn read_after(&mut self, last_read: Position) -> Result<(), Error> {
        // Usually `last_read` is among the newest records, so short tails are searched first.
        for tail in TAIL_LENGTHS {
            let records: Vec<_> =
                records(self.client, self.container, None, Some(tail), NO_FOLLOW).try_collect().await?;

            // If the tail starts with the line of `last_read`, it may lack the first records of that line, and counting
            // them would find the wrong one.
            let is_whole_log = records.len() < tail as usize;
            let starts_with_other_line = records.first().is_some_and(|first| !last_read.is_same_line(first));
            if !is_whole_log && !starts_with_other_line {
                continue;
            }

            let mut last_line_records = records.iter().enumerate().filter(|(_, record)| last_read.is_same_line(record));
            let Some((last_read_index, _)) = last_line_records.nth(last_read.count - 1) else { continue };
            for record in records.into_iter().skip(last_read_index + 1) {
                self.advance(&record);
                self.send(Piece::Record(record)).await;
            }
            return Ok(());
        }

        // Otherwise request everything since the time of `last_read`, and skip the records up to and including it.
        // `to_skip` counts the records of its line that have not been passed yet.
        let since = Timestamp(u64::try_from(last_read.time.as_millisecond()).unwrap_or_default());
        let mut records = pin!(records(self.client, self.container, Some(since), None, NO_FOLLOW));
        let mut to_skip = last_read.count;
        while let Some(record) = records.try_next().await? {
            if to_skip > 0 {
                // Standard output and standard error may be slightly out of order, so a record of the other stream can
                // precede `last_read` in the log although its time is later.
                let tolerance_secs = if record.source == last_read.source { 0 } else { 1 };
                if record.time.duration_since(last_read.time) <= jiff::SignedDuration::from_secs(tolerance_secs) {
                    if last_read.is_same_line(&record) {
                        to_skip -= 1;
                    }
                    continue;
                }
                // A later record has arrived before `last_read` was found, so that one was rotated away.
                to_skip = 0;
                self.send(Piece::Gap(None)).await;
            }

            self.advance(&record);
            self.send(Piece::Record(record)).await;
        }
        Ok(())
    }

    /// Whether the log starts after `since` and fills all of its files. The API does not show whether one was deleted.
    async fn may_be_incomplete(&self, since: Option<Timestamp>, limits: Limits) -> Result<bool, Error> {
        // The newest file may be nearly empty, so only the others count.
        let full_bytes = limits.file_bytes.saturating_mul(u64::from(limits.files.saturating_sub(1).max(1)));
        let mut records = pin!(records(self.client, self.container, None, None, NO_FOLLOW));
        let mut bytes = 0;
        while let Some(record) = records.try_next().await? {
            // The log reaches back to `since`, so no requested record was deleted.
            if since.is_some_and(|since| record.at() <= since) {
                break;
            }
            bytes += record.bytes.len() as u64 + RECORD_OVERHEAD;
            if bytes >= full_bytes {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a record belongs to the last line that was read, or precedes `since`.
    fn is_already_read(&self, record: &Record, since: Option<Timestamp>) -> bool {
        self.last_read.is_some_and(|last_read| last_read.is_same_line(record))
            || since.is_some_and(|since| record.at() < since)
    }

    /// Makes this record the last one read.
    fn advance(&mut self, record: &Record) {
        let previous_count =
            self.last_read.filter(|last_read| last_read.is_same_line(record)).map_or(0, |last_read| last_read.count);
        self.last_read = Some(Position { time: record.time, source: record.source, count: previous_count + 1 });
    }

    async fn send(&self, piece: Piece) {
        // The reader is cancelled when the receiver is dropped.
        let _ = self.pieces.send(piece).await;
    }
}

impl Position {
    fn is_same_line(&self, record: &Record) -> bool {
        (self.time, self.source) == (record.time, record.source)
    }
}

/// Streams the records of one log request. `since` is rounded down to a whole second.
pub fn records(
    client: &bollard::Docker,
    container: &str,
    since: Option<Timestamp>,
    tail: Option<u32>,
    follow: bool,
) -> impl Stream<Item = Result<Record, Error>> + Send {
    let mut options = LogsOptionsBuilder::default().stdout(true).stderr(true).timestamps(true).follow(follow);
    if let Some(since) = since {
        options = options.since(i32::try_from(since.0 / 1000).unwrap_or(i32::MAX));
    }
    if let Some(tail) = tail {
        options = options.tail(&tail.to_string());
    }
    client.logs(container, Some(options.build())).map(|output| output.map(record))
}

/// Each frame starts with the time of its record.
fn record(output: LogOutput) -> Record {
    let source = if matches!(output, LogOutput::StdErr { .. }) { Source::Stderr } else { Source::Stdout };
    let frame = output.into_bytes();
    let end = frame.iter().position(u8::is_ascii_whitespace).unwrap_or(frame.len());
    let time = std::str::from_utf8(&frame[..end]).ok().and_then(|time| time.parse::<jiff::Timestamp>().ok());

    let bytes: &[u8] = match (time, frame.get(end)) {
        (None, _) => &frame,
        (Some(_), Some(b' ')) => &frame[end + 1..],
        // An empty line may come as its time alone.
        (Some(_), _) => b"\n",
    };
    Record { time: time.unwrap_or_default(), source, bytes: bytes.to_vec() }
}
