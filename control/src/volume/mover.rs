//! The steps of a volume move, which is an [operation](crate::operation).
//!
//! The cluster state validates each step (`orca_cluster::volume::apply`). Until the switch is committed, the source has
//! the only authoritative copy.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use orca_cluster::operation::volumes_to_lock;
use orca_cluster::volume;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::desired::DesiredReplica;
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::{OperationKind, OperationStep};
use orca_model::state::State;
use orca_model::status::moves::MovePlan;
use orca_model::volume::Location;
use orca_model::volume::command::VolumeUpdate;
use orca_model::volume::moving::Destination;
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::volume::{MoveStep, Moved, TransferReply, TransferRpc};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::prepare::prepare_node_for_volumes;
use super::relay::{self, LIVE_PASSES_MAX, SHORT_PASS_DURATION, Transfer};
use crate::auth::Caller;
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::{conflict, no_quorum, operation_failed};

/// How long a move waits for a rollout or a job to finish, and for the services to drain and stop.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

type ProgressSender = mpsc::Sender<Result<MoveStep, Refused>>;

/// A move, and the results of its completed steps.
struct MoveSteps<'a> {
    caller: &'a Caller,
    progress: &'a ProgressSender,
    volume: &'a VolumeName,
    to: &'a str,
    id: u64,
    /// The plan is made again once the move has its locks, because an earlier operation may have moved the volume.
    plan: Option<MovePlan>,
    /// Each step takes it, so that a failed or cancelled step closes the transfers before the cleanup starts.
    copy: Option<OpenCopy>,
    /// When the services were told to stop.
    stopping_since: Instant,
    moved: Option<Moved>,
}

/// The source, the target and the progress of a copy that has started.
struct OpenCopy {
    source: Transfer,
    target: Transfer,
    passes: u32,
    /// The size of the volumes.
    total: u64,
    /// The bytes sent in all passes.
    sent: u64,
}

/// The I/O of one step.
struct Mover<'a> {
    core: &'a Core,
    context: &'a StepContext<'a>,
    caller: &'a Caller,
    progress: &'a ProgressSender,
    id: u64,
    plan: MovePlan,
}

pub async fn run(
    core: &Core,
    caller: &Caller,
    volume: &VolumeName,
    to: &str,
    progress: &ProgressSender,
) -> Result<Moved, Refused> {
    let plan = super::plan(core, volume, Some(to)).await?;
    let id = rand::random();
    let request = OperationRequest {
        kind: OperationKind::Move { volume: volume.clone(), to: plan.to_id, move_id: id },
        caller: caller.actor(),
        volume_sets: vec![volumes_to_lock(&core.raft.state(), &plan.volumes)],
    };

    let stopping_since = Instant::now();
    let mut steps = MoveSteps { caller, progress, volume, to, id, plan: None, copy: None, stopping_since, moved: None };
    let Err(failure) = operation::run(core, request, &mut steps).await else {
        return steps.moved.ok_or_else(|| operation_failed("the move has no result".to_owned()));
    };

    let refused = Refused::from(failure);
    let Some(plan) = steps.plan else { return Err(refused) };
    if refused.reason == Reason::NoQuorum {
        return Err(explain_failure(no_quorum("this server is no longer the leader".to_owned()), volume, &plan, None));
    }
    let node = core.raft.state().volumes.get(volume).map(|record| record.node);
    Err(explain_failure(refused, volume, &plan, node))
}

