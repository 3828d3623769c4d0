//! Places the PostgreSQL [standby](crate::postgres::standby) of a service, and starts the switchovers that let its primary be
//! updated, drained or shut down without stopping the database.
//!
//! A rollout replaces the standby first, so a revision that fails there never reaches the primary. After the switchover,
//! the old primary's copy gets a standby of the new revision. Without a usable standby, or if the primary has failed, the
//! rollout replaces the primary stop-first like any replica with a volume. So it does, once the standby has run the
//! revision, with a primary that has [unlogged rows or slots](crate::postgres::standby::local_state).
//!
//! Some settings take effect only at a start, so the switchover waits for a standby that has started with the primary's
//! configuration files.
//!
//! A standby is not replaced while its successor would reject Orca's [password](orca_model::postgres::standby::password).
//!
//! The standby's copy is never detached or retired unless the primary is serving, because it may be the only one left.

#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ServiceName};
use orca_model::postgres::standby::password::PasswordTest;
use orca_model::postgres::standby::report::{Configuration, Problem};
use orca_model::postgres::standby::step::StandbyStep;
use orca_model::postgres::standby::{AloneReason, Mode, StandbyCopy};
use orca_model::report::replica::Phase;
use orca_model::report::waiting::{NodeRejection, StandbyWait, WaitReason};
use orca_model::state::postgres::standby::has_same_login;
use orca_model::state::{Availability, Direction, Placement, PlacementState, Rollout, RolloutFailure};
use orca_model::volume::VolumeRecord;

use super::{Capacity, FAILURES_MAX, PlacedReplica, RolloutPass};
use crate::plan::cause::FailureCause;
use crate::postgres::standby::local_state::switchover_warning;
use crate::postgres::standby::{Blocker, blocker, check_switchover, primary_system_id};
use crate::view::View;

/// How long a standby's node may be unreachable before another node gets a new copy. It covers a reboot.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(120);
/// How long a rollout waits for a first copy that makes no progress, unless `ready_timeout` is longer. It covers the
/// checkpoint before a large copy, and the flush to disk after it.
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A volume that has a standby copy.
struct Pair<'a> {
    volume: VolumeName,
    record: &'a VolumeRecord,
    copy: &'a StandbyCopy,
}

/// How the standby's configuration files relate to those of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StandbyConfiguration {
    /// It has started with the same files, or a node does not report them.
    Current,
    Different,
    /// It has adopted the files after its start.
    NeedsRestart,
    /// It failed to start with them, and runs with earlier ones.
    PreventsStart,
}

/// Why the password of a new standby keeps a rollout from replacing the running one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PasswordWait {
    Untested,
    Rejected,
}

impl<'a> RolloutPass<'a> {
    /// Whether a switchover is in progress. No replica may change meanwhile, but a missing standby is placed.
    pub(super) fn waits_for_switchover(&mut self) -> bool {
        let is_switching = self.pair().is_some_and(|pair| pair.record.standby.mode == Mode::Switching)
            && self.standby.is_some()
            && self.deployed.desired_replicas() > 0;
        if is_switching {
            self.wait_for_standby(StandbyWait::Switchover);
        }
        is_switching
    }

    /// Creates, moves, places and stops the standby. Returns whether it has added a step, on which the other decisions
    /// depend.
    pub(super) fn maintain_standby(&mut self, capacity: &mut Capacity<'a>) -> bool {
        let step_count = self.plan.steps.len();
        match self.pair() {
            _ if self.deployed.desired_replicas() == 0 => self.stop_standby(),
            Some(pair) => self.maintain_pair(&pair, capacity),
            None if self.standby.is_some() => self.stop_standby(),
            None if self.view.state.has_exclusive_replica(self.name) => {}
            None => self.create_standby(capacity),
        }

        self.explain_drain(capacity);
        self.plan.steps.len() > step_count
    }

