//! Finds the paths at which a service has data that its next container would not see.

use std::path::{Path, PathBuf};

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::postgres::version::POSTGRES_HOME;
use orca_model::spec::{Service, Source, Volume, VolumeSource};
use orca_model::state::backup::declared_name;
use orca_model::state::{DeployedService, State};
use orca_model::volume::{VolumeKind, VolumeStatus};

use crate::hazard::Hazard;
use crate::proposal::{Operation, Proposal};

/// Compares the proposed specification of one service with the data that it has.
struct Comparison<'a> {
    proposal: &'a Proposal<'a>,
    state: &'a State,
    name: &'a ServiceName,
    spec: &'a Service,
}

pub fn losses(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let state = proposal.state;
    let mut hazards = Vec::new();
    for (name, spec) in proposal.specs() {
        let comparison = Comparison { proposal, state, name: &name, spec };
        match state.services.get(&name) {
            Some(deployed) => hazards.extend(comparison.losses_of_existing_service(deployed.spec())),
            None => {
                hazards.extend(comparison.losses_of_redeployed_service());
                hazards.extend(comparison.losses_of_renamed_service());
            }
        }
    }

    hazards
}

impl Comparison<'_> {
    fn losses_of_existing_service(&self, current: &Service) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        for (path, old) in self.changed_paths(self.name, &current.volumes) {
            let is_disposable = current.container.ephemeral_paths.contains(path);
            let is_upgraded =
                self.proposal.intent.upgrades_postgres && self.spec.volumes.iter().any(|new| new.source == old.source);
            if !is_disposable && !is_upgraded && !self.restores_earlier_data(path, Some(old)) {
                hazards.push(self.changed_mount(path, old));
            }
        }

        for (volume, record) in self.state.detected_volumes(self.name, current) {
            hazards.extend(self.abandoned_volume(volume, &record.kind));
        }
        hazards
    }

    /// The service was removed without its volumes, and is deployed again.
    fn losses_of_redeployed_service(&self) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        let mounts = self.state.volume_history.removed_mounts.get(self.name).map(Vec::as_slice).unwrap_or_default();
        for (path, old) in self.changed_paths(self.name, mounts) {
            if self.replaces_mount(path, old) {
                hazards.push(self.changed_mount(path, old));
            }
        }

        for (volume, record) in self.state.detected_records(self.name) {
            let VolumeKind::Image { path, .. } = &record.kind else { continue };
            // A mount that has data already hid the image volume before the removal.
            let was_hidden = self.mount_at(path).is_some_and(|mount| self.exists(mount));
            if record.status == VolumeStatus::Ready && !was_hidden {
                hazards.extend(self.abandoned_volume(volume, &record.kind));
            }
        }
        hazards
    }

    /// The service is new, and one with the same image was deleted from the configuration files.
    fn losses_of_renamed_service(&self) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        for (former, deployed) in &self.state.services {
            if !self.proposal.was_deleted_from_files(former) || !has_same_image(deployed.spec(), self.spec) {
                continue;
            }

            // Without pruning, the two may be separate services from separate files, each with a volume of its own.
            for (path, old) in self.changed_paths(former, &deployed.spec().volumes) {
                if self.proposal.removes(former) && self.replaces_mount(path, old) {
                    hazards.push(self.changed_mount(path, old));
                }
            }

            for (volume, record) in self.state.detected_volumes(former, deployed.spec()) {
                if let VolumeKind::Image { path, .. } = &record.kind
                    && !self.spec.container.ephemeral_paths.contains(path)
                {
                    let cause =
                        format!("the data is in the image volume {volume} of {former}, which is not in the files");
                    hazards.push(self.hazard(path, &cause, self.image_volume_hint(volume, path)));
                }
            }
        }
        hazards
    }

    /// The paths at which the `old` mounts of `owner` have data, and which now resolve to other storage.
    fn changed_paths<'a>(&'a self, owner: &ServiceName, old: &'a [Volume]) -> Vec<(&'a str, &'a Volume)> {
        let writable = old.iter().chain(&self.spec.volumes).filter(|mount| !mount.read_only);
        let paths: SortedSet<&str> = writable.map(|mount| mount.path.as_str()).collect();

        paths
            .into_iter()
            .filter(|path| resolve(old, path) != resolve(&self.spec.volumes, path))
            .filter_map(|path| Some((path, Volume::containing(old, path)?)))
            .filter(|(_, mount)| !mount.read_only && has_data(self.state, owner, mount))
            // Another address or other options may reach the same files.
            .filter(|(path, mount)| {
                !(is_nfs(mount) && Volume::containing(&self.spec.volumes, path).is_some_and(is_nfs))
            })
            .collect()
    }

    /// Whether a new service has an edited form of this mount, which no service in the files has unchanged.
    fn replaces_mount(&self, path: &str, old: &Volume) -> bool {
        let mut declared = self.proposal.services.values().chain(self.proposal.intent.unselected.values());
        let is_kept = declared.any(|spec| resolve(&spec.volumes, path) == resolve(std::slice::from_ref(old), path));

        !is_kept && self.spec.volumes.iter().any(|new| new.path == path || new.source == old.source)
    }

    /// Whether this is a rollback to the data that the earlier revision had, which undoes an accepted loss.
    fn restores_earlier_data(&self, path: &str, old: Option<&Volume>) -> bool {
        if !matches!(self.proposal.operation, Operation::Rollback { .. }) {
            return false;
        }

        let image_volume = self.state.current_volume(&VolumeName::of_image_path(self.name, path));
        Volume::containing(&self.spec.volumes, path).is_some_and(|mount| self.exists(mount))
            || image_volume.is_some() && self.spec.keeps_image_path(path)
            || old.is_some_and(|old| self.spec.writes_to(old))
    }

    fn changed_mount(&self, path: &str, old: &Volume) -> Hazard {
        let source = self.proposal.describe(old);
        let new = Volume::containing(&self.spec.volumes, path);
        let cause = match new {
            Some(new) if is_same_directory(old, new) => format!("{source} is now mounted at {}", new.path),
            Some(new) => format!("{} replaces {source} there", self.proposal.describe(new)),
            None => format!("{source} is no longer mounted there"),
        };

        let hint = match self.proposal.operation {
            Operation::Rollback { .. } => "deploy the earlier image with the current mounts".to_owned(),
            Operation::Deploy { .. } | Operation::Scale => {
                let specific = new.and_then(|new| self.rename_hint(old, new).or_else(|| self.upgrade_hint(old, new)));
                specific.unwrap_or_else(|| "keep the previous mounts, or move the files first".to_owned())
            }
        };
        self.hazard(path, &cause, hint)
    }

    fn rename_hint(&self, old: &Volume, new: &Volume) -> Option<String> {
        let (VolumeSource::Named(from), VolumeSource::Named(to)) = (&old.source, &new.source) else { return None };
        if from == to || old.path != new.path {
            return None;
        }

        let project = &self.name.project;
        let renames = self.state.volume_history.renames_in(project);
        let command = format!("orca volume rename {project}/{from} {to}");
        if renames.iter().any(|rename| rename.from == *to && rename.to == *from) {
            return Some(format!("`{to}` was renamed to `{from}`: use that name in the files, or run `{command}`"));
        }
        Some(format!("to keep the data and its backups, first run `{command}`"))
    }

    /// The images of PostgreSQL 18 need the volume at another path. A node that lacks the image has not compared the
    /// versions.
    fn upgrade_hint(&self, old: &Volume, new: &Volume) -> Option<String> {
        let changes_image = self.state.services.get(self.name)?.spec().source != self.spec.source;
        (changes_image && is_same_directory(old, new) && new.path == POSTGRES_HOME).then(|| {
            "for a new major version of PostgreSQL, run `orca deploy --upgrade-postgres`; otherwise keep the previous mounts"
                .to_owned()
        })
    }

    /// The loss of an image volume, or of the pin to a host directory.
    fn abandoned_volume(&self, volume: &VolumeName, kind: &VolumeKind) -> Option<Hazard> {
        let path = kind.path()?;
        let is_replicated = self.spec.replicas_max() > 1;
        let replica_hint = format!("keep one replica, or {}", kind.unpin_hint()?);

        if matches!(kind, VolumeKind::Host { .. }) {
            let is_data = self.spec.data_mounts().any(|mount| declared_name(self.name, &mount.source) == *volume);
            let cause = "the host directory is on one node, and replicas on that node would write to it concurrently";
            return (is_replicated && is_data).then(|| self.hazard(path, cause, replica_hint));
        }

        let is_disposable = self.spec.container.ephemeral_paths.contains(path);
        if self.spec.keeps_image_path(path) || is_disposable || self.restores_earlier_data(path, None) {
            return None;
        }

        Some(if is_replicated && self.mount_at(path).is_none() {
            let cause = format!("with several replicas, each new one gets an empty volume instead of {volume}");
            self.hazard(path, &cause, replica_hint)
        } else {
            let cause = format!("its image volume {volume} is no longer mounted there");
            self.hazard(path, &cause, self.image_volume_hint(volume, path))
        })
    }

    fn image_volume_hint(&self, volume: &VolumeName, path: &str) -> String {
        match self.mount_at(path).map(|mount| &mount.source) {
            Some(VolumeSource::Named(name)) => {
                format!("to keep the data and its backups, first run `orca volume rename {volume} {name}`")
            }
            Some(VolumeSource::Host(_) | VolumeSource::Nfs(_)) | None => {
                format!("to keep the data, run `orca volume rename {volume} NAME`, and mount the volume NAME at {path}")
            }
        }
    }

    fn hazard(&self, path: &str, cause: &str, hint: String) -> Hazard {
        Hazard { message: format!("{} would start without its data at {path}: {cause}", self.name), hint }
    }

    fn mount_at(&self, path: &str) -> Option<&Volume> {
        self.spec.volumes.iter().find(|mount| mount.path == path)
    }

    fn exists(&self, mount: &Volume) -> bool {
        is_nfs(mount) || self.state.current_volume(&declared_name(self.name, &mount.source)).is_some()
    }
}

