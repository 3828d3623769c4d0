//! The cell contents of each view. The last column shows the error, if there is one, so that the cause is always
//! visible.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthSeverity;
use orca_model::event::{Actor, Event, EventKind};
use orca_model::human::count;
use orca_model::human::format_thousands;
use orca_model::human::latency;
use orca_model::human::short_source;
use orca_model::report::replica::{Engine, Phase};
use orca_model::state::{Availability, Outcome};
use orca_model::status::standby::StandbyStatus;
use orca_model::status::traffic::rate;
use orca_model::status::{NodeCondition, NodeStatus, ReplicaStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::columns::NODE_STATE_WIDTH;
use super::{Item, jobs, storage};
use crate::labels;
use crate::labels::brief_age as age;
use crate::paint::{BOLD, CYAN, DIM, GREEN, PLAIN, RED, YELLOW, sanitize, text};

/// A certificate with less time left is highlighted: it should have been renewed.
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 86_400);
/// The width of the rollout progress bar.
const BAR_WIDTH: usize = 10;

impl<'a> Item<'a> {
    /// The width of the name in the first column.
    pub fn name_column_width(&self) -> usize {
        match self {
            Item::Service(service) | Item::Rollout(service) => 3 + name_width(service),
            Item::Replica(service, replica) => name_width(service) + 2 + digits(replica.id.0),
            Item::Event(_) | Item::Delivery(_) => 4,
            Item::Finding(_) | Item::Snapshot(..) => 8,
            Item::Job(job) => job.service.project.as_str().len() + 1 + job.service.service.as_str().len(),
            Item::Volume(volume) => volume.name.project.as_str().len() + 1 + volume.name.volume.as_str().len(),
            Item::Backup(row) => storage::backup_name(row).width(),
            Item::Node(_)
            | Item::Secret(_)
            | Item::Certificate(_)
            | Item::Webhook(_)
            | Item::Operation(_)
            | Item::Context(_) => self.cells(Timestamp(0))[0].width(),
        }
    }

    /// Details that the row omits or that do not fit in its last column.
    pub fn detail(&self, now: Timestamp, last_column_width: usize) -> Vec<Line<'a>> {
        if let Item::Service(service) | Item::Rollout(service) | Item::Replica(service, _) = *self
            && let Some(cause) = problem(service)
        {
            let fix = service.diagnosis.as_ref().and_then(|diagnosis| diagnosis.fix.as_deref());
            return std::iter::once(labelled_line("why  ", cause))
                .chain(fix.map(|fix| labelled_line("fix  ", fix)))
                .collect();
        }
        if let Item::Service(service) | Item::Replica(service, _) = *self
            && let Some(standby) = &service.standby
        {
            let copies = format!("{}: {}", standby.label(), standby.describe_copies());
            let reason = standby.reason.as_deref().map(|reason| labelled_line("why  ", reason));
            return std::iter::once(labelled_line("data ", &copies)).chain(reason).collect();
        }

        let mut lines: Vec<Line<'a>> =
            self.cells(now).pop().into_iter().filter(|last| last.width() > last_column_width).collect();
        match *self {
            Item::Finding(finding) => lines.extend(finding.fix.as_deref().map(|fix| labelled_line("fix  ", fix))),
            Item::Webhook(webhook) => lines.extend(webhook.url.as_deref().map(|url| labelled_line("URL  ", url))),
            Item::Operation(row) => {
                let hint = row.summary.error.as_ref().and_then(|error| error.hint.as_deref());
                lines.extend(hint.map(|hint| labelled_line("fix  ", hint)));
            }
            Item::Volume(volume) => lines = storage::volume_detail(volume, now),
            Item::Node(node) if node.availability != Availability::Serve && !node.pinned_services.is_empty() => {
                let services: Vec<String> = node.pinned_services.iter().map(ToString::to_string).collect();
                lines = vec![
                    labelled_line("why  ", &format!("volumes keep these services on it: {}", services.join(", "))),
                    labelled_line("fix  ", &format!("orca drain {} --move-volumes", node.name)),
                ];
            }
            Item::Node(node) => {
                let condition = condition_cell(node, now);
                if condition.width() > usize::from(NODE_STATE_WIDTH) {
                    lines.insert(0, condition);
                }
            }
            _ => {}
        }

