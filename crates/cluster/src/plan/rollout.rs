//! Computes the next safe steps for one service. Progress is not stored: each pass compares the desired and the
//! observed state, so a change of leader during a rollout is harmless. Rolling, recreate, blue-green and canary differ
//! only in when a new replica may start and when an old one may stop.
//!
//! Invariants: the rollout never reduces the ready replicas below the desired count minus `max_unavailable`. A replica
//! stops only after every proxy has acknowledged its removal from the routing tables and its requests have finished, or
//! its drain timeout has expired since then. A revision that does not become ready never removes a replica of the
//! previous revision. A rolling update without a spare GPU is the exception to the first and the last; see `gpus`.
//! Where replicas can overlap, the old ones also outlast `min_healthy_secs`; see `verification`.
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
//! has its data.

mod capacity;
mod error_rate;
mod gpus;
mod moves;
mod verification;
mod volumes;

use std::cmp::Reverse;
use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::waiting::Waiting;
use orca_model::route::Tables;
use orca_model::spec::{AutoPromote, PlacementStrategy, Service, Strategy};
use orca_model::state::attempt::AttemptPurpose;
use orca_model::state::dependencies::AwaitedRevision;
use orca_model::state::{
    Availability, Baseline, Deployed, Direction, Outcome, Placement, PlacementState, Receipt, Rollout, RolloutFailure,
    Trial, Window,
};
use orca_model::status::traffic::succeeded;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::cause::{Explain, FailureCause};
use super::next::{Next, ready_from};
use super::schedule::Capacity;
use super::{job, route, volume};
use crate::attempts;
use crate::view::View;

/// The number of exits before first readiness at which a new revision fails. One may be a startup race, and two may be
/// coincidence.
pub const FAILURES_MAX: u32 = 3;
/// How long after a rollout its receipt counts `after`.
pub const AFTER_WINDOW: Duration = Duration::from_secs(10);

/// The minimum number of canary requests for a meaningful rate.
const TRIAL_REQUESTS_MIN: u64 = 20;
/// A canary with this many failures that also misses its success rate is aborted early.
const TRIAL_FAILURES_MIN: u64 = 20;

/// A replica and its node's report on it.
#[derive(Debug, Clone, Copy)]
struct PlacedReplica<'a> {
    id: ReplicaId,
    placement: &'a Placement,
    report: Option<&'a ReplicaReport>,
    /// Its node was declared dead.
    lost: bool,
    /// Its node is unreachable, so its last report cannot justify stopping another replica.
    silent: bool,
    /// Its node is drained, and the replica can move.
    drained: bool,
}

impl PlacedReplica<'_> {
    fn is_ready(&self) -> bool {
        !self.lost && !self.silent && self.report.is_some_and(|report| report.phase == Phase::Ready)
    }

    /// Whether the replica fails a probe that was changed while it was running.
    fn refuses_new_probe(&self) -> bool {
        self.report.is_some_and(|report| report.on_trial && report.trouble.is_some())
    }

    fn is_on_trial(&self) -> bool {
        self.report.is_some_and(|report| report.on_trial)
    }

    /// Whether the replica is ready according to the current probes.
    fn is_settled(&self) -> bool {
        self.is_ready() && !self.is_on_trial()
    }

    /// See [`ready_from`].
    fn ready_from(&self, now: Timestamp) -> Timestamp {
        // A pull on an unreachable node may have finished long ago.
        ready_from(self.placement, self.report.filter(|_| !self.lost && !self.silent), now)
    }

    fn is_prepared(&self) -> bool {
        self.placement.state == PlacementState::Prepare
    }

    /// Whether the replica only needs to be started, or already was. A prepared replica on an unreachable node does not
    /// count.
    fn could_start(&self) -> bool {
        let is_known = !self.lost && !self.silent;
        !self.is_prepared() || is_known && self.report.is_some_and(|report| report.phase == Phase::Prepared)
    }

    fn is_gone(&self) -> bool {
        self.lost || self.report.is_some_and(|report| report.phase == Phase::Gone)
    }
}

struct Pass<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a Deployed,
    spec: &'a Service,
    fresh: Vec<PlacedReplica<'a>>,
    stale: Vec<PlacedReplica<'a>>,
    leaving: Vec<PlacedReplica<'a>>,
    /// The service's one-off containers, which `plan/job.rs` manages.
    attempts: Vec<PlacedReplica<'a>>,
    /// Its data is on one node.
    is_pinned: bool,
    /// Two of its containers may not run at the same time.
    is_exclusive: bool,
    /// The containers of removed services that still have its volumes.
    removed_writers: Vec<(ReplicaId, &'a Placement)>,
    explain: Explain,
    default_min_healthy: Duration,
    next: Next,
}

