//! Renders `/metrics` in the Prometheus text format. Values come from the leader's overview, except for the counters of
//! this process.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

use orca_diagnose::status::certificate;
use orca_model::backup::VolumeName;
use orca_model::diagnosis::health::Health;
use orca_model::replication::ReplicationReport;
use orca_model::report::log_export::ExportStatus;
use orca_model::report::replica::Phase;
use orca_model::report::traffic::{Counters, bucket_of};
use orca_model::state::PlacementState;
use serde::Serialize;

use crate::api::Core;
use crate::api::health::evaluate;
use crate::leader::Overview;
use crate::raft;

/// Upper bounds of the latency histogram, as powers of two of microseconds, from 0.5 ms to a minute. They match the
/// internal bucket boundaries, so the counts are exact.
const LATENCY_POWERS: [u32; 11] = [9, 10, 12, 14, 16, 17, 18, 20, 22, 24, 26];

pub async fn render(core: &Core, overview: &Overview) -> String {
    // Only the leader has cluster metrics, once the nodes have reported. Zeros before that would look like counter
    // resets, and the totals would then be counted again.
    let is_known = overview.term.is_some() && overview.view(overview.at).is_informed();
    let (measured, report) = if is_known {
        (Box::pin(evaluate(core)).await.ok(), Box::pin(raft::health::report(&core.raft, &core.peers)).await)
    } else {
        (None, None)
    };
    let mut page = MetricsWriter { is_known, ..MetricsWriter::default() };
    health(&mut page, &measured.unwrap_or_default());
    replication(&mut page, report.as_ref());
    traffic(&mut page, overview);
    exposed_ports(&mut page, overview);
    replicas(&mut page, overview);
    nodes(&mut page, overview);
    module_memory(&mut page, overview);
    forwarded(&mut page, overview);
    certificates(&mut page, overview);
    backups(&mut page, overview);
    // The remaining metrics are local to this node.
    page.is_known = true;
    let metrics = core.raft.metrics();
    page.gauge("orca_raft_term", "Current Raft term.", metrics.term.0);
    page.gauge(
        "orca_raft_last_index",
        "Index of the last entry in this node's Raft log.",
        metrics.last_index.unwrap_or(0),
    );
    page.gauge(
        "orca_raft_applied_index",
        "Index of the last entry that this node has applied.",
        metrics.applied_index.unwrap_or(0),
    );
    page.gauge("orca_raft_is_leader", "1 if this node is the leader, else 0.", u64::from(overview.term.is_some()));
    page.gauge("orca_state_generation", "Number of changes to the cluster's state.", overview.state.generation.0);
    page.counter(
        "orca_proposals_total",
        "Number of changes requested by clients.",
        core.proposals.load(Ordering::Relaxed),
    );
    page.counter("orca_refused_total", "Requests rejected by authentication or authorization.", core.refusals.total());
    page.gauge(
        "orca_agents_connected",
        "Nodes whose agents are connected to this control node.",
        core.sessions.connected().len() as u64,
    );
    page.text
}

fn health(page: &mut MetricsWriter, health: &Health) {
    let mut findings: BTreeMap<_, u64> = BTreeMap::new();
    for finding in &health.findings {
        *findings.entry([("code", finding.code.clone()), ("severity", word(&finding.severity))]).or_default() += 1;
    }
    let mut checks: BTreeMap<_, u64> = BTreeMap::new();
    for check in &health.checks {
        *checks.entry([("check", check.name.clone()), ("outcome", word(&check.outcome))]).or_default() += 1;
    }
    for (metric, help, counts) in [
        ("orca_health_findings", "Current problems, by code and severity.", findings),
        ("orca_health_checks", "Health checks, by outcome: passed, failed or unknown.", checks),
    ] {
        page.head(metric, "gauge", help);
        for (labels, count) in counts {
            page.sample(metric, &labels, count);
        }
    }
}

fn replication(page: &mut MetricsWriter, report: Option<&ReplicationReport>) {
    let metric = "orca_raft_replication_lag_entries";
    page.head(metric, "gauge", "Entries of the leader's log that a voter has not acknowledged.");
    for server in report.iter().flat_map(|report| &report.servers).filter(|server| server.votes) {
        page.sample(metric, &[("node", server.name.clone())], server.lag);
    }
}

