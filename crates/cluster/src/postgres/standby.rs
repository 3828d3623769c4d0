//! Decides the roles of a PostgreSQL primary and its [standby](orca_model::postgres::standby), from their nodes' reports. The
//! [rollout](crate::plan::rollout) places the replicas, and starts a switchover for a deploy, a drain or a shutdown.
//!
//! No acknowledged commit is lost, because of these rules:
//!
//! 1. A standby is promoted only from the modes `Protected` and `Switching`, unless a user forces it.
//! 2. The primary stops waiting for the standby only after `Alone` is committed, never after a local timeout.
//! 3. `Protected` begins only when the primary has passed the [barrier](orca_model::postgres::standby::role).
//! 4. Reports from other epochs are ignored.
//! 5. A node stores its role before it acts on it. After a restore of the state, nothing starts until both copies are
//!    reported.
//! 6. The name of a standby is never reused.
//!
//! The mode leaves `Protected` for `Alone` only while the primary runs. If both fail, the first to return can continue.

pub mod apply;
pub(crate) mod blocker;
pub(crate) mod guard;
pub mod local_state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::postgres::standby::report::{Link, PostgresReport, Problem, ServerState, UNRESPONSIVE_AFTER};
use orca_model::postgres::standby::step::StandbyStep;
use orca_model::postgres::standby::{AloneReason, Mode, SWITCHOVER_BACKOFF, StandbyCopy};
use orca_model::state::Placement;
use orca_model::time::Timestamp;
use orca_model::volume::{VolumeRecord, VolumeStatus};

pub use self::blocker::{Blocker, blocker, check_forced_promotion, check_switchover};
use crate::view::View;
use crate::volume::copies::reported_copies;

/// How long a switchover may take, including the primary's checkpoint, before the primary is restarted.
pub const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after a failure before a standby joins again or is replaced, so that a persistent fault does not make
/// commits wait all the time.
pub const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The inputs of a decision, apart from the volume's record.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub now: Timestamp,
    /// The service is not stopped, scaled to zero or being removed.
    pub is_running: bool,
    pub primary: Member<'a>,
    pub standby: Member<'a>,
}

/// The node and the replica of one copy.
#[derive(Debug, Clone, Copy)]
pub struct Member<'a> {
    pub node: NodeStatus,
    /// A replica is placed in this role.
    pub is_placed: bool,
    /// The last report of that replica, from any epoch.
    pub report: Option<&'a PostgresReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeStatus {
    Up,
    ShuttingDown,
    /// Its last report may be outdated, but it is not declared dead yet.
    Unreachable,
    /// It is declared dead, or was removed.
    Dead,
}

impl<'a> Facts<'a> {
    fn of(view: View<'a>, service: &ServiceName, record: &VolumeRecord) -> Facts<'a> {
        let state = view.state;
        let standby_node = record.standby.copy.as_ref().map(|copy| copy.node);
        Facts {
            now: view.now,
            is_running: state.services.get(service).is_some_and(|deployed| deployed.desired_replicas() > 0),
            primary: Member::of(view, Some(record.node), state.primary_replica(service)),
            standby: Member::of(view, standby_node, state.standby_replica(service)),
        }
    }

    /// The same facts without the reports that are from another epoch or from an unreachable node.
    fn in_epoch(self, epoch: u64) -> Facts<'a> {
        Facts { primary: self.primary.in_epoch(epoch), standby: self.standby.in_epoch(epoch), ..self }
    }
}

impl<'a> Member<'a> {
    fn of(view: View<'a>, node: Option<NodeId>, replica: Option<(ReplicaId, &Placement)>) -> Member<'a> {
        let replica = replica.filter(|(_, placement)| Some(placement.node) == node);
        let report = replica.and_then(|(id, placement)| view.inventory.replica(placement.node, id));
        Member {
            node: node.map_or(NodeStatus::Dead, |node| node_status(view, node)),
            is_placed: replica.is_some(),
            report: report.and_then(|report| report.postgres.as_deref()),
        }
    }

    fn in_epoch(self, epoch: u64) -> Member<'a> {
        let is_reporting = self.is_placed && matches!(self.node, NodeStatus::Up | NodeStatus::ShuttingDown);
        Member { report: self.report.filter(|report| is_reporting && report.epoch == epoch), ..self }
    }

    fn state(&self) -> ServerState {
        self.report.map_or(ServerState::Down, |report| report.state)
    }

