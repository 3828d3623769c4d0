//! Converts the rows of the dashboard's tables to text. Each `*_cells` function returns one cell for each column of its
//! view, in the order of `columns.rs`.
//!
//! A narrow terminal omits columns, but usually keeps the last one. An error therefore replaces the usual contents of
//! that column. Text from the cluster is sanitized, because it may contain control sequences.
//!
//! A *receipt* is the record of a finished rollout: its outcome, and the traffic before, during and after it. A
//! *diagnosis* explains a service's state with a cause and possibly a fix. A *standby* is the replica of a database
//! that can replace its primary. A *delivery* is an event in which a webhook handled a push.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::event::{Actor, Event, EventKind};
use orca_model::human::{count, format_thousands, latency};
use orca_model::postgres::status::StandbyStatus;
use orca_model::report::replica::{Engine, HostFacts, OUT_OF_FILES, Phase};
use orca_model::resource::Memory;
use orca_model::state::{Availability, Outcome, Receipt};
use orca_model::status::traffic::rate;
use orca_model::status::{NodeStatus, ReplicaStatus, RolloutStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;
use orca_presentation::cells::{current_facts, in_flight_count, node_labels};
use orca_presentation::labels;
use orca_presentation::labels::brief_age as age;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::columns::NODE_STATE_WIDTH;
use super::{Item, jobs, storage};
use crate::paint::{BOLD, CYAN, DIM, GREEN, PLAIN, RED, YELLOW, replica_style, sanitize, terminal_style, text};
use crate::rows::{CertificateRow, ContextRow, SecretRow, WebhookRow};

/// A certificate with less time left is highlighted: it should have been renewed.
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 86_400);
/// The width of the rollout progress bar.
const BAR_WIDTH: usize = 10;

impl<'a> Item<'a> {
    /// The width of the first column. The layout needs it for every row, visible or not, so it is computed without
    /// building the cells where a view can have many rows.
    pub fn name_column_width(&self) -> usize {
        match self {
            // The three columns are for the symbol of the state and for spacing.
            Item::Service(service) | Item::Rollout(service) => 3 + name_width(service),
            // The ID follows `/r`, as in `shop/api/r12`.
            Item::Replica(service, replica) => name_width(service) + "/r".len() + digits(replica.id.0),
            // These views start with an age, such as `12m`.
            Item::Event(_) | Item::Delivery(_) => 4,
            // These start with a severity, such as `critical`, or with a short backup ID.
            Item::Finding(_) | Item::Snapshot(..) => 8,
            Item::Job(job) => job.service.project.as_str().len() + "/".len() + job.service.service.as_str().len(),
            Item::Volume(volume) => volume.name.project.as_str().len() + "/".len() + volume.name.volume.as_str().len(),
            Item::Backup(row) => storage::backup_name(row).width(),
            // These views have few rows. Their first cell is a name or an ID, so it does not depend on the time.
            Item::Node(_)
            | Item::Secret(_)
            | Item::Certificate(_)
            | Item::Webhook(_)
            | Item::Operation(_)
            | Item::Context(_) => self.cells(Timestamp(0))[0].width(),
        }
    }

    /// The lines below the table while this row is selected. They show details that the row omits or truncates.
    /// `last_column_width` is the space that the table has for the last cell.
    pub fn detail(&self, now: Timestamp, last_column_width: usize) -> Vec<Line<'a>> {
        // The problem of a service takes precedence over the state of its standby, and both over any other details.
        if let Item::Service(service) | Item::Rollout(service) | Item::Replica(service, _) = *self
            && let Some(cause) = problem(service)
        {
            let fix = service.diagnosis.as_ref().and_then(|diagnosis| diagnosis.fix.as_deref());

            let mut lines = vec![labelled_line("why  ", cause)];
            lines.extend(fix.map(|fix| labelled_line("fix  ", fix)));
            return lines;
        }

