//! `deploy` and `plan`: read the configuration files, show the changes, and apply them to the cluster.

pub mod build;
mod changed;
mod compose;
mod jobs;
pub mod late_warnings;
pub mod plan;
pub mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::certificate::Untrusted;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::human::count;
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::report::replica::Engine;
use orca_model::spec::{Allowance, Project, Settings};
use orca_model::status::{NodeCondition, NodeStatus};
use orca_wire::message::client::{Deploy, Request, Response};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::build::Builds;
use self::plan as screen;
use self::schedule::NextRuns;
use crate::commands::wait::rollout::{RolloutResult, WaitPolicy};
use crate::commands::wait::{WaitLimit, rollout};
use crate::commands::{done, patient_session, session};
use crate::exit::{Exit, Failure};
use crate::files;
use crate::files::ProjectFiles;
use crate::options::{GlobalOptions, ServiceArg, Wait};
use crate::output::Output;
use crate::output::progress::ServiceDependencies;
use crate::output::text::{Text, TextStyle};
use crate::session::{Session, pick, unexpected};

/// Between two looks at nodes that have not told of their engine yet.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Default, Args)]
pub struct DeployArgs {
    /// Services to include [default: all services in the files]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub files: FileOptions,
    #[command(flatten)]
    pub wait: Wait,
    /// Show the plan without applying it
    #[arg(long)]
    pub dry_run: bool,
    /// Build the images again without the cache, even if their source is unchanged
    #[arg(long)]
    pub rebuild: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PlanArgs {
    /// Services to include [default: all services in the files]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub files: FileOptions,
    /// Exit with code 3 if the plan contains changes
    #[arg(long)]
    pub exit_code: bool,
}

/// The options that `deploy` and `plan` share.
#[derive(Debug, Clone, Default, Args)]
pub struct FileOptions {
    /// A service.toml, a Compose file or a directory [default: the current directory]
    #[arg(short, long = "file", value_name = "PATH")]
    pub files: Vec<PathBuf>,
    /// Remove services of these projects that are not defined in the files
    #[arg(long)]
    pub prune: bool,
    /// Deploy only if the cluster state is still at this index, as printed by `orca plan`
    #[arg(long, value_name = "N")]
    pub if_index: Option<Generation>,
    /// Replace a deploy of the same service that is still in progress
    #[arg(long)]
    pub replace: bool,
    /// Create the new volumes of a Compose project empty, without copying its data
    #[arg(long)]
    pub no_seed: bool,
    /// Replace stored secrets with the values in the Compose project
    #[arg(long)]
    pub update_secrets: bool,
    /// Continue even if a service would start without its data
    #[arg(long)]
    pub allow_empty_volumes: bool,
}

/// The options of a deploy, independent of the command that started it.
#[derive(Debug, Clone, Default)]
pub struct DeployOptions {
    pub services: Vec<ServiceArg>,
    pub prune: bool,
    pub replace: bool,
    pub if_index: Option<Generation>,
    pub detach: bool,
    pub rebuild: bool,
    pub patience: WaitPolicy,
    pub update_secrets: bool,
    pub no_seed: bool,
    pub allow_empty_volumes: bool,
    /// The volumes that the deploy creates with existing data.
    pub seeds: Vec<compose::seed::PlannedSeed>,
    /// Entries that the deploy adds to `[policy] allow_host`.
    pub allow_host: BTreeSet<Allowance>,
}

impl DeployOptions {
    fn of(services: Vec<ServiceArg>, files: &FileOptions) -> DeployOptions {
        let FileOptions { files: _, no_seed, prune, if_index, replace, update_secrets, allow_empty_volumes } = *files;
        DeployOptions {
            services,
            no_seed,
            prune,
            replace,
            if_index,
            update_secrets,
            allow_empty_volumes,
            ..DeployOptions::default()
        }
    }
}

type Services = BTreeMap<ServiceName, ServiceOutcome>;

#[derive(Debug, Serialize)]
struct PlanOutput<'a> {
    index: Generation,
    changes: bool,
    services: &'a Services,
    /// What becomes different in the cluster's settings.
    settings: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    schedules: Vec<NextRuns>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unlisted: &'a BTreeSet<ServiceName>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    taken_away: &'a BTreeMap<ServiceName, BTreeSet<Allowance>>,
    /// Hosts whose certificate clients will not trust.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    untrusted: &'a BTreeMap<String, Untrusted>,
    /// Services for which there are too few nodes as things are.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unplaced: &'a BTreeMap<ServiceName, orca_model::state::RolloutFailure>,
    /// Changes that put data at risk, and values that have no effect.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    warnings: &'a [String],
}

