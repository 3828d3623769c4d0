//! Detects a standby that cannot follow its primary. Such a server still accepts connections, and only logs the cause.
//!
//! It needs a new copy if it neither streams nor replays, although it reaches the primary several times in a row.

use std::time::Duration;

use orca_model::postgres::standby::report::{Lsn, Problem, ServerState};

use super::{Assessment, Job, Statement, URGENT};
use crate::postgres::standby::observation::{Observation, PrimaryIdentity};

const IDENTIFICATION_INTERVAL: Duration = Duration::from_secs(4);
/// The server tries to connect several times within each interval.
const IDENTIFICATIONS_MIN: u32 = 3;
/// A replay also pauses if the primary has raised a limit such as `max_connections`. The server then exits when it is
/// resumed, and the start script raises the limit.
const RESUME_AFTER: Duration = Duration::from_secs(10);

/// The progress within one epoch and one run of the server.
#[derive(Debug, Default)]
pub struct StandbyProgress {
    replayed: Lsn,
    paused_for: Duration,
    /// The time without progress since the last identification began.
    idle_for: Duration,
    is_identifying: bool,
    /// The last response of the primary, and the number of consecutive responses.
    identified: Option<(PrimaryIdentity, u32)>,
    has_begun_promotion: bool,
}

impl StandbyProgress {
    pub fn begin_identification(&mut self) {
        self.is_identifying = true;
        self.idle_for = Duration::ZERO;
    }

    pub fn handle_identity(&mut self, identity: Option<PrimaryIdentity>) {
        if std::mem::take(&mut self.is_identifying) {
            let count = self.identified.map_or(0, |(_, count)| count);
            self.identified = identity.map(|identity| (identity, count.saturating_add(1)));
        }
    }

    /// The promoted server publishes its own configuration, so it first adopts the last one of the former primary. It
    /// tries only once, because clients are waiting.
    pub fn promotion_statement(&mut self, adoption: Option<Statement>) -> Statement {
        let is_first = !std::mem::replace(&mut self.has_begun_promotion, true);
        adoption.filter(|_| is_first).unwrap_or(Statement::Promote)
    }

    pub fn assess(
        &mut self,
        reports_position: bool,
        has_settings: bool,
        observed: &Observation,
        elapsed: Duration,
    ) -> Assessment {
        let paused_for = if observed.is_replay_paused { self.paused_for + elapsed } else { Duration::ZERO };
        let has_progressed = observed.is_receiving || observed.position != self.replayed;
        if has_progressed || observed.is_replay_paused || !has_settings {
            *self = StandbyProgress { replayed: observed.position, ..StandbyProgress::default() };
        } else {
            self.idle_for += elapsed;
        }
        self.paused_for = paused_for;

        let needs_identification = !self.is_identifying && self.idle_for >= IDENTIFICATION_INTERVAL;
        Assessment {
            state: ServerState::Standby {
                is_streaming: observed.is_receiving,
                replayed: reports_position.then_some(observed.position),
            },
            problem: observed.is_replay_paused.then_some(Problem::ReplayPaused).or_else(|| self.problem(observed)),
            statement: (paused_for >= RESUME_AFTER).then_some(Statement::ResumeReplay),
            job: needs_identification.then_some(Job::IdentifyPrimary),
            delay: reports_position.then_some(URGENT),
            lag_bytes: None,
        }
    }

    fn problem(&self, observed: &Observation) -> Option<Problem> {
        let (primary, _) = self.identified.filter(|(_, count)| *count >= IDENTIFICATIONS_MIN)?;
        Some(if primary.system_id != observed.system_id.cast_unsigned() {
            Problem::OtherDatabase
        } else if primary.position < observed.position {
            Problem::Diverged
        } else {
            Problem::WalMissing
        })
    }
}