        if let Item::Service(service) | Item::Replica(service, _) = *self
            && let Some(standby) = &service.standby
        {
            let copies = format!("{}: {}", standby.label(), standby.describe_copies());

            let mut lines = vec![labelled_line("data ", &copies)];
            lines.extend(standby.reason.as_deref().map(|reason| labelled_line("why  ", reason)));
            return lines;
        }

        // If the table truncates or omits the last cell, it is repeated here.
        let mut lines: Vec<Line<'a>> = Vec::new();
        if let Some(last_cell) = self.cells(now).pop()
            && last_cell.width() > last_column_width
        {
            lines.push(last_cell);
        }

        match *self {
            Item::Finding(finding) => lines.extend(finding.fix.as_deref().map(|fix| labelled_line("fix  ", fix))),
            Item::Webhook(webhook) => lines.extend(webhook.url.as_deref().map(|url| labelled_line("URL  ", url))),
            Item::Operation(row) => {
                let hint = row.summary.error.as_ref().and_then(|error| error.hint.as_deref());
                lines.extend(hint.map(|hint| labelled_line("fix  ", hint)));
            }
            // The next two cases replace the repeated cell instead of adding to it.
            Item::Volume(volume) => lines = storage::volume_detail(volume, now),
            Item::Node(node) if node.availability != Availability::Serve && !node.pinned_services.is_empty() => {
                let services: Vec<String> = node.pinned_services.iter().map(ToString::to_string).collect();
                lines = vec![
                    labelled_line("why  ", &format!("volumes keep these services on it: {}", services.join(", "))),
                    labelled_line("fix  ", &format!("orca drain {} --move-volumes", node.name)),
                ];
            }
            Item::Node(node) => {
                // The condition of a node may be truncated too, because its column has a fixed width.
                let condition = condition_cell(node, now);
                if condition.width() > usize::from(NODE_STATE_WIDTH) {
                    lines.insert(0, condition);
                }
            }
            _ => {}
        }

        lines
    }

    /// One cell for each column of the view that lists this item.
    pub fn cells(&self, now: Timestamp) -> Vec<Line<'a>> {
        match *self {
            Item::Service(service) => service_cells(service, now),
            Item::Replica(service, replica) => replica_cells(service, replica, now),
            Item::Rollout(service) => rollout_cells(service, now),
            Item::Node(node) => node_cells(node, now),
            Item::Event(event) => event_cells(event, now),
            Item::Secret(secret) => secret_cells(secret, now),
            Item::Certificate(certificate) => certificate_cells(certificate, now),
            Item::Webhook(webhook) => webhook_cells(webhook, now),
            Item::Delivery(event) => delivery_cells(event, now),
            Item::Finding(finding) => finding_cells(finding),
            Item::Job(job) => jobs::job_cells(job, now),
            Item::Volume(volume) => storage::volume_cells(volume, now),
            Item::Backup(row) => storage::backup_cells(row, now),
            Item::Snapshot(_, snapshot) => storage::snapshot_cells(snapshot, now),
            Item::Operation(row) => storage::operation_cells(row, now),
            Item::Context(context) => context_cells(context),
        }
    }
}

fn labelled_line(label: &'static str, text: &str) -> Line<'static> {
    Line::from(vec![Span::styled(label, CYAN), Span::styled(sanitize(text), PLAIN)])
}

/// The width of `project/service`.
fn name_width(service: &ServiceStatus) -> usize {
    service.name.project.as_str().len() + "/".len() + service.name.service.as_str().len()
}

fn digits(number: u64) -> usize {
    1 + number.checked_ilog10().map_or(0, |log| log as usize)
}

fn service_cells(service: &ServiceStatus, now: Timestamp) -> Vec<Line<'_>> {
    let (style, symbol, label) = labels::service(service);
    let style = terminal_style(style);
    let name = Line::from(vec![
        Span::styled(symbol, style),
        Span::styled(format!(" {}/", service.name.project), DIM),
        Span::raw(service.name.service.as_str()),
    ]);

    let ready_style = if service.ready < service.desired_replicas { YELLOW } else { PLAIN };
    let ready = if service.job { Line::default() } else { text(ready_style, labels::ready_count(service)) };

    let [requests, p99, errors] = traffic_cells(service);

    let total_cpu: u64 = service.replicas.iter().map(|replica| u64::from(replica.usage.cpu.0)).sum();
    let total_memory: u64 = service.replicas.iter().map(|replica| replica.usage.memory.0).sum();
    let [cpu, memory] = usage_cells(total_cpu, Memory(total_memory));

    let changed = last_change_time(service).map(|time| text(DIM, age(now.since(time)))).unwrap_or_default();
    let source_or_error = match problem(service) {
        Some(cause) => text(style, sanitize(cause)),
        None => source_cell(service),
    };

    vec![name, text(style, label), ready, requests, p99, errors, cpu, memory, changed, source_or_error]
}

