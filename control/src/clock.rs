//! The clocks of this crate. Decision logic receives the time as an argument. Durations use the monotonic clock.

pub use orca_wire::clock::{advance, monotonic_now, wall_now as now};
