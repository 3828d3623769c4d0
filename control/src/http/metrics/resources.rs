//! The measurements of replicas and nodes. An unreachable node has no samples, because its last report is outdated.

use orca_cluster::view::View;
use orca_model::id::NodeId;
use orca_model::report::load::{Pressure, PressureResource};
use orca_model::report::replica::{NodeReport, ReplicaReport, ReplicaUsage};
use orca_model::report::symptoms::{ReplicaSymptoms, Throttling};
use orca_model::resource::{Cpu, Resources};

use super::writer::{Labels, MetricsWriter, service_labels, with_label};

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

    let help = "CPU use of a container, in cores.";
    page.gauges("orca_replica_cpu_usage_cores", help, &replicas, |replica| Some(cores(replica.usage?.cpu)));
    let help = "CPU limit of a container, in cores.";
    page.gauges("orca_replica_cpu_limit_cores", help, &replicas, |replica| replica.limits.cpu.map(cores));
    let help = "Share of the scheduler periods of the last minute in which a container reached its CPU limit.";
    page.gauges("orca_replica_cpu_throttled_ratio", help, &replicas, |replica| {
        replica.symptoms?.throttling.map(throttled_ratio)
    });

    let help = "Memory use of a container, without the cache that the kernel can reclaim.";
    page.gauges("orca_replica_memory_usage_bytes", help, &replicas, |replica| Some(replica.usage?.memory.0));
    let help = "Memory limit of a container.";
    page.gauges("orca_replica_memory_limit_bytes", help, &replicas, |replica| Some(replica.limits.memory?.0));
    let help = "Processes of a running container that were killed for lack of memory in the last 5 minutes.";
    page.gauges("orca_replica_recent_oom_kills", help, &replicas, |replica| {
        Some(replica.symptoms?.oom_kills?.last_5_minutes)
    });

    let metric = "orca_replica_restarts_total";
    page.header(metric, "counter", "Restarts of a replica after an exit or a failed liveness probe.");
    for (labels, replica) in &replicas {
        page.sample(metric, labels, replica.report.restarts);
    }

    let metric = "orca_replica_error_lines_total";
    page.header(metric, "counter", "Log lines of a replica that the diagnosis classifies as errors.");
    for (labels, replica) in &replicas {
        if let Some(count) = replica.error_lines {
            page.sample(metric, labels, count);
        }
    }
}

pub(super) fn write_abandoned_requests(page: &mut MetricsWriter, view: View<'_>) {
    let reports = view.state.nodes.keys().filter_map(|node| current_report(view, *node));
    let symptoms: Vec<_> = reports.filter_map(|report| report.symptoms.as_ref()).collect();

    let metric = "orca_requests_abandoned_last_minute";
    page.header(metric, "gauge", "Requests of the last minute whose client waited, and left before the response.");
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

    page.gauges("orca_node_cpu_cores", "CPU capacity of a node.", &nodes, |facts| Some(cores(facts.cpu)));
    let help = "CPU use of all processes of a node in the last 10 seconds, in cores.";
    page.gauges("orca_node_cpu_usage_cores", help, &nodes, |facts| Some(cores(facts.load?.cpu)));
    page.gauges("orca_node_memory_bytes", "Memory capacity of a node.", &nodes, |facts| Some(facts.memory.0));
    let help = "Memory use of all processes of a node, without the cache that the kernel can reclaim.";
    page.gauges("orca_node_memory_usage_bytes", help, &nodes, |facts| Some(facts.memory_used().0));

    let help = "Share of the last minute in which tasks of a node waited for a resource: cpu, memory or io.";
    page.gauges("orca_node_pressure_ratio", help, &pressures, |pressure| {
        Some(f64::from(pressure.minute_percent?) / 100.0)
    });
    page.gauges(
        "orca_node_clock_skew_seconds",
        "Time by which a node's clock is ahead of the leader's.",
        &skews,
        |skew| *skew,
    );
}

pub(super) fn current_report(view: View<'_>, node: NodeId) -> Option<&NodeReport> {
    view.inventory.node_report(node).filter(|_| !view.inventory.is_unreachable(node, view.now))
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
