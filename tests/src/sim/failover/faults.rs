//! The faults and the users' commands of the `failover` workload. Faults overlap, and many start immediately after a
//! transition.

use std::time::Duration;

use orca_model::postgres::standby::step::StandbyStep;
use orca_model::postgres::standby::{AloneReason, Mode};

use super::Simulation;
use super::node::Node;
use super::state::Change;
use crate::sim::postgres::{HOST_COUNT, Host, ServerId, node_of};

/// The longest time between two faults, in milliseconds.
const FAULT_INTERVAL_MAX: u64 = 7_000;
/// The longest durations of faults, in milliseconds: shorter than any timeout, near that of a node, and beyond all.
const DURATION_LIMITS: [u64; 4] = [2_500, 8_000, 16_000, 25_000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    host: usize,
    kind: FaultKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    PowerLoss,
    /// An orderly shutdown, after which the machine is off for a while.
    Shutdown,
    MachinePause,
    Partition,
    /// Orca's messages to this host are lost, but the replication is unaffected.
    ControlCut(usize),
    ReplicationCut(usize),
    /// All packets to this host are lost.
    LinkCut(usize),
    OrcaCrash,
    OrcaPause,
    ServerHang,
    CheckpointerStall,
    BackupPause,
    FullDataDisk,
    FullStateDisk,
    /// The primary's name keeps resolving to the same server.
    StaleNames,
    StoppedService,
}

/// The effects of the current faults on Orca on one machine.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Conditions {
    pub(super) is_orca_down: bool,
    pub(super) is_shutting_down: bool,
    pub(super) is_cut_from: [bool; HOST_COUNT],
    pub(super) cannot_store: bool,
    pub(super) is_backup_running: bool,
    pub(super) has_stale_names: bool,
}

impl Simulation {
    /// Ends the faults whose time is over, and starts the next one if it is due.
    pub(super) fn advance_faults(&mut self) {
        let now = self.now;
        while let Some(index) = self.faults.iter().position(|(_, end)| *end <= now) {
            let (Fault { host, kind }, _) = self.faults.remove(index);
            self.record(format!("{kind:?} on {} ends", node_of(host)));
            self.update_conditions();
            if kind == FaultKind::Shutdown {
                self.start_fault(host, FaultKind::PowerLoss);
            }
        }

        if now >= self.next_fault_at {
            self.next_fault_at = now + Duration::from_millis(self.random.below(FAULT_INTERVAL_MAX));
            if self.random.below(10) < 7 { self.start_random_fault() } else { self.run_random_command() }
        }
    }

    pub(super) fn end_faults(&mut self) {
        self.record("the faults are over".to_owned());
        self.faults.clear();
        self.update_conditions();
    }

    /// Cuts the primary's machine off for long enough to cause a failover.
    pub(super) fn isolate_primary(&mut self) {
        let fault = Fault { host: self.state.primary.host, kind: FaultKind::Partition };
        if !self.faults.iter().any(|(current, _)| *current == fault) {
            self.record(format!("the protection is false, so {} is isolated", node_of(fault.host)));
            self.faults.push((fault, self.now + Duration::from_secs(15)));
            self.update_conditions();
        }
    }

    fn start_random_fault(&mut self) {
        // The primary's faults matter most. Faults that hide each other need the same machine.
        let host = match (self.random.below(4), self.faults.last()) {
            (0, _) => self.state.primary.host,
            (1, Some((last, _))) => last.host,
            _ => self.random.below(HOST_COUNT as u64) as usize,
        };
        let peer = (host + 1 + self.random.below(2) as usize) % HOST_COUNT;

        let kind = match self.random.below(24) {
            0..3 => FaultKind::PowerLoss,
            3 => FaultKind::Shutdown,
            4 => FaultKind::MachinePause,
            5 | 6 => FaultKind::Partition,
            7 => FaultKind::ControlCut(peer),
            8 | 9 => FaultKind::ReplicationCut(peer),
            10 | 11 => FaultKind::LinkCut(peer),
            12 => FaultKind::OrcaCrash,
            13 => FaultKind::OrcaPause,
            14 => FaultKind::ServerHang,
            15 => FaultKind::CheckpointerStall,
            16 => FaultKind::BackupPause,
            17 => FaultKind::FullDataDisk,
            18 => FaultKind::FullStateDisk,
            19 => FaultKind::StaleNames,
            20 => return self.crash_servers(host),
            21 => return self.replace_leader(),
            22 => return self.erase_standby(),
            _ => return (0..HOST_COUNT).for_each(|host| self.start_fault(host, FaultKind::PowerLoss)),
        };
        self.start_fault(host, kind);
    }

    fn start_fault(&mut self, host: usize, kind: FaultKind) {
        let limit = match kind {
            FaultKind::Shutdown | FaultKind::StoppedService => DURATION_LIMITS[1],
            _ => DURATION_LIMITS[self.random.below(DURATION_LIMITS.len() as u64) as usize],
        };
        let end = self.now + Duration::from_millis(self.random.below(limit));
        self.record(format!("{kind:?} on {} starts", node_of(host)));
        self.faults.push((Fault { host, kind }, end));
        self.update_conditions();

        if matches!(kind, FaultKind::PowerLoss | FaultKind::OrcaCrash) {
            self.nodes[host].restart_orca();
        }
        if kind == FaultKind::PowerLoss {
            self.servers_on(host).into_iter().for_each(|server| self.database.cut_power(server));
        }
    }

