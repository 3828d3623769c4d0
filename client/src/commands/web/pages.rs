//! The contents of the pages, as sections of styled text that `client/web/src/blocks.js` renders.
//!
//! The pages use the wording of the CLI's output. The browser receives only what it displays, so the size of the
//! overview does not depend on the number of replicas.
//!
//! A finding is a problem that the cluster's health checks have detected, with its cause, its evidence and a fix.

pub mod actions;
pub mod backups;
pub mod certificates;
pub mod configuration;
pub mod events;
pub mod history;
pub mod jobs;
pub mod nodes;
pub mod operations;
pub mod overview;
pub mod push;
pub mod service;
pub mod webhooks;

use orca_model::collections::SortedMap;
use orca_model::diagnosis::ExplainedSymptom;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::id::ServiceName;
use orca_model::status::{ServiceState, ServiceStatus};
use orca_presentation::labels;
use serde::{Serialize, Serializer};

use crate::output::text::{Text, TextStyle};

/// The page of a service or a node.
#[derive(Debug, Default, Serialize)]
pub struct Details {
    summary: Text,
    urls: Vec<String>,
    actions: Vec<Action>,
    rollback: Option<RollbackCheck>,
    /// Problems and the rollout in progress, which are shown on every tab.
    current: Vec<Section>,
    /// Shown below the charts.
    sections: Vec<Section>,
    has_charts: bool,
}

/// The dry run that decides whether a rollback is offered. It may query nodes, so it is not part of every refresh.
#[derive(Debug, Serialize)]
struct RollbackCheck {
    path: String,
    /// The page repeats the dry run when this changes.
    key: String,
}

#[derive(Debug, Serialize)]
pub struct Section {
    /// Unique within a page.
    title: &'static str,
    blocks: Vec<Block>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Block {
    Lines(Vec<Text>),
    /// Text from users or their programs. The page shows it as it is, without interpreting spaces or backticks.
    Verbatim(Vec<Text>),
    Fields(Vec<(&'static str, Text)>),
    Table(Table),
    Finding(Finding),
    /// Shows only the cause of each finding until the user opens it.
    Findings(Vec<Finding>),
    Progress {
        done: usize,
        total: u32,
    },
}

#[derive(Debug, Serialize)]
pub struct Table {
    columns: &'static [&'static str],
    rows: Vec<Row>,
}

#[derive(Debug, Default, Serialize)]
struct Row {
    /// Identifies the row, if its first cell does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// One cell for each column.
    cells: Vec<Text>,
    /// Lines below the row.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<Text>,
    /// Lines below the notes, which are shown like a [`Block::Verbatim`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    verbatim: Vec<Text>,
    /// The target of each cell that is a link, by column.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    links: SortedMap<usize, String>,
    /// A button in the last cell.
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<Action>,
}

#[derive(Debug, Serialize)]
struct Finding {
    key: String,
    critical: bool,
    cause: String,
    /// The symptom that the cause explains, and the findings of other services that it causes.
    effects: Vec<String>,
    evidence: Vec<Text>,
    fix: Option<String>,
    services: Vec<ServiceName>,
}

/// A button, and the dialog in which the user confirms its change.
#[derive(Debug, Serialize)]
pub struct Action {
    label: String,
    title: String,
    effect: String,
    /// The route below `/api/`.
    path: String,
    /// The initial value of an input, whose final value is appended to the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    /// Whether a GET of the path returns the action again, with its current changes.
    has_dry_run: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<Text>,
}

impl Action {
    fn new(label: impl Into<String>, title: String, effect: impl Into<String>, path: String) -> Action {
        let label = label.into();
        Action { label, title, effect: effect.into(), path, replicas: None, has_dry_run: false, changes: Vec::new() }
    }
}

impl From<&HealthFinding> for Finding {
    fn from(finding: &HealthFinding) -> Finding {
        let (cause, effects) = match finding.explained.as_ref().zip(finding.services.first()) {
            Some((ExplainedSymptom { symptom, explanation }, service)) => {
                (format!("{service}: {explanation}"), vec![symptom.clone()])
            }
            None => (finding.cause.clone(), Vec::new()),
        };

        Finding {
            key: finding.key.clone(),
            critical: finding.severity == HealthSeverity::Critical,
            cause,
            effects,
            evidence: finding.evidence.iter().map(dim).collect(),
            fix: finding.fix.clone(),
            services: finding.services.clone(),
        }
    }
}

impl Block {
    /// A table, or `placeholder` if there are no rows.
    fn table_or(columns: &'static [&'static str], rows: Vec<Row>, placeholder: &str) -> Block {
        match rows.is_empty() {
            true => Block::Lines(vec![dim(placeholder)]),
            false => Block::Table(Table { columns, rows }),
        }
    }
}

/// Each span is serialized as a pair of its class in `style.css` and its text.
impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let spans = self.spans().filter(|(_, text)| !text.is_empty());
        serializer.collect_seq(spans.map(|(style, text)| (css_class(style), text)))
    }
}

