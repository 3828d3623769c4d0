//! Computes the next safe steps for one service. Progress is not stored: each pass compares the desired and the
//! observed state, so a change of leader during a rollout is harmless. Rolling, recreate, blue-green and canary differ
//! only in when a new replica may start and when an old one may stop.
//!
//! The *target* is the revision being deployed, and the *settled* revision is the last one whose rollout succeeded. A
//! *template* is the part of a revision that a container is created from.
//!
//! Invariants: the rollout never reduces the ready replicas below the desired count minus `max_unavailable`. A replica
//! stops only after every proxy has acknowledged its removal from the routing tables and its requests have finished, or
//! its drain timeout has expired since then. A revision that does not become ready never removes a replica of the
//! previous revision. A rolling update without a spare GPU is exempt from the first and the third invariant; see
//! `gpus`. Where replicas can overlap, the old ones are also kept during `min_healthy_secs`; see `verification`.
//!
//! TCP connections and UDP flows are drained only while another replica serves. Clients never close pooled connections,
//! so without another replica the drain would only extend the outage; the process closes them at its stop signal.
//!
//! If two replicas must not run concurrently, the old one exits before the new one starts, and requests are held in
//! between. To shorten that gap, the new replica is prepared first: its image is pulled and its container is created
//! before the old one leaves the routing tables. A failed preparation causes no downtime.
//!
//! The replicas of a drained node are replaced like those of an old revision, unless a rollout is already replacing
//! them: their successors start on other nodes first. A service with volumes on that node stays, because no other node
//! has its data, unless it has a PostgreSQL standby; see `standby`.

mod canary;
mod capacity;
mod error_rate;
mod exclusive;
mod failure;
mod finished;
mod gpus;
mod moves;
mod receipt;
mod removal;
mod replica;
mod scaling;
pub mod shutdown;
mod standby;
mod verification;
mod volumes;

use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::waiting::{StandbyWait, WaitReason};
use orca_model::route::Tables;
use orca_model::spec::{Service, Strategy};
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::dependencies::AwaitedRevision;
use orca_model::state::{Availability, DeployedService, Direction, Outcome, Placement, PlacementState, Rollout};
use orca_model::time::Timestamp;

use self::replica::PlacedReplica;
use super::cause::{Explain, FailureCause};
use super::next::{ServicePlan, ready_timeout_start};
use super::{ServiceList, job, route};
use crate::attempts::has_failed_run;
use crate::schedule::Capacity;
use crate::view::View;
use crate::volume;

/// The number of exits before first readiness at which a new revision fails. One may be a startup race, and two may be
/// coincidence.
pub const FAILURES_MAX: u32 = 3;
/// How long traffic is measured after a rollout, for the `after` window of its receipt.
pub const AFTER_WINDOW: Duration = Duration::from_secs(10);

/// One planning pass over one service.
struct RolloutPass<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
    spec: &'a Service,
    /// The replicas of the target template.
    updated: Vec<PlacedReplica<'a>>,
    /// The serving replicas that must be replaced.
    outdated: Vec<PlacedReplica<'a>>,
    /// The replicas that are draining or stopping, or were prepared and are no longer needed.
    terminating: Vec<PlacedReplica<'a>>,
    /// The service's one-off containers, which `plan/job.rs` manages.
    attempts: Vec<PlacedReplica<'a>>,
    /// The PostgreSQL standby, which is in none of the groups above.
    standby: Option<PlacedReplica<'a>>,
    /// The service's data is on one node.
    is_pinned: bool,
    /// Two of the service's containers must not run at the same time.
    is_exclusive: bool,
    /// The key `exclusive` applies; see `exclusive`.
    is_declared_exclusive: bool,
    /// An exclusive replica cannot start, because one without a placement may still be running.
    awaits_unplaced_replicas: bool,
    /// The containers of removed services that still mount this service's volumes.
    removed_writers: Vec<(ReplicaId, &'a Placement)>,
    explain: Explain,
    default_min_healthy: Duration,
    plan: ServicePlan,
}