/// Requests per second, p99 and 5xx. A service without requests has empty cells instead of zeros, but errors are
/// always shown.
fn traffic_cells(service: &ServiceStatus) -> [Line<'static>; 3] {
    let recent = &service.recent_traffic;
    if recent.requests == 0 {
        return [Line::default(), Line::default(), count_cell(recent.errors, RED)];
    }

    let p99 = recent.p99_us.map(|p99| text(PLAIN, latency(p99))).unwrap_or_default();
    let errors_style = if recent.errors == 0 { DIM } else { RED };

    [text(PLAIN, rate(recent)), p99, text(errors_style, format_thousands(recent.errors))]
}

/// CPU in cores, and memory. A running process always uses memory, so zero means that there is no measurement.
fn usage_cells(cpu_millis: u64, memory: Memory) -> [Line<'static>; 2] {
    if memory.0 == 0 {
        return [Line::default(), Line::default()];
    }

    let cores = cpu_millis as f64 / 1000.0;
    [text(PLAIN, format!("{cores:.2}")), text(PLAIN, memory.to_string())]
}

/// The image or module and its revision, such as `myorg/api:1.4.3 v5`, and the state of the standby if there is one.
fn source_cell(service: &ServiceStatus) -> Line<'static> {
    let source = Span::raw(sanitize(&service.short_source()));
    let revision = Span::styled(format!(" {}", service.revision), DIM);

    let mut spans = vec![source, revision];
    spans.extend(service.standby.as_deref().map(protection_span));
    Line::from(spans)
}

/// Whether the standby currently protects the data: green if it does, and yellow otherwise.
fn protection_span(standby: &StandbyStatus) -> Span<'static> {
    Span::styled(format!(" {}", standby.label()), if standby.survives_node_loss() { GREEN } else { YELLOW })
}

/// The cause of the service's problem. A service that is starting normally has a diagnosis too, but no problem.
fn problem(service: &ServiceStatus) -> Option<&str> {
    let diagnosis = service.diagnosis.as_ref()?;
    let is_starting =
        matches!(service.state, ServiceState::Running | ServiceState::Starting) && diagnosis.code == Code::Starting;
    (!is_starting).then_some(&diagnosis.cause)
}

/// The end of the last rollout, or else the time when the oldest replica entered its current state.
pub fn last_change_time(service: &ServiceStatus) -> Option<Timestamp> {
    let rollout_ended = service.last_receipt.as_ref().map(|receipt| receipt.ended);
    rollout_ended.or_else(|| service.replicas.iter().map(|replica| replica.since).min())
}

fn replica_cells(service: &ServiceStatus, replica: &ReplicaStatus, now: Timestamp) -> Vec<Line<'static>> {
    let name = Line::from(vec![
        Span::styled(format!("{}/", service.name), DIM),
        Span::styled(replica.id.to_string(), replica_style(replica.id.0)),
    ]);
    let (style, label) = labels::phase(replica);
    let style = terminal_style(style);

    let [cpu, memory] = usage_cells(u64::from(replica.usage.cpu.0), replica.usage.memory);

    let address_or_error = match replica_problem(service, replica) {
        Some(problem) => text(style, problem),
        None => text(DIM, replica.address.map(|address| address.to_string()).unwrap_or_default()),
    };

    vec![
        name,
        text(PLAIN, sanitize(&replica.node_name)),
        text(DIM, replica.revision.to_string()),
        text(style, label),
        cpu,
        memory,
        count_cell(in_flight_count(replica), PLAIN),
        count_cell(replica.restarts.into(), YELLOW),
        text(DIM, age(now.since(replica.since))),
        address_or_error,
    ]
}

