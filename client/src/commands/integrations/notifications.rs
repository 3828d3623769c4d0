//! `notify`: tests the configured notification channels.

use std::process::ExitCode;

use clap::Subcommand;
use orca_model::diagnosis::finding::Finding;
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::diagnostics::doctor;
use crate::commands::{connect_session, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::Text;

#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Send a test message to every receiver in `[[notify]]` and `[observability]`
    Test,
}

pub async fn run(command: NotifyCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct NotifyOutput {
        receivers: Vec<Finding>,
    }

    let NotifyCommand::Test = command;
    let receivers = connect_session(global).await?.call(call::TestNotify).await?;
    let has_failed = receivers.iter().any(|receiver| !receiver.ok);

    if output.json {
        output.print_json("notify", &NotifyOutput { receivers });
    } else if receivers.is_empty() {
        output.print_notice(&Text::plain(
            "No notification channels are configured; add `[[notify]]` to cluster.toml and deploy it",
        ));
    } else {
        output.print_lines(&receivers.iter().flat_map(doctor::finding_lines).collect::<Vec<_>>());
    }
    if has_failed { Ok(Exit::General.into()) } else { exit_success() }
}
