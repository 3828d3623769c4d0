//! The order of services within one deploy. A dependant's new revision may need the new code or schema of its dependency,
//! so it starts only after the dependency's new revision has settled, which includes its release command and promotion.
//!
//! A revision has *settled* once its rollout has succeeded. A *template* is the revision from which replicas are
//! created; later revisions that need no new replicas share it.

use super::{DeployedService, RevisionRecord, State};
use crate::collections::SortedMap;
use crate::id::{Label, Revision, ServiceName};

/// A revision of a dependency that has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AwaitedRevision<'a> {
    pub service: &'a Label,
    pub revision: Revision,
    /// The dependency has returned to an earlier configuration.
    pub is_rolled_back: bool,
}

impl State {
    /// The value of [`RevisionRecord::awaited_dependencies`] for a service that was just deployed. `is_listed` tells
    /// which other services were in the same deploy.
    pub fn updated_dependencies(
        &self,
        name: &ServiceName,
        is_listed: impl Fn(&ServiceName) -> bool,
    ) -> SortedMap<Label, Revision> {
        let updated = self.services[name].spec().depends_on.iter().filter_map(|label| {
            let dependency_name = ServiceName::new(name.project.clone(), label.clone());
            let dependency = self
                .services
                .get(&dependency_name)
                .filter(|dependency| is_listed(&dependency_name) && dependency.spec().job.is_none())?;

            // For a job and for a first deploy, the dependency's condition already refers to the new revision.
            let is_updated = !dependency.target_uses_settled_template()
                && !dependency.settled_record()?.has_configuration_of(dependency.target_record());
            is_updated.then(|| (label.clone(), dependency.template()))
        });
        updated.collect()
    }

    /// A dependency's revision that prevents this service's target from starting. One that was rolled back takes
    /// precedence.
    pub fn awaited_revision<'a>(
        &self,
        name: &ServiceName,
        deployed: &'a DeployedService,
    ) -> Option<AwaitedRevision<'a>> {
        let target = deployed.target_record();
        if target.awaited_dependencies.is_empty() || deployed.target_uses_settled_template() {
            return None;
        }

        let awaits = target.awaited_dependencies.iter().filter(|(service, _)| {
            target.spec.depends_on.contains(*service) || target.update_group.contains_key(*service)
        });
        let unsettled = awaits.filter_map(|(service, revision)| {
            let dependency = self.services.get(&ServiceName::new(name.project.clone(), service.clone()))?;
            let awaited = dependency.revisions.get(revision)?;

            let mut later = dependency.revisions.range(*revision..);
            let has_settled = later.any(|(number, record)| {
                dependency.has_settled(*number) && includes_revision(dependency, record, *revision, awaited)
            });
            let is_rolled_back = !includes_revision(dependency, dependency.target_record(), *revision, awaited);
            // The rollout of a job settles before it runs.
            let awaits_run = dependency.spec().job.is_some() && !dependency.is_completed();
            (!has_settled || awaits_run).then_some(AwaitedRevision { service, revision: *revision, is_rolled_back })
        });
        unsettled.max_by_key(|awaited| awaited.is_rolled_back)
    }

    /// Whether a service cannot start until it is deployed again, because the revision that it awaits was rolled back.
    pub fn awaits_rolled_back_revision(&self, name: &ServiceName, deployed: &DeployedService) -> bool {
        deployed.rollout.is_none()
            && self.awaited_revision(name, deployed).is_some_and(|awaited| awaited.is_rolled_back)
    }
}

/// Whether `record` includes the change that `revision`, whose record is `awaited`, made to the dependency. A later
/// deploy includes it. A restart of the old configuration, or a rollback to it, does not.
fn includes_revision(
    dependency: &DeployedService,
    record: &RevisionRecord,
    revision: Revision,
    awaited: &RevisionRecord,
) -> bool {
    let mut earlier = dependency.revisions.range(..revision).map(|(_, earlier)| earlier);
    record.template >= revision
        && (awaited.has_configuration_of(record) || !earlier.any(|earlier| earlier.has_configuration_of(record)))
}
