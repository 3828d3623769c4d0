//! Applies the leader's plans to the state. Only the leader has the reports of the nodes, but every server must reach
//! the same state. Each [`Step`] therefore fully specifies its change, such as "place a replica on this node", and this
//! module makes no decisions. The variants of [`Step`] document the meaning of each step.
//!
//! A *rollout* replaces a service's replicas with those of its *target* revision, and ends with a *receipt* that
//! summarizes it. The *settled* revision is the last one whose rollout succeeded. A revision's *template* is the
//! revision from which its containers are created: one that only changes the replica count, for example, shares the
//! template of its predecessor. A *placement* assigns one replica to a node. A *standby* is a replica that follows the
//! data of a database's primary, and a *canary* is a target that runs beside the old replicas until it is *promoted*.
//!
//! Each step returns `Option<()>`, so that `?` can skip it if it refers to an object that does not exist.

use std::mem::discriminant;
use std::time::Duration;

use orca_model::autoscale::{AutoscaledCount, ReplicaLoad, ScalingChange};
use orca_model::collections::SortedMap;
use orca_model::command::step::Step;
use orca_model::command::{Announcement, CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::gpu::GpuId;
use orca_model::human::count;
use orca_model::id::{Generation, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::network::overlay::WireguardKey;
use orca_model::report::traffic::TrafficBaseline;
use orca_model::route::RouteKey;
use orca_model::state::verification::Verification;
use orca_model::state::{
    Baseline, DeployedService, Direction, LastRun, Outcome, Placement, PlacementState, Receipt, Rollout,
    RolloutFailure, Run, RunOutcome, ScheduleRecord, Trial, Window,
};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::state_change::StateChange;

/// The number of receipts (summaries of finished rollouts) kept for each service.
const RECEIPTS_KEPT: usize = 50;
/// How often to report a schedule whose outcome does not change.
const REPEATED_OUTCOME_INTERVAL: Duration = Duration::from_secs(60 * 60);

impl StateChange<'_> {
    /// `parent` is the generation of the state that the plan was computed from.
    pub(super) fn apply_plan(
        &mut self,
        parent: Generation,
        steps: Vec<Step>,
        announcements: Vec<Announcement>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if parent != self.state.generation {
            return Err(Refusal::StalePlan { planned: parent, current: self.state.generation });
        }

        for step in steps {
            // Only a debug build needs the copy, for the message below.
            let step_copy = cfg!(debug_assertions).then(|| step.clone());
            let result = self.apply_step(step);
            debug_assert!(result.is_some(), "this step names what its parent does not have: {step_copy:?}");
        }

        self.announce(announcements)
    }

    /// Returns `None` and changes nothing if the step refers to a missing object, which is a planner bug.
    fn apply_step(&mut self, step: Step) -> Option<()> {
        match step {
            Step::Place { service, node } => self.place(&service, node, PlacementState::Serve),
            Step::Prepare { service, node } => self.place(&service, node, PlacementState::Prepare),
            Step::PlaceSettled { service, node } => self.place_settled(&service, node),
            Step::PlaceStandby { service, node } => self.place_standby(&service, node),
            Step::AssignGpus { gpus } => self.assign_gpus(gpus),
            Step::Autoscale { service, replicas, load } => self.autoscale(&service, replicas, load),
            Step::SetSleep { service, phase } => self.set_sleep(&service, phase),
            Step::Start { replica } => self.start(replica),
            Step::Erase { service, node } => self.erase(&service, node),
            Step::Volume { volume, step } => self.apply_volume_step(&volume, step),
            Step::RecordHostName { service, host_name } => {
                self.state.volume_history.host_names.insert(service, host_name);
                Some(())
            }
            Step::Drain { replica } => self.drain(replica),
            Step::FinishReplica { replica, failure } => self.finish_replica(replica, failure),
            Step::Stop { replica, erase } => self.stop(replica, erase),
            Step::CutConnections { replica, connections } => self.record_cut_connections(replica, connections),
            Step::Spread { service, record, moves } => self.spread(service, record, moves),
            Step::StartMove { service, replica } => self.start_move(&service, replica),
            Step::EndMove { service, replica, failure } => self.end_move(&service, replica, failure),
            Step::Forget { replica } => self.forget(replica),
            Step::StartRollout { service, baseline } => self.record_baseline(&service, baseline),
            Step::PinImage { service, revision, digest } => self.pin_digest(&service, revision, &digest),
            Step::StartVerification { service, verification } => self.start_verification(&service, verification),
            Step::PassVerification { service } => self.pass_verification(&service),
            Step::StartTrial { service, trial } => self.start_trial(&service, trial),
            Step::Promote { service, reason } => self.promote_automatically(&service, &reason),
            Step::AbortRollout { service, failure, receipt } => self.abort_rollout(&service, failure, receipt),
            Step::Settle { service, receipt } => self.settle(&service, *receipt),
            Step::Complete { service, revision, after } => self.complete_receipt(&service, revision, after),
            Step::Recover { service } => self.recover(&service),
            Step::MarkServiceDown { service } => self.set_down_status(&service, /* is_down */ true),
            Step::MarkServiceUp { service } => self.set_down_status(&service, /* is_down */ false),
            Step::Schedule { service, next } => self.set_schedules(&service, next),
            Step::ResetSchedule { service, cron, next } => self.reset_schedule(&service, &cron, next),
            Step::Run { service, cron, due, replica, next } => {
                self.start_run(&service, &cron, Run { due, replica }, next)
            }
            Step::FinishRun { service, cron, due, end_reason } => self.finish_run(&service, &cron, due, end_reason),
            Step::Skip { service, cron, due, reason, next } => self.skip_run(&service, &cron, due, reason, next),
            Step::AddAttempt { service, purpose, tries } => self.add_attempt(&service, purpose, tries),
            Step::RunDue { service, cron, due, next } => self.add_scheduled_run(&service, &cron, due, next),
            Step::PlaceAttempt { service, number, node } => self.place_attempt(&service, number, node),
            Step::CancelAttempt { service, number, cancelled } => self.cancel_attempt(&service, number, cancelled),
            Step::EndAttempt { service, number, result } => self.end_attempt(&service, number, result),
            Step::RecordClock { offset_ms, clock_step } => self.set_clock(offset_ms, clock_step),
            Step::AssignRoute { route, service } => self.set_route(route, service),
            Step::Delete { service } => self.delete(&service),
            Step::AnnouncePreview { project } => self.announce_preview_expiry(&project),
            Step::EndPreview { project } => self.end_preview(&project),
            Step::ForgetPreview { project } => self.forget_preview(&project),
            Step::ForgetPreviousSecret { secret } => self.forget_previous_secret(&secret),
            Step::RevertSecretUser { secret, service } => self.revert_secret_user(&secret, &service),
            Step::MarkNodeDead { node } => self.mark_dead(node),
            Step::MarkNodeAlive { node } => self.mark_alive(node),
            Step::SetTunnelKey { node, key } => self.set_tunnel_key(node, key),
            Step::RecordNodeLabels { node, labels } => {
                self.state.record_node_labels(node, labels);
                Some(())
            }
            Step::SetFloatingAddress { record, event } => {
                self.state.floating_address = *record;
                if let Some(text) = event {
                    self.emit(EventKind::PublicAddressChanged, None, text);
                }
                Some(())
            }
            Step::Remove { node } => self.remove_node(node).ok().map(|_| ()),
        }
    }

    /// Places a new replica of the target revision.
    fn place(&mut self, service: &ServiceName, node: NodeId, state: PlacementState) -> Option<()> {
        let deployed = self.deployed(service)?;
        let revision = deployed.template();
        if deployed.spec().writes_named_volume() {
            // From now on, this node stores the service's volumes.
            deployed.data_node = Some(node);
        }

        self.assign_volumes(service, revision, node);
        self.place_revision(service, revision, node, state);
        Some(())
    }

    /// Places a new replica of the settled revision. Unlike `place`, it assigns no volumes, because the planner
    /// requests it only if the revision writes to none.
    fn place_settled(&mut self, service: &ServiceName, node: NodeId) -> Option<()> {
        let revision = self.state.services.get(service)?.settled_record()?.template;
        self.place_revision(service, revision, node, PlacementState::Serve);
        Some(())
    }

    fn place_standby(&mut self, service: &ServiceName, node: NodeId) -> Option<()> {
        let revision = self.state.services.get(service)?.template();
        let replica = self.new_replica(service, revision, node, PlacementState::Standby);

        let name = self.state.node_name(node);
        let text = format!("{replica} ({revision}) placed on {name} as the standby");
        self.emit(EventKind::RolloutStep, Some(service), text);
        Some(())
    }

    fn place_revision(&mut self, service: &ServiceName, revision: Revision, node: NodeId, state: PlacementState) {
        let replica = self.new_replica(service, revision, node, state);
        let name = self.state.node_name(node);
        self.emit(EventKind::RolloutStep, Some(service), format!("{replica} ({revision}) placed on {name}"));
    }

    /// Assigns GPUs to the newest replica, which the preceding step has placed.
    fn assign_gpus(&mut self, gpus: Vec<GpuId>) -> Option<()> {
        let newest = ReplicaId(self.state.replicas_created);
        self.state.placements.get_mut(&newest)?.gpus = gpus;
        Some(())
    }

    fn autoscale(&mut self, service: &ServiceName, replicas: u32, load: ReplicaLoad) -> Option<()> {
        let at = self.wall_time();
        let deployed = self.deployed(service)?;
        let change = ScalingChange { at, from: deployed.desired_replicas(), to: replicas, load };
        deployed.autoscaled = Some(AutoscaledCount { replicas, last_change: Some(change) });
        self.emit(EventKind::Scaled, Some(service), change.to_string());
        Some(())
    }

    /// Starts a replica that has been placed without running, for example until the old replicas have stopped.
    fn start(&mut self, replica: ReplicaId) -> Option<()> {
        let placement = self.state.placements.get_mut(&replica)?;
        placement.state = PlacementState::Serve;
        // The readiness timeout starts here.
        placement.since = self.at;

        let service = placement.service.clone();
        let revision = placement.revision;
        self.emit(EventKind::RolloutStep, Some(&service), format!("{replica} ({revision}) is starting"));
        Some(())
    }

    /// Erases the service's volumes on a node that has no replica of it. A node erases volumes only while it removes a
    /// replica, so a replica that is already in the state `Stop` is placed there.
    fn erase(&mut self, service: &ServiceName, node: NodeId) -> Option<()> {
        let deployed = self.deployed(service)?;
        deployed.data_node = None;
        let revision = deployed.template();
        let replica = self.new_replica(service, revision, node, PlacementState::Stop { erase: true });

        let name = self.state.node_name(node);
        let text = format!("{replica} is erasing the service's volumes on {name}");
        self.emit(EventKind::RolloutStep, Some(service), text);
        Some(())
    }

    pub(super) fn new_replica(
        &mut self,
        service: &ServiceName,
        revision: Revision,
        node: NodeId,
        state: PlacementState,
    ) -> ReplicaId {
        self.note_placement_during_move(service);
        self.state.replicas_created += 1;
        let replica = ReplicaId(self.state.replicas_created);
        let placement = Placement { service: service.clone(), revision, node, since: self.at, state, gpus: Vec::new() };
        self.state.placements.insert(replica, placement);
        replica
    }

    /// Stops routing new requests to the replica. If a rollout replaces it, the rollout records that.
    pub(super) fn drain(&mut self, replica: ReplicaId) -> Option<()> {
        let placement = self.state.placements.get(&replica)?;
        let is_exclusive =
            self.state.has_exclusive_data(&placement.service) || self.state.is_declared_exclusive(&placement.service);
        let hands_over_last_gpus = self.hands_over_last_gpus(replica, placement);

        let placement = self.state.placements.get_mut(&replica)?;
        let deployed = self.state.services.get_mut(&placement.service)?;

        // `since` is the generation that this command produces. The proxies' routing tables omit the replica from that
        // generation on.
        let since = Generation(self.state.generation.0 + 1);
        placement.state = PlacementState::Drain { since, at: self.at };

        let service = placement.service.clone();
        let revision = placement.revision;
        let is_outdated = revision != deployed.template();
        let stops_before_replacement =
            deployed.spec().stops_before_replacement() || is_exclusive || hands_over_last_gpus;
        if is_outdated && let Some(rollout) = &mut deployed.rollout {
            // If the successor can start only after this replica has stopped, the service is unavailable in between.
            if stops_before_replacement && rollout.downtime_start.is_none() {
                rollout.downtime_start = Some(self.at);
            }
            if rollout.direction == Direction::Forward {
                rollout.replaced += 1;
            }
        }

        self.hold_requests_of_waiting_writers(&service);
        self.emit(EventKind::RolloutStep, Some(&service), format!("{replica} ({revision}) is draining"));
        Some(())
    }

    /// Whether another replica of the service waits for the GPUs of this one, and no other replica serves. Requests are
    /// then held until the successor has those GPUs.
    fn hands_over_last_gpus(&self, replica: ReplicaId, placement: &Placement) -> bool {
        if placement.gpus.is_empty() {
            return false;
        }

        let others = || self.state.placements_of(&placement.service).filter(|(id, _)| *id != replica);
        let has_successor = others().any(|(_, other)| other.shares_gpu_with(placement));
        has_successor && others().all(|(_, other)| other.state != PlacementState::Serve)
    }

    fn stop(&mut self, replica: ReplicaId, erase: bool) -> Option<()> {
        let placement = self.state.placements.get_mut(&replica)?;
        let deployed = self.state.services.get_mut(&placement.service)?;
        placement.state = PlacementState::Stop { erase };
        if erase && deployed.data_node == Some(placement.node) {
            deployed.data_node = None;
        }
        Some(())
    }

    /// Records that the replica is stopped although clients are still connected to it.
    fn record_cut_connections(&mut self, replica: ReplicaId, connections: u32) -> Option<()> {
        let service = self.state.placements.get(&replica)?.service.clone();
        if let Some(rollout) = self.rollout(&service) {
            rollout.interrupted = rollout.interrupted.saturating_add(connections.into());
        }
        let text = format!("{replica} is stopped with {}", count(connections, "open connection"));
        self.emit(EventKind::RolloutStep, Some(&service), text);
        Some(())
    }

    fn forget(&mut self, replica: ReplicaId) -> Option<()> {
        let placement = self.state.placements.remove(&replica)?;
        self.emit(EventKind::RolloutStep, Some(&placement.service), format!("{replica} was removed"));
        Some(())
    }

    /// Stores the *baseline*: the traffic counters with which the traffic during the rollout is compared.
    fn record_baseline(&mut self, service: &ServiceName, baseline: Baseline) -> Option<()> {
        let rollout = self.rollout(service)?;

        // The planner may replace the baseline with a newer reading. The start of the rollout is reported only once.
        let previous = rollout.baseline.replace(baseline);
        if previous.is_some() {
            return Some(());
        }

        let text = match rollout.from {
            Some(from) => format!("rollout from {from} to {} started", rollout.to),
            None => format!("rollout of {} started", rollout.to),
        };
        self.emit(EventKind::RolloutStarted, Some(service), text);
        Some(())
    }

    /// Records the digest to which the image resolved, in every revision that has `revision` as its template.
    fn pin_digest(&mut self, service: &ServiceName, revision: Revision, digest: &str) -> Option<()> {
        for (other, member) in self.other_update_members(service, revision) {
            self.pin_template(&other, member.template, digest);
        }
        self.pin_template(service, revision, digest)
    }

    fn pin_template(&mut self, service: &ServiceName, revision: Revision, digest: &str) -> Option<()> {
        let deployed = self.deployed(service)?;
        for record in deployed.revisions.values_mut().filter(|record| record.template == revision) {
            record.digest = Some(digest.to_owned());

            // If a pull resolved the tag to another image than the local one, the image of the registry is used.
            let superseded = record.local_image.take_if(|local| local.content != digest);
            if superseded.is_some() {
                // `built_on` lists the nodes that have the local image, which no longer matters.
                record.built_on.clear();
            }
        }
        Some(())
    }

    /// Starts the *verification*: the period of `min_healthy_secs` for which the new replicas must stay healthy.
    fn start_verification(&mut self, service: &ServiceName, verification: Box<Verification>) -> Option<()> {
        self.rollout(service)?.verification = Some(verification);
        Some(())
    }

    fn pass_verification(&mut self, service: &ServiceName) -> Option<()> {
        self.rollout(service)?.verification.as_mut()?.passed = true;
        Some(())
    }

    /// Starts the *trial*: the measurement of a canary.
    fn start_trial(&mut self, service: &ServiceName, trial: Trial) -> Option<()> {
        self.rollout(service)?.trial = Some(trial);
        Some(())
    }

    fn promote_automatically(&mut self, service: &ServiceName, reason: &str) -> Option<()> {
        let text = format!("{} promoted: {reason}", self.rollout(service)?.to);
        self.set_promoted(service);
        self.emit(EventKind::Promoted, Some(service), text);
        Some(())
    }

    /// With a `receipt`, the rollout ends as failed, for example because no earlier revision exists. Without one, a
    /// rollback starts.
    fn abort_rollout(
        &mut self,
        service: &ServiceName,
        mut failure: RolloutFailure,
        receipt: Option<Box<Receipt>>,
    ) -> Option<()> {
        self.restore_secrets_of_rollout(service, &mut failure);
        let deployed = self.deployed(service)?;
        let target = deployed.target;
        let text = match receipt {
            Some(receipt) => {
                let expected = if receipt.was_ready { "stay healthy" } else { "become ready" };
                deployed.rollout = None;
                append_receipt(deployed, *receipt);
                self.forget_old_revisions(service);
                format!("{target} did not {expected}: {}", failure.cause)
            }
            None => {
                let mut text = format!("{target} was abandoned: {}", failure.cause);
                if let Some(update) = deployed.target_update() {
                    text += &format!("; this automatic update is not tried again{}", update.backup_advice(service));
                }
                self.start_rollback(service, failure);
                text
            }
        };

        self.emit(EventKind::RolloutFailed, Some(service), text);
        Some(())
    }

    /// Ends a rollout and stores its receipt. A successful revision becomes the *settled* one, to which a later rollout
    /// returns if it fails.
    fn settle(&mut self, service: &ServiceName, receipt: Receipt) -> Option<()> {
        // Replaying an old log must produce the same events, so failed requests are mentioned only from version 3.
        let reports_errors = !self.state.version.is_replay_before(ClusterVersion::V3) && receipt.failed_requests() > 0;
        let deployed = self.deployed(service)?;
        deployed.rollout = None;

        // `revision` is the one that was rolled out. After a rollback, `target` is the earlier one.
        let revision = receipt.revision;
        let target = deployed.target;
        let (kind, text) = match receipt.outcome {
            Outcome::Done if deployed.has_completed_replicas() => {
                deployed.settled = Some(revision);
                (EventKind::RolloutDone, format!("{revision} has completed"))
            }
            // The revision has never had a ready replica, so it does not become the settled one. Another rollout checks
            // it when the service starts.
            Outcome::Done if awaits_first_start(deployed) => {
                (EventKind::RolloutDone, format!("{revision} will run at the next start"))
            }
            Outcome::Done => {
                deployed.settled = Some(revision);
                let status = if deployed.spec().job.is_some() { "will be used for the next run" } else { "is serving" };
                let mut text = format!("{revision} {status}");
                if reports_errors {
                    text += &format!(", but {} failed during the rollout", count(receipt.failed_requests(), "request"));
                }
                (EventKind::RolloutDone, text)
            }
            Outcome::RolledBack => (EventKind::RolledBack, format!("{target} is serving again instead of {revision}")),
            Outcome::Failed => {
                let text = format!("the rollback from {revision} failed: {target} did not become ready");
                (EventKind::RolloutFailed, text)
            }
        };

        append_receipt(deployed, receipt);
        self.forget_old_revisions(service);
        self.end_secret_rollouts(service);
        self.emit(kind, Some(service), text);
        Some(())
    }

    /// Adds the traffic after a rollout to its receipt. The counters from which it was computed are no longer needed.
    fn complete_receipt(&mut self, service: &ServiceName, revision: Revision, after: Window) -> Option<()> {
        let receipt = self.deployed(service)?.receipts.iter_mut().rev().find(|receipt| receipt.revision == revision)?;
        receipt.after = Some(after);
        receipt.proxy_counters = TrafficBaseline::default();
        Some(())
    }

    /// Settles the target of a failed first deploy, whose replicas have become ready after all.
    fn recover(&mut self, service: &ServiceName) -> Option<()> {
        let deployed = self.deployed(service)?;
        deployed.settled = Some(deployed.target);
        self.emit(EventKind::ReplicaRecovered, Some(service), "became ready after its rollout failed".to_owned());
        Some(())
    }

    fn set_down_status(&mut self, service: &ServiceName, is_down: bool) -> Option<()> {
        self.deployed(service)?.is_down = is_down;
        let (kind, text) = match is_down {
            true => (EventKind::ServiceDown, "no replica has been ready for a minute"),
            false => (EventKind::ServiceRecovered, "a replica has been ready again for a minute"),
        };
        self.emit(kind, Some(service), text.to_owned());
        Some(())
    }

    /// `next` has each cron expression of the service, with the time at which it is first due.
    fn set_schedules(&mut self, service: &ServiceName, next: SortedMap<String, Option<Timestamp>>) -> Option<()> {
        let deployed = self.deployed(service)?;

        // A removed schedule gets no further runs, but its record stays until its current run has finished.
        deployed.schedules.retain(|cron, record| next.contains_key(cron) || record.run.is_some());
        for (cron, record) in &mut deployed.schedules {
            if !next.contains_key(cron) {
                record.next = None;
            }
        }

        // An existing schedule keeps its due time.
        for (cron, first_due) in next {
            let record = deployed.schedules.entry(cron).or_default();
            record.next = record.next.or(first_due);
        }

        Some(())
    }

    /// If the wall clock was set, `clock_step` has its readings before and after that.
    fn set_clock(&mut self, offset_ms: i64, clock_step: Option<(Timestamp, Timestamp)>) -> Option<()> {
        let earlier_offset_ms = std::mem::replace(&mut self.state.wall_clock_offset_ms, offset_ms);
        if self.state.version >= ClusterVersion::V5 {
            self.keep_times_of_ended_attempts(earlier_offset_ms);
        }

        if let Some((from, to)) = clock_step {
            let direction = if to > from { "forward" } else { "back" };
            let text = format!(
                "the clock of this server was set {direction}, from {} to {}; deadlines are not affected",
                from.format_utc_minute(),
                to.format_utc_minute()
            );
            self.emit(EventKind::ClockSet, None, text);
        }
        Some(())
    }

    /// The history of a job shows the times that the clock had then, as its events do.
    fn keep_times_of_ended_attempts(&mut self, offset_ms: i64) {
        let with_attempts = self.state.services.iter().filter(|(_, deployed)| !deployed.attempts.is_empty());
        for name in Vec::from_iter(with_attempts.map(|(name, _)| name.clone())) {
            let Some(deployed) = self.state.services.get_mut(&name) else { continue };
            for attempt in deployed.attempts.all.iter_mut().filter(|attempt| attempt.ended.is_some()) {
                attempt.wall_clock_offset_ms.get_or_insert(offset_ms);
            }
        }
    }

    /// Moves the due time back after the clock was set back. The runs before the previous due time have already been
    /// started or skipped, so that time is kept in `decided_until` to prevent their repetition.
    fn reset_schedule(&mut self, service: &ServiceName, cron: &str, next: Timestamp) -> Option<()> {
        let record = self.schedule_record(service, cron)?;
        record.decided_until = record.decided_until.max(record.next);
        record.next = Some(next);

        let text = format!("`{cron}`: the clock was set back; the next run is due at {}", next.format_utc_minute());
        self.emit(EventKind::ScheduleSkipped, Some(service), text);
        Some(())
    }

    fn start_run(&mut self, service: &ServiceName, cron: &str, run: Run, next: Option<Timestamp>) -> Option<()> {
        let record = self.schedule_record(service, cron)?;
        record.next = next;
        record.run = Some(run);
        // If this is the run that `orca job run` requested, the request is now fulfilled.
        record.requested.take_if(|requested| *requested == run.due);
        Some(())
    }

    fn finish_run(&mut self, service: &ServiceName, cron: &str, due: Timestamp, end_reason: RunOutcome) -> Option<()> {
        let replica = self.schedule_record(service, cron)?.run.take().map(|run| run.replica);
        self.record_run_outcome(service, cron, LastRun { due, replica, end_reason })
    }

    fn skip_run(
        &mut self,
        service: &ServiceName,
        cron: &str,
        due: Timestamp,
        reason: String,
        next: Option<Timestamp>,
    ) -> Option<()> {
        let record = self.schedule_record(service, cron)?;
        record.next = next;
        // As in `start_run`, this may answer a request of `orca job run`.
        record.requested.take_if(|requested| *requested == due);

        let skipped = LastRun { due, replica: None, end_reason: RunOutcome::Skipped { reason } };
        self.record_run_outcome(service, cron, skipped)
    }

    /// Records and reports the outcome of a run. A repeated outcome is reported only periodically, so that a job that
    /// runs every minute does not flood the history.
    fn record_run_outcome(&mut self, service: &ServiceName, cron: &str, last: LastRun) -> Option<()> {
        let at = self.at;
        let record = self.schedule_record(service, cron)?;

        // Only the kind of outcome is compared: two failures with different reasons count as a repetition.
        let previous_kind = record.last.as_ref().map(|previous| discriminant(&previous.end_reason));
        let is_repeated = previous_kind == Some(discriminant(&last.end_reason));

        let LastRun { due, replica, end_reason } = &last;
        let on_replica = replica.map(|replica| format!(" on {replica}")).unwrap_or_default();
        let (kind, summary) = match end_reason {
            RunOutcome::Done => (EventKind::ScheduleRan, format!("ran{on_replica}")),
            RunOutcome::Failed { reason } => (EventKind::ScheduleFailed, format!("failed{on_replica}: {reason}")),
            RunOutcome::Skipped { reason } => (EventKind::ScheduleSkipped, format!("skipped: {reason}")),
            RunOutcome::Unknown { reason } => {
                (EventKind::ScheduleFailed, format!("may have started{on_replica}; its result is unknown: {reason}"))
            }
        };
        let mut text = format!("`{cron}` due at {}: {summary}", due.format_utc_minute());
        record.last = Some(last);

        if is_repeated && at.since(record.last_reported_at) < REPEATED_OUTCOME_INTERVAL {
            record.unreported_runs += 1;
            return Some(());
        }

        record.last_reported_at = at;
        match std::mem::take(&mut record.unreported_runs) {
            0 => {}
            unreported if is_repeated => text.push_str(&format!(" ({unreported} earlier runs had the same result)")),
            unreported => text.push_str(&format!(" ({unreported} earlier runs had a different result)")),
        }
        self.emit(kind, Some(service), text);
        Some(())
    }

    /// Assigns the route to this service, or removes it if there is none.
    fn set_route(&mut self, route: RouteKey, service: Option<ServiceName>) -> Option<()> {
        let before = match &service {
            Some(to) => self.state.routes.insert(route.clone(), to.clone()),
            // The route may just have been deleted along with the service that owned it.
            None => self.state.routes.remove(&route),
        };

        if let (Some(from), Some(to)) = (before, service) {
            let text = format!("{} now routes to this service instead of {from}", route.0);
            self.emit(EventKind::RolloutStep, Some(&to), text);
        }

        Some(())
    }

    /// Deletes the stored state of a service, which is the last step of its removal.
    fn delete(&mut self, service: &ServiceName) -> Option<()> {
        // `data_node` is the node that stores the service's volumes. Unless they were erased, they outlive the service.
        let deployed = self.state.services.get(service)?;
        let is_erased = !self.state.version.is_replay_before(ClusterVersion::V2)
            && deployed.removal.is_some_and(|removal| removal.volumes);
        if deployed.data_node.is_some() && !is_erased {
            self.state.projects_with_kept_volumes.insert(service.project.clone());
        }

        self.remember_mounts(service);
        let was_removed = self.state.services.remove(service);
        if !was_removed {
            return None;
        }

        self.prune_project_record(&service.project);
        let now = self.wall_time();
        self.state.record_project_removal(&service.project, now);
        self.state.routes.retain(|_, holder| holder != service);
        self.detach_all_domains(service);
        self.state.spread_records.remove(service);
        self.state.prune_host_names();

        self.emit(EventKind::ServiceRemoved, Some(service), "gone".to_owned());
        Some(())
    }

    fn mark_dead(&mut self, node: NodeId) -> Option<()> {
        let record = self.state.nodes.get_mut(&node)?;
        record.dead = true;
        let name = record.name.clone();
        self.emit_change(EventKind::NodeDead, &name, "is unreachable; its replicas are being rescheduled");
        Some(())
    }

    fn mark_alive(&mut self, node: NodeId) -> Option<()> {
        let record = self.state.nodes.get_mut(&node)?;
        record.dead = false;
        let name = record.name.clone();
        self.emit_change(EventKind::NodeAlive, &name, "is reachable again");
        Some(())
    }

    fn set_tunnel_key(&mut self, node: NodeId, key: WireguardKey) -> Option<()> {
        if !self.state.nodes.contains_key(&node) {
            return None;
        }
        self.state.overlay.keys.insert(node, key);
        Some(())
    }

    fn deployed(&mut self, service: &ServiceName) -> Option<&mut DeployedService> {
        self.state.services.get_mut(service)
    }

    fn rollout(&mut self, service: &ServiceName) -> Option<&mut Rollout> {
        self.deployed(service)?.rollout.as_mut()
    }

    fn schedule_record(&mut self, service: &ServiceName, cron: &str) -> Option<&mut ScheduleRecord> {
        self.deployed(service)?.schedules.get_mut(cron)
    }
}

/// Whether the target revision needs new containers, but none has run because the service has no replicas. Jobs are
/// excluded, because they never have replicas between runs.
fn awaits_first_start(deployed: &DeployedService) -> bool {
    deployed.desired_replicas() == 0 && !deployed.target_uses_settled_template() && deployed.spec().job.is_none()
}

fn append_receipt(deployed: &mut DeployedService, receipt: Receipt) {
    if deployed.receipts.len() == RECEIPTS_KEPT {
        deployed.receipts.pop_front();
    }
    deployed.receipts.push_back(receipt);
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, CommandResult};
    use orca_model::spec::{Host, Route};
    use orca_model::state::State;

    use super::*;
    use crate::apply::service::tests::{apply, deploy};

    #[test]
    fn the_logs_of_a_project_start_after_the_removal_of_an_earlier_one_with_its_name() {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        let file = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[[service]]\nname = \"db\"\nimage = \"db:1\"\n";
        deploy(&mut state, "shop", file);
        let shop = "shop".parse().unwrap();

        // The project counts as removed only when its last service is deleted.
        for service in ["shop/web", "shop/db"] {
            assert_eq!(state.log_history_start(&shop), None);
            let steps = vec![Step::Delete { service: service.parse().unwrap() }];
            let parent = state.generation;
            let applied = apply(&mut state, Command::ApplyPlan { parent, steps, announcements: Vec::new() });
            assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
        }

        let removed_at = state.events.back().unwrap().at;
        deploy(&mut state, "shop", file);
        assert_eq!(state.log_history_start(&shop), Some(removed_at));
    }

    #[test]
    fn a_route_that_moves_to_another_service_is_reported_as_written() {
        let mut state = State::default();
        let route = RouteKey(Route { host: Host::Any, path: "/x".to_owned() });
        for service in ["shop/old", "shop/new"] {
            let steps = vec![Step::AssignRoute { route: route.clone(), service: Some(service.parse().unwrap()) }];
            let parent = state.generation;
            let applied = apply(&mut state, Command::ApplyPlan { parent, steps, announcements: Vec::new() });
            assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
        }
        let events: Vec<&str> = state.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(events, ["/x/* now routes to this service instead of shop/old"]);
    }
}
