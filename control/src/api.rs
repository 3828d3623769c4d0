//! The operations of the client API, one function each. The dispatcher calls them for QUIC and HTTP alike. Each
//! function checks authorization first, leaves decisions about the cluster to
//! [`State::apply`](orca_model::state::State::apply), and returns a response or a refusal.
//!
//! Backups, volume transfers, Git and the language model are implemented outside this module. The handlers for
//! webhooks are in [`webhook`](crate::webhook).

pub mod ask;
pub mod audit;
pub mod backup;
pub mod ban;
pub mod build;
pub mod certificate;
pub mod deploy;
pub mod disk;
pub mod doctor;
pub mod exec;
pub mod health;
pub mod host_access;
pub mod image;
pub mod logs;
pub mod metrics;
pub mod module;
pub mod node;
pub mod notify;
pub mod operation;
pub mod outdated;
pub(crate) mod postgres_upgrade;
pub mod preview;
pub mod project;
pub mod recovery_file;
pub mod rollback;
pub mod secret;
pub mod secret_inputs;
pub mod service;
pub mod standby;
pub mod status;
pub mod token;
pub mod update;
pub mod volume;