fn traffic(page: &mut MetricsWriter, overview: &Overview) {
    let view = overview.view(overview.at);
    let services: Vec<_> = overview
        .state
        .services
        .keys()
        .map(|name| {
            (vec![("project", name.project.to_string()), ("service", name.service.to_string())], view.totals(name))
        })
        .collect();
    page.head("orca_requests_total", "counter", "Finished requests, by status class.");
    for (labels, totals) in &services {
        for (class, count) in (1..).zip(totals.statuses) {
            let mut labels = labels.clone();
            labels.push(("status", format!("{class}xx")));
            page.sample("orca_requests_total", &labels, count);
        }
    }
    page.head("orca_connections_cut_total", "counter", "Responses and upgraded connections that were aborted.");
    for (labels, totals) in &services {
        page.sample("orca_connections_cut_total", labels, totals.cut);
    }
    page.head(
        "orca_websockets_moved_total",
        "counter",
        "WebSockets closed with code 1012 because their replica was replaced.",
    );
    for (labels, totals) in &services {
        page.sample("orca_websockets_moved_total", labels, totals.moved);
    }
    page.head("orca_bad_responses_total", "counter", "Responses that were not forwarded completely, by reason.");
    for (labels, totals) in &services {
        for (fault, count) in &totals.faults {
            let mut labels = labels.clone();
            labels.push(("reason", word(fault)));
            page.sample("orca_bad_responses_total", &labels, count);
        }
    }
    let mut refused: BTreeMap<&str, u64> = BTreeMap::new();
    for (_, seen) in overview.inventory.all() {
        for (reason, count) in &seen.traffic.refused {
            let total = refused.entry(reason).or_default();
            *total = total.saturating_add(*count);
        }
    }
    page.head(
        "orca_requests_refused_total",
        "counter",
        "Requests rejected by the proxy before routing or by a service's rules, by reason.",
    );
    for (reason, count) in refused {
        page.sample("orca_requests_refused_total", &[("reason", reason.to_owned())], count);
    }
    page.head("orca_request_duration_seconds", "histogram", "Time from the request header to the end of the response.");
    for (labels, totals) in &services {
        latency(page, labels, totals);
    }
}

/// The name of an enum variant, as in JSON.
fn word(variant: &impl Serialize) -> String {
    serde_json::to_value(variant).ok().and_then(|word| word.as_str().map(str::to_owned)).unwrap_or_default()
}

