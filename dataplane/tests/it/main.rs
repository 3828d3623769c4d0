//! The data plane's integration tests, in one binary. `attack.rs` and `weight.rs` have their own, because each measures
//! the allocations of its whole process.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod l4;
mod proxy;
mod skip;
mod topology;
mod tunnel;
