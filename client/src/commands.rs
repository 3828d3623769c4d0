//! The commands. Each module defines the arguments of its commands and executes them. This module holds the helpers
//! that they share: connecting to the cluster and printing common results.

pub mod client;
pub mod diagnostics;
pub mod image;
pub mod integrations;
pub mod node;
pub mod project;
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
use orca_wire::message::client::{Request, Response, RevisionInfo};
use serde::Serialize;

use crate::context::{ClientEnvironment, ClusterTarget, choose};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::{Session, unexpected};

/// Connects for a command whose `--timeout` applies to each response.
async fn session(global: &GlobalOptions) -> Result<Session, Failure> {
    open_session(global, global.timeout).await
}

/// Connects for a command whose `--timeout` applies to the wait for a change to complete.
async fn waiting_session(global: &GlobalOptions) -> Result<Session, Failure> {
    open_session(global, None).await
}

async fn open_session(global: &GlobalOptions, response_timeout: Option<Duration>) -> Result<Session, Failure> {
    let environment = ClientEnvironment::read();
    let mut session = Session::open(chosen(global, &environment)?, response_timeout).await?;
    session.learn_servers(environment);
    if let Some(marker) = &global.stale {
        Box::pin(session.allow_stale(marker.clone())).await?;
    }
    Ok(session)
}

/// The cluster of the selected context or, if there is no context, the cluster of the server on this machine.
fn chosen(global: &GlobalOptions, environment: &ClientEnvironment) -> Result<ClusterTarget, Failure> {
    match choose(global.context.as_deref(), environment) {
        Err(failure) if failure.exit == Exit::Unreachable => {
            global.locate_server.and_then(|locate| locate()).ok_or(failure)
        }
        result => result,
    }
}

async fn history_of(session: &Session, service: &ServiceName) -> Result<(Vec<RevisionInfo>, Vec<Receipt>), Failure> {
    match session.request(&Request::History { service: service.clone() }).await? {
        Response::History { revisions, receipts, .. } => Ok((revisions, receipts)),
        other => Err(unexpected(&other)),
    }
}

/// Prints the result of a change that the command does not wait for.
fn changed(output: &Output, response: Response, text: &str) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Changed {
        index: Generation,
        changed: bool,
    }

    let (index, changed) = match response {
        Response::Done { generation } => (generation, true),
        Response::Unchanged { generation } => (generation, false),
        other => return Err(unexpected(&other)),
    };

    if output.json {
        output.object("change", &Changed { index, changed });
    } else if changed {
        output.print(&format!("{text}.\n"));
    } else {
        output.print(&format!("Nothing to change (index {index})\n"));
    }
    done()
}

/// Prints the result of a command that was interrupted, and returns its exit code.
pub fn stopped(output: &Output) -> ExitCode {
    #[derive(Serialize)]
    struct Stopped {
        outcome: &'static str,
        exit_code: u8,
    }
    let exit = Exit::Interrupted;
    if output.json {
        output.object("result", &Stopped { outcome: "interrupted", exit_code: exit.code() });
    }
    exit.into()
}

pub fn done() -> Result<ExitCode, Failure> {
    Ok(Exit::Done.into())
}
