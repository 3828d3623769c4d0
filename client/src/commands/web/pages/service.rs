//! The page of a service: its diagnosis, the rollout in progress, its replicas and the receipt of its last rollout.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it. `cut`
//! counts the connections that closed before their response ended.

use std::collections::BTreeMap;
use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::human::{count, format_thousands, latency, short_source};
use orca_model::id::Revision;
use orca_model::report::replica::Phase;
use orca_model::state::{Receipt, Window};
use orca_model::status::{NodeStatus, ReplicaStatus, ServiceState, ServiceStatus};
use serde::Serialize;

use super::{Block, Finding, Row, Section, Table, dim, state_label};
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, backup, history, status};
use crate::time;

const REPLICA_COLUMNS: &[&str] = &["Replica", "Status", "Node", "Revision", "Usage", "Restarts", "Since"];
const RECEIPT_COLUMNS: &[&str] = &["Period", "Duration", "Requests", "5xx", "Cut", "p99"];

#[derive(Debug, Serialize)]
pub struct ServiceDetails {
    summary: Text,
    urls: Vec<String>,
    /// The desired number of replicas. A job has none.
    replicas: Option<u32>,
    /// The diagnosis and the rollout in progress, which are shown on every tab.
    #[serde(rename = "current")]
    current_sections: Vec<Section>,
    /// Shown below the plots.
    sections: Vec<Section>,
}

pub fn page(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus) -> ServiceDetails {
    let ready = if service.job { String::new() } else { format!(" · {} ready", status::ready_count(service)) };
    let source = format!(" · {} {}", short_source(&service.source), service.revision);

    let rows = service.replicas.iter().map(|replica| replica_row(screen, replica)).collect();
    let replicas = Block::table_or(REPLICA_COLUMNS, rows, "The service has no replicas.");
    let mut sections = vec![Section { title: "Replicas", blocks: vec![replicas] }];
    sections.extend(service.last_receipt.as_ref().map(|last| receipt_section(screen, last)));
    sections.push(details_section(screen, service));

    ServiceDetails {
        summary: state_label(service).append(TextStyle::Plain, ready).append(TextStyle::Dim, source),
        urls: status::service_urls(service, nodes),
        replicas: (!service.job).then_some(service.desired_replicas),
        current_sections: diagnosis_section(service)
            .into_iter()
            .chain(rollout_section(screen, nodes, service))
            .collect(),
        sections,
    }
}

fn diagnosis_section(service: &ServiceStatus) -> Option<Section> {
    let diagnosis = service.diagnosis.as_ref().filter(|diagnosis| diagnosis.code != Code::Starting)?;
    let finding = Finding {
        critical: matches!(service.state, ServiceState::Failing | ServiceState::CrashLooping),
        cause: diagnosis.cause.clone(),
        evidence: diagnosis.evidence.iter().map(ToString::to_string).collect(),
        fix: diagnosis.fix.clone(),
        services: Vec::new(),
    };
    Some(Section { title: "Diagnosis", blocks: vec![Block::Findings(vec![finding])] })
}

fn rollout_section(screen: &Screen, nodes: &[NodeStatus], service: &ServiceStatus) -> Option<Section> {
    let rollout = service.rollout.as_ref()?;
    let mut ready: BTreeMap<Revision, usize> = BTreeMap::new();
    for replica in service.replicas.iter().filter(|replica| !replica.is_one_off) {
        *ready.entry(replica.revision).or_default() += usize::from(replica.phase == Phase::Ready && !replica.leaving);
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
    // A revision that only scales or reroutes has no replicas of its own.
    blocks.extend(ready.get(&rollout.to).map(|done| Block::Progress { done: *done, total: service.desired_replicas }));
    Some(Section { title: "Rollout", blocks })
}

fn replica_row(screen: &Screen, replica: &ReplicaStatus) -> Row {
    let (style, phase) = status::phase_appearance(replica);
    let cells = vec![
        Text::plain(replica.id.to_string()),
        Text::styled(style, phase),
        Text::plain(&replica.node_name),
        Text::plain(replica.revision.to_string()),
        Text::plain(status::describe_usage(replica)),
        status::restarts_text(replica),
        dim(screen.age_of(replica.since)),
    ];
    Row { cells, ..Row::default() }
}

fn receipt_section(screen: &Screen, receipt: &Receipt) -> Section {
    let revision = Text::styled(TextStyle::Bold, format!("{} ", receipt.revision));
    let mut lines = vec![revision.concat(history::outcome_text(screen, receipt))];
    lines.extend(receipt.failure.iter().flat_map(history::failure_details));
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
    let blocks = vec![Block::Lines(lines), Block::Table(Table { columns: RECEIPT_COLUMNS, rows })];
    Section { title: "Last rollout", blocks }
}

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
    fields.push(("Strategy", Text::plain(status::describe_strategy(service.strategy))));
    if let Some(autoscale) = &service.autoscale {
        let text = format!("{} to {} replicas; {}", autoscale.min, autoscale.max, autoscale.reason);
        fields.push(("Autoscaling", Text::plain(text)));
    }
    for (port, traffic) in &service.ports {
        fields.push(("Port", Text::plain(format!("{port}, ")).concat(status::port_traffic_text(traffic))));
    }
    fields.extend(
        service.schedules.iter().map(|(cron, record)| ("Schedule", status::schedule_text(screen, cron, record))),
    );
    fields.extend(status::outdated_secrets_line(service).map(|text| ("Secrets", text)));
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
    use crate::output::sample::{self, screen};

    #[test]
    fn a_rollout_counts_only_the_new_replicas_as_progress_and_ends_with_its_receipt() {
        let mut steps = sample::update_reports().into_iter().map(|step| page(&screen(), &[], &step.services[0]));
        expect![[r#"
            Rolling out v5 for 4s
            v4: 1 ready replica
            v5: 1 ready replica
            progress 1/2
        "#]]
        .assert_eq(&steps.nth(1).unwrap().current_sections[0].outline());

        let done = steps.next_back().unwrap();
        assert!(done.current_sections.is_empty());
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
        let worker = page(&screen(), &[], &sample::worker());
        assert!(worker.current_sections[0].outline().starts_with("it exits with code 1"));
        assert!(worker.sections[0].outline().contains("| 4 restarts, last exit 1 |"));
    }
}
