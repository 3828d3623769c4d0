//! The format of a block's content: one record per line, such as `1771942113021 out text`. The text is not escaped, so a
//! search can run on a whole block.
//!
//! A loss is a record with the start of its period before the text: `1771942113021 lost 1771942110000 orca: ...`.

use std::time::Duration;

use orca_model::id::ReplicaId;
use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;

/// Every record of a loss contains these bytes.
pub(crate) const LOSS_MARKER: &[u8] = b" lost ";
/// In earlier releases, the first line of a file that was not the first of its log.
pub(crate) const CONTINUATION: &[u8] = b"continued\n";

/// The origin of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
    /// Orca's message about a module, such as a trap or a refused request.
    Orca,
    /// A report of missing lines. Filters do not apply to it, because the missing lines may have matched.
    Loss,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub at: Timestamp,
    pub source: Source,
    /// The replica that wrote the line.
    pub replica: Option<ReplicaId>,
    pub text: String,
    /// Whether the line is selected only because it is near a match.
    pub is_context: bool,
    /// With context lines: whether lines were omitted between this one and the previous one of its replica.
    pub starts_group: bool,
}

/// Records that are written together.
#[derive(Debug, Default)]
pub struct Batch {
    pub(crate) bytes: Vec<u8>,
}

/// A line as it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    /// The start of a loss. For other records, it equals `at`.
    pub from: Timestamp,
    pub at: Timestamp,
    pub source: Source,
    pub text: &'a [u8],
}

/// The times of the oldest and the newest of some records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Period {
    pub first: Timestamp,
    pub last: Timestamp,
}

impl Source {
    fn tag(self) -> &'static [u8] {
        match self {
            Source::Stdout => b" out ",
            Source::Stderr => b" err ",
            Source::Orca => b" orca ",
            Source::Loss => LOSS_MARKER,
        }
    }
}

impl Line {
    /// The bytes that the line occupies in memory.
    pub fn memory_size(&self) -> usize {
        size_of::<Line>() + self.text.len()
    }
}

impl Batch {
    /// Adds a line. Line feeds in the text become spaces.
    pub fn push(&mut self, at: Timestamp, source: Source, text: &str) {
        self.start_record(at, source);
        if source == Source::Loss {
            push_number(&mut self.bytes, at.0);
            self.bytes.push(b' ');
        }
        self.finish_record(text);
    }

    /// Adds a report of lost lines. It is dated before the next line, so a reader that resumes at that line does not get it
    /// again.
    pub fn push_loss(&mut self, loss: Loss, cause: &str) {
        self.start_record(loss.from.max(loss.until - Duration::from_millis(1)), Source::Loss);
        push_number(&mut self.bytes, loss.from.0);
        self.bytes.push(b' ');
        self.finish_record(&format!("orca: {loss}; {cause}"));
    }

    /// The size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
    }

    pub(crate) fn start_record(&mut self, at: Timestamp, source: Source) {
        push_number(&mut self.bytes, at.0);
        self.bytes.extend_from_slice(source.tag());
    }

    fn finish_record(&mut self, text: &str) {
        match text.contains('\n') {
            true => self.bytes.extend_from_slice(text.replace('\n', " ").as_bytes()),
            false => self.bytes.extend_from_slice(text.as_bytes()),
        }
        self.bytes.push(b'\n');
    }
}

impl<'a> Record<'a> {
    /// Parses a record without its line feed. Returns `None` for bytes that Orca did not write.
    pub fn parse(bytes: &'a [u8]) -> Option<Record<'a>> {
        let (at, rest) = split_time(bytes)?;
        let sources = [Source::Stdout, Source::Stderr, Source::Orca, Source::Loss];
        let (source, text) = sources.into_iter().find_map(|source| Some((source, rest.strip_prefix(source.tag())?)))?;
        if source != Source::Loss {
            return Some(Record { from: at, at, source, text });
        }

        let (from, rest) = split_time(text)?;
        Some(Record { from, at, source, text: rest.strip_prefix(b" ")? })
    }

    pub fn period(&self) -> Period {
        Period { first: self.from, last: self.at }
    }

    pub fn to_line(self, replica: Option<ReplicaId>) -> Line {
        let text = String::from_utf8_lossy(self.text).into_owned();
        Line { at: self.at, source: self.source, replica, text, is_context: false, starts_group: false }
    }
}

impl Period {
    pub fn with(self, other: Option<Period>) -> Period {
        other.map_or(self, |other| Period { first: self.first.min(other.first), last: self.last.max(other.last) })
    }

    /// The record that reports the loss of an unknown number of lines in this period.
    pub fn loss_record(self, cause: &str) -> Vec<u8> {
        let until = self.last + Duration::from_millis(1);
        let mut batch = Batch::default();
        batch.push_loss(Loss { lines: 0, is_count_incomplete: true, from: self.first, until }, cause);
        batch.bytes
    }
}

/// The complete records in `bytes`; `None` stands for an invalid one.
pub(crate) fn records(bytes: &[u8]) -> impl Iterator<Item = Option<Record<'_>>> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', bytes).map(move |end| Record::parse(&bytes[std::mem::replace(&mut start, end + 1)..end]))
}

/// The offset at which the line that contains `offset` starts.
pub(crate) fn line_start(bytes: &[u8], offset: usize) -> usize {
    memchr::memrchr(b'\n', &bytes[..offset]).map_or(0, |end| end + 1)
}

/// Appends a decimal number. It is several times faster than `write!`, and runs for every line.
pub(crate) fn push_number(bytes: &mut Vec<u8>, mut number: u64) {
    let mut digits = [0; 20];
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return bytes.extend_from_slice(&digits[start..]);
        }
    }
}

fn split_time(bytes: &[u8]) -> Option<(Timestamp, &[u8])> {
    // More digits could overflow.
    let length = bytes.iter().take(19).take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, rest) = bytes.split_at(length);
    let time = digits.iter().fold(0, |time, digit| time * 10 + u64::from(digit - b'0'));
    (length > 0).then_some((Timestamp(time), rest))
}
