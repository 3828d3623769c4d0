//! Commands for volumes, backups and snapshots of the cluster state.

pub mod backup;
pub mod snapshot;
pub mod volume;
