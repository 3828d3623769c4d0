//! Records the replicas that have exited and that their restart policy does not restart. `orca start` removes the
//! record of those that have failed, so they run again.

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::state::RolloutFailure;

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn finish_replica(&mut self, replica: ReplicaId, failure: Option<RolloutFailure>) -> Option<()> {
        let placement = self.state.placements.get(&replica)?.clone();
        let deployed = self.state.services.get_mut(&placement.service)?;
        let finished = deployed.finished.entry(placement.revision).or_default();
        let outcome = if failure.is_some() { "has failed, and is not restarted" } else { "has completed" };

        match failure {
            Some(failure) => {
                finished.failed_count += 1;
                finished.last_failure = Some(failure);
            }
            None => finished.completed_count += 1,
        }

        // A first deploy may have been abandoned while its replica was still being retried.
        if deployed.has_completed_replicas() && deployed.rollout.is_none() {
            deployed.settled = deployed.settled.or(Some(deployed.target));
        }
        deployed.is_down &= !deployed.has_completed_replicas();

        let text = format!("{replica} ({}) {outcome}", placement.revision);
        self.emit(EventKind::RolloutStep, Some(&placement.service), text);
        self.drain(replica)
    }

    /// Starts a stopped service, and replaces its failed replicas. A task that has completed does not run again.
    pub(super) fn start_service(&mut self, name: &ServiceName) -> Result<Option<CommandDetail>, Refusal> {
        let started = self.request_stopped(name, false)?;

        let deployed = self.active_service(name)?;
        let template = deployed.template();
        let Some(finished) = deployed.finished.get_mut(&template).filter(|finished| finished.failed_count > 0) else {
            return Ok(started);
        };
        finished.failed_count = 0;
        finished.last_failure = None;

        // After a failed first deploy, the service's readiness has yet to be verified.
        if deployed.rollout.is_none() && !deployed.target_uses_settled_template() {
            let target = deployed.target;
            self.start_rollout(name, target);
        }
        if started.is_none() {
            self.emit(EventKind::Started, Some(name), "started".to_owned());
        }
        Ok(Some(CommandDetail::None))
    }
}
