//! Databases that serve, but would not survive the loss of their primary. One that is down has a
//! [diagnosis](crate::why) of its own.
//!
//! A finding advises waiting only while the standby makes progress.

mod placement;
mod switchover;

use std::time::Duration;

use orca_cluster::postgres::standby::{Blocker, blocker, primary_system_id};
use orca_cluster::quorum_risk::QuorumRisk;
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::postgres::standby::AloneReason;
use orca_model::postgres::standby::report::{CAUGHT_UP_LAG_MAX, Problem};
use orca_model::resource::Memory;

use self::placement::{diagnose_missing_standby, diagnose_standby_node};
use self::switchover::diagnose_blocked_switchover;
use super::promotion::diagnose_standby_replica;
use super::status::current_report;
use crate::check::{Check, Inputs};
use crate::finding::{Finding, observations};

/// How long a standby may take to join after a requested change, such as a deploy, before that is a finding.
const JOIN_GRACE: Duration = Duration::from_secs(30);
/// How long a standby may make no progress before it counts as stalled. This covers the primary's checkpoint at the
/// start of a copy.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let services = view.state.services.keys().filter(|name| view.state.standby_volume(name).is_some());
    let databases = Vec::from_iter(services.filter(|name| inputs.includes(name)));
    if databases.is_empty() {
        return None;
    }

    let mut check = Check::new("standbys", "each running database with a standby has every commit on two nodes");
    for name in databases {
        let diagnosis = match blocker(view, name) {
            None => diagnose_protected(inputs, name),
            Some(Blocker::Stopped) => None,
            Some(blocker) => diagnose(view, name, &blocker).or_else(|| {
                check.unknown_reason = Some(format!("{name} is not protected now: {blocker}"));
                None
            }),
        };
        check.findings.extend(diagnosis.map(|diagnosis| finding(view, name, diagnosis)));
    }
    Some(check)
}

fn finding(view: View<'_>, name: &ServiceName, diagnosis: Finding) -> Finding {
    let primary = view.state.standby_record(name).map(|(_, record)| view.state.plain_node_name(record.node));

    // The finding is about the primary, so the standby's replica and its output must not appear to be the primary's.
    let evidence = observations(diagnosis.evidence.iter().map(ToString::to_string));
    Finding { nodes: primary.into_iter().collect(), evidence, replica: None, ..diagnosis.with_key(name).about(name) }
}

/// The problems of a database whose standby has every commit.
fn diagnose_protected(inputs: &Inputs<'_>, name: &ServiceName) -> Option<Finding> {
    let view = inputs.view;
    let other = diagnose_blocked_switchover(inputs, name).or_else(|| diagnose_primary_error(view, name));
    let Some(risk) = QuorumRisk::of(view, name) else { return other };

    Some(match other {
        Some(other) => other.with_observations([format!("also: {}; {}", risk.cause(), risk.fix())]),
        None => Finding::new(Code::Unprotected, risk.cause(), risk.fix()),
    })
}

/// `None` if the blocker is part of normal operation, or the database is down.
fn diagnose(view: View<'_>, name: &ServiceName, blocker: &Blocker) -> Option<Finding> {
    let error = primary_error(view, name).map(|error| format!("; its primary reports: {error}")).unwrap_or_default();
    let cause = format!("it has only one current copy of its data, because {blocker}{error}");

    match blocker {
        Blocker::PrimaryProblem { problem, .. } | Blocker::StandbyProblem { problem, .. } => {
            let is_retried = matches!(problem, Problem::Failed { .. });
            let (code, fix) = problem_advice(name, problem);
            (!is_retried || !is_joining(view, name)).then(|| Finding::new(code, cause, fix))
        }
        Blocker::NoStandby if primary_system_id(view, name).is_some() => {
            diagnose_missing_standby(view, name).or_else(|| is_stalled(view, name).then(|| postponed_standby(name)))
        }
        // The planner creates a standby only from a primary that Orca can query.
        Blocker::NoStandby => (!error.is_empty() && is_stalled(view, name))
            .then(|| Finding::new(Code::Unprotected, cause, retry_advice(name))),
        Blocker::Copying { .. } | Blocker::CatchingUp { .. } | Blocker::StandbyUnavailable { .. } => {
            (!is_joining(view, name)).then(|| diagnose_standby(view, name, blocker, &error))
        }
        Blocker::Switching => is_stalled(view, name).then(|| {
            let cause = "its switchover can neither finish nor be abandoned, because the primary's node is unavailable";
            let fix = "find that node with `orca nodes`, and start or restart Orca there";
            Finding::new(Code::Unprotected, cause, fix)
        }),
        Blocker::Stopped
        | Blocker::AwaitsCopies
        | Blocker::NoCopy { .. }
        | Blocker::MayLackCommits { .. }
        | Blocker::AwaitsStandby { .. }
        | Blocker::PrimaryNotReady { .. }
        | Blocker::StandbyDrained { .. }
        | Blocker::Busy { .. } => None,
    }
}

