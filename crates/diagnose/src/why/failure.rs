//! The text of the failures that the planner records.

use orca_cluster::plan::cause::{FailureCause, RequestCounts};
use orca_cluster::view::View;
use orca_model::human::{count, format_percent, format_thousands};
use orca_model::id::{Label, ServiceName};
use orca_model::report::traffic::Counters;
use orca_model::state::RolloutFailure;
use orca_model::status::traffic::format_success_rate;

use super::attempt::{release_failure, run_failure};
use super::{diagnose_unready, placement_failure, replica_failure};
use crate::{replica, volume};
use orca_model::keys::Keys;

/// The [`Explain`](orca_cluster::plan::cause::Explain) function of a leader.
pub fn explain_failure(view: View<'_>, name: &ServiceName, cause: FailureCause<'_>) -> RolloutFailure {
    match cause {
        FailureCause::Replica { spec, id, report } => replica_failure(view, name, spec, id, report),
        FailureCause::Start { spec, report, cause } => {
            failure(replica::diagnose_cause(view, name, spec, report, cause).cause, None)
        }
        FailureCause::NoReadyReplica => {
            let reason = diagnose_unready(view, name, &[]).map(|diagnosis| format!(": {}", diagnosis.cause));
            failure(format!("no replica was ready{}", reason.unwrap_or_default()), None)
        }
        FailureCause::NoCapacity { refused } => placement_failure(view, Keys::of(view.state, name), refused),
        FailureCause::VolumeUnavailable { volume, record } => {
            volume::unavailable::volume_failure(view, name, volume, record)
        }
        FailureCause::DependencyNotReady { service } => unready_dependency(view, name, service),
        FailureCause::DependencyRolledBack { service, revision } => failure(
            format!("it depends on `{service}`, whose {revision} was rolled back"),
            Some(format!("orca why {}/{service}", name.project)),
        ),
        FailureCause::ReleaseFailed { deployed, attempt } => release_failure(name, deployed, attempt)
            .unwrap_or_else(|| failure("the release command failed".to_owned(), None)),
        FailureCause::CanaryErrors { canary, stable, success_per_10_000 } => {
            canary_errors(view, name, (canary, stable), success_per_10_000)
        }
        FailureCause::RequestErrors { new, old } => request_errors(name, new, old),
        FailureCause::Switchover { reason } => failure(
            format!("the standby could not take over, so the primary was not updated: {reason}"),
            Some(
                "correct the cause and deploy again, or deploy without `standby`, which restarts the database"
                    .to_owned(),
            ),
        ),
        FailureCause::CanaryInterrupted => failure(
            "the service now has data that only one replica can use, so the canary cannot continue".to_owned(),
            Some("deploy again to replace the replica stop-first, or declare the path in `ephemeral_paths`".to_owned()),
        ),
    }
}

fn unready_dependency(view: View<'_>, dependant: &ServiceName, service: &Label) -> RolloutFailure {
    let name = ServiceName::new(dependant.project.clone(), service.clone());
    view.state.services.get(&name).and_then(|other| run_failure(&name, other)).unwrap_or_else(|| {
        failure(format!("it depends on `{service}`, which is not ready"), Some(format!("orca why {name}")))
    })
}

fn canary_errors(
    view: View<'_>,
    name: &ServiceName,
    (canary, stable): (&Counters, &Counters),
    success: u64,
) -> RolloutFailure {
    let settled = view.state.services.get(name).and_then(|deployed| deployed.settled);
    let old = settled.map_or_else(|| "the old replicas".to_owned(), |settled| settled.to_string());
    RolloutFailure {
        cause: format!(
            "the canary failed {} of {} requests (5xx or no answer); `auto_promote` requires {} to succeed",
            canary.failures(),
            canary.requests,
            format_percent(success, 10_000)
        ),
        evidence: vec![format!("{old} at the same time: {}", format_success_rate(stable)).into()],
        fix: Some(format!("read its log: orca logs {name} --since 10m")),
        is_user_requested: false,
    }
}

fn request_errors(name: &ServiceName, new: RequestCounts, old: RequestCounts) -> RolloutFailure {
    RolloutFailure {
        cause: format!("it failed {} (5xx or no response)", failed_share(new)),
        evidence: vec![format!("the previous revision failed {}", failed_share(old)).into()],
        fix: Some(format!(
            "if it only needs more time to start, set `health`; otherwise read its log: orca logs {name} --since 10m"
        )),
        is_user_requested: false,
    }
}

fn failed_share(counts: RequestCounts) -> String {
    format!("{} of {}", format_thousands(counts.failures), count(counts.requests, "request"))
}

fn failure(cause: String, fix: Option<String>) -> RolloutFailure {
    RolloutFailure { cause, evidence: Vec::new(), fix, is_user_requested: false }
}