/// Why a replica is not ready: the diagnosis of its service, or else its last exit.
fn replica_problem(service: &ServiceStatus, replica: &ReplicaStatus) -> Option<String> {
    let is_unready = matches!(replica.phase, Phase::BackOff | Phase::Unready | Phase::Starting | Phase::Pulling);
    if !is_unready {
        return None;
    }

    // A diagnosis that names no replica applies to all of them.
    if let Some(diagnosis) = &service.diagnosis
        && diagnosis.replica.is_none_or(|id| id == replica.id)
    {
        return Some(sanitize(&diagnosis.cause));
    }

    let exit = replica.last_exit.as_ref()?;
    if exit.ended_by_reboot {
        Some("node reboot".to_owned())
    } else if exit.out_of_memory {
        Some("out of memory".to_owned())
    } else {
        Some(format!("last exit {}", exit.code))
    }
}

/// A count, or an empty cell if it is zero.
fn count_cell(number: u64, style: Style) -> Line<'static> {
    if number == 0 { Line::default() } else { text(style, format_thousands(number)) }
}

/// The rollout in progress, or else the last one that finished.
fn rollout_cells(service: &ServiceStatus, now: Timestamp) -> Vec<Line<'_>> {
    // The first two cells, the name and the state, are the same as in the list of services.
    let mut cells = service_cells(service, now);
    cells.truncate(2);

    if let Some(rollout) = &service.rollout {
        cells.extend(running_rollout_cells(service, rollout, now));
    } else if let Some(receipt) = &service.last_receipt {
        cells.extend(finished_rollout_cells(receipt, now));
    }
    cells
}

fn running_rollout_cells(service: &ServiceStatus, rollout: &RolloutStatus, now: Timestamp) -> [Line<'static>; 4] {
    let revisions = match rollout.from {
        Some(from) => format!("{from} → {}", rollout.to),
        None => rollout.to.to_string(),
    };

    let status = match (&rollout.reason, &service.diagnosis) {
        (Some(rollback_reason), _) => text(YELLOW, sanitize(rollback_reason)),
        (None, Some(diagnosis)) => text(PLAIN, sanitize(&diagnosis.cause)),
        (None, None) => Line::default(),
    };

    [text(PLAIN, revisions), progress_bar(service, rollout), text(DIM, age(now.since(rollout.started))), status]
}

/// The number of ready replicas of the new revision, such as `■■■■■····· 1/2`.
fn progress_bar(service: &ServiceStatus, rollout: &RolloutStatus) -> Line<'static> {
    let mut ready: usize = 0;
    for replica in &service.replicas {
        let is_new = replica.revision == rollout.to && !replica.leaving && !replica.is_standby();
        if is_new && replica.phase == Phase::Ready {
            ready += 1;
        }
    }

    // At least 1, because it is a divisor.
    let desired = usize::try_from(service.desired_replicas).unwrap_or(usize::MAX).max(1);
    let filled = (ready * BAR_WIDTH / desired).min(BAR_WIDTH);

    Line::from(vec![
        Span::styled("■".repeat(filled), CYAN),
        Span::styled("·".repeat(BAR_WIDTH - filled), DIM),
        Span::raw(format!(" {ready}/{}", service.desired_replicas)),
    ])
}

