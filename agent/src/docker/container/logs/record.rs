//! Records as Docker stores them, and their assembly into lines and gaps.
//!
//! A *record* holds one line of output, or one *part* of a long line. A *gap* marks the place of records that were
//! lost, for example in a rotation of the log files.

use std::time::Duration;

use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;

/// Docker splits a line into records of this length, which all have the time of the first.
pub const PART_LENGTH: usize = 16 << 10;
/// A longer line is split, because every reader holds whole lines in memory.
const LINE_LENGTH_MAX: usize = 1 << 20;

/// The rotation settings of a container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub file_bytes: u64,
    pub files: u32,
}

/// A line or a part of one. The last part ends with a newline, unless the process exited without writing one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub time: jiff::Timestamp,
    pub source: Source,
    pub bytes: Vec<u8>,
}

/// The unit that a log reader returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    Record(Record),
    /// Records are missing here. The number of lines that ended in them, if it is known.
    Gap(Option<u64>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub at: Timestamp,
    pub source: Source,
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEntry {
    Line(LogLine),
    /// Lines that were rotated away before they could be read.
    Lost(Loss),
}

/// Assembles records into lines, and dates each gap by the records around it.
#[derive(Debug)]
pub struct Assembler {
    since: Option<Timestamp>,
    /// The time of the last record.
    last_record_at: Timestamp,
    /// A gap that waits for the next record.
    gap: Option<Loss>,
    /// The parts of an unfinished line, indexed by [`Source`]. They stay bytes, because a part may end within a
    /// character.
    unfinished_lines: [Option<Record>; 2],
}

impl Record {
    pub fn at(&self) -> Timestamp {
        Timestamp(u64::try_from(self.time.as_millisecond()).unwrap_or_default())
    }

    pub fn ends_line(&self) -> bool {
        self.bytes.ends_with(b"\n") || self.bytes.len() < PART_LENGTH
    }

    /// Returns `None` for a line before `since`.
    fn into_line_since(self, since: Option<Timestamp>) -> Option<LogEntry> {
        since.is_none_or(|since| self.at() >= since).then(|| self.into_line())
    }

    fn into_line(self) -> LogEntry {
        let at = self.at();
        let Record { source, mut bytes, .. } = self;

        // Remove the line ending.
        bytes.truncate(bytes.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1));
        let text = String::from_utf8(bytes);
        let text = text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
        LogEntry::Line(LogLine { at, source, text })
    }
}

impl LogEntry {
    /// A gap becomes a notice. It is dated before the next line, so a reader that resumes at that line does not get it
    /// again.
    pub fn into_line(self) -> LogLine {
        match self {
            LogEntry::Line(line) => line,
            LogEntry::Lost(loss) => LogLine {
                at: loss.from.max(loss.until - Duration::from_millis(1)),
                source: Source::Stderr,
                text: format!("orca: {loss}; to keep more output, raise `log.max_size` or `log.max_files`"),
            },
        }
    }
}

impl Assembler {
    /// Creates an assembler for a log with no records before `created`. Entries before `since` are omitted.
    pub fn new(created: Timestamp, since: Option<Timestamp>) -> Assembler {
        Assembler { since, last_record_at: created, gap: None, unfinished_lines: [None, None] }
    }

    pub fn add(&mut self, piece: Piece) -> Vec<LogEntry> {
        let record = match piece {
            Piece::Record(record) => record,
            Piece::Gap(lines) => {
                // The unfinished lines end in the gap, so they are discarded and count as lost.
                self.unfinished_lines = [None, None];
                let from = self.last_record_at.max(self.since.unwrap_or_default());
                let gap =
                    Loss { lines: lines.unwrap_or_default(), is_count_incomplete: lines.is_none(), from, until: from };
                // Consecutive gaps are reported as one.
                self.gap = Some(gap.with(self.gap));
                return Vec::new();
            }
        };

        self.last_record_at = record.at();
        let mut entries = Vec::from_iter(self.close_gap(self.last_record_at));
        let since = self.since;
        let ends_line = record.ends_line();

        let unfinished_line = &mut self.unfinished_lines[record.source as usize];
        let line = match unfinished_line.take() {
            Some(mut line) if line.time == record.time => {
                line.bytes.extend(record.bytes);
                line
            }
            // The process exited exactly at the end of a part, and this record is from its next start.
            Some(line) => {
                entries.extend(line.into_line_since(since));
                record
            }
            None => record,
        };

        if ends_line || line.bytes.len() > LINE_LENGTH_MAX {
            entries.extend(line.into_line_since(since));
        } else {
            *unfinished_line = Some(line);
        }
        entries
    }

