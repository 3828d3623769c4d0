//! Whole-system tests. The library contains the simulator, which uses only `orca-cluster`, and test support shared by
//! several crates. The tests of real processes are in `it/`.

pub mod docker;
pub mod history;
pub mod knot;
pub mod machines;
pub mod pebble;
pub mod programs;
pub mod script;
pub mod sim;