pub async fn run(args: DeployArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let DeployArgs { services, files, wait, dry_run, rebuild } = args;
    let options = DeployOptions {
        detach: wait.detach,
        rebuild,
        patience: WaitPolicy::at_most(global.timeout),
        ..DeployOptions::of(services, &files)
    };
    let mut written = files::read(&files.files, output.side_screen(crate::moment::now()).colour)?;
    let session = patient_session(global).await?;
    if dry_run {
        look(&session, output, &mut written, &options).await?;
        return done();
    }
    deploy(&session, output, written, &options).await?.tell(output)
}

pub async fn plan(args: PlanArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let PlanArgs { services, files, exit_code } = args;
    let options = DeployOptions::of(services, &files);
    let mut written = files::read(&files.files, output.side_screen(crate::moment::now()).colour)?;
    let session = session(global).await?;
    let outcome = look(&session, output, &mut written, &options).await?;
    if exit_code && outcome.changes_anything() { Ok(Exit::Changes.into()) } else { done() }
}

/// Shows what a deploy would do.
async fn look(
    session: &Session,
    output: &Output,
    written: &mut ProjectFiles,
    options: &DeployOptions,
) -> Result<PutOutcome, Failure> {
    let builds = Box::pin(resolve(session, output, written, options)).await?;
    let written = &*written;
    let (index, outcome) = match &written.converted {
        Some(converted) => {
            let planned = Box::pin(compose::plan(session, output, written, converted, options)).await?;
            (planned.index, planned.outcome)
        }
        None => DeployTarget::of(written, options)?.plan(session).await.map_err(|failure| written.place(failure))?,
    };
    show(output, index, &outcome, written);
    builds.show(output);
    written.variables().into_iter().for_each(|line| output.notice(&Text::of(TextStyle::Dim, line)));
    screen::unlisted(&outcome.unlisted).iter().for_each(|line| output.notice(line));
    screen::untrusted(&outcome.untrusted).iter().for_each(|line| output.notice(line));
    screen::unplaced(&outcome.unplaced).iter().for_each(|line| output.notice(line));
    outcome.warnings.iter().for_each(|warning| output.warn(warning));
    if let Some(text) = screen::taken_away(&outcome.taken_away) {
        output.notice(&Text::of(TextStyle::Yellow, text));
    }
    Ok(outcome)
}

/// Determines the images of the services that are built from source, because the plan depends on them.
async fn resolve(
    session: &Session,
    output: &Output,
    written: &mut ProjectFiles,
    options: &DeployOptions,
) -> Result<Builds, Failure> {
    if let Some(text) = &written.assumed {
        output.notice(&Text::plain("There is no service.toml, so this one is assumed. To change it, save it:"));
        text.lines().for_each(|line| output.notice(&Text::of(TextStyle::Dim, format!("  {line}"))));
    }
    compose::omit_unsupported_aliases(session, output, written).await?;
    let target = DeployTarget::of(written, options)?;
    Builds::resolve(session, output, written, target.deploys(), options.rebuild).await
}

