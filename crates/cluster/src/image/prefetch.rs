//! Describes an image to a node that has no replica of its service: before a volume moves there, or for a temporary
//! container. The description is that of a replica, so the node uses the same image identity and registry credentials.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredReplica, Workload};
use orca_model::id::ServiceName;
use orca_model::spec::VolumeSource;
use orca_model::state::State;

use crate::desired::{add_cluster_login, desired_replica};
use crate::image::set_image_user;

/// A replica of the service as it is deployed. Its `secrets` are only the registry credentials.
pub fn deployed_replica(state: &State, service: &ServiceName) -> Option<DesiredReplica> {
    let deployed = state.services.get(service)?;
    let revision = deployed.template();
    let record = deployed.revisions.get(&revision)?;

    let registry = record.spec.registry.iter().flat_map(|registry| [&registry.username, &registry.password]);
    let credentials: SortedSet<&str> = registry.flat_map(|text| text.secrets()).collect();
    let resolve_secret =
        |name: &str| Some(state.secret(&service.project, name).filter(|_| credentials.contains(name))?.0);

    let mut desired =
        desired_replica(service, revision, DesiredPhase::Prepare, record, record, resolve_secret, SortedMap::new());
    add_cluster_login(&mut desired, state);
    if let Workload::Container(container) = &mut desired.workload {
        set_image_user(container, state, service);
    }
    Some(desired)
}

/// A replica of the service with its secrets, and with those of its volumes that exist.
pub fn replica_with_data(state: &State, service: &ServiceName) -> Option<DesiredReplica> {
    let deployed = state.services.get(service)?;
    let spec = deployed.spec();
    let mut replica = deployed_replica(state, service)?;
    for name in spec.replica_secrets() {
        replica.secrets.extend(state.secret(&service.project, name).map(|(secret, _)| (name.to_owned(), secret)));
    }

    let Workload::Container(container) = &mut replica.workload else { return None };
    let is_command = false;
    container.mount_volumes(state, service, spec, is_command);
    container.previous_image = deployed.previous_image(deployed.revisions.get(&deployed.template())?);
    container.mounts.retain(|_, mount| !mount.create);
    let mounts = &container.mounts;
    container
        .volumes
        .retain(|volume| !matches!(volume.source, VolumeSource::Named(_)) || mounts.contains_key(&volume.path));
    Some(replica)
}
