//! Queries on the services that have a [standby](crate::standby).

use crate::backup::VolumeName;
use crate::id::{ReplicaId, ServiceName};
use crate::spec::Service;
use crate::state::{Placement, PlacementState, State};
use crate::volume::VolumeRecord;

impl State {
    /// The volume that the target revision of a service replicates.
    pub fn standby_volume(&self, service: &ServiceName) -> Option<VolumeName> {
        self.standby_volume_in(service, self.services.get(service)?.spec())
    }

    /// The volume that a replica with this specification replicates. Previews and rehearsals have no standby.
    pub fn standby_volume_in(&self, service: &ServiceName, spec: &Service) -> Option<VolumeName> {
        let volume = spec.standby_volume()?;
        let is_copy = self.recovery.is_rehearsal || self.is_temporary_preview(&service.project);
        (!is_copy).then(|| VolumeName::of(service, volume))
    }

    /// The [replicated volume](State::standby_volume) of a service and its record, once it exists.
    pub fn standby_record(&self, service: &ServiceName) -> Option<(VolumeName, &VolumeRecord)> {
        let volume = self.standby_volume(service)?;
        let record = self.current_volume(&volume)?;
        Some((volume, record))
    }

    /// The serving replica of a service that has a standby.
    pub fn primary_replica(&self, service: &ServiceName) -> Option<(ReplicaId, &Placement)> {
        self.placements.of(service).find(|(_, placement)| placement.state == PlacementState::Serve)
    }

    pub fn standby_replica(&self, service: &ServiceName) -> Option<(ReplicaId, &Placement)> {
        self.placements.of(service).find(|(_, placement)| placement.state == PlacementState::Standby)
    }
}
