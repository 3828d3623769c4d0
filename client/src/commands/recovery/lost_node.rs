//! `backup restore --lost-node`: removes a lost node, and restores its volumes on the other nodes.
//!
//! The removal comes first, because it keeps a machine that returns from running its services again. The restores ask
//! only for volumes that have no data, so they replace nothing, and the command can be repeated after any failure.

mod plan;

use std::process::ExitCode;
use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ServiceName};
use orca_model::status::{NodeCondition, Status};
use orca_wire::message::call;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::plan::{Action, Plan, PlannedVolume};
use super::readiness::Readiness;
use super::services::{INCOMPLETE_PROGRESS_TIMEOUT, PROGRESS_TIMEOUT, show_progress, wait_until_ready};
use super::{POLL_INTERVAL, volumes};
use crate::commands::exit_success;
use crate::commands::node::add::cluster::Cluster;
use crate::commands::storage::backup::dependencies::Dependencies;
use crate::commands::wait::WaitLimit;
use crate::commands::wait::with_progress;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::time;

/// Just after a machine has failed, the leader and the probes of the other nodes need several seconds to notice it.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize)]
struct NodeRestoreReport<'a> {
    node: &'a str,
    /// Whether this run has removed the node.
    removed: bool,
    volumes: &'a [PlannedVolume],
    /// The volumes that have returned in this run.
    restored: Vec<&'a VolumeName>,
}

pub async fn run(node: &str, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let cluster = Cluster::selected(global)?;
    let status = Box::pin(wait_for_detection(&cluster, node)).await?;

    let session = Box::pin(cluster.session()).await?;
    let backups = Box::pin(with_progress(output, "Reading the repository", session.call_slow(call::Backups))).await?;
    let plan = Plan::new(node, &status, &cluster.read(|| call::ListVolumes).await?, &backups.volumes)?;
    let dependencies = Box::pin(Dependencies::fetch(&session, &plan.services(|_| true))).await?;

    // The leader also asks the lost node for its backups, which is expected to fail.
    let lost_node_prefix = format!("{node}: ");
    for reason in backups.read_errors.iter().filter(|reason| !reason.starts_with(&lost_node_prefix)) {
        output.warn(&format!("the repository cannot be read: {reason}"));
    }
    if (output.is_interactive && !output.assume_yes) || (!output.quiet && !output.json) {
        output.print_to_stderr(&plan.describe(&output.stderr_screen(time::now())));
    }
    if let Some(question) = plan.question() {
        output.confirm(&question)?;
    }

    let repair = Box::pin(repair(&cluster, &plan, &dependencies, output));
    let result = WaitLimit::start(global.timeout).run(repair).await;
    let result = result.unwrap_or_else(|reason| Err(reason.failure("a running restore continues in the cluster")));
    result.map_err(super::add_retry_hint)?;

    if !output.json {
        output.print(&format!("The loss of {node} is repaired, and all services are ready.\n"));
    }
    exit_success()
}

