//! `ls` and `down`: list and remove whole projects. Other commands accept `project/` for all services of a project.

pub mod deploy;
pub mod import;
pub mod init;
pub mod preview;

use std::process::ExitCode;

use clap::Args;
use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::status::{ServiceState, ServiceStatus};
use orca_presentation::labels;
use serde::Serialize;

use super::service::change;
use super::service::change::{RemovalOptions, RmArgs};
use super::{connect_session, exit_success};
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::scope::ProjectScope;

#[derive(Debug, Clone, Args)]
pub struct DownArgs {
    /// Projects, as listed by `orca ls` [default: the project of the current directory]
    #[arg(value_name = "PROJECT")]
    pub projects: Vec<Label>,
    #[command(flatten)]
    pub removal: RemovalOptions,
}

#[derive(Debug, Serialize)]
struct Projects<'a> {
    projects: Vec<Project<'a>>,
}

#[derive(Debug, Serialize)]
struct Project<'a> {
    name: &'a Label,
    #[serde(rename = "services")]
    service_count: usize,
    #[serde(rename = "ready")]
    ready_replicas: u32,
    #[serde(rename = "wanted")]
    desired_replicas: u32,
    /// The state of each service that is neither running nor stopped.
    #[serde(rename = "unsettled")]
    unsettled_services: SortedMap<&'a Label, ServiceState>,
}

pub async fn list(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let status = session.status(None).await?;

    let mut services: SortedMap<&Label, Vec<&ServiceStatus>> = SortedMap::new();
    for service in &status.services {
        services.entry(&service.name.project).or_default().push(service);
    }

    let projects: Vec<Project<'_>> = services
        .into_iter()
        .map(|(name, services)| Project {
            name,
            service_count: services.len(),
            ready_replicas: services.iter().map(|service| service.ready).sum(),
            desired_replicas: services.iter().map(|service| service.desired_replicas).sum(),
            unsettled_services: services
                .iter()
                .filter(|service| !is_running_or_stopped(service))
                .map(|service| (&service.name.service, service.state))
                .collect(),
        })
        .collect();

    if output.json {
        output.print_json("projects", &Projects { projects });
        return exit_success();
    }
    if projects.is_empty() {
        output.print_notice(&Text::plain("Nothing is deployed."));
        return exit_success();
    }

    let screen = output.screen(crate::time::now());
    let rows = projects.iter().map(|project| project_row(&screen, project));
    output.print_lines(
        &Table::new(&screen, 0, &["PROJECT", "SERVICES", "READY", "STATUS"].map(left), rows.collect()).into_lines(),
    );
    exit_success()
}

fn is_running_or_stopped(service: &ServiceStatus) -> bool {
    matches!(service.state, ServiceState::Running | ServiceState::Stopped)
}

fn project_row(screen: &Screen, project: &Project<'_>) -> Vec<Text> {
    let is_unknown = project.unsettled_services.values().any(|state| *state == ServiceState::Unknown);
    let ready = if is_unknown { "?".to_owned() } else { project.ready_replicas.to_string() };
    let unsettled_services: Vec<String> = project
        .unsettled_services
        .iter()
        .map(|(name, state)| {
            let (_, _, word) = labels::state(*state);
            format!("{name} {word}")
        })
        .collect();

    vec![
        Text::styled(TextStyle::Bold, project.name.as_str()),
        Text::plain(screen.count_cell(project.service_count as u64, "service")),
        Text::plain(screen.cell("", format!("{ready}/{}", project.desired_replicas), " ready")),
        Text::styled(TextStyle::Yellow, unsettled_services.join(", ")),
    ]
}

pub async fn down(args: DownArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let DownArgs { mut projects, removal } = args;
    if projects.is_empty() {
        projects.push(ProjectScope::new(global.selected_project.clone()).default_project("down", "a project")?);
    }
    let services = projects.into_iter().map(ServiceArg::Project).collect();
    change::remove(RmArgs { services, removal }, global, output).await
}