    /// Advances a rollout by way of the standby. Returns false if the primary is up to date, or must be replaced
    /// stop-first.
    pub(super) fn updates_standby_first(&mut self, rollout: &Rollout, capacity: &mut Capacity<'a>) -> bool {
        let Some(pair) = self.pair() else { return false };
        let [primary] = self.outdated[..] else { return false };
        // A primary restarts after an abandoned switchover.
        let has_failed = has_failed_as_primary(&primary) && !has_abandoned_switchover(&pair, rollout);
        // A prepared replica shows that a stop-first replacement has begun.
        if !self.updated.is_empty()
            || self.deployed.desired_replicas() == 0
            || has_failed
            || !can_take_over(self.view, pair.copy.node)
        {
            return false;
        }

        let step_count = self.plan.steps.len();
        let Some(awaited) = self.advance_standby_update(&pair, rollout, capacity) else { return false };
        let is_progressing = self.plan.steps.len() > step_count || !self.terminating.is_empty();

        match self.standby_update_failure(&pair, rollout).filter(|_| !is_progressing) {
            None => self.wait_for_standby(awaited),
            Some(failure) if rollout.direction == Direction::Forward => self.abort(rollout, failure),
            // A rollback has no alternative.
            Some(_) => return false,
        }
        true
    }

    /// Whether the end of a rollout waits until the standby protects the data again. A new copy may take hours, and is
    /// not awaited.
    pub(super) fn awaits_protection(&self, rollout: &Rollout) -> bool {
        let Some((pair, standby)) = self.pair().zip(self.standby) else { return false };

        pair.copy.has_data
            && pair.record.standby.mode != Mode::Protected
            && !standby.is_node_unreachable
            && !self.has_failed(&standby)
            && !self.has_standby_timed_out(rollout)
    }

    /// Stops the standby together with a primary that is replaced stop-first, so that both start with the new revision.
    pub(super) fn stop_standby_with_primary(&mut self) {
        let is_primary_draining =
            self.outdated.iter().any(|primary| self.plan.steps.contains(&Step::Drain { replica: primary.id }));
        if is_primary_draining {
            self.stop_standby();
        }
    }

    /// Stops the standby's replica and keeps its copy. It has no clients, so it needs no drain.
    pub(super) fn stop_standby(&mut self) {
        let Some(standby) = self.standby else { return };

        // Commits would otherwise wait until the next plan.
        let attached = self.pair().filter(|pair| pair.record.standby.mode != Mode::Alone && self.is_primary_serving());
        if let Some(pair) = attached {
            self.step(StandbyStep::Detach(AloneReason::Maintenance).on(&pair.volume));
        }
        self.step(Step::Stop { replica: standby.id, erase: false });
    }

    pub(super) fn wait_for_standby(&mut self, awaited: StandbyWait) {
        let waiting = WaitReason::ForStandby { awaited };
        if !self.plan.waiting.contains(&waiting) {
            self.wait(waiting);
        }
    }