    /// Ends the log. Text without a final newline is a line too.
    pub fn finish(&mut self, now: Timestamp) -> Vec<LogEntry> {
        let since = self.since;
        let gap = self.close_gap(now);
        let lines = std::mem::take(&mut self.unfinished_lines).into_iter().flatten();
        lines.filter_map(|line| line.into_line_since(since)).chain(gap).collect()
    }

    /// Ends the pending gap at `until`. Returns it unless it is known to be empty or does not extend beyond `since`.
    fn close_gap(&mut self, until: Timestamp) -> Option<LogEntry> {
        let gap = self.gap.take()?;
        let is_known_empty = gap.lines == 0 && !gap.is_count_incomplete;
        let precedes_since = self.since.is_some_and(|since| until <= since);
        if is_known_empty || precedes_since {
            return None;
        }
        Some(LogEntry::Lost(Loss { until: until.max(gap.from), ..gap }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(millisecond: i64, bytes: &[u8]) -> Piece {
        let time = jiff::Timestamp::from_millisecond(millisecond).unwrap();
        Piece::Record(Record { time, source: Source::Stdout, bytes: bytes.to_vec() })
    }

    /// A full part of a long line. [`check`] omits the padding.
    fn part(millisecond: i64, end: &[u8]) -> Piece {
        record(millisecond, &[vec![b'_'; PART_LENGTH - end.len()], end.to_vec()].concat())
    }

    /// `expected` has `TIME:TEXT` for a line and `FROM-UNTIL:COUNT lost` for a gap, with `+` if the count is
    /// incomplete. The log starts at 0 ms and ends at 99 ms.
    #[track_caller]
    fn check<const N: usize>(pieces: [Piece; N], since: Option<u64>, expected: &str) {
        let mut assembler = Assembler::new(Timestamp(0), since.map(Timestamp));
        let mut entries: Vec<_> = pieces.into_iter().flat_map(|piece| assembler.add(piece)).collect();
        entries.extend(assembler.finish(Timestamp(99)));

        let descriptions = entries.into_iter().map(|entry| match entry {
            LogEntry::Line(line) => format!("{}:{}", line.at.0, line.text.replace('_', "")),
            LogEntry::Lost(Loss { lines, is_count_incomplete, from, until }) => {
                format!("{}-{}:{lines}{} lost", from.0, until.0, if is_count_incomplete { "+" } else { "" })
            }
        });
        assert_eq!(descriptions.collect::<Vec<_>>().join(", "), expected);
    }

    #[test]
    fn lines_are_assembled_from_records() {
        check([record(1, b"a b\n"), record(2, b"c\r\n"), record(3, b"\n")], None, "1:a b, 2:c, 3:");
        check([part(1, b"be"), record(1, b"gin\n"), record(3, b"the end")], None, "1:begin, 3:the end");
        check([part(1, b"gr\xc3"), record(1, b"\xb6\xc3\x9fer \xff!\n")], None, "1:größer \u{fffd}!");
        check([record(1, b"a\n"), record(2, b"b\n")], Some(2), "2:b");
    }

    #[test]
    fn an_unterminated_last_line_is_not_joined_to_the_output_of_the_next_start() {
        check([record(1, b"fatal"), record(2, b"starting\n")], None, "1:fatal, 2:starting");
        check([record(1, b"fatal"), record(2, b"starting\n")], Some(2), "2:starting");
        check([part(1, b"fatal"), record(2, b"starting\n")], None, "1:fatal, 2:starting");
    }

    #[test]
    fn a_gap_takes_its_timestamps_from_the_adjacent_records() {
        check(
            [record(1, b"a\n"), part(2, b"cut"), Piece::Gap(Some(7)), record(5, b"b\n")],
            None,
            "1:a, 2-5:7 lost, 5:b",
        );
        check([record(1, b"a\n"), Piece::Gap(Some(7)), Piece::Gap(None)], None, "1:a, 1-99:7+ lost");
        check([Piece::Gap(None), record(5, b"a\n")], Some(3), "3-5:0+ lost, 5:a");
        check([Piece::Gap(None), record(5, b"a\n")], Some(5), "5:a");
    }
}
