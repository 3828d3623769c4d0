//! Client sockets and the connection state that bypasses hyper.

pub mod activity;
pub mod side_channel;
pub mod socket;
pub mod splice;
