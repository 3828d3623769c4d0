//! Nodes with a sustained [overload](crate::overload).

use crate::check::{Check, Inputs};
use crate::finding::Finding;
use crate::overload::node_overload;

/// The check is listed only when it fails, because it has no result during the first minutes of a node.
pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let mut check = Check::new("node load", "no node is overloaded");
    for &id in inputs.view.state.nodes.keys() {
        let overload = node_overload(inputs.view, id, |service| inputs.includes(service));
        check.findings.extend(overload.filter(Finding::is_problem));
    }

    (!check.findings.is_empty()).then_some(check)
}
