//! The operations of the client API, one function each. The dispatcher calls them for QUIC and HTTP alike. Each
//! function checks authorization first, leaves decisions about the cluster to
//! [`State::apply`](orca_model::state::State::apply), and returns a response or a refusal.
//!
//! The requests of a feature, such as backups or volumes, are in its own module.

pub mod ask;
pub mod ban;
pub mod deploy;
pub mod disk;
pub mod doctor;
pub mod exec;
pub mod health;
pub mod logs;
pub mod metrics;
pub mod node;
pub mod notify;
pub mod operation;
pub mod project;
pub mod rollback;
pub mod secret_inputs;
pub mod service;
pub mod status;
pub mod token;
pub mod update;
