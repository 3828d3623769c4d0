//! Decides which replicas keep their traffic although their probes time out.
//!
//! A probe waits in the same queue as requests, so it times out on an overloaded replica. Removing that replica helps
//! while another one has capacity. Removing the last ones would turn slow responses into errors.

use orca_model::collections::SortedMap;
use orca_model::desired::ProbeTimeoutPolicy;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::traffic::Counters;
use orca_model::route::Tables;

use super::ServiceList;
use crate::view::View;

/// The replicas of these services whose policy is not the default. `latest_traffic` returns a service's counts of the
/// last few seconds.
pub fn policies(
    view: View<'_>,
    services: &ServiceList<'_>,
    tables: &Tables,
    latest_traffic: impl Fn(&ServiceName) -> Counters,
) -> SortedMap<ReplicaId, ProbeTimeoutPolicy> {
    let mut policies = SortedMap::new();
    for &(name, _) in services {
        let Some(upstream) = tables.services.get(name) else { continue };
        let backends = &upstream.backends;
        if backends.is_empty() || !backends.iter().all(|backend| is_slow(view, backend.replica)) {
            continue;
        }

        // `statuses` counts responses by class, 1xx to 5xx. Only 2xx to 4xx show that a replica responds: a 5xx status
        // may come from the proxy, which responds for a replica that hangs.
        let [_, responses @ .., _] = latest_traffic(name).statuses;
        let is_responding = responses.iter().any(|count| *count > 0);
        let policy = if is_responding { ProbeTimeoutPolicy::Ignore } else { ProbeTimeoutPolicy::Extend };
        policies.extend(backends.iter().map(|backend| (backend.replica, policy)));
    }
    policies
}

/// Whether the latest probes of this replica have timed out.
fn is_slow(view: View<'_>, replica: ReplicaId) -> bool {
    let Some(placement) = view.state.placements.get(&replica) else { return false };
    view.inventory.replica(placement.node, replica).is_some_and(|report| report.consecutive_probe_timeouts() > 0)
}
