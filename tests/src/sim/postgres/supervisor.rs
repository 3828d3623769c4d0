//! A model of the agent's start script and of its procedures for one server: promotion, the barrier, demotion and the
//! checks that it reports. A supervisor is lost when Orca restarts, while its server keeps running.

use orca_model::postgres::standby::StandbyName;
use orca_model::postgres::standby::report::{
    Link, Lsn, PostgresReport, Problem, STALLED_AFTER, ServerState, UNRESPONSIVE_AFTER,
};
use orca_model::postgres::standby::role::{DesiredPostgres, DesiredRole};
use orca_model::time::Timestamp;

use super::replication::Upstream;
use super::rule::Rule;
use super::{DataDirectory, Database, Phase, Process, ServerId, Settings};

/// The system identifier of the simulated database.
pub const SYSTEM_ID: u64 = 7;
/// The lag in records below which a standby has caught up.
const CAUGHT_UP_RECORDS: usize = 10;

#[derive(Debug)]
pub struct Supervisor {
    server: ServerId,
    removed_rule: Option<Rule>,
    /// The epoch and the process to which `barrier` and `streamed_at` apply.
    scope: (u64, u32),
    barrier: Barrier,
    streamed_at: Timestamp,
    responded_at: Timestamp,
    /// Absent until the first check.
    pub report: Option<PostgresReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Barrier {
    AwaitsSync,
    Checkpointing,
    /// The standby must confirm this many records.
    AwaitsFlush(usize),
    Passed,
}

impl Supervisor {
    pub fn new(server: ServerId, removed_rule: Option<Rule>, now: Timestamp) -> Supervisor {
        Supervisor {
            server,
            removed_rule,
            scope: (0, 0),
            barrier: Barrier::AwaitsSync,
            streamed_at: now,
            responded_at: now,
            report: None,
        }
    }

    /// Checks the server, and takes the next step towards its role. `is_paused` is whether a backup has frozen it.
    pub fn check(&mut self, database: &mut Database, desired: &DesiredPostgres, is_paused: bool) {
        let now = database.now;
        let server = &database.servers[self.server];
        let is_hanging = server.process.is_some() && database.hosts[server.host].is_frozen;
        if is_paused || matches!(desired.role, DesiredRole::Demoting { .. }) {
            self.responded_at = now;
            self.streamed_at = now;
        }

        if !is_hanging {
            let state = self.converge(database, desired);
            if state != ServerState::Down {
                self.responded_at = now;
            }
            let problem = find_problem(database, self.server, &desired.role);
            let system_id = Some(SYSTEM_ID);
            self.report =
                Some(PostgresReport { epoch: desired.epoch, state, problem, system_id, ..PostgresReport::default() });
        }

        if now.since(self.responded_at) >= UNRESPONSIVE_AFTER {
            let report = self.report.get_or_insert_default();
            report.epoch = desired.epoch;
            report.state = ServerState::Down;
            report.is_unresponsive = true;
        }
        if let Some(report) = &mut self.report {
            report.is_paused = is_paused;
        }
    }

    fn converge(&mut self, database: &mut Database, desired: &DesiredPostgres) -> ServerState {
        let now = database.now;
        let server = &mut database.servers[self.server];
        let Some(process) = &mut server.process else {
            return match (&desired.role, server.data.as_ref().and_then(|data| data.shutdown_checkpoint)) {
                (DesiredRole::Demoting { .. }, Some(index)) => ServerState::ShutDown { checkpoint: Lsn(index as u64) },
                _ => ServerState::Down,
            };
        };
        let Some(data) = &server.data else { return ServerState::Copying };

        if self.scope != (desired.epoch, process.id) {
            self.scope = (desired.epoch, process.id);
            self.barrier = Barrier::AwaitsSync;
            self.streamed_at = now;
            reload(process, settings(&desired.role, self.removed_rule));
        }

        let is_streaming = matches!(process.upstream, Upstream::Streaming { .. });
        match (&desired.role, process.phase) {
            (DesiredRole::Primary { waits, .. }, Phase::Primary) => {
                let link = self.observe_link(process, data, &desired.role, now);
                if *waits {
                    self.advance_barrier(process, data);
                }
                if link == Link::Stalled && self.removed_rule == Some(Rule::NoLocalTimeout) {
                    process.settings.waits_for = None;
                }

                let has_passed_barrier = self.barrier == Barrier::Passed;
                process.accepts_clients |= has_passed_barrier || !waits;
                ServerState::Primary { accepts_clients: process.accepts_clients, link, has_passed_barrier }
            }
            (DesiredRole::Primary { .. }, Phase::Recovering) => {
                database.promote(self.server);
                ServerState::Standby { is_streaming, replayed: None }
            }
            (DesiredRole::Demoting { .. }, Phase::Primary) => {
                self.advance_demotion(process);
                let link = self.observe_link(process, data, &desired.role, now);
                ServerState::Primary { accepts_clients: process.accepts_clients, link, has_passed_barrier: false }
            }
            (DesiredRole::Standby { reports_position, .. }, Phase::Recovering) => ServerState::Standby {
                is_streaming,
                replayed: reports_position.then_some(Lsn(process.replayed as u64)),
            },
            (DesiredRole::Standby { .. }, Phase::Primary) => {
                database.interrupt(self.server);
                ServerState::Down
            }
            (DesiredRole::Demoting { .. }, Phase::Recovering) | (_, Phase::Copying | Phase::ShuttingDown) => {
                ServerState::Down
            }
        }
    }

