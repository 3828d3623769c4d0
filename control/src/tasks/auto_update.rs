//! Executes the [automatic image updates](orca_cluster::auto_update), one action at a time. The
//! [monitor](super::monitor) watches a service after its update.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::auto_update::data::{PreparationError, check_postgres_version, confirm_backup};
use orca_cluster::auto_update::{Action, Update, is_in_use, next};
use orca_cluster::plan::prefetch::deployed_replica;
use orca_model::backup::Snapshot;
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::desired::Workload;
use orca_model::event::Actor;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::{PlacementState, State};
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::Refused;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use crate::api::health::{LogWait, evaluate};
use crate::api::image::look_up;
use crate::api::image::registry::query_digest;
use crate::backup::ProgressSender;
use crate::backup::create::create_base;
use crate::clock::now;
use crate::core::Core;
use crate::operation::table::commit;
use crate::volume::prefetch::provide_image;

/// The pause after each decision, which also spreads the queries to a registry.
const PAUSE: Duration = Duration::from_secs(1);

pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    loop {
        let has_stopped = states.wait_for(|state| is_in_use(state)).await.is_err();
        if has_stopped {
            return;
        }

        // A new leader first waits for the nodes, without which a query or a pull would fail.
        if let Ok(overview) = core.overview_after_reports().await
            && let Some(action) = next(&overview.state, now())
        {
            for command in Box::pin(execute(core, &overview.state, action)).await {
                if let Err(refused) = commit(core, Actor::Orca, command).await {
                    warn!(error = refused.message, "cannot record the progress of an automatic update");
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Returns the commands that record the result.
async fn execute(core: &Core, state: &State, action: Action) -> Vec<Command> {
    match action {
        Action::Check(check) => {
            let result = Box::pin(query_digest(core, state, &check.query)).await;
            check.record(&result, now())
        }
        Action::Update(mut update) => {
            if let Ok(health) = Box::pin(evaluate(core, LogWait::Full)).await {
                update.observe_health(&health);
            }

            let preparation = Box::pin(prepare(core, state, &update)).await;
            vec![update.record(preparation, now())]
        }
        Action::Propose(command) => vec![*command],
    }
}

/// Returns the ID of the backup. All nodes of the service pull first, so that an unavailable registry does not count
/// against the image, and so that the backup is as recent as possible.
async fn prepare(core: &Core, state: &State, update: &Update) -> Result<Option<String>, PreparationError> {
    let nodes = replica_nodes(state, &update.service);
    let Some(&first_node) = nodes.first() else {
        return Err(PreparationError::PullFailed("the service has no replica on any node".to_owned()));
    };

    for node in &nodes {
        Box::pin(pull(core, state, update, *node)).await?;
    }
    Box::pin(compare_images(core, state, update, first_node)).await?;
    if update.volumes.is_empty() {
        return Ok(None);
    }

    let snapshots = Box::pin(back_up(core, &update.service)).await.map_err(PreparationError::BackupFailed)?;
    confirm_backup(&update.volumes, &snapshots)
}

/// A replica that is being removed does not count, because its node may never respond again.
fn replica_nodes(state: &State, service: &ServiceName) -> SortedSet<NodeId> {
    let placements = state.placements_of(service).map(|(_, placement)| placement);
    let active =
        placements.filter(|placement| matches!(placement.state, PlacementState::Serve | PlacementState::Standby));
    active.map(|placement| placement.node).collect()
}

async fn pull(core: &Core, state: &State, update: &Update, node: NodeId) -> Result<(), PreparationError> {
    let mut replica = deployed_replica(state, &update.service).expect("the update was decided from this state");
    if let Workload::Container(container) = &mut replica.workload {
        container.digest = Some(update.digest.clone());
    }

    provide_image(core, state, node, replica).await.map_err(|refused| PreparationError::PullFailed(refused.message))
}

async fn compare_images(core: &Core, state: &State, update: &Update, node: NodeId) -> Result<(), PreparationError> {
    let (image, running) = state.services[&update.service].followed_image().expect("only such a service is updated");
    let [old, new] = [running, update.digest.as_str()].map(|digest| format!("{image}@{digest}"));
    let node_images = look_up(core, state, &SortedSet::from([old.clone(), new.clone()])).await;

    let Some(images) = node_images.get(&node).filter(|images| images.contains_key(&new)) else {
        return Err(PreparationError::PullFailed(format!("{} does not list it", state.node_name(node))));
    };
    check_postgres_version(images.get(&old), images.get(&new))
}

/// A volume that fails does not fail the operation, so the steps are read too.
async fn back_up(core: &Core, service: &ServiceName) -> Result<Vec<Snapshot>, String> {
    let (sender, mut steps) = mpsc::channel(1);
    let progress = ProgressSender::new(sender);
    let backup = async move { Box::pin(create_base(core, service, &progress)).await };
    let results = async {
        let mut snapshots = Vec::new();
        let mut failure = None;
        while let Some(step) = steps.recv().await {
            match step {
                Ok(BackupStep::Created(snapshot)) => snapshots.push(snapshot),
                Ok(BackupStep::Failed { reason, .. }) => failure = Some(reason),
                Ok(_) | Err(_) => {}
            }
        }
        failure.map_or(Ok(snapshots), Err)
    };

    let (finished, results) = tokio::join!(backup, results);
    finished.map_err(|failure| Refused::from(failure).message)?;
    results
}
