//! The clocks of this crate. Decisions receive the time as an argument; durations use the steady clock.

pub use orca_wire::clock::{advance, steady, wall as now};