    fn crash_servers(&mut self, host: usize) {
        self.record(format!("PostgreSQL on {} crashes", node_of(host)));
        self.servers_on(host).into_iter().for_each(|server| self.database.kill(server));
    }

    fn erase_standby(&mut self) {
        let Some(standby) = self.state.standby else { return };
        self.record(format!("the standby's volume on {} is erased", node_of(standby.host)));
        self.database.erase(standby.server);
    }

    fn servers_on(&self, host: usize) -> Vec<ServerId> {
        (0..self.database.servers.len()).filter(|id| self.database.servers[*id].host == host).collect()
    }

    fn run_random_command(&mut self) {
        if !self.has_leader() {
            return;
        }

        let mode = self.state.record.standby.mode;
        let has_copied_standby = self.state.record.standby.copy.as_ref().is_some_and(|copy| copy.has_data);
        if has_copied_standby && (self.backup.is_none() || self.random.one_in(4)) {
            self.backup = Some(self.state.clone());
        }

        let may_lose_standby = mode != Mode::Switching && self.is_primary_serving();
        match self.random.below(14) {
            0..5 => self.commit(&Change::Step(StandbyStep::BeginSwitchover { reason: "a command".to_owned() })),
            5 | 6 if may_lose_standby => {
                self.commit(&Change::Step(StandbyStep::Detach(AloneReason::Maintenance)));
                self.commit(&Change::StopStandby);
            }
            7 if may_lose_standby => {
                self.commit(&Change::Step(StandbyStep::Retire { reason: "a drain".to_owned() }));
            }
            8 if may_lose_standby => self.replace_unreachable_standby(),
            9 if mode != Mode::Switching => self.commit(&Change::StopPrimary),
            10 => self.start_fault(0, FaultKind::StoppedService),
            11 | 12 => self.restore_backup(),
            13 if has_copied_standby && !mode.is_protected() => self.force_promotion(),
            _ => {}
        }
    }

    /// The standby is retired while Orca hangs on its node, so it keeps streaming beside its successor.
    fn replace_unreachable_standby(&mut self) {
        let Some(standby) = self.state.standby else { return };
        self.record(format!("OrcaPause on {} starts", node_of(standby.host)));
        let fault = Fault { host: standby.host, kind: FaultKind::OrcaPause };
        self.faults.push((fault, self.now + Duration::from_secs(20)));
        self.update_conditions();
        self.commit(&Change::Step(StandbyStep::Retire { reason: "its node is dead".to_owned() }));
    }

    /// The primary's machine is replaced by an empty one, and an admin accepts the loss of its commits.
    fn force_promotion(&mut self) {
        let host = self.state.primary.host;
        self.record(format!("{} is replaced", node_of(host)));
        self.servers_on(host).into_iter().for_each(|server| self.database.erase(server));
        self.nodes[host] = Node::default();
        self.control.end_sessions();

        self.backup = None;
        self.database.acknowledged.clear();
        self.commit(&Change::Step(StandbyStep::ForcePromotion));
    }

    /// Derives the conditions of all machines from the current faults.
    fn update_conditions(&mut self) {
        let conditions = &mut self.conditions;
        let hosts = &mut self.database.hosts;
        self.is_service_running = true;
        *conditions = Default::default();
        *hosts = hosts.map(|host| Host { primary: host.primary, ..Host::default() });

        for &(Fault { host, kind }, _) in &self.faults {
            match kind {
                FaultKind::PowerLoss | FaultKind::MachinePause => {
                    conditions[host].is_orca_down = true;
                    hosts[host].is_frozen = true;
                }
                FaultKind::Shutdown => conditions[host].is_shutting_down = true,
                FaultKind::Partition => {
                    for peer in (0..HOST_COUNT).filter(|peer| *peer != host) {
                        for (from, to) in [(host, peer), (peer, host)] {
                            conditions[from].is_cut_from[to] = true;
                            hosts[from].is_cut_from[to] = true;
                        }
                    }
                }
                FaultKind::ControlCut(peer) => conditions[host].is_cut_from[peer] = true,
                FaultKind::ReplicationCut(peer) => hosts[host].is_cut_from[peer] = true,
                FaultKind::LinkCut(peer) => {
                    conditions[host].is_cut_from[peer] = true;
                    hosts[host].is_cut_from[peer] = true;
                }
                FaultKind::OrcaCrash | FaultKind::OrcaPause => conditions[host].is_orca_down = true,
                FaultKind::ServerHang => hosts[host].is_frozen = true,
                FaultKind::CheckpointerStall => hosts[host].is_checkpointer_stalled = true,
                FaultKind::BackupPause => {
                    conditions[host].is_backup_running = true;
                    hosts[host].is_frozen = true;
                }
                FaultKind::FullDataDisk => hosts[host].is_disk_full = true,
                FaultKind::FullStateDisk => conditions[host].cannot_store = true,
                FaultKind::StaleNames => conditions[host].has_stale_names = true,
                FaultKind::StoppedService => self.is_service_running = false,
            }
        }
    }
}
