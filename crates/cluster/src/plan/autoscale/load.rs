//! Measures the load of an autoscaled service, and derives the number of replicas that it needs.
//!
//! A proxy or a replica that has not been measured must neither add replicas nor allow their removal. The result is
//! therefore a range: the count that the measured load needs, and the count if the unmeasured part is busy too.

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::autoscale::{ReplicaLoad, ScalingMetric};
use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::resource::Cpu;
use orca_model::state::PlacementState;
use orca_model::time::Timestamp;

use crate::inventory::REPORT_INTERVAL;
use crate::view::View;

/// The load must exceed the target by this many percent before replicas are added. Replicas are removed only if the
/// rest stay within the target, so a load that varies by less than this changes the count at most once.
const TOLERANCE_PERCENT: u64 = 10;
/// A replica's CPU use counts once it has been ready for this long. Nodes sample it every 5 s, and a sample must not
/// include the start of the process.
const WARM_UP: Duration = Duration::from_secs(12);
/// Replicas that use this many percent of their CPU limit are throttled, so their use understates the demand.
const SATURATED_PERCENT: u64 = 95;
/// Saturation starts at least this many percentage points above the target, so that normal variation around a high
/// target is not mistaken for it.
const SATURATED_MARGIN: u64 = 8;
/// A load that saturates the replicas is assumed to have grown by this factor. Measuring new replicas takes about 20 s,
/// so a sudden increase is served within 30 s only if the first estimate covers it.
const STEP_FACTOR: u64 = 10;
/// The load before a sudden increase is the lowest of this many measurements, because the last ones may include its
/// start.
const BASELINE_MEASUREMENTS: usize = 4;
/// Loads are counted in thousandths of their unit.
const SCALE: u64 = 1_000;

/// The replicas that one metric needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Demand {
    pub load: ReplicaLoad,
    /// The count for the measured load. It exceeds the current count only if the load exceeds the tolerance.
    pub replicas_min: u32,
    /// The count if the unmeasured proxies or replicas are busy too.
    pub replicas_max: u32,
}

/// A service's request counter on each reachable proxy.
#[derive(Debug)]
pub(super) struct RequestCounts(SortedMap<NodeId, RequestCount>);

#[derive(Debug, Clone, Copy)]
struct RequestCount {
    /// When the proxy started. A restarted proxy counts from zero.
    started: Timestamp,
    at: Timestamp,
    requests: u64,
}

/// The earlier CPU measurements of a service.
#[derive(Debug, Default)]
pub(super) struct CpuHistory {
    /// The replicas that have warmed up, each with its restart count at that time.
    warm: SortedMap<ReplicaId, u32>,
    /// The last totals that were measured without saturation, oldest first.
    unsaturated_totals: VecDeque<u64>,
}

/// The CPU use of a service's serving replicas.
#[derive(Debug, Clone, Copy)]
struct CpuUse {
    /// In thousandths of a percent.
    total: u64,
    measured: u32,
    /// The replicas that are not measured or not ready.
    uncertain: u32,
    /// Whether each measured replica has a CPU limit.
    is_limited: bool,
}

impl Demand {
    /// `total` is the load of all replicas, in thousandths of the metric's unit.
    fn new(metric: ScalingMetric, total: u64, measured: u32, target: u32, current: u32) -> Demand {
        let per_replica = u64::from(target.max(1)) * SCALE;
        let needed = u32::try_from(total.div_ceil(per_replica)).unwrap_or(u32::MAX);
        let is_tolerated = total <= per_replica * u64::from(current) * (100 + TOLERANCE_PERCENT) / 100;
        let needed = if is_tolerated { needed.min(current) } else { needed };
        let value = (total / u64::from(measured.max(1))).saturating_add(SCALE / 2) / SCALE;
        Demand { load: ReplicaLoad { metric, value, target }, replicas_min: needed, replicas_max: needed }
    }

    /// The count nearest to the current one that the measurement allows.
    pub fn needed(&self, current: u32) -> u32 {
        current.min(self.replicas_max).max(self.replicas_min)
    }
}

