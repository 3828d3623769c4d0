//! Finds the [warnings](crate::warning) of a plan about volumes and about removed settings.

pub mod capacity;
pub mod forward_auth;
pub mod ineffective;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::command::put::{PutOutcome, PutServices};
use orca_model::event::EventKind;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::merge::version_stem;
use orca_model::spec::{Service, Settings, VolumeSource};
use orca_model::state::State;
use orca_model::volume::VolumeKind;
use orca_model::volume::host_directory::is_system_path;

use crate::warning::Warning;

/// Warnings about services that would start without their data.
///
/// `is_complete` means that `put` has all services of the project's files, so that an absent service may have been renamed.
pub fn service_warnings(state: &State, put: &PutServices, is_complete: bool) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        if is_complete && state.services.get(&name).is_none_or(|deployed| deployed.removal.is_some()) {
            warnings.extend(renamed_service_warning(state, put, &name, spec));
        }
        warnings.extend(
            new_volumes(state, &put.project, spec).filter_map(|volume| deleted_volume_warning(state, &name, volume)),
        );
    }
    warnings
}

/// The unchanged services that stay stopped. The plan's row says so for a changed one.
pub fn stopped_service_warnings(state: &State, outcome: &PutOutcome) -> Vec<Warning> {
    let stopped = outcome.services.iter().filter(|(name, service_outcome)| {
        service_outcome.is_settled() && state.services.get(name).is_some_and(|deployed| deployed.stopped)
    });
    stopped.map(|(name, _)| Warning::StaysStopped(name.clone())).collect()
}

/// Services whose replicas all write to one host directory.
pub fn concurrent_writer_warnings(put: &PutServices) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in put.services.iter().filter(|(_, spec)| spec.replicas_max() > 1) {
        for volume in spec.volumes.iter().filter(|volume| !volume.read_only && !spec.declares_path(&volume.path)) {
            if let VolumeSource::Host(host) = &volume.source
                && !is_system_path(host)
                && !host.ends_with(".sock")
            {
                let service = ServiceName::new(put.project.clone(), label.clone());
                warnings.push(Warning::ConcurrentWriters { service, host: host.clone(), path: volume.path.clone() });
            }
        }
    }
    warnings
}

/// The data that this deploy adds, and that no backup will include although the files do not say so.
pub fn missing_backup_warning(state: &State, put: &PutServices) -> Option<Warning> {
    let has_repository = put.settings.as_deref().unwrap_or(&state.settings).backup.is_some();
    let mut volumes = SortedSet::new();
    for (label, spec) in put.services.iter().filter(|(_, spec)| !spec.has_backups_disabled()) {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let deployed = state.services.get(&name).map(|deployed| deployed.spec().volumes.as_slice()).unwrap_or_default();
        for volume in spec.volumes.iter().filter(|volume| !volume.read_only && !spec.declares_path(&volume.path)) {
            let is_new = deployed.iter().all(|old| old.source != volume.source);
            if !is_new || volume.backup == Some(false) || has_repository && volume.is_backed_up() {
                continue;
            }
            match &volume.source {
                VolumeSource::Named(label) if spec.writes_data_to(label) => {
                    volumes.insert(format!("volume {}", VolumeName::of(&name, label)));
                }
                VolumeSource::Host(host) if !is_system_path(host) && !host.ends_with(".sock") => {
                    volumes.insert(host.clone());
                }
                VolumeSource::Named(_) | VolumeSource::Host(_) | VolumeSource::Nfs(_) => {}
            }
        }
    }
    (!volumes.is_empty()).then(|| Warning::NoBackups { volumes: volumes.into_iter().collect(), has_repository })
}