        lines
    }

    pub fn cells(&self, now: Timestamp) -> Vec<Line<'a>> {
        match *self {
            Item::Service(service) => service_cells(service, now),
            Item::Replica(service, replica) => replica_cells(service, replica, now),
            Item::Rollout(service) => rollout_cells(service, now),
            Item::Node(node) => node_cells(node, now),
            Item::Event(event) => {
                let actor = match &event.actor {
                    Actor::Token { .. } | Actor::Push { .. } => format!("  by {}", event.actor),
                    Actor::Orca => String::new(),
                };
                vec![
                    text(DIM, age(now.since(event.at))),
                    text(event_style(event.kind), event.kind.to_string()),
                    event.service.as_ref().map(|service| text(BOLD, service.to_string())).unwrap_or_default(),
                    Line::from(vec![Span::raw(sanitize(&event.text)), Span::styled(sanitize(&actor), DIM)]),
                ]
            }
            Item::Secret(secret) => {
                let settings = secret.settings.iter().map(|user| sanitize(user));
                let users: Vec<String> = secret.used_by.iter().map(ToString::to_string).chain(settings).collect();
                vec![
                    text(PLAIN, sanitize(&secret.name)),
                    text(DIM, secret.version.to_string()),
                    text(DIM, age(now.since(secret.set_at))),
                    text(DIM, sanitize(&secret.set_by)),
                    if users.is_empty() { text(DIM, "unused") } else { text(PLAIN, users.join(", ")) },
                ]
            }
            Item::Certificate(certificate) => {
                let remaining = certificate.not_after.map(|time| match time.since(now) {
                    Duration::ZERO => text(RED, "expired"),
                    remaining => text(if remaining < EXPIRY_WARNING { YELLOW } else { PLAIN }, age(remaining)),
                });
                vec![
                    text(PLAIN, sanitize(&certificate.host)),
                    remaining.unwrap_or_default(),
                    certificate.issuer.clone(),
                    certificate.next_step.clone(),
                ]
            }
            Item::Webhook(webhook) => vec![
                text(PLAIN, sanitize(&webhook.name)),
                text(PLAIN, sanitize(webhook.settings.repo.as_str())),
                text(PLAIN, sanitize(webhook.settings.branch.as_str())),
                text(PLAIN, sanitize(&webhook.target)),
                text(DIM, webhook.last_delivery_at.map_or_else(|| "never".to_owned(), |time| age(now.since(time)))),
                text(if webhook.failed { RED } else { PLAIN }, sanitize(&webhook.outcome)),
            ],
            Item::Delivery(event) => delivery_cells(event, now),
            Item::Finding(finding) => {
                let severity = match finding.severity {
                    HealthSeverity::Critical => text(RED, "critical"),
                    HealthSeverity::Warning => text(YELLOW, "warning"),
                };
                vec![severity, text(PLAIN, sanitize(&finding.cause))]
            }
            Item::Job(job) => jobs::job_cells(job, now),
            Item::Volume(volume) => storage::volume_cells(volume, now),
            Item::Backup(row) => storage::backup_cells(row, now),
            Item::Snapshot(_, snapshot) => storage::snapshot_cells(snapshot, now),
            Item::Operation(row) => storage::operation_cells(row, now),
            Item::Context(context) => {
                let mark = Span::styled(if context.is_active { "● " } else { "  " }, GREEN);
                let name = Line::from(vec![mark, Span::raw(sanitize(&context.name))]);
                vec![name, text(DIM, sanitize(&context.addresses.join(", ")))]
            }
        }
    }
}