impl RequestCounts {
    pub fn of(view: View<'_>, name: &ServiceName) -> RequestCounts {
        let reachable = view.inventory.all().filter(|(node, _)| !view.inventory.is_unreachable(*node, view.now));
        let counts = reachable.map(|(node, node_report)| {
            let traffic = &node_report.traffic;
            // A node reports a changed counter within the interval, so an older report still holds for that time.
            let at = traffic.at.max(view.now - REPORT_INTERVAL);
            (node, RequestCount { started: traffic.started, at, requests: traffic.total(name).requests })
        });
        RequestCounts(counts.collect())
    }

    /// The demand of the requests since `earlier`. Each proxy has its own interval, because nodes report at different
    /// times.
    pub fn demand(&self, view: View<'_>, earlier: &RequestCounts, target: u32, current: u32) -> Demand {
        let proxies = view.state.nodes.iter().filter(|(_, node)| !node.dead && !node.witness);
        let rates: Vec<Option<u64>> = proxies.map(|(id, _)| self.rate_since(earlier, id)).collect();
        let total = rates.iter().flatten().fold(0_u64, |total, rate| total.saturating_add(*rate));
        let demand = Demand::new(ScalingMetric::Requests, total, current, target, current);
        if rates.contains(&None) { Demand { replicas_max: u32::MAX, ..demand } } else { demand }
    }

    /// One proxy's rate in thousandths of a request per second. `None` if it has restarted or a count is missing.
    fn rate_since(&self, earlier: &RequestCounts, node: &NodeId) -> Option<u64> {
        let latest = self.0.get(node)?;
        let previous = earlier.0.get(node)?;
        let millis = latest
            .at
            .0
            .checked_sub(previous.at.0)
            .filter(|millis| *millis > 0 && latest.started == previous.started)?;
        Some(latest.requests.saturating_sub(previous.requests).saturating_mul(1_000 * SCALE) / millis)
    }
}

impl CpuHistory {
    /// The demand of the replicas' CPU use. `None` if no replica has been measured.
    pub fn measure(&mut self, view: View<'_>, name: &ServiceName, target: u32, current: u32) -> Option<Demand> {
        let deployed = view.state.services.get(name)?;
        let warm = std::mem::take(&mut self.warm);
        let mut usage = CpuUse { total: 0, measured: 0, uncertain: 0, is_limited: true };

        for (id, placement) in
            view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve)
        {
            // A running container uses some memory, so zero means that the node has no sample yet.
            let report = view.inventory.replica(placement.node, id).filter(|report| {
                is_warm(report.phase, view.now.since(report.since), warm.get(&id) == Some(&report.restarts))
                    && report.usage.memory.0 > 0
                    && !view.inventory.is_unreachable(placement.node, view.now)
            });
            let Some(report) = report else {
                usage.uncertain += 1;
                continue;
            };
            self.warm.insert(id, report.restarts);
            let limit = deployed.revisions.get(&placement.revision).and_then(|record| record.spec.resources.cpu);
            usage.total +=
                u64::from(report.usage.cpu.0) * 100 * SCALE / u64::from(limit.unwrap_or(Cpu(1_000)).0.max(1));
            usage.measured += 1;
            usage.uncertain += u32::from(report.phase != Phase::Ready);
            usage.is_limited &= limit.is_some();
        }

        (usage.measured > 0).then(|| self.demand(usage, target, current))
    }

    fn demand(&mut self, usage: CpuUse, target: u32, current: u32) -> Demand {
        let demand = Demand::new(ScalingMetric::Cpu, usage.total, usage.measured, target, current);
        let mut replicas_min = demand.replicas_min;
        if usage.is_limited && demand.load.value >= SATURATED_PERCENT.max(u64::from(target) + SATURATED_MARGIN) {
            // The baseline stays the same during saturation, so the estimate does not grow while new replicas start.
            let baseline = self.unsaturated_totals.iter().copied().min().unwrap_or(0);
            let estimated_total = baseline.saturating_mul(STEP_FACTOR);
            let estimate =
                Demand::new(ScalingMetric::Cpu, estimated_total, usage.measured, target, current).replicas_min;
            replicas_min = replicas_min.max(estimate).max(2 * usage.measured.min(current));
        } else {
            self.unsaturated_totals.push_back(usage.total);
            if self.unsaturated_totals.len() > BASELINE_MEASUREMENTS {
                self.unsaturated_totals.pop_front();
            }
        }

        Demand { replicas_min, replicas_max: replicas_min.saturating_add(usage.uncertain), ..demand }
    }
}

