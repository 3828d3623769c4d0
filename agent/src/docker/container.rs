//! Operations on containers.

pub(super) mod attach;
pub(super) mod create;
pub(super) mod events;
pub(super) mod exec;
mod gpu;
pub(super) mod healthcheck;
mod interruption;
mod lifecycle;
pub mod listening;
mod live_restore;
pub(super) mod logs;
mod oom;
mod open_files;
pub(super) mod pause;
mod pid_namespace;
pub(super) mod process;
pub(super) mod reboot;
mod records;
pub(super) mod role_directory;
pub(super) mod running;
pub(super) mod secrets;
pub(super) mod stats;
