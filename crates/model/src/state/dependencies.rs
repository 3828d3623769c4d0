//! The order of services within one deploy. A dependant's new revision may need the new code or schema of its dependency,
//! so it starts only after the dependency's new revision has settled, which includes its release command and promotion.

use std::collections::BTreeMap;

use super::{Deployed, RevisionRecord, State};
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
    /// The value of [`RevisionRecord::awaits`] for a service that was just deployed with the `listed` ones.
    pub fn updated_dependencies(
        &self,
        name: &ServiceName,
        listed: impl Fn(&ServiceName) -> bool,
    ) -> BTreeMap<Label, Revision> {
        let updated = |needs: &Label| {
            let other = ServiceName::new(name.project.clone(), needs.clone());
            let other = self.services.get(&other).filter(|it| listed(&other) && it.spec().job.is_none())?;
            // For a job and for a first deploy, the dependency's condition already refers to the new revision.
            let is_updated = !other.is_proven() && !other.settled_record()?.has_configuration_of(other.target_record());
            is_updated.then(|| (needs.clone(), other.template()))
        };
        self.services[name].spec().depends_on.iter().filter_map(updated).collect()
    }

    /// A revision that keeps this service's target from starting. One that was rolled back takes precedence.
    pub fn awaited_revision<'a>(&self, name: &ServiceName, deployed: &'a Deployed) -> Option<AwaitedRevision<'a>> {
        let target = deployed.target_record();
        if target.awaits.is_empty() || deployed.is_proven() {
            return None;
        }
        let awaits = target.awaits.iter().filter(|(service, _)| target.spec.depends_on.contains(*service));
        let unsettled = awaits.filter_map(|(service, revision)| {
            let other = self.services.get(&ServiceName::new(name.project.clone(), service.clone()))?;
            let awaited = other.revisions.get(revision)?;
            // A later deploy counts as well. A restart of the old configuration, or a rollback to it, does not.
            let includes = |record: &RevisionRecord| {
                let mut earlier = other.revisions.range(..*revision).map(|(_, earlier)| earlier);
                record.template >= *revision
                    && (awaited.has_configuration_of(record) || !earlier.any(|it| it.has_configuration_of(record)))
            };
            let mut later = other.revisions.range(*revision..);
            let has_settled = later.any(|(number, record)| other.has_settled(*number) && includes(record));
            let is_rolled_back = !includes(other.target_record());
            (!has_settled).then_some(AwaitedRevision { service, revision: *revision, is_rolled_back })
        });
        unsettled.max_by_key(|awaited| awaited.is_rolled_back)
    }

    /// Whether a service cannot start until it is deployed again, because the revision that it awaits was rolled back.
    pub fn awaits_in_vain(&self, name: &ServiceName, deployed: &Deployed) -> bool {
        deployed.rollout.is_none() && self.awaited_revision(name, deployed).is_some_and(|it| it.is_rolled_back)
    }
}
