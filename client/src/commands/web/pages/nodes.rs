//! The table of nodes with their network links to other nodes, and the page of one node.
//!
//! A *path* is the way in which container traffic reaches another node: a WireGuard or VXLAN tunnel, or else the
//! *mesh*, which forwards it in userspace over QUIC. The "Links" column shows the paths;
//! `Row::links` are hyperlinks, by column index.

use orca_model::collections::SortedMap;
use orca_model::human::format_thousands;
use orca_model::report::network::PeerPathKind;
use orca_model::report::replica::HostFacts;
use orca_model::status::{NodeStatus, ReplicaStatus, ServiceStatus, Status};
use orca_model::volume::status::ListedVolume;
use orca_presentation::cells::{current_facts, node_labels};
use orca_presentation::labels;

use super::{Block, Details, Finding, Row, Section, Table, actions, dim, node_link, service_link};
use crate::commands::storage::volume::has_current_copy;
use crate::commands::web::rights::Rights;
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, status};

const NODE_COLUMNS: &[&str] = &["Node", "Status", "Role", "Replicas", "CPU", "Memory", "Free disk", "Links"];
const REPLICA_COLUMNS: &[&str] = &["Replica", "Service", "Status", "Revision", "Usage", "Restarts"];
const VOLUME_COLUMNS: &[&str] = &["Volume", "Copy", "Size"];

pub fn table_section(screen: &Screen, nodes: &[NodeStatus]) -> Section {
    let rows = nodes.iter().map(|node| node_row(screen, node)).collect();
    Section { title: "Nodes", blocks: vec![Block::Table(Table { columns: NODE_COLUMNS, rows })] }
}

fn node_row(screen: &Screen, node: &NodeStatus) -> Row {
    let facts = current_facts(node);
    let (peer_links, notes) = if facts.is_some() { render_links(node) } else { (dim("unknown"), Vec::new()) };
    let cells = vec![
        Text::plain(&node.name),
        status::condition_text(screen, node),
        Text::plain(labels::role(node)),
        Text::plain(format_thousands(u64::from(node.replicas))),
        facts.map_or_else(Text::new, cpu_text),
        facts.map_or_else(Text::new, memory_text),
        facts.map_or_else(Text::new, |facts| Text::plain(facts.disk_available.to_string())),
        peer_links,
    ];
    Row { cells, notes, links: [(0, node_link(&node.name))].into(), ..Row::default() }
}

fn cpu_text(facts: &HostFacts) -> Text {
    match &facts.load {
        Some(load) => Text::plain(format!("{}% of {}", load.cpu.percent_of(facts.cpu), facts.cpu)),
        None => dim("not measured"),
    }
}

fn memory_text(facts: &HostFacts) -> Text {
    Text::plain(format!("{} of {}", facts.memory_used(), facts.memory))
}

