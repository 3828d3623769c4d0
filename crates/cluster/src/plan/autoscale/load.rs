//! Measures the load of an autoscaled service, and derives the number of replicas that it needs.
//!
//! A proxy or a replica that has not been measured must neither add replicas nor allow their removal. The result is
//! therefore a range: the count that the measured load needs, and the count if the unmeasured part is busy too.

use std::collections::BTreeMap;
use std::time::Duration;

use orca_model::autoscale::{ReplicaLoad, ScalingMetric};
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::resource::Cpu;
use orca_model::state::PlacementState;
use orca_model::time::Timestamp;

use crate::inventory::REPORT_INTERVAL;
use crate::view::View;

/// The load must exceed the target by this many percent before replicas are added. Replicas are removed only if the rest
/// stay within the target, so a load that varies by less than this changes the count at most once.
const TOLERANCE_PERCENT: u64 = 10;
/// A replica's CPU use counts once it has been ready for this long. Nodes sample it every 5 s, and a sample must not
/// include the start of the process.
const WARM_UP: Duration = Duration::from_secs(12);
/// Replicas that use this many percent of their CPU limit are throttled, so their use understates the demand.
const SATURATED_PERCENT: u64 = 95;
/// Loads are counted in thousandths of their unit.
const SCALE: u64 = 1_000;

/// The replicas that one metric needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Demand {
    pub load: ReplicaLoad,
    /// For the measured load. It exceeds the current count only if the load exceeds the tolerance.
    pub at_least: u32,
    /// If the unmeasured proxies or replicas are busy too.
    pub at_most: u32,
}

/// A service's request counter on each reachable proxy.
#[derive(Debug)]
pub(super) struct RequestCounts(BTreeMap<NodeId, RequestCount>);

#[derive(Debug, Clone, Copy)]
struct RequestCount {
    /// Identifies the proxy. Another one counts from zero.
    started: Timestamp,
    at: Timestamp,
    requests: u64,
}

impl Demand {
    /// `total` is the load of all replicas, in thousandths of the metric's unit.
    fn new(metric: ScalingMetric, total: u64, measured: u32, target: u32, current: u32) -> Demand {
        let per_replica = u64::from(target.max(1)) * SCALE;
        let needed = u32::try_from(total.div_ceil(per_replica)).unwrap_or(u32::MAX);
        let is_tolerated = total <= per_replica * u64::from(current) * (100 + TOLERANCE_PERCENT) / 100;
        let needed = if is_tolerated { needed.min(current) } else { needed };
        let value = (total / u64::from(measured.max(1))).saturating_add(SCALE / 2) / SCALE;
        Demand { load: ReplicaLoad { metric, value, target }, at_least: needed, at_most: needed }
    }

    /// The count nearest to the current one that the measurement allows.
    pub fn needed(&self, current: u32) -> u32 {
        current.min(self.at_most).max(self.at_least)
    }
}

impl RequestCounts {
    pub fn of(view: View<'_>, name: &ServiceName) -> RequestCounts {
        let reachable = view.inventory.all().filter(|(node, _)| !view.inventory.is_silent(*node, view.now));
        let counts = reachable.map(|(node, seen)| {
            let traffic = &seen.traffic;
            // A node reports a changed counter within the interval, so an older report still holds for that time.
            let at = traffic.at.max(view.now - REPORT_INTERVAL);
            (node, RequestCount { started: traffic.started, at, requests: traffic.total(name).requests })
        });
        RequestCounts(counts.collect())
    }

    /// The demand of the requests since `earlier`. Each proxy has its own interval, because nodes report at different times.
    pub fn demand(&self, view: View<'_>, earlier: &RequestCounts, target: u32, current: u32) -> Demand {
        let rate = |node: &NodeId| {
            let (now, then) = (self.0.get(node)?, earlier.0.get(node)?);
            let millis = now.at.0.checked_sub(then.at.0).filter(|millis| *millis > 0 && now.started == then.started)?;
            Some(now.requests.saturating_sub(then.requests).saturating_mul(1_000 * SCALE) / millis)
        };
        let proxies = view.state.nodes.iter().filter(|(_, node)| !node.dead && !node.witness);
        let rates: Vec<Option<u64>> = proxies.map(|(id, _)| rate(id)).collect();
        let total = rates.iter().flatten().fold(0_u64, |total, rate| total.saturating_add(*rate));
        let demand = Demand::new(ScalingMetric::Requests, total, current, target, current);
        if rates.contains(&None) { Demand { at_most: u32::MAX, ..demand } } else { demand }
    }
}

/// The demand of the replicas' CPU use. `None` if no replica has been measured.
pub(super) fn cpu(view: View<'_>, name: &ServiceName, target: u32, current: u32) -> Option<Demand> {
    let deployed = view.state.services.get(name)?;
    // In thousandths of a percent.
    let (mut total, mut measured, mut unmeasured, mut is_limited) = (0_u64, 0_u32, 0_u32, true);
    for (id, placement) in view.state.placements_of(name).filter(|(_, it)| it.state == PlacementState::Serve) {
        // A running container uses some memory, so none means that the node has no sample yet.
        let report = view.inventory.replica(placement.node, id).filter(|report| {
            report.phase == Phase::Ready
                && view.now.since(report.since) >= WARM_UP
                && report.usage.memory.0 > 0
                && !view.inventory.is_silent(placement.node, view.now)
        });
        let Some(report) = report else {
            unmeasured += 1;
            continue;
        };
        let limit = deployed.revisions.get(&placement.revision).and_then(|record| record.spec.resources.cpu);
        total += u64::from(report.usage.cpu.0) * 100 * SCALE / u64::from(limit.unwrap_or(Cpu(1_000)).0.max(1));
        measured += 1;
        is_limited &= limit.is_some();
    }
    if measured == 0 {
        return None;
    }
    let demand = Demand::new(ScalingMetric::Cpu, total, measured, target, current);
    // The demand is unknown. Doubling finds it in fewer steps than the ratio to the target would.
    let is_saturated = is_limited && demand.load.value >= SATURATED_PERCENT;
    let at_least = if is_saturated { demand.at_least.max(2 * measured.min(current)) } else { demand.at_least };
    Some(Demand { at_least, at_most: at_least.saturating_add(unmeasured), ..demand })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_within_the_tolerance_keeps_the_count() {
        let needed = |rate: u64| Demand::new(ScalingMetric::Requests, rate * SCALE, 4, 100, 4).needed(4);
        assert_eq!([0, 300, 301, 400, 440, 441, 4_000].map(needed), [0, 3, 4, 4, 4, 5, 40]);
    }

    #[test]
    fn an_incomplete_measurement_adds_replicas_but_removes_none() {
        let needed = |rate: u64| {
            Demand { at_most: u32::MAX, ..Demand::new(ScalingMetric::Requests, rate * SCALE, 4, 100, 4) }.needed(4)
        };
        assert_eq!([0, 900].map(needed), [4, 9]);
    }
}
