//! Stops the services with `sleep_after` that are idle, and starts them again when they are needed.
//!
//! A request can arrive while the decision to sleep is on its way to the nodes, so it has two steps. In the phase
//! *pending*, the replicas leave the routing tables, and new requests are held. They are stopped only when every node
//! has acknowledged those tables in a report that shows no use. Otherwise they return to the tables.
//!
//! The idle time is measured in the leader's memory, and starts again with a new leader.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::operation::{Operation, OperationKind, OperationStatus};
use orca_model::report::traffic::Demand;
use orca_model::report::waiting::WaitReason;
use orca_model::state::sleep::SleepPhase;
use orca_model::state::{DeployedService, PlacementState, State};
use orca_model::time::Timestamp;

use crate::view::View;

#[derive(Debug, Default)]
pub struct Sleeper {
    /// The services that have `sleep_after` or are still waking. The value is `None` until one is first evaluated.
    services: SortedMap<ServiceName, Option<Activity>>,
    deadline: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
struct Activity {
    /// The sum of the nodes' counts at the last evaluation.
    count: u64,
    /// It was in use at the last evaluation, and therefore at some time after it.
    was_busy: bool,
    idle_since: Timestamp,
}

/// What one evaluation has found for a service.
#[derive(Debug, Clone, Copy)]
struct Inputs {
    /// A client or another service needs it now, or has used it since the last evaluation.
    is_needed: bool,
    /// An operation copies its volumes.
    is_copied: bool,
    idle_until: Timestamp,
}

impl Sleeper {
    pub fn handle_changes(&mut self, state: &State, changed: &SortedSet<ServiceName>) {
        for name in changed {
            if state.services.get(name).is_some_and(|it| it.spec().sleep_after.is_some() || it.sleep.is_some()) {
                self.services.entry(name.clone()).or_default();
            } else {
                self.services.remove(name);
            }
        }
    }

    /// `waiting` has the wait reasons of the last plan.
    pub fn next(&mut self, view: View<'_>, waiting: &SortedMap<ServiceName, Vec<WaitReason>>) -> Vec<Step> {
        self.deadline = None;
        if self.services.is_empty() {
            return Vec::new();
        }

        let dependencies = needed_dependencies(view.state, self.services.keys(), waiting);
        let copied: SortedSet<ServiceName> =
            view.state.operations.active().flat_map(|operation| copied_services(view.state, operation)).collect();

        let mut steps = Vec::new();
        for (name, activity) in &mut self.services {
            let Some(deployed) = view.state.services.get(name) else { continue };
            let inputs = measure(view, name, deployed, activity, dependencies.contains(name), copied.contains(name));

            let (phase, deadline) = next_phase(view, name, deployed, inputs);
            if phase != deployed.sleep.as_ref().map(|sleep| sleep.phase) {
                steps.push(Step::SetSleep { service: name.clone(), phase });
            }
            self.deadline = self.deadline.into_iter().chain(deadline.filter(|at| *at > view.now)).min();
        }
        steps
    }

    pub fn deadline(&self, now: Timestamp) -> Option<(Timestamp, &'static str)> {
        self.deadline.filter(|at| *at > now).map(|at| (at, "a service may fall asleep"))
    }
}

/// The services that must run because others cannot start without them.
fn needed_dependencies<'a>(
    state: &'a State,
    sleepers: impl Iterator<Item = &'a ServiceName>,
    waiting: &'a SortedMap<ServiceName, Vec<WaitReason>>,
) -> SortedSet<ServiceName> {
    let is_waking = |name: &&ServiceName| {
        state.services.get(name).is_some_and(|deployed| deployed.sleep_phase() == Some(SleepPhase::Waking))
    };
    let is_blocked = |reasons: &[WaitReason]| reasons.iter().any(|it| matches!(it, WaitReason::ForDependency { .. }));
    let blocked = waiting.iter().filter(|(_, reasons)| is_blocked(reasons)).map(|(name, _)| name);

    let dependants = sleepers.filter(is_waking).chain(blocked);
    let specs = dependants.filter_map(|name| Some((name, state.services.get(name)?.spec())));
    specs
        .flat_map(|(name, spec)| {
            spec.depends_on.iter().map(|label| ServiceName::new(name.project.clone(), label.clone()))
        })
        .collect()
}