/// The status once the node counts as lost, or is known to run.
async fn wait_for_detection(cluster: &Cluster, name: &str) -> Result<Status, Failure> {
    let started = Instant::now();
    loop {
        let status = cluster.read(|| call::Status { service: None }).await?;
        let member = status.nodes.iter().find(|node| node.name == name);
        let is_undecided =
            member.is_some_and(|node| node.condition != NodeCondition::Alive && plan::check_lost(node).is_err());

        if !is_undecided || started.elapsed() >= DETECTION_TIMEOUT {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn repair(cluster: &Cluster, plan: &Plan, dependencies: &Dependencies, output: &Output) -> Result<(), Failure> {
    if let Some(id) = plan.member {
        Box::pin(remove_node(cluster, id, output)).await?;
    }

    let (failed, mut failures) = Box::pin(restore_services(cluster, plan, dependencies, output)).await?;
    let is_planned = |name: &VolumeName| plan.volumes.iter().any(|volume| volume.is_restored(name));
    failures.extend(Box::pin(volumes::restore_unused(cluster, &is_planned, output)).await?);
    failures.extend(Box::pin(wait_for_services(cluster, plan, dependencies, &failed, output)).await?);

    if output.json {
        let still_lost = volumes::list_lost(cluster).await?;
        let names = plan.volumes.iter().map(|volume| &volume.volume).filter(|name| is_planned(name));
        let restored = names.filter(|name| still_lost.iter().all(|lost| lost.name != **name)).collect();
        let report =
            NodeRestoreReport { node: &plan.node, removed: plan.member.is_some(), volumes: &plan.volumes, restored };
        output.print_json("node_restore", &report);
    }
    Failure::combine(failures).map_or(Ok(()), Err)
}

async fn remove_node(cluster: &Cluster, id: NodeId, output: &Output) -> Result<(), Failure> {
    // The node may have returned while the prompt was open.
    let status = cluster.read(|| call::Status { service: None }).await?;
    let Some(node) = status.nodes.iter().find(|node| node.id == id) else { return Ok(()) };
    plan::check_lost(node)?;

    cluster.remove(&node.name).await?;
    let name = &node.name;
    show_progress(
        output,
        &format!("removed {name}; before it joins again, stop Orca on it and delete its data directory"),
    );
    Ok(())
}

/// Returns the services that stay without their data, and the reasons.
async fn restore_services(
    cluster: &Cluster,
    plan: &Plan,
    dependencies: &Dependencies,
    output: &Output,
) -> Result<(SortedSet<ServiceName>, Vec<Failure>), Failure> {
    let affected = plan.services(|_| true);
    let restorable = plan.services(|action| action == Action::Restore);
    let mut failed = SortedSet::new();
    let mut failures = Vec::new();

    for volume in plan.volumes.iter().filter(|volume| volume.action == Action::NoBackup && !volume.services.is_empty())
    {
        let name = &volume.volume;
        let failure = Failure::new(Exit::Degraded, format!("{name} has no backup, so its services cannot start"));
        failures.push(failure.with_fix(format!("to start with an empty volume: orca volume rm {name}")));
        failed.extend(volume.services.iter().cloned());
    }

    for service in dependencies.order(&restorable) {
        let mut awaited = dependencies.of(&service);
        awaited.retain(|dependency| affected.contains(dependency));
        if dependencies.find_blocker(&service, &failed).is_none() {
            for dependency in awaited {
                let only = SortedSet::from([dependency]);
                let problems = Box::pin(wait_for(cluster, &only, dependencies, PROGRESS_TIMEOUT, output)).await?;
                if !problems.is_empty() {
                    failures.extend(problems);
                    failed.extend(only);
                    break;
                }
            }
        }

        let result = match dependencies.find_blocker(&service, &failed) {
            Some(blocker) => Err(blocker),
            None => Box::pin(volumes::restore_service(cluster, &service, output)).await,
        };
        if let Err(failure) = result {
            failures.push(failure);
            failed.insert(service);
        }
    }
    Ok((failed, failures))
}

/// Returns a failure for each service that does not become ready, except for those that have already `failed`.
async fn wait_for_services(
    cluster: &Cluster,
    plan: &Plan,
    dependencies: &Dependencies,
    failed: &SortedSet<ServiceName>,
    output: &Output,
) -> Result<Vec<Failure>, Failure> {
    let status = cluster.read(|| call::Status { service: None }).await?;
    let names = status.services.iter().map(|service| service.name.clone()).filter(|name| !failed.contains(name));
    let (related, unrelated): (SortedSet<ServiceName>, SortedSet<ServiceName>) =
        names.partition(|name| plan.volumes.iter().any(|volume| volume.volume.project == name.project));

    // Another project may have had its problem before, so it delays the result only briefly.
    let timeout = if failed.is_empty() { PROGRESS_TIMEOUT } else { INCOMPLETE_PROGRESS_TIMEOUT };
    let mut failures = Vec::new();
    for (services, timeout) in [(related, timeout), (unrelated, INCOMPLETE_PROGRESS_TIMEOUT)] {
        if !services.is_empty() {
            failures.extend(Box::pin(wait_for(cluster, &services, dependencies, timeout, output)).await?);
        }
    }
    Ok(failures)
}

async fn wait_for(
    cluster: &Cluster,
    services: &SortedSet<ServiceName>,
    dependencies: &Dependencies,
    timeout: Duration,
    output: &Output,
) -> Result<Vec<Failure>, Failure> {
    let readiness = Readiness { min_healthy: &dependencies.min_healthy, only: Some(services) };
    wait_until_ready(cluster, &SortedSet::new(), readiness, timeout, output).await
}
