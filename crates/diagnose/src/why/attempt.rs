//! Explains why an attempt (one execution of a job or a release command) has not finished, or why it failed.

use orca_cluster::attempts::next_retry_at;
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::state::attempt::{Attempt, AttemptPurpose, AttemptResult};
use orca_model::state::{DeployedService, Evidence, RolloutFailure};

use crate::finding::Finding;
use crate::line::sanitize;

/// Diagnoses a service or job that is held up by this attempt.
pub fn diagnose_wait(view: View<'_>, name: &ServiceName, deployed: &DeployedService, number: u64) -> Option<Finding> {
    let attempt = deployed.attempts.get(number)?;
    if attempt.ended.is_some() {
        let failure = release_failure(name, deployed, attempt)?;
        let cause = format!("nothing of {} was started: {}", attempt.revision, failure.cause);
        let fix = Some(format!("correct it and deploy it, or try it again: orca restart {name}"));
        return Some(Finding::from_failure(Code::ReleaseFailed, RolloutFailure { cause, fix, ..failure }));
    }

    let replica = attempt.replica?;
    let placement = view.state.placements.get(&replica)?;
    let node = view.state.node_name(placement.node);
    let description = attempt.describe();
    if view.inventory.is_unreachable(placement.node, view.now) {
        let cause =
            format!("{description} was running on {node}, which is unreachable: whether it has ended is unknown");
        let fix = format!("bring the node back; only if it is gone for good: orca node rm {node} --force");
        return Some(Finding { replica: Some(replica), ..Finding::new(Code::NodeUnreachable, cause, fix) });
    }

    (attempt.purpose == AttemptPurpose::Release).then(|| {
        let seconds = view.now.since(placement.since).as_secs();
        let mut diagnosis = Finding::new(
            Code::Starting,
            format!(
                "{description} has been running on {node} for {seconds} s; new replicas start when it has ended well"
            ),
            format!("read its log: orca logs {name}/{replica}"),
        );
        diagnosis.replica = Some(replica);
        diagnosis
    })
}

/// A job whose last run failed, and is not tried again.
pub fn failed_job(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let is_final = !deployed.attempts.active().any(Attempt::is_run) && next_retry_at(deployed).is_none();
    let failure = run_failure(name, deployed).filter(|_| is_final)?;
    Some(Finding::from_failure(Code::JobFailed, failure))
}

/// Why a release command makes its deploy fail.
pub(super) fn release_failure(
    name: &ServiceName,
    deployed: &DeployedService,
    attempt: &Attempt,
) -> Option<RolloutFailure> {
    let result = &attempt.ended.as_ref()?.result;
    let spec = &deployed.revisions.get(&attempt.revision)?.spec;
    let command = spec.release.as_ref().map(|release| release.command.join(" ")).unwrap_or_default();
    let logs = attempt.replica.map(|replica| format!("read its log: orca logs {name}/{replica}"));
    Some(RolloutFailure {
        cause: format!("the release command `{command}` {result}"),
        evidence: evidence(result),
        fix: logs,
        is_user_requested: false,
    })
}

fn evidence(result: &AttemptResult) -> Vec<Evidence> {
    match result {
        AttemptResult::Exited { last_lines, .. } => {
            last_lines.iter().map(|line| Evidence::LogLine(sanitize(line))).collect()
        }
        AttemptResult::Cancelled(_) | AttemptResult::NotStarted { .. } | AttemptResult::Unknown { .. } => Vec::new(),
    }
}

/// Why a job that is a dependency did not succeed.
pub(super) fn run_failure(name: &ServiceName, deployed: &DeployedService) -> Option<RolloutFailure> {
    let last = deployed.attempts.last_run().filter(|last| last.revision == deployed.template() && last.has_failed())?;
    let result = &last.ended.as_ref()?.result;
    let fix = Some(format!("correct it and deploy it, or run it again: orca job run {name}"));
    Some(RolloutFailure {
        cause: format!("the job `{name}` {result}"),
        evidence: evidence(result),
        fix,
        is_user_requested: false,
    })
}
