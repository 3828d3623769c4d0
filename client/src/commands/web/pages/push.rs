//! One push: its result for each project, and its output.

use orca_model::id::OperationId;
use orca_model::status::operation::{OperationSummary, PushSummary};
use orca_wire::message::push::PushEntry;

use super::{Block, Row, Section, dim};
use crate::commands::integrations::webhooks::output::{describe_commit, render_entry, render_result};
use crate::commands::storage::operation::output::{render_detail, render_status};
use crate::output::Screen;
use crate::output::text::Text;

const COLUMNS: &[&str] = &["Project", "Result"];
/// The number of lines of the output that the page shows, because it is sent again with every refresh.
const LINES_MAX: usize = 2000;

pub fn link(id: OperationId) -> String {
    format!("#/pushes/{id}")
}

pub fn page(screen: &Screen, operation: &OperationSummary, push: &PushSummary, entries: &[PushEntry]) -> Vec<Section> {
    let mut fields = vec![("Webhook", Text::plain(&push.webhook))];
    fields.extend(push.commit.as_ref().map(|commit| ("Commit", Text::plain(describe_commit(commit)))));
    fields.push(("Status", render_status(operation.status)));
    fields.push(("Result", render_detail(screen.size_units(), operation)));
    fields.push(("Received", Text::plain(format!("{} ago", screen.age_of(operation.created_at)))));

    // The record has the results only when all projects have finished.
    let mut results = push.projects.clone();
    results.extend(entries.iter().filter_map(|entry| match entry {
        PushEntry::Finished { project, result } => Some((project.clone(), result.clone())),
        _ => None,
    }));
    let rows = results.iter().map(|(project, result)| Row {
        cells: vec![Text::plain(project.as_str()), render_result(result)],
        notes: Vec::from_iter(result.hint.iter().map(|hint| Text::plain(format!("Fix: {hint}")))),
        ..Row::default()
    });

    vec![
        Section { title: "Summary", blocks: vec![Block::Fields(fields)] },
        Section {
            title: "Projects",
            blocks: vec![Block::table_or(COLUMNS, rows.collect(), "No project has a result.")],
        },
        Section { title: "Output", blocks: output_blocks(screen, operation.id, entries) },
    ]
}

fn output_blocks(screen: &Screen, id: OperationId, entries: &[PushEntry]) -> Vec<Block> {
    let mut lines = Vec::from_iter(entries.iter().flat_map(|entry| render_entry(screen, entry)));
    match lines.len().saturating_sub(LINES_MAX) {
        _ if lines.is_empty() => vec![Block::Lines(vec![dim("There is no output.")])],
        0 => vec![Block::Verbatim(lines)],
        omitted => {
            let notice = dim(format!("The first {omitted} lines are omitted; `orca webhooks watch {id}` shows all."));
            vec![Block::Lines(vec![notice]), Block::Verbatim(lines.split_off(omitted))]
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::collections::SortedMap;
    use orca_model::git::webhook::record::ProjectResult;

    use super::*;
    use crate::commands::storage::operation::output::tests::running_move;
    use crate::output::sample::{screen, service_name};

    #[test]
    fn a_running_push_shows_its_finished_projects_and_the_end_of_its_output() {
        let push = PushSummary {
            webhook: "infra".to_owned(),
            commit: None,
            summary: None,
            failure: None,
            projects: SortedMap::new(),
        };
        let line = |number: usize| PushEntry::BuildLine { service: service_name("shop/web"), line: number.to_string() };
        let mut entries = Vec::from_iter((0..LINES_MAX + 5).map(line));
        let result = ProjectResult::done("deployed blog/web".to_owned());
        entries.push(PushEntry::Finished { project: "blog".parse().unwrap(), result });

        let sections = serde_json::to_value(page(&screen(), &running_move(), &push, &entries)).unwrap();
        assert_eq!(sections[1]["blocks"][0]["table"]["rows"][0]["cells"][1][0][1], "deployed blog/web");
        assert!(sections[2]["blocks"][0].to_string().contains("first 5 lines"), "{}", sections[2]["blocks"][0]);
        assert_eq!(sections[2]["blocks"][1]["verbatim"][0][0][1], "  shop/web | 5");
    }
}
