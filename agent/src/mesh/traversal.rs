//! Finds a [route](super::route) to each peer that NAT separates from this node. All candidates are probed
//! concurrently, the preferred ones with a head start, and the first that responds is selected. A direct route is kept
//! while it works; a relayed one is replaced as soon as a direct one is found.

use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::report::peers::LinkStatus;
use orca_task::SpawnBoxed as _;
use orca_wire::Endpoint;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::Shared;
use super::probe::Prober;
use super::route::{Candidates, Route};

/// The head start of each candidate over the next one.
const CANDIDATE_DELAY: Duration = Duration::from_millis(100);
/// The head start of direct routes. It exceeds the interval of the peer's probes, which reveal its source address.
const RELAY_DELAY: Duration = Duration::from_millis(1_500);
/// The pause between searches while the peer is unreachable.
const FAILURE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause between searches for a direct route while a relay works.
const DIRECT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Keeps one task for each peer behind NAT, until the mesh thread ends. New candidates restart the task.
pub(super) async fn run(shared: Arc<Shared>, endpoint: Endpoint) {
    let mut changes = shared.routes.subscribe();
    let mut tasks: SortedMap<Candidates, JoinHandle<()>> = SortedMap::new();
    loop {
        let current = changes.borrow_and_update().candidates();
        tasks.retain(|candidates, task| {
            let is_current = current.contains(candidates);
            if !is_current {
                task.abort();
            }
            is_current
        });

        for candidates in current {
            tasks
                .entry(candidates.clone())
                .or_insert_with(|| orca_task::spawn(maintain_route(Arc::clone(&shared), endpoint.clone(), candidates)));
        }

        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn maintain_route(shared: Arc<Shared>, endpoint: Endpoint, candidates: Candidates) {
    let node = candidates.node;
    let mut links = shared.probes.links();
    loop {
        // A process that has handed over probes no peer, and must open no further connection.
        let status = links.borrow_and_update().iter().find(|link| link.node == node).map(|link| link.status.clone());
        let is_failing = matches!(status, Some(LinkStatus::Unreachable { .. }));
        if status.is_some() {
            let attempts = start_attempts(&shared, &endpoint, &candidates, is_failing);
            if let Some(route) = first_working_route(attempts).await {
                shared.select_route(node, route);
            }
        }

        // Both a change and the timeout start the next round.
        let _ = timeout(if is_failing { FAILURE_RETRY_DELAY } else { DIRECT_RETRY_DELAY }, links.changed()).await;
    }
}

/// Probes the routes that would be better than the selected one.
fn start_attempts(
    shared: &Shared,
    endpoint: &Endpoint,
    candidates: &Candidates,
    is_failing: bool,
) -> JoinSet<Option<Route>> {
    let routes = shared.routes.borrow();
    let selected = routes.selected(candidates.node);
    let is_relayed = selected.is_some_and(|route| route.relay.is_some());
    let is_current = selected.is_some_and(|route| is_relayed || candidates.addresses.contains(&route.address));
    let needs_route = is_failing || !is_current;

    let mut attempts = JoinSet::new();
    let mut delay = Duration::ZERO;
    for &address in candidates.addresses.iter().filter(|_| needs_route || is_relayed) {
        attempts.spawn_boxed(try_route(endpoint.clone(), candidates.node, Route { address, relay: None }, delay));
        delay += CANDIDATE_DELAY;
    }

    if !is_relayed {
        delay = RELAY_DELAY;
    }
    for route in candidates.relays.iter().filter(|_| needs_route).filter_map(|relay| routes.route_through(*relay)) {
        attempts.spawn_boxed(try_route(endpoint.clone(), candidates.node, route, delay));
        delay += CANDIDATE_DELAY;
    }
    attempts
}

async fn try_route(endpoint: Endpoint, node: NodeId, route: Route, delay: Duration) -> Option<Route> {
    sleep(delay).await;
    Prober::new(endpoint, node, route).probe().await.is_ok().then_some(route)
}

/// The remaining attempts are cancelled.
async fn first_working_route(mut attempts: JoinSet<Option<Route>>) -> Option<Route> {
    while let Some(result) = attempts.join_next().await {
        if let Ok(Some(route)) = result {
            return Some(route);
        }
    }
    None
}
