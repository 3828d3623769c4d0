//! The invariants about users' data, checked in the simulator by means of numbered rows that containers write to their
//! volumes:
//!
//! - (18) A service that had data never starts without it, unless a user asked for that.
//! - (19) A volume has one writer at a time, unless the files declare its writers together, the path is declared
//!   shared, or the service has several replicas.
//! - (20) Rows are deleted only by a command that names them, or after an announced expiry.

use orca_cluster::reconciler::Task;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ReplicaId, ServiceName, VolumeId};
use orca_model::spec::Service;
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::{PlacementState, State};
use orca_model::time::Timestamp;
use orca_model::volume::Location;

use crate::sim::World;
use crate::sim::storage::is_anonymous;

#[derive(Debug, Default)]
pub struct Tracker {
    rows_written: u64,
    /// The service that wrote each row.
    writers: SortedMap<u64, ServiceName>,
    /// The volume of each row, which keeps its identity when it or its service is renamed.
    volumes: SortedMap<u64, VolumeId>,
    /// The services of each deploy.
    deployed_together: SortedSet<SortedSet<ServiceName>>,
    /// The rows that the next replica of each service must see.
    required_rows: SortedMap<ServiceName, SortedSet<u64>>,
    /// Rows that a user has allowed to be deleted.
    deletable_rows: SortedSet<u64>,
    /// The announced expiry of each retained copy.
    expiries: SortedMap<(NodeId, Location), Timestamp>,
}

impl Tracker {
    pub fn are_declared_together(&self, first: &ServiceName, second: &ServiceName) -> bool {
        first != second
            && self.deployed_together.iter().any(|services| services.contains(first) && services.contains(second))
    }

    /// Records that a user has accepted that this service starts without its rows.
    pub fn allow_start_without_rows(&mut self, service: &ServiceName) {
        self.required_rows.remove(service);
    }

    /// The rows that this service, or another one on the same volume, must see.
    fn expected_rows(&self, service: &ServiceName, volume: Option<VolumeId>) -> SortedSet<u64> {
        let own_rows = self.required_rows.get(service).into_iter().flatten();
        let inherited_rows = self.required_rows.values().flatten().filter(|row| self.is_in_volume(**row, volume));
        own_rows.chain(inherited_rows).copied().collect()
    }

    fn is_in_volume(&self, row: u64, volume: Option<VolumeId>) -> bool {
        volume.is_some() && self.volumes.get(&row).copied() == volume
    }

    /// Allows the deletion of all rows in a volume, whichever service wrote them.
    fn allow_deletion(&mut self, volume: VolumeId) {
        self.deletable_rows.extend(self.volumes.iter().filter(|(_, id)| **id == volume).map(|(row, _)| *row));
        for rows in self.required_rows.values_mut() {
            rows.retain(|row| self.volumes.get(row) != Some(&volume));
        }
    }
}

fn named_volume(state: &State, service: &ServiceName) -> Option<VolumeId> {
    let label = state.services.get(service)?.spec().written_volumes().next()?;
    state.current_volume(&VolumeName::of(service, label)).map(|record| record.id)
}

/// Each running container of the service writes a row.
pub fn write(world: &mut World, service: &ServiceName) {
    let Some(deployed) = world.state.services.get(service) else { return };
    let spec = deployed.spec();
    let is_alone = world.state.placements_of(service).count() == 1 && deployed.rollout.is_none();
    let tracker = &mut world.invariants.data;
    for (id, node) in &mut world.nodes {
        let running = node
            .runtime
            .containers
            .iter()
            .filter(|(_, container)| container.service == *service && container.running_since.is_some());

        for (replica, container) in running {
            tracker.rows_written += 1;
            let row = tracker.rows_written;
            if !node.runtime.storage.write(*replica, row) {
                continue;
            }

            tracker.writers.insert(row, service.clone());
            tracker.volumes.extend(named_volume(&world.state, service).map(|volume| (row, volume)));
            if !spec.container.ephemeral_paths.is_empty() || deployed.removal.is_some_and(|removal| removal.volumes) {
                tracker.deletable_rows.insert(row);
            }

            // Until its node has reported data, a service may be abandoned with that node or be replaced start-first.
            // Such rows are retained, which (20) checks.
            let is_data_known = world.state.is_pinned(service)
                || world.faults == crate::sim::Faults::default()
                    && world.state.nodes.get(id).is_some_and(|node| !node.dead);
            let is_placed =
                world.state.placements.get(replica).is_some_and(|placement| placement.state == PlacementState::Serve);

            if is_alone && is_data_known && is_placed && container.one_off_exit_code.is_none() && is_single_writer(spec)
            {
                tracker.required_rows.entry(service.clone()).or_default().insert(row);
            }
        }
    }

    let erased = world.state.services.iter().filter(|(_, other)| other.removal.is_some_and(|removal| removal.volumes));
    for volume in erased.filter_map(|(name, _)| named_volume(&world.state, name)) {
        tracker.allow_deletion(volume);
    }
}

fn is_single_writer(spec: &Service) -> bool {
    spec.replicas <= 1
        && spec.volumes.iter().all(|volume| !volume.shared)
        && spec.container.shared_paths.is_empty()
        && spec.container.ephemeral_paths.is_empty()
}

