//! The effects of the steps on the state and on the nodes' volumes. They propose the same commands as the control plane.
//!
//! A new copy gets its rows when it becomes current, so that deleting an incomplete one does not count as data loss. A
//! restore keeps the volume's rows, and has no effect besides stopping and starting its service.

use orca_cluster::operation::StepOutcome;
use orca_model::backup::{BackupUpdate, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::command::{Command, CommandResult};
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::{Operation, OperationError, OperationKind, OperationStep, PendingCopy};
use orca_model::volume::Location;
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::moving::Destination;
use rand::Rng;

use super::{Driver, new_volume};
use crate::sim::World;
use crate::sim::storage::Storage;

/// The probability that a step fails, before or after its effect.
const FAILURE_PROBABILITY: f64 = 0.04;

impl Driver {
    /// Returns `None` if the step is still waiting. It is then executed again.
    pub(super) fn execute(&mut self, world: &mut World, operation: &Operation) -> Option<StepOutcome> {
        // These steps only propose commands, which the driver repeats until they are committed.
        let can_fail = self.has_failures && !operation.is_cleaning_up && operation.step != OperationStep::StartServices;
        if can_fail && world.rng.random_bool(FAILURE_PROBABILITY) {
            return Some(failure("the step has failed to start".to_owned()));
        }

        let outcome = match &operation.kind {
            OperationKind::Restore { service, .. } => self.restore(world, operation, service)?,
            OperationKind::Move { volume, to, .. } => self.move_volume(world, operation, volume, *to)?,
            OperationKind::PreviewCopy { .. } | OperationKind::Seed { .. } => self.create_volume(world, operation),
            OperationKind::PostgresUpgrade { service, volume, .. } => {
                self.upgrade(world, operation, service, volume)?
            }
            _ => StepOutcome::Completed,
        };

        let fails = can_fail && world.rng.random_bool(FAILURE_PROBABILITY);
        Some(if fails { failure("the step has failed after its effect".to_owned()) } else { outcome })
    }

    fn restore(&mut self, world: &mut World, operation: &Operation, service: &ServiceName) -> Option<StepOutcome> {
        let is_placed = world.state.placements_of(service).next().is_some();
        match operation.step {
            OperationStep::Stage => self.staged.extend([operation.id]),
            OperationStep::StopServices if !world.state.services[service].stopped => {
                let services = SortedSet::from([service.clone()]);
                self.store(world, Operation { stopped_services: services.clone(), ..operation.clone() });
                record_stopped(world, &world.state.backups.stopped | &services);
                world.command(Command::Stop { service: service.clone() });
                return None;
            }
            OperationStep::StopServices if is_placed => return None,
            OperationStep::Switch if is_placed => world.fail(&format!("{service} runs while its data is replaced")),
            OperationStep::Switch | OperationStep::DiscardStaged => _ = self.staged.remove(&operation.id),
            OperationStep::StartServices => {
                for service in &operation.stopped_services & &world.state.backups.stopped {
                    world.command(Command::Start { service });
                }
                record_stopped(world, &world.state.backups.stopped - &operation.stopped_services);
            }
            _ => {}
        }
        Some(StepOutcome::Completed)
    }

    /// The services stop and start as for a restore. A restart stands for the deploy of the new image.
    fn upgrade(
        &mut self,
        world: &mut World,
        operation: &Operation,
        service: &ServiceName,
        volume: &VolumeName,
    ) -> Option<StepOutcome> {
        let record = world.state.volumes[volume].clone();
        let node = record.node;
        let location = copy_location(operation);

        Some(match operation.step {
            OperationStep::TestUpgrade if world.state.services[service].rollout.is_some() => {
                failure("a rollout is in progress".to_owned())
            }
            OperationStep::TestUpgrade => {
                let new_copies = vec![PendingCopy { volume: volume.clone(), node, location: location.clone() }];
                self.store(world, Operation { new_copies, ..operation.clone() });
                self.create_copy(world, node, location);
                StepOutcome::Completed
            }
            OperationStep::ConvertData => {
                if !matches!(world.command(Command::Start { service: service.clone() }), CommandResult::Refused(_)) {
                    world.fail(&format!("a user has started {service} while its data is converted"));
                }
                self.copied_rows.insert(operation.id, storage(world, node).read(&record.location)?.clone());
                StepOutcome::Completed
            }
            OperationStep::Switch => {
                self.incomplete_copies.remove(&(node, location.clone()));
                storage(world, node).create(location.clone(), self.copied_rows[&operation.id].clone());
                let copy = NewCopy { generation: record.generation, location, previous: None };
                let outcome =
                    propose(world, VolumeUpdate::Upgrade { service: service.clone(), volume: volume.clone(), copy });
                world.command(Command::Restart { service: service.clone(), pull: false });
                outcome
            }
            OperationStep::DiscardCopies => {
                propose(world, VolumeUpdate::Seed { volume: volume.clone(), node, location, is_complete: false })
            }
            _ => return self.restore(world, operation, service),
        })
    }

    fn move_volume(
        &mut self,
        world: &mut World,
        operation: &Operation,
        volume: &VolumeName,
        to: NodeId,
    ) -> Option<StepOutcome> {
        let id = operation.id.0;
        let location = copy_location(operation);
        let record = world.state.volumes[volume].clone();
        let services = world.state.services_using(volume);

        Some(match operation.step {
            OperationStep::Copy => {
                let destination = Destination { generation: record.generation, location: location.clone() };
                let destinations = [(volume.clone(), destination)].into();
                let outcome = propose(world, VolumeUpdate::BeginMove { id, to, destinations });
                if outcome == StepOutcome::Completed {
                    self.create_copy(world, to, location);
                }
                outcome
            }
            OperationStep::StopServices if services.iter().any(|service| !world.state.services[service].stopped) => {
                let outcome = propose(world, VolumeUpdate::StopForMove { id });
                return Some(outcome).filter(|outcome| *outcome != StepOutcome::Completed);
            }
            OperationStep::StopServices => {
                let is_placed = services.iter().any(|service| world.state.placements_of(service).next().is_some());
                return (!is_placed).then_some(StepOutcome::Completed);
            }
            OperationStep::FinalCopy => {
                self.copied_rows.insert(operation.id, storage(world, record.node).read(&record.location)?.clone());
                self.incomplete_copies.remove(&(to, location));
                StepOutcome::Completed
            }
            OperationStep::Switch => {
                let outcome = propose(world, VolumeUpdate::FinishMove { id });
                if outcome == StepOutcome::Completed {
                    storage(world, to).create(location, self.copied_rows[&operation.id].clone());
                }
                outcome
            }
            _ => propose(world, VolumeUpdate::AbortMove { id, reason: "it has failed".to_owned() }),
        })
    }

    /// A preview's copy is attached as a seed is, because the simulation has no preview.
    fn create_volume(&mut self, world: &mut World, operation: &Operation) -> StepOutcome {
        let node = *world.nodes.keys().next().expect("there are two nodes");
        let volume = new_volume(operation.id);
        let location = copy_location(operation);

        if operation.step == OperationStep::Copy {
            self.create_copy(world, node, location.clone());
            let new_copies = vec![PendingCopy { volume, node, location }];
            self.store(world, Operation { new_copies, ..operation.clone() });
            return StepOutcome::Completed;
        }

        let is_complete = operation.step == OperationStep::Switch;
        if is_complete {
            self.incomplete_copies.remove(&(node, location.clone()));
        }
        propose(world, VolumeUpdate::Seed { volume, node, location, is_complete })
    }

    fn create_copy(&mut self, world: &mut World, node: NodeId, location: Location) {
        storage(world, node).create(location.clone(), SortedSet::new());
        self.incomplete_copies.insert((node, location));
    }
}

fn copy_location(operation: &Operation) -> Location {
    Location::Docker(format!("copy-{}", operation.id))
}

fn storage(world: &mut World, node: NodeId) -> &mut Storage {
    &mut world.nodes.get_mut(&node).expect("no node is removed").runtime.storage
}

fn record_stopped(world: &mut World, services: SortedSet<ServiceName>) {
    world.command(Command::Backup(Box::new(BackupUpdate::Stopping(services))));
}

fn propose(world: &mut World, update: VolumeUpdate) -> StepOutcome {
    match world.command(Command::Volume(update)) {
        CommandResult::Refused(refusal) => failure(refusal.to_string()),
        CommandResult::Done { .. } | CommandResult::Unchanged { .. } => StepOutcome::Completed,
    }
}

fn failure(message: String) -> StepOutcome {
    StepOutcome::Failed(OperationError { message, hint: None })
}
