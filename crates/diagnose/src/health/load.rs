//! Nodes with a sustained [overload](crate::overload).

use orca_model::diagnosis::health::{HealthFinding, NODE_OVERLOADED};

use super::check::{Check, Inputs, warning};
use crate::overload::{Overload, node_overload};

/// The check is listed only when it fails, because it has no result during the first minutes of a node.
pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let mut check = Check::new("node load", "no node is overloaded");
    for (id, node) in &inputs.view.state.nodes {
        let overload = node_overload(inputs.view, *id, |service| inputs.includes(service));
        if let Some(Overload { is_sustained: true, cause, evidence, fix, .. }) = overload {
            let finding = warning(NODE_OVERLOADED, &node.name, cause, fix);
            check.findings.push(HealthFinding { nodes: vec![node.name.clone()], evidence, ..finding });
        }
    }

    (!check.findings.is_empty()).then_some(check)
}
