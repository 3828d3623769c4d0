//! Holds a request for a short time, instead of rejecting it, while its service has no replica that accepts connections.
//! This happens, for example, when the only replica restarts.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use orca_model::backoff::Backoff;
use tokio::time::Instant;

use crate::mesh::RESTART_WAIT_MAX;
use crate::proxy::routing::table::Service;
use crate::proxy::server::context::RequestContext;
use crate::proxy::server::pacing::PacingPermit;
use crate::proxy::telemetry::metrics::HoldSlot;

/// The pause between two rounds of attempts. It is short relative to process startup at first, then grows, because many
/// requests may be waiting. The first to succeed wakes the others.
const HOLD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(160));

/// A request that waits until its service can be reached.
pub(super) struct Hold<'a> {
    request_context: &'a RequestContext,
    arrived_at: Instant,
    /// When the request started waiting, including a wait before it was interrupted.
    waiting_since: Option<Instant>,
    /// The longest hold of its service so far. It still applies after the replacement has ended, because the first
    /// connections to the new replica may fail.
    service_hold: Option<Duration>,
    /// Held while the request waits.
    slot: Option<HoldSlot>,
    /// Held from the request's release until its response.
    pacing_permit: Option<PacingPermit>,
    /// The number of pauses so far.
    pause_count: u32,
    /// The request is waiting for a replica whose node is restarting.
    pub(super) awaits_restart: bool,
}

impl<'a> Hold<'a> {
    pub(super) fn new(request_context: &'a RequestContext, arrived_at: Instant) -> Hold<'a> {
        Hold {
            request_context,
            arrived_at,
            waiting_since: None,
            service_hold: None,
            slot: None,
            pacing_permit: None,
            pause_count: 0,
            awaits_restart: false,
        }
    }

    /// Frees the slot for another request once a replica has accepted this one.
    pub(super) fn release_slot(&mut self) {
        self.slot = None;
    }

    /// Waits for a new routing table or, if a retry could succeed without one, for a short pause. Then waits until
    /// earlier requests are released. Returns whether to retry.
    pub(super) async fn pause(&mut self, service: &Service, bytes: impl Fn() -> usize) -> bool {
        let request_context = self.request_context;
        let worker = self.request_context.worker();
        let limits = &worker.limits;
        let now = Instant::now();
        let needs_new_table = service.backends.is_empty();

        self.pacing_permit = None;
        if self.slot.is_none() {
            self.slot = worker.metrics.hold(bytes(), limits.held_max, limits.held_bytes_max);
            if self.slot.is_none() {
                return false;
            }
        }

        let waiting_since = *self.waiting_since.get_or_insert(now);
        self.service_hold = self.service_hold.max(service.hold);
        // A request that is retried because its replica was replaced may be older than the hold limit without having
        // waited yet.
        let until = match self.service_hold {
            Some(hold) => (self.arrived_at + hold).max(waiting_since + hold.min(limits.hold_time_max)),
            None => waiting_since + limits.hold_time_max,
        };

        let until = if self.awaits_restart { until.max(waiting_since + RESTART_WAIT_MAX) } else { until };
        if now >= until {
            return false;
        }

        self.pause_count = self.pause_count.saturating_add(1);
        let pause = if needs_new_table { until } else { until.min(now + HOLD_BACKOFF.delay_after(self.pause_count)) };

        // A half-closed client may no longer be reading, so its request is held, but not for a whole replica
        // replacement.
        let abandon_at = waiting_since + limits.hold_time_max;
        let client_closed = poll_fn(|_| match request_context.is_half_closed() && Instant::now() >= abandon_at {
            true => Poll::Ready(()),
            // The worker's tick ensures that this is polled again.
            false => Poll::Pending,
        });

        let should_retry = tokio::select! {
            () = worker.replica_reachable.notified() => true,
            () = tokio::time::sleep_until(pause) => !needs_new_table,
            () = client_closed => false,
        };

        if should_retry {
            self.pacing_permit = worker.pacing.wait(&service.name, until).await;
        }

        should_retry
    }
}
