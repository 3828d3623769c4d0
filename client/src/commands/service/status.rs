//! Read-only commands for services: `status`, `ps`, `top`, `why` and `history`.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::autoscale::AutoscaleStatus;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::health::{HealthCheck, HealthSeverity};
use orca_model::id::ServiceName;
use orca_model::state::Receipt;
use orca_model::status::{ReplicaStatus, ServiceStatus, Status};
use orca_wire::message::call;
use orca_wire::message::client::RevisionInfo;
use orca_wire::message::output::Explanation;
use serde::Serialize;
use tokio::time::sleep;

use crate::commands::{connect_session, exit_success, report_interrupted, service_history};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceFilterArgs, ServiceListArgs};
use crate::output::live_block::{LiveBlock, OutputStream};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen, history as history_display, status as display, why as why_display};
use crate::session::resolve::{LIST_HINT, ServiceFilter, services_of};
use crate::session::{CommandTarget, Session};
use crate::signals::Signals;

/// The interval between status requests when following.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    pub filter: ServiceFilterArgs,
    /// Update the output whenever the status changes
    #[arg(short, long)]
    pub follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct TopArgs {
    #[command(flatten)]
    pub filter: ServiceFilterArgs,
    /// Print once and exit
    #[arg(long)]
    pub once: bool,
}

pub async fn status(args: StatusArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let filter = session.resolve_filter(&args.filter.services).await?;
    if args.follow {
        return follow(&session, output, &filter, render_status).await;
    }
    let snapshot = StatusSnapshot::fetch(&session, &filter).await?;
    if output.json {
        output.print_json("status", &snapshot.status);
    } else {
        output.print_lines(&render_status(&output.screen(snapshot.status.at), &snapshot));
    }
    exit_success()
}

/// The result of one status request.
struct StatusSnapshot {
    status: Status,
    /// Present if exactly one service was named.
    revisions: Option<Vec<RevisionInfo>>,
}

impl StatusSnapshot {
    async fn fetch(session: &Session, filter: &ServiceFilter) -> Result<StatusSnapshot, Failure> {
        let single = filter.single_service();
        let mut status = session.status(single.cloned()).await?;
        status.services.retain(|service| filter.contains(&service.name));
        if let Some(health) = status.health.as_mut().filter(|_| single.is_none()) {
            health.findings.retain(|finding| {
                finding.services.is_empty() || finding.services.iter().any(|name| filter.contains(name))
            });
        }

        if let Some(target) = filter.targets().first().filter(|_| status.services.is_empty()) {
            let message = match target {
                CommandTarget::Service(name, _) => format!("there is no service {name}"),
                CommandTarget::Project(project, _) => format!("project `{project}` has no services"),
            };
            return Err(Failure::new(Exit::NotFound, message).with_fix(LIST_HINT));
        }

        let revisions = match single {
            Some(name) => Some(service_history(session, name).await?.0),
            None => None,
        };
        Ok(StatusSnapshot { status, revisions })
    }
}

fn render_status(screen: &Screen, snapshot: &StatusSnapshot) -> Vec<Text> {
    match (&snapshot.revisions, snapshot.status.services.as_slice()) {
        (Some(revisions), [service]) => display::render_service(screen, &snapshot.status.nodes, service, revisions),
        _ => display::render_cluster(screen, &snapshot.status),
    }
}

/// Shows the whole cluster until interrupted. This is the first output that a new user sees, so it has the findings, but
/// not the list of Orca's own checks.
pub async fn follow_cluster(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    follow(session, output, &ServiceFilter::default(), |screen, snapshot| {
        let mut status = snapshot.status.clone();
        if let Some(health) = &mut status.health {
            health.checks.clear();
        }
        display::render_cluster(screen, &status)
    })
    .await
}

/// Polls the status until interrupted. It is redrawn in place on a terminal, and otherwise printed when it changes.
async fn follow(
    session: &Session,
    output: &Output,
    filter: &ServiceFilter,
    show: impl Fn(&Screen, &StatusSnapshot) -> Vec<Text>,
) -> Result<ExitCode, Failure> {
    let mut live_block = LiveBlock::new(OutputStream::Stdout);
    let mut last_state = Vec::new();
    let mut signals = Signals::install();

    loop {
        let snapshot = tokio::select! {
            snapshot = StatusSnapshot::fetch(session, filter) => snapshot,
            () = signals.recv() => return Ok(report_interrupted(output)),
        };
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            // Keep watching, because the server may become reachable again.
            Err(failure) if failure.exit == Exit::Unreachable => {
                output.print_notice(&Text::styled(TextStyle::Yellow, format!("{failure}; trying again")));
                tokio::select! {
                    () = sleep(POLL_INTERVAL) => continue,
                    () = signals.recv() => return Ok(report_interrupted(output)),
                }
            }
            Err(failure) => return Err(failure),
        };

        let screen = output.screen(snapshot.status.at);
        if output.json {
            output.print_json("status", &snapshot.status);
        } else {
            let lines = show(&screen, &snapshot);
            if output.stdout_is_terminal {
                live_block.draw(&lines, screen.width, screen.colour);
            } else if significant_state(&snapshot.status) != last_state {
                output.print_lines(&lines);
                output.print("\n");
                last_state = significant_state(&snapshot.status);
            }
        }

        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            () = signals.recv() => return Ok(report_interrupted(output)),
        }
    }
}

