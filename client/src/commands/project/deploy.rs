//! `deploy` and `plan`: read the configuration files, show the changes, and apply them to the cluster.
//!
//! The index, or generation, is the version number of the cluster state. A service is settled if it is unchanged, has
//! become ready, and has no rollout in progress.

mod applied;
pub(crate) mod build;
mod changed;
mod commit;
mod compose;
mod jobs;
mod merge_conflicts;
mod parts;
pub mod plan;
mod postgres_upgrade;
pub mod read;
pub mod schedule;
mod urls;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::certificate::UntrustedReason;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::human::count;
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::project::inputs::SecretUpdate;
use orca_model::report::replica::Engine;
use orca_model::spec::module::REGISTRY_PREFIX;
use orca_model::spec::{Allowance, ExposedPort, Project, Service, Settings};
use orca_model::status::{NodeCondition, NodeStatus};
use orca_wire::message::call;
use orca_wire::message::client::{Deploy, DeployContext, Request, Response};
use orca_wire::message::output::{Change, Planned};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::applied::AppliedChanges;
use self::build::Builds;
use self::parts::Part;
use self::plan as display;
use self::schedule::NextRuns;
use crate::commands::storage::recovery_file;
use crate::commands::wait::rollout::{RemainingDifferences, RolloutResult, WaitPolicy};
use crate::commands::wait::{WaitLimit, rollout, with_progress};
use crate::commands::{connect_session, connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::files::{FileSelection, ProjectFiles, SETTINGS_HINT, has_only_settings};
use crate::options::{GlobalOptions, ServiceArg, Wait};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{Session, decode};

/// The interval between requests while nodes have not reported their container engine yet.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Replaces "Nothing to change" if the cluster still differs from the files.
const NOTHING_APPLIED: &str = "No service is changed";

#[derive(Debug, Clone, Default, Args)]
pub struct DeployArgs {
    /// Services or projects to include [default: all services in the files]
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
    /// Convert PostgreSQL databases whose image has a newer major version, which stops them; with --dry-run, only test that
    #[arg(long, conflicts_with = "if_index")]
    pub upgrade_postgres: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PlanArgs {
    /// Services or projects to include [default: all services in the files]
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
    #[command(flatten)]
    pub selection: FileSelection,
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
    /// Replace all stored secrets with the values in the Compose project, and roll out the services that use them
    #[arg(long)]
    pub update_secrets: bool,
    /// Keep the stored secrets whose edited values in the Compose project would refuse the deploy
    #[arg(long, conflicts_with = "update_secrets")]
    pub keep_secrets: bool,
    /// Let cluster.toml remove backups, notifications, registry logins or ACME
    #[arg(long)]
    pub remove_settings: bool,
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
    pub wait_policy: WaitPolicy,
    pub secret_update: SecretUpdate,
    pub no_seed: bool,
    pub allow_empty_volumes: bool,
    pub remove_settings: bool,
    pub upgrade_postgres: bool,
    /// The volumes that the deploy creates with existing data.
    pub seeds: Vec<compose::seed::PlannedSeed>,
    /// Entries that the deploy adds to `[policy] allow_host`.
    pub allow_host: SortedSet<Allowance>,
}

impl DeployOptions {
    fn of(services: Vec<ServiceArg>, files: &FileOptions) -> DeployOptions {
        let FileOptions {
            selection: _,
            no_seed,
            prune,
            if_index,
            replace,
            update_secrets,
            keep_secrets,
            remove_settings,
            allow_empty_volumes,
        } = *files;
        DeployOptions {
            services,
            no_seed,
            prune,
            replace,
            if_index,
            secret_update: match (update_secrets, keep_secrets) {
                (true, _) => SecretUpdate::All,
                (false, true) => SecretUpdate::Keep,
                (false, false) => SecretUpdate::None,
            },
            allow_empty_volumes,
            remove_settings,
            ..DeployOptions::default()
        }
    }
}

/// The outcome of each service of a deploy.
type ServiceOutcomes = SortedMap<ServiceName, ServiceOutcome>;

#[derive(Debug, Serialize)]
struct PlanOutput<'a> {
    /// The selected cluster and its addresses.
    cluster: String,
    /// The files that were read.
    files: &'a [String],
    index: Generation,
    #[serde(rename = "changes")]
    has_changes: bool,
    services: &'a ServiceOutcomes,
    /// The changes to the cluster's settings.
    settings: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    schedules: Vec<NextRuns>,
    /// Deployed services that are not in the files.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    #[serde(rename = "unlisted")]
    unlisted_services: &'a SortedSet<ServiceName>,
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "taken_away")]
    revoked_host_access: &'a SortedMap<ServiceName, SortedSet<Allowance>>,
    /// Hosts whose certificate clients will not trust.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "untrusted")]
    untrusted_hosts: &'a SortedMap<String, UntrustedReason>,
    /// The node ports that the deploy opens.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    opened_ports: &'a SortedMap<ServiceName, Vec<ExposedPort>>,
    /// Services that currently have too few eligible nodes.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "unplaced")]
    unplaced_services: &'a SortedMap<ServiceName, orca_model::state::RolloutFailure>,
    /// Changes that put data at risk, and values that have no effect.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    warnings: &'a [String],
}