/// The next steps for one service.
pub fn next<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a Deployed,
    tables: &Tables,
    room: &mut Capacity<'a>,
    explain: Explain,
    default_min_healthy: Duration,
) -> Next {
    let removed_writers = view.state.removed_writers(name, deployed.spec());
    let mut pass = Pass {
        view,
        name,
        deployed,
        spec: deployed.spec(),
        fresh: Vec::new(),
        stale: Vec::new(),
        leaving: Vec::new(),
        attempts: Vec::new(),
        is_pinned: view.state.is_pinned(name),
        is_exclusive: deployed.spec().is_exclusive()
            || view.state.has_exclusive_data(name)
            || volume::may_share_host_directory(view, name, deployed)
            || !removed_writers.is_empty(),
        removed_writers,
        explain,
        default_min_healthy,
        next: Next::default(),
    };
    pass.sort();
    pass.pin();
    pass.see_off(tables);
    pass.complete_receipts();
    if pass.waits_for_scan() {
        return pass.next;
    }
    pass.advance_moves(room);
    if let Some(removal) = deployed.removal {
        let unready = route::awaited(view, tables, name).map(|(route, service)| Waiting::ForTaker { route, service });
        match unready.or_else(|| pass.unverified_successor(tables)).filter(|_| !pass.blocks_new_writer()) {
            Some(waiting) => pass.wait(waiting),
            None => pass.remove(removal.volumes),
        }
        return pass.next;
    }
    if deployed.rollout.as_ref().is_some_and(|rollout| pass.needs_baseline(rollout)) {
        pass.begin();
        return pass.next;
    }
    if pass.waits_for_volume() {
        return pass.next;
    }
    pass.wait_for_removed_writers();
    match &deployed.rollout {
        Some(rollout) => {
            if rollout.direction == Direction::Forward
                && let Some(failure) = pass
                    .failure(rollout)
                    .or_else(|| pass.verification_failure(rollout))
                    .or_else(|| pass.interrupted_canary(rollout))
            {
                pass.give_up(rollout, failure);
                return pass.next;
            }
            pass.replace(rollout, room);
        }
        None => pass.keep(room),
    }
    pass.next
}

impl<'a> Pass<'a> {
    fn sort(&mut self) {
        let template = self.deployed.template();
        for (id, placement) in self.view.state.placements_of(self.name) {
            let report = self.view.inventory.replica(placement.node, id);
            let lost = self.view.state.nodes.get(&placement.node).is_none_or(|node| node.dead);
            let silent = self.view.inventory.is_silent(placement.node, self.view.now);
            let duty = self.view.state.nodes.get(&placement.node).map_or(Availability::Serve, |node| node.duty);
            let drained = duty != Availability::Serve && !self.is_pinned;
            let lacks_data = self.is_pinned && volume::lacks_data(self.view, id, placement, self.spec);
            let is_current = placement.revision == template && !lacks_data;
            let standing = PlacedReplica { id, placement, report, lost, silent, drained };
            match placement.state {
                // It is not counted, so a replacement is placed.
                PlacementState::Serve if lost && self.keeps_until_replaced(id, placement) => {}
                PlacementState::Serve if lost && (!self.is_pinned || lacks_data) => {
                    self.step(Step::Forget { replica: id });
                }
                PlacementState::Serve if lost => {
                    // The replica's volume exists only on that node.
                    let last_heard = self.view.inventory.contact(placement.node);
                    self.wait(Waiting::ForNode { node: placement.node, last_heard });
                    self.fresh.push(standing);
                }
                PlacementState::Serve if is_current => self.fresh.push(standing),
                PlacementState::Serve => self.stale.push(standing),
                PlacementState::Prepare if lost => self.step(Step::Forget { replica: id }),
                PlacementState::Prepare if is_current && self.deployed.removal.is_none() && !drained => {
                    self.fresh.push(standing);
                }
                PlacementState::Prepare => self.leaving.push(standing),
                PlacementState::Drain { .. } | PlacementState::Stop { .. } => self.leaving.push(standing),
                PlacementState::Once { .. } => self.attempts.push(standing),
            }
        }
    }

    /// Pins the image digest that the first replica resolved. No container of the template is created before that.
    fn pin(&mut self) {
        let template = self.deployed.template();
        let Some(record) = self.deployed.revisions.get(&template) else { return };
        if record.digest.is_some() {
            return;
        }
        let others = self.attempts.iter().chain(&self.stale).filter(|standing| standing.placement.revision == template);
        let heard = self.fresh.iter().chain(others).filter_map(|standing| Some((standing.silent, standing.report?)));
        let reports: Vec<(bool, &ReplicaReport)> = heard.collect();
        // The cached image of a node that cannot reach the registry must not win against another node's pull.
        let is_pulling = reports.iter().any(|(silent, report)| {
            !silent && report.phase == Phase::Pulling && report.digest.is_none() && report.trouble.is_none()
        });
        let resolved = |is_cached: bool| {
            reports
                .iter()
                .find_map(|(_, report)| report.digest.clone().filter(|_| report.unasked.is_some() == is_cached))
        };
        let digest = resolved(false).or_else(|| resolved(true).filter(|_| !is_pulling));
        if let Some(digest) = digest {
            self.step(Step::Pin { service: self.name.clone(), revision: template, digest });
        }
    }

