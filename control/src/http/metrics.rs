//! Renders `/metrics` in the Prometheus text format. Values come from the leader's overview, except for the counters of
//! this process. A token that is limited to projects receives only the samples of those projects and their previews.

mod jobs;
pub mod resources;

use std::sync::atomic::Ordering;
use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::health::Health;
use orca_model::replication::ReplicationReport;
use orca_model::report::disk::Disk;
use orca_model::report::log_export::ExportStatus;
use orca_model::report::replica::Phase;
use orca_model::report::traffic::{Counters, bucket_of};
use orca_model::state::{PlacementState, State};
use serde::Serialize;

use self::jobs::{write_jobs, write_schedules};
use self::resources::{write_abandoned_requests, write_node_resources, write_replica_resources};
use crate::api::health::{LogWait, evaluate};
use crate::auth::Caller;
use crate::certificate::metrics::write_certificates;
use crate::core::Core;
use crate::leader::Overview;
use crate::metrics::catalog;
use crate::metrics::catalog::Metric;
use crate::metrics::writer::{MetricsWriter, service_labels, with_label};
use crate::postgres::metrics::write_standbys;
use crate::raft;

/// Upper bounds of the latency histogram, as powers of two of microseconds, from 0.5 ms to a minute. They match the
/// internal bucket boundaries, so the counts are exact.
const LATENCY_POWERS: [u32; 11] = [9, 10, 12, 14, 16, 17, 18, 20, 22, 24, 26];

pub async fn render(core: &Core, caller: &Caller, overview: &Overview) -> String {
    // Only the leader has cluster metrics, once the nodes have reported. Zeros before that would look like counter
    // resets, and the totals would then be counted again.
    let view = overview.view(overview.at);
    let has_samples = overview.term.is_some() && view.has_initial_reports();
    let (health, report) = if has_samples && caller.projects.is_none() {
        (
            Box::pin(evaluate(core, LogWait::Brief)).await.ok(),
            Box::pin(raft::health::replication_report(&core.raft, &core.peers)).await,
        )
    } else {
        (None, None)
    };

    let visible_projects = visible_projects(&overview.state, caller);
    let mut page = MetricsWriter { has_samples, visible_projects, ..MetricsWriter::default() };
    write_health(&mut page, &health.unwrap_or_default());
    write_replication(&mut page, report.as_ref());
    write_traffic(&mut page, overview);
    write_abandoned_requests(&mut page, view);
    write_bans(&mut page, overview);
    write_exposed_ports(&mut page, overview);
    write_replicas(&mut page, overview);
    write_replica_resources(&mut page, view);
    write_standbys(&mut page, view);
    write_jobs(&mut page, view);
    write_schedules(&mut page, view);
    write_nodes(&mut page, overview);
    write_disks(&mut page, overview);
    write_node_resources(&mut page, view);
    write_module_memory(&mut page, overview);
    write_log_export(&mut page, overview);
    write_certificates(&mut page, core, caller, view);
    write_backups(&mut page, overview);

    // The remaining metrics are local to this node.
    page.has_samples = true;
    let metrics = core.raft.metrics();
    page.unlabelled(catalog::RAFT_TERM, metrics.term.0);
    page.unlabelled(catalog::RAFT_LAST_INDEX, metrics.last_index.unwrap_or(0));
    page.unlabelled(catalog::RAFT_APPLIED_INDEX, metrics.applied_index.unwrap_or(0));
    page.unlabelled(catalog::RAFT_IS_LEADER, u64::from(overview.term.is_some()));
    page.unlabelled(catalog::STATE_GENERATION, overview.state.generation.0);
    page.unlabelled(catalog::PROPOSALS_TOTAL, core.metrics.proposal_count.load(Ordering::Relaxed));
    page.unlabelled(catalog::REFUSED_TOTAL, core.auth.refusals.total());
    page.unlabelled(catalog::AGENTS_CONNECTED, core.sessions.connected_nodes().len() as u64);
    page.text
}

