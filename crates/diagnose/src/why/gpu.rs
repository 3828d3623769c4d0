//! Explains why no node has GPUs for a replica.

use orca_cluster::view::View;
use orca_model::collections::SortedMap;
use orca_model::diagnosis::Code;
use orca_model::id::NodeId;
use orca_model::report::waiting::NodeRejection;
use orca_model::resource::GpuRequest;

use crate::finding::Finding;
use orca_model::keys::Keys;

/// Every reachable node has rejected the replica because of its GPU request.
pub(super) fn diagnose_shortage(
    view: View<'_>,
    keys: &Keys,
    request: GpuRequest,
    refused: &SortedMap<NodeId, NodeRejection>,
) -> Finding {
    let is_in_use =
        refused.values().any(|reason| matches!(reason, NodeRejection::Gpu(shortage) if shortage.is_in_use()));
    let (cause, fix) = match is_in_use {
        true => (
            format!("it needs {request}, and the suitable GPUs are assigned to other replicas"),
            "stop a service that has a GPU (`orca nodes` lists the replicas), or add a GPU; a canary or a blue-green \
             update needs spare GPUs, and a rolling update does not"
                .to_owned(),
        ),
        false => (
            format!("no node has {request}"),
            format!("correct {}, or install the GPU's driver; `orca nodes` lists the GPUs", keys.gpu),
        ),
    };

    let node_reasons = refused.iter().map(|(node, reason)| {
        let error = view.inventory.node_report(*node).and_then(|node_report| node_report.facts.gpu_error.as_ref());
        let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
        format!("{}: {reason}{error}", view.state.node_name(*node))
    });
    Finding::new(Code::NoCapacity, cause, fix).with_observations(node_reasons)
}