    /// Advances the leaving replicas by one step.
    fn see_off(&mut self, tables: &Tables) {
        let is_served = tables.services.get(self.name).is_some_and(|upstream| !upstream.backends.is_empty());
        for standing in self.leaving.clone() {
            let replica = standing.id;
            match standing.placement.state {
                PlacementState::Serve | PlacementState::Once { .. } => {}
                // The replica has never run, so the data in its volumes is not its own.
                PlacementState::Prepare => self.step(Step::Stop { replica, erase: false }),
                PlacementState::Drain { since, .. } => {
                    // A proxy that applies the tables late may have just sent the replica a request.
                    let unrouted = self.view.inventory.unrouted_since(replica);
                    let until = unrouted.unwrap_or(self.view.now) + self.spec.deploy.drain_timeout;
                    let busy = self.view.busy(replica);
                    let skipped = if is_served { 0 } else { u64::from(busy.connections) + u64::from(busy.flows) };
                    let in_flight = self.view.in_flight(replica).saturating_sub(skipped);
                    let ended = in_flight == 0 && self.view.acknowledged(since);
                    // The state of an unreachable node's proxy is unknown.
                    let over = unrouted.is_some() && self.view.now >= until && !standing.silent;
                    if standing.lost || ended || over {
                        let erase = self.deployed.removal.is_some_and(|removal| removal.volumes);
                        if busy.connections > 0 && self.view.state.version >= ClusterVersion::V2 {
                            self.step(Step::Cut { replica, connections: busy.connections });
                        }
                        self.step(Step::Stop { replica, erase });
                    } else {
                        self.wait(Waiting::ForDrain { replica, in_flight, until });
                    }
                }
                // The volumes that it has left behind are recorded before a successor is planned.
                PlacementState::Stop { .. }
                    if standing.lost
                        || standing.is_gone() && !volume::is_unscanned(self.view, standing.placement.node, replica) =>
                {
                    self.step(Step::Forget { replica });
                }
                PlacementState::Stop { .. } => self.wait(Waiting::ForStop { replica }),
            }
        }
    }

    fn complete_receipts(&mut self) {
        let Some(receipt) = self.deployed.receipts.back() else { return };
        let due = receipt.during.to + AFTER_WINDOW;
        let counted_at = self.view.counted_at();
        if receipt.after.is_none() && (counted_at >= due || self.deployed.rollout.is_some()) {
            let counted = self.view.counted_since(self.name, &receipt.tally, receipt.during.to);
            let after = Window::between(receipt.during.to, counted_at, &counted);
            self.step(Step::Complete { service: self.name.clone(), revision: receipt.revision, after });
        }
    }

    fn remove(&mut self, volumes: bool) {
        for standing in self.fresh.iter().chain(&self.stale).map(|s| s.id).collect::<Vec<_>>() {
            self.step(Step::Drain { replica: standing });
        }
        let there = [&self.fresh, &self.stale, &self.leaving, &self.attempts];
        if there.into_iter().any(|standing| !standing.is_empty()) {
            return;
        }
        if self.view.state.has_volume_records() {
            if !(volumes && self.erases_volumes()) {
                self.step(Step::Delete { service: self.name.clone() });
            }
            return;
        }
        let home = self.deployed.home.filter(|home| self.view.state.nodes.get(home).is_some_and(|node| !node.dead));
        match home {
            Some(node) if volumes => self.step(Step::Erase { service: self.name.clone(), node }),
            Some(_) | None => self.step(Step::Delete { service: self.name.clone() }),
        }
    }

    /// Whether the rollout's baseline counters are missing or can be taken closer to its start. The initial baseline is
    /// the last counts before the rollout, which may be one report old. The first counts after the start are better, as
    /// long as the rollout cannot have affected requests: no table lists its replicas, and none is leaving.
    fn needs_baseline(&self, rollout: &Rollout) -> bool {
        let Some(baseline) = &rollout.baseline else { return true };
        baseline.at < rollout.started
            && self.view.inventory.all().all(|(_, seen)| seen.traffic.at >= rollout.started)
            && self.leaving.is_empty()
            && !self.fresh.iter().any(|standing| standing.placement.since >= rollout.started && standing.is_ready())
            && self.view.tally(self.name) != baseline.tally
    }

    fn begin(&mut self) {
        let at = self.view.counted_at();
        let tally = self.view.tally(self.name);
        let before = self.view.recent.get(self.name).cloned().unwrap_or_default();
        self.step(Step::Begin { service: self.name.clone(), baseline: Baseline { at, tally, before } });
    }

    /// The reason to abandon the new revision, if any.
    fn failure(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let failing = self.fresh.iter().find(|standing| {
            standing.refuses_new_probe() || !self.is_elder(standing, rollout) && self.has_failed(standing)
        })?;
        Some(self.explained(FailureCause::Replica { spec: self.spec, id: failing.id, report: failing.report }))
    }

    /// A canary cannot continue beside the old revision once the service has exclusive data. A stop-first replacement would
    /// promote it without the user's decision.
    fn interrupted_canary(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let placements = || self.view.state.placements_of(self.name).map(|(_, placement)| placement);
        let serves = |template| placements().any(|it| it.state == PlacementState::Serve && it.revision == template);
        let is_interrupted = self.is_exclusive
            && matches!(self.spec.deploy.strategy, Strategy::Canary { .. })
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.wanted() > 0
            && serves(self.deployed.template())
            && serves(self.settled_template());
        is_interrupted.then(|| self.explained(FailureCause::CanaryInterrupted))
    }

    /// Whether this replica predates the rollout and belongs to the settled revision, so that its health does not
    /// reflect on the new revision.
    fn is_elder(&self, standing: &PlacedReplica<'_>, rollout: &Rollout) -> bool {
        self.is_settled_template(rollout) && standing.placement.since < rollout.started
    }

    /// Whether a replica of the rollback target also fails to become ready. Pre-existing replicas that serve are
    /// exempt, regardless of past failures.
    fn prevents_return(&self, standing: &PlacedReplica<'_>, rollout: &Rollout) -> bool {
        let has_stayed = standing.placement.since < rollout.started && standing.is_ready();
        !has_stayed && !self.is_elder(standing, rollout) && self.has_failed(standing)
    }