/// Adds the location of the data and the next step to an error. `node` has the current copy, if that is certain.
fn explain_failure(refused: Refused, volume: &VolumeName, plan: &MovePlan, node: Option<NodeId>) -> Refused {
    let MovePlan { from, to, .. } = plan;
    let reason = &refused.message;
    let retry = format!("orca volume move {volume} --to {to}");

    let (message, hint) = if node == Some(plan.from_id) {
        let next = refused.hint.clone().unwrap_or_else(|| format!("to try again: {retry}"));
        (
            format!("cannot move {volume} to {to}: {reason}"),
            format!("the data is unchanged on {from}, and its services stay there; {next}"),
        )
    } else if node == Some(plan.to_id) {
        (
            format!("{volume} was moved to {to}, but waiting for its services failed: {reason}"),
            "they start there automatically; check with `orca status`".to_owned(),
        )
    } else {
        (
            format!("the move of {volume} to {to} was interrupted: {reason}"),
            format!(
                "`orca volume ls` shows where the data is, and its services start there automatically; if it is still \
                 on {from}, try again: {retry}"
            ),
        )
    };

    Refused { message, hint: Some(hint), ..refused }
}

/// Drops the step if the client is slow or has disconnected, because stopped services must not wait for it.
fn report(progress: &ProgressSender, step: MoveStep) {
    let _ = progress.try_send(Ok(step));
}

impl Steps for MoveSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        match context.operation.step {
            OperationStep::Copy => Box::pin(self.copy_live(context)),
            _ => Box::pin(self.continue_move(context)),
        }
    }

    fn report_waiting(&mut self, notice: String) {
        report(self.progress, MoveStep::Note(notice));
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.progress.closed())
    }

    /// The CLI then starts the move again.
    fn interruption_reason(&self) -> Reason {
        Reason::NoQuorum
    }
}

impl MoveSteps<'_> {
    /// The only step that a disconnected client cancels, because the services still run.
    async fn copy_live(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let plan = super::plan(context.core, self.volume, Some(self.to)).await?;
        if plan.from_id == plan.to_id {
            let message = format!("{} is already on {}", self.volume, plan.to);
            return Err(conflict(message, "`orca volume ls` lists all volumes"));
        }
        super::check_locked(&context.operation, &plan.volumes)?;
        self.plan = Some(plan.clone());

        let mover =
            Mover { core: context.core, context, caller: self.caller, progress: self.progress, id: self.id, plan };
        let copy = tokio::select! {
            copy = mover.copy_live() => copy?,
            () = mover.progress.closed() => return context.cancel_for_disconnect().await,
        };
        self.copy = Some(copy);
        Ok(())
    }

    async fn continue_move(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let plan = self.plan.clone().ok_or_else(|| context.unexpected_step())?;
        let mut copy = self.copy.take().ok_or_else(|| context.unexpected_step())?;
        let mover =
            Mover { core: context.core, context, caller: self.caller, progress: self.progress, id: self.id, plan };

        match context.operation.step {
            OperationStep::StopServices => {
                self.stopping_since = Instant::now();
                mover.stop_services().await?;
            }
            OperationStep::FinalCopy => {
                mover.copy_pass(&mut copy, true).await?;
                mover.check_target().await?;
            }
            OperationStep::Switch => self.moved = Some(mover.switch(copy.sent, self.stopping_since).await?),
            _ => return Err(context.unexpected_step()),
        }

        self.copy = Some(copy);
        Ok(())
    }
}

