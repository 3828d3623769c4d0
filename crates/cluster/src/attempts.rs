//! The results of one-off attempts, and whether further attempts are due. The planner and the diagnostics share this
//! logic.

use orca_model::state::Deployed;
use orca_model::state::attempt::{Attempt, AttemptResult, Cancelled};
use orca_model::time::Timestamp;

use crate::reconciler::backoff::restart_delay;

/// The time at which a job's last run is retried, or `None` if it is not retried.
pub fn next_try(deployed: &Deployed) -> Option<Timestamp> {
    let job = deployed.spec().job.as_ref()?;
    let last = deployed.attempts.last_run().filter(|last| last.revision == deployed.template() && last.has_failed())?;
    let ended = last.ended.as_ref()?;
    let is_retryable = match &ended.result {
        AttemptResult::Exited { .. } | AttemptResult::Unknown { .. } => true,
        AttemptResult::Cancelled(Cancelled::TimedOut { .. }) => true,
        AttemptResult::Cancelled(Cancelled::Aborted { .. }) | AttemptResult::NotStarted { .. } => false,
    };
    (is_retryable && last.tries <= job.retries).then(|| ended.at + restart_delay(last.tries))
}

/// Whether a job has a run that is pending, running, or about to be retried.
pub fn is_busy(deployed: &Deployed) -> bool {
    deployed.attempts.active().any(Attempt::is_run) || next_try(deployed).is_some()
}

/// Whether a service cannot start until it is redeployed, because its release command failed or its deploy was aborted
/// before that.
pub fn awaits_release(deployed: &Deployed) -> bool {
    let is_failed_or_absent = || deployed.attempts.release_of(deployed.template()).is_none_or(Attempt::has_failed);
    deployed.desired_replicas() > 0 && deployed.is_unreleased() && deployed.rollout.is_none() && is_failed_or_absent()
}
