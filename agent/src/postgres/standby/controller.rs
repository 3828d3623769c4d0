//! Derives the next action and the report of one server from its role and its checks. It converges on the role from any
//! state, and performs no I/O.
//!
//! A report has the epoch of the role with which its check began. A check without a result leaves the report as it is.

mod primary;
mod standby;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::postgres::standby::report::{
    Configuration, Link, LocalState, PostgresReport, Problem, STALLED_AFTER, ServerState, UNRESPONSIVE_AFTER,
};
use orca_model::postgres::standby::role::{DesiredPostgres, DesiredRole};
use orca_model::time::Timestamp;

use self::primary::{Barrier, PrimaryProgress};
use self::standby::StandbyProgress;
use super::observation::{Finding, Observation, PrimaryIdentity};
use super::password::is_wrong_password;
use super::role_directory::{primary_conninfo, standby_names};
use crate::postgres::server::ConnectionError;

/// The delay between the checks of a server that has its role.
const IDLE: Duration = Duration::from_secs(1);
/// The delay while the server starts, or a timeout is running.
const WATCHING: Duration = Duration::from_millis(200);
/// The delay while clients wait for the next step.
const URGENT: Duration = Duration::from_millis(20);
/// The delay while the server keeps rejecting the session. Each attempt starts several processes.
const REJECTED: Duration = Duration::from_secs(5);
/// A statement that has had no effect is repeated after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// After this time, it is reported as a problem.
const INEFFECTIVE_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub action: Option<Action>,
    /// The time until the next check.
    pub delay: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Execute(Statement),
    /// Runs beside the checks, and replaces a job that has not finished.
    Start(Job),
}

