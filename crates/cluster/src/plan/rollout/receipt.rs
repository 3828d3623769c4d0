//! Measures a service's traffic before, during and after a rollout, and records it in the rollout's receipt, the
//! summary that is stored when a rollout finishes.

use orca_model::command::step::Step;
use orca_model::state::{Baseline, Direction, Outcome, Receipt, Rollout, RolloutFailure, Window};

use super::{AFTER_WINDOW, RolloutPass};

impl RolloutPass<'_> {
    /// Whether the rollout's baseline counters are missing or can be taken closer to its start. The initial baseline is
    /// the last counts before the rollout, which may be one report old. The first counts after the start are better, as
    /// long as the rollout cannot have affected requests: no routing table lists its replicas, and none is terminating.
    pub(super) fn needs_baseline(&self, rollout: &Rollout) -> bool {
        let Some(baseline) = &rollout.baseline else { return true };
        baseline.at < rollout.started
            && self.view.inventory.all().all(|(_, node_report)| node_report.traffic.at >= rollout.started)
            && self.terminating.is_empty()
            && !self.updated.iter().any(|replica| replica.placement.since >= rollout.started && replica.is_ready())
            && self.view.proxy_counters(self.name) != baseline.proxy_counters
    }

    pub(super) fn record_baseline(&mut self) {
        let at = self.view.counters_read_at();
        let proxy_counters = self.view.proxy_counters(self.name);
        let before = self.view.recent_window(self.name).unwrap_or_default();
        self.step(Step::StartRollout { service: self.name.clone(), baseline: Baseline { at, proxy_counters, before } });
    }

    /// Finishes the rollout with this outcome and stores its receipt.
    pub(super) fn settle(&mut self, rollout: &Rollout, outcome: Outcome) {
        let failure = match &rollout.direction {
            Direction::Forward => None,
            Direction::Back { reason } => Some(reason.clone()),
        };
        let receipt = Box::new(self.receipt(rollout, outcome, failure));
        self.step(Step::Settle { service: self.name.clone(), receipt });
    }

    pub(super) fn receipt(&self, rollout: &Rollout, outcome: Outcome, failure: Option<RolloutFailure>) -> Receipt {
        let counters_read_at = self.view.counters_read_at();
        let (before, during): (Window, Window) = match &rollout.baseline {
            Some(baseline) => {
                let counted = self.view.traffic_since(self.name, &baseline.proxy_counters, baseline.at);
                (baseline.before.clone(), Window::between(baseline.at, counters_read_at, &counted))
            }
            None => Default::default(),
        };

        Receipt {
            revision: rollout.to,
            from: rollout.from,
            outcome,
            started: rollout.started,
            ended: self.view.now,
            replaced: rollout.replaced,
            before,
            during: Window { interrupted: during.interrupted.saturating_add(rollout.interrupted), ..during },
            after: None,
            failure,
            downtime_ms: self.downtime_ms(rollout, outcome),
            was_ready: outcome != Outcome::Done && rollout.verification.is_some(),
            proxy_counters: self.view.proxy_counters(self.name),
        }
    }

    /// The time from the removal of the old replicas until the new ones served, if the new ones had to wait for the
    /// old.
    fn downtime_ms(&self, rollout: &Rollout, outcome: Outcome) -> Option<u64> {
        let downtime_start = rollout.downtime_start.filter(|_| outcome == Outcome::Done)?;
        let verified_from = rollout.verification.as_ref().map(|verification| verification.started);
        let served_at = verified_from.filter(|started| *started >= downtime_start).unwrap_or(self.view.now);
        u64::try_from(served_at.since(downtime_start).as_millis()).ok()
    }

    /// Adds the traffic after the last rollout to its receipt, once [`AFTER_WINDOW`] has passed or a new rollout
    /// starts.
    pub(super) fn complete_receipts(&mut self) {
        let Some(receipt) = self.deployed.receipts.back() else { return };
        let due = receipt.during.to + AFTER_WINDOW;
        let counters_read_at = self.view.counters_read_at();
        if receipt.after.is_none() && (counters_read_at >= due || self.deployed.rollout.is_some()) {
            let counted = self.view.traffic_since(self.name, &receipt.proxy_counters, receipt.during.to);
            let after = Window::between(receipt.during.to, counters_read_at, &counted);
            self.step(Step::Complete { service: self.name.clone(), revision: receipt.revision, after });
        }
    }
}
