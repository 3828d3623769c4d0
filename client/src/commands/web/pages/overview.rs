//! The overview: health findings, nodes with their network links to other nodes, and services.

use std::collections::BTreeMap;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{Health, HealthFinding, HealthSeverity};
use orca_model::human::{format_thousands, latency, short_source};
use orca_model::report::network::PeerPathKind;
use orca_model::status::traffic::rate;
use orca_model::status::{NodeCondition, NodeStatus, ServiceState, ServiceStatus, Status};
use serde::Serialize;

use super::{Block, Finding, Row, Section, Table, dim, state_label};
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, status};

const NODE_COLUMNS: &[&str] = &["Node", "Status", "Role", "Address", "Replicas", "Free memory", "Free disk", "Links"];
const SERVICE_COLUMNS: &[&str] = &["Service", "Status", "Ready", "Source", "Requests", "5xx (1 min)", "p99"];

#[derive(Debug, Serialize)]
pub struct Overview {
    sections: [Section; 2],
    /// This is not a section, because the page filters its rows.
    services: Table,
}

pub fn page(screen: &Screen, cluster: &Status) -> Overview {
    let nodes =
        Table { columns: NODE_COLUMNS, rows: cluster.nodes.iter().map(|node| node_row(screen, node)).collect() };

    let mut services: Vec<&ServiceStatus> = cluster.services.iter().collect();
    // Unhealthy services come first, because the page initially shows only the first rows.
    services.sort_by_key(|service| {
        !matches!(service.state, ServiceState::Degraded | ServiceState::Failing | ServiceState::CrashLooping)
    });

    Overview {
        sections: [
            Section { title: "Findings", blocks: finding_blocks(cluster.health.as_ref()) },
            Section { title: "Nodes", blocks: vec![Block::Table(nodes)] },
        ],
        services: Table { columns: SERVICE_COLUMNS, rows: services.into_iter().map(service_row).collect() },
    }
}

fn finding_blocks(health: Option<&Health>) -> Vec<Block> {
    let Some(health) = health else {
        let text = "Unknown: the server is too old to report findings. Upgrade it with `orca update`.";
        return vec![Block::Lines(vec![Text::styled(TextStyle::Yellow, text)])];
    };

    let problems = match health.findings.is_empty() {
        true => Block::Lines(vec![Text::styled(TextStyle::Green, "No problems were found.")]),
        false => Block::Findings(health.findings.iter().map(page_finding).collect()),
    };
    vec![problems, Block::Lines(status::render_checks(&health.checks))]
}

fn page_finding(finding: &HealthFinding) -> Finding {
    Finding {
        critical: finding.severity == HealthSeverity::Critical,
        cause: finding.cause.clone(),
        evidence: finding.evidence.clone(),
        fix: finding.fix.clone(),
        services: finding.services.clone(),
    }
}

fn node_row(screen: &Screen, node: &NodeStatus) -> Row {
    // The last report of an unreachable node no longer describes it.
    let is_current = node.condition == NodeCondition::Alive;
    let facts = node.facts.as_ref().filter(|_| is_current);
    let (links, notes) = if is_current { render_links(node) } else { (dim("unknown"), Vec::new()) };
    let cells = vec![
        Text::plain(&node.name),
        status::condition_text(screen, node),
        status::role_text(node),
        dim(&node.address),
        Text::plain(format_thousands(u64::from(node.replicas))),
        facts.map_or_else(Text::new, |facts| Text::plain(format!("{} of {}", facts.memory_available, facts.memory))),
        facts.map_or_else(Text::new, |facts| Text::plain(facts.disk_available.to_string())),
        links,
    ];
    Row { cells, notes, ..Row::default() }
}