fn labelled_line(label: &'static str, text: &str) -> Line<'static> {
    Line::from(vec![Span::styled(label, CYAN), Span::styled(sanitize(text), PLAIN)])
}

fn condition_cell(node: &NodeStatus, now: Timestamp) -> Line<'static> {
    labels::condition(node, now).into_iter().map(|(style, label)| Span::styled(label, style)).collect()
}

fn node_cells(node: &NodeStatus, now: Timestamp) -> Vec<Line<'static>> {
    let mut cells = vec![
        text(PLAIN, sanitize(&node.name)),
        condition_cell(node, now),
        text(PLAIN, labels::role(node)),
        text(PLAIN, format_thousands(node.replicas.into())),
    ];

    let Some(facts) = &node.facts else {
        cells.extend(std::iter::repeat_n(Line::default(), 4).chain([text(DIM, sanitize(&node.address))]));
        return cells;
    };

    let load = facts.load.filter(|_| node.condition == NodeCondition::Alive);
    cells.push(text(PLAIN, load.map_or("-".to_owned(), |load| format!("{}%", load.cpu.percent_of(facts.cpu)))));
    cells.push(text(PLAIN, format!("{} of {}", facts.memory_available, facts.memory)));
    cells.push(text(PLAIN, load.map_or("-".to_owned(), |load| load.pressure_summary())));
    cells.push(text(PLAIN, facts.disk_available.to_string()));
    cells.push(match (&facts.error_message, facts.write_errors.first(), &facts.container_engine) {
        (Some(error), _, _) => text(YELLOW, sanitize(&format!("cannot write its local state file: {error}"))),
        (None, Some(file), _) => text(YELLOW, sanitize(&format!("cannot write {file}"))),
        (None, None, Engine::Unreachable { reason }) if !node.witness => {
            text(YELLOW, sanitize(&format!("no Docker: {reason}")))
        }
        (None, None, Engine::Ready { .. } | Engine::Unknown | Engine::Unreachable { .. }) => {
            let labels: String = facts.labels.iter().map(|(key, value)| format!(" {key}={value}")).collect();
            text(DIM, sanitize(&format!("{} orca {}{labels}", node.address, facts.version)))
        }
    });

    cells
}

fn delivery_cells(event: &Event, now: Timestamp) -> Vec<Line<'static>> {
    // A deploy that was requested manually, or that could not read the repository, has no commit.
    let (commit, author) = match &event.actor {
        Actor::Push { commit, author, .. } => (commit.get(..7).unwrap_or(commit), author.as_str()),
        Actor::Token { .. } | Actor::Orca => ("", ""),
    };
    let result = event.text.split_once(": ").map_or(event.text.as_str(), |(_, result)| result);

    vec![
        text(DIM, age(now.since(event.at))),
        text(PLAIN, sanitize(commit)),
        text(PLAIN, sanitize(author)),
        match event.kind {
            EventKind::PushFailed => text(RED, format!("failed: {}", sanitize(result))),
            _ => text(PLAIN, sanitize(result)),
        },
    ]
}

fn name_width(service: &ServiceStatus) -> usize {
    service.name.project.as_str().len() + 1 + service.name.service.as_str().len()
}

fn digits(number: u64) -> usize {
    1 + number.checked_ilog10().map_or(0, |log| log as usize)
}

