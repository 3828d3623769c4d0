//! The contents of the pages, as sections of styled text that `client/web/src/blocks.js` renders.
//!
//! The pages use the wording of the CLI's output. The browser receives only what it displays, so the size of the
//! overview does not depend on the number of replicas.

pub mod backups;
pub mod certificates;
pub mod history;
pub mod operations;
pub mod overview;
pub mod service;

use orca_model::id::{Revision, ServiceName};
use orca_model::status::{ServiceState, ServiceStatus};
use serde::{Serialize, Serializer};

use crate::output::status;
use crate::output::text::{Text, TextStyle};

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
    Fields(Vec<(&'static str, Text)>),
    Table(Table),
    Findings(Vec<Finding>),
    Progress { done: usize, total: u32 },
}

#[derive(Debug, Serialize)]
struct Table {
    columns: &'static [&'static str],
    rows: Vec<Row>,
}

#[derive(Debug, Default, Serialize)]
struct Row {
    /// One cell for each column. The first cell identifies the row.
    cells: Vec<Text>,
    /// Lines below the row.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<Text>,
    /// The service to which the first cell links.
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<ServiceName>,
    /// The target of a rollback button in the last cell.
    #[serde(skip_serializing_if = "Option::is_none")]
    rollback: Option<Revision>,
    /// The description of the operation that a button in the last cell cancels. The first cell is its ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    cancel: Option<String>,
}

#[derive(Debug, Serialize)]
struct Finding {
    critical: bool,
    cause: String,
    evidence: Vec<String>,
    fix: Option<String>,
    services: Vec<ServiceName>,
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

fn state_label(service: &ServiceStatus) -> Text {
    let (style, symbol, word) = match service.state {
        ServiceState::Running if service.job => (TextStyle::Dim, "○", "job"),
        _ => status::service_appearance(service),
    };
    Text::styled(style, format!("{symbol} {word}"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
            Block::Lines(lines) => lines.iter().map(|line| line.render(false) + "\n").collect(),
            Block::Fields(fields) => {
                fields.iter().map(|(name, value)| [*name, ": ", &value.render(false), "\n"].concat()).collect()
            }
            Block::Table(table) => table.outline(),
            Block::Findings(findings) => findings.iter().map(|finding| finding.cause.clone() + "\n").collect(),
            Block::Progress { done, total } => format!("progress {done}/{total}\n"),
        }
    }

    #[test]
    fn blocks_have_the_form_that_the_script_reads() {
        let cells = vec![Text::plain("<b>").append(TextStyle::Red, "").append(TextStyle::Dim, "v2")];
        let rows = vec![Row { cells, rollback: Some(Revision(2)), ..Row::default() }];
        let blocks = [Block::table_or(&["Name"], rows, "none"), Block::Progress { done: 1, total: 3 }];
        let row = serde_json::json!({ "cells": [[["plain", "<b>"], ["dim", "v2"]]], "rollback": 2 });
        let expected = serde_json::json!([
            { "table": { "columns": ["Name"], "rows": [row] } },
            { "progress": { "done": 1, "total": 3 } },
        ]);
        assert_eq!(serde_json::to_value(blocks).unwrap(), expected);
    }
}
