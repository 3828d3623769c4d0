//! The move of volumes to another node. The cluster runs one at a time.
//!
//! The record lets any leader clean up after the one that ran the move: it names the incomplete copies and the services
//! that must be started again.

use crate::backup::VolumeName;
use crate::collections::{SortedMap, SortedSet};
use crate::id::ServiceName;
use crate::spec::Service;
use crate::state::{DeployedService, PlacementState, State};
use crate::volume::moving::{VolumeMove, VolumeMovePhase};
use crate::volume::{Location, VolumeKind, VolumeStatus};

/// Volumes and services that must be on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeGroup {
    pub volumes: SortedSet<VolumeName>,
    pub services: SortedSet<ServiceName>,
}

impl State {
    /// The services that mount a volume, also read-only, or that would mount it again if their rollout failed.
    pub fn services_using(&self, volume: &VolumeName) -> SortedSet<ServiceName> {
        let in_project = self.services.iter().filter(|(name, _)| name.project == volume.project);
        let record = self.volumes.get(volume);
        let users = in_project.filter(|(name, deployed)| match record.map(|record| (&record.kind, &record.location)) {
            // A directory that is declared shared or ephemeral, or no longer mounted, does not bind its service.
            Some((VolumeKind::Host { service, .. }, Location::Host(host))) => {
                name.service == *service
                    && deployed
                        .target_and_fallback_records()
                        .any(|record| record.spec.exclusive_host_paths().any(|path| path == host))
            }
            Some((VolumeKind::Image { service, .. } | VolumeKind::Host { service, .. }, _)) => name.service == *service,
            Some((VolumeKind::Named, _)) | None => {
                self.any_spec(name, deployed, |spec| spec.named_volumes().any(|name| *name == volume.volume))
            }
        });
        users.map(|(name, _)| name.clone()).collect()
    }

    /// As [`services_using`](State::services_using), but without a service in which another mount hides this image
    /// volume. Such a volume still moves with its service, but it can be deleted.
    pub fn services_mounting(&self, volume: &VolumeName) -> SortedSet<ServiceName> {
        let mut services = self.services_using(volume);
        if let Some(VolumeKind::Image { path, .. }) = self.volumes.get(volume).map(|record| &record.kind) {
            services.retain(|name| {
                self.services
                    .get(name)
                    .is_some_and(|deployed| self.any_spec(name, deployed, |spec| is_image_path_visible(spec, path)))
            });
        }
        services
    }

    /// Tests the specifications that a service runs, or may run when its rollout ends.
    pub(crate) fn any_spec(
        &self,
        name: &ServiceName,
        deployed: &DeployedService,
        test: impl Fn(&Service) -> bool,
    ) -> bool {
        let placed = self.placements_of(name).filter_map(|(_, placement)| deployed.revisions.get(&placement.revision));
        deployed.target_and_fallback_records().chain(placed).any(|record| test(&record.spec))
    }

    /// These volumes, the services that use them, the other volumes of those services, and so on.
    pub fn volume_group<'a>(&self, volumes: impl IntoIterator<Item = &'a VolumeName>) -> VolumeGroup {
        let mut group = VolumeGroup::default();
        let mut pending: Vec<VolumeName> = volumes.into_iter().cloned().collect();
        let Some(project) = pending.first().map(|volume| volume.project.clone()) else { return group };
        let in_project =
            self.volumes.iter().filter(|(name, record)| name.project == project && is_current(record.status));
        let users: SortedMap<_, _> = in_project.map(|(volume, _)| (volume, self.services_using(volume))).collect();

        while let Some(volume) = pending.pop() {
            let Some(services) = users.get(&volume).filter(|_| !group.volumes.contains(&volume)) else { continue };
            let shared = users.iter().filter(|(_, others)| !others.is_disjoint(services));
            pending.extend(shared.map(|(other, _)| (*other).clone()));
            group.services.extend(services.iter().cloned());
            group.volumes.insert(volume);
        }
        group
    }

    /// The move that has not ended yet, if there is one.
    pub fn active_move(&self) -> Option<&VolumeMove> {
        self.volume_move.as_ref().filter(|current| current.phase != VolumeMovePhase::Ended)
    }

    /// The services that an ended move has started again, and that have no new replica yet. They may return to their data
    /// on a drained node only while a move's record names them.
    pub fn restarting_after_move(&self) -> SortedSet<ServiceName> {
        let ended = self.volume_move.iter().filter(|current| current.phase == VolumeMovePhase::Ended);
        ended
            .flat_map(|current| &current.stopped)
            .filter(|service| self.lacks_serving_replica(service))
            .cloned()
            .collect()
    }

    /// Whether the service should have replicas, but none is placed to serve.
    fn lacks_serving_replica(&self, service: &ServiceName) -> bool {
        self.services.get(service).is_some_and(|deployed| deployed.desired_replicas() > 0)
            && self.placements_of(service).all(|(_, placement)| placement.state != PlacementState::Serve)
    }

    /// Whether a move has stopped this service, or has just started it again.
    pub fn is_stopped_for_move(&self, service: &ServiceName) -> bool {
        self.volume_move.as_ref().is_some_and(|current| current.stopped.contains(service))
    }
}

/// Whether no volume or tmpfs of the specification hides the image volume at this path.
fn is_image_path_visible(spec: &Service, path: &str) -> bool {
    spec.volumes.iter().all(|other| other.path != path) && !spec.container.tmpfs.contains_key(path)
}

/// Whether a volume with this status has a current copy that is not being deleted.
fn is_current(status: VolumeStatus) -> bool {
    matches!(status, VolumeStatus::New | VolumeStatus::Ready | VolumeStatus::Missing | VolumeStatus::Lost)
}
