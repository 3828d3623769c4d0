//! Renders the cluster's status as the text of `orca status`, `ps`, `nodes` and `top`. The dashboards reuse parts.
//!
//! Output must fit the terminal, so each table names the columns that it omits first. Piped output has no headers, so
//! its cells name their own unit, as in `4 replicas`; see [`Screen::cell`].
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it. A witness
//! is a server that votes in Raft but runs no services. A finding is a problem that the cluster's health checks have
//! detected, and a diagnosis explains the state of one service. A rehearsal is a restored, isolated copy of a cluster.
//! The `facts` of a node are what it reports about its machine, such as its memory and its Docker version.

use std::time::Duration;

use Align::{Left, Right};
use orca_diagnose::replica::describe_probe_failure;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::diagnosis::health::{CheckOutcome, HOST_UNWRITABLE, HealthCheck, HealthFinding, HealthSeverity};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::human::{age, count, format_thousands, latency};
use orca_model::id::{Label, NodeId};
use orca_model::postgres::status::StandbyStatus;
use orca_model::report::port_traffic::PortTraffic;
use orca_model::report::replica::{Cause, Engine, HostFacts, OUT_OF_FILES, Phase};
use orca_model::report::waiting::{StandbyWait, WaitReason};
use orca_model::resource::Memory;
use orca_model::secret::SecretName;
use orca_model::spec::Strategy;
use orca_model::state::{Evidence, LastRun, Run, RunOutcome, ScheduleRecord, Window};
use orca_model::status::public_dns::{PublicName, PublishedAddress};
use orca_model::status::traffic::rate;
use orca_model::status::{NodeCondition, NodeStatus, ReplicaStatus, ServiceState, ServiceStatus, Status};
use orca_presentation::cells::{in_flight_count, node_labels};
use orca_presentation::labels::{self, PREPARING, pull_progress};
use orca_wire::message::client::RevisionInfo;

use super::load::load_text;
use super::table::{Column, Table, header_row, left, right};
use super::text::{Align, Text, TextStyle, table};
use super::{Screen, backup, history, scheduling};
use crate::{public_address, time};

/// Revisions shown at the end of one service's status; `orca history` has them all.
const REVISIONS_SHOWN: usize = 5;

/// The whole cluster on one screen.
pub fn render_cluster(screen: &Screen, status: &Status) -> Vec<Text> {
    let nodes = count(status.nodes.len() as u64, "node");
    let services = count(status.services.len() as u64, "service");
    let index = if screen.is_piped { format!(", index {}", status.generation) } else { String::new() };
    let mut lines = vec![
        Text::styled(TextStyle::Bold, cluster_title(status))
            .append(TextStyle::Dim, format!("  {nodes}, {services}{index}")),
    ];
    if status.rehearsal {
        let notice = "  This cluster is a rehearsal: it runs no schedules and is isolated from the network";
        lines.push(Text::styled(TextStyle::Yellow, notice));
    }

    // Unlike `orca top`, this view leaves the load column empty.
    lines.extend(render_node_resources(screen, &status.nodes, |_| Text::new()));
    lines.extend(status.nodes.iter().flat_map(write_failure_lines));
    lines.extend(status.public_dns.iter().map(public_name_line));
    lines.extend(floating_address_line(&status.nodes));
    lines.extend(backup::attention_line(&status.services));
    lines.extend(backup::unprotected_line(&status.services));
    lines.extend(render_health(status));

    if status.services.is_empty() {
        lines.push(Text::new());
        lines.push(
            Text::plain("Nothing is deployed.").append(TextStyle::Dim, "  Start with `orca init`, then `orca deploy`."),
        );
        return lines;
    }

    let mut projects: SortedMap<&Label, Vec<&ServiceStatus>> = SortedMap::new();
    for service in &status.services {
        projects.entry(&service.name.project).or_default().push(service);
    }
    for (project, services) in projects {
        lines.push(Text::new());
        lines.push(Text::styled(TextStyle::Bold, project.as_str()));
        lines.extend(project_table(screen, &status.nodes, &services));
    }

    lines
}

/// A public DNS name and the addresses that are published for it.
fn public_name_line(name: &PublicName) -> Text {
    let mut addresses = Vec::new();
    for PublishedAddress { address, node } in &name.addresses {
        addresses.push(match node {
            Some(node) => format!("{address} ({node})"),
            None => address.to_string(),
        });
    }
    let addresses = if addresses.is_empty() { "no known records".to_owned() } else { addresses.join(", ") };

    Text::styled(TextStyle::Dim, "  dns      ").append(TextStyle::Plain, format!("{}: {addresses}", name.name))
}

/// The findings that no other line of the cluster view shows. Without any finding, the checks that ran.
fn render_health(status: &Status) -> Vec<Text> {
    let Some(health) = &status.health else { return Vec::new() };
    if health.findings.is_empty() {
        return render_checks(&health.checks);
    }

    let mut lines = Vec::new();
    for finding in health.findings.iter().filter(|finding| !is_shown_elsewhere(status, finding)) {
        let (style, symbol) = match finding.severity {
            HealthSeverity::Critical => (TextStyle::Red, "✖"),
            HealthSeverity::Warning => (TextStyle::Yellow, "!"),
        };
        lines.push(Text::styled(style, format!("  {symbol} ")).append(TextStyle::Plain, &finding.cause));
        if let Some(fix) = &finding.fix {
            lines.push(Text::styled(TextStyle::Cyan, "    fix ").append(TextStyle::Plain, fix));
        }
    }
    lines
}

/// A write failure is shown below the nodes, and the diagnosis of a service below its row.
fn is_shown_elsewhere(status: &Status, finding: &HealthFinding) -> bool {
    finding.code == HOST_UNWRITABLE || status.services.iter().any(|service| repeats_diagnosis(finding, service))
}

fn repeats_diagnosis(finding: &HealthFinding, service: &ServiceStatus) -> bool {
    let Some(diagnosis) = &service.diagnosis else { return false };

    let concerns_only_this_service = finding.services == std::slice::from_ref(&service.name);
    concerns_only_this_service && finding.cause.ends_with(&diagnosis.cause)
}

/// The checks that passed, and the checks that could not run, grouped by reason.
pub fn render_checks(checks: &[HealthCheck]) -> Vec<Text> {
    let mut passed = Vec::new();
    let mut unknown: SortedMap<&str, Vec<&str>> = SortedMap::new();
    for check in checks {
        match check.outcome {
            CheckOutcome::Passed => passed.push(check.name.as_str()),
            CheckOutcome::Unknown => unknown.entry(check.detail.as_str()).or_default().push(check.name.as_str()),
            CheckOutcome::Failed => {}
        }
    }

    let mut lines = Vec::new();
    if !passed.is_empty() {
        lines.push(Text::styled(TextStyle::Dim, format!("  checked  {}", passed.join(", "))));
    }
    for (reason, names) in unknown {
        let description = format!("{}: {reason}", names.join(", "));
        lines.push(Text::styled(TextStyle::Yellow, "  unknown  ").append(TextStyle::Plain, description));
    }
    lines
}

/// `protected: primary on n1, standby on n2, no lag`.
pub fn standby_text(standby: &StandbyStatus) -> Text {
    let style = if standby.survives_node_loss() { TextStyle::Green } else { TextStyle::Yellow };
    Text::styled(style, standby.label()).append(TextStyle::Plain, format!(": {}", standby.describe_copies()))
}

/// The secrets that have changed since the service's replicas started, if any.
pub fn outdated_secrets_line(service: &ServiceStatus) -> Option<Text> {
    let names: Vec<&str> = service.outdated_secrets.iter().map(SecretName::name).collect();
    if names.is_empty() {
        return None;
    }

    let text = Text::styled(TextStyle::Yellow, format!("runs with an outdated value of secret {}", names.join(", ")));
    Some(text.append(TextStyle::Dim, format!("; run `orca restart {}`", service.name)))
}

/// The files that a node cannot write, although its workloads keep running.
fn write_failure_lines(node: &NodeStatus) -> Vec<Text> {
    let Some(facts) = &node.facts else { return Vec::new() };

    let mut files = Vec::new();
    // `error_message` concerns only the state file. The other files are in `write_errors`.
    if let Some(error) = &facts.error_message {
        files.push(format!(
            "its local state file, so nothing new starts on it, and its routes may be outdated: {error}"
        ));
    }
    files.extend(facts.write_errors.iter().cloned());

    files.iter().map(|file| Text::styled(TextStyle::Yellow, format!("  {} cannot write {file}", node.name))).collect()
}

