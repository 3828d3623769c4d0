//! Queries on the services that have a [standby](crate::standby).

use crate::backup::VolumeName;
use crate::id::{ReplicaId, ServiceName};
use crate::spec::Service;
use crate::spec::template::Template;
use crate::state::{Placement, PlacementState, State};
use crate::volume::VolumeRecord;
use crate::volume::standby::password::{PasswordTest, login_variables};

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

impl PasswordTest {
    /// The test whose result applies to a container that is created now.
    pub fn current(state: &State, service: &ServiceName) -> Option<PasswordTest> {
        let deployed = state.services.get(service)?;
        let variables = login_variables(&deployed.spec().env, &deployed.spec().container.files);

        let names = variables.values().flat_map(Template::secrets);
        let secrets = names.filter_map(|name| state.secret(&service.project, name));
        let secret_versions = secrets.map(|(name, record)| (name, record.version)).collect();
        Some(PasswordTest { template: deployed.template(), secret_versions })
    }
}