    /// Whether this replica, placed by the rollout, does not get ready.
    fn has_failed(&self, standing: &PlacedReplica<'_>) -> bool {
        // The state of a replica on an unreachable node is unknown, and a stopped service need not become ready.
        if standing.lost || standing.silent || self.deployed.wanted() == 0 {
            return false;
        }
        let fails = standing.report.is_some_and(|report| {
            report.failures >= FAILURES_MAX
                || report.phase != Phase::Ready
                    && report.trouble.as_ref().is_some_and(|trouble| trouble.cause.is_final())
        });
        fails || self.is_late(standing)
    }

    /// Whether the replica has missed its readiness deadline. The timeout is reset when a replica that ran or was ready
    /// restarts. Restarts are limited separately.
    fn is_late(&self, standing: &PlacedReplica<'_>) -> bool {
        let timeout = self.spec.deploy.ready_timeout;
        // A prepared replica is waiting for another to exit.
        if standing.is_ready() || standing.is_prepared() && standing.could_start() {
            return false;
        }
        if self.view.now.since(standing.ready_from(self.view.now)) < timeout {
            return false;
        }
        standing.report.is_none_or(|report| {
            let sets_up = report.trouble.as_ref().is_some_and(|trouble| trouble.cause.precedes_start());
            sets_up || self.view.now.since(report.since) >= timeout
        })
    }

    /// Why the rollout is blocked, if it has been for too long: no node has capacity for the missing replicas, or a
    /// dependency does not become ready.
    fn obstacle(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let deploy = &self.spec.deploy;
        let moves = self.next.steps.iter().any(Step::moves_replicas);
        let now = self.view.now;
        let release = self.deployed.attempts.release_of(self.deployed.template());
        let released = release.and_then(|attempt| Some(attempt.ended.as_ref()?.at));
        let started = rollout.started.max(released.unwrap_or_default());
        let since = self.fresh.iter().map(|s| s.ready_from(now)).fold(started, Timestamp::max);
        let stood = self.view.now.since(since);
        // The end of `min_healthy_secs` frees the capacity of old replicas. Blue-green needs all new ones before that.
        let is_verifying = self.retains_old_replicas() && self.strategy() != Strategy::BlueGreen;
        if moves || is_verifying || !self.leaving.is_empty() || stood < deploy.ready_timeout {
            return None;
        }
        self.next.waiting.iter().find_map(|waiting| match waiting {
            Waiting::ForRoom { .. } if stood >= deploy.ready_timeout + deploy.drain_timeout => {
                let refused = Capacity::new(self.view).place(self.name, self.spec).err();
                Some(self.explained(FailureCause::NoRoom { refused: refused.as_ref() }))
            }
            Waiting::ForDependency { service } if !self.is_on_its_way(service) => {
                Some(self.explained(FailureCause::DependencyNotReady { service }))
            }
            _ => None,
        })
    }

    fn explained(&self, cause: FailureCause<'_>) -> RolloutFailure {
        (self.explain)(self.view, self.name, cause)
    }

    /// Whether another service of the project may still become ready: it is rolling out, or has a rescheduled replica
    /// whose timeout has not expired.
    fn is_on_its_way(&self, service: &Label) -> bool {
        let View { state, inventory, now, .. } = self.view;
        let name = ServiceName::new(self.name.project.clone(), service.clone());
        let Some(other) = state.services.get(&name) else { return false };
        if other.spec().job.is_some() {
            return other.rollout.is_some() || attempts::is_busy(other);
        }
        let has_time = |(id, placement): (ReplicaId, &Placement)| {
            let report = inventory.replica(placement.node, id);
            // A pull that has failed once may be tried for ever.
            let tries_again = report.is_some_and(|report| report.trouble.is_some());
            let from = if tries_again { placement.since } else { ready_from(placement, report, now) };
            placement.state == PlacementState::Serve
                && !inventory.is_silent(placement.node, now)
                && now.since(from) < other.spec().deploy.ready_timeout
        };
        other.wanted() > 0 && (other.rollout.is_some() || state.placements_of(&name).any(has_time))
    }

    /// Whether a replica without data stays in the routing tables although its node is dead, because peers reach it.
    fn keeps_until_replaced(&self, id: ReplicaId, placement: &Placement) -> bool {
        let is_steady = self.deployed.rollout.is_none() && self.deployed.removal.is_none();
        is_steady && !self.is_pinned && !self.excludes() && self.view.serves_until_replaced(id, placement)
    }

    fn is_settled_template(&self, rollout: &Rollout) -> bool {
        let template_of = |revision: Revision| self.deployed.revisions.get(&revision).map(|r| r.template);
        self.deployed.settled.and_then(template_of) == template_of(rollout.to)
    }

    fn give_up(&mut self, rollout: &Rollout, failure: RolloutFailure) {
        let receipt = match self.deployed.settled {
            Some(_) => None,
            None => Some(Box::new(self.receipt(rollout, Outcome::Failed, Some(failure.clone())))),
        };
        self.step(Step::GiveUp { service: self.name.clone(), failure, receipt });
    }

