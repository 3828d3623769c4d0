//! Holds a canary at its share of the requests until it is promoted, manually or by its success rate, or aborted.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use orca_model::command::step::Step;
use orca_model::id::Revision;
use orca_model::report::waiting::WaitReason;
use orca_model::spec::{AutoPromote, Strategy};
use orca_model::state::{Direction, PlacementState, Rollout, RolloutFailure, Trial};
use orca_model::status::traffic::format_success_rate;

use super::{PlacedReplica, RolloutPass};
use crate::plan::cause::FailureCause;
use crate::schedule::Capacity;

/// The minimum number of canary requests for a meaningful rate.
const CANARY_REQUESTS_MIN: u64 = 20;
/// A canary with this many failures that also misses its success rate is aborted early.
const CANARY_FAILURES_MIN: u64 = 20;

impl<'a> RolloutPass<'a> {
    pub(super) fn is_canary(&self, rollout: &Rollout) -> bool {
        matches!(self.strategy(), Strategy::Canary { .. })
            && rollout.direction == Direction::Forward
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.settled_record().is_some_and(|settled| settled.spec.job.is_none())
            && self.deployed.desired_replicas() > 0
    }

    pub(super) fn advance_canary(&mut self, rollout: &Rollout, weight: u8, capacity: &mut Capacity<'a>) {
        self.maintain_canary_replicas(weight, capacity);
        self.wait_for_updated();
        if self.updated.iter().any(PlacedReplica::is_ready) {
            match self.spec.deploy.auto_promote {
                Some(auto) => self.evaluate_canary(rollout, weight, auto),
                // `orca deploy` returns when the canary waits for its promotion.
                None if self.is_unverified() => {}
                None => self.wait(WaitReason::ForPromotion { revision: rollout.to, weight }),
            }
        } else if let Some(failure) = self.stall_failure(rollout) {
            self.abort(rollout, failure);
        }

        // This comes last, because a lack of capacity for the old revision is no reason to abort the new one.
        self.maintain_settled_replicas(Some(weight), capacity);
    }

    /// Promotes or aborts the canary based on its replicas' responses.
    fn evaluate_canary(&mut self, rollout: &Rollout, weight: u8, auto: AutoPromote) {
        let service = self.name.clone();
        let canary_template = self.deployed.template();
        let settled = self.settled_template();
        // The trial holds the start of the measurement, and both revisions' counters at that time.
        let Some(trial) = &rollout.trial else {
            let trial = Trial {
                since: self.view.counters_read_at(),
                canary_counters: self.view.baseline_of_template(self.name, canary_template),
                settled: self.view.baseline_of_template(self.name, settled),
            };
            self.step(Step::StartTrial { service, trial });
            return;
        };
        let canary =
            self.view.template_traffic_since(self.name, canary_template, &trial.canary_counters, trial.since).counters;
        let stable = self.view.template_traffic_since(self.name, settled, &trial.settled, trial.since).counters;
        let requests = canary.requests;
        let failures = canary.failures();
        let until = trial.since + auto.after;
        let meets_threshold =
            (requests - failures).saturating_mul(10_000) >= requests.saturating_mul(auto.success_per_10_000.into());
        let seconds = self.view.now.since(trial.since).as_secs();

        match meets_threshold {
            true if self.view.now >= until && requests >= CANARY_REQUESTS_MIN => {
                let reason = format!("{} in {seconds} s", format_success_rate(&canary));
                self.step(Step::Promote { service, reason });
            }
            false if failures >= CANARY_FAILURES_MIN || self.view.now >= until && requests >= CANARY_REQUESTS_MIN => {
                let success_per_10_000 = auto.success_per_10_000.into();
                let failure = self.describe_failure(FailureCause::CanaryErrors {
                    canary: &canary,
                    stable: &stable,
                    success_per_10_000,
                });
                self.abort(rollout, failure);
            }
            true | false => self.wait(WaitReason::ForMeasurement {
                revision: rollout.to,
                weight,
                until,
                requests,
                requests_min: CANARY_REQUESTS_MIN,
            }),
        }
    }

    /// A canary cannot continue beside the old revision once only one container may use the service's data.
    /// A stop-first replacement would promote it without the user's decision.
    pub(super) fn interrupted_canary(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let is_interrupted = self.is_exclusive
            && matches!(self.spec.deploy.strategy, Strategy::Canary { .. })
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.desired_replicas() > 0
            && self.is_template_serving(self.deployed.template())
            && self.is_template_serving(self.settled_template());

        is_interrupted.then(|| self.describe_failure(FailureCause::CanaryInterrupted))
    }

    fn is_template_serving(&self, template: Revision) -> bool {
        self.view
            .state
            .placements_of(self.name)
            .any(|(_, placement)| placement.state == PlacementState::Serve && placement.revision == template)
    }
}
