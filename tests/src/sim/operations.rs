//! The simulator workload that runs concurrent long operations of every kind, while steps fail, users cancel them and
//! leaders change.
//!
//! The real state machine decides. This module is its driver, and [`effects`] executes the steps.

mod effects;

use std::time::Duration;

use orca_cluster::operation::transfers::abandoned_move;
use orca_cluster::operation::{OperationPlanner, OperationRequest, StepOutcome, cancel, must_stop};
use orca_model::backup::{BackupUpdate, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::id::{NodeId, OperationId, ServiceName};
use orca_model::operation::{Operation, OperationKind, OperationUpdate, Operations};
use orca_model::spec::Settings;
use orca_model::volume::Location;
use orca_model::volume::command::VolumeUpdate;
use rand::Rng;

use super::{Faults, Setup, SimEvent, World, invariant, workload};

const TICK: Duration = Duration::from_millis(200);
/// The number of ticks in which operations are submitted and disturbed.
const ACTIVE_TICKS: u32 = 400;
/// Several times the duration of all operations that can be active together.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const ACTIVE_OPERATIONS_MAX: usize = 6;
/// Service `dbN` has the volume `dataN`.
const SERVICE_COUNT: u32 = 3;

#[derive(Debug, Default)]
struct Driver {
    /// The term of the leader that has the following two fields in its memory.
    term: u64,
    /// The operations that the leader runs, with the outcome of a step that has ended but is not recorded yet.
    running: SortedMap<OperationId, Option<StepOutcome>>,
    /// The rows that the final copy of each move, or the conversion of each upgrade, has read.
    copied_rows: SortedMap<OperationId, SortedSet<u64>>,
    last_id: u64,
    /// Whether steps can fail.
    has_failures: bool,
    /// The copies that were created and never completed.
    incomplete_copies: SortedSet<(NodeId, Location)>,
    /// The restores that have data staged on a node.
    staged: SortedSet<OperationId>,
}

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 2, faults: Faults::default() });
    world.workload = "operations";
    deploy(&mut world);
    settle(&mut world);

    let mut driver = Driver { has_failures: true, ..Driver::default() };
    world.faults = Faults { leaders: true, agents: seed.is_multiple_of(2), ..Faults::default() };
    world.schedule(1_000, SimEvent::Fault);
    for _ in 0..ACTIVE_TICKS {
        driver.tick(&mut world);
        driver.disturb(&mut world);
    }

    world.faults = Faults::default();
    driver.has_failures = false;
    driver.finish_operations(&mut world);
    settle(&mut world);

    invariant::operations::check_settled(&world, &driver.incomplete_copies, &driver.staged);
    world
}

impl Driver {
    fn store(&mut self, world: &mut World, operation: Operation) {
        let Operation { id, kind, status, step, is_waiting, .. } = &operation;
        world.record(format!("{id}, {kind}: {status}, {step}, waiting: {is_waiting}"));

        let update = OperationUpdate { parent: world.state.operations.revision, operation };
        world.commit(Command::Operation(Box::new(update)), Actor::Orca);
        world.notify_leader_of_state();
        invariant::operations::check_locks(world, &world.state.operations);
    }

    fn next_id(&mut self) -> OperationId {
        self.last_id += 1;
        OperationId(self.last_id)
    }

    fn tick(&mut self, world: &mut World) {
        world.advance(TICK);
        invariant::operations::check_current_copies(world, &self.incomplete_copies);
        if world.leader.is_none() {
            return;
        }
        if self.term != world.term {
            self.take_over(world);
        }

        let ids: Vec<OperationId> = world.state.operations.active().map(|operation| operation.id).collect();
        for id in ids {
            if world.rng.random_bool(0.5) {
                self.drive(world, id);
            }
        }
    }

    /// Starts the term of a new leader, which has only the cluster state.
    fn take_over(&mut self, world: &mut World) {
        self.term = world.term;
        self.running.clear();
        self.copied_rows.clear();

        let table = world.state.operations.clone();
        let id = self.next_id();
        if let Some(adopted) = planner(world, &table).adopt_stopped_services(id) {
            self.running.insert(id, None);
            self.store(world, adopted);
        }
        if let Some(id) = abandoned_move(&world.state, &table) {
            world.command(Command::Volume(VolumeUpdate::AbortMove { id, reason: "the leader was lost".to_owned() }));
        }
    }

    /// Makes one decision, or executes one step. The leader can therefore change between a step and its record.
    fn drive(&mut self, world: &mut World, id: OperationId) {
        let table = world.state.operations.clone();
        let operation = &table.records[&id];
        let planner = planner(world, &table);

        let changed = match self.running.insert(id, None) {
            None => Some(planner.interrupt(operation)),
            Some(Some(outcome)) => Some(planner.advance(operation, outcome)),
            Some(None) if must_stop(operation) => Some(planner.clean_up(operation)),
            Some(None) if operation.is_waiting => planner.admit(operation),
            Some(None) => {
                let outcome = self.execute(world, operation);
                self.running.insert(id, outcome);
                None
            }
        };
        if let Some(changed) = changed {
            self.store(world, changed);
        }
    }

