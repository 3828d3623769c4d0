//! Orca's decision logic: pure state machines without I/O.
//!
//! ```text
//!   TOML ──spec──▶ Command ──apply──▶ State ──┐
//!                                             ├──▶ Leader ──plan──▶ Command, DesiredState
//!   reports of nodes ──▶ Inventory ───────────┘                         │
//!                                                                       ▼
//!   runtimes, probes ◀──Action── Reconciler (one on each node) ◀────────┘
//! ```

pub mod apply;
pub mod limit;
pub mod notify;
pub mod preview;

pub mod inventory;
pub mod view;

pub mod attempts;
pub mod leader;
pub mod plan;

pub mod desired;
pub mod reconciler;
pub mod verdict;