fn cluster_title(status: &Status) -> String {
    if status.cluster.is_empty() { "cluster".to_owned() } else { format!("cluster {}", status.cluster) }
}

/// The services of one project, with as many columns as fit on the screen.
fn project_table(screen: &Screen, nodes: &[NodeStatus], services: &[&ServiceStatus]) -> Vec<Text> {
    const COLUMNS: [Column; 9] = [
        left("  SERVICE"),
        left("STATUS"),
        right("READY"),
        left("SOURCE"),
        right("REQ/S"),
        right("P99"),
        right("5XX"),
        left("URL"),
        right("AGE"),
    ];
    // Indexes into `COLUMNS`.
    const SOURCE: usize = 3;
    const RATE: usize = 4;
    const P99: usize = 5;
    const URL: usize = 7;
    const AGE: usize = 8;
    /// The minimum width at which an image is still recognizable.
    const SOURCE_WIDTH_MIN: usize = 12;

    let mut rows: Vec<Vec<Text>> = services.iter().map(|service| service_row(screen, nodes, service)).collect();
    let notes = services.iter().map(|service| service_notes(service));

    // The last argument of `Table::fitted` lists the columns that it may omit, in that order.
    let with_url_column = Table::fitted(screen, 2, &COLUMNS, rows.clone(), &[AGE, P99]);
    if with_url_column.width() <= screen.width {
        return with_url_column.with_notes(notes);
    }

    // The table is too wide. A truncated URL cannot be opened, so each URL moves to a line below its row.
    let urls: Vec<Text> = rows.iter_mut().map(|row| std::mem::take(&mut row[URL])).collect();
    let mut table = Table::fitted(screen, 2, &COLUMNS, rows.clone(), &[AGE, P99, RATE]);

    // If it is still too wide, the image names are shortened by the excess.
    if table.width() > screen.width {
        let source_width = rows.iter().map(|row| row[SOURCE].width()).max().unwrap_or(0);
        let excess = table.width() - screen.width;
        let source_width_max = source_width.saturating_sub(excess).max(SOURCE_WIDTH_MIN);
        for (row, service) in rows.iter_mut().zip(services) {
            row[SOURCE] = source_cell(service, source_width_max);
        }
        table = Table::fitted(screen, 2, &COLUMNS, rows, &[AGE, P99, RATE]);
    }

    // Whatever still does not fit is cut off, so that no row wraps.
    for line in table.header.iter_mut().chain(&mut table.rows) {
        *line = std::mem::take(line).truncate(screen.width);
    }

    table.with_notes(urls.into_iter().zip(notes).map(|(url, notes)| {
        let url_line = (url.width() > 0).then(|| Text::plain("    ").concat(url));
        url_line.into_iter().chain(notes).collect()
    }))
}

/// The lines below the row of a service.
fn service_notes(service: &ServiceStatus) -> Vec<Text> {
    let label = |style| Text::styled(style, format!("    {}: ", service.name.service));

    let mut lines = Vec::new();
    if let Some(standby) = &service.standby {
        lines.push(label(TextStyle::Dim).concat(standby_text(standby)));
    }
    lines.extend(problem_lines(service));
    if let Some(text) = outdated_secrets_line(service) {
        lines.push(label(TextStyle::Yellow).concat(text));
    }
    lines
}

fn service_row(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus) -> Vec<Text> {
    let (style, symbol, word) = labels::service(service);
    let has_ready_count = !service.job && !service.is_completed();
    let ready_style = if service.ready < service.desired_replicas { TextStyle::Yellow } else { TextStyle::Plain };

    let mut row = vec![
        Text::styled(style, symbol).append(TextStyle::Plain, format!(" {}", service.name.service)),
        Text::styled(style, word),
        if has_ready_count { Text::styled(ready_style, labels::ready_count(service)) } else { Text::new() },
        source_cell(service, usize::MAX),
    ];
    row.extend(traffic_cells(screen, &service.recent_traffic));
    row.push(Text::styled(TextStyle::Cyan, first_url(service, nodes)));
    row.push(Text::styled(TextStyle::Dim, service_age(screen, service)));
    row
}

/// The image is shortened, so that the revision remains.
fn source_cell(service: &ServiceStatus, width_max: usize) -> Text {
    let revision = format!(" {}", service.revision);
    let source = Text::plain(service.short_source()).truncate(width_max.saturating_sub(revision.len()));
    source.append(TextStyle::Dim, revision)
}

/// Requests per second, p99 and 5xx. Empty if there were no requests.
fn traffic_cells(screen: &Screen, recent: &Window) -> [Text; 3] {
    if recent.requests == 0 {
        return [Text::new(), Text::new(), Text::new()];
    }

    let errors = match recent.errors {
        0 => Text::styled(TextStyle::Dim, if screen.is_piped { "no 5xx" } else { "0" }),
        errors => Text::styled(TextStyle::Red, screen.cell("", format_thousands(errors), " 5xx")),
    };
    [
        Text::plain(screen.cell("", rate(recent), "/s")),
        recent.p99_us.map(|p99| Text::plain(screen.cell("p99 ", latency(p99), ""))).unwrap_or_default(),
        errors,
    ]
}

/// The first URL, and the number of others: `http://shop.example.com/api +1`.
fn first_url(service: &ServiceStatus, nodes: &[NodeStatus]) -> String {
    let urls = service_urls(service, nodes);
    match urls.as_slice() {
        [] => String::new(),
        [only] => only.clone(),
        [first, rest @ ..] => format!("{first} +{}", rest.len()),
    }
}

/// The time since the last rollout ended, or else since the oldest replica entered its current state.
fn service_age(screen: &Screen, service: &ServiceStatus) -> String {
    let settled = service.last_receipt.as_ref().map(|receipt| receipt.ended);
    let since = settled.or_else(|| service.replicas.iter().map(|replica| replica.since).min());
    since.map(|since| screen.age_of(since)).unwrap_or_default()
}

/// The cause of a problem, and its fix.
fn problem_lines(service: &ServiceStatus) -> Vec<Text> {
    let Some(diagnosis) = &service.diagnosis else { return Vec::new() };

    // A service that is starting normally has a diagnosis too, but no problem.
    let is_starting =
        matches!(service.state, ServiceState::Running | ServiceState::Starting) && diagnosis.code == Code::Starting;
    if is_starting {
        return Vec::new();
    }

    let (style, _, _) = labels::service(service);
    let mut lines =
        vec![Text::styled(style, format!("    {}: ", service.name.service)).append(TextStyle::Plain, &diagnosis.cause)];
    if let Some(fix) = &diagnosis.fix {
        lines.push(Text::styled(TextStyle::Cyan, "      fix ").append(TextStyle::Plain, fix));
    }
    lines
}

/// The name, the state and, except for a job, the number of ready replicas.
pub fn service_heading(service: &ServiceStatus) -> Text {
    let (style, symbol, word) = labels::service(service);
    let heading = Text::styled(TextStyle::Bold, service.name.to_string()).append(style, format!("  {symbol} {word}"));

    if service.job && word != labels::JOB {
        // A state such as `failing` does not show that the service is a job.
        heading.append(TextStyle::Plain, format!(" {}", labels::JOB))
    } else if service.job || service.is_completed() {
        heading
    } else {
        heading.append(TextStyle::Plain, format!("  {} ready", labels::ready_count(service)))
    }
}

/// The URLs at which a browser reaches the service's routes.
pub fn service_urls(service: &ServiceStatus, nodes: &[NodeStatus]) -> Vec<String> {
    service.routes.iter().map(|route| route_url(route, service.https_routes.contains(route), nodes)).collect()
}