pub async fn run(args: DeployArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let DeployArgs { mut services, mut files, wait, dry_run, rebuild, upgrade_postgres } = args;
    parts::select_project(&mut files.selection, &mut services);
    let options = DeployOptions {
        detach: wait.detach,
        rebuild,
        upgrade_postgres,
        wait_policy: WaitPolicy::at_most(global.timeout),
        ..DeployOptions::of(services, &files)
    };

    let connect = connect_session_for_wait(global);
    let (session, parts) = Box::pin(read::read_and_connect(&files.selection, output, connect)).await?;
    let mut parts = parts::select(parts, options)?;
    if dry_run {
        for Part { files, options } in &mut parts {
            show_plan(&session, output, files, options).await?;
            let target = DeployTarget::of(files, options)?;
            Box::pin(postgres_upgrade::run(&session, output, target.deploys(), dry_run)).await?;
        }
        return exit_success();
    }

    // A refusal of any part stops the deploy before it has changed anything.
    let mut quiet = output.clone();
    quiet.quiet = true;
    for Part { files, options } in parts.iter_mut().skip(1) {
        Box::pin(compute_plan(&session, &quiet, files, options)).await?;
    }

    let mut failures = Vec::new();
    for Part { files, options } in parts {
        let sites = urls::Sites::of(&files, &options.services);
        let reported = match Box::pin(deploy(&session, output, files, &options)).await {
            Ok(result) => Box::pin(sites.add_urls(&session, output, result)).await.report(output),
            Err(failure) => Err(failure),
        };
        failures.extend(reported.err());

        // As among service files, only a failed rollout lets the other projects continue.
        if failures.last().is_some_and(|failure| !matches!(failure.exit, Exit::RolledBack | Exit::Degraded)) {
            break;
        }
    }
    Failure::combine(failures).map_or_else(exit_success, Err)
}

pub async fn plan(args: PlanArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let PlanArgs { mut services, mut files, exit_code } = args;
    parts::select_project(&mut files.selection, &mut services);
    let is_lone_cluster_file = has_only_settings(&files.selection);
    if is_lone_cluster_file {
        files.selection.files.push(orca_config::files::CLUSTER_FILE.into());
    }

    let options = DeployOptions::of(services, &files);
    let connect = connect_session(global);
    let (session, parts) = Box::pin(read::read_and_connect(&files.selection, output, connect)).await?;
    let mut has_changes = false;
    for Part { mut files, options } in parts::select(parts, options)? {
        has_changes |= show_plan(&session, output, &mut files, &options).await?.changes_anything();
    }
    if is_lone_cluster_file && has_changes {
        output.print_notice(&Text::styled(TextStyle::Dim, SETTINGS_HINT));
    }
    if exit_code && has_changes { Ok(Exit::Changes.into()) } else { exit_success() }
}

/// Determines the changes that a deploy would apply.
async fn compute_plan(
    session: &Session,
    output: &Output,
    files: &mut ProjectFiles,
    options: &DeployOptions,
) -> Result<(Builds, Generation, PutOutcome), Failure> {
    let builds = Box::pin(resolve_builds(session, output, files, options)).await?;
    let files = &*files;
    let (index, mut outcome) = match &files.converted {
        Some(converted) => {
            let repeats_known = true;
            compose::show_notes(output, converted, repeats_known);
            let planned = Box::pin(compose::plan(session, output, files, converted, options)).await?;
            (planned.index, planned.outcome)
        }
        None => {
            DeployTarget::of(files, options)?.plan(session).await.map_err(|failure| files.locate_conflicts(failure))?
        }
    };
    outcome.warnings.extend(builds.warnings(None));
    Ok((builds, index, outcome))
}

