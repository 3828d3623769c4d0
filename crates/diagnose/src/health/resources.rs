//! Running containers that reach their CPU or memory limit.

use orca_model::diagnosis::health::HealthFinding;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::{Evidence, PlacementState};

use super::check::{Check, Inputs, service_cause, warning};
use crate::why::symptom::delays_requests;

/// Thirty seconds of 100 ms scheduler periods, so that a burst at startup is not reported.
const THROTTLED_PERIODS_MIN: u64 = 300;
/// From this share of its memory limit, a process may spend its time collecting garbage or reading pages again.
const MEMORY_PERCENT_MIN: u64 = 90;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("resource limits", "no sustained CPU throttling and no OOM kills");
    check.unknown_reason = inputs.missing_measurements();

    for (name, deployed) in inputs.services().into_iter().filter(|(_, deployed)| !deployed.spec().is_module()) {
        let mut throttled = Vec::new();
        let mut killed = Vec::new();
        // Without a limit of its own, a container is killed only when its node lacks memory.
        let is_unlimited = deployed.spec().resources.memory.is_none();
        for (id, placement) in
            state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve)
        {
            let symptoms = inputs.symptoms_of(placement.node).and_then(|symptoms| symptoms.replicas.get(&id));
            let (cpu, kills) = symptoms.map_or((None, None), |symptoms| (symptoms.throttling, symptoms.oom_kills));
            if (cpu.is_none() || kills.is_none()) && !inputs.is_down(placement.node, id) {
                check.unknown_reason.get_or_insert_with(|| format!("no cgroup counters for {name}/{id}"));
            }

            let (throttled_periods, periods) =
                cpu.map_or((0, 0), |cpu| (cpu.throttled.last_minute, cpu.periods.last_minute));
            if throttled_periods >= THROTTLED_PERIODS_MIN && throttled_periods * 2 >= periods {
                throttled
                    .push(format!("{id} was throttled in {throttled_periods} of {periods} periods in the last minute"));
            }
            if let Some(kills) = kills.map(|kills| kills.last_5_minutes).filter(|kills| *kills > 0) {
                killed.push(format!("OOM kills in {id} in the last 5 minutes: {kills}"));
                killed.extend(is_unlimited.then(|| describe_largest_consumer(inputs, placement.node)).flatten());
            }
        }

        let oom = match is_unlimited {
            true => (
                "the kernel killed some of its processes because their node ran out of memory",
                "set `memory` in [service.resources] for this service and for the largest one on that node, and deploy",
            ),
            false => (
                "the kernel killed some of its processes for lack of memory",
                "raise `memory` in [service.resources], and deploy",
            ),
        };
        let cpu = ("it is slowed down by its CPU limit", "raise `cpu` in [service.resources], and deploy");
        for (code, evidence, (cause, fix)) in [(Code::OutOfMemory, killed, oom), (Code::CpuThrottled, throttled, cpu)] {
            if !evidence.is_empty() {
                let mut fix = fix.to_owned();
                crate::compose_hints::adapt(inputs.view.state, name, [&mut fix]);
                let finding = warning(code, name, service_cause(name, cause), fix);
                check.findings.push(HealthFinding { services: vec![name.clone()], evidence, ..finding });
            }
        }
    }
    check
}

/// A caller that is limited to some projects learns nothing about the services of others.
fn describe_largest_consumer(inputs: &Inputs<'_>, node: NodeId) -> Option<String> {
    let replicas = &inputs.view.inventory.node_report(node)?.replicas;
    let largest = replicas.values().max_by_key(|report| report.usage.memory.0)?;
    let is_visible = inputs.includes(&largest.service);
    let node = inputs.view.state.node_name(node);
    is_visible.then(|| format!("{} now uses the most memory on {node}: {}", largest.service, largest.usage.memory))
}

/// Adds the limit that a slow replica has reached. Returns whether that limit is the cause.
pub(super) fn annotate_slowness(inputs: &Inputs<'_>, name: &ServiceName, diagnosis: &mut Diagnosis) -> bool {
    let view = inputs.view;
    let memory_limit = view.state.services.get(name).and_then(|deployed| deployed.spec().resources.memory);
    let slow_replica = diagnosis.replica;

    for (id, placement) in view.state.placements_of(name).filter(|(id, _)| slow_replica.is_none_or(|slow| slow == *id))
    {
        let symptoms = inputs.symptoms_of(placement.node).and_then(|symptoms| symptoms.replicas.get(&id));
        let cpu = symptoms.and_then(|symptoms| symptoms.throttling).unwrap_or_default();
        let (throttled, periods) = (cpu.throttled.last_minute, cpu.periods.last_minute);
        if delays_requests(cpu) {
            let evidence = format!("{id} was throttled in {throttled} of {periods} periods in the last minute");
            diagnosis.cause += "; it is slowed down by its CPU limit";
            diagnosis.evidence.push(Evidence::Observation(evidence));
            diagnosis.fix = Some("raise `cpu` in [service.resources], and deploy".to_owned());
            crate::compose_hints::adapt(view.state, name, &mut diagnosis.fix);
            return true;
        }

        let used = view.inventory.replica(placement.node, id).map(|report| report.usage.memory);
        if let (Some(used), Some(limit)) = (used, memory_limit)
            && used.0 >= limit.0 / 100 * MEMORY_PERCENT_MIN
        {
            diagnosis.cause += &format!("; {id} uses {used} of its memory limit of {limit}");
            return false;
        }
    }
    false
}
