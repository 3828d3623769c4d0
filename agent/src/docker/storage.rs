//! Volume operations for restores, moves between nodes, and reports to the leader.

pub(crate) mod drill;
mod host_labels;
pub(crate) mod labels;
mod merge;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod transfer;
