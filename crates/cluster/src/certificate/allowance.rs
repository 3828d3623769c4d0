//! Keeps the first orders of attached domains within the CA's limit on new orders. Let's Encrypt allows an account 300
//! at once, and one more every 36 seconds. Renewals are exempt from that limit.
//!
//! The state has the time at which the allowance is complete again, so a new leader continues the count. Other CAs
//! publish no such limit. With any CA, a refusal for a rate limit uses up the allowance and pauses these orders.

use std::time::Duration;

use orca_model::state::State;
use orca_model::time::Timestamp;

const REFILL_INTERVAL: Duration = Duration::from_secs(36);
/// The orders that attached domains may use at once. The other 50 remain for the domains in service files.
const BURST: u32 = 250;
const REFUSAL_PAUSE: Duration = Duration::from_secs(60);
/// A later time was recorded by a clock that was ahead.
const PLAUSIBLE_DELAY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// When a first order may start, if `position` others start before it.
pub fn allowed_at(state: &State, position: usize, wall_time: Timestamp) -> Timestamp {
    let earlier_orders = cost(state) * u32::try_from(position).unwrap_or(u32::MAX);
    full_at(state, wall_time) + earlier_orders - REFILL_INTERVAL * (BURST - 1)
}

pub(super) fn after_order(state: &State, wall_time: Timestamp) -> Timestamp {
    full_at(state, wall_time) + cost(state)
}

fn full_at(state: &State, wall_time: Timestamp) -> Timestamp {
    let stored = state.certificates.allowance_full_at.filter(|at| *at <= wall_time + PLAUSIBLE_DELAY_MAX);
    stored.unwrap_or_default().max(wall_time)
}

pub(super) fn after_refusal(wall_time: Timestamp) -> Timestamp {
    wall_time + REFILL_INTERVAL * (BURST - 1) + REFUSAL_PAUSE
}

fn cost(state: &State) -> Duration {
    if state.settings.acme_directory().contains("letsencrypt.org") { REFILL_INTERVAL } else { Duration::ZERO }
}