    /// A problem that rules out synchronous replication.
    fn problem(&self) -> Option<&'a Problem> {
        self.report?.problem.as_ref().filter(|problem| !matches!(problem, Problem::Failed { .. }))
    }

    fn is_unresponsive(&self) -> bool {
        self.report.is_some_and(|report| report.is_unresponsive && !report.is_paused)
    }

    /// Whether it is a primary that responds, on a node that stays up.
    fn is_working_primary(&self) -> bool {
        self.node == NodeStatus::Up
            && matches!(self.state(), ServerState::Primary { .. })
            && self.report.is_some_and(|report| !report.is_unresponsive && !report.is_paused)
    }

    /// Whether it is a standby that would serve after a promotion.
    fn is_promotable(&self) -> bool {
        self.node == NodeStatus::Up
            && matches!(self.state(), ServerState::Standby { .. })
            && self.problem().is_none()
            && !self.is_unresponsive()
    }

    fn link(&self) -> Option<Link> {
        if let ServerState::Primary { link, .. } = self.state() { Some(link) } else { None }
    }
}

/// The next steps, at most one for each volume.
pub fn next(view: View<'_>) -> Vec<Step> {
    let steps = view.state.volumes.iter().filter_map(|(volume, record)| {
        let step = match &record.standby.copy {
            Some(copy) if record.standby.awaited_copies.is_empty() => pair_step(view, volume, record, copy),
            Some(_) | None => confirmation(view, record),
        };
        Some(step?.on(volume))
    });
    steps.collect()
}

/// When the result of [`next`], or the rollout's next switchover, would change with time alone.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let records = view.state.volumes.values().map(|record| &record.standby).filter(|record| record.copy.is_some());
    let deadlines = records.flat_map(|record| {
        let of_mode = match record.mode {
            Mode::Alone => Some((record.since + RETRY_DELAY, "a standby may join again")),
            Mode::Switching => Some((record.since + SWITCHOVER_TIMEOUT, "a switchover times out")),
            Mode::Joining | Mode::Protected => None,
        };
        let retry = record.switchover_failed_at.map(|at| (at + SWITCHOVER_BACKOFF, "a switchover may be repeated"));
        [of_mode, retry]
    });
    deadlines.flatten().filter(|(at, _)| *at > view.now).min_by_key(|(at, _)| *at)
}

/// The system identifier of a primary from which a new standby can be copied.
pub fn primary_system_id(view: View<'_>, service: &ServiceName) -> Option<u64> {
    let (_, record) = view.state.standby_record(service).filter(|(_, record)| record.status == VolumeStatus::Ready)?;
    let primary = Facts::of(view, service, record).in_epoch(record.standby.epoch).primary;
    let is_unsuitable = matches!(primary.problem(), Some(Problem::Unsuitable { .. }));
    primary.report.filter(|_| primary.is_working_primary() && !is_unsuitable)?.system_id
}

/// The next transition of a volume that has a standby copy.
pub fn decide(record: &VolumeRecord, facts: &Facts<'_>) -> Option<StandbyStep> {
    let copy = record.standby.copy.as_ref()?;
    let facts = facts.in_epoch(record.standby.epoch);
    if !facts.is_running {
        // A one-off command may change the data of a stopped service.
        let keeps_primary = facts.primary.node == NodeStatus::Up && record.status == VolumeStatus::Ready;
        return (keeps_primary && record.standby.mode != Mode::Alone)
            .then_some(StandbyStep::Detach(AloneReason::Maintenance));
    }

    match record.standby.mode {
        Mode::Alone => decide_alone(record, copy, &facts),
        Mode::Joining => detachment(&facts).or_else(|| {
            let has_passed = matches!(facts.primary.state(), ServerState::Primary { has_passed_barrier: true, .. });
            // The standby's report shows that its node has stored a role which forbids a new copy.
            (has_passed && facts.primary.problem().is_none() && facts.standby.is_promotable())
                .then_some(StandbyStep::Protect)
        }),
        Mode::Protected => failover(record, &facts).or_else(|| detachment(&facts)),
        Mode::Switching => decide_switching(record, &facts),
    }
}

fn node_status(view: View<'_>, node: NodeId) -> NodeStatus {
    if view.state.nodes.get(&node).is_none_or(|record| record.dead) {
        NodeStatus::Dead
    } else if view.inventory.is_unreachable(node, view.now) {
        NodeStatus::Unreachable
    } else if view.inventory.is_shutting_down(node) {
        NodeStatus::ShuttingDown
    } else {
        NodeStatus::Up
    }
}

fn pair_step(view: View<'_>, volume: &VolumeName, record: &VolumeRecord, copy: &StandbyCopy) -> Option<StandbyStep> {
    let service = ServiceName::new(volume.project.clone(), copy.service.clone());
    let facts = Facts::of(view, &service, record);
    let step = decide(record, &facts);

    let reason = if view.state.services.get(&service).is_none_or(|deployed| deployed.removal.is_some()) {
        "its service is removed"
    } else if view.state.standby_volume(&service).as_ref() == Some(volume) {
        return step;
    } else if primary_failure(record, &facts.in_epoch(record.standby.epoch).primary).is_some() {
        // The standby may have the only copy of the data.
        return step;
    } else {
        "its service no longer has `standby`"
    };
    Some(StandbyStep::Retire { reason: reason.to_owned() })
}