    /// Whether the new revision of a dependency in the same deploy must settle first. If that is rolled back, so is this one.
    fn awaits_dependency(&mut self, rollout: &Rollout) -> bool {
        let runs = self.deployed.is_scheduled() && rollout.direction == Direction::Forward;
        let Some(awaited) = self.view.state.awaited_revision(self.name, self.deployed).filter(|_| runs) else {
            return false;
        };
        let AwaitedRevision { service, revision, is_rolled_back } = awaited;
        self.wait(Waiting::ForDependency { service: service.clone() });
        let failure = match is_rolled_back {
            true => Some(self.explained(FailureCause::DependencyRolledBack { service, revision })),
            false => self.obstacle(rollout),
        };
        if let Some(failure) = failure {
            self.give_up(rollout, failure);
        }
        true
    }

    /// Whether the release command must finish before any other step. If it needs an exclusive resource, the old
    /// replica exits first, and the new one, prepared in the meantime, starts after the command.
    fn releases(&mut self, rollout: &Rollout) -> bool {
        let is_due = self.deployed.is_unreleased() && self.deployed.wanted() > 0;
        if !is_due || rollout.direction != Direction::Forward || self.is_exclusive && self.must_wait() {
            return false;
        }
        // Also wait for the release command of a superseded revision to stop.
        if self.deployed.attempts.going().any(|attempt| attempt.purpose == AttemptPurpose::Release) {
            return true;
        }
        match self.deployed.attempts.release_of(self.deployed.template()) {
            Some(attempt) if attempt.asked >= rollout.started => {
                if attempt.ended.is_some() {
                    self.give_up(
                        rollout,
                        self.explained(FailureCause::ReleaseFailed { deployed: self.deployed, attempt }),
                    );
                }
            }
            Some(_) | None => match self.missing_dependency() {
                Some(needs) => {
                    self.wait(Waiting::ForDependency { service: needs });
                    if let Some(failure) = self.obstacle(rollout) {
                        self.give_up(rollout, failure);
                    }
                }
                None => {
                    let (service, purpose) = (self.name.clone(), AttemptPurpose::Release);
                    self.step(Step::AddAttempt { service, purpose, tries: 1 });
                }
            },
        }
        true
    }

    /// Advances the rollout by one step.
    fn replace(&mut self, rollout: &Rollout, room: &mut Capacity<'a>) {
        if self.awaits_dependency(rollout) || self.releases(rollout) {
            self.keep_settled(None, room);
            return;
        }
        let wanted = self.deployed.wanted() as usize;
        let strategy = self.strategy();
        self.verify(rollout);
        self.start_prepared();
        self.release_gpus();
        if let Strategy::Canary { weight } = strategy
            && self.is_canary(rollout)
        {
            self.canary(rollout, weight, room);
            return;
        }
        let fresh_ready = self.fresh.iter().filter(|s| s.is_ready()).count();
        let mut awaits_switch = false;
        match strategy {
            Strategy::Recreate => {
                // Keep the old replicas until their successors can start, even if they are momentarily unready: one
                // failed probe must not cause downtime during an image pull. When rolling back from a revision that is
                // not ready, there is nothing to keep.
                let keeps = rollout.direction == Direction::Forward || self.stale.iter().any(PlacedReplica::is_ready);
                let may_go = match keeps {
                    true => self.could_replace(wanted),
                    false => self.fresh.len() >= wanted || self.missing_dependency().is_none(),
                };
                if may_go {
                    self.retire_all_stale();
                }
                self.place_up_to(wanted, wanted, room);
            }
            Strategy::BlueGreen => {
                if fresh_ready >= wanted && self.fresh.len() >= wanted && !self.retains_old_replicas() {
                    self.retire_all_stale();
                } else {
                    self.place_up_to(wanted, usize::MAX, room);
                    awaits_switch = rollout.replaced == 0 || !self.stale.is_empty();
                }
            }
            Strategy::Rolling | Strategy::Canary { .. } => {
                let surge = self.spec.deploy.max_surge as usize;
                // The surge is added even when scaling down, because an old replica is retired only for a new one that
                // is ready.
                let limit = wanted.max(self.stale.len()) + surge;
                if !self.retains_old_replicas() {
                    self.retire_stale_safely(wanted, self.least(wanted), limit);
                }
                self.place_up_to(wanted, limit, room);
                self.take_over_gpus(room);
            }
        }
        self.retire_excess(wanted);
        self.wait_for_fresh();
        if let Some(failure) = self.obstacle(rollout) {
            match rollout.direction {
                Direction::Forward => self.give_up(rollout, failure),
                Direction::Back { .. } => self.settle(rollout, Outcome::Failed),
            }
            return;
        }
        if awaits_switch {
            self.keep_settled(None, room);
        }
        if rollout.direction != Direction::Forward
            && self.fresh.iter().any(|standing| self.prevents_return(standing, rollout))
        {
            // The previous revision does not become ready either, and no other rollback target exists.
            self.settle(rollout, Outcome::Failed);
            return;
        }
        if !self.next.steps.iter().any(Step::moves_replicas)
            && self.fresh.len() == wanted
            && self
                .fresh
                .iter()
                .all(|standing| standing.is_settled() || self.is_elder(standing, rollout) && !standing.is_on_trial())
            && !self.is_unverified()
            && self.stale.is_empty()
            && self.leaving.is_empty()
        {
            let single_copy = self.deployed.target_record().local.as_ref().filter(|local| !local.is_replicated);
            if let Some(local) = single_copy.filter(|_| rollout.direction == Direction::Forward) {
                self.wait(Waiting::ForImageCopy { error: local.copy_error.clone() });
            } else if self.view.tables_in_use() {
                let outcome = match rollout.direction {
                    Direction::Forward => Outcome::Done,
                    Direction::Back { .. } => Outcome::RolledBack,
                };
                self.settle(rollout, outcome);
            } else {
                self.wait(Waiting::ForProxies);
            }
        }
    }

