//! Databases that serve, but would not survive the loss of their primary. One that is down has a
//! [diagnosis](crate::why) of its own.

use std::time::Duration;

use orca_cluster::plan::schedule::Capacity;
use orca_cluster::plan::standby::{Blocker, blocker, primary_system_id};
use orca_cluster::view::View;
use orca_model::diagnosis::health::HealthFinding;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::standby::AloneReason;
use orca_model::standby::report::Problem;

use super::check::{Check, Inputs, service_cause, warning};
use crate::status::standby::current_report;
use crate::why::standby::diagnose_standby_replica;

/// How long a standby may take to join after a requested change, such as a deploy, before that is a finding.
const JOIN_GRACE: Duration = Duration::from_secs(30);

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let services = view.state.services.keys().filter(|name| view.state.standby_volume(name).is_some());
    let databases = Vec::from_iter(services.filter(|name| inputs.includes(name)));
    if databases.is_empty() {
        return None;
    }

    let mut check = Check::new("standbys", "each running database with a standby has every commit on two nodes");
    for name in databases {
        let diagnosis = match blocker(view, name) {
            None => diagnose_primary_error(view, name),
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

fn finding(view: View<'_>, name: &ServiceName, diagnosis: Diagnosis) -> HealthFinding {
    let Diagnosis { code, cause, evidence, fix, .. } = diagnosis;
    let primary = view.state.standby_record(name).map(|(_, record)| view.state.plain_node_name(record.node));

    HealthFinding {
        services: vec![name.clone()],
        nodes: primary.into_iter().collect(),
        evidence: evidence.iter().map(ToString::to_string).collect(),
        ..warning(code, name, service_cause(name, &cause), fix.unwrap_or_default())
    }
}

/// `None` if the blocker is part of normal operation, or the database is down.
fn diagnose(view: View<'_>, name: &ServiceName, blocker: &Blocker) -> Option<Diagnosis> {
    let error = primary_error(view, name).map(|error| format!("; its primary reports: {error}")).unwrap_or_default();
    let cause = format!("it has only one current copy of its data, because {blocker}{error}");

    match blocker {
        Blocker::PrimaryProblem { problem, .. } | Blocker::StandbyProblem { problem, .. } => {
            let is_retried = matches!(problem, Problem::Failed { .. });
            let (code, fix) = problem_advice(name, problem);
            (!is_retried || !is_joining(view, name)).then(|| Diagnosis::new(code, cause, fix))
        }
        // The planner creates a standby as soon as the primary works, if a node can take it.
        Blocker::NoStandby if primary_system_id(view, name).is_none() => None,
        Blocker::NoStandby => diagnose_other_volume(view, name).or_else(|| diagnose_placement(view, name)),
        Blocker::Copying { .. } | Blocker::CatchingUp { .. } | Blocker::StandbyUnavailable { .. }
            if is_joining(view, name) =>
        {
            None
        }
        Blocker::StandbyUnavailable { node } => {
            let fix = format!("check {node} with `orca nodes`, and the standby with `orca logs {name}`");
            Some(with_replica_problem(view, name, Diagnosis::new(Code::Unprotected, cause, fix)))
        }
        Blocker::Copying { .. } | Blocker::CatchingUp { .. } => {
            let fix = format!("wait until it has caught up; `orca status {name}` shows its progress");
            Some(with_replica_problem(view, name, Diagnosis::new(Code::Unprotected, cause, fix)))
        }
        Blocker::Stopped
        | Blocker::Switching
        | Blocker::AwaitsCopies
        | Blocker::NoCopy { .. }
        | Blocker::MayLackCommits { .. }
        | Blocker::AwaitsStandby { .. }
        | Blocker::PrimaryNotReady { .. }
        | Blocker::StandbyDrained { .. }
        | Blocker::Busy { .. } => None,
    }
}

/// A problem that the planner ignores, because the standby still has the commits that wait for it.
fn diagnose_primary_error(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    let error = primary_error(view, name)?;
    if error.contains("synchronous_commit") {
        let fix = "unless these commits may be lost, run `ALTER ROLE NAME RESET synchronous_commit`, or the same with \
                   `ALTER DATABASE`";
        return Some(Diagnosis::new(Code::StandbyBypassed, error, fix));
    }

    let fix = format!("correct the cause, and Orca tries again; `orca logs {name}` has the details");
    Some(Diagnosis::new(Code::Unprotected, format!("its primary reports: {error}"), fix))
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
            (Code::Unprotected, "wait until Orca has replaced the standby with a new copy".to_owned())
        }
        Problem::Failed { .. } => {
            (Code::Unprotected, format!("correct the cause, and Orca tries again; `orca logs {name}` has the details"))
        }
    }
}

fn with_replica_problem(view: View<'_>, name: &ServiceName, diagnosis: Diagnosis) -> Diagnosis {
    let Some(replica) = diagnose_standby_replica(view, name) else { return diagnosis };
    Diagnosis { code: diagnosis.code, cause: format!("{}: {}", diagnosis.cause, replica.cause), ..replica }
}

/// The server has written to a volume that its image declares, and that a standby would lack.
fn diagnose_other_volume(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    let spec = view.state.services.get(name)?.spec();
    let (volume, record) = view.state.detected_volumes(name, spec).next()?;

    let cause =
        format!("it gets no standby, because that would lack the data at {} (volume {volume})", record.kind.path()?);
    Some(Diagnosis::new(Code::StandbyUnsuitable, cause, record.kind.unpin_hint()?))
}

/// Lists the reason why each other node cannot take the standby.
fn diagnose_placement(view: View<'_>, name: &ServiceName) -> Option<Diagnosis> {
    let (_, record) = view.state.standby_record(name)?;
    let spec = view.state.services.get(name)?.spec();
    let rejections = Capacity::new(view).node_for_standby(name, spec, record.node).err()?;

    let others = rejections.iter().filter(|(node, _)| **node != record.node).map(|(node, reason)| {
        let node = view.state.node_name(*node);
        let step = reason.next_step(&node).map(|step| format!(" ({step})")).unwrap_or_default();
        format!("{node}: {reason}{step}")
    });
    let cause = "it has only one copy of its data, because no other node can run its standby";
    let fix = "make another node available, or add one with `orca node add`; a witness runs no services";
    Some(Diagnosis::new(Code::NoStandbyNode, cause, fix).with_observations(others))
}
