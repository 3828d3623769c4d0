//! Spreads a service again if its replicas share one node because another node was unavailable when they were placed.
//! Otherwise the next reboot or failure of that one node would interrupt the service.
//!
//! The leader records each such placement. Once the same move has been possible without interruption for a delay, it
//! stores the moves, and `rollout/moves.rs` executes them like those of `orca rebalance`. Each attempt doubles the delay
//! for its node, so an unstable node soon gets no replicas back. The attempts are replicated. The timers are local to
//! the leader, and a new leader restarts them.

use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Engine;
use orca_model::spec::Service;
use orca_model::state::moves::{Move, MovePhase};
use orca_model::state::spread::{SpreadAttempt, SpreadRecord};
use orca_model::state::{Availability, DeployedService, PlacementState, State};
use orca_model::status::rebalance::RebalanceBlocker;
use orca_model::time::Timestamp;

use super::rebalance::service_blocker;
use crate::schedule::{Capacity, RelocationReason};
use crate::view::View;

/// How long a node must have been available. The first delay is short, because the next node often reboots soon.
const DELAY: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(30 * 60));
/// How long an attempt increases the delay for its node.
const ATTEMPT_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// A replica that has failed to start this often needs the operator.
const ATTEMPTS_MAX: u32 = 3;

/// The timers of one leader.
#[derive(Debug, Default)]
pub struct Spreader {
    timers: SortedMap<ServiceName, Timer>,
}

#[derive(Debug, Clone, Copy)]
struct Timer {
    /// The node of the first move, or `None` if the awaited nodes have returned and cannot run a replica.
    target: Option<NodeId>,
    due_at: Timestamp,
}

/// What a service with a pending record needs now.
enum Decision {
    Wait,
    Finish,
    /// These moves start if they stay possible until the timer expires. Without moves, the record is then finished.
    AfterDelay(Vec<Move>),
}

impl Spreader {
    /// The steps that must precede `planned_steps`, the other steps of the same plan.
    pub fn next(&mut self, view: View<'_>, planned_steps: &[Step]) -> Vec<Step> {
        let previous_timers = std::mem::take(&mut self.timers);
        let placed: SortedSet<&ServiceName> = planned_steps.iter().filter_map(placed_service).collect();
        let mut steps: Vec<Step> = placed.iter().filter_map(|name| record_placement(view, name)).collect();

        let mut capacity = None;
        for (name, record) in &view.state.spread_records {
            if !record.is_pending() || placed.contains(name) {
                continue;
            }

            match decide(view, name, record, &mut capacity) {
                Decision::Wait => {}
                Decision::Finish => steps.push(finish(name, record)),
                Decision::AfterDelay(moves) => {
                    let target = moves.first().map(|first| first.to);
                    let running = previous_timers.get(name).copied().filter(|timer| timer.target == target);
                    let timer = running.unwrap_or(Timer { target, due_at: view.now + delay(record, target, view.now) });

                    // The timer is kept after it expires, because the plan may be refused.
                    self.timers.insert(name.clone(), timer);
                    if view.now >= timer.due_at {
                        steps.push(start_attempt(name, record, moves, view.now));
                    }
                }
            }
        }

        steps
    }

    /// When the next timer expires.
    pub fn deadline(&self, now: Timestamp) -> Option<(Timestamp, &'static str)> {
        let due_at = self.timers.values().map(|timer| timer.due_at).filter(|at| *at > now).min();
        due_at.map(|at| (at, "a service is due to be spread"))
    }
}

/// The moves that would spread a service whose replicas share one node. There are none if it must not move now.
/// `capacity` is computed when it is first needed, and keeps the reservations for the moves.
pub fn plan_moves<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &DeployedService,
    capacity: &mut Option<Capacity<'a>>,
) -> Vec<Move> {
    let Some(from) = shared_node(view.state, name).filter(|_| service_blocker(view, name, deployed).is_none()) else {
        return Vec::new();
    };
    if view.inventory.is_shutting_down(from) {
        return Vec::new();
    }

    let capacity = capacity.get_or_insert_with(|| Capacity::without_transient_load(view));

    // The newest replica moves first, and the oldest stays.
    let replicas: Vec<ReplicaId> = serving_replicas(view.state, name).into_keys().skip(1).collect();
    let moves = replicas.into_iter().rev().map_while(|replica| {
        let to = capacity.relocate(name, deployed.spec(), from, RelocationReason::Spread)?;
        Some(Move { replica, from, to, phase: MovePhase::Pending })
    });
    moves.collect()
}

fn placed_service(step: &Step) -> Option<&ServiceName> {
    if let Step::Place { service, .. } | Step::PlaceSettled { service, .. } = step { Some(service) } else { None }
}