fn finished_rollout_cells(receipt: &Receipt, now: Timestamp) -> [Line<'static>; 4] {
    let (style, label) = match receipt.outcome {
        Outcome::Done if receipt.failed_requests() > 0 => (YELLOW, "finished with failed requests in"),
        Outcome::Done => (GREEN, "done in"),
        Outcome::RolledBack => (YELLOW, "rolled back after"),
        Outcome::Failed => (RED, "failed after"),
    };
    let seconds = receipt.ended.since(receipt.started).as_secs_f64();

    let during = &receipt.during;
    let totals =
        [(during.requests, "request"), (during.errors, "5xx response"), (during.interrupted, "interrupted connection")];
    let mut counts = Vec::new();
    for (number, noun) in totals {
        if number > 0 {
            counts.push(count(number, noun));
        }
    }

    // For example, `done in 11.6s; 48,211 requests`.
    let mut result = vec![Span::styled(format!("{label} {seconds:.1}s"), style)];
    if !counts.is_empty() {
        result.push(Span::raw(format!("; {}", counts.join(", "))));
    }
    if let Some(failure) = &receipt.failure {
        result.push(Span::raw(format!("; {}", sanitize(&failure.cause))));
    }

    [
        text(PLAIN, receipt.revision.to_string()),
        text(DIM, format!("{} replaced", receipt.replaced)),
        text(DIM, format!("{} ago", age(now.since(receipt.ended)))),
        Line::from(result),
    ]
}

fn node_cells(node: &NodeStatus, now: Timestamp) -> Vec<Line<'static>> {
    let mut cells = vec![
        text(PLAIN, sanitize(&node.name)),
        condition_cell(node, now),
        text(PLAIN, labels::role(node)),
        text(PLAIN, format_thousands(node.replicas.into())),
    ];

    // The facts are the node's last report. Without one, the four cells for CPU, memory, pressure and disk are empty.
    let Some(facts) = &node.facts else {
        cells.extend(std::iter::repeat_n(Line::default(), 4));
        cells.push(text(DIM, sanitize(&node.address)));
        return cells;
    };

    let load = current_facts(node).and_then(|facts| facts.load);
    let cpu = load.map_or("-".to_owned(), |load| format!("{}%", load.cpu.percent_of(facts.cpu)));
    let pressure = load.map_or("-".to_owned(), |load| load.pressure_summary());

    let address_or_error = match node_problem(node, facts) {
        Some(problem) => text(YELLOW, sanitize(&problem)),
        None => {
            let mut parts = vec![format!("{} orca {}", node.address, facts.version)];
            parts.extend(node_labels(facts));
            text(DIM, sanitize(&parts.join(" ")))
        }
    };

    cells.extend([
        text(PLAIN, cpu),
        text(PLAIN, format!("{} of {}", facts.memory_available, facts.memory)),
        text(PLAIN, pressure),
        text(PLAIN, facts.disk_available.to_string()),
        address_or_error,
    ]);
    cells
}

fn condition_cell(node: &NodeStatus, now: Timestamp) -> Line<'static> {
    labels::condition(node, now).into_iter().map(|(style, label)| Span::styled(label, terminal_style(style))).collect()
}

/// The most serious problem that a node has reported.
fn node_problem(node: &NodeStatus, facts: &HostFacts) -> Option<String> {
    if let Some(error) = &facts.error_message {
        return Some(format!("cannot write its local state file: {error}"));
    }
    if let Some(file) = facts.write_errors.first() {
        return Some(format!("cannot write {file}"));
    }

    match &facts.container_engine {
        // A witness runs no services, so it does not need Docker.
        Engine::Unreachable { .. } if node.witness => None,
        Engine::Unreachable { reason } if reason == OUT_OF_FILES => Some(reason.clone()),
        Engine::Unreachable { reason } => Some(format!("no Docker: {reason}")),
        Engine::Ready { .. } | Engine::Unknown => None,
    }
}

