//! `notify`: tests the configured notification channels.

use std::process::ExitCode;

use clap::Subcommand;
use orca_model::diagnosis::finding::Finding;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::diagnostics::doctor;
use crate::commands::{done, session};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::Text;
use crate::session::unexpected;

#[derive(Debug, Subcommand)]
pub enum Notifications {
    /// Send a test message to every receiver in `[[notify]]` and `[observability]`
    Test,
}

pub async fn run(command: Notifications, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct NotifyOutput {
        receivers: Vec<Finding>,
    }
    let Notifications::Test = command;
    let receivers = match session(global).await?.request(&Request::TestNotify).await? {
        Response::Doctor { findings } => findings,
        other => return Err(unexpected(&other)),
    };
    let has_failed = receivers.iter().any(|receiver| !receiver.ok);
    if output.json {
        output.object("notify", &NotifyOutput { receivers });
    } else if receivers.is_empty() {
        output.notice(&Text::plain(
            "No notification channels are configured; add `[[notify]]` to cluster.toml and deploy it",
        ));
    } else {
        output.lines(&receivers.iter().flat_map(doctor::lines).collect::<Vec<_>>());
    }
    if has_failed { Ok(Exit::General.into()) } else { done() }
}
