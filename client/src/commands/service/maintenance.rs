//! `orca maintenance`: shows a maintenance page instead of a service, while its replicas keep running.

use std::process::ExitCode;

use clap::Subcommand;
use orca_model::id::{Generation, ServiceName};
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::{connect_session_for_wait, other_project};
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceListArgs};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::resolve::services_of;

#[derive(Debug, Clone, Subcommand)]
pub enum MaintenanceCommand {
    /// Respond to external requests with the maintenance page
    On(ServiceListArgs),
    /// Forward external requests to the service again
    Off(ServiceListArgs),
}

#[derive(Debug, Serialize)]
struct MaintenanceOutput<'a> {
    service: &'a ServiceName,
    index: Generation,
    maintenance: bool,
}

pub async fn run(command: MaintenanceCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let (args, enabled) = match command {
        MaintenanceCommand::On(args) => (args, true),
        MaintenanceCommand::Off(args) => (args, false),
    };
    let session = connect_session_for_wait(global).await?;
    for service in services_of(&other_project::resolve_all(&session, &args.services).await?) {
        let index = session.call(call::SetMaintenance { service: service.clone(), enabled }).await?.generation();
        if output.json {
            output.print_json("change", &MaintenanceOutput { service: &service, index, maintenance: enabled });
        } else {
            let state = if enabled { "on" } else { "off" };
            output.print_notice(&Text::plain(format!("Maintenance mode is {state} for {service}")));
        }
    }
    Ok(ExitCode::SUCCESS)
}