/// Deploys the files and waits until the rollouts finish.
pub async fn deploy(
    session: &Session,
    output: &Output,
    mut written: ProjectFiles,
    options: &DeployOptions,
) -> Result<RolloutResult, Failure> {
    let builds = Box::pin(resolve(session, output, &mut written, options)).await?;
    let options = &match &written.converted {
        Some(converted) => {
            let planned = Box::pin(compose::plan(session, output, &written, converted, options)).await?;
            Box::pin(planned.apply(session, output, options)).await?
        }
        None => options.clone(),
    };
    let asked = DeployTarget::of(&written, options)?;
    let (index, outcome) = asked.plan(session).await.map_err(|failure| written.place(failure))?;
    let is_there = !builds.is_needed()
        && options.seeds.is_empty()
        && !outcome.changes_anything()
        && outcome.services.values().all(|what| rollout::awaited(what).is_none());
    if output.json {
        show(output, index, &outcome, &written);
    } else if !is_there {
        lines(index, &outcome, &written).iter().for_each(|line| output.notice(line));
        builds.show(output);
        written.variables().into_iter().for_each(|line| output.notice(&Text::of(TextStyle::Dim, line)));
    }
    screen::unlisted(&outcome.unlisted).iter().for_each(|line| output.notice(line));
    screen::untrusted(&outcome.untrusted).iter().for_each(|line| output.notice(line));
    screen::unplaced(&outcome.unplaced).iter().for_each(|line| output.notice(line));
    outcome.warnings.iter().for_each(|warning| output.warn(warning));
    if let Some(text) = screen::taken_away(&outcome.taken_away) {
        output.confirm(&format!("{text}. Continue?"))?;
    }
    if is_there {
        let jobs = if options.detach { Vec::new() } else { jobs::awaited(&written.projects, &outcome.services) };
        let mut limit = options.patience.limit();
        return Ok(Box::pin(jobs::wait(session, output, &jobs, RolloutResult::unchanged(index), &mut limit)).await);
    }
    for (name, what) in &outcome.services {
        if let ServiceOutcome::Unchanged { rolling_out: false, proven: false, .. } = what {
            let text = format!("  {name} is unchanged, but has not become ready yet");
            output.notice(&Text::of(TextStyle::Yellow, text));
        }
    }
    let starting = containers(&written.projects).into_iter();
    let starting: Vec<ServiceName> = starting.filter(|name| outcome.services.get(name).is_some_and(starts)).collect();
    if !starting.is_empty()
        && let Some(failure) = no_engine(&nodes(session, Duration::ZERO).await?, &starting)
    {
        // The container engine may come back. Deployed services wait for it as long as they may take to become ready.
        output.warn(&format!("{failure}: {}; to fix it: {}", failure.why.join("; "), failure.fix.join("; ")));
    }
    let removed = outcome.services.values().filter(|what| matches!(what, ServiceOutcome::Removed)).count();
    if removed > 0 {
        output.confirm(&format!("Remove {}?", count(removed as u64, "service")))?;
    }
    // A process that a signal terminates does not close its connection, so its build would continue until the idle timeout.
    let mut limit = if builds.is_needed() { WaitLimit::start(None) } else { WaitLimit::without_signals(None) };
    let built = limit.run(Box::pin(builds.run(session, output, &mut written))).await;
    built.map_err(|reason| reason.failure("the build was cancelled, and nothing was deployed"))??;
    let asked = DeployTarget::of(&written, options)?.without_settled(&outcome);
    let sending = Box::pin(async {
        upload(session, output, &written).await?;
        Box::pin(compose::seed::run(session, output, &options.seeds)).await?;
        asked.deploy(session).await.map_err(|failure| written.place(failure))
    });
    let sent = limit.run(sending).await;
    let (reached, deployed) = sent.map_err(|reason| reason.failure("`orca plan` shows whether it was deployed"))??;
    // Settled services were not sent, so their outcome is that of the plan.
    let settled = outcome.services.into_iter().filter(|(_, what)| what.is_settled());
    let (reached, mut services) = (reached.max(index), settled.collect::<Services>());
    services.extend(deployed);
    let waiting: Vec<_> =
        services.iter().filter_map(|(name, what)| Some((name.clone(), rollout::awaited(what)?))).collect();
    if waiting.is_empty() {
        return Ok(match outcome.settings.is_empty() {
            true => RolloutResult::unchanged(reached),
            false => RolloutResult::settings(reached),
        });
    }
    if options.detach {
        return Ok(RolloutResult::detached());
    }
    let (jobs, mut limit) = (jobs::awaited(&written.projects, &services), options.patience.limit());
    let rollouts = Box::pin(rollout::within(session, output, waiting, needs(&written.projects), reached, &mut limit));
    let result = jobs::unless_blocked(session, &jobs, rollouts).await;
    if !result.has_failed() {
        Box::pin(late_warnings::show(session, output, &written, &services, &outcome.warnings)).await;
    }
    Ok(Box::pin(jobs::wait(session, output, &jobs, result, &mut limit)).await)
}