/// The next steps for one service.
pub fn next<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
    tables: &Tables,
    capacity: &mut Capacity<'a>,
    explain: Explain,
    default_min_healthy: Duration,
) -> ServicePlan {
    let removed_writers = view.state.removed_writers(name, deployed.spec());
    let mut pass = RolloutPass {
        view,
        name,
        deployed,
        spec: deployed.spec(),
        updated: Vec::new(),
        outdated: Vec::new(),
        terminating: Vec::new(),
        attempts: Vec::new(),
        standby: None,
        is_pinned: view.state.is_pinned(name),
        is_exclusive: is_exclusive(view, name, deployed) || !removed_writers.is_empty(),
        is_declared_exclusive: view.state.is_declared_exclusive(name),
        awaits_unplaced_replicas: false,
        removed_writers,
        explain,
        default_min_healthy,
        plan: ServicePlan::default(),
    };

    if pass.record_finished_replicas() {
        return pass.plan;
    }

    pass.classify_replicas();
    pass.pin_digest();
    pass.advance_terminating(tables);
    pass.complete_receipts();
    if pass.waits_for_switchover() || pass.waits_for_scan() {
        return pass.plan;
    }

    pass.advance_moves(capacity);
    if let Some(removal) = deployed.removal {
        let handover = route::pending_handover(view, tables, name)
            .map(|(route, service)| WaitReason::ForRouteHandover { route, service });
        match handover.or_else(|| pass.unverified_successor(tables)).filter(|_| !pass.blocks_new_writer()) {
            Some(waiting) => pass.wait(waiting),
            None => pass.remove(removal.volumes),
        }
        return pass.plan;
    }

    if deployed.rollout.as_ref().is_some_and(|rollout| pass.needs_baseline(rollout)) {
        pass.record_baseline();
        return pass.plan;
    }

    if pass.waits_for_volume() || pass.maintain_standby(capacity) || pass.leaves_full_disks(capacity) {
        return pass.plan;
    }

    pass.wait_for_removed_writers();
    pass.wait_for_unplaced_replicas();
    match &deployed.rollout {
        Some(rollout) => {
            if rollout.direction == Direction::Forward
                && let Some(failure) = pass
                    .final_failure(rollout)
                    .or_else(|| pass.replica_failure(rollout))
                    .or_else(|| pass.verification_failure(rollout))
                    .or_else(|| pass.interrupted_canary(rollout))
            {
                pass.abort(rollout, failure);
                return pass.plan;
            }
            pass.advance_rollout(rollout, capacity);
        }
        None => pass.maintain_replicas(capacity),
    }

    pass.stop_standby_with_primary();
    pass.plan
}

impl<'a> RolloutPass<'a> {
    /// Assigns each of the service's replicas to a group, and forgets those that were lost with their node.
    fn classify_replicas(&mut self) {
        let template = self.deployed.template();
        for (id, placement) in self.view.state.placements_of(self.name) {
            let report = self.view.inventory.replica(placement.node, id);
            let is_node_dead = self.view.state.nodes.get(&placement.node).is_none_or(|node| node.dead);
            let is_node_unreachable = self.view.inventory.is_unreachable(placement.node, self.view.now);
            let availability =
                self.view.state.nodes.get(&placement.node).map_or(Availability::Serve, |node| node.availability);
            let is_node_drained = availability != Availability::Serve && !self.is_pinned;
            let lacks_data = self.is_pinned && volume::plan::lacks_data(self.view, id, placement, self.spec);
            let is_current = placement.revision == template && !lacks_data;
            let replica = PlacedReplica { id, placement, report, is_node_dead, is_node_unreachable, is_node_drained };

            match placement.state {
                PlacementState::Serve if self.may_run_on_dead_node(&replica) => {
                    self.wait_for_node(placement.node);
                    if is_current { self.updated.push(replica) } else { self.outdated.push(replica) }
                }
                // The replica keeps serving but is not counted, so a replacement is placed.
                PlacementState::Serve if is_node_dead && self.keeps_until_replaced(id, placement) => {}
                PlacementState::Serve if is_node_dead && (!self.is_pinned || lacks_data) => {
                    self.step(Step::Forget { replica: id });
                }
                PlacementState::Serve if is_node_dead => {
                    // The replica's volume exists only on that node.
                    self.wait_for_node(placement.node);
                    self.updated.push(replica);
                }
                PlacementState::Serve if is_current => self.updated.push(replica),
                PlacementState::Serve => self.outdated.push(replica),
                PlacementState::Prepare if is_node_dead => self.step(Step::Forget { replica: id }),
                PlacementState::Prepare if is_current && self.deployed.removal.is_none() && !is_node_drained => {
                    self.updated.push(replica);
                }
                PlacementState::Prepare => self.terminating.push(replica),
                PlacementState::Drain { .. } | PlacementState::Stop { .. } => self.terminating.push(replica),
                PlacementState::RunOnce { .. } => self.attempts.push(replica),
                PlacementState::Standby => self.standby = Some(replica),
            }
        }
    }

