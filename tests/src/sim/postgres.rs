//! A model of PostgreSQL servers with synchronous replication, and of the clients that write to them. Each procedure
//! advances by one step in a [tick](TICK), so a fault can occur between any two steps.
//!
//! It has the properties on which the [rules](rule) of a standby depend:
//!
//! - Commits start and stop waiting for a standby only when the checkpointer has loaded the setting, whereas
//!   `pg_stat_replication` shows `sync` immediately.
//! - Any standby with the configured name releases commits.
//! - A power loss discards the WAL that is not flushed.
//! - A standby follows only a primary whose WAL continues its own, and has not been recycled.
//!
//! Clients write to every server that is out of recovery, whatever the routing tables contain. They never cancel a
//! waiting commit or lower `synchronous_commit`, which are documented limits.

mod replication;
pub mod rule;
pub mod supervisor;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::postgres::standby::StandbyName;
use orca_model::time::Timestamp;
use orca_model::volume::Location;

use self::replication::{Sender, Upstream};
use super::random::Random;

pub const TICK: Duration = Duration::from_millis(200);
/// The number of machines. They have the first node IDs.
pub const HOST_COUNT: usize = 3;
/// The number of clients, each of which waits for one commit.
const CLIENT_COUNT: usize = 4;

/// An index into [`Database::servers`].
pub type ServerId = usize;

/// All copies of one database.
#[derive(Debug)]
pub struct Database {
    pub now: Timestamp,
    pub servers: Vec<Server>,
    pub hosts: [Host; HOST_COUNT],
    /// The last acknowledged commit of each branch of the WAL. A copy that has it also has the earlier ones.
    pub acknowledged: Vec<Commit>,
    pub acknowledged_count: u64,
    /// The last ID of a WAL record or a process.
    last_id: u32,
    random: Random,
}

/// The conditions of a machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Host {
    /// Its servers are not scheduled, and their connections stay open.
    pub is_frozen: bool,
    pub is_checkpointer_stalled: bool,
    pub is_disk_full: bool,
    /// The hosts that its packets do not reach.
    pub is_cut_from: [bool; HOST_COUNT],
    /// The server to which it resolves the primary's name.
    pub primary: Option<ServerId>,
}

/// A copy of the volume, and the server that runs on it.
#[derive(Debug)]
pub struct Server {
    pub host: usize,
    pub location: Location,
    pub data: Option<DataDirectory>,
    pub process: Option<Process>,
}

#[derive(Debug, Default)]
pub struct DataDirectory {
    /// The IDs of the WAL records. No two records have the same ID, so equal records follow the same history.
    wal: Vec<u32>,
    /// The number of records that survive a power loss.
    flushed: usize,
    has_standby_signal: bool,
    /// The index of the last record, if that is a shutdown checkpoint of this copy.
    shutdown_checkpoint: Option<usize>,
}

#[derive(Debug)]
pub struct Process {
    id: u32,
    pub phase: Phase,
    settings: Settings,
    /// The checkpointer's copy of whether `synchronous_standby_names` is set.
    pub commits_wait: bool,
    is_checkpoint_requested: bool,
    /// The agent has let clients connect.
    accepts_clients: bool,
    /// The unacknowledged commits and their start times, oldest first.
    pending: VecDeque<(Commit, Timestamp)>,
    /// The number of records that a synchronous standby has confirmed.
    confirmed: usize,
    senders: Vec<Sender>,
    upstream: Upstream,
    /// The number of records that a standby has replayed.
    replayed: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// `pg_basebackup` runs.
    Copying,
    Recovering,
    Primary,
    /// A primary has received SIGINT. It exits when its standbys have the shutdown checkpoint.
    ShuttingDown,
}

/// The settings that depend on the role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Settings {
    /// `synchronous_standby_names`.
    waits_for: Option<StandbyName>,
    /// The `application_name` in `primary_conninfo`.
    name: Option<StandbyName>,
}

