//! Calls to services of other projects that are not `internal`.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::Code;
use orca_model::id::{Label, ServiceName};
use orca_model::state::State;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

/// The fewest denied calls per minute that are reported. A single name lookup can count as several.
const CALLS_MIN: u64 = 5;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let state = inputs.view.state;
    let mut check = Check::new("calls between projects", "no calls are denied repeatedly");
    check.unknown_reason = inputs.missing_measurements();

    let mut denied: SortedMap<(&Label, &ServiceName), (u64, SortedSet<ServiceName>)> = SortedMap::new();
    for (node, symptoms) in inputs.symptoms() {
        for (project, caller) in &symptoms.callers {
            for (target, count) in caller.denied.iter().filter(|(_, count)| count.last_minute > 0) {
                let (calls, callers) = denied.entry((project, target)).or_default();
                *calls += count.last_minute;
                callers
                    .extend(inputs.services_serving_on(node).into_iter().filter(|service| service.project == *project));
            }
        }
    }

    for ((project, target), (calls, callers)) in denied {
        if calls < CALLS_MIN || state.services.get(target).is_none_or(|deployed| deployed.spec().internal) {
            continue;
        }
        // Nodes count denied calls per project, not per service. Prefer the services whose environment names the
        // target.
        let host = format!("{}.{}", target.service, target.project);
        let named: Vec<ServiceName> =
            callers.iter().filter(|caller| environment_mentions(state, caller, &host)).cloned().collect();

        let cause = format!("calls from project {project} to {target} are denied, because it is in another project");
        let fix = format!("to allow them, set `internal = true` on {target}, and deploy");
        check.findings.push(Finding {
            services: if named.is_empty() { callers.into_iter().collect() } else { named },
            evidence: observations([format!("{calls} calls were denied in the last minute")]),
            ..warning(Code::CallDenied, format!("{project}:{target}"), cause, fix)
        });
    }
    check
}

fn environment_mentions(state: &State, service: &ServiceName, host: &str) -> bool {
    let values = state.services.get(service).into_iter().flat_map(|deployed| deployed.spec().env.values());
    values.filter_map(|value| value.resolve(|_| Some(String::new())).ok()).any(|value| value.contains(host))
}
