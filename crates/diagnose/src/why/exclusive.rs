//! Explains why a service with `exclusive = true` waits for a node, and how to end the wait.

use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::report::waiting::WaitReason;

use super::diagnose_unreachable_node;
use crate::finding::Finding;

/// No replica starts, because one may be running on an unreachable node.
pub(super) fn diagnose_wait(view: View<'_>, name: &ServiceName, waiting: &[WaitReason]) -> Option<Finding> {
    let state = view.state;
    let node = waiting.iter().find_map(|reason| match reason {
        WaitReason::ForNode { node, .. } if state.is_declared_exclusive(name) => Some(*node),
        _ => None,
    })?;

    let node_name = state.node_name(node);
    let replica = state.placements_of(name).find(|(_, placement)| placement.node == node).map(|(id, _)| id);
    let cause = match replica {
        Some(id) => {
            format!("{}; it is exclusive, so no other replica starts", diagnose_unreachable_node(view, node, id).cause)
        }
        None => format!("it is exclusive, and an earlier replica may still run on {node_name}, which is unreachable"),
    };

    let has_volumes = state.services_pinned_to(node).next().is_some();
    let loss = if has_volumes { ", and its volumes are lost" } else { "" };
    let fix =
        format!("bring {node_name} back; only if that machine is off for good{loss}: orca node rm {node_name} --force");
    Some(Finding { replica, ..Finding::new(Code::NodeUnreachable, cause, fix) })
}