    /// Acts as the users, and sometimes replaces the leader.
    fn disturb(&mut self, world: &mut World) {
        let writer = service(world.rng.random_range(0..SERVICE_COUNT));
        world.write_rows(&writer);
        if world.leader.is_none() || self.term != world.term {
            return;
        }

        let table = world.state.operations.clone();
        let active: Vec<&Operation> = table.active().collect();
        match world.rng.random_range(0..100) {
            0 => world.change_leader(),
            1..=3 if !active.is_empty() => {
                let chosen = active[world.rng.random_range(0..active.len())];
                if let Ok(cancelled) = cancel(chosen, "by a user") {
                    self.store(world, cancelled);
                }
            }
            4..=20 if active.len() < ACTIVE_OPERATIONS_MAX => {
                let id = self.next_id();
                let request = random_request(world, id);
                let submitted = planner(world, &table).submit(id, request);
                self.running.insert(id, None);
                self.store(world, submitted);
            }
            _ => {}
        }
    }

    fn finish_operations(&mut self, world: &mut World) {
        let deadline = world.now + WAIT_TIMEOUT;
        // A leader that was lost may be followed by more than one election.
        let earliest = world.now + Duration::from_secs(5);
        while world.now < earliest || world.state.operations.active().next().is_some() {
            if world.now >= deadline {
                world.fail(&format!("operations do not end: {:#?}", Vec::from_iter(world.state.operations.active())));
            }
            self.tick(world);
        }
    }
}

fn planner<'a>(world: &'a World, operations: &'a Operations) -> OperationPlanner<'a> {
    OperationPlanner { state: &world.state, operations, now: world.now }
}

fn random_request(world: &mut World, id: OperationId) -> OperationRequest {
    let index = world.rng.random_range(0..SERVICE_COUNT);
    let service = service(index);
    let volume = volume(&format!("app/data{index}"));
    let node = world.state.volumes[&volume].node;
    let other_node = *world.nodes.keys().find(|other| **other != node).expect("there are two nodes");

    let mut caller = Actor::Token { id: "t".to_owned(), name: "ops".to_owned() };
    let mut volume_sets = vec![SortedSet::from([volume.clone()])];
    let kind = match world.rng.random_range(0..10) {
        0 => OperationKind::Backup { service: Some(service), includes_state: false, is_retry: false },
        1 => {
            caller = Actor::Orca;
            volume_sets = all_volume_sets();
            OperationKind::Backup { service: None, includes_state: true, is_retry: false }
        }
        2 => {
            volume_sets = all_volume_sets();
            OperationKind::Drill { service: None }
        }
        3 | 4 => OperationKind::Restore { service, snapshot: None, node },
        5 | 6 => OperationKind::Move { volume, to: other_node, move_id: id.0 },
        7 => OperationKind::PreviewCopy { project: service.project, preview: "pr".parse().expect("a label") },
        8 => OperationKind::PostgresUpgrade { service, volume, version: 18, is_dry_run: false },
        _ => {
            let volume = new_volume(id);
            volume_sets = vec![SortedSet::from([volume.clone()])];
            OperationKind::Seed { volume }
        }
    };
    OperationRequest { kind, caller, volume_sets }
}

fn all_volume_sets() -> Vec<SortedSet<VolumeName>> {
    (0..SERVICE_COUNT).map(|index| SortedSet::from([volume(&format!("app/data{index}"))])).collect()
}

/// The volume that a seed or a preview's copy creates.
fn new_volume(id: OperationId) -> VolumeName {
    volume(&format!("new/{id}"))
}

fn volume(name: &str) -> VolumeName {
    name.parse().expect("the name is valid")
}

fn service(index: u32) -> ServiceName {
    format!("app/db{index}").parse().expect("the name is valid")
}

/// Deploys the services, and a repository with a retention policy that both nodes have written to.
fn deploy(world: &mut World) {
    let mut text = String::new();
    for index in 0..SERVICE_COUNT {
        text += &format!(
            "[[service]]\nname = \"db{index}\"\nimage = \"ok:1\"\nvolume = [{{ name = \"data{index}\", path = \"/data\" }}]\n"
        );
    }
    world.command(workload::deploy_command(workload::project(&text), false, true));

    let keep = serde_json::json!({ "last": 3, "daily": 0, "weekly": 0, "monthly": 0, "yearly": 0 });
    let backup = serde_json::json!({ "repository": "/mnt/backups", "keep": keep });
    let backup = Some(serde_json::from_value(backup).expect("the settings are valid"));
    world.command(Command::SetSettings(Box::new(Settings { backup, ..world.state.settings.clone() })));

    let key = world.state.secrets.values().next().expect("every world has a secret").value.clone();
    world.command(Command::Backup(Box::new(BackupUpdate::Key(key))));
    for node in Vec::from_iter(world.nodes.keys().copied()) {
        let repository = "/mnt/backups".parse().expect("the repository is valid");
        world.command(Command::Backup(Box::new(BackupUpdate::Written { node, repository })));
    }
}

fn settle(world: &mut World) {
    if !world.settle(WAIT_TIMEOUT) {
        world.fail(&format!("the cluster does not settle:\n{}", world.describe()));
    }
    world.check_settled();
}