async fn show_plan(
    session: &Session,
    output: &Output,
    files: &mut ProjectFiles,
    options: &DeployOptions,
) -> Result<PutOutcome, Failure> {
    let (builds, index, outcome) = Box::pin(compute_plan(session, output, files, options)).await?;
    print_plan(session, output, index, &outcome, files);
    builds.show(output);
    // A variable may have the value of a secret, which a coding agent must not receive.
    if !output.is_captured() {
        files.variables().into_iter().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
    }
    show_notices(output, &outcome, &[]);
    if let Some(text) = display::revoked_host_access_notice(&outcome.revoked_host_access) {
        output.print_notice(&Text::styled(TextStyle::Yellow, text));
    }
    remaining_differences(&outcome).show(output);

    Ok(outcome)
}

fn remaining_differences(outcome: &PutOutcome) -> RemainingDifferences {
    RemainingDifferences {
        unlisted: display::unlisted_services_notice(&outcome.unlisted),
        warnings: outcome.unapplied.clone(),
    }
}

/// Lets the result end with what the deploy has not applied.
fn add_differences(result: RolloutResult, output: &Output, index: Generation, planned: &PutOutcome) -> RolloutResult {
    if !planned.leaves_differences() {
        return result;
    }
    result.with_differences(remaining_differences(planned), Text::plain(output.with_index(NOTHING_APPLIED, index)))
}

/// Shows all notices and warnings except the [remaining differences](remaining_differences). The `summarized`
/// warnings are only counted.
fn show_notices(output: &Output, outcome: &PutOutcome, summarized: &[String]) {
    display::untrusted_host_notices(&outcome.untrusted).iter().for_each(|line| output.print_notice(line));
    display::unplaced_service_notices(&outcome.unplaced).iter().for_each(|line| output.print_notice(line));
    for warning in
        outcome.warnings.iter().filter(|warning| !outcome.unapplied.contains(warning) && !summarized.contains(warning))
    {
        output.warn(warning);
    }
    if !summarized.is_empty() {
        output.warn(&format!("{} warnings of earlier deploys still apply; `orca plan` lists them", summarized.len()));
    }
}

/// The warnings about the Compose files that an earlier deploy has shown, if they would take more than one line.
fn summarized_warnings(output: &Output, files: &ProjectFiles) -> Vec<String> {
    let converted = files.converted.as_ref().filter(|_| output.verbose == 0);
    let known = converted.map(|converted| converted.imported.known_warnings(&converted.deployed));
    known.filter(|known| known.len() > 1).unwrap_or_default()
}

/// Determines the images of the services that are built from source, because the plan depends on them.
async fn resolve_builds(
    session: &Session,
    output: &Output,
    files: &mut ProjectFiles,
    options: &DeployOptions,
) -> Result<Builds, Failure> {
    if let Some(text) = &files.assumed_service_file {
        output.print_notice(&Text::plain("There is no service.toml, so this one is assumed. To change it, save it:"));
        text.lines().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, format!("  {line}"))));
    }

    let has_builds =
        files.projects.iter().flat_map(|project| project.services.values()).any(|spec| spec.build.is_some());
    if !has_builds && !options.rebuild {
        return Ok(Builds::default());
    }

    let target = DeployTarget::of(files, options)?;
    Builds::resolve(session, output, files, target.deploys(), options.rebuild).await
}

