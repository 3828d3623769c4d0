//! Determines which logs a search may read, and where they are. Every node can hold requests and the output of past
//! replicas, so a search of services goes to all nodes.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::state::State;
use orca_wire::message::agent::{AgentRpc, PastLogs};
use orca_wire::message::client::Refused;
use orca_wire::message::logs::{LogSelection, LogSource, LogTarget, NodeLogSource, ServiceScope};
use tokio::time::timeout;
use tracing::warn;

use super::feed::{Location, Locations};
use crate::auth::{Action, Caller, Object, Verb};
use crate::core::{Core, find_node};
use crate::refusal::{no_service, not_found, operation_failed};

/// The timeout for nodes to list the replicas whose logs they still have.
const PAST_LOGS_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Scope {
    pub source: NodeLogSource,
    pub locations: Locations,
    /// Whether the search concerns only a removed replica, which writes no more lines.
    pub is_finished: bool,
}

pub fn authorize(core: &Core, caller: &Caller, source: &LogSource) -> Result<(), Refused> {
    match source {
        LogSource::Node(_) => core.authorize(caller, Action::READ_NODE_LOGS, Object::Cluster),
        LogSource::Output(targets) | LogSource::Requests(targets) if targets.is_empty() => {
            core.authorize(caller, Verb::Logs, caller.scope())
        }
        LogSource::Output(targets) | LogSource::Requests(targets) => {
            targets.iter().try_for_each(|target| core.authorize(caller, Verb::Logs, Object::Project(target.project())))
        }
    }
}

pub async fn resolve(
    core: &Core,
    caller: &Caller,
    state: &State,
    source: &LogSource,
    selection: &LogSelection,
) -> Result<Scope, Refused> {
    let targets = match source {
        LogSource::Node(name) => return resolve_node(state, name),
        LogSource::Output(targets) | LogSource::Requests(targets) => targets,
    };

    // A client that only follows does not receive the output of removed replicas, unless it names them.
    let includes_past = !selection.follow || selection.since.is_some();
    let mut services = Vec::new();
    let mut current = SortedSet::new();
    for (service, replicas) in select_replicas(caller, state, targets)? {
        let existing = current_locations(core, state, &service, &replicas);
        services.push(ServiceScope {
            current: existing.iter().map(|location| location.replica).collect(),
            includes_past: includes_past || !replicas.is_empty(),
            history_start: caller.projects.as_ref().and_then(|_| state.log_history_start(&service.project)),
            service,
            replicas,
        });
        current.extend(existing);
    }

    for scope in &services {
        let is_removed = !state.services.contains_key(&scope.service);
        if is_removed && (selection.follow || !Box::pin(has_stored_output(core, state, scope)).await) {
            return Err(no_service(&scope.service));
        }
    }

    let nodes = state.nodes.keys().copied().filter(|node| !state.is_witness(*node)).collect();
    let mut locations = Locations { nodes, current, ..Locations::default() };
    if matches!(source, LogSource::Requests(_)) {
        let includes_unrouted = targets.is_empty() && caller.projects.is_none();
        let source = NodeLogSource::Requests { services, includes_unrouted };
        return Ok(Scope { source, locations, is_finished: false });
    }

    let is_single = matches!(targets.as_slice(), [LogTarget::Service(_) | LogTarget::Replica(..)]);
    let lacks_replicas = is_single && locations.current.is_empty();
    // This waits for the agents just after the server's start, when their logs would otherwise be reported as unreachable.
    let workers = core.sessions.workers().await;
    // The nodes find past replicas themselves, so they are queried only to detect that there is no log.
    if lacks_replicas {
        locations.past = past_locations(core, state, &workers, &services).await;
    }

    let mut is_finished = false;
    if let Some(scope) = services.first().filter(|_| is_single) {
        is_finished = lacks_replicas && !scope.replicas.is_empty();
        if is_finished || !selection.follow {
            check_readable(core, state, scope, &locations)?;
        }
    }
    if let Some(holders) = known_holders(&services, &locations) {
        locations.nodes = holders;
    }
    Ok(Scope { source: NodeLogSource::Output(services), locations, is_finished })
}

/// Whether a node has logs of a service that was removed or renamed. The list of replicas has no times, so it must not
/// reveal the services of an earlier project.
async fn has_stored_output(core: &Core, state: &State, scope: &ServiceScope) -> bool {
    if scope.history_start.is_some() {
        return false;
    }

    let workers = core.sessions.workers().await;
    !past_locations(core, state, &workers, std::slice::from_ref(scope)).await.is_empty()
}

/// The only nodes that must be searched, if the search names its replicas and all of them were found.
fn known_holders(services: &[ServiceScope], locations: &Locations) -> Option<SortedSet<NodeId>> {
    let listed = locations.current.iter().chain(&locations.past);
    let found: SortedSet<ReplicaId> = listed.clone().map(|location| location.replica).collect();
    let is_complete = services.iter().all(|scope| !scope.replicas.is_empty() && scope.replicas.is_subset(&found));
    is_complete.then(|| listed.map(|location| location.node).collect())
}

fn resolve_node(state: &State, name: &str) -> Result<Scope, Refused> {
    let node = find_node(state, name)?;
    let locations = Locations { nodes: SortedSet::from([node]), ..Locations::default() };
    Ok(Scope { source: NodeLogSource::Node, locations, is_finished: false })
}

