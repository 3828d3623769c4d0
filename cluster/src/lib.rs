//! Orca's decision logic: pure state machines without I/O.
//!
//! ```text
//!   TOML ──spec──▶ Command ──apply──▶ State ──┐
//!                                             ├──▶ Leader ──plan──▶ Command, DesiredState
//!   reports of nodes ──▶ Inventory ───────────┘                         │
//!                                                                       ▼
//!   runtimes, probes ◀──Action── Reconciler (one on each node) ◀────────┘
//! ```

pub mod cron;
pub mod id;
pub mod path;
pub mod resource;
pub mod time;

pub mod spec;

pub mod backup;
pub mod certificate;
pub mod command;
pub mod event;
pub mod limit;
pub mod network;
pub mod notice;
pub mod outbox;
pub mod preview;
pub mod rotation;
pub mod secret;
pub mod state;
pub mod version;
pub mod webhook;

pub mod port_traffic;
pub mod replica;
pub mod route;
pub mod traffic;

pub mod inventory;
pub mod view;
pub mod volume;
pub mod waiting;

pub mod human;

pub mod ask;
pub mod attempts;
pub mod doctor;
pub mod leader;
pub mod plan;
pub mod release;
pub mod requirement;
pub mod status;
pub mod why;
pub mod xdp;

pub mod generate;
pub mod goal;
pub mod module_memory;
pub mod node;
