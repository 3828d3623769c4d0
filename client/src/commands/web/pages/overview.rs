//! The overview: health findings, services, nodes and checks.

use orca_model::collections::StableSort as _;
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{Health, HealthFinding, HealthSeverity};
use orca_model::human::{count, format_thousands, latency};
use orca_model::status::traffic::rate;
use orca_model::status::{ServiceStatus, Status};
use orca_presentation::labels;
use serde::Serialize;

use super::{Block, Finding, Row, Section, Table, dim, nodes, service_link, severity, state_label};
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, status};

const SERVICE_COLUMNS: &[&str] = &["Service", "Status", "Ready", "Source", "Requests", "5xx (1 min)", "p99"];

#[derive(Debug, Serialize)]
pub struct Overview {
    summary: Text,
    findings: Section,
    /// This is not a section, because the page filters its rows.
    services: Table,
    /// Shown below the services.
    sections: Vec<Section>,
}

pub fn page(screen: &Screen, cluster: &Status) -> Overview {
    let mut services: Vec<&ServiceStatus> = cluster.services.iter().collect();
    // The page initially shows only the first rows, so the order is critical, warning, healthy. `false` sorts before
    // `true`, and `Critical` before `Warning`.
    services.stable_sort_by_key(|service| (!service.is_unhealthy(), severity(service)));

    let mut sections = vec![nodes::table_section(screen, &cluster.nodes)];
    if let Some(health) = &cluster.health {
        sections.push(Section { title: "Checks", blocks: vec![Block::Lines(status::render_checks(&health.checks))] });
    }

    let findings = cluster.health.as_ref().map_or(&[][..], |health| health.findings.as_slice());
    let rows = services.into_iter().map(|service| service_row(service, findings)).collect();
    Overview {
        summary: summary(cluster),
        findings: Section { title: "Findings", blocks: vec![findings_block(cluster.health.as_ref())] },
        services: Table { columns: SERVICE_COLUMNS, rows },
        sections,
    }
}

/// `12 services, 2 critical, 1 with a warning · 3 nodes`.
fn summary(cluster: &Status) -> Text {
    let mut text = Text::plain(count(cluster.services.len() as u64, "service"));
    for (level, style, label) in [
        (HealthSeverity::Critical, TextStyle::Red, "critical"),
        (HealthSeverity::Warning, TextStyle::Yellow, "with a warning"),
    ] {
        let number = cluster.services.iter().filter(|service| severity(service) == Some(level)).count();
        if number > 0 {
            text = text.append(TextStyle::Plain, ", ").append(style, format!("{number} {label}"));
        }
    }
    text.append(TextStyle::Plain, format!(" · {}", count(cluster.nodes.len() as u64, "node")))
}

fn findings_block(health: Option<&Health>) -> Block {
    let Some(health) = health else {
        let text = "Unknown: the server is too old to report findings. Upgrade it with `orca update`.";
        return Block::Lines(vec![Text::styled(TextStyle::Yellow, text)]);
    };

    match health.findings.as_slice() {
        [] => Block::Lines(vec![Text::styled(TextStyle::Green, "No problems were found.")]),
        findings => Block::Findings(group_by_cause(findings)),
    }
}

/// One entry for each fault. A finding that another one causes is listed among the effects of that one.
fn group_by_cause(findings: &[HealthFinding]) -> Vec<Finding> {
    let causes = findings.iter().filter(|finding| finding.caused_by.is_none());
    let mut groups: Vec<Finding> = causes.map(Finding::from).collect();

    for effect in findings.iter().filter(|finding| finding.caused_by.is_some()) {
        let Some(group) = groups.iter_mut().find(|group| effect.caused_by.as_ref() == Some(&group.key)) else {
            groups.push(Finding::from(effect));
            continue;
        };

        // The explanation would repeat the cause of the group.
        group.effects.push(match effect.explained.as_ref().zip(effect.services.first()) {
            Some((explained, service)) => format!("{service}: {}", explained.symptom),
            None => effect.cause.clone(),
        });
        for service in &effect.services {
            if !group.services.contains(service) {
                group.services.push(service.clone());
            }
        }
    }

    groups.stable_sort_by_key(|group| !group.critical);
    groups
}

