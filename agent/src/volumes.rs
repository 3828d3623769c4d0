//! Backs up, restores and moves this node's volumes.

pub mod backup;
pub(crate) mod space;
pub(crate) mod transfer;
