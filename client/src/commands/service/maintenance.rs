//! `orca maintenance`: shows a maintenance page instead of a service, while its replicas keep running.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_model::id::{Generation, ServiceName};
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::waiting_session;
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::unexpected;

#[derive(Debug, Clone, Subcommand)]
pub enum Maintenance {
    /// Respond to external requests with the maintenance page
    On(MaintenanceArgs),
    /// Forward external requests to the service again
    Off(MaintenanceArgs),
}

#[derive(Debug, Clone, Args)]
pub struct MaintenanceArgs {
    /// Service, as `service` or `project/service`, or `project/` for all services of a project
    pub service: ServiceArg,
}

#[derive(Debug, Serialize)]
struct MaintenanceOutput<'a> {
    service: &'a ServiceName,
    index: Generation,
    maintenance: bool,
}

pub async fn run(command: Maintenance, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let (args, enabled) = match command {
        Maintenance::On(args) => (args, true),
        Maintenance::Off(args) => (args, false),
    };
    let session = waiting_session(global).await?;
    for service in session.resolve_target(&args.service).await?.services() {
        let index = match session.request(&Request::SetMaintenance { service: service.clone(), enabled }).await? {
            Response::Done { generation } | Response::Unchanged { generation } => generation,
            other => return Err(unexpected(&other)),
        };
        if output.json {
            output.object("change", &MaintenanceOutput { service: &service, index, maintenance: enabled });
        } else {
            let state = if enabled { "on" } else { "off" };
            output.notice(&Text::plain(format!("Maintenance mode is {state} for {service}")));
        }
    }
    Ok(ExitCode::SUCCESS)
}
