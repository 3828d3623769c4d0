//! `orca volume rename`. The data stays in its Docker volume, so no container restarts. Every stored revision gets the new
//! name, so that a rollback mounts the same data.
//!
//! An image volume becomes a named volume, which each revision of its service mounts at the same path.

use orca_model::backup::VolumeName;
use orca_model::event::EventKind;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Service, Strategy, Volume, VolumeSource};
use orca_model::state::State;
use orca_model::volume::command::VolumeRefusal;
use orca_model::volume::history::Rename;
use orca_model::volume::{VolumeKind, VolumeRecord, VolumeStatus};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn rename_volume(&mut self, volume: &VolumeName, to: &Label) -> Result<(), VolumeRefusal> {
        check_rename(self.state, volume, to)?;
        self.perform_rename(volume, to);

        // The next update of a preview copies the new name from its original.
        let previews = self.state.previews.iter().filter(|(_, preview)| preview.from == volume.project);
        let projects: Vec<Label> = previews.map(|(project, _)| project.clone()).collect();
        for project in projects {
            let copy = VolumeName { project, volume: volume.volume.clone() };
            if check_rename(self.state, &copy, to).is_ok() {
                self.perform_rename(&copy, to);
            }
        }
        Ok(())
    }

    fn perform_rename(&mut self, volume: &VolumeName, to: &Label) {
        let renamed = VolumeName { project: volume.project.clone(), volume: to.clone() };
        let mut record = self.state.volumes.remove(volume).expect("the rename was checked");
        let kind = std::mem::replace(&mut record.kind, VolumeKind::Named);
        let rename = Rename { id: record.id, from: volume.volume.clone(), to: to.clone(), at: self.wall_time() };
        self.state.volumes.insert(renamed.clone(), record);
        self.state.volume_history.record_rename(&volume.project, rename);

        self.state.backups.volumes.remove(&renamed);
        if let Some(mut backups) = self.state.backups.volumes.remove(volume) {
            if let Some(last) = &mut backups.last {
                last.volume = renamed.clone();
            }
            self.state.backups.volumes.insert(renamed.clone(), backups);
        }

        rename_references(self.state, volume, to);
        if let VolumeKind::Image { service, path } = kind
            && let Some(owner) = self.state.services.get_mut(&ServiceName::new(volume.project.clone(), service))
        {
            for revision in owner.revisions.values_mut() {
                add_mount(&mut revision.spec, to, &path);
            }
        }

        self.emit_volume_event(EventKind::VolumeAdopted, &renamed, format!("volume {volume} was renamed to {renamed}"));
    }
}

fn check_rename(state: &State, volume: &VolumeName, to: &Label) -> Result<(), VolumeRefusal> {
    let record = state.current_volume(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
    if state.active_move().is_some_and(|active| active.destinations.contains_key(volume)) {
        return Err(VolumeRefusal::MoveInProgress);
    }

    let renamed = VolumeName { project: volume.project.clone(), volume: to.clone() };
    let reason = if renamed == *volume {
        Some("it already has that name".to_owned())
    } else if let Some(user) = state.services_using(&renamed).pop_first() {
        Some(format!("{user} already mounts {renamed}; choose another name, or roll that service back first"))
    } else if state.volumes.contains_key(&renamed) {
        Some(format!("{renamed} exists; choose another name, or delete it first with `orca volume rm {renamed}`"))
    } else {
        source_refusal_reason(state, volume, record)
    };
    reason.map_or(Ok(()), |reason| Err(VolumeRefusal::CannotRename { volume: volume.clone(), reason }))
}

fn source_refusal_reason(state: &State, volume: &VolumeName, record: &VolumeRecord) -> Option<String> {
    if record.status == VolumeStatus::Deleting {
        return Some("it is being deleted".to_owned());
    }

    match &record.kind {
        VolumeKind::Named => None,
        VolumeKind::Host { .. } => Some("it is a host directory, which services mount by its path".to_owned()),
        VolumeKind::Image { service, path } => {
            let owner = ServiceName::new(volume.project.clone(), service.clone());
            let deployed = state.services.get(&owner)?;
            let is_single = deployed.spec().replicas_max() <= 1
                && deployed.rollout.is_none()
                && state.placements_of(&owner).count() <= 1;

            (!is_single).then(|| {
                format!("{path} would become a named volume, so {owner} must have one replica and no rollout or command running")
            })
        }
    }
}

fn rename_references(state: &mut State, volume: &VolumeName, to: &Label) {
    let services: Vec<ServiceName> =
        state.services.keys().filter(|name| name.project == volume.project).cloned().collect();
    for name in services {
        let deployed = state.services.get_mut(&name).expect("it was listed above");
        for revision in deployed.revisions.values_mut() {
            rename_mounts(&mut revision.spec.volumes, &volume.volume, to);
        }

        let read_only = deployed.attempts.all.iter_mut().flat_map(|attempt| &mut attempt.read_only_volumes);
        for label in read_only.filter(|label| **label == volume.volume) {
            label.clone_from(to);
        }
    }

    for (name, mounts) in &mut state.volume_history.removed_mounts {
        if name.project == volume.project {
            rename_mounts(mounts, &volume.volume, to);
        }
    }
}

fn rename_mounts(mounts: &mut [Volume], from: &Label, to: &Label) {
    let source = VolumeSource::Named(from.clone());
    for mount in mounts.iter_mut().filter(|mount| mount.source == source) {
        mount.source = VolumeSource::Named(to.clone());
    }
}

/// Also applies the restrictions of a named volume, so that the revision stays valid.
fn add_mount(spec: &mut Service, name: &Label, path: &str) {
    let is_covered = spec.volumes.iter().any(|mount| mount.path == path) || spec.container.tmpfs.contains_key(path);
    if is_covered || spec.is_module() {
        return;
    }

    let source = VolumeSource::Named(name.clone());
    spec.volumes.push(Volume {
        source,
        path: path.to_owned(),
        subpath: None,
        backup: None,
        read_only: false,
        shared: false,
    });
    spec.container.shared_paths.remove(path);
    spec.container.ephemeral_paths.remove(path);

    spec.replicas = spec.replicas.min(1);
    spec.autoscale = None;
    spec.deploy.strategy = Strategy::Recreate;
    spec.deploy.auto_promote = None;
}
