//! Commands that change, inspect or connect to services and jobs.

pub mod change;
pub mod copy;
pub mod domain;
pub mod events;
pub mod exec;
pub mod export;
pub mod job;
pub mod logs;
pub mod maintenance;
pub mod outdated;
mod project_rollback;
pub mod proxy;
mod rollback_preview;
pub mod status;