/// The selected services, each with its selected replicas. An empty set selects all replicas.
fn select_replicas(
    caller: &Caller,
    state: &State,
    targets: &[LogTarget],
) -> Result<SortedMap<ServiceName, SortedSet<ReplicaId>>, Refused> {
    let mut whole_services = SortedSet::new();
    let mut selected = SortedMap::<ServiceName, SortedSet<ReplicaId>>::new();
    if targets.is_empty() {
        whole_services.extend(state.services.keys().filter(|name| caller.can_see(state.owner(&name.project))));
    }

    for target in targets {
        match target {
            LogTarget::Project(project) => {
                let services: Vec<&ServiceName> =
                    state.services.keys().filter(|name| name.project == *project).collect();
                if services.is_empty() {
                    let hint = Some("`orca ls` lists all projects");
                    return Err(not_found(format!("no project `{project}` has services"), hint));
                }
                whole_services.extend(services);
            }
            LogTarget::Service(service) => {
                whole_services.insert(service);
            }
            LogTarget::Replica(service, replica) => {
                selected.entry(service.clone()).or_default().insert(*replica);
            }
        }
    }

    selected.extend(whole_services.into_iter().map(|service| (service.clone(), SortedSet::new())));
    Ok(selected)
}

/// The replicas that are placed, and those that a node still reports.
fn current_locations(
    core: &Core,
    state: &State,
    service: &ServiceName,
    selected: &SortedSet<ReplicaId>,
) -> Vec<Location> {
    let placed = state.placements_of(service).map(|(replica, placement)| (replica, placement.node));
    let mut replicas: Vec<(ReplicaId, NodeId)> = placed.collect();
    let overview = core.overview.borrow();
    for (node, observed) in overview.inventory.all() {
        let reported = observed.replicas.iter().filter(|(_, report)| report.service == *service);
        replicas.extend(reported.map(|(replica, _)| (*replica, node)));
    }

    replicas.retain(|(replica, _)| selected.is_empty() || selected.contains(replica));
    replicas.into_iter().map(|(replica, node)| Location { node, service: service.clone(), replica }).collect()
}

/// The removed replicas whose logs these nodes still have.
async fn past_locations(
    core: &Core,
    state: &State,
    nodes: &[NodeId],
    services: &[ServiceScope],
) -> SortedSet<Location> {
    let mut requests = Vec::new();
    for scope in services.iter().filter(|scope| scope.includes_past) {
        for node in nodes {
            requests.push(list_past(core, *node, scope));
        }
    }

    let mut past: SortedSet<Location> = join_all(requests).await.into_iter().flatten().collect();
    past.retain(|location| !state.placements.contains_key(&location.replica));
    past
}

async fn list_past(core: &Core, node: NodeId, scope: &ServiceScope) -> Vec<Location> {
    let rpc = AgentRpc::PastLogs(scope.service.clone());
    let response = async { core.call_agent(node, &rpc).await.ok()?.next::<PastLogs>().await.ok()? };
    let mut replicas = match timeout(PAST_LOGS_TIMEOUT, response).await {
        Ok(Some(PastLogs::Found(replicas))) => replicas,
        Ok(Some(PastLogs::Failed { reason })) => {
            warn!(node = %core.raft.state().node_name(node), reason, "the logs of removed replicas cannot be read");
            SortedSet::new()
        }
        Ok(None) | Err(_) => SortedSet::new(),
    };

    // The node may also have the logs of older replicas than those of a full list.
    if let Some(oldest) = replicas.first().copied().filter(|_| replicas.len() >= PastLogs::REPLICAS_MAX) {
        replicas.extend(scope.replicas.iter().copied().filter(|replica| *replica < oldest));
    }
    replicas.retain(|replica| scope.replicas.is_empty() || scope.replicas.contains(replica));
    replicas.into_iter().map(|replica| Location { node, service: scope.service.clone(), replica }).collect()
}

/// Refuses a search of one service or replica that has no log on a connected node.
fn check_readable(core: &Core, state: &State, scope: &ServiceScope, locations: &Locations) -> Result<(), Refused> {
    let connected = core.sessions.connected_nodes();
    let all = locations.current.iter().chain(&locations.past);
    let holders: SortedSet<NodeId> = all.map(|location| location.node).collect();
    let service = &scope.service;

    if holders.is_empty() {
        let unreachable = locations.nodes.iter().filter(|node| !connected.contains(node));
        let names: Vec<String> = unreachable.map(|node| state.node_name(*node)).collect();
        let note = match names.is_empty() {
            true => String::new(),
            false => format!("; nodes that are not connected were not searched: {}", names.join(", ")),
        };
        return Err(match scope.replicas.first() {
            Some(replica) => {
                let history = format!("`orca history {service}` shows the last log lines of failed replicas");
                let hint = format!("`orca ps` lists its replicas; {history}");
                not_found(format!("{service} has no replica {replica}, and no node has its log{note}"), Some(&hint))
            }
            None => {
                let hint = Some("`orca why` shows the reason; `orca logs -f` waits for a replica");
                not_found(format!("{service} currently has no replica{note}"), hint)
            }
        });
    }

    // Other nodes may hold the logs of past replicas.
    let has_other_logs = scope.replicas.is_empty() && locations.nodes.iter().any(|node| connected.contains(node));
    match holders.first() {
        Some(node) if !has_other_logs && !holders.iter().any(|node| connected.contains(node)) => {
            Err(operation_failed(format!("the logs are on {}, which is not connected", state.node_name(*node))))
        }
        Some(_) | None => Ok(()),
    }
}
