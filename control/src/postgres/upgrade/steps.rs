//! The steps of the major upgrade of one PostgreSQL database:
//!
//! 1. *Test*: while the database serves, its node checks its disk space, and converts a snapshot into a temporary copy.
//! 2. Stop the services that use the volume.
//! 3. *Convert*: the node loads a dump into a new copy of the volume. The old copy does not change.
//! 4. *Switch*: one log entry makes the new copy current, and deploys the new image.
//! 5. Start the services, wait for the database, and back it up.
//!
//! Only the leader that has received the request has the new specification. Before the switch, the next leader therefore
//! starts the old version again. After the switch, it continues with the last steps.

use orca_model::note;
use std::time::Duration;

use futures_util::future::BoxFuture;
use orca_cluster::backup::restore::Restore;
use orca_cluster::postgres::upgrade::{Upgrade, plan};
use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::human;
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::{OperationKind, OperationStep, PendingCopy};
use orca_model::postgres::version::VersionConflict;
use orca_model::resource::Memory;
use orca_model::volume::Location;
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::label::CopyId;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{ConversionReport, DatabaseConversion, TransferReply, TransferRpc};
use tokio::time::{Instant, sleep, timeout};

use crate::api::deploy::PreparedDeploy;
use crate::backup::create::create_base;
use crate::backup::restore::services;
use crate::backup::{ProgressSender, report_note};
use crate::core::Core;
use crate::operation::{OperationFailure, StepContext, Steps};
use crate::refusal::{conflict, operation_failed};
use crate::volume::prepare::prepare_node;
use crate::volume::relay::{self, Transfer};
use crate::volume::{check_space, open_secrets};

/// The estimate for stopping the old version and starting the new one.
const RESTART_DURATION: Duration = Duration::from_secs(5);
/// How long the services may take to stop, including draining.
const STOP_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The pauses before the repetitions of a failed backup. After the last one, the backup schedule takes over.
const BACKUP_PAUSES_SECS: [u64; 5] = [2, 5, 15, 30, 60];

pub struct UpgradeSteps<'a> {
    progress: &'a ProgressSender,
    /// Absent if the operation was taken over from an earlier leader.
    request: Option<(PreparedDeploy<'a>, VersionConflict)>,
    tested: Option<TestedUpgrade>,
}

/// The result of the first step.
struct TestedUpgrade {
    node: NodeId,
    upgrade: Upgrade,
    conversion: DatabaseConversion,
}

impl Steps for UpgradeSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        let OperationKind::PostgresUpgrade { service, volume, .. } = &context.operation.kind else {
            return Box::pin(std::future::ready(Err(context.unexpected_step())));
        };

        match context.operation.step {
            OperationStep::TestUpgrade => Box::pin(self.test(context, service)),
            OperationStep::StopServices => Box::pin(self.stop_services(context, volume)),
            OperationStep::ConvertData => Box::pin(self.convert(context, service)),
            OperationStep::Switch => Box::pin(self.switch(context, service)),
            OperationStep::StartServices => Box::pin(self.start_services(context)),
            OperationStep::WaitUntilReady => {
                report_note(self.progress, format!("{service}: waiting for the new version"));
                Box::pin(services::wait_until_ready(context.core, service, "the data was upgraded"))
            }
            OperationStep::BackUpNewData => Box::pin(self.back_up(context.core, service)),
            _ => Box::pin(std::future::ready(Err(context.unexpected_step()))),
        }
    }

    fn report_waiting(&mut self, notice: String) {
        report_note(self.progress, notice);
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.progress.closed())
    }
}

