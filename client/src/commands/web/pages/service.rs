//! The page of a service: its diagnosis, the rollout in progress, its replicas, its runs and the receipt of its last
//! rollout.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it. Its
//! "Interrupted" column counts the connections that closed before their response ended.
//!
//! A diagnosis explains the state of a service. A job is a service that runs to completion; each attempt of it is shown
//! as a *run*.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::human::{count, format_thousands, latency};
use orca_model::id::Revision;
use orca_model::report::replica::Phase;
use orca_model::state::{Receipt, Window};
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::{NodeStatus, ReplicaStatus, ServiceStatus};
use orca_presentation::labels;

use super::history::failure_lines;
use super::{
    Block, Details, Finding, RollbackCheck, Row, Section, Table, actions, dim, jobs, node_link, service_link, severity,
    state_label,
};
use crate::commands::web::rights::Rights;
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, backup, history, status};
use crate::time;

const REPLICA_COLUMNS: &[&str] = &["Replica", "Status", "Node", "Revision", "Usage", "Restarts", "Since"];
const RECEIPT_COLUMNS: &[&str] = &["Period", "Duration", "Requests", "5xx", "Interrupted", "p99 with download"];

pub fn page(
    screen: &Screen,
    rights: Rights,
    nodes: &[NodeStatus],
    service: &ServiceStatus,
    attempts: &ServiceAttempts,
) -> Details {
    let mut sections = Vec::new();
    if !service.job {
        let rows = service.replicas.iter().map(|replica| replica_row(screen, service, replica)).collect();
        let replicas = Block::table_or(REPLICA_COLUMNS, rows, "The service has no replicas.");
        sections.push(Section { title: "Replicas", blocks: vec![replicas] });
    }
    sections.extend(jobs::runs_section(screen, rights, attempts));
    if !service.job
        && let Some(receipt) = &service.last_receipt
    {
        sections.push(receipt_section(screen, receipt));
    }
    sections.push(details_section(screen, service));

    // The page repeats the dry run of a rollback when the revision changes, and when a rollout starts or ends.
    let key = format!("{} {}", service.revision, service.rollout.is_some());
    Details {
        summary: summary(service),
        urls: status::service_urls(service, nodes),
        actions: actions::for_service(rights, service, attempts),
        rollback: actions::rollback_dry_run(rights, service).map(|path| RollbackCheck { path, key }),
        current: diagnosis_section(service).into_iter().chain(rollout_section(screen, nodes, service)).collect(),
        sections,
        has_charts: !service.job,
    }
}

fn summary(service: &ServiceStatus) -> Text {
    let ready = if service.job { String::new() } else { format!(" · {} ready", labels::ready_count(service)) };
    let source = format!(" · {} {}", service.short_source(), service.revision);
    let requests = match &service.requests {
        Some(requests) if !service.routes.is_empty() => format!(" · {requests}"),
        Some(_) | None => String::new(),
    };
    let protection = service.standby.as_ref().map(|standby| format!(" · {}", standby.label())).unwrap_or_default();

    state_label(service).append(TextStyle::Plain, ready + &protection).append(TextStyle::Dim, source + &requests)
}

/// `None` without a diagnosis, or if it only says that the service is starting.
fn diagnosis_section(service: &ServiceStatus) -> Option<Section> {
    let diagnosis = service.diagnosis.as_ref().filter(|diagnosis| diagnosis.code != Code::Starting)?;
    let (cause, effects) = match &diagnosis.explained {
        Some(explained) => (&explained.explanation, vec![explained.symptom.clone()]),
        None => (&diagnosis.cause, Vec::new()),
    };
    let block = match severity(service) {
        Some(level) => Block::Finding(Finding {
            key: HealthFinding::service_key(&service.name),
            critical: level == HealthSeverity::Critical,
            cause: cause.to_owned(),
            effects,
            evidence: diagnosis.evidence.iter().map(|evidence| dim(evidence.to_string())).collect(),
            fix: diagnosis.fix.clone(),
            services: Vec::new(),
        }),
        // A service that was stopped or has recovered has an explanation, but no problem.
        None => {
            Block::Lines([Text::plain(&diagnosis.cause)].into_iter().chain(diagnosis.fix.iter().map(dim)).collect())
        }
    };
    Some(Section { title: "Diagnosis", blocks: vec![block] })
}