/// A statement that returns immediately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Statement {
    Reload,
    Promote,
    Restart,
    ResumeReplay,
    CreateLogin {
        verifier: String,
    },
    AddAccessRule,
    PublishMarker(String),
    AdoptMarker(String),
    LeaveDatabase,
    RecordStart,
    /// This and the next variant have the digest of the files, so that a further change is not taken for a repetition.
    PublishConfiguration(String),
    AdoptConfiguration(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    Checkpoint,
    IdentifyPrimary,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobResult {
    Checkpoint(Result<(), ConnectionError>),
    PrimaryIdentity(Option<PrimaryIdentity>),
}

#[derive(Debug, Default)]
pub struct Controller {
    /// Absent until the first check.
    report: Option<PostgresReport>,
    /// The start time of the last server that was allowed to accept clients. It outlives this process.
    accepted_start: Option<String>,
    /// The epoch and the server's start time to which the progress applies.
    scope: Option<(u64, String)>,
    primary: PrimaryProgress,
    standby: StandbyProgress,
    pending: Option<PendingStatement>,
    checked_at: Timestamp,
    /// The last time at which the server responded, or was not expected to.
    responded_at: Timestamp,
    /// For how long the server has rejected the session.
    rejected_for: Duration,
    /// The server's start time, and the first digest of its configuration since then.
    initial_configuration: Option<(String, String)>,
    local_state: Option<LocalState>,
}

#[derive(Debug)]
struct PendingStatement {
    statement: Statement,
    needed_since: Timestamp,
    executed_at: Timestamp,
}

/// The consequences of an observation.
#[derive(Debug, Default)]
struct Assessment {
    state: ServerState,
    problem: Option<Problem>,
    statement: Option<Statement>,
    job: Option<Job>,
    /// Absent if no change is expected soon.
    delay: Option<Duration>,
    lag_bytes: Option<u64>,
}

impl Controller {
    pub fn new(accepted_start: Option<String>, now: Timestamp) -> Controller {
        Controller { accepted_start, checked_at: now, responded_at: now, ..Controller::default() }
    }

    pub fn report(&self) -> Option<&PostgresReport> {
        self.report.as_ref()
    }

    pub fn accepted_start(&self) -> Option<&str> {
        self.accepted_start.as_deref()
    }

    /// Advances the timeout of a server whose check may never return. `is_paused` is whether a backup has paused it.
    pub fn handle_tick(&mut self, desired: &DesiredPostgres, is_paused: bool, now: Timestamp) {
        if is_paused || matches!(desired.role, DesiredRole::Demoting { .. }) {
            self.responded_at = now;
        }

        let is_unresponsive = now.since(self.responded_at) >= UNRESPONSIVE_AFTER;
        if is_unresponsive {
            let report = self.report.get_or_insert_default();
            report.epoch = desired.epoch;
            // Docker may be what hangs, so the readiness probe decides whether a primary keeps its clients.
            report.state = match report.accepts_clients() {
                true => ServerState::Primary { accepts_clients: true, link: Link::Absent, has_passed_barrier: false },
                false => ServerState::Down,
            };
        }
        if let Some(report) = &mut self.report {
            report.is_unresponsive = is_unresponsive;
            report.is_paused = is_paused;
        }
    }

    /// The caller passes a result only between two checks, so that the next one began after the job.
    pub fn handle_job(&mut self, result: JobResult) {
        match result {
            JobResult::Checkpoint(result) => self.primary.handle_checkpoint(result),
            JobResult::PrimaryIdentity(identity) => self.standby.handle_identity(identity),
        }
    }

    /// Records the state that a primary has outside its WAL.
    pub fn handle_local_state(&mut self, state: LocalState) {
        self.local_state = Some(state);
        if let Some(report) = &mut self.report {
            report.local_state.clone_from(&self.local_state);
        }
    }

    /// `desired` is the role that was stored when the check began, and `verifier` is the desired replication password.
    pub fn handle_finding(
        &mut self,
        desired: &DesiredPostgres,
        verifier: Option<&str>,
        finding: Finding,
        now: Timestamp,
    ) -> Decision {
        // A check that a pause has delayed must not count toward a timeout.
        let elapsed = now.since(std::mem::replace(&mut self.checked_at, now)).min(IDLE);
        let is_demoting = matches!(desired.role, DesiredRole::Demoting { .. });

        let delay = match finding {
            Finding::Observed(observed) => return self.handle_observation(desired, verifier, &observed, elapsed, now),
            Finding::Down { shutdown_checkpoint: Some(checkpoint) } if is_demoting => {
                self.set_state(desired, ServerState::ShutDown { checkpoint });
                IDLE
            }
            Finding::Down { .. } => {
                self.set_state(desired, ServerState::Down);
                self.restart_delay(is_demoting, now)
            }
            Finding::Copying { copied_bytes } => {
                self.responded_at = now;
                self.set_state(desired, ServerState::Copying).copied_bytes = Some(copied_bytes);
                IDLE
            }
            Finding::Unknown => {
                self.responded_at = now;
                IDLE
            }
            Finding::Interrupted => self.restart_delay(is_demoting, now),
            Finding::Rejected { reason, is_in_recovery } => {
                self.responded_at = now;
                self.rejected_for += elapsed;
                let state = if is_in_recovery { ServerState::Down } else { self.state_without_session(desired) };
                let reason = describe_rejection(&reason);
                let is_persistent = self.rejected_for > STALLED_AFTER;
                let report = self.set_state(desired, state);
                report.problem = Some(Problem::Failed { reason });
                report.cannot_attach_standby = is_persistent && !is_in_recovery;
                if is_persistent { REJECTED } else { IDLE }
            }
        };
        Decision { action: None, delay }
    }

    fn restart_delay(&self, is_demoting: bool, now: Timestamp) -> Duration {
        match (is_demoting, now.since(self.responded_at) < UNRESPONSIVE_AFTER) {
            (true, _) => URGENT,
            (false, true) => WATCHING,
            (false, false) => IDLE,
        }
    }

    /// Waiting commits may have used up the connections. The database then continues without its standby.
    fn state_without_session(&self, desired: &DesiredPostgres) -> ServerState {
        let has_accepted = self.report.as_ref().is_none_or(PostgresReport::accepts_clients);
        match desired.role {
            DesiredRole::Primary { waits, .. } => ServerState::Primary {
                accepts_clients: has_accepted || !waits,
                link: if waits && self.rejected_for >= STALLED_AFTER { Link::Stalled } else { Link::Absent },
                has_passed_barrier: false,
            },
            DesiredRole::Demoting { .. } | DesiredRole::Standby { .. } => ServerState::Down,
        }
    }

    fn set_state(&mut self, desired: &DesiredPostgres, state: ServerState) -> &mut PostgresReport {
        let before = self.report.take().unwrap_or_default();
        self.report.insert(PostgresReport {
            epoch: desired.epoch,
            state,
            system_id: before.system_id,
            is_unresponsive: before.is_unresponsive && state == ServerState::Down,
            local_state: self.local_state.clone().filter(|_| matches!(state, ServerState::Primary { .. })),
            ..PostgresReport::default()
        })
    }

    fn handle_observation(
        &mut self,
        desired: &DesiredPostgres,
        verifier: Option<&str>,
        observed: &Observation,
        elapsed: Duration,
        now: Timestamp,
    ) -> Decision {
        self.responded_at = now;
        self.rejected_for = Duration::ZERO;
        let scope = Some((desired.epoch, observed.started_at.clone()));
        if self.scope != scope {
            self.scope = scope;
            self.primary = PrimaryProgress::default();
            self.standby = StandbyProgress::default();
            self.pending = None;
        }

        let is_loaded = observed.loaded_epoch == Some(desired.epoch.to_string());
        let conflict = find_conflict(desired, observed, is_loaded);
        let mut assessment = self.assess(desired, observed, is_loaded && conflict.is_none(), elapsed);

        let login_statement = login_statement(desired, verifier, observed);
        // The leader creates a standby as soon as it has the identifier.
        let has_standby = matches!(desired.role, DesiredRole::Primary { standby: Some(_), .. });
        let admits_standby = has_standby || (verifier.is_some() && login_statement.is_none() && conflict.is_none());
        let needed_in_order = [
            assessment.statement.take(),
            observed.blocks_database.then_some(Statement::LeaveDatabase),
            (!is_loaded).then_some(Statement::Reload),
            login_statement,
            marker_statement(observed),
            (!observed.is_start_recorded).then_some(Statement::RecordStart),
            configuration_statement(observed),
        ];
        let statement = self.due_statement(needed_in_order.into_iter().flatten().next(), now);
        let job = assessment.job.filter(|_| statement.is_none());
        match job {
            Some(Job::Checkpoint) => self.primary.barrier = Barrier::Checkpointing,
            Some(Job::IdentifyPrimary) => self.standby.begin_identification(),
            None => {}
        }

        let ineffective = self.pending.as_ref().and_then(|pending| pending.problem(now));
        let configuration = self.configuration(observed);
        let cannot_attach_standby = self.primary.has_failing_checkpoints();
        let report = self.set_state(desired, assessment.state);
        report.is_unresponsive = false;
        report.system_id = admits_standby.then_some(observed.system_id.cast_unsigned());
        report.problem = conflict.or(assessment.problem).or(ineffective).or_else(|| displayed_problem(observed));
        report.configuration = configuration;
        report.cannot_attach_standby = cannot_attach_standby;
        report.lag_bytes = assessment.lag_bytes;

        let awaits_effect = self.pending.as_ref().is_some_and(|pending| now.since(pending.needed_since) < REPEAT_AFTER);
        Decision {
            action: statement.map(Action::Execute).or(job.map(Action::Start)),
            delay: if awaits_effect { URGENT } else { assessment.delay.unwrap_or(IDLE) },
        }
    }

    /// `has_settings` is whether the settings of the role are in force.
    fn assess(
        &mut self,
        desired: &DesiredPostgres,
        observed: &Observation,
        has_settings: bool,
        elapsed: Duration,
    ) -> Assessment {
        let was_accepted = self.accepted_start.as_ref() == Some(&observed.started_at);
        match (&desired.role, observed.is_in_recovery) {
            (DesiredRole::Primary { .. }, true) => Assessment {
                state: ServerState::Standby { is_streaming: observed.is_receiving, replayed: None },
                statement: Some(self.standby.promotion_statement(configuration_statement(observed))),
                delay: Some(URGENT),
                ..Assessment::default()
            },
            (DesiredRole::Primary { waits, .. }, false) => {
                let assessment = self.primary.assess(*waits, has_settings, was_accepted, observed, elapsed);
                if matches!(assessment.state, ServerState::Primary { accepts_clients: true, .. }) {
                    self.accepted_start = Some(observed.started_at.clone());
                }
                assessment
            }
            (DesiredRole::Demoting { .. }, false) => self.primary.assess_demotion(was_accepted, observed),
            (DesiredRole::Demoting { .. }, true) => Assessment::default(),
            (DesiredRole::Standby { reports_position, .. }, true) => {
                self.standby.assess(*reports_position, has_settings, observed, elapsed)
            }
            // The start script turns it into a standby.
            (DesiredRole::Standby { .. }, false) => {
                Assessment { statement: Some(Statement::Restart), ..Assessment::default() }
            }
        }
    }

    fn configuration(&mut self, observed: &Observation) -> Option<Configuration> {
        let digest = observed.configuration.clone()?;
        self.initial_configuration.take_if(|(started_at, _)| *started_at != observed.started_at);
        let (_, initial) =
            self.initial_configuration.get_or_insert_with(|| (observed.started_at.clone(), digest.clone()));

        Some(Configuration { has_changed_since_start: *initial != digest, digest, was_reverted: observed.was_reverted })
    }

    /// Records the statement that the server needs, and returns it unless its last execution may still take effect.
    fn due_statement(&mut self, needed: Option<Statement>, now: Timestamp) -> Option<Statement> {
        let previous = self.pending.take();
        let statement = needed?;
        let previous = previous.filter(|previous| previous.statement == statement);

        let needed_since = previous.as_ref().map_or(now, |previous| previous.needed_since);
        let recent = previous.map(|previous| previous.executed_at).filter(|at| now.since(*at) < REPEAT_AFTER);
        let executed_at = recent.unwrap_or(now);
        self.pending = Some(PendingStatement { statement: statement.clone(), needed_since, executed_at });
        recent.is_none().then_some(statement)
    }
}

impl PendingStatement {
    fn problem(&self, now: Timestamp) -> Option<Problem> {
        let reason = match self.statement {
            _ if now.since(self.needed_since) < INEFFECTIVE_AFTER => return None,
            Statement::Reload => "the server does not reload its settings; correct the error in its log",
            Statement::CreateLogin { .. } => "the role `orca_replication` cannot be created; see the server's log",
            Statement::AddAccessRule => {
                "pg_hba.conf cannot be changed; add the line `host replication orca_replication all scram-sha-256`"
            }
            Statement::RecordStart => "its data directory cannot be written; check the free space of its disk",
            Statement::PublishConfiguration(_) => {
                "its configuration files cannot be sent to the standby; they may have at most 500 kB together"
            }
            Statement::AdoptConfiguration(_) => {
                "it cannot adopt the primary's configuration files; they must be writable, and the image needs `base64`"
            }
            Statement::Promote
            | Statement::LeaveDatabase
            | Statement::Restart
            | Statement::ResumeReplay
            | Statement::PublishMarker(_)
            | Statement::AdoptMarker(_) => return None,
        };
        Some(Problem::Failed { reason: reason.to_owned() })
    }
}

fn describe_rejection(error: &str) -> String {
    let advice = if is_wrong_password(error) {
        "; the database is unprotected until POSTGRES_PASSWORD and the role's password are equal, so change the other \
         one with `ALTER ROLE` or `orca secrets set --restart`"
    } else {
        ""
    };
    format!("Orca cannot connect to the server as a superuser: {error}{advice}")
}

/// A condition under which the pair cannot protect commits.
fn find_conflict(desired: &DesiredPostgres, observed: &Observation, is_loaded: bool) -> Option<Problem> {
    if desired.system_id.is_some_and(|id| id != observed.system_id.cast_unsigned()) {
        return Some(Problem::OtherDatabase);
    }

    let is_synchronous = matches!(observed.synchronous_commit.as_str(), "on" | "remote_apply");
    let has_other_names = is_loaded && observed.standby_names != standby_names(&desired.role);
    let settings = [
        ("synchronous_standby_names", &observed.standby_names, has_other_names),
        ("synchronous_commit", &observed.synchronous_commit, !is_synchronous),
        ("fsync", &observed.fsync, observed.fsync != "on"),
    ];
    if let Some((name, value, _)) = settings.into_iter().find(|(_, _, is_unsafe)| *is_unsafe) {
        return Some(Problem::Setting { name: name.to_owned(), value: value.chars().take(80).collect() });
    }

    let reason = if observed.max_wal_senders < 2 {
        "a standby needs `max_wal_senders` of at least 2"
    } else if observed.has_tablespaces {
        "a standby cannot copy tablespaces; move their tables to the default one, and drop them"
    } else if is_loaded && observed.primary_conninfo != primary_conninfo(&desired.role) {
        "`primary_conninfo` overrides Orca's value; run `ALTER SYSTEM RESET primary_conninfo`, and reload the settings"
    } else {
        return None;
    };
    Some(Problem::Unsuitable { reason: reason.to_owned() })
}

/// A problem despite which the standby has the commits that wait for it.
fn displayed_problem(observed: &Observation) -> Option<Problem> {
    if observed.configuration.is_none() && observed.verifier.is_some() {
        let reason = "its configuration files cannot be read, so the two copies may have different settings";
        return Some(Problem::Failed { reason: reason.to_owned() });
    }

    let scope = observed.asynchronous_scope.as_ref().filter(|_| !observed.is_in_recovery)?;
    let reason = format!("`synchronous_commit` is lowered for {scope}, so a failover can lose its commits");
    Some(Problem::Failed { reason })
}

fn login_statement(desired: &DesiredPostgres, verifier: Option<&str>, observed: &Observation) -> Option<Statement> {
    let is_primary = matches!(desired.role, DesiredRole::Primary { .. }) && !observed.is_in_recovery;
    let verifier = verifier.filter(|_| is_primary)?;
    if observed.verifier.as_deref() != Some(verifier) {
        return Some(Statement::CreateLogin { verifier: verifier.to_owned() });
    }

    (!observed.has_access_rule).then_some(Statement::AddAccessRule)
}

fn configuration_statement(observed: &Observation) -> Option<Statement> {
    let own = observed.configuration.clone()?;
    if observed.configuration == observed.published_configuration {
        None
    } else if observed.is_in_recovery {
        observed.published_configuration.clone().map(Statement::AdoptConfiguration)
    } else {
        Some(Statement::PublishConfiguration(own))
    }
}

/// A restored database has the published marker of its source, which its standby must not adopt.
fn marker_statement(observed: &Observation) -> Option<Statement> {
    if observed.marker == observed.published_marker || observed.verifier.is_none() {
        None
    } else if observed.is_in_recovery {
        observed.published_marker.clone().map(Statement::AdoptMarker)
    } else {
        Some(Statement::PublishMarker(observed.marker.clone().unwrap_or_default()))
    }
}