/// A standby that has a copy, or is getting one, and reports no problem itself. `error` is that of the primary.
fn diagnose_standby(view: View<'_>, name: &ServiceName, blocker: &Blocker, error: &str) -> Finding {
    let (state, fix) = match blocker {
        Blocker::Copying { node } if is_stalled(view, name) => (
            format!("the copy to the standby on {node} makes no progress"),
            // `orca restart` would wait several minutes before it starts the copy again.
            format!(
                "read the cause with `orca logs {name}`; to start the copy again, interrupt the database with `orca \
                 stop {name}` and `orca start {name}`"
            ),
        ),
        Blocker::CatchingUp { node } if is_stalled(view, name) => {
            let state = match current_report(view, view.state.primary_replica(name)).and_then(|report| report.lag_bytes)
            {
                None => "is not connected to the primary".to_owned(),
                Some(lag) if lag >= CAUGHT_UP_LAG_MAX => format!("is {} behind and does not catch up", Memory(lag)),
                Some(_) => "is connected, but does not confirm commits".to_owned(),
            };
            (format!("the standby on {node} {state}"), restart_advice(name))
        }
        Blocker::Copying { .. } => {
            (blocker.to_string(), format!("wait while it makes progress, which `orca status {name}` shows"))
        }
        // A standby that joins and is lost again and again never counts as stalled.
        Blocker::CatchingUp { .. } => {
            (blocker.to_string(), format!("wait while its lag decreases; otherwise {}", restart_advice(name)))
        }
        _ => (blocker.to_string(), restart_advice(name)),
    };

    let cause = format!("it has only one current copy of its data, because {state}{error}");
    let diagnosis = with_replica_problem(view, name, Finding::new(Code::Unprotected, cause, fix));
    match diagnose_standby_node(view, name) {
        Some((cause, fix)) => Finding { cause: format!("{}; {cause}", diagnosis.cause), fix: Some(fix), ..diagnosis },
        None => diagnosis,
    }
}

/// Whether the roles, the replicas and the standby's progress have all been unchanged for [`PROGRESS_TIMEOUT`].
fn is_stalled(view: View<'_>, name: &ServiceName) -> bool {
    let Some((_, record)) = view.state.standby_record(name) else { return false };
    let mut changed_at = record.standby.since;
    for (id, placement) in view.state.placements_of(name) {
        let progress_at = view.inventory.standby_progress_at(placement.node, id).unwrap_or_default();
        changed_at = changed_at.max(placement.since).max(progress_at);
    }
    view.now.since(changed_at) >= PROGRESS_TIMEOUT
}

/// A node can take the standby, but the planner does not create it yet.
fn postponed_standby(name: &ServiceName) -> Finding {
    let cause = "it has only one copy of its data, because its standby waits for a rollout or for a replica to stop";
    let fix = format!("`orca status {name}` shows the replicas; restart Orca on a node whose replica does not stop");
    Finding::new(Code::Unprotected, cause, fix)
}

fn restart_advice(name: &ServiceName) -> String {
    format!("read the cause with `orca logs {name}`; `orca restart {name}` replaces the standby and then the primary")
}

fn retry_advice(name: &ServiceName) -> String {
    format!("correct the cause, and Orca tries again; `orca logs {name}` has the details")
}

/// A problem that the planner ignores, because the standby still has the commits that wait for it.
fn diagnose_primary_error(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    let error = primary_error(view, name)?;
    if error.contains("synchronous_commit") {
        let fix = "unless these commits may be lost, run `ALTER ROLE NAME RESET synchronous_commit`, or the same with \
                   `ALTER DATABASE`";
        return Some(Finding::new(Code::StandbyBypassed, error, fix));
    }

    Some(Finding::new(Code::Unprotected, format!("its primary reports: {error}"), retry_advice(name)))
}

fn primary_error<'a>(view: View<'a>, name: &ServiceName) -> Option<&'a str> {
    let problem = current_report(view, view.state.primary_replica(name))?.problem.as_ref()?;
    if let Problem::Failed { reason } = problem { Some(reason) } else { None }
}

/// Whether the standby is missing because of a recent change that a user requested.
fn is_joining(view: View<'_>, name: &ServiceName) -> bool {
    let Some((_, record)) = view.state.standby_record(name) else { return true };
    let is_requested = match record.standby.alone_reason {
        AloneReason::NeverProtected | AloneReason::Maintenance | AloneReason::Switchover => true,
        AloneReason::StandbyLost
        | AloneReason::Failover
        | AloneReason::ForcedPromotion
        | AloneReason::SwitchoverFailed => false,
    };
    is_requested && view.now.since(record.standby.since) < JOIN_GRACE
}

fn problem_advice(name: &ServiceName, problem: &Problem) -> (Code, String) {
    match problem {
        Problem::Unsuitable { .. } => (
            Code::StandbyUnsuitable,
            "correct the cause, use the official image of PostgreSQL, or remove `standby = true`".to_owned(),
        ),
        Problem::Setting { name: setting, .. } => (
            Code::StandbyBypassed,
            format!(
                "remove {setting} from the server's configuration, for example with `ALTER SYSTEM RESET {setting}` and \
                 `SELECT pg_reload_conf()`; the standby then joins automatically"
            ),
        ),
        Problem::ReplayPaused => (
            Code::Unprotected,
            format!(
                "read why it paused with `orca logs {name}`, or run `SELECT pg_wal_replay_resume()` on the standby"
            ),
        ),
        Problem::DataMissing | Problem::WalMissing | Problem::Diverged | Problem::OtherDatabase => {
            let fix = format!(
                "Orca makes a new copy within seconds if the primary works; otherwise read why it does not with `orca \
                 logs {name}`"
            );
            (Code::Unprotected, fix)
        }
        Problem::Failed { .. } => (Code::Unprotected, retry_advice(name)),
    }
}

fn with_replica_problem(view: View<'_>, name: &ServiceName, diagnosis: Finding) -> Finding {
    let Some(replica) = diagnose_standby_replica(view, name) else { return diagnosis };
    Finding { code: diagnosis.code, cause: format!("{}: {}", diagnosis.cause, replica.cause), ..replica }
}