impl<'a> UpgradeSteps<'a> {
    pub fn new(
        progress: &'a ProgressSender,
        deploy: PreparedDeploy<'a>,
        versions: VersionConflict,
    ) -> UpgradeSteps<'a> {
        UpgradeSteps { progress, request: Some((deploy, versions)), tested: None }
    }

    pub fn for_takeover(progress: &'a ProgressSender) -> UpgradeSteps<'a> {
        UpgradeSteps { progress, request: None, tested: None }
    }

    /// The deploy and the upgrade are checked again, because the operation may have waited in the queue.
    async fn test(&mut self, context: &StepContext<'_>, service: &ServiceName) -> Result<(), Refused> {
        let core = context.core;
        let (deploy, versions) = self.request.as_ref().ok_or_else(|| context.unexpected_step())?;
        let notice = format!("{service}: testing the upgrade from {}", versions.change());
        report_note(self.progress, format!("{notice} ({})", context.operation.id));

        let mut changes = deploy.image_changes().await?;
        let change = changes.changes.pop().ok_or_else(|| changed_meanwhile(service))?;
        let node = change.node;
        let state = core.read().await?;
        let upgrade = plan(&state, service, versions).map_err(|hazard| conflict(hazard.message, &hazard.hint))?;
        check_disk_space(core, node, &upgrade.location).await?;

        let replicas = [&upgrade.old_replica, &change.replica];
        let secret_names = Vec::from_iter(replicas.into_iter().flat_map(|replica| replica.replica_secrets()));
        let conversion = DatabaseConversion {
            secrets: open_secrets(core, &changes.state_after, secret_names)?,
            old: upgrade.old_replica.clone(),
            new: change.replica,
            volume: upgrade.volume.clone(),
            from: upgrade.location.clone(),
            into: new_location(&upgrade.volume),
            serving: None,
        };

        // The copy is recorded before it is created, so that any leader can have it deleted.
        let copy = PendingCopy { volume: upgrade.volume.clone(), node, location: conversion.into.clone() };
        context.record(|operation| operation.new_copies = vec![copy.clone()]).await?;

        let started = Instant::now();
        let test = DatabaseConversion { serving: Some(upgrade.serving), ..conversion.clone() };
        let report = run_conversion(core, node, test).await.map_err(|cause| not_upgraded(service, &cause))?;
        for warning in &report.warnings {
            report_note(self.progress, note::warning(format_args!("{service}: {warning}")));
        }

        let downtime = human::age(RESTART_DURATION + started.elapsed());
        let size = Memory(report.bytes >> 20 << 20);
        report_note(
            self.progress,
            format!("{service}: the test passed; expected downtime for {size}: about {downtime}"),
        );

        self.tested = Some(TestedUpgrade { node, upgrade, conversion });
        Ok(())
    }

    /// Stops the services, and waits until their containers are removed.
    async fn stop_services(&mut self, context: &StepContext<'_>, volume: &VolumeName) -> Result<(), Refused> {
        let core = context.core;
        let (deploy, _) = self.request.as_ref().ok_or_else(|| context.unexpected_step())?;

        let state = core.read().await?;
        let running = state.services_using(volume).into_iter().filter(|user| !state.services[user].stopped).collect();
        drop(state);
        services::stop(context, deploy.caller(), &running, self.progress).await?;

        // The condition is the same as for a restore on that node.
        let node = self.tested.as_ref().ok_or_else(|| context.unexpected_step())?.node;
        let replacement = Restore { node, volumes: [volume.clone()].into(), required: SortedSet::new() };
        let mut states = core.raft.watch();
        let released = async { states.wait_for(|state| replacement.can_replace_volumes(state)).await.is_ok() };
        match timeout(STOP_TIMEOUT, released).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(conflict(format!("a container still uses {volume}"), "`orca status` shows it")),
        }
    }

    async fn convert(&mut self, context: &StepContext<'_>, service: &ServiceName) -> Result<(), Refused> {
        let TestedUpgrade { node, upgrade, conversion } =
            self.tested.as_ref().ok_or_else(|| context.unexpected_step())?;

        // After a failover, another copy has the newest data.
        let state = context.core.read().await?;
        if state.current_volume(&upgrade.volume).is_none_or(|record| record.generation != upgrade.generation) {
            return Err(changed_meanwhile(service));
        }
        drop(state);

        report_note(self.progress, format!("{service}: converting the data"));
        let converted = run_conversion(context.core, *node, conversion.clone()).await;
        converted.map(drop).map_err(|cause| not_upgraded(service, &cause))
    }

    async fn switch(&mut self, context: &StepContext<'_>, service: &ServiceName) -> Result<(), Refused> {
        let (deploy, _) = self.request.as_ref().ok_or_else(|| context.unexpected_step())?;
        let TestedUpgrade { node, upgrade, conversion } =
            self.tested.take().ok_or_else(|| context.unexpected_step())?;

        report_note(self.progress, format!("{service}: switching to the new data"));
        let copy = NewCopy { generation: upgrade.generation, location: conversion.into, previous: None };
        let update = VolumeUpdate::Upgrade { service: service.clone(), volume: upgrade.volume, copy };
        deploy.commit(Some(&Command::Volume(update))).await?;

        let record = context.core.raft.state().volumes.get(&conversion.volume).cloned();
        let expiry = record.and_then(|record| record.retained_copy(node, &upgrade.location)?.expires);
        let until = expiry.map(|expiry| format!(" until {}", expiry.format_utc_minute())).unwrap_or_default();
        let id = CopyId::new(node, &upgrade.location);
        report_note(self.progress, format!("{service}: the data was upgraded; the old data is kept as {id}{until}"));
        Ok(())
    }

    async fn start_services(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let errors = services::start(context, self.progress).await?;
        if errors.is_empty() { Ok(()) } else { Err(operation_failed(errors.join("; "))) }
    }

    /// The new image cannot use the earlier backups, and archived WAL needs a new base.
    async fn back_up(&mut self, core: &Core, service: &ServiceName) -> Result<(), Refused> {
        report_note(self.progress, format!("{service}: backing up the new data"));
        let mut pauses = BACKUP_PAUSES_SECS.into_iter();
        loop {
            let Err(failure) = Box::pin(create_base(core, service, self.progress)).await else { return Ok(()) };
            match (failure, pauses.next()) {
                (OperationFailure::Failed(refused), Some(pause)) => {
                    report_note(self.progress, format!("the backup is repeated in {pause} s: {}", refused.message));
                    sleep(Duration::from_secs(pause)).await;
                }
                (OperationFailure::Failed(refused) | OperationFailure::Cancelled(refused), _) => {
                    let message = format!("{service} was upgraded and serves, but has no backup: {}", refused.message);
                    let hint = format!("correct the cause, and run `orca backup create {service}`");
                    return Err(Refused { hint: Some(hint), ..operation_failed(message) });
                }
            }
        }
    }
}

