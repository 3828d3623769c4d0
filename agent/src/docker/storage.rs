//! Volume operations for restores, moves between nodes, and reports to the leader.

pub(crate) mod drill;
mod host_labels;
pub(crate) mod labels;
mod merge;
mod mounts;
pub(super) mod nfs;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod transfer;
pub(super) mod volume;
pub(super) mod wal_spool;