fn latency(page: &mut MetricsWriter, labels: &[(&'static str, String)], totals: &Counters) {
    let counts = totals.latency.counts();
    for power in LATENCY_POWERS {
        let bound = Duration::from_micros(1 << power);
        let below: u64 = counts.iter().take(bucket_of(bound)).sum();
        let mut labels = labels.to_vec();
        labels.push(("le", bound.as_secs_f64().to_string()));
        page.sample("orca_request_duration_seconds_bucket", &labels, below);
    }
    let mut all = labels.to_vec();
    all.push(("le", "+Inf".to_owned()));
    page.sample("orca_request_duration_seconds_bucket", &all, totals.latency.total());
    let seconds = Duration::from_micros(totals.latency_total_us).as_secs_f64();
    page.sample("orca_request_duration_seconds_sum", labels, seconds);
    page.sample("orca_request_duration_seconds_count", labels, totals.latency.total());
}

/// Per node, because the nodes' counters reset at different times, which a sum would hide.
fn exposed_ports(page: &mut MetricsWriter, overview: &Overview) {
    let mut ports = Vec::new();
    for (name, deployed) in &overview.state.services {
        for port in deployed.spec().expose.keys() {
            for (id, node) in &overview.state.nodes {
                let seen = overview.inventory.observed(*id).and_then(|seen| seen.facts.ports.get(port));
                let labels = vec![
                    ("project", name.project.to_string()),
                    ("service", name.service.to_string()),
                    ("port", port.to_string()),
                    ("node", node.name.clone()),
                ];
                ports.extend(seen.map(|traffic| (labels, traffic)));
            }
        }
    }
    let with = |labels: &[(&'static str, String)], label, value: &str| {
        labels.iter().cloned().chain([(label, value.to_owned())]).collect::<Vec<_>>()
    };
    let metric = "orca_exposed_connections_total";
    page.head(metric, "counter", "Connections to exposed ports, by forwarding path: kernel or userspace.");
    for (labels, traffic) in &ports {
        page.sample(metric, &with(labels, "by", "kernel"), traffic.connections);
        page.sample(metric, &with(labels, "by", "orca"), traffic.forwarded);
    }
    let metric = "orca_exposed_packets_total";
    page.head(metric, "counter", "Packets to exposed ports that the kernel forwarded to containers.");
    for (labels, traffic) in &ports {
        page.sample(metric, labels, traffic.packets);
    }
    let metric = "orca_exposed_bytes_total";
    page.head(metric, "counter", "Bytes to exposed ports that the kernel forwarded to containers.");
    for (labels, traffic) in &ports {
        page.sample(metric, labels, traffic.bytes);
    }
    let metric = "orca_exposed_dropped_total";
    page.head(metric, "counter", "Packets to exposed ports that were dropped or delayed, by reason.");
    for (labels, traffic) in &ports {
        for (reason, count) in &traffic.drops {
            page.sample(metric, &with(labels, "reason", reason.word()), count);
        }
    }
}

fn replicas(page: &mut MetricsWriter, overview: &Overview) {
    let mut ready: BTreeMap<_, u64> = BTreeMap::new();
    let mut busy: BTreeMap<_, u64> = BTreeMap::new();
    let view = overview.view(overview.at);
    for (id, placement) in &overview.state.placements {
        let report = overview.inventory.replica(placement.node, *id);
        let is_ready = report.is_some_and(|report| report.phase == Phase::Ready);
        *ready.entry(&placement.service).or_default() +=
            u64::from(is_ready && placement.state == PlacementState::Serve);
        *busy.entry(&placement.service).or_default() += view.in_flight(*id);
    }
    type Value<'a> = Box<dyn Fn(&orca_model::id::ServiceName) -> u64 + 'a>;
    let gauges: [(&str, &str, Value<'_>); 3] = [
        (
            "orca_replicas_wanted",
            "Desired number of replicas.",
            Box::new(|name| overview.state.services.get(name).map_or(0, |deployed| u64::from(deployed.wanted()))),
        ),
        (
            "orca_replicas_ready",
            "Number of replicas that receive requests.",
            Box::new(|name| ready.get(name).copied().unwrap_or(0)),
        ),
        (
            "orca_requests_in_flight",
            "Requests and upgraded connections in progress.",
            Box::new(|name| busy.get(name).copied().unwrap_or(0)),
        ),
    ];
    for (metric, help, value) in gauges {
        page.head(metric, "gauge", help);
        for name in overview.state.services.keys() {
            let labels = [("project", name.project.to_string()), ("service", name.service.to_string())];
            page.sample(metric, &labels, value(name));
        }
    }
}

fn nodes(page: &mut MetricsWriter, overview: &Overview) {
    let Overview { state, inventory, at, .. } = overview;
    page.head("orca_node_alive", "gauge", "1 if the node is reachable, else 0.");
    for (id, node) in &state.nodes {
        let is_alive = !node.dead && !inventory.is_silent(*id, *at);
        page.sample("orca_node_alive", &[("node", node.name.clone())], u64::from(is_alive));
    }
    page.head("orca_node_disk_free_bytes", "gauge", "Free space on the node's data disk.");
    for (id, node) in &state.nodes {
        if let Some(seen) = inventory.observed(*id) {
            let free = seen.facts.disk_available.0;
            page.sample("orca_node_disk_free_bytes", &[("node", node.name.clone())], free);
        }
    }
}

/// Only certificates issued by a CA: Orca renews no others.
fn certificates(page: &mut MetricsWriter, overview: &Overview) {
    let metric = "orca_certificate_expiry_timestamp_seconds";
    page.head(metric, "gauge", "Expiry time of a host's certificate, in seconds since the Unix epoch.");
    for shown in certificate::certificates(&overview.state) {
        if let Some(end) = shown.not_after {
            page.sample(metric, &[("host", shown.host)], end.0 / 1_000);
        }
    }
}

fn backups(page: &mut MetricsWriter, overview: &Overview) {
    let state = &overview.state;
    // No further backup is expected for a volume that no longer exists.
    let is_there =
        |name: &VolumeName| state.settings.backup.is_some() && state.volume_home(&name.project, &name.volume).is_some();
    let volumes: Vec<_> = state.backups.volumes.iter().filter(|(name, _)| is_there(name)).collect();
    let labels = |name: &VolumeName| [("project", name.project.to_string()), ("volume", name.volume.to_string())];
    let metric = "orca_backup_last_success_timestamp_seconds";
    page.head(metric, "gauge", "Time of the newest backup of a volume, in seconds since the Unix epoch.");
    for (name, record) in &volumes {
        if let Some(last) = &record.last {
            page.sample(metric, &labels(name), last.at.0 / 1_000);
        }
    }
    page.head("orca_backup_failing", "gauge", "1 if the last backup of a volume failed or cannot be restored, else 0.");
    for (name, record) in &volumes {
        page.sample("orca_backup_failing", &labels(name), u64::from(record.trouble().is_some()));
    }
}

/// The memory that the modules on each node share.
fn module_memory(page: &mut MetricsWriter, overview: &Overview) {
    let nodes: Vec<_> = overview
        .state
        .nodes
        .iter()
        .filter_map(|(id, node)| Some((node, overview.inventory.observed(*id)?.facts.module_memory.as_ref()?)))
        .collect();
    for (metric, help, of_total) in [
        ("orca_module_memory_bytes", "Memory that all module instances of a node can use together.", true),
        ("orca_module_memory_used_bytes", "Memory that all module instances of a node use.", false),
    ] {
        page.head(metric, "gauge", help);
        for (node, memory) in &nodes {
            let value = if of_total { memory.total } else { memory.used };
            page.sample(metric, &[("node", node.name.clone())], value.0);
        }
    }
    let mut refused: BTreeMap<_, u64> = BTreeMap::new();
    for (_, memory) in &nodes {
        for (name, of_service) in &memory.refused {
            *refused.entry(name).or_default() += of_service.count;
        }
    }
    let metric = "orca_module_memory_refused_total";
    page.head(metric, "counter", "Requests and scheduled runs refused because modules had no memory left.");
    for (name, count) in refused {
        let labels = [("project", name.project.to_string()), ("service", name.service.to_string())];
        page.sample(metric, &labels, count);
    }
}

/// The status of each node's log export to collectors.
fn forwarded(page: &mut MetricsWriter, overview: &Overview) {
    let nodes = overview.state.nodes.iter().filter_map(|(id, node)| Some((node, overview.inventory.observed(*id)?)));
    let all: Vec<_> = nodes
        .flat_map(|(node, seen)| {
            let labels = |to: &str| [("node", node.name.clone()), ("collector", to.to_owned())];
            seen.facts.forwarded.iter().map(move |collector| (labels(&collector.to), collector))
        })
        .collect();
    type Value = fn(&ExportStatus) -> u64;
    let metrics: [(&str, &str, &str, Value); 4] = [
        ("orca_log_lines_sent_total", "counter", "Log lines accepted by a collector.", |one| one.acknowledged),
        ("orca_log_lines_lost_total", "counter", "Log lines that were never delivered to a collector.", |one| one.lost),
        ("orca_log_lines_held", "gauge", "Log lines queued for a collector.", |one| one.held),
        ("orca_collector_failing", "gauge", "1 if the last request to a collector failed, else 0.", |one| {
            u64::from(one.fault.is_some())
        }),
    ];
    for (metric, kind, help, value) in metrics {
        page.head(metric, kind, help);
        for (labels, collector) in &all {
            page.sample(metric, labels, value(collector));
        }
    }
}

#[derive(Default)]
struct MetricsWriter {
    text: String,
    /// If false, metrics have a header but no samples.
    is_known: bool,
}

impl MetricsWriter {
    fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.head(name, "gauge", help);
        self.sample(name, &[], value);
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.head(name, "counter", help);
        self.sample(name, &[], value);
    }

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    /// Project and service names are DNS labels, so they need no escaping.
    fn sample(&mut self, name: &str, labels: &[(&'static str, String)], value: impl fmt::Display) {
        if !self.is_known {
            return;
        }
        if labels.is_empty() {
            return self.line(format_args!("{name} {value}"));
        }
        let labels: Vec<String> = labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
        self.line(format_args!("{name}{{{}}} {value}", labels.join(",")));
    }

    fn line(&mut self, line: fmt::Arguments<'_>) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "{line}");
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
        };
        let check = HealthCheck { name: "dns".to_owned(), outcome: CheckOutcome::Unknown, detail: String::new() };
        let mut page = MetricsWriter { is_known: true, ..MetricsWriter::default() };
        health(&mut page, &Health { findings: vec![finding("one"), finding("two")], checks: vec![check] });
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
        let latency_of = Histogram::from_counts(counts);
        let totals = Counters { latency: latency_of, latency_total_us: 500_250, ..Counters::default() };
        let mut page = MetricsWriter { is_known: true, ..MetricsWriter::default() };
        latency(&mut page, &[("service", "web".to_owned())], &totals);
        let last: Vec<&str> = page.text.lines().rev().take(3).collect();
        assert_eq!(
            last,
            [
                "orca_request_duration_seconds_count{service=\"web\"} 2",
                "orca_request_duration_seconds_sum{service=\"web\"} 0.50025",
                "orca_request_duration_seconds_bucket{service=\"web\",le=\"+Inf\"} 2",
            ]
        );
    }
}