fn service_cells(service: &ServiceStatus, now: Timestamp) -> Vec<Line<'_>> {
    let (style, symbol, label) = labels::service(service);
    let style = Style::from(style);
    let recent = &service.recent_traffic;
    let has_requests = recent.requests > 0;
    let cpu: u64 = service.replicas.iter().map(|replica| u64::from(replica.usage.cpu.0)).sum();
    let memory: u64 = service.replicas.iter().map(|replica| replica.usage.memory.0).sum();
    let ready_style = if service.ready < service.desired_replicas { YELLOW } else { PLAIN };

    vec![
        Line::from(vec![
            Span::styled(symbol, style),
            Span::styled(format!(" {}/", service.name.project), DIM),
            Span::raw(service.name.service.as_str()),
        ]),
        text(style, label),
        if service.job { Line::default() } else { text(ready_style, labels::ready_count(service)) },
        if has_requests { text(PLAIN, rate(recent)) } else { Line::default() },
        recent.p99_us.filter(|_| has_requests).map(|p99| text(PLAIN, latency(p99))).unwrap_or_default(),
        match recent.errors {
            0 if has_requests => text(DIM, "0"),
            0 => Line::default(),
            errors => text(RED, format_thousands(errors)),
        },
        if memory == 0 { Line::default() } else { text(PLAIN, format!("{:.2}", cpu as f64 / 1000.0)) },
        if memory == 0 { Line::default() } else { text(PLAIN, orca_model::resource::Memory(memory).to_string()) },
        last_change_time(service).map(|time| text(DIM, age(now.since(time)))).unwrap_or_default(),
        problem(service).map_or_else(
            || {
                let revision = Span::styled(format!(" {}", service.revision), DIM);
                let mut spans = vec![Span::raw(sanitize(&short_source(&service.source))), revision];
                spans.extend(service.standby.as_deref().map(protection_span));
                Line::from(spans)
            },
            |cause| text(style, sanitize(cause)),
        ),
    ]
}

fn protection_span(standby: &StandbyStatus) -> Span<'static> {
    Span::styled(format!(" {}", standby.label()), if standby.protected { GREEN } else { YELLOW })
}

/// The problem to show instead of the running workload.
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

fn replica_cells<'a>(service: &'a ServiceStatus, replica: &'a ReplicaStatus, now: Timestamp) -> Vec<Line<'a>> {
    let (style, label) = labels::phase(replica);
    let style = Style::from(style);
    let in_flight = u64::from(replica.in_flight.requests) + u64::from(replica.in_flight.upgraded);
    let is_measured = replica.usage.memory.0 > 0;

    let is_unready = matches!(replica.phase, Phase::BackOff | Phase::Unready | Phase::Starting | Phase::Pulling);
    let diagnosis = service
        .diagnosis
        .as_ref()
        .filter(|diagnosis| is_unready && diagnosis.replica.is_none_or(|id| id == replica.id));
    let exit = replica.last_exit.as_ref().filter(|_| is_unready).map(|exit| match exit.out_of_memory {
        _ if exit.ended_by_reboot => "node reboot".to_owned(),
        true => "out of memory".to_owned(),
        false => format!("last exit {}", exit.code),
    });

    let last = match (diagnosis, exit) {
        (Some(diagnosis), _) => text(style, sanitize(&diagnosis.cause)),
        (None, Some(exit)) => text(style, exit),
        (None, None) => text(DIM, replica.address.map(|address| address.to_string()).unwrap_or_default()),
    };

    vec![
        Line::from(vec![
            Span::styled(format!("{}/", service.name), DIM),
            Span::styled(replica.id.to_string(), labels::replica(replica.id.0)),
        ]),
        text(PLAIN, sanitize(&replica.node_name)),
        text(DIM, replica.revision.to_string()),
        text(style, label),
        if is_measured {
            text(PLAIN, format!("{:.2}", f64::from(replica.usage.cpu.0) / 1000.0))
        } else {
            Line::default()
        },
        if is_measured { text(PLAIN, replica.usage.memory.to_string()) } else { Line::default() },
        count_cell(in_flight, PLAIN),
        count_cell(replica.restarts.into(), YELLOW),
        text(DIM, age(now.since(replica.since))),
        last,
    ]
}

/// A count, or an empty cell if it is zero.
fn count_cell(number: u64, style: Style) -> Line<'static> {
    if number == 0 { Line::default() } else { text(style, format_thousands(number)) }
}

