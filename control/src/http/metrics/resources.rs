//! The measurements of replicas and nodes. An unreachable node has no samples, because its last report is outdated.

use orca_cluster::view::View;
use orca_model::id::NodeId;
use orca_model::report::load::{Pressure, PressureResource};
use orca_model::report::replica::{NodeReport, ReplicaReport, ReplicaUsage};
use orca_model::report::symptoms::{ReplicaSymptoms, Throttling};
use orca_model::resource::{Cpu, Resources};

use crate::metrics::writer::{Labels, MetricsWriter, service_labels, with_label};
use crate::metrics::{catalog, current_report};

/// The measurements of a replica. A module, or a container that is not running, has only its report.
struct Replica<'a> {
    report: &'a ReplicaReport,
    usage: Option<ReplicaUsage>,
    limits: Resources,
    symptoms: Option<&'a ReplicaSymptoms>,
    error_lines: Option<u64>,
}

pub(super) fn write_replica_resources(page: &mut MetricsWriter, view: View<'_>) {
    let replicas = replicas(view);

    page.gauges(catalog::REPLICA_CPU_USAGE_CORES, &replicas, |replica| Some(cores(replica.usage?.cpu)));
    page.gauges(catalog::REPLICA_CPU_LIMIT_CORES, &replicas, |replica| replica.limits.cpu.map(cores));
    page.gauges(catalog::REPLICA_CPU_THROTTLED_RATIO, &replicas, |replica| {
        replica.symptoms?.throttling.map(throttled_ratio)
    });

    page.gauges(catalog::REPLICA_MEMORY_USAGE_BYTES, &replicas, |replica| Some(replica.usage?.memory.0));
    page.gauges(catalog::REPLICA_MEMORY_LIMIT_BYTES, &replicas, |replica| Some(replica.limits.memory?.0));
    page.gauges(catalog::REPLICA_RECENT_OOM_KILLS, &replicas, |replica| {
        Some(replica.symptoms?.oom_kills?.last_5_minutes)
    });

    let metric = catalog::REPLICA_RESTARTS_TOTAL;
    page.header(metric);
    for (labels, replica) in &replicas {
        page.sample(metric, labels, replica.report.restarts);
    }

    let metric = catalog::REPLICA_ERROR_LINES_TOTAL;
    page.header(metric);
    for (labels, replica) in &replicas {
        if let Some(count) = replica.error_lines {
            page.sample(metric, labels, count);
        }
    }
}

pub(super) fn write_abandoned_requests(page: &mut MetricsWriter, view: View<'_>) {
    let reports = view.state.nodes.keys().filter_map(|node| current_report(view, *node));
    let symptoms: Vec<_> = reports.filter_map(|report| report.symptoms.as_ref()).collect();

    let metric = catalog::REQUESTS_ABANDONED_LAST_MINUTE;
    page.header(metric);
    for name in view.state.services.keys() {
        let nodes = symptoms.iter().filter_map(|symptoms| symptoms.requests.get(name));
        let recent = nodes.flat_map(|requests| requests.replicas.values().chain([&requests.unserved]));
        let count = recent.map(|recent| recent.last_minute.abandoned).fold(0, u64::saturating_add);
        page.sample(metric, &service_labels(name), count);
    }
}

pub(super) fn write_node_resources(page: &mut MetricsWriter, view: View<'_>) {
    let mut nodes = Vec::new();
    let mut pressures: Vec<(Labels, Pressure)> = Vec::new();
    let mut skews = Vec::new();
    for (id, node) in &view.state.nodes {
        let Some(report) = current_report(view, *id) else { continue };
        let labels = vec![("node", node.name.clone())];
        for resource in PressureResource::ALL {
            let pressure = report.facts.load.and_then(|load| load.pressure(resource));
            pressures.extend(pressure.map(|pressure| (with_label(&labels, "resource", resource.key()), pressure)));
        }
        skews.push((labels.clone(), clock_skew_seconds(view, *id, report)));
        nodes.push((labels, &report.facts));
    }

    page.gauges(catalog::NODE_CPU_CORES, &nodes, |facts| Some(cores(facts.cpu)));
    page.gauges(catalog::NODE_CPU_USAGE_CORES, &nodes, |facts| Some(cores(facts.load?.cpu)));
    page.gauges(catalog::NODE_MEMORY_BYTES, &nodes, |facts| Some(facts.memory.0));
    page.gauges(catalog::NODE_MEMORY_USAGE_BYTES, &nodes, |facts| Some(facts.memory_used().0));

    page.gauges(catalog::NODE_PRESSURE_RATIO, &pressures, |pressure| Some(f64::from(pressure.minute_percent?) / 100.0));
    page.gauges(catalog::NODE_CLOCK_SKEW_SECONDS, &skews, |skew| *skew);
}

fn replicas(view: View<'_>) -> Vec<(Labels, Replica<'_>)> {
    let mut replicas = Vec::new();
    for (id, placement) in &view.state.placements {
        let Some(node_report) = current_report(view, placement.node) else { continue };
        let Some(report) = node_report.replicas.get(id) else { continue };
        let record = view
            .state
            .services
            .get(&placement.service)
            .and_then(|deployed| deployed.revisions.get(&placement.revision));
        let running = record.map(|record| &record.spec).filter(|_| report.phase.has_process());

        let mut labels = service_labels(&placement.service);
        labels.extend([("replica", id.to_string()), ("node", view.state.node_name(placement.node))]);
        let error_lines = node_report.symptoms.as_ref().and_then(|symptoms| symptoms.error_line_totals.as_ref());
        let replica = Replica {
            report,
            // A replica uses no memory only until its first measurement.
            usage: running.map(|_| report.usage).filter(|usage| usage.memory.0 > 0),
            // The limits of a module apply to each instance.
            limits: running.filter(|spec| !spec.is_module()).map(|spec| spec.resources).unwrap_or_default(),
            symptoms: node_report.symptoms.as_ref().and_then(|symptoms| symptoms.replicas.get(id)),
            error_lines: error_lines.map(|totals| totals.get(id).copied().unwrap_or(0)),
        };
        replicas.push((labels, replica));
    }
    replicas
}

fn clock_skew_seconds(view: View<'_>, node: NodeId, report: &NodeReport) -> Option<f64> {
    let received = view.inventory.clock().at(view.inventory.last_report_at(node)?);
    Some(report.symptoms.as_ref()?.clock_skew_ms(report.at, received) as f64 / 1000.0)
}

fn throttled_ratio(throttling: Throttling) -> f64 {
    throttling.throttled.last_minute as f64 / throttling.periods.last_minute.max(1) as f64
}

fn cores(cpu: Cpu) -> f64 {
    f64::from(cpu.0) / 1000.0
}
