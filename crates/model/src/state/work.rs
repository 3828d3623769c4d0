//! Counts the crashes during stored work, such as a push or a scheduled backup. Every new leader retries such work, so
//! work that crashes its server would otherwise crash one server after another, indefinitely.
//!
//! A leader records its process before it starts, and removes the record when it finishes. A process that stops in an
//! orderly way releases its records. A record that still names another process is therefore evidence of a crash.

use serde::{Deserialize, Serialize};

use crate::backup::ScheduledOperation;
use crate::secret::TokenId;

/// Work is set aside after this many crashes. One crash may have had another cause.
pub const CRASHES_MAX: u8 = 2;

/// A source of stored work. It runs one input at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkSource {
    Webhook(TokenId),
    /// The `[gitops]` repository.
    PolledRepo,
    Schedule(ScheduledOperation),
}

/// Identifies one server process. It is random, because a process ID of the kernel is reused after a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProcessId(pub u64);

/// A change to the [`StartedWork`], as a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkUpdate {
    /// `input` identifies the work among that of its source, such as a commit. Another input starts without crashes.
    Start {
        source: WorkSource,
        input: String,
        process: ProcessId,
    },
    Finish {
        source: WorkSource,
    },
    /// The process has abandoned its work without a crash.
    Release {
        process: ProcessId,
    },
}

/// At most one record for each source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StartedWork(Vec<WorkRecord>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WorkRecord {
    source: WorkSource,
    input: String,
    /// Absent if the work was released or set aside.
    process: Option<ProcessId>,
    crash_count: u8,
}

impl StartedWork {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_suspended(&self, source: &WorkSource) -> bool {
        self.find(source).is_some_and(|record| record.crash_count >= CRASHES_MAX)
    }

    /// The process that has started work of this source, and has neither finished nor released it.
    pub fn process_of(&self, source: &WorkSource) -> Option<ProcessId> {
        self.find(source)?.process
    }

    /// The input of the work that a process has started, and has neither finished nor released.
    pub fn input_of(&self, source: &WorkSource) -> Option<&str> {
        self.find(source).filter(|record| record.process.is_some()).map(|record| record.input.as_str())
    }

    pub fn apply(&mut self, update: WorkUpdate) {
        match update {
            WorkUpdate::Start { source, input, process } => self.start(source, input, process),
            WorkUpdate::Finish { source } => self.retain(|other| *other != source),
            WorkUpdate::Release { process } => {
                for record in self.0.iter_mut().filter(|record| record.process == Some(process)) {
                    record.process = None;
                }
            }
        }
    }

    pub fn retain(&mut self, is_kept: impl Fn(&WorkSource) -> bool) {
        self.0.retain(|record| is_kept(&record.source));
    }

    fn start(&mut self, source: WorkSource, input: String, process: ProcessId) {
        self.0.retain(|record| record.source != source || record.input == input);
        let Some(record) = self.0.iter_mut().find(|record| record.source == source) else {
            self.0.push(WorkRecord { source, input, process: Some(process), crash_count: 0 });
            return;
        };

        if record.process.is_some_and(|previous| previous != process) {
            record.crash_count += 1;
        }
        record.process = (record.crash_count < CRASHES_MAX).then_some(process);
    }

    fn find(&self, source: &WorkSource) -> Option<&WorkRecord> {
        self.0.iter().find(|record| record.source == *source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the process may run the input.
    fn start(work: &mut StartedWork, input: &str, process: u64) -> bool {
        let source = WorkSource::PolledRepo;
        work.apply(WorkUpdate::Start { source, input: input.to_owned(), process: ProcessId(process) });
        !work.is_suspended(&WorkSource::PolledRepo)
    }

    #[test]
    fn work_is_suspended_after_two_crashes_until_its_input_changes() {
        let mut work = StartedWork::default();
        assert!(start(&mut work, "a", 1) && start(&mut work, "a", 2));
        assert!(!start(&mut work, "a", 3) && !start(&mut work, "a", 4));

        assert!(start(&mut work, "b", 4));
        work.apply(WorkUpdate::Finish { source: WorkSource::PolledRepo });
        assert!(work.is_empty());
    }

    #[test]
    fn orderly_restarts_and_retries_by_one_process_neither_count_nor_reset_the_count() {
        let mut work = StartedWork::default();
        assert!(start(&mut work, "a", 1));
        for process in 2..10 {
            assert!(start(&mut work, "a", process) && start(&mut work, "a", process));
            work.apply(WorkUpdate::Release { process: ProcessId(process) });
        }

        assert!(start(&mut work, "a", 10));
        work.apply(WorkUpdate::Release { process: ProcessId(11) });
        assert!(!start(&mut work, "a", 12), "processes 1 and 10 have crashed");
    }
}
