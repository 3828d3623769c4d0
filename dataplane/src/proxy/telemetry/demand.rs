//! Counts the use of the services that can sleep. The leader stops such a service when the counts of all nodes stay the
//! same, and starts it when a request waits for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::report::traffic::Demand;
use orca_model::route::Upstream;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The counters of one node.
#[derive(Debug, Default)]
pub struct DemandCounters {
    services: Mutex<SortedMap<ServiceName, Arc<DemandCounter>>>,
    waiting: Arc<Notify>,
}

#[derive(Debug, Default)]
pub struct DemandCounter {
    count: AtomicU64,
    open: AtomicU32,
    waiting: Arc<Notify>,
}

/// Keeps a service awake until it is dropped.
#[derive(Debug)]
pub struct DemandGuard(Arc<DemandCounter>);

impl DemandCounters {
    /// `None` for a service that cannot sleep.
    pub fn counter(&self, name: &ServiceName, upstream: &Upstream) -> Option<Arc<DemandCounter>> {
        let new = || Arc::new(DemandCounter { waiting: Arc::clone(&self.waiting), ..DemandCounter::default() });
        upstream.endpoint.can_sleep.then(|| Arc::clone(self.services.lock().entry(name.clone()).or_insert_with(new)))
    }

    /// Also forgets the counters that no table has anymore.
    pub fn read(&self) -> SortedMap<ServiceName, Demand> {
        let mut services = self.services.lock();
        services.retain(|_, counter| Arc::strong_count(counter) > 1);

        let demands = services.iter().map(|(name, counter)| {
            // A request that ends between the two reads is in the count.
            let open = counter.open.load(Ordering::SeqCst);
            (name.clone(), Demand { open, count: counter.count.load(Ordering::SeqCst) })
        });
        demands.filter(|(_, demand)| demand.count > 0).collect()
    }

    /// Completes when a request has started to wait for a service without a replica. Only one task may call it.
    pub async fn wait_for_request(&self) {
        self.waiting.notified().await;
    }
}

impl DemandCounter {
    pub fn begin(self: &Arc<Self>, has_replica: bool) -> DemandGuard {
        self.count.fetch_add(1, Ordering::SeqCst);
        if self.open.fetch_add(1, Ordering::SeqCst) == 0 && !has_replica {
            self.waiting.notify_one();
        }
        DemandGuard(Arc::clone(self))
    }
}

impl Drop for DemandGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::SeqCst);
    }
}