/// The parts of a status whose change is worth printing. Ages and free memory change constantly, so they are omitted.
fn significant_state(status: &Status) -> Vec<String> {
    let nodes = status.nodes.iter().map(|node| format!("{} {:?}", node.name, node.condition));
    let services = status.services.iter().map(|service| {
        let cause = service.diagnosis.as_ref().map_or("", |diagnosis| &diagnosis.cause);
        let ServiceStatus { name, state, ready, desired_replicas, revision, .. } = service;
        format!("{name} {state:?} {ready}/{desired_replicas} {revision} {cause}")
    });
    let findings = status.health.iter().flat_map(|health| &health.findings).map(|finding| finding.key.clone());
    nodes.chain(services).chain(findings).collect()
}

pub async fn ps(args: ServiceFilterArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let filter = session.resolve_filter(&args.services).await?;
    let snapshot = StatusSnapshot::fetch(&session, &filter).await?;
    let services = snapshot.status.services;
    if output.json {
        let rows = services
            .iter()
            .flat_map(|service| service.replicas.iter().map(|replica| ReplicaRow { service: &service.name, replica }));
        output.print_json("replicas", &Replicas { replicas: rows.collect() });
    } else {
        output.print_lines(&display::render_replicas(&output.screen(snapshot.status.at), &services, true));
    }
    exit_success()
}

#[derive(Serialize)]
struct Replicas<'a> {
    replicas: Vec<ReplicaRow<'a>>,
}

#[derive(Serialize)]
struct ReplicaRow<'a> {
    service: &'a ServiceName,
    #[serde(flatten)]
    replica: &'a ReplicaStatus,
}

pub async fn top(args: TopArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let filter = session.resolve_filter(&args.filter.services).await?;
    if !args.once {
        return follow(&session, output, &filter, render_top).await;
    }
    let snapshot = StatusSnapshot::fetch(&session, &filter).await?;
    if output.json {
        output.print_json("status", &snapshot.status);
    } else {
        output.print_lines(&render_top(&output.screen(snapshot.status.at), &snapshot));
    }
    exit_success()
}

fn render_top(screen: &Screen, snapshot: &StatusSnapshot) -> Vec<Text> {
    display::render_usage_table(screen, &snapshot.status)
}

pub async fn why(args: ServiceListArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct WhyOutput<'a> {
        service: &'a ServiceName,
        state: orca_model::status::ServiceState,
        diagnosis: Option<&'a Diagnosis>,
        #[serde(skip_serializing_if = "Option::is_none")]
        severity: Option<HealthSeverity>,
        checks: &'a [HealthCheck],
        #[serde(skip_serializing_if = "Option::is_none")]
        autoscale: Option<&'a AutoscaleStatus>,
        #[serde(skip_serializing_if = "Option::is_none")]
        requests: Option<&'a orca_model::status::requests::RequestSummary>,
    }

    let session = connect_session(global).await?;
    for (index, service) in services_of(&session.resolve_existing(&args.services).await?).into_iter().enumerate() {
        let Explanation { service: status, diagnosis, checks } = session.call(call::Why { service }).await?;
        if output.json {
            output.print_json(
                "why",
                &WhyOutput {
                    service: &status.name,
                    state: status.state,
                    diagnosis: diagnosis.as_ref(),
                    severity: status.severity,
                    checks: &checks,
                    autoscale: status.autoscale.as_ref(),
                    requests: status.requests.as_ref(),
                },
            );
            continue;
        }
        if index > 0 {
            output.print("\n");
        }
        output.print_lines(&why_display::render_explanation(&status, diagnosis.as_ref()));
        if diagnosis.is_none() {
            output.print_lines(&display::render_checks(&checks));
        }
    }
    exit_success()
}

pub async fn history(args: ServiceListArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct History<'a> {
        service: &'a ServiceName,
        revisions: &'a [RevisionInfo],
        receipts: &'a [Receipt],
    }
    let session = connect_session(global).await?;
    for (index, service) in services_of(&session.resolve_existing(&args.services).await?).iter().enumerate() {
        let (revisions, receipts) = service_history(&session, service).await?;
        if output.json {
            output.print_json("history", &History { service, revisions: &revisions, receipts: &receipts });
            continue;
        }
        if index > 0 {
            output.print("\n");
        }
        let screen = output.screen(crate::time::now());
        output.print_lines(&history_display::render_history(&screen, service, &revisions, &receipts));
    }
    exit_success()
}