    fn observe_link(&mut self, process: &Process, data: &DataDirectory, role: &DesiredRole, now: Timestamp) -> Link {
        let name = match role {
            DesiredRole::Primary { standby, .. } => standby.as_ref(),
            DesiredRole::Demoting { standby } => Some(standby),
            DesiredRole::Standby { .. } => None,
        };
        let has_shared_name = self.removed_rule == Some(Rule::UniqueNames);
        let sender = process.senders.iter().find(|sender| has_shared_name || Some(&sender.name) == name);
        if sender.is_some() {
            self.streamed_at = now;
        }

        let waiting_since = process.pending.front().map_or(self.streamed_at, |(_, at)| self.streamed_at.min(*at));
        match sender {
            _ if process.settings.waits_for.is_some() && now.since(waiting_since) >= STALLED_AFTER => Link::Stalled,
            Some(sender) if data.flushed < sender.flushed + CAUGHT_UP_RECORDS => Link::CaughtUp,
            Some(_) => Link::CatchingUp,
            None => Link::Absent,
        }
    }

    fn advance_barrier(&mut self, process: &mut Process, data: &DataDirectory) {
        let awaited = process.settings.waits_for.as_ref();
        let sender = process.senders.iter().find(|sender| Some(&sender.name) == awaited);
        let Some(flushed) = sender.map(|sender| sender.flushed) else { return };

        self.barrier = match self.barrier {
            Barrier::AwaitsSync if self.removed_rule == Some(Rule::Barrier) => Barrier::AwaitsFlush(data.flushed),
            Barrier::AwaitsSync => {
                process.is_checkpoint_requested = true;
                Barrier::Checkpointing
            }
            Barrier::Checkpointing if !process.is_checkpoint_requested => Barrier::AwaitsFlush(data.flushed),
            Barrier::AwaitsFlush(position) if flushed >= position => Barrier::Passed,
            unchanged @ (Barrier::Checkpointing | Barrier::AwaitsFlush(_) | Barrier::Passed) => unchanged,
        };
    }

    /// The reconciler stops the server when it no longer accepts clients.
    fn advance_demotion(&mut self, process: &mut Process) {
        if self.barrier == Barrier::AwaitsSync {
            self.barrier = Barrier::Checkpointing;
            process.is_checkpoint_requested = true;
        }
        process.accepts_clients &= process.is_checkpoint_requested;
    }
}

/// Runs the start script of a container, which has no role if its service has no standby. It starts nothing on an
/// empty volume unless the role permits a copy or a new database.
pub fn start(database: &mut Database, id: ServerId, desired: Option<&DesiredPostgres>, removed_rule: Option<Rule>) {
    let role = desired.map(|desired| &desired.role);
    let is_standby = matches!(role, Some(DesiredRole::Standby { .. }));
    let may_copy = matches!(role, Some(DesiredRole::Standby { may_copy: true, .. }));

    let data = &mut database.servers[id].data;
    match data {
        Some(data) => data.has_standby_signal |= is_standby,
        None if may_copy => {}
        None if desired.is_none_or(|desired| desired.system_id.is_none()) => *data = Some(DataDirectory::default()),
        None => return,
    }
    database.start(id, role.map(|role| settings(role, removed_rule)).unwrap_or_default());
}

fn settings(role: &DesiredRole, removed_rule: Option<Rule>) -> Settings {
    let (waits_for, name) = match role {
        DesiredRole::Primary { standby, waits } => (standby.as_ref().filter(|_| *waits), None),
        DesiredRole::Demoting { standby } => (Some(standby), None),
        DesiredRole::Standby { name, .. } => (None, Some(name)),
    };

    Settings {
        waits_for: waits_for.map(|name| effective_name(name, removed_rule)),
        name: name.map(|name| effective_name(name, removed_rule)),
    }
}

fn effective_name(name: &StandbyName, removed_rule: Option<Rule>) -> StandbyName {
    if removed_rule == Some(Rule::UniqueNames) { StandbyName("standby".to_owned()) } else { name.clone() }
}

/// A change of `primary_conninfo` restarts the WAL receiver.
fn reload(process: &mut Process, settings: Settings) {
    if process.settings.name != settings.name {
        process.upstream = Upstream::Absent;
    }
    process.settings = settings;
}

fn find_problem(database: &Database, id: ServerId, role: &DesiredRole) -> Option<Problem> {
    let server = &database.servers[id];
    let DesiredRole::Standby { may_copy, .. } = role else { return None };
    if server.data.is_none() && !may_copy {
        return Some(Problem::DataMissing);
    }

    match server.process.as_ref()?.upstream {
        Upstream::Diverged => Some(Problem::Diverged),
        Upstream::WalMissing => Some(Problem::WalMissing),
        Upstream::Absent | Upstream::Streaming { .. } => None,
    }
}