    fn canary(&mut self, rollout: &Rollout, weight: u8, room: &mut Capacity<'a>) {
        self.keep_canary(weight, room);
        self.wait_for_fresh();
        if self.fresh.iter().any(PlacedReplica::is_ready) {
            match self.spec.deploy.auto_promote {
                Some(auto) => self.judge(rollout, weight, auto),
                // `orca deploy` returns when the canary waits for its promotion.
                None if self.is_unverified() => {}
                None => self.wait(Waiting::ForPromotion { revision: rollout.to, weight }),
            }
        } else if let Some(failure) = self.obstacle(rollout) {
            self.give_up(rollout, failure);
        }
        // Last: a lack of room for the old revision is no reason to give up the new one.
        self.keep_settled(Some(weight), room);
    }

    /// Promotes or aborts the canary based on its replicas' responses.
    fn judge(&mut self, rollout: &Rollout, weight: u8, auto: AutoPromote) {
        let service = self.name.clone();
        let (tried, settled) = (self.deployed.template(), self.settled_template());
        let Some(trial) = &rollout.trial else {
            let trial = Trial {
                since: self.view.counted_at(),
                tried: self.view.tally_of_template(self.name, tried),
                settled: self.view.tally_of_template(self.name, settled),
            };
            self.step(Step::Try { service, trial });
            return;
        };
        let counted = |template, tally| self.view.counted_of_template(self.name, template, tally, trial.since).counters;
        let (canary, stable) = (counted(tried, &trial.tried), counted(settled, &trial.settled));
        let (requests, failures) = (canary.requests, canary.failures());
        let until = trial.since + auto.after;
        let good =
            (requests - failures).saturating_mul(10_000) >= requests.saturating_mul(auto.success_per_10_000.into());
        let seconds = self.view.now.since(trial.since).as_secs();
        match good {
            true if self.view.now >= until && requests >= TRIAL_REQUESTS_MIN => {
                let because = format!("{} in {seconds} s", succeeded(&canary));
                self.step(Step::Promote { service, because });
            }
            false if failures >= TRIAL_FAILURES_MIN || self.view.now >= until && requests >= TRIAL_REQUESTS_MIN => {
                let success_per_10_000 = auto.success_per_10_000.into();
                let failure =
                    self.explained(FailureCause::CanaryErrors { canary: &canary, stable: &stable, success_per_10_000 });
                self.give_up(rollout, failure);
            }
            true | false => self.wait(Waiting::ForMeasurement {
                revision: rollout.to,
                weight,
                until,
                requests,
                requests_min: TRIAL_REQUESTS_MIN,
            }),
        }
    }

    fn settled_template(&self) -> Revision {
        self.deployed.settled_record().map_or_else(Revision::default, |record| record.template)
    }

    /// Outside a rollout, maintains the desired number of target replicas, with none on a drained node.
    fn keep(&mut self, room: &mut Capacity<'a>) {
        let wanted = self.deployed.wanted() as usize;
        if wanted > 0 && self.deployed.is_unreleased() {
            // No replica starts if the release command of a first deploy failed.
            let release = self.deployed.attempts.release_of(self.deployed.template());
            let number = release.map_or(0, |attempt| attempt.number);
            self.wait(Waiting::ForAttempt { number });
            return;
        }
        // An aborted first deploy may have left a replica that serves after all.
        let is_left_over = !self.stale.is_empty();
        self.stale.extend(self.fresh.extract_if(.., |standing| standing.drained));
        self.start_prepared();
        self.release_gpus();
        match self.excludes() {
            true if is_left_over || wanted == 0 || self.could_replace(wanted) => self.retire_all_stale(),
            true => {}
            false if is_left_over => self.retire_stale_safely(wanted, self.least(wanted), usize::MAX),
            // Other nodes may lack capacity, so replicas stay until they are replaced.
            false => self.retire_stale_safely(wanted, wanted, usize::MAX),
        }
        self.place_up_to(wanted, usize::MAX, room);
        if is_left_over {
            self.take_over_gpus(room);
        }
        self.retire_excess(wanted);
        self.wait_for_fresh();
        if self.deployed.settled.is_none() && wanted > 0 && self.fresh.len() == wanted {
            self.recover();
        }
    }

    /// Places up to `wanted` new replicas while the total number of serving replicas is below `limit`.
    fn place_up_to(&mut self, wanted: usize, limit: usize, room: &mut Capacity<'a>) {
        if self.fresh.len() >= wanted {
            return;
        }
        if let Some(needs) = self.missing_dependency() {
            self.wait(Waiting::ForDependency { service: needs });
            return;
        }
        // A volume has a single holder, which must be gone, not merely stopping.
        if self.must_wait() {
            self.prepare_up_to(wanted, room);
            return;
        }
        let draining = self.next.steps.iter().filter(|s| matches!(s, Step::Drain { .. })).count();
        let serving = self.fresh.len() + self.stale.len() - draining.min(self.stale.len());
        let missing = wanted - self.fresh.len();
        for _ in 0..missing.min(limit.saturating_sub(serving)) {
            match room.place(self.name, self.spec) {
                Ok(node) => self.place(Step::Place { service: self.name.clone(), node }, room),
                Err(refused) => {
                    self.wait(Waiting::ForRoom { refused });
                    return;
                }
            }
        }
    }