/// The peers of a node by kind of path, and one line for each reason why a path is not the fastest.
fn render_links(node: &NodeStatus) -> (Text, Vec<Text>) {
    let mut by_kind: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (peer, path) in &node.paths.peers {
        let kind = match path.kind {
            PeerPathKind::Wireguard => "WireGuard",
            PeerPathKind::Vxlan => "VXLAN",
            PeerPathKind::Mesh => "mesh",
        };
        by_kind.entry(kind).or_default().push(peer);
        if let Some(reason) = &path.reason {
            by_reason.entry(reason).or_default().push(peer);
        }
    }

    let kinds: Vec<String> = by_kind.iter().map(|(kind, peers)| format!("{kind}: {}", peers.join(", "))).collect();
    let reasons = by_reason
        .iter()
        .map(|(reason, peers)| Text::styled(TextStyle::Yellow, format!("to {}: {reason}", peers.join(", "))));
    (Text::plain(kinds.join("; ")), reasons.collect())
}

fn service_row(service: &ServiceStatus) -> Row {
    let recent = &service.recent_traffic;
    let mut cells = vec![
        Text::plain(service.name.to_string()),
        state_label(service),
        if service.job { Text::new() } else { Text::plain(status::ready_count(service)) },
        Text::plain(short_source(&service.source)).append(TextStyle::Dim, format!(" {}", service.revision)),
    ];
    if recent.requests > 0 {
        cells.extend([
            Text::plain(format!("{}/s", rate(recent))),
            Text::styled(
                if recent.errors > 0 { TextStyle::Red } else { TextStyle::Plain },
                format_thousands(recent.errors),
            ),
            Text::plain(recent.p99_us.map(latency).unwrap_or_default()),
        ]);
    }
    cells.resize(SERVICE_COLUMNS.len(), Text::new());

    let notes = service
        .diagnosis
        .iter()
        .filter(|diagnosis| diagnosis.code != Code::Starting)
        .map(|diagnosis| dim(&diagnosis.cause))
        .collect();
    Row { cells, notes, service: Some(service.name.clone()), ..Row::default() }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::report::network::PeerPath;

    use super::*;
    use crate::output::sample::{self, screen};

    #[test]
    fn unhealthy_services_come_first_with_their_cause() {
        expect![[r#"
            shop/worker | ✖ crash-looping | 0/1 | myorg/worker:2 v2 | - | - | -
              it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
            blog/web | ● running | 1/1 | ./web.wasm v1 | - | - | -
            shop/api | ● running | 3/3 | myorg/api:1.4.3 v5 | 12.4/s | 2 | 41 ms
        "#]]
        .assert_eq(&page(&screen(), &sample::status()).services.outline());
    }

    #[test]
    fn missing_findings_are_unknown_and_not_healthy() {
        let mut cluster = sample::status();
        assert!(page(&screen(), &cluster).sections[0].outline().starts_with("Unknown"));
        cluster.health = Some(Health::default());
        assert_eq!(page(&screen(), &cluster).sections[0].outline(), "No problems were found.\n");
    }

    #[test]
    fn links_are_grouped_and_those_of_a_dead_node_are_unknown() {
        let mut cluster = sample::status();
        let tunnel = PeerPath { kind: PeerPathKind::Wireguard, reason: None };
        let mesh = PeerPath { kind: PeerPathKind::Mesh, reason: Some("allow UDP port 6885".to_owned()) };
        let peers = [("n2", tunnel), ("n3", mesh.clone()), ("n4", mesh)];
        cluster.nodes[0].paths.peers = peers.into_iter().map(|(peer, path)| (peer.to_owned(), path)).collect();
        let alive = page(&screen(), &cluster).sections[1].outline();
        assert!(alive.ends_with("| WireGuard: n2; mesh: n3, n4\n  to n3, n4: allow UDP port 6885\n"), "{alive}");
        cluster.nodes[0].condition = NodeCondition::Dead;
        let dead = page(&screen(), &cluster).sections[1].outline();
        assert!(dead.ends_with("| - | - | unknown\n"), "{dead}");
    }
}
