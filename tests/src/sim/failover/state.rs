//! The replicated state of the `failover` workload: the volume's record and the two placements.

use std::rc::Rc;
use std::time::Duration;

use orca_cluster::postgres::standby::apply::{StepTime, await_copies, transition};
use orca_model::backup::VolumeName;
use orca_model::id::VolumeId;
use orca_model::postgres::standby::StandbyRecord;
use orca_model::postgres::standby::step::StandbyStep;
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeKind, VolumeRecord, VolumeStatus};

use super::Simulation;
use super::node::{Assignment, CopyLabel, DesiredContainer};
use crate::sim::START;
use crate::sim::postgres::rule::Rule;
use crate::sim::postgres::{Database, ServerId, node_of};

#[derive(Debug, Clone)]
pub(super) struct ClusterState {
    volume: VolumeName,
    pub(super) record: VolumeRecord,
    pub(super) primary: Placement,
    /// Present if the record has a standby copy.
    pub(super) standby: Option<Placement>,
}

/// A copy, and the replica that is placed on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placement {
    pub(super) host: usize,
    pub(super) server: ServerId,
    pub(super) replica: Option<u64>,
}

/// An entry of the log.
#[derive(Debug, Clone)]
pub(super) enum Change {
    Step(StandbyStep),
    PlacePrimary,
    PlaceStandby,
    StopPrimary,
    StopStandby,
    /// Makes the copy that the newest label names the current one, and ends the wait after a restore.
    Select(CopyLabel),
}

impl ClusterState {
    pub(super) fn new(database: &mut Database) -> ClusterState {
        let volume: VolumeName = "app/data".parse().expect("it is a valid name");
        let record = VolumeRecord {
            id: VolumeId(1),
            kind: VolumeKind::Named,
            node: node_of(0),
            location: Location::of_named_volume(&volume),
            generation: 1,
            status: VolumeStatus::Ready,
            created: START,
            retained: Vec::new(),
            copy_history: Default::default(),
            standby: StandbyRecord::default(),
        };

        let primary = Placement { host: 0, server: database.server_at(record.node, &record.location), replica: None };
        ClusterState { volume, record, primary, standby: None }
    }

    pub(super) fn has_copy(&self, server: ServerId) -> bool {
        self.primary.server == server || self.standby.is_some_and(|standby| standby.server == server)
    }
}

impl Simulation {
    /// Applies a change, unless the record does not permit it.
    pub(super) fn commit(&mut self, change: &Change) {
        let replica = Some(self.counts.log_entries);
        let state = &mut self.state;
        match (change, &mut state.standby) {
            (Change::Step(step), _) => {
                if self.apply_step(step).is_none() {
                    return;
                }
            }
            (Change::PlacePrimary, _) => state.primary.replica = replica,
            (Change::StopPrimary, _) => state.primary.replica = None,
            (Change::PlaceStandby, Some(standby)) => standby.replica = replica,
            (Change::StopStandby, Some(standby)) => standby.replica = None,
            (Change::PlaceStandby | Change::StopStandby, None) => return,
            (Change::Select(label), _) => self.select_copy(*label),
        }

        let StandbyRecord { epoch, mode, .. } = self.state.record.standby;
        self.record(format!("{change:?}: epoch {epoch}, {mode:?}, primary on {}", self.state.record.node));
        self.publish_state();

        // A restored state cannot wait for a copy that it does not know, which is a documented limit.
        let primary = self.state.primary.server;
        self.backup.take_if(|backup| !backup.has_copy(primary));

        // Most defects need a fault between two steps.
        if self.random.one_in(6) {
            self.next_fault_at = self.now + Duration::from_millis(self.random.below(800));
        }
    }

    /// Reverts to the backup, as a restore of the cluster state does. Containers keep running until their nodes connect.
    pub(super) fn restore_backup(&mut self) {
        let Some(backup) = self.backup.clone() else { return };
        self.record(format!("the state of epoch {} is restored", backup.record.standby.epoch));
        self.counts.state_restores += 1;

        self.state = backup;
        await_copies(&mut self.state.record, self.now);
        self.state.primary.replica = None;
        self.state.standby = None;
        if self.removed_rule == Some(Rule::AwaitCopies) {
            self.state.record.standby.awaited_copies.clear();
        }

        self.control.end_sessions();
        self.replace_leader();
        self.publish_state();
    }

    /// Derives the assignment of each node from the state.
    pub(super) fn publish_state(&mut self) {
        self.counts.log_entries += 1;
        let ClusterState { record, primary, standby, .. } = &self.state;
        let label = CopyLabel { generation: record.generation, current: primary.server };

        for host in 0..self.worker_count {
            let (placement, desired) = match standby.filter(|standby| standby.host == host) {
                Some(standby) => (standby, record.desired_standby()),
                None => (*primary, (primary.host == host).then(|| record.desired_primary())),
            };
            let container = placement.replica.zip(desired).map(|(replica, postgres)| DesiredContainer {
                replica,
                server: placement.server,
                postgres,
            });
            let assignment = Assignment { version: self.counts.log_entries, label, container };
            self.control.sessions[host].assignment = Rc::new(assignment);
        }
    }

    fn apply_step(&mut self, step: &StandbyStep) -> Option<()> {
        let ClusterState { volume, record, primary, standby } = &mut self.state;
        let generation = record.generation;
        let time = StepTime { monotonic: self.now, wall: self.now };
        let is_unchecked = self.removed_rule == Some(Rule::ProtectedOnly);
        match step {
            StandbyStep::FailOver { .. } if is_unchecked => {
                transition(record, volume, &StandbyStep::ForcePromotion, time)?
            }
            _ => transition(record, volume, step, time)?,
        }

        if record.generation != generation {
            let previous = Placement { replica: None, ..*primary };
            *primary = standby.replace(previous).expect("only a standby can be promoted");
        }
        *standby = record.standby.copy.as_ref().map(|copy| {
            let server = self.database.server_at(copy.node, &copy.location);
            standby.unwrap_or(Placement { host: self.database.servers[server].host, server, replica: None })
        });

        self.counts.add_step(step);
        Some(())
    }

    fn select_copy(&mut self, label: CopyLabel) {
        let record = &mut self.state.record;
        let awaited = std::mem::take(&mut record.standby.awaited_copies);
        let others = self.database.servers.iter().enumerate();
        let others = others.filter(|(id, server)| *id != label.current && awaited.contains(&server.location));
        record.retained.extend(others.map(|(_, server)| RetainedCopy {
            node: node_of(server.host),
            location: server.location.clone(),
            generation: label.generation,
            reason: RetainedReason::Superseded,
            since: self.now,
            expires: None,
            deleting: false,
        }));

        let server = &self.database.servers[label.current];
        record.node = node_of(server.host);
        record.location = server.location.clone();
        // Another node may have a label of a promotion that neither copy has received.
        record.generation = label.generation + self.counts.log_entries as u32;
        self.state.primary = Placement { host: server.host, server: label.current, replica: None };
    }
}