    /// Whether new replicas must wait until the existing ones are gone.
    fn must_wait(&self) -> bool {
        self.excludes() && !(self.stale.is_empty() && self.leaving.is_empty() && self.removed_writers.is_empty())
    }

    /// Places prepared replicas, which start after the existing ones have exited and reuse their capacity.
    fn prepare_up_to(&mut self, wanted: usize, room: &mut Capacity<'a>) {
        let mut without = room.clone();
        for standing in self.stale.iter().chain(&self.leaving) {
            without.give_back(standing.placement);
        }
        for (_, placement) in &self.removed_writers {
            without.give_back(placement);
        }
        for _ in self.fresh.len()..wanted {
            match without.place(self.name, self.spec) {
                Ok(node) => {
                    room.set_aside_as(&without, node, self.name, self.spec);
                    self.place(Step::Prepare { service: self.name.clone(), node }, room);
                }
                Err(refused) => {
                    self.wait(Waiting::ForRoom { refused });
                    return;
                }
            }
        }
    }

    /// Whether the new replicas are only waiting for the old ones to exit.
    fn could_replace(&self, wanted: usize) -> bool {
        self.fresh.len() >= wanted && self.fresh.iter().all(PlacedReplica::could_start)
    }

    /// Starts prepared replicas as soon as nothing blocks them.
    fn start_prepared(&mut self) {
        if self.must_wait() {
            return;
        }
        let startable = self.fresh.iter().filter(|s| s.is_prepared() && !self.awaits_gpus(s));
        for replica in startable.map(|s| s.id).collect::<Vec<_>>() {
            self.step(Step::Start { replica });
        }
    }

    fn retire_all_stale(&mut self) {
        for replica in self.stale.iter().map(|s| s.id).collect::<Vec<_>>() {
            self.step(Step::Drain { replica });
        }
    }

    /// The guaranteed number of ready replicas during a replacement.
    fn least(&self, wanted: usize) -> usize {
        wanted.saturating_sub(self.spec.deploy.max_unavailable as usize)
    }

    /// Retires as many old replicas as possible while `least` stay ready. Unready ones go first, because they do not
    /// reduce availability.
    fn retire_stale_safely(&mut self, wanted: usize, least: usize, limit: usize) {
        let mut ready = self.fresh.iter().chain(&self.stale).filter(|s| s.is_ready()).count();
        let mut stale = self.stale.clone();
        stale.sort_by_key(|s| (s.is_ready(), s.id));
        // An unready stale replica may be the only one and about to recover. It is retired only when a new one is ready
        // or no replicas are desired.
        let fresh_ready = self.fresh.iter().filter(|s| s.is_ready()).count();
        let proven = fresh_ready > 0 || wanted == 0 || self.spec.deploy.max_surge == 0;
        // It is also retired if its revision was abandoned.
        let forward = self.deployed.rollout.as_ref().is_some_and(|rollout| rollout.direction == Direction::Forward);
        let mut total = self.fresh.len() + stale.len();
        for standing in stale {
            // Without surge, and if no ready replica can be retired, an unready one frees the slot.
            let makes_room = self.fresh.len() < wanted && total >= limit && ready <= least;
            let may_go = match standing.is_ready() {
                true => ready > least && proven,
                // The replica may be healthy, and its node may soon be reachable again.
                false if standing.silent && !standing.lost => proven && (ready >= least.max(1) || wanted == 0),
                false => fresh_ready > 0 || ready >= least.max(1) || wanted == 0 || !forward || makes_room,
            };
            if !may_go {
                continue;
            }
            total -= 1;
            if standing.is_ready() {
                ready -= 1;
            }
            self.step(Step::Drain { replica: standing.id });
        }
    }

