//! Sizes the receive window of an HTTP/2 connection. An upload moves at most one window for each round trip, but every
//! byte of a window may have to be buffered. A connection therefore starts with the smallest window, and grows it from
//! a budget that all connections share while its request bodies are being consumed.
//!
//! An advertised window cannot be revoked, so it counts against the budget until the client has used it. A body of known
//! length is never granted more than its remainder, and leaves nothing reserved when it ends.
//!
//! Unread data occupies the connection's window, so a few stalled bodies could block all others. When that happens, the
//! connection is restricted: every stream gets the smallest window, and that much of each body is buffered outside the
//! budget, as it would be on a connection of its own.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use parking_lot::Mutex;

use super::h2_buffer::ReceiveBuffer;

/// The initial window of a connection (RFC 9113, section 6.9.2). It does not count against the budget.
const CONNECTION_BYTES_MIN: u32 = 65_535;
/// The window of one stream, which limits an upload to 40 MiB/s at a round-trip time of 50 ms.
pub const STREAM_BYTES_MAX: u32 = 2 << 20;
/// The window of one stream of a restricted connection.
const STREAM_BYTES_MIN: u32 = CONNECTION_BYTES_MIN;
/// A restriction ends when the bodies together have at most this many unread bytes.
const UNRESTRICTED_UNREAD_MAX: u64 = 16 << 10;
/// The total for all connections of the process.
const BUDGET_BYTES: u32 = 32 << 20;
/// A connection gets at most this fraction of the budget that the others leave, so a new upload always gets a part.
const BUDGET_DIVISOR: u32 = 8;
/// The window that a body earns for each byte consumed recently. It reaches the maximum in three round trips.
const GROWTH_FACTOR: u64 = 4;
/// How often the count of recently consumed bytes is halved, so that a slow, long-lived stream keeps a small window.
const HALF_LIFE_MS: u64 = 250;

/// The bytes of window that all connections have reserved.
#[derive(Debug, Default)]
pub struct WindowBudget(Mutex<u32>);

/// The receive window of one connection.
#[derive(Debug)]
pub struct ReceiveWindow {
    reservation: Reservation,
    /// Shared with the bodies, which a module may consume on another thread.
    bodies: Arc<Mutex<Bodies>>,
    /// When the counts were last halved, by the worker's clock.
    halved_at: u64,
    /// The size that was last applied.
    target: u32,
    is_restricted: bool,
}

/// A connection's part of the budget. Both sizes exclude [`CONNECTION_BYTES_MIN`].
#[derive(Debug)]
struct Reservation {
    budget: Arc<WindowBudget>,
    /// The size to which the window is replenished.
    target: u32,
    /// Exceeds the target while the client has not used a larger window that was advertised earlier.
    reserved: u32,
}

#[derive(Debug, Default)]
struct Bodies {
    open: Vec<OpenBody>,
    /// Bytes consumed since the last adjustment.
    consumed: u64,
}

#[derive(Debug)]
struct OpenBody {
    id: u32,
    buffer: ReceiveBuffer,
    demand: Demand,
    /// The connection was restricted, and the client has not acknowledged the smaller window.
    awaits_smaller_window: bool,
}

/// The needs of all bodies of a connection, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    unread: u64,
    /// The part of `unread` that is buffered outside the budget.
    exempt: u64,
    /// The part of `unread` for which the window is extended from the budget.
    held: u64,
    /// The window from the budget, including `held`.
    desired: u64,
}

/// The progress of one request body.
#[derive(Debug, Clone, Copy)]
struct Demand {
    /// The unconsumed bytes, if the length is known.
    remaining: Option<u64>,
    /// Bytes consumed recently.
    recent_bytes: u64,
}

/// The receiving half of a stream. Consuming its data replenishes and grows the connection's window.
#[derive(Debug)]
pub struct ReceiveStream {
    id: u32,
    remaining: Option<u64>,
    bodies: Arc<Mutex<Bodies>>,
}

impl ReceiveWindow {
    pub fn new(budget: Arc<WindowBudget>) -> ReceiveWindow {
        ReceiveWindow {
            reservation: Reservation::new(budget),
            bodies: Arc::default(),
            halved_at: 0,
            target: CONNECTION_BYTES_MIN,
            is_restricted: false,
        }
    }

