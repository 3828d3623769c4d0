//! The autoscaler. At a fixed interval it computes the replicas that each service's [`load`] needs, and changes the
//! count only if every result in the stabilization window agrees on the direction.
//!
//! Only the count is replicated. The windows are local to the leader, so a new leader keeps the count until it has
//! measured a whole window. The rollout planner adds and drains the replicas as for any other count.

mod load;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::autoscale::{Autoscale, Evaluation, ScalingConstraint};
use orca_model::collections::SortedMap;
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::state::{DeployedService, PlacementState};
use orca_model::time::Timestamp;

use self::load::{CpuHistory, Demand, RequestCounts};
use crate::schedule::Capacity;
use crate::view::View;

/// Nodes sample CPU use at the same interval.
const EVALUATE_EVERY: Duration = Duration::from_secs(5);
/// The request rate is the average of this many intervals.
const RATE_INTERVALS: usize = 2;

#[derive(Debug, Default)]
pub struct Autoscaler {
    due: Timestamp,
    services: SortedMap<ServiceName, History>,
}

/// The result of one evaluation of all autoscaled services.
#[derive(Debug, Default)]
pub struct Decision {
    pub steps: Vec<Step>,
    pub evaluations: SortedMap<ServiceName, Evaluation>,
}

/// The recent measurements of one service, oldest first.
#[derive(Debug, Default)]
struct History {
    cpu: CpuHistory,
    requests: VecDeque<RequestCounts>,
    /// The needed counts. The first one is older than both windows, unless measuring started later.
    needed: VecDeque<(Timestamp, u32)>,
}

impl Autoscaler {
    /// Returns `None` if no evaluation is due.
    pub fn next(&mut self, view: View<'_>) -> Option<Decision> {
        if view.now < self.due {
            return None;
        }
        self.due = view.now + EVALUATE_EVERY;
        let mut previous = std::mem::take(&mut self.services);
        let mut decision = Decision::default();
        // Computed only if a service grows, and shared, so that two services do not count on the same capacity.
        let mut capacity = None;
        for (name, deployed) in &view.state.services {
            let current = deployed.desired_replicas();
            let Some(autoscale) = deployed.spec().autoscale.as_deref().filter(|_| current > 0) else { continue };
            let history = self.services.entry(name.clone()).or_insert(previous.remove(name).unwrap_or_default());
            let demand = history.measure(view, name, autoscale, current);
            let needed = demand.map_or(current, |demand| demand.needed(current));
            // New replicas distort the load, and a rollback may need the old ones.
            let is_blocked_by_rollout = deployed.rollout.is_some() && needed < current;
            history.record(view.now, if is_blocked_by_rollout { current } else { needed }, autoscale);
            let Some(Demand { load, .. }) = demand else { continue };

            let stabilized = autoscale.clamp_replicas(history.stabilized(view.now, current, autoscale));
            let replicas = match stabilized > current {
                true => max_placeable_count(
                    view,
                    name,
                    deployed,
                    stabilized,
                    capacity.get_or_insert_with(|| Capacity::new(view)),
                ),
                false => stabilized,
            };
            let constraint = match replicas {
                _ if replicas == needed => None,
                _ if replicas < stabilized => Some(ScalingConstraint::Capacity),
                _ if replicas == autoscale.max && needed > replicas => Some(ScalingConstraint::Max),
                _ if replicas == autoscale.min && needed < replicas => Some(ScalingConstraint::Min),
                _ if is_blocked_by_rollout => Some(ScalingConstraint::Rollout),
                _ => Some(ScalingConstraint::Stabilization),
            };
            decision.evaluations.insert(name.clone(), Evaluation { load, needed, constraint });
            if replicas != current {
                decision.steps.push(Step::Autoscale { service: name.clone(), replicas, load });
            }
        }
        Some(decision)
    }

    /// The time of the next evaluation. An overdue one needs no timer, because it waits for a Raft proposal to finish.
    pub fn deadline(&self, now: Timestamp) -> Option<(Timestamp, &'static str)> {
        (!self.services.is_empty() && self.due > now).then_some((self.due, "the autoscaler measures the load"))
    }
}

