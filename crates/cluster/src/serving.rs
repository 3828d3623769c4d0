//! Decides whether a node can serve the clients of a public address. DNS records and the floating address follow it.
//!
//! There are three results, because moving clients has a cost. A node whose status is unknown neither gains nor loses an
//! address, so a leader change, a handover, a restart of Orca or a short stall changes nothing.

use std::fmt;

use orca_model::id::NodeId;
use orca_model::state::Availability;

use crate::view::View;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServingStatus {
    /// The node may receive an address.
    Serving,
    /// The node has no current report, but is not dead. It keeps its addresses.
    Unknown,
    /// The node loses its addresses if another node can serve.
    Unavailable(UnavailableReason),
}

/// Its text follows the name of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnavailableReason {
    Removed,
    Witness,
    Drained,
    ShuttingDown,
    Dead,
    NoProxy,
}

impl fmt::Display for UnavailableReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UnavailableReason::Removed => "was removed",
            UnavailableReason::Witness => "is a witness",
            UnavailableReason::Drained => "is drained",
            UnavailableReason::ShuttingDown => "is shutting down",
            UnavailableReason::Dead => "is dead",
            UnavailableReason::NoProxy => "has no HTTP listener",
        })
    }
}

pub fn serving_status(view: View<'_>, node: NodeId) -> ServingStatus {
    if let Some(reason) = unavailable_reason(view, node) {
        return ServingStatus::Unavailable(reason);
    }

    let is_current = !view.inventory.is_unreachable(node, view.now) && !view.inventory.is_restarting(node);
    match view.inventory.node_report(node).filter(|_| is_current) {
        None => ServingStatus::Unknown,
        Some(report) if report.facts.http_addresses.is_empty() => {
            ServingStatus::Unavailable(UnavailableReason::NoProxy)
        }
        Some(_) => ServingStatus::Serving,
    }
}

fn unavailable_reason(view: View<'_>, node: NodeId) -> Option<UnavailableReason> {
    let Some(record) = view.state.nodes.get(&node) else { return Some(UnavailableReason::Removed) };

    if record.witness {
        Some(UnavailableReason::Witness)
    } else if record.availability != Availability::Serve {
        Some(UnavailableReason::Drained)
    } else if record.dead {
        Some(UnavailableReason::Dead)
    } else {
        view.inventory.is_shutting_down(node).then_some(UnavailableReason::ShuttingDown)
    }
}