/// The URL of a route such as `shop.example.com/api/*`. A route without a host matches all hosts, so its URL has the
/// public address of a node.
pub fn route_url(route: &str, is_https: bool, nodes: &[NodeStatus]) -> String {
    let node = public_address::select_node(nodes);
    let http_listener = node.and_then(|node| node.facts.as_ref()?.http_addresses.first());
    // If no node listens for HTTPS, an HTTPS route is shown with its HTTP URL.
    let https_listener = nodes.iter().find_map(|node| node.facts.as_ref()?.https_addresses.first());

    let (scheme, default_port, listener) =
        if is_https && https_listener.is_some() { ("https", 443, https_listener) } else { ("http", 80, http_listener) };
    let port = match listener {
        Some(listener) if listener.port() != default_port => format!(":{}", listener.port()),
        Some(_) | None => String::new(),
    };

    let (host, path) = route.split_at(route.find('/').unwrap_or(route.len()));
    let host = match (host, node.zip(http_listener)) {
        ("", Some((node, listener))) => public_address::url_host(node, Some(listener.ip())),
        // No node is known to listen for HTTP, so there is no address to show.
        ("", None) => "*".to_owned(),
        (name, _) => name.to_owned(),
    };
    let path = match path.strip_suffix("/*") {
        Some("") => "/",
        Some(prefix) => prefix,
        None => path,
    };

    format!("{scheme}://{host}{port}{path}")
}

fn address_text(node: &NodeStatus) -> Text {
    let public = public_address::distinct_address(node).map(|address| format!(" (public {address})"));
    Text::styled(TextStyle::Dim, format!("{}{}", node.address, public.unwrap_or_default()))
}

/// Names the node that holds the floating address. This has its own line, because a narrow screen could omit a column.
fn floating_address_line(nodes: &[NodeStatus]) -> Option<Text> {
    let holder = nodes.iter().find(|node| !node.floating_addresses.is_empty())?;
    let addresses: Vec<String> = holder.floating_addresses.iter().map(ToString::to_string).collect();

    Some(Text::plain(format!("  floating address {} on {}", addresses.join(" and "), holder.name)))
}

/// The total and free resources of each node, with a cell for its load.
fn render_node_resources(screen: &Screen, nodes: &[NodeStatus], load: fn(&NodeStatus) -> Text) -> Vec<Text> {
    let rows = nodes.iter().map(|node| {
        let mut row = vec![
            Text::plain(node.name.clone()),
            condition_text(screen, node),
            address_text(node),
            Text::plain(screen.count_cell(node.replicas, "replica")),
        ];
        if let Some(facts) = &node.facts {
            row.push(Text::plain(screen.cell("", facts.cpu, " CPU")));
            row.push(load(node));
            row.push(Text::plain(screen.cell("", format!("{} of {}", facts.memory_available, facts.memory), " free")));
            row.push(Text::plain(screen.cell("disk ", facts.disk_available, " free")));
            row.push(if node.witness { Text::new() } else { engine_text(facts) });
            row.push(labels_text(facts));
        }
        row
    });

    // The indexes of the optional columns. Labels are dropped last, because placement uses them.
    const ADDRESS: usize = 2;
    const CPUS: usize = 4;
    const FREE_DISK: usize = 7;
    const ENGINE: usize = 8;
    const LABELS: usize = 9;
    let columns = [
        left("NODE"),
        left("STATUS"),
        left("ADDRESS"),
        right("REPLICAS"),
        right("CPUS"),
        left("LOAD"),
        right("FREE MEMORY"),
        right("FREE DISK"),
        left("ENGINE"),
        left("LABELS"),
    ];
    Table::fitted(screen, 2, &columns, rows.collect(), &[ADDRESS, CPUS, ENGINE, FREE_DISK, LABELS]).into_lines()
}

/// The role and workloads of each node.
pub fn render_members(screen: &Screen, nodes: &[NodeStatus]) -> Vec<Text> {
    let rows = nodes.iter().map(|node| {
        let mut row = vec![
            Text::plain(node.name.clone()),
            condition_text(screen, node),
            Text::plain(labels::role(node)),
            address_text(node),
            Text::plain(screen.count_cell(node.replicas, "replica")),
            Text::styled(TextStyle::Dim, describe_last_contact(screen, node)),
        ];
        if let Some(facts) = &node.facts {
            row.push(load_text(node));
            row.push(Text::styled(TextStyle::Dim, screen.cell("orca ", &facts.version, "")));
            row.push(if node.witness { Text::new() } else { engine_text(facts) });
            row.push(labels_text(facts));
        }
        row
    });

    // The indexes of the optional columns. The last contact is dropped first, since unreachable nodes show it anyway.
    // Labels are dropped last, because placement uses them.
    const LAST_SEEN: usize = 5;
    const LOAD: usize = 6;
    const VERSION: usize = 7;
    const ENGINE: usize = 8;
    const LABELS: usize = 9;
    let columns = [
        left("NODE"),
        left("STATUS"),
        left("ROLE"),
        left("ADDRESS"),
        right("REPLICAS"),
        left("LAST SEEN"),
        left("LOAD"),
        left("VERSION"),
        left("ENGINE"),
        left("LABELS"),
    ];
    let drop_order = [LAST_SEEN, VERSION, ENGINE, LOAD, LABELS];
    let mut lines = Table::fitted(screen, 2, &columns, rows.collect(), &drop_order).into_lines();
    lines.extend(floating_address_line(nodes));
    lines.extend(scheduling::render_gpus(screen, nodes));
    lines
}

fn describe_last_contact(screen: &Screen, node: &NodeStatus) -> String {
    match node.last_contact_at {
        Some(at) => screen.cell("seen ", screen.age_of(at) + " ago", ""),
        None if node.condition == NodeCondition::Unknown => "not connected".to_owned(),
        None => "never seen".to_owned(),
    }
}

pub fn condition_text(screen: &Screen, node: &NodeStatus) -> Text {
    let spans = labels::condition(node, screen.now);
    spans.into_iter().fold(Text::new(), |text, (style, label)| text.append(style, label))
}

fn engine_text(facts: &HostFacts) -> Text {
    match &facts.container_engine {
        Engine::Ready { version } => Text::styled(TextStyle::Dim, format!("Docker {version}")),
        Engine::Unreachable { reason } if reason == OUT_OF_FILES => {
            Text::styled(TextStyle::Yellow, "out of file descriptors")
        }
        Engine::Unreachable { .. } => Text::styled(TextStyle::Yellow, "no Docker"),
        Engine::Unknown => Text::new(),
    }
}

fn labels_text(facts: &HostFacts) -> Text {
    Text::styled(TextStyle::Dim, node_labels(facts).join(" "))
}

/// One service in detail.
pub fn render_service(
    screen: &Screen,
    nodes: &[NodeStatus],
    service: &ServiceStatus,
    revisions: &[RevisionInfo],
) -> Vec<Text> {
    let mut lines = vec![service_heading(service)];
    lines.extend(service_fields(screen, nodes, service, revisions));

    if let Some(diagnosis) = &service.diagnosis
        && diagnosis.code != Code::Starting
    {
        lines.push(Text::new());
        lines.extend(render_diagnosis(diagnosis));
    }

    if !service.replicas.is_empty() {
        lines.push(Text::new());
        let with_service = false;
        lines.extend(render_replicas(screen, std::slice::from_ref(service), with_service));
    }

    if let Some(receipt) = &service.last_receipt {
        lines.push(Text::new());
        lines.push(Text::styled(TextStyle::Dim, "last rollout  ").concat(history::receipt_line(screen, receipt)));
        if let Some(failure) = &receipt.failure {
            lines.push(Text::styled(TextStyle::Red, "         why  ").append(TextStyle::Plain, &failure.cause));
        }
    }

    if !revisions.is_empty() {
        lines.push(Text::new());
        let first = revisions.len().saturating_sub(REVISIONS_SHOWN);
        lines.extend(history::render_revisions(screen, &revisions[first..], &[]));
    }

    lines
}

