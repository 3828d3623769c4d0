//! Decides whether a node is overloaded, from the [load](orca_model::report::load) that it reports.
//!
//! Pressure alone is not enough. The kernel also counts the time in which a container waits at its own CPU or memory
//! limit, and more capacity would not shorten that. The node must therefore also have used up the resource.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use orca_cluster::view::View;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::load::{PressureResource, SUSTAINED_PERIOD};
use orca_model::report::replica::{HostFacts, NodeReport};
use orca_model::resource::Memory;

use crate::finding::{Finding, Impact};

/// The share of the node's CPU or memory from which it counts as used up.
const USED_PERCENT_MIN: u64 = 80;
/// The number of services that the evidence names.
const TOP_SERVICES_MAX: usize = 3;

/// The overload of a reachable node, if it has one. The evidence names only services for which `is_visible` is true.
///
/// It is a problem only if it has lasted for the [`SUSTAINED_PERIOD`]. A shorter overload, such as a build, matters only
/// if a service has a symptom.
pub fn node_overload(view: View<'_>, node: NodeId, is_visible: impl Fn(&ServiceName) -> bool) -> Option<Finding> {
    let report = view.inventory.node_report(node).filter(|_| !view.inventory.is_unreachable(node, view.now))?;
    let name = &view.state.nodes.get(&node)?.name;

    // A lack of memory also causes I/O and CPU pressure, so it comes first.
    let resources = [PressureResource::Memory, PressureResource::Cpu, PressureResource::Io];
    let overloads = resources.into_iter().filter_map(|resource| resource_overload(name, report, resource, &is_visible));
    overloads.min_by_key(|overload| overload.impact)
}

fn resource_overload(
    name: &str,
    report: &NodeReport,
    resource: PressureResource,
    is_visible: impl Fn(&ServiceName) -> bool,
) -> Option<Finding> {
    let pressure = report.facts.load?.pressure(resource)?;
    let minute_percent = pressure.minute_percent.filter(|percent| *percent >= pressure_percent_min(resource))?;
    let used_percent = used_percent(&report.facts, resource);
    if used_percent.is_some_and(|percent| percent < USED_PERCENT_MIN) {
        return None;
    }

    let sustained_percent = pressure.sustained_percent.filter(|percent| *percent >= pressure_percent_min(resource));
    let mut waiting = format!("tasks on {name} waited for {resource} during {minute_percent} % of the last minute");
    if let Some(percent) = sustained_percent {
        waiting.push_str(&format!(" and {percent} % of the last {} minutes", SUSTAINED_PERIOD.as_secs() / 60));
    }
    if pressure.is_estimate {
        waiting.push_str(" (estimated)");
    }

    let mut evidence = vec![waiting];
    evidence.extend(used_percent.map(|percent| format!("{percent} % of its {resource} is in use")));
    evidence.extend(top_services(report, resource, is_visible));

    let cause = format!("node {name} is overloaded: its processes wait for {resource}");
    let impact = if sustained_percent.is_some() { Impact::Warning } else { Impact::InProgress };
    let finding = Finding::new(HealthCode::NodeOverloaded, cause, fix(name, resource)).with_key(&name);
    Some(Finding { impact, nodes: vec![name.to_owned()], ..finding.with_observations(evidence) })
}

/// Memory has the lowest threshold, because a healthy node almost never waits for it.
fn pressure_percent_min(resource: PressureResource) -> u8 {
    match resource {
        PressureResource::Cpu | PressureResource::Io => 50,
        PressureResource::Memory => 10,
    }
}

/// `None` for I/O, whose capacity is unknown.
fn used_percent(facts: &HostFacts, resource: PressureResource) -> Option<u64> {
    match resource {
        PressureResource::Cpu => {
            let used = facts.load.and_then(|load| load.minute_cpu).unwrap_or_default();
            Some(used.percent_of(facts.cpu))
        }
        PressureResource::Memory => Some(facts.memory_used_percent()),
        PressureResource::Io => None,
    }
}

/// The services that use most of the resource. The I/O of a replica is not measured.
fn top_services(
    report: &NodeReport,
    resource: PressureResource,
    is_visible: impl Fn(&ServiceName) -> bool,
) -> Option<String> {
    let mut totals: SortedMap<&ServiceName, u64> = SortedMap::new();
    for replica in report.replicas.values().filter(|replica| replica.phase.has_process()) {
        let used = match resource {
            PressureResource::Cpu => u64::from(replica.usage.cpu.0),
            PressureResource::Memory => replica.usage.memory.0,
            PressureResource::Io => return None,
        };
        let total = totals.entry(&replica.service).or_default();
        *total = total.saturating_add(used);
    }

    let mut ranked: Vec<_> = totals.into_iter().filter(|(service, used)| *used > 0 && is_visible(service)).collect();
    ranked.stable_sort_by_key(|(_, used)| Reverse(*used));
    ranked.truncate(TOP_SERVICES_MAX);

    let mut entries = Vec::new();
    for (service, used) in ranked {
        entries.push(if resource == PressureResource::Cpu {
            format!("{service} ({:.2} cores)", used as f64 / 1000.0)
        } else {
            format!("{service} ({})", Memory(used))
        });
    }
    (!entries.is_empty()).then(|| format!("services that use the most {resource}: {}", entries.join(", ")))
}

fn fix(name: &str, resource: PressureResource) -> String {
    match resource {
        PressureResource::Cpu | PressureResource::Memory => format!(
            "limit the service that uses the most with `{}` in [service.resources], move it to another node, or give \
             {name} more {resource}; `top` on {name} also shows the processes outside Orca",
            resource.key()
        ),
        PressureResource::Io => format!(
            "find the process with `docker stats` or `iotop` on {name}; move its service to another node, or give \
             {name} a faster disk"
        ),
    }
}
