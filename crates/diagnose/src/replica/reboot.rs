//! Recognizes a container that stopped with its machine, so that the exit is not attributed to the application.

use std::time::Duration;

use orca_cluster::inventory::REPORT_INTERVAL;
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::human::age;
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Exit, ExitReason};
use orca_model::state::Placement;
use orca_model::time::Timestamp;

use crate::finding::Finding;

/// The time after a node's start in which it discovers the containers that stopped with the machine.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Diagnoses an exit that was caused by a shutdown of the node.
pub fn diagnose_node_shutdown(view: View<'_>, id: ReplicaId, exit: &Exit) -> Option<Finding> {
    let placement = view.state.placements.get(&id)?;
    let node = view.state.node_name(placement.node);
    let cause = if exit.ended_by_reboot {
        let uptime = age(Duration::from_millis(exit.after_ms));
        format!("it had run for {uptime} when {node} was rebooted or lost power")
    } else if precedes_node_start(view, placement, exit) {
        format!("it stopped when {node} or its Docker engine went down, as in a reboot or power failure")
    } else {
        return None;
    };

    let fix = format!("none for the service; if this was unexpected, run `journalctl -b -1 -e` on {node}");
    Some(Finding { replica: Some(id), ..Finding::new(Code::EndedWithEngine, cause, fix) })
}

/// Infers a shutdown that the node has not recognized, because it booted with a wrong clock.
///
/// Docker reports exit code 255 for a container that was running when the machine stopped. An orderly shutdown sends
/// SIGTERM or SIGKILL before the node's next start.
fn precedes_node_start(view: View<'_>, placement: &Placement, exit: &Exit) -> bool {
    let node_report = view
        .inventory
        .node_report(placement.node)
        .filter(|node_report| node_report.traffic.started != Timestamp::default());
    let Some(node_report) = node_report else { return false };

    // The proxy starts with the node's process, so its start time gives the node's uptime.
    let uptime = node_report.at.since(node_report.traffic.started);
    let exit_age = view.now.since(exit.at);
    let is_from_before_start = match exit.code {
        255 => exit_age + DISCOVERY_PERIOD >= uptime && view.now.since(placement.since) > uptime + REPORT_INTERVAL,
        137 | 143 => exit_age > uptime + REPORT_INTERVAL,
        _ => false,
    };

    exit.end_reason == ExitReason::ProcessExited && !exit.out_of_memory && is_from_before_start
}