/// The storage behind a path of the container, as a source and a directory in it.
fn resolve(mounts: &[Volume], path: &str) -> Option<(VolumeSource, PathBuf)> {
    let mount = Volume::containing(mounts, path)?;
    let directory = mount.directory().join(Path::new(path).strip_prefix(&mount.path).ok()?);

    Some(match &mount.source {
        VolumeSource::Named(_) | VolumeSource::Nfs(_) => (mount.source.clone(), directory),
        // Mounts of a host directory and of its parent reach the same files.
        VolumeSource::Host(host) => (VolumeSource::Host("/".to_owned()), Path::new(host).join(directory)),
    })
}

fn is_same_directory(left: &Volume, right: &Volume) -> bool {
    left.source == right.source && left.subpath == right.subpath
}

fn is_nfs(mount: &Volume) -> bool {
    matches!(mount.source, VolumeSource::Nfs(_))
}

fn has_data(state: &State, owner: &ServiceName, mount: &Volume) -> bool {
    if is_nfs(mount) {
        return state.services.get(owner).is_some_and(was_ever_ready);
    }

    let volume = declared_name(owner, &mount.source);
    let Some(record) = state.current_volume(&volume) else {
        return false;
    };

    // A wrong mount is a common reason why a first deploy fails, and the volume that it created has nothing to protect.
    let is_unused = state.services.get(owner).is_some_and(|deployed| {
        !was_ever_ready(deployed) && deployed.revisions.values().any(|revision| revision.at <= record.created)
    });
    // After an upgrade of PostgreSQL, a service has no settled revision, but its volume has replaced an earlier copy.
    let has_earlier_copy = !record.retained.is_empty();
    record.status != VolumeStatus::Deleting && (has_earlier_copy || !is_unused)
}

/// Whether a deployed service has data in one of its volumes.
pub fn has_written_data(state: &State, name: &ServiceName) -> bool {
    let Some(spec) = state.services.get(name).map(DeployedService::spec) else { return false };
    let mut writable =
        spec.volumes.iter().filter(|mount| !mount.read_only && !spec.container.ephemeral_paths.contains(&mount.path));
    writable.any(|mount| has_data(state, name, mount)) || state.detected_volumes(name, spec).next().is_some()
}

fn was_ever_ready(deployed: &DeployedService) -> bool {
    deployed.settled.is_some()
        || deployed.rollout.as_ref().is_some_and(|rollout| rollout.verification.is_some())
        || deployed.receipts.iter().any(|receipt| receipt.was_ready)
}

/// Ignores tags. The name of a built image depends on its service, so the builds are compared instead.
fn has_same_image(left: &Service, right: &Service) -> bool {
    match (&left.source, &right.source) {
        _ if left.build.is_some() => left.build == right.build,
        (Source::Image(left), Source::Image(right)) => repository(left) == repository(right),
        (Source::Module(_), _) | (_, Source::Module(_)) => false,
    }
}

fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}
