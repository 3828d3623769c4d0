//! Commands that change a service or all services of a project, and wait until the change is complete.

use std::collections::VecDeque;
use std::process::ExitCode;

use clap::Args;
use orca_cluster::verdict::{AwaitedChange, Verdict};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::human::count;
use orca_model::id::{Generation, Label, Revision, ServiceName};
use orca_model::secret::SecretName;
use orca_wire::message::client::{Request, Response};
use orca_wire::message::output::Change;
use serde::Serialize;

use super::{project_rollback, rollback_preview};
use crate::commands::wait::{rollout, with_progress};
use crate::commands::{connect_session_for_wait, exit_success, other_project};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, Wait};
use crate::output::Output;
use crate::output::text::Text;
use crate::scope::ProjectScope;
use crate::session::resolve::services_of;
use crate::session::{CommandTarget, Session, decode};

#[derive(Debug, Clone, Args)]
pub struct ChangeArgs {
    /// Services, as `service` or `project/service`, or `project/` for all services of a project [default: the project of
    /// the current directory, after a confirmation]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub wait: Wait,
}

/// The services that a command changes.
#[derive(Debug)]
enum Subject {
    Named(Vec<ServiceArg>),
    /// The command has no argument. `verb` begins the question that confirms it.
    CurrentProject {
        project: Label,
        verb: &'static str,
    },
}

impl ChangeArgs {
    fn subject(&self, verb: &'static str, global: &GlobalOptions) -> Result<Subject, Failure> {
        if !self.services.is_empty() {
            return Ok(Subject::Named(self.services.clone()));
        }
        let scope = ProjectScope::new(global.selected_project.clone());
        Ok(Subject::CurrentProject { project: scope.default_project(&verb.to_lowercase(), "a service")?, verb })
    }
}

#[derive(Debug, Clone, Args)]
pub struct RedeployArgs {
    /// Services, as `service` or `project/service`, or `project/` for all services of a project
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct ScaleArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
    /// Number of replicas
    pub replicas: u32,
    /// Continue even if the service would start without its data
    #[arg(long)]
    pub allow_empty_volumes: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct PromoteArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct RollbackArgs {
    /// Service, as `service` or `project/service`, or `project/` to undo the last deploy of a project
    pub service: ServiceArg,
    /// Revision to roll back to [default: the most recent revision with a different configuration]
    #[arg(long, value_name = "REVISION")]
    pub to: Option<Revision>,
    /// Continue even if the service would start without its data
    #[arg(long)]
    pub allow_empty_volumes: bool,
    /// Show the changes without applying them
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct RmArgs {
    /// Services, as `service` or `project/service`, or `project/` for all services of a project
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub removal: RemovalOptions,
}

/// The options that `rm` and `down` share.
#[derive(Debug, Clone, Args)]
pub struct RemovalOptions {
    /// Also delete the volumes and all their data
    #[arg(long)]
    pub volumes: bool,
    #[command(flatten)]
    pub wait: Wait,
    /// List the affected services without removing them
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Serialize)]
struct ChangeOutput<'a> {
    service: &'a ServiceName,
    index: Generation,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
}

/// A change to one or several services. It sends one request per service and waits for the results.
struct PendingChange<'a> {
    session: &'a Session,
    output: &'a Output,
    global: &'a GlobalOptions,
    wait: Wait,
    names: Vec<ServiceName>,
}

impl PendingChange<'_> {
    /// `awaited` is the condition to wait for if the change creates no revision. A request that is rejected for one
    /// service does not prevent the change of the others.
    async fn execute(
        self,
        awaited: AwaitedChange,
        request: impl Fn(ServiceName) -> Request,
    ) -> Result<ExitCode, Failure> {
        let PendingChange { session, output, global, wait, names } = self;
        let mut latest_generation = Generation::default();
        let mut conditions = Vec::new();
        let mut failures = Vec::new();
        let has_several = names.len() > 1;

        let mut remaining = VecDeque::from(names);
        while let Some(name) = remaining.pop_front() {
            let mut request = request(name.clone());
            if let Request::Redeploy { also, .. } = &mut request {
                let siblings = remaining.iter().filter(|other| other.project == name.project);
                also.extend(siblings.map(|other| other.service.clone()));
            }
            // The nodes pull the image of a redeploy before the response.
            let step = format!("{name}: waiting for the cluster to accept the change");
            let response = match with_progress(output, &step, session.request(&request)).await {
                Ok(response) => response,
                Err(failure) if has_several && is_service_specific(&failure) => {
                    failures.push(with_service_name(&name, failure));
                    continue;
                }
                Err(failure) if has_several => return Err(with_service_name(&name, failure)),
                Err(failure) => return Err(failure),
            };

            let others = match &response {
                Response::Revised { others, .. } => others.clone(),
                _ => SortedMap::new(),
            };
            let change: Change = decode(response)?;
            let index = change.generation();
            latest_generation = latest_generation.max(index);
            if !change.is_changed() {
                // An earlier command, which may have timed out, made the same change.
                if !wait.detach && is_in_progress(session, &name, awaited).await? {
                    conditions.push((name, awaited));
                }
                continue;
            }

            let revision = change.revision();
            if output.json {
                output.print_json("change", &ChangeOutput { service: &name, index, revision });
            }

            conditions.push((name, revision.map_or(awaited, |revision| revision_condition(&request, revision))));

            for (other, revision) in others {
                if output.json {
                    output.print_json("change", &ChangeOutput { service: &other, index, revision: Some(revision) });
                }
                remaining.retain(|name| *name != other);
                conditions.push((other, AwaitedChange::Revision(revision)));
            }
        }

        let result = rollout::follow(session, output, global, &wait, conditions, latest_generation).await;
        result.with_failures(failures).report(output)
    }
}

