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
    arrived: Instant,
    /// When the request started waiting, including a wait before it was interrupted.
    since: Option<Instant>,
    /// Held while the request waits.
    slot: Option<HoldSlot>,
    /// Held from the request's release until its response.
    paced: Option<PacingPermit>,
    /// The number of pauses so far.
    pause_count: u32,
    /// The request is waiting for a replica whose node is restarting.
    pub(super) awaits_restart: bool,
}

impl<'a> Hold<'a> {
    pub(super) fn new(request_context: &'a RequestContext, arrived: Instant) -> Hold<'a> {
        Hold { request_context, arrived, since: None, slot: None, paced: None, pause_count: 0, awaits_restart: false }
    }

    /// Frees the slot for another request once a replica has accepted this one.
    pub(super) fn release_slot(&mut self) {
        self.slot = None;
    }

    /// Waits for a new table or, if a retry could succeed without one, for a short pause. Then waits until earlier
    /// requests are released. Returns whether to retry.
    pub(super) async fn pause(&mut self, service: &Service, bytes: impl Fn() -> usize) -> bool {
        let request_context = self.request_context;
        let worker = self.request_context.worker();
        let limits = &worker.limits;
        let now = Instant::now();
        let needs_new_table = service.backends.is_empty();

        self.paced = None;
        if self.slot.is_none() {
            self.slot = worker.metrics.hold(bytes(), limits.held_max, limits.held_bytes_max);
            if self.slot.is_none() {
                return false;
            }
        }

        let since = *self.since.get_or_insert(now);
        // A request interrupted by a swap may be older than the hold limit without having waited yet.
        let until = match service.hold {
            Some(hold) => (self.arrived + hold).max(since + hold.min(limits.hold_time_max)),
            None => since + limits.hold_time_max,
        };

        let until = if self.awaits_restart { until.max(since + RESTART_WAIT_MAX) } else { until };
        if now >= until {
            return false;
        }

        self.pause_count = self.pause_count.saturating_add(1);
        let pause = if needs_new_table { until } else { until.min(now + HOLD_BACKOFF.delay_after(self.pause_count)) };

        // A half-closed client may no longer be reading, so its request is held, but not through a swap.
        let abandon_at = since + limits.hold_time_max;
        let client_closed = poll_fn(|_| match request_context.is_half_closed() && Instant::now() >= abandon_at {
            true => Poll::Ready(()),
            // The worker's tick ensures that this is polled again.
            false => Poll::Pending,
        });

        let should_retry = tokio::select! {
            () = worker.reachable.notified() => true,
            () = tokio::time::sleep_until(pause) => !needs_new_table,
            () = client_closed => false,
        };

        if should_retry {
            self.paced = worker.pacing.wait(&service.name, until).await;
        }

        should_retry
    }
}
