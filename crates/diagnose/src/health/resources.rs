//! Running containers that reach their CPU or memory limit.

use orca_model::diagnosis::Code;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::spec::Service;
use orca_model::state::{Evidence, PlacementState};

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;
use crate::symptom::delays_requests;
use orca_model::keys::Keys;

/// Thirty seconds of 100 ms scheduler periods, so that a burst at startup is not reported.
const THROTTLED_PERIODS_MIN: u64 = 300;
/// From this share of its memory limit, a process may spend its time collecting garbage or reading pages again.
const MEMORY_PERCENT_MIN: u64 = 90;

/// A replica with a smaller share of its node's memory does not explain a shortage.
const CONSUMER_PERCENT_MIN: u64 = 25;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("resource limits", "no sustained CPU throttling and no OOM kills");
    check.unknown_reason = inputs.missing_measurements();

    for (name, deployed) in inputs.services().into_iter().filter(|(_, deployed)| !deployed.spec().is_module()) {
        let mut throttled = Vec::new();
        let mut killed = Vec::new();
        let mut is_node_short = false;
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
                if lacks_node_memory(inputs, deployed.spec(), placement.node, id) {
                    is_node_short = true;
                    killed.extend(describe_largest_consumer(inputs, placement.node));
                }
            }
        }

        let keys = Keys::of(state, name);
        let oom = match is_node_short {
            true => {
                ("the kernel killed some of its processes because their node ran out of memory", node_memory_fix(keys))
            }
            false => (
                "the kernel killed some of its processes for lack of memory",
                format!("raise {}, and deploy", keys.memory),
            ),
        };
        let cpu = ("it is slowed down by its CPU limit", format!("raise {}, and deploy", keys.cpu));
        for (code, evidence, (cause, fix)) in [(Code::OutOfMemory, killed, oom), (Code::CpuThrottled, throttled, cpu)] {
            if !evidence.is_empty() {
                let finding = warning(code, name, cause.to_owned(), fix).about(name);
                check.findings.push(finding.with_observations(evidence));
            }
        }
    }
    check
}

fn node_memory_fix(keys: &Keys) -> String {
    format!("set {} for this service and for the largest one on that node, and deploy", keys.memory)
}

/// Whether an OOM kill in a replica is due to its node. The kernel does not tell which limit was reached, so for a
/// replica with a limit this is inferred from the current use.
fn lacks_node_memory(inputs: &Inputs<'_>, spec: &Service, node: NodeId, replica: ReplicaId) -> bool {
    let Some(limit) = spec.resources.memory else { return true };
    let inventory = inputs.view.inventory;
    inventory.node_report(node).is_some_and(|report| report.facts.memory_used_percent() >= MEMORY_PERCENT_MIN)
        && inventory
            .replica(node, replica)
            .is_some_and(|report| report.usage.memory.0 < limit.0 / 100 * MEMORY_PERCENT_MIN)
}

/// A caller that is limited to some projects does not learn the names of other services.
fn describe_largest_consumer(inputs: &Inputs<'_>, node: NodeId) -> Option<String> {
    let report = inputs.view.inventory.node_report(node)?;
    let largest = report.replicas.values().max_by_key(|replica| replica.usage.memory.0)?;
    // The process that had the memory is then the one that was killed.
    if largest.usage.memory.0 <= report.facts.memory.0 / 100 * CONSUMER_PERCENT_MIN {
        return None;
    }

    let node = inputs.view.state.node_name(node);
    let memory = largest.usage.memory;
    Some(match inputs.includes(&largest.service) {
        true => format!("{} now uses the most memory on {node}: {memory}", largest.service),
        false => format!("another service now uses the most memory on {node}: {memory}; `orca top` names it"),
    })
}

/// Names the largest consumer of the node if a replica was killed because that node lacked memory.
pub(super) fn annotate_oom_kill(inputs: &Inputs<'_>, name: &ServiceName, diagnosis: &mut Finding) {
    let state = inputs.view.state;
    let placed = diagnosis.replica.and_then(|id| Some((id, state.placements.get(&id)?.node)));
    let Some(((id, node), deployed)) = placed.zip(state.services.get(name)) else { return };
    if !lacks_node_memory(inputs, deployed.spec(), node, id) {
        return;
    }

    let Some(largest) = describe_largest_consumer(inputs, node) else { return };
    diagnosis.cause = format!("the kernel killed it because {} ran out of memory; {largest}", state.node_name(node));
    diagnosis.explanation = None;
    diagnosis.fix = Some(node_memory_fix(Keys::of(state, name)));
}

/// Adds the limit that a slow replica has reached. Returns whether that limit is the cause.
pub(super) fn annotate_slowness(inputs: &Inputs<'_>, name: &ServiceName, diagnosis: &mut Finding) -> bool {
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
            diagnosis.add_clause("it is slowed down by its CPU limit");
            diagnosis.evidence.push(Evidence::Observation(evidence));
            diagnosis.fix = Some(format!("raise {}, and deploy", Keys::of(view.state, name).cpu));
            return true;
        }

        let used = view.inventory.replica(placement.node, id).map(|report| report.usage.memory);
        if let (Some(used), Some(limit)) = (used, memory_limit)
            && used.0 >= limit.0 / 100 * MEMORY_PERCENT_MIN
        {
            diagnosis.add_clause(&format!("{id} uses {used} of its memory limit of {limit}"));
            return false;
        }
    }
    false
}