fn revision_condition(request: &Request, revision: Revision) -> AwaitedChange {
    match request {
        Request::Scale { replicas, .. } => AwaitedChange::Scaled(revision, *replicas),
        Request::Restart { .. } | Request::RestartForSecret { .. } => AwaitedChange::Restarted(revision),
        _ => AwaitedChange::Revision(revision),
    }
}

async fn is_in_progress(session: &Session, name: &ServiceName, awaited: AwaitedChange) -> Result<bool, Failure> {
    match session.status(Some(name.clone())).await {
        Ok(status) => Ok(awaited.verdict(status.services.first()) == Verdict::InProgress),
        Err(failure) if failure.exit == Exit::NotFound => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Whether a failure concerns only one service, so that the request for the next service may still succeed.
fn is_service_specific(failure: &Failure) -> bool {
    match failure.exit {
        Exit::Conflict | Exit::NotFound | Exit::InvalidInput | Exit::General => true,
        Exit::Unauthorised | Exit::Unreachable | Exit::NoQuorum | Exit::TimedOut | Exit::Interrupted => false,
        Exit::Success | Exit::Changes | Exit::RolledBack | Exit::Degraded => false,
    }
}

/// Prefixes the message with the service's name, unless it already contains the name.
fn with_service_name(name: &ServiceName, mut failure: Failure) -> Failure {
    if !failure.message.contains(&name.to_string()) {
        failure.message = format!("{name}: {}", failure.message);
    }
    failure
}

/// Changes services, or all services of projects.
async fn change(
    subject: Subject,
    wait: Wait,
    global: &GlobalOptions,
    output: &Output,
    awaited: AwaitedChange,
    request: impl Fn(ServiceName) -> Request,
) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let targets = match &subject {
        Subject::Named(args) => other_project::resolve_all(&session, args).await?,
        Subject::CurrentProject { project, .. } => {
            vec![session.resolve_target(&ServiceArg::Project(project.clone())).await?]
        }
    };
    for target in &targets {
        if let CommandTarget::Project(project, names) = target {
            let names: Vec<&str> = names.iter().map(|name| name.service.as_str()).collect();
            let services = count(names.len() as u64, "service");
            output.print_notice(&Text::plain(format!("{services} of {project}: {}", names.join(", "))));
        }
    }

    if let Subject::CurrentProject { project, verb } = subject {
        output.confirm(&format!("{verb} all services of project {project}?"))?;
    }
    let names = services_of(&targets);
    PendingChange { session: &session, output, global, wait, names }.execute(awaited, request).await
}

/// Changes exactly one service.
async fn change_one(
    service: &ServiceArg,
    wait: Wait,
    global: &GlobalOptions,
    output: &Output,
    request: impl Fn(ServiceName) -> Request,
) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let (name, _) = session.resolve(service).await?;
    other_project::refuse(&session, service, &name.project).await?;
    PendingChange { session: &session, output, global, wait, names: vec![name] }
        .execute(AwaitedChange::Settled, request)
        .await
}

pub async fn redeploy(args: RedeployArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let subject = Subject::Named(args.services);
    change(subject, args.wait, global, output, AwaitedChange::Settled, |service| Request::Redeploy {
        service,
        also: SortedSet::new(),
    })
    .await
}

pub async fn restart(args: ChangeArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let subject = args.subject("Restart", global)?;
    change(subject, args.wait, global, output, AwaitedChange::Settled, |service| Request::Restart { service }).await
}

/// Restarts these services for the new value of a secret, and waits for them.
pub async fn restart_for_secret(
    session: &Session,
    names: Vec<ServiceName>,
    secret: &SecretName,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let change = PendingChange { session, output, global, wait: Wait::default(), names };
    change
        .execute(AwaitedChange::Settled, |service| Request::RestartForSecret { service, secret: secret.clone() })
        .await
}

pub async fn start(args: ChangeArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let subject = args.subject("Start", global)?;
    change(subject, args.wait, global, output, AwaitedChange::Started, |service| Request::Start { service }).await
}