impl Mover<'_> {
    /// Prepares the target and copies the data while the services are running.
    async fn copy_live(&self) -> Result<OpenCopy, Refused> {
        // A move without an operation is about to be aborted.
        self.wait("another move has not ended", |state| state.active_move().is_none()).await?;

        let core = self.core;
        let MovePlan { from_id, to_id, .. } = &self.plan;
        let state = core.raft.state();
        let records: Vec<_> =
            self.plan.volumes.iter().filter_map(|volume| state.volumes.get_key_value(volume)).collect();
        let sources: Vec<Location> = records.iter().map(|(_, record)| record.location.clone()).collect();
        let (total, mut locations) = self.prepare(&state, &sources).await?;

        let mut destinations = SortedMap::new();
        for (volume, record) in records {
            let location = locations.remove(volume).ok_or_else(|| relay::unexpected_reply(&self.plan.to))?;
            destinations.insert(volume.clone(), Destination { generation: record.generation, location });
        }
        let targets = destinations.iter().map(|(volume, to)| (volume.clone(), to.location.clone())).collect();
        self.propose(VolumeUpdate::BeginMove { id: self.id, to: *to_id, destinations }).await?;

        let target = Transfer::open(core, *to_id, TransferRpc::Receive(targets)).await?;
        let source = Transfer::open(core, *from_id, TransferRpc::Send(sources)).await?;

        let mut copy = OpenCopy { source, target, passes: 0, total, sent: 0 };
        while copy.passes < LIVE_PASSES_MAX {
            let started = Instant::now();
            self.copy_pass(&mut copy, false).await?;
            if started.elapsed() < SHORT_PASS_DURATION {
                break;
            }
        }

        if let Some(service) = self.busy_service(&core.raft.state()) {
            self.report_note(format!("waiting for a rollout or a run of {service} to finish"));
            self.wait(&format!("a rollout or a run of {service} has not finished"), |state| {
                self.busy_service(state).is_none()
            })
            .await?;
            self.copy_pass(&mut copy, false).await?;
        }

        self.check_target().await?;
        Ok(copy)
    }

    async fn stop_services(&self) -> Result<(), Refused> {
        self.propose(VolumeUpdate::StopForMove { id: self.id }).await?;
        let state = self.core.raft.state();
        let services = state.volume_group(&self.plan.volumes).services;
        for service in services.iter().filter(|service| state.is_stopped_for_move(service)) {
            self.report_note(format!("stopping {service}"));
        }

        self.wait("the services have not stopped", |state| {
            !is_placed(state, &services) || is_interrupted(state) || self.has_dead_node(state)
        })
        .await?;

        // The state refuses the switch if a container started meanwhile; one that is still running fails the pass.
        let state = self.core.raft.state();
        if is_placed(&state, &services) && !is_interrupted(&state) {
            return Err(operation_failed("a node became unreachable".to_owned()));
        }
        Ok(())
    }

    /// Makes the new copies current, and starts the services on them.
    async fn switch(&self, bytes: u64, stopping_since: Instant) -> Result<Moved, Refused> {
        let finish = Command::Volume(VolumeUpdate::FinishMove { id: self.id });
        let generation = self.core.propose(self.caller, finish).await?.generation;

        let state = self.core.raft.state();
        let MovePlan { volumes, from, to, .. } = self.plan.clone();
        let mut restarted = state.volume_group(&volumes).services;
        restarted.retain(|service| state.is_stopped_for_move(service));
        let stopped_ms = u64::try_from(stopping_since.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(Moved { volumes, from, to, restarted, bytes, stopped_ms, generation })
    }

    /// Whether the source or the target is dead, or was removed.
    fn has_dead_node(&self, state: &State) -> bool {
        [self.plan.from_id, self.plan.to_id].iter().any(|node| state.nodes.get(node).is_none_or(|node| node.dead))
    }

    /// A service with a rollout or a job run in progress.
    fn busy_service(&self, state: &State) -> Option<ServiceName> {
        volume::moving::busy_service(state, &self.plan.services).cloned()
    }

    /// Gets the images onto the target, and checks its disk. Returns the size of the volumes and their names on the target.
    async fn prepare(
        &self,
        state: &State,
        sources: &[Location],
    ) -> Result<(u64, SortedMap<VolumeName, Location>), Refused> {
        let MovePlan { volumes, services, from, to, from_id, to_id } = &self.plan;
        self.report_note(format!("checking images and disk space on {to}"));
        let measured = relay::request(self.core, *from_id, TransferRpc::Measure(sources.to_vec())).await?;
        let TransferReply::Measured { bytes } = measured else { return Err(relay::unexpected_reply(from).into()) };

        let replicas: Vec<DesiredReplica> =
            services.iter().filter_map(|service| volume::moving::replica_to_prefetch(state, service)).collect();
        let volumes =
            volumes.iter().map(|volume| (volume.clone(), retained_locations(state, volume, *to_id).collect()));
        let (free_bytes, locations) =
            Box::pin(prepare_node_for_volumes(self.core, state, *to_id, replicas, volumes.collect())).await?;

        super::check_space(to, bytes, free_bytes)?;
        Ok((bytes, locations))
    }

    async fn copy_pass(&self, copy: &mut OpenCopy, is_final: bool) -> Result<(), Refused> {
        copy.passes += 1;
        let OpenCopy { source, target, passes, total, sent } = copy;
        let estimate = *total;

        self.report_progress(*passes, is_final, 0, estimate);
        *sent += relay::copy_pass(source, target, is_final, |done| {
            *total = done;
            self.report_progress(*passes, is_final, done, estimate);
        })
        .await?;
        Ok(())
    }

    fn report_progress(&self, pass: u32, is_final: bool, done: u64, estimate: u64) {
        let total = estimate.max(done);
        self.context.report_progress(done, total);
        report(self.progress, MoveStep::Progress { pass, is_final, done, total });
    }

    /// The services or the node may have changed since the plan was made.
    async fn check_target(&self) -> Result<(), Refused> {
        let overview = self.core.overview_after_reports().await?;
        let group = overview.state.volume_group(&self.plan.volumes);
        volume::moving::check_target(overview.view(monotonic_now()), &group, self.plan.to_id)
            .map_err(|reason| super::unsuitable_target(&reason))
    }

    async fn wait(&self, problem: &str, condition: impl Fn(&State) -> bool) -> Result<(), Refused> {
        let mut states = self.core.raft.watch();
        let waited = timeout(WAIT_TIMEOUT, async { states.wait_for(|state| condition(state)).await.is_ok() }).await;
        match waited {
            Ok(true) => Ok(()),
            Ok(false) => Err(operation_failed("the control plane has stopped".to_owned())),
            Err(_) => Err(operation_failed(format!("{problem} after {} minutes", WAIT_TIMEOUT.as_secs() / 60))),
        }
    }

    async fn propose(&self, update: VolumeUpdate) -> Result<(), Refused> {
        self.core.propose(self.caller, Command::Volume(update)).await.map(drop)
    }

    fn report_note(&self, text: String) {
        report(self.progress, MoveStep::Note(text));
    }
}

