//! Volume operations for restores, moves between nodes, and reports to the leader.

pub(crate) mod drill;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod transfer;
