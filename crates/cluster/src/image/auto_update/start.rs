//! Decides when an automatic update starts, and for which services.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::command::requirement::IMAGE_UPDATES;
use orca_model::diagnosis::health::Health;
use orca_model::id::{Label, ServiceName};
use orca_model::image::command::{AutoUpdateStep, AutomaticUpdate, ImageUpdate, ResolvedImage};
use orca_model::operation::deploy::bounded_line;
use orca_model::state::{DeployedService, State};
use orca_model::time::Timestamp;

use super::data::{BackupError, required_backups};
use super::query::Query;
use super::{command, critical_finding, due_query};
use crate::image::update::ProjectServices;

/// An update that cannot start this soon after its check waits for the next one, because users choose a quiet time.
const START_WINDOW: Duration = Duration::from_secs(4 * 60 * 60);
/// A digest that reaches its minimum age this soon after a check is deployed at that moment. Otherwise, a daily check
/// that runs a second earlier than the last one would delay it by a day.
const AGE_MARGIN: Duration = Duration::from_secs(15 * 60);

/// An update that is being prepared.
#[derive(Debug, Clone, PartialEq)]
pub struct Update {
    /// The service whose check has allowed it.
    pub service: ServiceName,
    pub digest: String,
    /// The volumes of each service that must be backed up first.
    pub volumes: Result<SortedMap<ServiceName, SortedSet<VolumeName>>, BackupError>,
    change: ImageUpdate,
    preparation: AutomaticUpdate,
}

impl Update {
    /// The update that the last check of this service allows now.
    pub(super) fn due(
        state: &State,
        name: &ServiceName,
        deployed: &DeployedService,
        now: Timestamp,
        busy: &SortedSet<ServiceName>,
    ) -> Option<Update> {
        let digest = due_digest(state, name, deployed, now, /* aged_by */ now)?;
        if IMAGE_UPDATES.check(state.version).is_err() || Query::of(state, name, deployed)?.is_limited(state, now) {
            return None;
        }

        let project = ProjectServices::of(state, &name.project);
        let has_other_image = |other: &DeployedService| other.followed_image().is_some_and(|(_, own)| own != digest);
        let followers =
            project.with_tag_of(deployed.spec()).filter(|(_, other)| follows_tag(other) && has_other_image(other));
        let members = followers.map(|(label, _)| label.clone()).collect();
        let change = project.update(deployed.spec(), members, Some(ResolvedImage::Registry(digest.to_owned())));

        let from = change.service_names().map(|name| (state.services[&name].target, name.service));
        let preparation = AutomaticUpdate {
            from: from.map(|(target, label)| (label, target)).collect(),
            ..AutomaticUpdate::default()
        };
        let volumes = required_backups(state, &project, change.services.keys());
        let update = Update { service: name.clone(), digest: digest.to_owned(), volumes, change, preparation };

        let can_start = update.change.services.contains_key(&name.service)
            && update.services().all(|member| !busy.contains(&member))
            && update.blocking_reason(state).is_none()
            && !update.has_held_volume(state, &project)
            && !update.follows_dependency(state, now, busy);
        can_start.then_some(update)
    }

    pub fn services(&self) -> impl Iterator<Item = ServiceName> {
        self.change.service_names()
    }

    /// Remembers the critical findings that the services already have, so that the update is not blamed for them.
    pub fn observe_health(&mut self, health: &Health) {
        for name in self.change.service_names() {
            if let Some(finding) = critical_finding(health, &name) {
                self.preparation.earlier_faults.insert(name.service, finding.code.clone());
            }
        }
    }

    pub fn add_backup(&mut self, service: &ServiceName, id: String) {
        self.preparation.backups.insert(service.service.clone(), id);
    }

    pub fn to_image_update(&self) -> ImageUpdate {
        ImageUpdate { automatic: Some(self.preparation.clone()), ..self.change.clone() }
    }

    /// The commands that end the update before it has changed anything. The next check allows another attempt.
    pub fn cancel(&self, reason: &str, at: Timestamp) -> Vec<Command> {
        let step =
            AutoUpdateStep::Cancel { digest: self.digest.clone(), reason: bounded_line(reason), is_final: false, at };
        self.services().map(|name| command(&name, step.clone())).collect()
    }

