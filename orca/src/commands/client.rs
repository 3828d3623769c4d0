//! Commands for the CLI itself: contexts, shell completions, versions and update checks.

pub mod completions;
pub mod context;
pub mod update;
pub mod version;
