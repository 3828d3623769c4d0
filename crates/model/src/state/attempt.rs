//! One-off work: release commands, jobs, and commands that users run. An *attempt* is one container that runs to
//! completion, and its exit status is the result.
//!
//! An attempt starts at most once. It has a number that is unique within its service, and one placement, whose replica
//! number names its container. A retry is a new attempt, which starts only after the previous one is known to have
//! finished: an unreachable node may still be running it.
//!
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::id::{Label, ReplicaId, Revision};
use crate::input::InputMode;
use crate::time::Timestamp;

/// The number of finished attempts that are kept for each service.
pub const ATTEMPTS_KEPT: usize = 20;

/// The attempts of one service.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Attempts {
    /// The last allocated attempt number.
    #[serde(rename = "made")]
    pub last_number: u64,
    /// The template of a job's last successful run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed: Option<Revision>,
    /// Oldest first.
    pub all: VecDeque<Attempt>,
}

/// One container that runs to completion.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    pub number: u64,
    pub purpose: AttemptPurpose,
    /// The template that provides the image and the settings.
    pub revision: Revision,
    /// Starts at 1 and increases with each retry of the same run.
    pub tries: u32,
    /// When the attempt was requested.
    #[serde(rename = "asked")]
    pub requested_at: Timestamp,
    /// The offset of the wall clock from its times, if that clock was set after it had ended. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_clock_offset_ms: Option<i64>,
    /// A client receives its output directly, so its node waits for that client before it starts the container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attached: bool,
    /// How it receives the input of that client, if at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<InputMode>,
    /// The named volumes that a one-off command can only read, because a replica writes to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "omitted_volumes")]
    pub read_only_volumes: Vec<Label>,
    /// No replica was running when the one-off command was requested. From cluster version 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_write_image_volumes: bool,
    /// Absent until a node has capacity for the attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    /// Why the attempt was cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled: Option<CancelReason>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<AttemptEnd>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum AttemptPurpose {
    /// The release command of a deploy.
    Release,
    /// A run of a job. `due` is set if its schedule triggered it.
    Job {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        due: Option<Timestamp>,
    },
    /// `orca run`.
    Command { command: Vec<String> },
}

/// Why an attempt was stopped before it finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Cancelled"))]
pub enum CancelReason {
    TimedOut {
        after_secs: u64,
    },
    #[serde(rename = "because")]
    Aborted {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptEnd {
    pub at: Timestamp,
    pub result: AttemptResult,
}

/// The result of an attempt. In every case its container is no longer running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum AttemptResult {
    Exited {
        code: i64,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        out_of_memory: bool,
        /// The last output lines of a failed attempt, oldest first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        last_lines: Vec<String>,
    },
    Cancelled(CancelReason),
    /// Its command was never started.
    #[serde(rename = "not_begun")]
    NotStarted {
        reason: String,
    },
    /// The attempt may have run, but its result is unknown.
    Unknown {
        reason: String,
    },
}

impl Attempts {
    pub fn is_empty(&self) -> bool {
        *self == Attempts::default()
    }

    /// The attempts that are not known to have finished.
    pub fn active(&self) -> impl Iterator<Item = &Attempt> {
        self.all.iter().filter(|attempt| attempt.ended.is_none())
    }

    pub fn get(&self, number: u64) -> Option<&Attempt> {
        self.all.iter().find(|attempt| attempt.number == number)
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut Attempt> {
        self.all.iter_mut().find(|attempt| attempt.number == number)
    }

    /// The attempt that owns this replica.
    pub fn of(&self, replica: ReplicaId) -> Option<&Attempt> {
        self.all.iter().find(|attempt| attempt.replica == Some(replica))
    }

    /// The newest run of a job.
    pub fn last_run(&self) -> Option<&Attempt> {
        self.all.iter().rev().find(|attempt| attempt.is_run())
    }

    /// The newest attempt at the release command of this template.
    pub fn latest_release_attempt(&self, template: Revision) -> Option<&Attempt> {
        self.all.iter().rev().find(|attempt| attempt.purpose == AttemptPurpose::Release && attempt.revision == template)
    }

    /// Adds an unplaced attempt.
    pub fn add(
        &mut self,
        purpose: AttemptPurpose,
        revision: Revision,
        tries: u32,
        requested_at: Timestamp,
    ) -> &mut Attempt {
        self.last_number += 1;
        self.all.push_back(Attempt {
            number: self.last_number,
            purpose,
            revision,
            tries,
            requested_at,
            wall_clock_offset_ms: None,
            attached: false,
            input: None,
            read_only_volumes: Vec::new(),
            may_write_image_volumes: false,
            replica: None,
            cancelled: None,
            ended: None,
        });
        self.prune_finished();
        self.all.back_mut().expect("only attempts that have ended are forgotten")
    }

    fn prune_finished(&mut self) {
        while self.all.iter().filter(|attempt| attempt.ended.is_some()).count() > ATTEMPTS_KEPT {
            let oldest = self.all.iter().position(|attempt| attempt.ended.is_some());
            self.all.remove(oldest.expect("some have ended"));
        }
    }
}

impl Attempt {
    /// Whether the attempt is a run of a job.
    pub fn is_run(&self) -> bool {
        matches!(self.purpose, AttemptPurpose::Job { .. })
    }

    pub fn has_succeeded(&self) -> bool {
        matches!(&self.ended, Some(AttemptEnd { result: AttemptResult::Exited { code: 0, .. }, .. }))
    }

    pub fn has_failed(&self) -> bool {
        self.ended.is_some() && !self.has_succeeded()
    }
}

impl AttemptResult {
    /// The exit code for a command that waited for the attempt.
    pub fn exit_code(&self) -> Option<i64> {
        match self {
            AttemptResult::Exited { code, .. } => Some(*code),
            AttemptResult::Cancelled(_) | AttemptResult::NotStarted { .. } | AttemptResult::Unknown { .. } => None,
        }
    }
}

impl std::fmt::Display for CancelReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CancelReason::TimedOut { after_secs } => write!(f, "it was stopped after {after_secs} s (`timeout_secs`)"),
            CancelReason::Aborted { reason } => write!(f, "it was stopped: {reason}"),
        }
    }
}

/// The text follows the attempt's name: `… failed with exit code 1`.
impl std::fmt::Display for AttemptResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            AttemptResult::Exited { code: 0, .. } => f.write_str("succeeded"),
            AttemptResult::Exited { out_of_memory: true, .. } => f.write_str("failed: it ran out of memory"),
            AttemptResult::Exited { code, .. } => write!(f, "failed with exit code {code}"),
            AttemptResult::Cancelled(cancelled) => write!(f, "did not finish: {cancelled}"),
            AttemptResult::NotStarted { reason } => write!(f, "could not be started: {reason}"),
            AttemptResult::Unknown { reason } => write!(f, "ended with an unknown result: {reason}"),
        }
    }
}

impl Attempt {
    pub fn is_command(&self) -> bool {
        matches!(self.purpose, AttemptPurpose::Command { .. })
    }

    /// Names the attempt in a message.
    pub fn describe(&self) -> String {
        let Attempt { number, revision, tries, .. } = self;
        match &self.purpose {
            AttemptPurpose::Release => format!("the release command of {revision} (attempt {number})"),
            AttemptPurpose::Command { command } => {
                format!("`{}` (attempt {number})", command.first().map(String::as_str).unwrap_or_default())
            }
            AttemptPurpose::Job { .. } if *tries > 1 => format!("attempt {number} (try {tries} of this run)"),
            AttemptPurpose::Job { .. } => format!("attempt {number}"),
        }
    }
}