    /// Pins the image digest that the first replica resolved. No container of the template is created before that.
    fn pin_digest(&mut self) {
        let template = self.deployed.template();
        let Some(record) = self.deployed.revisions.get(&template) else { return };

        if record.digest.is_some() {
            return;
        }

        let others = self.attempts.iter().chain(&self.outdated).chain(&self.standby);
        let others = others.filter(|replica| replica.placement.revision == template);
        let reported = self
            .updated
            .iter()
            .chain(others)
            .filter_map(|replica| Some((replica.is_node_unreachable, replica.report?)));
        let reports: Vec<(bool, &ReplicaReport)> = reported.collect();

        // The cached image of a node that cannot reach the registry must not take precedence over another node's pull.
        let is_pulling = reports.iter().any(|(is_unreachable, report)| {
            !is_unreachable
                && report.phase == Phase::Pulling
                && report.digest.is_none()
                && report.current_error.is_none()
        });
        let digest =
            reported_digest(&reports, false).or_else(|| reported_digest(&reports, true).filter(|_| !is_pulling));
        if let Some(digest) = digest {
            self.step(Step::PinImage { service: self.name.clone(), revision: template, digest });
        }
    }

    /// Whether a replica without data stays in the routing tables although its node is dead, because peers reach it.
    fn keeps_until_replaced(&self, id: ReplicaId, placement: &Placement) -> bool {
        let is_steady = self.deployed.rollout.is_none() && self.deployed.removal.is_none();
        is_steady && !self.is_pinned && !self.is_stop_first() && self.view.serves_until_replaced(id, placement)
    }

    /// Whether the rollout's target has the same container template as the last successful revision.
    fn is_settled_template(&self, rollout: &Rollout) -> bool {
        let revisions = &self.deployed.revisions;
        let settled = self.deployed.settled.and_then(|revision| revisions.get(&revision));
        settled.map(|record| record.template) == revisions.get(&rollout.to).map(|record| record.template)
    }

    /// Whether the new revision of a dependency in the same deploy must settle first. If that is rolled back, so is
    /// this one.
    fn awaits_dependency(&mut self, rollout: &Rollout) -> bool {
        let is_deploying = self.deployed.is_scheduled() && rollout.direction == Direction::Forward;
        let Some(awaited) = self.view.state.awaited_revision(self.name, self.deployed).filter(|_| is_deploying) else {
            return false;
        };
        let AwaitedRevision { service, revision, is_rolled_back } = awaited;
        self.wait(WaitReason::ForDependency { service: service.clone() });
        let dependency = self.view.state.services.get(&ServiceName::new(self.name.project.clone(), service.clone()));
        let failure = if is_rolled_back {
            Some(self.describe_failure(FailureCause::DependencyRolledBack { service, revision }))
        } else if dependency.is_some_and(has_failed_run) {
            Some(self.describe_failure(FailureCause::DependencyNotReady { service }))
        } else {
            self.stall_failure(rollout)
        };

        if let Some(failure) = failure {
            self.abort(rollout, failure);
        }

        true
    }

