//! Possible causes on nodes that the health checks do not cover, and the `orca doctor` checks of the responding server.

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::report::replica::Engine;
use orca_model::state::Availability;
use orca_model::status::{NodeCondition, NodeStatus};

use super::{CandidateCause, cluster_cause};
use crate::ask::facts::Facts;
use crate::ask::question::Question;

fn last_event(facts: &Facts, node: &str) -> Option<Evidence> {
    facts.events.iter().rev().find(|event| is_about_node(event, node)).map(|event| super::event_evidence(event))
}

/// The problems of the nodes in the question, or of all nodes if it names none.
pub fn node_causes(facts: &Facts, question: &Question) -> Vec<CandidateCause> {
    let is_about_all = !question.has_named_target();
    let nodes = facts.nodes.iter().filter(|node| is_about_all || question.nodes.contains(&node.id));
    let mut candidates: Vec<CandidateCause> =
        nodes.flat_map(|node| node_problems(facts, node, question.nodes.contains(&node.id))).collect();
    if is_about_all {
        let failed_checks = facts.findings.iter().filter(|finding| !finding.ok);
        candidates.extend(failed_checks.map(|finding| {
            let evidence = Evidence::of(Kind::Node, None, None, format!("`orca doctor`: {}", finding.subject));
            let text = format!("{}: {}", finding.subject, finding.message);
            cluster_cause(60, text, finding.fix.clone().unwrap_or_default(), vec![evidence])
        }));
    }
    candidates
}

fn node_problems(facts: &Facts, node: &NodeStatus, is_named: bool) -> Vec<CandidateCause> {
    let name = &node.name;
    let bonus = if is_named { 10 } else { 0 };
    if matches!(node.condition, NodeCondition::Suspect | NodeCondition::Dead) {
        return Vec::new();
    }

    let mut candidates = Vec::new();
    if let Some(Engine::Unreachable { reason }) = node.facts.as_ref().map(|facts| &facts.container_engine)
        && !node.witness
        && is_named
    {
        let text = format!("Docker on {name} does not answer");
        let evidence = vec![Evidence::of(Kind::Node, None, None, reason)];
        candidates.push(cluster_cause(80 + bonus, text, format!("on {name}: systemctl start docker"), evidence));
    }

    if node.availability != Availability::Serve {
        let text = format!("{name} is drained: its replicas move to other nodes, and it receives no new ones");
        let evidence = last_event(facts, name).into_iter().collect();
        candidates.push(cluster_cause(
            30 + 3 * bonus,
            text,
            format!("if it may take replicas again: orca undrain {name}"),
            evidence,
        ));
    }
    candidates
}

fn is_about_node(event: &Event, node: &str) -> bool {
    matches!(event.kind, EventKind::NodeDead | EventKind::NodeAlive | EventKind::NodeDrained | EventKind::NodeAdmitted)
        && ChangeText::decode(event.kind, &event.text).is_some_and(|text| text.name == node)
}
