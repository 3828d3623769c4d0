//! Tests of the configuration files and their error messages.

mod accepted;
mod acme;
mod alternative;
mod build;
mod change;
mod edge;
mod exclusive;
mod extends;
mod keys;
mod mistakes;
mod network;
mod properties;
mod proxy;
mod public_dns;
mod scheduling;
mod standby;
mod templates;
mod wal;

use orca_config::toml;
use orca_config::toml::{Problem, SourceFile};
use orca_model::id::Label;
use orca_model::spec::Project;

pub fn label(text: &str) -> Label {
    text.parse().expect("a label")
}

pub fn file(text: &str) -> SourceFile {
    SourceFile { name: "service.toml".to_owned(), text: text.to_owned() }
}

pub fn project(text: &str) -> Result<Project, Vec<Problem>> {
    toml::project(&file(text), &label("p"))
}

/// All problems as `orca deploy` shows them.
pub fn rendered(text: &str, problems: &[Problem]) -> String {
    problems.iter().map(|problem| toml::render(problem, text, false)).collect::<Vec<_>>().join("\n")
}