    /// Why the rollouts must not start now. A rollout can verify a new image only in a service that runs, with
    /// dependencies that are available, and can return only to a revision that has settled.
    pub fn blocking_reason(&self, state: &State) -> Option<String> {
        let record = state.services.get(&self.service).and_then(|deployed| deployed.updates.as_ref());
        if record.is_none_or(|record| record.newer.iter().all(|known| known.digest != self.digest)) {
            return Some("the publisher has withdrawn the image".to_owned());
        }

        let project = ProjectServices::of(state, &self.service.project);
        let dependencies = self.dependencies(&project);
        let blocking = project.iter().find(|(label, other)| {
            if self.change.services.contains_key(*label) {
                let is_settled = other.rollout.is_none() && other.target_uses_settled_template();
                !is_settled || !is_running(other)
            } else if dependencies.contains_key(label) {
                other.rollout.is_some() || other.is_down || other.stopped
            } else {
                // The restart of its dependency could fail a good rollout.
                other.rollout.is_some() && self.is_needed_by(&project, label)
            }
        });
        blocking.map(|(label, _)| format!("{} is unavailable, or is being changed", project.name(label)))
    }

    /// Whether an operation, such as a backup, holds a volume of its services or of their dependencies. That delays the
    /// preparation. It is ignored afterwards, because a scheduled backup would then cancel the update.
    fn has_held_volume(&self, state: &State, project: &ProjectServices<'_>) -> bool {
        let dependencies = self.dependencies(project).into_keys().map(|label| project.name(label));
        let mut volumes = self.services().chain(dependencies).flat_map(|name| state.volumes_of(&name));
        volumes.any(|volume| state.operation_holding(&volume).is_some())
    }

    /// The dependencies of its services that are not part of it.
    fn dependencies<'a>(&self, project: &ProjectServices<'a>) -> SortedMap<&'a Label, &'a DeployedService> {
        let all = self.change.services.keys().flat_map(|label| project.dependencies(label));
        all.filter(|(label, _)| !self.change.services.contains_key(*label)).collect()
    }

    fn is_needed_by(&self, project: &ProjectServices<'_>, label: &Label) -> bool {
        project.dependencies(label).keys().any(|needed| self.change.services.contains_key(*needed))
    }

    /// Whether the check or the update of a dependency comes first.
    fn follows_dependency(&self, state: &State, now: Timestamp, busy: &SortedSet<ServiceName>) -> bool {
        let project = ProjectServices::of(state, &self.service.project);
        self.dependencies(&project).into_iter().any(|(label, dependency)| {
            let name = project.name(label);
            let is_due = due_query(state, &name, dependency, now).is_some()
                || due_digest(state, &name, dependency, now, /* aged_by */ now + AGE_MARGIN).is_some();
            // A dependency that needs another service of this update would wait for it in turn.
            busy.contains(&name) || is_due && !self.is_needed_by(&project, label)
        })
    }
}

/// Whether a service can show that a new image works. One that crashes on an updated image may be repaired by the next.
pub(super) fn is_running(deployed: &DeployedService) -> bool {
    let has_updated_image =
        deployed.last_update().is_some_and(|update| deployed.target_record().digest.as_ref() == Some(&update.digest));
    let has_replicas = deployed.runs_or_sleeps() || deployed.spec().job.is_some();
    has_replicas && !deployed.maintenance && (!deployed.is_down || has_updated_image)
}

/// Whether any service of the project with the same tag was rolled back from this digest.
pub(super) fn is_rejected(state: &State, name: &ServiceName, deployed: &DeployedService, digest: &str) -> bool {
    let project = ProjectServices::of(state, &name.project);
    let mut records = project.with_tag_of(deployed.spec()).filter_map(|(_, other)| other.updates.as_ref());
    records.any(|record| record.is_rejected(digest))
}

/// A service without replicas gets the image after a check at which it runs.
fn follows_tag(deployed: &DeployedService) -> bool {
    deployed.spec().auto_update.as_ref().is_some_and(|settings| settings.apply) && deployed.runs_or_sleeps()
}

/// The newest digest that the last check allows, and that at the time `aged_by` has the minimum age of every service
/// that would get it.
fn due_digest<'a>(
    state: &State,
    name: &ServiceName,
    deployed: &'a DeployedService,
    now: Timestamp,
    aged_by: Timestamp,
) -> Option<&'a str> {
    let record = deployed.updates.as_deref().filter(|record| record.may_start && record.describes(deployed))?;
    if record.newer.is_empty() || !follows_tag(deployed) || now.since(record.checked_at) > START_WINDOW {
        return None;
    }

    let project = ProjectServices::of(state, &name.project);
    let followers = project.with_tag_of(deployed.spec()).filter(|(_, other)| follows_tag(other));
    let min_age = followers.filter_map(|(_, other)| Some(other.spec().auto_update.as_ref()?.min_age)).max()?;

    let aged_by = aged_by.min(record.checked_at + AGE_MARGIN);
    let mut candidates =
        record.newer.iter().rev().take_while(|known| !is_rejected(state, name, deployed, &known.digest));
    candidates.find(|known| known.at + min_age <= aged_by).map(|known| known.digest.as_str())
}