    /// Registers a request body and its declared length.
    pub fn open(&self, stream: RecvStream, length: Option<u64>) -> ReceiveStream {
        let id = stream.stream_id().as_u32();
        let buffer = ReceiveBuffer::new(stream);
        let demand = Demand { remaining: length, recent_bytes: 0 };
        self.bodies.lock().open.push(OpenBody { id, buffer, demand, awaits_smaller_window: self.is_restricted });

        ReceiveStream { id, remaining: length, bodies: Arc::clone(&self.bodies) }
    }

    /// Moves the unread frames of all bodies out of `h2`.
    pub fn collect_frames(&self) {
        for body in &mut self.bodies.lock().open {
            body.buffer.collect_frames();
        }
    }

    /// Returns the new target size of the window if it has changed. Apply it before the connection writes again.
    ///
    /// `resize_streams` sets the window of all streams, and returns whether that is possible now.
    pub fn adjust(&mut self, now: u64, resize_streams: impl FnOnce(u32) -> bool) -> Option<u32> {
        let halvings = u32::try_from(now.saturating_sub(self.halved_at) / HALF_LIFE_MS).unwrap_or(u32::MAX);
        if halvings > 0 {
            self.halved_at = now;
        }

        let mut bodies = self.bodies.lock();
        for body in &mut bodies.open {
            body.demand.recent_bytes = body.demand.recent_bytes.checked_shr(halvings).unwrap_or(0);
            body.update_smaller_window();
        }

        let consumed = saturating_u32(std::mem::take(&mut bodies.consumed));
        let mut usage = bodies.usage(self.is_restricted);
        self.reservation.resize(saturating_u32(usage.desired), saturating_u32(usage.held), consumed);

        // Windows shrink only while the client can send nothing. Some clients reserve window for a frame, acknowledge
        // the setting and then send the frame, for which `h2` would reset the stream.
        let should_restrict = if self.is_restricted {
            usage.unread > UNRESTRICTED_UNREAD_MAX
        } else {
            usage.held >= u64::from(CONNECTION_BYTES_MIN + self.reservation.reserved)
        };

        let stream_bytes = if should_restrict { STREAM_BYTES_MIN } else { STREAM_BYTES_MAX };
        if should_restrict != self.is_restricted && resize_streams(stream_bytes) {
            self.is_restricted = should_restrict;
            for body in &mut bodies.open {
                body.awaits_smaller_window = should_restrict;
            }

            usage = bodies.usage(should_restrict);
            self.reservation.resize(saturating_u32(usage.desired), saturating_u32(usage.held), 0);
        }
        drop(bodies);

        let target = CONNECTION_BYTES_MIN + self.reservation.target + saturating_u32(usage.exempt);
        (std::mem::replace(&mut self.target, target) != target).then_some(target)
    }

    /// Whether the streams have the smallest window, because unread bodies have filled that of the connection.
    pub fn is_restricted(&self) -> bool {
        self.is_restricted
    }

    /// Whether the connection holds an unused window while the budget is scarce. Only closing it frees that window.
    pub fn is_wasteful(&self) -> bool {
        self.reservation.is_wasteful()
    }
}

impl Bodies {
    fn usage(&mut self, is_restricted: bool) -> Usage {
        // A body that is not being consumed must not take the window that the other bodies need.
        let is_shared = is_restricted || self.open.len() > 1;
        let mut usage = Usage::default();

        for body in &mut self.open {
            let unread = if is_shared { body.buffer.unread_bytes() as u64 } else { 0 };
            let exempt = if is_restricted { unread.min(u64::from(STREAM_BYTES_MIN)) } else { 0 };
            usage.unread += unread;
            usage.exempt += exempt;
            usage.held += unread - exempt;
            usage.desired += body.demand.bytes(unread - exempt);
        }

        usage
    }

    fn position(&self, id: u32) -> usize {
        self.open.iter().position(|body| body.id == id).expect("a body is listed until its stream is dropped")
    }

    fn find(&mut self, id: u32) -> &mut OpenBody {
        let index = self.position(id);
        &mut self.open[index]
    }
}