fn service_row(service: &ServiceStatus, findings: &[HealthFinding]) -> Row {
    let recent = &service.recent_traffic;
    // The percentile in `recent` includes downloads, whereas this one ends at the response header.
    let wait_p99_us = service.requests.as_ref().and_then(|requests| requests.p99_us);
    let mut cells = vec![
        Text::plain(service.name.to_string()),
        state_label(service),
        if service.job { Text::new() } else { Text::plain(labels::ready_count(service)) },
        Text::plain(service.short_source()).append(TextStyle::Dim, format!(" {}", service.revision)),
    ];
    if recent.requests > 0 {
        cells.extend([
            Text::plain(format!("{}/s", rate(recent))),
            Text::styled(
                if recent.errors > 0 { TextStyle::Red } else { TextStyle::Plain },
                format_thousands(recent.errors),
            ),
            Text::plain(wait_p99_us.map(latency).unwrap_or_default()),
        ]);
    }
    // Without requests, the traffic cells are empty.
    cells.resize(SERVICE_COLUMNS.len(), Text::new());

    // A service that is starting normally has a diagnosis too, but no problem.
    let is_in_findings =
        service.severity.is_some() && findings.iter().any(|finding| finding.services.contains(&service.name));
    let notes = service
        .diagnosis
        .iter()
        .filter(|diagnosis| diagnosis.code != Code::Starting && !is_in_findings)
        .map(|diagnosis| dim(&diagnosis.cause))
        .chain(service.standby.as_deref().map(status::standby_text))
        .collect();
    Row { cells, notes, links: [(0, service_link(&service.name))].into(), ..Row::default() }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::diagnosis::ExplainedSymptom;
    use orca_model::status::requests::RequestSummary;

    use super::*;
    use crate::output::sample::{self, screen};

    #[test]
    fn unhealthy_services_come_first_with_their_cause() {
        let mut cluster = sample::status();
        cluster.services[1].requests = Some(RequestSummary { p99_us: Some(12_000), ..RequestSummary::default() });
        expect![[r#"
            shop/worker | ✖ crash-looping | 0/1 | myorg/worker:2 v2 | - | - | -
              it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
            blog/web | ● running | 1/1 | ./web.wasm v1 | - | - | -
            shop/api | ● running | 3/3 | myorg/api:1.4.3 v5 | 12.4/s | 2 | 12 ms
        "#]]
        .assert_eq(&page(&screen(), &cluster).services.outline());
    }

    fn critical_finding(service: &ServiceStatus, symptom: &str, explanation: &str) -> HealthFinding {
        HealthFinding {
            key: HealthFinding::service_key(&service.name),
            code: Code::Errors.to_string(),
            severity: HealthSeverity::Critical,
            services: vec![service.name.clone()],
            nodes: Vec::new(),
            cause: format!("{}: {symptom}; {explanation}", service.name),
            explained: Some(ExplainedSymptom { symptom: symptom.to_owned(), explanation: explanation.to_owned() }),
            evidence: Vec::new(),
            fix: None,
            caused_by: None,
        }
    }

    #[test]
    fn a_fault_is_shown_once_with_its_cause_before_its_effects() {
        let cause = critical_finding(&sample::worker(), "it logs errors", "according to its log, its disk is full");
        let mut effect =
            critical_finding(&sample::api(), "its requests fail", "its dependency shop/worker logs errors");
        effect.caused_by = Some(cause.key.clone());

        let mut cluster = sample::status();
        cluster.services[2].severity = Some(HealthSeverity::Critical);
        cluster.health = Some(Health { findings: vec![cause, effect], ..Health::default() });
        let overview = page(&screen(), &cluster);

        expect![[r#"
            critical: shop/worker: according to its log, its disk is full
              it logs errors
              shop/api: its requests fail
        "#]]
        .assert_eq(&overview.findings.outline());
        assert!(overview.services.rows.iter().all(|row| row.notes.is_empty()));
    }

    #[test]
    fn missing_findings_are_unknown_and_not_healthy() {
        let mut cluster = sample::status();
        assert!(page(&screen(), &cluster).findings.outline().starts_with("Unknown"));
        cluster.health = Some(Health::default());
        assert_eq!(page(&screen(), &cluster).findings.outline(), "No problems were found.\n");
    }

    #[test]
    fn the_finding_of_a_running_service_decides_its_colour_its_position_and_the_counts() {
        let mut cluster = sample::status();
        // These two services are running. The third is crash-looping, so it counts as critical too.
        cluster.services[0].severity = Some(HealthSeverity::Warning);
        cluster.services[1].severity = Some(HealthSeverity::Critical);
        let overview = page(&screen(), &cluster);

        assert_eq!(overview.summary.render(false), "3 services, 2 critical, 1 with a warning · 1 node");
        let styles = overview.services.rows.iter().map(|row| row.cells[1].spans().next().unwrap().0);
        assert_eq!(styles.collect::<Vec<_>>(), [TextStyle::Red, TextStyle::Red, TextStyle::Yellow]);
    }
}
