//! Volumes that services only read, such as a Compose project's `./media:/media:ro`. Their content is a *seed*: it was
//! copied from existing data before the first deploy. It exists on one node like any other volume, so it is backed up,
//! but no service has changed it, so it can also be copied again.

use crate::backup::VolumeName;
use crate::id::ServiceName;
use crate::state::State;
use crate::version::ClusterVersion;
use crate::volume::VolumeStatus;

impl State {
    /// The volumes that this service mounts, and that no service writes to.
    pub fn read_only_volumes(&self, service: &ServiceName) -> Vec<VolumeName> {
        let Some(deployed) = self.services.get(service) else { return Vec::new() };
        let mounted = deployed.spec().named_volumes().map(|volume| VolumeName::of(service, volume));
        mounted.filter(|volume| self.current_volume(volume).is_some() && !self.has_writer(volume)).collect()
    }

    /// Whether a seed may become the content of this volume, because that replaces no data.
    pub fn accepts_seed(&self, volume: &VolumeName) -> bool {
        self.current_volume(volume).is_none_or(|record| record.is_unused_seed()) || self.is_lost_seed(volume)
    }

    /// Whether the volume is missing or lost, and services only read it.
    pub fn is_lost_seed(&self, volume: &VolumeName) -> bool {
        let status = self.volumes.get(volume).map(|record| record.status);
        !self.version.is_replay_before(ClusterVersion::V3)
            && matches!(status, Some(VolumeStatus::Missing | VolumeStatus::Lost))
            && !self.has_writer(volume)
    }

    /// Whether a service needs replicas, but one of its volumes is unavailable or on a dead node.
    pub fn lacks_volume(&self, service: &ServiceName) -> bool {
        let Some(deployed) = self.services.get(service).filter(|deployed| deployed.runs_or_sleeps()) else {
            return false;
        };
        let mut mounted = self.mounted_volumes(service, deployed.spec());
        self.unavailable_volume(service, deployed.spec()).is_some()
            || mounted.any(|(_, record)| self.nodes.get(&record.node).is_some_and(|node| node.dead))
    }

    fn has_writer(&self, volume: &VolumeName) -> bool {
        let mut in_project = self.services.iter().filter(|(name, _)| name.project == volume.project);
        in_project.any(|(name, deployed)| {
            self.any_spec(name, deployed, |spec| spec.written_volumes().any(|written| *written == volume.volume))
        })
    }
}