/// Ends the wait for a copy whose label the record accounts for. By then, a label with a later epoch has made the copy
/// current or has blocked the volume; see [`volume_copies`](crate::volume::copies).
fn confirmation(view: View<'_>, record: &VolumeRecord) -> Option<StandbyStep> {
    let awaited = &record.standby.awaited_copies;
    if awaited.is_empty() {
        return None;
    }

    let (_, found) = reported_copies(view).into_iter().find(|(node, found)| {
        let is_compared = found.label.as_ref().is_some_and(|label| record.includes(label))
            || record.copy_history.has_conflict_at(*node, &found.location);
        awaited.contains(&found.location) && record.has_copy(*node, &found.location) && is_compared
    })?;
    Some(StandbyStep::Confirm { location: found.location.clone() })
}

fn decide_alone(record: &VolumeRecord, copy: &StandbyCopy, facts: &Facts<'_>) -> Option<StandbyStep> {
    let Facts { now, primary, standby, .. } = *facts;
    if !copy.has_data && matches!(standby.state(), ServerState::Standby { .. }) {
        return Some(StandbyStep::MarkCopied);
    }
    if !primary.is_working_primary() {
        return None;
    }

    let may_retry = now >= record.standby.since + RETRY_DELAY;
    if let Some(problem) = standby.problem().filter(|problem| problem.needs_new_copy()) {
        return may_retry.then(|| StandbyStep::Retire { reason: problem.to_string() });
    }

    let has_failed = matches!(record.standby.alone_reason, AloneReason::StandbyLost | AloneReason::SwitchoverFailed);
    let is_ready = primary.link() == Some(Link::CaughtUp) && primary.problem().is_none() && standby.is_promotable();
    (is_ready && (may_retry || !has_failed)).then_some(StandbyStep::Join)
}

fn decide_switching(record: &VolumeRecord, facts: &Facts<'_>) -> Option<StandbyStep> {
    // The position after the checkpoint's record is greater than the record's location.
    if let ServerState::ShutDown { checkpoint } = facts.primary.state()
        && let ServerState::Standby { replayed: Some(replayed), .. } = facts.standby.state()
        && replayed > checkpoint
        && facts.standby.is_promotable()
    {
        return Some(StandbyStep::FinishSwitchover);
    }
    if let Some(step) = failover(record, facts) {
        return Some(step);
    }

    // A primary whose node goes down cannot restart, and only this mode permits the failover that follows.
    let can_restart = facts.primary.node == NodeStatus::Up && record.status == VolumeStatus::Ready;
    let has_timed_out = facts.now >= record.standby.since + SWITCHOVER_TIMEOUT;
    (can_restart && (has_timed_out || standby_loss(facts).is_some()))
        .then_some(StandbyStep::Detach(AloneReason::SwitchoverFailed))
}

fn failover(record: &VolumeRecord, facts: &Facts<'_>) -> Option<StandbyStep> {
    let reason = primary_failure(record, &facts.primary).filter(|_| facts.standby.is_promotable())?;
    Some(StandbyStep::FailOver { reason })
}

/// Why the primary must be replaced.
fn primary_failure(record: &VolumeRecord, primary: &Member<'_>) -> Option<String> {
    if primary.node == NodeStatus::Dead {
        Some("the primary's node was lost".to_owned())
    } else if record.status == VolumeStatus::Missing {
        Some("the primary's volume is missing".to_owned())
    } else {
        let seconds = UNRESPONSIVE_AFTER.as_secs();
        primary.is_unresponsive().then(|| format!("the primary accepted no connection for {seconds} s"))
    }
}

fn detachment(facts: &Facts<'_>) -> Option<StandbyStep> {
    standby_loss(facts).filter(|_| facts.primary.is_working_primary()).map(StandbyStep::Detach)
}

/// Why the primary must stop waiting for the standby.
fn standby_loss(facts: &Facts<'_>) -> Option<AloneReason> {
    let Facts { primary, standby, .. } = facts;
    if standby.node == NodeStatus::Dead {
        return Some(AloneReason::StandbyLost);
    }
    if standby.node == NodeStatus::ShuttingDown || !standby.is_placed {
        return Some(AloneReason::Maintenance);
    }

    let has_failed = primary.link() == Some(Link::Stalled)
        || primary.problem().is_some()
        || standby.problem().is_some()
        || standby.is_unresponsive();
    has_failed.then_some(AloneReason::StandbyLost)
}