/// What keeps the files from being deployed, with what of them does not fit the cluster.
pub async fn obstacle(session: &Session, written: &ProjectFiles) -> Result<Option<Failure>, Failure> {
    Ok(DeployTarget::of(written, &DeployOptions::default())?.plan(session).await.err())
}

/// Whether new replicas are to come of it.
fn starts(what: &ServiceOutcome) -> bool {
    match what {
        ServiceOutcome::Created { replicas, .. } => *replicas > 0,
        ServiceOutcome::Changed { replaces, stopped, .. } => *replaces && !stopped,
        ServiceOutcome::Unchanged { .. } | ServiceOutcome::Removed => false,
    }
}

/// The services that are containers.
pub fn containers(projects: &[Project]) -> Vec<ServiceName> {
    let all = projects.iter().flat_map(|project| project.services.values().map(move |service| (project, service)));
    let containers = all.filter(|(_, service)| !service.is_module());
    containers.map(|(project, service)| project.service_name(&service.name)).collect()
}

/// What is known of the nodes, once each has told whether it has an engine; or after so long, what is known then.
pub async fn nodes(session: &Session, patience: Duration) -> Result<Vec<NodeStatus>, Failure> {
    let told = |node: &NodeStatus| match node.condition {
        NodeCondition::Dead => true,
        NodeCondition::Unheard | NodeCondition::Unknown => false,
        NodeCondition::Alive | NodeCondition::Suspect => {
            node.facts.as_ref().is_some_and(|facts| facts.containers != Engine::Unknown)
        }
    };
    let until = Instant::now() + patience;
    loop {
        let nodes = match session.ask(&Request::Nodes).await? {
            Response::Nodes { nodes } => nodes,
            other => return Err(unexpected(&other)),
        };
        if nodes.iter().all(told) || Instant::now() >= until {
            return Ok(nodes);
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// That none of the nodes can run these containers, if each of them has said so.
pub fn no_engine(nodes: &[NodeStatus], containers: &[ServiceName]) -> Option<Failure> {
    let mut reasons = Vec::new();
    for node in nodes.iter().filter(|node| node.condition != NodeCondition::Dead) {
        match node.facts.as_ref().map(|facts| &facts.containers) {
            Some(Engine::Unreachable { reason }) => reasons.push(format!("{}: {reason}", node.name)),
            Some(Engine::Ready { .. } | Engine::Unknown) | None => return None,
        }
    }
    if reasons.is_empty() {
        return None;
    }
    let names: Vec<String> = containers.iter().map(ToString::to_string).collect();
    let are = if names.len() == 1 { "is a container" } else { "are containers" };
    let mut failure = Failure::general(format!("no Docker engine is reachable, but {} {are}", names.join(", ")));
    failure.why = reasons;
    Some(failure.fix("install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`)"))
}

fn needs(projects: &[Project]) -> ServiceDependencies {
    let mut needs = ServiceDependencies::new();
    for project in projects {
        for (name, service) in &project.services {
            let others = service.depends_on.iter().map(|other| project.service_name(other)).collect();
            needs.insert(project.service_name(name), others);
        }
    }
    needs
}

/// The desired state that a deploy sends to the cluster.
enum DeployTarget {
    /// With the settings in each: they count for every service that is deployed with them.
    Projects(Vec<Deploy>),
    /// A `cluster.toml` and nothing else.
    Settings(Box<Settings>),
}

impl DeployTarget {
    /// Projects of which no service is asked for are left out.
    fn of(written: &ProjectFiles, options: &DeployOptions) -> Result<DeployTarget, Failure> {
        let ProjectFiles { projects, settings, .. } = written;
        if let (true, Some(settings)) = (projects.is_empty(), settings) {
            return Ok(DeployTarget::Settings(Box::new(settings.clone())));
        }
        let known: Vec<ServiceName> = projects
            .iter()
            .flat_map(|project| project.services.keys().map(|service| project.service_name(service)))
            .collect();
        let mut only: BTreeMap<Label, Vec<Label>> = BTreeMap::new();
        for arg in &options.services {
            if let ServiceArg::Project(project) = arg
                && known.iter().any(|name| name.project == *project)
            {
                let own = known.iter().filter(|name| name.project == *project);
                only.entry(project.clone()).or_default().extend(own.map(|name| name.service.clone()));
                continue;
            }
            let (name, _) = pick(arg, known.iter(), "specify another file or directory with -f")?;
            if !known.contains(&name) {
                return Err(Failure::new(Exit::NotFound, format!("there is no service {name} in these files"))
                    .fix("specify another file or directory with -f"));
            }
            only.entry(name.project).or_default().push(name.service);
        }
        let wanted = |project: &&Project| options.services.is_empty() || only.contains_key(&project.name);
        let wanted: Vec<&Project> = projects.iter().filter(wanted).collect();
        if options.if_index.is_some() && wanted.len() > 1 {
            return Err(Failure::input(
                "--if-index works with one project only: deploying the first changes the index",
            )
            .fix("deploy them one at a time, with -f"));
        }
        let deploy = |project: &Project| Deploy {
            project: project.clone(),
            only: only.get(&project.name).cloned().unwrap_or_default(),
            prune: options.prune,
            replace: options.replace,
            if_generation: options.if_index,
            settings: settings.clone(),
            allow_host: options.allow_host.clone(),
            allow_empty_volumes: options.allow_empty_volumes,
            omitted: Some(BTreeSet::new()),
        };
        Ok(DeployTarget::Projects(wanted.into_iter().map(deploy).collect()))
    }

    fn without_settled(self, planned: &PutOutcome) -> DeployTarget {
        match self {
            DeployTarget::Projects(deploys) => DeployTarget::Projects(
                deploys.into_iter().filter_map(|deploy| changed::reduce(deploy, planned)).collect(),
            ),
            DeployTarget::Settings(settings) => DeployTarget::Settings(settings),
        }
    }

    fn deploys(&self) -> &[Deploy] {
        match self {
            DeployTarget::Projects(deploys) => deploys,
            DeployTarget::Settings(_) => &[],
        }
    }

    /// What all of it together would do.
    async fn plan(&self, session: &Session) -> Result<(Generation, PutOutcome), Failure> {
        let (mut index, mut all) = (Generation::default(), PutOutcome::default());
        let mut unfit: Option<Failure> = None;
        let requests = match self {
            DeployTarget::Projects(deploys) => deploys.iter().cloned().map(Request::Plan).collect(),
            DeployTarget::Settings(settings) => vec![Request::PlanSettings(Settings::clone(settings))],
        };
        for request in requests {
            match session.ask(&request).await {
                Ok(Response::Planned { generation, outcome }) => {
                    index = index.max(generation);
                    all.services.extend(outcome.services);
                    all.settings = outcome.settings;
                    all.unlisted.extend(outcome.unlisted);
                    all.taken_away.extend(outcome.taken_away);
                    all.untrusted.extend(outcome.untrusted);
                    all.unplaced.extend(outcome.unplaced);
                    // Each project's plan repeats the warnings about the settings.
                    all.warnings.retain(|warning| !outcome.warnings.contains(warning));
                    all.warnings.extend(outcome.warnings);
                }
                Ok(Response::Unchanged { generation }) => index = index.max(generation),
                Ok(other) => return Err(unexpected(&other)),
                Err(failure) if failure.unfit.is_empty() => return Err(failure),
                // Continue with the other projects, so that all failures are reported together.
                Err(failure) => {
                    if let Some(first) = &mut unfit {
                        first.unfit.extend(failure.unfit.iter().cloned());
                    } else {
                        unfit = Some(failure);
                    }
                }
            }
        }
        unfit.map_or(Ok((index, all)), Err)
    }

    /// Has it done, and tells what became of each service.
    async fn deploy(self, session: &Session) -> Result<(Generation, Services), Failure> {
        let (mut reached, mut services) = (Generation::default(), Services::new());
        let requests = match self {
            DeployTarget::Projects(deploys) => deploys.into_iter().map(Request::Deploy).collect(),
            DeployTarget::Settings(settings) => vec![Request::SetSettings(*settings)],
        };
        for request in requests {
            match session.ask(&request).await? {
                Response::Deployed { generation, outcome } => {
                    reached = reached.max(generation);
                    services.extend(outcome.services);
                }
                Response::Done { generation } => reached = generation,
                // Another client has applied the same change since the plan.
                Response::Unchanged { generation } => reached = reached.max(generation),
                other => return Err(unexpected(&other)),
            }
        }
        Ok((reached, services))
    }
}

/// Brings the modules that the cluster lacks.
async fn upload(session: &Session, output: &Output, written: &ProjectFiles) -> Result<(), Failure> {
    if written.modules.is_empty() {
        return Ok(());
    }
    let digests: Vec<String> = written.modules.keys().cloned().collect();
    let missing = match session.ask(&Request::MissingModules { digests }).await? {
        Response::MissingModules { digests } => digests,
        other => return Err(unexpected(&other)),
    };
    for digest in missing {
        let Some(bytes) = written.modules.get(&digest) else { continue };
        let size = bytes.len() as u64;
        let mut stream = session.stream(&Request::PutModule { digest: digest.clone(), size }).await?;
        stream.send_bytes(bytes).await.map_err(|error| session.broken(&error))?;
        stream.finish().await.map_err(|error| session.broken(&error))?;
        session.answer(&mut stream).await?;
        let text = format!("uploaded module {}, {}", &digest[..12.min(digest.len())], crate::output::megabytes(size));
        output.notice(&Text::of(TextStyle::Dim, format!("  {text}")));
    }
    Ok(())
}

fn show(output: &Output, index: Generation, outcome: &PutOutcome, written: &ProjectFiles) {
    if output.json {
        let PutOutcome { services, settings, unlisted, taken_away, untrusted, unplaced, warnings } = outcome;
        let changes = outcome.changes_anything();
        let schedules = next_runs(outcome, written);
        let planned = PlanOutput {
            index,
            changes,
            services,
            settings,
            schedules,
            unlisted,
            taken_away,
            untrusted,
            unplaced,
            warnings,
        };
        output.object("plan", &planned);
    } else {
        output.lines(&lines(index, outcome, written));
    }
}

fn lines(index: Generation, outcome: &PutOutcome, written: &ProjectFiles) -> Vec<Text> {
    let spec = |name: &ServiceName| {
        let project = written.projects.iter().find(|project| project.name == name.project)?;
        project.services.get(&name.service)
    };
    let changes = outcome.services.iter().map(|(name, what)| (name, (what, spec(name)))).collect();
    let mut lines = screen::plan(index, &changes, &outcome.settings);
    lines.extend(next_runs(outcome, written).iter().map(NextRuns::line));
    lines
}

fn next_runs(outcome: &PutOutcome, written: &ProjectFiles) -> Vec<NextRuns> {
    let is_planned = |name: &ServiceName| outcome.services.contains_key(name);
    schedule::next_runs(&written.projects, written.settings.as_ref(), is_planned, crate::moment::now())
}