/// The labelled lines below the heading of a service. A field with several lines has its label only on the first.
fn service_fields(
    screen: &Screen,
    nodes: &[NodeStatus],
    service: &ServiceStatus,
    revisions: &[RevisionInfo],
) -> Vec<Text> {
    let mut lines = Vec::new();
    let mut push_field =
        |label: &str, text: Text| lines.push(Text::styled(TextStyle::Dim, format!("  {label:<9}")).concat(text));

    let kind = if service.module { "module" } else { "image" };
    let digest = digest_text(service.digest.as_deref());
    push_field(kind, Text::plain(&service.source).append(TextStyle::Dim, digest));
    push_field("revision", Text::plain(describe_revision(service, revisions)));
    for (index, text) in service.autoscale.iter().flat_map(scheduling::render_autoscale).enumerate() {
        push_field(if index == 0 { "scale" } else { "" }, text);
    }

    for url in service_urls(service, nodes) {
        push_field("url", Text::styled(TextStyle::Cyan, url));
    }
    for (port, traffic) in &service.ports {
        let traffic = port_traffic_text(screen, traffic);
        push_field("port", Text::plain(port.to_string()).append(TextStyle::Dim, ", ").concat(traffic));
    }
    for (cron, record) in &service.schedules {
        push_field("schedule", schedule_text(screen, cron, record));
    }

    if let Some(text) = outdated_secrets_line(service) {
        push_field("secrets", text);
    }
    if let Some(standby) = &service.standby {
        push_field("standby", standby_text(standby));
        // If the service has a diagnosis, that is shown instead.
        if let Some(reason) = &standby.reason
            && service.diagnosis.is_none()
        {
            push_field("", Text::plain(reason));
        }
        if let Some(warning) = &standby.switchover_warning {
            push_field("", Text::styled(TextStyle::Yellow, warning));
        }
    }
    for pin in &service.pinned_by {
        let text = Text::plain(format!("to {} by the data in {} (volume {})", pin.node, pin.path, pin.volume));
        push_field("pinned", text.append(TextStyle::Dim, format!("; {}", pin.hint)));
    }
    for backup in &service.backups {
        push_field("backup", backup::render_volume_status(screen, backup));
    }
    for unprotected in &service.unprotected_volumes {
        push_field("at risk", backup::render_unprotected(unprotected));
    }

    if service.recent_traffic.requests > 0 {
        push_field("traffic", traffic_text(&service.recent_traffic));
    }

    if let Some(rollout) = &service.rollout {
        let verb = if rollout.is_rollback { "rolling back" } else { "rolling out" };
        let mut text = format!("{verb} {} for {}", rollout.to, screen.age_of(rollout.started));
        if let Some(reason) = &rollout.reason {
            text.push_str(&format!(": {reason}"));
        }
        push_field("rollout", Text::plain(text));
    }
    for (index, reason) in wait_reasons(screen, nodes, service).into_iter().enumerate() {
        push_field(if index == 0 { "waiting" } else { "" }, Text::plain(reason));
    }

    lines
}

/// `12.4 requests/s, p99 41 ms, no 5xx (last minute)`.
fn traffic_text(recent: &Window) -> Text {
    let p99 = recent.p99_us.map(|p99| format!(", p99 {}", latency(p99))).unwrap_or_default();
    let errors = match recent.errors {
        0 => Text::plain("no 5xx"),
        errors => Text::styled(TextStyle::Red, format!("{} failed with 5xx", format_thousands(errors))),
    };

    Text::plain(format!("{} requests/s{p99}, ", rate(recent))).concat(errors).append(TextStyle::Dim, " (last minute)")
}

/// The revision and the strategy. Scaling creates a revision but replaces no replica, so the replicas still show the
/// earlier number. The text then names both: `v6 (v5 with a new replica count), rolling`.
fn describe_revision(service: &ServiceStatus, revisions: &[RevisionInfo]) -> String {
    if service.job {
        return service.revision.to_string();
    }

    let current = revisions.iter().find(|info| info.revision == service.revision);
    let scaled = match current.and_then(|info| info.rescale_of) {
        Some(earlier) => format!(" ({earlier} with a new replica count)"),
        None => String::new(),
    };

    format!("{}{scaled}, {}", service.revision, describe_strategy(service.strategy))
}

/// The cause, the evidence and the fix, as `status` and `why` show them.
pub fn render_diagnosis(diagnosis: &Diagnosis) -> Vec<Text> {
    let mut lines = Vec::new();
    let mut push_labelled = |label: &str, style: TextStyle, text: &str| {
        lines.push(Text::styled(TextStyle::Cyan, format!("  {label:<5} ")).append(style, text));
    };
    push_labelled("why", TextStyle::Bold, &diagnosis.cause);

    let mut seen = Vec::new();
    let mut logs = Vec::new();
    for evidence in &diagnosis.evidence {
        match evidence {
            Evidence::Observation(line) => seen.push(line),
            Evidence::LogLine(line) => logs.push(line),
        }
    }

    for (index, line) in seen.into_iter().enumerate() {
        push_labelled(if index == 0 { "seen" } else { "" }, TextStyle::Plain, line);
    }
    for (index, line) in logs.into_iter().enumerate() {
        push_labelled(if index == 0 { "logs" } else { "" }, TextStyle::Dim, line);
    }
    if let Some(fix) = &diagnosis.fix {
        push_labelled("fix", TextStyle::Plain, fix);
    }
    lines
}

/// The traffic of an exposed port on all nodes.
pub fn port_traffic_text(screen: &Screen, traffic: &PortTraffic) -> Text {
    let mut text = Text::plain(count(traffic.connections.saturating_add(traffic.forwarded), "connection"));
    if traffic.packets > 0 {
        let packets = format!(
            ", {} and {} forwarded by the kernel",
            count(traffic.packets, "packet"),
            screen.size(traffic.bytes)
        );
        text = text.append(TextStyle::Dim, packets);
    }
    for (reason, dropped) in traffic.drops.iter().filter(|(_, dropped)| **dropped > 0) {
        text = text.append(TextStyle::Yellow, format!(", {} dropped: {reason}", format_thousands(*dropped)));
    }
    text
}

/// The current or last run, and when the next is due.
pub fn schedule_text(screen: &Screen, cron: &str, record: &ScheduleRecord) -> Text {
    let date = |at| time::format_date_time(at, &screen.zone);
    let mut text = Text::plain(cron.to_owned());
    if let Some(next) = record.next {
        text = text.append(TextStyle::Dim, format!(", next {}", date(next)));
    }

    if let Some(Run { due, replica }) = &record.run {
        return text.append(TextStyle::Cyan, format!(", the run due {} is running on {replica}", date(*due)));
    }

    let Some(LastRun { due, replica: _, end_reason }) = &record.last else { return text };
    let (style, outcome) = match end_reason {
        RunOutcome::Done => (TextStyle::Dim, "succeeded".to_owned()),
        RunOutcome::Failed { reason } => (TextStyle::Red, format!("failed: {reason}")),
        RunOutcome::Skipped { reason } => (TextStyle::Yellow, format!("skipped: {reason}")),
        RunOutcome::Unknown { reason } => (TextStyle::Yellow, format!("unknown: {reason}")),
    };
    text.append(TextStyle::Plain, format!(", the run due {} ", date(*due))).append(style, outcome)
}

/// `sha256:` and the first 12 digits, as Docker abbreviates an image ID.
fn digest_text(digest: Option<&str>) -> String {
    const SHORT_LENGTH: usize = "sha256:".len() + 12;

    let Some(digest) = digest else { return String::new() };
    format!("  {}", digest.chars().take(SHORT_LENGTH).collect::<String>())
}

pub fn describe_strategy(strategy: Strategy) -> String {
    match strategy {
        Strategy::Rolling => "rolling".to_owned(),
        Strategy::Recreate => "recreate".to_owned(),
        Strategy::BlueGreen => "blue-green".to_owned(),
        Strategy::Canary { weight } => format!("canary with {weight}%"),
    }
}

/// One line for each replica. `with_service` adds a column with the name of its service.
pub fn render_replicas(screen: &Screen, services: &[ServiceStatus], with_service: bool) -> Vec<Text> {
    let mut rows = Vec::new();
    for service in services {
        // A table omits a column whose cells are all empty.
        let name = if with_service { service.name.to_string() } else { String::new() };
        rows.extend(service.replicas.iter().map(|replica| replica_row(screen, &name, replica)));
    }

    // The indexes of the optional columns.
    const ADDRESS: usize = 5;
    const IN_FLIGHT: usize = 7;
    const AGE: usize = 9;
    let columns = [
        left("SERVICE"),
        left("REPLICA"),
        left("NODE"),
        left("REVISION"),
        left("STATUS"),
        left("ADDRESS"),
        right("USAGE"),
        right("IN FLIGHT"),
        left("RESTARTS"),
        right("AGE"),
    ];
    let indent = if with_service { 0 } else { 2 };
    Table::fitted(screen, indent, &columns, rows, &[ADDRESS, IN_FLIGHT, AGE]).into_lines()
}