    fn pair(&self) -> Option<Pair<'a>> {
        let (volume, record) = self.view.state.standby_record(self.name)?;
        // A renamed service finds the copy of its predecessor, until that is retired.
        let copy = record.standby.copy.as_ref().filter(|copy| copy.service == self.name.service)?;
        Some(Pair { volume, record, copy })
    }

    fn is_primary_serving(&self) -> bool {
        primary_system_id(self.view, self.name).is_some()
    }

    /// Whether the service has data that a standby would lack.
    fn has_other_volume(&self) -> bool {
        self.view.state.detected_volumes(self.name, self.spec).next().is_some()
    }

    fn has_replica_on(&self, node: NodeId) -> bool {
        self.view.state.placements_of(self.name).any(|(_, placement)| placement.node == node)
    }

    /// Whether a node other than those of the two copies can run a standby.
    fn has_spare_node(&self, record: &VolumeRecord, capacity: &Capacity<'a>) -> bool {
        capacity.node_for_standby(self.name, self.spec, record.node).is_ok()
    }

    fn create_standby(&mut self, capacity: &mut Capacity<'a>) {
        let Some((volume, record)) = self.view.state.standby_record(self.name) else { return };
        let Some(system_id) = primary_system_id(self.view, self.name) else { return };
        if record.standby.copy.is_some() || !self.outdated.is_empty() || self.has_other_volume() {
            return;
        }

        let node = capacity.node_for_standby(self.name, self.spec, record.node).ok();
        if let Some(node) = node.filter(|node| !self.has_replica_on(*node))
            && capacity.place_standby_on(node, self.name, self.spec).is_ok()
        {
            self.step(StandbyStep::Create { service: self.name.service.clone(), node, system_id }.on(&volume));
            self.place(Step::PlaceStandby { service: self.name.clone(), node }, capacity);
        }
    }

    fn maintain_pair(&mut self, pair: &Pair<'a>, capacity: &mut Capacity<'a>) {
        if let Some(reason) = self.retirement_reason(pair, capacity).filter(|_| self.is_primary_serving()) {
            return self.step(StandbyStep::Retire { reason }.on(&pair.volume));
        }
        if let Some(reason) = self.switchover_reason(pair).filter(|_| may_switch_over(self.view, self.name)) {
            return self.step(StandbyStep::BeginSwitchover { reason }.on(&pair.volume));
        }
        // The rollout replaces the standby of an outdated primary.
        if !self.outdated.is_empty() {
            return;
        }

        match self.standby {
            Some(standby) if standby.placement.revision == self.deployed.template() => {}
            Some(_) if pair.record.standby.mode == Mode::Alone || self.is_primary_serving() => self.stop_standby(),
            Some(_) => {}
            // The standby's status shows that it has no replica.
            None => _ = self.place_standby(pair.copy.node, capacity),
        }
    }

    /// Why the standby's copy must be replaced by one on another node.
    fn retirement_reason(&self, pair: &Pair<'a>, capacity: &Capacity<'a>) -> Option<String> {
        if self.has_other_volume() {
            return Some("the service has data in another volume".to_owned());
        }

        let node = self.view.state.nodes.get(&pair.copy.node)?;
        let time_since_contact = self.view.inventory.time_since_contact(pair.copy.node, self.view.now);
        let condition = match node.availability {
            Availability::Leave => return Some(format!("node {} is being removed", node.name)),
            Availability::Drain => "is drained",
            Availability::Serve if node.dead && time_since_contact >= REPLACEMENT_DELAY => "is dead",
            Availability::Serve => return None,
        };
        self.has_spare_node(pair.record, capacity).then(|| format!("node {} {condition}", node.name))
    }

    /// Why the primary must leave its node. The rollout of an outdated primary has its own switchover.
    fn switchover_reason(&self, pair: &Pair<'a>) -> Option<String> {
        let node = self.view.state.nodes.get(&pair.record.node)?;
        if self.view.inventory.is_shutting_down(pair.record.node) {
            return Some(format!("node {} is shutting down", node.name));
        }

        let is_standby_current = self.standby?.placement.revision == self.deployed.template();
        (node.availability != Availability::Serve && self.outdated.is_empty() && is_standby_current)
            .then(|| format!("node {} is drained", node.name))
    }

    /// Places a standby on the node of its copy, as soon as the previous replica there is gone.
    fn place_standby(&mut self, node: NodeId, capacity: &mut Capacity<'a>) -> Result<(), NodeRejection> {
        if !self.has_replica_on(node) {
            capacity.place_standby_on(node, self.name, self.spec)?;
            self.place(Step::PlaceStandby { service: self.name.clone(), node }, capacity);
        }
        Ok(())
    }

    /// Reports why a drained node still has a copy.
    fn explain_drain(&mut self, capacity: &Capacity<'a>) {
        let state = self.view.state;
        let Some((_, record)) = state.standby_record(self.name) else { return };
        let copy = record.standby.copy.as_ref();
        let mut nodes =
            copy.map(|copy| copy.node).into_iter().chain([record.node]).filter_map(|id| state.nodes.get(&id));
        if self.deployed.desired_replicas() == 0 || nodes.all(|node| node.availability == Availability::Serve) {
            return;
        }

        let awaited = match copy.filter(|copy| can_take_over(self.view, copy.node)) {
            Some(copy) if copy.has_data => StandbyWait::Protection,
            Some(_) => StandbyWait::Copy,
            None if self.has_spare_node(record, capacity) && !self.has_other_volume() => StandbyWait::Copy,
            None => StandbyWait::Node,
        };
        self.wait_for_standby(awaited);
    }

    /// Takes the next step towards the switchover of a rollout. Returns `None` if the standby cannot run the target,
    /// or lacks state that a restart of the primary keeps.
    fn advance_standby_update(
        &mut self,
        pair: &Pair<'a>,
        rollout: &Rollout,
        capacity: &mut Capacity<'a>,
    ) -> Option<StandbyWait> {
        let node = pair.copy.node;
        let Some(standby) = self.standby else {
            return is_fit_or_unknown(&self.place_standby(node, capacity)).then_some(StandbyWait::Protection);
        };

        // A new container would start the copy again.
        if is_copying(pair, &standby) && !self.has_copy_stalled(&standby) {
            return Some(StandbyWait::Copy);
        }

        if self.password_wait(pair, rollout).is_some() {
            return Some(StandbyWait::Switchover);
        }

        if standby.placement.revision != self.deployed.template() {
            let mut after_exit = capacity.clone();
            after_exit.release_replica(standby.placement);
            if !is_fit_or_unknown(&after_exit.place_standby_on(node, self.name, self.spec)) {
                return None;
            }
            if self.is_primary_serving() {
                self.stop_standby();
            }
        } else if standby.is_confirmed_ready() && may_switch_over(self.view, self.name) {
            match self.standby_configuration() {
                StandbyConfiguration::Current if switchover_warning(self.view, self.name).is_some() => return None,
                StandbyConfiguration::Current => {
                    let reason = format!("{} is being deployed", self.deployed.target);
                    self.step(StandbyStep::BeginSwitchover { reason }.on(&pair.volume));
                }
                StandbyConfiguration::NeedsRestart => self.stop_standby(),
                // A restart of the primary keeps its configuration.
                StandbyConfiguration::Different if self.has_standby_timed_out(rollout) => return None,
                StandbyConfiguration::Different | StandbyConfiguration::PreventsStart => {}
            }
        }

        Some(if pair.record.standby.mode == Mode::Protected {
            StandbyWait::Switchover
        } else {
            StandbyWait::Protection
        })
    }

    fn password_wait(&self, pair: &Pair<'a>, rollout: &Rollout) -> Option<PasswordWait> {
        let primary = self.outdated.first()?;
        let report = primary.report?.postgres.as_ref()?.password.as_ref()?;
        let running = &self.deployed.revisions.get(&primary.placement.revision)?.spec;
        let replaces_standby = pair.copy.has_data && self.standby?.placement.revision != self.deployed.template();
        // A revision with another login may be the correction.
        if !replaces_standby || rollout.direction != Direction::Forward || !has_same_login(running, self.spec) {
            return None;
        }

        let is_current = report.test == PasswordTest::current(self.view.state, self.name);
        if is_current || self.has_standby_timed_out(rollout) {
            report.is_rejected.then_some(PasswordWait::Rejected)
        } else {
            Some(PasswordWait::Untested)
        }
    }

    fn standby_configuration(&self) -> StandbyConfiguration {
        let Some(standby) = &self.standby else { return StandbyConfiguration::Different };
        let Some((own, wanted)) = configuration_of(standby).zip(self.outdated.first().and_then(configuration_of))
        else {
            return StandbyConfiguration::Current;
        };

        // The start that failed may have been that of an earlier replica, with another cause.
        let has_exited = standby.report.is_some_and(|report| report.restarts > 0);
        if own.digest != wanted.digest {
            StandbyConfiguration::Different
        } else if !own.has_changed_since_start {
            StandbyConfiguration::Current
        } else if own.was_reverted && has_exited {
            StandbyConfiguration::PreventsStart
        } else {
            StandbyConfiguration::NeedsRestart
        }
    }

    /// Why the target revision cannot take over by a switchover.
    fn standby_update_failure(&self, pair: &Pair<'a>, rollout: &Rollout) -> Option<RolloutFailure> {
        if let Some(standby) = self.standby.filter(|standby| is_copying(pair, standby)) {
            let reason = "the copy to the standby makes no progress; the service's log has the cause";
            return self.has_copy_stalled(&standby).then(|| self.describe_failure(FailureCause::Switchover { reason }));
        }

        if self.password_wait(pair, rollout) == Some(PasswordWait::Rejected) && self.has_standby_timed_out(rollout) {
            let reason = "the database rejects the password that a new standby would get, so the standby was kept; \
                          make the role's password and POSTGRES_PASSWORD equal with `ALTER ROLE` or `orca secrets set`";
            return Some(self.describe_failure(FailureCause::Switchover { reason }));
        }

        if let Some(standby) = self.standby.filter(|standby| standby.placement.revision == self.deployed.template()) {
            if let Some(Problem::Unsuitable { reason }) = problem_of(&standby) {
                return Some(self.describe_failure(FailureCause::Switchover { reason }));
            }
            if self.standby_configuration() == StandbyConfiguration::PreventsStart {
                let reason = "the standby cannot start with the primary's configuration files; correct the last `ALTER \
                              SYSTEM` or edit, for which the service's log has the error";
                return Some(self.describe_failure(FailureCause::Switchover { reason }));
            }
            if self.has_failed(&standby) {
                let cause = FailureCause::Replica { spec: self.spec, id: standby.id, report: standby.report };
                return Some(self.describe_failure(cause));
            }
        }

        let reason = match check_switchover(self.view, self.name) {
            _ if has_abandoned_switchover(pair, rollout) => "the switchover did not finish in time".to_owned(),
            Err(Blocker::Busy { .. }) | Ok(()) => return None,
            Err(_) if !self.has_standby_timed_out(rollout) => return None,
            Err(other) => blocker(self.view, self.name).unwrap_or(other).to_string(),
        };
        Some(self.describe_failure(FailureCause::Switchover { reason: &reason }))
    }

    fn has_copy_stalled(&self, standby: &PlacedReplica<'_>) -> bool {
        let now = self.view.now;
        let progress_at = self.view.inventory.standby_progress_at(standby.placement.node, standby.id);
        let active_at = standby.ready_timeout_start(now).max(progress_at.unwrap_or_default());
        now.since(active_at) >= COPY_STALL_TIMEOUT.max(self.spec.deploy.ready_timeout)
    }

    /// Whether the standby has had `ready_timeout` to start and to catch up.
    fn has_standby_timed_out(&self, rollout: &Rollout) -> bool {
        let now = self.view.now;
        let placed_at = self.standby.map(|standby| standby.ready_timeout_start(now)).unwrap_or_default();
        now.since(placed_at.max(rollout.started)) >= self.spec.deploy.ready_timeout
    }
}

