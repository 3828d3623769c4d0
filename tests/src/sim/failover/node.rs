//! A model of a node in the `failover` workload. It stores its assignment, and starts and stops one container.

use std::rc::Rc;
use std::time::Duration;

use orca_model::postgres::standby::report::PostgresReport;
use orca_model::postgres::standby::role::{DesiredPostgres, DesiredRole};
use orca_model::time::Timestamp;

use super::Simulation;
use crate::sim::postgres::rule::Rule;
use crate::sim::postgres::supervisor::{self, Supervisor};
use crate::sim::postgres::{Phase, ServerId};

/// The time from SIGINT to SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The desired state of a node.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    pub(super) version: u64,
    pub(super) label: CopyLabel,
    pub(super) container: Option<DesiredContainer>,
}

#[derive(Debug)]
pub(super) struct DesiredContainer {
    pub(super) replica: u64,
    pub(super) server: ServerId,
    pub(super) postgres: DesiredPostgres,
}

/// The part of a volume's label that orders its copies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyLabel {
    pub(super) generation: u32,
    pub(super) current: ServerId,
}

#[derive(Debug, Default)]
pub(super) struct Node {
    /// The assignment on its disk.
    stored: Rc<Assignment>,
    /// The assignment on which it acts.
    active: Rc<Assignment>,
    /// The newest label that it has stored. A restored state does not replace it with an older one.
    pub(super) label: CopyLabel,
    container: Option<Container>,
    supervisor: Option<Supervisor>,
}

#[derive(Debug)]
struct Container {
    replica: u64,
    server: ServerId,
    /// When it is killed, if it has received SIGINT.
    kill_at: Option<Timestamp>,
}

impl Node {
    pub(super) fn version(&self) -> u64 {
        self.active.version
    }

    /// The replica that it supervises, and the last report of its server.
    pub(super) fn report(&self) -> Option<(u64, &PostgresReport)> {
        Some((self.container.as_ref()?.replica, self.supervisor.as_ref()?.report.as_ref()?))
    }

    /// Discards the memory of Orca's process.
    pub(super) fn restart_orca(&mut self) {
        self.active = Rc::clone(&self.stored);
        self.supervisor = None;
    }
}

impl Simulation {
    /// Returns false if the node cannot store the assignment, which must then be delivered again.
    pub(super) fn deliver_assignment(&mut self, host: usize, assignment: &Rc<Assignment>) -> bool {
        let node = &mut self.nodes[host];
        if assignment.version <= node.active.version {
            return true;
        }

        if !self.conditions[host].cannot_store {
            node.stored = Rc::clone(assignment);
            node.label = node.label.max(assignment.label);
        } else if self.removed_rule != Some(Rule::StoreFirst) {
            return false;
        }
        node.active = Rc::clone(assignment);
        true
    }

    pub(super) fn advance_node(&mut self, host: usize) {
        let conditions = &self.conditions[host];
        if conditions.is_orca_down {
            return;
        }

        let is_paused = conditions.is_backup_running;
        let assignment = Rc::clone(&self.nodes[host].active);
        if !conditions.has_stale_names {
            self.database.hosts[host].primary = Some(assignment.label.current);
        }

        self.advance_container(host, assignment.container.as_ref());
        let node = &mut self.nodes[host];
        if let Some(container) = &node.container
            && let Some(desired) = &assignment.container
            && container.replica == desired.replica
        {
            let supervisor =
                node.supervisor.get_or_insert_with(|| Supervisor::new(desired.server, self.removed_rule, self.now));
            supervisor.check(&mut self.database, &desired.postgres, is_paused);
        }
    }

    /// A replaced container exits before its successor starts, and has no role meanwhile.
    fn advance_container(&mut self, host: usize, desired: Option<&DesiredContainer>) {
        let node = &mut self.nodes[host];
        let Some(container) = &mut node.container else {
            node.supervisor = None;
            node.container =
                desired.map(|desired| Container { replica: desired.replica, server: desired.server, kill_at: None });
            return;
        };

        let desired = desired.filter(|desired| desired.replica == container.replica).map(|desired| &desired.postgres);
        let is_demoting = desired.is_some_and(|desired| matches!(desired.role, DesiredRole::Demoting { .. }));
        let Some(phase) = self.database.servers[container.server].phase() else {
            container.kill_at = None;
            match desired {
                Some(_) if is_demoting || self.random.one_in(2) => {}
                Some(_) => supervisor::start(&mut self.database, container.server, desired, self.removed_rule),
                None => node.container = None,
            }
            return;
        };

        let report = node.supervisor.as_ref().and_then(|supervisor| supervisor.report.as_ref());
        let must_stop = desired.is_none_or(|desired| {
            is_demoting && report.is_some_and(|report| report.epoch == desired.epoch && !report.accepts_clients())
        });
        if must_stop || phase == Phase::ShuttingDown {
            if self.now >= *container.kill_at.get_or_insert(self.now + STOP_TIMEOUT) {
                self.database.kill(container.server);
            } else if !self.database.hosts[host].is_frozen {
                self.database.interrupt(container.server);
            }
        }
    }
}