/// Deploys the files and waits until the rollouts finish.
pub async fn deploy(
    session: &Session,
    output: &Output,
    mut files: ProjectFiles,
    options: &DeployOptions,
) -> Result<RolloutResult, Failure> {
    let builds = Box::pin(resolve_builds(session, output, &mut files, options)).await?;
    let options = &match &files.converted {
        Some(converted) => {
            compose::show_notes(output, converted, output.verbose > 0);
            let options = &Box::pin(compose::confirm_secret_update(session, output, &files, options)).await?;
            let planned = Box::pin(compose::plan(session, output, &files, converted, options)).await?;
            Box::pin(planned.apply(session, output, options)).await?
        }
        None => options.clone(),
    };

    let mut target = DeployTarget::of(&files, options)?;
    let mut warnings = ProjectWarnings::new();
    let planned = target.plan_by_project(session, &mut warnings).await;
    let (index, mut outcome) = planned.map_err(|failure| files.locate_conflicts(failure))?;
    outcome.warnings.extend(builds.warnings(None));
    warnings.iter_mut().for_each(|(project, warnings)| warnings.extend(builds.warnings(Some(project))));
    let is_up_to_date = !builds.is_needed()
        && options.seeds.is_empty()
        && !outcome.changes_anything()
        && outcome.services.values().all(|service_outcome| rollout::awaited_condition(service_outcome).is_none());

    if output.json {
        print_plan(session, output, index, &outcome, &files);
    } else if !is_up_to_date {
        show_origin(session, output, &files);
        plan_lines(output, index, &outcome, &files).iter().for_each(|line| output.print_notice(line));
        builds.show(output);
        files.variables().into_iter().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
    }
    show_notices(output, &outcome, &summarized_warnings(output, &files));
    if let Some(text) = display::revoked_host_access_notice(&outcome.revoked_host_access) {
        output.confirm(&format!("{text}. Continue?"))?;
    }

    if is_up_to_date {
        if files.has_new_record() || outcome.needs_applying() {
            target
                .with_planned_removals(&outcome)
                .deploy(session)
                .await
                .map_err(|failure| files.locate_conflicts(failure))?;
        }
        let jobs = if options.detach { Vec::new() } else { jobs::awaited_jobs(&files.projects, &outcome.services) };
        let mut limit = options.wait_policy.limit();
        let result = add_differences(RolloutResult::unchanged(output, index), output, index, &outcome);
        let result = result.with_warnings(outcome.warnings);
        return Ok(Box::pin(jobs::wait(session, output, &jobs, result, &mut limit)).await);
    }

    for (name, service_outcome) in &outcome.services {
        let reason = match service_outcome {
            ServiceOutcome::Unchanged { rolling_out: true, .. } => "its rollout is still in progress",
            ServiceOutcome::Unchanged { is_known_to_become_ready: false, .. } => "has not become ready yet",
            _ => continue,
        };
        output.print_notice(&Text::styled(TextStyle::Yellow, format!("  {name} is unchanged, but {reason}")));
    }
    let starting = container_services(&files.projects).into_iter();
    let starting: Vec<ServiceName> =
        starting.filter(|name| outcome.services.get(name).is_some_and(starts_replicas)).collect();
    if !starting.is_empty()
        && let Some(failure) = no_engine_failure(&wait_for_node_reports(session, Duration::ZERO).await?, &starting)
    {
        // The container engine may come back. Deployed services wait for it as long as they may take to become ready.
        output.warn(&format!("{failure}: {}; to fix it: {}", failure.causes.join("; "), failure.fixes.join("; ")));
    }

    let removed =
        outcome.services.values().filter(|service_outcome| matches!(service_outcome, ServiceOutcome::Removed)).count();
    if removed > 0 {
        output.confirm(&format!("Remove {}?", count(removed as u64, "service")))?;
    }

    // A process that a signal terminates does not close its connection, so its build would continue until the idle timeout.
    let mut limit = if builds.is_needed() { WaitLimit::start(None) } else { WaitLimit::without_signals(None) };
    let has_builds = !builds.is_empty();
    let built = limit.run(Box::pin(builds.run(session, output, &mut files))).await;
    built.map_err(|reason| reason.failure("the build was cancelled, and nothing was deployed"))??;

    // A build may have changed the name of its image.
    let target = if has_builds { DeployTarget::of(&files, options)? } else { target };
    let target = if files.has_new_record() { target } else { target.without_settled(&outcome) };
    let sending = Box::pin(async {
        upload_modules(session, output, &files).await?;
        Box::pin(compose::seed::run(session, output, &options.seeds)).await?;
        let target = target.with_planned_removals(&outcome).with_context(&files, warnings).await;
        let is_dry_run = false;
        Box::pin(postgres_upgrade::run(session, output, target.deploys(), is_dry_run)).await?;
        let deployed = with_progress(output, "Waiting for the cluster to accept the deploy", target.deploy(session));
        deployed.await.map_err(|failure| files.locate_conflicts(failure))
    });
    let sent_at = Instant::now();
    let sent = limit.run(sending).await;
    let mut applied = sent.map_err(|reason| reason.failure("`orca plan` shows whether it was deployed"))??;
    applied.add_plan(output, index, &outcome);
    if options.upgrade_postgres {
        applied.add_upgraded_services(&outcome);
    }

    if outcome.needs_recovery_file {
        Box::pin(recovery_file::export::save_beside_context(session, output)).await;
    }

    let changes_settings = !outcome.settings.is_empty();
    let result = Box::pin(applied::wait(session, output, &files, options, &mut applied, changes_settings)).await;
    let mut result = add_differences(result, output, applied.generation, &outcome);
    if options.upgrade_postgres && !options.detach && !result.has_failed() {
        let total = crate::time::format_elapsed(sent_at.elapsed());
        result.add_summary(Text::plain(format!("The whole deploy, with the upgrade of PostgreSQL, took {total}.")));
    }
    Ok(result.with_operations(applied.operations).with_warnings(applied.warnings))
}

