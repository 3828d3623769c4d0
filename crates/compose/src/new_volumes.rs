//! Decides which volumes a deploy must fill from their [seeds](SeedSource), for both the CLI and a Git push.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::spec::{Project, Service};
use orca_model::volume::status::ListedVolume;
use orca_model::volume::{UNUSED_SEED_GENERATION, VolumeStatus};

use crate::SeedSource;

/// The volumes of a deploy that have a seed.
#[derive(Debug)]
pub struct NewVolumes<'a> {
    pub sources: SortedMap<VolumeName, &'a SeedSource>,
}

#[derive(Debug, thiserror::Error)]
#[error("volume {0} is being deleted")]
pub struct VolumeBeingDeleted(pub VolumeName);

impl<'a> NewVolumes<'a> {
    /// The volumes that the services in `only` mount. An empty list selects all services.
    pub fn mounted_by(project: &Project, only: &[Label], seeds: &'a SortedMap<String, SeedSource>) -> NewVolumes<'a> {
        let selected = project.services.iter().filter(|(name, _)| only.is_empty() || only.contains(*name));
        let mounted = selected.flat_map(|(_, service)| service.named_volumes());
        let sources = mounted.filter_map(|label| Some((volume_name(project, label), seeds.get(label.as_str())?)));
        NewVolumes { sources: sources.collect() }
    }

    /// Removes the volumes whose data the cluster already has, and returns the warnings about them.
    pub fn remove_existing(&mut self, listed: &[ListedVolume]) -> Result<Vec<String>, VolumeBeingDeleted> {
        let mut warnings = Vec::new();
        for existing in listed.iter().filter(|volume| volume.status != VolumeStatus::Absent && !is_unused_copy(volume))
        {
            let volume = &existing.name;
            let Some(source) = self.sources.get(volume) else { continue };

            // No container has changed a read-only directory, so a new copy is as good as the lost one.
            let is_read_only = matches!(source, SeedSource::Directory { is_data: false, .. });
            if is_read_only && matches!(existing.status, VolumeStatus::Missing | VolumeStatus::Lost) {
                warnings
                    .push(format!("volume {volume} no longer exists on its node, so its directory is copied again"));
                continue;
            }

            if existing.status == VolumeStatus::Deleting {
                return Err(VolumeBeingDeleted(volume.clone()));
            }
            if existing.services.is_empty() && !is_read_only {
                warnings.push(format!(
                    "volume {volume} already exists and keeps its data; to copy the data again: orca volume rm {volume}"
                ));
            }
            self.sources.remove(volume);
        }

        Ok(warnings)
    }

    /// The Docker volumes that the caller must search for.
    pub fn docker_names(&self) -> SortedSet<String> {
        let names = self.sources.values().filter_map(|source| match source {
            SeedSource::Docker { name, .. } => Some(name.clone()),
            SeedSource::Directory { .. } => None,
        });
        names.collect()
    }
}

/// Whether a failed deploy left this volume. It is copied again, because its source may have changed since.
pub fn is_unused_copy(volume: &ListedVolume) -> bool {
    volume.generation == UNUSED_SEED_GENERATION && volume.status == VolumeStatus::Ready
}

/// The services that mount a volume, and those that must run on their node because of other volumes.
pub fn colocated_services(project_services: &SortedMap<Label, Service>, volume: &Label) -> Vec<Service> {
    let mut volumes = SortedSet::from([volume]);
    loop {
        let services: Vec<&Service> = project_services
            .values()
            .filter(|service| service.named_volumes().any(|mounted| volumes.contains(mounted)))
            .collect();
        let before = volumes.len();
        volumes.extend(services.iter().copied().flat_map(Service::named_volumes));
        if volumes.len() == before {
            return services.into_iter().cloned().collect();
        }
    }
}

fn volume_name(project: &Project, label: &Label) -> VolumeName {
    VolumeName { project: project.name.clone(), volume: label.clone() }
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{SourceFile, project};

    use super::*;

    fn service(name: &str, volumes: &[&str]) -> String {
        let volumes: Vec<String> =
            volumes.iter().map(|volume| format!("{{ name = '{volume}', path = '/{volume}' }}")).collect();
        format!("[[service]]\nname = '{name}'\nimage = 'a'\nvolume = [{}]\n", volumes.join(", "))
    }

    #[test]
    fn services_are_colocated_through_all_their_volumes() {
        let text =
            [service("a", &["x"]), service("b", &["x", "y"]), service("c", &["y"]), service("d", &["z"])].concat();
        let project = project(&SourceFile { name: "service.toml".to_owned(), text }, &"p".parse().unwrap()).unwrap();
        let services = colocated_services(&project.services, &"x".parse().unwrap());
        assert_eq!(Vec::from_iter(services.iter().map(|service| service.name.as_str())), ["a", "b", "c"]);
    }
}
