//! Base backups and streaming replication. A standby receives, flushes and confirms WAL in three different ticks.

use std::time::Duration;

use orca_model::postgres::standby::StandbyName;
use orca_model::time::Timestamp;

use super::{DataDirectory, Database, Phase, Server, ServerId};

/// `wal_sender_timeout` and `wal_receiver_timeout`.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// `wal_keep_size` in records. Clients write that many in about 16 s.
const KEPT_RECORDS: usize = 40;
/// The most records that a standby receives in a tick. It is more than the clients write.
const BATCH_RECORDS: usize = 3;
/// The average duration of a base backup in ticks.
const COPY_TICKS: u64 = 4;

/// A row of `pg_stat_replication`. It outlives a standby that has not closed its connection.
#[derive(Debug)]
pub(super) struct Sender {
    standby: ServerId,
    /// The ID of the standby's process.
    receiver: u32,
    pub(super) name: StandbyName,
    /// The number of records that the standby has confirmed.
    pub(super) flushed: usize,
    replied_at: Timestamp,
}

/// A standby's connection to its primary, or the result of its last attempt to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upstream {
    Absent,
    Streaming { primary: ServerId, received_at: Timestamp },
    Diverged,
    WalMissing,
}

impl Database {
    pub(super) fn advance_copy(&mut self, id: ServerId) {
        let Some(source) = self.reachable_primary(id).filter(|_| self.random.one_in(COPY_TICKS)) else { return };

        let (source, _) = self.running_mut(source);
        let wal = source.wal[..source.flushed].to_vec();
        let data = DataDirectory { flushed: wal.len(), wal, has_standby_signal: true, shutdown_checkpoint: None };
        self.servers[id].data = Some(data);
        self.running_mut(id).1.phase = Phase::Recovering;
    }

    pub(super) fn advance_standby(&mut self, id: ServerId) {
        let (data, process) = self.running_mut(id);
        let flushed = data.flushed;
        process.replayed = flushed;
        data.flushed = data.wal.len();

        let upstream = process.upstream;
        let upstream = match upstream {
            Upstream::Streaming { primary, received_at } => self.stream(id, primary, flushed, received_at),
            Upstream::Absent | Upstream::Diverged | Upstream::WalMissing => self.connect(id),
        };
        self.running_mut(id).1.upstream = upstream;
    }

    pub(super) fn close_idle_senders(&mut self, id: ServerId) {
        let now = self.now;
        self.running_mut(id).1.senders.retain(|sender| now.since(sender.replied_at) < CONNECTION_TIMEOUT);
    }

    /// The primary that accepts a new connection from this server.
    fn reachable_primary(&self, id: ServerId) -> Option<ServerId> {
        let primary = self.hosts[self.servers[id].host].primary?;
        let is_accepting = self.servers[primary].phase() == Some(Phase::Primary);
        (is_accepting && self.delivers(id, primary) && self.delivers(primary, id)).then_some(primary)
    }

    fn delivers(&self, from: ServerId, to: ServerId) -> bool {
        let from = self.servers[from].host;
        let to = self.servers[to].host;
        !self.hosts[from].is_cut_from[to] && !self.hosts[from].is_frozen && !self.hosts[to].is_frozen
    }

    fn connect(&mut self, id: ServerId) -> Upstream {
        let now = self.now;
        let Some(primary) = self.reachable_primary(id) else { return Upstream::Absent };
        let Ok(
            [
                Server { data: Some(data), process: Some(receiver), .. },
                Server { data: Some(source), process: Some(process), .. },
            ],
        ) = self.servers.get_disjoint_mut([id, primary])
        else {
            return Upstream::Absent;
        };
        let Some(name) = receiver.settings.name.clone() else { return Upstream::Absent };

        if !source.continues(data) {
            return Upstream::Diverged;
        }
        if data.wal.len() + KEPT_RECORDS < source.wal.len() {
            return Upstream::WalMissing;
        }

        process.senders.retain(|sender| sender.standby != id);
        process.senders.push(Sender { standby: id, receiver: receiver.id, name, flushed: 0, replied_at: now });
        Upstream::Streaming { primary, received_at: now }
    }

    /// Confirms `flushed` records to the primary, and receives the next ones.
    fn stream(&mut self, id: ServerId, primary: ServerId, flushed: usize, received_at: Timestamp) -> Upstream {
        let now = self.now;
        let can_reply = self.delivers(id, primary);
        let can_receive = self.delivers(primary, id);
        let without_message = match can_receive || now.since(received_at) >= CONNECTION_TIMEOUT {
            true => Upstream::Absent,
            false => Upstream::Streaming { primary, received_at },
        };

        let Ok(
            [
                Server { data: Some(data), process: Some(receiver), .. },
                Server { data: Some(source), process: Some(process), .. },
            ],
        ) = self.servers.get_disjoint_mut([id, primary])
        else {
            return without_message;
        };
        let Some(sender) = process.senders.iter_mut().find(|sender| sender.receiver == receiver.id) else {
            return without_message;
        };

        if can_reply {
            sender.flushed = flushed;
            sender.replied_at = now;
            if process.settings.waits_for.as_ref() == Some(&sender.name) {
                process.confirmed = process.confirmed.max(flushed);
            }
        }
        if !can_receive {
            return without_message;
        }

        let length = data.wal.len();
        data.wal.extend_from_slice(&source.wal[length..source.flushed.clamp(length, length + BATCH_RECORDS)]);
        Upstream::Streaming { primary, received_at: now }
    }
}