    /// Whether the release command must finish before any other step. If it needs an exclusive resource, the old
    /// replica exits first, and the new one, prepared in the meantime, starts after the command.
    fn awaits_release(&mut self, rollout: &Rollout) -> bool {
        let is_due = self.deployed.is_release_pending() && self.deployed.desired_replicas() > 0;
        if !is_due || rollout.direction != Direction::Forward || self.is_exclusive && self.awaits_old_replicas() {
            return false;
        }

        // Also wait for the release command of a superseded revision to stop.
        if self.deployed.attempts.active().any(|attempt| attempt.purpose == AttemptPurpose::Release) {
            return true;
        }

        match self.deployed.attempts.latest_release_attempt(self.deployed.template()) {
            Some(attempt) if attempt.requested_at >= rollout.started => {
                if attempt.ended.is_some() {
                    self.abort(
                        rollout,
                        self.describe_failure(FailureCause::ReleaseFailed { deployed: self.deployed, attempt }),
                    );
                }
            }
            Some(_) | None => match self.missing_dependency() {
                Some(dependency) => {
                    self.wait(WaitReason::ForDependency { service: dependency });
                    if let Some(failure) = self.stall_failure(rollout) {
                        self.abort(rollout, failure);
                    }
                }
                None => {
                    let service = self.name.clone();
                    let purpose = AttemptPurpose::Release;
                    self.step(Step::AddAttempt { service, purpose, tries: 1 });
                }
            },
        }

        true
    }

    /// Advances the rollout by one step.
    fn advance_rollout(&mut self, rollout: &Rollout, capacity: &mut Capacity<'a>) {
        if self.awaits_dependency(rollout) || self.awaits_release(rollout) {
            self.maintain_settled_replicas(None, capacity);
            return;
        }
        if self.updates_standby_first(rollout, capacity) {
            return;
        }

        let desired = self.deployed.runnable_replicas() as usize;
        let strategy = self.strategy();
        self.verify(rollout);
        self.start_prepared();
        self.release_gpus();
        if let Strategy::Canary { weight } = strategy
            && self.is_canary(rollout)
        {
            self.advance_canary(rollout, weight, capacity);
            return;
        }

        let updated_ready = self.updated.iter().filter(|replica| replica.is_ready()).count();
        let mut awaits_switch = false;
        match strategy {
            Strategy::Recreate => {
                // Keep the old replicas until their successors can start, even if they are momentarily unready: one
                // failed probe must not cause downtime during an image pull. When rolling back from a revision that is
                // not ready, there is nothing to keep.
                let keeps_old =
                    rollout.direction == Direction::Forward || self.outdated.iter().any(PlacedReplica::is_ready);
                let may_retire = match keeps_old {
                    true => self.could_replace(desired),
                    false => self.updated.len() >= desired || self.missing_dependency().is_none(),
                };
                if may_retire {
                    self.retire_all_outdated();
                }
                self.place_up_to(desired, desired, capacity);
            }
            Strategy::BlueGreen => {
                if updated_ready >= desired && self.updated.len() >= desired && !self.retains_old_replicas() {
                    self.retire_all_outdated();
                } else {
                    self.place_up_to(desired, usize::MAX, capacity);
                    awaits_switch = rollout.replaced == 0 || !self.outdated.is_empty();
                }
            }
            Strategy::Rolling | Strategy::Canary { .. } => {
                let surge = self.spec.deploy.max_surge as usize;
                // The surge is added even when scaling down, because an old replica is retired only for a new one that
                // is ready.
                let limit = desired.max(self.outdated.len()) + surge;
                if !self.retains_old_replicas() {
                    self.retire_outdated_safely(desired, self.min_available(desired), limit);
                }
                self.place_up_to(desired, limit, capacity);
                self.take_over_gpus(capacity);
            }
        }

        self.retire_excess(desired);
        self.wait_for_updated();
        if let Some(failure) = self.stall_failure(rollout) {
            match rollout.direction {
                Direction::Forward => self.abort(rollout, failure),
                Direction::Back { .. } => self.settle(rollout, Outcome::Failed),
            }
            return;
        }

        if awaits_switch {
            self.maintain_settled_replicas(None, capacity);
        }

        if rollout.direction != Direction::Forward
            && self.updated.iter().any(|replica| self.prevents_rollback(replica, rollout))
        {
            // The previous revision does not become ready either, and no other rollback target exists.
            self.settle(rollout, Outcome::Failed);
            return;
        }

        if !self.plan.steps.iter().any(Step::moves_replicas)
            && self.updated.len() == desired
            && self.updated.iter().all(|replica| {
                replica.is_confirmed_ready()
                    || self.predates_rollout(replica, rollout) && !replica.has_unconfirmed_probe()
            })
            && !self.is_unverified()
            && self.outdated.is_empty()
            && self.terminating.is_empty()
            && !self.awaits_unplaced_replicas
        {
            let unreplicated_image =
                self.deployed.target_record().local_image.as_ref().filter(|local| !local.is_replicated);
            if let Some(local) = unreplicated_image.filter(|_| rollout.direction == Direction::Forward) {
                self.wait(WaitReason::ForImageCopy { error: local.copy_error.clone() });
            } else if self.awaits_protection(rollout) {
                self.wait_for_standby(StandbyWait::Protection);
            } else if self.view.all_nodes_use_latest_tables() {
                let outcome = match rollout.direction {
                    Direction::Forward => Outcome::Done,
                    Direction::Back { .. } => Outcome::RolledBack,
                };
                self.settle(rollout, outcome);
            } else {
                self.wait(WaitReason::ForProxies);
            }
        }
    }

