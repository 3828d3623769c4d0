//! `orca ask`: responds to a question with the findings of the [engine](crate::health) that it is about, with past
//! changes, with the verdict that nothing is wrong, or with the statement that Orca cannot answer it. This module finds
//! no causes and ranks none.
//!
//! No language model is involved. A model may summarize the result, and [`cite`] checks its citations.

pub mod cite;
mod facts;
mod intent;
mod lookup;
mod node;
mod problems;
pub mod prompt;
mod question;
mod statement;

use orca_model::collections::SortedSet;
use orca_model::diagnosis::ask::{AskResult, Cause, Evidence, Kind};
use orca_model::diagnosis::health::CheckOutcome;
use orca_model::id::ServiceName;

pub use self::facts::{Facts, ServiceFacts};
pub use self::intent::Intent;
use self::question::Topic;
pub use self::question::{QUESTION_LENGTH_MAX, Question};
use self::statement::{Statement, summarize_names};

/// The maximum number of causes reported. A longer list does not help the user.
const CAUSES_MAX: usize = 5;
/// The maximum number of evidence items per cause. The most relevant are kept.
const EVIDENCE_OF_CAUSE_MAX: usize = 8;

/// Answers a question from the given facts.
pub fn ask(facts: &Facts, text: &str) -> AskResult {
    let question = Question::parse(text, facts);
    let targets = question.targets(facts);
    let statements = statements(facts, &question, &targets);

    let mut result = AskResult {
        at: facts.now,
        summary: String::new(),
        services: targets.iter().cloned().collect(),
        causes: Vec::new(),
        evidence: Vec::new(),
    };
    match (statements.first(), question.intent.refusal()) {
        (Some(first), _) => result.summary.clone_from(&first.text),
        (None, Some(refusal)) => refusal.clone_into(&mut result.summary),
        (None, None) => add_verdict(&mut result, facts, &question),
    }

    let omitted = statements.len().saturating_sub(CAUSES_MAX);
    for statement in statements.into_iter().take(CAUSES_MAX) {
        add_cause(&mut result, statement);
    }
    if omitted > 0 {
        let command = if question.history.is_some() { "orca events" } else { "orca status" };
        result.number(Evidence::of(Kind::Observation, None, None, format!("{omitted} more are not listed: {command}")));
    }

    result
}

fn statements(facts: &Facts, question: &Question, targets: &SortedSet<ServiceName>) -> Vec<Statement> {
    if let Some(history) = &question.history {
        return lookup::requested_changes(facts, question, history);
    }

    let is_about_schedule = question.topics.contains(&Topic::Backup) || question.topics.contains(&Topic::Job);
    match question.intent {
        Intent::Health | Intent::PastHealth => {}
        Intent::Other if is_about_schedule => return lookup::requested_facts(facts, question),
        Intent::Measurement | Intent::Instructions | Intent::Other => return Vec::new(),
    }

    // The other problems would be mistaken for a response.
    let unknown = lookup::unknown_names(facts, question);
    if !unknown.is_empty() {
        return unknown;
    }

    let mut statements = lookup::requested_facts(facts, question);
    statements.extend(node::named_node_problems(facts, question));
    statements.extend(problems::select(facts, question, targets));
    statements.extend(lookup::related_facts(facts, question));
    statements.extend(node::server_problems(facts, question));
    statements
}

fn add_cause(result: &mut AskResult, statement: Statement) {
    let Statement { text, fix, service, evidence, confidence } = statement;
    let mut numbers = Vec::new();
    for item in evidence.into_iter().take(EVIDENCE_OF_CAUSE_MAX) {
        let number = result.number(item);
        if !numbers.contains(&number) {
            numbers.push(number);
        }
    }

    result.causes.push(Cause { text, confidence, service, fix, evidence: numbers });
}

/// States that nothing is wrong, with the figures and the checks that show it.
fn add_verdict(result: &mut AskResult, facts: &Facts, question: &Question) {
    if facts.services.is_empty() {
        return "nothing is deployed yet".clone_into(&mut result.summary);
    }

    let nodes = facts.nodes.iter().filter(|node| question.nodes.contains(&node.id)).map(|node| node.name.clone());
    let names = summarize_names(nodes.chain(question.services.iter().map(ToString::to_string)));
    let subject = if question.has_named_target() { format!(" with {names}") } else { String::new() };
    result.summary = format!("nothing is wrong{subject} as far as Orca can measure");

    let named: Vec<&ServiceFacts> = question.services.iter().filter_map(|name| facts.services.get(name)).collect();
    if let [service] = named.as_slice() {
        result.summary += &format!(": it is healthy ({})", figures(service));
        if let Some(change) = problems::last_change(facts, service) {
            result.number(Evidence { text: format!("last change: {}", change.text), ..change });
        }
    } else {
        for service in named.into_iter().take(CAUSES_MAX) {
            result.number(Evidence::observation(&service.status.name, format!("healthy: {}", figures(service))));
        }
    }

    for (label, outcome) in [("checked", CheckOutcome::Passed), ("unknown", CheckOutcome::Unknown)] {
        let checks = facts.health.check_names_with_outcome(outcome);
        if !checks.is_empty() {
            result.summary += &format!("; {label}: {checks}");
        }
    }
}

fn figures(service: &ServiceFacts) -> String {
    match &service.status.requests {
        _ if service.status.job => "a job whose last run has not failed".to_owned(),
        Some(requests) => format!("{}; {requests}", problems::readiness(service)),
        None => problems::readiness(service),
    }
}
