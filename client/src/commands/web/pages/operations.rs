//! The active and the recently finished operations, such as backups and volume moves.

use orca_model::status::operation::OperationSummary;

use super::{Block, Row, Section, actions, push};
use crate::commands::storage::operation::output::render_cells;
use crate::commands::web::rights::Rights;
use crate::output::Screen;
use crate::output::text::Text;

const ACTIVE_COLUMNS: &[&str] = &["ID", "Operation", "Status", "Age", "Caller", "Progress"];
pub(super) const FINISHED_COLUMNS: &[&str] = &["ID", "Operation", "Status", "Age", "Caller", "Result"];

pub fn page(screen: &Screen, rights: Rights, operations: &[OperationSummary]) -> Vec<Section> {
    let mut active = Vec::new();
    let mut finished = Vec::new();
    for operation in operations {
        let rows = if operation.status.is_finished() { &mut finished } else { &mut active };
        rows.push(operation_row(screen, rights, operation));
    }

    vec![
        Section { title: "Active", blocks: vec![Block::table_or(ACTIVE_COLUMNS, active, "No operation is running.")] },
        Section {
            title: "Finished",
            blocks: vec![Block::table_or(FINISHED_COLUMNS, finished, "No operation has finished recently.")],
        },
    ]
}

pub(super) fn operation_row(screen: &Screen, rights: Rights, operation: &OperationSummary) -> Row {
    // The page of a push has its details.
    let hint = operation.error.as_ref().and_then(|error| error.hint.as_ref()).filter(|_| operation.push.is_none());
    Row {
        cells: render_cells(screen, operation),
        notes: hint.map(|hint| Text::plain(format!("Fix: {hint}"))).into_iter().collect(),
        links: operation.push.iter().map(|_| (0, push::link(operation.id))).collect(),
        action: actions::cancel_operation(rights, operation),
        ..Row::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::storage::operation::output::tests::{failed_restore, running_move};
    use crate::commands::web::pages::tests::admin;
    use crate::output::sample::screen;

    #[test]
    fn only_a_cancellable_operation_has_a_button() {
        let sections = serde_json::to_value(page(&screen(), admin(), &[failed_restore(), running_move()])).unwrap();
        let active = &sections[0]["blocks"][0]["table"]["rows"][0];
        assert_eq!(active["cells"][0][0][1], "op7");
        assert_eq!(active["action"]["title"], "Cancel the move of shop/data?");
        assert_eq!(active["action"]["path"], "operations/op7/cancel");

        let finished = &sections[1]["blocks"][0]["table"]["rows"][0];
        assert_eq!(finished["notes"][0][0][1], "Fix: free some space");
        assert!(finished.get("action").is_none(), "{finished}");
    }
}
