//! Recognizes a container that stopped with its machine, so that the exit is not attributed to the application.

use std::time::Duration;

use orca_cluster::inventory::REPORT_INTERVAL;
use orca_cluster::view::View;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Exit, ExitReason};
use orca_model::time::Timestamp;

/// The time after a node's start in which it discovers the containers that stopped with the machine.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Diagnoses an exit that was caused by a shutdown of the node.
///
/// Docker reports exit code 255 for a container that was running when the machine stopped. An orderly shutdown sends
/// SIGTERM or SIGKILL before the node's next start.
pub fn diagnose_node_shutdown(view: View<'_>, id: ReplicaId, exit: &Exit) -> Option<Diagnosis> {
    let placement = view.state.placements.get(&id)?;
    let node_report = view
        .inventory
        .node_report(placement.node)
        .filter(|node_report| node_report.traffic.started != Timestamp::default())?;
    // The proxy starts with the node's process, so its start time gives the node's uptime.
    let uptime = node_report.at.since(node_report.traffic.started);
    let age = view.now.since(exit.at);
    let is_from_before_start = match exit.code {
        255 => age + DISCOVERY_PERIOD >= uptime && view.now.since(placement.since) > uptime + REPORT_INTERVAL,
        137 | 143 => age > uptime + REPORT_INTERVAL,
        _ => false,
    };

    (exit.end_reason == ExitReason::ProcessExited && !exit.out_of_memory && is_from_before_start).then(|| {
        let node = view.state.node_name(placement.node);
        let cause = format!("it stopped when {node} or its Docker engine went down, as in a reboot or power failure");
        let fix = format!("none for the service; if this was unexpected, run `journalctl -b -1 -e` on {node}");
        Diagnosis { replica: Some(id), ..Diagnosis::new(Code::EndedWithEngine, cause, fix) }
    })
}
