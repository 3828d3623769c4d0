//! Mesh links that fail between two running nodes, and the requests that fail because of them.

use std::time::Duration;

use orca_cluster::nat;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::Code;
use orca_model::id::NodeId;
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};

use super::firewall::{Incoming, allow_incoming};
use crate::check::{Check, Inputs, count_connections, is_connect_failure, warning};
use crate::finding::{Finding, Impact, observations};

/// A shorter failure may be a lost probe. A node that has run for less may not have been probed again yet.
const FAILURE_DURATION_MIN: Duration = Duration::from_secs(10);

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let workers: Vec<NodeId> = view.state.nodes.iter().filter(|(_, node)| !node.witness).map(|(id, _)| *id).collect();
    if workers.len() < 2 {
        return None;
    }

    let mut check = Check::new("mesh links", "every node reaches every other node");
    let mut failing: SortedMap<(NodeId, NodeId), Vec<(NodeId, &PeerLink)>> = SortedMap::new();
    for &from in &workers {
        let node_report = view.inventory.node_report(from).filter(|_| inputs.is_reporting(from));
        for &to in workers.iter().filter(|to| **to != from) {
            let link = node_report.and_then(|node_report| node_report.facts.peers.iter().find(|link| link.node == to));
            match link.map(|link| (link, &link.status)) {
                Some((_, LinkStatus::Reachable)) => {}
                Some((link, LinkStatus::Unreachable { since, .. }))
                    if view.now.since(*since) >= FAILURE_DURATION_MIN
                        && is_stable(inputs, from)
                        && is_stable(inputs, to) =>
                {
                    failing.entry((from.min(to), from.max(to))).or_default().push((from, link));
                }
                Some(_) | None => {
                    check.unknown_reason.get_or_insert_with(|| {
                        let from = view.state.node_name(from);
                        let to = view.state.node_name(to);
                        format!("no conclusive probe from {from} to {to}")
                    });
                }
            }
        }
    }

    check.findings = failing.into_iter().map(|(pair, links)| blocked_link_finding(inputs, pair, &links)).collect();
    Some(check)
}

/// One finding for both directions.
fn blocked_link_finding(inputs: &Inputs<'_>, pair: (NodeId, NodeId), links: &[(NodeId, &PeerLink)]) -> Finding {
    let view = inputs.view;
    let mut services = SortedSet::new();
    let mut ports = SortedSet::new();
    let mut evidence = Vec::new();
    let mut has_failures = false;
    for &(from, link) in links {
        let source = view.state.node_name(from);
        let target = view.state.node_name(link.node);
        ports.extend([link.address.port(), link.local_port]);
        if let LinkStatus::Unreachable { since, failure } = &link.status {
            let result = match failure {
                LinkFailure::Timeout => "no response",
                LinkFailure::Error(error) => error.as_str(),
            };
            let since = view.inventory.clock().at(*since).format_utc_second();
            evidence.push(format!("probes from {source} to {target} at {} fail since {since}: {result}", link.address));
        }

        let mut has_failed_requests = false;
        for service in inputs.services_serving_on(link.node).into_iter().filter(|service| inputs.includes(service)) {
            let placements = view.state.placements_of(&service);
            let serving = placements.filter(|(id, placement)| view.serving_report(*id, placement).is_some());
            let nodes: SortedSet<NodeId> = serving.map(|(_, placement)| placement.node).collect();
            if !nodes.contains(&link.node) {
                continue;
            }
            let symptoms = inputs.symptoms_of(from).and_then(|symptoms| symptoms.services.get(&service));
            let failed = symptoms.is_some_and(|symptoms| {
                symptoms.failures.last_minute + count_connections(symptoms, is_connect_failure) > 0
            });
            has_failed_requests |= failed;
            if failed || nodes.len() == 1 {
                services.insert(service);
            }
        }

        if has_failed_requests {
            evidence.push(format!("requests through {source} to services on {target} failed in the last minute"));
        }
        has_failures |= has_failed_requests;
    }

    let first = view.state.node_name(pair.0);
    let second = view.state.node_name(pair.1);
    let subject = format!("{first}:{second}");
    let traffic =
        ports.first().zip(ports.last()).map(|(first, last)| Incoming::UdpPorts { first: *first, last: *last });
    let commands = [pair.0, pair.1].into_iter().filter_map(|node| allow_incoming(inputs, node, traffic?));
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(" and ");
    let mut cause =
        format!("{first} and {second} are running, but the mesh link between them fails on UDP port {ports}");
    let mut fix = format!(
        "allow UDP port {ports} between {first} and {second} in both directions, in the host firewalls and at the \
         provider; `sudo orca doctor` on each node checks ufw and firewalld"
    );
    fix.extend(commands.map(|command| format!("; {command}")));
    if let Some(node) = [pair.0, pair.1].into_iter().find(|node| nat::translated_address(view, *node).is_some()) {
        let name = view.state.node_name(node);
        cause =
            format!("{name} is behind NAT, and {first} and {second} have no mesh link, directly or through a server");
        fix = format!(
            "allow UDP ports 6881 to 6884 on the servers from every address, because {first} and {second} must both \
             reach one"
        );
    }

    Finding {
        impact: Impact::critical_if(has_failures),
        services: services.into_iter().collect(),
        evidence: observations(evidence),
        nodes: vec![first, second],
        ..warning(Code::LinkBlocked, subject, cause, fix)
    }
}

/// Whether the node has run for long enough that a failing probe is not caused by its start.
fn is_stable(inputs: &Inputs<'_>, node: NodeId) -> bool {
    inputs.is_reporting(node)
        && !inputs.view.inventory.is_restarting(node)
        && inputs.symptoms_of(node).is_none_or(|symptoms| symptoms.observed_secs >= FAILURE_DURATION_MIN.as_secs())
}
