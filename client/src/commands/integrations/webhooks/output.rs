//! The text of a push, which the CLI and the dashboard share.

use orca_cluster::verdict::AwaitedChange;
use orca_model::git::webhook::PushOutcome;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::record::ProjectResult;
use orca_model::note;
use orca_wire::message::push::PushEntry;

use crate::commands::project::deploy::plan::render_plan;
use crate::output::Screen;
use crate::output::progress::receipt_lines;
use crate::output::text::{Text, TextStyle};

/// A delivery may have only the ID.
pub fn describe_commit(commit: &Commit) -> String {
    match commit.subject.is_empty() {
        true => commit.short().to_owned(),
        false => format!("{} by {}: {}", commit.short(), commit.author, commit.subject),
    }
}

/// The lines that `orca deploy` prints for this step. The result of a project has none.
pub fn render_entry(screen: &Screen, entry: &PushEntry) -> Vec<Text> {
    match entry {
        PushEntry::Started { .. } | PushEntry::Finished { .. } => Vec::new(),
        PushEntry::Notice { text, .. } | PushEntry::RepositoryNotice { text } => {
            vec![Text::styled(TextStyle::Yellow, text)]
        }
        PushEntry::BuildStarted { service, node } => vec![Text::plain(format!("Building {service} on {node}"))],
        PushEntry::BuildLine { service, line } => vec![Text::styled(TextStyle::Dim, format!("  {service} | {line}"))],
        PushEntry::Applied { generation, outcome, .. } => {
            let changes = outcome.services.iter().map(|(name, change)| (name, (change, None))).collect();
            let mut lines = match outcome.changes_anything() {
                true => render_plan(screen, *generation, &changes, &outcome.settings),
                false => Vec::new(),
            };
            lines.extend(outcome.warnings.iter().map(|text| Text::styled(TextStyle::Yellow, note::warning(text))));
            lines
        }
        PushEntry::RolledOut { receipts, .. } => {
            let done = receipts.iter().filter(|(_, receipt)| receipt.outcome.is_done());
            let lines = done.flat_map(|(name, receipt)| {
                receipt_lines(name, &format!("{name}: "), AwaitedChange::Revision(receipt.revision), receipt)
            });
            lines.collect()
        }
    }
}

pub fn render_result(result: &ProjectResult) -> Text {
    let style = match result.status {
        PushOutcome::Done => TextStyle::Plain,
        PushOutcome::Ignored => TextStyle::Yellow,
        PushOutcome::Failed => TextStyle::Red,
    };
    Text::styled(style, &result.summary)
}
