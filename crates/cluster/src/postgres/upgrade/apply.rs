//! The changes of the state during the major upgrade of a PostgreSQL database.

use orca_model::backup::VolumeName;
use orca_model::command::Refusal;
use orca_model::event::EventKind;
use orca_model::id::ServiceName;
use orca_model::operation::{OperationKind, OperationStep};
use orca_model::volume::command::{NewCopy, VolumeRefusal};
use orca_model::volume::{REPLACED_VOLUME_RETENTION, RetainedReason};

use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Makes the converted copy current, and starts the service. The same log entry then deploys the new image.
    pub(crate) fn finish_upgrade(
        &mut self,
        service: &ServiceName,
        volume: &VolumeName,
        copy: NewCopy,
    ) -> Result<(), Refusal> {
        let is_stopped = self.active_service(service)?.stopped;
        let record = self.state.volumes.get(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
        let node = record.node;

        // A container of the service could have written to the old copy since it was read.
        if !is_stopped || self.state.placements_of(service).any(|(_, placement)| placement.node == node) {
            return Err(VolumeRefusal::InUse { volume: volume.clone(), service: service.clone() }.into());
        }

        let old_copy = self.state.describe_copy(node, &record.location);
        let expires = self.wall_time() + REPLACED_VOLUME_RETENTION;
        self.switch_volumes(node, [(volume.clone(), copy)].into(), RetainedReason::Superseded, Some(expires))?;

        // A failed rollout returns to the settled revision, whose image cannot open the new data.
        self.set_stopped(service, false)?;
        self.active_service(service)?.settled = None;

        let text = format!("volume {volume} was upgraded; {old_copy} is kept until {}", expires.format_utc_minute());
        self.emit(EventKind::VolumeRetained, Some(service), text);
        Ok(())
    }

    /// Refuses to start a service while an upgrade reads its data.
    pub(crate) fn check_not_upgrading(&self, service: &ServiceName) -> Result<(), Refusal> {
        for operation in self.state.operations.active() {
            let OperationKind::PostgresUpgrade { volume, .. } = &operation.kind else { continue };
            if operation.stopped_services.contains(service) && operation.step != OperationStep::StartServices {
                return Err(
                    VolumeRefusal::Held { volume: volume.clone(), operation: operation.kind.to_string() }.into()
                );
            }
        }
        Ok(())
    }
}
