//! Releases requests that have waited for a replica, a few at a time. Releasing all of them together would overload a
//! replica that has just started and is at its slowest. The next request is released when an earlier one gets its
//! response, or after a short timeout, so that a slow response does not delay the others.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use orca_model::id::ServiceName;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout, timeout_at};

/// The release queues of one worker.
#[derive(Debug)]
pub struct Pacing {
    /// The maximum number of concurrently released requests for each service.
    concurrency_max: usize,
    /// The maximum time that a released request counts toward that limit.
    time_max: Duration,
    services: RefCell<HashMap<ServiceName, Arc<Semaphore>>>,
}

/// A released request. Dropping it releases the next one.
#[derive(Debug)]
pub struct PacingPermit(#[expect(dead_code, reason = "its end is what is waited for")] oneshot::Sender<()>);

impl Pacing {
    pub fn new(concurrency_max: usize, time_max: Duration) -> Pacing {
        Pacing { concurrency_max, time_max, services: RefCell::default() }
    }

    /// Queues behind earlier requests. Returns `None` on timeout, and the request then continues unpaced.
    pub async fn wait(&self, service: &ServiceName, until: Instant) -> Option<PacingPermit> {
        let semaphore = {
            let mut services = self.services.borrow_mut();
            // Both waiting and released requests hold a reference to their service's entry.
            services.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            let entry = services.entry(service.clone());
            Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(self.concurrency_max))))
        };

        let permit = timeout_at(until, semaphore.acquire_owned()).await.ok()?.ok()?;

        let (permit_sender, permit_dropped) = oneshot::channel::<()>();
        let time_max = self.time_max;
        spawn_local(async move {
            // Completion and timeout both release the slot.
            let _ = timeout(time_max, permit_dropped).await;
            drop(permit);
        });

        Some(PacingPermit(permit_sender))
    }
}
