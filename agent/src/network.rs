//! Service networking on this node: discovery, exposed ports and TCP and UDP forwarding.

pub mod callers;
pub mod discovery;
pub mod expose;
pub(crate) mod forward;
pub(crate) mod socket;