fn replica_row(screen: &Screen, service: &str, replica: &ReplicaStatus) -> Vec<Text> {
    let (style, word) = phase_appearance(screen, replica);
    let address = replica.address.map(|address| address.to_string()).unwrap_or_default();

    vec![
        Text::plain(service),
        Text::plain(replica.id.to_string()),
        Text::plain(replica.node_name.clone()),
        Text::styled(TextStyle::Dim, replica.revision.to_string()),
        Text::styled(style, word),
        Text::styled(TextStyle::Dim, address),
        Text::plain(describe_usage(replica)),
        Text::plain(in_flight_text(screen, replica)),
        restarts_text(replica),
        Text::styled(TextStyle::Dim, screen.age_of(replica.since)),
    ]
}

/// The style and label of a replica. The progress of a pull has the size units of the screen.
pub fn phase_appearance(screen: &Screen, replica: &ReplicaStatus) -> (TextStyle, String) {
    let (style, label) = labels::phase(replica);
    (style, describe_transfer(screen, replica).map_or(label, |transfer| replica.with_role(transfer)))
}

/// The progress of a running pull, in decimal units for piped output and in binary units for a terminal.
fn describe_transfer(screen: &Screen, replica: &ReplicaStatus) -> Option<String> {
    replica.pulling.map(|progress| if screen.is_piped { progress.to_string() } else { pull_progress(progress) })
}

/// `pulling 12.4 of 80.1 MB, 9s`.
pub fn describe_pull(screen: &Screen, replica: &ReplicaStatus) -> String {
    let word = replica.with_role(describe_transfer(screen, replica).unwrap_or_else(|| PREPARING.to_owned()));
    format!("{word}, {}", screen.age_of(replica.since))
}

/// `0.12 CPU, 48Mi`, or empty without any usage. `usage.cpu` is in thousandths of a core.
pub fn describe_usage(replica: &ReplicaStatus) -> String {
    let usage = replica.usage;
    if usage.memory.0 == 0 && usage.cpu.0 == 0 {
        return String::new();
    }
    format!("{:.2} CPU, {}", f64::from(usage.cpu.0) / 1000.0, usage.memory)
}

fn in_flight_text(screen: &Screen, replica: &ReplicaStatus) -> String {
    match in_flight_count(replica) {
        0 => String::new(),
        in_flight => screen.cell("", format_thousands(in_flight), " in flight"),
    }
}

/// `4 restarts, last exit 1`. Empty if the replica has neither restarted nor failed.
pub fn restarts_text(replica: &ReplicaStatus) -> Text {
    if replica.restarts == 0 && replica.failures == 0 {
        return Text::new();
    }

    let last_exit = match &replica.last_exit {
        Some(exit) if exit.ended_by_reboot => ", last: reboot".to_owned(),
        Some(exit) if exit.out_of_memory => ", last: out of memory".to_owned(),
        Some(exit) => format!(", last exit {}", exit.code),
        None => String::new(),
    };

    Text::styled(TextStyle::Yellow, format!("{}{last_exit}", count(replica.restarts, "restart")))
}

/// Describes why a service is not done yet. Each text follows the word "waiting", as in `for r3 to stop`.
pub fn wait_reasons(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus) -> Vec<String> {
    service.waiting.iter().map(|reason| describe_wait(screen, nodes, service, reason)).collect()
}

/// Describes one reason, with the pull progress and the timeout if it concerns a replica of the current rollout.
fn describe_wait(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus, reason: &WaitReason) -> String {
    let describe = |reason: &WaitReason| describe_wait_reason(screen, nodes, &service.replicas, reason);

    // Only a replica that the current rollout has placed, and that is not ready yet, gets the extra details.
    let WaitReason::ForReady { replica: id, current_error, .. } = reason else { return describe(reason) };
    let Some(rollout) = &service.rollout else { return describe(reason) };
    let Some(replica) = service.replicas.iter().find(|replica| replica.id == *id) else { return describe(reason) };

    let predates_rollout = replica.placed < rollout.started;
    if rollout.is_rollback || predates_rollout {
        return describe(reason);
    }

    let is_pulling = replica.phase == Phase::Pulling;
    if is_pulling && current_error.is_none() {
        let kind = if service.module { "module" } else { "image" };
        return format!("for the {kind} of {}: {}", replica.id, describe_pull(screen, replica));
    }

    // The rollout's timeout counts from the placement of the replica, regardless of restarts, and excludes the pull.
    // The elapsed time is shown next to that timeout, so it must count in the same way.
    let pull_duration = Duration::from_millis(replica.pulled.map_or(0, |pulled| pulled.millis));
    let since = replica.placed + pull_duration;
    let text = describe(&WaitReason::ForReady { replica: replica.id, since, current_error: current_error.clone() });

    // A replica that is still pulling has an error here. Its timeout has not started, so it is not shown.
    if is_pulling || rollout.ready_timeout_secs == 0 {
        return text;
    }

    format!("{text}; times out after {}", age(Duration::from_secs(rollout.ready_timeout_secs)))
}

/// The basic text of a reason. `nodes` and `replicas` only provide the names of nodes, and either may be empty.
fn describe_wait_reason(
    screen: &Screen,
    nodes: &[NodeStatus],
    replicas: &[ReplicaStatus],
    waiting: &WaitReason,
) -> String {
    // If the name of a node is unknown, its id is not shown instead, because it could be mistaken for another name.
    let node_name = |id: NodeId| {
        let listed = nodes.iter().find(|node| node.id == id).map(|node| &node.name);
        listed.or_else(|| replicas.iter().find(|replica| replica.node == id).map(|replica| &replica.node_name))
    };

    match waiting {
        WaitReason::ForReady { replica, since, current_error } => {
            let mut text = format!("for {replica} to become ready, {} so far", screen.age_of(*since));
            let Some(error) = current_error else { return text };
            text.push_str(&format!(": {}", describe_cause(&error.cause)));

            let until_retry = error.retry_at.map_or(Duration::ZERO, |at| at.since(screen.now));
            if until_retry > Duration::ZERO {
                text.push_str(&format!("; retrying in {}", time::format_elapsed(until_retry)));
            }
            text
        }
        WaitReason::ForCapacity { refused } => {
            let mut reasons = Vec::new();
            for (node, rejection) in refused.iter() {
                reasons.push(match node_name(*node) {
                    Some(name) => format!("{name}: {rejection}"),
                    None => rejection.to_string(),
                });
            }

            match reasons.as_slice() {
                [] => "for an eligible node: none exists".to_owned(),
                reasons => format!("for capacity on a node ({})", reasons.join("; ")),
            }
        }
        WaitReason::ForNode { node, last_contact_at } => {
            let node = node_name(*node).map_or_else(|| "its node".to_owned(), |name| format!("node {name}"));
            let awaited = match last_contact_at {
                Some(at) => format!("{node}, unreachable for {}", screen.age_of(*at)),
                None => format!("the first report of {node}"),
            };
            format!("for {awaited}; no other replica can take over its resources")
        }
        WaitReason::ForDependency { service } => format!("for `{service}`, on which it depends, to become ready"),
        WaitReason::ForAttempt { number } => format!("for attempt {number} to finish"),
        WaitReason::ForDrain { replica, in_flight, until } => {
            let remaining = until.since(screen.now).as_secs();
            format!("for {replica} to finish {}, at most {remaining}s more", count(*in_flight, "connection"))
        }
        WaitReason::ForMinHealthy { revision, until } => {
            let remaining = until.since(screen.now).as_millis().div_ceil(1_000);
            format!("for {revision} to stay healthy, {remaining}s more")
        }
        WaitReason::ForVolume { volume } => format!("for volume {volume}"),
        WaitReason::ForStop { replica } => format!("for {replica} to stop"),
        WaitReason::ForImageCopy { error: None } => "for a copy of the image on a second node".to_owned(),
        WaitReason::ForImageCopy { error: Some(error) } => format!("for a copy of the image on a second node: {error}"),
        WaitReason::ForStandby { awaited } => match awaited {
            StandbyWait::Node => "for a node that can run its standby",
            StandbyWait::Copy => "for the first copy of its standby",
            StandbyWait::Protection => "for its standby to start and catch up",
            StandbyWait::Switchover => "for the switchover to its standby",
        }
        .to_owned(),
        WaitReason::ForProxies => "for the proxies to apply the new routes".to_owned(),
        WaitReason::ForRouteHandover { route, service } => {
            format!("for {service} to become ready and take over {}", route.0)
        }
        WaitReason::ForPromotion { revision, weight } => {
            format!("for your decision: {revision} gets {weight}% of the requests; `orca promote` or `orca rollback`")
        }
        // The evaluation of a canary is due, but the canary has served too few requests for it.
        WaitReason::ForMeasurement { revision, weight, until, requests, requests_min }
            if *until <= screen.now && requests < requests_min =>
        {
            format!(
                "for the evaluation of {revision}: too few requests, {requests} of {requests_min}; it gets {weight}% \
                 of the requests; send more, or run `orca promote` or `orca rollback`"
            )
        }
        WaitReason::ForMeasurement { revision, weight, until, requests, .. } => {
            let remaining = until.since(screen.now).as_secs();
            let served = count(*requests, "request");
            format!(
                "for the evaluation of {revision}, due in {remaining}s; it gets {weight}% of the requests, \
                 {served} so far"
            )
        }
    }
}

