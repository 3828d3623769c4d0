//! An instance that is created before its request arrives. Instantiation is half the cost of a fast module's request.
//!
//! The task that cleans up an instance creates the next one after the response has been sent. Each replica of a fast
//! module, which is one that usually responds within microseconds ([`fast_path`](super::fast_path)), has at most one
//! spare instance, which serves a single request. If instantiation fails or exceeds one time slice, it is abandoned
//! without a report: the next request creates its own instance and gets the error.

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use wasmtime::Store;

use super::bindings::HandlerInstance;
use super::budget::SpareCharge;
use super::deadline::Deadline;
use super::guest::Guest;

/// A replica's slot for a spare instance.
#[derive(Default)]
pub(super) struct SpareSlot(Mutex<Option<SpareInstance>>);

pub(super) struct SpareInstance {
    pub(super) store: Store<Guest>,
    pub(super) instance: HandlerInstance,
    pub(super) deadline: Deadline,
    /// Dropped after the store, whose memory it accounts for.
    pub(super) charge: SpareCharge,
    /// Counts towards the node's limit of spare instances.
    pub(super) _permit: OwnedSemaphorePermit,
}

impl SpareSlot {
    pub(super) fn put(&self, spare: SpareInstance) {
        *self.0.lock() = Some(spare);
    }

    /// Takes the spare instance, if any, and restarts its deadline.
    pub(super) fn take(&self) -> Option<SpareInstance> {
        let spare = self.0.lock().take()?;
        spare.deadline.restart();
        Some(spare)
    }

    pub(super) fn clear(&self) {
        self.0.lock().take();
    }

    pub(super) fn is_present(&self) -> bool {
        self.0.lock().is_some()
    }
}