    fn settled_template(&self) -> Revision {
        self.deployed.settled_record().map_or_else(Revision::default, |record| record.template)
    }

    /// Outside a rollout, maintains the desired number of target replicas, with none on a drained node.
    fn maintain_replicas(&mut self, capacity: &mut Capacity<'a>) {
        let desired = self.deployed.runnable_replicas() as usize;
        if desired > 0 && self.deployed.is_release_pending() {
            // No replica starts if the release command of a first deploy failed.
            let release = self.deployed.attempts.latest_release_attempt(self.deployed.template());
            let number = release.map_or(0, |attempt| attempt.number);
            self.wait(WaitReason::ForAttempt { number });
            return;
        }

        // An aborted first deploy may have left a replica that has become ready since.
        let has_leftover_replicas = !self.outdated.is_empty();
        self.outdated.extend(self.updated.extract_if(.., |replica| replica.is_node_drained));
        self.replace_before_shutdown(desired, capacity);
        self.start_prepared();
        self.release_gpus();

        match self.is_stop_first() {
            true if has_leftover_replicas || desired == 0 || self.could_replace(desired) => self.retire_all_outdated(),
            true => {}
            false if has_leftover_replicas => {
                self.retire_outdated_safely(desired, self.min_available(desired), usize::MAX)
            }
            // Other nodes may lack capacity, so replicas stay until they are replaced.
            false => self.retire_outdated_safely(desired, desired, usize::MAX),
        }

        self.place_up_to(desired, usize::MAX, capacity);
        if has_leftover_replicas {
            self.take_over_gpus(capacity);
        }

        self.retire_excess(desired);
        self.wait_for_updated();
        if self.deployed.settled.is_none() && desired > 0 && self.updated.len() == desired {
            self.recover();
        }
    }