/// Whether a replica on a machine that is shutting down keeps running: a primary until its switchover has ended, and a
/// standby until the primary no longer waits for it.
pub(super) fn delays_shutdown(view: View<'_>, name: &ServiceName, placement: &Placement) -> bool {
    let Some((_, record)) = view.state.standby_record(name) else { return false };
    let mode = record.standby.mode;

    match placement.state {
        PlacementState::Serve => mode == Mode::Switching || may_switch_over(view, name),
        PlacementState::Standby => mode != Mode::Alone && primary_system_id(view, name).is_some(),
        PlacementState::Prepare
        | PlacementState::Drain { .. }
        | PlacementState::Stop { .. }
        | PlacementState::RunOnce { .. } => false,
    }
}

fn may_switch_over(view: View<'_>, name: &ServiceName) -> bool {
    let record = view.state.standby_record(name);
    record.is_some_and(|(_, record)| !record.standby.has_recent_switchover_failure(view.now))
        && check_switchover(view, name).is_ok()
}

fn has_abandoned_switchover(pair: &Pair<'_>, rollout: &Rollout) -> bool {
    pair.record.standby.switchover_failed_at.is_some_and(|at| at >= rollout.started)
}

/// Whether a standby on this node may become the primary in a planned switchover.
fn can_take_over(view: View<'_>, node: NodeId) -> bool {
    view.state.nodes.get(&node).is_some_and(|node| !node.dead && node.availability == Availability::Serve)
}