/// A commit record in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit {
    index: usize,
    id: u32,
}

impl Database {
    pub fn new(seed: u64, now: Timestamp) -> Database {
        Database {
            now,
            servers: Vec::new(),
            hosts: Default::default(),
            acknowledged: Vec::new(),
            acknowledged_count: 0,
            last_id: 0,
            random: Random(!seed),
        }
    }

    /// The server of a copy. A copy that is not known yet is empty.
    pub fn server_at(&mut self, node: NodeId, location: &Location) -> ServerId {
        let host = host_of(node);
        let known = self.servers.iter().position(|server| server.host == host && server.location == *location);
        known.unwrap_or_else(|| {
            self.servers.push(Server { host, location: location.clone(), data: None, process: None });
            self.servers.len() - 1
        })
    }

    /// Advances every running server by one step.
    pub fn tick(&mut self, now: Timestamp) {
        self.now = now;
        for id in 0..self.servers.len() {
            let server = &self.servers[id];
            let Some(process) = &server.process else { continue };
            let host = &self.hosts[server.host];

            match process.phase {
                _ if host.is_frozen => {}
                // A server panics if it cannot write WAL.
                _ if host.is_disk_full => self.kill(id),
                Phase::Copying => self.advance_copy(id),
                Phase::Recovering => self.advance_standby(id),
                Phase::Primary => self.advance_primary(id),
                Phase::ShuttingDown => self.advance_shutdown(id),
            }
        }
    }

    /// Sends SIGINT. Waiting commits end with an error.
    pub fn interrupt(&mut self, id: ServerId) {
        let Some(process) = &mut self.servers[id].process else { return };
        match process.phase {
            Phase::Primary | Phase::ShuttingDown => {
                process.phase = Phase::ShuttingDown;
                process.pending.clear();
            }
            Phase::Copying | Phase::Recovering => self.kill(id),
        }
    }

    /// Ends the server's processes. The WAL that is not flushed stays in the page cache.
    pub fn kill(&mut self, id: ServerId) {
        self.servers[id].process = None;
    }

    pub fn cut_power(&mut self, id: ServerId) {
        self.kill(id);
        if let Some(data) = &mut self.servers[id].data {
            data.wal.truncate(data.flushed);
        }
    }

    /// Deletes the content of the volume.
    pub fn erase(&mut self, id: ServerId) {
        self.kill(id);
        self.servers[id].data = None;
    }

    /// Whether a copy has stored every acknowledged commit durably.
    pub fn has_acknowledged_commits(&self, id: ServerId) -> bool {
        let data = self.servers[id].data.as_ref();
        self.acknowledged.iter().all(|commit| data.is_some_and(|data| data.has_flushed(*commit)))
    }

    /// Whether a server would acknowledge a new commit if the network had no faults.
    pub fn can_acknowledge(&self, id: ServerId) -> bool {
        let Server { data: Some(data), process: Some(process), .. } = &self.servers[id] else { return false };
        let Some(awaited) = process.settings.waits_for.as_ref().filter(|_| process.commits_wait) else {
            return process.phase == Phase::Primary;
        };

        process.phase == Phase::Primary && self.servers.iter().any(|other| other.can_follow_as(awaited, data))
    }

    /// Starts a server, or a base backup if the copy is empty.
    fn start(&mut self, id: ServerId, settings: Settings) {
        let process_id = self.next_id();
        let server = &mut self.servers[id];
        let phase = match &mut server.data {
            Some(data) => {
                data.flushed = data.wal.len();
                data.shutdown_checkpoint = None;
                if data.has_standby_signal { Phase::Recovering } else { Phase::Primary }
            }
            None => Phase::Copying,
        };

        server.process = Some(Process {
            id: process_id,
            phase,
            commits_wait: settings.waits_for.is_some(),
            settings,
            is_checkpoint_requested: false,
            accepts_clients: false,
            pending: VecDeque::new(),
            confirmed: 0,
            senders: Vec::new(),
            upstream: Upstream::Absent,
            replayed: 0,
        });
    }

