//! Nodes that do not report to the leader. A node that its peers still reach has lost only its link to the leader.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::collections::SortedSet;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::Node;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};
use crate::why::{explain_unreported_leader, is_cut_off_from_leader};

/// The time that a new node has for its first contact.
const JOIN_GRACE: Duration = Duration::from_secs(30);

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let view = inputs.view;
    let mut check = Check::new("nodes", "every node reports to the leader");
    for (id, node) in view.state.nodes.iter().filter(|(id, _)| !inputs.is_reporting(**id)) {
        let is_joining = view.inventory.last_contact_at(*id).is_none() && view.now.since(node.admitted) < JOIN_GRACE;
        if inputs.is_unreachable(*id) && !is_joining {
            check.findings.push(unreachable_node_finding(inputs, *id, node));
        } else {
            check.unknown_reason = Some(format!("waiting for a report from {}", node.name));
        }
    }
    check
}

fn unreachable_node_finding(inputs: &Inputs<'_>, id: NodeId, node: &Node) -> Finding {
    let view = inputs.view;
    let name = &node.name;
    let with_volumes: SortedSet<&ServiceName> = view.state.services_pinned_to(id).collect();
    let placed = view.state.placements.values().filter(|placement| placement.node == id);
    let services: SortedSet<&ServiceName> =
        placed.map(|placement| &placement.service).chain(with_volumes.clone()).collect();

    let mut evidence = vec![match view.inventory.last_contact_at(id) {
        Some(at) => format!("{name} last reported at {}", view.inventory.clock().at(at).format_utc_second()),
        None => format!("{name} has not reported to this leader"),
    }];
    if with_volumes.iter().any(|service| inputs.includes(service)) {
        evidence.push(format!("services with volumes on {name} cannot move to another node"));
    }

    let is_cut_off = is_cut_off_from_leader(view, id);
    let finding = if view.inventory.is_leader(id) {
        let (cause, fix) = explain_unreported_leader(name);
        let code = if is_cut_off { HealthCode::NodeCutOff } else { HealthCode::NodeUnreachable };
        warning(code, name, format!("node {cause}"), fix)
    } else if is_cut_off {
        let leader = inputs.replication.map(|report| format!(" {}", view.state.node_name(report.leader)));
        let leader = leader.unwrap_or_default();
        evidence.push(format!("other nodes reach {name} over the mesh"));
        let cause = format!("node {name} is running, but has no connection to the leader{leader}");
        let fix = format!("allow UDP between {name} and the servers' API port; run `sudo orca doctor` on {name}");
        warning(HealthCode::NodeCutOff, name, cause, fix)
    } else {
        let fix = format!(
            "check that the machine {name} is running and reachable, and that Orca runs on it; if it is lost \
             permanently, follow \"A node is down\" in docs/guides/recovery.md"
        );
        warning(HealthCode::NodeUnreachable, name, format!("node {name} is unreachable"), fix)
    };

    Finding {
        impact: Impact::critical_if(services.iter().any(|service| is_down(view, service))),
        services: services.into_iter().cloned().collect(),
        nodes: vec![name.clone()],
        evidence: observations(evidence),
        ..finding
    }
}

/// Whether the service should run, but no replica serves.
fn is_down(view: View<'_>, service: &ServiceName) -> bool {
    view.state.services.get(service).is_some_and(|deployed| deployed.desired_replicas() > 0)
        && view.state.placements_of(service).all(|(id, placement)| !view.is_serving(id, placement))
}
