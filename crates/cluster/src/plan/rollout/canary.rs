//! Holds a canary at its share of the requests until it is promoted, manually or by its success rate, or aborted.

use orca_model::command::step::Step;
use orca_model::report::waiting::Waiting;
use orca_model::spec::{AutoPromote, Strategy};
use orca_model::state::{Direction, PlacementState, Rollout, RolloutFailure, Trial};
use orca_model::status::traffic::succeeded;
use orca_model::version::ClusterVersion;

use super::{Pass, PlacedReplica};
use crate::plan::cause::FailureCause;
use crate::plan::schedule::Capacity;

/// The minimum number of canary requests for a meaningful rate.
const TRIAL_REQUESTS_MIN: u64 = 20;
/// A canary with this many failures that also misses its success rate is aborted early.
const TRIAL_FAILURES_MIN: u64 = 20;

impl<'a> Pass<'a> {
    pub(super) fn is_canary(&self, rollout: &Rollout) -> bool {
        matches!(self.strategy(), Strategy::Canary { .. })
            && rollout.direction == Direction::Forward
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.settled_record().is_some_and(|settled| settled.spec.job.is_none())
            && self.deployed.desired_replicas() > 0
            // A cluster of version 1 cannot start the old revision again.
            && (!self.stale.is_empty() || self.view.state.version >= ClusterVersion::V2)
    }

    pub(super) fn advance_canary(&mut self, rollout: &Rollout, weight: u8, capacity: &mut Capacity<'a>) {
        self.keep_canary(weight, capacity);
        self.wait_for_fresh();
        if self.fresh.iter().any(PlacedReplica::is_ready) {
            match self.spec.deploy.auto_promote {
                Some(auto) => self.evaluate_canary(rollout, weight, auto),
                // `orca deploy` returns when the canary waits for its promotion.
                None if self.is_unverified() => {}
                None => self.wait(Waiting::ForPromotion { revision: rollout.to, weight }),
            }
        } else if let Some(failure) = self.stall_failure(rollout) {
            self.abort(rollout, failure);
        }

        // This comes last, because a lack of capacity for the old revision is no reason to abort the new one.
        self.keep_settled(Some(weight), capacity);
    }

    /// Promotes or aborts the canary based on its replicas' responses.
    fn evaluate_canary(&mut self, rollout: &Rollout, weight: u8, auto: AutoPromote) {
        let service = self.name.clone();
        let canary_counters = self.deployed.template();
        let settled = self.settled_template();
        let Some(trial) = &rollout.trial else {
            let trial = Trial {
                since: self.view.counted_at(),
                canary_counters: self.view.tally_of_template(self.name, canary_counters),
                settled: self.view.tally_of_template(self.name, settled),
            };
            self.step(Step::StartTrial { service, trial });
            return;
        };
        let counted = |template, proxy_counters| {
            self.view.counted_of_template(self.name, template, proxy_counters, trial.since).counters
        };
        let canary = counted(canary_counters, &trial.canary_counters);
        let stable = counted(settled, &trial.settled);
        let requests = canary.requests;
        let failures = canary.failures();
        let until = trial.since + auto.after;
        let meets_threshold =
            (requests - failures).saturating_mul(10_000) >= requests.saturating_mul(auto.success_per_10_000.into());
        let seconds = self.view.now.since(trial.since).as_secs();

        match meets_threshold {
            true if self.view.now >= until && requests >= TRIAL_REQUESTS_MIN => {
                let reason = format!("{} in {seconds} s", succeeded(&canary));
                self.step(Step::Promote { service, reason });
            }
            false if failures >= TRIAL_FAILURES_MIN || self.view.now >= until && requests >= TRIAL_REQUESTS_MIN => {
                let success_per_10_000 = auto.success_per_10_000.into();
                let failure = self.describe_failure(FailureCause::CanaryErrors {
                    canary: &canary,
                    stable: &stable,
                    success_per_10_000,
                });
                self.abort(rollout, failure);
            }
            true | false => self.wait(Waiting::ForMeasurement {
                revision: rollout.to,
                weight,
                until,
                requests,
                requests_min: TRIAL_REQUESTS_MIN,
            }),
        }
    }

    /// A canary cannot continue beside the old revision once the service has exclusive data. A stop-first replacement would
    /// promote it without the user's decision.
    pub(super) fn interrupted_canary(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let placements = || self.view.state.placements_of(self.name).map(|(_, placement)| placement);
        let serves = |template| {
            placements().any(|placement| placement.state == PlacementState::Serve && placement.revision == template)
        };
        let is_interrupted = self.is_exclusive
            && matches!(self.spec.deploy.strategy, Strategy::Canary { .. })
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.desired_replicas() > 0
            && serves(self.deployed.template())
            && serves(self.settled_template());

        is_interrupted.then(|| self.describe_failure(FailureCause::CanaryInterrupted))
    }
}
