//! The retry state of one request, for the proxy and for requests that Wasm modules send.
//!
//! A request tries replicas in rounds. Within a round it avoids the replicas that did not accept it. At first, a busy
//! module declines the request immediately. Once all modules have declined it, it waits in the queue of the next one.

use orca_model::id::ReplicaId;

use crate::proxy::upstream::wasm::WhenBusy;

/// The attempts of one request in the current round. It allocates only after a failure.
#[derive(Debug, Default)]
pub struct Attempts {
    avoided: Vec<ReplicaId>,
    all_busy: bool,
}

impl Attempts {
    /// The number of failed connection attempts that ends a round.
    pub const CONNECTS_MAX: usize = 3;

    /// The replicas to select only if there is no other.
    pub fn avoided(&self) -> &[ReplicaId] {
        &self.avoided
    }

    /// Whether the current attempt is the last one of a round of this length.
    pub fn is_last(&self, tries_max: usize) -> bool {
        self.avoided.len() + 1 >= tries_max
    }

    pub fn when_busy(&self) -> WhenBusy {
        if self.all_busy { WhenBusy::Wait } else { WhenBusy::Return }
    }

    pub fn avoid(&mut self, replica: ReplicaId) {
        self.avoided.push(replica);
    }

    /// Records that a busy module declined the request. If `all_busy`, the request queues at the next module, which is
    /// selected by weight as if none had been tried.
    pub fn record_returned(&mut self, replica: ReplicaId, all_busy: bool) {
        if all_busy {
            self.all_busy = true;
            self.avoided.clear();
        } else {
            self.avoid(replica);
        }
    }

    /// Starts a new round after the request has waited for a replica.
    pub fn next_round(&mut self) {
        self.avoided.clear();
        self.all_busy = false;
    }
}