pub async fn stop(args: ChangeArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let subject = args.subject("Stop", global)?;
    change(subject, args.wait, global, output, AwaitedChange::Stopped, |service| Request::Stop { service }).await
}

pub async fn promote(args: PromoteArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let (name, _) = session.resolve(&args.service).await?;
    other_project::refuse(&session, &args.service, &name.project).await?;
    // Read the revision before it is promoted. Afterwards, the record of its finished rollout shows the result.
    let status = session.status(Some(name.clone())).await?;
    let rollout =
        status.services.iter().find(|service| service.name == name).and_then(|service| service.rollout.clone());
    let awaited = rollout.map_or(AwaitedChange::Settled, |rollout| AwaitedChange::Promoted(rollout.to));
    let change = PendingChange { session: &session, output, global, wait: args.wait, names: vec![name] };
    change.execute(awaited, |service| Request::Promote { service, confirmed: None }).await
}

pub async fn scale(args: ScaleArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let ScaleArgs { service, replicas, allow_empty_volumes, wait } = args;
    change_one(&service, wait, global, output, |service| Request::Scale { service, replicas, allow_empty_volumes })
        .await
}

pub async fn rollback(args: RollbackArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let RollbackArgs { service, to, allow_empty_volumes, dry_run, wait } = args;
    if let ServiceArg::Project(project) = service {
        if to.is_some() {
            return Err(Failure::invalid_input("--to needs a service, because each service has its own revisions")
                .with_fix(format!("omit it, or name a service: orca rollback {project}/SERVICE --to REVISION")));
        }
        if dry_run {
            return Box::pin(rollback_preview::show_project(project, allow_empty_volumes, global, output)).await;
        }
        return Box::pin(project_rollback::run(project, allow_empty_volumes, wait, global, output)).await;
    }
    if dry_run {
        return Box::pin(rollback_preview::show_service(&service, to, allow_empty_volumes, global, output)).await;
    }

    change_one(&service, wait, global, output, |service| Request::Rollback {
        service,
        to,
        allow_empty_volumes,
        confirmed: None,
    })
    .await
}

pub async fn remove(args: RmArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let RmArgs { services, removal: RemovalOptions { volumes, wait, dry_run } } = args;
    let session = connect_session_for_wait(global).await?;
    let targets = other_project::resolve_all(&session, &services).await?;
    let status = match targets.as_slice() {
        [CommandTarget::Service(name, _)] => session.status(Some(name.clone())).await?,
        _ => session.status(None).await?,
    };

    let mut subjects = Vec::new();
    for target in &targets {
        let affected = status.services.iter().filter(|service| target.contains(&service.name));
        let replicas: usize = affected.map(|service| service.replicas.len()).sum();
        subjects.push(describe_removal(target, replicas, volumes));
        if dry_run && output.json {
            match target {
                CommandTarget::Service(name, _) => {
                    output.print_json("plan", &ServiceRemoval { service: name, replicas, deletes_volumes: volumes })
                }
                CommandTarget::Project(project, services) => {
                    output
                        .print_json("plan", &ProjectRemoval { project, services, replicas, deletes_volumes: volumes });
                }
            }
        }
    }

    let subject = subjects.join("; and ");
    if dry_run {
        output.print_notice(&Text::plain(format!("Would remove {subject}")));
        return exit_success();
    }

    output.confirm(&format!("Remove {subject}?"))?;
    let change = PendingChange { session: &session, output, global, wait, names: services_of(&targets) };
    change.execute(AwaitedChange::Removed, |service| Request::Remove { service, volumes }).await
}

fn describe_removal(target: &CommandTarget, replicas: usize, deletes_volumes: bool) -> String {
    let replica_count = count(replicas as u64, "replica");
    match target {
        CommandTarget::Service(name, _) => {
            let volume_note =
                if deletes_volumes { ", and its volumes with all their data" } else { " (its volumes are kept)" };
            format!("{name} and its {replica_count}{volume_note}")
        }
        CommandTarget::Project(project, names) => {
            let volume_note =
                if deletes_volumes { ", and their volumes with all their data" } else { " (their volumes are kept)" };
            let full_names: Vec<String> = names.iter().map(ToString::to_string).collect();
            let services = count(names.len() as u64, "service");
            format!("all of project {project}, {services} with {replica_count}{volume_note}: {}", full_names.join(", "))
        }
    }
}

#[derive(Debug, Serialize)]
struct ServiceRemoval<'a> {
    service: &'a ServiceName,
    replicas: usize,
    #[serde(rename = "volumes")]
    deletes_volumes: bool,
}

#[derive(Debug, Serialize)]
struct ProjectRemoval<'a> {
    project: &'a Label,
    services: &'a [ServiceName],
    replicas: usize,
    #[serde(rename = "volumes")]
    deletes_volumes: bool,
}
