//! Decides which services of a deploy or a rollback may change the major version of a PostgreSQL database, and whether
//! the data of one can be upgraded.
//!
//! Only a node knows the [versions](orca_model::postgres::version) of an image and of a volume. Every service with
//! data that gets another image is therefore a candidate, which the leader describes to the node of its volumes.

pub(crate) mod apply;

use orca_model::backup::VolumeName;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry};
use orca_model::desired::DesiredReplica;
use orca_model::event::Actor;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::image::command::{ImageCommand, ResolvedImage};
use orca_model::postgres::version::{PGDATA, VersionConflict};
use orca_model::spec::Service;
use orca_model::state::{DeployedService, State};
use orca_model::time::Timestamp;
use orca_model::volume::{Location, VolumeKind, VolumeStatus};

use crate::hazard::Hazard;
use crate::image::prefetch::replica_with_data;
use crate::state_change::Apply as _;

/// A service with data that would run another image.
#[derive(Debug, Clone)]
pub struct ImageChange {
    /// The node of its volumes.
    pub node: NodeId,
    /// A replica with the new image.
    pub replica: DesiredReplica,
}

/// An upgrade that may start.
#[derive(Debug, Clone)]
pub struct Upgrade {
    pub volume: VolumeName,
    /// The copy that has the old data.
    pub location: Location,
    pub generation: u32,
    /// The replica that serves the old version, and its description.
    pub serving: ReplicaId,
    pub old_replica: DesiredReplica,
}

/// The state after a deploy, an update or a rollback, if that may give a service with data another image. It is a copy, which
/// is why other commands are recognized first.
pub fn state_after(state: &State, command: &Command) -> Option<State> {
    let may_change_image = if let Command::PutServices(put) = command {
        put.services.values().any(|spec| may_change_image(state, put, spec))
    } else if let Command::Image(ImageCommand::Update(update)) = command {
        // An image that is yet to be pulled is checked by its node.
        matches!(update.image, Some(ResolvedImage::Registry(_) | ResolvedImage::Pinned(_)))
    } else {
        matches!(command, Command::Rollback { .. })
    };
    if !may_change_image {
        return None;
    }

    let mut after = state.clone();
    after.apply(0, Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command: command.clone() });
    Some(after)
}

fn may_change_image(state: &State, put: &PutServices, spec: &Service) -> bool {
    let name = ServiceName::new(put.project.clone(), spec.name.clone());
    if state.mounted_volumes(&name, spec).next().is_none() {
        return false;
    }

    state.services.get(&name).is_none_or(|deployed| {
        deployed.spec().source != spec.source
            || deployed.spec().env.get(PGDATA) != spec.env.get(PGDATA)
            || put.find_changed_image(state, &name, deployed, spec).is_some()
    })
}

/// The services with data whose image differs between two states.
pub fn image_changes(before: &State, after: &State) -> Vec<ImageChange> {
    let mut changes = Vec::new();
    for (name, deployed) in &after.services {
        if before.services.get(name).is_some_and(|earlier| has_same_image(earlier, deployed)) {
            continue;
        }

        let mut volumes = after.mounted_volumes(name, deployed.spec());
        let Some((_, record)) = volumes.find(|(_, record)| record.status == VolumeStatus::Ready) else { continue };
        changes.extend(replica_with_data(after, name).map(|replica| ImageChange { node: record.node, replica }));
    }
    changes
}

fn has_same_image(earlier: &DeployedService, later: &DeployedService) -> bool {
    let old = earlier.target_record();
    let new = later.target_record();
    let has_same_pgdata = old.spec.env.get(PGDATA) == new.spec.env.get(PGDATA);
    old.template == new.template || (old.spec.source == new.spec.source && old.digest == new.digest && has_same_pgdata)
}

/// Checks that the service's data can be converted to resolve this conflict.
pub fn plan(state: &State, service: &ServiceName, conflict: &VersionConflict) -> Result<Upgrade, Hazard> {
    let refusal =
        |cause: &str, hint: String| Hazard { message: format!("{service} cannot be upgraded: {cause}"), hint };
    let not_running = || {
        let hint = format!("deploy and start it with an image of {} first", conflict.old_server());
        refusal("the old version must be running, so that the upgrade can be tested", hint)
    };

    let deployed = state.services.get(service).ok_or_else(not_running)?;
    let mut volumes = state.mounted_volumes(service, deployed.spec());
    let (volume, record) = volumes.find(|(_, record)| record.location == conflict.location).ok_or_else(not_running)?;
    match &record.kind {
        VolumeKind::Named => {}
        VolumeKind::Image { path, .. } => {
            let hint =
                format!("run `orca volume rename {volume} NAME`, and deploy the old version with NAME at {path}");
            return Err(refusal("its data is in a volume of its image", hint));
        }
        VolumeKind::Host { .. } => {
            let hint = "convert it with `pg_upgrade`, or move it to a named volume first".to_owned();
            return Err(refusal("its data is in a host directory", hint));
        }
    }

    if !conflict.is_upgrade() || conflict.unmounted_data_path.is_some() {
        return Err(Hazard { message: conflict.message(service), hint: conflict.hint() });
    }

    let rolling_out = state.services_using(volume).into_iter().find(|user| state.services[user].rollout.is_some());
    if let Some(user) = rolling_out {
        let hint = format!("wait for it, or cancel it with `orca rollback {user}`");
        return Err(refusal(&format!("a rollout of {user} is in progress"), hint));
    }

    let (serving, _) = state.primary_replica(service).ok_or_else(not_running)?;
    Ok(Upgrade {
        volume: volume.clone(),
        location: record.location.clone(),
        generation: record.generation,
        serving,
        old_replica: replica_with_data(state, service).ok_or_else(not_running)?,
    })
}

#[cfg(test)]
mod tests;