impl OpenBody {
    /// `h2` sends no WINDOW_UPDATE for an amount that is small relative to the window, and does not reconsider that when
    /// the window shrinks. A body whose data has all been read would never receive more.
    fn update_smaller_window(&mut self) {
        if !self.awaits_smaller_window {
            return;
        }

        let flow = self.buffer.flow_control();
        let window = flow.available_capacity().saturating_add_unsigned(flow.used_capacity());
        if window <= STREAM_BYTES_MIN as isize {
            self.awaits_smaller_window = false;
            self.buffer.release(0);
        }
    }
}

impl Reservation {
    fn new(budget: Arc<WindowBudget>) -> Reservation {
        Reservation { budget, target: 0, reserved: 0 }
    }

    /// Moves the target as close to `desired` as the budget allows, after `consumed` bytes of the window were used.
    /// The `held` bytes are buffered already, so they keep their reservation when other connections reduce the share.
    fn resize(&mut self, desired: u32, held: u32, consumed: u32) {
        if desired == self.target && (consumed == 0 || self.reserved == 0) {
            return;
        }
        let mut total = self.budget.0.lock();
        let others = *total - self.reserved;
        self.target = desired.min((BUDGET_BYTES - others) / BUDGET_DIVISOR).max(held.min(self.reserved));
        self.reserved = self.target.max(self.reserved.saturating_sub(consumed));
        *total = others + self.reserved;
    }

    fn is_wasteful(&self) -> bool {
        self.reserved - self.target > CONNECTION_BYTES_MIN && *self.budget.0.lock() > BUDGET_BYTES / 2
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *self.budget.0.lock() -= self.reserved;
    }
}

impl Demand {
    /// The bytes that the body adds to the connection's window, including `unread` bytes that are buffered.
    fn bytes(self, unread: u64) -> u64 {
        let desired = self.recent_bytes.saturating_mul(GROWTH_FACTOR).max(unread);
        desired.min(self.remaining.unwrap_or(u64::MAX)).min(u64::from(STREAM_BYTES_MAX))
    }
}

impl ReceiveStream {
    /// The next chunk, or `None` after the last one. Trailers may follow.
    pub fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut bodies = self.bodies.lock();
        let body = bodies.find(self.id);
        let data = ready!(body.buffer.poll_data(context));

        if let Some(Ok(data)) = &data {
            let bytes = data.len() as u64;
            self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(bytes));
            body.demand = Demand { remaining: self.remaining, recent_bytes: body.demand.recent_bytes + bytes };
            bodies.consumed += bytes;
        }

        Poll::Ready(data)
    }

    pub fn poll_trailers(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        self.bodies.lock().find(self.id).buffer.poll_trailers(context)
    }

    pub fn is_end_stream(&self) -> bool {
        self.bodies.lock().find(self.id).buffer.is_end_stream()
    }

    /// The unconsumed bytes, if the length is known.
    pub fn remaining(&self) -> Option<u64> {
        self.remaining
    }
}

impl Drop for ReceiveStream {
    fn drop(&mut self) {
        let mut bodies = self.bodies.lock();
        let index = bodies.position(self.id);
        let mut body = bodies.open.swap_remove(index);

        // The client has used this part of the window, and the data is discarded.
        bodies.consumed += body.buffer.unread_bytes() as u64;
    }
}