pub fn settings_warnings(old: &Settings, new: &Settings) -> Vec<Warning> {
    let mut warnings = Vec::new();
    match (&old.backup, &new.backup) {
        (Some(_), None) => warnings.push(Warning::BackupsRemoved),
        (Some(old), Some(new)) => {
            warnings.extend((!old.is_unscheduled && new.is_unscheduled).then_some(Warning::BackupScheduleRemoved));
            warnings.extend((old.drill.is_some() && new.drill.is_none()).then_some(Warning::DrillsRemoved));
            if old.repository != new.repository {
                warnings.push(Warning::RepositoryChanged { old: old.repository.to_string() });
            }
        }
        (None, _) => {}
    }

    for registry in old.registries.iter().filter(|old| new.registries.iter().all(|kept| kept.host != old.host)) {
        warnings.push(Warning::RegistryRemoved {
            host: registry.host.to_string(),
            projects: registry.projects.to_string(),
        });
    }

    let removed_events = Vec::from_iter(subscribed_events(old).difference(&subscribed_events(new)).copied());
    if !removed_events.is_empty() && !new.notify.is_empty() {
        warnings.push(Warning::EventsRemoved(removed_events));
    }
    if new.notify.len() < old.notify.len() {
        warnings.push(Warning::ReceiversRemoved { is_last: new.notify.is_empty() });
    }
    warnings
}

fn subscribed_events(settings: &Settings) -> SortedSet<EventKind> {
    settings.notify.iter().flat_map(|notify| notify.events.clone()).collect()
}

/// A new volume with the name of a deleted one that has backups.
fn deleted_volume_warning(state: &State, name: &ServiceName, label: &Label) -> Option<Warning> {
    let volume = VolumeName::of(name, label);
    let last = state.backups.volumes.get(&volume)?.last.as_ref().filter(|last| state.is_own_backup(last))?;

    Some(Warning::RecreatedVolume { service: name.clone(), volume, backup: last.short_id().to_owned(), at: last.at })
}

/// A new service, in a project with data that none of the services in its files uses.
fn renamed_service_warning(state: &State, put: &PutServices, name: &ServiceName, spec: &Service) -> Option<Warning> {
    let has_new_volume = new_volumes(state, &name.project, spec).next().is_some();
    let named = named_volumes(state).into_iter();
    let named =
        named.filter(|volume| has_new_volume && volume.project == name.project && !mounts_volume(put, &volume.volume));

    // The volumes of an image are unknown until it runs, so a service is recognized by its image.
    let is_same_image = |service: &Label| {
        let former = state.services.get(&ServiceName::new(name.project.clone(), service.clone()));
        former.is_none_or(|former| former.spec().source == spec.source)
    };

    let image_backed = image_volumes(state, &name.project)
        .filter(|(_, service, _)| !put.services.contains_key(*service) && is_same_image(service));
    let volumes = Vec::from_iter(named.chain(image_backed.map(|(volume, ..)| volume.clone())));
    (!volumes.is_empty()).then(|| Warning::UnusedData { new_service: name.clone(), volumes })
}

fn mounts_volume(put: &PutServices, label: &Label) -> bool {
    put.services.values().any(|spec| spec.named_volumes().any(|used| used == label))
}

fn volume_exists(state: &State, project: &Label, volume: &Label) -> bool {
    state.node_of_volume(project, volume).is_some()
}

/// Uploaded versions are omitted here and in [`named_volumes`], because they are not data.
fn new_volumes<'a>(state: &'a State, project: &'a Label, spec: &'a Service) -> impl Iterator<Item = &'a Label> {
    spec.named_volumes().filter(move |label| version_stem(label).is_none() && !volume_exists(state, project, label))
}

/// All named volumes that exist, including those without a record in a cluster of version 1.
fn named_volumes(state: &State) -> SortedSet<VolumeName> {
    let recorded = state.volumes.iter().filter(|(_, record)| record.kind == VolumeKind::Named);
    let placed = state.services.iter().filter(|(_, deployed)| deployed.data_node.is_some());
    let declared = placed.flat_map(|(name, deployed)| {
        deployed
            .spec()
            .named_volumes()
            .map(|volume| VolumeName { project: name.project.clone(), volume: volume.clone() })
    });
    recorded.map(|(name, _)| name.clone()).chain(declared).filter(|name| version_stem(&name.volume).is_none()).collect()
}

/// The image volumes of a project, each with its service and path.
fn image_volumes<'a>(
    state: &'a State,
    project: &'a Label,
) -> impl Iterator<Item = (&'a VolumeName, &'a Label, &'a String)> {
    state.volumes.iter().filter_map(move |(name, record)| match &record.kind {
        VolumeKind::Image { service, path } if name.project == *project => Some((name, service, path)),
        VolumeKind::Image { .. } | VolumeKind::Named | VolumeKind::Host { .. } => None,
    })
}

#[cfg(test)]
mod tests;