/// A short description of why a replica is blocked. `orca why` has the details.
pub fn describe_cause(cause: &Cause) -> String {
    match cause {
        Cause::NoEngine { reason } if reason == OUT_OF_FILES => reason.clone(),
        Cause::NoEngine { .. } => "the Docker engine is not responding".to_owned(),
        Cause::ImageMissing { image, present: false } => format!("image {image} does not exist"),
        Cause::ImageMissing { image, present: true } => format!("image {image} is not in its registry"),
        Cause::ImageGone { image, .. } => format!("the earlier image of {image} no longer exists"),
        Cause::ImageDenied { image, .. } => format!("the registry denies access to {image}"),
        Cause::PullFailed { image, present: false, .. } => format!("image {image} could not be pulled"),
        Cause::PullFailed { image, present: true, .. } => format!("image {image} could not be pulled again"),
        Cause::WrongArchitecture { image, has, .. } => format!("image {image} is built for {has}"),
        Cause::NoSuchCommand { command, .. } => format!("`{command}` cannot be run"),
        Cause::SecretMissing { name } => format!("secret {name} is not set"),
        Cause::TooLong(too_long) => too_long.to_string(),
        Cause::PortTaken { port, by } => format!("port {port} is in use by {by}"),
        Cause::VolumeBusy { volume, by } => format!("volume {volume} is in use by {by}"),
        Cause::VolumeMissing { location } => format!("{location} is missing"),
        Cause::DiskFull { .. } => "the disk is full".to_owned(),
        Cause::Refused { .. } => "the engine refuses to start it".to_owned(),
        Cause::Unreadable { .. } => "the engine cannot inspect its container".to_owned(),
        Cause::ModuleInvalid { .. } => "its module cannot be run".to_owned(),
        Cause::ModuleMissing { .. } => "no server has its module".to_owned(),
        Cause::Exited => "it exited".to_owned(),
        Cause::RemovedExternally | Cause::Lost => "its container was removed".to_owned(),
        Cause::Disconnected { network, .. } => format!("its container was disconnected from the network {network}"),
        Cause::ProbeFailing { check, probe_failure, .. } => {
            format!("{check} -> {}", describe_probe_failure(probe_failure))
        }
        Cause::NotAlive { check, probe_failure } => {
            format!("not alive: {check} -> {}", describe_probe_failure(probe_failure))
        }
    }
}

/// Usage and traffic, busiest first.
pub fn render_usage_table(screen: &Screen, status: &Status) -> Vec<Text> {
    let mut lines = vec![
        Text::styled(TextStyle::Bold, cluster_title(status))
            .append(TextStyle::Dim, format!("  {}", time::format_time_of_day(status.at, &screen.zone))),
    ];
    lines.extend(render_node_resources(screen, &status.nodes, load_text));
    lines.push(Text::new());

    let mut services: Vec<&ServiceStatus> = status.services.iter().collect();
    services.stable_sort_by_key(|service| std::cmp::Reverse((total_cpu(service), service.recent_traffic.requests)));

    let header = if screen.is_piped {
        ["", "ready", "cpu", "memory", "req/s", "p99", "5xx", "in flight"]
    } else {
        ["  SERVICE", "READY", "CPU", "MEMORY", "REQ/S", "P99", "5XX", "IN FLIGHT"]
    };
    let mut rows = vec![header_row(header)];
    rows.extend(services.into_iter().map(usage_row));

    lines.extend(table(2, &[Left, Right, Right, Right, Right, Right, Right, Right], rows));
    lines
}

fn usage_row(service: &ServiceStatus) -> Vec<Text> {
    let (style, symbol, _) = labels::service(service);
    let ready = if service.job { labels::JOB.to_owned() } else { labels::ready_count(service) };

    let cores = total_cpu(service) as f64 / 1000.0;
    let memory = Memory(service.replicas.iter().map(|replica| replica.usage.memory.0).sum());
    let in_flight: u64 = service.replicas.iter().map(in_flight_count).sum();

    let recent = &service.recent_traffic;
    let p99 = recent.p99_us.map(latency).unwrap_or_else(|| "-".to_owned());
    let errors_style = if recent.errors > 0 { TextStyle::Red } else { TextStyle::Plain };

    vec![
        Text::styled(style, symbol).append(TextStyle::Plain, format!(" {}", service.name)),
        Text::plain(ready),
        Text::plain(format!("{cores:.2}")),
        Text::plain(memory.to_string()),
        Text::plain(rate(recent)),
        Text::plain(p99),
        Text::styled(errors_style, format_thousands(recent.errors)),
        Text::plain(format_thousands(in_flight)),
    ]
}

/// The CPU usage of all replicas, in thousandths of a core.
fn total_cpu(service: &ServiceStatus) -> u64 {
    service.replicas.iter().map(|replica| u64::from(replica.usage.cpu.0)).sum::<u64>()
}

#[cfg(test)]
mod tests {
    // `screen()` is piped output and `terminal()` is a terminal. `sample::status()` has one node and the services
    // blog/web, shop/api and the crashing shop/worker, in this order.

    use expect_test::expect;
    use orca_model::collections::SortedMap;
    use orca_model::id::{ReplicaId, Revision};
    use orca_model::report::replica::PullProgress;
    use orca_model::report::waiting::NodeRejection;
    use orca_model::route::RouteKey;
    use orca_model::state::{Availability, NodeRole};

    use super::super::sample::{self, screen, seconds_ago, terminal, to_plain_text};
    use super::*;

