//! The cell contents of each view. The last column shows the error, if there is one, so that the cause is always
//! visible.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthSeverity;
use orca_model::event::{Actor, Event, EventKind};
use orca_model::human::grouped;
use orca_model::human::latency;
use orca_model::human::short_source;
use orca_model::report::replica::{Engine, Phase};
use orca_model::state::{Availability, Outcome};
use orca_model::status::traffic::rate;
use orca_model::status::{ReplicaStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::{Item, jobs, storage};
use crate::labels;
use crate::labels::brief_age as age;
use crate::paint::{BOLD, CYAN, DIM, GREEN, PLAIN, RED, YELLOW, clean, text};

/// A certificate with less time left is highlighted: it should have been renewed.
const LEFT_LOW: Duration = Duration::from_secs(7 * 86_400);
/// The width of the rollout progress bar.
const BAR: usize = 10;

impl<'a> Item<'a> {
    /// The width of the name in the first column.
    pub fn lead_width(&self) -> usize {
        match self {
            Item::Service(service) | Item::Rollout(service) => 3 + name_width(service),
            Item::Replica(service, replica) => name_width(service) + 2 + digits(replica.id.0),
            Item::Event(_) | Item::Delivery(_) => 4,
            Item::Finding(_) | Item::Snapshot(..) => 8,
            Item::Job(job) => job.service.project.as_str().len() + 1 + job.service.service.as_str().len(),
            Item::Volume(volume) => volume.name.project.as_str().len() + 1 + volume.name.volume.as_str().len(),
            Item::Backup(row) => storage::backup_name(row).width(),
            Item::Node(_) | Item::Secret(_) | Item::Certificate(_) | Item::Webhook(_) | Item::Context(_) => {
                self.cells(Timestamp(0))[0].width()
            }
        }
    }

    /// Details that the row omits or that do not fit in its last column.
    pub fn detail(&self, now: Timestamp, room: usize) -> Vec<Line<'a>> {
        if let Item::Service(service) | Item::Rollout(service) | Item::Replica(service, _) = *self
            && let Some(cause) = wrong(service)
        {
            let fix = service.why.as_ref().and_then(|why| why.fix.as_deref());
            return std::iter::once(labelled("why  ", cause)).chain(fix.map(|fix| labelled("fix  ", fix))).collect();
        }
        let mut lines: Vec<Line<'a>> = self.cells(now).pop().into_iter().filter(|last| last.width() > room).collect();
        match *self {
            Item::Finding(finding) => lines.extend(finding.fix.as_deref().map(|fix| labelled("fix  ", fix))),
            Item::Webhook(webhook) => lines.extend(webhook.url.as_deref().map(|url| labelled("URL  ", url))),
            Item::Volume(volume) => lines = storage::volume_detail(volume, now),
            Item::Node(node) if node.duty != Availability::Serve && !node.keeps.is_empty() => {
                let services: Vec<String> = node.keeps.iter().map(ToString::to_string).collect();
                lines = vec![
                    labelled("why  ", &format!("volumes keep these services on it: {}", services.join(", "))),
                    labelled("fix  ", &format!("orca drain {} --move-volumes", node.name)),
                ];
            }
            _ => {}
        }
        lines
    }

    pub fn cells(&self, now: Timestamp) -> Vec<Line<'a>> {
        let ago = |at: Timestamp| age(now.since(at));
        match *self {
            Item::Service(service) => service_cells(service, now),
            Item::Replica(service, replica) => replica_cells(service, replica, now),
            Item::Rollout(service) => rollout_cells(service, now),
            Item::Node(node) => {
                let (style, word) = labels::condition(node, node.last_heard.map(|at| now.since(at)));
                let mut cells = vec![
                    text(PLAIN, clean(&node.name)),
                    text(style, word),
                    text(PLAIN, labels::role(node)),
                    text(PLAIN, grouped(node.replicas.into())),
                ];
                let Some(facts) = &node.facts else {
                    cells.extend([Line::default(), Line::default(), Line::default(), text(DIM, clean(&node.address))]);
                    return cells;
                };
                cells.push(text(PLAIN, facts.cpu.to_string()));
                cells.push(text(PLAIN, format!("{} of {}", facts.memory_available, facts.memory)));
                cells.push(text(PLAIN, facts.disk_available.to_string()));
                cells.push(match (&facts.fault, facts.unwritten.first(), &facts.containers) {
                    (Some(fault), _, _) => text(YELLOW, clean(&format!("cannot write its local state file: {fault}"))),
                    (None, Some(what), _) => text(YELLOW, clean(&format!("cannot write {what}"))),
                    (None, None, Engine::Unreachable { reason }) if !node.witness => {
                        text(YELLOW, clean(&format!("no Docker: {reason}")))
                    }
                    (None, None, Engine::Ready { .. } | Engine::Unknown | Engine::Unreachable { .. }) => {
                        let labels: String =
                            facts.labels.iter().map(|(key, value)| format!(" {key}={value}")).collect();
                        text(DIM, clean(&format!("{} orca {}{labels}", node.address, facts.version)))
                    }
                });
                cells
            }
            Item::Event(event) => {
                let by = match &event.actor {
                    Actor::Token { .. } | Actor::Push { .. } => format!("  by {}", event.actor),
                    Actor::Orca => String::new(),
                };
                vec![
                    text(DIM, ago(event.at)),
                    text(kind(event.kind), event.kind.to_string()),
                    event.service.as_ref().map(|service| text(BOLD, service.to_string())).unwrap_or_default(),
                    Line::from(vec![Span::raw(clean(&event.text)), Span::styled(clean(&by), DIM)]),
                ]
            }
            Item::Secret(secret) => {
                let settings = secret.settings.iter().map(|user| clean(user));
                let users: Vec<String> = secret.used_by.iter().map(ToString::to_string).chain(settings).collect();
                vec![
                    text(PLAIN, clean(&secret.name)),
                    text(DIM, secret.version.to_string()),
                    text(DIM, ago(secret.at)),
                    text(DIM, clean(&secret.by)),
                    if users.is_empty() { text(DIM, "unused") } else { text(PLAIN, users.join(", ")) },
                ]
            }
            Item::Certificate(certificate) => {
                let left = certificate.not_after.map(|at| match at.since(now) {
                    Duration::ZERO => text(RED, "expired"),
                    left => text(if left < LEFT_LOW { YELLOW } else { PLAIN }, age(left)),
                });
                vec![
                    text(PLAIN, clean(&certificate.host)),
                    left.unwrap_or_default(),
                    certificate.issuer.clone(),
                    certificate.next.clone(),
                ]
            }
            Item::Webhook(webhook) => vec![
                text(PLAIN, clean(&webhook.name)),
                text(PLAIN, clean(webhook.settings.repo.as_str())),
                text(PLAIN, clean(webhook.settings.branch.as_str())),
                text(PLAIN, clean(&webhook.target)),
                text(DIM, webhook.last.map_or_else(|| "never".to_owned(), ago)),
                text(if webhook.failed { RED } else { PLAIN }, clean(&webhook.outcome)),
            ],
            Item::Delivery(event) => delivery_cells(event, now),
            Item::Finding(finding) => {
                let severity = match finding.severity {
                    HealthSeverity::Critical => text(RED, "critical"),
                    HealthSeverity::Warning => text(YELLOW, "warning"),
                };
                vec![severity, text(PLAIN, clean(&finding.cause))]
            }
            Item::Job(job) => jobs::job_cells(job, now),
            Item::Volume(volume) => storage::volume_cells(volume, now),
            Item::Backup(row) => storage::backup_cells(row, now),
            Item::Snapshot(_, snapshot) => storage::snapshot_cells(snapshot, now),
            Item::Context(context) => {
                let mark = Span::styled(if context.is_active { "● " } else { "  " }, GREEN);
                let name = Line::from(vec![mark, Span::raw(clean(&context.name))]);
                vec![name, text(DIM, clean(&context.addresses.join(", ")))]
            }
        }
    }
}