/// The failure that would prevent a deploy of the files, including their conflicts with the cluster.
pub async fn plan_failure(session: &Session, files: &ProjectFiles) -> Result<Option<Failure>, Failure> {
    Ok(DeployTarget::of(files, &DeployOptions::default())?.plan(session).await.err())
}

/// Whether the change starts new replicas.
fn starts_replicas(outcome: &ServiceOutcome) -> bool {
    match outcome {
        ServiceOutcome::Created { replicas, .. } => *replicas > 0,
        ServiceOutcome::Changed { replaces, stopped, .. } => *replaces && !stopped,
        ServiceOutcome::Unchanged { .. } | ServiceOutcome::Removed => false,
    }
}

/// The services that are containers.
pub fn container_services(projects: &[Project]) -> Vec<ServiceName> {
    let all = projects.iter().flat_map(|project| project.services.values().map(move |service| (project, service)));
    let containers = all.filter(|(_, service)| !service.is_module());
    containers.map(|(project, service)| project.service_name(&service.name)).collect()
}

/// The status of the nodes after each has reported its container engine, or after `timeout` at the latest.
pub async fn wait_for_node_reports(session: &Session, timeout: Duration) -> Result<Vec<NodeStatus>, Failure> {
    let deadline = Instant::now() + timeout;
    loop {
        let nodes = session.nodes().await?;
        if nodes.iter().all(has_reported) || Instant::now() >= deadline {
            return Ok(nodes);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the node has reported its container engine. A dead node never will, so it counts as reported.
fn has_reported(node: &NodeStatus) -> bool {
    match node.condition {
        NodeCondition::Dead => true,
        NodeCondition::NotReported | NodeCondition::Unknown => false,
        NodeCondition::Alive | NodeCondition::Suspect => {
            node.facts.as_ref().is_some_and(|facts| facts.container_engine != Engine::Unknown)
        }
    }
}

/// The failure to report if every node that is not dead has reported an unreachable container engine.
pub fn no_engine_failure(nodes: &[NodeStatus], containers: &[ServiceName]) -> Option<Failure> {
    let mut reasons = Vec::new();
    for node in nodes.iter().filter(|node| node.condition != NodeCondition::Dead) {
        match node.facts.as_ref().map(|facts| &facts.container_engine) {
            Some(Engine::Unreachable { reason }) => reasons.push(format!("{}: {reason}", node.name)),
            Some(Engine::Ready { .. } | Engine::Unknown) | None => return None,
        }
    }
    if reasons.is_empty() {
        return None;
    }

    let names: Vec<String> = containers.iter().map(ToString::to_string).collect();
    let predicate = if names.len() == 1 { "is a container" } else { "are containers" };
    let mut failure = Failure::general(format!("no Docker engine is reachable, but {} {predicate}", names.join(", ")));
    failure.causes = reasons;
    Some(
        failure.with_fix("install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`)"),
    )
}

type ProjectWarnings = SortedMap<Label, Vec<String>>;

/// The desired state that a deploy sends to the cluster.
enum DeployTarget {
    /// Each request includes the settings, because they apply to every service that is deployed with them.
    Projects(Vec<Deploy>),
    /// A `cluster.toml` and nothing else.
    Settings { settings: Box<Settings>, allows_removal: bool },
}

impl DeployTarget {
    /// Omits the projects that contain no selected service.
    fn of(files: &ProjectFiles, options: &DeployOptions) -> Result<DeployTarget, Failure> {
        let ProjectFiles { projects, settings, .. } = files;
        if projects.is_empty()
            && let Some(settings) = settings
        {
            return Ok(DeployTarget::Settings {
                settings: Box::new(settings.clone()),
                allows_removal: options.remove_settings,
            });
        }

        let mut selection: SortedMap<Label, Vec<Label>> = SortedMap::new();
        for name in parts::select_services(std::slice::from_ref(files), &options.services)? {
            selection.entry(name.project).or_default().push(name.service);
        }

        let selected: Vec<&Project> = projects
            .iter()
            .filter(|project| options.services.is_empty() || selection.contains_key(&project.name))
            .collect();
        if options.if_index.is_some() && selected.len() > 1 {
            return Err(parts::several_projects_with_index());
        }

        let deploys = selected.into_iter().map(|project| Deploy {
            project: project.clone(),
            only: selection.get(&project.name).cloned().unwrap_or_default(),
            prune: options.prune,
            replace: options.replace,
            if_generation: options.if_index,
            settings: settings.clone(),
            allow_host: options.allow_host.clone(),
            allow_empty_volumes: options.allow_empty_volumes,
            remove_settings: options.remove_settings,
            planned_removals: None,
            upgrade_postgres: options.upgrade_postgres,
            omitted: Some(SortedSet::new()),
            context: Box::new(DeployContext { ..DeployContext::default() }),
            inputs: files.deploy_inputs(selection.get(&project.name).map(Vec::as_slice), options.secret_update),
        });
        Ok(DeployTarget::Projects(deploys.collect()))
    }

    fn without_settled(self, planned: &PutOutcome) -> DeployTarget {
        match self {
            DeployTarget::Projects(deploys) => DeployTarget::Projects(
                deploys.into_iter().filter_map(|deploy| changed::without_settled_services(deploy, planned)).collect(),
            ),
            settings @ DeployTarget::Settings { .. } => settings,
        }
    }

    /// Lets the cluster refuse the deploy if it would remove more than the plan has shown.
    fn with_planned_removals(mut self, planned: &PutOutcome) -> DeployTarget {
        let DeployTarget::Projects(deploys) = &mut self else { return self };
        for deploy in deploys {
            let own = planned.services.iter().filter(|(name, _)| name.project == deploy.project.name);
            let removed = own.filter(|(_, outcome)| **outcome == ServiceOutcome::Removed);
            deploy.planned_removals = Some(removed.map(|(name, _)| name.service.clone()).collect());
        }
        self
    }

    /// Adds each project's commit, and the warnings of its plan.
    async fn with_context(mut self, files: &ProjectFiles, mut warnings: ProjectWarnings) -> DeployTarget {
        let DeployTarget::Projects(deploys) = &mut self else { return self };
        for deploy in deploys {
            deploy.context.planned_warnings = warnings.remove(&deploy.project.name).unwrap_or_default();
            let bases = files.base_directories(&deploy.project.name);
            deploy.context.commit = commit::find(&files.directory(&deploy.project.name), &bases, &deploy.project).await;
        }
        self
    }

    fn deploys(&self) -> &[Deploy] {
        match self {
            DeployTarget::Projects(deploys) => deploys,
            DeployTarget::Settings { .. } => &[],
        }
    }

    async fn plan(&mut self, session: &Session) -> Result<(Generation, PutOutcome), Failure> {
        self.plan_by_project(session, &mut ProjectWarnings::new()).await
    }

    /// Like [`DeployTarget::plan`], and collects the warnings of each project.
    async fn plan_by_project(
        &mut self,
        session: &Session,
        warnings: &mut ProjectWarnings,
    ) -> Result<(Generation, PutOutcome), Failure> {
        // The deploys are moved into their requests and back, because a project may have hundreds of services to copy.
        let requests: Vec<Request> = match self {
            DeployTarget::Projects(deploys) => deploys.drain(..).map(Request::Plan).collect(),
            DeployTarget::Settings { settings, allows_removal: false } => {
                vec![Request::PlanSettings(Settings::clone(settings))]
            }
            DeployTarget::Settings { settings, allows_removal: true } => {
                vec![Request::PlanSettingsRemoval(Settings::clone(settings))]
            }
        };
        let planned = Box::pin(plan_all(session, &requests, warnings)).await;

        for request in requests {
            if let (Request::Plan(deploy), DeployTarget::Projects(deploys)) = (request, &mut *self) {
                deploys.push(deploy);
            }
        }
        planned
    }

    /// Applies the deploy and returns each service's outcome.
    async fn deploy(self, session: &Session) -> Result<AppliedChanges, Failure> {
        let mut applied = AppliedChanges::default();
        let requests = match self {
            DeployTarget::Projects(deploys) => deploys.into_iter().map(Request::Deploy).collect(),
            DeployTarget::Settings { settings, allows_removal: false } => vec![Request::SetSettings(*settings)],
            DeployTarget::Settings { settings, allows_removal: true } => vec![Request::RemoveSettings(*settings)],
        };

        for request in requests {
            match send(session, &request).await? {
                Response::Deployed { generation, outcome, .. } => {
                    applied.generation = applied.generation.max(generation);
                    applied.services.extend(outcome.services);
                    applied.operations.extend(outcome.operation);
                    applied.warnings.extend(outcome.warnings);
                }
                // Only the settings were sent, or another client has applied the same change since the plan.
                other => applied.generation = applied.generation.max(decode::<Change>(other)?.generation()),
            }
        }

        Ok(applied)
    }
}

/// Sends a plan or a deploy. Its response is late if the leader pulls a module from a registry first.
async fn send(session: &Session, request: &Request) -> Result<Response, Failure> {
    let (Request::Plan(deploy) | Request::Deploy(deploy)) = request else { return session.request(request).await };
    let mut paths = deploy.project.services.values().filter_map(|service| service.source.module_path());

    match paths.any(|path| path.starts_with(REGISTRY_PREFIX)) {
        true => Box::pin(session.request_slow(request)).await,
        false => session.request(request).await,
    }
}

/// Plans each request and combines the outcomes.
async fn plan_all(
    session: &Session,
    requests: &[Request],
    warnings: &mut ProjectWarnings,
) -> Result<(Generation, PutOutcome), Failure> {
    let mut index = Generation::default();
    let mut combined = PutOutcome::default();
    let mut conflict: Option<Failure> = None;

    for request in requests {
        match send(session, request).await {
            Ok(Response::Unchanged { generation }) => index = index.max(generation),
            Ok(response) => {
                let Planned { generation, outcome } = decode(response)?;
                index = index.max(generation);
                if let Request::Plan(deploy) = request {
                    warnings.insert(deploy.project.name.clone(), outcome.warnings.clone());
                }
                add_outcome(&mut combined, outcome);
            }
            Err(failure) if failure.conflicts.is_empty() => return Err(failure),
            // Continue with the other projects, so that all failures are reported together.
            Err(failure) => {
                if let Some(first) = &mut conflict {
                    first.conflicts.extend(failure.conflicts.iter().cloned());
                } else {
                    conflict = Some(failure);
                }
            }
        }
    }

    conflict.map_or(Ok((index, combined)), Err)
}

fn add_outcome(combined: &mut PutOutcome, outcome: PutOutcome) {
    let PutOutcome {
        services,
        settings,
        unlisted,
        revoked_host_access,
        untrusted,
        opened_ports,
        unplaced,
        changed_secrets,
        updated_secrets,
        needs_recovery_file,
        withdrawn_updates,
        warnings,
        unapplied,
        operation: _,
    } = outcome;

    combined.services.extend(services);
    combined.settings = settings;
    combined.unlisted.extend(unlisted);
    combined.revoked_host_access.extend(revoked_host_access);
    combined.untrusted.extend(untrusted);
    combined.opened_ports.extend(opened_ports);
    combined.unplaced.extend(unplaced);
    combined.changed_secrets.extend(changed_secrets);
    combined.updated_secrets.extend(updated_secrets);
    combined.needs_recovery_file |= needs_recovery_file;
    combined.withdrawn_updates.extend(withdrawn_updates);
    combined.unapplied.extend(unapplied);

    // Each project's plan repeats the warnings about the settings.
    combined.warnings.retain(|warning| !warnings.contains(warning));
    combined.warnings.extend(warnings);
}

/// Uploads the WebAssembly modules that the cluster does not have yet.
async fn upload_modules(session: &Session, output: &Output, files: &ProjectFiles) -> Result<(), Failure> {
    if files.modules.is_empty() {
        return Ok(());
    }

    let digests: Vec<String> = files.modules.keys().cloned().collect();
    let missing = session.call(call::MissingModules { digests }).await?.digests;

    for digest in missing {
        let Some(bytes) = files.modules.get(&digest) else { continue };
        let size = bytes.len() as u64;
        let mut stream = session.stream(&Request::PutModule { digest: digest.clone(), size }).await?;
        stream.send_bytes(bytes).await.map_err(|error| session.stream_failure(&error))?;
        stream.finish().await.map_err(|error| session.stream_failure(&error))?;
        session.read_response(&mut stream).await?;

        let text = format!("uploaded module {}, {}", &digest[..12.min(digest.len())], output.size(size));
        output.print_notice(&Text::styled(TextStyle::Dim, format!("  {text}")));
    }
    Ok(())
}

fn print_plan(session: &Session, output: &Output, index: Generation, outcome: &PutOutcome, files: &ProjectFiles) {
    if output.json {
        let PutOutcome {
            services,
            settings,
            unlisted,
            revoked_host_access,
            untrusted,
            opened_ports,
            unplaced,
            changed_secrets: _,
            updated_secrets: _,
            needs_recovery_file: _,
            withdrawn_updates: _,
            warnings,
            unapplied: _,
            operation: _,
        } = outcome;
        let changes = outcome.changes_anything();
        let schedules = next_runs(outcome, files);
        let planned = PlanOutput {
            cluster: session.destination(),
            files: &files.files_read,
            index,
            has_changes: changes,
            services,
            settings,
            schedules,
            unlisted_services: unlisted,
            revoked_host_access,
            untrusted_hosts: untrusted,
            opened_ports,
            unplaced_services: unplaced,
            warnings,
        };
        output.print_json("plan", &planned);
    } else {
        show_origin(session, output, files);
        output.print_lines(&plan_lines(output, index, outcome, files));
    }
}

/// Names the cluster and the files of a plan.
fn show_origin(session: &Session, output: &Output, files: &ProjectFiles) {
    output.print_notice(&Text::styled(TextStyle::Dim, format!("cluster: {}", session.destination())));
    if !files.files_read.is_empty() {
        output.print_notice(&Text::styled(TextStyle::Dim, format!("files: {}", files.files_read.join(", "))));
    }
}

fn plan_lines(output: &Output, index: Generation, outcome: &PutOutcome, files: &ProjectFiles) -> Vec<Text> {
    if !outcome.changes_anything() && outcome.leaves_differences() {
        return vec![Text::plain(output.with_index(NOTHING_APPLIED, index))];
    }

    let changes = outcome
        .services
        .iter()
        .map(|(name, service_outcome)| (name, (service_outcome, find_spec(files, name))))
        .collect();
    let mut lines = display::render_plan(&output.screen(crate::time::now()), index, &changes, &outcome.settings);
    lines.extend(display::opened_port_notices(&changes, &outcome.opened_ports));
    lines.extend(changed_next_runs(outcome, files).iter().map(NextRuns::line));
    lines
}

fn find_spec<'a>(files: &'a ProjectFiles, name: &ServiceName) -> Option<&'a Service> {
    let project = files.projects.iter().find(|project| project.name == name.project)?;
    project.services.get(&name.service)
}

fn next_runs(outcome: &PutOutcome, files: &ProjectFiles) -> Vec<NextRuns> {
    schedule::next_runs(
        &files.projects,
        files.settings.as_ref(),
        |name| outcome.services.contains_key(name),
        crate::time::now(),
    )
}

/// The schedules of the services and the settings that the plan changes.
fn changed_next_runs(outcome: &PutOutcome, files: &ProjectFiles) -> Vec<NextRuns> {
    schedule::next_runs(
        &files.projects,
        files.settings.as_ref().filter(|_| !outcome.settings.is_empty()),
        |name| outcome.services.get(name).is_some_and(|outcome| !matches!(outcome, ServiceOutcome::Unchanged { .. })),
        crate::time::now(),
    )
}
