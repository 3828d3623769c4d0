//! Requests that change the roles of a PostgreSQL primary and its standby. They return when the change is stored; the
//! status of the service shows when the new primary serves.
//!
//! A *switchover* exchanges the roles without losing a commit. A *forced promotion* makes the standby the primary when
//! the old one does not work, and may lose commits. The *epoch* is a number that increases with each change of the
//! roles or of the replication mode.

use orca_cluster::postgres::standby::{Blocker, check_forced_promotion, check_switchover};
use orca_cluster::view::View;
use orca_diagnose::postgres::status::is_primary_working;
use orca_model::command::Command;
use orca_model::id::ServiceName;
use orca_model::postgres::standby::step::StandbyRequest;
use orca_model::volume::command::VolumeUpdate;
use orca_wire::message::client::Refused;

use crate::auth::{Action, Caller, Object};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core};
use crate::refusal::{conflict, no_service};

/// `epoch` is the one that the caller has seen, so that a repeated request does not exchange the roles twice.
pub async fn switch_over(core: &Core, caller: &Caller, service: ServiceName, epoch: u64) -> ApiResult {
    core.authorize(caller, Action::SWITCH_OVER, Object::Project(&service.project))?;
    propose(core, caller, &service, epoch, StandbyRequest::Switchover).await
}

pub async fn force_promotion(core: &Core, caller: &Caller, service: ServiceName, epoch: u64) -> ApiResult {
    core.authorize(caller, Action::FORCE_PROMOTION, Object::Project(&service.project))?;
    propose(core, caller, &service, epoch, StandbyRequest::ForcePromotion).await
}

async fn propose(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    epoch: u64,
    request: StandbyRequest,
) -> ApiResult {
    let state = core.read().await?;
    if !state.services.contains_key(service) {
        return Err(no_service(service));
    }
    let Some((volume, _)) = state.standby_record(service) else {
        return Err(conflict(
            format!("{service} has no standby"),
            "add `standby = true` to the service, and deploy it",
        ));
    };

    let overview = core.overview_after_reports().await?;
    check(View { state: &state, ..overview.view(monotonic_now()) }, service, request)?;

    Ok(core.propose(caller, Command::Volume(VolumeUpdate::Standby { volume, epoch, request })).await?.response())
}

fn check(view: View<'_>, service: &ServiceName, request: StandbyRequest) -> Result<(), Refused> {
    match request {
        StandbyRequest::Switchover => {
            check_switchover(view, service).map_err(|blocker| refusal(service, "switch over", &blocker))
        }
        // A working primary would keep acknowledging commits that the promotion discards.
        StandbyRequest::ForcePromotion if is_primary_working(view, service) => {
            let hint = format!("`orca standby switchover {service}` changes the roles without a loss");
            Err(conflict(
                format!("the primary of {service} is serving, so its standby is not promoted by force"),
                &hint,
            ))
        }
        StandbyRequest::ForcePromotion => {
            check_forced_promotion(view, service).map_err(|blocker| refusal(service, "promote its standby", &blocker))
        }
    }
}

fn refusal(service: &ServiceName, action: &str, blocker: &Blocker) -> Refused {
    let hint = match blocker {
        Blocker::Stopped => format!("start it first: orca start {service}"),
        Blocker::StandbyDrained { node } => format!("orca undrain {node}"),
        Blocker::Busy { .. } | Blocker::Switching => "try again when it has finished".to_owned(),
        Blocker::Copying { .. } | Blocker::CatchingUp { .. } => {
            format!("`orca status {service}` shows the progress of the standby")
        }
        Blocker::NoStandby
        | Blocker::StandbyUnavailable { .. }
        | Blocker::StandbyProblem { .. }
        | Blocker::PrimaryProblem { .. }
        | Blocker::PrimaryNotReady { .. }
        | Blocker::AwaitsCopies
        | Blocker::NoCopy { .. }
        | Blocker::MayLackCommits { .. }
        | Blocker::AwaitsStandby { .. } => format!("`orca why {service}` shows the next step"),
    };
    conflict(format!("{service} cannot {action}: {blocker}"), &hint)
}