/// `None` for a caller that may see the whole cluster.
fn visible_projects(state: &State, caller: &Caller) -> Option<SortedSet<String>> {
    let own = caller.projects.as_ref()?;
    let projects = state.previews.keys().chain(own.names());
    Some(projects.filter(|project| own.contains(state.owner(project))).map(ToString::to_string).collect())
}

fn write_health(page: &mut MetricsWriter, health: &Health) {
    let mut findings: SortedMap<_, u64> = SortedMap::new();
    for finding in &health.findings {
        *findings
            .entry([("code", finding.code.clone()), ("severity", variant_name(&finding.severity))])
            .or_default() += 1;
    }

    let mut checks: SortedMap<_, u64> = SortedMap::new();
    for check in &health.checks {
        *checks.entry([("check", check.name.clone()), ("outcome", variant_name(&check.outcome))]).or_default() += 1;
    }

    for (metric, counts) in [(catalog::HEALTH_FINDINGS, findings), (catalog::HEALTH_CHECKS, checks)] {
        page.header(metric);
        for (labels, count) in counts {
            page.sample(metric, &labels, count);
        }
    }
}

fn write_replication(page: &mut MetricsWriter, report: Option<&ReplicationReport>) {
    let metric = catalog::RAFT_REPLICATION_LAG_ENTRIES;
    page.header(metric);
    for server in report.iter().flat_map(|report| &report.servers).filter(|server| server.votes) {
        page.sample(metric, &[("node", server.name.clone())], server.lag);
    }
}

fn write_traffic(page: &mut MetricsWriter, overview: &Overview) {
    let view = overview.view(overview.at);
    let services: Vec<_> =
        overview.state.services.keys().map(|name| (service_labels(name), view.totals(name))).collect();

    page.header(catalog::REQUESTS_TOTAL);
    for (labels, totals) in &services {
        for (class, count) in (1..).zip(totals.statuses) {
            let mut labels = labels.clone();
            labels.push(("status", format!("{class}xx")));
            page.sample(catalog::REQUESTS_TOTAL, &labels, count);
        }
    }

    page.header(catalog::CONNECTIONS_CUT_TOTAL);
    for (labels, totals) in &services {
        page.sample(catalog::CONNECTIONS_CUT_TOTAL, labels, totals.interrupted);
    }

    page.header(catalog::WEBSOCKETS_MOVED_TOTAL);
    for (labels, totals) in &services {
        page.sample(catalog::WEBSOCKETS_MOVED_TOTAL, labels, totals.drained_websockets);
    }

    page.header(catalog::MODULE_TERMINATIONS_TOTAL);
    for (labels, totals) in services.iter().filter(|(_, totals)| totals.terminated > 0) {
        page.sample(catalog::MODULE_TERMINATIONS_TOTAL, labels, totals.terminated);
    }

    page.header(catalog::BAD_RESPONSES_TOTAL);
    for (labels, totals) in &services {
        for (reason, count) in &totals.defects {
            let mut labels = labels.clone();
            labels.push(("reason", variant_name(reason)));
            page.sample(catalog::BAD_RESPONSES_TOTAL, &labels, count);
        }
    }

    let mut refused: SortedMap<&str, u64> = SortedMap::new();
    for (_, observed) in overview.inventory.all() {
        for (reason, count) in &observed.traffic.refused {
            let total = refused.entry(reason).or_default();
            *total = total.saturating_add(*count);
        }
    }
    page.header(catalog::REQUESTS_REFUSED_TOTAL);
    for (reason, count) in refused {
        page.sample(catalog::REQUESTS_REFUSED_TOTAL, &[("reason", reason.to_owned())], count);
    }

    page.header(catalog::REQUEST_DURATION_SECONDS);
    for (labels, totals) in &services {
        write_latency(page, labels, totals);
    }
}

/// The name of an enum variant, as in JSON.
fn variant_name(variant: &impl Serialize) -> String {
    serde_json::to_value(variant).ok().and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}