/// An unreachable node soon either reports again or is declared dead.
fn is_fit_or_unknown(placement: &Result<(), NodeRejection>) -> bool {
    matches!(placement, Ok(()) | Err(NodeRejection::Unreachable))
}

fn problem_of<'a>(replica: &PlacedReplica<'a>) -> Option<&'a Problem> {
    replica.report?.postgres.as_ref()?.problem.as_ref()
}

fn configuration_of<'a>(replica: &PlacedReplica<'a>) -> Option<&'a Configuration> {
    replica.report?.postgres.as_ref()?.configuration.as_ref()
}

/// Whether the first copy of a standby is in progress, and does not keep failing.
fn is_copying(pair: &Pair<'_>, standby: &PlacedReplica<'_>) -> bool {
    let has_failed = standby.report.is_some_and(|report| {
        report.failures >= FAILURES_MAX
            || report.current_error.as_ref().is_some_and(|error| error.cause.prevents_start())
    });
    !pair.copy.has_data && !has_failed && problem_of(standby).is_none()
}

/// Whether a primary cannot take part in a switchover. The rollout may be the correction, so it must not wait for one.
fn has_failed_as_primary(primary: &PlacedReplica<'_>) -> bool {
    let Some(report) = primary.report else { return false };
    let is_unresponsive = report.postgres.as_ref().is_some_and(|postgres| postgres.is_unresponsive);
    let cannot_attach_standby = report.postgres.as_ref().is_some_and(|postgres| postgres.cannot_attach_standby);
    let has_problem = problem_of(primary).is_some_and(|problem| !matches!(problem, Problem::Failed { .. }));

    report.phase == Phase::BackOff || is_unresponsive || cannot_attach_standby || has_problem
}
