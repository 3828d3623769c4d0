//! Volume operations for restores, moves and scans.

pub(crate) mod drill;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod transfer;
