//! Describes the cluster to its users: `status`, and the findings of `why`, `ask` and `doctor`. Every result is a pure
//! function of the state and the nodes' reports. Only the control plane and the CLI depend on this crate.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod ask;
mod autoscale;
mod compose_hints;
pub mod doctor;
pub mod health;
mod line;
pub mod overload;
pub mod protection;
pub mod status;
pub mod unplaced;
pub mod why;

pub use self::line::rule_causes;
