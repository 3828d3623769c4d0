//! The commands. Each module defines the arguments of its commands and executes them. This module holds the helpers
//! that they share: connecting to the cluster and printing common results.

pub mod client;
mod dashboard;
pub mod diagnostics;
pub mod image;
pub mod integrations;
pub mod mcp;
pub mod node;
mod other_project;
pub mod project;
pub mod recovery;
pub mod security;
pub mod service;
pub mod storage;
pub mod terminal;
pub mod tui;
pub mod wait;
pub mod web;

use std::process::ExitCode;
use std::time::Duration;

use orca_model::id::{Generation, ServiceName};
use orca_model::state::Receipt;
use orca_wire::message::call;
use orca_wire::message::client::RevisionInfo;
use orca_wire::message::output::Change;
use serde::Serialize;

use crate::context::{ClientEnvironment, ClusterTarget, select_cluster};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::Session;

/// Connects for a command whose `--timeout` applies to each response.
async fn connect_session(global: &GlobalOptions) -> Result<Session, Failure> {
    open_session(global, global.timeout).await
}

/// Connects for a command whose `--timeout` applies to the wait for a change to complete.
async fn connect_session_for_wait(global: &GlobalOptions) -> Result<Session, Failure> {
    open_session(global, None).await
}

async fn open_session(global: &GlobalOptions, response_timeout: Option<Duration>) -> Result<Session, Failure> {
    let environment = ClientEnvironment::read();
    let mut session = Session::open(selected_cluster(global, &environment)?, response_timeout).await?;
    session.refresh_server_list(environment);
    session.select_project(global.selected_project.clone());
    session.find_secrets(global.found_secrets.clone());
    if let Some(marker) = &global.stale {
        Box::pin(session.allow_stale(marker.clone())).await?;
    }
    Ok(session)
}

/// The cluster of the selected context or, if there is no context, the cluster of the server on this machine.
fn selected_cluster(global: &GlobalOptions, environment: &ClientEnvironment) -> Result<ClusterTarget, Failure> {
    match select_cluster(global.context.as_deref(), environment) {
        Err(failure) if failure.exit == Exit::Unreachable => {
            global.locate_server.and_then(|locate| locate()).ok_or(failure)
        }
        result => result,
    }
}

async fn service_history(
    session: &Session,
    service: &ServiceName,
) -> Result<(Vec<RevisionInfo>, Vec<Receipt>), Failure> {
    let history = session.call(call::History { service: service.clone() }).await?;
    Ok((history.revisions, history.receipts))
}

/// Prints the result of a change that the command does not wait for.
fn report_change(output: &Output, change: Change, text: &str) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Changed {
        index: Generation,
        changed: bool,
    }

    let index = change.generation();
    let changed = change.is_changed();

    if output.json {
        output.print_json("change", &Changed { index, changed });
    } else if changed {
        output.print(&format!("{text}.\n"));
    } else {
        output.print(&(output.with_index("Nothing to change", index) + "\n"));
    }
    exit_success()
}

/// Prints the result of a command that was interrupted, and returns its exit code.
pub fn report_interrupted(output: &Output) -> ExitCode {
    #[derive(Serialize)]
    struct Stopped {
        outcome: &'static str,
        exit_code: u8,
    }
    let exit = Exit::Interrupted;
    if output.json {
        output.print_json("result", &Stopped { outcome: "interrupted", exit_code: exit.code() });
    }
    exit.into()
}

pub fn exit_success() -> Result<ExitCode, Failure> {
    Ok(Exit::Success.into())
}
