//! The state of the nodes in a question, and the `orca doctor` checks of the responding server.

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::report::replica::{Engine, OUT_OF_FILES, OUT_OF_FILES_FIX};
use orca_model::state::Availability;
use orca_model::status::{NodeCondition, NodeStatus};

use super::facts::Facts;
use super::question::Question;
use super::statement::{Statement, event_evidence};

pub fn named_node_problems(facts: &Facts, question: &Question) -> Vec<Statement> {
    let named = facts.nodes.iter().filter(|node| question.nodes.contains(&node.id));
    let reachable = named.filter(|node| !matches!(node.condition, NodeCondition::Suspect | NodeCondition::Dead));
    reachable.flat_map(|node| engine_outage(node).into_iter().chain(drain(facts, node))).collect()
}

/// The failed checks of the responding server, unless the question names a service or a node.
pub fn server_problems(facts: &Facts, question: &Question) -> Vec<Statement> {
    let failed = facts.findings.iter().filter(|finding| finding.is_failed() && !question.has_named_target());
    let statements = failed.map(|finding| {
        let evidence = Evidence::of(Kind::Node, None, None, format!("`orca doctor`: {}", finding.subject));
        let text = format!("{}: {}", finding.subject, finding.message);
        Statement::new(text, finding.fix.clone().unwrap_or_default(), vec![evidence])
    });
    statements.collect()
}

fn engine_outage(node: &NodeStatus) -> Option<Statement> {
    let facts = node.facts.as_ref().filter(|_| !node.witness)?;
    let Engine::Unreachable { reason } = &facts.container_engine else { return None };

    let name = &node.name;
    let evidence = vec![Evidence::of(Kind::Node, None, None, reason)];
    if reason == OUT_OF_FILES {
        return Some(Statement::new(format!("{reason} on {name}"), OUT_OF_FILES_FIX.to_owned(), evidence));
    }

    Some(Statement::new(
        format!("Docker on {name} does not answer"),
        format!("on {name}: systemctl start docker"),
        evidence,
    ))
}

fn drain(facts: &Facts, node: &NodeStatus) -> Option<Statement> {
    if node.availability == Availability::Serve {
        return None;
    }

    let name = &node.name;
    let text = format!("{name} is drained: its replicas move to other nodes, and it receives no new ones");
    let event = facts.events.iter().rev().find(|event| is_about_node(event, name));
    let evidence = event.map(|event| event_evidence(event)).into_iter().collect();
    Some(Statement::new(text, format!("if it may take replicas again: orca undrain {name}"), evidence))
}

fn is_about_node(event: &Event, node: &str) -> bool {
    matches!(event.kind, EventKind::NodeDead | EventKind::NodeAlive | EventKind::NodeDrained | EventKind::NodeAdmitted)
        && ChangeText::decode(event.kind, &event.text).is_some_and(|text| text.name == node)
}
