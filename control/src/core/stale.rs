//! Serves reads from this server's own state when the cluster has no quorum.
//!
//! The ordinary handler runs inside [`scope`], where [`Core::read`] and [`Core::overview`] return the local state
//! instead of waiting for a leader. Tasks that a handler spawns are outside the scope. Only the leader receives reports,
//! so the `mask_*` functions replace every conclusion that depends on them with "unknown".

use std::sync::Arc;

use orca_cluster::inventory::Inventory;
use orca_model::collections::SortedSet;
use orca_model::diagnosis::ask::{AskResult, Cause, Confidence, Evidence, Kind};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::NodeId;
use orca_model::postgres::standby::Mode;
use orca_model::state::NodeRole;
use orca_model::status::{NodeCondition, NodeStatus, ServiceState, ServiceStatus};
use orca_wire::message::client::Staleness;

use super::Core;
use crate::clock::{monotonic_now, now};
use crate::leader::Overview;

/// The next step for a cluster without quorum.
pub const RESTORE_QUORUM_HINT: &str = "start the stopped servers, or restore UDP connectivity between the servers; if most are lost permanently, run `orca recover` on a surviving server";

tokio::task_local! {
    static STALE: ();
}

/// Runs a request handler on the local state.
pub async fn scope<T>(handler: impl Future<Output = T>) -> T {
    STALE.scope((), handler).await
}

/// Whether the current request is served from the local state.
pub fn is_active() -> bool {
    STALE.try_with(|_| ()).is_ok()
}

pub fn staleness(core: &Core) -> Staleness {
    let metrics = core.raft.metrics();
    let index = metrics.applied_index.unwrap_or(0);
    let unapplied = metrics.last_index.unwrap_or(0).saturating_sub(index);
    Staleness { server: local_server_name(core), index, unapplied }
}

fn local_server_name(core: &Core) -> String {
    core.raft.state().node_name(core.raft.id().node())
}

/// The local state, the Raft voters and the last contact with each node. It contains no reports.
pub fn overview(core: &Core) -> Overview {
    let mut inventory = Inventory::new(monotonic_now());
    inventory.record_clock(now(), monotonic_now());
    inventory.record_voters(core.raft.metrics().voters.iter().map(|voter| voter.node()).collect());
    for (node, at) in core.sessions.inbox.contacts() {
        inventory.record_contact(node, at);
    }

    let published = Overview::clone(&core.overview.borrow());
    Overview { state: core.raft.state(), inventory: Arc::new(inventory), ..published }
}

/// The nodes whose agents have a session with this server and still send heartbeats.
fn connected_nodes(core: &Core) -> SortedSet<NodeId> {
    let inventory = overview(core).inventory;
    core.sessions
        .connected_nodes()
        .into_iter()
        .filter(|node| !inventory.is_unreachable(*node, monotonic_now()))
        .collect()
}

/// A node without a session may be running on the other side of a partition.
pub fn mask_nodes(core: &Core, nodes: &mut [NodeStatus]) {
    let connected = connected_nodes(core);
    for node in nodes {
        node.is_leader = false;
        node.condition = if connected.contains(&node.id) { NodeCondition::Alive } else { NodeCondition::Unknown };
    }
}

/// Marks a service's state as unknown, unless it is stopped or being removed, which the log alone shows. The replicas'
/// phases are already unknown without reports.
pub fn mask_service(service: &mut ServiceStatus) {
    if !matches!(service.state, ServiceState::Stopped | ServiceState::Removing) {
        service.state = ServiceState::Unknown;
    }
    service.diagnosis.take_if(|why| !matches!(why.code, Code::Stopped | Code::Removing));
    service.waiting.clear();
    service.requests = None;
    if let Some(standby) = &mut service.standby {
        standby.protected = false;
        standby.failover_possible = Some(false);

        let mut reason = "the cluster has no quorum, so no failover is possible".to_owned();
        if let Some(node) = standby.standby_node.as_ref().filter(|_| standby.state != Mode::Alone) {
            reason += &format!(", and all commits wait while the standby on {node} is down");
            service.diagnosis.get_or_insert_with(|| Diagnosis::new(Code::Unprotected, &reason, RESTORE_QUORUM_HINT));
        }
        standby.reason = Some(reason);
    }
}

/// The cause, as far as this server knows it, and the next step.
pub fn explain_missing_quorum(core: &Core) -> (String, String) {
    let server = local_server_name(core);
    let cause = format!("{server} cannot reach a quorum of servers");
    let Some(other) = core.peers.clock_conflict() else { return (cause, RESTORE_QUORUM_HINT.to_owned()) };

    let other = core.raft.state().node_name(other);
    let fix = format!("synchronize the clocks of {server} and {other} with NTP: timedatectl set-ntp true");
    (format!("{cause}, because the clock of {other} differs too much from its own"), fix)
}

/// The result of every diagnosis: the missing quorum is the only problem that this server can establish.
pub fn diagnosis(core: &Core) -> AskResult {
    let state = core.raft.state();
    let connected = connected_nodes(core);
    let server_name = local_server_name(core);

    let (cause, fix) = explain_missing_quorum(core);
    let text = format!("{cause}, so the health of the services is unknown");
    let mut diagnosis =
        AskResult { at: now(), summary: text.clone(), services: Vec::new(), causes: Vec::new(), evidence: Vec::new() };

    let absent = state.nodes.iter().filter(|(id, node)| node.role == NodeRole::Server && !connected.contains(*id));
    let mut evidence = Vec::new();
    for (_, node) in absent {
        let text = format!("server {} at {} is not connected to {server_name}", node.name, node.address);
        evidence.push(diagnosis.number(Evidence { number: 0, kind: Kind::Observation, at: None, service: None, text }));
    }

    diagnosis.causes.push(Cause { text, confidence: Confidence::Certain, service: None, fix: Some(fix), evidence });
    diagnosis
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_scope_covers_one_handler_and_not_the_tasks_that_it_spawns() {
        let handler = async { (is_active(), tokio::spawn(async { is_active() }).await.unwrap()) };
        assert_eq!(scope(handler).await, (true, false));
        assert!(!is_active());
    }
}