fn rollout_section(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus) -> Option<Section> {
    let rollout = service.rollout.as_ref()?;

    // Every revision that has replicas gets an entry, even if none of them is ready.
    let mut ready: SortedMap<Revision, usize> = SortedMap::new();
    for replica in service.replicas.iter().filter(|replica| !replica.is_one_off && !replica.is_standby()) {
        let is_serving = replica.phase == Phase::Ready && !replica.leaving;
        *ready.entry(replica.revision).or_default() += usize::from(is_serving);
    }

    let verb = if rollout.is_rollback { "Rolling back to" } else { "Rolling out" };
    let reason = rollout.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let mut lines = vec![Text::plain(format!("{verb} {} for {}{reason}", rollout.to, screen.age_of(rollout.started)))];
    for (revision, number) in &ready {
        lines.push(Text::plain(format!("{revision}: {}", count(*number as u64, "ready replica"))));
    }
    lines.extend(
        status::wait_reasons(screen, nodes, service).into_iter().map(|reason| dim(format!("Waiting {reason}"))),
    );

    let mut blocks = vec![Block::Lines(lines)];
    // The progress bar needs replicas of the new revision. A revision that only scales or reroutes has none.
    if let Some(&done) = ready.get(&rollout.to) {
        blocks.push(Block::Progress { done, total: service.desired_replicas });
    }
    Some(Section { title: "Rollout", blocks })
}

fn replica_row(screen: &Screen, service: &ServiceStatus, replica: &ReplicaStatus) -> Row {
    let (style, phase) = status::phase_appearance(screen, replica);
    let cells = vec![
        Text::plain(replica.id.to_string()),
        Text::styled(style, phase),
        Text::plain(&replica.node_name),
        Text::plain(replica.revision.to_string()),
        Text::plain(status::describe_usage(replica)),
        status::restarts_text(replica),
        dim(screen.age_of(replica.since)),
    ];

    // The replica, in column 0, links to its logs, and the node, in column 2, to its page.
    let logs = format!("{}/logs?replica={}&follow=on", service_link(&service.name), replica.id);
    Row { cells, links: [(0, logs), (2, node_link(&replica.node_name))].into(), ..Row::default() }
}

fn receipt_section(screen: &Screen, receipt: &Receipt) -> Section {
    let revision = Text::styled(TextStyle::Bold, format!("{} ", receipt.revision));
    let mut lines = vec![revision.concat(history::outcome_text(screen, receipt))];
    lines.extend(receipt.failure.iter().map(|failure| Text::plain(&failure.cause)));
    if let Some(downtime_ms) = receipt.downtime_ms {
        lines.push(Text::plain(format!(
            "Requests waited for {}.",
            time::format_elapsed(Duration::from_millis(downtime_ms))
        )));
    }

    let rows = vec![
        window_row("Before", Some(&receipt.before)),
        window_row("During", Some(&receipt.during)),
        window_row("After", receipt.after.as_ref()),
    ];
    let mut blocks = vec![Block::Lines(lines)];
    blocks.extend(receipt.failure.as_ref().map(|failure| Block::Verbatim(failure_lines(failure))));
    blocks.push(Block::Table(Table { columns: RECEIPT_COLUMNS, rows }));
    Section { title: "Last rollout", blocks }
}

/// The traffic of one period of a receipt. `window` is `None` until it has been counted, and may have no duration.
fn window_row(period: &str, window: Option<&Window>) -> Row {
    let mut cells = vec![Text::plain(period)];
    match window {
        None => cells.push(dim("not counted yet")),
        Some(window) if window.from == window.to => cells.push(dim("not counted")),
        Some(window) => {
            cells.extend([
                Text::plain(time::format_elapsed(window.to.since(window.from))),
                Text::plain(format!("{}{}", history::lower_bound_prefix(window), format_thousands(window.requests))),
                failure_count(window.errors),
                failure_count(window.interrupted),
                Text::plain(window.p99_us.map(latency).unwrap_or_default()),
            ]);
        }
    }
    cells.resize(RECEIPT_COLUMNS.len(), Text::new());
    Row { cells, ..Row::default() }
}

/// The number is red unless it is zero.
fn failure_count(number: u64) -> Text {
    let style = if number > 0 { TextStyle::Red } else { TextStyle::Plain };
    Text::styled(style, format_thousands(number))
}

