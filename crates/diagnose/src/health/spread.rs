//! Services whose replicas share one node although another node could run some of them.

use orca_cluster::plan::spread::plan_moves;
use orca_model::diagnosis::health::HealthCode;
use orca_model::state::spread::SpreadRecord;

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let state = inputs.view.state;
    if state.nodes.len() < 2 {
        return None;
    }

    let mut check = Check::new("spread", "replicas are spread over the nodes");
    let mut capacity = None;

    for (name, deployed) in inputs.services() {
        let moves = plan_moves(inputs.view, name, deployed, &mut capacity);
        let Some(first) = moves.first() else { continue };

        let node = state.node_name(first.from);
        let cause = format!("all of its replicas are on one node, so a failure of {node} would interrupt it");
        let fix = if state.spread_records.get(name).is_some_and(SpreadRecord::is_pending) {
            let target = state.node_name(first.to);
            format!("none: a replica moves once {target} has stayed available; `orca rebalance` moves it now")
        } else {
            "orca rebalance".to_owned()
        };

        let finding = warning(HealthCode::NotSpread, name, cause, fix).about(name);
        check.findings.push(Finding { nodes: vec![node], ..finding });
    }

    (!check.findings.is_empty()).then_some(check)
}
