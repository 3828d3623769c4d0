//! Records the replicas that have exited and that their restart policy does not restart.

use orca_model::event::EventKind;
use orca_model::id::ReplicaId;
use orca_model::state::RolloutFailure;

use super::StateChange;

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
}
