//! Stops the replicas of a machine that is shutting down, and leaves their containers in place for the next boot. Nothing
//! is started, restarted or probed from then on.
//!
//! When the replicas that may call it have stopped (see `order`), a replica is *withdrawn*: it is reported as stopping, so
//! that the leader removes it from the routing tables. It is stopped when the leader has seen it drain. Without a leader,
//! the node removes it from its own tables, and waits only for its own proxy. Every wait has a time limit.

mod order;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredState, ShutdownStep};
use orca_model::id::ReplicaId;
use orca_model::report::traffic::InFlight;
use orca_model::route::Tables;
use orca_model::time::Timestamp;

use self::order::StopRank;
use super::replica::{NextOperation, PendingOperation, Replica, Stage};
use super::{ActionId, Reconciler, Task};

/// How long the node waits for a leader's first step, and for a new leader. It covers an election.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long replicas keep serving while their successors start. It covers the pull of an ordinary image.
const SUCCESSOR_WAIT_MAX: Duration = Duration::from_secs(60);
/// After this time, no request or job delays a stop, so that the drains of a long chain of dependencies do not add up.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct Shutdown {
    started_at: Timestamp,
    ranks: SortedMap<ReplicaId, StopRank>,
    leader_seen_at: Timestamp,
    /// There has been no leader for [`LEADER_WAIT_MAX`].
    is_leaderless: bool,
    /// The withdrawn replicas to which the local proxy has no requests, if there is no leader.
    idle_replicas: SortedSet<ReplicaId>,
    /// The stop of each one-off replica. It keeps its stage, so that its exit is reported as its result.
    job_stops: SortedMap<ReplicaId, ActionId>,
}

impl Reconciler {
    /// Begins the shutdown of the machine.
    pub fn handle_shutdown(&mut self, now: Timestamp) {
        self.shutdown.get_or_insert_with(|| Shutdown {
            started_at: now,
            ranks: order::ranks(&self.desired),
            leader_seen_at: now,
            is_leaderless: false,
            idle_replicas: SortedSet::new(),
            job_stops: SortedMap::new(),
        });
        self.replicas.activate_all();
        self.changed = true;
        self.reconcile(now);
    }

    /// Advances the shutdown, which has no timers: drivers call this once per report interval. `in_flight` has the requests
    /// of the local proxy.
    pub fn handle_shutdown_progress(
        &mut self,
        has_leader: bool,
        in_flight: &SortedMap<ReplicaId, InFlight>,
        now: Timestamp,
    ) {
        // The counts are final only if the tables without these replicas are in use.
        let unrouted = self.replicas.keys().filter(|id| self.is_unrouted_locally(**id) && self.apply_action.is_none());
        let idle_replicas = unrouted.filter(|id| !in_flight.get(*id).is_some_and(has_requests)).copied().collect();

        let Some(shutdown) = &mut self.shutdown else { return };
        if has_leader {
            shutdown.leader_seen_at = now;
        }
        shutdown.is_leaderless = now.since(shutdown.leader_seen_at) >= LEADER_WAIT_MAX;
        shutdown.idle_replicas = idle_replicas;

        self.reconcile(now);
    }

    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Whether the machine is shutting down, and no replica that can be stopped is running.
    pub fn is_shutdown_complete(&self) -> bool {
        let is_any_running = self.has_desired_state && self.replicas.values().any(|replica| self.may_run(replica));
        self.is_shutting_down() && self.has_discovered && !is_any_running
    }

    /// Whether the shutdown replaces the replica's ordinary operations. One that the leader has stopped is removed as usual,
    /// and a primary is stopped for its switchover.
    pub(super) fn is_suspended(&self, replica: &Replica) -> bool {
        self.is_shutting_down()
            && !(replica.is_demoted() && matches!(replica.stage, Stage::Running(_)))
            && !matches!(replica.desired_phase(), DesiredPhase::Stop | DesiredPhase::StopAndErase)
    }

    /// Whether the node must remove the replica from its tables, because no leader does.
    pub(super) fn is_unrouted_locally(&self, id: ReplicaId) -> bool {
        self.shutdown.as_ref().is_some_and(|shutdown| shutdown.is_leaderless)
            && self.replicas.get(&id).is_some_and(|replica| replica.withdrawn_at.is_some())
    }

