//! Read-only commands for services: `status`, `ps`, `top`, `why` and `history`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::autoscale::AutoscaleStatus;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::health::HealthCheck;
use orca_model::id::{Label, ServiceName};
use orca_model::state::Receipt;
use orca_model::status::{ReplicaStatus, ServiceStatus, Status};
use orca_wire::message::client::{Request, Response, RevisionInfo};
use serde::Serialize;
use tokio::time::sleep;

use crate::commands::{done, history_of, session, stopped};
use crate::daemon::Signals;
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, ServiceArgs};
use crate::output::board::{LiveBlock, OutputStream};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen, history as history_screen, status as screen, why as why_screen};
use crate::session::{CommandTarget, Session, unexpected};

/// Between two looks.
const AGAIN: Duration = Duration::from_secs(1);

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
    let session = session(global).await?;
    let view = named(&session, args.service.as_ref()).await?;
    if args.follow {
        return follow(&session, output, &view, screen_of).await;
    }
    let look = StatusSnapshot::at(&session, &view).await?;
    if output.json {
        output.object("status", &look.status);
    } else {
        output.lines(&screen_of(&output.screen(look.status.at), &look));
    }
    done()
}

async fn named(session: &Session, arg: Option<&ServiceArg>) -> Result<View, Failure> {
    match arg {
        Some(arg) => Ok(match session.aim(arg).await? {
            CommandTarget::Service(name, _) => View::Service(name),
            CommandTarget::Project(project, _) => View::Project(project),
        }),
        None => Ok(View::Cluster),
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
    async fn at(session: &Session, view: &View) -> Result<StatusSnapshot, Failure> {
        let missing = |what: String| Failure::new(Exit::NotFound, what).fix("`orca status` lists all services");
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
                    return Err(missing(format!("project `{project}` has no services")));
                }
                (status, Vec::new())
            }
            View::Service(name) => {
                let mut status = session.status(Some(name.clone())).await?;
                status.services.retain(|service| service.name == *name);
                if status.services.is_empty() {
                    return Err(missing(format!("there is no service {name}")));
                }
                (status, history_of(session, name).await?.0)
            }
        };
        Ok(StatusSnapshot { view: view.clone(), status, revisions })
    }
}

fn screen_of(screen: &Screen, look: &StatusSnapshot) -> Vec<Text> {
    match (&look.view, look.status.services.as_slice()) {
        (View::Service(_), [service]) => screen::service(screen, &look.status.nodes, service, &look.revisions),
        (View::Service(_) | View::Project(_) | View::Cluster, _) => screen::cluster(screen, &look.status),
    }
}

/// Shows the whole cluster until interrupted.
pub async fn follow_cluster(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    follow(session, output, &View::Cluster, screen_of).await
}

/// Shows it again and again, in place on a terminal and else when it has changed, until interrupted.
async fn follow(
    session: &Session,
    output: &Output,
    view: &View,
    show: impl Fn(&Screen, &StatusSnapshot) -> Vec<Text>,
) -> Result<ExitCode, Failure> {
    let mut board = LiveBlock::new(OutputStream::Out);
    let mut last = Vec::new();
    let mut signals = Signals::new();
    loop {
        let look = tokio::select! {
            look = StatusSnapshot::at(session, view) => look,
            () = signals.told() => return Ok(stopped(output)),
        };
        let look = match look {
            Ok(look) => look,
            // Keep watching, because the server may become reachable again.
            Err(failure) if failure.exit == Exit::Unreachable => {
                output.notice(&Text::of(TextStyle::Yellow, format!("{failure}; trying again")));
                tokio::select! {
                    () = sleep(AGAIN) => continue,
                    () = signals.told() => return Ok(stopped(output)),
                }
            }
            Err(failure) => return Err(failure),
        };
        let screen = output.screen(look.status.at);
        if output.json {
            output.object("status", &look.status);
        } else {
            let lines = show(&screen, &look);
            if output.out_is_terminal {
                board.draw(&lines, screen.width, screen.colour);
            } else if gist(&look.status) != last {
                output.lines(&lines);
                output.print("\n");
                last = gist(&look.status);
            }
        }
        tokio::select! {
            () = sleep(AGAIN) => {}
            () = signals.told() => return Ok(stopped(output)),
        }
    }
}