fn details_section(screen: &Screen, service: &ServiceStatus) -> Section {
    let mut fields = vec![("Source", Text::plain(&service.source))];
    fields.extend(service.digest.as_ref().map(|digest| ("Digest", Text::plain(digest))));
    if !service.job {
        fields.push(("Strategy", Text::plain(status::describe_strategy(service.strategy))));
    }
    if let Some(autoscale) = &service.autoscale {
        let text = format!("{} to {} replicas; {}", autoscale.min, autoscale.max, autoscale.reason);
        fields.push(("Autoscaling", Text::plain(text)));
    }
    for (port, traffic) in &service.ports {
        fields.push(("Port", Text::plain(format!("{port}, ")).concat(status::port_traffic_text(screen, traffic))));
    }
    fields.extend(
        service.schedules.iter().map(|(cron, record)| ("Schedule", status::schedule_text(screen, cron, record))),
    );
    fields.extend(status::outdated_secrets_line(service).map(|text| ("Secrets", text)));
    if let Some(standby) = &service.standby {
        let reason = standby.reason.as_ref().map(|reason| format!("; {reason}")).unwrap_or_default();
        fields.push(("Standby", status::standby_text(standby).append(TextStyle::Dim, reason)));
    }
    for pin in &service.pinned_by {
        fields.push(("Pinned", Text::plain(format!("to {} by the data in {}; {}", pin.node, pin.path, pin.hint))));
    }
    fields.extend(service.backups.iter().map(|volume| ("Backup", backup::render_volume_status(screen, volume))));
    fields.extend(service.unprotected_volumes.iter().map(|volume| ("At risk", backup::render_unprotected(volume))));
    Section { title: "Details", blocks: vec![Block::Fields(fields)] }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::commands::web::pages::tests::{admin, attempt, attempts};
    use crate::output::sample::{self, screen};

    fn details(service: &ServiceStatus) -> Details {
        page(&screen(), admin(), &[], service, &attempts(Vec::new()))
    }

    #[test]
    fn a_rollout_counts_only_the_new_replicas_as_progress_and_ends_with_its_receipt() {
        // In the second report, one replica of v4 is leaving and one of v5 is ready. In the last, the rollout is done.
        let mut steps = sample::update_reports().into_iter().map(|step| details(&step.services[0]));
        expect![[r#"
            Rolling out v5 for 4s
            v4: 1 ready replica
            v5: 1 ready replica
            progress 1/2
        "#]]
        .assert_eq(&steps.nth(1).unwrap().current[0].outline());

        let done = steps.next_back().unwrap();
        assert!(done.current.is_empty());
        expect![[r#"
            v5 done in 11.6s, 3 replicas replaced, 2h ago
            Before | 1m | 700 | 0 | 0 | 40 ms
            During | 1m | 48,211 | 0 | 0 | 41 ms
            After | not counted yet | - | - | - | -
        "#]]
        .assert_eq(&done.sections[1].outline());
    }

    #[test]
    fn a_failing_service_shows_its_cause_and_its_restarts() {
        let worker = details(&sample::worker());
        assert!(worker.current[0].outline().starts_with("critical: it exits with code 1"));
        assert!(worker.sections[0].outline().contains("| 4 restarts, last exit 1 |"));
    }

    #[test]
    fn the_severity_comes_from_the_finding_and_not_from_the_state() {
        let mut api = ServiceStatus { diagnosis: sample::worker().diagnosis, ..sample::api() };
        assert!(details(&api).current[0].outline().starts_with("it exits"));

        api.severity = Some(HealthSeverity::Warning);
        assert!(details(&api).current[0].outline().starts_with("warning: "));
        api.severity = Some(HealthSeverity::Critical);
        assert!(details(&api).current[0].outline().starts_with("critical: "));
    }

    #[test]
    fn a_database_shows_its_roles_its_lag_and_whether_it_is_protected() {
        let shown = details(&sample::database());

        assert_eq!(shown.summary.render(false), "● running · 1/1 ready · protected · postgres:18 v1");
        let replicas = shown.sections[0].outline();
        assert!(replicas.contains("ready, primary | n1") && replicas.contains("ready, standby | n2"), "{replicas}");
        assert!(shown.sections[1].outline().contains("protected: primary on n1, standby on n2, lag 64Ki"));
    }

    #[test]
    fn a_job_has_runs_instead_of_charts_and_replicas() {
        let job = ServiceStatus { job: true, ..sample::service("shop/report", "report:1", 1) };
        let shown = page(&screen(), admin(), &[], &job, &attempts(vec![attempt(1, Some(0))]));

        assert!(!shown.has_charts);
        assert_eq!(shown.sections.iter().map(|section| section.title).collect::<Vec<_>>(), ["Runs", "Details"]);
        assert_eq!(shown.summary.render(false), "○ job · report:1 v1");
    }
}