    /// Withdraws or stops the replica, if that is due.
    pub(super) fn advance_shutdown(&mut self, id: ReplicaId, now: Timestamp) {
        let Some(shutdown) = &self.shutdown else { return };
        let Some(replica) = self.replicas.get(&id) else { return };
        if !matches!(replica.stage, Stage::Running(_) | Stage::Unreadable(_)) || shutdown.job_stops.contains_key(&id) {
            return;
        }

        if replica.withdrawn_at.is_some() {
            if shutdown.is_drained(replica, now) {
                self.stop_for_shutdown(id, now);
            }
        } else if !shutdown.awaits_successor(replica, now)
            && !self.replicas.values().any(|other| self.may_run(other) && shutdown.precedes(other, replica))
            && let Some(replica) = self.replicas.get_mut(&id)
        {
            replica.withdrawn_at = Some(now);
            replica.since = now;
            self.changed = true;
        }
    }

    fn stop_for_shutdown(&mut self, id: ReplicaId, now: Timestamp) {
        let desired = self.replicas.get(&id).and_then(|replica| replica.desired.clone());
        let Some(job) = desired.filter(|desired| desired.phase == DesiredPhase::RunOnce) else {
            self.dispatch(id, NextOperation::Stop, now);
            return;
        };

        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.is_stopped_by_shutdown = true;
        }

        let action = self.queue_action(Some(id), |replica| Task::Stop { replica, grace: job.deploy.stop_grace });
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.job_stops.insert(id, action);
        }
    }

    /// Whether the replica may have a process. A stop that has failed is not repeated, because the engine is unavailable.
    fn may_run(&self, replica: &Replica) -> bool {
        if let Some(action) = self.shutdown.as_ref().and_then(|shutdown| shutdown.job_stops.get(&replica.id)) {
            return self.pending_actions.contains_key(action);
        }

        matches!(
            replica.stage,
            Stage::Running(_)
                | Stage::Unreadable(_)
                | Stage::Busy(
                    _,
                    PendingOperation::Starting | PendingOperation::Restarting | PendingOperation::Stopping
                )
        )
    }
}

impl Shutdown {
    /// Whether `first` must have stopped before `second` is withdrawn.
    fn precedes(&self, first: &Replica, second: &Replica) -> bool {
        first.service.project == second.service.project && self.rank(first.id) < self.rank(second.id)
    }

    fn rank(&self, id: ReplicaId) -> StopRank {
        self.ranks.get(&id).copied().unwrap_or_default()
    }

    fn awaits_successor(&self, replica: &Replica, now: Timestamp) -> bool {
        let wait_max = match replica.shutdown_step() {
            // A leader of an earlier release sends no steps.
            None => LEADER_WAIT_MAX,
            Some(ShutdownStep::AwaitSuccessor) => SUCCESSOR_WAIT_MAX,
            Some(ShutdownStep::Drain | ShutdownStep::Stop) => Duration::ZERO,
        };
        !self.is_leaderless && now.since(self.started_at) < wait_max
    }

    /// Whether a withdrawn replica may be stopped. A one-off replica has its drain timeout to finish.
    fn is_drained(&self, replica: &Replica, now: Timestamp) -> bool {
        let Some(desired) = &replica.desired else { return true };
        let has_timed_out = replica.withdrawn_at.is_some_and(|at| now.since(at) >= desired.deploy.drain_timeout)
            || now.since(self.started_at) >= DRAIN_WAIT_MAX;
        let is_idle = desired.shutdown_step == Some(ShutdownStep::Stop) || self.idle_replicas.contains(&replica.id);

        has_timed_out || is_idle && desired.phase != DesiredPhase::RunOnce
    }
}

/// Clients never close pooled connections, so only requests count.
fn has_requests(in_flight: &InFlight) -> bool {
    in_flight.requests > in_flight.connections.saturating_add(in_flight.flows)
}

/// The form in which a desired state is stored during a shutdown. The replicas keep their routes from `tables_before`,
/// because there may be no leader to restore them after the boot. The steps must not apply to the next shutdown.
pub fn checkpoint_for_next_boot(desired: &DesiredState, tables_before: &Tables) -> DesiredState {
    let mut stored = desired.clone();
    stored.tables.ingress.clone_from(&tables_before.ingress);
    for replica in stored.replicas.values_mut() {
        Arc::make_mut(replica).shutdown_step = None;
    }

    for (id, replica) in desired.replicas.iter().filter(|(_, replica)| replica.is_running()) {
        let Some(before) = tables_before.services.get(&replica.service) else { continue };
        let Some(backend) = before.backends.iter().find(|backend| backend.replica == *id) else { continue };
        let Some(upstream) = stored.tables.services.get_mut(&replica.service) else { continue };

        if upstream.replicas().all(|listed| listed.replica != *id) {
            let upstream = Arc::make_mut(upstream);
            upstream.leaving.remove(id);
            upstream.backends.push(backend.clone());
        }
    }

    stored
}
