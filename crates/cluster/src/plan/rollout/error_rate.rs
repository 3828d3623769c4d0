//! Detects a revision that fails nearly all requests where the previous one served them. Errors that both revisions
//! have, as during a database outage, are no reason to roll back: the deploy may be the fix.

use orca_model::id::ServiceName;
use orca_model::report::traffic::Counters;
use orca_model::state::verification::Verification;
use orca_model::state::{DeployedService, Rollout, Window};

use crate::plan::cause::RequestCounts;
use crate::view::View;

/// Fewer requests could all be for one path that has always failed.
const REQUESTS_MIN: u64 = 5;
/// Below 100, because a broken application may still serve its health check and its static files.
const NEW_FAILURES_PERCENT_MIN: u64 = 90;
/// The previous revision counts as working if it served most of its requests.
const OLD_FAILURES_PERCENT_MAX: u64 = 50;

/// The requests of the new revision and of the last successful ("settled") one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ErrorComparison {
    pub new: RequestCounts,
    pub old: RequestCounts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorVerdict {
    Acceptable,
    /// The requests fail, but are too few for a decision.
    Suspect,
    Failing,
}

impl ErrorComparison {
    pub fn measure(
        view: View<'_>,
        name: &ServiceName,
        deployed: &DeployedService,
        rollout: &Rollout,
        verification: &Verification,
    ) -> ErrorComparison {
        let Some(settled) = deployed.settled_record() else { return ErrorComparison::default() };
        let new =
            view.template_traffic_since(name, deployed.template(), &verification.new_traffic, verification.started);
        let old = view.template_traffic_since(name, settled.template, &verification.old_traffic, verification.started);

        // Two revisions with the same replicas share their counters.
        let mut old =
            if deployed.target_uses_settled_template() { RequestCounts::default() } else { counts(&old.counters) };

        // The old revision may be stopped or rarely used. Its earlier requests then count, the most recent ones first.
        if let Some(baseline) = rollout.baseline.as_ref().filter(|_| old.requests < REQUESTS_MIN) {
            let window = before_failed_rollouts(deployed, &baseline.before);
            old.requests += window.requests.saturating_sub(window.unserved);
            old.failures += window.errors.saturating_sub(window.unserved);
        }
        if old.requests == 0 {
            for proxy in verification.old_traffic.0.values() {
                old.requests += proxy.counted.requests;
                old.failures += proxy.counted.failures();
            }
        }

        ErrorComparison { new: counts(&new.counters), old }
    }

    pub fn verdict(self) -> ErrorVerdict {
        let new_fails = failure_percent(self.new).is_some_and(|percent| percent >= NEW_FAILURES_PERCENT_MIN);
        let old_works = failure_percent(self.old).is_some_and(|percent| percent < OLD_FAILURES_PERCENT_MAX);

        if !new_fails || !old_works {
            ErrorVerdict::Acceptable
        } else if self.new.requests < REQUESTS_MIN {
            ErrorVerdict::Suspect
        } else {
            ErrorVerdict::Failing
        }
    }
}

/// The latest traffic window that does not overlap a failed rollout. Otherwise the errors of a broken deploy would be
/// attributed to the old revision, and the same deploy would pass when it is repeated.
fn before_failed_rollouts<'a>(deployed: &'a DeployedService, latest: &'a Window) -> &'a Window {
    let abandoned = deployed.receipts.iter().rev().take_while(|receipt| !receipt.outcome.is_done());

    abandoned.fold(latest, |window, receipt| if receipt.during.to > window.from { &receipt.before } else { window })
}

fn counts(counters: &Counters) -> RequestCounts {
    RequestCounts { requests: counters.requests, failures: counters.failures() }
}

/// Returns `None` without requests.
fn failure_percent(counts: RequestCounts) -> Option<u64> {
    counts.failures.saturating_mul(100).checked_div(counts.requests)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_counts((failures, requests): (u64, u64)) -> RequestCounts {
        RequestCounts { requests, failures }
    }

    #[test]
    fn a_revision_fails_only_with_enough_requests_and_a_working_predecessor() {
        for (new, old, expected) in [
            ((5, 5), (0, 1), ErrorVerdict::Failing),
            ((90, 100), (49, 100), ErrorVerdict::Failing),
            ((4, 4), (0, 100), ErrorVerdict::Suspect),
            ((89, 100), (0, 100), ErrorVerdict::Acceptable),
            ((0, 0), (0, 100), ErrorVerdict::Acceptable),
            ((100, 100), (50, 100), ErrorVerdict::Acceptable),
            ((100, 100), (0, 0), ErrorVerdict::Acceptable),
        ] {
            let comparison = ErrorComparison { new: request_counts(new), old: request_counts(old) };
            assert_eq!(comparison.verdict(), expected, "{comparison:?}");
        }
    }
}
