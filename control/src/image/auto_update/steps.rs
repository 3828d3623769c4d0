//! The steps of an automatic update:
//!
//! 1. The nodes of its services pull the image, and the guards of a deploy check it. An unavailable registry then does not
//!    count against the image, and the backups are as recent as possible.
//! 2. Each service whose data it may change is backed up.
//! 3. The rollouts start, as a deploy with its own record.
//!
//! Nothing changes before the last step. If the leader is lost, the next one therefore starts a new operation.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use orca_cluster::image::auto_update::data::confirm_backup;
use orca_cluster::image::auto_update::start::Update;
use orca_cluster::image::prefetch::deployed_replica;
use orca_model::backup::Snapshot;
use orca_model::collections::SortedSet;
use orca_model::command::{Command, CommandResult};
use orca_model::desired::Workload;
use orca_model::event::Actor;
use orca_model::id::{NodeId, ServiceName};
use orca_model::image::command::ImageCommand;
use orca_model::operation::deploy::{DeployOrigin, DeployStart};
use orca_model::operation::{OperationKind, OperationStep};
use orca_model::state::{PlacementState, State};
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::Refused;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::UpdateChecks;
use crate::backup::ProgressSender;
use crate::backup::create::create_base;
use crate::core::Core;
use crate::operation::table::commit;
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::{operation_failed, refusal_to_error};
use crate::volume::prepare::provide_image;

const PULL_TIMEOUT_HOURS: u64 = 1;
const BACKUP_TIMEOUT_HOURS: u64 = 3;

struct UpdateSteps<'a> {
    update: &'a mut Update,
    checks: UpdateChecks,
}

/// Returns why the update was cancelled.
pub async fn run(core: &Core, checks: UpdateChecks, update: &mut Update) -> Result<(), String> {
    update.volumes.as_ref().map_err(ToString::to_string)?;

    let kind = OperationKind::ImageUpdate {
        project: update.service.project.clone(),
        services: update.services().map(|name| name.service).collect(),
        digest: update.digest.clone(),
    };
    let request = OperationRequest { kind, caller: Actor::Orca, volume_sets: Vec::new() };
    operation::run(core, request, &mut UpdateSteps { update, checks }).await.map_err(|failure| {
        match Refused::from(failure) {
            Refused { message, hint: Some(hint), .. } => format!("{message}; {hint}"),
            Refused { message, hint: None, .. } => message,
        }
    })
}

impl Steps for UpdateSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        let core = context.core;
        match context.operation.step {
            OperationStep::PullImage => with_deadline(context, PULL_TIMEOUT_HOURS, Box::pin(self.pull(core))),
            OperationStep::BackUpOldData => with_deadline(context, BACKUP_TIMEOUT_HOURS, Box::pin(self.back_up(core))),
            OperationStep::StartRollouts => Box::pin(self.start_rollouts(core)),
            _ => Box::pin(std::future::ready(Err(context.unexpected_step()))),
        }
    }
}

fn with_deadline<'a>(
    context: &'a StepContext<'a>,
    hours: u64,
    work: BoxFuture<'a, Result<(), Refused>>,
) -> BoxFuture<'a, Result<(), Refused>> {
    let too_slow = move |_| Err(operation_failed(format!("{} took longer than {hours} h", context.operation.step)));
    Box::pin(async move { timeout(Duration::from_secs(hours * 60 * 60), work).await.unwrap_or_else(too_slow) })
}

impl UpdateSteps<'_> {
    async fn pull(&mut self, core: &Core) -> Result<(), Refused> {
        let state = core.read().await?;
        for service in self.update.services().collect::<Vec<_>>() {
            let Some(mut replica) = deployed_replica(&state, &service) else { continue };
            if let Workload::Container(container) = &mut replica.workload {
                container.digest = Some(self.update.digest.clone());
            }

            let nodes = replica_nodes(&state, &service).into_iter();
            for pulled in join_all(nodes.map(|node| provide_image(core, &state, node, replica.clone()))).await {
                pulled.map_err(|refused| {
                    operation_failed(format!("the image could not be pulled: {}", refused.message))
                })?;
            }
        }
        (self.checks.guard)(core, &self.update.to_image_update()).await
    }

    async fn back_up(&mut self, core: &Core) -> Result<(), Refused> {
        for (service, volumes) in self.update.volumes.clone().unwrap_or_default() {
            let failed = |cause: String| operation_failed(format!("the backup of {service} failed: {cause}"));
            let snapshots = Box::pin(create_backup(core, &service)).await.map_err(failed)?;
            if let Some(id) = confirm_backup(&volumes, &snapshots).map_err(|error| failed(error.to_string()))? {
                self.update.add_backup(&service, id);
            }
        }
        Ok(())
    }

    /// The checks are repeated, because the earlier steps may have taken hours.
    async fn start_rollouts(&mut self, core: &Core) -> Result<(), Refused> {
        if let Ok(health) = (self.checks.health)(core).await {
            self.update.observe_health(&health);
        }
        let update = self.update.to_image_update();
        (self.checks.guard)(core, &update).await?;
        if let Some(reason) = self.update.blocking_reason(&*core.read().await?) {
            return Err(operation_failed(reason));
        }

        let start = DeployStart {
            project: update.project.clone(),
            origin: DeployOrigin::AutoUpdate,
            commit: None,
            is_rollback: false,
            warnings: Vec::new(),
            has_cluster_warnings: false,
        };
        let commands = vec![Command::Image(ImageCommand::Update(Box::new(update)))];
        match commit(core, Actor::Orca, Command::StartDeploy { start: Box::new(start), commands }).await? {
            CommandResult::Done { .. } => Ok(()),
            CommandResult::Unchanged { .. } => Err(operation_failed("a service was changed meanwhile".to_owned())),
            CommandResult::Refused(refusal) => Err(refusal_to_error(refusal)),
        }
    }
}

/// A replica that is being removed does not count, because its node may never respond again.
fn replica_nodes(state: &State, service: &ServiceName) -> SortedSet<NodeId> {
    let placements = state.placements_of(service).map(|(_, placement)| placement);
    let active =
        placements.filter(|placement| matches!(placement.state, PlacementState::Serve | PlacementState::Standby));
    active.map(|placement| placement.node).collect()
}

/// A volume that fails does not fail the operation, so the steps are read too.
async fn create_backup(core: &Core, service: &ServiceName) -> Result<Vec<Snapshot>, String> {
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
