//! Collects the proxy's samples of requests. While no request is open, only the services whose counters have changed
//! are visited, so idle ones cost nothing.

use std::sync::Arc;

use orca_cluster::request_history::RequestHistory;
use orca_dataplane::DataPlane;
use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::report::requests::ServiceRequests;
use orca_model::report::traffic::Traffic;
use orca_model::shared::{CowMap, changed_keys};
use orca_model::time::Timestamp;

#[derive(Debug)]
pub(super) struct RequestMeter {
    history: RequestHistory,
    /// The services that had requests in the last sample. They are visited once more, because the proxy frees a
    /// service's buffers only when a visit finds them empty.
    active: SortedSet<ServiceName>,
}

impl RequestMeter {
    pub(super) fn new(history: RequestHistory) -> RequestMeter {
        RequestMeter { history, active: SortedSet::new() }
    }

    /// Adds the proxy's new samples to the history, and returns the recent requests of each service. `previous` and
    /// `current` are the proxy's counters at the last call and now.
    pub(super) fn sample(
        &mut self,
        dataplane: &DataPlane,
        previous: &Traffic,
        current: &Traffic,
        now: Timestamp,
    ) -> CowMap<ServiceName, Arc<ServiceRequests>> {
        let mut services = std::mem::take(&mut self.active);
        services.extend(changed_keys(&previous.services, &current.services).into_iter().cloned());

        // A request that its client has abandoned is sampled before it ends, and changes no counter. All services are
        // therefore visited while an HTTP request is open. `requests` also counts TCP connections and UDP flows.
        let has_open_request =
            current.in_flight.values().any(|open| open.requests > open.connections.saturating_add(open.flows));
        if has_open_request {
            services.extend(current.services.keys().cloned());
        }

        let samples = dataplane.take_request_samples(&services, now);
        self.active = samples.iter().map(|(source, _)| source.service.clone()).collect();
        self.history.advance(samples, now)
    }
}
