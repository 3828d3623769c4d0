//! `orca standby switchover` and `orca standby promote`. Both succeed only when the new primary accepts writes and the
//! nodes route to it.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_model::id::ServiceName;
use orca_model::postgres::standby::Mode;
use orca_model::postgres::standby::step::StandbyRequest;
use orca_model::postgres::status::StandbyStatus;
use orca_wire::message::call;
use serde::Serialize;
use tokio::time::sleep;

use crate::commands::wait::rollout::WAIT_TIMEOUT;
use crate::commands::wait::{WaitLimit, reconnect};
use crate::commands::{connect_session_for_wait, exit_success, other_project};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, ServiceArgs};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::Session;

/// A switchover takes about a second.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum StandbyCommand {
    /// Exchange the roles of the primary and the standby; no commit is lost, and clients must reconnect
    Switchover(ServiceArgs),
    /// Promote the standby of a primary that is down, although it may lack commits; needs the admin role
    Promote(StandbyPromoteArgs),
}

#[derive(Debug, Clone, Args)]
pub struct StandbyPromoteArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
    /// Accept the loss of the commits that only the primary has
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Serialize)]
struct StandbyOutput<'a> {
    service: &'a ServiceName,
    standby: &'a StandbyStatus,
}

/// The progress of a requested change of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Pending,
    Serving,
    /// The old primary continues.
    Abandoned,
}

pub async fn run(command: StandbyCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let (argument, request) = match command {
        StandbyCommand::Switchover(args) => (args.service, StandbyRequest::Switchover),
        StandbyCommand::Promote(args) if args.force => (args.service, StandbyRequest::ForcePromotion),
        StandbyCommand::Promote(_) => {
            return Err(Failure::invalid_input("this promotion can lose commits, so it needs --force").with_fix(
                "`orca standby switchover` loses none, and Orca fails over automatically when that is safe",
            ));
        }
    };

    let session = connect_session_for_wait(global).await?;
    let (service, _) = session.resolve(&argument).await?;
    other_project::refuse(&session, &argument, &service.project).await?;
    let before = fetch_status(&session, &service).await?;
    let epoch = before.epoch;
    match request {
        StandbyRequest::Switchover => {
            before.switchover_warning.iter().for_each(|warning| output.warn(warning));
            session.call(call::SwitchOver { service: service.clone(), epoch }).await?
        }
        StandbyRequest::ForcePromotion => {
            output.confirm(&format!(
                "Promote the available copy of {service}? The database loses the commits that only the other copy \
                 has; that copy is not deleted."
            ))?;
            session.call(call::ForcePromotion { service: service.clone(), epoch }).await?
        }
    };

    let mut limit = WaitLimit::start(global.timeout.or(Some(WAIT_TIMEOUT)));
    output.print_notice(&Text::plain(format!("Waiting for the new primary of {service}")));
    let after = limit.run(Box::pin(wait_for_primary(&session, &service, request, &before, output))).await;
    let after = after.map_err(|reason| {
        reason.failure("the cluster continues in the background").with_see_also(format!("orca why {service}"))
    })??;

    if output.json {
        output.print_json("standby", &StandbyOutput { service: &service, standby: &after });
    } else {
        let risk = match (&after.reason, request) {
            (None, _) => String::new(),
            // The former primary restarts as the standby, so it is briefly unavailable after every switchover.
            (Some(_), StandbyRequest::Switchover) => {
                format!(" It is not protected until {} has caught up as the standby.", before.primary_node)
            }
            (Some(reason), StandbyRequest::ForcePromotion) => format!(" It is not protected yet: {reason}."),
        };
        output.print(&format!("{service} accepts writes on {}.{risk}\n", after.primary_node));
    }
    exit_success()
}

async fn fetch_status(session: &Session, service: &ServiceName) -> Result<StandbyStatus, Failure> {
    let services = session.status(Some(service.clone())).await?.services;
    services.into_iter().find_map(|status| status.standby).map(|standby| *standby).ok_or_else(|| {
        Failure::new(Exit::Conflict, format!("{service} has no standby"))
            .with_fix("add `standby = true` to the service, and deploy it; a preview never has a standby")
    })
}

async fn wait_for_primary(
    session: &Session,
    service: &ServiceName,
    request: StandbyRequest,
    before: &StandbyStatus,
    output: &Output,
) -> Result<StandbyStatus, Failure> {
    loop {
        match fetch_status(session, service).await {
            Ok(status) => match outcome(request, before, &status) {
                Outcome::Pending => sleep(POLL_INTERVAL).await,
                Outcome::Serving => return Ok(status),
                Outcome::Abandoned => {
                    let message = format!("the switchover was abandoned; the primary stays on {}", status.primary_node);
                    return Err(Failure::general(message)
                        .with_cause(status.reason.unwrap_or_else(|| "the standby did not take over in time".to_owned()))
                        .with_see_also(format!("orca events {service}")));
                }
            },
            Err(failure) => reconnect(session, output, failure).await?,
        }
    }
}

fn outcome(request: StandbyRequest, before: &StandbyStatus, status: &StandbyStatus) -> Outcome {
    // A forced promotion is complete when it is acknowledged. After a recovery, it may keep the recorded primary.
    if request == StandbyRequest::ForcePromotion || status.primary_node != before.primary_node {
        if status.serving { Outcome::Serving } else { Outcome::Pending }
    } else if status.epoch <= before.epoch || status.state == Mode::Switching {
        // A new leader may not have applied the request yet.
        Outcome::Pending
    } else {
        Outcome::Abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::sample;

    #[test]
    fn a_switchover_succeeds_only_when_the_former_standby_serves() {
        let before = *sample::database().standby.unwrap();
        for (state, steps, primary, serving, expected) in [
            (Mode::Protected, 0, "n1", true, Outcome::Pending),
            (Mode::Switching, 1, "n1", false, Outcome::Pending),
            (Mode::Alone, 2, "n2", false, Outcome::Pending),
            (Mode::Alone, 2, "n2", true, Outcome::Serving),
            (Mode::Alone, 2, "n1", false, Outcome::Abandoned),
            (Mode::Protected, 4, "n1", true, Outcome::Abandoned),
        ] {
            let epoch = before.epoch + steps;
            let status = StandbyStatus { state, epoch, primary_node: primary.to_owned(), serving, ..before.clone() };
            assert_eq!(outcome(StandbyRequest::Switchover, &before, &status), expected, "{status:?}");
        }
    }

    #[test]
    fn a_forced_promotion_succeeds_when_either_copy_serves() {
        let serving = *sample::database().standby.unwrap();
        let down = StandbyStatus { serving: false, ..serving.clone() };

        assert_eq!(outcome(StandbyRequest::ForcePromotion, &down, &down), Outcome::Pending);
        assert_eq!(outcome(StandbyRequest::ForcePromotion, &down, &serving), Outcome::Serving);
    }
}
