//! Simulated users who rename the database service and its volume. As on a server, their commands first pass the
//! data-safety guard, which refuses those that could lose data.

use orca_cluster::guard::{self, Intent};
use orca_cluster::hazard::Hazard;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, CommandResult};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Project, VolumeSource};
use orca_model::volume::VolumeStatus;
use orca_model::volume::command::VolumeUpdate;
use rand::Rng;

use super::World;

/// The database and its volume alternate between these names.
const SERVICES: [&str; 2] = ["db", "pg"];
const VOLUMES: [&str; 2] = ["data", "store"];

impl World {
    /// Commits a user's command unless the guard refuses it.
    pub fn request(&mut self, command: Command, allow_empty_volumes: bool) -> Result<CommandResult, Hazard> {
        guard::check(&self.state, &command, &Intent { allow_empty_volumes, ..Intent::default() })?;
        Ok(self.command(command))
    }

    /// Like [`World::request`], but only records a refusal in the trace.
    pub fn try_request(&mut self, command: Command, allow_empty_volumes: bool) {
        if let Err(hazard) = self.request(command, allow_empty_volumes) {
            self.record(format!("refused: {}", hazard.message));
        }
    }
}

/// The current name of the database's volume.
pub fn volume_name(world: &World) -> Label {
    let mounted = world.state.services.values().flat_map(|deployed| deployed.spec().named_volumes());
    let recorded = world.state.volumes.keys().map(|name| &name.volume);
    let found = mounted.chain(recorded).find(|name| VOLUMES.contains(&name.as_str()));

    found.cloned().unwrap_or_else(|| label(VOLUMES[0]))
}

/// In runs with an odd seed, randomly renames the database service or its volume, or does nothing.
pub fn perform_random_action(world: &mut World) {
    if world.seed.is_multiple_of(2) {
        return;
    }

    let command = match world.rng.random_range(0..10) {
        0 | 1 => rename_service(world),
        2 => Some(rename_volume(world)),
        3 => edit_volume_name(world),
        _ => None,
    };

    if let Some(command) = command {
        world.try_request(command, false);
    }
}

fn rename_service(world: &mut World) -> Option<Command> {
    let mut put = redeploy_current_services(world);
    let mut spec = SERVICES.iter().find_map(|name| put.services.remove(&label(name)))?;
    spec.name = other_name(SERVICES, &spec.name);

    put.services.insert(spec.name.clone(), spec);
    put.prune = world.rng.random_bool(0.7);
    Some(Command::PutServices(put))
}

fn rename_volume(world: &World) -> Command {
    let volume = VolumeName { project: label("app"), volume: volume_name(world) };
    Command::Volume(VolumeUpdate::Rename { to: other_name(VOLUMES, &volume.volume), volume })
}

/// Changes the volume's name in the service files without `orca volume rename`. The guard must refuse this deploy,
/// because the database would start on an empty volume.
fn edit_volume_name(world: &World) -> Option<Command> {
    let mut put = redeploy_current_services(world);
    let spec = put.services.values_mut().find(|spec| SERVICES.contains(&spec.name.as_str()))?;
    let service = ServiceName::new(label("app"), spec.name.clone());
    let volume = volume_name(world);

    world.state.services[&service].settled?;
    world
        .state
        .current_volume(&VolumeName::of(&service, &volume))
        .filter(|record| record.status == VolumeStatus::Ready)?;

    spec.volumes[0].source = VolumeSource::Named(other_name(VOLUMES, &volume));
    Some(Command::PutServices(put))
}

/// A deploy of all existing services with their current specifications.
fn redeploy_current_services(world: &World) -> PutServices {
    let present = world.state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let services: SortedMap<_, _> =
        present.map(|(name, deployed)| (name.service.clone(), deployed.spec().clone())).collect();

    PutServices::replacing_project(Project::new(label("app"), services))
}

fn other_name(names: [&str; 2], current: &Label) -> Label {
    label(if current.as_str() == names[0] { names[1] } else { names[0] })
}

fn label(text: &str) -> Label {
    Label::new(text).expect("the names are valid labels")
}