fn labelled(label: &'static str, text: &str) -> Line<'static> {
    Line::from(vec![Span::styled(label, CYAN), Span::styled(clean(text), PLAIN)])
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
        text(PLAIN, clean(commit)),
        text(PLAIN, clean(author)),
        match event.kind {
            EventKind::PushFailed => text(RED, format!("failed: {}", clean(result))),
            _ => text(PLAIN, clean(result)),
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
    let (style, symbol, word) = match service.state {
        ServiceState::Running if service.job => (DIM, "○", "job"),
        state => labels::state(state),
    };
    let recent = &service.recent;
    let was_asked = recent.requests > 0;
    let usage = |replica: &ReplicaStatus| (u64::from(replica.usage.cpu.0), replica.usage.memory.0);
    let (cpu, memory) = service.replicas.iter().map(usage).fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    let ready = if service.ready < service.wanted { YELLOW } else { PLAIN };
    vec![
        Line::from(vec![
            Span::styled(symbol, style),
            Span::styled(format!(" {}/", service.name.project), DIM),
            Span::raw(service.name.service.as_str()),
        ]),
        text(style, word),
        if service.job { Line::default() } else { text(ready, format!("{}/{}", service.ready, service.wanted)) },
        if was_asked { text(PLAIN, rate(recent)) } else { Line::default() },
        recent.p99_us.filter(|_| was_asked).map(|p99| text(PLAIN, latency(p99))).unwrap_or_default(),
        match recent.errors {
            0 if was_asked => text(DIM, "0"),
            0 => Line::default(),
            errors => text(RED, grouped(errors)),
        },
        if memory == 0 { Line::default() } else { text(PLAIN, format!("{:.2}", cpu as f64 / 1000.0)) },
        if memory == 0 { Line::default() } else { text(PLAIN, orca_model::resource::Memory(memory).to_string()) },
        changed(service).map(|at| text(DIM, age(now.since(at)))).unwrap_or_default(),
        wrong(service).map_or_else(
            || {
                let revision = Span::styled(format!(" {}", service.revision), DIM);
                Line::from(vec![Span::raw(clean(&short_source(&service.source))), revision])
            },
            |cause| text(style, clean(cause)),
        ),
    ]
}

/// The problem to show instead of the running workload.
fn wrong(service: &ServiceStatus) -> Option<&str> {
    let why = service.why.as_ref()?;
    let is_starting =
        matches!(service.state, ServiceState::Running | ServiceState::Starting) && why.code == Code::Starting;
    (!is_starting).then_some(&why.cause)
}

/// The end of the last rollout, or else the time when the oldest replica entered its current state.
pub fn changed(service: &ServiceStatus) -> Option<Timestamp> {
    let settled = service.last_receipt.as_ref().map(|receipt| receipt.ended);
    settled.or_else(|| service.replicas.iter().map(|replica| replica.since).min())
}

fn replica_cells<'a>(service: &'a ServiceStatus, replica: &'a ReplicaStatus, now: Timestamp) -> Vec<Line<'a>> {
    let (style, word) = labels::phase(replica);
    let busy = u64::from(replica.in_flight.requests) + u64::from(replica.in_flight.upgraded);
    let is_measured = replica.usage.memory.0 > 0;
    let some = |number: u64, style: Style| if number == 0 { Line::default() } else { text(style, grouped(number)) };
    let is_wrong = matches!(replica.phase, Phase::BackOff | Phase::Unready | Phase::Starting | Phase::Pulling);
    let about = service.why.as_ref().filter(|why| is_wrong && why.replica.is_none_or(|of| of == replica.id));
    let exit = replica.last_exit.as_ref().filter(|_| is_wrong).map(|exit| match exit.out_of_memory {
        true => "out of memory".to_owned(),
        false => format!("last exit {}", exit.code),
    });
    let last = match (about, exit) {
        (Some(why), _) => text(style, clean(&why.cause)),
        (None, Some(exit)) => text(style, exit),
        (None, None) => text(DIM, replica.address.map(|address| address.to_string()).unwrap_or_default()),
    };
    vec![
        Line::from(vec![
            Span::styled(format!("{}/", service.name), DIM),
            Span::styled(replica.id.to_string(), labels::replica(replica.id.0)),
        ]),
        text(PLAIN, clean(&replica.node_name)),
        text(DIM, replica.revision.to_string()),
        text(style, word),
        if is_measured {
            text(PLAIN, format!("{:.2}", f64::from(replica.usage.cpu.0) / 1000.0))
        } else {
            Line::default()
        },
        if is_measured { text(PLAIN, replica.usage.memory.to_string()) } else { Line::default() },
        some(busy, PLAIN),
        some(replica.restarts.into(), YELLOW),
        text(DIM, age(now.since(replica.since))),
        last,
    ]
}

fn rollout_cells(service: &ServiceStatus, now: Timestamp) -> Vec<Line<'_>> {
    let mut cells = service_cells(service, now);
    cells.truncate(2);
    let Some(rollout) = &service.rollout else {
        let Some(receipt) = &service.last_receipt else { return cells };
        let (style, word) = match receipt.outcome {
            Outcome::Done if receipt.failed_requests() > 0 => (YELLOW, "finished with failed requests in"),
            Outcome::Done => (GREEN, "done in"),
            Outcome::RolledBack => (YELLOW, "rolled back after"),
            Outcome::Failed => (RED, "failed after"),
        };
        let seconds = receipt.ended.since(receipt.started).as_secs_f64();
        let during = &receipt.during;
        let asked = format!("; {} requests, {} 5xx, {} cut", grouped(during.requests), during.errors, during.cut);
        let because =
            receipt.failure.as_ref().map(|failure| format!("; {}", clean(&failure.cause))).unwrap_or_default();
        cells.extend([
            text(PLAIN, receipt.revision.to_string()),
            text(DIM, format!("{} replaced", receipt.replaced)),
            text(DIM, format!("{} ago", age(now.since(receipt.ended)))),
            Line::from(vec![
                Span::styled(format!("{word} {seconds:.1}s"), style),
                Span::raw(asked),
                Span::raw(because),
            ]),
        ]);
        return cells;
    };
    let from = rollout.from.map(|from| format!("{from} → ")).unwrap_or_default();
    let new = service.replicas.iter().filter(|replica| replica.revision == rollout.to && !replica.leaving);
    let ready = new.filter(|replica| replica.phase == Phase::Ready).count();
    let wanted = usize::try_from(service.wanted).unwrap_or(usize::MAX).max(1);
    let full = (ready * BAR / wanted).min(BAR);
    let why = rollout.because.as_ref().map(|because| text(YELLOW, clean(because)));
    let why = why.or_else(|| service.why.as_ref().map(|why| text(PLAIN, clean(&why.cause))));
    cells.extend([
        text(PLAIN, format!("{from}{}", rollout.to)),
        Line::from(vec![
            Span::styled("■".repeat(full), CYAN),
            Span::styled("·".repeat(BAR - full), DIM),
            Span::raw(format!(" {ready}/{}", service.wanted)),
        ]),
        text(DIM, age(now.since(rollout.started))),
        why.unwrap_or_default(),
    ]);
    cells
}

fn kind(kind: EventKind) -> Style {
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
        | EventKind::LogsLost => YELLOW,
        EventKind::NodeAlive
        | EventKind::RolloutDone
        | EventKind::ServiceRecovered
        | EventKind::ReplicaRecovered
        | EventKind::ProblemCleared
        | EventKind::RunDone => GREEN,
        _ => PLAIN,
    }
}
