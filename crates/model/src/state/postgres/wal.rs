//! The volumes whose [WAL is archived](crate::postgres::wal).

use crate::backup::VolumeName;
use crate::id::ServiceName;
use crate::postgres::wal::{WalArchiving, WalSource};
use crate::spec::{Service, ServiceBackup};
use crate::state::State;

impl State {
    /// The volume with the data directory of a service that archives its WAL. Previews and rehearsals archive nothing.
    pub fn wal_volume(&self, service: &ServiceName) -> Option<VolumeName> {
        self.wal_volume_in(service, self.services.get(service)?.spec())
    }

    /// The settings with which a replica of this specification archives its WAL.
    pub fn wal_archiving(&self, service: &ServiceName, spec: &Service) -> Option<WalArchiving> {
        let record = self.volumes.get(&self.wal_volume_in(service, spec)?)?;
        let spool_max = spec.backup.as_ref()?.wal_spool_max.unwrap_or(ServiceBackup::WAL_SPOOL_MAX);
        Some(WalArchiving { source: WalSource { volume: record.id, generation: record.data_generation() }, spool_max })
    }

    /// The services that archive their WAL, and their volumes.
    pub fn wal_volumes(&self) -> impl Iterator<Item = (&ServiceName, VolumeName)> {
        self.services.iter().filter_map(|(name, deployed)| Some((name, self.wal_volume_in(name, deployed.spec())?)))
    }

    /// The settings with which the volume's WAL is archived, if it is.
    pub fn wal_archiving_of(&self, volume: &VolumeName) -> Option<WalArchiving> {
        let (service, _) = self.wal_volumes().find(|(_, archived)| archived == volume)?;
        self.wal_archiving(service, self.services.get(service)?.spec())
    }

    fn wal_volume_in(&self, service: &ServiceName, spec: &Service) -> Option<VolumeName> {
        let volume = spec.wal_volume()?;
        let is_copy = self.recovery.is_rehearsal || self.is_temporary_preview(&service.project);
        (!is_copy).then(|| VolumeName::of(service, volume))
    }
}
