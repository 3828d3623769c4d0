//! `orca domain`: attaches hosts to a service without a deploy, and shows their states.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_model::domain::status::{DomainState, DomainStatus};
use orca_model::id::ServiceName;
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::{connect_session, exit_success, other_project, report_change};
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg, ServiceFilterArgs};
use crate::output::table::{Table, left};
use crate::output::text::Text;
use crate::output::{Output, Screen};
use crate::session::Session;
use crate::time;

#[derive(Debug, Clone, Subcommand)]
pub enum DomainCommand {
    /// Attach hosts to a service, or check attached ones again
    Add(DomainAddArgs),
    /// List the attached domains and their states
    Ls(ServiceFilterArgs),
    /// Detach hosts from a service
    Rm(DomainArgs),
}

#[derive(Debug, Clone, Args)]
pub struct DomainArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
    /// Host names, such as shop.example.com
    #[arg(required = true, value_name = "HOST")]
    pub hosts: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct DomainAddArgs {
    #[command(flatten)]
    pub domains: DomainArgs,
    /// Take the hosts over from a service of the project that serves the same path
    #[arg(long = "move")]
    pub may_move: bool,
}

#[derive(Debug, Serialize)]
struct DomainList<'a> {
    domains: &'a [DomainStatus],
}

pub async fn run(command: DomainCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;

    let domains = match command {
        DomainCommand::Add(DomainAddArgs { domains: DomainArgs { service, hosts }, may_move }) => {
            let service = resolve_for_change(&session, &service).await?;
            session.call(call::AddDomains { service, hosts, may_move }).await?
        }
        DomainCommand::Ls(args) => Box::pin(list(&session, &args.services)).await?,
        DomainCommand::Rm(DomainArgs { service, hosts }) => {
            let service = resolve_for_change(&session, &service).await?;
            let subject = if let [host] = hosts.as_slice() { host.clone() } else { format!("{} hosts", hosts.len()) };
            let notice = format!("Detached {subject} from {service}");
            return report_change(output, session.call(call::RemoveDomains { service, hosts }).await?, &notice);
        }
    };

    if output.json {
        output.print_json("domains", &DomainList { domains: &domains });
    } else if domains.is_empty() {
        output.print_notice(&Text::plain("No domain is attached; attach one with `orca domain add SERVICE HOST`"));
    } else {
        output.print_lines(&lines(&output.screen(time::now()), &domains));
    }
    exit_success()
}

async fn list(session: &Session, args: &[ServiceArg]) -> Result<Vec<DomainStatus>, Failure> {
    // A token with the role `domains` cannot list the services of a project.
    if let [ServiceArg::Project(project)] = args {
        let mut domains = session.call(call::ListDomains { service: None, host: None }).await?;
        domains.retain(|domain| domain.service.project == *project);
        return Ok(domains);
    }

    let filter = session.resolve_filter(args).await?;
    let mut domains = session.call(call::ListDomains { service: filter.single_service().cloned(), host: None }).await?;
    domains.retain(|domain| filter.contains(&domain.service));
    Ok(domains)
}

async fn resolve_for_change(session: &Session, arg: &ServiceArg) -> Result<ServiceName, Failure> {
    let (service, _) = session.resolve(arg).await?;
    other_project::refuse(session, arg, &service.project).await?;
    Ok(service)
}

fn lines(screen: &Screen, domains: &[DomainStatus]) -> Vec<Text> {
    let mut rows = Vec::new();
    let mut notes = Vec::new();

    for domain in domains {
        let state = match domain.state {
            DomainState::WaitingForDns => "waiting for DNS",
            DomainState::Ordering => "ordering",
            DomainState::Active => "active",
            DomainState::Failed => "failed",
        };
        rows.push([domain.host.as_str(), &domain.service.to_string(), state].map(Text::plain).into());
        notes.push(explanations(domain).into_iter().map(|line| Text::plain(format!("  {line}"))).collect());
    }
    Table::new(screen, 0, &[left("HOST"), left("SERVICE"), left("STATE")], rows).with_notes(notes)
}

fn explanations(domain: &DomainStatus) -> Vec<String> {
    let mut lines = Vec::new();
    match (&domain.cause, domain.state) {
        (Some(cause), DomainState::Active) => lines.push(format!("not renewed: {cause}")),
        (cause, _) => lines.extend(cause.clone()),
    }
    if domain.state == DomainState::WaitingForDns {
        let records = domain.records.iter();
        lines.extend(
            records.map(|record| format!("create the record: {} {} {}", record.name, record.kind, record.value)),
        );
    }
    lines.extend(domain.order_at.map(|at| format!("next order: {}", at.format_utc_minute())));
    lines
}
