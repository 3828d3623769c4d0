//! The revisions of a service, newest first, with their changes and the receipts of their rollouts.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use orca_model::human::short_source;
use orca_model::state::RolloutFailure;
use orca_wire::message::client::RevisionInfo;
use orca_wire::message::output::History;

use super::{Block, Row, Section, Table, actions, dim, service_link};
use crate::commands::web::rights::Rights;
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, history};
use crate::time;

const COLUMNS: &[&str] = &["Revision", "Created", "By", "Change", "Source", "Replicas", ""];

pub fn page(screen: &Screen, rights: Rights, service: &History) -> Vec<Section> {
    let rows = service.revisions.iter().rev().map(|info| revision_row(screen, rights, service, info)).collect();
    let table = Table { columns: COLUMNS, rows };
    vec![Section { title: "Revisions", blocks: vec![Block::Table(table)] }]
}

fn revision_row(screen: &Screen, rights: Rights, service: &History, info: &RevisionInfo) -> Row {
    let cells = vec![
        Text::plain(info.revision.to_string()),
        dim(time::format_date_time(info.at, &screen.zone)),
        Text::plain(&info.by),
        Text::plain(&info.note),
        Text::plain(short_source(&info.source)),
        Text::plain(info.replicas.to_string()),
        match (info.is_target, info.is_settled) {
            (true, true) => Text::styled(TextStyle::Green, "current"),
            (true, false) => Text::styled(TextStyle::Cyan, "current, not settled"),
            (false, _) => Text::new(),
        },
    ];

    let mut row = Row { cells, verbatim: info.changes.iter().map(Text::plain).collect(), ..Row::default() };
    for receipt in service.receipts.iter().filter(|receipt| receipt.revision == info.revision) {
        row.notes.push(history::receipt_line(screen, receipt));
        if let Some(failure) = &receipt.failure {
            row.notes.push(Text::plain(&failure.cause));
            row.verbatim.extend(failure_lines(failure));
        }
    }

    if rights.read_configuration {
        let base = info.compared_with.map(|base| format!("&base={}", base.0)).unwrap_or_default();
        let link = format!("{}/configuration?revision={}{base}", service_link(&service.service), info.revision.0);
        row.links.insert(0, link);
    }
    if rights.operate && !info.is_target {
        row.action = Some(actions::rollback(&service.service, Some(info.revision)));
    }
    row
}

/// The evidence of a failed rollout, such as the last output of its replica.
pub(super) fn failure_lines(failure: &RolloutFailure) -> Vec<Text> {
    failure.evidence.iter().map(|evidence| dim(evidence.to_string())).collect()
}