/// Whether any of these services still has a replica on a node.
fn is_placed(state: &State, services: &SortedSet<ServiceName>) -> bool {
    services.iter().any(|service| state.placements_of(service).next().is_some())
}

/// Whether the move has ended or was interrupted.
fn is_interrupted(state: &State) -> bool {
    state.active_move().is_none_or(|current| current.interrupted_by.is_some())
}

/// The locations of the volume's retained copies on a node, which a new copy must not use.
fn retained_locations(state: &State, volume: &VolumeName, node: NodeId) -> impl Iterator<Item = Location> {
    let retained = state.volumes.get(volume).into_iter().flat_map(|record| &record.retained);
    retained.filter(move |copy| copy.node == node).map(|copy| copy.location.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_move_names_the_node_with_the_data_and_the_next_step() {
        let volume: VolumeName = "shop/data".parse().unwrap();
        let plan = MovePlan {
            volumes: [volume.clone()].into(),
            services: ["shop/db".parse().unwrap()].into(),
            from: "a".to_owned(),
            to: "b".to_owned(),
            from_id: NodeId(1),
            to_id: NodeId(2),
        };
        let text = |refused: Refused, node: Option<NodeId>| {
            let explained = explain_failure(refused, &volume, &plan, node);
            format!("{}\n{}", explained.message, explained.hint.unwrap())
        };

        let full = text(conflict("the disk is full".to_owned(), "free some space"), Some(plan.from_id));
        assert!(full.contains("unchanged on a") && full.ends_with("free some space"), "{full}");

        let unknown = text(operation_failed("the leader changed".to_owned()), None);
        assert!(unknown.contains("orca volume ls") && unknown.ends_with("move shop/data --to b"), "{unknown}");

        let committed = text(operation_failed("timeout".to_owned()), Some(plan.to_id));
        assert!(committed.starts_with("shop/data was moved to b"), "{committed}");
    }
}
