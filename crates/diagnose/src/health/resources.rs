//! Running containers that reach their CPU or memory limit.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthFinding;
use orca_model::state::PlacementState;

use super::check::{Check, Inputs, service_cause, warning};

/// Thirty seconds of 100 ms scheduler periods, so that a burst at startup is not reported.
const THROTTLED_PERIODS_MIN: u64 = 300;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("resource limits", "no sustained CPU throttling and no OOM kills");
    check.unknown_reason = inputs.missing_measurements();

    for (name, _) in inputs.services().into_iter().filter(|(_, deployed)| !deployed.spec().is_module()) {
        let mut throttled = Vec::new();
        let mut killed = Vec::new();
        for (id, placement) in
            state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve)
        {
            let symptoms = inputs.symptoms_of(placement.node).and_then(|symptoms| symptoms.replicas.get(&id));
            let (cpu, kills) = symptoms.map_or((None, None), |symptoms| (symptoms.throttling, symptoms.oom_kills));
            if cpu.is_none() || kills.is_none() {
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
            }
        }

        let oom = "the kernel killed some of its processes for lack of memory";
        let cpu = "it is slowed down by its CPU limit";
        for (code, evidence, cause, key) in
            [(Code::OutOfMemory, killed, oom, "memory"), (Code::CpuThrottled, throttled, cpu, "cpu")]
        {
            if !evidence.is_empty() {
                let mut fix = format!("raise `{key}` in [service.resources], and deploy");
                crate::compose_hints::adapt(inputs.view.state, name, [&mut fix]);
                let finding = warning(code, name, service_cause(name, cause), fix);
                check.findings.push(HealthFinding { services: vec![name.clone()], evidence, ..finding });
            }
        }
    }
    check
}
