//! The output of `backup repair`.

use orca_model::backup::SHORT_ID_LENGTH;
use orca_model::backup::repository::RepositoryReport;

use crate::output::text::{Text, TextStyle};

pub fn render_report(report: &RepositoryReport) -> Vec<Text> {
    let mut lines = Vec::from_iter(report.bad_files.iter().map(|file| Text::plain(file.to_string())));
    if report.salvaged_blobs > 0 {
        lines.push(Text::plain(format!("intact blobs copied out of corrupt packs: {}", report.salvaged_blobs)));
    }

    for backup in &report.recovered_backups {
        lines.push(success_line(format!("backup {backup} can be restored again")));
    }
    for id in report.bad_files.iter().filter_map(|file| file.snapshot_id()) {
        lines.push(failure_line(format!("backup {} cannot be restored: its snapshot file is corrupt", shorten(id))));
    }
    for lost in &report.lost_backups {
        let remainder = lost
            .salvaged_snapshot
            .as_deref()
            .map(|id| format!("; to extract its remaining files: restic restore {} --target DIR", shorten(id)));
        lines.push(failure_line(format!("backup {} cannot be restored{}", lost.backup, remainder.unwrap_or_default())));
    }
    if report.omitted_entries > 0 {
        lines.push(Text::plain(format!("and {} more files and backups", report.omitted_entries)));
    }

    lines.push(success_line(match report.bad_files.is_empty() {
        true => "The repository has no corrupt files".to_owned(),
        false => "The repository is repaired; the corrupt files are in its directory orca/quarantine".to_owned(),
    }));
    lines.extend(next_step(report).map(|text| Text::styled(TextStyle::Dim, text)));
    lines
}

fn next_step(report: &RepositoryReport) -> Option<&'static str> {
    if !report.lost_backups.is_empty() {
        return Some(
            "Run `orca backup create`. If it stores the lost data again, another `orca backup repair` returns these backups.",
        );
    }
    (!report.bad_files.is_empty()).then_some("Run `orca backup create`, and then `orca backup drill` to test it.")
}

fn success_line(text: String) -> Text {
    Text::styled(TextStyle::Green, "✔ ").append(TextStyle::Plain, text)
}

fn failure_line(text: String) -> Text {
    Text::styled(TextStyle::Red, "✘ ").append(TextStyle::Plain, text)
}

fn shorten(id: &str) -> &str {
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}
