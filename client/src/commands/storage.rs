//! Commands for volumes, standbys, backups and snapshots of the cluster state.

pub mod backup;
pub mod disk_usage;
pub mod operation;
pub mod recovery_file;
pub mod snapshot;
pub mod standby;
pub mod volume;
