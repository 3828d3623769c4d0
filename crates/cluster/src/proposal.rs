//! Reduces a deploy, a `scale` or a rollback to the specifications that it would make current.

use std::borrow::Cow;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::spec::{Service, Volume, VolumeSource};
use orca_model::state::{Placement, PlacementState, State};
use orca_model::time::Timestamp;

use crate::state_change::Apply as _;

pub struct Proposal<'a> {
    pub state: &'a State,
    pub intent: &'a Intent,
    pub project: &'a Label,
    pub services: Cow<'a, SortedMap<Label, Service>>,
    pub operation: Operation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Deploy {
        prune: bool,
    },
    Scale,
    /// `created` is the creation time of the target revision.
    Rollback {
        created: Timestamp,
    },
}

impl<'a> Proposal<'a> {
    /// Returns `None` for commands that cannot change mounts. A cancelled rollout returns to mounts that are still reserved.
    pub fn of(state: &'a State, command: &'a Command, intent: &'a Intent) -> Option<Proposal<'a>> {
        if let Command::PutServices(put) = command {
            let operation = Operation::Deploy { prune: put.prune };
            return Some(Proposal {
                state,
                intent,
                project: &put.project,
                services: Cow::Borrowed(&put.services),
                operation,
            });
        }

        let (name, operation) = if let Command::Scale { service, .. } = command {
            (service, Operation::Scale)
        } else if let Command::Rollback { service, to: Some(to), .. } = command {
            (service, Operation::Rollback { created: state.services.get(service)?.revisions.get(to)?.at })
        } else {
            return None;
        };

        // A refused command leaves the specification unchanged, and reports its own reason when it is proposed.
        let mut result = state.clone();
        result.apply(0, Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command: command.clone() });
        let deployed = result.services.get(name).filter(|deployed| deployed.removal.is_none())?;
        let services = SortedMap::from([(name.service.clone(), deployed.spec().clone())]);

        Some(Proposal { state, intent, project: &name.project, services: Cow::Owned(services), operation })
    }

    pub fn specs(&self) -> impl Iterator<Item = (ServiceName, &Service)> {
        self.services.iter().map(|(label, spec)| (ServiceName::new(self.project.clone(), label.clone()), spec))
    }

    /// The placements of the project's serving replicas.
    pub fn serving_placements(&self) -> impl Iterator<Item = (&ReplicaId, &Placement)> {
        self.state.placements.iter().filter(|(_, placement)| {
            placement.service.project == *self.project && placement.state == PlacementState::Serve
        })
    }

    /// The specification of a service in the files.
    pub fn declared(&self, name: &ServiceName) -> Option<&Service> {
        let spec = self.services.get(&name.service).or_else(|| self.intent.unselected.get(&name.service));
        spec.filter(|_| name.project == *self.project)
    }

    pub fn was_deleted_from_files(&self, name: &ServiceName) -> bool {
        matches!(self.operation, Operation::Deploy { .. })
            && !self.intent.is_partial
            && name.project == *self.project
            && self.declared(name).is_none()
            && !self.intent.omitted.contains(&name.service)
    }

    pub fn removes(&self, name: &ServiceName) -> bool {
        self.operation == (Operation::Deploy { prune: true }) && self.was_deleted_from_files(name)
    }

    /// Whether an existing service keeps the image volume at this path now, and may not afterwards.
    pub fn may_abandon(&self, name: &ServiceName, path: &str) -> bool {
        let is_abandoned = match self.services.get(&name.service) {
            Some(spec) => !spec.keeps_image_path(path),
            None => {
                self.was_deleted_from_files(name)
                    && self.specs().any(|(new, _)| !self.state.services.contains_key(&new))
            }
        };
        is_abandoned && self.state.services[name].spec().keeps_image_path(path)
    }

    /// As [`may_abandon`](Self::may_abandon), when the paths of the service's image volumes are unknown.
    pub fn may_abandon_any_path(&self, name: &ServiceName) -> bool {
        /// Represents every path that neither specification declares.
        const UNDECLARED_PATH: &str = "";

        self.may_abandon(name, UNDECLARED_PATH)
            || self.services.get(&name.service).is_some_and(|spec| {
                let mut mounts = spec.volumes.iter().map(|volume| &volume.path).chain(spec.container.tmpfs.keys());
                mounts.any(|path| self.may_abandon(name, path))
            })
    }

    /// The source of a mount, for messages.
    pub fn describe(&self, mount: &Volume) -> String {
        match (&mount.source, &mount.subpath) {
            (VolumeSource::Named(label), None) => format!("volume {}/{label}", self.project),
            (VolumeSource::Named(label), Some(subpath)) => {
                format!("subpath `{subpath}` of volume {}/{label}", self.project)
            }
            (VolumeSource::Host(path), _) => format!("host directory {path}"),
            (VolumeSource::Nfs(export), _) => format!("NFS export {export}"),
        }
    }
}

/// The parts of a request that its command does not contain.
#[derive(Debug, Clone, Default)]
pub struct Intent {
    /// `--allow-empty-volumes`.
    pub allow_empty_volumes: bool,
    /// The deploy is planned for `--upgrade-postgres`, or is the switch of such an upgrade. That moves a database to the
    /// data directory of its new version, so its volume may be mounted at another path.
    pub upgrades_postgres: bool,
    /// Services that are in the files but were not selected for the deploy.
    pub unselected: SortedMap<Label, Service>,
    /// Further services in the files, which have no writable mounts.
    pub omitted: SortedSet<Label>,
    /// The request may omit services of the files, so an absent service was not necessarily deleted from them.
    pub is_partial: bool,
    /// The services whose exposed ports come from `ports` in a Compose file.
    pub publishing: SortedSet<Label>,
}