fn rollout_cells(service: &ServiceStatus, now: Timestamp) -> Vec<Line<'_>> {
    let mut cells = service_cells(service, now);
    cells.truncate(2);
    let Some(rollout) = &service.rollout else {
        let Some(receipt) = &service.last_receipt else { return cells };
        let (style, label) = match receipt.outcome {
            Outcome::Done if receipt.failed_requests() > 0 => (YELLOW, "finished with failed requests in"),
            Outcome::Done => (GREEN, "done in"),
            Outcome::RolledBack => (YELLOW, "rolled back after"),
            Outcome::Failed => (RED, "failed after"),
        };

        let seconds = receipt.ended.since(receipt.started).as_secs_f64();
        let during = &receipt.during;
        let counts = [
            (during.requests, "request"),
            (during.errors, "5xx response"),
            (during.interrupted, "interrupted connection"),
        ];
        let counts: Vec<String> =
            counts.into_iter().filter(|(number, _)| *number > 0).map(|(number, noun)| count(number, noun)).collect();
        let traffic = if counts.is_empty() { String::new() } else { format!("; {}", counts.join(", ")) };
        let failure_cause =
            receipt.failure.as_ref().map(|failure| format!("; {}", sanitize(&failure.cause))).unwrap_or_default();

        cells.extend([
            text(PLAIN, receipt.revision.to_string()),
            text(DIM, format!("{} replaced", receipt.replaced)),
            text(DIM, format!("{} ago", age(now.since(receipt.ended)))),
            Line::from(vec![
                Span::styled(format!("{label} {seconds:.1}s"), style),
                Span::raw(traffic),
                Span::raw(failure_cause),
            ]),
        ]);

        return cells;
    };

    let from = rollout.from.map(|from| format!("{from} → ")).unwrap_or_default();
    let new = service
        .replicas
        .iter()
        .filter(|replica| replica.revision == rollout.to && !replica.leaving && !replica.is_standby());
    let ready = new.filter(|replica| replica.phase == Phase::Ready).count();
    let desired = usize::try_from(service.desired_replicas).unwrap_or(usize::MAX).max(1);
    let filled = (ready * BAR_WIDTH / desired).min(BAR_WIDTH);
    let reason = rollout.reason.as_ref().map(|reason| text(YELLOW, sanitize(reason)));
    let reason = reason.or_else(|| service.diagnosis.as_ref().map(|diagnosis| text(PLAIN, sanitize(&diagnosis.cause))));

    cells.extend([
        text(PLAIN, format!("{from}{}", rollout.to)),
        Line::from(vec![
            Span::styled("■".repeat(filled), CYAN),
            Span::styled("·".repeat(BAR_WIDTH - filled), DIM),
            Span::raw(format!(" {ready}/{}", service.desired_replicas)),
        ]),
        text(DIM, age(now.since(rollout.started))),
        reason.unwrap_or_default(),
    ]);
    cells
}

fn event_style(kind: EventKind) -> Style {
    match kind {
        EventKind::NodeDead
        | EventKind::RolloutFailed
        | EventKind::ServiceDown
        | EventKind::ReplicaExited
        | EventKind::ScheduleFailed
        | EventKind::RunFailed
        | EventKind::BackupFailed
        | EventKind::PushFailed
        | EventKind::VolumeMoveFailed
        | EventKind::VolumeMissing
        | EventKind::NodeCloned
        | EventKind::ClusterRecovered
        | EventKind::ProblemFound
        | EventKind::Refused => RED,
        EventKind::RolledBack
        | EventKind::ServiceRemoved
        | EventKind::ScheduleSkipped
        | EventKind::ClockSet
        | EventKind::CertificateFailed
        | EventKind::PreviewEnds
        | EventKind::NotifyFailed
        | EventKind::BackupWarning
        | EventKind::HostRepaired
        | EventKind::PublicAddressChanged
        | EventKind::StandbyLost
        | EventKind::PrimaryChanged
        | EventKind::LogsLost => YELLOW,
        EventKind::NodeAlive
        | EventKind::RolloutDone
        | EventKind::ServiceRecovered
        | EventKind::ReplicaRecovered
        | EventKind::ProblemCleared
        | EventKind::StandbyProtected
        | EventKind::RunDone => GREEN,
        _ => PLAIN,
    }
}
