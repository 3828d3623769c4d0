//! The barrier, the link to the standby, and the checkpoint before a switchover.
//!
//! `pg_stat_replication` can show a synchronous standby while commits do not wait yet, because the checkpointer enables
//! the wait. So the barrier needs a checkpoint, and then the standby's confirmation of all WAL up to that moment.

use std::time::Duration;

use orca_model::postgres::standby::report::{CAUGHT_UP_LAG_MAX, Link, Lsn, Problem, STALLED_AFTER, ServerState};

use super::{Assessment, Job, URGENT, WATCHING};
use crate::postgres::server::ConnectionError;
use crate::postgres::standby::observation::Observation;

/// The number of consecutive failed checkpoints after which a rollout no longer waits for the barrier.
const CHECKPOINT_FAILURES_MAX: u32 = 3;

/// The progress within one epoch and one run of the server.
#[derive(Debug, Default)]
pub struct PrimaryProgress {
    pub barrier: Barrier,
    checkpoint_error: Option<ConnectionError>,
    checkpoint_failures: u32,
    /// For how long the standby has not streamed.
    disconnected_for: Option<Duration>,
    /// The position for which a commit waits, and for how long it has.
    unconfirmed: Option<(Lsn, Duration)>,
    /// The standby's position in the previous observation.
    flushed: Option<Lsn>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Barrier {
    #[default]
    AwaitsStandby,
    Checkpointing,
    Checkpointed,
    AwaitsFlush(Lsn),
    Passed,
}

impl PrimaryProgress {
    /// Ignores a checkpoint that began before the barrier was reset.
    pub fn handle_checkpoint(&mut self, result: Result<(), ConnectionError>) {
        if self.barrier == Barrier::Checkpointing {
            self.barrier = if result.is_ok() { Barrier::Checkpointed } else { Barrier::AwaitsStandby };
            self.checkpoint_failures = if result.is_ok() { 0 } else { self.checkpoint_failures.saturating_add(1) };
            self.checkpoint_error = result.err();
        }
    }

    pub fn has_failing_checkpoints(&self) -> bool {
        self.checkpoint_failures >= CHECKPOINT_FAILURES_MAX
    }

    pub fn assess(
        &mut self,
        waits: bool,
        has_settings: bool,
        was_accepted: bool,
        observed: &Observation,
        elapsed: Duration,
    ) -> Assessment {
        self.barrier = if waits && has_settings { self.next_barrier(observed) } else { Barrier::AwaitsStandby };
        let is_synchronous = observed.sender.is_some_and(|sender| sender.is_synchronous);
        let needs_checkpoint = waits && has_settings && is_synchronous && self.barrier == Barrier::AwaitsStandby;
        let has_passed_barrier = self.barrier == Barrier::Passed;

        let waited = if waits { self.measure_wait(observed, elapsed) } else { Duration::ZERO };
        let lag_bytes = observed.sender.map(|sender| observed.position.0.saturating_sub(sender.flushed.0));
        // A standby whose disk hangs stays connected, and its lag is small at first. Joining would block commits again.
        let is_responsive = waits || self.has_advanced(observed) || lag_bytes == Some(0);
        let link = match observed.sender {
            _ if waited >= STALLED_AFTER => Link::Stalled,
            None => Link::Absent,
            Some(sender) if sender.is_streaming && is_responsive && lag_bytes < Some(CAUGHT_UP_LAG_MAX) => {
                Link::CaughtUp
            }
            Some(_) => Link::CatchingUp,
        };

        // A restarted server shows commits that its clients were never told of, and that the standby may lack.
        let accepts_clients = was_accepted || !waits || has_passed_barrier;
        let is_in_barrier = waits && has_settings && !has_passed_barrier;
        let error = self.checkpoint_error.as_ref().map(|error| format!("a checkpoint has failed: {error}"));
        Assessment {
            state: ServerState::Primary { accepts_clients, link, has_passed_barrier },
            problem: error.map(|reason| Problem::Failed { reason }),
            statement: None,
            job: needs_checkpoint.then_some(Job::Checkpoint),
            delay: (link != Link::Stalled && (is_in_barrier || !waited.is_zero())).then_some(WATCHING),
            lag_bytes,
        }
    }

    /// The checkpoint shortens the shutdown, so the server serves until it has finished or failed. The reconciler stops
    /// a server that accepts no clients.
    pub fn assess_demotion(&self, was_accepted: bool, observed: &Observation) -> Assessment {
        let has_finished = self.barrier == Barrier::Checkpointed || self.checkpoint_error.is_some();
        let accepts_clients = was_accepted && !has_finished;
        let link = if observed.sender.is_some() { Link::CaughtUp } else { Link::Absent };

        Assessment {
            state: ServerState::Primary { accepts_clients, link, has_passed_barrier: false },
            job: (accepts_clients && self.barrier == Barrier::AwaitsStandby).then_some(Job::Checkpoint),
            delay: Some(if accepts_clients { WATCHING } else { URGENT }),
            ..Assessment::default()
        }
    }

    fn next_barrier(&self, observed: &Observation) -> Barrier {
        let barrier = match self.barrier {
            Barrier::Checkpointed => Barrier::AwaitsFlush(observed.position),
            other => other,
        };

        let confirmed = observed.sender.filter(|sender| sender.is_synchronous).map(|sender| sender.flushed);
        match barrier {
            Barrier::AwaitsFlush(position) if confirmed >= Some(position) => Barrier::Passed,
            other => other,
        }
    }

    /// Whether the standby has flushed more WAL since the previous call.
    fn has_advanced(&mut self, observed: &Observation) -> bool {
        let previous = std::mem::replace(&mut self.flushed, observed.sender.map(|sender| sender.flushed));
        previous.is_some() && self.flushed > previous
    }

    /// For how long a commit has waited, or would have waited if there were one.
    fn measure_wait(&mut self, observed: &Observation, elapsed: Duration) -> Duration {
        let is_streaming = observed.sender.is_some_and(|sender| sender.is_streaming);
        let disconnected_for = self.disconnected_for.map_or(Duration::ZERO, |before| before + elapsed);
        self.disconnected_for = (!is_streaming).then_some(disconnected_for);

        let confirmed = observed.sender.map(|sender| sender.flushed).unwrap_or_default();
        let is_waiting = observed.has_waiting_commit || matches!(self.barrier, Barrier::AwaitsFlush(_));
        self.unconfirmed = match self.unconfirmed {
            _ if !is_waiting => None,
            Some((position, waited)) if confirmed < position => Some((position, waited + elapsed)),
            Some(_) | None => Some((observed.position, Duration::ZERO)),
        };

        self.disconnected_for.max(self.unconfirmed.map(|(_, waited)| waited)).unwrap_or_default()
    }
}