/// Records which data loss a user's command permits.
pub fn record_command(world: &mut World, command: &Command) {
    let tracker = &mut world.invariants.data;
    if let Command::PutServices(put) = command {
        let services = put.services.keys().map(|label| ServiceName::new(put.project.clone(), label.clone()));
        tracker.deployed_together.insert(services.collect());
    }

    if let Command::Remove { service, volumes: true } = command
        && let Some(volume) = named_volume(&world.state, service)
    {
        tracker.allow_deletion(volume);
    }

    tracker.required_rows.retain(|service, _| {
        !erases_volumes(command, service) && !waives_data_guarantee(&world.state, command, service)
    });
    tracker
        .deletable_rows
        .extend(tracker.writers.iter().filter(|(_, service)| erases_volumes(command, service)).map(|(row, _)| *row));
}

/// Whether the command may give the service several writers or ephemeral data, for which (18) does not hold.
fn waives_data_guarantee(state: &State, command: &Command, service: &ServiceName) -> bool {
    match command {
        Command::Scale { service: scaled, replicas } => scaled == service && *replicas > 1,
        Command::PutServices(put) => put.services.get(&service.service).is_some_and(|spec| !is_single_writer(spec)),
        Command::Rollback { service: target, .. } => {
            let revisions = state.services.get(target).into_iter().flat_map(|deployed| deployed.revisions.values());
            target == service && revisions.into_iter().any(|record| !is_single_writer(&record.spec))
        }
        _ => false,
    }
}

fn erases_volumes(command: &Command, service: &ServiceName) -> bool {
    match command {
        Command::Remove { service: removed, volumes } => *volumes && removed == service,
        _ => false,
    }
}

/// Checks all three invariants after a node has executed a task.
pub fn check_task(world: &mut World, node: NodeId, task: &Task) {
    check_deletions(world, node);
    let Task::Start { replica, .. } = task else { return };
    check_other_services(world, node, *replica);

    let runtime = &world.nodes[&node].runtime;
    let Some(container) = runtime
        .containers
        .get(replica)
        .filter(|container| container.running_since.is_some() && container.one_off_exit_code.is_none())
    else {
        return;
    };

    let service = &container.service;
    let is_placed =
        world.state.placements.get(replica).is_some_and(|placement| placement.state == PlacementState::Serve);
    if !is_placed {
        return;
    }

    let rows = runtime.storage.rows(*replica);
    let expected = world.invariants.data.expected_rows(service, named_volume(&world.state, service));
    if let Some(lost) = expected.difference(&rows).next() {
        world.fail(&format!("{replica} of {service} starts without row {lost}"));
    }

    let deployed = &world.state.services[service];
    let directory = runtime.storage.directory(*replica);
    // A node may act on a desired state from before the service was scaled down.
    let was_single = deployed.revisions.range(container.revision..).all(|(_, record)| is_single_writer(&record.spec));
    let other = runtime.containers.iter().find(|(id, other)| {
        // A one-off command is not a replica, and shares host directories.
        let is_release = deployed.attempts.of(**id).is_some_and(|attempt| attempt.purpose == AttemptPurpose::Release);
        *id != replica
            && (other.one_off_exit_code.is_none() || is_release)
            && other.service == *service
            && other.running_since.is_some()
            && runtime.storage.directory(**id) == directory
    });

    if was_single
        && let Some((other, _)) = other
        && let Some(directory) = directory
    {
        world.fail(&format!("{replica} and {other} both write to the {directory}"));
    }
}

/// Checks (19) between different services, for any kind of container that has just started.
fn check_other_services(world: &World, node: NodeId, replica: ReplicaId) {
    let runtime = &world.nodes[&node].runtime;
    let Some(started) = runtime.containers.get(&replica).filter(|container| container.running_since.is_some()) else {
        return;
    };
    let Some(directory) = runtime.storage.directory(replica) else { return };

    for (id, other) in &runtime.containers {
        if other.service != started.service
            && other.running_since.is_some()
            && runtime.storage.directory(*id) == Some(directory)
            && !world.invariants.data.are_declared_together(&started.service, &other.service)
        {
            world.fail(&format!("{replica} and {id} of {} both write to the {directory}", other.service));
        }
    }
}

/// Checks (20) for the volumes that a node has deleted since the last call.
pub fn check_deletions(world: &mut World, node: NodeId) {
    for copy in world.state.volumes.values().flat_map(|record| &record.retained) {
        let key = (copy.node, copy.location.clone());
        if let Some(expires) = copy.expires.filter(|_| !world.invariants.data.expiries.contains_key(&key)) {
            let is_announced = world.state.events.iter().any(|event| {
                event.kind == EventKind::VolumeRetained
                    && event.text.contains(&expires.format_utc_minute())
                    && event.text.contains(&copy.location.to_string())
            });
            if is_announced {
                world.invariants.data.expiries.insert(key, expires);
            }
        }
    }

    let Some(deleted) = world.nodes.get_mut(&node).map(|node| std::mem::take(&mut node.runtime.storage.deleted)) else {
        return;
    };
    for (location, rows) in deleted {
        let tracker = &world.invariants.data;
        let has_expired = is_anonymous(&location)
            && tracker.expiries.get(&(node, location.clone())).is_some_and(|expires| world.wall_clock() >= *expires);
        if let Some(row) = rows.difference(&tracker.deletable_rows).next().filter(|_| !has_expired) {
            world.fail(&format!("row {row} is deleted with the {location}, which nobody asked for"));
        }
    }
}
