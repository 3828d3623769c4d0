//! Brings the services of a recovered cluster back, and waits until they are ready.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::status::moves::{MoveState, MoveStatus};
use orca_wire::message::call;
use tokio::time::{Instant, sleep};

use super::readiness::Readiness;
use super::{POLL_INTERVAL, volumes};
use crate::commands::node::add::cluster::Cluster;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};

/// The default wait after the last service has become ready, which allows for a large image.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The wait if some services cannot start, because others may depend on them.
pub const INCOMPLETE_PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

/// Succeeds when all services are ready, and returns the restored volumes. One failure does not keep the other
/// services from returning.
pub async fn restore(
    cluster: &Cluster,
    unplaceable: &SortedMap<ServiceName, String>,
    readiness: Readiness<'_>,
    timeout: Option<Duration>,
    output: &Output,
) -> Result<Vec<VolumeName>, Failure> {
    let mut failures = SortedMap::new();
    for (service, requirement) in unplaceable {
        let failure = Failure::new(Exit::Degraded, format!("{service} cannot be placed: it needs {requirement}"))
            .with_fix("list another machine too, or deploy the service with another `[service.placement]`");
        failures.insert(service.clone(), failure);
    }

    let lost = volumes::list_lost(cluster).await?;
    for service in lost.iter().flat_map(|volume| &volume.services).collect::<SortedSet<_>>() {
        if !failures.contains_key(service)
            && let Err(failure) = Box::pin(volumes::restore_service(cluster, service, output)).await
        {
            failures.insert(service.clone(), failure);
        }
    }
    let unused_failures = Box::pin(volumes::restore_unused(cluster, &|_| true, output)).await?;

    let default_timeout = if failures.is_empty() { PROGRESS_TIMEOUT } else { INCOMPLETE_PROGRESS_TIMEOUT };
    let failed: SortedSet<ServiceName> = failures.keys().cloned().collect();
    let unready =
        Box::pin(wait_until_ready(cluster, &failed, readiness, timeout.unwrap_or(default_timeout), output)).await?;

    // An earlier run or the operator may have solved a problem meanwhile. A stopped service or an idle job counts as ready
    // even without its data.
    let status = cluster.read(|| call::Status { service: None }).await?;
    let still_lost = volumes::list_lost(cluster).await?;
    failures.retain(|name, _| {
        still_lost.iter().any(|volume| volume.services.contains(name))
            || status.services.iter().any(|service| service.name == *name && !readiness.is_ready(&status, service))
    });

    let names = lost.into_iter().map(|volume| volume.name);
    let restored = names.filter(|name| still_lost.iter().all(|volume| volume.name != *name)).collect();
    Failure::combine(failures.into_values().chain(unready).chain(unused_failures)).map_or(Ok(restored), Err)
}

/// Spreads the replicas, which started on the first server before the other machines had joined.
pub async fn rebalance(
    cluster: &Cluster,
    readiness: Readiness<'_>,
    timeout: Option<Duration>,
    output: &Output,
) -> Result<(), Failure> {
    // The moves of an interrupted run may still be in progress.
    Box::pin(wait_for_moves(cluster)).await?;

    let plan = cluster.read(|| call::PlanRebalance).await?;
    if !plan.moves.is_empty() {
        show_progress(output, "spreading the replicas over the nodes");
        if let Err(failure) = Box::pin(cluster.call(call::Rebalance { targets: plan.targets() })).await {
            output.warn(&format!("the replicas were not spread: {}; run `orca rebalance`", failure.message));
        }

        let moves = Box::pin(wait_for_moves(cluster)).await?;
        if moves.iter().any(|status| status.state == MoveState::Failed) {
            output.warn("some replicas were not moved; `orca rebalance` tries again");
        }
    }

    let unready =
        Box::pin(wait_until_ready(cluster, &SortedSet::new(), readiness, timeout.unwrap_or(PROGRESS_TIMEOUT), output))
            .await?;
    Failure::combine(unready).map_or(Ok(()), Err)
}

async fn wait_for_moves(cluster: &Cluster) -> Result<Vec<MoveStatus>, Failure> {
    loop {
        let moves = cluster.read(|| call::Moves).await?;
        if !moves.iter().any(MoveStatus::is_running) {
            return Ok(moves);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a failure for each problem that remains when nothing has improved for `timeout`.
pub async fn wait_until_ready(
    cluster: &Cluster,
    ignored: &SortedSet<ServiceName>,
    readiness: Readiness<'_>,
    timeout: Duration,
    output: &Output,
) -> Result<Vec<Failure>, Failure> {
    let timeout = timeout.saturating_add(readiness.longest_period());
    let mut fewest_problems = usize::MAX;
    let mut progress_at = Instant::now();
    loop {
        let status = cluster.read(|| call::Status { service: None }).await?;
        let problems = readiness.find_problems(&status, ignored);
        if problems.len() < fewest_problems {
            fewest_problems = problems.len();
            progress_at = Instant::now();

            let ready_count = status.services.iter().filter(|service| readiness.is_ready(&status, service)).count();
            show_progress(output, &format!("{ready_count} of {} services are ready", status.services.len()));
        }

        // A service may wait for the restore of its image, which takes as long as its size requires.
        if progress_at.elapsed() >= timeout && has_active_operation(cluster).await? {
            progress_at = Instant::now();
        }
        if problems.is_empty() || progress_at.elapsed() >= timeout {
            return Ok(problems);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn has_active_operation(cluster: &Cluster) -> Result<bool, Failure> {
    let operations = Box::pin(cluster.read(|| call::Operations)).await?;
    Ok(operations.iter().any(|operation| !operation.status.is_finished()))
}

pub fn show_progress(output: &Output, text: &str) {
    output.print_notice(&Text::styled(TextStyle::Dim, text.to_owned()));
}