    /// `pg_promote()`. The new timeline starts after all received WAL.
    fn promote(&mut self, id: ServerId) {
        let record = self.next_id();
        let (data, process) = self.running_mut(id);
        data.append_flushed(record);
        data.has_standby_signal = false;
        process.phase = Phase::Primary;
        process.upstream = Upstream::Absent;
    }

    fn advance_primary(&mut self, id: ServerId) {
        self.run_checkpointer(id);
        self.close_idle_senders(id);
        self.acknowledge_commits(id);

        let record = self.next_id();
        let now = self.now;
        let has_request = self.random.one_in(2);
        let (data, process) = self.running_mut(id);
        if has_request && process.pending.len() < CLIENT_COUNT {
            process.pending.push_back((Commit { index: data.wal.len(), id: record }, now));
            data.wal.push(record);
        }
    }

    /// The checkpointer loads its settings before it starts a checkpoint.
    fn run_checkpointer(&mut self, id: ServerId) {
        if self.hosts[self.servers[id].host].is_checkpointer_stalled {
            return;
        }

        let record = self.next_id();
        let (data, process) = self.running_mut(id);
        process.commits_wait = process.settings.waits_for.is_some();
        if process.is_checkpoint_requested {
            process.is_checkpoint_requested = false;
            data.append_flushed(record);
        }
    }

    fn acknowledge_commits(&mut self, id: ServerId) {
        let Server { data: Some(data), process: Some(process), .. } = &mut self.servers[id] else { return };
        data.flushed = data.wal.len();

        while let Some(&(commit, _)) = process.pending.front()
            && (!process.commits_wait || commit.index < process.confirmed)
        {
            process.pending.pop_front();
            self.acknowledged_count += 1;
            self.acknowledged.retain(|earlier| earlier.index > commit.index || !data.has_flushed(*earlier));
            self.acknowledged.push(commit);
        }
    }

    fn advance_shutdown(&mut self, id: ServerId) {
        self.close_idle_senders(id);
        let record = self.next_id();
        let is_stalled = self.hosts[self.servers[id].host].is_checkpointer_stalled;

        let (data, process) = self.running_mut(id);
        if data.shutdown_checkpoint.is_none() {
            if !is_stalled {
                data.shutdown_checkpoint = Some(data.wal.len());
                data.append_flushed(record);
            }
        } else if process.senders.iter().all(|sender| sender.flushed == data.flushed) {
            self.kill(id);
        }
    }

    fn running_mut(&mut self, id: ServerId) -> (&mut DataDirectory, &mut Process) {
        let Server { data: Some(data), process: Some(process), .. } = &mut self.servers[id] else {
            panic!("only a server that runs on data has a next step")
        };
        (data, process)
    }

    fn next_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }
}

impl Server {
    pub fn phase(&self) -> Option<Phase> {
        self.process.as_ref().map(|process| process.phase)
    }

    /// Whether it is a standby with this name that could stream from a primary with this data.
    fn can_follow_as(&self, name: &StandbyName, primary: &DataDirectory) -> bool {
        let Server { data: Some(data), process: Some(process), .. } = self else { return false };
        process.phase == Phase::Recovering && process.settings.name.as_ref() == Some(name) && primary.continues(data)
    }
}

impl DataDirectory {
    fn append_flushed(&mut self, record: u32) {
        self.wal.push(record);
        self.flushed = self.wal.len();
    }

    fn has_flushed(&self, commit: Commit) -> bool {
        commit.index < self.flushed && self.wal[commit.index] == commit.id
    }

    /// Whether this WAL starts with all of the other.
    fn continues(&self, other: &DataDirectory) -> bool {
        let length = other.wal.len();
        length == 0 || length <= self.wal.len() && self.wal[length - 1] == other.wal[length - 1]
    }
}

/// The index of a node's machine.
pub fn host_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

/// The node on a machine.
pub fn node_of(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}
