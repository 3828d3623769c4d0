//! The revisions of a service, newest first, with the receipts of their rollouts.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use orca_model::human::short_source;
use orca_model::state::Receipt;
use orca_wire::message::client::RevisionInfo;

use super::{Block, Row, Section, Table, dim};
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, history};
use crate::time;

const COLUMNS: &[&str] = &["Revision", "Created", "By", "Change", "Source", "Replicas", ""];

pub fn page(screen: &Screen, revisions: &[RevisionInfo], receipts: &[Receipt]) -> Vec<Section> {
    let rows = revisions.iter().rev().map(|info| revision_row(screen, info, receipts)).collect();
    let table = Table { columns: COLUMNS, rows };
    vec![Section { title: "Revisions", blocks: vec![Block::Table(table)] }]
}

fn revision_row(screen: &Screen, info: &RevisionInfo, receipts: &[Receipt]) -> Row {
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

    let mut notes = Vec::new();
    for receipt in receipts.iter().filter(|receipt| receipt.revision == info.revision) {
        notes.push(history::receipt_line(screen, receipt));
        notes.extend(receipt.failure.iter().flat_map(history::failure_details));
    }

    Row { cells, notes, rollback: (!info.is_target).then_some(info.revision), ..Row::default() }
}