/// The parts of a status whose change is worth showing: not the passing of a second, nor the amount of free memory.
fn gist(status: &Status) -> Vec<String> {
    let nodes = status.nodes.iter().map(|node| format!("{} {:?}", node.name, node.condition));
    let services = status.services.iter().map(|service| {
        let cause = service.why.as_ref().map_or("", |why| &why.cause);
        let ServiceStatus { name, state, ready, wanted, revision, .. } = service;
        format!("{name} {state:?} {ready}/{wanted} {revision} {cause}")
    });
    let findings = status.health.iter().flat_map(|health| &health.findings).map(|finding| finding.key.clone());
    nodes.chain(services).chain(findings).collect()
}

pub async fn ps(args: PsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = session(global).await?;
    let view = named(&session, args.service.as_ref()).await?;
    let look = StatusSnapshot::at(&session, &view).await?;
    let services = look.status.services;
    if output.json {
        let rows = services
            .iter()
            .flat_map(|service| service.replicas.iter().map(|replica| ReplicaRow { service: &service.name, replica }));
        output.object("replicas", &Replicas { replicas: rows.collect() });
    } else {
        output.lines(&screen::replicas(&output.screen(look.status.at), &services, true));
    }
    done()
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
    let session = session(global).await?;
    let view = named(&session, args.service.as_ref()).await?;
    let show = |screen: &Screen, look: &StatusSnapshot| screen::top(screen, &look.status);
    if !args.once {
        return follow(&session, output, &view, show).await;
    }
    let look = StatusSnapshot::at(&session, &view).await?;
    if output.json {
        output.object("status", &look.status);
    } else {
        output.lines(&show(&output.screen(look.status.at), &look));
    }
    done()
}

pub async fn why(args: WhyArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Why<'a> {
        service: &'a ServiceName,
        state: orca_model::status::ServiceState,
        diagnosis: Option<&'a Diagnosis>,
        checks: &'a [HealthCheck],
        #[serde(skip_serializing_if = "Option::is_none")]
        autoscale: Option<&'a AutoscaleStatus>,
    }
    let session = session(global).await?;
    for (at, service) in session.aim(&args.service).await?.services().into_iter().enumerate() {
        let (status, diagnosis, checks) = match session.ask(&Request::Why { service }).await? {
            Response::Why { service, diagnosis, checks } => (service, diagnosis, checks),
            other => return Err(unexpected(&other)),
        };
        if output.json {
            output.object(
                "why",
                &Why {
                    service: &status.name,
                    state: status.state,
                    diagnosis: diagnosis.as_ref(),
                    checks: &checks,
                    autoscale: status.autoscale.as_ref(),
                },
            );
            continue;
        }
        if at > 0 {
            output.print("\n");
        }
        output.lines(&why_screen::why(&status, diagnosis.as_ref()));
        if diagnosis.is_none() {
            output.lines(&screen::checks(&checks));
        }
    }
    done()
}

pub async fn history(args: ServiceArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct History<'a> {
        service: &'a ServiceName,
        revisions: &'a [RevisionInfo],
        receipts: &'a [Receipt],
    }
    let session = session(global).await?;
    let (service, _) = session.resolve(&args.service).await?;
    let (revisions, receipts) = history_of(&session, &service).await?;
    if output.json {
        output.object("history", &History { service: &service, revisions: &revisions, receipts: &receipts });
    } else {
        let screen = output.screen(crate::moment::now());
        output.lines(&history_screen::history(&screen, &service, &revisions, &receipts));
    }
    done()
}