    /// Retires surplus replicas: unready ones first, then those on a drained node or the node with the most replicas,
    /// then the newest. A packed service instead empties the node with the fewest of its replicas.
    fn retire_excess(&mut self, wanted: usize) {
        let excess = self.fresh.len().saturating_sub(wanted);
        let mut fresh = self.fresh.clone();
        let older_beside = |one: &PlacedReplica<'_>| {
            let is_beside =
                |other: &&PlacedReplica<'_>| other.placement.node == one.placement.node && other.id < one.id;
            self.fresh.iter().filter(is_beside).count()
        };
        if self.spec.placement.strategy == PlacementStrategy::Binpack && self.spec.placement.spread.is_none() {
            let on = |node| self.fresh.iter().filter(|other| other.placement.node == node).count();
            fresh.sort_by_key(|s| (s.is_ready(), !s.drained, on(s.placement.node), Reverse((s.placement.node, s.id))));
        } else {
            fresh.sort_by_key(|s| (s.is_ready(), Reverse((s.drained, older_beside(s), s.id))));
        }
        for standing in fresh.into_iter().take(excess) {
            let replica = standing.id;
            self.step(match standing.is_prepared() {
                true => Step::Stop { replica, erase: false },
                false => Step::Drain { replica },
            });
        }
    }

    fn wait_for_fresh(&mut self) {
        let waiting: Vec<Waiting> = self
            .fresh
            .iter()
            .filter(|standing| !standing.is_ready() && !standing.lost)
            .filter(|standing| !(standing.is_prepared() && standing.could_start()))
            .map(|standing| Waiting::ForReady {
                replica: standing.id,
                // The wait restarts for a replica that has been ready. Otherwise it counts from placement, regardless
                // of retries.
                since: match standing.report {
                    Some(report) if report.ready_after_ms.is_some() => report.since,
                    Some(_) | None => standing.placement.since,
                },
                trouble: standing.report.and_then(|report| report.trouble.clone()),
            })
            .collect();
        self.next.waiting.extend(waiting);
    }

    fn missing_dependency(&self) -> Option<Label> {
        job::missing_dependency(self.view, self.name, self.deployed)
    }

    fn settle(&mut self, rollout: &Rollout, outcome: Outcome) {
        let failure = match &rollout.direction {
            Direction::Forward => None,
            Direction::Back { why } => Some(why.clone()),
        };
        let receipt = Box::new(self.receipt(rollout, outcome, failure));
        self.step(Step::Settle { service: self.name.clone(), receipt });
    }

    fn receipt(&self, rollout: &Rollout, outcome: Outcome, failure: Option<RolloutFailure>) -> Receipt {
        let counted_at = self.view.counted_at();
        let (before, during): (Window, Window) = match &rollout.baseline {
            Some(baseline) => {
                let counted = self.view.counted_since(self.name, &baseline.tally, baseline.at);
                (baseline.before.clone(), Window::between(baseline.at, counted_at, &counted))
            }
            None => Default::default(),
        };
        Receipt {
            revision: rollout.to,
            from: rollout.from,
            outcome,
            started: rollout.started,
            ended: self.view.now,
            replaced: rollout.replaced,
            before,
            during: Window { cut: during.cut.saturating_add(rollout.cut), ..during },
            after: None,
            failure,
            gap_ms: self.gap_ms(rollout, outcome),
            was_ready: outcome != Outcome::Done && rollout.verification.is_some(),
            tally: self.view.tally(self.name),
        }
    }

    /// The time from the removal of the old replicas until the new ones served, if the new ones had to wait for the
    /// old.
    fn gap_ms(&self, rollout: &Rollout, outcome: Outcome) -> Option<u64> {
        let left = rollout.left.filter(|_| outcome == Outcome::Done)?;
        let verified_from = rollout.verification.as_ref().map(|verification| verification.started);
        let served = verified_from.filter(|started| *started >= left).unwrap_or(self.view.now);
        u64::try_from(served.since(left).as_millis()).ok()
    }

    fn is_canary(&self, rollout: &Rollout) -> bool {
        matches!(self.strategy(), Strategy::Canary { .. })
            && rollout.direction == Direction::Forward
            && !rollout.promoted
            && !self.is_settled_template(rollout)
            && self.deployed.settled_record().is_some_and(|settled| settled.spec.job.is_none())
            && self.deployed.wanted() > 0
            // A cluster of version 1 cannot start the old revision again.
            && (!self.stale.is_empty() || self.view.state.version >= ClusterVersion::V2)
    }

    fn strategy(&self) -> Strategy {
        if self.is_exclusive { Strategy::Recreate } else { self.spec.deploy.strategy }
    }

    /// Whether old and new replicas must not run concurrently.
    fn excludes(&self) -> bool {
        self.strategy() == Strategy::Recreate
    }

    fn step(&mut self, step: Step) {
        self.next.steps.push(step);
    }

    /// Adds a step that places the replica for which `room` has just reserved capacity.
    fn place(&mut self, step: Step, room: &Capacity<'_>) {
        self.next.steps.push(step);
        self.next.steps.extend(room.gpu_step());
    }

    fn wait(&mut self, waiting: Waiting) {
        self.next.waiting.push(waiting);
    }
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let mut deadlines = Vec::new();
    for (id, placement) in &view.state.placements {
        let Some(deployed) = view.state.services.get(&placement.service) else { continue };
        let deploy = &deployed.spec().deploy;
        match placement.state {
            PlacementState::Serve | PlacementState::Prepare => {
                let report = view.inventory.replica(placement.node, *id);
                let ready = report.is_some_and(|report| report.phase == Phase::Ready);
                if deployed.rollout.is_some() && !ready {
                    let from = ready_from(placement, report, view.now);
                    let begun = report.map_or(from, |report| report.since.max(from));
                    for since in [from, begun] {
                        deadlines.push((since + deploy.ready_timeout, "a new replica should be ready"));
                    }
                }
            }
            PlacementState::Drain { .. } => {
                let unrouted = view.inventory.unrouted_since(*id);
                deadlines.extend(unrouted.map(|since| (since + deploy.drain_timeout, "a drain ends")));
            }
            PlacementState::Stop { .. } | PlacementState::Once { .. } => {}
        }
    }
    for deployed in view.state.services.values() {
        if let Some(rollout) = &deployed.rollout {
            let deploy = &deployed.spec().deploy;
            if let (Some(trial), Some(auto)) = (&rollout.trial, deploy.auto_promote) {
                deadlines.push((trial.since + auto.after, "a canary is evaluated"));
            }
            let limit = rollout.started + deploy.ready_timeout + deploy.drain_timeout;
            deadlines.push((limit, "a rollout's placement times out"));
        }
    }
    deadlines.into_iter().filter(|(at, _)| *at > view.now).min_by_key(|(at, _)| *at)
}
