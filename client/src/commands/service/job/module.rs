//! Reports a run of a scheduled module. The run has no attempt: it is identified by its due time, and its output is in the
//! service's log.

use std::process::ExitCode;

use orca_model::id::ServiceName;
use orca_model::state::RunOutcome;
use orca_model::status::Status;
use orca_model::time::Timestamp;
use orca_wire::message::client::Request;
use serde::Serialize;
use tokio::time::sleep;

use super::run::{POLL_INTERVAL, Run};
use crate::commands::exit_success;
use crate::commands::wait::WaitLimit;
use crate::exit::Failure;
use crate::output::text::{Text, TextStyle};
use crate::session::decode;

#[derive(Debug, Serialize)]
struct RunOutput<'a> {
    service: &'a ServiceName,
    due: Timestamp,
}

/// Waits for the run, unless `detach` is set.
pub async fn report_run(run: &Run<'_>, due: Timestamp, detach: bool) -> Result<ExitCode, Failure> {
    let Run { service, output, timeout, .. } = run;
    let logs = format!("orca logs {service}");

    if !detach {
        let outcome = WaitLimit::start(*timeout).run(Box::pin(wait_for_outcome(run, due))).await;
        let (result, cause) = match outcome.map_err(|reason| reason.failure("the run continues"))?? {
            RunOutcome::Done => (None, String::new()),
            RunOutcome::Failed { reason } => (Some("failed"), reason),
            RunOutcome::Skipped { reason } => (Some("did not start"), reason),
            RunOutcome::Unknown { reason } => (Some("has an unknown result"), reason),
        };
        if let Some(result) = result {
            return Err(Failure::general(format!("the run of {service} {result}")).with_cause(cause).with_fix(logs));
        }
    }

    if output.json {
        output.print_json("run", &RunOutput { service, due });
    } else {
        let state = if detach { "Started" } else { "Finished" };
        output.print_notice(&Text::plain(format!("{state}. ")).append(TextStyle::Dim, format!("Its output: {logs}")));
    }
    exit_success()
}

async fn wait_for_outcome(run: &Run<'_>, due: Timestamp) -> Result<RunOutcome, Failure> {
    loop {
        let status: Status = decode(run.request(&Request::Status { service: Some(run.service.clone()) }).await?)?;
        let mut is_active = false;
        for record in status.services.iter().flat_map(|service| service.schedules.values()) {
            if let Some(last) = record.last.as_ref().filter(|last| last.due == due) {
                return Ok(last.end_reason.clone());
            }
            is_active |= record.requested == Some(due) || record.run.is_some_and(|active| active.due == due);
        }

        if !is_active {
            let reason = "the service was stopped or changed, or a later run has replaced the result".to_owned();
            return Ok(RunOutcome::Unknown { reason });
        }
        sleep(POLL_INTERVAL).await;
    }
}