/// Whether a replica's CPU use counts. An overloaded replica may fail its readiness probe again and again, so a process
/// warms up only once.
fn is_warm(phase: Phase, in_phase_for: Duration, was_warm: bool) -> bool {
    match was_warm {
        true => matches!(phase, Phase::Ready | Phase::Unready),
        false => phase == Phase::Ready && in_phase_for >= WARM_UP,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The demand of this total request rate on four replicas with a target of 100 requests per second each.
    fn request_demand(rate: u64) -> Demand {
        Demand::new(ScalingMetric::Requests, rate * SCALE, 4, 100, 4)
    }

    #[test]
    fn a_load_within_the_tolerance_keeps_the_count() {
        assert_eq!(
            [0, 300, 301, 400, 440, 441, 4_000].map(|rate| request_demand(rate).needed(4)),
            [0, 3, 4, 4, 4, 5, 40]
        );
    }

    #[test]
    fn an_incomplete_measurement_adds_replicas_but_removes_none() {
        let counts = [0, 900].map(|rate| Demand { replicas_max: u32::MAX, ..request_demand(rate) }.needed(4));
        assert_eq!(counts, [4, 9]);
    }

    /// The replica count after each measurement. A measurement is the number of measured replicas and the percentage of
    /// its CPU limit that each uses.
    fn cpu_counts(target: u32, mut current: u32, measurements: &[(u32, u64)]) -> Vec<u32> {
        let mut history = CpuHistory::default();
        let mut counts = Vec::new();
        for &(measured, percent) in measurements {
            let total = u64::from(measured) * percent * SCALE;
            let usage = CpuUse { total, measured, uncertain: current - measured, is_limited: true };
            current = history.demand(usage, target, current).needed(current);
            counts.push(current);
        }

        counts
    }

    #[test]
    fn a_tenfold_step_that_saturates_the_replicas_is_covered_immediately() {
        // The second measurement includes the start of the step. The new replicas are slow to start.
        let measurements = [(2, 45), (2, 54), (2, 100), (2, 100), (2, 100), (2, 100), (2, 100), (2, 50), (18, 50)];
        assert_eq!(cpu_counts(50, 2, &measurements), [2, 2, 18, 18, 18, 18, 18, 18, 18]);
    }

    #[test]
    fn saturation_doubles_the_count_if_the_load_estimate_is_missing_or_too_low() {
        assert_eq!(cpu_counts(80, 1, &[(1, 80), (1, 100), (10, 100), (10, 100)]), [1, 10, 20, 20]);
        assert_eq!(cpu_counts(80, 2, &[(2, 100), (4, 100)]), [4, 8]);
    }

    #[test]
    fn variation_around_a_high_target_is_not_saturation() {
        assert_eq!(cpu_counts(90, 4, &[(4, 88), (4, 96), (4, 89)]), [4, 4, 4]);
    }

    #[test]
    fn a_warm_replica_is_measured_while_it_fails_its_readiness_probe() {
        let one_second = Duration::from_secs(1);
        assert!(is_warm(Phase::Ready, WARM_UP, false));
        assert!(!is_warm(Phase::Ready, one_second, false) && !is_warm(Phase::Unready, WARM_UP, false));
        assert!(is_warm(Phase::Unready, one_second, true) && is_warm(Phase::Ready, one_second, true));
        assert!(!is_warm(Phase::BackOff, WARM_UP, true));
    }
}
