//! Handles the replicas that have exited and that their restart policy does not restart. They are recorded and removed, and
//! no replica of the same template replaces them; see [`finished`](orca_model::state::finished).

use orca_model::command::step::Step;
use orca_model::report::replica::Phase;
use orca_model::state::{PlacementState, Rollout, RolloutFailure};

use super::RolloutPass;
use crate::plan::cause::FailureCause;
use crate::volume::plan::awaits_volume_scan;

impl RolloutPass<'_> {
    /// Records the replicas that have finished, and returns whether there are any. They change the number of desired
    /// replicas, so the other decisions wait for the next pass.
    pub(super) fn record_finished_replicas(&mut self) -> bool {
        for (id, placement) in self.view.state.placements_of(self.name) {
            let Some(report) = self.view.inventory.replica(placement.node, id) else { continue };
            if placement.state != PlacementState::Serve || report.phase != Phase::Ended {
                continue;
            }

            // The data that it has written is recorded before its dependants start.
            let is_reachable = !self.view.inventory.is_unreachable(placement.node, self.view.now);
            if is_reachable && awaits_volume_scan(self.view, placement.node, id) {
                continue;
            }

            let spec = self.deployed.revision_for_template(placement.revision).map_or(self.spec, |record| &record.spec);
            let cause = FailureCause::Replica { spec, id, report: Some(report) };
            let failure = report.current_error.is_some().then(|| self.describe_failure(cause));
            let is_update = self.deployed.rollout.as_ref().is_some_and(|rollout| {
                rollout.from.is_some()
                    && placement.revision == self.deployed.template()
                    && !self.is_settled_template(rollout)
            });
            let failure = failure.or_else(|| (is_update && spec.is_server()).then(server_exit_failure));
            self.step(Step::FinishReplica { replica: id, failure });
        }

        !self.plan.steps.is_empty()
    }

    /// The failure of a new replica that is not restarted.
    pub(super) fn final_failure(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        self.deployed.final_failure().filter(|_| !self.is_settled_template(rollout)).cloned()
    }
}

/// An update must not replace a server by a process that does not serve.
fn server_exit_failure() -> RolloutFailure {
    RolloutFailure {
        cause: "it exited with code 0, so nothing would serve its port".to_owned(),
        evidence: Vec::new(),
        fix: Some("keep its process in the foreground, or remove the port if it is a task".to_owned()),
        is_user_requested: false,
    }
}