fn saturating_u32(bytes: u64) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FRAME: u32 = 16 << 10;

    fn total(budget: &WindowBudget) -> u32 {
        *budget.0.lock()
    }

    fn uploading_reservation(budget: &Arc<WindowBudget>) -> Reservation {
        let mut reservation = Reservation::new(Arc::clone(budget));
        reservation.resize(STREAM_BYTES_MAX, 0, 0);
        reservation
    }

    #[test]
    fn idle_connections_reserve_nothing() {
        let budget = Arc::<WindowBudget>::default();
        let mut idle: Vec<ReceiveWindow> = (0..1000).map(|_| ReceiveWindow::new(Arc::clone(&budget))).collect();
        assert!(idle.iter_mut().all(|window| window.adjust(1000, |_| true).is_none()));
        assert_eq!(total(&budget), 0);
        assert_eq!(uploading_reservation(&budget).target, STREAM_BYTES_MAX);
    }

    #[test]
    fn a_body_earns_no_window_until_it_is_consumed() {
        assert_eq!(Demand { remaining: Some(1 << 30), recent_bytes: 0 }.bytes(0), 0);
        assert_eq!(Demand { remaining: None, recent_bytes: 1000 }.bytes(0), 4000);
        assert_eq!(Demand { remaining: None, recent_bytes: 1 << 30 }.bytes(0), u64::from(STREAM_BYTES_MAX));
    }

    #[test]
    fn a_body_of_known_length_leaves_nothing_reserved() {
        let budget = Arc::<WindowBudget>::default();
        let mut reservation = Reservation::new(Arc::clone(&budget));
        let frames = 640_u32;
        let mut peak = 0_u32;

        for done in 1..=frames {
            let demand =
                Demand { remaining: Some(u64::from((frames - done) * FRAME)), recent_bytes: u64::from(done * FRAME) };
            reservation.resize(saturating_u32(demand.bytes(0)), 0, FRAME);
            peak = peak.max(total(&budget));
        }

        assert_eq!((peak, total(&budget)), (STREAM_BYTES_MAX, 0));
    }

    #[test]
    fn an_advertised_window_stays_reserved_until_it_is_used_or_the_connection_closes() {
        let budget = Arc::<WindowBudget>::default();
        let mut reservation = uploading_reservation(&budget);
        reservation.resize(0, 0, 0);
        assert_eq!(total(&budget), STREAM_BYTES_MAX);
        reservation.resize(0, 0, FRAME);
        assert_eq!(total(&budget), STREAM_BYTES_MAX - FRAME);
        drop(reservation);
        assert_eq!(total(&budget), 0);
    }

    #[test]
    fn an_unused_window_is_wasteful_only_while_the_budget_is_scarce() {
        let budget = Arc::<WindowBudget>::default();
        let mut finished = uploading_reservation(&budget);
        finished.resize(0, 0, 0);
        assert!(!finished.is_wasteful());
        let others: Vec<Reservation> = (0..20).map(|_| uploading_reservation(&budget)).collect();
        assert!(finished.is_wasteful());
        assert!(!others.iter().any(Reservation::is_wasteful));
    }

    #[test]
    fn buffered_bytes_keep_their_reservation_when_the_share_shrinks() {
        let budget = Arc::<WindowBudget>::default();
        let mut stalled = uploading_reservation(&budget);
        let _others: Vec<Reservation> = (0..20).map(|_| uploading_reservation(&budget)).collect();

        stalled.resize(2 * STREAM_BYTES_MAX, 2 * STREAM_BYTES_MAX, FRAME);
        assert_eq!(stalled.target, STREAM_BYTES_MAX);
        stalled.resize(2 * STREAM_BYTES_MAX, 0, FRAME);
        assert!(stalled.target < STREAM_BYTES_MAX / 2);
    }

    #[test]
    fn concurrent_uploads_converge_on_equal_shares() {
        let budget = Arc::<WindowBudget>::default();
        let mut reservations: Vec<Reservation> = (0..100).map(|_| uploading_reservation(&budget)).collect();
        for _ in 0..200 {
            for reservation in &mut reservations {
                reservation.resize(STREAM_BYTES_MAX, 0, FRAME);
            }
        }
        assert!(reservations.iter().all(|reservation| reservation.target > BUDGET_BYTES / 200));
    }

    proptest! {
        #[test]
        fn reservations_never_exceed_the_budget(
            steps in proptest::collection::vec((0..64_usize, 0..=BUDGET_BYTES, 0..=BUDGET_BYTES, 0..=STREAM_BYTES_MAX), 0..300),
        ) {
            let budget = Arc::<WindowBudget>::default();
            let mut reservations: Vec<Reservation> = (0..64).map(|_| Reservation::new(Arc::clone(&budget))).collect();
            for (index, desired, held, consumed) in steps {
                reservations[index].resize(desired, held.min(desired), consumed);
                prop_assert!(total(&budget) <= BUDGET_BYTES);
                prop_assert_eq!(total(&budget), reservations.iter().map(|reservation| reservation.reserved).sum::<u32>());
            }
        }
    }
}
