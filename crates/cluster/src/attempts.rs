//! The results of attempts (single executions of a job or a release command), and whether further attempts are due. The
//! planner and the diagnostics share this logic.

use orca_model::state::DeployedService;
use orca_model::state::attempt::{Attempt, AttemptResult, CancelReason};
use orca_model::time::Timestamp;

use crate::reconciler::backoff::restart_delay;

/// The time at which a job's last run is retried, or `None` if it is not retried.
pub fn next_retry_at(deployed: &DeployedService) -> Option<Timestamp> {
    let job = deployed.spec().job.as_ref()?;
    let last = deployed.attempts.last_run().filter(|last| last.revision == deployed.template() && last.has_failed())?;
    let ended = last.ended.as_ref()?;
    let is_retryable = match &ended.result {
        AttemptResult::Exited { .. } | AttemptResult::Unknown { .. } => true,
        AttemptResult::Cancelled(CancelReason::TimedOut { .. }) => true,
        AttemptResult::Cancelled(CancelReason::Aborted { .. }) | AttemptResult::NotStarted { .. } => false,
    };
    (is_retryable && last.tries <= job.retries).then(|| ended.at + restart_delay(last.tries))
}

/// Whether a job has a run that is pending, running, or about to be retried.
pub fn has_unfinished_run(deployed: &DeployedService) -> bool {
    deployed.attempts.active().any(Attempt::is_run) || next_retry_at(deployed).is_some()
}

/// Whether a job's current template has failed, and is not run again.
pub fn has_failed_run(deployed: &DeployedService) -> bool {
    let last = deployed.attempts.last_run().filter(|last| last.revision == deployed.template());
    last.is_some_and(Attempt::has_failed) && !has_unfinished_run(deployed)
}

/// Whether a service cannot start until it is redeployed, because its release command failed or its deploy was aborted
/// before that.
pub fn awaits_release(deployed: &DeployedService) -> bool {
    deployed.desired_replicas() > 0
        && deployed.is_release_pending()
        && deployed.rollout.is_none()
        && is_release_failed_or_absent(deployed)
}

fn is_release_failed_or_absent(deployed: &DeployedService) -> bool {
    deployed.attempts.latest_release_attempt(deployed.template()).is_none_or(Attempt::has_failed)
}