/// The new copy is about as large as the old one, which also contains WAL.
async fn check_disk_space(core: &Core, node: NodeId, location: &Location) -> Result<(), Refused> {
    let state = core.raft.state();
    let name = state.node_name(node);
    let TransferReply::Measured { bytes } =
        relay::request(core, node, TransferRpc::Measure(vec![location.clone()])).await?
    else {
        return Err(relay::unexpected_reply(&name).into());
    };
    check_space(&name, bytes, prepare_node(core, &state, node, Vec::new()).await?)
}

/// A name that no earlier copy has had.
fn new_location(volume: &VolumeName) -> Location {
    let (Location::Docker(base) | Location::Host(base)) = Location::of_named_volume(volume);
    Location::Docker(format!("{base}.upgrade{:08x}", rand::random::<u32>()))
}

/// An error is the cause of the failure.
async fn run_conversion(core: &Core, node: NodeId, conversion: DatabaseConversion) -> Result<ConversionReport, String> {
    let opened = Transfer::open(core, node, TransferRpc::ConvertDatabase(Box::new(conversion))).await;
    let mut transfer = opened.map_err(|error| error_chain(&error))?;
    loop {
        match transfer.reply().await.map_err(|error| error_chain(&error))? {
            TransferReply::Progress { .. } => {}
            TransferReply::Converted(report) => return Ok(report),
            _ => return Err(relay::unexpected_reply(transfer.name_and_receiver().0).to_string()),
        }
    }
}

fn not_upgraded(service: &ServiceName, cause: &str) -> Refused {
    let hint = "the old version keeps serving all data; correct the cause, and repeat the command".to_owned();
    Refused { hint: Some(hint), ..operation_failed(format!("{service} was not upgraded: {cause}")) }
}

fn changed_meanwhile(service: &ServiceName) -> Refused {
    not_upgraded(service, "the service or its volume has changed in the meantime")
}
