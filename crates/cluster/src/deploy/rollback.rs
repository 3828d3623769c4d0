//! Plans `orca rollback PROJECT/`, which returns the services that the project's last deploy changed to the revisions
//! that they ran before it. A rollback is not a deploy, so repeating it changes only what has not returned yet.

use orca_model::collections::SortedMap;
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::operation::deploy::ServiceChange;
use orca_model::state::{DeployedService, Direction, State};

use crate::warning::{KeptReason, Warning};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RollbackPlan {
    /// The revision to which each service returns.
    pub targets: SortedMap<ServiceName, Revision>,
    /// The services that have already returned, or are returning.
    pub restored: Vec<ServiceName>,
    /// The parts of the deploy that are not undone.
    pub warnings: Vec<Warning>,
}

/// Returns `None` if no deploy of the project is recorded.
pub fn plan(state: &State, project: &Label) -> Option<RollbackPlan> {
    let record = state.operations.deploys_of(project).find(|record| {
        let mut changes = record.work.services.iter();
        record.is_revertible() && !changes.all(|(name, change)| has_pulled_same_image(state, name, *change))
    })?;
    let mut plan = RollbackPlan::default();

    for (name, change) in &record.work.services {
        let deployed = state.services.get(name).filter(|deployed| deployed.removal.is_none());
        match (*change, deployed) {
            (ServiceChange::Revised { previous: Some(previous), .. }, Some(deployed)) => {
                plan.add_service(name, deployed, previous);
            }
            // An upgrade of PostgreSQL leaves no revision to return to, although the service has run before.
            (ServiceChange::Revised { previous: None, revision }, Some(deployed))
                if deployed.revisions.range(..revision).any(|(earlier, _)| deployed.is_done(*earlier)) =>
            {
                plan.keep(name, KeptReason::DataUpgraded);
            }
            (ServiceChange::Revised { previous: None, .. }, Some(_)) => plan.keep(name, KeptReason::Created),
            (ServiceChange::Revised { previous: Some(_), .. } | ServiceChange::Removed, None) => {
                plan.keep(name, KeptReason::Removed);
            }
            (ServiceChange::Revised { previous: None, .. }, None)
            | (ServiceChange::Removed, Some(_))
            | (ServiceChange::RollingOut(_) | ServiceChange::NotReady, _) => {}
        }
    }
    Some(plan)
}

impl RollbackPlan {
    fn keep(&mut self, name: &ServiceName, reason: KeptReason) {
        self.warnings.push(Warning::NotRolledBack { service: name.clone(), reason });
    }

    fn add_service(&mut self, name: &ServiceName, deployed: &DeployedService, previous: Revision) {
        if has_returned(deployed, previous) {
            self.restored.push(name.clone());
        } else if is_completed_migration(deployed) {
            self.keep(name, KeptReason::JobHasRun);
        } else {
            self.targets.insert(name.clone(), previous);
        }
    }
}

/// Whether this is a redeploy that has found no new image, and has therefore left nothing to undo.
fn has_pulled_same_image(state: &State, name: &ServiceName, change: ServiceChange) -> bool {
    let ServiceChange::Revised { previous: Some(previous), revision } = change else { return false };
    let record = |revision| state.services.get(name)?.revisions.get(&revision);
    record(previous)
        .zip(record(revision))
        .is_some_and(|(before, after)| after.pull && before.has_configuration_of(after))
}

/// Whether the service runs the configuration of `previous`, or is on its way there.
fn has_returned(deployed: &DeployedService, previous: Revision) -> bool {
    let is_reverting = deployed.rollout.as_ref().is_some_and(|rollout| rollout.direction != Direction::Forward);
    let current = deployed.settled_record().filter(|_| is_reverting).unwrap_or_else(|| deployed.target_record());

    deployed.revisions.get(&previous).is_some_and(|record| {
        record.has_configuration_of(current) && (current.scaled || record.spec.replicas == current.spec.replicas)
    })
}

/// Whether this is a job without a schedule that has succeeded since it changed. Its earlier revision would run against
/// the migrated data, and its failure would prevent the rollback of the services that depend on it.
fn is_completed_migration(deployed: &DeployedService) -> bool {
    deployed.spec().job.is_some() && deployed.spec().schedules.is_empty() && deployed.is_completed()
}