    #[test]
    fn the_whole_cluster_fits_on_one_screen_with_causes_and_fixes() {
        expect![[r#"
            cluster main  1 node, 3 services, index 4182
              n1  alive  127.0.0.1:6880  4 replicas  8 CPU  9Gi of 16Gi free  disk 120Gi free  Docker 29.1

            blog
              ● web  running  1/1  ./web.wasm v1

            shop
              ● api     running        3/3  myorg/api:1.4.3 v5  12.4/s  p99 41 ms  2 5xx  http://shop.example.com:8080/api +1   2h
              ✖ worker  crash-looping  0/1  myorg/worker:2 v2                                                                  12s
                worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
                  fix read its last lines for the reason; more with `orca logs shop/worker`
        "#]].assert_eq(&to_plain_text(&render_cluster(&Screen { width: 120, ..screen() }, &sample::status())));
    }

    #[test]
    fn a_built_image_is_named_by_its_commit() {
        let source = "build.orca.invalid/bots/image:c869ae9713b51dc1b2050bb6".to_owned();
        let mut service = ServiceStatus { source, ..sample::worker() };
        assert_eq!(source_cell(&service, 40).render(false), "build c869ae9 v2");

        let id = "46b8810aa".to_owned();
        service.source_commit = Some(orca_model::operation::deploy::SourceCommit { id, is_dirty: true });
        assert_eq!(source_cell(&service, 40).render(false), "commit 46b8810-dirty v2");
    }

    #[test]
    fn a_leader_without_reports_is_not_shown_as_disconnected_from_itself() {
        for condition in [NodeCondition::Suspect, NodeCondition::Dead, NodeCondition::NotReported] {
            for (is_leader, expected) in [(true, "running, not reporting"), (false, "running, no link to the leader")] {
                let node = NodeStatus { condition, is_leader, cut_off: true, ..sample::node() };
                assert_eq!(to_plain_text(&[condition_text(&screen(), &node)]).trim_end(), expected);
            }
        }
    }

    #[test]
    fn on_a_terminal_every_table_has_a_header() {
        let mut status = sample::status();
        status.services[1].replicas[0].phase = Phase::Pulling;
        status.services[1].replicas[1].pulling = Some(PullProgress::transfer(12_400_000, Some(80_100_000)));

        let screen = Screen { width: 80, ..terminal() };
        let views = [
            render_cluster(&screen, &status),
            render_members(&screen, &status.nodes),
            render_replicas(&Screen { width: 120, ..terminal() }, &status.services, true),
            render_usage_table(&screen, &status),
        ];
        expect![[r#"
            cluster main  1 node, 3 services
              NODE  STATUS  REPLICAS  CPUS  FREE MEMORY  FREE DISK  ENGINE
              n1    alive          4     8  9Gi of 16Gi      120Gi  Docker 29.1

            blog
                SERVICE  STATUS   READY  SOURCE
              ● web      running    1/1  ./web.wasm v1

            shop
                SERVICE  STATUS         READY  SOURCE              REQ/S    P99  5XX  AGE
              ● api      running          3/3  myorg/api:1.4.3 v5   12.4  41 ms    2   2h
                http://shop.example.com:8080/api +1
              ✖ worker   crash-looping    0/1  myorg/worker:2 v2                      12s
                worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
                  fix read its last lines for the reason; more with `orca logs shop/worker`

              NODE  STATUS  ROLE           ADDRESS         REPLICAS  LAST SEEN  ENGINE
              n1    alive   server, leads  127.0.0.1:6880         4  0s ago     Docker 29.1

            SERVICE      REPLICA  NODE  REVISION  STATUS                             USAGE  RESTARTS                 AGE
            shop/api     r1       n1    v5        preparing                 0.12 CPU, 48Mi                            1s
            shop/api     r2       n1    v5        pulling 11.8Mi of 76.4Mi  0.12 CPU, 48Mi                            1s
            shop/api     r3       n1    v5        ready                     0.12 CPU, 48Mi                            1s
            shop/worker  r9       n1    v2        backing off                               4 restarts, last exit 1  12s

            cluster main  14:02:11
              NODE  STATUS  REPLICAS  CPUS  FREE MEMORY  FREE DISK  ENGINE
              n1    alive          4     8  9Gi of 16Gi      120Gi  Docker 29.1

                SERVICE      READY   CPU  MEMORY  REQ/S    P99  5XX  IN FLIGHT
              ● shop/api       3/3  0.36   144Mi   12.4  41 ms    2          0
              ● blog/web       1/1  0.00      0B    0.0      -    0          0
              ✖ shop/worker    0/1  0.00      0B    0.0      -    0          0
        "#]]
        .assert_eq(&views.map(|lines| to_plain_text(&lines)).join("\n"));
    }

    #[test]
    fn a_problem_is_shown_below_the_row_of_its_service() {
        let mut status = sample::status();
        // With the worker first, its problem must appear before the next row, and not at the end of the table.
        status.services.reverse();

        let shown = to_plain_text(&render_cluster(&screen(), &status));
        assert!(shown.find("worker: it exits").unwrap() < shown.find("● api").unwrap(), "{shown}");
    }

    #[test]
    fn the_finding_of_a_running_service_changes_its_label() {
        for (severity, label) in [(HealthSeverity::Critical, "✖ failing"), (HealthSeverity::Warning, "▲ running")] {
            let heading = service_heading(&ServiceStatus { severity: Some(severity), ..sample::api() }).render(false);
            assert!(heading.contains(label), "{heading}");
        }
    }

    #[test]
    fn a_job_has_no_ready_count_in_any_view() {
        let mut job =
            ServiceStatus { job: true, desired_replicas: 0, ready: 0, ..sample::service("shop/dump", "a", 1) };
        job.replicas.clear();

        for (severity, heading) in [
            (None, "shop/dump  ○ job"),
            (Some(HealthSeverity::Warning), "shop/dump  ▲ job"),
            (Some(HealthSeverity::Critical), "shop/dump  ✖ failing job"),
        ] {
            let job = ServiceStatus { severity, ..job.clone() };
            assert_eq!(service_heading(&job).render(false), heading);

            let status = Status { services: vec![job.clone()], ..sample::status() };
            for lines in [
                render_service(&screen(), &[], &job, &[]),
                render_usage_table(&screen(), &status),
                super::super::why::render_explanation(&job, None),
            ] {
                let shown = to_plain_text(&lines);
                assert!(shown.contains(" job") && !shown.contains("0/0") && !shown.contains("running"), "{shown}");
            }
        }
    }

    #[test]
    fn at_eighty_columns_nothing_wraps_and_no_address_is_cut() {
        let mut status = sample::status();
        let screen = Screen { width: 80, ..screen() };
        expect![[r#"
            cluster main  1 node, 3 services, index 4182
              n1  alive  4 replicas  8 CPU  9Gi of 16Gi free  disk 120Gi free  Docker 29.1

            blog
              ● web  running  1/1  ./web.wasm v1

            shop
              ● api     running        3/3  myorg/api:1.4.3 v5  12.4/s  p99 41 ms  2 5xx
                http://shop.example.com:8080/api +1
              ✖ worker  crash-looping  0/1  myorg/worker:2 v2
                worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
                  fix read its last lines for the reason; more with `orca logs shop/worker`
        "#]]
        .assert_eq(&to_plain_text(&render_cluster(&screen, &status)));

        // Use long names everywhere.
        let long = &mut status.services[1];
        long.name = sample::service_name("shop/a-service-with-a-rather-long-name");
        long.source = "registry.example.com/organisation/team/an-image-with-a-long-name:2026-12-01".to_owned();
        long.routes = vec![format!("a-long-name.of-a-customer.{}.example.com/api/*", "x".repeat(40))];
        let lines = render_cluster(&screen, &status);
        expect![[r#"
            cluster main  1 node, 3 services, index 4182
              n1  alive  4 replicas  8 CPU  9Gi of 16Gi free  disk 120Gi free  Docker 29.1

            blog
              ● web  running  1/1  ./web.wasm v1

            shop
              ● a-service-with-a-rather-long-name  running        3/3  registry... v5  2 5xx
                http://a-long-name.of-a-customer.xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx.example.com:8080/api
              ✖ worker                             crash-looping  0/1  myorg/wo... v2
                worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
                  fix read its last lines for the reason; more with `orca logs shop/worker`
        "#]]
        .assert_eq(&to_plain_text(&lines));

        for width in [40, 60, 80, 100] {
            let shown = to_plain_text(&render_cluster(&Screen { width, ..screen.clone() }, &status));
            assert!(shown.contains(&service_urls(&status.services[1], &status.nodes)[0]), "{shown}");
        }
    }

    #[test]
    fn failing_backups_are_summarized_in_one_line() {
        let mut status = sample::status();
        // Two services report shop/data, but it counts as one volume.
        let shared = sample::failing_backup("shop/data");
        status.services[0].backups = vec![shared.clone()];
        status.services[1].backups = vec![shared, sample::failing_backup("shop/files")];
        let shown = to_plain_text(&render_cluster(&screen(), &status));
        let lines: Vec<&str> = shown.lines().filter(|line| line.contains("backup")).collect();
        assert_eq!(lines, ["  backups are failing for 2 volumes: see `orca backup list` for details"]);
    }

    #[test]
    fn the_holder_of_the_floating_address_is_shown() {
        let holder = NodeStatus { floating_addresses: vec!["192.0.2.10".parse().unwrap()], ..sample::node() };

        let shown = to_plain_text(&render_members(&screen(), &[holder]));

        assert!(shown.contains("  floating address 192.0.2.10 on n1"), "{shown}");
    }

    #[test]
    fn nodes_are_listed_with_their_role_and_condition() {
        let first = sample::node();
        let agent = NodeStatus {
            name: "n2".to_owned(),
            address: "10.0.0.6".to_owned(),
            role: NodeRole::Agent,
            availability: Availability::Drain,
            votes: false,
            is_leader: false,
            ..first.clone()
        };
        let learner = NodeStatus {
            name: "n3".to_owned(),
            condition: NodeCondition::Suspect,
            last_contact_at: Some(seconds_ago(5)),
            votes: false,
            is_leader: false,
            facts: None,
            ..first.clone()
        };

        let nodes = [first, agent, learner];
        expect![[r#"
            nodes
              n1  alive               server, leads    127.0.0.1:6880  4 replicas  seen 0s ago  orca   Docker 29.1
              n2  alive, draining     agent            10.0.0.6        4 replicas  seen 0s ago  orca   Docker 29.1
              n3  unreachable for 5s  server, no vote  127.0.0.1:6880  4 replicas  seen 5s ago
        "#]]
        .assert_eq(&format!("nodes\n{}", to_plain_text(&render_members(&Screen { width: 130, ..screen() }, &nodes))));

        // A narrower screen omits the optional columns.
        expect![[r#"
            nodes
              n1  alive               server, leads    127.0.0.1:6880  4 replicas  orca
              n2  alive, draining     agent            10.0.0.6        4 replicas  orca
              n3  unreachable for 5s  server, no vote  127.0.0.1:6880  4 replicas
        "#]]
        .assert_eq(&format!("nodes\n{}", to_plain_text(&render_members(&Screen { width: 80, ..screen() }, &nodes))));
    }

    #[test]
    fn the_view_of_one_service_shows_its_replicas_and_its_diagnosis() {
        let nodes = [sample::node()];
        expect![[r#"
            shop/worker  ✖ crash-looping  0/1 ready
              image    myorg/worker:2
              revision v2, rolling

              why   it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              logs  no DATABASE_URL
              fix   read its last lines for the reason; more with `orca logs shop/worker`

              r9  n1  v2  backing off  4 restarts, last exit 1  12s
        "#]]
        .assert_eq(&to_plain_text(&render_service(&screen(), &nodes, &sample::worker(), &[])));
    }

    #[test]
    fn a_schedule_shows_its_last_outcome_and_its_next_run() {
        let due = seconds_ago(60);
        let failed = RunOutcome::Failed { reason: "exit code 1".to_owned() };
        let last = |end_reason| Some(LastRun { due, replica: Some(ReplicaId(1)), end_reason });
        let record = ScheduleRecord { next: Some(sample::NOW), ..ScheduleRecord::default() };
        let run = Some(Run { due, replica: ReplicaId(1) });
        let records = [
            record.clone(),
            ScheduleRecord { run, ..record.clone() },
            ScheduleRecord { last: last(RunOutcome::Done), ..record.clone() },
            ScheduleRecord { last: last(failed), ..record },
        ];
        let lines: Vec<Text> = records.iter().map(|record| schedule_text(&screen(), "* * * * *", record)).collect();
        expect![[r#"
            * * * * *, next 2026-01-31 14:02:11
            * * * * *, next 2026-01-31 14:02:11, the run due 2026-01-31 14:01:11 is running on r1
            * * * * *, next 2026-01-31 14:02:11, the run due 2026-01-31 14:01:11 succeeded
            * * * * *, next 2026-01-31 14:02:11, the run due 2026-01-31 14:01:11 failed: exit code 1
        "#]]
        .assert_eq(&to_plain_text(&lines));
    }

    #[test]
    fn a_replica_is_listed_with_its_last_known_phase() {
        let mut api = sample::status().services.remove(1);
        api.replicas[0].phase = Phase::Unknown;
        api.replicas[1].phase = Phase::Pulling;
        api.replicas[1].pulling = Some(PullProgress::transfer(12_400_000, Some(80_100_000)));
        expect![[r#"
            shop/api  r1  n1  v5  unknown, no recent report  172.18.0.4:8080  0.12 CPU, 48Mi  1s
            shop/api  r2  n1  v5  pulling 12.4 of 80.1 MB    172.18.0.4:8080  0.12 CPU, 48Mi  1s
            shop/api  r3  n1  v5  ready                      172.18.0.4:8080  0.12 CPU, 48Mi  1s
        "#]]
        .assert_eq(&to_plain_text(&render_replicas(&screen(), &[api], true)));
    }

    #[test]
    fn replicas_are_listed_one_by_one() {
        expect![[r#"
              shop/api     r1  n1  v5  ready        172.18.0.4:8080  0.12 CPU, 48Mi                            1s
              shop/api     r2  n1  v5  ready        172.18.0.4:8080  0.12 CPU, 48Mi                            1s
              shop/api     r3  n1  v5  ready        172.18.0.4:8080  0.12 CPU, 48Mi                            1s
              shop/worker  r9  n1  v2  backing off                                   4 restarts, last exit 1  12s
        "#]]
        .assert_eq(&to_plain_text(&render_replicas(&screen(), &sample::status().services, true)));
    }

    #[test]
    fn nodes_and_top_show_the_load_of_a_node_that_reports() {
        use orca_model::report::load::{NodeLoad, Pressure};

        let mut status = sample::status();
        let [cpu_pressure, memory_pressure] = [62, 0].map(|percent| Some(Pressure { percent, ..Pressure::default() }));
        let load =
            NodeLoad { cpu: orca_model::resource::Cpu(7_000), cpu_pressure, memory_pressure, ..NodeLoad::default() };
        status.nodes[0].facts.as_mut().unwrap().load = Some(load);

        let screen = Screen { width: 100, ..screen() };
        for lines in [render_members(&screen, &status.nodes), render_usage_table(&screen, &status)] {
            let text: String = lines.iter().map(|line| line.render(false)).collect();
            assert!(text.contains("CPU  87%  memory  43%  pressure 62/0/-%"), "{text}");
        }

        // The last load that a dead node reported is not shown.
        status.nodes[0].condition = NodeCondition::Dead;
        assert_eq!(load_text(&status.nodes[0]).render(false), "");
    }

    #[test]
    fn top_shows_the_busiest_first() {
        expect![[r#"
            cluster main  14:02:11
              n1  alive  127.0.0.1:6880  4 replicas  8 CPU  9Gi of 16Gi free  disk 120Gi free  Docker 29.1

                             ready   cpu  memory  req/s    p99  5xx  in flight
              ● shop/api       3/3  0.36   144Mi   12.4  41 ms    2          0
              ● blog/web       1/1  0.00      0B    0.0      -    0          0
              ✖ shop/worker    0/1  0.00      0B    0.0      -    0          0
        "#]]
        .assert_eq(&to_plain_text(&render_usage_table(&screen(), &sample::status())));
    }

    #[test]
    fn every_wait_reason_has_a_description() {
        let rejection =
            NodeRejection::Memory { required: Memory(1 << 30), free: Memory(256 << 20), total: Memory(2 << 30) };
        let reasons = [
            WaitReason::ForReady { replica: ReplicaId(7), since: seconds_ago(12), current_error: None },
            WaitReason::ForCapacity { refused: SortedMap::from([(NodeId(1), rejection)]) },
            WaitReason::ForCapacity { refused: SortedMap::new() },
            WaitReason::ForNode { node: NodeId(2), last_contact_at: Some(seconds_ago(90)) },
            WaitReason::ForDependency { service: Label::new("db").unwrap() },
            WaitReason::ForAttempt { number: 4 },
            WaitReason::ForDrain { replica: ReplicaId(3), in_flight: 31, until: sample::NOW + Duration::from_secs(20) },
            WaitReason::ForStop { replica: ReplicaId(3) },
            WaitReason::ForProxies,
            WaitReason::ForRouteHandover {
                route: RouteKey::try_from("shop.example.com/cart".to_owned()).unwrap(),
                service: "shop/cart".parse().unwrap(),
            },
            WaitReason::ForPromotion { revision: Revision(5), weight: 20 },
            waiting_for_measurement(sample::NOW + Duration::from_secs(250), 1_200),
            waiting_for_measurement(sample::NOW, 7),
        ];

        let nodes = [sample::node()];
        let text: Vec<String> =
            reasons.iter().map(|reason| describe_wait_reason(&screen(), &nodes, &[], reason)).collect();
        expect![[r#"
            for r7 to become ready, 12s so far
            for capacity on a node (n1: memory: 1Gi needed, 256Mi of 2Gi unreserved)
            for an eligible node: none exists
            for its node, unreachable for 1m 30s; no other replica can take over its resources
            for `db`, on which it depends, to become ready
            for attempt 4 to finish
            for r3 to finish 31 connections, at most 20s more
            for r3 to stop
            for the proxies to apply the new routes
            for shop/cart to become ready and take over shop.example.com/cart/*
            for your decision: v5 gets 20% of the requests; `orca promote` or `orca rollback`
            for the evaluation of v5, due in 250s; it gets 20% of the requests, 1,200 requests so far
            for the evaluation of v5: too few requests, 7 of 20; it gets 20% of the requests; send more, or run `orca promote` or `orca rollback`"#]]
        .assert_eq(&text.join("\n"));
    }

    fn waiting_for_measurement(until: orca_model::time::Timestamp, requests: u64) -> WaitReason {
        WaitReason::ForMeasurement { revision: Revision(5), weight: 20, until, requests, requests_min: 20 }
    }
}