fn event_cells(event: &Event, now: Timestamp) -> Vec<Line<'static>> {
    let actor = match &event.actor {
        Actor::Token { .. } | Actor::Push { .. } => format!("  by {}", event.actor),
        Actor::Orca => String::new(),
    };

    vec![
        text(DIM, age(now.since(event.at))),
        text(terminal_style(labels::event(event.kind)), event.kind.to_string()),
        event.service.as_ref().map(|service| text(BOLD, service.to_string())).unwrap_or_default(),
        Line::from(vec![Span::raw(sanitize(&event.text)), Span::styled(sanitize(&actor), DIM)]),
    ]
}

fn secret_cells(secret: &SecretRow, now: Timestamp) -> Vec<Line<'static>> {
    // Both services and cluster settings, such as `[ai]`, can use a secret.
    let mut users: Vec<String> = secret.used_by.iter().map(ToString::to_string).collect();
    users.extend(secret.settings.iter().map(|setting| sanitize(setting)));

    vec![
        text(PLAIN, sanitize(&secret.name)),
        text(DIM, secret.version.to_string()),
        text(DIM, age(now.since(secret.set_at))),
        text(DIM, sanitize(&secret.set_by)),
        if users.is_empty() { text(DIM, "unused") } else { text(PLAIN, users.join(", ")) },
    ]
}

fn certificate_cells(certificate: &CertificateRow, now: Timestamp) -> Vec<Line<'static>> {
    // `since` is zero if the expiry is in the past.
    let remaining = match certificate.not_after.map(|time| time.since(now)) {
        None => Line::default(),
        Some(Duration::ZERO) => text(RED, "expired"),
        Some(remaining) if remaining < EXPIRY_WARNING => text(YELLOW, age(remaining)),
        Some(remaining) => text(PLAIN, age(remaining)),
    };

    vec![text(PLAIN, sanitize(&certificate.host)), remaining, certificate.issuer.clone(), certificate.next_step.clone()]
}

fn webhook_cells(webhook: &WebhookRow, now: Timestamp) -> Vec<Line<'static>> {
    let last_delivery = webhook.last_delivery_at.map_or_else(|| "never".to_owned(), |time| age(now.since(time)));
    let outcome_style = if webhook.failed { RED } else { PLAIN };

    vec![
        text(PLAIN, sanitize(&webhook.name)),
        text(PLAIN, sanitize(webhook.settings.repo.as_str())),
        text(PLAIN, sanitize(webhook.settings.branch.as_str())),
        text(PLAIN, sanitize(&webhook.target)),
        text(DIM, last_delivery),
        text(outcome_style, sanitize(&webhook.outcome)),
    ]
}

fn delivery_cells(event: &Event, now: Timestamp) -> Vec<Line<'static>> {
    // A deploy that was requested manually, or that could not read the repository, has no commit.
    let (commit, author) = match &event.actor {
        Actor::Push { commit, author, .. } => (commit.get(..7).unwrap_or(commit), author.as_str()),
        Actor::Token { .. } | Actor::Orca => ("", ""),
    };

    // The text starts with the name of the webhook, as in `infra: deployed 2 services`. The view is about one webhook,
    // so the name is omitted.
    let result = event.text.split_once(": ").map_or(event.text.as_str(), |(_, result)| result);
    let result = match event.kind {
        EventKind::PushFailed => text(RED, format!("failed: {}", sanitize(result))),
        _ => text(PLAIN, sanitize(result)),
    };

    vec![text(DIM, age(now.since(event.at))), text(PLAIN, sanitize(commit)), text(PLAIN, sanitize(author)), result]
}

fn finding_cells(finding: &HealthFinding) -> Vec<Line<'static>> {
    let severity = match finding.severity {
        HealthSeverity::Critical => text(RED, "critical"),
        HealthSeverity::Warning => text(YELLOW, "warning"),
    };

    vec![severity, text(PLAIN, sanitize(&finding.cause))]
}

fn context_cells(context: &ContextRow) -> Vec<Line<'static>> {
    let mark = Span::styled(if context.is_active { "● " } else { "  " }, GREEN);
    let name = Line::from(vec![mark, Span::raw(sanitize(&context.name))]);

    vec![name, text(DIM, sanitize(&context.addresses.join(", ")))]
}