    fn wait_for_updated(&mut self) {
        let waiting: Vec<WaitReason> = self
            .updated
            .iter()
            .filter(|replica| !replica.is_ready() && !replica.is_node_dead)
            .filter(|replica| !(replica.is_prepared() && replica.could_start()))
            .map(|replica| WaitReason::ForReady {
                replica: replica.id,
                // The wait restarts for a replica that has been ready. Otherwise it counts from placement, regardless
                // of retries.
                since: match replica.report {
                    Some(report) if report.ready_after_ms.is_some() => report.since,
                    Some(_) | None => replica.placement.since,
                },
                current_error: replica.report.and_then(|report| report.current_error.clone()),
            })
            .collect();

        self.plan.waiting.extend(waiting);
    }

    fn missing_dependency(&self) -> Option<Label> {
        job::missing_dependency(self.view, self.name, self.deployed)
    }

    fn strategy(&self) -> Strategy {
        if self.is_exclusive { Strategy::Recreate } else { self.spec.deploy.strategy }
    }

    /// Whether old and new replicas must not run concurrently.
    fn is_stop_first(&self) -> bool {
        self.strategy() == Strategy::Recreate
    }

    fn step(&mut self, step: Step) {
        self.plan.steps.push(step);
    }

    /// Adds a step that places the replica for which resources were just reserved.
    fn place(&mut self, step: Step, capacity: &Capacity<'_>) {
        self.plan.steps.push(step);
        self.plan.steps.extend(capacity.gpu_step());
    }

    fn wait(&mut self, waiting: WaitReason) {
        self.plan.waiting.push(waiting);
    }

    fn wait_for_node(&mut self, node: NodeId) {
        let waiting = WaitReason::ForNode { node, last_contact_at: self.view.inventory.last_contact_at(node) };
        if !self.plan.waiting.contains(&waiting) {
            self.wait(waiting);
        }
    }
}

/// Whether two of the service's containers must not run at the same time.
fn is_exclusive(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    deployed.spec().is_exclusive()
        || view.state.is_declared_exclusive(name)
        || view.state.has_exclusive_data(name)
        || volume::plan::may_share_host_directory(view, name, deployed)
}

/// The first reported digest. `is_cached` selects nodes that used a cached image because the registry was unreachable.
fn reported_digest(reports: &[(bool, &ReplicaReport)], is_cached: bool) -> Option<String> {
    reports
        .iter()
        .find_map(|(_, report)| report.digest.clone().filter(|_| report.registry_error.is_some() == is_cached))
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>, services: &ServiceList<'_>) -> Option<(Timestamp, &'static str)> {
    let mut deadlines = Vec::new();
    let replicas = services.iter().flat_map(|&(name, deployed)| {
        view.state.placements_of(name).map(move |(id, placement)| (deployed, id, placement))
    });
    for (deployed, id, placement) in replicas {
        let deploy = &deployed.spec().deploy;
        match placement.state {
            PlacementState::Serve | PlacementState::Standby | PlacementState::Prepare => {
                let report = view.inventory.replica(placement.node, id);
                let ready = report.is_some_and(|report| report.phase == Phase::Ready);
                if deployed.rollout.is_some() && !ready {
                    let from = ready_timeout_start(placement, report, view.now);
                    let phase_started = report.map_or(from, |report| from.max(report.since + report.start_period()));
                    for since in [from, phase_started] {
                        deadlines.push((since + deploy.ready_timeout, "a new replica should be ready"));
                    }
                }
            }
            PlacementState::Drain { .. } => {
                let unrouted = view.inventory.unrouted_since(id);
                deadlines.extend(unrouted.map(|since| (since + deploy.drain_timeout, "a drain ends")));
            }
            PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => {}
        }
    }

    for (_, deployed) in services {
        if let Some(rollout) = &deployed.rollout {
            let deploy = &deployed.spec().deploy;
            if let Some(trial) = &rollout.trial
                && let Some(auto) = deploy.auto_promote
            {
                deadlines.push((trial.since + auto.after, "a canary is evaluated"));
            }
            let limit = rollout.started + deploy.ready_timeout + deploy.drain_timeout;
            deadlines.push((limit, "a rollout's placement times out"));
        }
    }

    deadlines.into_iter().filter(|(at, _)| *at > view.now).min_by_key(|(at, _)| *at)
}
