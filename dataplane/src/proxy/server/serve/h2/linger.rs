//! Delays the reset of a stream whose response was complete before its request (RFC 9113, section 8.1).
//!
//! `h2` sends RST_STREAM(NO_ERROR) as soon as such a stream is dropped. curl 7.88 then fails the request and discards
//! the response, for example the 401 that a Git server sends for the first request of a push. While the stream is held,
//! `h2` discards its data and does not replenish its window. A stream that the client ends in time is never reset.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use tokio::time::{Instant, Sleep, sleep_until};

/// How long the client has to read the response and end its request.
const HOLD_TIME: Duration = Duration::from_secs(1);
/// The most streams that one connection holds. The oldest is released first.
const HELD_MAX: usize = 32;

/// The recently completed streams of a connection whose requests have a body.
#[derive(Debug, Default)]
pub struct LingeringStreams(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    /// In the order of their release times.
    held: VecDeque<(Instant, SendResponse<Bytes>)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl LingeringStreams {
    /// Holds a stream. The connection's task must be woken afterwards.
    pub fn hold(&self, stream: SendResponse<Bytes>) {
        let mut state = self.0.borrow_mut();
        if state.held.len() == HELD_MAX {
            state.held.pop_front();
        }
        state.held.push_back((Instant::now() + HOLD_TIME, stream));
    }

    /// Releases the streams whose time has expired, and schedules a wake-up for the others.
    pub fn release_expired(&self, context: &mut Context<'_>) {
        let mut state = self.0.borrow_mut();
        let State { held, timer } = &mut *state;
        while let Some(deadline) = held.front().map(|(deadline, _)| *deadline) {
            if timer.get_or_insert_with(|| Box::pin(sleep_until(deadline))).as_mut().poll(context).is_pending() {
                return;
            }
            *timer = None;
            let now = Instant::now();
            held.retain(|(deadline, _)| *deadline > now);
        }
    }
}
