//! A node can export the log lines of its replicas to a *collector*, an external server such as Loki. It sends them in
//! batches, and retries a batch that fails. These types describe how far an export has come, the result of each
//! request, and the lines that were lost.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backoff::Backoff;
use crate::human::format_thousands;
use crate::time::Timestamp;

/// The delays between retries.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The cap on a retry delay that a collector requests.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// Lines that were never delivered to the collector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub lines: u64,
    /// Whether an unknown number of lines was lost in addition to `lines`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_count_incomplete: bool,
    /// When the first and the last of the lost lines were written.
    pub from: Timestamp,
    pub until: Timestamp,
}

impl Loss {
    /// Merges two losses.
    pub fn with(self, other: Option<Loss>) -> Loss {
        let Some(other) = other else { return self };
        let is_count_incomplete = self.is_count_incomplete || other.is_count_incomplete;
        Loss {
            lines: self.lines + other.lines,
            is_count_incomplete,
            from: self.from.min(other.from),
            until: self.until.max(other.until),
        }
    }
}

/// The message that tells the collector about the loss.
impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Loss { lines, is_count_incomplete, from, until } = *self;
        let count = format_thousands(lines);
        let noun_and_verb = if lines == 1 { "line was" } else { "lines were" };
        let time = format!("between {} and {}", from.format_utc_second(), until.format_utc_second());

        match (lines, is_count_incomplete) {
            (0, true) => write!(f, "an unknown number of lines were lost {time}"),
            (_, true) => write!(f, "{count} {noun_and_verb} lost {time}, and an unknown number of others"),
            (_, false) => write!(f, "{count} {noun_and_verb} lost {time}"),
        }
    }
}

/// The result of an export request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportResult {
    /// The collector accepted the batch, except for `rejected` lines.
    Accepted { rejected: u64 },
    /// The collector rejected the batch permanently.
    Refused,
    /// The collector did not respond or requested a retry, optionally with a delay.
    RetryLater { after: Option<Duration> },
}

/// The delay after `failures` consecutive failures. `after` is the delay that the collector requested.
pub fn retry_delay(failures: u32, after: Option<Duration>) -> Duration {
    after.map_or(RETRY_BACKOFF.delay_after(failures), |after| after.min(RETRY_AFTER_MAX))
}

/// The position up to which a replica's lines are acknowledged or lost, and so must not be read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct ExportPosition {
    /// The timestamp of the last such line.
    pub at: Timestamp,
    /// The number of such lines with exactly that timestamp. Several lines can be written in one millisecond.
    pub lines: u32,
}

impl ExportPosition {
    /// Advances the position past a line with this timestamp. A line from before the position changes nothing.
    pub fn pass(&mut self, at: Timestamp) {
        if at > self.at {
            *self = ExportPosition { at, lines: 1 };
        } else if at == self.at {
            self.lines += 1;
        }
    }
}

/// The export status for one collector, as a node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExportStatus {
    /// The collector's address, as it was configured.
    pub to: String,
    /// The number of lines that the collector has accepted.
    pub acknowledged: u64,
    /// The number of lines that were lost since the node's process started.
    pub lost: u64,
    /// The number of lines that wait to be sent.
    #[serde(rename = "held")]
    pub queued: u64,
    /// Why the last request failed; absent if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "fault")]
    pub error_message: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss_message(lines: u64) -> String {
        Loss { lines, is_count_incomplete: false, from: Timestamp(1_000), until: Timestamp(3_600_000) }.to_string()
    }

    #[test]
    fn a_loss_message_has_the_count_and_the_interval() {
        let times = "between 1970-01-01 00:00:01 UTC and 1970-01-01 01:00:00 UTC";
        assert_eq!(loss_message(1), format!("1 line was lost {times}"));
        assert_eq!(loss_message(1_234_567), format!("1,234,567 lines were lost {times}"));
        assert_eq!(loss_message(999), format!("999 lines were lost {times}"));
    }
}