impl History {
    /// The demand of the metric that needs the most replicas. A metric without a measurement prevents their removal.
    fn measure(&mut self, view: View<'_>, name: &ServiceName, autoscale: &Autoscale, current: u32) -> Option<Demand> {
        let cpu = autoscale.cpu.map(|target| self.cpu.measure(view, name, target, current));
        let counts = RequestCounts::of(view, name);
        let requests = autoscale
            .requests_per_second
            .map(|target| self.requests.front().map(|earlier| counts.demand(view, earlier, target, current)));
        self.requests.push_back(counts);
        if self.requests.len() > RATE_INTERVALS {
            self.requests.pop_front();
        }

        let demands = [cpu, requests];
        let largest = demands.into_iter().flatten().flatten().max_by_key(|demand| demand.needed(current))?;
        Some(if demands.contains(&Some(None)) { Demand { replicas_max: u32::MAX, ..largest } } else { largest })
    }

    fn record(&mut self, now: Timestamp, needed: u32, autoscale: &Autoscale) {
        self.needed.push_back((now, needed));
        let longest = autoscale.scale_up_after.max(autoscale.scale_down_after);
        while self.needed.get(1).is_some_and(|(at, _)| now.since(*at) >= longest) {
            self.needed.pop_front();
        }
    }

    /// The count that was needed during the whole `scale_up_after`, or that sufficed during the whole
    /// `scale_down_after`.
    fn stabilized(&self, now: Timestamp, current: u32, autoscale: &Autoscale) -> u32 {
        let up = self.window(now, autoscale.scale_up_after).and_then(Iterator::min).filter(|needed| *needed > current);
        let down =
            self.window(now, autoscale.scale_down_after).and_then(Iterator::max).filter(|needed| *needed < current);
        up.or(down).unwrap_or(current)
    }

    /// The counts that were needed during the last `span`, or `None` if the history is shorter than that.
    fn window(&self, now: Timestamp, span: Duration) -> Option<impl Iterator<Item = u32>> {
        let first = self.needed.iter().rposition(|(at, _)| now.since(*at) >= span)?;
        Some(self.needed.range(first..).map(|(_, needed)| *needed))
    }
}

/// The largest count up to `desired` whose replicas the nodes can take, and at least the current one. A higher count
/// would make a rollout fail for lack of capacity.
fn max_placeable_count<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &DeployedService,
    desired: u32,
    capacity: &mut Capacity<'a>,
) -> u32 {
    let current = deployed.desired_replicas();
    let placed = view.state.placements_of(name).filter(|(_, placement)| {
        placement.revision == deployed.template()
            && matches!(placement.state, PlacementState::Serve | PlacementState::Prepare)
    });

    let missing = (current as usize).saturating_sub(placed.count());
    if !try_reserve(capacity, name, deployed, missing) {
        return current;
    }

    // During a rollout, the old revision may grow too.
    let placements_per_replica =
        if deployed.rollout.is_some() && !deployed.target_uses_settled_template() { 2 } else { 1 };
    (current..desired).find(|_| !try_reserve(capacity, name, deployed, placements_per_replica)).unwrap_or(desired)
}

/// Reserves capacity for `count` more replicas, and returns whether all of them fit.
fn try_reserve<'a>(
    capacity: &mut Capacity<'a>,
    name: &'a ServiceName,
    deployed: &DeployedService,
    count: usize,
) -> bool {
    (0..count).all(|_| capacity.place(name, deployed.spec()).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replica count after each evaluation. `needs` has the count that each evaluation finds necessary, 5 s apart.
    fn counts(up_secs: u64, down_secs: u64, mut current: u32, needs: &[u32]) -> Vec<u32> {
        let autoscale = Autoscale {
            min: 1,
            max: 100,
            cpu: Some(70),
            requests_per_second: None,
            scale_up_after: Duration::from_secs(up_secs),
            scale_down_after: Duration::from_secs(down_secs),
        };

        let mut history = History::default();
        let mut now = Timestamp(1_000_000);
        let mut counts = Vec::new();

        for needed in needs {
            now = now + EVALUATE_EVERY;
            history.record(now, *needed, &autoscale);
            current = history.stabilized(now, current, &autoscale);
            counts.push(current);
        }

        counts
    }

    #[test]
    fn replicas_are_added_immediately_and_removed_after_the_window() {
        assert_eq!(counts(0, 15, 2, &[2, 20, 5, 3, 3, 3, 3, 3]), [2, 20, 20, 20, 20, 5, 3, 3]);
    }

    #[test]
    fn a_burst_shorter_than_scale_up_after_adds_nothing() {
        assert_eq!(counts(10, 60, 2, &[2, 9, 9, 2, 9, 7, 8]), [2, 2, 2, 2, 2, 2, 7]);
    }

    #[test]
    fn a_new_leader_removes_nothing_before_it_has_measured_a_whole_window() {
        assert_eq!(counts(0, 15, 10, &[1, 1, 1, 1]), [10, 10, 10, 1]);
    }
}