/// The peers of a node by kind of path, and one line for each reason why a path is not the fastest.
fn render_links(node: &NodeStatus) -> (Text, Vec<Text>) {
    let mut by_kind: SortedMap<&str, Vec<&str>> = SortedMap::new();
    let mut by_reason: SortedMap<&str, Vec<&str>> = SortedMap::new();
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

pub fn page(screen: &Screen, rights: Rights, cluster: &Status, node: &NodeStatus, volumes: &[ListedVolume]) -> Details {
    let findings = cluster.health.iter().flat_map(|health| &health.findings);
    let findings = findings.filter(|finding| finding.nodes.contains(&node.name));
    let blocks: Vec<Block> = findings.map(|finding| Block::Finding(Finding::from(finding))).collect();

    let mut rows = Vec::new();
    for service in &cluster.services {
        let replicas = service.replicas.iter().filter(|replica| replica.node == node.id);
        rows.extend(replicas.map(|replica| replica_row(screen, service, replica)));
    }
    let replicas = Block::table_or(REPLICA_COLUMNS, rows, "No replica runs on this node.");

    Details {
        summary: status::condition_text(screen, node)
            .append(TextStyle::Plain, " · ")
            .concat(Text::plain(labels::role(node))),
        actions: actions::for_node(rights, node, &cluster.nodes).into_iter().collect(),
        current: if blocks.is_empty() { Vec::new() } else { vec![Section { title: "Findings", blocks }] },
        sections: vec![
            Section { title: "Replicas", blocks: vec![replicas] },
            volumes_section(screen, node, volumes),
            details_section(node),
        ],
        has_charts: true,
        ..Details::default()
    }
}

fn replica_row(screen: &Screen, service: &ServiceStatus, replica: &ReplicaStatus) -> Row {
    let (style, phase) = status::phase_appearance(screen, replica);
    let cells = vec![
        Text::plain(replica.id.to_string()),
        Text::plain(service.name.to_string()),
        Text::styled(style, phase),
        Text::plain(replica.revision.to_string()),
        Text::plain(status::describe_usage(replica)),
        status::restarts_text(replica),
    ];
    Row { cells, links: [(1, service_link(&service.name))].into(), ..Row::default() }
}

fn volumes_section(screen: &Screen, node: &NodeStatus, volumes: &[ListedVolume]) -> Section {
    let mut rows = Vec::new();
    for volume in volumes {
        let current = has_current_copy(volume).then_some((&volume.stored, "current"));
        let standby = volume.standby.iter().map(|stored| (stored, "standby"));
        let retained = volume.retained.iter().map(|copy| (&copy.stored, "retained"));
        for (stored, role) in
            current.into_iter().chain(standby).chain(retained).filter(|(stored, _)| stored.node_id == node.id)
        {
            let size = stored.bytes.map_or_else(|| dim("not measured yet"), |bytes| Text::plain(screen.size(bytes)));
            rows.push(Row {
                cells: vec![Text::plain(volume.name.to_string()), Text::plain(role), size],
                ..Row::default()
            });
        }
    }
    Section { title: "Volumes", blocks: vec![Block::table_or(VOLUME_COLUMNS, rows, "No volume is on this node.")] }
}

fn details_section(node: &NodeStatus) -> Section {
    let mut fields = vec![("Address", Text::plain(&node.address))];
    fields.extend(node.floating_addresses.iter().map(|address| ("Floating address", Text::plain(address.to_string()))));
    if let Some(facts) = current_facts(node) {
        fields.push(("CPU", cpu_text(facts)));
        fields.push(("Memory", memory_text(facts)));
        fields.push(("Free disk", Text::plain(facts.disk_available.to_string())));
        fields.push(("Kernel", Text::plain(format!("{} ({})", facts.kernel, facts.architecture))));
        fields.push(("Orca", Text::plain(&facts.version)));
        fields.extend(node_labels(facts).into_iter().map(|label| ("Label", Text::plain(label))));
    }
    fields.extend(node.pinned_services.iter().map(|service| ("Pinned", Text::plain(service.to_string()))));
    Section { title: "Details", blocks: vec![Block::Fields(fields)] }
}

#[cfg(test)]
mod tests {
    use orca_model::status::NodeCondition;

    use orca_model::report::load::NodeLoad;
    use orca_model::report::network::PeerPath;
    use orca_model::resource::Cpu;

    use super::*;
    use crate::output::sample::{self, screen};

    #[test]
    fn a_node_shows_its_load_and_grouped_links_only_while_it_is_alive() {
        let tunnel = PeerPath { kind: PeerPathKind::Wireguard, reason: None };
        let mesh = PeerPath { kind: PeerPathKind::Mesh, reason: Some("allow UDP port 6885".to_owned()) };
        let peers = [("n2", tunnel), ("n3", mesh.clone()), ("n4", mesh)];
        let mut nodes = [sample::node()];
        nodes[0].paths.peers = peers.into_iter().map(|(peer, path)| (peer.to_owned(), path)).collect();
        nodes[0].facts.as_mut().unwrap().load = Some(NodeLoad { cpu: Cpu(2000), ..NodeLoad::default() });

        let alive = table_section(&screen(), &nodes).outline();
        assert!(alive.contains("| 25% of 8 | 7Gi of 16Gi |"), "{alive}");
        assert!(alive.ends_with("| WireGuard: n2; mesh: n3, n4\n  to n3, n4: allow UDP port 6885\n"), "{alive}");

        nodes[0].condition = NodeCondition::Dead;
        let dead = table_section(&screen(), &nodes).outline();
        assert!(dead.ends_with("| - | - | - | unknown\n"), "{dead}");
    }
}
