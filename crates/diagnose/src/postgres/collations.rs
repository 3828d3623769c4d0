//! PostgreSQL databases whose indexes were built with another version of a collation than their server has.

use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::postgres::collation::Mismatch;
use orca_model::state::PlacementState;

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let mut check = Check::new("collations", "each database has the collation versions of its server");

    for (name, _) in inputs.services() {
        let mut serving =
            view.state.placements_of(name).filter(|(_, placement)| placement.state == PlacementState::Serve);
        let mismatches = serving.find_map(|(id, placement)| {
            view.inventory.node_report(placement.node)?.volumes.collation_mismatches.get(&id)
        });
        check.findings.extend(mismatches.map(|mismatches| finding(name, mismatches)));
    }
    (!check.findings.is_empty()).then_some(check)
}

fn finding(name: &ServiceName, mismatches: &[Mismatch]) -> Finding {
    let databases: Vec<String> =
        mismatches.iter().map(|mismatch| mismatch.database.escape_debug().to_string()).collect();
    let cause = format!(
        "the indexes of database {} were built with another collation version than the image has, and can return wrong \
         results",
        databases.join(", ")
    );

    let commands: Vec<String> = mismatches.iter().map(|mismatch| repair_command(name, mismatch)).collect();
    let fix = format!("rebuild them, which blocks writes meanwhile: {}", commands.join(" && "));
    warning(HealthCode::CollationMismatch, name, cause, fix).about(name)
}

fn repair_command(name: &ServiceName, Mismatch { database, user, repair }: &Mismatch) -> String {
    let mut words = vec!["psql", "-v", "ON_ERROR_STOP=1", "-U", user, "-d", database];
    words.extend(repair.iter().flat_map(|statement| ["-c", statement]));
    format!("orca exec {name} -- {}", shlex::try_join(words).unwrap_or_default())
}
