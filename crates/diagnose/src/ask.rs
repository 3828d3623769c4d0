//! `orca ask`: the likely causes of a problem, most likely first, each with its evidence. While [`why`](mod@crate::why)
//! names one cause for one service, this module correlates all services: a dependency lost its node, errors started
//! with a deploy, or a password was changed an hour earlier.
//!
//! The analysis uses no language model. A model may summarize the result, and [`cite`] checks its citations.

pub mod cite;
mod facts;
pub mod prompt;
mod question;
mod suspect;

use std::collections::BTreeSet;

use orca_model::diagnosis::ask::{AskResult, Cause, Confidence};
use orca_model::diagnosis::health::CheckOutcome;
use orca_model::id::ServiceName;

pub use self::facts::{Facts, Line, ServiceFacts};
pub use self::question::{QUESTION_LENGTH_MAX, Question};
use self::suspect::{CandidateCause, candidates};

/// The maximum number of causes reported. A longer list does not help the user.
const CAUSES_MAX: usize = 5;
/// The maximum number of evidence items per cause. The most relevant are kept.
const EVIDENCE_OF_CAUSE_MAX: usize = 6;
/// The maximum number of services whose logs are read for one question.
const LOGS_MAX: usize = 5;

/// Answers a question from the given facts.
pub fn ask(facts: &Facts, text: &str) -> AskResult {
    let question = Question::parse(text, facts);
    let targets = question.targets(facts);
    let candidates = candidates(facts, &question, &targets);

    let mut result = AskResult {
        at: facts.now,
        summary: summary(facts, &question, &candidates),
        services: targets.iter().cloned().collect(),
        causes: Vec::new(),
        evidence: Vec::new(),
    };

    for candidate in candidates.into_iter().take(CAUSES_MAX) {
        let evidence = candidate.evidence.into_iter().take(EVIDENCE_OF_CAUSE_MAX);
        let numbers = evidence.map(|evidence| result.number(evidence)).collect();
        let confidence = match candidate.weight {
            80.. => Confidence::Certain,
            50..80 => Confidence::Likely,
            0..50 => Confidence::Possible,
        };
        let CandidateCause { text, fix, service, .. } = candidate;
        result.causes.push(Cause { text, confidence, service, fix, evidence: numbers });
    }

    result
}

/// The services whose logs are needed: the unhealthy targets of the question and their dependencies.
pub fn services_needing_logs(facts: &Facts, text: &str) -> Vec<ServiceName> {
    let question = Question::parse(text, facts);
    let targets = question.targets(facts);

    let dependencies = targets.iter().filter_map(|name| Some(&facts.services.get(name)?.dependencies)).flatten();
    let unhealthy = dependencies.filter(|name| facts.is_unhealthy(name));
    let mut seen = BTreeSet::new();
    let services = targets.iter().chain(unhealthy).filter(|name| seen.insert(*name));
    services.take(LOGS_MAX).cloned().collect()
}

fn summary(facts: &Facts, question: &Question, candidates: &[CandidateCause]) -> String {
    if let Some(first) = candidates.first() {
        return first.text.clone();
    }
    if facts.services.is_empty() {
        return "nothing is deployed yet".to_owned();
    }

    let outcomes = [("checked", CheckOutcome::Passed), ("unknown", CheckOutcome::Unknown)].into_iter();
    let outcomes = outcomes.map(|(label, outcome)| (label, facts.health.check_names_with_outcome(outcome)));
    let checks: String = outcomes
        .filter(|(_, names)| !names.is_empty())
        .map(|(label, names)| ["; ", label, ": ", &names].concat())
        .collect();

    if question.has_named_target() {
        let nodes = facts.nodes.iter().filter(|node| question.nodes.contains(&node.id)).map(|node| node.name.clone());
        let services = question.services.iter().map(ToString::to_string);
        return format!(
            "nothing is wrong with {} as far as Orca can measure{checks}",
            summarize_names(nodes.chain(services))
        );
    }
    format!("nothing is wrong as far as Orca can measure{checks}")
}

/// Formats a list of names, abbreviating a long one: `a, b, c and 3 more`.
fn summarize_names(names: impl Iterator<Item = String>) -> String {
    const NAMES_MAX: usize = 3;
    let names: Vec<String> = names.collect();
    match names.split_at(names.len().min(NAMES_MAX)) {
        ([], _) => "the cluster".to_owned(),
        ([only], []) => only.clone(),
        ([first @ .., last], []) => format!("{} and {last}", first.join(", ")),
        (first, more) => format!("{} and {} more", first.join(", "), more.len()),
    }
}