/// The services whose volumes an operation is about to copy. They run during the copy: one that a request starts in the
/// middle of it would change the files, and a backup may have to run a command in a replica.
pub fn copied_services(state: &State, operation: &Operation) -> Vec<ServiceName> {
    let copies = matches!(operation.kind, OperationKind::Backup { .. } | OperationKind::PreviewCopy { .. });
    let volumes = operation.volume_sets.first().filter(|_| copies && operation.status == OperationStatus::Running);
    volumes.into_iter().flatten().flat_map(|volume| state.services_using(volume)).collect()
}

fn measure(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    activity: &mut Option<Activity>,
    is_dependency: bool,
    is_copied: bool,
) -> Inputs {
    let mut demand = Demand::default();
    let mut has_traffic = false;
    for (node, report) in view.inventory.all() {
        let Demand { count, open } = report.traffic.demand.get(name).copied().unwrap_or_default();
        // The requests in the last report of a lost node never end.
        let is_current = !view.inventory.is_unreachable(node, view.now);
        demand.add(Demand { count, open: if is_current { open } else { 0 } });
        has_traffic |=
            is_current && view.state.placements_of(name).any(|(id, _)| report.traffic.in_flight.contains_key(&id));
    }

    let phase = deployed.sleep_phase();
    let idle_since = if phase == Some(SleepPhase::Asleep) { Timestamp::default() } else { view.now };
    let activity = activity.get_or_insert(Activity { count: demand.count, was_busy: false, idle_since });

    // A restart of a node changes the count too, and must not wake every service.
    let was_used = demand.count != activity.count && phase != Some(SleepPhase::Asleep);
    let is_busy = demand.open > 0 || has_traffic;
    let is_needed = is_busy || was_used || is_dependency;
    // The idle time starts at readiness. A service that was woken only for a copy falls asleep after it.
    let is_starting = phase == Some(SleepPhase::Waking) || phase.is_none() && !is_settled(view, name, deployed);
    if is_needed || activity.was_busy || is_starting && !is_copied {
        activity.idle_since = view.now;
    }
    activity.count = demand.count;
    activity.was_busy = is_busy || is_starting && !is_copied;

    Inputs { is_needed, is_copied, idle_until: activity.idle_since + deployed.spec().sleep_after.unwrap_or_default() }
}

/// The phase that the service should be in, and when that may change with time alone.
fn next_phase(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    Inputs { is_needed, is_copied, idle_until }: Inputs,
) -> (Option<SleepPhase>, Option<Timestamp>) {
    let (Some(phase), Some(sleep)) = (deployed.sleep_phase(), &deployed.sleep) else {
        let is_idle = deployed.spec().sleep_after.is_some() && idle_until <= view.now && !is_copied;
        return ((is_idle && may_fall_asleep(view, name, deployed)).then_some(SleepPhase::Pending), Some(idle_until));
    };

    match phase {
        SleepPhase::Pending if is_needed || is_copied || !may_fall_asleep(view, name, deployed) => (None, None),
        SleepPhase::Pending if view.acknowledged(sleep.generation) => (Some(SleepPhase::Asleep), None),
        SleepPhase::Asleep if is_needed || is_copied => (Some(SleepPhase::Waking), None),
        SleepPhase::Pending | SleepPhase::Asleep => (Some(phase), None),
        SleepPhase::Waking if sleep.phase != phase => (Some(phase), None),
        SleepPhase::Waking => {
            // From then on, it is a service that fails to start like any other.
            let until = sleep.since + deployed.wake_timeout();
            let has_ended = ready_count(view, name) > 0 || deployed.desired_replicas() == 0 || until <= view.now;
            ((!has_ended).then_some(phase), Some(until))
        }
    }
}

/// Whether it has exactly its desired replicas, all ready, and nothing is in progress.
fn is_settled(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    let desired = deployed.desired_replicas() as usize;
    deployed.rollout.is_none()
        && deployed.settled.is_some()
        && desired > 0
        && view.state.placements_of(name).count() == desired
        && ready_count(view, name) == desired
}

fn ready_count(view: View<'_>, name: &ServiceName) -> usize {
    let serving = view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
    serving.filter(|(id, placement)| view.serving_report(*id, placement).is_some()).count()
}

/// A node that the leader cannot reach may have requests, and could not report the next one.
fn may_fall_asleep(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    let is_reporting_or_gone =
        view.state.nodes.iter().filter(|(_, node)| !node.witness).all(|(id, node)| {
            !view.inventory.is_unreachable(*id, view.now) || node.dead && !view.is_reached_by_peer(*id)
        });
    is_reporting_or_gone && !deployed.is_down && is_settled(view, name, deployed)
}
