//! One item of a response, before its evidence is numbered.

use orca_model::diagnosis::ask::{Confidence, Evidence, Kind};
use orca_model::event::{Actor, Event};
use orca_model::id::ServiceName;

#[derive(Debug, Clone)]
pub struct Statement {
    /// One sentence.
    pub text: String,
    pub fix: Option<String>,
    /// The service to fix, if any.
    pub service: Option<ServiceName>,
    pub evidence: Vec<Evidence>,
    pub confidence: Confidence,
}

impl Statement {
    /// A fact about a node or the cluster.
    pub fn new(text: String, fix: impl Into<String>, evidence: Vec<Evidence>) -> Statement {
        Statement { text, fix: Some(fix.into()), service: None, evidence, confidence: Confidence::Certain }
    }

    pub fn about(self, service: &ServiceName) -> Statement {
        Statement { service: Some(service.clone()), ..self }
    }
}

/// Converts an event into evidence, including its actor.
pub fn event_evidence(event: &Event) -> Evidence {
    let by = match &event.actor {
        Actor::Orca => String::new(),
        actor @ (Actor::Token { .. } | Actor::Push { .. }) => format!(", by {actor}"),
    };
    Evidence::of(Kind::Event, Some(event.at), event.service.as_ref(), format!("{}{by}", event.text))
}

/// Formats a list of names, abbreviating a long one: `a, b, c and 3 more`.
pub fn summarize_names(names: impl Iterator<Item = String>) -> String {
    const NAMES_MAX: usize = 3;
    let names: Vec<String> = names.collect();
    match names.split_at(names.len().min(NAMES_MAX)) {
        ([], _) => "the cluster".to_owned(),
        ([only], []) => only.clone(),
        ([first @ .., last], []) => format!("{} and {last}", first.join(", ")),
        (first, more) => format!("{} and {} more", first.join(", "), more.len()),
    }
}
