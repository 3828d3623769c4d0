//! Read-only commands for services: `status`, `ps`, `top`, `why` and `history`.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::autoscale::AutoscaleStatus;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::health::{HealthCheck, HealthSeverity};
use orca_model::id::{Label, ServiceName};
use orca_model::state::Receipt;
use orca_model::status::{ReplicaStatus, ServiceStatus, Status};
use orca_wire::message::call;
use orca_wire::message::client::RevisionInfo;
use orca_wire::message::output::Explanation;
use serde::Serialize;
use tokio::time::sleep;

use crate::commands::{connect_session, exit_success, report_interrupted, service_history};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, ServiceArgs};
use crate::output::live_block::{LiveBlock, OutputStream};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen, history as history_display, status as display, why as why_display};
use crate::session::{CommandTarget, Session};
use crate::signals::Signals;

/// The interval between status requests when following.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub struct StatusArgs {
    /// Service, as `service` or `project/service`, or `project/` for all services of a project
    pub service: Option<ServiceArg>,
    /// Update the output whenever the status changes
    #[arg(short, long)]
    pub follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PsArgs {
    /// Show only the replicas of this service
    pub service: Option<ServiceArg>,
}

#[derive(Debug, Clone, Args)]
pub struct TopArgs {
    /// Show only this service
    pub service: Option<ServiceArg>,
    /// Print once and exit
    #[arg(long)]
    pub once: bool,
}

#[derive(Debug, Clone, Args)]
pub struct WhyArgs {
    /// Service, as `service` or `project/service`, or `project/` for all services of a project
    pub service: ServiceArg,
}

pub async fn status(args: StatusArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let view = resolve_view(&session, args.service.as_ref()).await?;
    if args.follow {
        return follow(&session, output, &view, render_status).await;
    }
    let snapshot = StatusSnapshot::fetch(&session, &view).await?;
    if output.json {
        output.print_json("status", &snapshot.status);
    } else {
        output.print_lines(&render_status(&output.screen(snapshot.status.at), &snapshot));
    }
    exit_success()
}

async fn resolve_view(session: &Session, arg: Option<&ServiceArg>) -> Result<View, Failure> {
    match arg {
        Some(arg) => Ok(match session.resolve_target(arg).await? {
            CommandTarget::Service(name, _) => View::Service(name),
            CommandTarget::Project(project, _) => View::Project(project),
        }),
        None => Ok(session.scope().selected().cloned().map_or(View::Cluster, View::Project)),
    }
}

/// The scope of a status request.
#[derive(Debug, Clone)]
enum View {
    Cluster,
    Project(Label),
    Service(ServiceName),
}

/// The result of one status request.
struct StatusSnapshot {
    view: View,
    status: Status,
    revisions: Vec<RevisionInfo>,
}

impl StatusSnapshot {
    async fn fetch(session: &Session, view: &View) -> Result<StatusSnapshot, Failure> {
        let (status, revisions) = match view {
            View::Cluster => (session.status(None).await?, Vec::new()),
            View::Project(project) => {
                let mut status = session.status(None).await?;
                status.services.retain(|service| service.name.project == *project);
                if let Some(health) = &mut status.health {
                    health.findings.retain(|finding| {
                        finding.services.is_empty() || finding.services.iter().any(|name| name.project == *project)
                    });
                }
                if status.services.is_empty() {
                    return Err(not_found(format!("project `{project}` has no services")));
                }
                (status, Vec::new())
            }
            View::Service(name) => {
                let mut status = session.status(Some(name.clone())).await?;
                status.services.retain(|service| service.name == *name);
                if status.services.is_empty() {
                    return Err(not_found(format!("there is no service {name}")));
                }
                (status, service_history(session, name).await?.0)
            }
        };
        Ok(StatusSnapshot { view: view.clone(), status, revisions })
    }
}

fn not_found(message: String) -> Failure {
    Failure::new(Exit::NotFound, message).with_fix("`orca status` lists all services")
}

fn render_status(screen: &Screen, snapshot: &StatusSnapshot) -> Vec<Text> {
    match (&snapshot.view, snapshot.status.services.as_slice()) {
        (View::Service(_), [service]) => {
            display::render_service(screen, &snapshot.status.nodes, service, &snapshot.revisions)
        }
        (View::Service(_) | View::Project(_) | View::Cluster, _) => display::render_cluster(screen, &snapshot.status),
    }
}

/// Shows the whole cluster until interrupted. This is the first output that a new user sees, so it has the findings, but
/// not the list of Orca's own checks.
pub async fn follow_cluster(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    follow(session, output, &View::Cluster, |screen, snapshot| {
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
    view: &View,
    show: impl Fn(&Screen, &StatusSnapshot) -> Vec<Text>,
) -> Result<ExitCode, Failure> {
    let mut live_block = LiveBlock::new(OutputStream::Stdout);
    let mut last_state = Vec::new();
    let mut signals = Signals::install();

    loop {
        let snapshot = tokio::select! {
            snapshot = StatusSnapshot::fetch(session, view) => snapshot,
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

pub async fn ps(args: PsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let view = resolve_view(&session, args.service.as_ref()).await?;
    let snapshot = StatusSnapshot::fetch(&session, &view).await?;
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
    let view = resolve_view(&session, args.service.as_ref()).await?;
    if !args.once {
        return follow(&session, output, &view, render_top).await;
    }
    let snapshot = StatusSnapshot::fetch(&session, &view).await?;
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

pub async fn why(args: WhyArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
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
    for (index, service) in session.resolve_target(&args.service).await?.services().into_iter().enumerate() {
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

pub async fn history(args: ServiceArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct History<'a> {
        service: &'a ServiceName,
        revisions: &'a [RevisionInfo],
        receipts: &'a [Receipt],
    }
    let session = connect_session(global).await?;
    let (service, _) = session.resolve(&args.service).await?;
    let (revisions, receipts) = service_history(&session, &service).await?;
    if output.json {
        output.print_json("history", &History { service: &service, revisions: &revisions, receipts: &receipts });
    } else {
        let screen = output.screen(crate::time::now());
        output.print_lines(&history_display::render_history(&screen, &service, &revisions, &receipts));
    }
    exit_success()
}