/// The step that records the unavailable nodes for a service that gets a new replica.
fn record_placement(view: View<'_>, name: &ServiceName) -> Option<Step> {
    let deployed = view.state.services.get(name).filter(|deployed| deployed.desired_replicas() > 1)?;
    let nodes = view.state.nodes.keys().copied();
    let unavailable: Vec<NodeId> = nodes.filter(|node| is_unavailable(view, *node, deployed.spec())).collect();
    if unavailable.is_empty() {
        return None;
    }

    let stored = view.state.spread_records.get(name);
    let mut record = stored.cloned().unwrap_or_default();
    record.awaited_nodes.extend(unavailable);
    record.attempt_count = 0;
    (stored != Some(&record)).then(|| Step::Spread { service: name.clone(), record, moves: Vec::new() })
}

/// Whether a node is meant to run replicas, but cannot run one of this service at the moment.
fn is_unavailable(view: View<'_>, node: NodeId, spec: &Service) -> bool {
    let View { state, inventory, now, .. } = view;
    let has_runtime = inventory
        .node_report(node)
        .is_some_and(|report| spec.is_module() || matches!(report.facts.container_engine, Engine::Ready { .. }));
    let is_dead = state.nodes.get(&node).is_some_and(|record| record.dead);
    let is_down = is_dead || inventory.is_unreachable(node, now) || inventory.is_shutting_down(node);

    accepts_replicas(state, node) && (is_down || !has_runtime)
}

fn accepts_replicas(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|record| record.availability == Availability::Serve && !record.witness)
}

fn decide<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    record: &SpreadRecord,
    capacity: &mut Option<Capacity<'a>>,
) -> Decision {
    let state = view.state;
    let Some(deployed) = state.services.get(name) else { return Decision::Wait };
    if state.moves.get(name).is_some_and(|moves| moves.iter().any(Move::is_open)) {
        return Decision::Wait;
    }

    // An operator who drains a node decides when it gets replicas again.
    if record.attempt_count >= ATTEMPTS_MAX || !record.awaited_nodes.iter().any(|node| accepts_replicas(state, *node)) {
        return Decision::Finish;
    }

    match service_blocker(view, name, deployed) {
        Some(blocker) if is_temporary(&blocker) => return Decision::Wait,
        None if shared_node(state, name).is_some() => {}
        Some(_) | None => return Decision::Finish,
    }

    let moves = plan_moves(view, name, deployed, capacity);
    let awaits_node = record.awaited_nodes.iter().any(|node| is_unavailable(view, *node, deployed.spec()));
    if moves.is_empty() && awaits_node { Decision::Wait } else { Decision::AfterDelay(moves) }
}

fn is_temporary(blocker: &RebalanceBlocker) -> bool {
    matches!(
        blocker,
        RebalanceBlocker::Removal
            | RebalanceBlocker::Rollout
            | RebalanceBlocker::NotReady
            | RebalanceBlocker::Dependency(_)
    )
}

/// The node that has all replicas of a service with more than one. The replicas of a drained node move anyway.
fn shared_node(state: &State, name: &ServiceName) -> Option<NodeId> {
    let replicas = serving_replicas(state, name);
    let node = *replicas.values().next()?;

    let is_shared = replicas.len() > 1 && replicas.values().all(|other| *other == node);
    (is_shared && accepts_replicas(state, node)).then_some(node)
}

fn serving_replicas(state: &State, name: &ServiceName) -> SortedMap<ReplicaId, NodeId> {
    let serving = state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    serving.map(|(id, placement)| (id, placement.node)).collect()
}

fn delay(record: &SpreadRecord, target: Option<NodeId>, now: Timestamp) -> Duration {
    let attempt_count = recent_attempts(record, now).iter().filter(|attempt| Some(attempt.node) == target).count();
    DELAY.delay_after(u32::try_from(attempt_count + 1).unwrap_or(u32::MAX))
}

fn recent_attempts(record: &SpreadRecord, now: Timestamp) -> Vec<SpreadAttempt> {
    record.recent_attempts.iter().copied().filter(|attempt| now.since(attempt.at) < ATTEMPT_RETENTION).collect()
}

fn start_attempt(name: &ServiceName, record: &SpreadRecord, moves: Vec<Move>, now: Timestamp) -> Step {
    let Some(first) = moves.first() else { return finish(name, record) };

    let mut attempts = recent_attempts(record, now);
    attempts.push(SpreadAttempt { node: first.to, at: now });
    let record = SpreadRecord { attempt_count: record.attempt_count + 1, recent_attempts: attempts, ..record.clone() };
    Step::Spread { service: name.clone(), record, moves }
}

fn finish(name: &ServiceName, record: &SpreadRecord) -> Step {
    let record = SpreadRecord { recent_attempts: record.recent_attempts.clone(), ..SpreadRecord::default() };
    Step::Spread { service: name.clone(), record, moves: Vec::new() }
}
