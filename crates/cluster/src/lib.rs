//! Orca's decision logic: pure state machines over the types of [`orca_model`], without I/O, a clock or randomness.
//!
//! ```text
//!   Command ──apply──▶ State ───────┐
//!                                   ├──▶ Leader ──plan──▶ Command, DesiredState
//!   node reports ──▶ Inventory ─────┘                                   │
//!                                                                       ▼
//!   runtimes, probes ◀──Action── Reconciler (one on each node) ◀────────┘
//! ```
//!
//! Every server runs [`apply`], which executes log entries within the cluster's [limits](limit). The [`leader`]
//! combines the state and the [`inventory`] of reports into a [`view`], computes a [`plan`](mod@plan), and derives each
//! node's [desired state](desired). Every node runs a [`reconciler`], which turns that desired state into actions.
//!
//! Each large feature has one module: [`backup`], [`certificate`], [`git`], [`image`], [`postgres`], [`preview`] and
//! [`volume`]. They depend on the foundations, such as [`view`] and `state_change`, and [`apply`], [`plan`](mod@plan)
//! and [`guard`] call them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod apply;
pub mod backup;
pub mod before_jobs;
pub mod certificate;
pub mod deletion;
pub mod deploy;
pub mod forward_auth;
pub mod git;
pub mod guard;
pub mod hazard;
pub mod host_directory;
pub mod host_inputs;
pub mod image;
pub mod limit;
pub mod monitor;
pub mod network;
pub mod notify;
pub mod operation;
pub mod postgres;
pub mod preview;
mod proposal;
pub mod schedule;
mod state_change;
pub mod volume;
pub mod warning;

pub mod inventory;
pub mod merge_conflicts;
pub mod metrics;
pub mod nat;
pub mod quorum_risk;
pub mod reachability;
pub mod serving;
pub mod view;

pub mod attempts;
pub mod leader;
pub mod plan;
pub mod public_dns;

pub mod desired;
pub mod disk_forecast;
pub mod domain;
pub mod error_lines;
pub mod excerpt;
pub mod floating_claim;
pub mod reconciler;
pub mod request_history;
pub mod update;
pub mod verdict;

#[cfg(test)]
mod testing;
