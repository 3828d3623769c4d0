//! The background tasks that belong to no feature. `server/background.rs` lists all tasks.

pub(crate) mod deploys;
pub(crate) mod floating_address;
pub mod membership;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod notify;
pub(crate) mod operations;
pub(crate) mod public_dns;