fn css_class(style: TextStyle) -> &'static str {
    match style {
        TextStyle::Plain => "plain",
        TextStyle::Bold => "bold",
        TextStyle::Dim => "dim",
        TextStyle::Red => "red",
        TextStyle::Green => "green",
        TextStyle::Yellow => "yellow",
        TextStyle::Blue => "blue",
        TextStyle::Magenta => "magenta",
        TextStyle::Cyan => "cyan",
    }
}

fn dim(text: impl Into<String>) -> Text {
    Text::styled(TextStyle::Dim, text)
}

fn service_link(service: &ServiceName) -> String {
    format!("#/services/{service}")
}

fn node_link(node: &str) -> String {
    format!("#/nodes/{node}")
}

fn state_label(service: &ServiceStatus) -> Text {
    let (style, symbol, word) = labels::service(service);
    Text::styled(style, format!("{symbol} {word}"))
}

/// The severity of a service's finding. Without a finding, the state decides.
fn severity(service: &ServiceStatus) -> Option<HealthSeverity> {
    let by_state =
        if service.state == ServiceState::Degraded { HealthSeverity::Warning } else { HealthSeverity::Critical };
    service.severity.or(service.is_unhealthy().then_some(by_state))
}

#[cfg(test)]
mod tests {
    use orca_model::id::{ReplicaId, Revision};
    use orca_model::state::Role;
    use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
    use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};

    use super::*;
    use crate::commands::web::rights::Rights;
    use crate::output::sample::{seconds_ago, service_name};

    pub(super) fn admin() -> Rights {
        Rights::new(Role::Admin, false)
    }

    pub(super) fn attempts(attempts: Vec<AttemptStatus>) -> ServiceAttempts {
        let job = !attempts.is_empty();
        ServiceAttempts {
            service: service_name("shop/report"),
            job,
            schedule: None,
            retry: None,
            next: None,
            attempts,
            is_reverted: false,
        }
    }

    /// A run that has exited with this code, or is still active.
    pub(super) fn attempt(number: u64, code: Option<i64>) -> AttemptStatus {
        let last_lines = vec!["no such table".to_owned()];
        AttemptStatus {
            number,
            purpose: AttemptPurpose::Job { due: None },
            revision: Revision(1),
            tries: 1,
            requested_at: seconds_ago(60),
            attached: false,
            read_only_volumes: Vec::new(),
            replica: Some(ReplicaId(number)),
            node: None,
            ended: code.map(|_| seconds_ago(50)),
            result: code.map(|code| AttemptResult::Exited { code, out_of_memory: false, last_lines }),
        }
    }

    impl Table {
        /// One line for each row and each note. Empty cells are shown as `-`.
        pub(super) fn outline(&self) -> String {
            let mut text = String::new();
            for row in &self.rows {
                assert_eq!(row.cells.len(), self.columns.len(), "{row:?}");
                text += &(row.cells.iter().map(outline_cell).collect::<Vec<_>>().join(" | ") + "\n");
                text.extend(row.notes.iter().map(|note| format!("  {}\n", note.render(false).trim())));
            }
            text
        }
    }

    fn outline_cell(cell: &Text) -> String {
        if cell.width() == 0 { "-".to_owned() } else { cell.render(false) }
    }

    impl Section {
        pub(super) fn outline(&self) -> String {
            self.blocks.iter().map(outline_block).collect()
        }
    }

    fn outline_block(block: &Block) -> String {
        match block {
            Block::Lines(lines) | Block::Verbatim(lines) => {
                lines.iter().map(|line| line.render(false) + "\n").collect()
            }
            Block::Fields(fields) => {
                fields.iter().map(|(name, value)| [*name, ": ", &value.render(false), "\n"].concat()).collect()
            }
            Block::Table(table) => table.outline(),
            Block::Finding(finding) => outline_finding(finding),
            Block::Findings(findings) => findings.iter().map(outline_finding).collect(),
            Block::Progress { done, total } => format!("progress {done}/{total}\n"),
        }
    }

    fn outline_finding(finding: &Finding) -> String {
        let mut text = format!("{}: {}\n", if finding.critical { "critical" } else { "warning" }, finding.cause);
        text.extend(finding.effects.iter().map(|effect| format!("  {effect}\n")));
        text
    }

    #[test]
    fn blocks_have_the_form_that_the_script_reads() {
        let cells = vec![Text::plain("<b>").append(TextStyle::Red, "").append(TextStyle::Dim, "v2")];
        let rows = vec![Row { cells, links: [(0, node_link("n1"))].into(), ..Row::default() }];
        let blocks = [Block::table_or(&["Name"], rows, "none"), Block::Progress { done: 1, total: 3 }];
        let row = serde_json::json!({ "cells": [[["plain", "<b>"], ["dim", "v2"]]], "links": { "0": "#/nodes/n1" } });
        let expected = serde_json::json!([
            { "table": { "columns": ["Name"], "rows": [row] } },
            { "progress": { "done": 1, "total": 3 } },
        ]);
        assert_eq!(serde_json::to_value(blocks).unwrap(), expected);
    }
}