fn write_latency(page: &mut MetricsWriter, labels: &[(&'static str, String)], totals: &Counters) {
    let metric = catalog::REQUEST_DURATION_SECONDS;
    let counts = totals.latency.counts();
    for power in LATENCY_POWERS {
        let bound = Duration::from_micros(1 << power);
        let below: u64 = counts.iter().take(bucket_of(bound)).sum();
        let mut labels = labels.to_vec();
        labels.push(("le", bound.as_secs_f64().to_string()));
        page.histogram_sample(metric, "_bucket", &labels, below);
    }

    let mut unbounded_labels = labels.to_vec();
    unbounded_labels.push(("le", "+Inf".to_owned()));
    page.histogram_sample(metric, "_bucket", &unbounded_labels, totals.latency.total());
    let seconds = Duration::from_micros(totals.latency_total_us).as_secs_f64();
    page.histogram_sample(metric, "_sum", labels, seconds);
    page.histogram_sample(metric, "_count", labels, totals.latency.total());
}

fn write_bans(page: &mut MetricsWriter, overview: &Overview) {
    let mut nodes = Vec::new();
    for (id, node) in &overview.state.nodes {
        let Some(symptoms) = overview.inventory.node_report(*id).and_then(|report| report.symptoms.as_deref()) else {
            continue;
        };
        let bans = &symptoms.bans;
        nodes.push(([("node", node.name.clone())], [bans.active, bans.automatic_total, bans.dropped_packets]));
    }

    let metrics = [catalog::BANS_ACTIVE, catalog::BANS_TOTAL, catalog::BAN_DROPPED_PACKETS_TOTAL];
    for (index, metric) in metrics.into_iter().enumerate() {
        page.header(metric);
        for (labels, values) in &nodes {
            page.sample(metric, labels, values[index]);
        }
    }
}

/// Writes the counters of exposed ports for each node, because the nodes' counters reset at different times, which a
/// sum would hide.
fn write_exposed_ports(page: &mut MetricsWriter, overview: &Overview) {
    let mut ports = Vec::new();
    for (name, deployed) in &overview.state.services {
        for port in deployed.spec().expose.keys() {
            for (id, node) in &overview.state.nodes {
                let observed = overview.inventory.node_report(*id).and_then(|observed| observed.facts.ports.get(port));
                let labels = vec![
                    ("project", name.project.to_string()),
                    ("service", name.service.to_string()),
                    ("port", port.to_string()),
                    ("node", node.name.clone()),
                ];
                ports.extend(observed.map(|traffic| (labels, traffic)));
            }
        }
    }

    let metric = catalog::EXPOSED_CONNECTIONS_TOTAL;
    page.header(metric);
    for (labels, traffic) in &ports {
        page.sample(metric, &with_label(labels, "by", "kernel"), traffic.connections);
        page.sample(metric, &with_label(labels, "by", "orca"), traffic.forwarded);
    }

    let metric = catalog::EXPOSED_PACKETS_TOTAL;
    page.header(metric);
    for (labels, traffic) in &ports {
        page.sample(metric, labels, traffic.packets);
    }

    let metric = catalog::EXPOSED_BYTES_TOTAL;
    page.header(metric);
    for (labels, traffic) in &ports {
        page.sample(metric, labels, traffic.bytes);
    }

    let metric = catalog::EXPOSED_DROPPED_TOTAL;
    page.header(metric);
    for (labels, traffic) in &ports {
        for (reason, count) in &traffic.drops {
            page.sample(metric, &with_label(labels, "reason", reason.as_str()), count);
        }
    }
}

fn write_replicas(page: &mut MetricsWriter, overview: &Overview) {
    let mut ready: SortedMap<_, u64> = SortedMap::new();
    let mut in_flight: SortedMap<_, u64> = SortedMap::new();
    let view = overview.view(overview.at);
    for (id, placement) in &overview.state.placements {
        let report = overview.inventory.replica(placement.node, *id);
        let is_ready = report.is_some_and(|report| report.phase == Phase::Ready);
        *ready.entry(&placement.service).or_default() +=
            u64::from(is_ready && placement.state == PlacementState::Serve);
        *in_flight.entry(&placement.service).or_default() += view.in_flight(*id);
    }

    type Value<'a> = Box<dyn Fn(&orca_model::id::ServiceName) -> u64 + 'a>;
    let gauges: [(&Metric, Value<'_>); 3] = [
        (
            catalog::REPLICAS_DESIRED,
            Box::new(|name| {
                overview.state.services.get(name).map_or(0, |deployed| u64::from(deployed.desired_replicas()))
            }),
        ),
        (catalog::REPLICAS_READY, Box::new(|name| ready.get(name).copied().unwrap_or(0))),
        (catalog::REQUESTS_IN_FLIGHT, Box::new(|name| in_flight.get(name).copied().unwrap_or(0))),
    ];

    for (metric, value) in gauges {
        page.header(metric);
        for name in overview.state.services.keys() {
            let labels = service_labels(name);
            page.sample(metric, &labels, value(name));
        }
    }
}

fn write_nodes(page: &mut MetricsWriter, overview: &Overview) {
    let Overview { state, inventory, at, .. } = overview;
    page.header(catalog::NODE_ALIVE);
    for (id, node) in &state.nodes {
        let is_alive = !node.dead && !inventory.is_unreachable(*id, *at);
        page.sample(catalog::NODE_ALIVE, &[("node", node.name.clone())], u64::from(is_alive));
    }

    page.header(catalog::NODE_DISK_FREE_BYTES);
    for (id, node) in &state.nodes {
        if let Some(observed) = inventory.node_report(*id) {
            let free = observed.facts.disk_available.0;
            page.sample(catalog::NODE_DISK_FREE_BYTES, &[("node", node.name.clone())], free);
        }
    }
}

fn write_disks(page: &mut MetricsWriter, overview: &Overview) {
    type DiskValue = fn(&Disk) -> Option<u64>;

    let Overview { state, inventory, .. } = overview;
    let values: [(_, DiskValue); 3] = [
        (catalog::DISK_USED_BYTES, |disk| Some(disk.used.0)),
        (catalog::DISK_FREE_BYTES, |disk| Some(disk.available.0)),
        (catalog::DISK_FREE_INODES, |disk| disk.inodes_available),
    ];
    for (metric, value_of) in values {
        page.header(metric);
        for (id, node) in &state.nodes {
            for disk in inventory.node_report(*id).into_iter().flat_map(|report| &report.facts.disks) {
                let Some(value) = value_of(disk) else { continue };
                page.sample(metric, &[("node", node.name.clone()), ("path", disk.path.clone())], value);
            }
        }
    }

    page.header(catalog::VOLUME_SIZE_BYTES);
    for (name, record) in &state.volumes {
        if let Some(size) = inventory.node_report(record.node).and_then(|report| report.size_of_copy(&record.location))
        {
            let labels = [("project", name.project.to_string()), ("volume", name.volume.to_string())];
            page.sample(catalog::VOLUME_SIZE_BYTES, &labels, size.bytes);
        }
    }
}

fn write_backups(page: &mut MetricsWriter, overview: &Overview) {
    let state = &overview.state;
    // No further backup is expected for a volume that no longer exists.
    let expects_backups = |name: &VolumeName| {
        state.settings.backup.is_some() && state.node_of_volume(&name.project, &name.volume).is_some()
    };
    let volumes: Vec<_> = state.backups.volumes.iter().filter(|(name, _)| expects_backups(name)).collect();
    let labels = |name: &VolumeName| [("project", name.project.to_string()), ("volume", name.volume.to_string())];

    let metric = catalog::BACKUP_LAST_SUCCESS_TIMESTAMP_SECONDS;
    page.header(metric);
    for (name, record) in &volumes {
        if let Some(last) = &record.last {
            page.sample(metric, &labels(name), last.at.0 / 1_000);
        }
    }

    page.header(catalog::BACKUP_FAILING);
    for (name, record) in &volumes {
        page.sample(catalog::BACKUP_FAILING, &labels(name), u64::from(record.current_error().is_some()));
    }
}

/// The memory that the modules on each node share.
fn write_module_memory(page: &mut MetricsWriter, overview: &Overview) {
    let nodes: Vec<_> = overview
        .state
        .nodes
        .iter()
        .filter_map(|(id, node)| Some((node, overview.inventory.node_report(*id)?.facts.module_memory.as_ref()?)))
        .collect();

    for (metric, is_total) in [(catalog::MODULE_MEMORY_BYTES, true), (catalog::MODULE_MEMORY_USED_BYTES, false)] {
        page.header(metric);
        for (node, memory) in &nodes {
            let value = if is_total { memory.total } else { memory.used };
            page.sample(metric, &[("node", node.name.clone())], value.0);
        }
    }

    let mut refused: SortedMap<_, u64> = SortedMap::new();
    for (_, memory) in &nodes {
        for (name, refusals) in &memory.refused {
            *refused.entry(name).or_default() += refusals.count;
        }
    }
    let metric = catalog::MODULE_MEMORY_REFUSED_TOTAL;
    page.header(metric);
    for (name, count) in refused {
        let labels = service_labels(name);
        page.sample(metric, &labels, count);
    }
}

/// The status of each node's log export to collectors.
fn write_log_export(page: &mut MetricsWriter, overview: &Overview) {
    let nodes = overview.state.nodes.iter().filter_map(|(id, node)| Some((node, overview.inventory.node_report(*id)?)));
    let collectors: Vec<_> = nodes
        .flat_map(|(node, observed)| {
            let labels = |to: &str| [("node", node.name.clone()), ("collector", to.to_owned())];
            observed.facts.log_exports.iter().map(move |collector| (labels(&collector.to), collector))
        })
        .collect();

    type Value = fn(&ExportStatus) -> u64;
    let metrics: [(&Metric, Value); 4] = [
        (catalog::LOG_LINES_SENT_TOTAL, |status| status.acknowledged),
        (catalog::LOG_LINES_LOST_TOTAL, |status| status.lost),
        (catalog::LOG_LINES_HELD, |status| status.queued),
        (catalog::COLLECTOR_FAILING, |status| u64::from(status.error_message.is_some())),
    ];

    for (metric, value) in metrics {
        page.header(metric);
        for (labels, collector) in &collectors {
            page.sample(metric, labels, value(collector));
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::diagnosis::health::{CheckOutcome, HealthCheck, HealthFinding, HealthSeverity};
    use orca_model::report::traffic::{HISTOGRAM_BUCKETS, Histogram};

    use super::*;

    #[test]
    fn findings_are_counted_by_code_and_checks_by_outcome() {
        let finding = |node: &str| HealthFinding {
            key: format!("disk-full:{node}"),
            code: "disk-full".to_owned(),
            severity: HealthSeverity::Warning,
            services: Vec::new(),
            nodes: vec![node.to_owned()],
            cause: String::new(),
            evidence: Vec::new(),
            fix: None,
            caused_by: None,
            explained: None,
        };
        let check = HealthCheck { name: "dns".to_owned(), outcome: CheckOutcome::Unknown, detail: String::new() };
        let mut page = MetricsWriter { has_samples: true, ..MetricsWriter::default() };
        write_health(&mut page, &Health { findings: vec![finding("one"), finding("two")], checks: vec![check] });
        assert_eq!(
            page.text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
            [
                "orca_health_findings{code=\"disk-full\",severity=\"warning\"} 2",
                "orca_health_checks{check=\"dns\",outcome=\"unknown\"} 1",
            ]
        );
    }

    #[test]
    fn a_histogram_has_its_sum_and_its_count() {
        let mut counts = vec![0; HISTOGRAM_BUCKETS];
        counts[bucket_of(Duration::from_millis(250))] = 2;
        let histogram = Histogram::from_counts(counts);
        let totals = Counters { latency: histogram, latency_total_us: 500_250, ..Counters::default() };
        let mut page = MetricsWriter { has_samples: true, ..MetricsWriter::default() };
        write_latency(&mut page, &service_labels(&"shop/web".parse().unwrap()), &totals);
        let last: Vec<&str> = page.text.lines().rev().take(3).collect();
        assert_eq!(
            last,
            [
                "orca_request_duration_seconds_count{project=\"shop\",service=\"web\"} 2",
                "orca_request_duration_seconds_sum{project=\"shop\",service=\"web\"} 0.50025",
                "orca_request_duration_seconds_bucket{project=\"shop\",service=\"web\",le=\"+Inf\"} 2",
            ]
        );
    }
}
