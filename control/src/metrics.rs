//! The [`catalog`] and the [`writer`] of Prometheus metrics, and the copies of the
//! [metric history](orca_cluster::metrics): in this server's [`files`], and on its [`peers`]. Both copies receive the
//! same records, outside Raft. A record that is lost leaves a gap in a chart and affects nothing else.

pub mod catalog;
mod codec;
pub mod files;
pub mod peers;
#[cfg(test)]
mod reference;
pub mod writer;

use orca_cluster::view::View;
use orca_model::id::NodeId;
use orca_model::report::replica::NodeReport;

/// The last report of a node, unless the node is unreachable.
pub fn current_report(view: View<'_>, node: NodeId) -> Option<&NodeReport> {
    view.inventory.node_report(node).filter(|_| !view.inventory.is_unreachable(node, view.now))
}
