//! Describes the cluster to its users: `status`, and the findings of `why`, `ask` and `doctor`. Every result is a pure
//! function of the state and the nodes' reports. Only the control plane and the CLI depend on this crate.
//!
//! The modules form three layers, and none uses a later layer:
//!
//! 1. The foundations: the `finding` that every rule returns, the inputs of a `check`, the `keys` that a fix names, the
//!    `symptom`s of requests, and the causes in a `log` and in one `line`.
//! 2. The features: `postgres`, `backup`, `volume`, `image`, `git` and `certificate`. `replica` explains one replica
//!    with the help of `image` and `volume`, and `postgres` uses it for a standby.
//! 3. The callers, which list the features in order: `why` for one service, `status`, and `health` for the cluster.
//!    `ask` selects among the results of `health`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod ask;
mod autoscale;
pub mod backup;
pub mod certificate;
mod check;
pub mod doctor;
pub mod finding;
mod git;
pub mod health;
mod image;
mod line;
mod log;
pub mod overload;
pub mod postgres;
pub mod replica;
pub mod status;
mod symptom;
pub mod unplaced;
pub mod volume;
pub mod why;

pub use self::line::rule_causes;
